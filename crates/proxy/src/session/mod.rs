//! A client session: the task that serves one connection.
//!
//! Stateless commands are forwarded unchanged on a shared upstream link, and their replies return through the client's output. The
//! frequent lock commands are pipelined among them (`locks/`). Any other command is *serial*: it waits until no replies are pending and
//! then runs alone. While the connection has state, its commands use a dedicated link, except those on locks
//! that do not depend on that state.
//!
//! A *local* command or reply is one that Lockgate executes or generates itself.

mod admin;
mod auth;
mod backend;
mod client;
mod commands;
mod connection;
mod error;
mod forward;
mod locks;
mod serial;

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

pub(crate) use self::auth::ClientCertificate;
use self::auth::{
    SessionAuth, check_auth_required, enforce_protected_mode, start_relay_session, switch_to_dedicated_link,
};
use self::backend::{Backend, CallOrder, DedicatedBackend, SharedLinks};
use self::client::{Client, ClientInput, ClientOutput};
use self::connection::Connection;
use self::error::{Disconnected, SerialError, SerialResult};
use self::forward::{ForwardStop, Forwarder, Interruption};
use self::locks::{LockClient, finish_waiting_call};
use self::serial::{close_with_protocol_error, run_serially};
use crate::clients::ClientRegistration;
use crate::wire::{BUFFERED_REQUEST_MAX_BYTES, error_reply};
use crate::worker::Worker;
use lockgate_core::domain::Resp;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::transport::socket::Socket;

pub use self::admin::{AdminClient, AdminSession, AdminUser};
pub use self::auth::SignInError;
pub use self::locks::run_as_service;
#[cfg(feature = "testing")]
pub use self::serial::PANIC_TEST_COMMAND;

/// How long the held commands of a client that has left wait for the replies before them.
const REMAINING_COMMANDS_TIMEOUT: Duration = Duration::from_secs(5);

/// Routes the commands of one client connection.
struct Session {
    conn: Connection,
    forwarder: Forwarder,
    locks: LockClient,
}

impl Drop for Session {
    fn drop(&mut self) {
        // The commands that are dropped with the session get no reply.
        self.conn.client.output.close_after_flush();
    }
}

/// Closes the client connection on drop. Declare the guard before the session, so that the session is dropped first.
struct CloseGuard {
    output: Rc<ClientOutput>,
    client_id: u64,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.output.close();
        if std::thread::panicking() {
            tracing::error!(
                client = self.client_id,
                "internal error closed this client's connection; other clients are unaffected; please report this \
                 with the panic above"
            );
        }
    }
}

/// Serves `socket` until the client or Lockgate closes it.
pub(crate) async fn serve_session(
    worker: Rc<Worker>,
    socket: Socket,
    registration: ClientRegistration,
    certificate: Option<ClientCertificate>,
) {
    // The session's name, locks and dedicated link are released before the client sees the connection close, even after a panic.
    let _close_guard;
    let mut session = {
        let (reader, writer) = socket.split();
        let client = Client::new(worker.clone(), registration, writer);
        _close_guard = CloseGuard { output: client.output.clone(), client_id: client.info().id };
        let auth = SessionAuth::new(worker.clone(), client.info().clone(), certificate);
        let backend = Backend::Shared(SharedLinks::new(&client, auth.key()));
        let conn = Connection { client, input: ClientInput::new(reader), auth, backend };
        Session { conn, forwarder: Forwarder::default(), locks: LockClient::default() }
    };
    {
        let mut run = pin!(session.run());
        let _ = poll_fn(|cx| {
            worker.task_budget.reset();
            run.as_mut().poll(cx)
        })
        .await;
    }
    if session.has_held_commands() {
        Box::pin(session.send_remaining_commands()).await;
    }
    if worker.shared.link_settings.has_link_per_client
        || session.conn.dedicated().is_some_and(|dedicated| dedicated.is_link_lost)
    {
        // Deliver the upstream's final bytes, such as the reply to `QUIT` or the end of an RDB file.
        let _ = session.conn.client.flush().await;
    }
}

impl Session {
    async fn run(&mut self) -> Result<(), Disconnected> {
        poll_fn(|cx| {
            self.conn.client.set_waker(cx.waker());
            Poll::Ready(())
        })
        .await;
        enforce_protected_mode(&mut self.conn).await?;
        if let Err(error) = self.conn.auth.acquire_connection_permit(false) {
            return Box::pin(self.conn.report_error(error)).await;
        }
        if self.conn.worker().shared.link_settings.has_link_per_client {
            Box::pin(start_relay_session(&mut self.conn)).await?;
        }
        loop {
            let pause = poll_fn(|cx| self.poll_io(cx)).await?;
            let pipelined = self.locks.pipelined_calls.clone();
            let output = self.conn.client.output.clone();
            let held = self.conn.client.held_commands().cloned();
            // Interruptions are rare and their futures are large. Boxing them keeps idle connections small.
            let mut work = Box::pin(self.handle_interruption(pause));
            poll_fn(|cx| {
                pipelined.as_ref().inspect(|calls| calls.poll(cx));
                held.as_ref().inspect(|held| held.send_due(&output));
                work.as_mut().poll(cx)
            })
            .await?;
        }
    }

    fn has_held_commands(&self) -> bool {
        self.conn.client.held_commands().is_some_and(|held| held.has_sendable(&self.conn.client.output))
    }

    /// Sends the held commands of a client that has left. Its acquires have passed them, and would otherwise never be released.
    async fn send_remaining_commands(&mut self) {
        let sent = poll_fn(|cx| {
            self.poll_commands_under_way(cx);
            if self.has_held_commands() { Poll::Pending } else { Poll::Ready(()) }
        });
        let _ = tokio::time::timeout(REMAINING_COMMANDS_TIMEOUT, sent).await;
    }

    #[inline]
    fn poll_commands_under_way(&mut self, cx: &mut Context<'_>) {
        self.locks.poll(cx);
        self.conn.client.held_commands().inspect(|held| held.send_due(&self.conn.client.output));
    }

    async fn handle_interruption(&mut self, pause: Interruption) -> Result<(), Disconnected> {
        let conn = &mut self.conn;
        // Whatever follows may use the dedicated link, and must not overtake the commands that were diverted from it.
        // Nor may it overtake a lock script that has to be sent again.
        if (conn.dedicated().is_some() && conn.client.output.pending_replies() > 0)
            || conn.client.call_order().is_some_and(CallOrder::has_calls_in_flight)
        {
            Box::pin(conn.drain_replies()).await?;
        }
        if conn.dedicated().is_some_and(|dedicated| dedicated.reader.invalidations.is_hiding()) {
            Box::pin(self.locks.stop_hiding_invalidations(conn, None)).await?;
        }
        let has_command = pause.has_command();
        let entered = conn.client.output.entered_commands();
        let outcome = match pause {
            Interruption::HiddenWritesAnswered => Ok(()),
            Interruption::ObservedPipeline(pipeline) => return Box::pin(pipeline.run(conn)).await,
            Interruption::SerialCommand(frame, parsed) => {
                run_serially(conn, &mut self.locks, frame, parsed, None).await
            }
            Interruption::SerialWrite(frame, plan) => {
                Box::pin(run_serially(conn, &mut self.locks, frame, None, Some(plan))).await
            }
            Interruption::StreamedWrite(frame, observation) => {
                Box::pin(serial::finish_streamed_write(conn, &mut self.locks, &frame, observation)).await
            }
            Interruption::WaitingCall(call) => Box::pin(finish_waiting_call(conn, call)).await,
            Interruption::NeedsDedicatedLink(reason) => Box::pin(switch_to_dedicated_link(conn, reason)).await,
            Interruption::BigRequest => {
                // If no link is available, disconnect: skipping this big command would require reading all of it.
                let acquired = Box::pin(conn.acquire_dedicated_link(DedicatedReason::BigRequest, None)).await?;
                acquired.map_err(|error| SerialError::Close(error_reply(error.to_string())))
            }
            Interruption::StreamedReservedKey(frame) => Box::pin(auth::finish_streamed_reserved(conn, &frame)).await,
            Interruption::ProtocolError(error) => return Box::pin(close_with_protocol_error(conn, error)).await,
            Interruption::TooLong => {
                conn.drain_replies().await?;
                Err(SerialError::Close(error_reply(format!(
                    "ERR this command is longer than {BUFFERED_REQUEST_MAX_BYTES} bytes, the most that Lockgate buffers; shorten its \
                     arguments"
                ))))
            }
            Interruption::LocalCommandDue => return Box::pin(conn.run_due_local_command()).await,
            Interruption::NeedsAuthCheck => check_auth_required(conn).await,
        };
        if let Err(error) = outcome {
            Box::pin(conn.report_error(error)).await?;
        }
        if has_command {
            conn.client.output.check_one_entered(entered);
        }
        Ok(())
    }

    /// Forwards commands and replies until the session has to handle something else.
    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<Result<Interruption, Disconnected>> {
        self.poll_commands_under_way(cx);
        if let Some(call) = self.conn.client.call_order().and_then(CallOrder::take_waiting_call) {
            return Poll::Ready(Ok(Interruption::WaitingCall(call)));
        }
        let conn = &mut self.conn;
        let output = &conn.client.output;
        if !output.is_flushed() {
            output.poll_flush(cx);
        }
        if conn.worker().is_draining()
            && conn.key().resp == Resp::V3
            && !conn.client.is_notified_with_reply()
            && output.pending_replies() == 0
            && conn.dedicated().is_none_or(DedicatedBackend::is_between_frames)
        {
            conn.client.send_moving_push();
        }
        conn.send_sentinel_events();
        check_connection_open(conn)?;
        conn.refresh_permissions()?;
        if conn.client.output.is_closing() {
            return Poll::Pending;
        }
        conn.poll_dedicated_replies(cx)?;
        // The replies may have been what an event was waiting for.
        conn.send_sentinel_events();
        match conn.dedicated() {
            // Writing replies can reveal that the client has disconnected, and no later event might wake this task.
            _ if conn.client.output.is_broken() => return Poll::Ready(Err(Disconnected)),
            Some(dedicated) if dedicated.state.due_local_command.is_some() => {
                return Poll::Ready(Ok(Interruption::LocalCommandDue));
            }
            Some(dedicated)
                if dedicated.reader.invalidations.is_hiding() && conn.client.output.pending_replies() == 0 =>
            {
                return Poll::Ready(Ok(Interruption::HiddenWritesAnswered));
            }
            None if conn.info().needs_dedicated_link() => {
                return Poll::Ready(Ok(Interruption::NeedsDedicatedLink(DedicatedReason::Tracking)));
            }
            _ => conn.notify_lost_locks(),
        }
        match self.forwarder.forward_input(cx, conn, &mut self.locks) {
            Ok(()) | Err(ForwardStop::Wait) => Poll::Pending,
            Err(ForwardStop::Interrupted(pause)) => Poll::Ready(Ok(pause)),
            Err(ForwardStop::Close) => Poll::Ready(Err(Disconnected)),
        }
    }
}

/// Fails if the client is disconnected, is idle during shutdown, or has been silent for `limits.idle_timeout` without lock state.
fn check_connection_open(conn: &mut Connection) -> Result<(), Disconnected> {
    let is_drained = conn.worker().is_draining()
        && conn.is_idle()
        && conn.input.buffered().is_empty()
        && !conn.client.has_waiting_async_call() && conn.client.may_close_for_drain()
        // Checked last, because the push becomes due at the same age at which the connection may be closed.
        && !(conn.key().resp == Resp::V3 && conn.client.is_moving_push_due());
    if is_drained || conn.client.is_disconnected() {
        return Err(Disconnected);
    }
    let limit = conn.worker().shared.idle_timeout;
    if !limit.is_zero() && conn.info().is_idle(limit) {
        if !conn.client.has_lock_state() && conn.is_idle() {
            return Err(Disconnected);
        }
        conn.info().reset_idle_timer();
    }
    Ok(())
}

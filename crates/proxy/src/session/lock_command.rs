//! Parses `LOCK.*` commands and passes them to the lock service. A waiting call blocks only its own connection, like `BLPOP`. The session
//! itself handles `LOCK.CONFIG`, `LOCK.HELP` and `LOCK.GUARD` (see [`super::guard`]).

use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::task::Poll;

use super::dedicated::DedicatedMode;
use super::lock_help;
use super::read_ahead::READ_AHEAD_DELAY;
use super::{Disconnected, Session};
use crate::registry::ControlRequest;
use lockgate_acl::Refusal;
use lockgate_core::domain::Resp;
use lockgate_engine::{LockReply, LostLock, StopWaiting};
use lockgate_resp::commands::glob;
use lockgate_resp::commands::lock_args::{ConfigArgs, LockCommand, LockRequest};
use lockgate_resp::commands::lock_permissions::required_permission;
use lockgate_resp::protocol::frame;
use lockgate_telemetry::events::AuditEvent;
use lockgate_upstream::link::Sink;

/// The error for a client whose user, and therefore permissions, are unknown.
const UNKNOWN_USER_ERROR: &str = "-NOPERM a failed HELLO may have changed this connection's user, and the upstream refuses \
                            ACL WHOAMI and CLIENT LIST; authenticate again";

/// The error for `LOCK.GUARD` on a quorum, where no single master has both the lock and the data.
const GUARD_ON_QUORUM_ERROR: &str = "-ERR LOCK.GUARD needs the lock and the data on one master, but this upstream is a quorum; \
                        pass the fence to the resource and reject stale fences there";

/// How the wait for a lock call ended.
pub(super) enum WaitOutcome<T> {
    Completed(T),
    Unblocked(ControlRequest),
    /// The user lost the permission for the call while it waited.
    Denied(Box<Refusal>),
}

impl Session {
    pub(super) async fn lock_command(&mut self, args: &[&[u8]]) -> Result<(), Disconnected> {
        if self.must_authenticate() {
            self.send_reply_line("-NOAUTH Authentication required.");
            return Ok(());
        }
        let request = match LockRequest::parse(args) {
            Ok(request) => request,
            Err(error) => {
                self.send_reply_line(&format!("-{error}"));
                return Ok(());
            }
        };
        if self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.is_user_unknown()) {
            self.send_reply_line(UNKNOWN_USER_ERROR);
            return Ok(());
        }
        if self.account.is_none()
            && let Some(needed) = required_permission(&request)
            && !Box::pin(self.check_lock_permission(args[0], needed)).await?
        {
            return Ok(());
        }
        match request {
            LockRequest::Engine(command) => Box::pin(self.lock_call(command)).await?,
            LockRequest::Guard(_) if self.worker.router().is_quorum() => self.send_reply_line(GUARD_ON_QUORUM_ERROR),
            LockRequest::Guard(guard) => Box::pin(self.run_lock_guard(guard)).await?,
            LockRequest::Config(ConfigArgs::Get(globs)) => {
                let mut values = self.worker.config().values();
                values.retain(|(name, _)| globs.iter().any(|glob| glob::matches(glob, name.as_bytes())));
                let map = values.into_iter().map(|(name, value)| (name, LockReply::Bulk(value.into_bytes())));
                self.send_lock_reply(&LockReply::Map(map.collect()));
            }
            LockRequest::Config(ConfigArgs::Set(pairs)) => {
                let reply = self.set_config(&pairs, "LOCK.CONFIG SET");
                self.send_lock_reply(&reply);
            }
            LockRequest::Config(ConfigArgs::SetAll(pairs)) => {
                let mut reply = self.set_config(&pairs, "LOCK.CONFIG SETALL");
                if reply == LockReply::ok() {
                    let lock_service = self.worker.lock_service().clone();
                    let missing = self.while_connected(Box::pin(lock_service.configure_peers(&pairs))).await?;
                    if !missing.is_empty() {
                        let missing: Vec<String> =
                            missing.iter().map(|(node, reason)| format!("{node} ({reason})")).collect();
                        reply = LockReply::Error(format!("ERR set here, but not on {}; try again", missing.join(", ")));
                    }
                }
                self.send_lock_reply(&reply);
            }
            LockRequest::Help => self.send_lock_reply(&lock_help::help_reply()),
        }
        Ok(())
    }

    fn set_config(&self, pairs: &[(String, String)], command: &str) -> LockReply {
        match self.worker.config().set(pairs) {
            Ok(()) => {
                let client_info = self.client_info();
                let user = self.user().escape_ascii();
                for (name, value) in pairs {
                    tracing::info!(name, value, %user, client = client_info.id, addr = client_info.peer, "{command}");
                    self.audit_action(
                        &AuditEvent::Configured { name: name.clone(), value: value.clone() },
                        self.user(),
                    );
                }
                LockReply::ok()
            }
            Err(message) => LockReply::Error(format!("ERR {message}")),
        }
    }

    async fn lock_call(&mut self, command: LockCommand) -> Result<(), Disconnected> {
        let may_wait = command.may_wait();
        let context = self.request_context();
        let lock_service = self.worker.lock_service().clone();
        if may_wait {
            self.client_info().clear_control_request();
            self.client_info().is_waiting_for_lock.store(true, Ordering::Release);
        }
        let io = self.io.clone();
        // If the client has disconnected when the grant arrives, the lock goes to the next waiter.
        let is_connected = move || !(may_wait && io.peer_has_closed());
        let call = Box::pin(lock_service.run_if_connected(&context, command, is_connected));
        let outcome = self.await_lock_call(call, may_wait, None).await;
        self.client_info().is_waiting_for_lock.store(false, Ordering::Release);
        let mut out = Vec::new();
        match outcome? {
            WaitOutcome::Completed(LockReply::Nil | LockReply::Error(_))
                if may_wait && self.has_successor_process() =>
            {
                return Err(Disconnected);
            }
            WaitOutcome::Completed(reply) => reply.encode(self.resp(), &mut out),
            WaitOutcome::Unblocked(ControlRequest::UnblockError) => {
                out.extend_from_slice(b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n");
            }
            WaitOutcome::Unblocked(_) => LockReply::Nil.encode(self.resp(), &mut out),
            WaitOutcome::Denied(refusal) => frame::error(&refusal.line, &mut out),
        }
        self.client_info().clear_control_request();
        self.send_reply(&out);
        Ok(())
    }

    /// Whether another process has taken over this address. A call whose wait was ended then gets no reply, so that its client reconnects,
    /// usually automatically, and keeps its queue position.
    pub(super) fn has_successor_process(&self) -> bool {
        self.worker.drain().is_some_and(|drain| drain.has_successor)
    }

    fn send_lock_reply(&mut self, reply: &LockReply) {
        let mut out = Vec::new();
        reply.encode(self.resp(), &mut out);
        self.send_reply(&out);
    }

    /// Pushes `lock.lost` for renewed locks that were lost, unless a frame is partly written. It does not wait for outstanding replies,
    /// which a silent upstream never sends. Only RESP3 supports pushes.
    pub(super) fn push_lost_locks(&self) {
        if !self.keepalives.has_lost() || !self.is_dedicated_between_frames() {
            return;
        }
        if !self.io.can_push_ahead() {
            return self.io.wake_for_push();
        }
        while let Some(LostLock { key, owner, reason }) = self.keepalives.take_lost() {
            if self.resp() == Resp::V3 {
                let mut push = Vec::new();
                frame::push(Resp::V3, 4, &mut push);
                for part in [b"lock.lost", &*key, owner.as_bytes(), reason.as_bytes()] {
                    frame::bulk(part, &mut push);
                }
                self.io.push(&push);
            }
        }
        self.io.flush();
    }

    /// Whether a `lock.lost` push is waiting. No more commands are sent on shared links until it is out.
    pub(super) fn has_lost_lock_push(&self) -> bool {
        self.keepalives.has_lost() && self.resp() == Resp::V3
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.io.pending_replies() == 0 && self.is_dedicated_between_frames()
    }

    fn is_dedicated_between_frames(&self) -> bool {
        let is_at_boundary =
            |dedicated: &DedicatedMode| dedicated.state.is_between_replies() && dedicated.link.scanner.is_at_boundary();
        self.dedicated.as_deref().is_none_or(is_at_boundary)
    }

    /// Waits until `call` completes, the client disconnects or the client is unblocked. Dropping `call` cancels it. `stop_waiting` is
    /// triggered when the client sends more input.
    ///
    /// The reply goes after any partly sent push and before pushes that the call itself caused. The dedicated link is therefore not read
    /// during a call that does not wait.
    ///
    /// `call` is boxed because every async function that takes a future by value keeps room for a copy of it.
    pub(super) async fn await_lock_call<T>(
        &mut self,
        call: Pin<Box<impl Future<Output = T>>>,
        may_wait: bool,
        stop_waiting: Option<&StopWaiting>,
    ) -> Result<WaitOutcome<T>, Disconnected> {
        let outcome = self.drive_lock_call(call, may_wait, stop_waiting).await?;
        if may_wait {
            self.drain().await?;
        }
        Ok(outcome)
    }

    async fn drive_lock_call<T>(
        &mut self,
        mut call: Pin<Box<impl Future<Output = T>>>,
        may_wait: bool,
        stop_waiting: Option<&StopWaiting>,
    ) -> Result<WaitOutcome<T>, Disconnected> {
        let io = self.io.clone();
        let mut closed = pin!(io.closed_by_peer());
        let mut read_ahead = if may_wait && stop_waiting.is_none() { self.start_read_ahead() } else { None };
        let mut read_ahead_delay = pin!(tokio::time::sleep(READ_AHEAD_DELAY));
        std::future::poll_fn(|cx| {
            self.io.poll_flush(cx);
            // Keep delivering pushes while the call waits.
            if may_wait && self.dedicated.is_some() && self.poll_dedicated_replies(cx).is_err() {
                return Poll::Ready(Err(Disconnected));
            }
            self.push_lost_locks();
            if let Poll::Ready(reply) = call.as_mut().poll(cx) {
                return Poll::Ready(Ok(WaitOutcome::Completed(reply)));
            }
            match self.client_info().pending_control_request() {
                ControlRequest::Kill => return Poll::Ready(Err(Disconnected)),
                control @ (ControlRequest::UnblockTimeout | ControlRequest::UnblockError) if may_wait => {
                    return Poll::Ready(Ok(WaitOutcome::Unblocked(control)));
                }
                _ => {}
            }
            if may_wait && let Some(refusal) = self.recheck_waiting_command()? {
                return Poll::Ready(Ok(WaitOutcome::Denied(refusal)));
            }
            if self.io.is_broken() || (may_wait && closed.as_mut().poll(cx).is_ready()) {
                return Poll::Ready(Err(Disconnected));
            }
            if let Some(stop_waiting) = stop_waiting.filter(|stop_waiting| !stop_waiting.is_triggered())
                && self.poll_more_input(cx)?
            {
                stop_waiting.trigger();
                cx.waker().wake_by_ref();
            }
            if let Some(read_ahead) = &mut read_ahead
                && (read_ahead_delay.is_elapsed() || read_ahead_delay.as_mut().poll(cx).is_ready())
                && self.poll_read_ahead(cx, read_ahead).is_err()
            {
                return Poll::Ready(Err(Disconnected));
            }
            Poll::Pending
        })
        .await
    }
}

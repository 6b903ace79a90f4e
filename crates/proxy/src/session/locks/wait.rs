//! Waits for a lock call that runs as a step, while watching the client's connection.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::task::Poll;

use super::read_ahead::{READ_AHEAD_DELAY, ReadAhead};
use crate::clients::ControlRequest;
use crate::session::connection::Connection;
use crate::session::error::{StepError, StepResult};
use crate::wire::{error_reply, parse_frame};
use crate::worker::Worker;
use lockgate_engine::StopWaiting;

/// Whether another process has taken over this address. A call whose wait was ended then gets no reply, so that its client reconnects,
/// usually automatically, and keeps its queue position.
pub fn has_successor(worker: &Worker) -> bool {
    worker.shared().drain.get().is_some_and(|drain| drain.has_successor)
}

/// Waits until `call` completes, the client disconnects or the client is unblocked. Dropping `call` cancels it. Returns `None` if it was
/// unblocked as if it had timed out.
///
/// For a call that may wait, `waiting_command` is the client's command, which is authorized again whenever permissions change.
/// `stop_waiting` is triggered when the client sends more input.
///
/// The reply goes after any partly sent push and before pushes that the call itself caused. The dedicated link is therefore not read during
/// a call that does not wait.
///
/// `call` is boxed because every async function that takes a future by value keeps room for a copy of it.
pub async fn await_lock_call<T>(
    conn: &mut Connection,
    call: Pin<Box<impl Future<Output = T>>>,
    waiting_command: Option<&[u8]>,
    stop_waiting: Option<&StopWaiting>,
) -> StepResult<Option<T>> {
    if waiting_command.is_some() {
        conn.info().clear_control_request();
        conn.info().status.is_waiting_for_lock.store(true, Ordering::Release);
    }
    let mut outcome = drive_call(conn, call, waiting_command, stop_waiting).await;
    if waiting_command.is_some() && !matches!(outcome, Err(StepError::Disconnected)) && conn.drain().await.is_err() {
        outcome = Err(StepError::Disconnected);
    }
    conn.info().status.is_waiting_for_lock.store(false, Ordering::Release);
    conn.info().clear_control_request();
    outcome
}

async fn drive_call<T>(
    conn: &mut Connection,
    mut call: Pin<Box<impl Future<Output = T>>>,
    waiting_command: Option<&[u8]>,
    stop_waiting: Option<&StopWaiting>,
) -> StepResult<Option<T>> {
    let (may_wait, output) = (waiting_command.is_some(), conn.client().output().clone());
    let mut closed = pin!(output.closed_by_peer());
    let mut read_ahead = if may_wait && stop_waiting.is_none() { ReadAhead::start(conn.client()) } else { None };
    let mut read_ahead_delay = pin!(tokio::time::sleep(READ_AHEAD_DELAY));
    poll_fn(|cx| {
        output.poll_flush(cx);
        if may_wait {
            // Keep delivering pushes while the call waits.
            conn.poll_dedicated_replies(cx)?;
        }
        conn.push_lost_locks();
        if let Poll::Ready(reply) = call.as_mut().poll(cx) {
            return Poll::Ready(Ok(Some(reply)));
        }
        match conn.info().pending_control_request() {
            ControlRequest::Kill => return Poll::Ready(Err(StepError::Disconnected)),
            ControlRequest::UnblockTimeout if may_wait => return Poll::Ready(Ok(None)),
            ControlRequest::UnblockError if may_wait => {
                return Poll::Ready(Err(StepError::reply("UNBLOCKED client unblocked via CLIENT UNBLOCK")));
            }
            _ => waiting_command.map_or(Ok(()), |command| recheck_permission(conn, command))?,
        }
        if output.is_broken() || (may_wait && closed.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Err(StepError::Disconnected));
        }
        let (client, auth, input, _) = conn.split();
        if let Some(stop_waiting) = stop_waiting.filter(|stop_waiting| !stop_waiting.is_triggered())
            && (!input.buffered().is_empty() || input.read_more(cx, client.worker(), usize::MAX)?)
        {
            stop_waiting.trigger();
            cx.waker().wake_by_ref();
        }
        if let Some(read_ahead) = &mut read_ahead
            && (read_ahead_delay.is_elapsed() || read_ahead_delay.as_mut().poll(cx).is_ready())
        {
            read_ahead.poll(cx, client.worker(), auth, input)?;
        }
        Poll::Pending
    })
    .await
}

/// Authorizes the waiting `command` again if users have changed.
fn recheck_permission(conn: &mut Connection, command: &[u8]) -> StepResult {
    if conn.auth().account().is_none_or(|account| account.users_version() == account.accounts().version()) {
        return Ok(());
    }
    conn.refresh_permissions()?;
    let refusal =
        parse_frame(command).and_then(|frame| conn.auth().authorizer().authorize(command, frame, conn.key().db).err());
    refusal.map_or(Ok(()), |refusal| Err(StepError::Reply(error_reply(&refusal.line))))
}

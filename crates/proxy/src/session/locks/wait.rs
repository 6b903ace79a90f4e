//! Runs a lock call after all earlier replies, and cancels it if the client disconnects.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::Poll;

use futures_util::future::LocalBoxFuture;

use super::read_ahead::{READ_AHEAD_DELAY, ReadAhead};
use crate::clients::ControlRequest;
use crate::session::backend::WaitingCall;
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{build_frame, error_reply, parse_request_frame};
use lockgate_engine::{LockAnswer, LockReply, Request, RequestContext, Requester, StopWaiting};

/// Submits `request`, and waits for its answer, a disconnect or `CLIENT UNBLOCK`. Returns `None` after `CLIENT UNBLOCK … TIMEOUT`.
///
/// While the call waits, the client's `command` is authorized again whenever permissions change, and `stop_waiting` is triggered when the
/// client sends more input.
///
/// The reply goes after any partly sent push and before pushes that the call itself caused. The dedicated link is therefore not read during
/// a call that does not wait.
pub async fn run_lock_call_serially(
    conn: &mut Connection,
    command: &[u8],
    context: &RequestContext,
    request: Request,
    requester: &dyn Requester,
    stop_waiting: Option<&StopWaiting>,
) -> SerialResult<Option<LockAnswer>> {
    let waiting_command = request.may_wait().then_some(command);
    let is_set_nx = matches!(request, Request::SetNx(..));
    let lock_service = conn.worker().lock_service().clone();
    let async_calls = conn.client.async_calls().cloned();
    let call = lock_service.call(context, request, requester, async_calls.as_deref());
    let outcome = drive_serially(conn, call, waiting_command, stop_waiting).await;
    answer_for_client(conn, outcome?, waiting_command.is_some(), is_set_nx)
}

/// Waits for a blocking acquire that did not end in its batch, and answers it.
pub async fn finish_waiting_call(conn: &mut Connection, call: Box<WaitingCall>) -> SerialResult {
    let WaitingCall { answer, commands, command_len } = *call;
    let (command, later_commands) = commands.split_at(command_len);
    conn.input.put_back(later_commands);
    let answer = drive_serially(conn, answer, Some(command), None).await?;
    let answer = answer_for_client(conn, answer, true, false)?.unwrap_or(LockAnswer::Reply(LockReply::Nil));
    conn.send_reply(&build_frame(|out| answer.encode(conn.key().resp, out)));
    Ok(())
}

/// Passes `answer` on, unless the client is better served by another error or by a closed connection.
fn answer_for_client(
    conn: &Connection,
    answer: Option<LockAnswer>,
    may_wait: bool,
    is_set_nx: bool,
) -> SerialResult<Option<LockAnswer>> {
    // If a new Lockgate process has taken over this address, disconnect an interrupted waiter instead of replying. Its client then
    // reconnects, usually automatically, and keeps its queue position.
    let is_moving =
        may_wait && conn.worker().shared.shutdown_redirect.get().is_some_and(|drain| drain.has_successor_process);
    match answer {
        Some(LockAnswer::Reply(LockReply::Nil) | LockAnswer::NotSet(_)) if is_moving => Err(SerialError::Disconnected),
        Some(LockAnswer::Error(_)) if is_moving && !is_set_nx => Err(SerialError::Disconnected),
        Some(LockAnswer::Error(error))
            if error.is_lost_login() && conn.worker().links().has_expired_credentials(conn.key()) =>
        {
            Err(SerialError::Close(Vec::new()))
        }
        Some(LockAnswer::Error(error)) if error.is_set_nx_outage() => Err(SerialError::Unavailable(error.to_string())),
        answer => Ok(answer),
    }
}

/// Runs `call`, as a blocking command if `waiting_command` is given. Returns `None` after `CLIENT UNBLOCK … TIMEOUT`.
pub async fn drive_serially<T>(
    conn: &mut Connection,
    call: LocalBoxFuture<'_, T>,
    waiting_command: Option<&[u8]>,
    stop_waiting: Option<&StopWaiting>,
) -> SerialResult<Option<T>> {
    if waiting_command.is_some() {
        conn.info().clear_control_request();
        conn.info().status.is_waiting_for_lock.store(true, Ordering::Release);
    }
    let mut outcome = drive_lock_call(conn, call, waiting_command, stop_waiting).await;
    if waiting_command.is_some()
        && !matches!(outcome, Err(SerialError::Disconnected))
        && conn.drain_replies().await.is_err()
    {
        outcome = Err(SerialError::Disconnected);
    }
    conn.info().status.is_waiting_for_lock.store(false, Ordering::Release);
    conn.info().clear_control_request();
    outcome
}

/// Polls the lock `call` while watching for a disconnect or `CLIENT UNBLOCK`. Returning early drops the call, which cancels it.
async fn drive_lock_call<T>(
    conn: &mut Connection,
    mut call: LocalBoxFuture<'_, T>,
    waiting_command: Option<&[u8]>,
    stop_waiting: Option<&StopWaiting>,
) -> SerialResult<Option<T>> {
    let may_wait = waiting_command.is_some();
    let output = conn.client.output.clone();
    let mut closed = pin!(output.closed_by_peer());
    let mut read_ahead = if may_wait && stop_waiting.is_none() { ReadAhead::start(&conn.client) } else { None };
    let mut read_ahead_delay = pin!(tokio::time::sleep(READ_AHEAD_DELAY));
    poll_fn(|cx| {
        output.poll_flush(cx);
        if may_wait {
            // Keep delivering pushes while the call waits.
            conn.poll_dedicated_replies(cx)?;
        }
        conn.notify_lost_locks();
        if let Poll::Ready(reply) = call.as_mut().poll(cx) {
            return Poll::Ready(Ok(Some(reply)));
        }
        match conn.info().pending_control_request() {
            ControlRequest::Kill => return Poll::Ready(Err(SerialError::Disconnected)),
            ControlRequest::UnblockTimeout if may_wait => return Poll::Ready(Ok(None)),
            ControlRequest::UnblockError if may_wait => {
                return Poll::Ready(Err(SerialError::reply("UNBLOCKED client unblocked via CLIENT UNBLOCK")));
            }
            _ => waiting_command.map_or(Ok(()), |command| recheck_permission(conn, command))?,
        }
        if output.is_broken() || (may_wait && closed.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Err(SerialError::Disconnected));
        }
        let Connection { client, input, .. } = conn;
        if let Some(stop_waiting) = stop_waiting.filter(|stop_waiting| !stop_waiting.is_triggered())
            && (!input.buffered().is_empty() || input.read_more(cx, &client.worker, usize::MAX)?)
        {
            stop_waiting.trigger();
            cx.waker().wake_by_ref();
        }
        if let Some(read_ahead) = &mut read_ahead
            && (read_ahead_delay.is_elapsed() || read_ahead_delay.as_mut().poll(cx).is_ready())
        {
            read_ahead.poll(cx, conn)?;
        }
        Poll::Pending
    })
    .await
}

/// Authorizes the waiting `command` again if users have changed.
fn recheck_permission(conn: &mut Connection, command: &[u8]) -> SerialResult {
    if conn.auth.account().is_none_or(|account| account.user_list_version == account.user_store.version()) {
        return Ok(());
    }
    conn.refresh_permissions()?;
    let refusal = parse_request_frame(command)
        .and_then(|frame| conn.auth.authorizer().authorize(command, frame, conn.key().db).err());
    refusal.map_or(Ok(()), |refusal| Err(SerialError::Reply(error_reply(&refusal.error_text))))
}

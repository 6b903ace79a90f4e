//! The line that `lockgate exec` shows on a terminal while it waits.

use std::io::{self, Write};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use super::request::{ExecLockRequest, REPLY_TIMEOUT};
use crate::cli::client::ServerTarget;
use crate::cli::fields::describe_holders;
use crate::cli::table::{escape_truncated, format_duration_ms, now_ms};
use lockgate_core::text::escape;
use lockgate_resp::protocol::frame::{Value, decode};

/// Maximum characters of the holder's name in the progress line.
const MAX_HOLDER_NAME_CHARS: usize = 40;
/// How often the queue position is refreshed on a terminal.
const QUEUE_POSITION_REFRESH: Duration = Duration::from_secs(1);

/// Shows the queue position on the terminal until the sender of `wait_ended` is dropped.
pub(super) fn show_queue_position(request: &ExecLockRequest, server: &ServerTarget, wait_ended: &Receiver<()>) {
    let (key, mut was_shown) = (request.options.key.as_bytes(), false);
    let Ok(mut client) = server.connect(REPLY_TIMEOUT) else { return };
    while wait_ended.try_recv() == Err(TryRecvError::Empty) {
        let Ok(reply) = client.call(&[b"LOCK.POSITION", key, request.owner.as_bytes()]) else { break };
        if let Ok(Value::Integer(position @ 1..)) = decode(&reply) {
            let Ok(info) = client.call(&[b"LOCK.INFO", key]) else { break };
            let holder = describe_freeze(&info).or_else(|| describe_lock_holder(&info, now_ms())).unwrap_or_default();
            let line = format!("\r\x1b[Klockgate: waiting for '{}', position {position}{holder}", escape(key));
            let _ = io::stderr().write_all(line.as_bytes());
            was_shown = true;
        }
        let _ = wait_ended.recv_timeout(QUEUE_POSITION_REFRESH);
    }
    if was_shown {
        let _ = io::stderr().write_all(b"\r\x1b[K");
    }
}

fn describe_freeze(info: &[u8]) -> Option<String> {
    let info = decode(info).ok()?;
    let text = |name| Some(escape_truncated(info.get(name)?.as_bytes()?, MAX_HOLDER_NAME_CHARS));
    Some(format!("; frozen by {}: {}", text("frozen_by")?, text("frozen_reason")?))
}

/// Describes the holder and its hold time at `now_ms`, from a `LOCK.INFO` reply.
fn describe_lock_holder(info: &[u8], now_ms: u64) -> Option<String> {
    let info = decode(info).ok()?;
    let owner = escape_truncated(&describe_holders(&info)?, MAX_HOLDER_NAME_CHARS);
    let since_ms = info.get("acquired_at").and_then(Value::as_integer).and_then(|at| u64::try_from(at).ok());
    let held = since_ms.map(|at| format!(" for {}", format_duration_ms(now_ms.saturating_sub(at))));
    Some(format!("; held by {owner}{}", held.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_line_names_the_holder() {
        let info = b"%2\r\n$5\r\nowner\r\n$4\r\na\x1b[J\r\n$11\r\nacquired_at\r\n:1000\r\n";
        assert_eq!(describe_lock_holder(info, 62_000).as_deref(), Some("; held by a\\x1b[J for 1m01s"));
        assert_eq!(describe_lock_holder(b"%1\r\n$5\r\nowner\r\n_\r\n", 0), None, "a free lock has no holder");
    }
}

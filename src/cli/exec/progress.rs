//! The line that `lockgate exec` shows on a terminal while it waits.

use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use redis::Value;

use crate::cli::args::ExecOptions;
use crate::cli::client::{ServerTarget, ValueExt};
use crate::cli::direct::REPLY_TIMEOUT;
use crate::cli::fields::describe_holders;
use crate::cli::table::{escape_truncated, format_duration_ms, now_ms};
use lockgate_core::text::escape;

/// Maximum characters of the holder's name in the progress line.
const MAX_HOLDER_NAME_CHARS: usize = 40;
/// How often the queue position is refreshed on a terminal.
const QUEUE_POSITION_REFRESH: Duration = Duration::from_secs(1);
/// A free lock is granted sooner, and so needs no second connection.
const FIRST_DELAY: Duration = Duration::from_millis(100);

/// Shows the queue position on the terminal. Dropping it erases the line, without waiting for a node that hangs.
pub(super) struct Progress(Arc<Mutex<Line>>);

#[derive(PartialEq, Eq)]
enum Line {
    Empty,
    Shown,
    Closed,
}

impl Progress {
    pub fn show(ExecOptions { lock, .. }: &ExecOptions, owner: &str, nodes: &[ServerTarget]) -> Self {
        let line = Arc::new(Mutex::new(Line::Empty));
        if !lock.quiet && !lock.wait().is_zero() && io::stderr().is_terminal() {
            let key = lock.key.clone();
            let owner = owner.to_owned();
            let nodes = nodes.to_vec();
            let line = Arc::downgrade(&line);
            let _ = std::thread::Builder::new().spawn(move || {
                std::thread::sleep(FIRST_DELAY);
                for node in nodes.iter().cycle().take_while(|_| line.strong_count() > 0) {
                    let _ = follow_position(node, key.as_bytes(), &owner, &line);
                    std::thread::sleep(QUEUE_POSITION_REFRESH);
                }
            });
        }
        Progress(line)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if std::mem::replace(&mut *self.0.lock(), Line::Closed) == Line::Shown {
            let _ = io::stderr().write_all(b"\r\x1b[K");
        }
    }
}

fn follow_position(node: &ServerTarget, key: &[u8], owner: &str, line: &Weak<Mutex<Line>>) -> io::Result<()> {
    let mut client = node.connect(REPLY_TIMEOUT)?;
    while line.strong_count() > 0 {
        if let Value::Int(position @ 1..) = client.call(&[b"LOCK.POSITION", key, owner.as_bytes()])? {
            let info = client.call(&[b"LOCK.INFO", key])?;
            let holder = describe_freeze(&info).or_else(|| describe_lock_holder(&info, now_ms())).unwrap_or_default();
            let Some(line) = line.upgrade() else { break };
            let mut line = line.lock();
            if *line != Line::Closed {
                *line = Line::Shown;
                write!(io::stderr(), "\r\x1b[Klockgate: waiting for '{}', position {position}{holder}", escape(key))?;
            }
        }
        std::thread::sleep(QUEUE_POSITION_REFRESH);
    }
    Ok(())
}

fn describe_freeze(info: &Value) -> Option<String> {
    let text = |name| Some(escape_truncated(info.get(name)?.as_bytes()?, MAX_HOLDER_NAME_CHARS));
    Some(format!("; frozen by {}: {}", text("frozen_by")?, text("frozen_reason")?))
}

/// Describes the holder and its hold time at `now_ms`, from a `LOCK.INFO` reply.
fn describe_lock_holder(info: &Value, now_ms: u64) -> Option<String> {
    let owner = escape_truncated(&describe_holders(info)?, MAX_HOLDER_NAME_CHARS);
    let since_ms = info.get("acquired_at").and_then(Value::as_integer).and_then(|at| u64::try_from(at).ok());
    let held = since_ms.map(|at| format!(" for {}", format_duration_ms(now_ms.saturating_sub(at))));
    Some(format!("; held by {owner}{}", held.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_line_names_the_holder() {
        let describe = |info: &[u8], now_ms| describe_lock_holder(&redis::parse_redis_value(info).unwrap(), now_ms);
        let info = b"%2\r\n$5\r\nowner\r\n$4\r\na\x1b[J\r\n$11\r\nacquired_at\r\n:1000\r\n";
        assert_eq!(describe(info, 62_000).as_deref(), Some("; held by a\\x1b[J for 1m01s"));
        assert_eq!(describe(b"%1\r\n$5\r\nowner\r\n_\r\n", 0), None, "a free lock has no holder");
    }
}

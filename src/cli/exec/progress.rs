//! What `lockgate exec` says while it waits: a line that a terminal keeps up to date, or a single one for a log.

use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use redis::Value;

use crate::cli::args::ExecOptions;
use crate::cli::client::{BlockingClient, ServerTarget, ValueExt};
use crate::cli::direct::REPLY_TIMEOUT;
use crate::cli::fields::describe_holders;
use crate::cli::table::{escape_truncated, format_duration_ms, now_ms};
use lockgate_core::text::escape;

/// Maximum characters of the holder's name in the progress line.
const MAX_HOLDER_NAME_CHARS: usize = 40;
/// How often the queue position is refreshed on a terminal.
const QUEUE_POSITION_REFRESH: Duration = Duration::from_secs(1);
/// A free lock is granted sooner, and so needs no second connection.
const TERMINAL_DELAY: Duration = Duration::from_millis(100);
/// A shorter wait is not worth a line in a log.
const LOG_DELAY: Duration = Duration::from_secs(2);

/// Shows the queue position. Dropping it erases the line on a terminal, without waiting for a node that hangs.
pub(super) struct Progress(Arc<Mutex<Line>>);

#[derive(PartialEq, Eq)]
enum Line {
    Empty,
    Shown,
    Closed,
}

/// The wait that is reported.
struct Reporter {
    keys: Vec<String>,
    owner: String,
    is_terminal: bool,
    line: Weak<Mutex<Line>>,
}

impl Progress {
    pub fn show(ExecOptions { lock, .. }: &ExecOptions, owner: &str, nodes: &[ServerTarget]) -> Self {
        let line = Arc::new(Mutex::new(Line::Empty));
        if !lock.quiet && !lock.wait().is_zero() {
            let reporter = Reporter {
                keys: lock.keys().to_vec(),
                owner: owner.to_owned(),
                is_terminal: io::stderr().is_terminal(),
                line: Arc::downgrade(&line),
            };
            let nodes = nodes.to_vec();
            let _ = std::thread::Builder::new().spawn(move || reporter.run(&nodes));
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

impl Reporter {
    fn run(&self, nodes: &[ServerTarget]) {
        std::thread::sleep(if self.is_terminal { TERMINAL_DELAY } else { LOG_DELAY });
        for node in nodes.iter().cycle().take_while(|_| self.is_open()) {
            let _ = self.follow_position(node);
            std::thread::sleep(QUEUE_POSITION_REFRESH);
        }
    }

    fn is_open(&self) -> bool {
        self.line.upgrade().is_some_and(|line| *line.lock() != Line::Closed)
    }

    fn follow_position(&self, node: &ServerTarget) -> io::Result<()> {
        let mut client = node.connect(REPLY_TIMEOUT)?;
        while self.is_open() {
            if let Some(text) = self.describe_wait(&mut client)? {
                self.print(&text)?;
            }
            std::thread::sleep(QUEUE_POSITION_REFRESH);
        }
        Ok(())
    }

    /// Describes the queue in which the call is furthest ahead. Returns `None` if it has just got the lock.
    fn describe_wait(&self, client: &mut BlockingClient) -> io::Result<Option<String>> {
        let mut best: Option<(i64, &String)> = None;
        for key in &self.keys {
            if let Value::Int(position) = client.call(&[b"LOCK.POSITION", key.as_bytes(), self.owner.as_bytes()])? {
                best = best.filter(|(known, _)| *known <= position).or(Some((position, key)));
            }
        }
        let key = best.map_or(&self.keys[0], |(_, key)| key);
        let subject = match self.keys.len() {
            1 => format!("'{}'", escape(key)),
            count => format!("any of {count} locks, such as '{}'", escape(key)),
        };
        // A call has no position between two nodes, and a user may not be allowed to ask for it.
        let position = match best {
            Some((0, _)) => return Ok(None),
            Some((position, _)) => format!(", position {position}"),
            None => String::new(),
        };
        let info = client.call(&[b"LOCK.INFO", key.as_bytes()])?;
        let causes: String =
            [describe_lock_holder(&info, now_ms()), describe_freeze(&info)].into_iter().flatten().collect();
        Ok(Some(format!("lockgate: waiting for {subject}{position}{causes}")))
    }

    fn print(&self, text: &str) -> io::Result<()> {
        let Some(line) = self.line.upgrade() else { return Ok(()) };
        let mut line = line.lock();
        if *line == Line::Closed {
            return Ok(());
        }
        *line = if self.is_terminal { Line::Shown } else { Line::Closed };
        let output = if self.is_terminal { format!("\r\x1b[K{text}") } else { format!("{text}\n") };
        io::stderr().write_all(output.as_bytes())
    }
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

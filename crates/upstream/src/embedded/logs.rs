//! Forwards the embedded server's output to Lockgate's log.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, PipeReader, Read};
use std::sync::Arc;

use parking_lot::Mutex;

/// The server's log lines are split at this length.
const LOG_LINE_MAX_BYTES: u64 = 4096;
/// How many of the server's last log lines are kept to explain why it exited.
const RECENT_LOG_LINES_MAX: usize = 3;

#[derive(Clone, Default)]
pub(super) struct RecentLogLines(Arc<Mutex<VecDeque<String>>>);

impl RecentLogLines {
    fn push(&self, line: &str) {
        let mut lines = self.0.lock();
        if lines.len() == RECENT_LOG_LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(line.to_owned());
    }

    pub fn joined(&self) -> String {
        self.0.lock().make_contiguous().join(" / ")
    }
}

/// Logs the server's output until the server closes the pipe. Runs on a separate thread.
pub(super) fn forward_server_log(output: PipeReader, recent_lines: &RecentLogLines) {
    let mut reader = BufReader::new(output);
    let mut line = Vec::new();
    while let Ok(1..) = reader.by_ref().take(LOG_LINE_MAX_BYTES).read_until(b'\n', &mut line) {
        match String::from_utf8_lossy(&line).trim() {
            "" => {}
            text => log_server_line(text, recent_lines),
        }
        line.clear();
    }
}

fn log_server_line(line: &str, recent_lines: &RecentLogLines) {
    let (level_mark, text) = parse_redis_log_line(line).unwrap_or(('#', line));
    recent_lines.push(text);
    let lower = text.to_ascii_lowercase();
    // Redis uses the '#' mark for warnings but also for normal startup and shutdown messages, so look for alarming words too.
    let is_bad =
        ["warning", "error", "fatal", "crash", "can't", "bad ", "fail"].iter().any(|word| lower.contains(word));
    if level_mark == '#' && is_bad {
        tracing::warn!(target: "embedded", "{text}");
    } else {
        tracing::debug!(target: "embedded", "{text}");
    }
}

/// Splits `123:M 21 Nov 2026 16:09:32.123 * Ready to accept connections` into the level mark and the text.
fn parse_redis_log_line(line: &str) -> Option<(char, &str)> {
    let (level_mark, text) = line.splitn(6, ' ').nth(5)?.split_once(' ')?;
    let level_mark = level_mark.parse().ok()?;
    ".-*#".contains(level_mark).then_some((level_mark, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_split_into_level_mark_and_text() {
        assert_eq!(
            parse_redis_log_line("123:M 21 Nov 2026 16:09:32.123 * Ready to accept"),
            Some(('*', "Ready to accept"))
        );
        assert_eq!(parse_redis_log_line("*** FATAL CONFIG FILE ERROR (Redis 7.0.15) ***"), None);
    }
}

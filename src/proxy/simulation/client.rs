//! A simulated client's RESP connection to a node.

use crate::protocol::args::encode_command;
use crate::protocol::frame::{Value, decode};
use crate::protocol::reply::ReplyScanner;
use crate::upstream::pipe::PipeEnd;

/// A decoded reply or push.
#[derive(Debug, Clone, PartialEq)]
pub enum Said {
    /// A simple or bulk string.
    Word(Vec<u8>),
    Number(i64),
    Nil,
    /// An array or a push.
    List(Vec<Said>),
    Error(String),
}

impl Said {
    fn of(value: &Value<'_>) -> Said {
        match value {
            Value::Integer(number) => Said::Number(*number),
            Value::Null => Said::Nil,
            Value::Error(line) => Said::Error(String::from_utf8_lossy(line).into_owned()),
            Value::Array(items) | Value::Push(items) => Said::List(items.iter().map(Said::of).collect()),
            other => Said::Word(other.as_bytes().unwrap_or_default().to_vec()),
        }
    }
}

/// The client's end of a connection.
pub struct Wire {
    end: PipeEnd,
    /// The scanned part of the next reply. `unread` holds received bytes that have not been scanned yet.
    input: Vec<u8>,
    unread: Vec<u8>,
    scanner: ReplyScanner,
}

impl Wire {
    pub fn new(end: PipeEnd) -> Self {
        Wire { end, input: Vec::new(), unread: Vec::new(), scanner: ReplyScanner::new() }
    }

    /// Resolves once Lockgate has closed the connection.
    pub async fn closed(&self) {
        self.end.incoming.closed().await;
    }

    /// Sends a command. Returns `false` if the connection is closed.
    pub fn send<W: AsRef<[u8]>>(&self, words: &[W]) -> bool {
        let mut bytes = Vec::new();
        encode_command(words, &mut bytes);
        self.end.outgoing.try_write(&bytes).is_ok_and(|written| written == bytes.len())
    }

    /// Reads the next reply; `None` once the connection is closed. Cancel safe.
    pub async fn hear(&mut self) -> Option<Said> {
        loop {
            if self.unread.is_empty() {
                self.unread = self.end.incoming.take().await?.to_vec();
            }
            let scanned = self.scanner.scan(&self.unread, 1).ok()?;
            self.input.extend(self.unread.drain(..scanned.consumed));
            if scanned.frames == 1 {
                let said = decode(&self.input).ok().map(|value| Said::of(&value));
                self.input.clear();
                return said;
            }
        }
    }

    /// Sends a command and waits for its reply.
    pub async fn ask<W: AsRef<[u8]>>(&mut self, words: &[W]) -> Option<Said> {
        if !self.send(words) {
            return None;
        }
        self.hear().await
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.end.close();
    }
}

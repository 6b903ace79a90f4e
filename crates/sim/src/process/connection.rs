//! A simulated client's RESP connection to a node.

use crate::redis::net::write_all;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_upstream::transport::pipe::PipeEnd;

/// A decoded reply or push.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// A simple or bulk string.
    Bytes(Vec<u8>),
    Integer(i64),
    Nil,
    /// An array or a push.
    Array(Vec<Reply>),
    Error(String),
}

impl Reply {
    fn from_value(value: &Value<'_>) -> Reply {
        match value {
            Value::Integer(number) => Reply::Integer(*number),
            Value::Null => Reply::Nil,
            Value::Error(line) => Reply::Error(String::from_utf8_lossy(line).into_owned()),
            Value::Array(items) | Value::Push(items) => Reply::Array(items.iter().map(Reply::from_value).collect()),
            other => Reply::Bytes(other.as_bytes().unwrap_or_default().to_vec()),
        }
    }
}

/// The client's end of a connection.
pub struct Connection {
    pipe: PipeEnd,
    /// The scanned part of the next reply. `unread` holds received bytes that have not been scanned yet.
    frame: Vec<u8>,
    unread: Vec<u8>,
    scanner: ReplyScanner,
}

impl Connection {
    pub fn new(end: PipeEnd) -> Self {
        Connection { pipe: end, frame: Vec::new(), unread: Vec::new(), scanner: ReplyScanner::new() }
    }

    /// Resolves once Lockgate has closed the connection.
    pub async fn closed(&self) {
        self.pipe.incoming.closed().await;
    }

    pub fn is_closed(&self) -> bool {
        self.pipe.incoming.is_closed()
    }

    /// Sends a command. Returns `false` if the connection is closed.
    pub fn send<W: AsRef<[u8]>>(&self, args: &[W]) -> bool {
        let mut bytes = Vec::new();
        encode_command(args, &mut bytes);
        self.pipe.outgoing.try_write(&bytes).is_ok_and(|written| written == bytes.len())
    }

    /// Reads the next reply; `None` once the connection is closed. Cancel safe.
    pub async fn read_reply(&mut self) -> Option<Reply> {
        loop {
            if self.unread.is_empty() {
                self.unread = self.pipe.incoming.read_available().await?.to_vec();
            }
            let scanned = self.scanner.scan(&self.unread, 1).ok()?;
            self.frame.extend(self.unread.drain(..scanned.consumed_bytes));
            if scanned.complete_frames == 1 {
                let reply = decode(&self.frame).ok().map(|value| Reply::from_value(&value));
                self.frame.clear();
                return reply;
            }
        }
    }

    /// Sends a command and waits for its reply.
    pub async fn call<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Option<Reply> {
        let mut bytes = Vec::new();
        encode_command(args, &mut bytes);
        write_all(&self.pipe.outgoing, &bytes).await.ok()?;
        self.read_reply().await
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.pipe.close();
    }
}

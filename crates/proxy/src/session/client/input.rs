//! The input side of a client connection.

use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};

use crate::session::error::Disconnected;
use crate::worker::Worker;
use lockgate_resp::protocol::request::RequestScanner;
use lockgate_upstream::transport::socket::Reader;

/// An input buffer larger than this is freed once it is empty.
const IDLE_INPUT_BUFFER_MAX_BYTES: usize = 4 << 10;

/// Maximum input buffered after a blocking command in order to detect a disconnect.
const BLOCKED_INPUT_MAX_BYTES: usize = 1 << 20;

/// The client's socket, and the bytes that were read from it but not yet handled.
pub struct ClientInput {
    reader: Reader,
    buffer: BytesMut,
    /// The progress of parsing the command at the front of the input.
    pub scanner: RequestScanner,
    /// The client has closed its side.
    pub is_closed: bool,
}

impl ClientInput {
    pub fn new(reader: Reader) -> ClientInput {
        ClientInput { reader, buffer: BytesMut::new(), scanner: RequestScanner::new(), is_closed: false }
    }

    pub fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    pub fn append(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns complete `commands` to the front of the input.
    pub fn put_back(&mut self, commands: &[u8]) {
        if !commands.is_empty() {
            let later = std::mem::replace(&mut self.buffer, commands.into());
            self.append(&later);
            self.scanner = RequestScanner::new();
        }
    }

    /// Takes the input buffer out. The caller must give it back with [`ClientInput::return_buffer`].
    pub fn take_buffer(&mut self) -> BytesMut {
        std::mem::take(&mut self.buffer)
    }

    /// Takes the buffer back, without its first `used` bytes.
    pub fn return_buffer(&mut self, mut buffer: BytesMut, used: usize) {
        buffer.advance(used);
        if !buffer.is_empty() || used.max(buffer.capacity()) <= IDLE_INPUT_BUFFER_MAX_BYTES {
            self.buffer = buffer;
        }
    }

    /// Removes the command of `len` bytes from the front.
    pub fn take_command(&mut self, len: usize) -> BytesMut {
        let mut buffer = self.take_buffer();
        let command = buffer.split_to(len);
        self.return_buffer(buffer, 0);
        command
    }

    /// Reads into `scratch`, bypassing the buffer. Returns 0 if the client has closed its side.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, scratch: &mut [u8]) -> Poll<Result<usize, Disconnected>> {
        let n = ready!(self.reader.poll_read(cx, scratch)).map_err(|_| Disconnected)?;
        self.is_closed |= n == 0;
        Poll::Ready(Ok(n))
    }

    /// Reads up to `max_bytes` into the buffer. Returns whether anything was read.
    pub fn read_more(&mut self, cx: &mut Context<'_>, worker: &Worker, max_bytes: usize) -> Result<bool, Disconnected> {
        if self.is_closed || max_bytes == 0 {
            return Ok(false);
        }
        let mut scratch = worker.router.read_buffer().borrow_mut();
        let max_bytes = scratch.len().min(max_bytes);
        let Poll::Ready(n) = self.poll_read(cx, &mut scratch[..max_bytes])? else { return Ok(false) };
        self.append(&scratch[..n]);
        Ok(n > 0)
    }

    /// Buffers the input after a blocking command. Returns whether the client has closed its side.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>, worker: &Worker) -> Result<bool, Disconnected> {
        while self.buffer.len() < BLOCKED_INPUT_MAX_BYTES && self.read_more(cx, worker, usize::MAX)? {}
        Ok(self.is_closed)
    }

    /// Reads and discards input until the client closes the connection. Unread input would hide the disconnect.
    pub fn poll_discard(&mut self, cx: &mut Context<'_>, worker: &Worker) -> Poll<()> {
        let mut scratch = worker.router.read_buffer().borrow_mut();
        while !worker.task_budget.requests.yield_if_exhausted(cx) {
            match ready!(self.reader.poll_read(cx, &mut scratch)) {
                Ok(n @ 1..) => worker.task_budget.requests.consume(n),
                _ => return Poll::Ready(()),
            }
        }
        Poll::Pending
    }
}

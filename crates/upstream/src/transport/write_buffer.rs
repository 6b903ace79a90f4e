//! The write buffer of an upstream link.

use std::io;
use std::task::Context;

use super::socket::Writer;

/// A buffer that grew beyond this size is freed once it is empty.
const RETAINED_CAPACITY_MAX_BYTES: usize = 64 << 10;
/// The most that is allocated ahead of a burst.
const EXPECTED_BURST_MAX_BYTES: usize = 256 << 10;

/// Request bytes that are not yet written to the socket.
#[derive(Default)]
pub struct WriteBuffer {
    /// Callers append their requests here. The first bytes may already have been written to the socket.
    pub bytes: Vec<u8>,
    written_len: usize,
    /// The size of the burst after which the buffer was last freed.
    last_burst_bytes: usize,
}

impl WriteBuffer {
    /// The number of unwritten bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len() - self.written_len
    }

    /// Appends `requests`. Under load one burst follows another, so a freed buffer returns at its former size instead of growing in steps.
    #[inline]
    pub fn append(&mut self, requests: &[u8]) {
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(self.last_burst_bytes.min(EXPECTED_BURST_MAX_BYTES).next_power_of_two());
        }
        self.bytes.extend_from_slice(requests);
    }

    /// Writes as much as `writer` accepts, and wakes the task when it becomes writable again.
    pub fn poll_flush(&mut self, writer: &Writer, cx: &mut Context<'_>) -> io::Result<()> {
        while self.written_len < self.bytes.len() {
            match writer.try_write(&self.bytes[self.written_len..]) {
                Ok(n) => self.written_len += n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if writer.poll_writable(cx)?.is_pending() {
                        break;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if self.written_len == self.bytes.len() {
            if self.bytes.capacity() > RETAINED_CAPACITY_MAX_BYTES {
                self.last_burst_bytes = std::mem::take(&mut self.bytes).len();
            }
            self.written_len = 0;
            self.bytes.clear();
        } else if self.written_len >= RETAINED_CAPACITY_MAX_BYTES {
            self.bytes.drain(..self.written_len);
            self.written_len = 0;
        }
        Ok(())
    }
}

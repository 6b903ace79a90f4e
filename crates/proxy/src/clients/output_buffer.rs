//! The bounded output buffer of a client. As in Redis, a client that exceeds the limit is disconnected. A slow client therefore never
//! stalls an upstream connection that it shares with others.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A client with this much buffered output counts as slow.
const SLOW_CLIENT_BACKLOG_BYTES: usize = 256 << 10;
/// A buffer that grew beyond this size is freed once it is empty.
const RETAINED_BUFFER_MAX_BYTES: usize = 16 << 10;
/// Maximum size of one buffer chunk. A single large buffer would be copied repeatedly as it grows.
const OUTPUT_CHUNK_BYTES: usize = 256 << 10;

/// The process-wide limit on buffered output, not counting each client's first chunk.
///
/// A client may buffer only as many bytes as are still free in the budget. So one stalled client takes at most half of the budget, two take
/// a third each, and some room always remains for the other clients.
pub struct OutputBufferBudget {
    used_bytes: AtomicUsize,
    limit_bytes: usize,
}

impl OutputBufferBudget {
    pub fn new(limit_bytes: usize) -> OutputBufferBudget {
        OutputBufferBudget { used_bytes: AtomicUsize::new(0), limit_bytes }
    }
}

/// A FIFO byte buffer of one client's unwritten output.
pub struct ClientOutputBuffer {
    /// The oldest chunk, which is being written to the socket. Its first `front_offset` bytes have been sent.
    front_chunk: Vec<u8>,
    front_offset: usize,
    later_chunks: VecDeque<Vec<u8>>,
    later_bytes: usize,
    pub limit_bytes: usize,
    budget: Arc<OutputBufferBudget>,
}

/// The client's output limit or the process-wide budget was exceeded.
#[derive(Debug, PartialEq, Eq)]
pub struct OutputBufferFull;

impl ClientOutputBuffer {
    pub fn new(limit_bytes: usize, budget: &Arc<OutputBufferBudget>) -> ClientOutputBuffer {
        let budget = budget.clone();
        ClientOutputBuffer {
            front_chunk: Vec::new(),
            front_offset: 0,
            later_chunks: VecDeque::new(),
            later_bytes: 0,
            limit_bytes,
            budget,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.front_offset == self.front_chunk.len() && self.later_chunks.is_empty()
    }

    fn len(&self) -> usize {
        self.front_chunk.len() - self.front_offset + self.later_bytes
    }

    pub fn has_room(&self) -> bool {
        self.len() < SLOW_CLIENT_BACKLOG_BYTES
    }

    /// Appends `bytes`, or fails if that would exceed a limit.
    pub fn push(&mut self, mut bytes: &[u8]) -> Result<(), OutputBufferFull> {
        if self.later_chunks.is_empty() && self.front_chunk.len() + bytes.len() <= OUTPUT_CHUNK_BYTES {
            self.front_chunk.extend_from_slice(bytes);
            return Ok(());
        }
        let free_bytes = self.budget.limit_bytes.saturating_sub(self.budget.used_bytes.load(Ordering::Relaxed));
        if self.len() + bytes.len() > self.limit_bytes || self.later_bytes + bytes.len() > free_bytes {
            return Err(OutputBufferFull);
        }
        self.later_bytes += bytes.len();
        self.budget.used_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        while !bytes.is_empty() {
            if self.later_chunks.back().is_none_or(|last| last.len() == OUTPUT_CHUNK_BYTES) {
                self.later_chunks.push_back(Vec::with_capacity(OUTPUT_CHUNK_BYTES));
            }
            let Some(last) = self.later_chunks.back_mut() else { break };
            let (now, later) = bytes.split_at(bytes.len().min(OUTPUT_CHUNK_BYTES - last.len()));
            last.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    /// Passes buffered bytes to `write` until it returns `WouldBlock`. Returns `Ok(true)` if the outbox is empty.
    pub fn drain(&mut self, mut write: impl FnMut(&[u8]) -> io::Result<usize>) -> io::Result<bool> {
        loop {
            while self.front_offset < self.front_chunk.len() {
                match write(&self.front_chunk[self.front_offset..]) {
                    Ok(n) => self.front_offset += n,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                    Err(error) => return Err(error),
                }
            }
            self.front_offset = 0;
            self.front_chunk.clear();
            let Some(next) = self.later_chunks.pop_front() else { break };
            self.later_bytes -= next.len();
            self.budget.used_bytes.fetch_sub(next.len(), Ordering::Relaxed);
            self.front_chunk = next;
        }
        if self.front_chunk.capacity() > RETAINED_BUFFER_MAX_BYTES {
            self.front_chunk = Vec::new();
        }
        Ok(true)
    }
}

impl Drop for ClientOutputBuffer {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.later_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outbox(limit: usize) -> ClientOutputBuffer {
        ClientOutputBuffer::new(limit, &Arc::new(OutputBufferBudget::new(usize::MAX)))
    }

    #[test]
    fn outboxes_share_the_budget_and_one_gets_at_most_half() {
        const LIMIT: usize = 16 << 20;
        let all = Arc::new(OutputBufferBudget::new(LIMIT));
        let chunk = vec![7; 100_000];
        let fill = |outbox: &mut ClientOutputBuffer| while outbox.push(&chunk).is_ok() {};
        let mut greedy: Vec<ClientOutputBuffer> = (0..20).map(|_| ClientOutputBuffer::new(LIMIT, &all)).collect();
        fill(&mut greedy[0]);
        assert!(greedy[0].later_bytes.abs_diff(LIMIT / 2) <= chunk.len(), "{}", greedy[0].later_bytes);
        greedy.iter_mut().skip(1).for_each(fill);
        assert!(all.used_bytes.load(Ordering::Relaxed) <= LIMIT);
        let mut slow = ClientOutputBuffer::new(LIMIT, &all);
        assert_eq!(slow.push(&chunk), Ok(()), "the first chunk is outside the budget");
        drop(slow);
        drop(greedy);
        assert_eq!(all.used_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_client_that_reads_slowly_loses_no_byte() {
        let mut outbox = outbox(8 << 20);
        let all: Vec<u8> = (0..5_000_000u32).map(|i| (i % 251) as u8).collect();
        for chunk in all.chunks(70_001) {
            outbox.push(chunk).unwrap();
        }
        assert!(!outbox.has_room());
        let mut seen = Vec::new();
        let mut writes = 0;
        while !outbox.is_empty() {
            let _ = outbox
                .drain(|bytes| {
                    writes += 1;
                    if writes % 3 == 0 {
                        return Err(io::ErrorKind::WouldBlock.into());
                    }
                    let n = bytes.len().min(99_999);
                    seen.extend_from_slice(&bytes[..n]);
                    Ok(n)
                })
                .unwrap();
        }
        assert!(seen == all);
        assert!(outbox.has_room());
    }

    #[test]
    fn the_buffer_stays_bounded_under_steady_reads() {
        let mut outbox = outbox(1 << 20);
        let mut peak_bytes = 0;
        for _ in 0..1000 {
            outbox.push(&[7; 10_000]).unwrap();
            let mut left = 10_000;
            let _ = outbox.drain(|bytes| {
                let n = bytes.len().min(left);
                left -= n;
                if n == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(n) }
            });
            peak_bytes = peak_bytes.max(outbox.front_chunk.capacity() + outbox.later_bytes);
        }
        assert!(peak_bytes <= 2 * OUTPUT_CHUNK_BYTES, "{peak_bytes}");
        let room = outbox.limit_bytes - outbox.len();
        assert_eq!(outbox.push(&vec![7; room + 1]), Err(OutputBufferFull));
        assert_eq!(outbox.push(&vec![7; room]), Ok(()));
    }
}

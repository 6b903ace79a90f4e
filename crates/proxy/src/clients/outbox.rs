//! The bounded output buffer of a client. As in Redis, a client that exceeds the limit is disconnected. A slow client therefore never
//! stalls an upstream connection that it shares with others.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A client with this much buffered output counts as slow.
const SLOW_CLIENT_BYTES: usize = 256 << 10;
/// A buffer that grew beyond this size is freed once it is empty.
const RETAINED_BUFFER_MAX_BYTES: usize = 16 << 10;
/// Maximum size of one buffer chunk. A single large buffer would be copied repeatedly as it grows.
const CHUNK_BYTES: usize = 256 << 10;

/// The process-wide limit on buffered output, not counting each client's first chunk.
///
/// A client may buffer only as many bytes as are still free in the budget. So one stalled client takes at most half of the budget, two take
/// a third each, and some room always remains for the other clients.
pub struct OutboxBudget {
    used_bytes: AtomicUsize,
    limit_bytes: usize,
}

impl OutboxBudget {
    pub fn new(limit_bytes: usize) -> OutboxBudget {
        OutboxBudget { used_bytes: AtomicUsize::new(0), limit_bytes }
    }
}

/// A FIFO byte buffer of one client's unwritten output.
pub struct Outbox {
    /// The oldest chunk, which is being written to the socket. Its first `front_offset` bytes have been sent.
    first: Vec<u8>,
    start: usize,
    rest: VecDeque<Vec<u8>>,
    rest_bytes: usize,
    pub limit_bytes: usize,
    budget: Arc<OutboxBudget>,
}

/// The client's output limit or the process-wide budget was exceeded.
#[derive(Debug, PartialEq, Eq)]
pub struct OutboxFull;

impl Outbox {
    pub fn new(limit_bytes: usize, budget: &Arc<OutboxBudget>) -> Outbox {
        let budget = budget.clone();
        Outbox { first: Vec::new(), start: 0, rest: VecDeque::new(), rest_bytes: 0, limit_bytes, budget }
    }

    pub fn is_empty(&self) -> bool {
        self.start == self.first.len() && self.rest.is_empty()
    }

    fn len(&self) -> usize {
        self.first.len() - self.start + self.rest_bytes
    }

    pub fn has_room(&self) -> bool {
        self.len() < SLOW_CLIENT_BYTES
    }

    /// Appends `bytes`, or fails if that would exceed a limit.
    pub fn push(&mut self, mut bytes: &[u8]) -> Result<(), OutboxFull> {
        if self.rest.is_empty() && self.first.len() + bytes.len() <= CHUNK_BYTES {
            self.first.extend_from_slice(bytes);
            return Ok(());
        }
        let free_bytes = self.budget.limit_bytes.saturating_sub(self.budget.used_bytes.load(Ordering::Relaxed));
        if self.len() + bytes.len() > self.limit_bytes || self.rest_bytes + bytes.len() > free_bytes {
            return Err(OutboxFull);
        }
        self.rest_bytes += bytes.len();
        self.budget.used_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        while !bytes.is_empty() {
            if self.rest.back().is_none_or(|last| last.len() == CHUNK_BYTES) {
                self.rest.push_back(Vec::with_capacity(CHUNK_BYTES));
            }
            let Some(last) = self.rest.back_mut() else { break };
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK_BYTES - last.len()));
            last.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    /// Passes buffered bytes to `write` until it returns `WouldBlock`. Returns `Ok(true)` if the outbox is empty.
    pub fn drain(&mut self, mut write: impl FnMut(&[u8]) -> io::Result<usize>) -> io::Result<bool> {
        loop {
            while self.start < self.first.len() {
                match write(&self.first[self.start..]) {
                    Ok(n) => self.start += n,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                    Err(error) => return Err(error),
                }
            }
            self.start = 0;
            self.first.clear();
            let Some(next) = self.rest.pop_front() else { break };
            self.rest_bytes -= next.len();
            self.budget.used_bytes.fetch_sub(next.len(), Ordering::Relaxed);
            self.first = next;
        }
        if self.first.capacity() > RETAINED_BUFFER_MAX_BYTES {
            self.first = Vec::new();
        }
        Ok(true)
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.rest_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outbox(limit: usize) -> Outbox {
        Outbox::new(limit, &Arc::new(OutboxBudget::new(usize::MAX)))
    }

    #[test]
    fn outboxes_share_the_budget_and_one_gets_at_most_half() {
        const LIMIT: usize = 16 << 20;
        let all = Arc::new(OutboxBudget::new(LIMIT));
        let chunk = vec![7; 100_000];
        let fill = |outbox: &mut Outbox| while outbox.push(&chunk).is_ok() {};
        let mut greedy: Vec<Outbox> = (0..20).map(|_| Outbox::new(LIMIT, &all)).collect();
        fill(&mut greedy[0]);
        assert!(greedy[0].rest_bytes.abs_diff(LIMIT / 2) <= chunk.len(), "{}", greedy[0].rest_bytes);
        greedy.iter_mut().skip(1).for_each(fill);
        assert!(all.used_bytes.load(Ordering::Relaxed) <= LIMIT);
        let mut slow = Outbox::new(LIMIT, &all);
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
            peak_bytes = peak_bytes.max(outbox.first.capacity() + outbox.rest_bytes);
        }
        assert!(peak_bytes <= 2 * CHUNK_BYTES, "{peak_bytes}");
        let room = outbox.limit_bytes - outbox.len();
        assert_eq!(outbox.push(&vec![7; room + 1]), Err(OutboxFull));
        assert_eq!(outbox.push(&vec![7; room]), Ok(()));
    }
}

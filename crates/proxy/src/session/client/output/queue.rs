//! The one queue that every command of a session enters. A reply is addressed to its command's [`Position`], and leaves only from the
//! front, so the order in which replies arrive does not matter. No I/O.

use std::collections::VecDeque;

/// An empty queue frees its memory if its capacity is larger than this.
const IDLE_CAPACITY_MAX: usize = 64;

/// An entry's place in the queue. Positions are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

/// Commands and replies do not match. A client that read on would take a reply for that of another command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OutOfStep {
    #[error("a command got more than one reply")]
    ExcessReply,
    #[error("a command got no reply")]
    MissingReply,
    #[error("a command would have been answered before an earlier one")]
    Overtaken,
    #[error("a push would have split a reply")]
    SplitReply,
}

/// Consecutive commands whose replies come from one source, in order.
struct Entry {
    /// The number of replies that have not ended yet.
    missing: u64,
    /// The bytes that wait for earlier entries. Empty at the front of the queue.
    buffered: Vec<u8>,
    /// The bytes so far end in the middle of a frame.
    is_mid_frame: bool,
}

#[derive(Default)]
pub struct ReplyQueue {
    /// The front entry always misses a reply.
    entries: VecDeque<Entry>,
    front_position: u64,
    buffered_bytes: usize,
}

impl ReplyQueue {
    /// The size of the replies that wait for an earlier one.
    #[inline]
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Whether the bytes that have left the queue end in the middle of a frame.
    pub fn is_mid_frame(&self) -> bool {
        self.entries.front().is_some_and(|entry| entry.is_mid_frame)
    }

    /// Whether an entry waits with an integer, which may be the fence of a granted lock.
    pub fn has_buffered_fence(&self) -> bool {
        self.entries.iter().any(|entry| entry.buffered.starts_with(b":"))
    }

    /// The position of the latest entry, even if it has left the queue.
    #[inline]
    pub fn last_position(&self) -> Position {
        Position((self.front_position + self.entries.len() as u64).wrapping_sub(1))
    }

    pub fn is_first(&self, position: Position) -> bool {
        position.0 == self.front_position
    }

    #[inline]
    pub fn is_last(&self, position: Position) -> bool {
        position == self.last_position()
    }

    #[inline]
    pub fn is_complete(&self, position: Position) -> bool {
        self.entries.get(self.index_of(position)).is_none_or(|entry| entry.missing == 0)
    }

    /// Appends an entry for `count` commands.
    #[inline]
    pub fn enter(&mut self, count: u64) -> Position {
        assert!(count > 0, "an empty entry would never leave the queue");
        self.entries.push_back(Entry { missing: count, buffered: Vec::new(), is_mid_frame: false });
        self.last_position()
    }

    /// Adds `count` commands to the entry at `position`. Returns `false` if it has left the queue, or another command has come since.
    #[inline]
    pub fn try_extend(&mut self, position: Position, count: u64) -> bool {
        let is_last = self.is_last(position);
        self.entries.back_mut().filter(|_| is_last).map(|entry| entry.missing += count).is_some()
    }

    /// Takes the next `bytes` of the entry at `position`, in which `completed` replies end. Passes all that is next in order to `out`.
    #[inline]
    pub fn receive(
        &mut self,
        position: Position,
        bytes: &[u8],
        completed: u64,
        mut out: impl FnMut(&[u8]),
    ) -> Result<(), OutOfStep> {
        let index = self.index_of(position);
        let entry = self.entries.get_mut(index).filter(|entry| entry.missing >= completed.max(1));
        let Some(entry) = entry else { return Err(OutOfStep::ExcessReply) };
        entry.missing -= completed;
        entry.is_mid_frame = completed == 0;
        if index > 0 {
            entry.buffered.extend_from_slice(bytes);
            self.buffered_bytes += bytes.len();
            return Ok(());
        }
        out(bytes);
        if entry.missing == 0 {
            self.advance(out);
        }
        Ok(())
    }

    /// Corrects what [`Self::receive`] has assumed: that bytes end in the middle of a frame unless they complete a reply.
    pub fn set_mid_frame(&mut self, position: Position, is_mid_frame: bool) {
        if let Some(entry) = self.entries.get_mut(self.index_of(position)) {
            entry.is_mid_frame = is_mid_frame;
        }
    }

    /// Removes the complete front entry, and passes on what has waited for it.
    #[inline]
    fn advance(&mut self, mut out: impl FnMut(&[u8])) {
        loop {
            self.entries.pop_front();
            self.front_position += 1;
            let Some(front) = self.entries.front_mut() else { break };
            if !front.buffered.is_empty() {
                self.buffered_bytes -= front.buffered.len();
                out(&std::mem::take(&mut front.buffered));
            }
            if front.missing > 0 {
                return;
            }
        }
        if self.entries.capacity() > IDLE_CAPACITY_MAX {
            self.entries = VecDeque::new();
        }
    }

    /// Out of range for an entry that has left the queue.
    #[inline]
    fn index_of(&self, position: Position) -> usize {
        usize::try_from(position.0.wrapping_sub(self.front_position)).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Default)]
    struct Client {
        queue: ReplyQueue,
        received: Vec<u8>,
    }

    impl Client {
        fn receive(&mut self, position: Position, bytes: &[u8], completed: u64) -> Result<(), OutOfStep> {
            self.queue.receive(position, bytes, completed, |bytes| self.received.extend_from_slice(bytes))
        }
    }

    #[test]
    fn only_the_last_entry_can_be_extended() {
        let mut client = Client::default();
        let run = client.queue.enter(1);
        assert!(client.queue.try_extend(run, 1));
        let slot = client.queue.enter(1);
        assert!(!client.queue.try_extend(run, 1));
        client.receive(slot, b"3", 1).unwrap();
        client.receive(run, b"12", 2).unwrap();
        assert_eq!(client.received, b"123");
        assert!(!client.queue.try_extend(slot, 1), "it has left the queue");
    }

    #[test]
    fn a_reply_too_many_is_an_error_and_reaches_nobody() {
        let mut client = Client::default();
        let [first, second] = [client.queue.enter(2), client.queue.enter(1)];
        assert_eq!(client.receive(first, b"abc", 3), Err(OutOfStep::ExcessReply));
        client.receive(second, b"c", 1).unwrap();
        assert_eq!(client.receive(second, b"d", 0), Err(OutOfStep::ExcessReply));
        client.receive(first, b"ab", 2).unwrap();
        assert_eq!(client.receive(first, b"e", 1), Err(OutOfStep::ExcessReply));
        assert_eq!(client.received, b"abc");
    }

    #[test]
    fn a_frame_counts_as_begun_once_its_first_bytes_have_left() {
        let mut client = Client::default();
        let [slot, run] = [client.queue.enter(1), client.queue.enter(1)];
        client.receive(run, b"ha", 0).unwrap();
        assert!(!client.queue.is_mid_frame());
        client.receive(slot, b"1", 1).unwrap();
        assert!(client.queue.is_mid_frame());
        client.receive(run, b"lf", 1).unwrap();
        assert!(!client.queue.is_mid_frame());
        assert_eq!(client.received, b"1half");
    }

    proptest! {
            #[test]
            fn replies_leave_in_the_order_of_their_commands_however_they_arrive(
                counts in prop::collection::vec(1u8..4, 1..20),
                arrivals in prop::collection::vec((any::<prop::sample::Index>(), 1usize..4), 60),
            ) {
                let mut client = Client::default();
    let mut total = 0;
                let mut entries = Vec::from_iter(counts.into_iter().map(|count| {
                    total += count;
                    (client.queue.enter(count.into()), Vec::from_iter(total - count..total))
                }));
                for (pick, count) in arrivals {
                    entries.retain(|(_, replies)| !replies.is_empty());
                    let Some(at) = (!entries.is_empty()).then(|| pick.index(entries.len())) else { break };
                    let (position, replies) = &mut entries[at];
                    let arrived = Vec::from_iter(replies.drain(..count.min(replies.len())));
                    client.receive(*position, &arrived, arrived.len() as u64).unwrap();
                    prop_assert_eq!(client.queue.is_complete(*position), replies.is_empty());
                }
                prop_assert_eq!(client.received, Vec::from_iter(0..total));
                prop_assert!(client.queue.entries.is_empty() && client.queue.buffered_bytes() == 0);
            }
        }
}

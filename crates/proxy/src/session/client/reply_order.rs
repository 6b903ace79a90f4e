//! Keeps replies in request order when upstream replies are mixed with local ones, which Lockgate generates. A reply that arrives early is
//! buffered here.

use std::collections::VecDeque;

/// An empty reply queue frees its memory if its capacity is larger than this.
const IDLE_REPLY_QUEUE_CAPACITY_MAX: usize = 64;

enum ReplySegment {
    /// Consecutive upstream replies: how many are incomplete, and the bytes that must wait for earlier replies.
    Upstream { remaining: u64, buffered: Vec<u8> },
    /// A reply that Lockgate generates; `None` until it is ready.
    Local(Option<Vec<u8>>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplySlot(u64);

/// Puts a client's pending replies in request order. The queue stays empty, and is bypassed, while all replies come from one link.
#[derive(Default)]
pub struct ReplyReorderQueue {
    segments: VecDeque<ReplySegment>,
    front_sequence: u64,
    /// The size of the upstream replies that wait for an earlier reply from Lockgate.
    pub buffered_bytes: usize,
}

impl ReplyReorderQueue {
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether a buffered reply from Lockgate is an integer, and so may be the fencing token of a granted lock.
    pub fn has_buffered_fence(&self) -> bool {
        self.segments
            .iter()
            .any(|segment| matches!(segment, ReplySegment::Local(Some(answer)) if answer.starts_with(b":")))
    }

    pub fn expect_upstream_replies(&mut self, replies: u64) {
        match self.segments.back_mut() {
            None => {}
            Some(ReplySegment::Upstream { remaining, .. }) => *remaining += replies,
            Some(_) => self.segments.push_back(ReplySegment::Upstream { remaining: replies, buffered: Vec::new() }),
        }
    }

    /// Undoes [`Self::expect_upstream_replies`] for one reply, before any bytes have arrived.
    pub fn forget_last_upstream_reply(&mut self) {
        match self.segments.back_mut() {
            Some(ReplySegment::Upstream { remaining: 1, buffered }) if buffered.is_empty() => {
                _ = self.segments.pop_back()
            }
            Some(ReplySegment::Upstream { remaining, .. }) => *remaining -= 1,
            _ => {}
        }
    }

    /// Appends a slot for a local reply. If the queue is empty, `pending` upstream replies precede the slot.
    pub fn reserve_slot(&mut self, pending: u64) -> ReplySlot {
        if self.segments.is_empty() && pending > 0 {
            self.segments.push_back(ReplySegment::Upstream { remaining: pending, buffered: Vec::new() });
        }
        self.segments.push_back(ReplySegment::Local(None));
        ReplySlot(self.front_sequence + self.segments.len() as u64 - 1)
    }

    /// Accepts upstream `bytes` that complete `completed` replies. Passes all bytes that are next in order to `out`.
    pub fn on_upstream_bytes(&mut self, bytes: &[u8], completed: u64, mut out: impl FnMut(&[u8])) {
        let is_incomplete =
            |segment: &ReplySegment| matches!(segment, ReplySegment::Upstream { remaining, .. } if *remaining > 0);
        let Some(at) = self.segments.iter().position(is_incomplete) else { return out(bytes) };
        let ReplySegment::Upstream { remaining, buffered } = &mut self.segments[at] else { return };
        *remaining = remaining.saturating_sub(completed);
        if at == 0 {
            out(bytes);
            self.flush_ready(out);
        } else {
            buffered.extend_from_slice(bytes);
            self.buffered_bytes += bytes.len();
        }
    }

    /// Fills `slot` with its reply. Passes all bytes that are next in order to `out`.
    pub fn fill_slot(&mut self, slot: ReplySlot, bytes: &[u8], mut out: impl FnMut(&[u8])) {
        let at = usize::try_from(slot.0.wrapping_sub(self.front_sequence)).unwrap_or(usize::MAX);
        let Some(ReplySegment::Local(answer)) = self.segments.get_mut(at) else { return };
        if at > 0 {
            *answer = Some(bytes.to_vec());
            return;
        }
        out(bytes);
        self.segments.pop_front();
        self.front_sequence += 1;
        self.flush_ready(out);
    }

    fn flush_ready(&mut self, mut out: impl FnMut(&[u8])) {
        while let Some(segment) = self.segments.front_mut() {
            match segment {
                ReplySegment::Local(None) => return,
                ReplySegment::Local(Some(bytes)) => out(bytes),
                ReplySegment::Upstream { remaining, buffered } => {
                    if !buffered.is_empty() {
                        self.buffered_bytes -= buffered.len();
                        out(&std::mem::take(buffered));
                    }
                    if *remaining > 0 {
                        return;
                    }
                }
            }
            self.segments.pop_front();
            self.front_sequence += 1;
        }
        if self.segments.capacity() > IDLE_REPLY_QUEUE_CAPACITY_MAX {
            self.segments = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_empty_slot_holds_back_later_replies() {
        let (mut reply_order, mut output) = (ReplyReorderQueue::default(), Vec::new());
        let first = reply_order.reserve_slot(2);
        reply_order.expect_upstream_replies(1);
        let second = reply_order.reserve_slot(0);
        reply_order.on_upstream_bytes(b"a", 1, |bytes| output.extend_from_slice(bytes));
        assert_eq!(output, b"a");
        reply_order.on_upstream_bytes(b"b", 1, |bytes| output.extend_from_slice(bytes));
        reply_order.on_upstream_bytes(b"c", 1, |bytes| output.extend_from_slice(bytes));
        reply_order.fill_slot(second, b"2", |bytes| output.extend_from_slice(bytes));
        assert_eq!((output.as_slice(), reply_order.buffered_bytes), (&b"ab"[..], 1));
        reply_order.fill_slot(first, b"1", |bytes| output.extend_from_slice(bytes));
        assert_eq!(output, b"ab1c2");
        assert!(reply_order.is_empty() && reply_order.buffered_bytes == 0);
    }

    #[test]
    fn a_partial_reply_continues_in_its_position() {
        let (mut reply_order, mut output) = (ReplyReorderQueue::default(), Vec::new());
        let slot = reply_order.reserve_slot(0);
        reply_order.expect_upstream_replies(1);
        reply_order.on_upstream_bytes(b"ha", 0, |bytes| output.extend_from_slice(bytes));
        reply_order.fill_slot(slot, b"1", |bytes| output.extend_from_slice(bytes));
        assert_eq!(output, b"1ha");
        reply_order.on_upstream_bytes(b"lf", 1, |bytes| output.extend_from_slice(bytes));
        assert_eq!(output, b"1half");
        assert!(reply_order.is_empty());
    }

    proptest! {
        /// The client gets its replies in request order, whatever order they arrive in.
        #[test]
        fn replies_are_delivered_in_request_order(
            requests in prop::collection::vec(prop::option::of(1u64..4), 1..20),
            order in prop::collection::vec(any::<prop::sample::Index>(), 60),
        ) {
            let (mut reply_order, mut output) = (ReplyReorderQueue::default(), Vec::new());
            let (mut expected, mut slots, mut replies, mut next) = (Vec::new(), Vec::new(), VecDeque::new(), 0u8);
            for run in requests {
                match run {
                    None => {
                        slots.push((reply_order.reserve_slot(replies.len() as u64), next));
                        expected.push(next);
                        next += 1;
                    }
                    Some(count) => {
                        reply_order.expect_upstream_replies(count);
                        for _ in 0..count {
                            replies.push_back(next);
                            expected.push(next);
                            next += 1;
                        }
                    }
                }
            }
            for pick in order {
                let at = pick.index(slots.len() + 1);
                if at < slots.len() {
                    let (slot, byte) = slots.remove(at);
                    reply_order.fill_slot(slot, &[byte], |bytes| output.extend_from_slice(bytes));
                } else if let Some(byte) = replies.pop_front() {
                    reply_order.on_upstream_bytes(&[byte], 1, |bytes| output.extend_from_slice(bytes));
                }
                prop_assert_eq!(&output[..], &expected[..output.len()]);
            }
            for byte in replies {
                reply_order.on_upstream_bytes(&[byte], 1, |bytes| output.extend_from_slice(bytes));
            }
            for (slot, byte) in slots {
                reply_order.fill_slot(slot, &[byte], |bytes| output.extend_from_slice(bytes));
            }
            prop_assert_eq!(output, expected);
            prop_assert!(reply_order.is_empty());
        }
    }
}

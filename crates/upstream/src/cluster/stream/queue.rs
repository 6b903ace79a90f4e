//! The commands of a stream that wait for their replies. Replies arrive in any order and are delivered in command order. No I/O.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::task::Waker;

use smallvec::SmallVec;
use tokio::time::Instant;

use crate::cluster::merge::{MergeStrategy, NodeReplies};
use crate::cluster::route::SlotParts;
use crate::cluster::slot::Slot;
use crate::link::{ReplyLoss, Sink};
use lockgate_config::url::Address;

/// Buffered out-of-order reply bytes at which links stop reading large replies.
const EARLY_MAX_BYTES: usize = 4 << 20;
/// Longest reply that is stored in its batch's buffer, in bytes. A longer one is freed as soon as it is delivered.
const SHORT_REPLY_MAX_BYTES: usize = 512;
/// Largest buffer that is kept for reuse, in bytes.
const RETAINED_BUFFER_BYTES: usize = 8 << 10;
/// Room for this many commands is kept for reuse.
pub(super) const RETAINED_ENTRIES: usize = 128;

/// Restores the order of replies. Commands are numbered from 0 over the lifetime of the stream.
#[derive(Default)]
pub(super) struct ReplyQueue {
    entries: VecDeque<StreamEntry>,
    /// The number of the first entry, whose reply is delivered next.
    pub first: u64,
    batches: VecDeque<RequestBatch>,
    /// The buffers of the last finished batch.
    spare: (Vec<u8>, Vec<u8>),
    /// Short replies that are joined for one delivery.
    joined: Vec<u8>,
    /// Bytes of long replies that wait for earlier ones.
    early_bytes: usize,
    /// Links that wait for `early_bytes` to fall.
    stalled: Vec<Waker>,
    /// Sinks that have received data since the last flush.
    sinks_to_flush: SmallVec<[Rc<dyn Sink>; 2]>,
    /// More than the first short replies of a batch was delivered, so the flush cannot be deferred.
    must_flush: bool,
}

/// Commands that were sent in one call.
pub(super) struct RequestBatch {
    pub sink: Rc<dyn Sink>,
    /// The caller prefers an early failure to a wait.
    pub fail_fast: bool,
    /// When missing replies become errors, if ever.
    pub deadline: Option<Instant>,
    /// One past the number of the batch's last command.
    end: u64,
    requests: Vec<u8>,
    replies: Vec<u8>,
}

pub(super) struct StreamEntry {
    /// The command's range in the batch's request buffer.
    pub request: Range<usize>,
    /// `None` for the default node.
    pub slot: Option<Slot>,
    pub reply_state: ReplyState,
}

pub(super) enum ReplyState {
    /// Nothing has arrived.
    Pending,
    /// Part of the reply has been delivered to the sink.
    Streaming,
    /// Part of the reply has arrived, but earlier replies are still pending.
    Buffering(Vec<u8>),
    /// The complete reply is at this range of the batch's reply buffer.
    Short(Range<usize>),
    /// The complete reply, in a separate buffer.
    Complete(Vec<u8>),
    /// A task will provide the reply.
    Computing,
    /// No reply will arrive; `true` if part of it was already delivered.
    Lost(Box<ReplyLoss>, bool),
    /// The reply is merged from the replies to several requests.
    Parts(Box<SplitCommand>),
}

/// The number of a command, and which part of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PartId {
    pub command: u64,
    pub part: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    Slot(Slot),
    DefaultNode,
    /// A master that imports its first slot.
    Node(Address),
}

/// A command that is sent as several requests.
pub(super) struct SplitCommand {
    parts: Vec<CommandPart>,
    /// Parts without a reply.
    remaining: usize,
    merge: MergeStrategy,
    /// Parts that were split again: the part, where its pieces start in `parts`, and how they are merged.
    nested: Vec<(usize, usize, MergeStrategy)>,
}

struct CommandPart {
    request: Vec<u8>,
    to: Destination,
    from: Option<Address>,
    reply: Vec<u8>,
}

impl ReplyState {
    pub(super) fn split(parts: impl IntoIterator<Item = (Destination, Vec<u8>)>, merge: MergeStrategy) -> ReplyState {
        let mut split = SplitCommand { parts: Vec::new(), remaining: 0, merge, nested: Vec::new() };
        parts.into_iter().for_each(|(to, request)| split.add(to, request));
        ReplyState::Parts(Box::new(split))
    }

    pub(super) fn by_slot(parts: SlotParts, merge: MergeStrategy) -> ReplyState {
        ReplyState::split(parts.into_iter().map(|(slot, request)| (Destination::Slot(slot), request)), merge)
    }

    fn early_bytes(&self) -> usize {
        match self {
            ReplyState::Buffering(bytes) | ReplyState::Complete(bytes) => bytes.len(),
            _ => 0,
        }
    }
}

impl SplitCommand {
    fn add(&mut self, to: Destination, request: Vec<u8>) {
        self.parts.push(CommandPart { request, to, from: None, reply: Vec::new() });
        self.remaining += 1;
    }

    /// The replies to the original parts. `merged` joins those of a part that was split again.
    pub(super) fn into_replies(
        self,
        merged: impl Fn(MergeStrategy, NodeReplies) -> Vec<u8>,
    ) -> (MergeStrategy, NodeReplies) {
        let mut replies: NodeReplies = self.parts.into_iter().map(|part| (part.from, part.reply)).collect();
        for (part, start, merge) in self.nested.into_iter().rev() {
            let pieces = replies.split_off(start);
            replies[part].1 = merged(merge, pieces);
        }
        (self.merge, replies)
    }
}

/// Empties a buffer, and frees it if it is large.
pub(super) fn recycle(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() > RETAINED_BUFFER_BYTES {
        *buffer = Vec::new();
    }
}

impl ReplyQueue {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number that the next command gets.
    pub(super) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// The last command whose reply may have arrived, at least in part, and is not delivered yet.
    pub(super) fn last_arrived(&self) -> Option<u64> {
        let has_arrived =
            |entry: &StreamEntry| !matches!(entry.reply_state, ReplyState::Pending | ReplyState::Streaming);
        self.entries.iter().rposition(has_arrived).map(|at| self.first + at as u64)
    }

    /// Starts a batch. Its commands are pushed, then [`ReplyQueue::end_batch`] is called.
    pub(super) fn begin_batch(&mut self, bytes: &[u8], sink: Rc<dyn Sink>, fail_fast: bool, deadline: Option<Instant>) {
        let (mut requests, replies) = std::mem::take(&mut self.spare);
        requests.extend_from_slice(bytes);
        self.batches.push_back(RequestBatch { sink, fail_fast, deadline, end: u64::MAX, requests, replies });
    }

    #[inline]
    pub(super) fn push(&mut self, entry: StreamEntry) {
        self.early_bytes += entry.reply_state.early_bytes();
        self.entries.push_back(entry);
    }

    /// Ends the batch whose first command has the number `start`.
    pub(super) fn end_batch(&mut self, start: u64) {
        let end = self.end();
        match self.batches.back_mut() {
            Some(batch) if end > start => batch.end = end,
            _ => drop(self.batches.pop_back()),
        }
    }

    /// Drops all commands without notifying their sinks.
    pub(super) fn clear(&mut self) {
        *self = ReplyQueue { first: self.end(), ..ReplyQueue::default() };
    }

    /// The index of `command` in `entries`; out of range once it has been removed.
    fn index_of(&self, command: u64) -> usize {
        usize::try_from(command.wrapping_sub(self.first)).unwrap_or(usize::MAX)
    }

    fn reply_state(&mut self, command: u64) -> Option<&mut ReplyState> {
        self.entries.get_mut(self.index_of(command)).map(|entry| &mut entry.reply_state)
    }

    #[inline]
    fn batch_index(&self, command: u64) -> usize {
        if self.batches.len() == 1 { 0 } else { self.batches.partition_point(|batch| batch.end <= command) }
    }

    /// The batch of a command that is in the queue.
    pub(super) fn batch(&self, command: u64) -> Option<&RequestBatch> {
        self.batches.get(self.batch_index(command))
    }

    pub(super) fn sinks(&self) -> impl Iterator<Item = &Rc<dyn Sink>> {
        self.batches.iter().map(|batch| &batch.sink)
    }

    /// How many requests make up an unsent command.
    pub(super) fn parts(&mut self, command: u64) -> usize {
        match self.reply_state(command) {
            Some(ReplyState::Pending) => 1,
            Some(ReplyState::Parts(split)) => split.parts.len(),
            _ => 0,
        }
    }

    /// The destination and bytes of a request; `None` if its reply is no longer needed.
    pub(super) fn request(&self, part_id: PartId) -> Option<(Destination, &[u8])> {
        let entry = self.entries.get(self.index_of(part_id.command))?;
        match &entry.reply_state {
            ReplyState::Parts(split) => split.parts.get(part_id.part).map(|part| (part.to.clone(), &*part.request)),
            ReplyState::Pending | ReplyState::Streaming | ReplyState::Buffering(_) => {
                let to = entry.slot.map_or(Destination::DefaultNode, Destination::Slot);
                Some((to, &self.batch(part_id.command)?.requests[entry.request.clone()]))
            }
            _ => None,
        }
    }

    /// Whether the command can be answered without this part.
    pub(super) fn is_optional(&self, part_id: PartId) -> bool {
        let state = self.entries.get(self.index_of(part_id.command)).map(|entry| &entry.reply_state);
        matches!(state, Some(ReplyState::Parts(split)) if split.merge.tolerates_missing_nodes())
    }

    /// Sets the slot of a request to the one that a redirect has named.
    pub(super) fn correct_slot(&mut self, part_id: PartId, slot: Slot) {
        let Some(entry) = self.entries.get_mut(self.index_of(part_id.command)) else { return };
        match &mut entry.reply_state {
            ReplyState::Parts(split) => split.parts[part_id.part].to = Destination::Slot(slot),
            _ => entry.slot = Some(slot),
        }
    }

    /// Replaces a request by `pieces`, and returns their part numbers.
    pub(super) fn split(&mut self, part_id: PartId, pieces: SlotParts, merge: MergeStrategy) -> Range<usize> {
        let count = pieces.len();
        let Some(ReplyState::Parts(split)) = self.reply_state(part_id.command) else {
            self.set(part_id.command, ReplyState::by_slot(pieces, merge));
            return 0..count;
        };
        let start = split.parts.len();
        split.nested.push((part_id.part, start, merge));
        pieces.into_iter().for_each(|(slot, request)| split.add(Destination::Slot(slot), request));
        split.remaining -= 1;
        start..start + count
    }

    /// Replaces the state of a reply, and returns the old one.
    pub(super) fn set(&mut self, command: u64, reply_state: ReplyState) -> Option<ReplyState> {
        let added = reply_state.early_bytes();
        let old = std::mem::replace(self.reply_state(command)?, reply_state);
        self.early_bytes = self.early_bytes + added - old.early_bytes();
        Some(old)
    }

    /// The usual case, without an allocation: a short reply that arrived in one piece. `false` if it needs [`ReplyQueue::receive`].
    #[inline]
    pub(super) fn store_short(&mut self, command: u64, reply: &[u8]) -> bool {
        let (entry, batch) = (self.index_of(command), self.batch_index(command));
        match (self.entries.get_mut(entry), self.batches.get_mut(batch)) {
            (Some(StreamEntry { reply_state: reply_state @ ReplyState::Pending, .. }), Some(batch))
                if reply.len() <= SHORT_REPLY_MAX_BYTES =>
            {
                *reply_state = ReplyState::Short(batch.replies.len()..batch.replies.len() + reply.len());
                batch.replies.extend_from_slice(reply);
                true
            }
            _ => false,
        }
    }

    /// Stores or delivers a chunk of a reply. Returns `true` if that completes the parts of a split command.
    pub(super) fn receive(&mut self, part_id: PartId, piece: &[u8], is_complete: bool, sender: &Address) -> bool {
        let is_front = part_id.command == self.first;
        let Some(reply_state) = self.reply_state(part_id.command) else { return false };
        let mut bytes = match reply_state {
            ReplyState::Parts(split) => {
                let part = &mut split.parts[part_id.part];
                part.reply.extend_from_slice(piece);
                if is_complete {
                    part.from = split.merge.tolerates_missing_nodes().then(|| sender.clone());
                    split.remaining -= 1;
                }
                return split.remaining == 0;
            }
            ReplyState::Pending | ReplyState::Streaming if is_front => {
                *reply_state = ReplyState::Streaming;
                self.deliver_front(is_complete, |sink| sink.deliver(piece, u32::from(is_complete)));
                return false;
            }
            ReplyState::Pending => Vec::new(),
            ReplyState::Buffering(bytes) => std::mem::take(bytes),
            _ => return false,
        };
        bytes.extend_from_slice(piece);
        *reply_state = if is_complete { ReplyState::Complete(bytes) } else { ReplyState::Buffering(bytes) };
        self.early_bytes += piece.len();
        false
    }

    /// Records that a request will get no reply. Returns `true` if that completes the parts of a split command. With `must_answer`, the
    /// sink gets an error reply instead of a loss.
    pub(super) fn fail_part(&mut self, part_id: PartId, loss: ReplyLoss, must_answer: bool) -> bool {
        const SILENT: &[u8] = b"-TRYAGAIN a node of the cluster does not answer\r\n";
        let lost = match (self.reply_state(part_id.command), loss) {
            (Some(ReplyState::Parts(split)), _) if split.merge.tolerates_missing_nodes() => {
                split.parts[part_id.part].reply = SILENT.to_vec();
                split.remaining -= 1;
                return split.remaining == 0;
            }
            (Some(ReplyState::Streaming), loss) => ReplyState::Lost(loss.into(), true),
            (Some(ReplyState::Short(_) | ReplyState::Complete(_) | ReplyState::Computing), _) => return false,
            (Some(ReplyState::Lost(..)) | None, _) => return false,
            _ if must_answer => ReplyState::Complete(SILENT.to_vec()),
            // Other parts may have run.
            (Some(ReplyState::Parts(split)), ReplyLoss::NotSent(why)) if split.parts.len() > 1 => {
                ReplyState::Lost(ReplyLoss::Unknown(why).into(), false)
            }
            (_, loss) => ReplyState::Lost(loss.into(), false),
        };
        self.set(part_id.command, lost);
        false
    }

    /// Discards the partial reply to a request before a retry. Returns `false` if the sink has already received some of it.
    pub(super) fn rewind(&mut self, part_id: PartId) -> bool {
        match self.reply_state(part_id.command) {
            Some(ReplyState::Parts(split)) => split.parts[part_id.part].reply.clear(),
            Some(ReplyState::Pending | ReplyState::Buffering(_)) => _ = self.set(part_id.command, ReplyState::Pending),
            _ => return false,
        }
        true
    }

    /// Delivers all replies that no earlier reply is blocking.
    pub(super) fn deliver_due(&mut self) {
        while let Some(front) = self.entries.front() {
            match front.reply_state {
                ReplyState::Short(_) => self.deliver_short(),
                ReplyState::Complete(_) | ReplyState::Buffering(_) | ReplyState::Lost(..) => {
                    match self.set(self.first, ReplyState::Streaming) {
                        Some(ReplyState::Complete(reply)) => self.deliver_front(true, |sink| sink.deliver(&reply, 1)),
                        Some(ReplyState::Buffering(piece)) => self.deliver_front(false, |sink| sink.deliver(&piece, 0)),
                        Some(ReplyState::Lost(loss, is_partial)) => {
                            self.deliver_front(true, |sink| sink.on_lost(1, is_partial, &loss))
                        }
                        _ => {}
                    }
                }
                _ => break,
            }
        }
        if !self.stalled.is_empty() {
            self.stalled.drain(..).for_each(Waker::wake);
        }
    }

    /// Delivers the short replies at the front of the first batch in one piece.
    fn deliver_short(&mut self) {
        let batch = &self.batches[0];
        let mut count = 0_u32;
        for entry in self.entries.iter().take(self.index_of(batch.end)) {
            let ReplyState::Short(range) = &entry.reply_state else { break };
            self.joined.extend_from_slice(&batch.replies[range.clone()]);
            count += 1;
        }
        batch.sink.deliver(&self.joined, count);
        recycle(&mut self.joined);
        self.advance(count);
    }

    fn deliver_front(&mut self, is_last_piece: bool, deliver: impl FnOnce(&dyn Sink)) {
        deliver(&*self.batches[0].sink);
        self.must_flush = true;
        self.advance(u32::from(is_last_piece));
    }

    /// Removes `count` delivered replies from the front, and marks the first batch's sink for a flush.
    fn advance(&mut self, count: u32) {
        self.entries.drain(..count as usize);
        self.first += u64::from(count);
        let batch = &self.batches[0];
        if !self.sinks_to_flush.last().is_some_and(|last| Rc::ptr_eq(last, &batch.sink)) {
            self.sinks_to_flush.push(batch.sink.clone());
        }
        if batch.end == self.first
            && let Some(RequestBatch { mut requests, mut replies, .. }) = self.batches.pop_front()
        {
            recycle(&mut requests);
            recycle(&mut replies);
            (self.spare, self.must_flush) = ((requests, replies), true);
            if self.entries.is_empty() && self.entries.capacity() > RETAINED_ENTRIES {
                (self.entries, self.batches) = Default::default();
            }
        }
    }

    /// Whether the flush may wait, which is only the case for the first short replies of a batch.
    pub(super) fn may_defer_flush(&self) -> bool {
        !self.must_flush && !self.sinks_to_flush.is_empty()
    }

    pub(super) fn pop_sink_to_flush(&mut self) -> Option<Rc<dyn Sink>> {
        self.must_flush = false;
        self.sinks_to_flush.pop()
    }

    /// Whether a link may read more of a large reply. `carries_next_reply` is set if the link carries the reply that is delivered next.
    pub(super) fn has_room(&self, carries_next_reply: bool) -> bool {
        match self.batches.front() {
            Some(batch) if carries_next_reply => batch.sink.has_room(),
            _ => self.early_bytes < EARLY_MAX_BYTES,
        }
    }

    /// Wakes `waker` when [`ReplyQueue::has_room`] may have changed.
    pub(super) fn wake_when_room(&mut self, carries_next_reply: bool, waker: &Waker) {
        match self.batches.front() {
            Some(batch) if carries_next_reply => batch.sink.wake_when_room(waker),
            _ => self.stalled.push(waker.clone()),
        }
    }
}

//! The commands of a stream that wait for their replies. Replies arrive in any order and are delivered in command order. No I/O.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::task::Waker;

use smallvec::SmallVec;
use tokio::time::Instant;

use crate::upstream::cluster::merge::Merge;
use crate::upstream::cluster::route::SlotParts;
use crate::upstream::cluster::slot::Slot;
use crate::upstream::link::{Loss, Sink};
use crate::upstream::url::Address;

/// Buffered out-of-order reply bytes at which links stop reading large replies.
const EARLY_MAX: usize = 4 << 20;
/// Longest reply that is stored in its batch's buffer, in bytes. A longer one is freed as soon as it is delivered.
const SHORT_MAX: usize = 512;
/// Largest buffer that is kept for reuse, in bytes.
const BUFFER_KEPT: usize = 8 << 10;
/// Room for this many commands is kept for reuse.
pub(super) const ENTRIES_KEPT: usize = 128;

/// Restores the order of replies. Commands are numbered from 0 over the lifetime of the stream.
#[derive(Default)]
pub(super) struct ReplyQueue {
    entries: VecDeque<StreamEntry>,
    /// The number of the first entry.
    first: u64,
    batches: VecDeque<RequestBatch>,
    /// The buffers of the last finished batch.
    spare: (Vec<u8>, Vec<u8>),
    /// Short replies that are joined for one delivery.
    joined: Vec<u8>,
    /// Bytes of long replies that wait for earlier ones.
    early: usize,
    /// Links that wait for `early_bytes` to fall.
    stalled: Vec<Waker>,
    /// Sinks that have received data since the last flush.
    touched: SmallVec<[Rc<dyn Sink>; 2]>,
    /// More than the first short replies of a batch was delivered, so the flush cannot be deferred.
    must_flush: bool,
}

/// Commands that were sent in one call.
pub(super) struct RequestBatch {
    pub sink: Rc<dyn Sink>,
    /// The caller prefers an early failure to a wait.
    pub is_hurried: bool,
    /// When missing replies become errors, if ever.
    pub deadline: Option<Instant>,
    /// One past the number of the batch's last command.
    end: u64,
    requests: Vec<u8>,
    replies: Vec<u8>,
}

/// One command in the reply queue.
pub(super) struct StreamEntry {
    /// The command's range in the batch's request buffer.
    pub request: Range<usize>,
    /// `None` for the default node.
    pub slot: Option<Slot>,
    pub answer: AnswerState,
}

/// The progress of the reply to a command.
pub(super) enum AnswerState {
    /// Nothing has arrived.
    Awaited,
    /// Part of the reply has been delivered to the sink.
    Begun,
    /// Part of the reply has arrived, but earlier replies are still pending.
    Early(Vec<u8>),
    /// The complete reply is at this range of the batch's reply buffer.
    Short(Range<usize>),
    /// The complete reply, in a separate buffer.
    Whole(Vec<u8>),
    /// A task will provide the reply.
    Computed,
    /// No reply will arrive; `true` if part of it was already delivered.
    Lost(Box<Loss>, bool),
    /// The reply is merged from the replies to several requests.
    Parts(Box<SplitCommand>),
}

/// The number of a command, and which part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartId {
    pub command: u64,
    pub part: usize,
}

/// Where a request goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    Slot(Slot),
    Home,
    /// A master that imports its first slot.
    Node(Address),
}

/// A command that is sent as several requests.
pub(super) struct SplitCommand {
    parts: Vec<AnswerPart>,
    /// Parts without a reply.
    left: usize,
    merge: Merge,
    /// Parts that were split again: the part, where its pieces start in `parts`, and how they are merged.
    nested: Vec<(usize, usize, Merge)>,
}

struct AnswerPart {
    request: Vec<u8>,
    to: Destination,
    from: Option<Address>,
    reply: Vec<u8>,
}

type NodeReplies = Vec<(Option<Address>, Vec<u8>)>;

impl AnswerState {
    pub(super) fn split(parts: impl IntoIterator<Item = (Destination, Vec<u8>)>, merge: Merge) -> AnswerState {
        let mut split = SplitCommand { parts: Vec::new(), left: 0, merge, nested: Vec::new() };
        parts.into_iter().for_each(|(to, request)| split.add(to, request));
        AnswerState::Parts(Box::new(split))
    }

    pub(super) fn by_slot(parts: SlotParts, merge: Merge) -> AnswerState {
        AnswerState::split(parts.into_iter().map(|(slot, request)| (Destination::Slot(slot), request)), merge)
    }

    fn early_bytes(&self) -> usize {
        match self {
            AnswerState::Early(bytes) | AnswerState::Whole(bytes) => bytes.len(),
            _ => 0,
        }
    }
}

impl SplitCommand {
    fn add(&mut self, to: Destination, request: Vec<u8>) {
        self.parts.push(AnswerPart { request, to, from: None, reply: Vec::new() });
        self.left += 1;
    }

    /// The replies to the original parts. `merged` joins those of a part that was split again.
    pub(super) fn into_replies(self, merged: impl Fn(Merge, NodeReplies) -> Vec<u8>) -> (Merge, NodeReplies) {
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
    if buffer.capacity() > BUFFER_KEPT {
        *buffer = Vec::new();
    }
}

impl ReplyQueue {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of the command whose reply is delivered next.
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// The number that the next command gets.
    pub(super) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// The last command whose reply may have arrived, at least in part, and is not delivered yet.
    pub(super) fn last_arrived(&self) -> Option<u64> {
        let has_arrived = |entry: &StreamEntry| !matches!(entry.answer, AnswerState::Awaited | AnswerState::Begun);
        self.entries.iter().rposition(has_arrived).map(|at| self.first + at as u64)
    }

    /// Starts a batch. Its commands are pushed, then [`ReplyQueue::end_batch`] is called.
    pub(super) fn begin_batch(
        &mut self,
        bytes: &[u8],
        sink: &Rc<dyn Sink>,
        is_hurried: bool,
        deadline: Option<Instant>,
    ) {
        let (mut requests, replies) = std::mem::take(&mut self.spare);
        requests.extend_from_slice(bytes);
        self.batches.push_back(RequestBatch {
            sink: sink.clone(),
            is_hurried,
            deadline,
            end: u64::MAX,
            requests,
            replies,
        });
    }

    #[inline]
    pub(super) fn push(&mut self, entry: StreamEntry) {
        self.early += entry.answer.early_bytes();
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
    fn place(&self, command: u64) -> usize {
        usize::try_from(command.wrapping_sub(self.first)).unwrap_or(usize::MAX)
    }

    fn answer(&mut self, command: u64) -> Option<&mut AnswerState> {
        self.entries.get_mut(self.place(command)).map(|entry| &mut entry.answer)
    }

    #[inline]
    fn batch_place(&self, command: u64) -> usize {
        if self.batches.len() == 1 { 0 } else { self.batches.partition_point(|batch| batch.end <= command) }
    }

    /// The batch of a command that is in the queue.
    pub(super) fn batch(&self, command: u64) -> Option<&RequestBatch> {
        self.batches.get(self.batch_place(command))
    }

    pub(super) fn sinks(&self) -> impl Iterator<Item = &Rc<dyn Sink>> {
        self.batches.iter().map(|batch| &batch.sink)
    }

    /// How many requests make up an unsent command.
    pub(super) fn parts(&mut self, command: u64) -> usize {
        match self.answer(command) {
            Some(AnswerState::Awaited) => 1,
            Some(AnswerState::Parts(split)) => split.parts.len(),
            _ => 0,
        }
    }

    /// The destination and bytes of a request; `None` if its reply is no longer needed.
    pub(super) fn request(&self, job: PartId) -> Option<(Destination, &[u8])> {
        let entry = self.entries.get(self.place(job.command))?;
        match &entry.answer {
            AnswerState::Parts(split) => split.parts.get(job.part).map(|part| (part.to.clone(), &*part.request)),
            AnswerState::Awaited | AnswerState::Begun | AnswerState::Early(_) => {
                let to = entry.slot.map_or(Destination::Home, Destination::Slot);
                Some((to, &self.batch(job.command)?.requests[entry.request.clone()]))
            }
            _ => None,
        }
    }

    /// Whether the command can be answered without this part.
    pub(super) fn is_optional(&mut self, job: PartId) -> bool {
        matches!(self.answer(job.command), Some(AnswerState::Parts(split)) if split.merge.spares_the_absent())
    }

    /// Sets the slot of a request to the one that a redirect has named.
    pub(super) fn correct_slot(&mut self, job: PartId, slot: Slot) {
        let Some(entry) = self.entries.get_mut(self.place(job.command)) else { return };
        match &mut entry.answer {
            AnswerState::Parts(split) => split.parts[job.part].to = Destination::Slot(slot),
            _ => entry.slot = Some(slot),
        }
    }

    /// Replaces a request by `pieces`, and returns their part numbers.
    pub(super) fn split(&mut self, job: PartId, pieces: SlotParts, merge: Merge) -> Range<usize> {
        let count = pieces.len();
        let Some(AnswerState::Parts(split)) = self.answer(job.command) else {
            self.set(job.command, AnswerState::by_slot(pieces, merge));
            return 0..count;
        };
        let start = split.parts.len();
        split.nested.push((job.part, start, merge));
        pieces.into_iter().for_each(|(slot, request)| split.add(Destination::Slot(slot), request));
        split.left -= 1;
        start..start + count
    }

    /// Replaces the state of a reply, and returns the old one.
    pub(super) fn set(&mut self, command: u64, answer: AnswerState) -> Option<AnswerState> {
        let added = answer.early_bytes();
        let old = std::mem::replace(self.answer(command)?, answer);
        self.early = self.early + added - old.early_bytes();
        Some(old)
    }

    /// The usual case, without an allocation: a short reply that arrived in one piece. `false` if it needs [`ReplyQueue::receive`].
    #[inline]
    pub(super) fn store_short(&mut self, command: u64, reply: &[u8]) -> bool {
        let (entry, batch) = (self.place(command), self.batch_place(command));
        match (self.entries.get_mut(entry), self.batches.get_mut(batch)) {
            (Some(StreamEntry { answer: answer @ AnswerState::Awaited, .. }), Some(batch))
                if reply.len() <= SHORT_MAX =>
            {
                *answer = AnswerState::Short(batch.replies.len()..batch.replies.len() + reply.len());
                batch.replies.extend_from_slice(reply);
                true
            }
            _ => false,
        }
    }

    /// Stores or delivers a chunk of a reply. Returns `true` if that completes the parts of a split command.
    pub(super) fn receive(&mut self, job: PartId, piece: &[u8], is_whole: bool, by: &Address) -> bool {
        let is_front = job.command == self.first;
        let Some(answer) = self.answer(job.command) else { return false };
        let mut bytes = match answer {
            AnswerState::Parts(split) => {
                let part = &mut split.parts[job.part];
                part.reply.extend_from_slice(piece);
                if is_whole {
                    part.from = split.merge.spares_the_absent().then(|| by.clone());
                    split.left -= 1;
                }
                return split.left == 0;
            }
            AnswerState::Awaited | AnswerState::Begun if is_front => {
                *answer = AnswerState::Begun;
                self.deliver_front(is_whole, |sink| sink.deliver(piece, u32::from(is_whole)));
                return false;
            }
            AnswerState::Awaited => Vec::new(),
            AnswerState::Early(bytes) => std::mem::take(bytes),
            _ => return false,
        };
        bytes.extend_from_slice(piece);
        *answer = if is_whole { AnswerState::Whole(bytes) } else { AnswerState::Early(bytes) };
        self.early += piece.len();
        false
    }

    /// Records that a request will get no reply. Returns `true` if that completes the parts of a split command. With `must_answer`, the
    /// sink gets an error reply instead of a loss.
    pub(super) fn lose(&mut self, job: PartId, loss: Loss, must_answer: bool) -> bool {
        const SILENT: &[u8] = b"-TRYAGAIN a node of the cluster does not answer\r\n";
        let lost = match (self.answer(job.command), loss) {
            (Some(AnswerState::Parts(split)), _) if split.merge.spares_the_absent() => {
                split.parts[job.part].reply = SILENT.to_vec();
                split.left -= 1;
                return split.left == 0;
            }
            (Some(AnswerState::Begun), loss) => AnswerState::Lost(loss.into(), true),
            (
                None
                | Some(AnswerState::Short(_) | AnswerState::Whole(_) | AnswerState::Computed | AnswerState::Lost(..)),
                _,
            ) => {
                return false;
            }
            _ if must_answer => AnswerState::Whole(SILENT.to_vec()),
            // Other parts may have run.
            (Some(AnswerState::Parts(split)), Loss::NotSent(why)) if split.parts.len() > 1 => {
                AnswerState::Lost(Loss::Unknown(why).into(), false)
            }
            (_, loss) => AnswerState::Lost(loss.into(), false),
        };
        self.set(job.command, lost);
        false
    }

    /// Discards the partial reply to a request before a retry. Returns `false` if the sink has already received some of it.
    pub(super) fn rewind(&mut self, job: PartId) -> bool {
        match self.answer(job.command) {
            Some(AnswerState::Parts(split)) => split.parts[job.part].reply.clear(),
            Some(AnswerState::Awaited | AnswerState::Early(_)) => drop(self.set(job.command, AnswerState::Awaited)),
            _ => return false,
        }
        true
    }

    /// Delivers all replies that no earlier reply is blocking.
    pub(super) fn deliver_due(&mut self) {
        while let Some(front) = self.entries.front() {
            match front.answer {
                AnswerState::Short(_) => self.deliver_short(),
                AnswerState::Whole(_) | AnswerState::Early(_) | AnswerState::Lost(..) => {
                    match self.set(self.first, AnswerState::Begun) {
                        Some(AnswerState::Whole(reply)) => self.deliver_front(true, |sink| sink.deliver(&reply, 1)),
                        Some(AnswerState::Early(piece)) => self.deliver_front(false, |sink| sink.deliver(&piece, 0)),
                        Some(AnswerState::Lost(loss, is_cut)) => {
                            self.deliver_front(true, |sink| sink.lost(1, is_cut, &loss))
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
        for entry in self.entries.iter().take(self.place(batch.end)) {
            let AnswerState::Short(range) = &entry.answer else { break };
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
        if !self.touched.last().is_some_and(|last| Rc::ptr_eq(last, &batch.sink)) {
            self.touched.push(batch.sink.clone());
        }
        if batch.end == self.first
            && let Some(RequestBatch { mut requests, mut replies, .. }) = self.batches.pop_front()
        {
            recycle(&mut requests);
            recycle(&mut replies);
            (self.spare, self.must_flush) = ((requests, replies), true);
            if self.entries.is_empty() && self.entries.capacity() > ENTRIES_KEPT {
                (self.entries, self.batches) = Default::default();
            }
        }
    }

    /// Whether the flush may wait, which is only the case for the first short replies of a batch.
    pub(super) fn may_defer_flush(&self) -> bool {
        !self.must_flush && !self.touched.is_empty()
    }

    /// The next sink that needs a flush.
    pub(super) fn pop_touched(&mut self) -> Option<Rc<dyn Sink>> {
        self.must_flush = false;
        self.touched.pop()
    }

    /// Whether a link may read more of a large reply. `carries_next_reply` is set if the link carries the reply that is delivered next.
    pub(super) fn has_room(&self, owes_front: bool) -> bool {
        match self.batches.front() {
            Some(batch) if owes_front => batch.sink.has_room(),
            _ => self.early < EARLY_MAX,
        }
    }

    /// Wakes `waker` when [`ReplyQueue::has_room`] may have changed.
    pub(super) fn wake_when_room(&mut self, owes_front: bool, waker: &Waker) {
        match self.batches.front() {
            Some(batch) if owes_front => batch.sink.wake_when_room(waker),
            _ => self.stalled.push(waker.clone()),
        }
    }
}

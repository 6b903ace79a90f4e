//! Reorders replies: they arrive from the nodes in any order, and go to the client in command order. No I/O.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::task::Waker;

use smallvec::SmallVec;
use tokio::time::Instant;

use crate::cluster::merge::{MergeStrategy, NodeReplies};
use crate::cluster::route::CommandsBySlot;
use crate::cluster::slot::Slot;
use crate::link::{MovePolicy, ReplyLoss, ReplySink};
use lockgate_config::url::Address;

/// When this many bytes of out-of-order replies are buffered, reading large replies from the nodes pauses.
const REORDER_BUFFER_MAX_BYTES: usize = 4 << 20;
/// Replies up to this size share one buffer per batch of commands. A longer reply gets its own buffer, which is freed on delivery.
const SHORT_REPLY_MAX_BYTES: usize = 512;
/// Largest buffer that is kept for reuse, in bytes.
const RETAINED_BUFFER_BYTES: usize = 8 << 10;
/// An emptied queue keeps its allocation only if its capacity is at most this many commands.
pub(super) const RETAINED_QUEUE_CAPACITY: usize = 128;

/// Restores the order of replies. Each command has a sequence number, counted from 0.
#[derive(Default)]
pub(super) struct ReplyQueue {
    entries: VecDeque<PendingCommand>,
    /// The sequence number of the oldest command, whose reply is delivered next.
    pub front_seq: u64,
    batches: VecDeque<RequestBatch>,
    /// The request and reply buffers of the last finished batch, kept for reuse.
    spare_buffers: (Vec<u8>, Vec<u8>),
    /// Scratch buffer that joins consecutive short replies into one write.
    coalesce_buffer: Vec<u8>,
    /// Total size of the long replies that are buffered behind an earlier, missing reply.
    out_of_order_bytes: usize,
    /// Wakers of the upstream links that stopped reading because too many out-of-order bytes are buffered.
    backpressure_wakers: Vec<Waker>,
    /// Sinks that have received data since the last flush.
    sinks_to_flush: SmallVec<Rc<dyn ReplySink>, 2>,
    /// The flush must not be delayed, because a batch has finished or a long reply or a failure was delivered.
    must_flush: bool,
}

/// The fields of a [`RequestBatch`] that its sender chooses.
#[derive(Clone, Copy, Default)]
pub(super) struct SendOptions {
    pub fail_fast: bool,
    pub awaits_recovery: bool,
    pub epochs_left: Option<u64>,
}

/// Pipelined commands that were submitted together and whose replies go to the same sink.
pub(super) struct RequestBatch {
    pub sink: Rc<dyn ReplySink>,
    /// Fail these commands at once if their node is down, instead of waiting for it.
    pub fail_fast: bool,
    /// For Lockgate's own commands while epochs are followed: how many epochs the node had left when they were admitted or submitted.
    pub epochs_left: Option<u64>,
    /// The batch has an admitted command on a lock, which is sent only to a master that has recovered.
    pub awaits_recovery: bool,
    pub move_policy: MovePolicy,
    pub framing: Framing,
    /// Commands that are still unanswered at this time fail with an error.
    pub deadline: Option<Instant>,
    /// The sequence number that follows the batch's last command.
    end_seq: u64,
    requests: Vec<u8>,
    replies: Vec<u8>,
}

/// What a node gets and sends besides a request and its reply.
#[derive(Clone, Copy, Default)]
pub struct Framing {
    /// `CLIENT CACHING NO` precedes the request.
    pub is_untracked: bool,
    /// The request is a transaction, with this many replies before that to `EXEC`.
    pub discarded_replies: usize,
}

pub(super) struct PendingCommand {
    /// The command's range in the batch's request buffer.
    pub request_range: Range<usize>,
    /// The hash slot that routes the command; `None` if it has no keys or is split.
    pub slot: Option<Slot>,
    pub reply_state: ReplyState,
}

pub(super) enum ReplyState {
    /// No byte of the reply has arrived yet.
    Pending,
    /// Part of the reply has been delivered to the sink.
    Streaming,
    /// Part of the reply has arrived, but earlier replies are still pending.
    Buffering(Vec<u8>),
    /// The complete reply is at this range of the batch's reply buffer.
    Short(Range<usize>),
    /// The reply is complete, and has its own buffer.
    Complete(Vec<u8>),
    /// A background task is computing the reply.
    Computing,
    /// A command of a transaction gets this reply, unless it is rejected. Only the reply to `EXEC` shows that no redirect follows.
    BeforeExec(&'static [u8]),
    /// No reply will arrive; `true` if part of it was already delivered.
    Lost(Box<ReplyLoss>, bool),
    /// The reply is merged from the replies to several requests.
    Parts(Box<SplitCommand>),
}

/// Identifies one request to a node: the command's sequence number, and the request's index if the command was split.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct SubrequestId {
    pub command_seq: u64,
    pub index: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    Slot(Slot),
    DefaultNode,
    /// A specific master that owns no slot yet, because it is still importing its first one.
    Node(Address),
}

/// A command that is sent as several requests.
pub(super) struct SplitCommand {
    parts: Vec<CommandPart>,
    /// How many parts still wait for their replies.
    pending_parts: usize,
    merge_strategy: MergeStrategy,
    /// Parts that were split again during a slot migration: (index of the part, index of its first piece in `parts`, merge strategy).
    nested_splits: Vec<(usize, usize, MergeStrategy)>,
}

struct CommandPart {
    request: Vec<u8>,
    destination: Destination,
    replying_node: Option<Address>,
    reply: Vec<u8>,
}

impl ReplyState {
    pub(super) fn for_subrequests(
        parts: impl IntoIterator<Item = (Destination, Vec<u8>)>,
        merge_strategy: MergeStrategy,
    ) -> ReplyState {
        let mut split = SplitCommand { parts: Vec::new(), pending_parts: 0, merge_strategy, nested_splits: Vec::new() };
        parts.into_iter().for_each(|(to, request)| split.add_part(to, request));
        ReplyState::Parts(Box::new(split))
    }

    pub(super) fn for_slot_requests(parts: CommandsBySlot, merge: MergeStrategy) -> ReplyState {
        ReplyState::for_subrequests(parts.into_iter().map(|(slot, request)| (Destination::Slot(slot), request)), merge)
    }

    fn buffered_bytes(&self) -> usize {
        match self {
            ReplyState::Buffering(bytes) | ReplyState::Complete(bytes) => bytes.len(),
            _ => 0,
        }
    }
}

impl SplitCommand {
    fn add_part(&mut self, destination: Destination, request: Vec<u8>) {
        self.parts.push(CommandPart { request, destination, replying_node: None, reply: Vec::new() });
        self.pending_parts += 1;
    }

    /// Returns the merge strategy and one reply per original part. If a part was split again, `merged` combines its pieces' replies.
    pub(super) fn into_replies(
        self,
        merged: impl Fn(MergeStrategy, NodeReplies) -> Vec<u8>,
    ) -> (MergeStrategy, NodeReplies) {
        let mut replies: NodeReplies = self.parts.into_iter().map(|part| (part.replying_node, part.reply)).collect();
        for (part, start, merge) in self.nested_splits.into_iter().rev() {
            let pieces = replies.split_off(start);
            replies[part].1 = merged(merge, pieces);
        }
        (self.merge_strategy, replies)
    }
}

/// Empties a buffer, and frees it if it is large.
pub(super) fn recycle_buffer(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() > RETAINED_BUFFER_BYTES {
        *buffer = Vec::new();
    }
}

impl ReplyQueue {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The sequence number that the next pushed command gets.
    pub(super) fn next_seq(&self) -> u64 {
        self.front_seq + self.entries.len() as u64
    }

    /// The sequence number of the newest command that may have undelivered reply bytes in this queue.
    pub(super) fn last_buffered_seq(&self) -> Option<u64> {
        let has_arrived =
            |entry: &PendingCommand| !matches!(entry.reply_state, ReplyState::Pending | ReplyState::Streaming);
        self.entries.iter().rposition(has_arrived).map(|at| self.front_seq + at as u64)
    }

    /// Starts a batch of commands. The caller then pushes each command and calls [`ReplyQueue::end_batch`].
    pub(super) fn begin_batch(
        &mut self,
        bytes: &[u8],
        sink: Rc<dyn ReplySink>,
        SendOptions { fail_fast, awaits_recovery, epochs_left }: SendOptions,
        deadline: Option<Instant>,
    ) {
        let (mut requests, replies) = std::mem::take(&mut self.spare_buffers);
        requests.extend_from_slice(bytes);
        self.batches.push_back(RequestBatch {
            sink,
            fail_fast,
            epochs_left,
            awaits_recovery,
            move_policy: MovePolicy::Wait,
            framing: Framing::default(),
            deadline,
            end_seq: u64::MAX,
            requests,
            replies,
        });
    }

    #[inline]
    pub(super) fn push(&mut self, entry: PendingCommand) {
        self.out_of_order_bytes += entry.reply_state.buffered_bytes();
        self.entries.push_back(entry);
    }

    /// Ends the current batch, or drops it if it is empty. `start` is the sequence number at which it began.
    pub(super) fn end_batch(&mut self, start: u64) {
        let end = self.next_seq();
        match self.batches.back_mut() {
            Some(batch) if end > start => batch.end_seq = end,
            _ => drop(self.batches.pop_back()),
        }
    }

    pub(super) fn set_last_framing(&mut self, framing: Framing) {
        if let Some(batch) = self.batches.back_mut() {
            batch.framing = framing;
        }
    }

    pub(super) fn framing_of(&self, part_id: SubrequestId) -> Framing {
        self.batch_of(part_id.command_seq).map(|batch| batch.framing).unwrap_or_default()
    }

    pub(super) fn set_last_move_policy(&mut self, policy: MovePolicy) {
        if let Some(batch) = self.batches.back_mut() {
            batch.move_policy = policy;
        }
    }

    /// Replaces the request of a command that is not split.
    pub(super) fn replace_request(&mut self, command: u64, request: &[u8]) {
        let entry = self.index_of(command);
        let batch = self.batch_index(command);
        if let Some((entry, batch)) = self.entries.get_mut(entry).zip(self.batches.get_mut(batch)) {
            entry.request_range = batch.requests.len()..batch.requests.len() + request.len();
            batch.requests.extend_from_slice(request);
        }
    }

    /// Drops all commands without notifying their sinks.
    pub(super) fn clear(&mut self) {
        *self = ReplyQueue { front_seq: self.next_seq(), ..ReplyQueue::default() };
    }

    /// Converts a sequence number to an index into `entries`. The index is out of range if the command has left the queue.
    fn index_of(&self, command: u64) -> usize {
        usize::try_from(command.wrapping_sub(self.front_seq)).unwrap_or(usize::MAX)
    }

    fn reply_state(&mut self, command: u64) -> Option<&mut ReplyState> {
        self.entries.get_mut(self.index_of(command)).map(|entry| &mut entry.reply_state)
    }

    #[inline]
    fn batch_index(&self, command: u64) -> usize {
        if self.batches.len() == 1 { 0 } else { self.batches.partition_point(|batch| batch.end_seq <= command) }
    }

    pub(super) fn batch_of(&self, command: u64) -> Option<&RequestBatch> {
        self.batches.get(self.batch_index(command))
    }

    pub(super) fn sinks(&self) -> impl Iterator<Item = &Rc<dyn ReplySink>> {
        self.batches.iter().map(|batch| &batch.sink)
    }

    /// How many node requests must be sent for `command`: one, several if it is split, or none if Lockgate answers it.
    pub(super) fn subrequest_count(&self, command: u64) -> usize {
        match self.entries.get(self.index_of(command)).map(|entry| &entry.reply_state) {
            Some(ReplyState::Pending) => 1,
            Some(ReplyState::Parts(split)) => split.parts.len(),
            _ => 0,
        }
    }

    /// The destination and bytes of a request; `None` if its reply is no longer needed.
    pub(super) fn pending_request(&self, part_id: SubrequestId) -> Option<(Destination, &[u8])> {
        let entry = self.entries.get(self.index_of(part_id.command_seq))?;
        match &entry.reply_state {
            ReplyState::Parts(split) => {
                split.parts.get(part_id.index).map(|part| (part.destination.clone(), &*part.request))
            }
            ReplyState::Pending | ReplyState::Streaming | ReplyState::Buffering(_) => {
                let to = entry.slot.map_or(Destination::DefaultNode, Destination::Slot);
                Some((to, &self.batch_of(part_id.command_seq)?.requests[entry.request_range.clone()]))
            }
            _ => None,
        }
    }

    /// Whether the client's command can be answered even if this request's node never replies, as `INFO` can.
    pub(super) fn is_reply_optional(&self, part_id: SubrequestId) -> bool {
        let state = self.entries.get(self.index_of(part_id.command_seq)).map(|entry| &entry.reply_state);
        matches!(state, Some(ReplyState::Parts(split)) if split.merge_strategy.tolerates_missing_nodes())
    }

    /// Reroutes a request to the slot that a `MOVED` reply reported.
    pub(super) fn set_request_slot(&mut self, part_id: SubrequestId, slot: Slot) {
        let Some(entry) = self.entries.get_mut(self.index_of(part_id.command_seq)) else { return };
        match &mut entry.reply_state {
            ReplyState::Parts(split) => split.parts[part_id.index].destination = Destination::Slot(slot),
            _ => entry.slot = Some(slot),
        }
    }

    /// Replaces one request with the smaller requests `pieces`, and returns their indices within the command.
    pub(super) fn split_request(
        &mut self,
        part_id: SubrequestId,
        pieces: CommandsBySlot,
        merge: MergeStrategy,
    ) -> Range<usize> {
        let count = pieces.len();
        let Some(ReplyState::Parts(split)) = self.reply_state(part_id.command_seq) else {
            self.set_reply_state(part_id.command_seq, ReplyState::for_slot_requests(pieces, merge));
            return 0..count;
        };
        let start = split.parts.len();
        split.nested_splits.push((part_id.index, start, merge));
        pieces.into_iter().for_each(|(slot, request)| split.add_part(Destination::Slot(slot), request));
        split.pending_parts -= 1;
        start..start + count
    }

    pub(super) fn set_reply_state(&mut self, command: u64, reply_state: ReplyState) -> Option<ReplyState> {
        let added = reply_state.buffered_bytes();
        let old = std::mem::replace(self.reply_state(command)?, reply_state);
        self.out_of_order_bytes = self.out_of_order_bytes + added - old.buffered_bytes();
        Some(old)
    }

    /// Fast path: stores a short, complete reply without allocating. If this returns `false`, call [`ReplyQueue::receive_chunk`].
    #[inline]
    pub(super) fn store_short_reply(&mut self, command: u64, reply: &[u8]) -> bool {
        let entry = self.index_of(command);
        let batch = self.batch_index(command);
        match (self.entries.get_mut(entry), self.batches.get_mut(batch)) {
            (Some(PendingCommand { reply_state: reply_state @ ReplyState::Pending, .. }), Some(batch))
                if reply.len() <= SHORT_REPLY_MAX_BYTES =>
            {
                *reply_state = ReplyState::Short(batch.replies.len()..batch.replies.len() + reply.len());
                batch.replies.extend_from_slice(reply);
                batch.sink.preview(reply);
                true
            }
            _ => false,
        }
    }

    /// Buffers or delivers a chunk of a reply. Returns `true` if a split command now has all its replies.
    pub(super) fn receive_chunk(
        &mut self,
        part_id: SubrequestId,
        piece: &[u8],
        is_complete: bool,
        sender: &Address,
    ) -> bool {
        let is_front = part_id.command_seq == self.front_seq;
        let Some(reply_state) = self.reply_state(part_id.command_seq) else { return false };
        let mut bytes = match reply_state {
            ReplyState::Parts(split) => {
                let part = &mut split.parts[part_id.index];
                part.reply.extend_from_slice(piece);
                if is_complete {
                    part.replying_node = split.merge_strategy.tolerates_missing_nodes().then(|| sender.clone());
                    split.pending_parts -= 1;
                }
                return split.pending_parts == 0;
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
        self.out_of_order_bytes += piece.len();
        false
    }

    /// Records that a request will get no reply. Returns `true` if a split command is now ready to merge. With `must_answer`, the caller
    /// gets a `TRYAGAIN` error instead of a lost-reply notification.
    pub(super) fn fail_request(&mut self, part_id: SubrequestId, loss: ReplyLoss, must_answer: bool) -> bool {
        const SILENT: &[u8] = b"-TRYAGAIN a node of the cluster does not answer\r\n";
        let lost = match (self.reply_state(part_id.command_seq), loss) {
            (Some(ReplyState::Parts(split)), _) if split.merge_strategy.tolerates_missing_nodes() => {
                split.parts[part_id.index].reply = SILENT.to_vec();
                split.pending_parts -= 1;
                return split.pending_parts == 0;
            }
            (Some(ReplyState::Streaming), loss) => ReplyState::Lost(loss.into(), true),
            (Some(ReplyState::Short(_) | ReplyState::Complete(_) | ReplyState::Computing), _) => return false,
            (Some(ReplyState::Lost(..)) | None, _) => return false,
            _ if must_answer => ReplyState::Complete(SILENT.to_vec()),
            // This request was never sent, but the command's other requests may have run, so its outcome is unknown.
            (Some(ReplyState::Parts(split)), ReplyLoss::NotSent(why)) if split.parts.len() > 1 => {
                ReplyState::Lost(ReplyLoss::Unknown(why).into(), false)
            }
            (_, loss) => ReplyState::Lost(loss.into(), false),
        };
        self.set_reply_state(part_id.command_seq, lost);
        false
    }

    /// Discards the partial reply to a request before a retry. Returns `false` if the sink has already received some of it.
    pub(super) fn discard_partial_reply(&mut self, part_id: SubrequestId) -> bool {
        match self.reply_state(part_id.command_seq) {
            Some(ReplyState::Parts(split)) => split.parts[part_id.index].reply.clear(),
            Some(ReplyState::Pending | ReplyState::Buffering(_)) => {
                _ = self.set_reply_state(part_id.command_seq, ReplyState::Pending)
            }
            _ => return false,
        }
        true
    }

    /// Delivers the replies at the front of the queue, up to the first one that has not arrived.
    pub(super) fn deliver_in_order(&mut self) {
        while let Some(front) = self.entries.front() {
            match front.reply_state {
                ReplyState::Short(_) => self.deliver_short_replies(),
                ReplyState::BeforeExec(_) => {
                    if !self.settle_transaction() {
                        break;
                    }
                }
                ReplyState::Complete(_) | ReplyState::Buffering(_) | ReplyState::Lost(..) => {
                    match self.set_reply_state(self.front_seq, ReplyState::Streaming) {
                        Some(ReplyState::Complete(reply)) => self.deliver_front(true, |sink| sink.deliver(&reply, 1)),
                        Some(ReplyState::Buffering(piece)) => self.deliver_front(false, |sink| sink.deliver(&piece, 0)),
                        Some(ReplyState::Lost(loss, is_partial)) => {
                            self.deliver_front(true, |sink| sink.on_replies_lost(1, is_partial, &loss))
                        }
                        _ => {}
                    }
                }
                _ => break,
            }
        }
        if !self.backpressure_wakers.is_empty() {
            self.backpressure_wakers.drain(..).for_each(Waker::wake);
        }
    }

    /// Gives the commands of the first batch, a transaction, their replies. Returns `false` while its `EXEC` has none.
    fn settle_transaction(&mut self) -> bool {
        let exec = self.index_of(self.batches[0].end_seq - 1);
        let loss = match &self.entries[exec].reply_state {
            ReplyState::Pending => return false,
            ReplyState::Lost(loss, _) => Some(loss.clone()),
            _ => None,
        };
        let replies = &mut self.batches[0].replies;
        for entry in self.entries.range_mut(..exec) {
            let ReplyState::BeforeExec(reply) = entry.reply_state else { continue };
            replies.extend_from_slice(reply);
            let stored = ReplyState::Short(replies.len() - reply.len()..replies.len());
            entry.reply_state = loss.clone().map_or(stored, |loss| ReplyState::Lost(loss, false));
        }
        true
    }

    /// Gives the commands before `exec` the last `replies` that its node has sent. Returns `false` if the client is owed none of them.
    pub(super) fn set_replies_before_exec(&mut self, exec: u64, replies: Vec<Vec<u8>>) -> bool {
        let mut is_owed = false;
        for (command, reply) in (0..exec).rev().zip(replies.into_iter().rev()) {
            if !matches!(self.reply_state(command), Some(ReplyState::BeforeExec(_))) {
                break;
            }
            self.set_reply_state(command, ReplyState::Complete(reply));
            is_owed = true;
        }
        is_owed
    }

    /// Joins the consecutive short replies at the front of the queue, and delivers them in one write.
    fn deliver_short_replies(&mut self) {
        let batch = &self.batches[0];
        let mut count = 0_u32;
        for entry in self.entries.iter().take(self.index_of(batch.end_seq)) {
            let ReplyState::Short(range) = &entry.reply_state else { break };
            self.coalesce_buffer.extend_from_slice(&batch.replies[range.clone()]);
            count += 1;
        }
        batch.sink.deliver(&self.coalesce_buffer, count);
        recycle_buffer(&mut self.coalesce_buffer);
        self.pop_delivered(count);
    }

    fn deliver_front(&mut self, is_last_piece: bool, deliver: impl FnOnce(&dyn ReplySink)) {
        deliver(&*self.batches[0].sink);
        self.must_flush = true;
        self.pop_delivered(u32::from(is_last_piece));
    }

    /// Removes `count` delivered replies from the front, and marks the first batch's sink for a flush.
    fn pop_delivered(&mut self, count: u32) {
        self.entries.drain(..count as usize);
        self.front_seq += u64::from(count);
        let batch = &self.batches[0];
        if !self.sinks_to_flush.last().is_some_and(|last| Rc::ptr_eq(last, &batch.sink)) {
            self.sinks_to_flush.push(batch.sink.clone());
        }
        if batch.end_seq == self.front_seq
            && let Some(RequestBatch { mut requests, mut replies, .. }) = self.batches.pop_front()
        {
            recycle_buffer(&mut requests);
            recycle_buffer(&mut replies);
            (self.spare_buffers, self.must_flush) = ((requests, replies), true);
            if self.entries.is_empty() && self.entries.capacity() > RETAINED_QUEUE_CAPACITY {
                (self.entries, self.batches) = Default::default();
            }
        }
    }

    /// Whether the flush to the client may be delayed: true while only short replies of an unfinished batch are unflushed.
    pub(super) fn may_defer_flush(&self) -> bool {
        !self.must_flush && !self.sinks_to_flush.is_empty()
    }

    pub(super) fn pop_sink_to_flush(&mut self) -> Option<Rc<dyn ReplySink>> {
        self.must_flush = false;
        self.sinks_to_flush.pop()
    }

    /// Whether an upstream link may read more of a large reply. `carries_next_reply` says that the client needs this link's reply next.
    pub(super) fn has_room(&self, carries_next_reply: bool) -> bool {
        match self.batches.front() {
            Some(batch) if carries_next_reply => batch.sink.has_room(),
            _ => self.out_of_order_bytes < REORDER_BUFFER_MAX_BYTES,
        }
    }

    /// Wakes `waker` when [`ReplyQueue::has_room`] may have changed.
    pub(super) fn wake_when_room(&mut self, carries_next_reply: bool, waker: &Waker) {
        match self.batches.front() {
            Some(batch) if carries_next_reply => batch.sink.wake_when_room(waker),
            _ => self.backpressure_wakers.push(waker.clone()),
        }
    }
}

//! One node's share of a stream: the link in use, the requests staged for it, and its pending replies.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::task::Waker;

use super::queue::{ENTRIES_KEPT, PartId, recycle};
use super::{Own, Stream, StreamState};
use crate::protocol::reply::ReplyScanner;
use crate::upstream::cluster::Node;
use crate::upstream::link::{Link, Loss, Sink};
use crate::upstream::pools::Pool;

/// The requests of one stream to one node.
pub(super) struct Strand {
    pub node: Rc<Node>,
    /// The requests with pending replies, in order; `None` for a reply that is discarded.
    pub awaited: VecDeque<Option<PartId>>,
    sink: Rc<dyn Sink>,
    pool: Rc<Pool>,
    link: Option<Rc<Link>>,
    /// Requests that go to the link in one piece, and their number.
    staged: (Vec<u8>, u32),
    scanner: ReplyScanner,
    /// The start of an error reply. It may be a redirect, so it is buffered until it is complete.
    error: Vec<u8>,
}

/// Receives one node's replies for a stream.
struct StrandSink {
    stream: Weak<Stream>,
    node: Rc<Node>,
}

impl Strand {
    pub(super) fn new(stream: &Rc<Stream>, node: Rc<Node>) -> Strand {
        Strand {
            sink: Rc::new(StrandSink { stream: Rc::downgrade(stream), node: node.clone() }),
            pool: node.links.pool(stream.key.clone()).lane(stream.lane),
            node,
            awaited: VecDeque::new(),
            link: None,
            staged: (Vec::new(), 0),
            scanner: ReplyScanner::new(),
            error: Vec::new(),
        }
    }

    /// A node that becomes a master again starts with new pools.
    pub(super) fn renew_pool(&mut self) {
        self.pool = self.node.links.pool(self.pool.key().clone()).lane(self.pool.in_lane());
    }

    /// The link, if it has pending replies.
    pub(super) fn owing_link(&self) -> Option<&Rc<Link>> {
        self.link.as_ref().filter(|_| !self.awaited.is_empty())
    }

    /// The requests in flight.
    pub(super) fn jobs(&self) -> impl Iterator<Item = PartId> {
        self.awaited.iter().flatten().copied()
    }

    pub(super) fn owes(&self, command: u64) -> bool {
        self.jobs().any(|job| job.command == command)
    }

    /// Closes a link that is not shared.
    pub(super) fn close(self) {
        if let Some(link) = self.link {
            link.leaves_its_owner();
        }
    }

    /// The link for the next request.
    pub(super) fn open(&mut self, own: Option<&Own>) -> Result<&Rc<Link>, Rc<str>> {
        let is_owing = !self.awaited.is_empty();
        let link = match (&self.link, own) {
            (Some(link), _) if link.is_usable() && (is_owing || own.is_some()) => link.clone(),
            // A request on another link could overtake those on this one.
            _ if is_owing => return Err("the link to the node is being replaced".into()),
            (_, None) => self.node.links.pick(&self.pool).map_err(|away| away.0)?,
            (_, Some(Own { preamble: (preamble, replies), hears })) => {
                let link =
                    self.node.links.open_for_one(self.pool.key().clone(), hears.clone()).map_err(|away| away.0)?;
                if *replies > 0 {
                    self.awaited.extend((0..*replies).map(|_| None));
                    link.send(preamble, &self.sink, *replies);
                }
                link
            }
        };
        Ok(self.link.insert(link))
    }

    /// Adds a request to those that [`NodePipeline::commit`] sends.
    #[inline]
    pub(super) fn stage(&mut self, job: Option<PartId>, request: &[u8], own: Option<&Own>) -> Result<(), Rc<str>> {
        if self.staged.1 == 0 {
            self.open(own)?;
        }
        self.staged.0.extend_from_slice(request);
        self.staged.1 += 1;
        self.awaited.push_back(job);
        Ok(())
    }

    pub(super) fn commit(&mut self) {
        if let (Some(link), (requests, count @ 1..)) = (&self.link, &mut self.staged) {
            link.send(requests, &self.sink, std::mem::take(count));
            recycle(requests);
        }
    }
}

impl StrandSink {
    /// Calls `act` with the stream, its state and the index of this pipeline, unless the stream has ended.
    fn with<T>(&self, act: impl FnOnce(&Rc<Stream>, &mut StreamState, usize) -> T) -> Option<T> {
        let stream = self.stream.upgrade()?;
        let mut state = stream.state.borrow_mut();
        let at = state.strands.iter().position(|strand| Rc::ptr_eq(&strand.node, &self.node))?;
        Some(act(&stream, &mut state, at))
    }
}

impl Sink for StrandSink {
    fn deliver(&self, mut bytes: &[u8], _ended: u32) {
        self.with(|stream, StreamState { queue, strands, retries, .. }, at| {
            let (strand, by) = (&mut strands[at], &self.node.address);
            while let (Some(kind), Some(&job)) = (bytes.first(), strand.awaited.front()) {
                let is_error = if strand.scanner.is_at_boundary() { *kind == b'-' } else { !strand.error.is_empty() };
                // The link has scanned the same bytes without an error.
                let Ok((length, is_whole)) = strand.scanner.scan_one(bytes) else { break };
                let piece;
                (piece, bytes) = bytes.split_at(length);
                if is_whole {
                    strand.awaited.pop_front();
                }
                if is_error {
                    strand.error.extend_from_slice(piece);
                    if let (Some(line), Some(job)) = (is_whole.then(|| std::mem::take(&mut strand.error)), job) {
                        stream.refused(queue, retries, job, &line, by);
                    }
                } else if let Some(job) = job {
                    stream.answered(queue, job, piece, is_whole, by);
                }
            }
            if strand.awaited.is_empty() && strand.awaited.capacity() > ENTRIES_KEPT {
                strand.awaited = VecDeque::new();
            }
        });
    }

    fn flush(&self) {
        if let Some(stream) = self.stream.upgrade() {
            stream.settle(&mut stream.state.borrow_mut());
            stream.flush();
        }
    }

    fn has_room(&self) -> bool {
        self.with(|_, state, at| state.queue.has_room(state.strands[at].owes(state.queue.first()))).unwrap_or(true)
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.with(|_, state, at| state.queue.wake_when_room(state.strands[at].owes(state.queue.first()), waker));
    }

    fn is_kept_waiting(&self) {
        let Some(stream) = self.stream.upgrade() else { return };
        stream.cluster.probe(&self.node);
        if let Ok(state) = stream.state.try_borrow() {
            state.queue.sinks().for_each(|sink| sink.is_kept_waiting());
        }
    }

    fn lost(&self, replies: u32, _cut: bool, why: &Loss) {
        self.with(|stream, StreamState { queue, strands, retries, .. }, at| {
            let strand = &mut strands[at];
            (strand.link, strand.scanner, strand.error) = Default::default();
            let count = strand.awaited.len().min(replies as usize);
            for job in strand.awaited.drain(..count).flatten() {
                stream.failed(queue, retries, job, why.clone());
            }
        });
    }
}

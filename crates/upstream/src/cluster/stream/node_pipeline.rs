//! One node's share of a stream: the link in use, the requests staged for it, and its pending replies.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::task::Waker;

use super::queue::{PartId, RETAINED_ENTRIES, recycle};
use super::{ClusterStream, DedicatedSettings, StreamState};
use crate::cluster::Node;
use crate::link::{Link, ReplyLoss, Sink};
use crate::pools::Pool;
use lockgate_resp::protocol::reply::ReplyScanner;

/// The requests of one stream to one node.
pub(super) struct NodePipeline {
    pub node: Rc<Node>,
    /// The requests with pending replies, in order; `None` for a reply that is discarded.
    pub in_flight: VecDeque<Option<PartId>>,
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
struct NodeSink {
    stream: Weak<ClusterStream>,
    node: Rc<Node>,
}

impl NodePipeline {
    pub(super) fn new(stream: &Rc<ClusterStream>, node: Rc<Node>) -> NodePipeline {
        NodePipeline {
            sink: Rc::new(NodeSink { stream: Rc::downgrade(stream), node: node.clone() }),
            pool: node.links.pool(stream.key.clone()).lane(stream.lane),
            node,
            in_flight: VecDeque::new(),
            link: None,
            staged: (Vec::new(), 0),
            scanner: ReplyScanner::new(),
            error: Vec::new(),
        }
    }

    /// A node that becomes a master again starts with new pools.
    pub(super) fn renew_pool(&mut self) {
        self.pool = self.node.links.pool(self.pool.key().clone()).lane(self.pool.current_lane());
    }

    /// The link, if it has pending replies.
    pub(super) fn busy_link(&self) -> Option<&Rc<Link>> {
        self.link.as_ref().filter(|_| !self.in_flight.is_empty())
    }

    /// The requests in flight.
    pub(super) fn parts_in_flight(&self) -> impl Iterator<Item = PartId> {
        self.in_flight.iter().flatten().copied()
    }

    pub(super) fn has_in_flight(&self, command: u64) -> bool {
        self.parts_in_flight().any(|part_id| part_id.command == command)
    }

    /// Closes a link that is not shared.
    pub(super) fn close(self) {
        if let Some(link) = self.link {
            link.detach_and_abort();
        }
    }

    /// The link for the next request.
    pub(super) fn open(&mut self, dedicated: Option<&DedicatedSettings>) -> Result<&Rc<Link>, Rc<str>> {
        let has_pending = !self.in_flight.is_empty();
        let link = match (&self.link, dedicated) {
            (Some(link), _) if link.is_usable() && (has_pending || dedicated.is_some()) => link.clone(),
            // A request on another link could overtake those on this one.
            _ if has_pending => return Err("the link to the node is being replaced".into()),
            (_, None) => self.node.links.pick(&self.pool).map_err(|unavailable| unavailable.0)?,
            (_, Some(DedicatedSettings { preamble: (preamble, replies), push_listener: hears })) => {
                let link = self
                    .node
                    .links
                    .open_exclusive(self.pool.key().clone(), hears.clone())
                    .map_err(|unavailable| unavailable.0)?;
                if *replies > 0 {
                    self.in_flight.extend((0..*replies).map(|_| None));
                    link.send(preamble, &self.sink, *replies);
                }
                link
            }
        };
        Ok(self.link.insert(link))
    }

    /// Adds a request to those that [`NodePipeline::commit`] sends.
    #[inline]
    pub(super) fn stage(
        &mut self,
        part_id: Option<PartId>,
        request: &[u8],
        dedicated: Option<&DedicatedSettings>,
    ) -> Result<(), Rc<str>> {
        if self.staged.1 == 0 {
            self.open(dedicated)?;
        }
        self.staged.0.extend_from_slice(request);
        self.staged.1 += 1;
        self.in_flight.push_back(part_id);
        Ok(())
    }

    pub(super) fn commit(&mut self) {
        if let (Some(link), (requests, count @ 1..)) = (&self.link, &mut self.staged) {
            link.send(requests, &self.sink, std::mem::take(count));
            recycle(requests);
        }
    }
}

impl NodeSink {
    /// Calls `act` with the stream, its state and the index of this pipeline, unless the stream has ended.
    fn with_state<T>(&self, act: impl FnOnce(&Rc<ClusterStream>, &mut StreamState, usize) -> T) -> Option<T> {
        let stream = self.stream.upgrade()?;
        let mut state = stream.state.borrow_mut();
        let at = state.pipelines.iter().position(|pipeline| Rc::ptr_eq(&pipeline.node, &self.node))?;
        Some(act(&stream, &mut state, at))
    }
}

impl Sink for NodeSink {
    fn deliver(&self, mut bytes: &[u8], _ended: u32) {
        self.with_state(|stream, StreamState { queue, pipelines: strands, retries, .. }, at| {
            let (pipeline, sender) = (&mut strands[at], &self.node.address);
            while let (Some(kind), Some(&part_id)) = (bytes.first(), pipeline.in_flight.front()) {
                let is_error =
                    if pipeline.scanner.is_at_boundary() { *kind == b'-' } else { !pipeline.error.is_empty() };
                // The link has scanned the same bytes without an error.
                let Ok((length, is_complete)) = pipeline.scanner.scan_one(bytes) else { break };
                let piece;
                (piece, bytes) = bytes.split_at(length);
                if is_complete {
                    pipeline.in_flight.pop_front();
                }
                if is_error {
                    pipeline.error.extend_from_slice(piece);
                    if let (Some(line), Some(part_id)) =
                        (is_complete.then(|| std::mem::take(&mut pipeline.error)), part_id)
                    {
                        stream.on_error_reply(queue, retries, part_id, &line, sender);
                    }
                } else if let Some(part_id) = part_id {
                    stream.on_reply(queue, part_id, piece, is_complete, sender);
                }
            }
            if pipeline.in_flight.is_empty() && pipeline.in_flight.capacity() > RETAINED_ENTRIES {
                pipeline.in_flight = VecDeque::new();
            }
        });
    }

    fn flush(&self) {
        if let Some(stream) = self.stream.upgrade() {
            stream.finish_update(&mut stream.state.borrow_mut());
            stream.flush();
        }
    }

    fn has_room(&self) -> bool {
        self.with_state(|_, state, at| state.queue.has_room(state.pipelines[at].has_in_flight(state.queue.first())))
            .unwrap_or(true)
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.with_state(|_, state, at| {
            state.queue.wake_when_room(state.pipelines[at].has_in_flight(state.queue.first()), waker)
        });
    }

    fn on_reply_delayed(&self) {
        let Some(stream) = self.stream.upgrade() else { return };
        stream.cluster.probe(&self.node);
        if let Ok(state) = stream.state.try_borrow() {
            state.queue.sinks().for_each(|sink| sink.on_reply_delayed());
        }
    }

    fn on_lost(&self, replies: u32, _cut: bool, why: &ReplyLoss) {
        self.with_state(|stream, StreamState { queue, pipelines: strands, retries, .. }, at| {
            let pipeline = &mut strands[at];
            (pipeline.link, pipeline.scanner, pipeline.error) = Default::default();
            let count = pipeline.in_flight.len().min(replies as usize);
            for part_id in pipeline.in_flight.drain(..count).flatten() {
                stream.on_part_lost(queue, retries, part_id, why.clone());
            }
        });
    }
}

//! Receives replies and push messages from the cluster nodes on behalf of a `ClusterStream`.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::task::Waker;

use super::node_pipeline::{DedicatedLinkSetup, NodePipeline, SetupCommand};
use super::queue::{RETAINED_QUEUE_CAPACITY, ReplyQueue, SubrequestId};
use super::{ClusterStream, StreamState};
use crate::cluster::nodes::ClusterNode;
use crate::cluster::redirect::Redirect;
use crate::cluster::state_commands::StateCommands;
use crate::connect::LinkHolder;
use crate::link::{PushListener, ReplyLoss, ReplySink};
use lockgate_config::url::Address;

impl ClusterStream {
    /// Makes this stream use its own upstream connections. Each connection first sends `setup_command`; push messages go to `listener`.
    pub fn with_dedicated_links(
        mut self,
        holder: LinkHolder,
        setup_command: Option<SetupCommand>,
        client_listener: Rc<dyn PushListener>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|stream| {
            let ordering_listener =
                Rc::new(PushOrderingListener { stream: stream.clone(), listener: client_listener.clone() });
            self.dedicated_links = Some(DedicatedLinkSetup {
                holder,
                setup_command,
                state_commands: OnceCell::new(),
                ordering_listener,
                client_listener,
            });
            self
        })
    }

    /// Makes each new link of its own repeat `commands`.
    pub(in crate::cluster) fn repeat_on_new_links(&self, commands: &Rc<StateCommands>) {
        if let Some(dedicated) = &self.dedicated_links {
            dedicated.state_commands.get_or_init(|| commands.clone());
        }
    }

    pub(super) fn new_pipeline(self: &Rc<Self>, node: Rc<ClusterNode>) -> NodePipeline {
        let pool = node.links.pool(self.key.clone()).for_lane(self.lane);
        NodePipeline::new(Rc::new(NodeReplySink { stream: Rc::downgrade(self), node: node.clone() }), pool, node)
    }
}

impl StreamState {
    /// Whether the node pipeline at index `at` owes the reply that the client needs next.
    fn carries_next_reply(&self, at: usize) -> bool {
        self.pipelines[at].requests_in_flight().any(|part_id| part_id.command_seq == self.queue.front_seq)
    }
}

/// Receives one node's replies and passes them to the client's `ClusterStream`.
struct NodeReplySink {
    stream: Weak<ClusterStream>,
    node: Rc<ClusterNode>,
}

impl NodeReplySink {
    /// Calls `act` with the stream, the stream's state and the index of this node's pipeline. `None` if the stream is gone.
    fn with_stream_state<T>(&self, act: impl FnOnce(&Rc<ClusterStream>, &mut StreamState, usize) -> T) -> Option<T> {
        let stream = self.stream.upgrade()?;
        let mut state = stream.state.borrow_mut();
        let at = state.pipelines.iter().position(|pipeline| Rc::ptr_eq(&pipeline.node, &self.node))?;
        Some(act(&stream, &mut state, at))
    }
}

impl ReplySink for NodeReplySink {
    fn deliver(&self, mut bytes: &[u8], _completed: u32) {
        self.with_stream_state(|stream, StreamState { queue, pipelines, retries, .. }, at| {
            let pipeline = &mut pipelines[at];
            let sender = &self.node.address;
            while let (Some(kind), Some(&part_id)) = (bytes.first(), pipeline.in_flight.front()) {
                let is_first = pipeline.scanner.is_between_frames();
                let is_error = if is_first { *kind == b'-' } else { !pipeline.partial_error_reply.is_empty() };
                // Cannot fail: the upstream link has already parsed these bytes.
                let Ok((length, is_complete)) = pipeline.scanner.scan_one_frame(bytes) else { break };
                let piece;
                (piece, bytes) = bytes.split_at(length);
                if is_complete {
                    pipeline.in_flight.pop_front();
                }
                if is_error {
                    pipeline.partial_error_reply.extend_from_slice(piece);
                    let line = is_complete.then(|| std::mem::take(&mut pipeline.partial_error_reply));
                    match (line, part_id) {
                        (Some(line), Some(part_id)) => {
                            let earlier = std::mem::take(&mut pipeline.discarded_replies);
                            let line = explain_abort(queue, part_id, (earlier, line), sender);
                            stream.on_error_reply(queue, retries, part_id, &line, sender);
                        }
                        (Some(line), None) => pipeline.on_discarded_error(line),
                        (None, _) => {}
                    }
                } else if let Some(part_id) = part_id {
                    pipeline.discarded_replies.clear();
                    stream.on_reply(queue, part_id, piece, is_complete, sender);
                } else {
                    pipeline.on_discarded_piece(piece, is_first);
                }
                pipeline.is_setup_pending &= !is_complete;
            }
            if pipeline.in_flight.is_empty() && pipeline.in_flight.capacity() > RETAINED_QUEUE_CAPACITY {
                pipeline.in_flight = VecDeque::new();
            }
        });
    }

    fn flush(&self) {
        if let Some(stream) = self.stream.upgrade() {
            stream.deliver_and_retry(&mut stream.state.borrow_mut());
            stream.flush();
        }
    }

    fn has_room(&self) -> bool {
        self.with_stream_state(|_, state, at| state.queue.has_room(state.carries_next_reply(at))).unwrap_or(true)
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.with_stream_state(|_, state, at| state.queue.wake_when_room(state.carries_next_reply(at), waker));
    }

    fn on_reply_delayed(&self) {
        let Some(stream) = self.stream.upgrade() else { return };
        stream.cluster.spawn_node_probe(&self.node);
        if let Ok(state) = stream.state.try_borrow() {
            state.queue.sinks().for_each(|sink| sink.on_reply_delayed());
        }
    }

    fn on_replies_lost(&self, replies: u32, _is_partial: bool, why: &ReplyLoss) {
        self.with_stream_state(|stream, StreamState { queue, pipelines, retries, .. }, at| {
            let pipeline = &mut pipelines[at];
            pipeline.forget_link();
            let count = pipeline.in_flight.len().min(replies as usize);
            for part_id in pipeline.in_flight.drain(..count).flatten() {
                stream.on_request_lost(queue, retries, part_id, why.clone());
            }
        });
    }
}

/// The error for the request `exec`, which has got `line`. If it is a transaction, `earlier` has the replies to its other commands from the
/// first error on. A redirect of one of them applies to all.
fn explain_abort(
    queue: &mut ReplyQueue,
    exec: SubrequestId,
    (earlier, line): (Vec<Vec<u8>>, Vec<u8>),
    sender: &Address,
) -> Vec<u8> {
    let count = queue.framing_of(exec).discarded_replies;
    let is_final = count > 0 && Redirect::parse(&line, sender).is_none();
    let Some(cause) = earlier.first().filter(|_| is_final).cloned() else { return line };
    // If `MULTI` itself was refused, the commands have run.
    let is_aborted = line.starts_with(b"-EXECABORT") && earlier.len() < count;
    if let Some(redirect) = earlier.iter().find(|reply| is_aborted && Redirect::parse(reply, sender).is_some()) {
        return redirect.clone();
    }
    match queue.set_replies_before_exec(exec.command_seq, earlier) || !is_aborted {
        true => line,
        false => [b"-EXECABORT Transaction discarded because of: ", &cause[1..]].concat(),
    }
}

/// Forwards invalidations to the client. One that overtakes a buffered reply is sent again after that reply.
struct PushOrderingListener {
    stream: Weak<ClusterStream>,
    listener: Rc<dyn PushListener>,
}

impl PushListener for PushOrderingListener {
    fn on_push(&self, push: Option<Vec<u8>>) {
        if let Some(stream) = self.stream.upgrade() {
            let state = &mut *stream.state.borrow_mut();
            stream.deliver_and_retry(state);
            let last_arrived = state.queue.last_buffered_seq();
            if let Some(after_command) = last_arrived {
                state.invalidations.add(after_command, push.clone());
            }
        }
        self.listener.on_push(push);
    }
}

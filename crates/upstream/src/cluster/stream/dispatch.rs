//! Distributes a batch of commands over the node pipelines. A command with one key needs no allocation.

use std::rc::Rc;

use super::gating::GateDecision;
use super::node_pipeline::NodePipeline;
use super::queue::{Destination, PendingCommand, ReplyState, SubrequestId};
use super::silence::UNRESPONSIVE_NODE_REASON;
use super::{ClusterStream, RouteCache, StreamState};
use crate::cluster::control::ClientControlCommand;
use crate::cluster::merge::MergeStrategy;
use crate::cluster::nodes::{ClusterNode, NO_SLOT_MAP_REASON};
use crate::cluster::route::{Route, is_first_arg_only_key, route_command, scan_request_frame};
use crate::cluster::scan::next_scan_request;
use crate::cluster::slot::Slot;
use crate::epoch::SlotState;
use crate::link::{ReplyLoss, RetryPolicy};
use crate::wire::ASKING_COMMAND;
use lockgate_config::url::Address;
use lockgate_resp::protocol::args::{args, peek_command};

const CACHING_NO_COMMAND: &[u8] = b"*3\r\n$6\r\nCLIENT\r\n$7\r\nCACHING\r\n$2\r\nNO\r\n";

/// When a command with one slot goes through the checks of [`ClusterStream::send_subrequest`], instead of straight to its master.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Checks {
    Never,
    /// For an admitted command on a lock. Another worker can publish a new slot map at any time after the admission.
    UnlessOpen,
    Always,
}

impl ClusterStream {
    /// Adds each command in `requests` to the reply queue, and buffers it for sending to its node.
    pub(super) fn dispatch(self: &Rc<Self>, state: &mut StreamState, requests: &[u8], checks: Checks) {
        let known = self.cluster.upstream_info();
        // Pipelines tend to repeat a command, so remember the last single-key command's name to skip its table lookup.
        let mut keyed_name = None;
        let mut at = 0;
        while at < requests.len() {
            let rest = &requests[at..];
            let command_seq = state.queue.next_seq();
            let mut has_one_key = false;
            let (length, slot, reply_state) = match peek_command(rest) {
                Some((name, key, length))
                    if keyed_name == Some(name) || known.table.find(name).is_some_and(is_first_arg_only_key) =>
                {
                    (keyed_name, has_one_key) = (Some(name), true);
                    (length, Some(Slot::for_key(key)), ReplyState::Pending)
                }
                _ => {
                    let Some(frame) = scan_request_frame(rest) else { break };
                    if frame.arg_count == 0 {
                        at += frame.len;
                        continue;
                    }
                    let request = &rest[..frame.len];
                    let (slot, reply_state) =
                        self.plan_command(route_command(&known, request, &frame), request, command_seq);
                    (frame.len, slot, reply_state)
                }
            };
            state.queue.push(PendingCommand { request_range: at..at + length, slot, reply_state });
            at += length;
            if !state.try_take_turn(&known.acl_catalog, command_seq, has_one_key) {
                continue;
            }
            let part_id = SubrequestId { command_seq, index: 0 };
            let pipeline = slot
                .filter(|slot| match checks {
                    Checks::Never => true,
                    Checks::UnlessOpen => {
                        state.routes.slot_map.is_some() && self.cluster.state.slots.state_of(*slot) == SlotState::Open
                    }
                    Checks::Always => false,
                })
                .and_then(|slot| self.pipeline_for_slot(state, slot));
            let is_buffered = pipeline.is_some_and(|at| {
                let pipeline = &mut state.pipelines[at];
                let dedicated = self.dedicated_links.as_ref();
                let epoch = if checks == Checks::Never { None } else { pipeline.node.links.open_epoch() };
                (checks == Checks::Never || epoch.is_some())
                    && pipeline.buffer_request(Some(part_id), &rest[..length], dedicated, epoch.as_ref()).is_ok()
            });
            if !is_buffered {
                self.send_command(state, command_seq);
                self.update_routes(state);
            }
        }
    }

    /// Turns a routing decision into the command's slot, if it has just one, and its initial reply state.
    fn plan_command(self: &Rc<Self>, route: Route, request: &[u8], command: u64) -> (Option<Slot>, ReplyState) {
        let reply_state = match route {
            Route::Slot(slot) => return (Some(slot), ReplyState::Pending),
            Route::DefaultNode => None,
            Route::LocalReply(reply) => Some(ReplyState::Complete(reply.to_vec())),
            Route::Split(parts, merge) => Some(ReplyState::for_slot_requests(parts, merge)),
            Route::AllMasters(merge) => {
                let masters = self.cluster.one_slot_per_master().into_iter().map(Destination::Slot);
                let importers = self.cluster.importing_nodes().into_iter().map(Destination::Node);
                let parts: Vec<_> = masters.chain(importers).map(|to| (to, request.to_vec())).collect();
                (!parts.is_empty()).then(|| ReplyState::for_subrequests(parts, merge))
            }
            Route::AuthorizeAndReply(merge) => {
                Some(ReplyState::for_subrequests([(Destination::DefaultNode, request.to_vec())], merge))
            }
            Route::Scan => {
                let next = next_scan_request(&args(request).collect::<Vec<_>>(), &self.cluster.slot_map());
                next.map(|(slot, request, at)| {
                    ReplyState::for_slot_requests(vec![(slot, request)], MergeStrategy::Scan(at))
                })
            }
            Route::ClientControl(argv) => ClientControlCommand::parse(&argv).map(|control| {
                let shared = self.cluster.state.clone();
                self.spawn_reply_task(command, async move { shared.connections.kill_or_unblock(control).await });
                ReplyState::Computing
            }),
        };
        (None, reply_state.unwrap_or(ReplyState::Pending))
    }

    /// Buffers all node requests of `command` for sending.
    pub(super) fn send_command(self: &Rc<Self>, state: &mut StreamState, command_seq: u64) {
        for index in 0..state.queue.subrequest_count(command_seq) {
            self.send_subrequest(state, SubrequestId { command_seq, index }, None);
        }
    }

    /// Buffers one request for sending to its node, or to `ask_target` after an `ASK` redirect.
    pub(super) fn send_subrequest(
        self: &Rc<Self>,
        state: &mut StreamState,
        part_id: SubrequestId,
        ask_target: Option<&Address>,
    ) {
        let Some((to, _)) = state.queue.pending_request(part_id) else { return };
        let node = match (ask_target, &to) {
            (Some(address), _) => Some(self.cluster.mark_importing(address)),
            (None, Destination::Node(address)) => Some(self.cluster.get_or_add_node(address)),
            (None, Destination::Slot(slot)) => self.cluster.known_master_of(*slot),
            (None, Destination::DefaultNode) => self.cluster.keyless_node(),
        };
        let decision = match (&node, &to) {
            (Some(node), Destination::Slot(slot)) => {
                self.apply_gate(state, part_id, (*slot, node), ask_target.is_some())
            }
            _ => GateDecision::Send,
        };
        let (epoch, probe) = match decision {
            GateDecision::Send => (None, None),
            GateDecision::SendIn(epoch, probe) => (Some(epoch), probe),
            GateDecision::Held => return,
        };
        let can_skip =
            matches!(self.retry_policy.get(), RetryPolicy::Deadline(_)) || state.queue.is_reply_optional(part_id);
        if can_skip || to == Destination::DefaultNode {
            self.watch_for_hung_nodes(state);
        }
        let staged = match node {
            None => Err(NO_SLOT_MAP_REASON.into()),
            Some(node) if can_skip && self.cluster.should_avoid_node(&node) => Err(UNRESPONSIVE_NODE_REASON.into()),
            Some(node) => {
                let at = self.pipeline_for_node(state, node);
                let Some((_, request)) = state.queue.pending_request(part_id) else { return };
                let pipeline = &mut state.pipelines[at];
                let dedicated = self.dedicated_links.as_ref();
                let framing = state.queue.framing_of(part_id);
                let epoch = epoch.as_ref();
                // Each of these two commands cancels the other.
                let prefix = ask_target.map(|_| ASKING_COMMAND).or(framing.is_untracked.then_some(CACHING_NO_COMMAND));
                let mut discarded = prefix.into_iter().chain(std::iter::repeat_n(&[][..], framing.discarded_replies));
                probe
                    .map_or(Ok(()), |probe| pipeline.send_probe(probe, dedicated))
                    .and_then(|()| {
                        discarded.try_for_each(|bytes| pipeline.buffer_request(None, bytes, dedicated, epoch))
                    })
                    .and_then(|()| pipeline.buffer_request(Some(part_id), request, dedicated, epoch))
            }
        };
        if let Err(why) = staged {
            self.on_request_lost(&mut state.queue, &mut state.retries, part_id, ReplyLoss::NotSent(why));
        }
    }

    /// Applies slot map changes. If a request in flight went to a slot's old master, pauses new commands, so that they cannot overtake its
    /// retry.
    pub(super) fn update_routes(&self, state: &mut StreamState) {
        let version = self.cluster.routes_version();
        if state.routes.version == version {
            return;
        }
        let slot_map = self.cluster.slot_map_if_current();
        state.routes = RouteCache {
            version,
            pipeline_by_master: vec![None; slot_map.as_ref().map_or(0, |map| map.masters.len())],
            slot_map,
        };
        state.pipelines.retain(|pipeline| !pipeline.in_flight.is_empty() || !pipeline.node.links.is_former());
        state.pipelines.iter_mut().for_each(NodePipeline::renew_pool);
        let master_of = |part_id| match state.queue.pending_request(part_id)? {
            (Destination::Slot(slot), _) => self.cluster.known_master_of(slot),
            _ => None,
        };
        let is_misrouted = |pipeline: &NodePipeline| {
            pipeline.requests_in_flight().filter_map(master_of).any(|master| !Rc::ptr_eq(&master, &pipeline.node))
        };
        if state.pipelines.iter().any(is_misrouted) {
            state.retries.pause_sending_from(state.queue.next_seq());
        }
    }

    /// The index of the pipeline to the master of `slot`.
    #[inline]
    pub(super) fn pipeline_for_slot(self: &Rc<Self>, state: &mut StreamState, slot: Slot) -> Option<usize> {
        let master = state.routes.slot_map.as_ref().and_then(|map| map.master_index(slot));
        master
            .and_then(|master| state.routes.pipeline_by_master[master])
            .or_else(|| self.find_pipeline(state, slot, master))
    }

    #[cold]
    fn find_pipeline(self: &Rc<Self>, state: &mut StreamState, slot: Slot, master: Option<usize>) -> Option<usize> {
        let at = self.pipeline_for_node(state, self.cluster.known_master_of(slot)?);
        if let Some(master) = master {
            state.routes.pipeline_by_master[master] = Some(at);
        }
        Some(at)
    }

    pub(super) fn pipeline_for_node(self: &Rc<Self>, state: &mut StreamState, node: Rc<ClusterNode>) -> usize {
        state.pipelines.iter().position(|pipeline| Rc::ptr_eq(&pipeline.node, &node)).unwrap_or_else(|| {
            state.pipelines.push(self.new_pipeline(node));
            state.pipelines.len() - 1
        })
    }
}

//! Sends one client's commands to the cluster nodes that serve them, and returns the replies in command order.
//!
//! A command is resent if a node redirects it (`MOVED`, `ASK`), postpones it (`TRYAGAIN`, `CLUSTERDOWN`) or never got it. New commands then
//! pause until all pending replies have arrived, so that they cannot overtake the resent command.

mod dispatch;
mod gating;
mod link;
mod node_pipeline;
mod overtaking;
mod pushes;
mod queue;
mod retry;
mod retry_schedule;
mod silence;
mod sinks;
mod tracked;
mod transaction;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::Notify;

use self::node_pipeline::{DedicatedLinkSetup, NodePipeline};
use self::overtaking::KeysInFlight;
use self::pushes::InvalidationsToResend;
pub(super) use self::queue::Framing;
use self::queue::{ReplyQueue, ReplyState, SubrequestId};
use self::retry_schedule::RetrySchedule;
pub(super) use self::transaction::RepliesBeforeExec;
use super::control::ClientControlCommand;
use super::flush::DeferredFlush;
use super::map::SlotMap;
use super::merge::MergeStrategy;
use super::nodes::Cluster;
use crate::connect::LinkKey;
use crate::link::{ReplyLoss, RetryPolicy};
use crate::links::pools::Lane;
use lockgate_acl::Catalog;
use lockgate_config::url::Address;

/// Routes one connection's commands to the cluster nodes, and returns the replies in order.
pub(super) struct ClusterStream {
    cluster: Rc<Cluster>,
    key: LinkKey,
    lane: Lane,
    retry_policy: Cell<RetryPolicy>,
    /// `None` if this stream shares its upstream connections with other clients.
    dedicated_links: Option<DedicatedLinkSetup>,
    state: RefCell<StreamState>,
    retry_wakeup: Notify,
    /// See [`ClusterRouter::pause_count`](crate::link::ClusterRouter::pause_count).
    pause_count: Cell<u64>,
}

/// Caches which node pipeline serves each slot. It is rebuilt whenever a slot changes its master.
#[derive(Default)]
struct RouteCache {
    version: u64,
    /// `None` while a `MOVED` reply has shown the slot map to be out of date.
    slot_map: Option<Arc<SlotMap>>,
    /// For each master in the slot map, an index into `StreamState::pipelines`; `None` until first use.
    pipeline_by_master: Vec<Option<usize>>,
}

#[derive(Default)]
struct StreamState {
    queue: ReplyQueue,
    pipelines: Vec<NodePipeline>,
    routes: RouteCache,
    retries: RetrySchedule,
    keys_in_flight: KeysInFlight,
    invalidations: InvalidationsToResend,
    /// A self-reference while replies are pending, so that a redirected command still runs after its client has disconnected.
    self_reference: Option<Rc<ClusterStream>>,
    /// A task that checks for unresponsive nodes is running.
    has_watchdog_task: bool,
    /// A flush to the client is scheduled on the worker's flush timer.
    is_flush_deferred: bool,
}

impl StreamState {
    /// Whether the command `seq` may be sent now. If not, it is paused, with all behind it.
    #[inline]
    fn try_take_turn(&mut self, catalog: &Catalog, seq: u64, has_one_key: bool) -> bool {
        if !self.retries.is_sending_paused() && self.keys_in_flight.must_wait(&self.queue, catalog, seq, has_one_key) {
            self.retries.pause_sending_from(seq);
        }
        !self.retries.is_sending_paused()
    }
}

impl ClusterStream {
    /// Creates a stream that shares its upstream connections with other clients.
    pub(super) fn new(cluster: Rc<Cluster>, key: LinkKey, lane: Lane, retry_policy: RetryPolicy) -> ClusterStream {
        let (dedicated_links, state, retry_wakeup, pause_count) = Default::default();
        ClusterStream {
            cluster,
            key,
            lane,
            retry_policy: Cell::new(retry_policy),
            dedicated_links,
            state,
            retry_wakeup,
            pause_count,
        }
    }

    /// Runs `change`, then sends the buffered commands and delivers the ready replies. Must not be called from `ReplySink::deliver`.
    fn update_and_flush<T>(self: &Rc<Self>, change: impl FnOnce(&mut StreamState) -> T) -> T {
        let mut state = self.state.borrow_mut();
        let outcome = change(&mut state);
        state.pipelines.iter_mut().for_each(NodePipeline::send_buffered);
        self.deliver_and_retry(&mut state);
        drop(state);
        self.flush();
        outcome
    }

    /// Delivers the ready replies and invalidations, and schedules retries. Call it after every change to `StreamState`.
    fn deliver_and_retry(self: &Rc<Self>, state: &mut StreamState) {
        state.queue.deliver_in_order();
        if let Some(dedicated) = &self.dedicated_links {
            state.invalidations.deliver_due(state.queue.front_seq, &*dedicated.client_listener);
        }
        if state.queue.len() == 0 {
            state.self_reference = None;
        } else if self.dedicated_links.is_none() && state.self_reference.is_none() {
            state.self_reference = Some(self.clone());
        }
        self.schedule_retries(state);
    }

    /// Flushes the delivered replies to the client, either now or after a short delay that batches more replies.
    fn flush(self: &Rc<Self>) {
        if !self.state.borrow().queue.may_defer_flush() {
            self.flush_now();
        } else if !std::mem::replace(&mut self.state.borrow_mut().is_flush_deferred, true) {
            self.cluster.flush_timer.add(Rc::<Self>::downgrade(self));
        }
    }

    fn flush_now(&self) {
        std::iter::from_fn(|| self.state.borrow_mut().queue.pop_sink_to_flush()).for_each(|sink| sink.flush());
    }

    #[inline]
    fn on_reply(
        self: &Rc<Self>,
        queue: &mut ReplyQueue,
        id: SubrequestId,
        piece: &[u8],
        is_last: bool,
        from: &Address,
    ) {
        if !(is_last && queue.store_short_reply(id.command_seq, piece)) && queue.receive_chunk(id, piece, is_last, from)
        {
            self.merge_split_replies(queue, id.command_seq);
        }
    }

    fn fail_subrequest(self: &Rc<Self>, queue: &mut ReplyQueue, part_id: SubrequestId, loss: ReplyLoss) {
        let must_answer = matches!(self.retry_policy.get(), RetryPolicy::Deadline(_));
        if queue.fail_request(part_id, loss, must_answer) {
            self.merge_split_replies(queue, part_id.command_seq);
        }
    }

    fn merge_split_replies(self: &Rc<Self>, queue: &mut ReplyQueue, command: u64) {
        let Some(ReplyState::Parts(split)) = queue.set_reply_state(command, ReplyState::Computing) else { return };
        let resp = self.key.resp;
        let shared = &self.cluster.state;
        let (merge, mut replies) = split.into_replies(|merge, replies| merge.merge_replies(replies, resp, shared));
        if let (MergeStrategy::Scan(position), [(_, reply)]) = (&merge, &mut replies[..])
            && position.is_last_initial_reply(reply)
        {
            let position = *position;
            let reply = std::mem::take(reply);
            let shared = shared.clone();
            return self.spawn_reply_task(command, async move {
                let (map, is_resharding) = shared.refresh_slot_map().await;
                position.finish_or_rescan(reply, &map, is_resharding)
            });
        }
        queue.set_reply_state(command, ReplyState::Complete(merge.merge_replies(replies, resp, shared)));
    }

    /// Awaits `reply` in a background task, and uses its output as the reply to `command`.
    fn spawn_reply_task(self: &Rc<Self>, command: u64, reply: impl Future<Output = Vec<u8>> + 'static) {
        let stream = self.clone();
        tokio::task::spawn_local(async move {
            let reply = reply.await;
            stream.update_and_flush(|state| state.queue.set_reply_state(command, ReplyState::Complete(reply)));
        });
    }

    /// Runs `CLIENT KILL` or `CLIENT UNBLOCK` against each upstream connection with pending replies. Returns whether any was affected.
    pub(super) async fn kill_or_unblock_links(&self, command: ClientControlCommand) -> bool {
        let client_id = |busy: &NodePipeline| Some((busy.node.clone(), busy.link_if_busy()?.client_id.get()));
        let busy: Vec<_> = self.state.borrow().pipelines.iter().filter_map(client_id).collect();
        let mut is_done = false;
        for (node, id) in busy.into_iter().filter(|(_, id)| *id > 0) {
            let reply = node.links.call_as_service(0, &command.encode_with_id(id)).await;
            is_done |= reply.is_ok_and(|reply| reply == b":1\r\n");
        }
        is_done
    }

    /// Closes the dedicated links, so that a blocked command cannot pop an element for a client that has disconnected.
    pub(super) fn close(&self) {
        if self.dedicated_links.is_none() {
            return;
        }
        let state = &mut *self.state.borrow_mut();
        state.pipelines.drain(..).for_each(NodePipeline::close);
        state.routes = RouteCache::default();
        state.queue.clear();
        self.retry_wakeup.notify_one();
    }
}

impl DeferredFlush for ClusterStream {
    fn on_flush_due(&self) {
        self.state.borrow_mut().is_flush_deferred = false;
        self.flush_now();
    }
}

impl Drop for ClusterStream {
    fn drop(&mut self) {
        self.close();
    }
}

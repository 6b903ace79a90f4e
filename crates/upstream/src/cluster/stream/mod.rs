//! The commands of one connection over all nodes of a cluster. Each goes out at once to the node that serves it, over shared links, and the
//! replies are passed on in the order of the commands.
//!
//! A command that a node redirects (`MOVED`, `ASK`), postpones (`TRYAGAIN`, `CLUSTERDOWN`) or never got is sent again, so its bytes are
//! kept until it has a reply. New commands are then held until all replies in flight are in, so that they cannot overtake it.

mod dispatch;
mod link;
mod node_pipeline;
mod pushes;
mod queue;
mod retries;
mod retry;
mod silence;
mod sinks;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::Notify;

pub(super) use self::link::SharedStream;
use self::node_pipeline::{DedicatedSettings, NodePipeline};
use self::pushes::RepeatedPushes;
use self::queue::{PartId, ReplyQueue, ReplyState};
use self::retries::Retries;
use super::flush::DeferredFlush;
use super::map::SlotMap;
use super::merge::MergeStrategy;
use super::nodes::Cluster;
use crate::connect::LinkKey;
use crate::link::{ReplyLoss, RetryPolicy};
use crate::links::Links;
use crate::links::pools::Lane;
use crate::wire::encoded;
use lockgate_config::url::Address;

/// Routes one connection's commands to the cluster nodes, and returns the replies in order.
pub(super) struct ClusterStream {
    cluster: Rc<Cluster>,
    key: LinkKey,
    lane: Lane,
    retry_policy: Cell<RetryPolicy>,
    /// Set if the stream uses dedicated links.
    dedicated: Option<DedicatedSettings>,
    state: RefCell<StreamState>,
    retry_wakeup: Notify,
}

/// Maps slots to node pipelines. Valid for one version of the cluster's routes.
#[derive(Default)]
struct RouteCache {
    version: u64,
    /// `None` while redirects overrule the map.
    map: Option<Arc<SlotMap>>,
    /// For each master in the map, the index of its pipeline once it has been used.
    pipelines: Vec<Option<usize>>,
}

#[derive(Default)]
struct StreamState {
    queue: ReplyQueue,
    pipelines: Vec<NodePipeline>,
    routes: RouteCache,
    retries: Retries,
    pushes: RepeatedPushes,
    /// A self-reference while replies are pending, so that a redirected command still runs after its client has disconnected.
    keep_alive: Option<Rc<ClusterStream>>,
    /// A task checks for silent nodes.
    is_watched: bool,
    /// The stream waits for the flush timer.
    is_deferred: bool,
}

impl ClusterStream {
    pub(super) fn with_shared_links(
        cluster: Rc<Cluster>,
        key: LinkKey,
        lane: Lane,
        retry_policy: RetryPolicy,
    ) -> Rc<ClusterStream> {
        Rc::new(Self::new(cluster, key, lane, retry_policy, None))
    }

    fn new(
        cluster: Rc<Cluster>,
        key: LinkKey,
        lane: Lane,
        retry_policy: RetryPolicy,
        dedicated: Option<DedicatedSettings>,
    ) -> ClusterStream {
        let retry_policy = Cell::new(retry_policy);
        ClusterStream {
            cluster,
            key,
            lane,
            retry_policy,
            dedicated,
            state: RefCell::default(),
            retry_wakeup: Notify::new(),
        }
    }

    /// The number of commands without a reply.
    pub fn pending_replies(&self) -> usize {
        self.state.borrow().queue.len()
    }

    /// Runs `change`, writes the commands that it staged, and passes on the replies that are due. Not for use within `Sink::deliver`.
    fn update<T>(self: &Rc<Self>, change: impl FnOnce(&mut StreamState) -> T) -> T {
        let mut state = self.state.borrow_mut();
        let outcome = change(&mut state);
        state.pipelines.iter_mut().for_each(NodePipeline::commit);
        self.finish_update(&mut state);
        drop(state);
        self.flush();
        outcome
    }

    /// Delivers due replies and pushes, and schedules retries. Must follow every change of the state.
    fn finish_update(self: &Rc<Self>, state: &mut StreamState) {
        state.queue.deliver_due();
        if let Some(dedicated) = &self.dedicated {
            state.pushes.deliver_due(state.queue.first(), &*dedicated.listener);
        }
        if state.queue.len() == 0 {
            state.keep_alive = None;
        } else if self.dedicated.is_none() && state.keep_alive.is_none() {
            state.keep_alive = Some(self.clone());
        }
        self.schedule_retries(state);
    }

    /// Flushes the sinks that got replies, now or soon.
    fn flush(self: &Rc<Self>) {
        if !self.state.borrow().queue.may_defer_flush() {
            self.flush_now();
        } else if !std::mem::replace(&mut self.state.borrow_mut().is_deferred, true) {
            self.cluster.flush_timer.add(Rc::<Self>::downgrade(self));
        }
    }

    fn flush_now(&self) {
        std::iter::from_fn(|| self.state.borrow_mut().queue.pop_sink_to_flush()).for_each(|sink| sink.flush());
    }

    /// Handles a reply, or a chunk of one.
    #[inline]
    fn on_reply(
        self: &Rc<Self>,
        queue: &mut ReplyQueue,
        part_id: PartId,
        piece: &[u8],
        is_complete: bool,
        sender: &Address,
    ) {
        if !(is_complete && queue.store_short(part_id.command, piece))
            && queue.receive(part_id, piece, is_complete, sender)
        {
            self.merge_parts(queue, part_id.command);
        }
    }

    /// Handles a request that will get no reply.
    fn fail_part(self: &Rc<Self>, queue: &mut ReplyQueue, part_id: PartId, loss: ReplyLoss) {
        let must_answer = matches!(self.retry_policy.get(), RetryPolicy::Deadline(_));
        if queue.fail_part(part_id, loss, must_answer) {
            self.merge_parts(queue, part_id.command);
        }
    }

    fn merge_parts(self: &Rc<Self>, queue: &mut ReplyQueue, command: u64) {
        let Some(ReplyState::Parts(split)) = queue.set(command, ReplyState::Computing) else { return };
        let (resp, shared) = (self.key.resp, &self.cluster.state);
        let (merge, mut replies) = split.into_replies(|merge, replies| merge.merge_replies(replies, resp, shared));
        if let (MergeStrategy::Scan(position), [(_, reply)]) = (&merge, &mut replies[..])
            && position.ends_first_pass(reply)
        {
            let (position, reply, shared) = (*position, std::mem::take(reply), shared.clone());
            return self.spawn_reply_task(command, async move {
                let (map, is_resharding) = shared.refresh_now().await;
                position.end_first_pass(reply, &map, is_resharding)
            });
        }
        queue.set(command, ReplyState::Complete(merge.merge_replies(replies, resp, shared)));
    }

    /// Answers `command` with the outcome of `reply`.
    fn spawn_reply_task(self: &Rc<Self>, command: u64, reply: impl Future<Output = Vec<u8>> + 'static) {
        let stream = self.clone();
        tokio::task::spawn_local(async move {
            let reply = reply.await;
            stream.update(|state| state.queue.set(command, ReplyState::Complete(reply)));
        });
    }

    /// The nodes with pending replies, each with the link's client ID on that node.
    fn busy_client_ids(&self) -> Vec<(Rc<Links>, String)> {
        let state = self.state.borrow();
        let ids =
            state.pipelines.iter().filter_map(|pipeline| Some((&pipeline.node, pipeline.busy_link()?.upstream_id())));
        ids.filter(|(_, id)| *id > 0).map(|(node, id)| (node.links.clone(), id.to_string())).collect()
    }

    /// Kills the links with pending replies on their nodes, so that nothing runs for a client that has disconnected.
    pub(super) async fn kill_busy_links(&self) {
        for (links, id) in self.busy_client_ids() {
            let _ = links.call_as_service(0, &encoded(&[b"CLIENT", b"KILL", b"ID", id.as_bytes()])).await;
        }
    }

    /// Closes the dedicated links, so that a blocked command cannot pop an element for a client that has disconnected.
    pub(super) fn close(&self) {
        if self.dedicated.is_none() {
            return;
        }
        let state = &mut *self.state.borrow_mut();
        state.pipelines.drain(..).for_each(NodePipeline::close);
        state.routes = RouteCache::default();
        state.queue.clear();
        self.retry_wakeup.notify_one();
    }

    /// Sends `CLIENT UNBLOCK` for the dedicated links. Returns `true` if one was blocked.
    pub(super) async fn unblock(&self, with_error: bool) -> bool {
        let mode: &[u8] = if with_error { b"ERROR" } else { b"TIMEOUT" };
        let mut was_blocked = false;
        for (links, id) in self.busy_client_ids() {
            let reply = links.call_as_service(0, &encoded(&[b"CLIENT", b"UNBLOCK", id.as_bytes(), mode])).await;
            was_blocked |= reply.is_ok_and(|reply| reply == b":1\r\n");
        }
        was_blocked
    }
}

impl DeferredFlush for ClusterStream {
    fn on_flush_due(&self) {
        self.state.borrow_mut().is_deferred = false;
        self.flush_now();
    }
}

impl Drop for ClusterStream {
    fn drop(&mut self) {
        self.close();
    }
}

//! The commands of one connection over all nodes of a cluster. Each goes out at once to the node that serves it, over shared links, and the
//! replies are passed on in the order of the commands.
//!
//! A command that a node redirects (`MOVED`, `ASK`), postpones (`TRYAGAIN`, `CLUSTERDOWN`) or never got is sent again, so its bytes are kept
//! until it has a reply. New commands are then held until all replies in flight are in, so that they cannot overtake it.

mod dispatch;
mod flush;
mod node_pipeline;
mod pushes;
mod queue;
mod retry;
mod silence;
mod spare;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use tokio::sync::Notify;

use self::dispatch::RouteCache;
pub(super) use self::flush::DeferredFlushes;
use self::node_pipeline::NodePipeline;
use self::pushes::{OrderedPushes, RepeatedPushes};
use self::queue::{PartId, ReplyQueue, ReplyState};
use self::retry::Retries;
pub use self::spare::{PooledStream, SpareStreams};
use super::merge::MergeStrategy;
use super::slot::Slot;
use super::{Cluster, Node};
use crate::connect::LinkKey;
use crate::link::{Link, PushListener, ReplyLoss};
use crate::links::{Links, call_command};
use crate::pools::Lane;
use lockgate_config::url::Address;

/// How long a stream waits for an unavailable node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// A command that has not run is retried for `links.hold`.
    Hold,
    /// A command that cannot be sent fails immediately.
    FailFast,
    /// Like `FailFast`, and a command without a reply after this time gets an error.
    Deadline(Duration),
}

/// Routes one connection's commands to the cluster nodes, and returns the replies in order.
pub struct ClusterStream {
    cluster: Rc<Cluster>,
    key: LinkKey,
    lane: Lane,
    retry_policy: Cell<RetryPolicy>,
    /// Set if the stream uses dedicated links.
    dedicated: Option<DedicatedSettings>,
    state: RefCell<StreamState>,
    /// Wakes the task that retries.
    retry_wakeup: Notify,
}

/// The settings of a stream that uses dedicated links.
struct DedicatedSettings {
    /// The commands that start every link to a node, and their number.
    preamble: (Vec<u8>, u32),
    push_listener: Rc<OrderedPushes>,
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
    /// The stream is listed in [`DeferredFlushes`].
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

    /// Creates a stream with dedicated links. Each starts with the commands of `preamble`; `push_listener` gets their pushes.
    pub(super) fn with_dedicated_links(
        cluster: Rc<Cluster>,
        key: LinkKey,
        retry_policy: RetryPolicy,
        preamble: (Vec<u8>, u32),
        push_listener: Rc<dyn PushListener>,
    ) -> Rc<ClusterStream> {
        Rc::new_cyclic(|stream| {
            let push_listener = Rc::new(OrderedPushes { stream: stream.clone(), listener: push_listener });
            Self::new(cluster, key, Lane::Data, retry_policy, Some(DedicatedSettings { preamble, push_listener }))
        })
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

    /// Unwritten bytes on the fullest link in use.
    pub fn backlog(&self) -> usize {
        self.state
            .borrow()
            .pipelines
            .iter()
            .filter_map(NodePipeline::busy_link)
            .map(|link| link.backlog())
            .max()
            .unwrap_or(0)
    }

    /// Wakes `waker` once the fullest link has room.
    pub fn wake_when_room(&self, waker: &Waker) {
        match self.state.borrow().pipelines.iter().filter_map(NodePipeline::busy_link).max_by_key(|link| link.backlog())
        {
            Some(link) => link.wake_when_room(waker),
            None => waker.wake_by_ref(),
        }
    }

    /// The node and the link that the next command on `key` will use.
    pub fn route_key(self: &Rc<Self>, key: &[u8]) -> Option<(Rc<Node>, Rc<Link>)> {
        let state = &mut *self.state.borrow_mut();
        self.update_routes(state);
        let at = self.pipeline_for_slot(state, Slot::for_key(key))?;
        let pipeline = &mut state.pipelines[at];
        Some((pipeline.node.clone(), pipeline.open(self.dedicated.as_ref()).ok()?.clone()))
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
            state.pushes.deliver_due(state.queue.first(), &*dedicated.push_listener.listener);
        }
        if state.queue.len() == 0 {
            state.keep_alive = None;
        } else if self.dedicated.is_none() && state.keep_alive.is_none() {
            state.keep_alive = Some(self.clone());
        }
        self.schedule_retries(state);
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
        let (resp, shared) = (self.key.resp, self.cluster.state());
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
            let _ =
                call_command(&links.caller(&links.service_pool(0)), &[b"CLIENT", b"KILL", b"ID", id.as_bytes()]).await;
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
            let reply =
                call_command(&links.caller(&links.service_pool(0)), &[b"CLIENT", b"UNBLOCK", id.as_bytes(), mode])
                    .await;
            was_blocked |= reply.is_ok_and(|reply| reply == b":1\r\n");
        }
        was_blocked
    }
}

impl Drop for ClusterStream {
    fn drop(&mut self) {
        self.close();
    }
}

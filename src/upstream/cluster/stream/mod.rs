//! The commands of one connection over all nodes of a cluster. Each goes out at once to the node that serves it, over shared links, and the
//! replies are passed on in the order of the commands.
//!
//! A command that a node redirects (`MOVED`, `ASK`), postpones (`TRYAGAIN`, `CLUSTERDOWN`) or never got is sent again, so its bytes are kept
//! until it has a reply. New commands are then held until all replies in flight are in, so that they cannot overtake it.

mod dispatch;
mod flush;
mod pushes;
mod queue;
mod retry;
mod silence;
mod spare;
mod strand;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use tokio::sync::Notify;

use self::dispatch::RouteCache;
pub(super) use self::flush::DeferredFlushes;
use self::pushes::{OrderedPushes, RepeatedPushes};
use self::queue::{AnswerState, PartId, ReplyQueue};
use self::retry::Retries;
pub use self::spare::{LentStream, SpareStreams};
use self::strand::Strand;
use super::merge::Merge;
use super::slot::Slot;
use super::{Cluster, Node};
use crate::upstream::dial::LinkKey;
use crate::upstream::link::{Hears, Link, Loss};
use crate::upstream::links::{Links, ask};
use crate::upstream::pools::Lane;
use crate::upstream::url::Address;

/// How long a stream waits for an unavailable node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// A command that has not run is retried for `links.hold`.
    Holds,
    /// A command that cannot be sent fails immediately.
    None,
    /// Like `FailFast`, and a command without a reply after this time gets an error.
    Within(Duration),
}

/// Routes one connection's commands to the cluster nodes, and returns the replies in order.
pub struct Stream {
    cluster: Rc<Cluster>,
    key: LinkKey,
    lane: Lane,
    patience: Cell<Patience>,
    /// Set if the stream uses dedicated links.
    own: Option<Own>,
    state: RefCell<StreamState>,
    /// Wakes the task that retries.
    bell: Notify,
}

/// The settings of a stream that uses dedicated links.
struct Own {
    /// The commands that start every link to a node, and their number.
    preamble: (Vec<u8>, u32),
    hears: Rc<OrderedPushes>,
}

#[derive(Default)]
struct StreamState {
    queue: ReplyQueue,
    strands: Vec<Strand>,
    routes: RouteCache,
    retries: Retries,
    pushes: RepeatedPushes,
    /// A self-reference while replies are pending, so that a redirected command still runs after its client has disconnected.
    keep_alive: Option<Rc<Stream>>,
    /// A task checks for silent nodes.
    is_watched: bool,
    /// The stream is listed in [`DeferredFlushes`].
    is_deferred: bool,
}

impl Stream {
    pub(super) fn over_shared(cluster: Rc<Cluster>, key: LinkKey, lane: Lane, patience: Patience) -> Rc<Stream> {
        Rc::new(Self::new(cluster, key, lane, patience, None))
    }

    /// Creates a stream with dedicated links. Each starts with the commands of `preamble`; `push_listener` gets their pushes.
    pub(super) fn over_own(
        cluster: Rc<Cluster>,
        key: LinkKey,
        patience: Patience,
        preamble: (Vec<u8>, u32),
        hears: Rc<dyn Hears>,
    ) -> Rc<Stream> {
        Rc::new_cyclic(|stream| {
            let hears = Rc::new(OrderedPushes { stream: stream.clone(), to: hears });
            Self::new(cluster, key, Lane::Data, patience, Some(Own { preamble, hears }))
        })
    }

    fn new(cluster: Rc<Cluster>, key: LinkKey, lane: Lane, patience: Patience, own: Option<Own>) -> Stream {
        let patience = Cell::new(patience);
        Stream { cluster, key, lane, patience, own, state: RefCell::default(), bell: Notify::new() }
    }

    /// The number of commands without a reply.
    pub fn owed(&self) -> usize {
        self.state.borrow().queue.len()
    }

    /// Unwritten bytes on the fullest link in use.
    pub fn backlog(&self) -> usize {
        self.state.borrow().strands.iter().filter_map(Strand::owing_link).map(|link| link.backlog()).max().unwrap_or(0)
    }

    /// Wakes `waker` once the fullest link has room.
    pub fn wake_when_room(&self, waker: &Waker) {
        match self.state.borrow().strands.iter().filter_map(Strand::owing_link).max_by_key(|link| link.backlog()) {
            Some(link) => link.wake_when_room(waker),
            None => waker.wake_by_ref(),
        }
    }

    /// The node and the link that the next command on `key` will use.
    pub fn towards(self: &Rc<Self>, key: &[u8]) -> Option<(Rc<Node>, Rc<Link>)> {
        let state = &mut *self.state.borrow_mut();
        self.update_routes(state);
        let at = self.strand_of(state, Slot::of(key))?;
        let strand = &mut state.strands[at];
        Some((strand.node.clone(), strand.open(self.own.as_ref()).ok()?.clone()))
    }

    /// Runs `change`, writes the commands that it staged, and passes on the replies that are due. Not for use within `Sink::deliver`.
    fn update<T>(self: &Rc<Self>, change: impl FnOnce(&mut StreamState) -> T) -> T {
        let mut state = self.state.borrow_mut();
        let outcome = change(&mut state);
        state.strands.iter_mut().for_each(Strand::commit);
        self.settle(&mut state);
        drop(state);
        self.flush();
        outcome
    }

    /// Delivers due replies and pushes, and schedules retries. Must follow every change of the state.
    fn settle(self: &Rc<Self>, state: &mut StreamState) {
        state.queue.deliver_due();
        if let Some(own) = &self.own {
            state.pushes.deliver_due(state.queue.first(), &*own.hears.to);
        }
        if state.queue.len() == 0 {
            state.keep_alive = None;
        } else if self.own.is_none() && state.keep_alive.is_none() {
            state.keep_alive = Some(self.clone());
        }
        self.schedule_retries(state);
    }

    /// Handles a reply, or a chunk of one.
    #[inline]
    fn answered(self: &Rc<Self>, queue: &mut ReplyQueue, job: PartId, piece: &[u8], is_whole: bool, by: &Address) {
        if !(is_whole && queue.store_short(job.command, piece)) && queue.receive(job, piece, is_whole, by) {
            self.merge_parts(queue, job.command);
        }
    }

    /// Handles a request that will get no reply.
    fn lose(self: &Rc<Self>, queue: &mut ReplyQueue, job: PartId, loss: Loss) {
        let must_answer = matches!(self.patience.get(), Patience::Within(_));
        if queue.lose(job, loss, must_answer) {
            self.merge_parts(queue, job.command);
        }
    }

    fn merge_parts(self: &Rc<Self>, queue: &mut ReplyQueue, command: u64) {
        let Some(AnswerState::Parts(split)) = queue.set(command, AnswerState::Computed) else { return };
        let (resp, shared) = (self.key.resp, self.cluster.state());
        let (merge, mut replies) = split.into_replies(|merge, replies| merge.merged(replies, resp, shared));
        if let (Merge::Scan(position), [(_, reply)]) = (&merge, &mut replies[..])
            && position.ends_first_pass(reply)
        {
            let (position, reply, shared) = (*position, std::mem::take(reply), shared.clone());
            return self.compute(command, async move {
                let (map, is_resharding) = shared.refreshed().await;
                position.end_first_pass(reply, &map, is_resharding)
            });
        }
        queue.set(command, AnswerState::Whole(merge.merged(replies, resp, shared)));
    }

    /// Answers `command` with the outcome of `reply`.
    fn compute(self: &Rc<Self>, command: u64, reply: impl Future<Output = Vec<u8>> + 'static) {
        let stream = self.clone();
        tokio::task::spawn_local(async move {
            let reply = reply.await;
            stream.update(|state| state.queue.set(command, AnswerState::Whole(reply)));
        });
    }

    /// The nodes with pending replies, each with the link's client ID on that node.
    fn owing_ids(&self) -> Vec<(Rc<Links>, String)> {
        let state = self.state.borrow();
        let ids = state.strands.iter().filter_map(|strand| Some((&strand.node, strand.owing_link()?.upstream_id())));
        ids.filter(|(_, id)| *id > 0).map(|(node, id)| (node.links.clone(), id.to_string())).collect()
    }

    /// Kills the links with pending replies on their nodes, so that nothing runs for a client that has disconnected.
    pub(super) async fn ends_upstream(&self) {
        for (links, id) in self.owing_ids() {
            let _ = ask(&links.caller(&links.service_pool(0)), &[b"CLIENT", b"KILL", b"ID", id.as_bytes()]).await;
        }
    }

    /// Closes the dedicated links, so that a blocked command cannot pop an element for a client that has disconnected.
    pub(super) fn ends(&self) {
        if self.own.is_none() {
            return;
        }
        let state = &mut *self.state.borrow_mut();
        state.strands.drain(..).for_each(Strand::close);
        state.routes = RouteCache::default();
        state.queue.clear();
        self.bell.notify_one();
    }

    /// Sends `CLIENT UNBLOCK` for the dedicated links. Returns `true` if one was blocked.
    pub(super) async fn unblocks(&self, with_error: bool) -> bool {
        let mode: &[u8] = if with_error { b"ERROR" } else { b"TIMEOUT" };
        let mut was_blocked = false;
        for (links, id) in self.owing_ids() {
            let reply = ask(&links.caller(&links.service_pool(0)), &[b"CLIENT", b"UNBLOCK", id.as_bytes(), mode]).await;
            was_blocked |= reply.is_ok_and(|reply| reply == b":1\r\n");
        }
        was_blocked
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.ends();
    }
}

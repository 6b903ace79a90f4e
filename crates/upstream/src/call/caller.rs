//! The handle that sends single commands over shared links.

use std::cell::RefCell;
use std::future::ready;
use std::rc::Rc;

use super::identify::query_master_identity;
use super::{AbandonCheck, Admission, BindToRunError, ServerRun};
use crate::cluster::NO_SLOT_MAP_REASON;
use crate::cluster::move_probe::MoveProbe;
use crate::cluster::slot::Slot;
use crate::cluster::state::ClusterState;
use crate::connect::LinkKey;
use crate::epoch::{AdmissionError, Epoch, SlotState, WriteEpoch};
use crate::link::reply_slot::ExpectedReplies::{InOrder, Independent};
use crate::link::reply_slot::{CallError, CallResult};
use crate::link::scripts::PipelinePosition;
use crate::link::{Link, MovePolicy};
use crate::links::liveness::call_several_on_link;
use crate::links::pools::{Lane, LinkPool};
use crate::links::replicas::ReplicaWaitOutcome;
use crate::links::{ClusterNodes, LinkOrUnavailable, ServerLinks, UpstreamUnavailable};
use crate::router::Router;
use futures_util::future::{Either, LocalBoxFuture};
use lockgate_core::domain::{Db, LockKey, ReplicaRequirement};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Sends commands to the upstream as one user and in one database. Cheap to clone, and bound to its worker thread.
///
/// [`call`](Self::call) sends its command immediately, not when its future is first polled, so commands run in the order of the calls.
/// Dropping the future does not cancel the command.
#[derive(Clone)]
pub struct LinkCaller {
    target: CallTarget,
    /// The link on which the first command is sent, so that it stays in order with the client's other pipelined commands.
    pipelined_link: Option<PipelinedLink>,
    /// If set, every command uses this link; see [`Self::pin_to_link`].
    pinned_link: Option<Rc<Link>>,
    /// Takes the place of `pinned_link` in a cluster: how many epochs the node had left when the caller was pinned.
    pinned_epochs_left: Option<u64>,
    quorum_callers: Option<Rc<[LinkCaller]>>,
    /// The target is the quorum master that holds the data. The other masters can grant a lock before this one replies, so the client's
    /// next command may be pipelined behind any script sent here.
    is_data_master: bool,
    abandon_check: Option<AbandonCheck>,
    wait_deadline: Option<Instant>,
}

/// Resolves to a caller that uses only one open connection, and to the run of the server that this connection reaches.
pub type BindToRunFuture = LocalBoxFuture<'static, Result<(LinkCaller, ServerRun), BindToRunError>>;

/// A connection to one server that is not among a node's links, such as that of the command line or of a test. Its caller only sends
/// commands: it identifies no master, waits for no recovery and cannot wait for replicas.
pub trait CustomLink: 'static {
    /// See [`LinkCaller::call`].
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult>;

    /// See [`LinkCaller::bind_to_server_run`]. `None` if the link cannot tell the runs of its server apart.
    fn bind_to_server_run(&self) -> Option<BindToRunFuture> {
        None
    }

    /// A caller that sends its commands on a clone of this link.
    fn caller(&self) -> LinkCaller
    where
        Self: Clone,
    {
        LinkCaller::new(CallTarget::Custom(Rc::new(self.clone())))
    }
}

#[derive(Clone)]
enum CallTarget {
    Fixed(Rc<ServerLinks>, Rc<LinkPool>),
    /// Whichever server is the master when a command is sent.
    CurrentMaster(Rc<MasterTracker>),
    Custom(Rc<dyn CustomLink>),
}

struct MasterTracker {
    router: Rc<Router>,
    key: LinkKey,
    lane: Lane,
    /// The links and pool that the previous command used.
    last_resolved: RefCell<(Rc<ServerLinks>, Rc<LinkPool>)>,
}

impl CallTarget {
    /// `None` for a custom link.
    fn resolve(&self) -> Option<(Rc<ServerLinks>, Rc<LinkPool>)> {
        match self {
            CallTarget::Fixed(links, pool) => Some((links.clone(), pool.clone())),
            CallTarget::CurrentMaster(tracker) => {
                let master = tracker.router.master();
                let mut last = tracker.last_resolved.borrow_mut();
                if !Rc::ptr_eq(&last.0, &master) {
                    let pool = master.pool(tracker.key.clone()).for_lane(tracker.lane);
                    *last = (master, pool);
                }
                Some(last.clone())
            }
            CallTarget::Custom(_) => None,
        }
    }

    fn links(&self) -> Option<Rc<ServerLinks>> {
        self.resolve().map(|(links, _)| links)
    }

    fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        Some(self.links()?.cluster()?.state().clone())
    }

    /// The link of a target that does not [resolve](Self::resolve).
    fn custom_link(&self) -> &dyn CustomLink {
        let CallTarget::Custom(link) = self else { unreachable!("every other target resolves") };
        &**link
    }
}

#[derive(Clone)]
struct PipelinedLink {
    link: Rc<Link>,
    position: Rc<PipelinePosition>,
}

impl ServerLinks {
    pub fn caller(self: &Rc<Self>, pool: &Rc<LinkPool>) -> LinkCaller {
        LinkCaller::new(CallTarget::Fixed(self.clone(), pool.clone()))
    }
}

impl Router {
    /// Creates a caller that looks up the current master for every command, and uses that master's link pool for `key` and `lane`.
    pub fn caller(self: &Rc<Self>, key: LinkKey, lane: Lane) -> LinkCaller {
        let master = self.master();
        let pool_on = |links: &ServerLinks| links.pool(key.clone()).for_lane(lane);
        let others: Vec<_> = self.other_masters.iter().map(|links| links.caller(&pool_on(links))).collect();
        let pool = pool_on(&master);
        let tracker = MasterTracker { router: self.clone(), key, lane, last_resolved: RefCell::new((master, pool)) };
        let mut first = LinkCaller::new(CallTarget::CurrentMaster(Rc::new(tracker)));
        if self.is_quorum() {
            let as_member = LinkCaller { is_data_master: true, ..first.clone() };
            first.quorum_callers = Some(std::iter::once(as_member).chain(others).collect());
        }
        first
    }

    pub fn service_caller(self: &Rc<Self>, db: Db) -> LinkCaller {
        self.caller(LinkKey::for_service_user(db), Lane::Locks)
    }

    /// Like [`Self::service_caller`], on links that carry no writes, so that a pause of writes does not block them.
    pub fn service_reader(self: &Rc<Self>, db: Db) -> LinkCaller {
        self.caller(LinkKey::for_service_user(db), Lane::Data)
    }
}

impl LinkCaller {
    fn new(target: CallTarget) -> LinkCaller {
        LinkCaller {
            target,
            pipelined_link: None,
            pinned_link: None,
            pinned_epochs_left: None,
            quorum_callers: None,
            is_data_master: false,
            abandon_check: None,
            wait_deadline: None,
        }
    }

    /// Returns a caller for the quorum of `masters`. This caller must lead to the first of them.
    pub fn with_quorum_callers(self, masters: Rc<[LinkCaller]>) -> LinkCaller {
        LinkCaller { quorum_callers: Some(masters), ..self }
    }

    /// `None` for a caller that stays with one server.
    pub fn router(&self) -> Option<&Rc<Router>> {
        let CallTarget::CurrentMaster(tracker) = &self.target else { return None };
        Some(&tracker.router)
    }

    /// Whether the upstream knows `#!lua flags=…`.
    pub fn has_script_flags(&self) -> bool {
        self.target.links().is_some_and(|links| links.upstream_info().has_script_flags())
    }

    /// Makes the caller stay with the current master, even after a failover.
    pub fn pin_to_current_master(&mut self) {
        if let Some((links, pool)) = self.target.resolve() {
            self.target = CallTarget::Fixed(links, pool);
        }
    }

    /// The epoch of the master for `key`, if that master is identified on an open link, and the key's slot is not moving. Sends nothing.
    pub fn identified_epoch(&self, key: &[u8]) -> Option<WriteEpoch> {
        let (links, pool) = self.target.resolve()?;
        let pinned = self.pin_to_link();
        match pinned.admission(key) {
            Admission::Epoch(epoch) if epoch.is_moving(key) => None,
            Admission::Epoch(epoch) if pinned.unidentified_master(&links, &pool, key).is_none() => Some(epoch),
            _ => None,
        }
    }

    /// The link for the next command, if it is open and leads to one server instead of a cluster.
    pub fn open_server_link(&self) -> Option<Rc<Link>> {
        let (links, pool) = self.target.resolve()?;
        let link = links.cluster().is_none().then(|| self.link_for_next_command(&links, &pool))?;
        link.ok().filter(|link| link.is_open())
    }

    /// Handles a `link` that leads to another server than the master of `epoch`. Either may be the one that has the address now.
    pub fn replace_stale_links(&self, link: &Link, epoch: &Epoch) {
        link.retire();
        if let Some(links) = self.target.links() {
            links.on_replica_role_seen(Some(epoch.identity.run_id.as_bytes().into()));
        }
    }

    /// A timer for how long a command may wait for an unavailable master (`links.hold`). On a custom link, no command waits.
    pub fn hold_timer(&self) -> tokio::time::Sleep {
        match self.target.links() {
            Some(links) => links.reachability.recovery_wait_timer(),
            None => tokio::time::sleep(Duration::ZERO),
        }
    }

    /// Returns a caller that pipelines its first command on `link`, and the pipeline state of that command.
    pub fn pipelined_on(self, link: &Rc<Link>) -> (LinkCaller, Rc<PipelinePosition>) {
        let position = Rc::<PipelinePosition>::default();
        let pipelined_link = Some(PipelinedLink { link: link.clone(), position: position.clone() });
        (LinkCaller { pipelined_link, ..self }, position)
    }

    /// The link reserved for this caller's first command, if that command is still unsent and the link is open.
    fn next_pipelined_link(&self) -> Option<&PipelinedLink> {
        self.pipelined_link
            .as_ref()
            .filter(|pipelined| !pipelined.position.is_request_sent.get() && pipelined.link.is_open())
    }

    /// The link that the next command will use. The link may still be connecting.
    fn link_for_next_command(&self, links: &Rc<ServerLinks>, pool: &Rc<LinkPool>) -> LinkOrUnavailable {
        match (self.next_pipelined_link(), &self.pinned_link) {
            (Some(pipelined), _) => Ok(pipelined.link.clone()),
            (None, Some(link)) if link.is_usable() => Ok(link.clone()),
            (None, Some(_)) => Err(UpstreamUnavailable("the link was closed".into())),
            (None, None) => links.shared.pick_link(pool),
        }
    }

    /// Like [`Self::link_for_next_command`], for a command that is sent now.
    fn take_link_for_next_command(&self, links: &Rc<ServerLinks>, pool: &Rc<LinkPool>) -> LinkOrUnavailable {
        let link = self.link_for_next_command(links, pool);
        if let Some(pipelined) = self.next_pipelined_link() {
            pipelined.position.is_request_sent.set(true);
        }
        link
    }

    /// The master for `key` and a link to it, if that master's replication ID still has to be queried.
    fn unidentified_master(
        &self,
        links: &Rc<ServerLinks>,
        pool: &Rc<LinkPool>,
        key: &[u8],
    ) -> Option<(Rc<ServerLinks>, LinkOrUnavailable)> {
        let Some(cluster) = links.cluster() else {
            let link = self.link_for_next_command(links, pool);
            return (!link.as_ref().is_ok_and(|link| link.is_master_identified())).then(|| (links.clone(), link));
        };
        // Query again if the link is still connecting, because the node may have restarted.
        if let Some(stream) = self.next_pipelined_link().and_then(|pipelined| pipelined.link.cluster_router()) {
            let (link, _) =
                stream.link_for_key(key).filter(|(link, is_identified)| !(*is_identified && link.is_open()))?;
            return Some((cluster.cached_master_for_key(key)?, Ok(link)));
        }
        let (node, pool) = pool_for_key(&**cluster, pool, key)?;
        let is_identified = node.shared.is_master_identified();
        let link = (!(is_identified && pool.has_open_link())).then(|| node.shared.pick_link(&pool))?;
        (!is_identified || link.as_ref().is_ok_and(|link| !link.is_open())).then_some((node, link))
    }

    /// One caller per master if the upstream is a quorum of independent masters. `self` sends to the first master, which holds the data.
    pub fn quorum_callers(&self) -> Option<&[Self]> {
        self.quorum_callers.as_deref()
    }

    /// The upstream user as which a client has logged in. `None` without a login, and for Lockgate's own calls.
    pub fn logged_in_user(&self) -> Option<&[u8]> {
        let CallTarget::CurrentMaster(tracker) = &self.target else { return None };
        let crate::connect::Identity::Named(credentials) = &tracker.key.identity else { return None };
        Some(credentials.user_or_default())
    }

    /// Whether the caller routes its commands to the nodes of a cluster.
    pub fn is_cluster(&self) -> bool {
        self.target.links().is_some_and(|links| links.cluster().is_some())
    }

    /// Waits for an open connection. Resolves to a caller that uses only that connection, and to the server's run ID and observed uptime.
    pub fn bind_to_server_run(&self) -> BindToRunFuture {
        let Some((links, pool)) = self.target.resolve() else {
            let bound = self.target.custom_link().bind_to_server_run();
            return bound.unwrap_or_else(|| Box::pin(ready(Ok((self.clone(), ServerRun::default())))));
        };
        let is_data_master = self.is_data_master;
        Box::pin(async move {
            // Try twice: a link that was opened while the server was busy has no run ID, and has to be replaced.
            for _ in 0..2 {
                let link =
                    links.shared.pick_link(&pool).map_err(|why| BindToRunError::Unavailable(why.0.to_string()))?;
                link.wait_for_connect().await;
                if let Some(line) = link.handshake_error.get() {
                    return Err(BindToRunError::Refused([line, &b"\r\n"[..]].concat()));
                }
                if !link.is_open() {
                    break;
                }
                link.retire_if_opened_busy();
                if link.is_open() {
                    let id = link.server_run_id.borrow().clone();
                    let observed_uptime =
                        id.as_deref().map(|id| links.server_health().observed_uptime(id)).unwrap_or_default();
                    let bound = LinkCaller { pinned_link: Some(link), is_data_master, ..links.caller(&pool) };
                    return Ok((bound, ServerRun { id, observed_uptime }));
                }
            }
            Err(BindToRunError::Unavailable("no link could be opened".into()))
        })
    }

    /// The pipeline state of the next command; `None` unless client commands may be sent behind it before its reply arrives.
    pub fn pipeline_position(&self) -> Option<Rc<PipelinePosition>> {
        if self.is_data_master {
            let position = Rc::<PipelinePosition>::default();
            position.forbid_retry();
            return Some(position);
        }
        self.next_pipelined_link().map(|pipelined| pipelined.position.clone())
    }

    /// The link of the caller's [pipeline position](Self::pipeline_position), which can stand for a whole cluster.
    pub fn pipelined_link(&self) -> Option<Rc<Link>> {
        self.next_pipelined_link().map(|pipelined| pipelined.link.clone())
    }

    /// The connection that the next command on `key` would use. In a cluster it leads to the key's node.
    pub fn link_for_key(&self, key: &[u8]) -> Option<Rc<Link>> {
        if let Some(pipelined) = self.next_pipelined_link() {
            let Some(stream) = pipelined.link.cluster_router() else { return Some(pipelined.link.clone()) };
            return stream.link_for_key(key).map(|(link, _)| link);
        }
        let (links, pool) = self.target.resolve()?;
        match links.cluster() {
            Some(cluster) => {
                pool_for_key(&**cluster, &pool, key).and_then(|(node, pool)| node.shared.pick_link(&pool).ok())
            }
            None => self.link_for_next_command(&links, &pool).ok(),
        }
    }

    /// Returns a caller that uses only the connection for `key` and follows no cluster redirects, as a transaction requires. Returns `None`
    /// if there is no connection, if a pinned caller's master has changed, or if the new caller's commands could overtake earlier ones.
    pub fn pin_to_link_for_key(&self, key: &[u8]) -> Option<Self> {
        let (links, pool) = self.target.resolve()?;
        let Some(cluster) = links.cluster() else {
            let pinned_link = Some(self.link_for_next_command(&links, &pool).ok()?);
            return Some(LinkCaller { target: CallTarget::Fixed(links, pool), pinned_link, ..self.clone() });
        };
        if self.next_pipelined_link().is_some_and(|pipelined| pipelined.link.pending_replies() > 0) {
            return None;
        }
        let (node, pool) = pool_for_key(&**cluster, &pool, key)?;
        let link = node.shared.pick_link(&pool).ok()?;
        let is_still_admitted = |count| {
            Some(count) == epochs_left(&links) && node.open_epoch().is_some_and(|epoch| link.require_epoch(&epoch))
        };
        if !self.pinned_epochs_left.is_none_or(is_still_admitted) {
            return None;
        }
        Some(LinkCaller { pinned_link: Some(link), ..LinkCaller::new(CallTarget::Fixed(node, pool)) })
    }

    /// Returns a caller bound to the link that the next command would use. Once that link is lost or retired, calls fail with
    /// [`CallError::Unavailable`], because a new link might lead to a different master. Cluster commands still follow redirects, but
    /// reach only a master whose epoch is open.
    pub fn pin_to_link(&self) -> Self {
        let Some((links, pool)) = self.target.resolve() else { return self.clone() };
        if links.cluster().is_some() {
            return LinkCaller { pinned_epochs_left: epochs_left(&links), ..self.clone() };
        }
        let pinned_link = self
            .next_pipelined_link()
            .map(|pipelined| pipelined.link.clone())
            .or_else(|| links.shared.pick_link(&pool).ok());
        LinkCaller { target: CallTarget::Fixed(links, pool), pinned_link, ..self.clone() }
    }

    /// Whether the caller is bound to a link that accepts no more commands.
    pub fn has_lost_link(&self) -> bool {
        self.pinned_link.as_ref().is_some_and(|link| !link.is_usable())
    }

    /// Resolves to the raw `INFO replication` of the master for `key`, or to `None` if that reply was already read on the current link.
    /// Even an open link may need the query, because another command may have opened it to a new master.
    pub fn identify_master(&self, key: &[u8]) -> impl Future<Output = Result<Option<Vec<u8>>, CallError>> + use<> {
        let pending = self.target.resolve().and_then(|(links, pool)| {
            let (master, link) = self.unidentified_master(&links, &pool, key)?;
            Some(query_master_identity(links, master, link, pool.key()))
        });
        async move {
            let Some(pending) = pending else { return Ok(None) };
            let unsent = |(CallError::Unavailable(why) | CallError::Lost(why))| CallError::Unavailable(why);
            pending.await.map(Some).map_err(unsent)
        }
    }

    /// The epoch of the master for `key`. Call [`Self::identify_master`] first.
    pub fn admission(&self, key: &[u8]) -> Admission {
        let Some((links, pool)) = self.target.resolve() else { return Admission::Ungated };
        if links.epoch_gate().is_none() {
            return Admission::Ungated;
        }
        let epoch = match links.cluster() {
            Some(cluster) => {
                let slots = &cluster.state().slots;
                let version = cluster.state().slots.version();
                let epoch = cluster.cached_master_for_key(key).and_then(|node| node.shared.epoch.borrow().clone());
                // A call waits for the epoch first, which has no time limit.
                if slots.state_for_key(key) == SlotState::Closed && epoch.as_ref().is_some_and(|epoch| epoch.is_open())
                {
                    return Admission::SlotClosed;
                }
                epoch.map(|epoch| WriteEpoch::in_cluster(epoch, slots.clone(), version))
            }
            None => {
                let link = self.link_for_next_command(&links, &pool).ok();
                link.and_then(|link| link.epoch.borrow().clone()).map(WriteEpoch::from)
            }
        };
        epoch.map_or(Admission::Unidentified, Admission::Epoch)
    }

    /// Waits until `epoch` is open, or until the master for `key` has to be identified again.
    pub fn wait_for_epoch(&self, key: &[u8], epoch: Arc<Epoch>) -> LocalBoxFuture<'static, Result<(), AdmissionError>> {
        let Some(links) = self.target.links() else { return Box::pin(ready(Ok(()))) };
        let link = self.pinned_link.clone();
        let node = links.cluster().and_then(|cluster| cluster.cached_master_for_key(key));
        Box::pin(async move {
            let (Some(gate), master) = (links.epoch_gate(), node.as_ref().unwrap_or(&links)) else { return Ok(()) };
            tokio::select! {
                biased;
                () = master.connector.demoted() => return Ok(()),
                decision = gate.wait_for_decision(&epoch) => decision?,
            }
            if epoch.is_left() {
                node.inspect(|node| node.shared.set_master_identified(false));
                if let Some(link) = link.filter(|link| link.is_open()) {
                    // The address may lead to another server now, although this link still reaches the old one.
                    link.retire();
                    links.on_replica_role_seen(link.server_run_id.borrow().clone());
                }
            }
            Ok(())
        })
    }

    /// Returns a caller with `check` in place of its own.
    pub fn with_abandon_check(self, check: AbandonCheck) -> Self {
        LinkCaller { abandon_check: Some(check), ..self }
    }

    /// Runs the caller's [`AbandonCheck`], if it has one.
    pub fn check_abandoned(&self, key: &LockKey) -> bool {
        self.abandon_check.as_ref().is_some_and(|check| check(key))
    }

    /// Returns a caller whose grants stop waiting for the start of the node at `deadline`.
    pub fn with_wait_deadline(self, wait_deadline: Option<Instant>) -> Self {
        LinkCaller { wait_deadline, ..self }
    }

    pub fn wait_deadline(&self) -> Option<Instant> {
        self.wait_deadline
    }

    /// Waits until the slot of `key` is open, for up to `links.hold`. It may stay closed until an operator finishes its move.
    pub fn wait_for_slot(&self, key: &[u8]) -> LocalBoxFuture<'static, Result<(), CallError>> {
        let state = self.target.cluster_state();
        let slot = Slot::for_key(key);
        let hold = self.hold_timer();
        Box::pin(async move {
            let Some(state) = state else { return Ok(()) };
            tokio::select! {
                biased;
                () = state.slots.wait_until_open(slot) => Ok(()),
                () = hold => Err(CallError::Unavailable(format!("the locks in slot {} are still being checked after a move of slots", slot.index()))),
            }
        })
    }

    /// Resolves when a new poll has closed all slots that have changed so far. Does nothing if the slot of `key` is known to be moving.
    pub fn refresh_slots(&self, key: &[u8]) -> LocalBoxFuture<'static, ()> {
        let state = self.target.cluster_state();
        let state = state.filter(|state| state.slots.state_for_key(key) != SlotState::Moving);
        Box::pin(async move {
            if let Some(state) = state {
                state.refresh_slot_map().await;
            }
        })
    }

    /// Asks the owner of the moving slot of `key` whether it has given up the move. If so, the slot is closed.
    pub fn has_move_ended(&self, key: &[u8]) -> LocalBoxFuture<'static, bool> {
        let Some((links, pool)) = self.target.resolve() else { return Box::pin(ready(false)) };
        let sent = links.cluster().and_then(|cluster| {
            let owner = cluster.cached_master_for_key(key)?;
            let state = cluster.state().clone();
            let address = owner.endpoint().address.clone();
            let probe = MoveProbe { state, slot: Slot::for_key(key), owner: address };
            Some((owner.call_as_service(pool.key().db, &probe.request()), probe))
        });
        Box::pin(async move {
            let Some((reply, probe)) = sent else { return false };
            let has_ended = reply.await.is_ok_and(|reply| probe.on_reply(&reply));
            // After a redirect, the new owner is asked before a poll has shown it.
            if has_ended && probe.state.slots.state_of(probe.slot) == SlotState::Moving {
                probe.state.refresh_slot_map().await;
            }
            has_ended
        })
    }

    /// Sends `request`, one complete RESP command, and resolves to its complete reply.
    pub fn call(&self, request: Vec<u8>) -> impl Future<Output = CallResult> + use<> {
        self.call_with_policy(request, MovePolicy::Wait)
    }

    /// Like [`Self::call`], for a command that a cluster treats by `policy`.
    pub fn call_with_policy(&self, request: Vec<u8>, policy: MovePolicy) -> impl Future<Output = CallResult> + use<> {
        let Some((links, pool)) = self.target.resolve() else {
            return Either::Right(self.target.custom_link().call(request));
        };
        // A session orders its lock calls' replies itself. One that waited for a hanging master would hold up its owner's next call.
        let replies = if self.next_pipelined_link().is_some() { Independent } else { InOrder(1) };
        let link = self.take_link_for_next_command(&links, &pool);
        let marked = link.as_ref().ok().filter(|_| policy != MovePolicy::Wait).cloned();
        let reply = call_several_on_link(links, link, &request, replies, self.pinned_epochs_left);
        if let Some(cluster) = marked.as_deref().and_then(Link::cluster_router) {
            cluster.set_move_policy(policy);
        }
        Either::Left(reply)
    }

    /// Sends `count` admitted commands at the caller's [pipeline position](Self::pipeline_position), and resolves to all their replies. They are
    /// not retried, so the client's next commands can follow at once. Returns `None`, and sends nothing, if there is no such position.
    pub fn call_in_pipeline(&self, requests: &[u8], count: u32) -> Option<impl Future<Output = CallResult> + use<>> {
        self.next_pipelined_link()?.position.mark_no_retry_needed();
        let (links, pool) = self.target.resolve()?;
        let link = self.take_link_for_next_command(&links, &pool);
        let epochs_left = epochs_left(&links);
        Some(call_several_on_link(links, link, requests, InOrder(count), epochs_left))
    }

    /// Waits until replicas acknowledge all earlier writes, then reads `key` on the same connection, so no restart can come in between.
    /// Concurrent calls share one `WAIT`. Resolves to `None` on a custom link.
    pub fn wait_for_replicas(
        &self,
        key: &[u8],
        replicas: ReplicaRequirement,
    ) -> LocalBoxFuture<'static, Result<Option<ReplicaWaitOutcome>, CallError>> {
        let Some((links, pool)) = self.target.resolve() else { return Box::pin(ready(Ok(None))) };
        let master = match links.cluster() {
            Some(cluster) => pool_for_key(&**cluster, &pool, key).map(|(node, _)| node),
            None => Some(links),
        };
        let pending = master.map(|master| master.replica_waits.wait(pool.key().db, key, replicas));
        Box::pin(async move {
            pending.ok_or_else(|| CallError::Unavailable(NO_SLOT_MAP_REASON.to_owned()))?.await.map(Some)
        })
    }
}

/// The cluster node that serves `key`, and that node's pool with the same link key and lane as `pool`.
fn pool_for_key(cluster: &dyn ClusterNodes, pool: &LinkPool, key: &[u8]) -> Option<(Rc<ServerLinks>, Rc<LinkPool>)> {
    cluster.apply_latest_slot_map();
    let node = cluster.cached_master_for_key(key)?;
    let pool = node.shared.equivalent_pool(pool);
    Some((node, pool))
}

fn epochs_left(links: &ServerLinks) -> Option<u64> {
    links.epoch_gate().map(|gate| gate.left_count())
}

//! The `Caller` implementation that sends single commands over shared links.

use std::cell::RefCell;
use std::rc::Rc;

use super::{BindError, Caller, ServerRun};
use crate::cluster::NO_SLOT_MAP_REASON;
use crate::connect::{Identity, LinkKey};
use crate::link::Link;
use crate::link::reply_slot::{CallError, CallResult};
use crate::link::scripts::PipelinePosition;
use crate::links::liveness::call_on;
use crate::links::pools::{Lane, Pool};
use crate::links::replicas::ReplicationStatus;
use crate::links::{ClusterNodes, Links, PickedLink, Unavailable};
use crate::router::Router;
use crate::wire::is_busy;
use lockgate_core::domain::{Db, ReplicaRequirement};

/// Sends single commands over the shared links of one pool.
#[derive(Clone)]
pub struct LinkCaller {
    target: Target,
    /// The link on which the first command is sent, so that it stays in order with the client's other pipelined commands.
    pipelined: Option<PipelinedLink>,
    /// If set, every command uses this link; see [`Caller::pin_to_link`].
    pinned_link: Option<Rc<Link>>,
    masters: Option<Rc<[LinkCaller]>>,
    /// The target is the quorum master that holds the data. The other masters can grant a lock before this one replies, so the client's
    /// next command may be pipelined behind any script sent here.
    is_first_master: bool,
}

#[derive(Clone)]
enum Target {
    Fixed(Rc<Links>, Rc<Pool>),
    /// Whichever server is the master when a command is sent.
    CurrentMaster(Rc<MasterTracker>),
}

struct MasterTracker {
    router: Rc<Router>,
    key: LinkKey,
    lane: Lane,
    /// The links and pool that the previous command used.
    last: RefCell<(Rc<Links>, Rc<Pool>)>,
}

impl Target {
    fn resolve(&self) -> (Rc<Links>, Rc<Pool>) {
        match self {
            Target::Fixed(links, pool) => (links.clone(), pool.clone()),
            Target::CurrentMaster(tracker) => {
                let master = tracker.router.master();
                let mut last = tracker.last.borrow_mut();
                if !Rc::ptr_eq(&last.0, &master) {
                    let pool = master.pool(tracker.key.clone()).lane(tracker.lane);
                    *last = (master, pool);
                }
                last.clone()
            }
        }
    }
}

#[derive(Clone)]
struct PipelinedLink {
    link: Rc<Link>,
    position: Rc<PipelinePosition>,
}

impl Links {
    pub fn caller(self: &Rc<Self>, pool: &Rc<Pool>) -> LinkCaller {
        LinkCaller::new(Target::Fixed(self.clone(), pool.clone()))
    }
}

impl Router {
    /// Creates a caller that looks up the current master for every command, and uses that master's link pool for `key` and `lane`.
    pub fn caller(self: &Rc<Self>, key: LinkKey, lane: Lane) -> LinkCaller {
        let master = self.master();
        let pool_on = |links: &Links| links.pool(key.clone()).lane(lane);
        let others: Vec<_> = self.other_masters.iter().map(|links| links.caller(&pool_on(links))).collect();
        let pool = pool_on(&master);
        let tracker = MasterTracker { router: self.clone(), key, lane, last: RefCell::new((master, pool)) };
        let mut first = LinkCaller::new(Target::CurrentMaster(Rc::new(tracker)));
        if self.is_quorum() {
            let as_member = LinkCaller { is_first_master: true, ..first.clone() };
            first.masters = Some(std::iter::once(as_member).chain(others).collect());
        }
        first
    }

    pub fn service_caller(self: &Rc<Self>, db: Db) -> LinkCaller {
        self.caller(LinkKey::service(db), Lane::Locks)
    }
}

impl LinkCaller {
    fn new(target: Target) -> LinkCaller {
        LinkCaller { target, pipelined: None, pinned_link: None, masters: None, is_first_master: false }
    }

    /// Returns a caller that stays with the current master, even after a failover.
    pub fn pin_to_current_master(&self) -> LinkCaller {
        let (links, pool) = self.target.resolve();
        LinkCaller::new(Target::Fixed(links, pool))
    }

    /// Returns a caller that pipelines its first command on `link`, and the pipeline state of that command.
    pub fn pipelined_on(self, link: &Rc<Link>) -> (LinkCaller, Rc<PipelinePosition>) {
        let position = Rc::<PipelinePosition>::default();
        let pipelined = Some(PipelinedLink { link: link.clone(), position: position.clone() });
        (LinkCaller { pipelined, ..self }, position)
    }

    /// The link reserved for this caller's first command, if that command is still unsent and the link is open.
    fn next_pipelined_link(&self) -> Option<&PipelinedLink> {
        self.pipelined.as_ref().filter(|pipelined| !pipelined.position.is_sent.get() && pipelined.link.is_open())
    }

    /// The link that the next command will use. The link may still be connecting.
    fn next_link(&self, links: &Rc<Links>, pool: &Rc<Pool>) -> PickedLink {
        match (self.next_pipelined_link(), &self.pinned_link) {
            (Some(pipelined), _) => Ok(pipelined.link.clone()),
            (None, Some(link)) if link.is_usable() => Ok(link.clone()),
            (None, Some(_)) => Err(Unavailable("the link was closed".into())),
            (None, None) => links.shared.pick(pool),
        }
    }

    /// The master for `key` and a link to it, if that master's replication ID still has to be queried.
    fn unidentified_master(&self, links: &Rc<Links>, pool: &Rc<Pool>, key: &[u8]) -> Option<(Rc<Links>, PickedLink)> {
        let Some(cluster) = links.cluster() else {
            let link = self.next_link(links, pool);
            return (!link.as_ref().is_ok_and(|link| link.is_master_identified())).then(|| (links.clone(), link));
        };
        // Query again if the link is still connecting, because the node may have restarted.
        if let Some(stream) = self.next_pipelined_link().and_then(|pipelined| pipelined.link.stream()) {
            let (link, _) =
                stream.route_key(key).filter(|(link, is_identified)| !(*is_identified && link.is_open()))?;
            return Some((cluster.known_master_for(key)?, Ok(link)));
        }
        let (node, pool) = node_for(&**cluster, pool, key)?;
        let is_identified = node.shared.is_master_identified();
        let link = (!(is_identified && pool.is_open())).then(|| node.shared.pick(&pool))?;
        (!is_identified || link.as_ref().is_ok_and(|link| !link.is_open())).then_some((node, link))
    }
}

/// The cluster node that serves `key`, and that node's pool with the same link key and lane as `pool`.
fn node_for(cluster: &dyn ClusterNodes, pool: &Pool, key: &[u8]) -> Option<(Rc<Links>, Rc<Pool>)> {
    cluster.apply_latest_map();
    let node = cluster.known_master_for(key)?;
    let pool = node.shared.pool_like(pool);
    Some((node, pool))
}

impl Caller for LinkCaller {
    fn masters(&self) -> Option<&[Self]> {
        self.masters.as_deref()
    }

    fn bind_to_run(&self) -> impl Future<Output = Result<(Self, ServerRun), BindError>> + 'static {
        let (links, pool) = self.target.resolve();
        let is_first_master = self.is_first_master;
        async move {
            // Try twice: a link that was opened while the server was busy has no run ID, and has to be replaced.
            for _ in 0..2 {
                let link = links.shared.pick(&pool).map_err(|why| BindError::Unavailable(why.0.to_string()))?;
                link.wait_for_connect().await;
                if let Some(line) = link.refusal.get() {
                    return Err(BindError::Refused([line, &b"\r\n"[..]].concat()));
                }
                if !link.is_open() {
                    break;
                }
                link.retire_if_provisional();
                if link.is_open() {
                    let id = link.run_id.borrow().clone();
                    let observed_for = id.as_deref().map(|id| links.server().observed_for(id)).unwrap_or_default();
                    let bound = LinkCaller { pinned_link: Some(link), is_first_master, ..links.caller(&pool) };
                    return Ok((bound, ServerRun { id, observed_for }));
                }
            }
            Err(BindError::Unavailable("no link could be opened".into()))
        }
    }

    fn position(&self) -> Option<Rc<PipelinePosition>> {
        if self.is_first_master {
            let position = Rc::<PipelinePosition>::default();
            position.mark_followed();
            return Some(position);
        }
        self.next_pipelined_link().map(|pipelined| pipelined.position.clone())
    }

    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>> {
        if let Some(pipelined) = self.next_pipelined_link() {
            let Some(stream) = pipelined.link.stream() else { return Some(pipelined.link.clone()) };
            return stream.route_key(key).map(|(link, _)| link);
        }
        let (links, pool) = self.target.resolve();
        match links.cluster() {
            Some(cluster) => node_for(&**cluster, &pool, key).and_then(|(node, pool)| node.shared.pick(&pool).ok()),
            None => self.next_link(&links, &pool).ok(),
        }
    }

    fn pin_to_link_for(&self, key: &[u8]) -> Option<Self> {
        let (links, pool) = self.target.resolve();
        let Some(cluster) = links.cluster() else {
            let pinned_link = Some(self.next_link(&links, &pool).ok()?);
            return Some(LinkCaller { target: Target::Fixed(links, pool), pinned_link, ..self.clone() });
        };
        if self.next_pipelined_link().is_some_and(|pipelined| pipelined.link.pending_replies() > 0) {
            return None;
        }
        let (node, pool) = node_for(&**cluster, &pool, key)?;
        let pinned_link = Some(node.shared.pick(&pool).ok()?);
        Some(LinkCaller { pinned_link, ..LinkCaller::new(Target::Fixed(node, pool)) })
    }

    fn pin_to_link(&self) -> Self {
        let (links, pool) = self.target.resolve();
        if links.cluster().is_some() {
            return self.clone();
        }
        let pinned_link = self
            .next_pipelined_link()
            .map(|pipelined| pipelined.link.clone())
            .or_else(|| links.shared.pick(&pool).ok());
        LinkCaller { target: Target::Fixed(links, pool), pinned_link, ..self.clone() }
    }

    fn has_lost_link(&self) -> bool {
        self.pinned_link.as_ref().is_some_and(|link| !link.is_usable())
    }

    fn identify_master(&self, key: &[u8]) -> impl Future<Output = Result<Option<Vec<u8>>, CallError>> + 'static {
        let (links, pool) = self.target.resolve();
        let unidentified = self.unidentified_master(&links, &pool, key);
        let pending = unidentified.map(|(master, link)| Box::pin(identify(links, master, link, pool.key())));
        async move {
            let Some(pending) = pending else { return Ok(None) };
            let unsent = |(CallError::Unavailable(why) | CallError::Lost(why))| CallError::Unavailable(why);
            pending.await.map(Some).map_err(unsent)
        }
    }

    fn call(&self, request: Vec<u8>) -> impl Future<Output = CallResult> + 'static {
        let (links, pool) = self.target.resolve();
        let link = self.next_link(&links, &pool);
        if let Some(pipelined) = self.next_pipelined_link() {
            pipelined.position.is_sent.set(true);
        }
        call_on(links, link, &request)
    }

    fn wait_for_replicas(
        &self,
        key: &[u8],
        replicas: ReplicaRequirement,
    ) -> impl Future<Output = Result<Option<ReplicationStatus>, CallError>> + 'static {
        let (links, pool) = self.target.resolve();
        let master = match links.cluster() {
            Some(cluster) => node_for(&**cluster, &pool, key).map(|(node, _)| node),
            None => Some(links),
        };
        let pending = master.map(|master| master.replica_waits.wait(pool.key().db, key, replicas));
        async move { pending.ok_or_else(|| CallError::Unavailable(NO_SLOT_MAP_REASON.to_owned()))?.await.map(Some) }
    }
}

/// The command that reads the master's replication ID.
const INFO_REPLICATION: &[u8] = b"*2\r\n$4\r\nINFO\r\n$11\r\nreplication\r\n";

/// Sends `INFO replication` on `link`, and records that `master` is identified: on the link, or on the node if the upstream is a cluster.
/// If the user of `key` gets `NOPERM`, the command is repeated as Lockgate's own user.
fn identify(
    links: Rc<Links>,
    master: Rc<Links>,
    link: PickedLink,
    key: &LinkKey,
) -> impl Future<Output = CallResult> + use<> {
    let (is_service, db) = (key.identity == Identity::Service, key.db);
    let pending = call_on(master.clone(), link.clone(), INFO_REPLICATION);
    async move {
        let mut info = pending.await?;
        if !is_service && info.starts_with(b"-NOPERM") {
            info = master.call_as_service(db, INFO_REPLICATION).await.unwrap_or(info);
        }
        match links.cluster() {
            // The server is busy with a script. Record nothing, so that the next call asks again.
            _ if is_busy(&info) => {}
            None => link.iter().for_each(|link| link.is_master_identified.set(true)),
            Some(cluster) => {
                master.shared.mark_master_identified();
                info = cluster.record_replication_info(&master.endpoint().address, &info);
            }
        }
        Ok(info)
    }
}

//! The `Caller` implementation that sends single commands over shared links.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::call::{BindError, CallError, Caller, ReplicationStatus, ServerRun};
use super::cluster::{Cluster, NO_SLOT_MAP_REASON, Node};
use super::connect::{Identity, LinkKey, is_busy};
use super::link::{Link, ReplyLoss, Sink};
use super::links::{Links, Unavailable};
use super::pools::{Lane, Pool};
use super::router::Router;
use super::scripts::PipelinePosition;
use lockgate_core::domain::ReplicaRequirement;

/// Size limit of a buffered reply. The largest reply that Lockgate requests is that of `COMMAND DOCS`.
const REPLY_MAX_BYTES: usize = 64 << 20;

/// Sends single commands over the shared links of one pool.
#[derive(Clone)]
pub struct LinkCaller {
    target: Target,
    /// The link for the first command, which keeps its position among the other commands pipelined there.
    pipelined: Option<PipelinedLink>,
    /// If set, every command uses this link; see [`Caller::pin_to_link`].
    pinned_link: Option<Rc<Link>>,
    /// One caller for each master of a quorum.
    masters: Option<Rc<[LinkCaller]>>,
    /// The target is the first master of a quorum. A majority can answer a lock call without that master, and the client's next command
    /// runs there, so every script counts as followed.
    is_first_master: bool,
}

/// The server that a caller sends to.
#[derive(Clone)]
enum Target {
    Fixed(Rc<Links>, Rc<Pool>),
    /// The master, resolved again for each command.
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
            Target::CurrentMaster(following) => {
                let master = following.router.master();
                let mut last = following.last.borrow_mut();
                if !Rc::ptr_eq(&last.0, &master) {
                    let pool = master.pool(following.key.clone()).lane(following.lane);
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

impl LinkCaller {
    pub(super) fn new(links: Rc<Links>, pool: Rc<Pool>) -> LinkCaller {
        LinkCaller {
            target: Target::Fixed(links, pool),
            pipelined: None,
            pinned_link: None,
            masters: None,
            is_first_master: false,
        }
    }

    pub(super) fn for_current_master(router: Rc<Router>, key: LinkKey, lane: Lane) -> LinkCaller {
        let master = router.master();
        let pool = master.pool(key.clone()).lane(lane);
        let last = RefCell::new((master, pool));
        let others = router
            .other_masters()
            .iter()
            .map(|links| LinkCaller::new(links.clone(), links.pool(key.clone()).lane(lane)));
        let others: Vec<LinkCaller> = others.collect();
        let following = MasterTracker { router, key, lane, last };
        let target = Target::CurrentMaster(Rc::new(following));
        let first = LinkCaller { target, pipelined: None, pinned_link: None, masters: None, is_first_master: false };
        let masters = (!others.is_empty())
            .then(|| std::iter::once(LinkCaller { is_first_master: true, ..first.clone() }).chain(others).collect());
        LinkCaller { masters, ..first }
    }

    /// Returns a caller that stays with the current master, even after a failover.
    pub fn pin_to_current_master(&self) -> LinkCaller {
        let (links, pool) = self.target.resolve();
        LinkCaller::new(links, pool)
    }

    /// Returns a caller whose first command is pipelined on `link`, and that command's position.
    pub fn pipelined_on(self, link: &Rc<Link>) -> (LinkCaller, Rc<PipelinePosition>) {
        let position = Rc::<PipelinePosition>::default();
        let pipelined = Some(PipelinedLink { link: link.clone(), position: position.clone() });
        (LinkCaller { pipelined, ..self }, position)
    }

    /// The pipelined link, if the first command is still unsent and the link is open.
    fn next_pipelined_link(&self) -> Option<&PipelinedLink> {
        self.pipelined.as_ref().filter(|place| !place.position.is_sent() && place.link.is_open())
    }

    /// The link for the next command; it may still be connecting.
    fn next_link(&self, links: &Rc<Links>, pool: &Rc<Pool>) -> Result<Rc<Link>, Unavailable> {
        match (self.next_pipelined_link(), &self.pinned_link) {
            (Some(place), _) => Ok(place.link.clone()),
            (None, Some(link)) if link.is_usable() => Ok(link.clone()),
            (None, Some(_)) => Err(Unavailable("the link was closed".into())),
            (None, None) => links.pick(pool),
        }
    }
}

/// Sends one command on `link` before returning. The future resolves to the complete reply.
pub(super) fn call_on_link(
    links: Rc<Links>,
    link: Result<Rc<Link>, Unavailable>,
    request: &[u8],
) -> impl Future<Output = Result<Vec<u8>, CallError>> + use<> {
    let slot = Rc::new(ReplySlot::default());
    let mut sent = None;
    match link {
        Ok(link) => {
            link.send_fail_fast(request, &(slot.clone() as Rc<dyn Sink>));
            let read_count = link.read_count();
            sent = Some((link, read_count));
        }
        Err(unavailable) => slot.complete(Err(CallError::Unavailable(unavailable.0.to_string()))),
    }
    async move {
        // Most replies arrive quickly, so start no timer until the link reports a delay.
        let fast_path = std::future::poll_fn(|cx| match slot.poll(cx) {
            Poll::Pending if !slot.is_kept_waiting.get() => Poll::Pending,
            reply => Poll::Ready(reply),
        });
        if let Poll::Ready(outcome) = fast_path.await {
            return outcome;
        }
        let mut reply = pin!(std::future::poll_fn(|cx| slot.poll(cx)));
        let Some((link, read_count)) = sent else { return reply.await };
        tokio::select! {
            biased;
            outcome = &mut reply => outcome,
            why = links.wait_until_dead(&link, read_count) => Err(CallError::Lost(why)),
        }
    }
}

/// The reply contains the master's replication ID.
const INFO_REPLICATION: &[u8] = b"*2\r\n$4\r\nINFO\r\n$11\r\nreplication\r\n";

/// Sends `INFO replication` on `link`, which has the identity of `key`. Falls back to Lockgate's own account on `NOPERM`.
fn request_replication_info(
    links: Rc<Links>,
    link: Result<Rc<Link>, Unavailable>,
    key: &LinkKey,
) -> impl Future<Output = Result<Vec<u8>, CallError>> + use<> {
    let (is_service, db) = (key.identity == Identity::Service, key.db);
    let pending = call_on_link(links.clone(), link, INFO_REPLICATION);
    async move {
        let info = pending.await?;
        if is_service || !info.starts_with(b"-NOPERM") {
            return Ok(info);
        }
        let link = links.pick(&links.service_pool(db));
        Ok(call_on_link(links, link, INFO_REPLICATION).await.unwrap_or(info))
    }
}

impl Caller for LinkCaller {
    fn masters(&self) -> Option<&[Self]> {
        self.masters.as_deref()
    }

    fn bind_to_run(&self) -> impl Future<Output = Result<(Self, ServerRun), BindError>> + 'static {
        let (links, pool) = self.target.resolve();
        let is_first_master = self.is_first_master;
        async move {
            // A link that was opened while the server was busy has no run ID, and is replaced once.
            for _ in 0..2 {
                let link =
                    links.pick(&pool).map_err(|unavailable| BindError::Unavailable(unavailable.0.to_string()))?;
                link.wait_for_connect().await;
                if let Some(line) = link.refusal() {
                    return Err(BindError::Refused([&line, &b"\r\n"[..]].concat()));
                }
                if !link.is_open() {
                    break;
                }
                link.retire_if_provisional();
                if link.is_open() {
                    let id = link.run_id();
                    let observed_for = id.as_deref().map(|id| links.server().observed_for(id)).unwrap_or_default();
                    let bound = LinkCaller { pinned_link: Some(link), is_first_master, ..LinkCaller::new(links, pool) };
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
        self.next_pipelined_link().map(|place| place.position.clone())
    }

    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>> {
        if let Some(place) = self.next_pipelined_link() {
            return place.link.link_for_key(key);
        }
        let (links, pool) = self.target.resolve();
        match links.cluster() {
            Some(cluster) => cluster.route_key(key, &pool).and_then(|(node, pool)| node.links.pick(&pool).ok()),
            None => self.next_link(&links, &pool).ok(),
        }
    }

    fn pin_to_link_for(&self, key: &[u8]) -> Option<Self> {
        let (links, pool) = self.target.resolve();
        let Some(cluster) = links.cluster() else {
            let pinned_link = Some(self.next_link(&links, &pool).ok()?);
            return Some(LinkCaller { target: Target::Fixed(links, pool), pinned_link, ..self.clone() });
        };
        if self.next_pipelined_link().is_some_and(|place| place.link.pending_replies() > 0) {
            return None;
        }
        let (node, pool) = cluster.route_key(key, &pool)?;
        let pinned_link = Some(node.links.pick(&pool).ok()?);
        Some(LinkCaller { pinned_link, ..LinkCaller::new(node.links.clone(), pool) })
    }

    fn pin_to_link(&self) -> Self {
        let (links, pool) = self.target.resolve();
        if links.cluster().is_some() {
            return self.clone();
        }
        let pinned_link = self.next_pipelined_link().map(|place| place.link.clone()).or_else(|| links.pick(&pool).ok());
        LinkCaller { target: Target::Fixed(links, pool), pinned_link, ..self.clone() }
    }

    fn has_lost_link(&self) -> bool {
        self.pinned_link.as_ref().is_some_and(|link| !link.is_usable())
    }

    fn identify_master(&self, key: &[u8]) -> impl Future<Output = Result<Option<Vec<u8>>, CallError>> + 'static {
        let (links, pool) = self.target.resolve();
        let pending = match links.cluster() {
            Some(cluster) => MasterIdentification::start_for_node(
                cluster,
                self.next_pipelined_link().map(|place| &place.link),
                key,
                &pool,
            ),
            None => MasterIdentification::start_for_server(&links, self.next_link(&links, &pool), &pool),
        };
        async move {
            let Some((info, identification)) = pending else { return Ok(None) };
            match info.await {
                Ok(info) => Ok(Some(identification.finish(info))),
                Err(CallError::Unavailable(why) | CallError::Lost(why)) => Err(CallError::Unavailable(why)),
            }
        }
    }

    fn call(&self, request: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, CallError>> + 'static {
        let (links, pool) = self.target.resolve();
        let link = self.next_link(&links, &pool);
        if let Some(place) = self.next_pipelined_link() {
            place.position.mark_sent();
        }
        call_on_link(links, link, &request)
    }

    fn wait_for_replicas(
        &self,
        key: &[u8],
        replicas: ReplicaRequirement,
    ) -> impl Future<Output = Result<Option<ReplicationStatus>, CallError>> + 'static {
        let (links, pool) = self.target.resolve();
        let links = match links.cluster() {
            Some(cluster) => cluster.route_key(key, &pool).map(|(node, _)| node.links.clone()),
            None => Some(links),
        };
        let pending = links.map(|links| links.wait_for_replicas(pool.key().db, key, replicas));
        async move {
            match pending {
                Some(pending) => pending.await.map(Some),
                None => Err(CallError::Unavailable(NO_SLOT_MAP_REASON.to_owned())),
            }
        }
    }
}

/// Where to record that a master has been identified.
enum MasterIdentification {
    /// A single server is identified once per link; `None` if no link is available.
    Link(Option<Rc<Link>>),
    Node(Rc<Cluster>, Rc<Node>),
}

/// The pending `INFO replication` call and its target; `None` if no call is needed.
type PendingIdentification = Option<(Pin<Box<dyn Future<Output = Result<Vec<u8>, CallError>>>>, MasterIdentification)>;

impl MasterIdentification {
    /// Returns `None` if the master behind `link` is already identified. `link` has the identity of `pool`.
    fn start_for_server(links: &Rc<Links>, link: Result<Rc<Link>, Unavailable>, pool: &Pool) -> PendingIdentification {
        if link.as_ref().is_ok_and(|link| link.is_master_identified()) {
            return None;
        }
        let identification = MasterIdentification::Link(link.as_ref().ok().cloned());
        Some((Box::pin(request_replication_info(links.clone(), link, pool.key())), identification))
    }

    /// Like `start_for_server`, for the cluster node that serves `key`.
    fn start_for_node(
        cluster: &Rc<Cluster>,
        place: Option<&Rc<Link>>,
        key: &[u8],
        pool: &Pool,
    ) -> PendingIdentification {
        let (node, link) = match place.and_then(|link| link.stream()) {
            Some(stream) => {
                let (node, link) = stream.route_key(key)?;
                (node, Ok(link))
            }
            None => {
                let (node, pool) = cluster.route_key(key, pool)?;
                if node.is_identified() && pool.is_open() {
                    return None;
                }
                let link = node.links.pick(&pool);
                (node, link)
            }
        };
        // A link that is still connecting may find that the node has restarted.
        if node.is_identified() && link.as_ref().ok().is_none_or(|link| link.is_open()) {
            return None;
        }
        let pending = request_replication_info(node.links.clone(), link, pool.key());
        Some((Box::pin(pending), MasterIdentification::Node(cluster.clone(), node)))
    }

    /// Marks the master as identified, and returns `info` in the form that the store expects.
    fn finish(self, info: Vec<u8>) -> Vec<u8> {
        match self {
            // The server is busy with a script; the next call retries the identification.
            _ if is_busy(&info) => info,
            MasterIdentification::Link(link) => {
                link.inspect(|link| link.mark_master_identified());
                info
            }
            MasterIdentification::Node(cluster, node) => cluster.record_replication_info(&node, &info),
        }
    }
}

/// A sink that buffers a single reply.
#[derive(Default)]
struct ReplySlot {
    bytes: RefCell<Vec<u8>>,
    is_too_long: Cell<bool>,
    outcome: Cell<Option<Result<Vec<u8>, CallError>>>,
    is_kept_waiting: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl ReplySlot {
    fn poll(&self, cx: &mut Context<'_>) -> Poll<Result<Vec<u8>, CallError>> {
        if let Some(outcome) = self.outcome.take() {
            return Poll::Ready(outcome);
        }
        self.waker.replace(Some(cx.waker().clone()));
        Poll::Pending
    }

    fn complete(&self, outcome: Result<Vec<u8>, CallError>) {
        self.outcome.set(Some(outcome));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Sink for ReplySlot {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        let mut collected = self.bytes.borrow_mut();
        if collected.len() + bytes.len() > REPLY_MAX_BYTES {
            self.is_too_long.set(true);
        } else {
            collected.extend_from_slice(bytes);
        }
        if completed > 0 {
            let reply = std::mem::take(&mut *collected);
            drop(collected);
            self.complete(match self.is_too_long.get() {
                false => Ok(reply),
                true => Err(CallError::Lost(format!("the reply is longer than {REPLY_MAX_BYTES} bytes"))),
            });
        }
    }

    fn flush(&self) {}

    fn on_reply_delayed(&self) {
        if !self.is_kept_waiting.replace(true)
            && let Some(waker) = self.waker.take()
        {
            waker.wake();
        }
    }

    fn on_lost(&self, _replies: u32, _cut: bool, why: &ReplyLoss) {
        self.complete(match why {
            ReplyLoss::NotSent(why) => Err(CallError::Unavailable(why.to_string())),
            ReplyLoss::Unknown(why) => Err(CallError::Lost(why.to_string())),
            ReplyLoss::Refused(line) => Ok([line, &b"\r\n"[..]].concat()),
        });
    }
}

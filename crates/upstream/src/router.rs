//! Routes a worker's commands to the current master, and switches when the topology changes. Higher layers do not know the type of
//! upstream.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::connect::LinkKey;
use crate::link::dedicated::DedicatedLink;
use crate::link::reply_slot::{CallError, CallResult};
use crate::links::auth_check::AnonymousAccess;
use crate::links::dedicated::{DedicatedResult, DedicatedUse};
use crate::links::liveness::call_on;
pub use crate::links::settings::{RouterContext, UpstreamInfoCallback};
use crate::links::{DedicatedLinkError, LinkTarget, Links};
use crate::topology::Master;
use lockgate_config::url::Endpoint;
use lockgate_core::domain::Db;
use lockgate_telemetry::panic_guard::spawn_restarting;

/// Former masters whose links are kept. One may become the master again, and still have lost links to kill.
const FORMER_MASTERS_MAX: usize = 8;

/// [`Router::master`] or [`Router::available_master`].
pub type PickServer = fn(&Router) -> Rc<Links>;
/// A dedicated link, and the [`Links`] that it must go back to.
type TakenLink = Result<(Rc<Links>, DedicatedLink), DedicatedLinkError>;

/// One worker's entry point to the upstream.
pub struct Router {
    context: Rc<RouterContext>,
    master: RefCell<Rc<Links>>,
    former: RefCell<Vec<Rc<Links>>>,
    other_masters: Vec<Rc<Links>>,
}

impl Router {
    /// Creates a router that follows `topology`. Must run within a `LocalSet`.
    pub fn new(context: RouterContext, mut topology: watch::Receiver<Master>) -> Rc<Router> {
        let context = Rc::new(context);
        let first = master_links(&context, &topology.borrow_and_update());
        let other_masters = context.other_masters.iter().map(|other| other_master_links(&context, other)).collect();
        let router = Rc::new(Router { context, master: first.into(), former: RefCell::default(), other_masters });
        let weak = Rc::downgrade(&router);
        spawn_restarting("following the master", async move || follow_topology(&weak, &mut topology).await);
        router
    }

    /// Creates a router for a single server that is always the master.
    pub fn for_single_server(context: RouterContext) -> Rc<Router> {
        let master = Master::At(context.endpoint.address.clone());
        Router::new(context, watch::channel(master).1)
    }

    pub fn master(&self) -> Rc<Links> {
        self.master.borrow().clone()
    }

    /// The links for requests that any master can answer: the first master, or another master of a quorum if the first is unavailable.
    pub fn available_master(&self) -> Rc<Links> {
        let first = self.master();
        let other = self.other_masters.iter().find(|other| !first.is_available() && other.is_available());
        other.cloned().unwrap_or(first)
    }

    /// The links to the other masters of a quorum; empty for other topologies.
    pub(crate) fn other_masters(&self) -> &[Rc<Links>] {
        &self.other_masters
    }

    /// Whether a majority of several masters decides about locks.
    pub fn is_quorum(&self) -> bool {
        !self.other_masters.is_empty()
    }

    /// Checks whether a client that connects now may run commands without authenticating. In a quorum, the first confirmed result decides.
    pub async fn check_anonymous_access(self: Rc<Self>) -> AnonymousAccess {
        let check = |links: Rc<Links>| links.auth_check.clone().anonymous_access();
        let masters = std::iter::once(self.master()).chain(self.other_masters.iter().cloned());
        let mut checks: FuturesUnordered<_> = masters.map(check).collect();
        let mut result = AnonymousAccess::Assumed(true);
        while !matches!(result, AnonymousAccess::Confirmed(_))
            && let Some(access) = checks.next().await
        {
            result = access;
        }
        result
    }

    /// The database that a new connection starts in.
    pub fn default_db(&self) -> Db {
        self.context.endpoint.db
    }

    pub fn read_buffer(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.context.read_buffer
    }

    /// Takes a dedicated link to the master. Waits for up to `links.hold` if it is unavailable, and follows a failover.
    pub async fn take_dedicated(self: Rc<Self>, key: &LinkKey) -> DedicatedResult {
        self.take_dedicated_to(Router::master, key).await.map(|(_, link)| link)
    }

    /// Like [`Router::take_dedicated`], for the server that `server` picks.
    pub async fn take_dedicated_to(self: Rc<Self>, server: PickServer, key: &LinkKey) -> TakenLink {
        self.take_link(server, key, DedicatedUse::Session).await
    }

    /// Like [`Router::take_dedicated`], for a link that lasts as long as its session.
    pub async fn open_relay_link(self: Rc<Self>, key: &LinkKey) -> DedicatedResult {
        self.take_link(Router::master, key, DedicatedUse::Relay).await.map(|(_, link)| link)
    }

    async fn take_link(&self, server: PickServer, key: &LinkKey, usage: DedicatedUse) -> TakenLink {
        loop {
            let links = server(self);
            match links.dedicated.take(key, usage).await {
                Err(_) if links.is_former() => {}
                taken => return taken.map(|link| (links, link)),
            }
        }
    }

    /// Sends one command to [`Router::available_master`]. An unsent command is retried for up to `links.hold`, and follows a failover.
    pub async fn call(self: Rc<Self>, key: LinkKey, request: Vec<u8>) -> CallResult {
        let is_unsent = |error: &_| matches!(error, CallError::Unavailable(_));
        loop {
            let master = self.available_master();
            let pool = master.pool(key.clone());
            let attempt = || call_on(master.clone(), master.shared.pick(&pool), &request);
            match master.reachability.retry_while_unavailable(is_unsent, attempt).await {
                Err(CallError::Unavailable(_)) if master.is_former() => {}
                outcome => return outcome,
            }
        }
    }

    fn switch_master(&self, master: &Master) {
        let endpoint = master.endpoint(&self.context.endpoint);
        let before = self.master();
        if before.endpoint().address == endpoint.address {
            return;
        }
        let mut former = self.former.borrow_mut();
        let known = former.iter().position(|links| links.endpoint().address == endpoint.address);
        let next = known.map_or_else(|| master_links(&self.context, master), |at| former.remove(at));
        former.push(before.clone());
        if former.len() > FORMER_MASTERS_MAX {
            former.remove(0);
        }
        drop(former);
        next.failover.mark_current_master();
        self.master.replace(next);
        before.failover.mark_former_master();
    }
}

fn master_links(context: &Rc<RouterContext>, master: &Master) -> Rc<Links> {
    let cluster = context.cluster.clone().map(|state| LinkTarget::Cluster(Cluster::new(context.clone(), state)));
    Links::new(context.clone(), master.endpoint(&context.endpoint), cluster.unwrap_or(LinkTarget::Server))
}

/// The links to a master of a quorum other than the first. They report to no callbacks.
fn other_master_links(context: &RouterContext, endpoint: &Endpoint) -> Rc<Links> {
    let without_callbacks = RouterContext {
        read_buffer: context.read_buffer.clone(),
        dedicated_in_use: context.dedicated_in_use.clone(),
        servers: context.servers.clone(),
        ..RouterContext::for_single_server(endpoint.clone(), context.settings.clone())
    };
    Links::new(Rc::new(without_callbacks), endpoint.clone(), LinkTarget::Server)
}

async fn follow_topology(router: &Weak<Router>, topology: &mut watch::Receiver<Master>) {
    loop {
        let Some(current) = router.upgrade() else { return };
        let master = topology.borrow_and_update().clone();
        current.switch_master(&master);
        drop(current);
        // The sender is dropped if the master can never change.
        if topology.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

//! Routes a worker's commands to the current master and follows failovers. Higher layers do not know the type of the upstream.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use crate::any_master::SlowMasters;
use crate::cluster::Cluster;
use crate::cluster::slot::Slot;
use crate::connect::LinkKey;
use crate::link::dedicated::DedicatedLink;
use crate::link::reply_slot::{CallError, CallResult};
use crate::links::auth_check::AnonymousAccess;
use crate::links::dedicated::{DedicatedLinkResult, DedicatedUse};
use crate::links::liveness::call_on_link;
pub use crate::links::settings::{RouterContext, UpstreamInfoCallback};
use crate::links::{DedicatedLinkError, LinkTarget, ServerLinks};
use crate::topology::Master;
use lockgate_config::url::Endpoint;
use lockgate_core::domain::Db;
use lockgate_telemetry::panic_guard::spawn_restart_on_panic;

/// Maximum number of former masters whose links are kept. Such a server may be promoted again, or have lost connections left to kill.
const FORMER_MASTERS_MAX: usize = 8;

/// Selects the server to connect to: [`Router::master`] or [`Router::available_master`].
pub type MasterSelector = fn(&Router) -> Rc<ServerLinks>;
/// A dedicated link, and the [`ServerLinks`] to which the caller must return it.
type AcquiredLink = Result<(Rc<ServerLinks>, DedicatedLink), DedicatedLinkError>;

/// One worker's entry point to the upstream.
pub struct Router {
    context: Rc<RouterContext>,
    master: RefCell<Rc<ServerLinks>>,
    former_masters: RefCell<Vec<Rc<ServerLinks>>>,
    /// The links to each master of a quorum except the one that holds the data; empty for other topologies.
    pub(crate) other_masters: Vec<Rc<ServerLinks>>,
    slow_masters: SlowMasters,
}

impl Router {
    /// Creates a router that follows `topology`. Must run within a `LocalSet`.
    pub fn new(context: RouterContext, mut topology: watch::Receiver<Master>) -> Rc<Router> {
        let context = Rc::new(context);
        let first = new_master_links(&context, &topology.borrow_and_update());
        let other_masters =
            context.other_masters.iter().map(|other| new_quorum_member_links(&context, other)).collect();
        let (former_masters, slow_masters) = Default::default();
        let router = Rc::new(Router { context, master: first.into(), former_masters, other_masters, slow_masters });
        let weak = Rc::downgrade(&router);
        spawn_restart_on_panic("following the master", async move || follow_topology(&weak, &mut topology).await);
        router
    }

    /// Creates a router for a single server that is always the master.
    pub fn for_single_server(context: RouterContext) -> Rc<Router> {
        let master = Master::At(context.endpoint.address.clone());
        Router::new(context, watch::channel(master).1)
    }

    pub fn master(&self) -> Rc<ServerLinks> {
        self.master.borrow().clone()
    }

    /// Resolves when this router knows the master's address or, in a cluster, the master of every slot.
    pub async fn wait_for_master(&self) {
        if let Some(cluster) = &self.context.cluster {
            let _ = cluster.map().wait_for(|map| map.is_complete()).await;
        }
        while self.master().connector.is_address_unknown() {
            self.master().connector.demoted().await;
        }
    }

    /// The links to the master, followed by those to the other masters of a quorum.
    pub fn masters(&self) -> Vec<Rc<ServerLinks>> {
        std::iter::once(self.master()).chain(self.other_masters.iter().cloned()).collect()
    }

    /// The links to the master. If that master is unavailable or slow and the upstream is a quorum, the links to another available master.
    pub fn available_master(&self) -> Rc<ServerLinks> {
        let preferred = self.is_quorum().then(|| self.slow_masters.by_preference(self.masters()).into_iter().next());
        preferred.flatten().unwrap_or_else(|| self.master())
    }

    /// On a quorum, returns the result of `attempt` on the first master that has one soon. It may run on several, so it must be harmless to
    /// repeat. `None` if the upstream is not a quorum, or if no attempt has a result.
    pub async fn try_on_any_master<T, F: Future<Output = Option<T>>>(
        &self,
        attempt: impl Fn(Rc<ServerLinks>) -> F,
    ) -> Option<T> {
        if !self.is_quorum() {
            return None;
        }
        // Boxed, so that sessions on other upstreams do not reserve memory for it.
        Box::pin(self.slow_masters.first_result(self.masters(), attempt)).await
    }

    /// Whether the upstream is a quorum: several independent masters, of which a majority must grant each lock.
    pub fn is_quorum(&self) -> bool {
        !self.other_masters.is_empty()
    }

    /// Checks whether a new client may run commands without authenticating. In a quorum, the first master that confirms a result decides.
    pub async fn check_anonymous_access(self: Rc<Self>) -> AnonymousAccess {
        let check = |links: Rc<ServerLinks>| links.auth_check.clone().check_anonymous_access();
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

    /// The database in the upstream's URL, which has Lockgate's own keys. Clients may start in another.
    pub fn url_db(&self) -> Db {
        self.context.endpoint.db()
    }

    pub fn read_buffer(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.context.read_buffer
    }

    /// Takes a dedicated link to the master. If the master is unavailable, waits for up to `links.hold` for a recovery or a failover.
    ///
    /// In a cluster, `blocking_slot` is that of the blocking command which the link is for.
    pub async fn take_dedicated_link(
        self: Rc<Self>,
        key: &LinkKey,
        blocking_slot: Option<Slot>,
    ) -> DedicatedLinkResult {
        let master = blocking_slot.and_then(|slot| self.master().cluster()?.master_index(slot));
        self.take_link(Router::master, key, DedicatedUse::Session { master }).await.map(|(_, link)| link)
    }

    /// Like [`Router::take_dedicated_link`], but for one short step, and the `server` function selects the server.
    pub async fn take_dedicated_link_to(self: Rc<Self>, server: MasterSelector, key: &LinkKey) -> AcquiredLink {
        self.take_link(server, key, DedicatedUse::Brief).await
    }

    /// Like [`Router::take_dedicated_link`], but the client keeps the link until it disconnects.
    pub async fn open_relay_link(self: Rc<Self>, key: &LinkKey) -> DedicatedLinkResult {
        self.take_link(Router::master, key, DedicatedUse::Relay).await.map(|(_, link)| link)
    }

    async fn take_link(&self, server: MasterSelector, key: &LinkKey, usage: DedicatedUse) -> AcquiredLink {
        loop {
            let links = server(self);
            match links.dedicated.take(key, usage).await {
                Err(_) if links.is_former() => {}
                taken => return taken.map(|link| (links, link)),
            }
        }
    }

    /// Sends one command to [`Router::available_master`]. An unsent command is retried for up to `links.hold`, and follows a failover. On
    /// a quorum, the command may run on several masters.
    pub async fn call(self: Rc<Self>, key: LinkKey, request: Vec<u8>) -> CallResult {
        let on_master = |master: Rc<ServerLinks>| {
            let link = master.shared.pick_link(&master.pool(key.clone()));
            call_on_link(master, link, &request).map(Result::ok)
        };
        if let Some(reply) = self.try_on_any_master(on_master).await {
            return Ok(reply);
        }
        let is_unsent = |error: &_| matches!(error, CallError::Unavailable(_));
        loop {
            let master = self.available_master();
            let pool = master.pool(key.clone());
            let attempt = || call_on_link(master.clone(), master.shared.pick_link(&pool), &request);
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
        let mut former = self.former_masters.borrow_mut();
        let known = former.iter().position(|links| links.endpoint().address == endpoint.address);
        let next = known.map_or_else(|| new_master_links(&self.context, master), |at| former.remove(at));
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

fn new_master_links(context: &Rc<RouterContext>, master: &Master) -> Rc<ServerLinks> {
    let cluster = context.cluster.clone().map(|state| LinkTarget::Cluster(Cluster::new(context.clone(), state)));
    ServerLinks::new(context.clone(), master.endpoint(&context.endpoint), cluster.unwrap_or(LinkTarget::Server))
}

/// Creates the links to a quorum master that does not hold the data. These links invoke none of the callbacks in `context`.
fn new_quorum_member_links(context: &RouterContext, endpoint: &Endpoint) -> Rc<ServerLinks> {
    let without_callbacks = RouterContext {
        read_buffer: context.read_buffer.clone(),
        dedicated_link_count: context.dedicated_link_count.clone(),
        servers: context.servers.clone(),
        ..RouterContext::for_single_server(endpoint.clone(), context.settings.clone())
    };
    ServerLinks::new(Rc::new(without_callbacks), endpoint.clone(), LinkTarget::Server)
}

async fn follow_topology(router: &Weak<Router>, topology: &mut watch::Receiver<Master>) {
    loop {
        let Some(current) = router.upgrade() else { return };
        let master = topology.borrow_and_update().clone();
        current.switch_master(&master);
        drop(current);
        // The sender is dropped if the master can never change. There is then nothing left to follow.
        if topology.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

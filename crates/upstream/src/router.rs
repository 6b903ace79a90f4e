//! Routes a worker's commands to the current master, and switches when the topology changes. Higher layers do not know the type of
//! upstream.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::cluster::state::ClusterState;
use crate::connect::LinkKey;
use crate::link::dedicated::DedicatedLink;
use crate::link::reply_slot::{CallError, CallResult};
use crate::links::auth_check::AnonymousAccess;
use crate::links::connector::ServerConnector;
use crate::links::dedicated::DedicatedUse;
use crate::links::liveness::call_on;
use crate::links::settings::Callbacks;
pub use crate::links::settings::{Callback, RevokedCallback, UpstreamInfoCallback};
use crate::links::{DedicatedLinkError, LinkSettings, LinkTarget, Links};
use crate::servers::Servers;
use crate::topology::Master;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::Db;
use lockgate_telemetry::panic_guard::restart_on_panic;

pub const READ_BUFFER_BYTES: usize = 64 << 10;
/// Former masters whose links are kept. One may become the master again, and still have lost links to kill.
const FORMER_MASTERS_MAX: usize = 8;

/// Settings, shared state and callbacks for a worker's links to all servers.
pub struct RouterContext {
    /// The credentials and database from the upstream URL, with the first master's address if it is known.
    pub endpoint: Endpoint,
    pub other_masters: Vec<Endpoint>,
    pub settings: LinkSettings,
    pub read_buffer: Rc<RefCell<Box<[u8]>>>,
    /// The number of dedicated links in use in the whole process.
    pub dedicated_in_use: Arc<AtomicUsize>,
    pub servers: Servers,
    /// Called with the server's time when a shared link has connected, before it sends anything. The server may have lost writes.
    pub on_connected: Callback<Option<u64>>,
    /// Called with credentials that the server has rejected. The user's other passwords may still be valid.
    pub on_revoked: RevokedCallback,
    /// Called with a server's raw `COMMAND` and `INFO server` replies.
    pub on_upstream_info: Option<UpstreamInfoCallback>,
    /// Called when the server may no longer be the master.
    pub on_master_suspect: Callback<()>,
    pub cluster: Option<Arc<ClusterState>>,
}

/// [`Router::master`] or [`Router::available_master`].
pub type PickServer = fn(&Router) -> Rc<Links>;
/// A dedicated link, and the [`Links`] that it must go back to.
type TakenLink = Result<(Rc<Links>, DedicatedLink), DedicatedLinkError>;

impl RouterContext {
    /// A context for a single server, with callbacks that do nothing.
    pub fn for_single_server(endpoint: Endpoint, settings: LinkSettings) -> RouterContext {
        RouterContext {
            endpoint,
            other_masters: Vec::new(),
            settings,
            read_buffer: Rc::new(RefCell::new(vec![0; READ_BUFFER_BYTES].into_boxed_slice())),
            dedicated_in_use: Arc::default(),
            servers: Servers::default(),
            on_connected: Rc::new(|_| {}),
            on_revoked: Rc::new(|_, _| {}),
            on_master_suspect: Rc::new(|()| {}),
            on_upstream_info: None,
            cluster: None,
        }
    }

    fn callbacks(&self) -> Callbacks {
        Callbacks {
            on_connected: Some(self.on_connected.clone()),
            on_revoked: Some(self.on_revoked.clone()),
            on_upstream_info: self.on_upstream_info.clone(),
            on_master_suspect: Some(self.on_master_suspect.clone()),
        }
    }

    fn new_links(&self, endpoint: Endpoint, target: LinkTarget, callbacks: Callbacks) -> Rc<Links> {
        let (server, cluster) = match &target {
            // A cluster gets a separate breaker, so that one failing node does not mark the whole cluster as down.
            LinkTarget::Cluster(cluster) => (self.servers.untracked(&endpoint.address), Some(cluster.clone() as _)),
            LinkTarget::Server | LinkTarget::ClusterNode => (self.servers.get_or_insert(&endpoint.address), None),
        };
        let connector = ServerConnector::new(endpoint, self.settings.clone(), callbacks, server, cluster);
        Links::new(connector, self.read_buffer.clone(), self.dedicated_in_use.clone(), target)
    }
}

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
        let connect = |to: &Endpoint| context.new_links(to.clone(), LinkTarget::Server, Callbacks::default());
        let other_masters = context.other_masters.iter().map(connect).collect();
        let router = Rc::new(Router { context, master: first.into(), former: RefCell::default(), other_masters });
        let weak = Rc::downgrade(&router);
        tokio::task::spawn_local(restart_on_panic("following the master", async move || {
            follow_topology(&weak, &mut topology).await
        }));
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
    pub fn other_masters(&self) -> &[Rc<Links>] {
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

    pub fn settings(&self) -> &LinkSettings {
        &self.context.settings
    }

    pub fn read_buffer(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.context.read_buffer
    }

    /// Takes a dedicated link to the master. Waits for up to `links.hold` if it is unavailable, and follows a failover.
    pub async fn take_dedicated(self: Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        self.take_dedicated_to(Router::master, key).await.map(|(_, link)| link)
    }

    /// Like [`Router::take_dedicated`], for the server that `server` picks.
    pub async fn take_dedicated_to(self: Rc<Self>, server: PickServer, key: &LinkKey) -> TakenLink {
        self.take_link(server, key, DedicatedUse::Session).await
    }

    /// Like [`Router::take_dedicated`], for a link that lasts as long as its session.
    pub async fn open_relay_link(self: Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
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
    let target = context.cluster.clone().map_or(LinkTarget::Server, |state| {
        let (node_context, settings) = (context.clone(), context.settings.clone());
        let connect_node = move |address: &Address| {
            let endpoint = Endpoint { address: address.clone(), ..node_context.endpoint.clone() };
            node_context.new_links(endpoint, LinkTarget::ClusterNode, node_context.callbacks())
        };
        LinkTarget::Cluster(Cluster::new(state, settings, Box::new(connect_node)))
    });
    context.new_links(master.endpoint(&context.endpoint), target, context.callbacks())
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

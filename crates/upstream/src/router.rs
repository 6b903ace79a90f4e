//! Routes a worker's commands to the current master, and switches when the topology changes. Higher layers do not know the type of
//! upstream.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use super::auth_check::AnonymousAccess;
use super::call::CallError;
use super::caller::LinkCaller;
use super::cluster::Cluster;
use super::cluster::state::ClusterState;
use super::connect::{Credentials, Identity, LinkKey};
use super::dedicated::DedicatedLink;
use super::links::{DedicatedLinkError, LinkSettings, LinkTarget, Links};
use super::pools::Lane;
use super::servers::Servers;
use super::topology::Master;
use super::upstream_info::RawUpstreamInfo;
use lockgate_config::url::Endpoint;
use lockgate_core::domain::{Db, Resp};
use lockgate_telemetry::panic_guard::restart_on_panic;

/// Size of the worker's read buffer.
pub const READ_BUFFER_BYTES: usize = 64 << 10;
/// Former masters whose links are kept. One may become the master again, and still have lost links to kill.
const FORMER_MASTERS_MAX: usize = 8;

/// Settings, shared state and callbacks for a worker's links to all servers.
pub struct RouterContext {
    /// The credentials and database from the upstream URL, with the first master's address if it is known.
    pub endpoint: Endpoint,
    /// The other masters of a quorum.
    pub other_masters: Vec<Endpoint>,
    pub settings: LinkSettings,
    /// The worker's read buffer.
    pub read_buffer: Rc<RefCell<Box<[u8]>>>,
    /// The number of dedicated links in use in the whole process.
    pub dedicated_in_use: Arc<AtomicUsize>,
    /// The per-server state that all threads share.
    pub servers: Servers,
    /// Called with the server's time when a shared link has connected; see [`Links::on_connected`].
    pub on_connected: Callback<Option<u64>>,
    /// Called with credentials that the server has rejected; see [`Links::on_revoked`].
    pub on_revoked: RevokedCallback,
    /// Called with a server's raw `COMMAND` and `INFO server` replies.
    pub on_upstream_info: Option<UpstreamInfoCallback>,
    /// Called when the server may no longer be the master.
    pub on_master_suspect: Callback<()>,
    /// The process-wide cluster state, if the upstream is a cluster.
    pub cluster: Option<Arc<ClusterState>>,
}

pub type Callback<T> = Rc<dyn Fn(T)>;
pub type UpstreamInfoCallback = Rc<dyn Fn(&RawUpstreamInfo<'_>)>;
/// Receives rejected credentials and the time at which they were tried.
pub type RevokedCallback = Rc<dyn Fn(&Credentials, std::time::Instant)>;

/// [`Router::master`] or [`Router::available_master`].
pub type PickServer = fn(&Router) -> Rc<Links>;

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
}

/// One worker's entry point to the upstream.
pub struct Router {
    context: Rc<RouterContext>,
    master: RefCell<Rc<Links>>,
    former: RefCell<Vec<Rc<Links>>>,
    /// The links to the other masters of a quorum.
    other_masters: Vec<Rc<Links>>,
}

impl Router {
    /// Creates a router that follows `topology`. Must run within a `LocalSet`.
    pub fn new(context: RouterContext, mut topology: watch::Receiver<Master>) -> Rc<Router> {
        let context = Rc::new(context);
        let first = server(&context, &topology.borrow_and_update());
        let other_masters = context
            .other_masters
            .iter()
            .map(|endpoint| new_links(&context, endpoint.clone(), LinkTarget::Server))
            .collect();
        let router =
            Rc::new(Router { context, master: RefCell::new(first), former: RefCell::default(), other_masters });
        let weak = Rc::downgrade(&router);
        tokio::task::spawn_local(restart_on_panic("following the master", async move || {
            follow_topology(weak.clone(), &mut topology).await;
        }));
        router
    }

    /// Creates a router for a single server that is always the master.
    pub fn for_single_server(context: RouterContext) -> Rc<Router> {
        let master = Master::At(context.endpoint.address.clone());
        Router::new(context, watch::channel(master).1)
    }

    /// The links to the current master.
    pub fn master(&self) -> Rc<Links> {
        self.master.borrow().clone()
    }

    /// The links for requests that any master can answer: the first master, or another master of a quorum if the first is unavailable.
    pub fn available_master(&self) -> Rc<Links> {
        let first = self.master();
        match self.other_masters.iter().find(|other| !first.is_available() && other.is_available()) {
            Some(other) => other.clone(),
            None => first,
        }
    }

    /// A caller for `key` and `lane` that resolves the current master on every call.
    pub fn caller(self: &Rc<Self>, key: LinkKey, lane: Lane) -> LinkCaller {
        LinkCaller::for_current_master(self.clone(), key, lane)
    }

    /// A caller for Lockgate's own commands in `db`.
    pub fn service_caller(self: &Rc<Self>, db: Db) -> LinkCaller {
        self.caller(LinkKey { identity: Identity::Service, db, resp: Resp::V2 }, Lane::Locks)
    }

    /// The links to the other masters of a quorum; empty for other topologies.
    pub fn other_masters(&self) -> &[Rc<Links>] {
        &self.other_masters
    }

    /// Whether a majority of several masters decides about locks.
    pub fn is_quorum(&self) -> bool {
        !self.other_masters.is_empty()
    }

    /// Like [`Links::check_anonymous_access`]. In a quorum, the first master to give a confirmed result decides.
    pub async fn check_anonymous_access(self: Rc<Self>) -> AnonymousAccess {
        let mut checks: FuturesUnordered<_> = std::iter::once(self.master())
            .chain(self.other_masters.iter().cloned())
            .map(Links::check_anonymous_access)
            .collect();
        let mut result = AnonymousAccess::Assumed(true);
        while let Some(access) = checks.next().await {
            result = access;
            if matches!(result, AnonymousAccess::Confirmed(_)) {
                break;
            }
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

    /// The worker's read buffer.
    pub fn read_buffer(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.context.read_buffer
    }

    /// Like [`Links::take_dedicated`], but retries on the new master after a failover.
    pub async fn take_dedicated(self: Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        self.take_dedicated_to(Router::master, key).await.map(|(_, link)| link)
    }

    /// Like [`Router::take_dedicated`], for the server that `server` picks. The link must go back to the [`Links`] returned with it.
    pub async fn take_dedicated_to(
        self: Rc<Self>,
        server: PickServer,
        key: &LinkKey,
    ) -> Result<(Rc<Links>, DedicatedLink), DedicatedLinkError> {
        loop {
            let links = server(&self);
            match links.take_dedicated(key).await {
                Err(_) if links.is_former() => {}
                taken => return taken.map(|link| (links, link)),
            }
        }
    }

    /// Like [`Links::open_relay_link`], but retries on the new master after a failover.
    pub async fn open_relay_link(self: Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        loop {
            let master = self.master();
            match master.open_relay_link(key).await {
                Err(_) if master.is_former() => {}
                taken => return taken,
            }
        }
    }

    /// Like [`Links::call`] on [`Router::available_master`], but retries on the new master after a failover.
    pub async fn call(self: Rc<Self>, key: LinkKey, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        loop {
            let master = self.available_master();
            match master.clone().call(master.pool(key.clone()), request.clone()).await {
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
        let next = match known.map(|at| former.remove(at)) {
            Some(links) => links,
            None => server(&self.context, master),
        };
        former.push(before.clone());
        if former.len() > FORMER_MASTERS_MAX {
            former.remove(0);
        }
        drop(former);
        next.mark_current_master();
        self.master.replace(next);
        before.mark_former_master();
    }
}

fn server(context: &Rc<RouterContext>, master: &Master) -> Rc<Links> {
    let leads = match &context.cluster {
        Some(state) => LinkTarget::Cluster(Cluster::new(context.clone(), state.clone())),
        None => LinkTarget::Server,
    };
    new_links_with_callbacks(context, master.endpoint(&context.endpoint), leads)
}

/// Creates the links to `endpoint` and registers the context's callbacks on them.
pub(super) fn new_links_with_callbacks(context: &RouterContext, endpoint: Endpoint, leads: LinkTarget) -> Rc<Links> {
    let links = new_links(context, endpoint, leads);
    let (connected, revoked, suspect) =
        (context.on_connected.clone(), context.on_revoked.clone(), context.on_master_suspect.clone());
    links.on_connected(move |time_us| connected(time_us));
    links.on_revoked(move |credentials, requested_at| revoked(credentials, requested_at));
    links.on_master_suspect(move || suspect(()));
    if let Some(on_info) = context.on_upstream_info.clone() {
        links.on_upstream_info(move |facts| on_info(facts));
    }
    links
}

pub fn new_links(context: &RouterContext, endpoint: Endpoint, leads: LinkTarget) -> Rc<Links> {
    let server = match &leads {
        // A cluster gets a separate breaker, so that one failing node does not mark the whole cluster as down.
        LinkTarget::Cluster(_) => context.servers.untracked(&endpoint.address),
        LinkTarget::Server | LinkTarget::ClusterNode => context.servers.get_or_insert(&endpoint.address),
    };
    Links::new(
        endpoint,
        context.settings.clone(),
        context.read_buffer.clone(),
        context.dedicated_in_use.clone(),
        server,
        leads,
    )
}

async fn follow_topology(router: Weak<Router>, topology: &mut watch::Receiver<Master>) {
    loop {
        let Some(worker) = router.upgrade() else { return };
        let master = topology.borrow_and_update().clone();
        worker.switch_master(&master);
        drop(worker);
        // The sender is dropped if the master can never change.
        if topology.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

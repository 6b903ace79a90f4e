//! Routes a worker's commands to the current master, and switches when the topology changes. Higher layers do not know the type of
//! upstream.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use super::admission::Admitted;
use super::call::CallError;
use super::caller::LinkCaller;
use super::cluster::Cluster;
use super::cluster::state::ClusterState;
use super::dial::{Credentials, Identity, LinkKey};
use super::facts::RawFacts;
use super::links::{Leads, LinkSettings, Links, OwnError};
use super::own::OwnLink;
use super::pools::Lane;
use super::servers::Servers;
use super::topology::Master;
use super::url::Endpoint;
use crate::domain::{Db, Resp};
use crate::observe::fault::kept_up;

/// Size of the worker's read buffer.
pub const SCRATCH: usize = 64 << 10;
/// Former masters whose links are kept. One may become the master again, and still have lost links to kill.
const FORMER_MAX: usize = 8;

/// Settings, shared state and callbacks for a worker's links to all servers.
pub struct Common {
    /// The credentials and database from the upstream URL, with the first master's address if it is known.
    pub endpoint: Endpoint,
    /// The other masters of a quorum.
    pub others: Vec<Endpoint>,
    pub settings: LinkSettings,
    /// The worker's read buffer.
    pub scratch: Rc<RefCell<Box<[u8]>>>,
    /// The number of dedicated links in use in the whole process.
    pub own_in_use: Arc<AtomicUsize>,
    /// The per-server state that all threads share.
    pub servers: Servers,
    /// Called with the server's time when a shared link has connected; see [`Links::on_connected`].
    pub on_dialled: Tell<Option<u64>>,
    /// Called with credentials that the server has rejected; see [`Links::on_revoked`].
    pub on_revoked: TellRevoked,
    /// Called with a server's raw `COMMAND` and `INFO server` replies.
    pub on_told: Option<TellFacts>,
    /// Called when the server may no longer be the master.
    pub on_doubt: Tell<()>,
    /// The process-wide cluster state, if the upstream is a cluster.
    pub cluster: Option<Arc<ClusterState>>,
}

pub type Tell<T> = Rc<dyn Fn(T)>;
pub type TellFacts = Rc<dyn Fn(&RawFacts<'_>)>;
/// Receives rejected credentials and the time at which they were tried.
pub type TellRevoked = Rc<dyn Fn(&Credentials, std::time::Instant)>;

/// [`Router::master`] or [`Router::available_master`].
pub type PickServer = fn(&Router) -> Rc<Links>;

impl Common {
    /// A context for a single server, with callbacks that do nothing.
    pub fn of_one(endpoint: Endpoint, settings: LinkSettings) -> Common {
        Common {
            endpoint,
            others: Vec::new(),
            settings,
            scratch: Rc::new(RefCell::new(vec![0; SCRATCH].into_boxed_slice())),
            own_in_use: Arc::default(),
            servers: Servers::default(),
            on_dialled: Rc::new(|_| {}),
            on_revoked: Rc::new(|_, _| {}),
            on_doubt: Rc::new(|()| {}),
            on_told: None,
            cluster: None,
        }
    }
}

/// One worker's entry point to the upstream.
pub struct Router {
    common: Rc<Common>,
    master: RefCell<Rc<Links>>,
    former: RefCell<Vec<Rc<Links>>>,
    /// The links to the other masters of a quorum.
    others: Vec<Rc<Links>>,
}

impl Router {
    /// Creates a router that follows `topology`. Must run within a `LocalSet`.
    pub fn new(common: Common, mut topology: watch::Receiver<Master>) -> Rc<Router> {
        let common = Rc::new(common);
        let first = server(&common, &topology.borrow_and_update());
        let others =
            common.others.iter().map(|endpoint| links_to(&common, endpoint.clone(), Leads::ToServer)).collect();
        let router = Rc::new(Router { common, master: RefCell::new(first), former: RefCell::default(), others });
        let weak = Rc::downgrade(&router);
        tokio::task::spawn_local(kept_up("following the master", async move || {
            follow(weak.clone(), &mut topology).await;
        }));
        router
    }

    /// Creates a router for a single server that is always the master.
    pub fn to_one(common: Common) -> Rc<Router> {
        let master = Master::At(common.endpoint.address.clone());
        Router::new(common, watch::channel(master).1)
    }

    /// The links to the current master.
    pub fn master(&self) -> Rc<Links> {
        self.master.borrow().clone()
    }

    /// The links for requests that any master can answer: the first master, or another master of a quorum if the first is unavailable.
    pub fn speaker(&self) -> Rc<Links> {
        let first = self.master();
        match self.others.iter().find(|other| !first.is_there() && other.is_there()) {
            Some(other) => other.clone(),
            None => first,
        }
    }

    /// A caller for `key` and `lane` that resolves the current master on every call.
    pub fn caller(self: &Rc<Self>, key: LinkKey, lane: Lane) -> LinkCaller {
        LinkCaller::following(self.clone(), key, lane)
    }

    /// A caller for Lockgate's own commands in `db`.
    pub fn service(self: &Rc<Self>, db: Db) -> LinkCaller {
        self.caller(LinkKey { identity: Identity::Service, db, resp: Resp::V2 }, Lane::Locks)
    }

    /// The links to the other masters of a quorum; empty for other topologies.
    pub fn others(&self) -> &[Rc<Links>] {
        &self.others
    }

    /// Whether a majority of several masters decides about locks.
    pub fn is_quorum(&self) -> bool {
        !self.others.is_empty()
    }

    /// Like [`Links::check_anonymous_access`]. In a quorum, the first master to give a confirmed result decides.
    pub async fn admits_strangers(self: Rc<Self>) -> Admitted {
        let mut asked: FuturesUnordered<_> =
            std::iter::once(self.master()).chain(self.others.iter().cloned()).map(Links::admits_strangers).collect();
        let mut said = Admitted::Perhaps(true);
        while let Some(admitted) = asked.next().await {
            said = admitted;
            if matches!(said, Admitted::Surely(_)) {
                break;
            }
        }
        said
    }

    /// The database that a new connection starts in.
    pub fn default_db(&self) -> Db {
        self.common.endpoint.db
    }

    pub fn settings(&self) -> &LinkSettings {
        &self.common.settings
    }

    /// The worker's read buffer.
    pub fn scratch(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.common.scratch
    }

    /// Like [`Links::take_dedicated`], but retries on the new master after a failover.
    pub async fn take_own(self: Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        self.take_own_to(Router::master, key).await.map(|(_, link)| link)
    }

    /// Like [`Router::take_dedicated`], for the server that `server` picks. The link must go back to the [`Links`] returned with it.
    pub async fn take_own_to(
        self: Rc<Self>,
        server: PickServer,
        key: &LinkKey,
    ) -> Result<(Rc<Links>, OwnLink), OwnError> {
        loop {
            let links = server(&self);
            match links.take_own(key).await {
                Err(_) if links.is_former() => {}
                taken => return taken.map(|link| (links, link)),
            }
        }
    }

    /// Like [`Links::open_relay_link`], but retries on the new master after a failover.
    pub async fn take_bare(self: Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        loop {
            let master = self.master();
            match master.take_bare(key).await {
                Err(_) if master.is_former() => {}
                taken => return taken,
            }
        }
    }

    /// Like [`Links::call`] on [`Router::available_master`], but retries on the new master after a failover.
    pub async fn call(self: Rc<Self>, key: LinkKey, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        loop {
            let master = self.speaker();
            match master.clone().call(master.pool(key.clone()), request.clone()).await {
                Err(CallError::Unavailable(_)) if master.is_former() => {}
                outcome => return outcome,
            }
        }
    }

    fn has_become(&self, master: &Master) {
        let endpoint = master.endpoint(&self.common.endpoint);
        let before = self.master();
        if before.endpoint().address == endpoint.address {
            return;
        }
        let mut former = self.former.borrow_mut();
        let known = former.iter().position(|links| links.endpoint().address == endpoint.address);
        let next = match known.map(|at| former.remove(at)) {
            Some(links) => links,
            None => server(&self.common, master),
        };
        former.push(before.clone());
        if former.len() > FORMER_MAX {
            former.remove(0);
        }
        drop(former);
        next.is_master_now();
        self.master.replace(next);
        before.is_master_no_more();
    }
}

fn server(common: &Rc<Common>, master: &Master) -> Rc<Links> {
    let leads = match &common.cluster {
        Some(state) => Leads::ToCluster(Cluster::new(common.clone(), state.clone())),
        None => Leads::ToServer,
    };
    followed(common, master.endpoint(&common.endpoint), leads)
}

/// Creates the links to `endpoint` and registers the context's callbacks on them.
pub(super) fn followed(common: &Common, endpoint: Endpoint, leads: Leads) -> Rc<Links> {
    let links = links_to(common, endpoint, leads);
    let (dialled, revoked, doubt) = (common.on_dialled.clone(), common.on_revoked.clone(), common.on_doubt.clone());
    links.on_dialled(move |time_us| dialled(time_us));
    links.on_revoked(move |credentials, asked| revoked(credentials, asked));
    links.on_doubt(move || doubt(()));
    if let Some(told) = common.on_told.clone() {
        links.on_told(move |facts| told(facts));
    }
    links
}

pub(super) fn links_to(common: &Common, endpoint: Endpoint, leads: Leads) -> Rc<Links> {
    let server = match &leads {
        // A cluster gets a separate breaker, so that one failing node does not mark the whole cluster as down.
        Leads::ToCluster(_) => common.servers.apart(&endpoint.address),
        Leads::ToServer | Leads::ToNode => common.servers.at(&endpoint.address),
    };
    Links::new(endpoint, common.settings.clone(), common.scratch.clone(), common.own_in_use.clone(), server, leads)
}

async fn follow(router: Weak<Router>, topology: &mut watch::Receiver<Master>) {
    loop {
        let Some(worker) = router.upgrade() else { return };
        let master = topology.borrow_and_update().clone();
        worker.has_become(&master);
        drop(worker);
        // The sender is dropped if the master can never change.
        if topology.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

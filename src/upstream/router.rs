//! Which server a worker's commands go to: the present master. Another one takes its place as soon as the topology says so; nothing
//! above knows what kind of upstream it is.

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

/// What one read takes at most, in bytes.
pub const SCRATCH: usize = 64 << 10;
/// Servers that were master once and are kept in mind: one may become it again, with connections that were lost there.
const FORMER_MAX: usize = 8;

/// What the links of every server have in common.
pub struct Common {
    /// Credentials and database of the upstream's URL; its address is the first master's, if that is known.
    pub endpoint: Endpoint,
    /// The other masters of a quorum.
    pub others: Vec<Endpoint>,
    /// How links are made.
    pub settings: LinkSettings,
    /// The worker's read buffer.
    pub scratch: Rc<RefCell<Box<[u8]>>>,
    /// Own links in use, in the whole process.
    pub own_in_use: Arc<AtomicUsize>,
    /// What the whole process knows of each server.
    pub servers: Servers,
    /// Called with the server's time when a shared link has been dialled, see [`Links::on_dialled`].
    pub on_dialled: Tell<Option<u64>>,
    /// Called with credentials that the server takes no more, see [`Links::on_revoked`].
    pub on_revoked: TellRevoked,
    /// Called with what a server tells of its commands, where somebody wants to know.
    pub on_told: Option<TellFacts>,
    /// Called where it is in doubt whether the server is still the master.
    pub on_doubt: Tell<()>,
    /// What the process knows of the cluster, where the upstream is one.
    pub cluster: Option<Arc<ClusterState>>,
}

/// Takes what there is to tell.
pub type Tell<T> = Rc<dyn Fn(T)>;
/// Takes what a server tells of itself.
pub type TellFacts = Rc<dyn Fn(&RawFacts<'_>)>;
/// Takes credentials that are refused, and when they were tried.
pub type TellRevoked = Rc<dyn Fn(&Credentials, std::time::Instant)>;

/// [`Router::master`] or [`Router::speaker`].
pub type PickServer = fn(&Router) -> Rc<Links>;

impl Common {
    /// For one server alone; nobody is told anything.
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

/// The way to the upstream of one worker.
pub struct Router {
    common: Rc<Common>,
    master: RefCell<Rc<Links>>,
    former: RefCell<Vec<Rc<Links>>>,
    /// Those to the other masters of a quorum.
    others: Vec<Rc<Links>>,
}

impl Router {
    /// Follows what `topology` says, from now on. To be made within a `LocalSet`.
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

    /// The way to one server that is always the master.
    pub fn to_one(common: Common) -> Rc<Router> {
        let master = Master::At(common.endpoint.address.clone());
        Router::new(common, watch::channel(master).1)
    }

    /// The links to the present master.
    pub fn master(&self) -> Rc<Links> {
        self.master.borrow().clone()
    }

    /// The links to a master that can say what none decides alone: the first, or, where it is away, another one of a quorum.
    pub fn speaker(&self) -> Rc<Links> {
        let first = self.master();
        match self.others.iter().find(|other| !first.is_there() && other.is_there()) {
            Some(other) => other.clone(),
            None => first,
        }
    }

    /// A way to whichever server is master at each call: with the rights, in the database and in the lane that are named.
    pub fn caller(self: &Rc<Self>, key: LinkKey, lane: Lane) -> LinkCaller {
        LinkCaller::following(self.clone(), key, lane)
    }

    /// A way for Lockgate's own work in `db`.
    pub fn service(self: &Rc<Self>, db: Db) -> LinkCaller {
        self.caller(LinkKey { identity: Identity::Service, db, resp: Resp::V2 }, Lane::Locks)
    }

    /// The links to the other masters of a quorum; there are none where one server decides alone.
    pub fn others(&self) -> &[Rc<Links>] {
        &self.others
    }

    /// Most of several masters decide about locks.
    pub fn is_quorum(&self) -> bool {
        !self.others.is_empty()
    }

    /// As [`Links::admits_strangers`]; of the masters of a quorum the first that answers says so.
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

    /// The database that a new connection begins in.
    pub fn default_db(&self) -> Db {
        self.common.endpoint.db
    }

    /// How links are made and kept.
    pub fn settings(&self) -> &LinkSettings {
        &self.common.settings
    }

    /// The worker's read buffer.
    pub fn scratch(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.common.scratch
    }

    /// As [`Links::take_own`], of whichever server is master in the end.
    pub async fn take_own(self: Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        self.take_own_to(Router::master, key).await.map(|(_, link)| link)
    }

    /// As [`Router::take_own`], to the server that `server` picks. The link must go back to the [`Links`] returned with it.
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

    /// As [`Links::take_bare`], of whichever server is master in the end.
    pub async fn take_bare(self: Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        loop {
            let master = self.master();
            match master.take_bare(key).await {
                Err(_) if master.is_former() => {}
                taken => return taken,
            }
        }
    }

    /// As [`Links::call`], to whichever server is master in the end, or speaks for the masters of a quorum.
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

/// The links to `endpoint`, of which others are told what happens to them.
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
        // It is no server, and does not fail where one of its own does.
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
        // Nothing makes others where the master is always the same.
        if topology.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

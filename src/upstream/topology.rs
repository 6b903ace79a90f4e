//! Publishes the current master to all workers. The upstream types differ only in how the master is discovered.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};

use super::cluster::Seeds;
use super::cluster::follow::follow;
use super::cluster::state::ClusterState;
use super::links::LinkSettings;
use super::sentinel;
use super::url::{Address, Endpoint, Sentinels};
use crate::url::Members;

/// How often `wait_until_known` checks for the first result.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// The current master, if it is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Master {
    At(Address),
    /// No master is known. Holds the reason.
    Unknown(Arc<str>),
}

impl Master {
    /// The master's endpoint, with the credentials and database of `template`.
    pub fn endpoint(&self, like: &Endpoint) -> Endpoint {
        let address = match self {
            Master::At(address) => address.clone(),
            Master::Unknown(why) => Address::Nowhere(why.clone()),
        };
        Endpoint { address, ..like.clone() }
    }
}

/// How the master is determined.
#[derive(Clone, Debug)]
pub enum Authority {
    /// A fixed server.
    One(Endpoint),
    /// The master that these Sentinels report.
    Sentinels(Sentinels),
    /// The first server handles data, and a majority of all servers decides about locks.
    Quorum(Members),
    /// A cluster, in which each node is the master of its slots.
    Cluster(Seeds),
}

/// The process-wide view of the current master.
pub struct Topology {
    authority: Authority,
    tell: watch::Sender<Master>,
    master: watch::Receiver<Master>,
    doubt: Arc<Notify>,
    /// The slot map, if the upstream is a cluster. Higher layers see a cluster as one server that is always the master.
    cluster: Option<Arc<ClusterState>>,
}

impl Topology {
    /// Creates the topology without contacting any server.
    pub fn new(authority: Authority) -> Topology {
        let first = match &authority {
            Authority::One(endpoint) => Master::At(endpoint.address.clone()),
            Authority::Sentinels(sentinels) => sentinels.nobody_yet(),
            Authority::Quorum(members) => Master::At(members.first().address.clone()),
            Authority::Cluster(seeds) => Master::At(seeds.like.address.clone()),
        };
        let cluster = matches!(authority, Authority::Cluster(_)).then(Arc::default);
        let (tell, master) = watch::channel(first);
        Topology { authority, tell, master, doubt: Arc::default(), cluster }
    }

    /// Credentials and database of the upstream's URL.
    pub fn endpoint(&self) -> &Endpoint {
        match &self.authority {
            Authority::One(endpoint) => endpoint,
            Authority::Sentinels(sentinels) => &sentinels.master,
            Authority::Cluster(seeds) => &seeds.like,
            Authority::Quorum(members) => members.first(),
        }
    }

    /// The other masters of a quorum; empty for other topologies.
    pub fn others(&self) -> &[Endpoint] {
        match &self.authority {
            Authority::Quorum(members) => &members.endpoints[1..],
            Authority::One(_) | Authority::Sentinels(_) | Authority::Cluster(_) => &[],
        }
    }

    /// The cluster state, if the upstream is a cluster.
    pub fn cluster(&self) -> Option<&Arc<ClusterState>> {
        self.cluster.as_ref()
    }

    /// Subscribes to changes of the master.
    pub fn master(&self) -> watch::Receiver<Master> {
        self.master.clone()
    }

    /// Blocks the thread for up to `limit` until a master is known, and returns whether one is.
    pub fn is_known_within(&self, limit: Duration) -> bool {
        let until = Instant::now() + limit;
        let is_known = || match &self.cluster {
            Some(cluster) => cluster.map().borrow().is_whole(),
            None => matches!(*self.master.borrow(), Master::At(_)),
        };
        while !is_known() && Instant::now() < until {
            std::thread::sleep(LOOK_EVERY);
        }
        is_known()
    }

    /// Triggers an immediate query of the Sentinels or cluster nodes, because the master may have changed.
    pub fn is_in_doubt(&self) {
        match &self.cluster {
            Some(cluster) => cluster.is_in_doubt(),
            None => self.doubt.notify_one(),
        }
    }

    /// Tracks the master until the future is dropped. Runs on one worker, within its `LocalSet`.
    pub async fn keep_up(&self, settings: LinkSettings) {
        match &self.authority {
            Authority::One(_) | Authority::Quorum(_) => std::future::pending().await,
            Authority::Sentinels(sentinels) => {
                sentinel::follow(sentinels.clone(), settings, self.tell.clone(), self.doubt.clone()).await;
            }
            Authority::Cluster(seeds) => {
                if let Some(cluster) = &self.cluster {
                    follow(seeds, &settings, cluster).await;
                }
            }
        }
    }
}

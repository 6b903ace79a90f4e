//! Publishes the current master to all workers. The upstream types differ only in how the master is discovered.

pub(crate) mod deployment;
mod master;
pub mod sentinel;

use std::sync::Arc;

use tokio::sync::{Notify, watch};

pub(crate) use self::master::Master;
use crate::cluster::follow::follow_slot_map;
use crate::cluster::state::ClusterState;
use crate::confirmation::{ConfirmationMonitor, MasterConfirmation, Peers};
use crate::links::LinkSettings;
use lockgate_config::url::{ClusterSeeds, Endpoint, QuorumMembers, Sentinels};

#[derive(Clone, Debug)]
pub enum MasterSource {
    Single(Endpoint),
    /// The master that these Sentinels report.
    Sentinels(Sentinels),
    /// Independent masters. The first one holds the data, and a majority of all of them must grant each lock.
    Quorum(QuorumMembers),
    /// A cluster, in which each node is the master of its slots.
    Cluster(ClusterSeeds),
}

/// The process-wide view of the current master.
pub struct Topology {
    master_source: MasterSource,
    master_tx: watch::Sender<Master>,
    refresh_requested: Notify,
    /// The slot map, if the upstream is a cluster. Higher layers see a cluster as one server that is always the master.
    cluster: Option<Arc<ClusterState>>,
}

impl Topology {
    /// Creates the topology without contacting any server.
    pub fn new(master_source: MasterSource) -> Topology {
        let first = match &master_source {
            MasterSource::Single(endpoint) => Master::At(endpoint.address.clone()),
            MasterSource::Sentinels(sentinels) => sentinel::initial_unknown_master(sentinels),
            MasterSource::Quorum(members) => Master::At(members.data_master().address.clone()),
            MasterSource::Cluster(seeds) => Master::At(seeds.template.address.clone()),
        };
        let cluster = matches!(master_source, MasterSource::Cluster(_)).then(Arc::default);
        Topology { master_source, master_tx: watch::Sender::new(first), refresh_requested: Notify::new(), cluster }
    }

    /// The endpoint from the upstream URL, which supplies the credentials and database for every server.
    pub fn endpoint(&self) -> &Endpoint {
        match &self.master_source {
            MasterSource::Single(endpoint) => endpoint,
            MasterSource::Sentinels(sentinels) => &sentinels.master_template,
            MasterSource::Cluster(seeds) => &seeds.template,
            MasterSource::Quorum(members) => members.data_master(),
        }
    }

    /// The masters of a quorum except the first, which holds the data; empty for other topologies.
    pub fn other_masters(&self) -> &[Endpoint] {
        if let MasterSource::Quorum(members) = &self.master_source { &members.endpoints[1..] } else { &[] }
    }

    pub fn cluster(&self) -> Option<&Arc<ClusterState>> {
        self.cluster.as_ref()
    }

    pub fn watch_master(&self) -> watch::Receiver<Master> {
        self.master_tx.subscribe()
    }

    /// Triggers an immediate query of the Sentinels or cluster nodes, because the master may have changed.
    pub fn request_refresh(&self) {
        match &self.cluster {
            Some(cluster) => cluster.mark_map_stale(),
            None => self.refresh_requested.notify_one(),
        }
    }

    /// Keeps `confirmation` up to date until the future is dropped, together with [`Topology::follow_master`] on the same worker. Does
    /// nothing for a fixed address or a quorum, where nobody could confirm the master.
    pub async fn confirm_masters(
        &self,
        settings: LinkSettings,
        confirmation: Arc<MasterConfirmation>,
        peers: &dyn Fn() -> Peers,
        on_cut_off: &dyn Fn(),
    ) {
        if matches!(self.master_source, MasterSource::Sentinels(_) | MasterSource::Cluster(_)) {
            let monitor =
                ConfirmationMonitor::new(confirmation, self.endpoint().clone(), settings, self.cluster.clone());
            monitor.run(peers, on_cut_off).await;
        }
    }

    /// Tracks the master until the future is dropped. Runs on one worker, within its `LocalSet`.
    pub async fn follow_master(&self, settings: LinkSettings, confirmation: Arc<MasterConfirmation>) {
        match &self.master_source {
            MasterSource::Single(_) | MasterSource::Quorum(_) => std::future::pending().await,
            MasterSource::Sentinels(sentinels) => {
                sentinel::follow_sentinels(
                    sentinels.clone(),
                    settings,
                    self.master_tx.clone(),
                    &self.refresh_requested,
                    confirmation,
                )
                .await
            }
            MasterSource::Cluster(seeds) => {
                if let Some(cluster) = &self.cluster {
                    follow_slot_map(seeds, &settings, cluster).await;
                }
            }
        }
    }
}

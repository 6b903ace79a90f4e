//! Finds and connects to the masters of the configured upstream, for subcommands that bypass Lockgate.

use std::sync::Arc;
use std::time::Duration;

use super::client::{ServerTarget, ValueExt, error_text, lossy_text};
use super::direct::{DirectConnection, REPLY_TIMEOUT};
use anyhow::{Context, anyhow, bail};
use lockgate_config::Config;
use lockgate_config::url::{Address, ClusterSeeds, Endpoint, QuorumMembers, Upstream};
use lockgate_core::domain::{Db, WallClock};
use lockgate_store::{KeyLayout, Store, companion};
use lockgate_telemetry::log::print_error;
use lockgate_tls::ClientTls;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::cluster::endpoint_type::EndpointType;
use lockgate_upstream::cluster::identity::ClusterSelector;
use lockgate_upstream::cluster::map::{ClusterView, SlotMap};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::connect::Connector;
use lockgate_upstream::embedded;
use lockgate_upstream::topology::sentinel;

const NO_EMBEDDED_SERVER: &str = "no embedded upstream is running in this data directory; give the --upstream or --config that Lockgate is started with";

/// The TLS settings for the upstream, or `None` if it does not use TLS.
pub(super) type UpstreamTls = Option<Arc<ClientTls>>;

/// One connection to each master that stores locks.
pub(super) struct MasterConnections {
    /// All masters of a cluster, the reachable masters of a quorum, or the single master.
    pub connections: Vec<DirectConnection>,
    /// The number of masters that must have a lock for it to count as held.
    pub quorum_size: usize,
    /// Why each of the other masters of a quorum is not connected.
    pub failures: Vec<String>,
    /// The slot map, if the upstream is a cluster.
    pub cluster_slots: Option<SlotMap>,
}

impl MasterConnections {
    pub(super) fn connect(config: &Config, db: Db) -> anyhow::Result<MasterConnections> {
        let connect_to = |server: &ServerTarget| {
            DirectConnection::connect_in(server, db, REPLY_TIMEOUT)
                .map_err(|error| anyhow!("could not connect to {server}: {error}"))
        };
        let tls = load_upstream_tls(config)?;
        let mut reasons = Vec::new();
        let (connections, quorum_size, cluster_slots) = match &config.upstream {
            Upstream::Cluster(seeds) => {
                let slots = fetch_slot_map(seeds, &tls, REPLY_TIMEOUT)?;
                let masters = cluster_masters(seeds, &slots, &tls);
                (masters.iter().map(connect_to).collect::<Result<_, _>>()?, 1, Some(slots))
            }
            Upstream::Quorum(members) => {
                let (connections, failures): (Vec<_>, Vec<_>) =
                    quorum_masters(members, &tls).iter().map(connect_to).partition(Result::is_ok);
                let required_votes = members.endpoints.len() / 2 + 1;
                reasons.extend(failures.into_iter().filter_map(Result::err).map(|error| error.to_string()));
                if connections.len() < required_votes {
                    bail!("too few quorum masters are reachable: {}", reasons.join("; "));
                }
                for reason in &reasons {
                    print_error(format_args!("warning: {reason}"));
                }
                (connections.into_iter().flatten().collect(), required_votes, None)
            }
            _ => (vec![connect_to(&resolve_master(config, tls)?)?], 1, None),
        };
        Ok(MasterConnections { connections, quorum_size, failures: reasons, cluster_slots })
    }

    /// A lock store that knows what the masters lack.
    pub(super) fn lock_store(&self, is_cluster: bool) -> anyhow::Result<Store> {
        let store = new_lock_store(is_cluster);
        let key = companion::test_lock_name("probe", None);
        let needed = [Capability::ScriptTime].into_iter().chain((!is_cluster).then_some(Capability::CrossSlotScripts));
        for capability in needed {
            self.master_for_key(&key).probe(store.capabilities(), capability, &key)?;
        }
        Ok(store)
    }

    /// The masters that can have `key`: all of a quorum, or else one.
    pub(super) fn masters_for_key(&self, key: &[u8]) -> &[DirectConnection] {
        match self.cluster_slots {
            Some(_) => std::slice::from_ref(self.master_for_key(key)),
            None => &self.connections,
        }
    }

    /// The master that serves `key`.
    pub(super) fn master_for_key(&self, key: &[u8]) -> &DirectConnection {
        let index = self.cluster_slots.as_ref().and_then(|slots| slots.master_index(Slot::for_key(key)));
        &self.connections[index.unwrap_or(0)]
    }
}

/// Creates the lock store of a subcommand. It writes under a node ID that no running Lockgate uses.
pub(super) fn new_lock_store(is_cluster: bool) -> Store {
    let layout = if is_cluster { KeyLayout::BySlot } else { KeyLayout::PerDatabase };
    Store::new(Arc::from("lockgate-locks"), WallClock::default()).with_key_layout(layout)
}

/// Fetches the slot map of the cluster that most of the seed nodes belong to.
pub(super) fn fetch_slot_map(seeds: &ClusterSeeds, tls: &UpstreamTls, timeout: Duration) -> anyhow::Result<SlotMap> {
    let mut identity = ClusterSelector::new(&seeds.addresses);
    let mut views = Vec::new();
    let mut errors = Vec::new();
    for address in &seeds.addresses {
        if !identity.needs_more_views(&views) {
            break;
        }
        let server = cluster_node_target(seeds, address, tls);
        let result = DirectConnection::connect(&server, timeout).and_then(|connection| {
            let endpoints =
                EndpointType::from_slots_reply(&connection.query_raw(&["CLUSTER", "SLOTS"])?, seeds.template.is_tls);
            Ok((connection.query(&["CLUSTER", "NODES"])?, endpoints))
        });
        let view = result.map_err(|error| error.to_string()).and_then(|(reply, endpoints)| match error_text(&reply) {
            Some(line) => Err(line),
            None => Ok(ClusterView::parse(&lossy_text(reply.as_bytes().unwrap_or_default()), address, endpoints)),
        });
        match view {
            Ok(view) if view.has_slots() => views.push((address.clone(), view)),
            Ok(_) => errors.push(format!("{address}: no node of its cluster serves any slot")),
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    if views.is_empty() {
        return Err(anyhow!(errors.join("; ")));
    }
    let views = identity.select_views(views);
    if views.is_empty() {
        bail!("the listed nodes belong to different clusters; correct the upstream URL");
    }
    Ok(SlotMap::from_views(&views))
}

/// The masters of a cluster, in the order of `slots`.
pub(super) fn cluster_masters(seeds: &ClusterSeeds, slots: &SlotMap, tls: &UpstreamTls) -> Vec<ServerTarget> {
    slots.masters.iter().map(|master| cluster_node_target(seeds, &master.address, tls)).collect()
}

fn cluster_node_target(seeds: &ClusterSeeds, address: &Address, tls: &UpstreamTls) -> ServerTarget {
    ServerTarget { endpoint: Endpoint { address: address.clone(), ..seeds.template.clone() }, tls: tls.clone() }
}

pub(super) fn quorum_masters(members: &QuorumMembers, tls: &UpstreamTls) -> Vec<ServerTarget> {
    members.endpoints.iter().map(|endpoint| ServerTarget { endpoint: endpoint.clone(), tls: tls.clone() }).collect()
}

pub(super) fn load_upstream_tls(config: &Config) -> anyhow::Result<UpstreamTls> {
    Ok(ClientTls::load_for_upstream(config)?)
}

/// Runs a future to completion on a temporary single-threaded runtime.
pub(super) fn block_on<T, E: ToString>(work: impl Future<Output = Result<T, E>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime?.block_on(work).map_err(|error| anyhow!(error.to_string()))
}

/// Finds the master's address for a standalone, embedded or Sentinel upstream.
pub(super) fn resolve_master(config: &Config, tls: UpstreamTls) -> anyhow::Result<ServerTarget> {
    let endpoint = match &config.upstream {
        Upstream::Standalone(endpoint) => endpoint.clone(),
        Upstream::Embedded => {
            let socket = embedded::running_server_socket(config.data_dir.as_deref())?.context(NO_EMBEDDED_SERVER)?;
            Endpoint::from_address(Address::Unix(socket))
        }
        Upstream::Sentinel(sentinels) => {
            block_on(sentinel::find_master(sentinels, &Connector::with_tls(tls.clone()), REPLY_TIMEOUT))?
        }
        Upstream::Quorum(_) | Upstream::Cluster(_) => return Err(anyhow!("the upstream has several masters")),
    };
    Ok(ServerTarget { endpoint, tls })
}

//! Direct connections to the configured upstream, for subcommands that bypass Lockgate.

use std::cell::RefCell;
use std::future::ready;
use std::io;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::client::{BlockingClient, ServerTarget};
use super::{EXIT_FAILURE, report_config_problems};
use lockgate_config as config;
use lockgate_config::url::{Address, Endpoint, Upstream};
use lockgate_config::{Config, ConfigSources};
use lockgate_core::domain::Db;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_store::companion::KeyLayout;
use lockgate_telemetry::log::print_error;
use lockgate_tls::ClientTls;
use lockgate_upstream::call::{CallError, Caller};
use lockgate_upstream::cluster::ClusterSeeds;
use lockgate_upstream::cluster::identity::ClusterIdentity;
use lockgate_upstream::cluster::map::{ClusterView, SlotMap};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::connect::Connector;
use lockgate_upstream::{embedded, sentinel};

/// Timeout for connecting and for each reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A blocking connection to one upstream server.
#[derive(Clone)]
pub(super) struct DirectConnection {
    client: Rc<RefCell<BlockingClient>>,
    /// The database of the URL.
    pub db: Db,
}

/// One connection to each master that stores locks.
pub(super) struct LockMasters {
    /// All masters of a cluster, the reachable masters of a quorum, or the single master.
    pub connections: Vec<DirectConnection>,
    /// The number of masters that must have a lock for it to count as held.
    pub required_votes: usize,
    /// The slot map, if the upstream is a cluster.
    slots: Option<SlotMap>,
}

impl LockMasters {
    /// Loads the configuration and connects to its upstream. Prints any error to standard error.
    pub(super) fn open(sources: &ConfigSources) -> Result<(Config, LockMasters), ExitCode> {
        let config = config::load(sources).map_err(|problems| report_config_problems(&problems))?.config;
        match LockMasters::connect(&config) {
            Ok(masters) => Ok((config, masters)),
            Err(reason) => {
                print_error(format_args!("could not query the upstream: {reason}"));
                Err(ExitCode::from(EXIT_FAILURE))
            }
        }
    }

    fn connect(config: &Config) -> Result<LockMasters, String> {
        let connect_to = |server: &ServerTarget| {
            DirectConnection::connect(server, REPLY_TIMEOUT)
                .map_err(|error| format!("could not connect to {server}: {error}"))
        };
        match &config.upstream {
            Upstream::Cluster(seeds) => {
                let tls = load_upstream_tls(config)?;
                let slots = fetch_slot_map(seeds, &tls, REPLY_TIMEOUT)?;
                let connections =
                    cluster_masters(seeds, &slots, &tls).iter().map(connect_to).collect::<Result<_, _>>()?;
                Ok(LockMasters { connections, required_votes: 1, slots: Some(slots) })
            }
            Upstream::Quorum(members) => {
                let tls = load_upstream_tls(config)?;
                let servers = members
                    .endpoints
                    .iter()
                    .map(|endpoint| ServerTarget { endpoint: endpoint.clone(), tls: tls.clone() });
                let (connections, failures): (Vec<_>, Vec<_>) =
                    servers.map(|server| connect_to(&server)).partition(Result::is_ok);
                let required_votes = members.endpoints.len() / 2 + 1;
                if connections.len() < required_votes {
                    let reason: Vec<String> = failures.into_iter().filter_map(Result::err).collect();
                    return Err(format!("too few quorum masters are reachable: {}", reason.join("; ")));
                }
                Ok(LockMasters {
                    connections: connections.into_iter().flatten().collect(),
                    required_votes,
                    slots: None,
                })
            }
            _ => Ok(LockMasters {
                connections: vec![connect_to(&resolve_master(config)?)?],
                required_votes: 1,
                slots: None,
            }),
        }
    }

    /// The master that serves `key`.
    pub(super) fn master_for(&self, key: &[u8]) -> &DirectConnection {
        let index = self.slots.as_ref().and_then(|slots| slots.master_index(Slot::for_key(key)));
        &self.connections[index.unwrap_or(0)]
    }

    /// The naming scheme of companion keys on this upstream.
    pub(super) fn layout(&self) -> KeyLayout {
        if self.slots.is_some() { KeyLayout::BySlot } else { KeyLayout::Plain }
    }
}

/// Fetches the slot map of the cluster that most of the seed nodes belong to.
pub(super) fn fetch_slot_map(
    seeds: &ClusterSeeds,
    tls: &Option<Arc<ClientTls>>,
    timeout: Duration,
) -> Result<SlotMap, String> {
    let mut identity = ClusterIdentity::new(&seeds.addresses);
    let (mut views, mut errors) = (Vec::new(), Vec::new());
    for address in &seeds.addresses {
        if !identity.needs_vote(&views) {
            break;
        }
        let server = ServerTarget {
            endpoint: Endpoint { address: address.clone(), ..seeds.template.clone() },
            tls: tls.clone(),
        };
        let result =
            DirectConnection::connect(&server, timeout).and_then(|connection| connection.query(&["CLUSTER", "NODES"]));
        let view = result.map_err(|error| error.to_string()).and_then(|reply| match decode(&reply) {
            Ok(Value::Error(line)) => Err(String::from_utf8_lossy(line).into_owned()),
            Ok(value) => Ok(ClusterView::parse(value.as_str().unwrap_or_default(), address, seeds.template.is_tls)),
            Err(error) => Err(error.to_string()),
        });
        match view {
            Ok(view) if view.has_slots() => views.push((address.clone(), view)),
            Ok(_) => errors.push(format!("{address}: no node of its cluster serves any slot")),
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    if views.is_empty() {
        return Err(errors.join("; "));
    }
    let views = identity.select(views);
    if views.is_empty() {
        return Err("the listed nodes belong to different clusters; correct the upstream URL".to_owned());
    }
    Ok(SlotMap::from_views(&views))
}

/// The masters of a cluster, in the order of `slots`.
pub(super) fn cluster_masters(
    seeds: &ClusterSeeds,
    slots: &SlotMap,
    tls: &Option<Arc<ClientTls>>,
) -> Vec<ServerTarget> {
    let masters = slots.masters.iter().map(|master| ServerTarget {
        endpoint: Endpoint { address: master.address.clone(), ..seeds.template.clone() },
        tls: tls.clone(),
    });
    masters.collect()
}

/// The TLS settings for the upstream, or `None` if it does not use TLS.
pub(super) fn load_upstream_tls(config: &Config) -> Result<Option<Arc<ClientTls>>, String> {
    ClientTls::for_upstream(config).map_err(|error| error.to_string())
}

impl DirectConnection {
    /// Connects within `timeout`.
    pub(super) fn connect(server: &ServerTarget, timeout: Duration) -> io::Result<DirectConnection> {
        let client = server.connect(timeout)?;
        Ok(DirectConnection { client: Rc::new(RefCell::new(client)), db: server.endpoint.db })
    }

    /// Pipelines the commands and returns their raw replies in order.
    pub(super) fn pipeline<W: AsRef<[u8]>>(&self, commands: &[Vec<W>]) -> io::Result<Vec<Vec<u8>>> {
        let mut client = self.client.borrow_mut();
        for args in commands {
            let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
            client.send(&args)?;
        }
        commands.iter().map(|_| client.read_reply(Instant::now() + REPLY_TIMEOUT)).collect()
    }

    /// Subscribes to a channel and unsubscribes again. Returns the raw confirmation or error.
    pub(super) fn probe_subscribe(&self, channel: &str) -> io::Result<Vec<u8>> {
        let mut client = self.client.borrow_mut();
        client.send(&[b"SUBSCRIBE", channel.as_bytes()])?;
        let reply = client.read_frame(Instant::now() + REPLY_TIMEOUT)?;
        if reply.first() == Some(&b'>') {
            client.send(&[b"UNSUBSCRIBE", channel.as_bytes()])?;
            client.read_frame(Instant::now() + REPLY_TIMEOUT)?;
        }
        Ok(reply)
    }

    /// Sends one command and returns its raw reply.
    pub(super) fn query<W: AsRef<[u8]>>(&self, args: &[W]) -> io::Result<Vec<u8>> {
        let mut client = self.client.borrow_mut();
        let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
        client.send(&args)?;
        client.read_reply(Instant::now() + REPLY_TIMEOUT)
    }
}

/// Blocks inside `call` and returns a future that is already complete.
impl Caller for DirectConnection {
    fn call(&self, request: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, CallError>> + 'static {
        let mut client = self.client.borrow_mut();
        ready(match client.send_raw(&request) {
            Err(error) => Err(CallError::Unavailable(error.to_string())),
            Ok(()) => {
                client.read_reply(Instant::now() + REPLY_TIMEOUT).map_err(|error| CallError::Lost(error.to_string()))
            }
        })
    }
}

/// Runs a future to completion on a temporary single-threaded runtime.
pub(super) fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work))
}

/// Resolves the configured upstream's master, or the first one if there are several.
pub(super) fn resolve_master(config: &Config) -> Result<ServerTarget, String> {
    let tls = load_upstream_tls(config)?;
    let endpoint = match &config.upstream {
        Upstream::Standalone(endpoint) => endpoint.clone(),
        Upstream::Quorum(members) => members.first().clone(),
        Upstream::Embedded => {
            let socket = embedded::running_socket(config.data_dir.as_deref())
                .ok_or("no embedded upstream is running in this data directory; set one with --upstream")?;
            Endpoint::at(Address::Unix(socket))
        }
        Upstream::Cluster(seeds) => {
            let slots = fetch_slot_map(seeds, &tls, REPLY_TIMEOUT)?;
            return cluster_masters(seeds, &slots, &tls)
                .into_iter()
                .next()
                .ok_or_else(|| "the cluster has no master".to_owned());
        }
        Upstream::Sentinel(sentinels) => {
            let connector = Connector::with_tls(tls.clone());
            block_on(sentinel::find_master(sentinels, &connector, REPLY_TIMEOUT))
                .map_err(|error| error.to_string())??
        }
    };
    Ok(ServerTarget { endpoint, tls })
}

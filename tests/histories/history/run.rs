//! Executes one run: starts the upstream, two nodes behind fault-injecting relays and the clients, injects faults, and records the final
//! state.

use super::check;
use super::client::Client;
use super::faults::{FaultTargets, NodeHandle, ServerFaults};
use super::libraries;
use super::linearizability;
use super::modes;
use super::multi_server::{KeyReader, MultiServerUpstream};
use super::namespace;
use super::observers;
use super::record::{self, End, Record, Recorder, Setup, Topology};
use super::servers::{DirectClient, Persistence, Servers};
use super::workload::WireExt;
use super::workload::{
    SET_NX_WAIT_MS, TICKET_KEY, TICKET_MS, Workload, WorkloadClient, WorkloadProfile, data_key, guarded_key,
};
use fastrand::Rng;
use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Lockgate, Reply, ServerKind, Wire, poll_until};
use std::net::SocketAddr;
use std::panic::catch_unwind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The configuration of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunConfig {
    pub name: &'static str,
    pub server: ServerKind,
    pub profile: WorkloadProfile,
    /// Whether faults are injected.
    pub has_faults: bool,
    /// Whether locks are taken from their holders, by `LOCK.FORCE` and by `DEL` directly on the server.
    pub forces_locks: bool,
    /// Whether redis-py and ioredis run as additional clients.
    pub has_libraries: bool,
    /// Whether the run uses a network namespace, in which packets can be dropped.
    pub in_namespace: bool,
    pub server_faults: ServerFaults,
    pub topology: Topology,
}

const NO_FAULTS: RunConfig = RunConfig {
    name: "calm",
    server: ServerKind::Redis70,
    profile: WorkloadProfile::Busy,
    has_faults: false,
    forces_locks: false,
    has_libraries: false,
    in_namespace: false,
    server_faults: ServerFaults::Stops,
    topology: Topology::Single,
};

impl RunConfig {
    pub const ALL: [Self; 12] = [
        NO_FAULTS,
        Self { name: "stormy", has_faults: true, ..NO_FAULTS },
        Self { name: "stormy-8.6", has_faults: true, server: ServerKind::Redis86, ..NO_FAULTS },
        Self { name: "rough", forces_locks: true, ..NO_FAULTS },
        Self { name: "stormy-valkey", has_faults: true, forces_locks: true, server: ServerKind::Valkey91, ..NO_FAULTS },
        Self { name: "libraries", has_libraries: true, ..NO_FAULTS },
        Self { name: "libraries-stormy", has_libraries: true, has_faults: true, ..NO_FAULTS },
        Self { name: "namespace", has_faults: true, in_namespace: true, ..NO_FAULTS },
        Self { name: "quiet", profile: WorkloadProfile::Quiet, ..NO_FAULTS },
        Self { name: "leaving", profile: WorkloadProfile::Disconnecting, ..NO_FAULTS },
        Self { name: "restart", has_faults: true, server_faults: ServerFaults::Restarts, ..NO_FAULTS },
        Self { name: "failover", has_faults: true, server_faults: ServerFaults::Failovers, ..NO_FAULTS },
    ];

    pub fn of_seed(seed: u64, topology: Topology) -> Self {
        let name = match topology {
            Topology::Single => return Self::of_one_server(seed),
            Topology::Sentinel => "sentinel",
            Topology::Cluster => "cluster",
            Topology::Quorum => "quorum",
        };
        let server = ServerKind::ALL[usize::try_from(seed % 3).unwrap()];
        Self {
            name,
            topology,
            server,
            profile: WorkloadProfile::Paced,
            has_faults: true,
            forces_locks: seed % 5 == 4,
            ..NO_FAULTS
        }
    }

    fn client_count(self) -> usize {
        let is_light = matches!(self.profile, WorkloadProfile::Quiet | WorkloadProfile::Paced);
        if is_light { QUIET_CLIENT_COUNT } else { CLIENT_COUNT }
    }

    /// Returns the base name of the run's files.
    fn file_stem(self, seed: u64) -> String {
        if self.topology == Topology::Single { seed.to_string() } else { format!("{}-{seed}", self.name) }
    }

    fn of_one_server(seed: u64) -> Self {
        let all = Self::ALL.len() as u64;
        let mut variant = Self::ALL[usize::try_from(seed % all).unwrap()];
        variant.in_namespace &= std::env::var_os("LOCKGATE_HISTORY_NO_NAMESPACE").is_none();
        if variant.server_faults != ServerFaults::Stops && seed / all % 2 == 1 {
            // Use the quiet workload, so that other traffic does not mask a wake-up that was lost with the server.
            return Self { profile: WorkloadProfile::Quiet, ..variant };
        }
        variant
    }
}

const NODE_TIMEOUT_MS: u64 = 1000;
const GRACE_MS: u64 = 3000;
const POSITION_RESERVED_MS: u64 = 5000;
const CLIENT_COUNT: usize = 10;
const QUIET_CLIENT_COUNT: usize = 7;
/// A reply counts as missing if it has not arrived this long after the end of the workload.
const MISSING_REPLY_TIMEOUT: Duration = Duration::from_secs(40);
/// All leases, reserved positions and registrations expire within this time.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the workload for about the given time, plus the time of the faults on a multi-server upstream, and returns the recording.
pub fn run(seed: u64, variant: RunConfig, duration: Duration) -> Vec<Record> {
    if !variant.in_namespace {
        return Run::new(seed, variant, duration).execute();
    }
    // A network namespace applies to one thread and its children, so use a new thread.
    std::thread::scope(|scope| {
        let in_network = scope.spawn(|| {
            namespace::enter().expect("a network namespace, or LOCKGATE_HISTORY_NO_NAMESPACE=1 to skip packet loss");
            Run::new(seed, variant, duration).execute()
        });
        in_network.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

struct Run {
    seed: u64,
    variant: RunConfig,
    duration: Duration,
    /// The upstream. With a multi-server upstream, this server only stores the fence-checked counters.
    servers: Arc<Servers>,
    fleet: Option<MultiServerUpstream>,
    recorder: Arc<Recorder>,
    fault_targets: FaultTargets,
}

impl Run {
    fn new(seed: u64, variant: RunConfig, duration: Duration) -> Self {
        let bind = ["--bind", "127.0.0.1", "127.0.1.1", "127.0.1.2"];
        let keeps = match variant.server_faults {
            ServerFaults::Restarts if Self::rng_of(seed, 2).bool() => Persistence::AppendOnly,
            ServerFaults::Restarts => Persistence::Snapshot,
            ServerFaults::Stops | ServerFaults::Failovers => Persistence::Nothing,
        };
        let has_replica = variant.server_faults == ServerFaults::Failovers;
        let extra: &[&str] = if variant.in_namespace { &bind } else { &[] };
        let servers = Arc::new(Servers::start(variant.server, keeps, has_replica, extra));
        // Any one seed runs with `wait_replicas` on one topology, and without it on the other.
        let waits_for_replicas = (seed % 2 == 1) == (variant.topology == Topology::Sentinel);
        let fleet = (variant.topology != Topology::Single)
            .then(|| MultiServerUpstream::start(variant.topology, variant.server, waits_for_replicas));
        let recorder = Arc::new(Recorder::new(Setup {
            seed,
            variant: variant.name.into(),
            server: variant.server.name().into(),
            node_timeout_ms: NODE_TIMEOUT_MS,
            place_kept_ms: POSITION_RESERVED_MS,
            topology: variant.topology,
            grace_ms: GRACE_MS,
        }));
        let upstreams: Vec<Relay> = (0..2).map(|number| upstream(number, variant, servers.port())).collect();
        let nodes = (0..2).map(|number| match &fleet {
            Some(fleet) => node(number, fleet.url(number), fleet.config()),
            None => node(number, format!("redis://{}", upstreams[number].addr()), String::new()),
        });
        let parts = FaultTargets {
            recorder: Arc::clone(&recorder),
            nodes: nodes.collect(),
            upstreams,
            servers: Arc::clone(&servers),
            side: Mutex::new(DirectClient::new(&servers)),
            server_faults: variant.server_faults,
            in_namespace: variant.in_namespace,
        };
        Self { seed, variant, duration, servers, fleet, recorder, fault_targets: parts }
    }

    fn rng(&self, of: u64) -> Rng {
        Self::rng_of(self.seed, of)
    }

    fn rng_of(seed: u64, of: u64) -> Rng {
        Rng::with_seed(seed.wrapping_mul(1_000_003).wrapping_add(of))
    }

    fn execute(self) -> Vec<Record> {
        let node_addrs: Vec<SocketAddr> =
            self.fault_targets.nodes.iter().map(|node| node.client_relay.addr()).collect();
        let end_at = Instant::now() + self.duration;
        let deadline = end_at + MISSING_REPLY_TIMEOUT;
        let stop_observers = AtomicBool::new(false);
        let keys: Vec<String> = (0..3).map(|number| format!("h:{number}")).collect();
        let all_keys: Vec<String> = keys.iter().cloned().chain([TICKET_KEY.to_owned()]).collect();
        let mut observer = Wire::connect(node_addrs[0]);
        let world = Arc::new(Workload {
            recorder: Arc::clone(&self.recorder),
            keys: keys.clone(),
            should_stop: AtomicBool::new(false),
            topology: self.variant.topology,
            waiting_calls: Mutex::default(),
            profile: self.variant.profile,
            forces_locks: self.variant.forces_locks,
            supports_transfer: !observer.run("LOCK.FORCE").text().contains("unknown command"),
        });
        std::thread::scope(|scope| {
            let world = &world;
            let client = |node| Client::new(&self.recorder, &node_addrs, node, deadline);
            scope.spawn(|| self.observe_keys(world, &all_keys, &stop_observers));
            for node in 0..2 {
                let stop_observers = &stop_observers;
                let ticking = client(node);
                scope.spawn(move || observers::run_ticks(world, ticking, node, stop_observers));
                let client = client(node);
                let rng = self.rng(50 + node as u64);
                // `LOCK.POSITION` makes the node read the key, which would mask a lost wake-up.
                if self.variant.profile != WorkloadProfile::Quiet {
                    scope.spawn(move || observers::poll_positions(world, client, rng, stop_observers));
                }
            }
            let clients = (0..self.variant.client_count()).map(|number| {
                let workload_client = WorkloadClient {
                    workload: Arc::clone(world),
                    number,
                    rng: self.rng(100 + number as u64),
                    client: client(number % 2),
                    direct: DirectClient::new(&self.servers),
                    sessions: 0,
                    in_flight_fence: None,
                };
                scope.spawn(|| workload_client.run())
            });
            let mut clients: Vec<_> = clients.collect();
            clients.extend((0..modes::CLIENT_COUNT).map(|number| {
                let client = client(number % 2);
                let rng = self.rng(200 + number as u64);
                scope.spawn(move || modes::run_rounds(world, client, rng))
            }));
            let libraries = self.variant.has_libraries.then(|| {
                scope.spawn(|| {
                    libraries::run_library_clients(&self.recorder, self.seed, &node_addrs, &keys, self.duration)
                })
            });
            let mut panics: Vec<_> =
                scope.spawn(|| self.inject_faults(&keys, end_at)).join().err().into_iter().collect();
            world.should_stop.store(true, Ordering::SeqCst);
            panics.extend(
                clients.into_iter().chain(libraries).filter_map(|workload_client| workload_client.join().err()),
            );
            stop_observers.store(true, Ordering::SeqCst);
            if let Some(panic) = panics.pop() {
                record::save(&self.recorder.records_snapshot(), &recording(self.seed, self.variant));
                self.save_logs();
                std::panic::resume_unwind(panic);
            }
        });
        self.record_final_state(&all_keys);
        self.recorder.records_snapshot()
    }

    /// Injects faults, and returns when the clients should stop. The last part of the run has no faults, so that recovery can be checked.
    fn inject_faults(&self, keys: &[String], end_at: Instant) {
        if let Some(fleet) = &self.fleet {
            std::thread::sleep(self.duration / 4);
            fleet.inject_all_faults(&self.fault_targets, keys, self.rng(1));
            return std::thread::sleep(self.duration * 3 / 4);
        }
        if self.variant.has_faults {
            self.fault_targets.inject_faults(self.rng(1), end_at - self.duration / 3);
        }
        std::thread::sleep(end_at.saturating_duration_since(Instant::now()));
    }

    fn observe_keys(&self, world: &Workload, keys: &[String], should_stop: &AtomicBool) {
        let mut side = DirectClient::new(&self.servers);
        let mut reader = self.fleet.as_ref().map(KeyReader::new);
        let mget: Vec<&str> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
        let reads = || match &mut reader {
            Some(reader) => reader.values(keys),
            None => Some(side.call(&mget)?.items().to_vec()),
        };
        observers::observe_keys(world, keys, reads, should_stop);
    }

    fn leftovers(&self, side: &mut DirectClient) -> Vec<String> {
        match &self.fleet {
            Some(fleet) => fleet.on_masters(leftovers),
            None => leftovers(&mut |args| side.call_until_answered(args)),
        }
    }

    /// Waits for all lock state to be cleaned up, and records the final state.
    fn record_final_state(&self, keys: &[String]) {
        let mut side = DirectClient::new(&self.servers);
        let mut end = End::default();
        let mut is_clean = || {
            end.left = self.leftovers(&mut side);
            let reported = self.keys_with_waiters(keys);
            end.waited_for = reported.clone().unwrap_or_default();
            end.left.is_empty() && reported.is_some_and(|waited_for| waited_for.is_empty())
        };
        let went = poll_until(CLEANUP_TIMEOUT, || is_clean().then_some(()));
        let has_replicas = matches!(self.variant.topology, Topology::Sentinel | Topology::Cluster);
        if went.is_none() && (has_replicas || self.variant.server_faults != ServerFaults::Stops) {
            // A failover or a restart from older data can bring back the registration of a waiter that has left.
            let before = self.leftovers(&mut DirectClient::new(&self.servers));
            let cleaned =
                self.fault_targets.nodes.iter().map(|node| Wire::connect(node.client_relay.addr()).run("LOCK.CLEANUP"));
            let cleaned: Vec<Reply> = cleaned.collect();
            if is_clean() {
                eprintln!("seed {}: LOCK.CLEANUP removed {cleaned:?}, of {before:?}", self.seed);
            }
        }
        end.at_us = self.recorder.now_us();
        let read = |reply| match reply {
            Reply::Bulk(number) => Some(String::from_utf8_lossy(&number).parse().unwrap()),
            _ => None,
        };
        for key in keys {
            end.data.extend(
                read(side.call_until_answered(&["HGET", &data_key(key), "number"])).map(|number| (key.clone(), number)),
            );
            let guarded = match &self.fleet {
                Some(fleet) => fleet.get(&guarded_key(key)),
                None => side.call_until_answered(&["GET", &guarded_key(key)]),
            };
            end.guarded.extend(read(guarded).map(|number| (key.clone(), number)));
        }
        self.recorder.record(Record::End(end));
        self.save_logs();
    }

    /// Returns the keys for which a node reports waiters, or `None` if a node answered with an error.
    fn keys_with_waiters(&self, keys: &[String]) -> Option<Vec<String>> {
        let mut waited_for = Vec::new();
        for (number, node) in self.fault_targets.nodes.iter().enumerate() {
            let mut observer = Wire::connect(node.client_relay.addr());
            for key in keys {
                match observer.call_reply(&["LOCK.INFO", key]) {
                    Reply::Error(_) => return None,
                    info if info.field("waiters") == Reply::Int(0) => {}
                    info => waited_for.push(format!("node {number}: {info:?}")),
                }
            }
        }
        Some(waited_for)
    }

    fn save_logs(&self) {
        for node in &self.fault_targets.nodes {
            let mut wrote = node.earlier_output.lock().unwrap().clone();
            if let Some(lockgate) = node.lockgate.lock().unwrap().as_ref() {
                wrote += &lockgate.output();
            }
            let name = format!("{}.{}.log", self.variant.file_stem(self.seed), node.name);
            std::fs::write(record::folder().join(name), wrote).unwrap();
        }
    }
}

/// Returns the keys, with their contents, that should not exist once all locks are free and nobody waits.
fn leftovers(asks: &mut dyn FnMut(&[&str]) -> Reply) -> Vec<String> {
    let keys = asks(&["KEYS", "*"]);
    let mut names: Vec<String> = keys.items().iter().map(Reply::text).collect();
    // The notes of an interrupted recovery stay until they expire, and so do the roster of a round for slots and an unused promotion.
    let staying = ["fence", "leader", "life", "nodes", "notes", "promotions", "slots", "slot-notes"]
        .map(|name| format!("lockgate:{name}"));
    names.retain(|name| !name.starts_with("data:") && !staying.iter().any(|stays| name.starts_with(stays)));
    names.sort();
    let tells = |name: String| {
        let read = match name.get(.."lockgate:q:".len()) {
            Some("lockgate:q:") => "HGETALL",
            Some("lockgate:h:") => "ZCARD",
            _ => "GET",
        };
        format!("{name} = {:?}", asks(&[read, &name]))
    };
    names.into_iter().map(tells).collect()
}

fn upstream(number: usize, variant: RunConfig, server_port: u16) -> Relay {
    let host = if variant.in_namespace { namespace::server_address(number) } else { "127.0.0.1".into() };
    Relay::start(format!("{host}:{server_port}").parse().unwrap())
}

fn node(number: usize, url: String, settings: String) -> NodeHandle {
    let starts = move |name: &str| Lockgate::serve(&["--upstream", &url], Some(&format!("{settings}{}", config(name))));
    let name = ["a", "b"][number].to_owned();
    let lockgate = starts(&name);
    NodeHandle {
        client_relay: Relay::start(lockgate.addr()),
        lockgate: Mutex::new(Some(lockgate)),
        start_process: Box::new(starts),
        name,
        earlier_output: Mutex::default(),
    }
}

/// Returns a node's configuration. Its timeouts are short, so that many faults fit into a run.
fn config(name: &str) -> String {
    format!(
        "admin = \"off\"\n[nodes]\nid = \"{name}\"\nheartbeat = \"200ms\"\ntimeout = \"{NODE_TIMEOUT_MS}ms\"\n\
         [failover]\ngrace = \"{GRACE_MS}ms\"\n\
         [links]\nconnect_timeout = \"1s\"\nreply_timeout = \"1s\"\nretry_base = \"20ms\"\nretry_max = \"300ms\"\n\
         [[lock_keys]]\nmatch = \"h:*\"\nwait = \"{SET_NX_WAIT_MS}ms\"\n\
         [[lock_keys]]\nmatch = \"{TICKET_KEY}\"\npoll_ticket = \"{TICKET_MS}ms\"\n"
    )
}

fn recording(seed: u64, variant: RunConfig) -> PathBuf {
    record::folder().join(format!("{}.jsonl", variant.file_stem(seed)))
}

/// Runs and checks one history, and returns its statistics and the kind of each fault. The error says how to reproduce the failure.
pub fn run_and_check(
    seed: u64,
    variant: RunConfig,
    duration: Duration,
) -> Result<(check::RunStats, Vec<String>), String> {
    let test = match variant.topology {
        Topology::Single => "cargo test --test histories on_one_server".into(),
        _ => format!("LOCKGATE_HISTORY_TOPOLOGY={} cargo test --test histories on_topologies", variant.name),
    };
    let again = format!("the same draws again: LOCKGATE_HISTORY_SEED={seed} {test} -- --ignored");
    let history = catch_unwind(|| run(seed, variant, duration)).map_err(|panic| {
        let output = panic.downcast_ref::<String>().cloned();
        let output =
            output.or_else(|| panic.downcast_ref::<&str>().map(|output| output.to_string())).unwrap_or_default();
        format!("seed {seed} ({}) did not come to its end: {output}\n{again}", variant.name)
    })?;
    let path = recording(seed, variant);
    record::save(&history, &path);
    let (mut found, mut count) = check::check(&history);
    let (foreign, checked_count) = linearizability::check_linearizability(&history);
    found.extend(foreign);
    count.linearized += checked_count.operations;
    count.undecided += checked_count.undecided;
    if found.is_empty() {
        let kind = |record: &Record| match record {
            Record::Fault(fault) => fault.what.split([' ', '(']).next().map(str::to_owned),
            _ => None,
        };
        return Ok((count, history.iter().filter_map(kind).collect()));
    }
    let shown: Vec<String> = found.iter().take(5).map(|violation| format!("- {violation}")).collect();
    Err(format!(
        "seed {seed} ({}): {} violations\n{}\n{again}\n\
         the same recording again: LOCKGATE_HISTORY_FILE={} cargo test --test histories recording -- --ignored",
        variant.name,
        found.len(),
        shown.join("\n"),
        path.display()
    ))
}

/// Deletes the files of a run that passed.
pub fn delete_files(seed: u64, variant: RunConfig) {
    let Ok(folder) = std::fs::read_dir(record::folder()) else { return };
    let begins = format!("{}.", variant.file_stem(seed));
    for file in folder.flatten().filter(|file| file.file_name().to_string_lossy().starts_with(&begins)) {
        let _ = std::fs::remove_file(file.path());
    }
}

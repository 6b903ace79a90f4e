//! Executes one run: starts the upstream, two nodes behind fault-injecting relays and the clients, injects faults, and records the final
//! state.

use super::check;
use super::client::Client;
use super::faults::{Mishaps, NodeParts, Parts};
use super::fleet::{Fleet, Looker};
use super::foreign;
use super::gate::Gate;
use super::libraries;
use super::namespace;
use super::people::WireExt;
use super::people::{Manner, Person, SET_NX_WAIT_MS, TICKET_KEY, TICKET_MS, World, data_key, guarded_key};
use super::record::{self, End, Record, Recorder, Setup, Topology};
use super::servers::{Keeps, Servers, Side};
use super::watchers;
use fastrand::Rng;
use lockgate_testkit::{Lockgate, Reply, ServerKind, Wire, within};
use std::net::SocketAddr;
use std::panic::catch_unwind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The configuration of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Variant {
    pub name: &'static str,
    pub server: ServerKind,
    pub manner: Manner,
    /// Whether faults are injected.
    pub has_faults: bool,
    /// Whether locks are taken from their holders, by `LOCK.FORCE` and by `DEL` directly on the server.
    pub is_rough: bool,
    /// Whether redis-py and ioredis run as additional clients.
    pub has_libraries: bool,
    /// Whether the run uses a network namespace, in which packets can be dropped.
    pub in_namespace: bool,
    pub mishaps: Mishaps,
    pub topology: Topology,
}

const CALM: Variant = Variant {
    name: "calm",
    server: ServerKind::Redis70,
    manner: Manner::Busy,
    has_faults: false,
    is_rough: false,
    has_libraries: false,
    in_namespace: false,
    mishaps: Mishaps::Stops,
    topology: Topology::Single,
};

impl Variant {
    pub const ALL: [Self; 12] = [
        CALM,
        Self { name: "stormy", has_faults: true, ..CALM },
        Self { name: "stormy-8.2", has_faults: true, server: ServerKind::Redis82, ..CALM },
        Self { name: "rough", is_rough: true, ..CALM },
        Self { name: "stormy-valkey", has_faults: true, is_rough: true, server: ServerKind::Valkey91, ..CALM },
        Self { name: "libraries", has_libraries: true, ..CALM },
        Self { name: "libraries-stormy", has_libraries: true, has_faults: true, ..CALM },
        Self { name: "namespace", has_faults: true, in_namespace: true, ..CALM },
        Self { name: "quiet", manner: Manner::Quiet, ..CALM },
        Self { name: "leaving", manner: Manner::Leaving, ..CALM },
        Self { name: "restart", has_faults: true, mishaps: Mishaps::Restarts, ..CALM },
        Self { name: "failover", has_faults: true, mishaps: Mishaps::Failovers, ..CALM },
    ];

    pub fn of_seed(seed: u64, topology: Topology) -> Self {
        let name = match topology {
            Topology::Single => return Self::of_one_server(seed),
            Topology::Sentinel => "sentinel",
            Topology::Cluster => "cluster",
            Topology::Quorum => "quorum",
        };
        let server = ServerKind::ALL[usize::try_from(seed % 3).unwrap()];
        Self { name, topology, server, manner: Manner::Paced, has_faults: true, is_rough: seed % 5 == 4, ..CALM }
    }

    /// Returns the base name of the run's files.
    fn file_stem(self, seed: u64) -> String {
        if self.topology == Topology::Single { seed.to_string() } else { format!("{}-{seed}", self.name) }
    }

    fn of_one_server(seed: u64) -> Self {
        let all = Self::ALL.len() as u64;
        let variant = Self::ALL[usize::try_from(seed % all).unwrap()];
        if variant.mishaps != Mishaps::Stops && seed / all % 2 == 1 {
            // Use the quiet workload, so that other traffic does not mask a wake-up that was lost with the server.
            return Self { manner: Manner::Quiet, ..variant };
        }
        variant
    }
}

const NODE_TIMEOUT_MS: u64 = 1000;
const PLACE_KEPT_MS: u64 = 5000;
const PEOPLE: usize = 10;
const QUIET_PEOPLE: usize = 7;
/// A reply counts as missing if it has not arrived this long after the end of the workload.
const MENDED_FOR: Duration = Duration::from_secs(40);
/// All leases, reserved positions and registrations expire within this time.
const ALL_GONE: Duration = Duration::from_secs(60);

/// Runs the workload for about the given time, plus the time of the faults on a multi-server upstream, and returns the recording.
pub fn run(seed: u64, variant: Variant, lasts: Duration) -> Vec<Record> {
    if !variant.in_namespace {
        return Run::new(seed, variant, lasts).goes();
    }
    // A network namespace applies to one thread and its children, so use a new thread.
    std::thread::scope(|scope| {
        let in_network = scope.spawn(|| match namespace::enter() {
            Ok(()) => Run::new(seed, variant, lasts).goes(),
            Err(why) => {
                eprintln!("no network of our own here ({why}); the relays alone break links");
                Run::new(seed, Variant { in_namespace: false, ..variant }, lasts).goes()
            }
        });
        in_network.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

struct Run {
    seed: u64,
    variant: Variant,
    lasts: Duration,
    /// The upstream. With a multi-server upstream, this server only stores the fence-checked counters.
    servers: Arc<Servers>,
    fleet: Option<Fleet>,
    recorder: Arc<Recorder>,
    parts: Parts,
}

impl Run {
    fn new(seed: u64, variant: Variant, lasts: Duration) -> Self {
        let bind = ["--bind", "127.0.0.1", "127.0.1.1", "127.0.1.2"];
        let keeps = match variant.mishaps {
            Mishaps::Restarts if Self::rng_of(seed, 2).bool() => Keeps::Log,
            Mishaps::Restarts => Keeps::Snapshot,
            Mishaps::Stops | Mishaps::Failovers => Keeps::Nothing,
        };
        let has_replica = variant.mishaps == Mishaps::Failovers;
        let extra: &[&str] = if variant.in_namespace { &bind } else { &[] };
        let servers = Arc::new(Servers::start(variant.server, keeps, has_replica, extra));
        let fleet = (variant.topology != Topology::Single)
            .then(|| Fleet::start(variant.topology, variant.server, seed % 2 == 1));
        let recorder = Arc::new(Recorder::new(Setup {
            seed,
            variant: variant.name.into(),
            server: variant.server.name().into(),
            node_timeout_ms: NODE_TIMEOUT_MS,
            place_kept_ms: PLACE_KEPT_MS,
            topology: variant.topology,
        }));
        let upstreams: Vec<Gate> = (0..2).map(|number| upstream(number, variant, servers.port())).collect();
        let nodes = (0..2).map(|number| match &fleet {
            Some(fleet) => node(number, fleet.url(number), fleet.config()),
            None => node(number, format!("redis://{}", upstreams[number].addr()), String::new()),
        });
        let parts = Parts {
            recorder: Arc::clone(&recorder),
            nodes: nodes.collect(),
            upstreams,
            servers: Arc::clone(&servers),
            side: Mutex::new(Side::to(&servers)),
            mishaps: variant.mishaps,
            in_namespace: variant.in_namespace,
        };
        Self { seed, variant, lasts, servers, fleet, recorder, parts }
    }

    fn rng(&self, of: u64) -> Rng {
        Self::rng_of(self.seed, of)
    }

    fn rng_of(seed: u64, of: u64) -> Rng {
        Rng::with_seed(seed.wrapping_mul(1_000_003).wrapping_add(of))
    }

    fn goes(self) -> Vec<Record> {
        let doors: Vec<SocketAddr> = self.parts.nodes.iter().map(|node| node.door.addr()).collect();
        let over_at = Instant::now() + self.lasts;
        let gives_up = over_at + MENDED_FOR;
        let all_over = AtomicBool::new(false);
        let keys: Vec<String> = (0..3).map(|number| format!("h:{number}")).collect();
        let all_keys: Vec<String> = keys.iter().cloned().chain([TICKET_KEY.to_owned()]).collect();
        let mut look = Wire::connect(doors[0]);
        let world = Arc::new(World {
            recorder: Arc::clone(&self.recorder),
            keys: keys.clone(),
            is_over: AtomicBool::new(false),
            topology: self.variant.topology,
            board: Mutex::default(),
            manner: self.variant.manner,
            is_rough: self.variant.is_rough,
            has_family: !look.run("LOCK.FORCE").text().contains("unknown command"),
        });
        std::thread::scope(|scope| {
            let client = |node| Client::new(&self.recorder, &doors, node, gives_up);
            scope.spawn(|| self.looks(&world, &all_keys, &all_over));
            for node in 0..2 {
                let client = client(node);
                let (world, all_over) = (&world, &all_over);
                scope.spawn(move || watchers::ticks(world, client, node, all_over));
                let (client, rng) = (Client::new(&self.recorder, &doors, node, gives_up), self.rng(50 + node as u64));
                // `LOCK.POSITION` makes the node read the key, which would mask a lost wake-up.
                if self.variant.manner != Manner::Quiet {
                    scope.spawn(move || watchers::asks_places(world, client, rng, all_over));
                }
            }
            let people =
                if matches!(self.variant.manner, Manner::Quiet | Manner::Paced) { QUIET_PEOPLE } else { PEOPLE };
            let people = (0..people).map(|number| {
                let person = Person {
                    world: Arc::clone(&world),
                    number,
                    rng: self.rng(100 + number as u64),
                    client: client(number % 2),
                    side: Side::to(&self.servers),
                    sessions: 0,
                    unsure_of: None,
                };
                scope.spawn(|| person.lives())
            });
            let people: Vec<_> = people.collect();
            let libraries = self
                .variant
                .has_libraries
                .then(|| scope.spawn(|| libraries::take_part(&self.recorder, self.seed, &doors, &keys, self.lasts)));
            let mut panics: Vec<_> = scope.spawn(|| self.storms(&keys, over_at)).join().err().into_iter().collect();
            world.is_over.store(true, Ordering::SeqCst);
            panics.extend(people.into_iter().chain(libraries).filter_map(|person| person.join().err()));
            all_over.store(true, Ordering::SeqCst);
            if let Some(panic) = panics.pop() {
                record::save(&self.recorder.all(), &recording(self.seed, self.variant));
                self.keep_logs();
                std::panic::resume_unwind(panic);
            }
        });
        self.looks_back(&all_keys);
        self.recorder.all()
    }

    /// Injects faults, and returns when the clients should stop. The last part of the run has no faults, so that recovery can be checked.
    fn storms(&self, keys: &[String], over_at: Instant) {
        if let Some(fleet) = &self.fleet {
            std::thread::sleep(self.lasts / 4);
            fleet.break_everything(&self.parts, keys, self.rng(1));
            return std::thread::sleep(self.lasts * 3 / 4);
        }
        if self.variant.has_faults {
            self.parts.break_things(self.rng(1), over_at - self.lasts / 3);
        }
        std::thread::sleep(over_at.saturating_duration_since(Instant::now()));
    }

    fn looks(&self, world: &World, keys: &[String], is_over: &AtomicBool) {
        let (mut side, mut looker) = (Side::to(&self.servers), self.fleet.as_ref().map(Looker::at));
        let mget: Vec<&str> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
        let reads = || match &mut looker {
            Some(looker) => looker.values(keys),
            None => Some(side.call(&mget)?.items().to_vec()),
        };
        watchers::looks(world, keys, reads, is_over);
    }

    fn leftovers(&self, side: &mut Side) -> Vec<String> {
        match &self.fleet {
            Some(fleet) => fleet.on_masters(leftovers),
            None => leftovers(&mut |words| side.asks(words)),
        }
    }

    /// Waits for all lock state to be cleaned up, and records the final state.
    fn looks_back(&self, keys: &[String]) {
        let mut side = Side::to(&self.servers);
        let mut end = End::default();
        let mut is_clean = || {
            end.left = self.leftovers(&mut side);
            let told = self.waited_for(keys);
            end.waited_for = told.clone().unwrap_or_default();
            end.left.is_empty() && told.is_some_and(|waited_for| waited_for.is_empty())
        };
        let went = within(ALL_GONE, || is_clean().then_some(()));
        let has_replicas = matches!(self.variant.topology, Topology::Sentinel | Topology::Cluster);
        if went.is_none() && (has_replicas || self.variant.mishaps == Mishaps::Failovers) {
            // A failover can bring back the registration of a waiter that has left, if its removal was not replicated.
            let before = self.leftovers(&mut Side::to(&self.servers));
            let cleaned = self.parts.nodes.iter().map(|node| Wire::connect(node.door.addr()).run("LOCK.CLEANUP"));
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
            end.data.extend(read(side.asks(&["HGET", &data_key(key), "number"])).map(|number| (key.clone(), number)));
            let guarded = match &self.fleet {
                Some(fleet) => fleet.get(&guarded_key(key)),
                None => side.asks(&["GET", &guarded_key(key)]),
            };
            end.guarded.extend(read(guarded).map(|number| (key.clone(), number)));
        }
        self.recorder.note(Record::End(end));
        self.keep_logs();
    }

    /// Returns the keys for which a node reports waiters, or `None` if a node answered with an error.
    fn waited_for(&self, keys: &[String]) -> Option<Vec<String>> {
        let mut waited_for = Vec::new();
        for (number, node) in self.parts.nodes.iter().enumerate() {
            let mut look = Wire::connect(node.door.addr());
            for key in keys {
                match look.call_reply(&["LOCK.INFO", key]) {
                    Reply::Error(_) => return None,
                    info if info.field("waiters") == Reply::Int(0) => {}
                    info => waited_for.push(format!("node {number}: {info:?}")),
                }
            }
        }
        Some(waited_for)
    }

    fn keep_logs(&self) {
        for node in &self.parts.nodes {
            let mut wrote = node.wrote.lock().unwrap().clone();
            if let Some(lockgate) = node.lockgate.lock().unwrap().as_ref() {
                wrote += &lockgate.wrote();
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
    names.retain(|name| {
        !["lockgate:fence", "lockgate:leader", "lockgate:life", "data:"].iter().any(|stays| name.starts_with(stays))
    });
    names.sort();
    let tells = |name: String| {
        let read = if name.starts_with("lockgate:q:") { "HGETALL" } else { "GET" };
        format!("{name} = {:?}", asks(&[read, &name]))
    };
    names.into_iter().map(tells).collect()
}

fn upstream(number: usize, variant: Variant, server_port: u16) -> Gate {
    let host = if variant.in_namespace { namespace::server_address(number) } else { "127.0.0.1".into() };
    Gate::before(format!("{host}:{server_port}").parse().unwrap())
}

fn node(number: usize, url: String, settings: String) -> NodeParts {
    let starts = move |name: &str| Lockgate::serve(&["--upstream", &url], Some(&format!("{settings}{}", config(name))));
    let name = ["a", "b"][number].to_owned();
    let lockgate = starts(&name);
    NodeParts {
        door: Gate::before(lockgate.addr()),
        lockgate: Mutex::new(Some(lockgate)),
        starts: Box::new(starts),
        name,
        wrote: Mutex::default(),
    }
}

/// Returns a node's configuration. Its timeouts are short, so that many faults fit into a run.
fn config(name: &str) -> String {
    format!(
        "admin = \"off\"\n[nodes]\nid = \"{name}\"\nheartbeat = \"200ms\"\ntimeout = \"{NODE_TIMEOUT_MS}ms\"\n\
         [links]\nconnect_timeout = \"1s\"\nreply_timeout = \"1s\"\nretry_base = \"20ms\"\nretry_max = \"300ms\"\n\
         [[lock_keys]]\nmatch = \"h:*\"\nwait = \"{SET_NX_WAIT_MS}ms\"\n\
         [[lock_keys]]\nmatch = \"{TICKET_KEY}\"\npoll_ticket = \"{TICKET_MS}ms\"\n"
    )
}

fn recording(seed: u64, variant: Variant) -> PathBuf {
    record::folder().join(format!("{}.jsonl", variant.file_stem(seed)))
}

/// Runs and checks one history, and returns its statistics and the kind of each fault. The error says how to reproduce the failure.
pub fn judge(seed: u64, variant: Variant, lasts: Duration) -> Result<(check::Count, Vec<String>), String> {
    let test = match variant.topology {
        Topology::Single => "cargo test --test histories seeds".into(),
        _ => format!("LOCKGATE_HISTORY_TOPOLOGY={} cargo test --test histories all_topologies", variant.name),
    };
    let again = format!("the same draws again: LOCKGATE_HISTORY_SEED={seed} {test}");
    let history = catch_unwind(|| run(seed, variant, lasts)).map_err(|panic| {
        let said = panic.downcast_ref::<String>().cloned();
        let said = said.or_else(|| panic.downcast_ref::<&str>().map(|said| said.to_string())).unwrap_or_default();
        format!("seed {seed} ({}) did not come to its end: {said}\n{again}", variant.name)
    })?;
    let path = recording(seed, variant);
    record::save(&history, &path);
    let (mut found, mut count) = check::check(&history);
    let (foreign, judged) = foreign::judge(&history);
    found.extend(foreign);
    count.linearized += judged.operations;
    count.undecided += judged.undecided;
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
         the same recording again: LOCKGATE_HISTORY_FILE={} cargo test --test histories recording",
        variant.name,
        found.len(),
        shown.join("\n"),
        path.display()
    ))
}

/// Deletes the files of a run that passed.
pub fn forget(seed: u64, variant: Variant) {
    let Ok(folder) = std::fs::read_dir(record::folder()) else { return };
    let begins = format!("{}.", variant.file_stem(seed));
    for file in folder.flatten().filter(|file| file.file_name().to_string_lossy().starts_with(&begins)) {
        let _ = std::fs::remove_file(file.path());
    }
}

//! Injects faults, chosen by the seed, one at a time. Each is recorded with an interval that covers it completely.

use super::faulty_relay::{Direction, FaultyRelay, Flow};
use super::record::{Fault, Loss, Record, Recorder};
use super::servers::{DirectClient, Persistence, Servers};
use fastrand::Rng;
use lockgate_testkit::{Lockgate, Reply, tools};
use nix::sys::signal::Signal;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The components of a run into which faults can be injected.
pub struct FaultTargets {
    pub recorder: Arc<Recorder>,
    pub nodes: Vec<NodeHandle>,
    /// The relays between each node and the single server. Multi-server upstreams have their own.
    pub upstreams: Vec<FaultyRelay>,
    pub servers: Arc<Servers>,
    /// A direct connection to the server.
    pub side: Mutex<DirectClient>,
    pub server_faults: ServerFaults,
    /// The nodes reach the server at separate addresses, in a network namespace that can drop packets.
    pub in_namespace: bool,
}

/// A Lockgate node and the relay in front of it.
pub struct NodeHandle {
    pub lockgate: Mutex<Option<Lockgate>>,
    /// Starts a new process with the given node ID.
    pub start_process: Box<dyn Fn(&str) -> Lockgate + Send + Sync>,
    pub name: String,
    /// The relay between the clients and the node.
    pub client_relay: FaultyRelay,
    /// The output of the node's previous processes.
    pub earlier_output: Mutex<String>,
}

/// Which faults hit the server itself, in addition to link and node faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerFaults {
    /// The server is only suspended.
    Stops,
    /// The server restarts, with or without its data.
    Restarts,
    /// A replica takes over and lacks the newest writes.
    Failovers,
}

#[derive(Clone, Copy, Debug)]
enum FaultKind {
    Killed {
        same_name: bool,
    },
    Stopped,
    ServerStopped,
    ServerCrashed,
    ServerShutDown,
    ServerEmptied,
    ServerFlushed,
    /// Replication was interrupted for this long before the replica took over.
    FailedOver(Duration),
    UpstreamCut,
    UpstreamHeld(Direction),
    UpstreamLost(Direction),
    UpstreamDropped,
    ClientRelayCut,
    ClientRelayBuffering(Direction),
    ClientRelayDropping(Direction),
    ScriptsFlushed,
    LinksKilled,
    /// Packets between the node and the server are dropped silently.
    PacketsLost(Direction),
}

impl FaultTargets {
    /// Injects faults until `until`, and repairs each before the next.
    pub fn inject_faults(&self, mut rng: Rng, until: Instant) {
        let mut renamed = 0;
        while Instant::now() < until {
            std::thread::sleep(Duration::from_millis(rng.u64(100..900)));
            let node = rng.usize(..self.nodes.len());
            let fault = self.choose_fault(&mut rng);
            let duration = Duration::from_millis(rng.u64(50..1800));
            let from_us = self.recorder.now_us();
            let of = if fault.affects_all_nodes() { None } else { Some(node) };
            if !self.inject(fault, node, duration) {
                continue;
            }
            if fault.needs_repair() {
                std::thread::sleep(duration);
            }
            renamed += 1;
            self.repair(fault, node, renamed);
            let until_us = self.recorder.now_us();
            let (what, loses) = (format!("{fault:?}"), fault.data_loss());
            self.recorder.record(Record::Fault(Fault { what, node: of, from_us, until_us, loses }));
            if matches!(fault, FaultKind::FailedOver(_)) {
                self.servers.ensure_replica();
            }
        }
    }

    /// Kills a random node with `SIGKILL`, and restarts it after the given time.
    pub fn kill_a_node(&self, duration: Duration, rng: &mut Rng) {
        let (killed, node) = (FaultKind::Killed { same_name: rng.bool() }, rng.usize(..self.nodes.len()));
        self.inject(killed, node, duration);
        std::thread::sleep(duration);
        self.repair(killed, node, 1);
    }

    fn choose_fault(&self, rng: &mut Rng) -> FaultKind {
        let direction = [Direction::ToTarget, Direction::FromTarget, Direction::Both][rng.usize(..3)];
        if self.in_namespace && rng.u32(..10) < 6 {
            return FaultKind::PacketsLost(direction);
        }
        // Choose a server fault, or fall through to the link and node faults.
        match (self.server_faults, rng.u32(..10)) {
            (ServerFaults::Restarts, 0..4) if self.servers.persistence == Persistence::AppendOnly => {
                return if rng.bool() { FaultKind::ServerCrashed } else { FaultKind::ServerShutDown };
            }
            (ServerFaults::Restarts, 0..4) => return FaultKind::ServerShutDown,
            (ServerFaults::Restarts, 4..6) => return FaultKind::ServerEmptied,
            (ServerFaults::Restarts, 6) => return FaultKind::ServerFlushed,
            (ServerFaults::Failovers, 0..6) => {
                // Some failovers lose no writes.
                let replication_gap_ms = if rng.u32(..4) == 0 { 0 } else { rng.u64(5..600) };
                return FaultKind::FailedOver(Duration::from_millis(replication_gap_ms));
            }
            _ => {}
        }
        match rng.u32(..14) {
            0 | 1 => FaultKind::Killed { same_name: rng.bool() },
            2 => FaultKind::Stopped,
            3 => FaultKind::ServerStopped,
            4 => FaultKind::UpstreamCut,
            5 => FaultKind::UpstreamHeld(direction),
            6 | 7 => FaultKind::UpstreamLost(direction),
            8 => FaultKind::UpstreamDropped,
            9 => FaultKind::ClientRelayCut,
            10 => FaultKind::ClientRelayBuffering(direction),
            11 => FaultKind::ClientRelayDropping(direction),
            12 => FaultKind::ScriptsFlushed,
            _ => FaultKind::LinksKilled,
        }
    }

    /// Starts the fault. Returns false if it could not be injected.
    fn inject(&self, fault: FaultKind, node: usize, duration: Duration) -> bool {
        let parts = &self.nodes[node];
        match fault {
            FaultKind::Killed { .. } => {
                if let Some(mut lockgate) = parts.lockgate.lock().unwrap().take() {
                    lockgate.kill();
                    parts.earlier_output.lock().unwrap().push_str(&lockgate.output());
                }
            }
            FaultKind::Stopped => self.signal(node, Signal::SIGSTOP),
            FaultKind::ServerStopped => tools::signal(self.servers.pid(), Signal::SIGSTOP),
            FaultKind::ServerCrashed => self.servers.crash_and_restart(duration / 4),
            FaultKind::ServerShutDown => self.servers.shut_down_and_restart(duration / 4),
            FaultKind::ServerEmptied => self.servers.restart_empty(duration / 4),
            FaultKind::ServerFlushed => drop(self.side.lock().unwrap().call(&["FLUSHALL"])),
            FaultKind::FailedOver(replication_gap) => {
                return self.servers.fail_over(replication_gap, |master| {
                    for upstream in &self.upstreams {
                        upstream.set_target(master.addr());
                        upstream.drop_links();
                    }
                });
            }
            FaultKind::UpstreamCut => self.upstreams[node].cut(),
            FaultKind::UpstreamHeld(direction) => self.upstreams[node].set(direction, Flow::Buffer),
            FaultKind::UpstreamLost(direction) => self.upstreams[node].set(direction, Flow::Discard),
            FaultKind::UpstreamDropped => self.upstreams[node].drop_links(),
            FaultKind::ClientRelayCut => parts.client_relay.cut(),
            FaultKind::ClientRelayBuffering(direction) => parts.client_relay.set(direction, Flow::Buffer),
            FaultKind::ClientRelayDropping(direction) => parts.client_relay.set(direction, Flow::Discard),
            FaultKind::ScriptsFlushed => drop(self.side.lock().unwrap().call(&["SCRIPT", "FLUSH"])),
            FaultKind::LinksKilled => self.kill_links(),
            FaultKind::PacketsLost(direction) => super::namespace::drop_packets(node, direction),
        }
        true
    }

    fn repair(&self, fault: FaultKind, node: usize, number: usize) {
        let parts = &self.nodes[node];
        match fault {
            FaultKind::Killed { same_name } => {
                let name = if same_name { parts.name.clone() } else { format!("{}{number}", parts.name) };
                let lockgate = (parts.start_process)(&name);
                parts.client_relay.set_target(lockgate.addr());
                *parts.lockgate.lock().unwrap() = Some(lockgate);
            }
            FaultKind::Stopped => self.signal(node, Signal::SIGCONT),
            FaultKind::ServerStopped => tools::signal(self.servers.pid(), Signal::SIGCONT),
            FaultKind::UpstreamCut | FaultKind::UpstreamHeld(_) => self.upstreams[node].heal(),
            FaultKind::ClientRelayCut | FaultKind::ClientRelayBuffering(_) => parts.client_relay.heal(),
            // A TCP stream with missing bytes is unusable, so close the links.
            FaultKind::UpstreamLost(_) => {
                self.upstreams[node].cut();
                self.upstreams[node].heal();
            }
            FaultKind::ClientRelayDropping(_) => {
                parts.client_relay.cut();
                parts.client_relay.heal();
            }
            FaultKind::PacketsLost(_) => super::namespace::restore_packets(node),
            FaultKind::UpstreamDropped
            | FaultKind::ScriptsFlushed
            | FaultKind::LinksKilled
            | FaultKind::ServerCrashed
            | FaultKind::ServerShutDown
            | FaultKind::ServerEmptied
            | FaultKind::ServerFlushed
            | FaultKind::FailedOver(_) => {}
        }
    }

    fn signal(&self, node: usize, signal: Signal) {
        if let Some(lockgate) = self.nodes[node].lockgate.lock().unwrap().as_ref() {
            tools::signal(lockgate.pid(), signal);
        }
    }

    /// Kills all links of the nodes with `CLIENT KILL`. These are all TCP clients except replicas, because the test uses the unix socket.
    fn kill_links(&self) {
        let mut side = self.side.lock().unwrap();
        let Some(Reply::Bulk(list)) = side.call(&["CLIENT", "LIST"]) else { return };
        let is_link = |line: &&str| line.contains(" addr=127.0.") && !line.contains(" flags=S ");
        for line in String::from_utf8_lossy(&list).lines().filter(is_link) {
            let id = line.split(' ').find_map(|field| field.strip_prefix("id="));
            if let Some(id) = id {
                side.call(&["CLIENT", "KILL", "ID", id]);
            }
        }
    }
}

impl FaultKind {
    /// Returns true if the fault affects all nodes.
    fn affects_all_nodes(self) -> bool {
        match self {
            Self::ServerStopped
            | Self::ServerCrashed
            | Self::ServerShutDown
            | Self::ServerEmptied
            | Self::ServerFlushed
            | Self::FailedOver(_)
            | Self::ScriptsFlushed
            | Self::LinksKilled => true,
            Self::Killed { .. }
            | Self::Stopped
            | Self::UpstreamCut
            | Self::UpstreamHeld(_)
            | Self::UpstreamLost(_)
            | Self::UpstreamDropped
            | Self::ClientRelayCut
            | Self::ClientRelayBuffering(_)
            | Self::ClientRelayDropping(_)
            | Self::PacketsLost(_) => false,
        }
    }

    /// Returns true if the fault lasts until it is repaired.
    fn needs_repair(self) -> bool {
        match self {
            Self::ServerCrashed
            | Self::ServerShutDown
            | Self::ServerEmptied
            | Self::ServerFlushed
            | Self::FailedOver(_)
            | Self::ScriptsFlushed
            | Self::LinksKilled
            | Self::UpstreamDropped => false,
            Self::ServerStopped
            | Self::Killed { .. }
            | Self::Stopped
            | Self::UpstreamCut
            | Self::UpstreamHeld(_)
            | Self::UpstreamLost(_)
            | Self::ClientRelayCut
            | Self::ClientRelayBuffering(_)
            | Self::ClientRelayDropping(_)
            | Self::PacketsLost(_) => true,
        }
    }

    fn data_loss(self) -> Option<Loss> {
        match self {
            Self::ServerEmptied | Self::ServerFlushed => Some(Loss::Everything),
            Self::FailedOver(_) => Some(Loss::Newest),
            _ => None,
        }
    }
}

//! Injects faults, chosen by the seed, one at a time. Each is recorded with an interval that covers it completely.

use super::gate::{Flow, Gate, Way};
use super::record::{Fault, Loss, Record, Recorder};
use super::servers::{Keeps, Servers, Side};
use fastrand::Rng;
use lockgate_testkit::{Lockgate, Reply, tools};
use nix::sys::signal::Signal;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The components of a run into which faults can be injected.
pub struct Parts {
    pub recorder: Arc<Recorder>,
    pub nodes: Vec<NodeParts>,
    /// The relays between each node and the single server. Multi-server upstreams have their own.
    pub upstreams: Vec<Gate>,
    pub servers: Arc<Servers>,
    /// A direct connection to the server.
    pub side: Mutex<Side>,
    pub mishaps: Mishaps,
    /// The nodes reach the server at separate addresses, in a network namespace that can drop packets.
    pub in_namespace: bool,
}

/// A Lockgate node and the relay in front of it.
pub struct NodeParts {
    pub lockgate: Mutex<Option<Lockgate>>,
    /// Starts a new process with the given node ID.
    pub starts: Box<dyn Fn(&str) -> Lockgate + Send + Sync>,
    pub name: String,
    /// The relay between the clients and the node.
    pub door: Gate,
    /// The output of the node's previous processes.
    pub wrote: Mutex<String>,
}

/// Which faults hit the server itself, in addition to link and node faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishaps {
    /// The server is only suspended.
    Stops,
    /// The server restarts, with or without its data.
    Restarts,
    /// A replica takes over and lacks the newest writes.
    Failovers,
}

#[derive(Clone, Copy, Debug)]
enum Broken {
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
    UpstreamHeld(Way),
    UpstreamLost(Way),
    UpstreamDropped,
    DoorCut,
    DoorHeld(Way),
    DoorLost(Way),
    ScriptsFlushed,
    LinksKilled,
    /// Packets between the node and the server are dropped silently.
    PacketsLost(Way),
}

impl Parts {
    /// Injects faults until `until`, and repairs each before the next.
    pub fn break_things(&self, mut rng: Rng, until: Instant) {
        let mut renamed = 0;
        while Instant::now() < until {
            std::thread::sleep(Duration::from_millis(rng.u64(100..900)));
            let node = rng.usize(..self.nodes.len());
            let broken = self.draws(&mut rng);
            let lasts = Duration::from_millis(rng.u64(50..1800));
            let from_us = self.recorder.now_us();
            let of = if broken.is_the_servers() { None } else { Some(node) };
            if !self.begins(broken, node, lasts) {
                continue;
            }
            if broken.lasts() {
                std::thread::sleep(lasts);
            }
            renamed += 1;
            self.ends(broken, node, renamed);
            let until_us = self.recorder.now_us();
            let (what, loses) = (format!("{broken:?}"), broken.loses());
            self.recorder.note(Record::Fault(Fault { what, node: of, from_us, until_us, loses }));
            if matches!(broken, Broken::FailedOver(_)) {
                self.servers.follows_again();
            }
        }
    }

    /// Kills a random node with `SIGKILL`, and restarts it after the given time.
    pub fn kill_a_node(&self, lasts: Duration, rng: &mut Rng) {
        let (killed, node) = (Broken::Killed { same_name: rng.bool() }, rng.usize(..self.nodes.len()));
        self.begins(killed, node, lasts);
        std::thread::sleep(lasts);
        self.ends(killed, node, 1);
    }

    fn draws(&self, rng: &mut Rng) -> Broken {
        let way = [Way::There, Way::Back, Way::Both][rng.usize(..3)];
        if self.in_namespace && rng.u32(..10) < 6 {
            return Broken::PacketsLost(way);
        }
        // Choose a server fault, or fall through to the link and node faults.
        match (self.mishaps, rng.u32(..10)) {
            (Mishaps::Restarts, 0..4) if self.servers.keeps == Keeps::Log => {
                return if rng.bool() { Broken::ServerCrashed } else { Broken::ServerShutDown };
            }
            (Mishaps::Restarts, 0..4) => return Broken::ServerShutDown,
            (Mishaps::Restarts, 4..6) => return Broken::ServerEmptied,
            (Mishaps::Restarts, 6) => return Broken::ServerFlushed,
            (Mishaps::Failovers, 0..6) => {
                // Some failovers lose no writes.
                let unheard_ms = if rng.u32(..4) == 0 { 0 } else { rng.u64(5..600) };
                return Broken::FailedOver(Duration::from_millis(unheard_ms));
            }
            _ => {}
        }
        match rng.u32(..14) {
            0 | 1 => Broken::Killed { same_name: rng.bool() },
            2 => Broken::Stopped,
            3 => Broken::ServerStopped,
            4 => Broken::UpstreamCut,
            5 => Broken::UpstreamHeld(way),
            6 | 7 => Broken::UpstreamLost(way),
            8 => Broken::UpstreamDropped,
            9 => Broken::DoorCut,
            10 => Broken::DoorHeld(way),
            11 => Broken::DoorLost(way),
            12 => Broken::ScriptsFlushed,
            _ => Broken::LinksKilled,
        }
    }

    /// Starts the fault. Returns false if it could not be injected.
    fn begins(&self, broken: Broken, node: usize, lasts: Duration) -> bool {
        let parts = &self.nodes[node];
        match broken {
            Broken::Killed { .. } => {
                if let Some(mut lockgate) = parts.lockgate.lock().unwrap().take() {
                    lockgate.kill();
                    parts.wrote.lock().unwrap().push_str(&lockgate.wrote());
                }
            }
            Broken::Stopped => self.signal(node, Signal::SIGSTOP),
            Broken::ServerStopped => tools::signal(self.servers.pid(), Signal::SIGSTOP),
            Broken::ServerCrashed => self.servers.crashes(lasts / 4),
            Broken::ServerShutDown => self.servers.is_shut_down(lasts / 4),
            Broken::ServerEmptied => self.servers.is_emptied(lasts / 4),
            Broken::ServerFlushed => drop(self.side.lock().unwrap().call(&["FLUSHALL"])),
            Broken::FailedOver(unheard) => {
                return self.servers.fails_over(unheard, |master| {
                    for upstream in &self.upstreams {
                        upstream.lead_to(master.addr());
                        upstream.drop_links();
                    }
                });
            }
            Broken::UpstreamCut => self.upstreams[node].cut(),
            Broken::UpstreamHeld(way) => self.upstreams[node].set(way, Flow::Held),
            Broken::UpstreamLost(way) => self.upstreams[node].set(way, Flow::Lost),
            Broken::UpstreamDropped => self.upstreams[node].drop_links(),
            Broken::DoorCut => parts.door.cut(),
            Broken::DoorHeld(way) => parts.door.set(way, Flow::Held),
            Broken::DoorLost(way) => parts.door.set(way, Flow::Lost),
            Broken::ScriptsFlushed => drop(self.side.lock().unwrap().call(&["SCRIPT", "FLUSH"])),
            Broken::LinksKilled => self.kill_links(),
            Broken::PacketsLost(way) => super::namespace::lose_packets(node, way),
        }
        true
    }

    fn ends(&self, broken: Broken, node: usize, number: usize) {
        let parts = &self.nodes[node];
        match broken {
            Broken::Killed { same_name } => {
                let name = if same_name { parts.name.clone() } else { format!("{}{number}", parts.name) };
                let lockgate = (parts.starts)(&name);
                parts.door.lead_to(lockgate.addr());
                *parts.lockgate.lock().unwrap() = Some(lockgate);
            }
            Broken::Stopped => self.signal(node, Signal::SIGCONT),
            Broken::ServerStopped => tools::signal(self.servers.pid(), Signal::SIGCONT),
            Broken::UpstreamCut | Broken::UpstreamHeld(_) => self.upstreams[node].heal(),
            Broken::DoorCut | Broken::DoorHeld(_) => parts.door.heal(),
            // A TCP stream with missing bytes is unusable, so close the links.
            Broken::UpstreamLost(_) => {
                self.upstreams[node].cut();
                self.upstreams[node].heal();
            }
            Broken::DoorLost(_) => {
                parts.door.cut();
                parts.door.heal();
            }
            Broken::PacketsLost(_) => super::namespace::find_packets(node),
            Broken::UpstreamDropped
            | Broken::ScriptsFlushed
            | Broken::LinksKilled
            | Broken::ServerCrashed
            | Broken::ServerShutDown
            | Broken::ServerEmptied
            | Broken::ServerFlushed
            | Broken::FailedOver(_) => {}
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

impl Broken {
    /// Returns true if the fault affects all nodes.
    fn is_the_servers(self) -> bool {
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
            | Self::DoorCut
            | Self::DoorHeld(_)
            | Self::DoorLost(_)
            | Self::PacketsLost(_) => false,
        }
    }

    /// Returns true if the fault lasts until it is repaired.
    fn lasts(self) -> bool {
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
            | Self::DoorCut
            | Self::DoorHeld(_)
            | Self::DoorLost(_)
            | Self::PacketsLost(_) => true,
        }
    }

    fn loses(self) -> Option<Loss> {
        match self {
            Self::ServerEmptied | Self::ServerFlushed => Some(Loss::Everything),
            Self::FailedOver(_) => Some(Loss::Newest),
            _ => None,
        }
    }
}

//! An upstream of any kind with the Lockgate nodes in front of it.

use std::borrow::Borrow;
use std::net::SocketAddr;
use std::path::PathBuf;

use nix::sys::signal::Signal;

use crate::client::{Client, key};
use crate::upstream::{Failure, Upstream, UpstreamKind};
use crate::{Lockgate, Reply, Wire, eventually, tools};

/// Longer than any test waits: a busy machine makes no node miss a recovery, and a recovery that waits in vain fails the test.
pub const LONG_GRACE: &str = "failover.grace = '200s'\n";
/// For tests in which a node misses the recovery.
pub const SHORT_GRACE: &str = "failover.grace = '500ms'\n";

/// What the nodes are started with.
pub struct NodeSettings {
    pub binary: PathBuf,
    pub flags: Vec<String>,
    pub config: String,
    pub identity: Identity,
}

/// What stays the same when a node is restarted.
pub enum Identity {
    /// `n0`, `n1` and so on.
    Id,
    /// The listen and admin address of each node.
    Addresses(Vec<[SocketAddr; 2]>),
}

impl NodeSettings {
    pub fn new(flags: &[&str], config: &str) -> Self {
        let flags = flags.iter().map(ToString::to_string).collect();
        Self { binary: tools::binary(), flags, config: config.to_owned(), identity: Identity::Id }
    }
}

/// With `&Upstream`, one deployment after another can use the same servers.
pub struct Deployment<U = Upstream> {
    // Fields drop in order: the nodes stop before the servers.
    pub nodes: Vec<Lockgate>,
    pub upstream: U,
    settings: NodeSettings,
}

impl Deployment {
    /// Starts two nodes that wait for each other in a recovery.
    pub fn for_failovers(kind: UpstreamKind) -> Self {
        Self::start(Upstream::for_failovers(kind), 2, LONG_GRACE)
    }

    /// Starts `count` nodes with two workers, which reconnect quickly. `config` consists of top-level lines.
    pub fn start(upstream: Upstream, count: usize, config: &str) -> Self {
        let config = format!("{config}\nworkers = 2\nlinks.retry_base = '20ms'\nlinks.retry_max = '200ms'\n");
        let deployment = Self::with_settings(upstream, count, NodeSettings::new(&[], &config));
        // A single node has then reached its upstream too.
        deployment.await_discovery();
        deployment
    }

    /// Restarts the master empty, and returns once a node has begun the recovery there.
    pub fn begin_recovery(&mut self) {
        self.upstream.fail(Failure::EmptyRestart);
        let mut master = self.upstream.master().side_wire();
        eventually("a recovery has begun", || (!master.run("KEYS lockgate:nodes*").items().is_empty()).then_some(()));
    }
}

impl<U: Borrow<Upstream>> Deployment<U> {
    /// Starts `count` nodes, and waits until they have discovered one another.
    pub fn with_settings(upstream: U, count: usize, settings: NodeSettings) -> Self {
        let mut deployment = Self { nodes: Vec::new(), upstream, settings };
        (0..count).for_each(|_| deployment.add_node());
        if count > 1 {
            deployment.await_discovery();
        }
        deployment
    }

    pub fn await_discovery(&self) {
        await_discovery(&self.nodes);
    }

    /// Waits until each node has granted a lock on each master.
    pub fn await_first_grants(&self) {
        for mut wire in self.nodes.iter().map(Lockgate::wire) {
            // These keys are on all three masters of a cluster.
            for key in ["a", "b", "c"] {
                eventually("a lock is granted", || {
                    matches!(wire.run(&format!("LOCK.ACQUIRE {key} first")), Reply::Int(_)).then_some(())
                });
                wire.releases(key, "first");
            }
        }
    }

    /// Waits until `node` grants locks on the current master, and returns such a fence.
    pub fn await_grants(&self, node: usize) -> i64 {
        let mut client = self.client(node);
        let master = self.upstream.borrow().master();
        eventually("the node grants on the new master", || {
            let probe = key(&format!("probe:{}", fastrand::u64(..)));
            // With `WITHTTL`, a short `max_ttl` does not refuse the lease.
            let fence = client.run(&format!("LOCK.ACQUIRE {probe} probe TTL 600000 WITHTTL")).items()[0].int();
            let is_there = master.side_wire().run(&format!("EXISTS {probe}")) == Reply::Int(1);
            client.run(&format!("LOCK.RELEASE {probe} probe"));
            is_there.then_some(fence)
        })
    }

    /// Waits until a restart guard has begun on `node`, and ends it.
    pub fn end_guard(&self, node: usize) {
        let mut client = self.client(node);
        eventually("a guard has begun", || (client.run("LOCK.ENDGUARD") == Reply::Int(1)).then_some(()));
    }

    pub fn add_node(&mut self) {
        self.nodes.push(self.start_node(self.nodes.len()));
    }

    /// Kills a node, and starts a process with the same [`Identity`].
    pub fn restart_node(&mut self, number: usize) {
        self.nodes[number].kill();
        self.nodes[number] = self.start_node(number);
    }

    /// Stops a node with SIGTERM, and waits until it has exited.
    pub fn stop_node(&mut self, number: usize) {
        self.nodes[number].terminate();
        assert!(self.nodes[number].exit().success());
    }

    /// Starts a process that takes over from a node, and waits until the old one has exited.
    pub fn take_over(&mut self, number: usize) {
        let successor = self.serve(number, &self.nodes[number].addr().to_string(), &["--take-over"], "");
        assert!(self.nodes[number].exit().success());
        self.nodes[number] = successor;
    }

    pub fn pause(&self, node: usize) {
        tools::signal(self.nodes[node].pid(), Signal::SIGSTOP);
    }

    pub fn resume(&self, node: usize) {
        tools::signal(self.nodes[node].pid(), Signal::SIGCONT);
    }

    pub fn client(&self, node: usize) -> Client {
        Client::new(&self.nodes[node])
    }

    /// Returns a client of each of the first two nodes.
    pub fn clients(&self) -> [Client; 2] {
        [self.client(0), self.client(1)]
    }

    /// Sends a command that waits for a lock, and returns the connection once `owner` is queued.
    pub fn enqueue(&self, node: usize, name: &str, owner: &str, line: &str) -> Wire {
        let mut waiter = self.nodes[node].wire();
        let mut observer = self.client(node);
        waiter.ask_line(line);
        let position = format!("LOCK.POSITION {} {owner}", key(name));
        eventually(&format!("{owner} waits"), || matches!(observer.run(&position), Reply::Int(1..)).then_some(()));
        waiter
    }

    fn start_node(&self, number: usize) -> Lockgate {
        match &self.settings.identity {
            Identity::Id => self.serve(number, "127.0.0.1:0", &[], &format!("nodes.id = 'n{number}'\n")),
            Identity::Addresses(addresses) => {
                let [listen, admin] = addresses[number].map(|address| address.to_string());
                self.serve(number, &listen, &["--admin", &admin], "")
            }
        }
    }

    fn serve(&self, number: usize, listen: &str, own_flags: &[&str], own_config: &str) -> Lockgate {
        let NodeSettings { binary, flags, config, .. } = &self.settings;
        let url = self.upstream.borrow().url_for(number);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let arguments = [&["--upstream", &url], &flags[..], own_flags].concat();
        Lockgate::serve_binary(binary, listen, &arguments, Some(&format!("{own_config}{config}")), &[])
    }
}

/// Waits until each node lists all of them.
pub fn await_discovery(nodes: &[Lockgate]) {
    for mut client in nodes.iter().map(Client::new) {
        eventually("the nodes know one another", || {
            (client.run("LOCK.NODES").items().len() == nodes.len()).then_some(())
        });
    }
}

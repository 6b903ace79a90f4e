//! What one run of a case sees: two nodes and their upstream.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use lockgate_testkit::{Lockgate, RedisServer, Reply, TIMEOUT, eventually, poll_until};

use crate::client::{Client, DirectClient, Namespace};
use crate::exclusions::Exclusion;
use crate::reference::Usages;
use crate::upstream::{Upstream, UpstreamKind};

/// Which nodes [`Fixture::client`] connects to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Placement {
    Alternating,
    FirstNode,
}

pub struct Fixture<'a> {
    pub upstream: &'a Upstream,
    /// Their IDs are `n0` and `n1`.
    pub processes: &'a [Lockgate; 2],
    pub namespace: Namespace,
    pub accepted: Arc<Mutex<Usages>>,
    pub placement: Placement,
    pub placed_clients: AtomicUsize,
}

#[derive(Clone, Copy)]
pub struct Node<'a> {
    fixture: &'a Fixture<'a>,
    number: usize,
}

impl Node<'_> {
    #[track_caller]
    pub fn client(self) -> Client {
        let Fixture { processes, namespace, accepted, .. } = self.fixture;
        Client::new(processes[self.number].wire(), namespace.clone(), accepted.clone())
    }

    #[track_caller]
    pub fn client3(self) -> Client {
        let mut client = self.client();
        assert!(matches!(client.run("HELLO 3"), Reply::Map(_)));
        client
    }

    /// Sends a waiting `LOCK.ACQUIRE`, and returns its connection once the call is queued.
    #[track_caller]
    pub fn enqueue(self, key: &str, owner: &str, options: &str) -> Client {
        let mut waiter = self.client();
        waiter.ask_line(&format!("LOCK.ACQUIRE {key} {owner} TTL 600000 WAIT 600000 {options}"));
        self.await_queued(key, owner);
        waiter
    }

    #[track_caller]
    pub fn await_queued(self, key: &str, owner: &str) {
        let mut observer = self.client();
        eventually(&format!("'{owner}' waits for '{key}'"), || {
            matches!(observer.run(&format!("LOCK.POSITION {key} {owner}")), Reply::Int(1..)).then_some(())
        });
    }
}

impl Fixture<'_> {
    pub fn node(&self, number: usize) -> Node<'_> {
        Node { fixture: self, number }
    }

    pub fn nodes(&self) -> [Node<'_>; 2] {
        [self.node(0), self.node(1)]
    }

    /// Opens a RESP2 connection. A case that opens several runs twice: with the nodes in turn, and with all on one node.
    #[track_caller]
    pub fn client(&self) -> Client {
        self.next_node().client()
    }

    /// Like [`Self::client`], in RESP3.
    #[track_caller]
    pub fn client3(&self) -> Client {
        self.next_node().client3()
    }

    fn next_node(&self) -> Node<'_> {
        let earlier_clients = self.placed_clients.fetch_add(1, Ordering::SeqCst);
        self.node(if self.placement == Placement::Alternating { earlier_clients % 2 } else { 0 })
    }

    pub fn direct_client(&self) -> DirectClient {
        let wires = self.upstream.masters().iter().map(RedisServer::side_wire).collect();
        DirectClient::new(wires, self.namespace.clone())
    }

    /// For a case of which only a part is excluded.
    pub fn supports(&self, exclusion: Exclusion) -> bool {
        exclusion.upstream() != self.upstream.kind()
    }

    #[track_caller]
    pub fn await_waiters(&self, key: &str, count: i64) {
        let mut observer = self.node(0).client();
        eventually(&format!("{count} waiters for '{key}'"), || {
            (observer.run(&format!("LOCK.INFO {key}")).field("waiters") == Reply::Int(count)).then_some(())
        });
    }

    #[track_caller]
    pub fn await_free(&self, key: &str) {
        let mut direct = self.direct_client();
        eventually(&format!("'{key}' is free"), || (direct.run(&format!("EXISTS {key}")).int() == 0).then_some(()));
    }

    /// The owner in the value that the upstream has for `key`.
    pub fn holder(&self, key: &str) -> Option<String> {
        let owner =
            |value: &Reply| (*value != Reply::Nil).then(|| value.text().split('\x1f').next().unwrap().to_owned());
        let owners = Vec::from_iter(self.direct_client().run_on_each(&format!("GET {key}")).iter().map(owner));
        let has_majority =
            |owner: &&Option<String>| 2 * owners.iter().filter(|other| other == owner).count() > owners.len();
        owners.iter().find(has_majority)?.clone()
    }

    /// The rest of the key's lease on the upstream, as `PTTL` gives it.
    pub fn lease_ms(&self, key: &str) -> i64 {
        self.direct_client().run(&format!("PTTL {key}")).int()
    }

    /// Waits until the upstream has only `keys`, and those that the nodes keep while no lock is in use. The case must run alone.
    #[track_caller]
    pub fn assert_no_keys_but(&self, keys: &[&str]) {
        let lasting: &[&str] = match self.upstream.kind() {
            UpstreamKind::Quorum => &["fence", "leader", "life", "mark"],
            _ => &["fence", "leader", "nodes"],
        };
        let is_expected = |key: &String| match key.strip_prefix("lockgate:") {
            Some(name) => lasting.contains(&name.split(':').next().unwrap()),
            None => keys.contains(&key.as_str()),
        };
        let mut direct = self.direct_client();
        let mut leftovers = Vec::new();
        poll_until(TIMEOUT, || {
            let replies = direct.run_on_each("KEYS *");
            leftovers =
                replies.iter().flat_map(Reply::items).map(Reply::text).filter(|key| !is_expected(key)).collect();
            leftovers.is_empty().then_some(())
        });
        assert!(leftovers.is_empty(), "left behind: {leftovers:?}");
    }
}

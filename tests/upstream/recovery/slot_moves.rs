//! Locks in a slot that is being moved, and failures of the two masters that have its keys.

use std::time::Duration;

use lockgate_testkit::clusters::MoveKind;
use lockgate_testkit::{RedisServer, Reply, Wire, eventually, poll_until};

use super::key_states::token;
use lockgate_testkit::client::{Client, LONG_MS, RELEASE_SCRIPT, RENEW_SCRIPT, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{FAILOVER_TIMEOUT, Failure, Upstream, UpstreamKind};

/// The master that fails in a [`UpstreamKind::Cluster`], its replica, and a master that does not fail.
pub const FAILING: usize = 0;
pub const REPLICA: usize = 3;
pub const HEALTHY: usize = 1;

/// A `LOCK.*` lock of the first node and a library's lock of the second one, in one slot.
pub struct Locks {
    pub fenced: String,
    pub library: String,
    fence: Reply,
}

impl Locks {
    pub fn take(deployment: &Deployment, master: usize) -> Locks {
        Self::take_in(deployment, master, "slot")
    }

    /// `slot_name` chooses among the slots of `master`.
    pub fn take_in(deployment: &Deployment, master: usize, slot_name: &str) -> Locks {
        let tag = deployment.upstream.cluster().key_on(master, slot_name);
        let [fenced, library] = ["fenced", "library"].map(|name| format!("lock:{{{tag}}}:{name}"));
        let fence = deployment.client(0).run(&format!("LOCK.ACQUIRE {fenced} ann TTL {LONG_MS}"));
        assert!(matches!(fence, Reply::Int(_)), "{fence:?}");
        assert_eq!(set_nx(&mut deployment.client(1), &library, "token").text(), "OK");
        Locks { fenced, library, fence }
    }

    /// Asks each node for the other's lock, as a library does. That works while the slot is open too.
    #[track_caller]
    pub fn assert_held(&self, deployment: &Deployment) {
        let [mut a, mut b] = deployment.clients();
        assert_eq!(set_nx(&mut b, &self.fenced, "rival"), Reply::Nil, "the fenced lock is granted twice");
        assert_eq!(set_nx(&mut a, &self.library, "rival"), Reply::Nil, "the library's lock is granted twice");
        assert_eq!(a.run(&format!("GET {}", self.library)), Reply::bulk("token"));
        assert_eq!(b.run(&format!("LOCK.INFO {}", self.fenced)).field("fence"), self.fence);
    }

    /// Asserts that the holders can extend their locks through each node, without an error.
    #[track_caller]
    pub fn assert_extendable(&self, deployment: &Deployment) {
        let ttl = LONG_MS.to_string();
        for mut client in deployment.clients() {
            assert_eq!(client.try_call(&["LOCK.EXTEND", &self.fenced, "ann", &ttl]), Ok(Reply::Int(1)));
            assert_eq!(client.try_call(&["EVAL", RENEW_SCRIPT, "1", &self.library, "token", &ttl]), Ok(Reply::Int(1)));
        }
    }

    /// Asserts that the first two nodes grant a new lock in the slot, without an error.
    #[track_caller]
    pub fn assert_slot_grants(&self, deployment: &Deployment) {
        self.assert_node_grants(deployment, 0);
        self.assert_node_grants(deployment, 1);
    }

    #[track_caller]
    pub fn assert_node_grants(&self, deployment: &Deployment, node: usize) {
        let key = format!("{}:{}", self.fenced, fastrand::u64(..));
        let reply = deployment.client(node).try_call(&["LOCK.ACQUIRE", &key, "bob"]);
        assert!(matches!(reply, Ok(Reply::Int(_))), "node {node}: {reply:?}");
    }

    pub fn keys(&self) -> [&str; 2] {
        [&self.fenced, &self.library]
    }

    /// Returns how many of the two keys the slot's master has.
    pub fn count_on(&self, master: &RedisServer) -> i64 {
        master.side_wire().run(&format!("EXISTS {}", self.keys().join(" "))).int()
    }

    /// Opens the slot and moves its keys, but leaves it with its master.
    fn move_keys(&self, deployment: &Deployment, to: usize) -> u16 {
        let migration = deployment.upstream.cluster().begin_migration(&self.fenced, to);
        migration.migrate_keys();
        migration.slot
    }
}

fn set_nx(client: &mut Client, key: &str, token: &str) -> Reply {
    client.run(&format!("SET {key} {token} NX PX {LONG_MS}"))
}

#[track_caller]
pub fn run_on(deployment: &Deployment, server: usize, line: &str) {
    let mut wire = deployment.upstream.cluster().servers[server].side_wire();
    eventually(line, || (wire.run(line).text() == "OK").then_some(()));
}

#[test]
fn single_key_calls_work_in_a_slot_that_is_left_migrating() {
    let deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let [mut a, mut b] = deployment.clients();
    let cluster = deployment.upstream.cluster();
    for place in ["stays", "moves"] {
        a.acquire(&format!("fenced-{place}"), "ann");
        a.set_nx(&format!("library-{place}"), "token", LONG_MS);
    }
    let migration = cluster.begin_migration(&key(""), HEALTHY);
    migration.migrate_key(key("fenced-moves").as_bytes());
    migration.migrate_key(key("library-moves").as_bytes());
    let ttl = LONG_MS.to_string();
    for place in ["stays", "moves"] {
        let [fenced, library] = ["fenced", "library"].map(|kind| key(&format!("{kind}-{place}")));
        let calls: [(&[&str], Reply); 9] = [
            (&["SET", &library, "rival", "NX", "PX", &ttl], Reply::Nil),
            (&["EVAL", RENEW_SCRIPT, "1", &library, "token", &ttl], Reply::Int(1)),
            (&["EVAL", RELEASE_SCRIPT, "1", &library, "rival"], Reply::Int(0)),
            (&["EVAL", RELEASE_SCRIPT, "1", &library, "token"], Reply::Int(1)),
            (&["SET", &library, "next", "NX", "PX", &ttl], Reply::Simple("OK".into())),
            (&["LOCK.EXTEND", &fenced, "ann", &ttl], Reply::Int(1)),
            (&["LOCK.RELEASE", &fenced, "bob"], Reply::Int(0)),
            (&["LOCK.RELEASE", &fenced, "ann"], Reply::Int(1)),
            (&["EXISTS", &fenced], Reply::Int(0)),
        ];
        for (call, expected) in calls {
            assert_eq!(b.try_call(call), Ok(expected), "{call:?}");
        }
    }
    let imported = cluster.servers[HEALTHY].side_wire().run(&format!("CLUSTER COUNTKEYSINSLOT {}", migration.slot));
    assert_eq!(imported, Reply::Int(2), "only the two library locks are on the importing master");
    migration.finish();
    a.assert_held("library-stays", "next");
    a.assert_free("fenced-moves");
}

#[test]
fn a_waiting_set_nx_gets_its_lock_in_a_slot_that_is_left_migrating() {
    let config = format!("{LONG_GRACE}lock_keys = [{{ match = 'lock:*', wait = '60s' }}]");
    let deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Cluster), 2, &config);
    let mut holder = deployment.client(0);
    holder.set_nx("job", "first", LONG_MS);
    deployment.upstream.cluster().begin_migration(&key(""), HEALTHY);
    let mut waiter = deployment.nodes[1].wire();
    waiter.ask_line(&format!("SET {} second NX PX {LONG_MS}", key("job")));
    let info = format!("LOCK.INFO {}", key("job"));
    let mut observer = deployment.client(1);
    eventually("the call waits", || (observer.run(&info).field("waiters") == Reply::Int(1)).then_some(()));
    holder.release_by_script("job", "first");
    assert_eq!(Reply::parse(&waiter.try_frame(FAILOVER_TIMEOUT).ok().unwrap()).text(), "OK");
    assert_eq!(holder.get("job"), Reply::bulk("second"));
}

#[test]
fn a_freeze_applies_in_a_slot_that_is_left_migrating() {
    let deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let mut client = deployment.client(0);
    client.assert_free("counter");
    client.run(&format!("LOCK.FREEZE {} test", key("frozen")));
    deployment.upstream.cluster().begin_migration(&key(""), HEALTHY);
    let refusal = client.try_call(&["SET", &key("frozen"), "token", "NX", "PX", "1000"]).unwrap_err();
    assert!(refusal.starts_with("FROZEN"), "{refusal}");
    client.set_nx("other", "token", LONG_MS);
}

#[test]
fn nodes_recover_together_while_the_lowest_slot_is_migrating() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let [mut a, mut b] = deployment.clients();
    a.acquire("held", "ann");
    b.assert_free("other");
    let cluster = deployment.upstream.cluster();
    run_on(&deployment, HEALTHY, &format!("CLUSTER SETSLOT 0 IMPORTING {}", cluster.id(FAILING)));
    run_on(&deployment, FAILING, &format!("CLUSTER SETSLOT 0 MIGRATING {}", cluster.id(HEALTHY)));
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    deployment.pause(0);
    deployment.begin_recovery();
    let mut master = deployment.upstream.master().side_wire();
    let rosters = master.run("KEYS lockgate:nodes*");
    let mut fields =
        rosters.items().iter().flat_map(|roster| master.run(&format!("HKEYS {}", roster.text())).items().to_vec());
    assert!(fields.any(|field| field.text().starts_with("node:n0:")), "the round waits for the paused node");
    deployment.resume(0);
    b.assert_held("held", "ann");
}

#[test]
fn moved_locks_survive_an_empty_restart_of_the_importing_master() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let locks = Locks::take(&deployment, HEALTHY);
    locks.move_keys(&deployment, FAILING);
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    deployment.upstream.fail(Failure::EmptyRestart);
    locks.assert_held(&deployment);
}

#[test]
fn writes_to_keys_that_have_moved_without_their_counter_are_restored() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let Locks { fenced, library, .. } = Locks::take(&deployment, HEALTHY);
    let migration = deployment.upstream.cluster().begin_migration(&fenced, FAILING);
    [&fenced, &library].into_iter().for_each(|key| migration.migrate_key(key.as_bytes()));
    let [mut a, mut b] = deployment.clients();
    assert_eq!(b.run(&format!("LOCK.RELEASE {fenced} ann")), Reply::Int(1));
    assert_eq!(a.try_call(&["EVAL", RELEASE_SCRIPT, "1", &library, "token"]), Ok(Reply::Int(1)));
    assert_eq!(set_nx(&mut a, &library, "next").text(), "OK");
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_eq!(set_nx(&mut b, &library, "rival"), Reply::Nil);
    assert_eq!([&library, &fenced].map(|key| b.run(&format!("GET {key}"))), [Reply::bulk("next"), Reply::Nil]);
}

#[test]
fn moved_locks_survive_an_empty_restart_of_a_master_that_imports_its_first_slot() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let added = deployment.upstream.cluster_mut().add_master();
    let locks = Locks::take(&deployment, HEALTHY);
    locks.move_keys(&deployment, added);
    run_on(&deployment, added, "CLUSTER SAVECONFIG");
    deployment.upstream.cluster_mut().servers[added].restart_empty();
    locks.assert_held(&deployment);
}

/// That master has no slot for a roster of its own. A node that opened the slot after its own restore would grant the lock of the slower node.
#[test]
fn locks_survive_an_empty_restart_of_a_master_that_gives_away_its_last_slot() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let added = deployment.upstream.cluster_mut().add_master();
    let locks = Locks::take(&deployment, HEALTHY);
    deployment.upstream.cluster().move_slot(&locks.fenced, added, MoveKind::KeyByKey);
    locks.assert_slot_grants(&deployment);
    deployment.upstream.cluster().begin_migration(&locks.fenced, HEALTHY);
    run_on(&deployment, added, "CLUSTER SAVECONFIG");
    deployment.pause(1);
    deployment.upstream.cluster_mut().servers[added].restart_empty();
    let cluster = deployment.upstream.cluster();
    let find_roster = format!("KEYS lockgate:slots:*:{}", cluster.id(added));
    eventually("the first node has begun a round", || {
        cluster.servers[..3].iter().find(|master| !master.side_wire().run(&find_roster).items().is_empty())
    });

    let mut rival = deployment.nodes[0].wire();
    rival.ask_line(&format!("SET {} rival NX PX {LONG_MS}", locks.library));
    deployment.resume(1);
    // If the round outlasts the hold time, the connection is closed instead.
    assert!(
        !rival.try_frame(FAILOVER_TIMEOUT).is_ok_and(|reply| reply == b"+OK\r\n"),
        "the library's lock is granted twice"
    );
    locks.assert_held(&deployment);
    for node in &deployment.nodes {
        assert!(!node.output().contains("permissions.md"), "the log blames permissions");
    }
}

#[test]
fn moved_locks_survive_a_failover_of_the_importing_master_after_which_the_move_is_given_up() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let locks = Locks::take(&deployment, HEALTHY);
    deployment.upstream.stop_replication();
    let slot = locks.move_keys(&deployment, FAILING);
    deployment.upstream.fail(Failure::Takeover);
    // Only the old masters know of the move, so the nodes have to see it before it is given up.
    deployment.await_grants(0);
    deployment.await_grants(1);
    run_on(&deployment, HEALTHY, &format!("CLUSTER SETSLOT {slot} STABLE"));
    locks.assert_held(&deployment);
}

#[test]
fn moved_locks_survive_a_failover_of_the_importing_master_whose_replica_then_gets_the_slot() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let locks = Locks::take(&deployment, HEALTHY);
    deployment.upstream.stop_replication();
    let slot = locks.move_keys(&deployment, FAILING);
    deployment.upstream.fail(Failure::Takeover);
    deployment.await_grants(0);
    deployment.await_grants(1);
    let assignment = format!("CLUSTER SETSLOT {slot} NODE {}", deployment.upstream.cluster().id(REPLICA));
    [REPLICA, HEALTHY].into_iter().for_each(|server| run_on(&deployment, server, &assignment));
    locks.assert_held(&deployment);
}

#[test]
fn moved_locks_survive_an_empty_restart_right_after_the_move() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let locks = Locks::take(&deployment, HEALTHY);
    deployment.upstream.cluster().migrate_slot(&locks.fenced, FAILING);
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    deployment.upstream.fail(Failure::EmptyRestart);
    locks.assert_held(&deployment);
}

#[test]
fn moved_locks_survive_a_failover_of_the_migrating_master() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let locks = Locks::take(&deployment, FAILING);
    // The nodes' marks then say that the replica has every write to these locks.
    let mut master = deployment.upstream.master().side_wire();
    eventually("both nodes have written a mark", || {
        let rosters = master.run("KEYS lockgate:nodes*");
        let mut fields = rosters.items().iter().map(|roster| master.run(&format!("HKEYS {}", roster.text())));
        let count_marks =
            |fields: Reply| fields.items().iter().filter(|field| field.text().starts_with("mark:")).count();
        fields.any(|fields| count_marks(fields) == 2).then_some(())
    });
    locks.move_keys(&deployment, HEALTHY);
    deployment.upstream.stop_replication();
    deployment.upstream.fail(Failure::Takeover);
    deployment.upstream.repair();
    locks.assert_held(&deployment);
}

#[test]
fn the_recovery_of_a_slot_keeps_the_extensions_of_a_node_that_has_crashed() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let tag = deployment.upstream.cluster().key_on(HEALTHY, "slot");
    let locks = ["", "SHARED"].map(|mode| {
        let lock = format!("lock:{{{tag}}}:{mode}");
        let [mut a, mut b] = deployment.clients();
        assert!(a.run(format!("LOCK.ACQUIRE {lock} ann TTL {LONG_MS} {mode}").trim_end()).int() > 0);
        assert_eq!(b.run(&format!("LOCK.EXTEND {lock} ann {}", 2 * LONG_MS)), Reply::Int(1));
        lock
    });
    deployment.restart_node(1);
    deployment.await_grants(1);
    let slot = deployment.upstream.cluster().begin_migration(&locks[0], FAILING).slot;
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.await_grants(0);
    run_on(&deployment, HEALTHY, &format!("CLUSTER SETSLOT {slot} STABLE"));
    deployment.nodes[0].await_log("recovered the locks in moving slots");
    let mut master = deployment.upstream.cluster().servers[HEALTHY].side_wire();
    for lock in locks {
        let left_ms = master.run(&format!("PTTL {lock}")).int();
        assert!(left_ms > LONG_MS as i64, "{lock} has {left_ms} ms left");
    }
}

/// An extension and a release in a moving slot, which its paused master has received.
struct PausedWrites {
    deployment: Deployment,
    source: Wire,
    extended: String,
    released: String,
    extender: Wire,
    releaser: Wire,
}

impl PausedWrites {
    /// A node asks whether the move has ended before it sends such a write. Returns `None` if that question is behind one of the node's own
    /// periodic writes, which the pause blocks too.
    fn try_start() -> Option<Self> {
        let deployment = Deployment::for_failovers(UpstreamKind::Cluster);
        let Locks { library: extended, .. } = Locks::take(&deployment, HEALTHY);
        let released = format!("{extended}:released");
        assert_eq!(set_nx(&mut deployment.client(1), &released, &token(1)).text(), "OK");
        deployment.upstream.cluster().begin_migration(&extended, FAILING);
        run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
        // A new key is redirected, so its reply comes after the round for the move. That round would wait for the pause, and hold up the writes.
        for (node, mut client) in deployment.clients().into_iter().enumerate() {
            assert_eq!(set_nx(&mut client, &format!("{extended}:new-{node}"), "token").text(), "OK");
        }
        let mut source = deployment.upstream.cluster().servers[HEALTHY].side_wire();
        let [mut extender, mut releaser] = [1, 0].map(|node| deployment.nodes[node].wire());
        source.run("CLIENT PAUSE 60000 WRITE");
        extender.ask(&["EVAL", RENEW_SCRIPT, "1", &extended, "token", &(2 * LONG_MS).to_string()]);
        releaser.ask(&["EVAL", RELEASE_SCRIPT, "1", &released, &token(1)]);
        poll_until(Duration::from_secs(3), || {
            let clients = source.run("CLIENT LIST").text();
            let paused = clients.lines().filter(|client| client.contains(" flags=b ") && client.contains(" cmd=eval "));
            (paused.count() == 2).then_some(())
        })?;
        Some(Self { deployment, source, extended, released, extender, releaser })
    }
}

#[test]
fn a_write_that_is_in_flight_while_its_slot_is_recovered_is_kept_or_not_acknowledged() {
    let PausedWrites { mut deployment, mut source, extended, released, extender, releaser } =
        (0..10).find_map(|_| PausedWrites::try_start()).expect("both writes reach the master");
    deployment.upstream.fail(Failure::EmptyRestart);
    (0..2).for_each(|node| _ = deployment.await_grants(node));
    source.run("CLIENT UNPAUSE");
    let [is_extended, is_released] =
        [extender, releaser].map(|mut wire| wire.try_frame(FAILOVER_TIMEOUT).is_ok_and(|reply| reply == b":1\r\n"));
    for mut client in deployment.clients() {
        assert_eq!(set_nx(&mut client, &extended, "rival"), Reply::Nil);
    }
    assert!(!is_extended || source.run(&format!("PTTL {extended}")).int() > LONG_MS as i64);
    assert!(!is_released || source.run(&format!("EXISTS {released}")) == Reply::Int(0));
}

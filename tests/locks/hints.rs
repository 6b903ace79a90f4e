//! However a lock comes free, the next waiter is told, and nobody asks again and again. The waiters here are on a node that never
//! looks at a key by itself, and leases are long: who is granted, was granted because the upstream told of the change.

use lockgate_engine::{LockReply, LockSettings};
use lockgate_testkit::node::{PendingCall, settings_without_polling};
use lockgate_testkit::{Lockgate, Node, RedisServer, Reply, ServerKind, Wire, eventually, on_each_server};

/// A server, a node whose waiters hear of changes, and another Lockgate for those who go through one.
struct NotificationFixture {
    node: Node,
    lockgate: Lockgate,
    server: RedisServer,
}

impl NotificationFixture {
    fn new() -> Self {
        Self::on(RedisServer::start())
    }

    fn on(server: RedisServer) -> Self {
        NotificationFixture {
            node: Node::for_server(&server, settings_without_polling("near")),
            lockgate: Lockgate::for_server(&server),
            server,
        }
    }

    /// ann has the lock for a minute, and bob waits for it; the upstream will tell of its next change.
    fn enqueue_bob(&self, db: u32, key: &str) -> PendingCall {
        let held = self.node.send_in_db(db, &format!("LOCK.ACQUIRE {key} ann TTL 60000")).reply();
        assert!(matches!(held, LockReply::Integer(_)), "{held:?}");
        self.send_and_await_tracking(db, &format!("LOCK.ACQUIRE {key} bob WAIT 60000"))
    }

    fn send_and_await_tracking(&self, db: u32, line: &str) -> PendingCall {
        let before = self.node.key_read_count();
        let call = self.node.send_in_db(db, line);
        eventually("the waited-for key is watched", || (self.node.key_read_count() > before).then_some(()));
        call
    }

    fn direct_client(&self, db: u32) -> Wire {
        in_db(self.server.wire(), db)
    }

    fn proxied_client(&self, db: u32) -> Wire {
        in_db(self.lockgate.wire(), db)
    }
}

fn in_db(mut wire: Wire, db: u32) -> Wire {
    wire.run(&format!("SELECT {db}"));
    wire
}

fn calls(server: &RedisServer, command: &str) -> u64 {
    let stats = server.side_wire().run("INFO commandstats").text();
    let name = format!("cmdstat_{command}:calls=");
    let line = stats.lines().find_map(|line| line.strip_prefix(&name)).unwrap_or("0,");
    line.split(',').next().unwrap().parse().unwrap()
}

/// The ids of the watch links among the server's clients.
fn watch_links(server: &RedisServer) -> Vec<String> {
    let clients = server.side_wire().run("CLIENT LIST").text();
    let watching = clients.lines().filter(|line| line.contains(" name=lockgate-watch "));
    watching.map(|line| line.split(' ').next().unwrap().strip_prefix("id=").unwrap().to_owned()).collect()
}

/// The watch links of two nodes, once both have others than those.
fn links_other_than(server: &RedisServer, before: &[String]) -> Option<Vec<String>> {
    Some(watch_links(server)).filter(|links| links.len() == 2 && links.iter().all(|link| !before.contains(link)))
}

/// Ways to end a lock for good, in words that any client may send.
const WAYS_TO_FREE: [&str; 9] = [
    "DEL k",
    "UNLINK k",
    "EVAL return(redis.call('DEL',KEYS[1])) 1 k",
    "PEXPIRE k -1",
    "PEXPIRE k 30",
    "PEXPIREAT k 1",
    "GETDEL k",
    "RENAME k elsewhere",
    "FLUSHDB",
];

#[test]
fn whatever_ends_a_lock_grants_it_to_the_next_waiter() {
    let fixture = NotificationFixture::new();
    for end in WAYS_TO_FREE.iter().copied().chain(["FLUSHALL"]) {
        for db in [0, 3] {
            for mut client in [fixture.direct_client(db), fixture.proxied_client(db)] {
                let bob = fixture.enqueue_bob(db, "k");
                bob.assert_waiting();
                let reply = client.run(end);
                assert!(!matches!(reply, Reply::Error(_)), "{end}: {reply:?}");
                let fence = bob.expect_grant();
                let value = client.run("GET k").text();
                assert!(value.starts_with(&format!("bob\x1f{fence}\x1f")), "{end} in {db}: {value:?}");
                client.run("DEL k elsewhere");
            }
        }
    }
}

on_each_server!(every_server_that_is_supported_tells_of_changes: redis_86, valkey_91);
fn every_server_that_is_supported_tells_of_changes(kind: ServerKind) {
    let fixture = NotificationFixture::on(RedisServer::start_with(kind, &[]));
    for end in WAYS_TO_FREE {
        let bob = fixture.enqueue_bob(3, "k");
        fixture.direct_client(3).run(end);
        bob.expect_grant();
        fixture.direct_client(3).run("DEL k elsewhere");
    }
}

#[test]
fn a_lock_that_somebody_wrote_over_is_watched_on_and_granted_when_that_ends() {
    let fixture = NotificationFixture::new();
    let mut client = fixture.direct_client(0);
    for over in [
        "RENAME other lock:k",
        "SET lock:k stranger",
        "SET lock:k stranger PX 40",
        "PERSIST lock:k",
        "COPY other lock:k REPLACE",
    ] {
        let bob = fixture.enqueue_bob(0, "lock:k");
        client.run("SET other stranger PX 60000");
        let before = fixture.node.key_read_count();
        let reply = client.run(over);
        assert!(!matches!(reply, Reply::Error(_)), "{over}: {reply:?}");
        eventually("it is looked at again", || (fixture.node.key_read_count() > before).then_some(()));
        if !over.contains("PX") {
            bob.assert_waiting();
            client.run("DEL lock:k");
        }
        bob.expect_grant();
        client.run("DEL lock:k other");
    }
}

#[test]
fn a_lease_that_ends_by_itself_is_granted_on_also_if_it_was_set_by_somebody_else() {
    let fixture = NotificationFixture::new();
    let mut client = fixture.direct_client(0);
    client.run("SET k stranger PX 60000");
    let bob = fixture.send_and_await_tracking(0, "LOCK.ACQUIRE k bob WAIT 60000");
    // Longer first, then shorter than was known.
    client.run("PEXPIRE k 90000");
    client.run("PEXPIRE k 100");
    bob.expect_grant();
}

#[test]
fn eviction_frees_a_lock_as_well() {
    let fixture = NotificationFixture::on(RedisServer::start_with(
        ServerKind::Redis70,
        &["--maxmemory-policy", "volatile-random"],
    ));
    let mut client = fixture.direct_client(0);
    let bob = fixture.enqueue_bob(0, "k");
    client.run("CONFIG SET maxmemory 500kb");
    eventually("the lock is evicted", || {
        client.run("SET more x");
        (client.run("EXISTS k") == Reply::Int(0)).then_some(())
    });
    bob.assert_waiting();
    client.run("CONFIG SET maxmemory 0");
    bob.expect_grant();
}

#[test]
fn names_of_any_bytes_are_watched() {
    let fixture = NotificationFixture::new();
    for name in ["{k}", "a{b", "}{", "lock:é", "k:lockgate:q:"] {
        let bob = fixture.enqueue_bob(0, name);
        fixture.direct_client(0).run(&format!("DEL {name}"));
        bob.expect_grant();
    }
}

#[test]
fn notifications_arrive_for_many_contended_locks() {
    const COUNT: usize = 1500;
    let fixture = NotificationFixture::new();
    let mut client = fixture.direct_client(0);
    let waiting: Vec<PendingCall> = (0..COUNT)
        .map(|number| {
            client.run(&format!("SET k{number} stranger PX 60000"));
            fixture.node.send_in_db(number as u32 % 2 * 3, &format!("LOCK.ACQUIRE k{number} bob WAIT 60000"))
        })
        .collect();
    // Every other one is in a database where nobody holds it.
    for call in waiting.iter().skip(1).step_by(2) {
        call.expect_grant();
    }
    client.run("FLUSHALL");
    for call in waiting.iter().step_by(2) {
        call.expect_grant();
    }
}

#[test]
fn what_happened_while_the_watch_link_was_lost_is_noticed_afterwards() {
    let fixture = NotificationFixture::new();
    let mut client = fixture.direct_client(0);
    let bob = fixture.enqueue_bob(0, "k");
    let first = eventually("each node has one", || links_other_than(&fixture.server, &[]));
    for id in &first {
        assert_eq!(client.run(&format!("CLIENT KILL ID {id}")), Reply::Int(1));
    }
    client.run("DEL k");
    bob.expect_grant();
    eventually("both are back", || links_other_than(&fixture.server, &first));
    // And once more, with a link that has to poll.
    client.run("DEL k");
    let bob = fixture.enqueue_bob(0, "k");
    client.run("ACL SETUSER default -client|tracking");
    let killed = watch_links(&fixture.server);
    for id in &killed {
        client.run(&format!("CLIENT KILL ID {id}"));
    }
    eventually("both have another link, without tracking", || links_other_than(&fixture.server, &killed));
    client.run("DEL k");
    bob.expect_grant();
}

#[test]
fn a_server_that_hangs_is_given_up_and_watched_again_when_it_goes_on() {
    let settings = LockSettings { heartbeat_ms: 50, node_timeout_ms: 300, ..settings_without_polling("near") };
    let server = RedisServer::start();
    let fixture = NotificationFixture {
        node: Node::for_server(&server, settings),
        lockgate: Lockgate::for_server(&server),
        server,
    };
    let bob = fixture.enqueue_bob(0, "k");
    let before = eventually("each node has one", || links_other_than(&fixture.server, &[]));
    let mut client = fixture.direct_client(0);
    // A server that hangs does not see who leaves it; that it was left shows when it goes on.
    client.run("DEBUG SLEEP 1");
    eventually("there is another link", || {
        let now = watch_links(&fixture.server);
        now.iter().any(|link| !before.contains(link)).then_some(())
    });
    client.run("DEL k");
    bob.expect_grant();
}

#[test]
fn waiting_costs_no_polling() {
    let server = RedisServer::start();
    // With recovery, the node would also refresh its entry in the register.
    let config = "failover.reclaim = false\n[nodes]\nheartbeat = '100ms'\ntimeout = '500ms'\n";
    let lockgate = Lockgate::for_server_with(&server, config);
    server.wire().run("SET k stranger PX 60000");
    let mut waiting: Vec<Wire> = Vec::new();
    for number in 0..5 {
        let mut client = lockgate.wire();
        client.send_waiting_acquire("k", &format!("bob-{number}"));
        waiting.push(client);
    }
    let mut observer = lockgate.wire();
    eventually("all wait", || (observer.run("LOCK.INFO k").field("waiters") == Reply::Int(5)).then_some(()));
    let commands = ["get", "pttl", "hget", "hgetall", "evalsha", "eval", "exists", "select", "set", "scan"];
    let counts = || commands.map(|command| calls(&server, command));
    let beat = |beats: u64| {
        let started_at = calls(&server, "info");
        eventually("the node's heart beats", || (calls(&server, "info") >= started_at + beats).then_some(()));
    };
    eventually("the node has looked for leftovers once", || (calls(&server, "scan") > 0).then_some(()));
    eventually("calm has come", || {
        let before = counts();
        beat(2);
        (counts() == before).then_some(())
    });
    let before = counts();
    // Longer than any look would have waited.
    beat(25);
    assert_eq!(counts(), before, "{commands:?}");
    server.wire().run("DEL k");
    let mut observer = server.wire();
    eventually("one of them has it", || {
        observer.call(&["GET", "k"]).windows(4).any(|part| part == b"bob-").then_some(())
    });
}

#[test]
fn locks_are_polled_if_tracking_is_refused() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER service on >secret ~* &* +@all -client|tracking");
    let settings = LockSettings { poll_interval_ms: 50, ..settings_without_polling("near") };
    let node = Node::for_url(&format!("redis://service:secret@{}", server.addr()), settings);
    server.wire().run("SET k stranger PX 60000");
    let bob = node.send("LOCK.ACQUIRE k bob WAIT 60000");
    let before = calls(&server, "pttl");
    eventually("it is looked at now and then", || (calls(&server, "pttl") > before + 3).then_some(()));
    server.wire().run("DEL k");
    bob.expect_grant();
}

#[test]
fn a_lock_that_the_watch_link_cannot_read_is_polled() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER service on >secret ~* &* +@all -pttl");
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://service:secret@{}", server.addr())], None);
    server.wire().run("SET k stranger PX 60000");
    let mut bob = lockgate.wire();
    bob.send_waiting_acquire("k", "bob");
    eventually("it says so", || lockgate.output().contains("cannot be watched").then_some(()));
    server.wire().run("DEL k");
    bob.expect_grant();
    assert_eq!(lockgate.await_log("cannot be watched"), 1, "once");
}

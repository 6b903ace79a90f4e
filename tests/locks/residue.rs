//! A lock that is neither held nor waited for leaves no state in the proxy, and only the fence counter upstream.

use lockgate_testkit::{MultiNodeFixture, Reply, ServerKind, Wire, command, eventually, poll_until};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Returns the number of acquire/release pairs to run, which `LOCKGATE_PAIRS` overrides. `make test-long` runs two million.
fn pairs() -> u64 {
    std::env::var("LOCKGATE_PAIRS").ok().map_or(60_000, |text| text.parse().expect("LOCKGATE_PAIRS is a number"))
}

/// The reply timeout is long, because slow replies on a busy machine are irrelevant here. The history is full after the warm-up.
const RULES: &str = "history.memory = '1mb'\n[links]\nreply_timeout = '60s'\n[[lock_keys]]\nmatch = 'queued:*'\nwait = '60s'\n[[lock_keys]]\nmatch = 'ticket:*'\npoll_ticket = '50ms'\n";
/// The number of acquire/release pairs in flight per connection.
const PIPELINE: u64 = 250;
const CONNECTIONS: u64 = 8;
/// What Redis keeps for a key that a node has read after its deletion (docs/deploy/sizing.md).
const TRACKED_KEY_BYTES: u64 = 200;
/// A node remembers a release until the lease would have ended, which is up to 90 s here.
const RETENTION_TIMEOUT: Duration = Duration::from_secs(150);

/// Returns commands that acquire and free lock `number` in one of several ways, each with the expected prefix of its reply.
fn pair(number: u64) -> Vec<(Vec<u8>, &'static [u8])> {
    let one = |line: String| command(&line.split(' ').collect::<Vec<_>>());
    let take = |options: &str| (one(format!("LOCK.ACQUIRE job:{number} ann{options}")), &b":1"[..]);
    let release = || (one(format!("LOCK.RELEASE job:{number} ann")), &b":1\r\n"[..]);
    match number % 20 {
        0 => vec![take(" PRIORITY critical META nightly"), release()],
        1 => vec![take(" EPHEMERAL TTL 60000"), release()],
        2 => vec![take(" KEEPALIVE"), (one(format!("LOCK.EXTEND job:{number} ann 90000")), b":1\r\n"), release()],
        3 => vec![take(" WAIT 60000"), take(" TTL 50000"), release()],
        4 => vec![
            (one(format!("SET queued:{number} ann NX PX 60000")), b"+OK"),
            (one(format!("DEL queued:{number}")), b":1\r\n"),
        ],
        5 => vec![
            (one(format!("SET ticket:{number} ann NX PX 60000")), b"+OK"),
            (one(format!("SET ticket:{number} bob NX PX 60000")), b"$-1"),
            (one(format!("DEL ticket:{number}")), b":1\r\n"),
        ],
        6 => vec![take(""), (one(format!("LOCK.ACQUIRE job:{number} bob WAIT 1")), b"$-1"), release()],
        7 => vec![take(""), (one(format!("DEL job:{number}")), b":1\r\n")],
        // These locks end by expiry, or when their connection closes.
        8 => vec![take(" TTL 1")],
        9 => vec![take(" TTL 60000 EPHEMERAL")],
        10 => vec![take(""), (one(format!("LOCK.FORCE job:{number}")), b":1\r\n")],
        _ => vec![take(""), release()],
    }
}

/// Acquires and frees `count` locks, numbered from `first`.
fn run_pairs(fixture: &MultiNodeFixture, first: u64, count: u64) {
    let mut done = 0;
    while done < count {
        // Reconnect periodically, which releases the connection's ephemeral locks.
        let mut client = fixture.client(((first + done) / PIPELINE) as usize % fixture.nodes.len());
        for _ in 0..8 {
            let some = PIPELINE.min(count - done);
            let steps: Vec<_> = (first + done..first + done + some).flat_map(pair).collect();
            client.send(&steps.iter().map(|(request, _)| request.as_slice()).collect::<Vec<_>>().concat());
            for (request, expected) in &steps {
                let reply = client.frame();
                assert!(reply.starts_with(expected), "{} to {}", reply.escape_ascii(), request.escape_ascii());
            }
            done += some;
        }
    }
}

/// Runs waits that end in every possible way, on separate keys.
fn run_waits(fixture: &MultiNodeFixture, keys: &str, rounds: u64) {
    let mut ann = fixture.client(0);
    let mut bob = fixture.client(1);
    let mut cat = fixture.client(0);
    let mut direct = fixture.client(0);
    for round in 0..rounds {
        let key = &format!("{keys}:{round}");
        ann.acquires(key, "ann");
        bob.ask_line(&format!("LOCK.ACQUIRE {key} bob WAIT 60000"));
        fixture.await_queued(1, key, "bob");
        cat.ask_line(&format!("LOCK.ACQUIRE {key} cat WAIT 60000 PRIORITY high"));
        fixture.await_queued(0, key, "cat");
        match round % 5 {
            0 => ann.releases(key, "ann"),
            1 => {
                direct.run(&format!("LOCK.CANCEL {key} cat"));
                assert_eq!(cat.reply(), Reply::Nil);
                ann.releases(key, "ann");
                bob.expect_grant();
                bob.releases(key, "bob");
                continue;
            }
            2 => drop(direct.run(&format!("DEL {key}"))),
            3 => {
                cat = fixture.client(0);
                ann.releases(key, "ann");
                bob.expect_grant();
                bob.releases(key, "bob");
                continue;
            }
            _ => drop(ann.run(&format!("LOCK.EXTEND {key} ann 1"))),
        }
        cat.expect_grant();
        cat.releases(key, "cat");
        bob.expect_grant();
        bob.releases(key, "bob");
    }
}

struct MemoryUsage {
    keys: i64,
    server: u64,
    tracked_keys: u64,
    proxies: Vec<u64>,
}

fn info_number(direct: &mut Wire, prefix: &str) -> u64 {
    let info = direct.run("INFO").text();
    let line = info.lines().find_map(|line| line.strip_prefix(prefix)).unwrap();
    line.trim().parse().unwrap()
}

fn measure_memory(fixture: &MultiNodeFixture) -> MemoryUsage {
    let mut direct = fixture.server.wire();
    // On a loaded machine the slow log fills with the arguments of scripts.
    direct.run("SLOWLOG RESET");
    let proxies = fixture.nodes.iter().map(|node| lockgate_testkit::tools::resident_bytes(node.pid())).collect();
    let [server, tracked_keys] =
        ["used_memory:", "tracking_total_keys:"].map(|prefix| info_number(&mut direct, prefix));
    MemoryUsage { keys: direct.run("DBSIZE").int(), server, tracked_keys, proxies }
}

/// Asserts that no node has waiters, connection-bound locks or wait queues left.
#[track_caller]
fn assert_idle(fixture: &MultiNodeFixture) {
    for node in &fixture.nodes {
        let mut client = node.wire();
        let mut last = Reply::Nil;
        let found = poll_until(lockgate_testkit::TIMEOUT, || {
            last = client.run("LOCK.STATS");
            ["queue_depth", "bound_locks"]
                .iter()
                .all(|name| matches!(last.maybe_field(name), None | Some(Reply::Int(0))))
                .then_some(())
        });
        assert!(found.is_some(), "{last:?}");
    }
}

#[test]
fn a_great_many_locks_leave_one_counter_behind() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let next = AtomicU64::new(1);
    let storm = |count: u64, waits: u64| {
        std::thread::scope(|scope| {
            for number in 0..CONNECTIONS {
                let fixture = &fixture;
                let next = &next;
                scope.spawn(move || {
                    let share = count / CONNECTIONS;
                    run_pairs(fixture, next.fetch_add(share, Ordering::SeqCst), share);
                    run_waits(fixture, &format!("waits:{number}:{count}"), waits);
                });
            }
        });
    };
    // Warm up, so that the baseline includes the scripts, the counter, buffers and allocator overhead.
    storm(20_000, 5);
    fixture.assert_no_leftover_keys();
    let before = eventually("leases of the first ones have ended", || {
        let usage = measure_memory(&fixture);
        (usage.keys == fixture.companion_keys().len() as i64).then_some(usage)
    });
    storm(pairs(), 40);
    fixture.assert_no_leftover_keys();
    let mut last = 0;
    let same = poll_until(lockgate_testkit::TIMEOUT, || {
        last = measure_memory(&fixture).keys;
        (last == before.keys).then_some(())
    });
    assert!(same.is_some(), "{last} keys instead of {}: {:?}", before.keys, fixture.companion_keys());
    let tracked_keys = measure_memory(&fixture).tracked_keys.saturating_sub(before.tracked_keys);
    assert!(tracked_keys < 3000 + pairs() / 100, "the server tracks {tracked_keys} deleted keys");
    let mut grown = 0;
    let settled = poll_until(lockgate_testkit::TIMEOUT, || {
        grown = measure_memory(&fixture).server.saturating_sub(before.server);
        // This allows for connection buffers. A leak of a byte or two per lock would exceed it.
        (grown < 400_000 + tracked_keys * TRACKED_KEY_BYTES).then_some(())
    });
    assert!(settled.is_some(), "the server holds {grown} bytes more");
    for (node, before) in fixture.nodes.iter().zip(before.proxies) {
        let grown = || lockgate_testkit::tools::resident_bytes(node.pid()).saturating_sub(before);
        let settled = poll_until(RETENTION_TIMEOUT, || (grown() < 48 * 1024 * 1024).then_some(()));
        assert!(settled.is_some(), "a node holds {} bytes more", grown());
    }
    assert_idle(&fixture);
}

#[test]
fn cleanup_brings_back_what_a_crash_has_left() {
    let config = format!("nodes.heartbeat = '200ms'\nnodes.timeout = '2s'\n{RULES}");
    let mut fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 3, &config);
    let before = fixture.server.wire().run("DBSIZE").int();
    let mut holder = fixture.client(0);
    let mut lost = Vec::new();
    for number in 0..50 {
        let key = format!("job:{number}");
        holder.acquires(&key, "ann");
        let mut client = fixture.client(1 + number % 2);
        client.ask_line(&format!("LOCK.ACQUIRE {key} bob WAIT 60000"));
        lost.push(client);
    }
    eventually("all are registered", || {
        let queues = fixture.companion_keys().iter().filter(|name| name.starts_with("lockgate:q:")).count();
        (queues == 50).then_some(())
    });
    fixture.nodes[1].kill();
    fixture.nodes[2].kill();
    // Some node cleans up, whether or not the leader died. Wait until all registrations are gone.
    let removed = poll_until(Duration::from_secs(15), || match holder.run("LOCK.CLEANUP") {
        Reply::Int(_) if fixture.companion_keys().iter().all(|name| !name.starts_with("lockgate:q:")) => Some(()),
        _ => None,
    });
    assert!(removed.is_some(), "{:?}", fixture.companion_keys());
    for number in 0..50 {
        holder.releases(&format!("job:{number}"), "ann");
    }
    fixture.assert_no_leftover_keys();
    let after = fixture.server.wire().run("DBSIZE").int();
    assert!(after <= before + 2, "{after} keys, {before} before: {:?}", fixture.companion_keys());
    fixture.nodes.truncate(1);
    assert_idle(&fixture);
}

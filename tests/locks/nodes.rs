//! Several nodes on one upstream: they see one another, answer for one another, and clean up after one another.

use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

use lockgate_store::permissions::{Need, PERMISSIONS};
use lockgate_testkit::relay::{Intercept, Interceptor};
use lockgate_testkit::{FakeNode, Lockgate, RedisServer, Reply, Wire, eventually, tools};

/// A heartbeat that a test need not wait for, and a timeout that a busy machine keeps.
const FAST_HEARTBEATS: &str = "[nodes]\nheartbeat = \"100ms\"\ntimeout = \"1s\"\n";

fn lockgate(server: &RedisServer, name: &str) -> Lockgate {
    Lockgate::for_server_with(server, &format!("{FAST_HEARTBEATS}id = \"{name}\"\n"))
}

/// Starts a node that declares no other dead during a test.
fn patient_node(url: &str, name: &str) -> Lockgate {
    Lockgate::serve(
        &["--upstream", url],
        Some(&format!("[nodes]\nheartbeat = '100ms'\ntimeout = '10m'\nid = '{name}'")),
    )
}

/// A field that is text, or `nil`.
fn text(entry: &Reply, name: &str) -> String {
    Some(entry.field(name)).filter(|field| *field != Reply::Nil).map_or("nil".into(), |field| field.text())
}

fn nodes(node: &Lockgate) -> Vec<Reply> {
    node.wire().run("LOCK.NODES").items().to_vec()
}

fn send(node: &Lockgate, line: &str) -> Wire {
    let mut client = node.wire();
    client.ask_line(line);
    client
}

fn names(node: &Lockgate) -> Vec<String> {
    nodes(node).iter().map(|entry| text(entry, "id")).collect()
}

#[track_caller]
fn await_names(node: &Lockgate, expected: &[&str]) {
    eventually(&format!("{expected:?} are there"), || (names(node) == expected).then_some(()));
}

fn leaders(node: &Lockgate) -> Vec<String> {
    let entries = nodes(node);
    let leaders = entries.iter().filter(|entry| entry.field("is_leader") == Reply::Int(1));
    leaders.map(|entry| text(entry, "id")).collect()
}

/// Who waits as the node lists it: owner, and on which node.
fn queue(node: &Lockgate, key: &str) -> Vec<(String, String)> {
    node.wire()
        .run(&format!("LOCK.QUEUE {key}"))
        .items()
        .iter()
        .map(|entry| (text(entry, "owner"), text(entry, "node")))
        .collect()
}

#[track_caller]
fn await_queue(node: &Lockgate, key: &str, expected: &[(&str, &str)]) {
    let expected: Vec<_> = expected.iter().map(|(owner, on)| (owner.to_string(), on.to_string())).collect();
    let mut last = Vec::new();
    let found = lockgate_testkit::poll_until(lockgate_testkit::TIMEOUT, || {
        last = queue(node, key);
        (last == expected).then_some(())
    });
    assert!(found.is_some(), "{last:?} instead of {expected:?}");
}

/// The key is held by a stranger for a minute.
fn hold(server: &RedisServer, key: &str) {
    assert_eq!(server.wire().run(&format!("SET {key} stranger PX 60000")), Reply::Simple("OK".into()));
}

/// Asks on that Lockgate, and comes back when the call waits, as `from` lists it.
#[track_caller]
fn enqueue(on: &Lockgate, from: &Lockgate, line: &str) -> Wire {
    let args: Vec<&str> = line.split(' ').collect();
    let mut client = on.wire();
    client.ask_line(line);
    eventually("the call waits", || queue(from, args[1]).iter().any(|(owner, _)| owner == args[2]).then_some(()));
    client
}

#[test]
fn nodes_see_one_another_and_one_of_them_leads() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    eventually("a node alone leads", || (leaders(&a) == ["a"]).then_some(()));
    assert_eq!(server.wire().run("DBSIZE"), Reply::Int(0), "and needs no key for that");
    assert_eq!(a.wire().run("LOCK.CLEANUP"), Reply::Int(0));
    let b = lockgate(&server, "b");
    let _c = lockgate(&server, "c");
    let d = lockgate(&server, "d");
    for node in [&a, &d] {
        await_names(node, &["a", "b", "c", "d"]);
    }
    let leader = eventually("all agree on one leader", || {
        let seen = leaders(&a);
        (seen.len() == 1 && seen == leaders(&d)).then(|| seen[0].clone())
    });
    let key = server.wire().run("GET lockgate:leader").text();
    assert!(key.starts_with(&format!("{leader}:")), "{key} names {leader}");
    let entries = nodes(&a);
    for (entry, name) in entries.iter().zip(["a", "b", "c", "d"]) {
        assert_eq!(entry.field("is_self"), Reply::Int(i64::from(name == "a")));
        assert_eq!(text(entry, "version"), env!("CARGO_PKG_VERSION"));
        assert_eq!(entry.field("format"), Reply::Int(5));
        assert!(matches!(entry.field("started_at"), Reply::Int(at) if at > 1_700_000_000_000));
        assert!(matches!(entry.field("last_seen"), Reply::Int(ms) if ms < 1000), "{entry:?}");
    }
    assert_eq!(text(&entries[1], "address"), b.addr().to_string());
    // What a node has to do is told with the next heartbeat.
    hold(&server, "k");
    let _bob = enqueue(&b, &a, "LOCK.ACQUIRE k bob WAIT 60000");
    let mut tied = b.wire();
    tied.run("LOCK.ACQUIRE other ann EPHEMERAL").int();
    eventually("its load is told", || {
        let load = ["waiters", "locks"].map(|name| nodes(&a)[1].field(name));
        (load == [Reply::Int(1), Reply::Int(1)]).then_some(())
    });
}

#[test]
fn a_killed_node_is_gone_within_the_timeout_and_another_takes_the_lead() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let mut b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    eventually("somebody leads", || (server.wire().run("EXISTS lockgate:leader") == Reply::Int(1)).then_some(()));
    let killed = Instant::now();
    b.kill();
    await_names(&a, &["a"]);
    assert!(killed.elapsed() < Duration::from_millis(1900), "{:?}", killed.elapsed());
    eventually("the one who is left leads", || (leaders(&a) == ["a"]).then_some(()));
    eventually("and keeps no key for that", || {
        (server.wire().run("KEYS lockgate:*") == Reply::Array(vec![])).then_some(())
    });
}

#[test]
fn a_node_that_ends_orderly_says_so() {
    let server = RedisServer::start();
    let a = patient_node(&server.url(), "a");
    let mut b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    b.terminate();
    assert!(b.exit().success());
    await_names(&a, &["a"]);
}

/// The other node counts it as there from its introduction on, and would otherwise wait for it until the node timeout.
#[test]
fn a_node_says_goodbye_even_if_its_introduction_was_not_answered_yet() {
    let server = RedisServer::start();
    let mut listener = server.wire();
    listener.run("PSUBSCRIBE lockgate:node*");
    let mut await_word = |arg: &str| {
        let element = format!("\r\n{arg}\r\n");
        while !String::from_utf8_lossy(&listener.frame()).contains(&element) {}
    };
    // With a short timeout it would drop its watch link after a long stop.
    let mut b = Lockgate::for_server_with(&server, "[nodes]\nid = \"b\"\ntimeout = \"60s\"\n");
    await_word("alive");
    tools::signal(b.pid(), Signal::SIGSTOP);
    let mut a = lockgate(&server, "a");
    await_word("alive");
    a.kill();
    tools::signal(b.pid(), Signal::SIGCONT);
    await_word("meet");
    b.terminate();
    assert!(b.exit().success());
    await_word("bye");
}

#[test]
fn nodes_that_took_each_other_for_dead_meet_again() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let b = lockgate(&server, "b");
    let await_count = |count: usize| {
        for mut client in [a.wire(), b.wire()] {
            eventually(&format!("{count} nodes"), || (client.run("LOCK.NODES").items().len() == count).then_some(()));
        }
    };
    await_count(2);
    // The watch links stay open, but no message gets through, as on a cluster that is down.
    server.wire().run("ACL SETUSER default -publish");
    await_count(1);
    server.wire().run("ACL SETUSER default +publish");
    await_count(2);
}

#[test]
fn a_resumed_node_declares_no_peer_dead_and_rejoins() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let b = lockgate(&server, "b");
    let c = lockgate(&server, "c");
    for node in [&a, &b, &c] {
        await_names(node, &["a", "b", "c"]);
    }
    tools::signal(b.pid(), Signal::SIGSTOP);
    await_names(&a, &["a", "c"]);
    tools::signal(b.pid(), Signal::SIGCONT);
    // What it had missed it hears first.
    assert_eq!(names(&b), ["a", "b", "c"]);
    await_names(&a, &["a", "b", "c"]);
    assert_eq!(names(&b), ["a", "b", "c"]);
}

#[test]
fn a_node_that_does_not_answer_is_named_and_holds_nobody_up() {
    let server = RedisServer::start();
    let a = patient_node(&server.url(), "a");
    let b = patient_node(&server.url(), "b");
    await_names(&a, &["a", "b"]);
    hold(&server, "k");
    let mut bob = enqueue(&b, &a, "LOCK.ACQUIRE k bob WAIT 60000");
    let mut ann = send(&a, "LOCK.ACQUIRE k ann WAIT 60000");
    await_queue(&a, "k", &[("bob", "b"), ("ann", "a")]);
    tools::signal(b.pid(), Signal::SIGSTOP);
    let started_at = Instant::now();
    assert_eq!(queue(&a, "k"), [("ann".to_owned(), "a".to_owned()), ("nil".to_owned(), "b".to_owned())]);
    assert_eq!(a.wire().run("LOCK.INFO k").field("waiters"), Reply::Int(1));
    assert_eq!(a.wire().run("LOCK.POSITION k ann"), Reply::Int(1));
    for reply in [a.wire().run("LOCK.CANCEL k nobody"), a.wire().run("LOCK.PROMOTE k nobody low")] {
        assert!(matches!(&reply, Reply::Error(line) if line.starts_with("UNAVAILABLE node 'b'")), "{reply:?}");
    }
    assert!(started_at.elapsed() < Duration::from_secs(3), "{:?} for five answers", started_at.elapsed());
    tools::signal(b.pid(), Signal::SIGCONT);
    await_queue(&a, "k", &[("bob", "b"), ("ann", "a")]);
    ann.assert_waiting();
    bob.assert_waiting();
}

#[test]
fn what_a_dead_node_has_left_in_queues_is_removed() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let mut b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    let mut direct = server.wire();
    for db in [0, 3] {
        direct.run(&format!("SELECT {db}"));
        direct.run("HSET lockgate:q:k b registration c another");
        direct.run("SADD lockgate:q:data b");
        direct.run("HSET queues:k b registration");
        for number in 0..2000 {
            direct.ask_line(&format!("SET filler:{number} x"));
        }
        direct.frames(2000);
    }
    b.kill();
    for db in [0, 3] {
        direct.run(&format!("SELECT {db}"));
        eventually("it is removed", || (direct.run("EXISTS lockgate:q:k") == Reply::Int(0)).then_some(()));
        assert_eq!(direct.run("EXISTS lockgate:q:data queues:k"), Reply::Int(2), "other data stays");
    }
}

/// Calls `LOCK.CLEANUP` and returns once the call is past its permission check.
fn begin_cleanup(server: &RedisServer, node: &Lockgate) -> Wire {
    let call = send(node, "LOCK.CLEANUP");
    let mut direct = server.wire();
    eventually("the check has run", || direct.run("INFO commandstats").text().contains("cmdstat_scan:").then_some(()));
    node.wire().run("LOCK.INFO k");
    call
}

#[test]
fn cleanup_waits_for_a_watch_link_that_has_not_subscribed_yet() {
    let server = RedisServer::start();
    let interceptor = Interceptor::start(server.addr(), b"SUBSCRIBE");
    interceptor.set_intercept(Intercept::DropRequest);
    let a = Lockgate::serve(&["--upstream", &interceptor.relay.url()], Some("nodes.id = 'a'"));
    eventually("the subscription is held back", || (interceptor.intercepted_count() > 0).then_some(()));
    let mut cleanup = begin_cleanup(&server, &a);
    interceptor.set_intercept(Intercept::Forward);
    interceptor.relay.close_links();
    assert_eq!(cleanup.reply(), Reply::Int(0));
}

#[test]
fn cleanup_waits_for_a_watch_link_that_reconnects() {
    let server = RedisServer::start();
    let a = Lockgate::for_server_with(&server, "nodes.id = 'a'");
    eventually("it receives node messages", || (leaders(&a) == ["a"]).then_some(()));
    let mut cleanup = begin_cleanup(&server, &a);
    assert_eq!(server.wire().run("CLIENT KILL TYPE pubsub"), Reply::Int(1));
    assert_eq!(cleanup.reply(), Reply::Int(0));
}

#[test]
fn cleanup_removes_and_counts_orphaned_registrations() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    assert_eq!(a.wire().run("LOCK.CLEANUP"), Reply::Int(0));
    // Its first look around is over as well: it would find that nobody of its own is behind what is put there under its name.
    assert_eq!(b.wire().run("LOCK.CLEANUP"), Reply::Int(0));
    let mut direct = server.wire();
    hold(&server, "waited");
    let mut waits = send(&a, "LOCK.ACQUIRE waited ann WAIT 60000");
    await_queue(&a, "waited", &[("ann", "a")]);
    // In a queue that is in use, what reads as no registration would be gone by then. The call is later than the start of b.
    let registration = format!("{}\x1f0\x1f1000\x1fL1000\x1f1\x1fzzzzzzzzzzz\x1f3\x1fbob", "9".repeat(42));
    direct.run(&format!("HSET lockgate:q:waited b {registration} ghost {registration}"));
    direct.run("HSET lockgate:q:k a nobody-waits-here b his ghost x");
    direct.run("SELECT 5");
    direct.run("HSET lockgate:q:k ghost x spectre y");
    assert_eq!(a.wire().run("LOCK.CLEANUP"), Reply::Int(7));
    assert_eq!(direct.run("EXISTS lockgate:q:k"), Reply::Int(0));
    direct.run("SELECT 0");
    assert_eq!(direct.run("HKEYS lockgate:q:waited"), Reply::Array(vec![Reply::bulk("a")]));
    assert_eq!(direct.run("EXISTS lockgate:q:k"), Reply::Int(0));
    assert_eq!(b.wire().run("LOCK.CLEANUP"), Reply::Int(0), "the registration of a peer's waiter stays");
    assert_eq!(a.wire().run("LOCK.CLEANUP"), Reply::Int(0));
    waits.assert_waiting();
}

#[test]
fn fences_jump_on_a_master_with_another_replication_id() {
    let server = RedisServer::start();
    let old_master = RedisServer::start();
    let a = lockgate(&server, "a");
    let fence = || {
        let Reply::Int(fence) = a.wire().run("LOCK.ACQUIRE k ann") else { return None };
        assert_eq!(a.wire().run("LOCK.RELEASE k ann"), Reply::Int(1));
        Some(fence)
    };
    let before = eventually("the lock is granted", fence);
    let mut direct = server.wire();
    direct.run(&format!("REPLICAOF 127.0.0.1 {}", old_master.port()));
    eventually("it follows its master", || {
        direct.run("INFO replication").text().contains("link_status:up").then_some(())
    });
    assert!(matches!(a.wire().run("LOCK.ACQUIRE k ann"), Reply::Error(line) if line.starts_with("READONLY")));
    direct.run("REPLICAOF NO ONE");
    // The link stands as it stood; a heartbeat tells that the master is another.
    eventually("fences go on far above all that was given out", || fence().filter(|fence| fence - before > 1 << 32));
}

#[test]
fn a_repeat_keeps_its_fence_if_it_is_the_call_that_detects_a_failover() {
    for wait_ms in [0, 10_000] {
        let server = RedisServer::start();
        let node = lockgate(&server, "a");
        let mut ann = node.wire();
        let mut direct = server.side_wire();
        let fence = ann.acquires("k", "ann");
        server.promote_anew();
        // The watch link is a subscriber and stays, so only a new link shows the change.
        direct.run("CLIENT KILL TYPE normal");
        assert_eq!(ann.run(&format!("LOCK.ACQUIRE k ann WAIT {wait_ms}")).int(), fence);
        assert!(ann.acquires("other", "ann") > fence + (1 << 32), "the failover was detected");
    }
}

#[test]
fn two_nodes_of_one_name_are_complained_about() {
    let server = RedisServer::start();
    let first = lockgate(&server, "same");
    let second = lockgate(&server, "same");
    for lockgate in [&first, &second] {
        eventually("it says so", || lockgate.output().contains("has the same ID").then_some(()));
    }
}

#[test]
fn a_node_with_another_format_is_logged_and_the_others_keep_their_order() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    let mut new = FakeNode::new(&server, "new", 6);
    eventually("it is known", || {
        new.send_heartbeat();
        names(&a).contains(&"new".to_owned()).then_some(())
    });
    assert!(queue(&a, "k").contains(&("nil".into(), "new".into())));
    eventually("and the log tells", || {
        new.send_heartbeat();
        b.output().contains("incompatible data format").then_some(())
    });
    a.wire().acquires("k", "ann");
    let mut bob = enqueue(&b, &a, "LOCK.ACQUIRE k bob WAIT 60000");
    let mut cat = enqueue(&a, &a, "LOCK.ACQUIRE k cat WAIT 60000");
    new.send_heartbeat();
    a.wire().releases("k", "ann");
    bob.expect_grant();
    bob.releases("k", "bob");
    cat.expect_grant();
    await_names(&a, &["a", "b"]);
}

#[test]
fn versions_and_allowed_levels_are_refused_until_an_older_node_is_gone() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let mut old = FakeNode::new(&server, "old", 5);
    let lines = ["LOCK.ACQUIRE env ann SUPERSEDE 7", "LOCK.FREEZE other incident ALLOW critical"];
    for (line, option) in lines.into_iter().zip(["SUPERSEDE", "ALLOW"]) {
        let refusal = format!("ERR {option} needs a newer Lockgate on node 'old'; upgrade or stop that node first");
        eventually(line, || {
            old.send_heartbeat();
            (a.wire().run(line) == Reply::Error(refusal.clone())).then_some(())
        });
    }
    await_names(&a, &["a"]);
    assert!(lines.iter().all(|line| !a.wire().run(line).is_error("")));
}

#[test]
fn nonsense_on_the_nodes_channels_changes_nothing() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    let mut direct = server.wire();
    let ask = |args: &[&str]| String::from_utf8(lockgate_testkit::command(args)).unwrap();
    // What a version without MACs would have heeded, and what none would.
    let odd = [
        String::new(),
        "x".into(),
        "*1\r\n".into(),
        "*999999999\r\n$1\r\n".into(),
        ask(&["ask", "1", "a", "dance", "0", "k"]),
        ask(&["ask", "1", "a", "queue", "0", "k", "18446744073709551615"]),
        ask(&["ask", "1", "nobody", "cancel", "4294967295", "k", "ann\x1f"]),
        ask(&["answer", "1", "a"]),
        ask(&["ask", "1", "a", "cancel", "0", "k", "bob"]),
        ask(&["alive", "id"]),
        ask(&["alive", "id", "b", "instance", "99999999999999999999"]),
        ask(&["bye", "id", "b", "instance", "0"]),
    ];
    hold(&server, "k");
    let mut bob = enqueue(&b, &a, "LOCK.ACQUIRE k bob WAIT 60000");
    for message in &odd {
        for channel in ["lockgate:nodes", "lockgate:node:", "lockgate:node:b"] {
            assert!(direct.call(&["PUBLISH", channel, message]).starts_with(b":"));
        }
    }
    await_queue(&a, "k", &[("bob", "b")]);
    await_names(&a, &["a", "b"]);
    bob.assert_waiting();
    let complaint = "not signed with this node's nodes.secret";
    eventually("the log tells, once", || b.output().contains(complaint).then_some(()));
    assert_eq!(b.await_log(complaint), 1);
}

#[test]
fn idle_nodes_stay_peers_by_short_heartbeats() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let _b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    let mut tape = server.wire();
    tape.ask_line("SUBSCRIBE lockgate:nodes lockgate:node:");
    tape.frames(2);
    // This many take longer than the nodes' timeout.
    let mut short_in_a_row = 0;
    eventually("no whole heartbeat is sent", || {
        short_in_a_row = if tape.frame().len() < 100 { short_in_a_row + 1 } else { 0 };
        (short_in_a_row == 30).then_some(())
    });
    await_names(&a, &["a", "b"]);
}

#[test]
fn health_warns_of_more_than_200_nodes() {
    let server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, "nodes.timeout = '10m'\n");
    let mut client = node.wire();
    let mut add_nodes = |numbers: std::ops::Range<usize>| {
        let total = numbers.end + 1;
        let mut peers: Vec<_> = numbers.map(|number| FakeNode::new(&server, &format!("n{number}"), 5)).collect();
        eventually("the node knows them all", || {
            std::thread::scope(|scope| peers.iter_mut().for_each(|peer| _ = scope.spawn(|| peer.send_heartbeat())));
            (client.run("LOCK.NODES").items().len() == total).then_some(())
        });
        String::from_utf8_lossy(&client.call(&["LOCK.HEALTH"])).contains(&format!("{total} nodes share this upstream"))
    };
    assert_eq!([add_nodes(0..199), add_nodes(199..200)], [false, true]);
}

#[test]
fn replayed_node_messages_are_harmless() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let b = lockgate(&server, "b");
    await_names(&a, &["a", "b"]);
    hold(&server, "k");
    let mut tape = server.wire();
    tape.ask_line("SUBSCRIBE lockgate:nodes lockgate:node: lockgate:node:a lockgate:node:b");
    tape.frames(3);
    let mut bob = enqueue(&b, &a, "LOCK.ACQUIRE k bob WAIT 60000");
    assert_eq!(a.wire().run("LOCK.CANCEL k bob"), Reply::Int(1));
    assert_eq!(bob.reply(), Reply::Nil);
    let c = lockgate(&server, "c");
    await_names(&a, &["a", "b", "c"]);
    drop(c);
    await_names(&a, &["a", "b"]);
    let mut bob = enqueue(&b, &a, "LOCK.ACQUIRE k bob WAIT 60000");
    let mut recorded = Vec::new();
    while let Ok(frame) = tape.try_frame(Duration::from_millis(10)) {
        if let [_, Reply::Bulk(channel), Reply::Bulk(message)] = Reply::parse(&frame).items() {
            recorded.push((channel.clone(), message.clone()));
        }
    }
    assert!(recorded.len() > 10, "{} messages", recorded.len());
    let mut direct = server.wire();
    for (channel, message) in &recorded {
        assert!(direct.call(&[&b"PUBLISH"[..], channel, message]).starts_with(b":"));
    }
    assert_eq!(names(&a), ["a", "b"], "who is gone stays so");
    await_queue(&a, "k", &[("bob", "b")]);
    bob.assert_waiting();
}

#[test]
fn nodes_with_different_secrets_ignore_each_other_and_log_it() {
    let server = RedisServer::start();
    let with = |id: &str, secret: &str| {
        Lockgate::for_server_with(&server, &format!("{FAST_HEARTBEATS}id = \"{id}\"\nsecret = \"{secret}\"\n"))
    };
    let a = with("a", "one");
    let b = with("b", "one");
    let c = with("c", "two");
    let seen = |lockgate: &Lockgate| {
        lockgate.wire().run("LOCK.NODES").items().iter().map(|node| node.field("id").text()).collect::<Vec<_>>()
    };
    for lockgate in [&a, &b] {
        eventually("it knows its like", || (seen(lockgate) == ["a", "b"]).then_some(()));
        eventually("and that there is another", || lockgate.output().contains("nodes.secret").then_some(()));
    }
    assert_eq!(seen(&c), ["c"]);
}

/// What clients of the server send, as MONITOR shows it, one line each, from now on.
struct Monitor(Wire);

impl Monitor {
    fn on(server: &RedisServer) -> Self {
        let mut wire = server.wire();
        assert_eq!(wire.run("MONITOR"), Reply::Simple("OK".into()));
        Monitor(wire)
    }

    /// The next commands that come within so long, without their times and arguments.
    fn lines_during(&mut self, period: Duration) -> Vec<String> {
        let until = Instant::now() + period;
        let mut seen = Vec::new();
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            let Ok(frame) = self.0.try_frame(left) else { break };
            let line = String::from_utf8_lossy(&frame).into_owned();
            seen.push(line.split('"').nth(1).unwrap_or(&line).to_ascii_uppercase());
        }
        seen
    }

    /// Comes back once nothing but pings has come for longer than a ping takes to come.
    #[track_caller]
    fn await_silence(&mut self) {
        eventually("nothing but pings comes", || {
            let seen = self.lines_during(Duration::from_millis(3500));
            (!seen.is_empty() && seen.iter().all(|command| command == "PING")).then_some(())
        });
    }
}

#[test]
fn a_node_alone_sends_nothing_but_a_ping_every_few_seconds() {
    let server = RedisServer::start();
    let mut monitor = Monitor::on(&server);
    let a = Lockgate::for_server(&server);
    monitor.await_silence();
    let seen = monitor.lines_during(Duration::from_secs(10));
    assert!((2..=4).contains(&seen.len()) && seen.iter().all(|command| command == "PING"), "{seen:?}");
    // A newcomer is answered, and when it is gone it is quiet again.
    let mut b = Lockgate::for_server(&server);
    let knows_the_other = |lockgate: &Lockgate| {
        eventually("they know each other", || (lockgate.wire().run("LOCK.NODES").items().len() == 2).then_some(()));
    };
    knows_the_other(&a);
    knows_the_other(&b);
    assert!(monitor.lines_during(Duration::from_millis(2500)).iter().any(|command| command == "PUBLISH"));
    b.kill();
    // A link over which locks are taken has its master asked, once.
    let mut client = a.wire();
    client.acquires("k", "ann");
    client.releases("k", "ann");
    monitor.await_silence();
    // Who is used asks for what it is asked for, and no more.
    for _ in 0..3 {
        client.acquires("k", "ann");
        client.releases("k", "ann");
    }
    let seen = monitor.lines_during(Duration::from_millis(3500));
    let count = |name: &str| seen.iter().filter(|command| *command == name).count();
    // An update of the register asks whether the master evicts keys.
    assert!(count("PUBLISH") == 0 && count("INFO") <= count("HGETALL"), "{seen:?}");
}

#[test]
fn nodes_find_each_other_however_they_lost_each_other() {
    let server = RedisServer::start();
    let a = lockgate(&server, "a");
    let mut direct = server.wire();
    let await_both = |lockgate: &Lockgate| {
        eventually("both are there", || (lockgate.wire().run("LOCK.NODES").items().len() == 2).then_some(()));
    };
    eventually("it listens", || (direct.run("PUBSUB NUMSUB lockgate:nodes").items()[1] == Reply::Int(1)).then_some(()));
    // The announcement of the second one is lost: the first has no link just then.
    tools::signal(a.pid(), Signal::SIGSTOP);
    assert!(direct.run("CLIENT KILL TYPE pubsub").int() > 0);
    let b = lockgate(&server, "b");
    eventually("it listens", || {
        (direct.run("PUBSUB NUMSUB lockgate:node:b").items()[1] == Reply::Int(1)).then_some(())
    });
    tools::signal(a.pid(), Signal::SIGCONT);
    await_both(&a);
    await_both(&b);
    // Both stand still for longer than the timeout.
    tools::signal(a.pid(), Signal::SIGSTOP);
    tools::signal(b.pid(), Signal::SIGSTOP);
    std::thread::sleep(Duration::from_millis(1500));
    for lockgate in [&a, &b] {
        tools::signal(lockgate.pid(), Signal::SIGCONT);
    }
    await_both(&a);
    await_both(&b);
    // The server closes all their links at once.
    direct.run("CLIENT KILL TYPE normal");
    direct.run("CLIENT KILL TYPE pubsub");
    await_both(&a);
    await_both(&b);
}

#[test]
fn where_pub_sub_is_refused_a_node_is_on_its_own_and_says_so() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER service on >secret ~* resetchannels +@all");
    let url = format!("redis://service:secret@{}", server.addr());
    let b = Lockgate::serve(&["--upstream", &url], Some(&format!("{FAST_HEARTBEATS}id = 'b'")));
    hold(&server, "k");
    let mut bob = b.wire();
    bob.send_waiting_acquire("k", "bob");
    eventually("it says so once", || b.output().contains("node messages are unavailable").then_some(()));
    assert_eq!(names(&b), ["b"]);
    assert_eq!(leaders(&b), Vec::<String>::new(), "whether others are there is not known");
    assert!(matches!(b.wire().run("LOCK.CLEANUP"), Reply::Error(line) if line.starts_with("UNAVAILABLE")));
    server.wire().run("DEL k");
    bob.expect_grant();
    assert_eq!(b.await_log("node messages are unavailable"), 1);
}

#[test]
fn the_required_permissions_are_enough_for_two_nodes() {
    let required = PERMISSIONS.iter().filter(|permission| permission.url_user == Need::Required);
    let rules: Vec<&str> = required.flat_map(|permission| permission.rules).map(|rule| rule.text).collect();
    let rules = rules.join(" ");
    let server = RedisServer::start();
    let mut direct = server.wire();
    assert_eq!(
        direct.run(&format!("ACL SETUSER service on >secret resetchannels ~locks:* {rules}")),
        Reply::Simple("OK".into())
    );
    let url = format!("redis://service:secret@{}", server.addr());
    let start = |id| Lockgate::serve(&["--upstream", &url], Some(&format!("{FAST_HEARTBEATS}id = '{id}'")));
    let a = start("a");
    let b = start("b");
    eventually("they see one another", || (names(&a).len() == 2).then_some(()));
    hold(&server, "locks:k");
    direct.run("HSET lockgate:q:locks:other ghost x");
    let mut bob = a.wire();
    bob.run("AUTH service secret");
    bob.send_waiting_acquire("locks:k", "bob");
    let waiting = [("bob".to_owned(), "a".to_owned())];
    eventually("bob waits", || (queue(&a, "locks:k") == waiting).then_some(()));
    direct.run("DEL locks:k");
    bob.expect_grant();
    eventually("it was cleaned up", || (direct.run("EXISTS lockgate:q:locks:other") == Reply::Int(0)).then_some(()));
    bob.releases("locks:k", "bob");
    let wrote = b.output();
    assert!(!wrote.contains("WARN lockgate::coordinator"), "{wrote}");
}

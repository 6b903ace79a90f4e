//! `LOCK.INFO`, `LOCK.LIST`, `LOCK.OBSERVE` and `LOCK.HISTORY`, and the clients that they name.

use std::process::Command;
use std::time::Instant;

use lockgate_testkit::{Reply, eventually, tools};

use super::queue::SMALL_LIMITS;
use super::set_nx::{QUEUEING_RULES, RELEASE_SCRIPT};
use crate::client::{Client, PEER_TIMEOUT};
use crate::exclusions::{ATOMIC_HAND_OVER, DATABASES, END_OF_LIBRARY_LOCKS, REFUSAL_OF_DATA};
use crate::fixture::Fixture;
use crate::upstream::{MANAGED_SERVICES, UpstreamKind};

const OWN_RULE: &str = "lock_keys = [{ match = 'lock:*' }, { match = 'locks:*' }, { match = 'redlock:*' }, { match = '*:lock' }, \
                        { match = 'own:*' }]";

cases! {
    info_is_a_flat_array_in_resp2_and_a_map_in_resp3,
    info_on_a_lock_of_set_nx_knows_its_owner_and_no_fence,
    all_locks_of_a_database_are_listed_and_nothing_else.alone().with_config("default_ttl = '1h'"),
    locks_are_listed_once_each.alone(),
    locks_acquire_refuses_a_second_invocation_under_one_owner.alone(),
    a_string_without_an_expiry_is_listed_only_if_it_was_taken_or_is_awaited.alone().with_config(OWN_RULE),
    observers_follow_every_change_of_the_holder.also_on(MANAGED_SERVICES),
    an_observer_is_no_waiter_and_ends_with_its_wait,
    every_node_names_the_client_that_took_a_lock,
    the_client_of_an_earlier_hold_with_the_same_value_is_not_shown.except(END_OF_LIBRARY_LOCKS),
    every_node_names_the_waiting_clients.with_config(QUEUEING_RULES),
    the_events_of_all_nodes_are_listed_newest_first,
    a_lease_that_ends_without_a_release_is_listed_as_expired,
    a_library_lock_that_ends_without_a_release_is_listed_as_expired.except(END_OF_LIBRARY_LOCKS),
    the_release_of_a_library_is_listed_whichever_node_it_uses.except(END_OF_LIBRARY_LOCKS),
    without_memory_there_is_no_history_but_holders_are_known.with_config(SMALL_LIMITS),
}

fn locks_acquire_refuses_a_second_invocation_under_one_owner(fixture: &Fixture) {
    let acquire = |node: usize| {
        let mut command = Command::new(tools::binary());
        command.args([
            "locks",
            "acquire",
            "deploy",
            "--owner",
            "run-1",
            "--connect",
            &fixture.processes[node].addr().to_string(),
        ]);
        command.output().unwrap()
    };
    let [first, second] = [0, 1].map(acquire);
    assert!(first.status.success() && first.stderr.is_empty(), "{first:?}");
    assert!(String::from_utf8_lossy(&second.stderr).contains("already holds"), "{second:?}");
    assert_eq!(fixture.client().run("LOCK.RELEASE deploy run-1"), Reply::Int(1));
}

fn info_is_a_flat_array_in_resp2_and_a_map_in_resp3(fixture: &Fixture) {
    let mut two = fixture.client();
    let mut three = fixture.client3();
    let fields = ["key", "held", "owner", "fence", "ttl", "priority", "acquired_at", "meta", "waiters", "node"];
    let fence = two.run("LOCK.ACQUIRE orders:1 ann TTL 60000 META note PRIORITY low").int();
    let raw = two.call(&["LOCK.INFO", "orders:1"]);
    assert!(raw.starts_with(b"*44\r\n"), "{}", raw.escape_ascii());
    let raw = three.call(&["LOCK.INFO", "orders:1"]);
    assert!(raw.starts_with(b"%22\r\n"), "{}", raw.escape_ascii());
    for client in [&mut two, &mut three] {
        let info = client.run("LOCK.INFO orders:1");
        for field in fields {
            info.field(field);
        }
        assert_eq!(info.field("key"), Reply::bulk("orders:1"));
        assert!(matches!(info.field("held"), Reply::Int(1) | Reply::Bool(true)), "{info:?}");
        assert_eq!(info.field("owner"), Reply::bulk("ann"));
        assert_eq!(info.field("fence"), Reply::Int(fence));
        let ttl = info.field("ttl").int();
        assert!(ttl > 50_000 && ttl <= 60_000, "{ttl}");
        assert_eq!(info.field("priority").text(), "low");
        assert!(info.field("acquired_at").int() > 1_600_000_000_000);
        assert_eq!(info.field("meta"), Reply::bulk("note"));
        assert_eq!(info.field("waiters"), Reply::Int(0));
        assert!(!info.field("node").text().is_empty());

        let free = client.run("LOCK.INFO orders:free");
        assert_eq!(free.field("key"), Reply::bulk("orders:free"));
        assert!(matches!(free.field("held"), Reply::Int(0) | Reply::Bool(false)), "{free:?}");
        for field in ["owner", "fence", "ttl", "priority", "acquired_at", "meta"] {
            assert_eq!(free.field(field), Reply::Nil, "{field}");
        }
    }
}

fn info_on_a_lock_of_set_nx_knows_its_owner_and_no_fence(fixture: &Fixture) {
    fixture.direct_client().run("SET lock:1 somebody NX PX 60000");
    let info = fixture.client().run("LOCK.INFO lock:1");
    assert_eq!(info.field("owner"), Reply::bulk("somebody"));
    assert_eq!(info.field("fence"), Reply::Nil);
    assert!(info.field("ttl").int() > 50_000);
    for field in ["priority", "acquired_at", "meta", "node"] {
        assert_eq!(info.field(field), Reply::Nil, "{field}");
    }
}

/// Returns the locks from all pages of `LOCK.LIST`.
pub fn list_all_locks(client: &mut Client, options: &str) -> Vec<Reply> {
    let mut cursor = "0".to_owned();
    let mut all = Vec::new();
    loop {
        let page = client.run(&format!("LOCK.LIST {cursor} {options}"));
        let [next, locks, ..] = page.items() else { panic!("a cursor and locks: {page:?}") };
        assert!(matches!(next, Reply::Bulk(_)), "{next:?}");
        all.extend(locks.items().to_vec());
        cursor = next.text();
        if cursor == "0" {
            return all;
        }
    }
}

fn keys_of(locks: &[Reply]) -> Vec<String> {
    let mut keys: Vec<String> = locks.iter().map(|lock| lock.field("key").text()).collect();
    keys.sort();
    keys.dedup();
    keys
}

/// Runs `lockgate locks`, directly on the upstream or through the second node. A direct run fails, because it skips strings that may be locks.
fn run_locks(fixture: &Fixture, is_direct: bool, arguments: &str) -> String {
    let mut command = Command::new(tools::binary());
    command.arg("locks").args(arguments.split(' '));
    match is_direct {
        true => command
            .args(["--upstream", &fixture.upstream.url()])
            .env("LOCKGATE_LOCK_KEYS", &OWN_RULE["lock_keys = ".len()..]),
        false => command.args(["--connect", &fixture.processes[1].addr().to_string()]),
    };
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(i32::from(is_direct)), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn a_string_without_an_expiry_is_listed_only_if_it_was_taken_or_is_awaited(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    for line in [
        "SET door:7:lock pin-4711",
        "SET door:8:lock pin-4711 EX 600",
        "SET door:8:lock pin-4711",
        "SETNX door:9:lock ann",
        "SET door:9:lock pin-4711",
        "SETNX lock:taken ann",
        "SET lock:expiring ann EX 600",
        "SET lock:awaited ann",
        "SET own:lock ann",
    ] {
        assert!(!client.run(line).is_error(""), "{line}");
    }
    let _waiter = fixture.node(0).enqueue("lock:awaited", "bob", "");
    let locks = ["lock:awaited", "lock:expiring", "lock:taken", "own:lock"];
    for (node, options) in [(0, ""), (1, ""), (1, "OWNER ann"), (1, "NOSCAN MATCH door:*"), (0, "OWNER pin-4711")] {
        let expected = if options.contains("door") || options.contains("pin") { &[][..] } else { &locks };
        let listed = || keys_of(&list_all_locks(&mut fixture.node(node).client(), options));
        eventually(&format!("only {expected:?} are listed with '{options}'"), || (listed() == expected).then_some(()));
    }
    for arguments in ["list", "export"] {
        // Only a node knows how a key was written, and a quorum stores no queues.
        let printed = run_locks(fixture, true, arguments);
        let has_queues = fixture.upstream.kind() != UpstreamKind::Quorum;
        assert_eq!(locks.map(|key| printed.contains(key)), [has_queues, true, false, true], "{printed}");
        assert!(!printed.contains("pin") && !run_locks(fixture, false, arguments).contains("pin"), "{printed}");
    }
    if fixture.upstream.kind() != UpstreamKind::Quorum {
        assert_eq!(run_locks(fixture, true, "force --match door:* --yes"), "no held lock matches\n");
    }
    eventually("the locks are freed", || {
        run_locks(fixture, false, "force --match * --yes");
        (client.run("EXISTS lock:taken") == Reply::Int(0)).then_some(())
    });
    for key in ["door:7:lock", "door:8:lock", "door:9:lock"] {
        assert_eq!(client.run(&format!("GET {key}")).text(), "pin-4711");
        assert_eq!(client.run(&format!("LOCK.FORCE {key}")), Reply::Int(1));
    }
}

fn all_locks_of_a_database_are_listed_and_nothing_else(fixture: &Fixture) {
    let mut direct = fixture.direct_client();
    let mut client = fixture.node(0).client();
    for number in 0..300 {
        direct.run(&format!("SET data:{number} x PX 60000"));
        client.acquires(&format!("orders:{number}"), if number % 3 == 0 { "ann" } else { "bob" });
    }
    direct.run("SET lock:1 somebody NX PX 3600000");
    client.run("SET lock:2 ann NX");
    direct.run("LPUSH lock:list a");
    direct.run(&format!("SET data:big {}", "x".repeat(1_000_000)));
    if fixture.supports(DATABASES) {
        direct.run("SELECT 3");
        direct.run("SET lock:elsewhere x NX PX 60000");
    }
    for mut client in [fixture.node(0).client(), fixture.node(1).client3()] {
        for options in ["", "COUNT 1", "COUNT 7", "count 100000"] {
            let locks = list_all_locks(&mut client, options);
            assert_eq!(keys_of(&locks).len(), 302, "{options}");
            assert!(!keys_of(&locks).iter().any(|key| key.starts_with("data") || key.starts_with("lockgate")));
        }
        let locks = list_all_locks(&mut client, "MATCH lock:*");
        assert_eq!(keys_of(&locks), ["lock:1", "lock:2"]);
        let forever = locks.iter().find(|lock| lock.field("key") == Reply::bulk("lock:2")).unwrap();
        assert_eq!(forever.field("ttl"), Reply::Int(-1), "a lock that never ends shows");
        assert_eq!(forever.field("fence"), Reply::Nil);
        assert_eq!(keys_of(&list_all_locks(&mut client, "OWNER ann")).len(), 101);
        assert_eq!(keys_of(&list_all_locks(&mut client, "OWNER ann MATCH orders:1?? COUNT 50")).len(), 33);
        assert_eq!(keys_of(&list_all_locks(&mut client, "OWNER an")), [""; 0]);
        let own = client.run("LOCK.INFO orders:7");
        let found = list_all_locks(&mut client, "MATCH orders:7");
        for field in ["key", "held", "owner", "fence", "priority", "acquired_at", "meta", "waiters", "node"] {
            assert_eq!(found[0].field(field), own.field(field), "{field}");
        }
    }
    for (line, error) in [
        ("LOCK.LIST x", "ERR invalid cursor"),
        ("LOCK.LIST -1", "ERR invalid cursor"),
        ("LOCK.LIST 0 COUNT", "ERR syntax error at 'COUNT'"),
        ("LOCK.LIST 0 COUNT 5 COUNT 5", "ERR syntax error at 'COUNT'"),
        ("LOCK.LIST 0 TYPE string", "ERR syntax error at 'TYPE'"),
        ("LOCK.LIST 0 COUNT 0", "ERR COUNT must be an integer from 1 to 9007199254740991"),
    ] {
        assert_eq!(client.run(line), Reply::Error(error.into()), "{line}");
    }
}

fn locks_are_listed_once_each(fixture: &Fixture) {
    let mut client = fixture.client();
    for number in 0..30 {
        client.acquires(&format!("lock:{number}"), "ann");
    }
    let mut waiter = fixture.node(1).client();
    waiter.wire().ask_line("LOCK.ACQUIRE lock:7 bob WAIT 60000");
    eventually("it waits", || (client.run("LOCK.INFO lock:7").field("waiters") == Reply::Int(1)).then_some(()));
    for options in ["COUNT 7", "COUNT 7 NOSCAN"] {
        let locks = list_all_locks(&mut fixture.client(), options);
        assert_eq!([locks.len(), keys_of(&locks).len()], [30, 30], "{options}");
        // A later page would miss it between two holders.
        let first_page = client.run(&format!("LOCK.LIST 0 {options}"));
        assert!(keys_of(first_page.items()[1].items()).contains(&"lock:7".to_owned()), "{options}");
    }
}

fn observers_follow_every_change_of_the_holder(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut actor = near.client();
    let mut observers = [near.client(), far.client()];
    let mut seen = 0;
    for (change, owner) in [
        ("LOCK.ACQUIRE lock:a ann TTL 600000", Some("ann")),
        ("LOCK.TRANSFER lock:a ann bob", Some("bob")),
        ("LOCK.RELEASE lock:a bob", None),
        ("SET lock:a token NX PX 600000", Some("token")),
        ("DEL lock:a", None),
        ("LOCK.ACQUIRE lock:a cat TTL 600000", Some("cat")),
        ("LOCK.EXTEND lock:a cat 50", None),
    ] {
        observers.iter_mut().for_each(|observer| observer.ask_line(&format!("LOCK.OBSERVE lock:a {seen} WAIT 60000")));
        observers.iter_mut().for_each(|observer| observer.assert_waiting());
        actor.run(change);
        for info in observers.each_mut().map(|observer| observer.reply()) {
            assert_eq!(info.field("owner"), owner.map_or(Reply::Nil, Reply::bulk), "{change}");
        }
        // On a quorum, an observer may have seen the fence before its second round.
        let info = actor.run("LOCK.INFO lock:a");
        seen = if let Reply::Int(fence) = info.field("fence") { fence } else { -info.field("held").int() };
    }
}

fn an_observer_is_no_waiter_and_ends_with_its_wait(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut observer = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE job ann TTL 600000").int();
    assert_eq!(observer.run("LOCK.OBSERVE job 0").field("fence"), Reply::Int(fence));
    for wait in ["", " WAIT 20"] {
        assert_eq!(observer.run(&format!("LOCK.OBSERVE job {fence}{wait}")), Reply::Nil);
    }
    if fixture.supports(REFUSAL_OF_DATA) {
        ann.run("RPUSH list item");
        assert!(observer.run("LOCK.OBSERVE list 0 WAIT 60000").is_error("WRONGTYPE"));
    }
    for (line, error) in [("job -2", "ERR the fence"), ("job 1 WAIT -1", "ERR WAIT"), ("lockgate:fence 0", "ERR keys")]
    {
        assert!(observer.run(&format!("LOCK.OBSERVE {line}")).is_error(error), "{line}");
    }
    observer.ask_line(&format!("LOCK.OBSERVE job {fence} WAIT 60000"));
    assert_eq!(
        [ann.run("LOCK.ACQUIRE job ann TTL 600000"), ann.run("LOCK.EXTEND job ann 500000")],
        [Reply::Int(fence), Reply::Int(1)]
    );
    observer.assert_waiting();
    assert_eq!(ann.run("LOCK.INFO job").field("waiters"), Reply::Int(0));
}

fn named_client(fixture: &Fixture, node: usize, name: &str) -> Client {
    let mut client = fixture.node(node).client();
    client.run(&format!("CLIENT SETNAME {name}"));
    client
}

fn address(client: &Client) -> Reply {
    Reply::bulk(client.local_addr().to_string())
}

fn client_of(map: &Reply) -> [Reply; 3] {
    ["client", "client_name", "user"].map(|name| map.field(name))
}

fn described(client: &Client, name: &str) -> [Reply; 3] {
    [address(client), Reply::bulk(name), Reply::bulk("default")]
}

/// Checks `LOCK.INFO` and `LOCK.LIST` on both nodes.
#[track_caller]
fn assert_holder(fixture: &Fixture, key: &str, expected: &[Reply; 3]) {
    for node in 0..2 {
        let mut observer = fixture.node(node).client();
        // A `LOCK.LIST` leaves out the client if the other node is late.
        eventually(&format!("node {node} names {expected:?} for {key}"), || {
            let info = observer.run(&format!("LOCK.INFO {key}"));
            let listed = &list_all_locks(&mut observer, &format!("MATCH {key} COUNT 1000"))[0];
            let is_same_hold = info.field("acquired_at") == listed.field("acquired_at");
            (is_same_hold && client_of(&info) == *expected && client_of(listed) == *expected).then_some(())
        });
    }
}

/// A node recognizes a short value by the end of its lease, which it knows only as exactly as the call that set it was quick.
fn set_lease_promptly(client: &mut Client, lines: &[&str]) {
    eventually("a lease is set promptly", || {
        let sent_at = Instant::now();
        lines.iter().for_each(|line| _ = client.run(line));
        (sent_at.elapsed() < PEER_TIMEOUT).then_some(())
    });
}

fn every_node_names_the_client_that_took_a_lock(fixture: &Fixture) {
    let mut ann = named_client(fixture, 0, "ann");
    let mut bob = named_client(fixture, 1, "bob");
    let fence = ann.run("LOCK.ACQUIRE one job TTL 60000").int();
    ann.run("LOCK.ACQUIREALL 2 two three job TTL 60000");
    // A master of a quorum can start the lease later than the others, so only a unique value is sure to be recognized there.
    let value = if fixture.supports(END_OF_LIBRARY_LOCKS) { "1" } else { "0123456789abcdef0123456789abcdef" };
    set_lease_promptly(&mut ann, &["DEL lock:1", &format!("SET lock:1 {value} NX PX 60000")]);
    ann.run("SETNX lock:forever 1");
    for key in ["one", "two", "three", "lock:1", "lock:forever"] {
        assert_holder(fixture, key, &described(&ann, "ann"));
    }
    let info = bob.run("LOCK.INFO lock:1");
    let first = bob.run("LOCK.INFO one").field("acquired_at").int();
    assert_eq!((info.field("node"), info.field("fence")), (Reply::bulk("n0"), Reply::Nil));
    assert!(info.field("acquired_at").int().abs_diff(first) < 30_000, "{info:?}");

    bob.run("LOCK.EXTEND one job 90000");
    assert_holder(fixture, "one", &described(&ann, "ann"));
    assert_eq!(bob.run(&format!("LOCK.ACQUIRE one job TTL 90000 FENCE {fence} KEEPALIVE")), Reply::Int(fence));
    bob.run("LOCK.ACQUIRE two job TTL 60000");
    bob.run("LOCK.TRANSFER three job other");
    for key in ["one", "two", "three"] {
        assert_holder(fixture, key, &described(&bob, "bob"));
    }
    ann.run("CLIENT SETNAME renamed");
    ann.run("LOCK.ACQUIRE two job TTL 60000");
    set_lease_promptly(&mut ann, &["PEXPIRE lock:1 600000"]);
    assert_holder(fixture, "two", &described(&ann, "renamed"));
    if fixture.supports(END_OF_LIBRARY_LOCKS) {
        assert_holder(fixture, "lock:1", &described(&ann, "ann"));
    }
}

fn the_client_of_an_earlier_hold_with_the_same_value_is_not_shown(fixture: &Fixture) {
    let mut ann = named_client(fixture, 0, "ann");
    let mut bob = named_client(fixture, 1, "bob");
    let mut direct = fixture.direct_client();
    let unknown = [Reply::Nil, Reply::Nil, Reply::Nil];
    ann.run("SET lock:1 1 NX PX 60000");
    set_lease_promptly(&mut bob, &["DEL lock:1", "SET lock:1 1 NX PX 60000"]);
    assert_holder(fixture, "lock:1", &described(&bob, "bob"));

    ann.run("SET lock:2 1 NX PX 60000");
    ann.call(&["EVAL", RELEASE_SCRIPT, "1", "lock:2", "1"]);
    direct.run("SET lock:2 1 NX PX 60000");
    assert_holder(fixture, "lock:2", &unknown);

    ann.run("SET lock:3 1 NX PX 1");
    eventually("the lease ends", || (direct.run("SET lock:3 1 NX PX 60000") != Reply::Nil).then_some(()));
    assert_holder(fixture, "lock:3", &unknown);
    assert_eq!(ann.run("LOCK.INFO lock:3").field("acquired_at"), Reply::Nil);
}

fn every_node_names_the_waiting_clients(fixture: &Fixture) {
    let mut holder = fixture.node(0).client();
    holder.run("LOCK.ACQUIRE lock:1 holder TTL 60000");
    let mut ann = named_client(fixture, 1, "ann");
    let mut bob = named_client(fixture, 0, "bob");
    ann.ask_line("SET lock:1 token NX PX 60000");
    fixture.node(1).await_queued("lock:1", "token");
    bob.ask_line("LOCK.ACQUIRE lock:1 job WAIT 60000");
    fixture.node(0).await_queued("lock:1", "job");
    for node in 0..2 {
        let queue = fixture.node(node).client().run("LOCK.QUEUE lock:1");
        assert_eq!(
            Vec::from_iter(queue.items().iter().map(client_of)),
            [described(&ann, "ann"), described(&bob, "bob")]
        );
    }
    assert_holder(fixture, "lock:1", &[address(&holder), Reply::Nil, Reply::bulk("default")]);
    holder.run("LOCK.RELEASE lock:1 holder");
    ann.reply();
    assert_holder(fixture, "lock:1", &described(&ann, "ann"));
}

/// The events of `key` as `event owner node`, oldest first.
fn events(client: &mut Client, key: &str) -> Vec<String> {
    let describe = |event: &Reply| {
        let fields = ["event", "owner", "node"].map(|name| event.field(name));
        Vec::from_iter(fields.iter().filter(|field| **field != Reply::Nil).map(Reply::text)).join(" ")
    };
    client.run(&format!("LOCK.HISTORY {key}")).items().iter().rev().map(describe).collect()
}

fn the_events_of_all_nodes_are_listed_newest_first(fixture: &Fixture) {
    let mut ann = named_client(fixture, 0, "worker");
    let mut other = fixture.node(1).client();
    assert_eq!(events(&mut ann, "k"), [""; 0]);
    let fence = ann.run("LOCK.ACQUIRE k ann TTL 60000");
    assert_eq!(other.run("LOCK.ACQUIRE k refused"), Reply::Nil);
    assert_eq!(other.run("LOCK.ACQUIRE k late WAIT 20"), Reply::Nil);
    let mut bob = fixture.node(1).enqueue("k", "bob", "");
    ann.run("LOCK.RELEASE k ann");
    bob.reply();
    bob.run("LOCK.TRANSFER k bob cat");
    ann.run("LOCK.FORCE k");
    let expected = [
        "acquired ann n0",
        "timeout late n1",
        "released ann n0",
        "acquired bob n1",
        "transferred bob n1",
        "acquired cat n1",
        "forced cat n0",
    ];
    for client in [&mut ann, &mut other] {
        let mut found = events(client, "k");
        // A node that takes the free lock itself can record that before the other has recorded the release.
        if !fixture.supports(ATOMIC_HAND_OVER) && found[2] == "acquired bob n1" {
            found.swap(2, 3);
        }
        assert_eq!(found, expected);
    }

    let history = other.run("LOCK.HISTORY k");
    let oldest = |kind| history.items().iter().rfind(|event| event.field("event").text() == kind).unwrap();
    let [released, timeout, acquired] = ["released", "timeout", "acquired"].map(oldest);
    for event in [acquired, released] {
        let fields = ["fence", "client", "client_name", "user"].map(|name| event.field(name));
        assert_eq!(fields, [fence.clone(), address(&ann), Reply::bulk("worker"), Reply::bulk("default")]);
    }
    assert!(timeout.field("ms").int() >= 20 && released.field("ms").int() >= 20, "{history:?}");
    assert!(other.run("LOCK.INFO k").field("history_since").int() <= acquired.field("at").int());
    assert_eq!(other.run("LOCK.HISTORY k COUNT 2").items(), &history.items()[..2]);
    assert!(other.run("LOCK.HISTORY k COUNT 0").is_error("ERR"));
    if fixture.supports(DATABASES) {
        other.run("SELECT 1");
        assert_eq!(events(&mut other, "k"), [""; 0]);
    }
}

/// A node counts a lease from the reply to its grant, and lists no expiry if the next grant comes well before that end.
#[track_caller]
fn await_expiry(client: &mut Client, key: &str) {
    eventually("the expiry is listed", || {
        events(client, key).iter().any(|event| event.starts_with("expired")).then_some(())
    });
}

fn a_lease_that_ends_without_a_release_is_listed_as_expired(fixture: &Fixture) {
    let mut ann = fixture.node(0).client();
    let mut bob = fixture.node(1).client();
    ann.run("LOCK.ACQUIRE k ann TTL 400");
    await_expiry(&mut bob, "k");
    bob.run("LOCK.ACQUIRE k bob TTL 60000 WAIT 60000");
    assert_eq!(events(&mut bob, "k"), ["acquired ann n0", "expired ann n0", "acquired bob n1"]);
    assert_eq!(bob.run("LOCK.HISTORY k").items()[1].field("client"), address(&ann));
}

fn a_library_lock_that_ends_without_a_release_is_listed_as_expired(fixture: &Fixture) {
    let [mut ann, mut bob] = fixture.nodes().map(|node| node.client());
    ann.run("SET lock:1 a NX PX 400");
    await_expiry(&mut bob, "lock:1");
    eventually("the lease ends", || (ann.run("SET lock:1 b NX PX 60000") != Reply::Nil).then_some(()));
    assert_eq!(events(&mut bob, "lock:1"), ["acquired a n0", "expired a n0", "acquired b n0"]);
}

fn the_release_of_a_library_is_listed_whichever_node_it_uses(fixture: &Fixture) {
    for (node, key) in ["lock:near", "lock:far"].into_iter().enumerate() {
        let mut ann = fixture.node(0).client();
        let mut bob = fixture.node(node).client();
        ann.run(&format!("SET {key} a NX PX 60000"));
        ann.call(&["EVAL", RELEASE_SCRIPT, "1", key, "wrong"]);
        ann.call(&["EVAL", RELEASE_SCRIPT, "1", key, "a"]);
        ann.run(&format!("SET {key} b NX PX 60000"));
        bob.run(&format!("DEL {key}"));
        bob.run(&format!("DEL {key}"));
        ann.run(&format!("SETNX {key} c"));
        ann.run(&format!("DEL {key}"));
        ann.ask_lines(&[&format!("SET {key} d NX PX 60000"), &format!("DEL {key}")]);
        assert_eq!([ann.reply(), ann.reply()], [Reply::Simple("OK".into()), Reply::Int(1)]);
        let pair = |(owner, node)| [format!("acquired {owner} n0"), format!("released {owner} n{node}")];
        assert_eq!(events(&mut ann, key), [("a", 0), ("b", node), ("c", 0), ("d", 0)].map(pair).concat());
        assert_eq!(ann.run(&format!("LOCK.HISTORY {key}")).items()[4].field("client"), address(&bob));
    }
}

fn without_memory_there_is_no_history_but_holders_are_known(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("k", "ann");
    assert_eq!(events(&mut ann, "k"), [""; 0]);
    let info = ann.run("LOCK.INFO k");
    assert_eq!((info.field("history_since"), info.field("client")), (Reply::Nil, address(&ann)));
}

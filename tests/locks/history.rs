//! `LOCK.HISTORY`: nodes that are silent or have restarted, who may read it, its memory limit and its metrics.

use std::time::Duration;

use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Admin, Lockgate, MultiNodeFixture, Quorum, RedisServer, Reply, ServerKind, Wire, eventually};

fn address(client: &Wire) -> Reply {
    Reply::bulk(client.local_addr().to_string())
}

/// The events of `key` as `event owner node`, oldest first.
fn events(client: &mut Wire, key: &str) -> Vec<String> {
    let describe = |event: &Reply| {
        let fields = ["event", "owner", "node"].map(|name| event.field(name));
        Vec::from_iter(fields.iter().filter(|field| **field != Reply::Nil).map(Reply::text)).join(" ")
    };
    client.run(&format!("LOCK.HISTORY {key}")).items().iter().rev().map(describe).collect()
}

/// Like [`events`], but asks again if the reply says that it lacks some, as it does if the machine stalls.
fn complete_events(client: &mut Wire, key: &str) -> Vec<String> {
    let is_complete = |events: &Vec<String>| !events.iter().any(|event| event.starts_with("history_missing"));
    eventually("a search is complete", || Some(events(client, key)).filter(is_complete))
}

#[test]
fn a_node_that_is_silent_or_has_restarted_is_named() {
    let mut fixture = MultiNodeFixture::start(2);
    let mut ann = fixture.client(0);
    ann.run("LOCK.ACQUIRE k ann TTL 60000");
    fixture.suspend(1);
    assert_eq!(events(&mut ann, "k"), ["history_missing n1", "acquired ann n0"]);
    fixture.nodes[1].kill();
    eventually("it is lost", || (ann.run("LOCK.STATS").field("lost_nodes").items().len() == 1).then_some(()));
    assert_eq!(ann.run("LOCK.HISTORY k").items()[1].field("reason"), Reply::bulk("it was lost"));
    assert_eq!(ann.run("LOCK.PROFILE").items()[0].field("missing_nodes").items(), [Reply::bulk("n1")]);
    fixture.restart(1);
    eventually("it answers", || (events(&mut ann, "k") == ["history_start n1", "acquired ann n0"]).then_some(()));
}

#[test]
fn a_user_reads_only_the_history_of_keys_that_it_may_read() {
    let rules = "on >change-me ~a:* ~lockgate:* +@all";
    for config in [String::new(), format!("[acl]\nusers = ['user default on nopass ~* &* +@all', 'user ann {rules}']")]
    {
        let server = RedisServer::start();
        server.wire().run(&format!("ACL SETUSER ann {rules}"));
        let node = Lockgate::for_server_with(&server, &config);
        let mut ann = node.wire();
        ann.run("AUTH ann change-me");
        ann.run("LOCK.ACQUIRE a:1 job");
        node.wire().run("LOCK.ACQUIRE b:1 job");
        node.wire().run("LOCK.RELEASE b:1 job");
        assert_eq!(ann.run("LOCK.INFO a:1").field("user"), Reply::bulk("ann"));
        assert_eq!(ann.run("LOCK.HISTORY a:1").items()[0].field("user"), Reply::bulk("ann"));
        let denied = ann.run("LOCK.HISTORY b:1");
        assert!(denied.is_error("NOPERM"), "{denied:?}");
        assert_eq!(ann.run("LOCK.HISTORY a:* GLOB").items()[0].field("key"), Reply::bulk("a:1"));
        // Lockgate's own ACL checks a pattern as if it were a key.
        let search = config.is_empty().then_some("LOCK.HISTORY * GLOB");
        for line in search.into_iter().chain(["LOCK.PROFILE"]) {
            let [own, all] = [&mut ann, &mut node.wire()].map(|client| client.call(&Vec::from_iter(line.split(' '))));
            let names = |reply: Vec<u8>| ["a:", "b:"].map(|name| String::from_utf8_lossy(&reply).contains(name));
            assert_eq!([names(own), names(all)], [[true, false], [true, true]], "{line}");
        }
    }
}

#[test]
fn permissions_narrow_a_search_before_its_limit_and_leave_no_denials() {
    let server = RedisServer::start();
    let mut direct = server.wire();
    direct.run("ACL SETUSER gate on >pw ~* &* +@all -acl");
    direct.run("ACL SETUSER ann on >pw ~lock:a:* ~lockgate:* +@all");
    direct.run("ACL SETUSER viewer on >pw ~lock:a:* +@read +@connection +info -@scripting");
    // Only a node that may run `ACL DRYRUN` can ask about a user that may not run scripts.
    for (url, user, lines) in [
        (server.url().replace("://", "://gate:pw@"), "ann", &["LOCK.HISTORY * GLOB COUNT 5", "LOCK.LIST 0 NOSCAN"][..]),
        (server.url(), "viewer", &["LOCK.LIST 0 COUNT 1000"]),
    ] {
        direct.run("FLUSHALL");
        let node = Lockgate::serve(&["--upstream", &url], None);
        let mut others = node.wire();
        let mut client = node.wire();
        others.run("LOCK.ACQUIRE lock:a:1 job TTL 600000");
        (0..300).for_each(|number| drop(others.run(&format!("LOCK.ACQUIRE lock:b:{number} job TTL 600000"))));
        client.run(&format!("AUTH {user} pw"));
        client.run("LOCK.STATS");
        direct.run("ACL LOG RESET");
        for line in lines.iter().chain(&["LOCK.PROFILE", "LOCK.STATS"]) {
            let reply = String::from_utf8(client.call(&Vec::from_iter(line.split(' ')))).unwrap();
            assert_eq!(
                [reply.contains("lock:a:1"), reply.contains("lock:b")],
                [*line != "LOCK.STATS", false],
                "{reply}"
            );
        }
        assert_eq!(direct.run("ACL LOG").items(), [], "{user}");
    }
}

#[test]
fn a_search_by_time_finds_the_holds_that_went_on_in_memory_and_after_a_restart() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let config = format!("nodes.id = 'n0'\naudit.file = {:?}", folder.path().join("audit.jsonl"));
    let start = || Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config));
    let mut node = start();
    let mut ann = node.wire();
    ann.run("CLIENT SETNAME billing");
    ann.run("LOCK.ACQUIRE job:long ann TTL 600000");
    let take_others = |client: &mut Wire| {
        for number in 0..60 {
            client.run(&format!("LOCK.ACQUIRE job:{number} bob"));
            client.run(&format!("LOCK.RELEASE job:{number} bob"));
        }
    };
    take_others(&mut ann);
    let now = |client: &mut Wire| client.run("LOCK.STATS").field("now").int();
    let minute = now(&mut ann) + 20;
    eventually("that time is over", || (now(&mut ann) > minute + 20).then_some(()));
    take_others(&mut ann);
    assert_eq!(Admin::of(&node).ask_with("DELETE", "/api/locks/job:long", &[("from", "Zo%C3%AB")], "").status, 200);
    for is_restarted in [false, true] {
        if is_restarted {
            node.terminate();
            node.exit();
            node = start();
        }
        let mut client = node.wire();
        for subject in ["job:long", "job:* GLOB COUNT 5", &format!("job:*[{}g] GLOB", "x".repeat(30_000))] {
            let line = format!("{subject} SINCE {minute} UNTIL {minute}");
            assert_eq!(complete_events(&mut client, &line), ["acquired ann n0"], "restarted: {is_restarted}");
        }
        let of_bob = complete_events(&mut client, "job:* GLOB COUNT 1000 OWNER bob");
        assert_eq!(of_bob.iter().filter(|event| event.contains("bob")).count(), 240);
        let mut clients: Vec<Wire> = (0..12).map(|_| node.wire()).collect();
        clients.iter_mut().for_each(|client| client.ask_line("LOCK.HISTORY job:long"));
        for history in clients.iter_mut().map(Wire::reply) {
            if history.items().last().is_some_and(|notice| notice.field("event") == Reply::bulk("history_missing")) {
                continue;
            }
            let [forced, acquired] = history.items() else { panic!("{history:?}") };
            assert_eq!([forced, acquired].map(|event| event.field("client_name").text()), ["Zoë", "billing"]);
            assert!(forced.field("client").text().starts_with("127.0.0.1:"), "{forced:?}");
        }
    }
}

#[test]
fn a_hold_whose_end_nobody_has_recorded_is_over_after_the_restart_unless_it_was_renewed() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let start = || Lockgate::for_server_with(&server, &format!("nodes.id = 'n0'\naudit.file = {file:?}"));
    let mut node = start();
    let mut ann = node.wire();
    for key in ["job:ended", "job:held", "job:released"] {
        ann.run(&format!("LOCK.ACQUIRE {key} ann TTL 2000"));
        ann.run(&format!("LOCK.EXTEND {key} ann 600000"));
    }
    let leases_end = ann.run("LOCK.STATS").field("now").int() + 2000;
    eventually("the grants are logged", || {
        std::fs::read_to_string(&file).unwrap().contains("job:released").then_some(())
    });
    node.kill();
    server.wire().run("DEL job:ended");
    let node = start();
    let mut client = node.wire();
    let now = |client: &mut Wire| client.run("LOCK.STATS").field("now").int();
    let at = now(&mut client).max(leases_end) + 20;
    eventually("that time is over", || (now(&mut client) > at + 20).then_some(()));
    client.releases("job:released", "ann");
    let held = ["job:ended", "job:held", "job:released"]
        .map(|key| complete_events(&mut client, &format!("{key} SINCE {at} UNTIL {at}")).len());
    assert_eq!(held, [0, 1, 1]);
}

#[test]
fn an_empty_graph_names_a_silent_node() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "nodes.timeout = '60s'");
    let mut client = fixture.client(0);
    fixture.suspend(1);
    for (line, field) in [("LOCK.GRAPH", "waiter"), ("LOCK.DEADLOCKS", "victim")] {
        let reply = client.run(line);
        let [notice] = reply.items() else { panic!("{reply:?}") };
        assert_eq!(
            (notice.field(field), notice.field("missing_nodes").items()),
            (Reply::Nil, &[Reply::bulk("n1")][..])
        );
    }
}

#[test]
fn a_restricted_scan_of_a_quorum_leaves_no_denials() {
    let quorum = Quorum::with(ServerKind::Redis70, "", "");
    let mut masters = Vec::from_iter(quorum.masters.iter().map(|master| master.side_wire()));
    masters.iter_mut().for_each(|master| drop(master.run("ACL SETUSER ann on >pw ~lock:a ~lockgate:* +@all")));
    let mut client = quorum.lockgate.wire();
    ["lock:a", "lock:b", "native"].iter().for_each(|key| _ = client.acquires(key, "bob"));
    client.run("AUTH ann pw");
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    loop {
        let page = client.run(&format!("LOCK.LIST {cursor} COUNT 1000"));
        keys.extend(page.items()[1].items().iter().map(|lock| lock.field("key").text()));
        cursor = page.items()[0].text();
        if cursor == "0" {
            break;
        }
    }
    keys.dedup();
    assert_eq!(keys, ["lock:a"]);
    masters.iter_mut().for_each(|master| assert_eq!(master.run("ACL LOG").items(), []));
}

#[test]
fn a_full_history_drops_its_oldest_events_and_says_so() {
    let server = RedisServer::start();
    let node =
        Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some("history.memory = '4kb'"));
    let mut ann = node.wire();
    ann.run("LOCK.ACQUIRE old ann TTL 60000");
    (0..200).for_each(|number| assert_eq!(ann.run(&format!("LOCK.ACQUIRE old bob{number}")), Reply::Nil));
    assert_eq!(events(&mut ann, "old").len(), 1, "refused attempts take no room");
    for number in 0..100 {
        ann.run(&format!("LOCK.ACQUIRE k owner{number}"));
        ann.run(&format!("LOCK.RELEASE k owner{number}"));
    }
    let history = ann.run("LOCK.HISTORY k COUNT 1000");
    let [kept @ .., start] = history.items() else { panic!("{history:?}") };
    assert!((30..100).contains(&kept.len()) && kept[0].field("owner") == Reply::bulk("owner99"), "{history:?}");
    assert_eq!(start.field("event"), Reply::bulk("history_start"));
    assert_eq!(ann.run("LOCK.HISTORY old").items(), std::slice::from_ref(start));
    let info = ann.run("LOCK.INFO old");
    assert_eq!((info.field("history_since"), info.field("client")), (start.field("at"), address(&ann)));
    let metrics = Admin::of(&node).ask("GET", "/metrics").body;
    assert!(metrics.contains(&format!("lockgate_history_events_dropped_total {}\n", 201 - kept.len())), "{metrics}");
}

#[test]
fn the_audit_log_answers_for_the_time_before_a_restart() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let config = format!("nodes.id = 'n0'\naudit.file = {:?}", folder.path().join("audit.jsonl"));
    let mut node = Lockgate::for_server_with(&server, &config);
    node.wire().run("LOCK.ACQUIRE night:1 ann");
    node.wire().run("LOCK.RELEASE night:1 ann");
    node.terminate();
    node.exit();
    let node = Lockgate::for_server_with(&server, &config);
    let mut bob = node.wire();
    bob.run("LOCK.ACQUIRE night:1 bob WAIT 60000");
    let all = ["acquired ann n0", "released ann n0", "acquired bob n0"];
    assert!(events(&mut bob, "night:1").ends_with(&all.map(String::from)), "{:?}", events(&mut bob, "night:1"));
    assert!(events(&mut bob, "night:* GLOB OWNER ann").ends_with(&[all[0], all[1]].map(String::from)));
}

#[test]
fn an_overlap_is_published_and_counted_under_a_label_without_ids() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    let mut ann = node.wire();
    let mut listener = node.wire();
    let key = "mail:ann@example.org:4711";
    listener.run("SUBSCRIBE lockgate:events");
    ann.run(&format!("LOCK.ACQUIRE {key} ann TTL 1000")).int();
    node.wire().run(&format!("LOCK.ACQUIRE {key} bob TTL 60000 WAIT 60000"));
    ann.run(&format!("LOCK.RELEASE {key} ann"));
    let messages = std::iter::repeat_with(|| listener.reply().items()[2].text());
    let event = messages.into_iter().find(|event| event.contains(r#""event":"overlap""#)).unwrap();
    assert!(event.contains(r#""owner":"ann""#) && event.contains(r#""other_owner":"bob""#), "{event}");
    let metrics = Admin::of(&node).ask("GET", "/metrics").body;
    for line in ["lockgate_lock_overlaps_total 1\n", r#"lockgate_profile_overruns_total{kind="*"} 1"#] {
        assert!(metrics.contains(line), "{line} is not in {metrics}");
    }
    assert!(!metrics.contains("example.org"));
}

#[test]
fn an_overlap_is_found_although_the_replies_of_redis_are_slow() {
    let server = RedisServer::start();
    let relay = Relay::start(server.addr());
    let nodes = [relay.url(), server.url()].map(|url| Lockgate::serve(&["--upstream", &url], None));
    nodes.iter().for_each(|node| _ = node.await_log("discovered another node"));
    let [mut ann, mut bob] = nodes.each_ref().map(Lockgate::wire);
    for client in [&mut ann, &mut bob] {
        assert_ne!(client.run("LOCK.ACQUIRE first job WAIT 60000"), Reply::Nil);
    }
    relay.delay_replies(Duration::from_millis(250));
    assert_ne!(ann.run("LOCK.ACQUIRE k ann TTL 900"), Reply::Nil);
    assert_ne!(bob.run("LOCK.ACQUIRE k bob TTL 60000 WAIT 60000"), Reply::Nil);
    assert_eq!(ann.run("LOCK.RELEASE k ann"), Reply::Int(0));
    let is_overlap = |event: &&Reply| event.field("event") == Reply::bulk("overlap");
    eventually("it is recorded", || ann.run("LOCK.HISTORY k").items().iter().find(is_overlap).cloned());
    relay.delay_replies(Duration::ZERO);
    eventually("both holders are named", || {
        let overlap = bob.run("LOCK.HISTORY k").items().iter().find(is_overlap).cloned()?;
        (["owner", "other_owner"].map(|name| overlap.field(name)) == ["ann", "bob"].map(Reply::bulk)).then_some(())
    });
}

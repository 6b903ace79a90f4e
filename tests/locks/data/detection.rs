//! Which keys become locks, and when.

use super::*;

#[test]
fn a_release_detects_its_family_on_all_nodes_and_for_later_ones() {
    let MultiNodeFixture { nodes, server } = two_nodes(DETECT);
    let mut client = nodes[0].wire();
    assert_eq!(client.run(&set_nx("order:1", "ann")), ok());
    assert_eq!(listed_keys(&nodes[1]), [""; 0]);
    release(&mut nodes[1].wire(), "order:1", "ann");
    nodes.iter().for_each(|node| await_family(node, "order:*"));
    assert_eq!(client.run(&set_nx("order:9f3a", "bob")), ok());
    assert_eq!(listed_keys(&nodes[1]), ["order:9f3a"]);

    eventually("the family is stored", || {
        (server.wire().run("HEXISTS lockgate:detected family:0:order:*").int() == 1).then_some(())
    });
    drop(nodes);
    let later = start_node(&server, DETECT);
    await_family(&later, "order:*");
    let (_, status) = run_lockgate(&["status", "--connect", &later.addr().to_string()]);
    assert!(status.contains("detected   order:*\n"), "{status}");
}

#[test]
fn a_node_that_has_missed_a_message_reads_the_families_after_its_peers_write() {
    let fixture = two_nodes(&format!("{DETECT}nodes.heartbeat = '100ms'\nnodes.timeout = '1s'"));
    fixture.suspend(1);
    fixture.nodes[0].await_log("is considered dead");
    detect(&fixture.nodes[..1], "order:1", "order:*");
    fixture.resume(1);
    await_family(&fixture.nodes[1], "order:*");
}

#[test]
fn a_node_that_gets_every_message_does_not_read_the_families_again() {
    let fixture = two_nodes(&format!("{DETECT}nodes.heartbeat = '20ms'"));
    let mut direct = fixture.server.wire();
    direct.run("MONITOR");
    let names: Vec<String> = ('a'..='z').map(|letter| format!("{letter}{letter}n@example.org")).collect();
    for name in &names {
        detect(&fixture.nodes, name, name);
        let mut stored = fixture.server.wire();
        eventually("it is stored", || {
            (stored.run(&format!("HEXISTS lockgate:detected family:0:{name}")).int() == 1).then_some(())
        });
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    fixture.server.wire().run("ECHO end-of-test");
    let lines = std::iter::repeat_with(|| direct.reply().text()).take_while(|line| !line.contains("end-of-test"));
    let reads = lines.filter(|line| line.contains(r#""HGETALL" "lockgate:detected""#)).count();
    // Each node may still be reading them for its start.
    assert!(reads <= 4, "{reads} reads");
}

#[test]
fn a_busy_release_script_detects_a_new_family_by_its_first_release() {
    let fixture = two_nodes(DETECT);
    let mut taker = fixture.client(0);
    let mut releaser = fixture.client(1);
    let token = token("ann");
    for batch in 0..20 {
        for number in 0..500 {
            let key = format!("endless:{batch}:{number}");
            releaser.ask(&["SET", &key, &token, "NX"]);
            releaser.ask(&["EVAL", RELEASE, "1", &key, &token]);
        }
        releaser.frames(1000);
    }
    assert_eq!(taker.run(&set_nx("order:1", "ann")), ok());
    release(&mut releaser, "order:1", "ann");
    await_family(&fixture.nodes[1], "order:*");
}

#[test]
fn a_later_rule_declares_its_keys() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--fair", "*", "--fair", "job:*"], None);
    for key in ["job:1", "lock:1", "other:1"] {
        assert_eq!(node.wire().run(&format!("SET {key} 1 NX EX 3600")), ok());
    }
    assert_eq!(listed_keys(&node), ["job:1", "lock:1"]);
}

#[test]
fn a_flood_of_data_is_forgotten_before_a_lock_and_health_says_so() {
    let server = RedisServer::start();
    let node = start_node(&server, &format!("{DETECT}limits.fair_memory = '1mb'\n"));
    let mut client = node.wire();
    assert_eq!(client.run(&set_nx("order:1", "ann")), ok());
    for _ in 0..10 {
        let keys: Vec<_> = (0..1000).map(|_| format!("session:{}", fastrand::u64(..))).collect();
        keys.iter().for_each(|key| client.ask_line(&set_nx(key, "content")));
        keys.iter().for_each(|_| assert_eq!(client.reply(), ok()));
    }
    eventually("health reports the limit", || health_codes(&node).contains("detection_memory").then_some(()));
    release(&mut client, "order:1", "ann");
    assert_eq!(families(&node), ["order:*"]);
}

#[test]
fn a_user_who_may_not_read_is_served_as_on_redis_and_health_says_so() {
    let server = RedisServer::start();
    assert_eq!(server.wire().run("ACL SETUSER app on >secret ~* +@all -pttl"), ok());
    let node = start_node(&server, DETECT);
    let mut client = node.wire();
    assert_eq!(client.run("AUTH app secret"), ok());
    assert_eq!(client.run(&set_nx("order:1", "ann")), ok());
    release(&mut client, "order:1", "ann");
    eventually("health reports the denial", || health_codes(&node).contains("detection_denied").then_some(()));
    assert_eq!(families(&node), [""; 0]);
}

#[test]
fn a_quorum_refuses_to_detect_and_says_why() {
    let upstream = "redis-quorum://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3";
    let (is_accepted, output) = run_lockgate(&["config", "check", "--upstream", upstream, "--fair", "*"]);
    assert!(!is_accepted && output.contains("which a quorum cannot do"), "{output}");
}

#[test]
fn a_semaphore_is_detected_by_a_refusal_or_by_its_name() {
    const ACQUIRE: &str = "if redis.call('zcard', KEYS[1]) >= 1 then return 0 end \
        redis.call('zadd', KEYS[1], 1, ARGV[1]) return redis.call('pexpire', KEYS[1], ARGV[2])";
    for (key, is_contended, expected) in
        [("pool", false, &[][..]), ("pool", true, &["pool"]), ("semaphore:1", false, &["semaphore:*"])]
    {
        let server = RedisServer::start();
        let node = start_node(&server, DETECT);
        let mut client = node.wire();
        assert_eq!(script(&mut client, ACQUIRE, &[key, &token("ann"), LEASE_MS]), Reply::Int(1));
        if is_contended {
            assert_eq!(script(&mut client, ACQUIRE, &[key, &token("bob"), LEASE_MS]), Reply::Int(0));
        }
        assert_eq!(client.run(&format!("ZREM {key} {}", token("ann"))), Reply::Int(1));
        assert_eq!(families(&node), expected, "{key}");
    }
}

#[test]
fn locks_that_are_named_after_people_become_one_family_and_their_names_are_not_stored() {
    let fixture = two_nodes(DETECT);
    let name = |person: &str| format!("account:{person}@{person}.example");
    for (number, person) in ["ann", "bob", "cat", "dan", "eve", "fay"].into_iter().enumerate() {
        assert_eq!(fixture.client(number % 2).run(&set_nx(&name(person), person)), ok());
        release(&mut fixture.client(0), &name(person), person);
        let is_known = |node| families(node).iter().any(|family| *family == name(person) || family == "account:*");
        eventually("both nodes know the lock", || fixture.nodes.iter().all(is_known).then_some(()));
    }
    eventually("only the wide family is stored", || {
        let fields = fixture.server.wire().run("HKEYS lockgate:detected");
        let is_wide = |field: &Reply| field.text().ends_with(":account:*");
        (fields.items().len() == 2 && fields.items().iter().all(is_wide)).then_some(())
    });
    let later = start_node(&fixture.server, DETECT);
    await_family(&later, "account:*");
    for key in [name("gus"), name("gus") + ":session"] {
        assert_eq!(later.wire().run(&set_nx(&key, "gus")), ok());
    }
    assert_eq!(listed_keys(&later), [name("gus")]);
}

#[test]
fn a_value_of_another_form_is_data_until_it_is_released_like_a_token() {
    const HEX: &str = "9f3a5c0e7b1d4e6f8a2b3c4d5e6f7a8b";
    let fixture = two_nodes(DETECT);
    detect(&fixture.nodes, "6f1c2d9e-beef-4c5d-8e6f-0a1b2c3d4e5f", "*");
    let mut client = fixture.client(0);
    let mut store = |key, value| assert_eq!(client.call(&["SET", key, value, "NX", "EX", "3600"]), b"+OK\r\n");
    store("1", r#"{"user":17,"admin":1}"#);
    store("2", HEX);
    store("3", HEX);
    store("4", &token("ann"));
    assert_eq!(listed_keys(&fixture.nodes[1]), ["4"]);
    assert_eq!(script(&mut fixture.client(1), RELEASE, &["2", HEX]), Reply::Int(1));
    eventually("the other library's lock is listed", || (listed_keys(&fixture.nodes[1]) == ["3", "4"]).then_some(()));
}

#[test]
fn an_extension_detects_a_leader_whoever_saw_it_take_its_lock() {
    const LEAD: &str = "local holder = redis.call('get', KEYS[1]) if holder and holder ~= ARGV[1] then return 0 end \
        redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2]) return 1";
    let fixture = two_nodes(DETECT);
    assert_eq!(fixture.server.wire().run(&set_nx("earlier", "ann")), ok());
    let mut client = fixture.client(0);
    assert_eq!(script(&mut client, EXTEND, &["earlier", &token("ann"), "7200000"]), Reply::Int(1));
    for (key, value) in [("page", "<p>A cached page is no token</p>"), ("scheduler", &token("bob"))] {
        for lease_ms in [LEASE_MS, "7200000"] {
            assert_eq!(script(&mut client, LEAD, &[key, value, lease_ms]), Reply::Int(1));
        }
    }
    eventually("both are listed", || (listed_keys(&fixture.nodes[1]) == ["earlier", "scheduler"]).then_some(()));
    assert_eq!(families(&fixture.nodes[0]), ["earlier", "scheduler"]);
}

#[test]
fn a_holder_is_listed_once_a_lock_script_has_refused_somebody() {
    const ACQUIRE: &str = "if redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2]) then return 1 end";
    let fixture = two_nodes(DETECT);
    let acquire = |key, name| script(&mut fixture.client(0), ACQUIRE, &[key, &token(name), LEASE_MS]);
    assert_eq!(acquire("first", "ann"), Reply::Int(1));
    release(&mut fixture.client(0), "first", "ann");
    assert_eq!([acquire("second", "ann"), acquire("second", "bob")], [Reply::Int(1), Reply::Nil]);
    eventually("the holder is listed", || (listed_keys(&fixture.nodes[1]) == ["second"]).then_some(()));
}

#[test]
fn a_token_that_is_used_again_right_after_its_first_release_through_a_peer_is_listed() {
    let fixture = two_nodes(DETECT);
    let mut taker = fixture.client(0);
    let mut releaser = fixture.client(1);
    let keys: Vec<String> = ('a'..='z').map(|letter| format!("kind{letter}")).collect();
    for key in &keys {
        assert_eq!(taker.run(&set_nx(key, "ann")), ok());
        release(&mut releaser, key, "ann");
        assert_eq!(taker.run(&set_nx(key, "ann")), ok());
    }
    eventually("all are listed", || (listed_keys(&fixture.nodes[1]) == keys).then_some(()));
}

#[test]
fn a_lock_that_was_never_released_is_detected_by_its_waiter_and_a_repeated_filter_is_not() {
    let fixture = two_nodes(DETECT);
    let [holder, waiter] = [0, 1].map(|node| &fixture.nodes[node]);
    for key in ["report", "seen"] {
        assert_eq!(holder.wire().run(&set_nx(key, "ann")), ok());
    }
    let mut client = waiter.wire();
    eventually("the holder is listed, and the waiter is counted", || {
        assert_eq!(
            [client.run(&set_nx("seen", "ann")), client.run(&set_nx("report", "bob"))],
            [Reply::Nil, Reply::Nil]
        );
        let is_counted = client.run("LOCK.STATS").field("queue_depth") == Reply::Int(1);
        (is_counted && listed_keys(holder) == ["report"]).then_some(())
    });
    assert_eq!(families(holder), ["report"]);
}

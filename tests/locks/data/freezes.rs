//! What a freeze does to the locks of libraries, detected or not.

use super::*;

const REDISSON: &str = "if redis.call('exists', KEYS[1]) == 1 and redis.call('hexists', KEYS[1], ARGV[2]) == 0 then \
    return redis.call('pttl', KEYS[1]) end redis.call('hincrby', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1])";

fn thread(number: u8) -> String {
    format!("3f2b8c1e-5d4a-4b6f-9c7e-0a1b2c3d4e5f:{number}")
}

fn freeze(fixture: &MultiNodeFixture, pattern: &str) {
    assert_eq!(fixture.nodes[0].wire().run(&format!("LOCK.FREEZE {pattern} incident")), ok());
}

#[test]
fn a_freeze_that_names_its_keys_stops_locks_that_are_not_detected_yet() {
    let fixture = two_nodes(DETECT);
    let mut client = fixture.nodes[0].wire();
    assert_eq!(client.run(&set_nx("deploy:held", "ann")), ok());
    freeze(&fixture, "deploy:*");
    freeze(&fixture, "*:wide");
    assert!(client.run(&set_nx("deploy:db", "bob")).is_error("FROZEN incident"));
    assert_eq!(client.run(&set_nx("deploy:held", "bob")), Reply::Nil);
    assert!(script(&mut client, REDISSON, &["deploy:web", LEASE_MS, &thread(1)]).is_error("FROZEN"));
    // The script is learnt here.
    assert_eq!(script(&mut client, REDISSON, &["other", LEASE_MS, &thread(1)]), Reply::Nil);
    assert!(script(&mut client, REDISSON, &["deploy:api", LEASE_MS, &thread(1)]).is_error("FROZEN"));
    for data in ["SET deploy:note short NX PX 60000", "SET deploy:log 0123456789abcdef", &set_nx("any:wide", "bob")] {
        assert_eq!(client.run(data), ok(), "{data}");
    }
    assert_eq!(client.run("EXISTS deploy:db deploy:web deploy:api"), Reply::Int(0));
    release(&mut client, "deploy:held", "ann");
}

#[test]
fn waiters_outlast_a_freeze_and_holders_go_on() {
    let fixture = two_nodes(DETECT);
    detect(&fixture.nodes, "order:0", "order:*");
    let mut client = fixture.nodes[0].wire();
    let take_hash = |client: &mut Wire, number| script(client, REDISSON, &["hash:1", LEASE_MS, &thread(number)]);
    assert_eq!((client.run(&set_nx("order:1", "ann")), take_hash(&mut client, 1)), (ok(), Reply::Nil));
    let assert_waiting = |client: &mut Wire| {
        assert_eq!(client.run(&set_nx("order:1", "bob")), Reply::Nil);
        assert!(take_hash(client, 2).int() > 1);
    };
    assert_waiting(&mut client);
    freeze(&fixture, "*");
    assert_eq!(take_hash(&mut client, 1), Reply::Nil, "a re-entry");
    release(&mut client, "order:1", "ann");
    assert_eq!(client.run("DEL hash:1"), Reply::Int(1));
    for _ in 0..3 {
        assert_waiting(&mut client);
        assert!(client.run(&set_nx("order:1", "cat")).is_error("FROZEN"));
        assert!(take_hash(&mut client, 3).is_error("FROZEN"));
    }
    assert_eq!(client.run("LOCK.THAW *"), Reply::Int(1));
    assert_eq!((client.run(&set_nx("order:1", "bob")), take_hash(&mut client, 2)), (ok(), Reply::Nil));
}

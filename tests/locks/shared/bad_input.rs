//! Shared and counted locks that meet a missing permission, their maximum, or damaged companion keys.

use super::{hold, holders};
use lockgate_testkit::{Fixture, Reply, command};

#[test]
fn a_user_needs_the_documented_sorted_set_commands() {
    let fixture = Fixture::new();
    let rules =
        "on >pw ~* +@connection +evalsha +eval +exists +get +set +del +pexpire +pttl +time +hget +hset +hdel +hgetall";
    let client = |user: &str, more: &str| {
        fixture.direct_client().run(format!("ACL SETUSER {user} {rules} {more}").trim_end());
        let mut wire = fixture.client();
        assert!(!wire.run(&format!("AUTH {user} pw")).is_error(""));
        wire
    };
    let mut ann = client("ann", "+zadd +zrem +zcard +zrange");
    let mut bob = client("bob", "");
    for held_by in [&[][..], &["ann"]] {
        assert!(bob.run("LOCK.ACQUIRE k bob LIMIT 2").is_error(""));
        assert_eq!(holders(&mut ann, "k"), held_by);
        hold(&mut ann, "k", "ann", "LIMIT 2");
    }
    ann.releases("k", "ann");
    bob.acquires("k", "bob");
}

#[test]
fn a_lock_has_a_maximum_of_holders() {
    let fixture = Fixture::new();
    let mut wire = fixture.client();
    for batch in 0..40 {
        let acquire =
            |number| command(&["LOCK.ACQUIRE", "k", &format!("r{batch}.{number}"), "SHARED", "TTL", "600000"]);
        wire.send(&(0..500).flat_map(acquire).collect::<Vec<u8>>());
        (0..500).for_each(|_| assert!(wire.reply().int() > 0));
    }
    let refusal = wire.run("LOCK.ACQUIRE k late SHARED");
    assert!(refusal.is_error("ERR") && refusal.text().contains("20000"), "{refusal:?}");
    assert_eq!(wire.run("LOCK.INFO k").field("holders"), Reply::Int(20_000));
    assert_eq!(wire.run("LOCK.FORCE k"), Reply::Int(1));
}

#[test]
fn damage_admits_nobody_beyond_the_limit_and_heals() {
    let fixture = Fixture::new();
    let mut wire = fixture.client();
    let mut direct = fixture.direct_client();
    let damages = ["DEL *", "SET * text", "ZPOPMIN *", "ZPOPMAX *", "ZPOPMIN * 4", "ZADD * 0 oops", "ZADD * 7 t0"];
    for (number, damage) in damages.iter().enumerate() {
        let key = format!("k{number}");
        hold(&mut wire, &key, "ann", "LIMIT 2");
        hold(&mut wire, &key, "bob", "LIMIT 2");
        let name = direct.run(&format!("KEYS lockgate:h:*{key}*")).items()[0].text();
        assert!(!direct.run(&damage.replace('*', &name)).is_error(""));
        assert_eq!(wire.run(&format!("LOCK.ACQUIRE {key} cat LIMIT 2")), Reply::Nil, "{damage}");
        assert_eq!(wire.run(&format!("LOCK.ACQUIRE {key} cat")), Reply::Nil, "{damage}");
    }
    wire.run("LOCK.ACQUIRE short ann LIMIT 1 TTL 1000").int();
    assert_eq!(direct.run("DEL lockgate:h:short"), Reply::Int(1));
    wire.run("LOCK.ACQUIRE short bob LIMIT 1 TTL 600000 WAIT 15000").int();
    assert_eq!(holders(&mut wire, "short"), ["bob"]);
}

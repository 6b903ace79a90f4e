//! A quorum refuses a lock that it would keep on one master, because no rule names its key.

use super::*;

const REDLOCK_5: &str = "96da70f7716f27d278a5218544df37fd8b0a5e4c";

#[test]
fn a_lock_without_a_rule_is_refused_and_the_suggested_rule_puts_it_on_every_master() {
    let quorum = Quorum::start();
    let mut shared = quorum.lockgate.wire();
    let mut dedicated = quorum.lockgate.wire();
    assert_eq!(dedicated.run("WATCH other"), OK());
    for wire in [&mut shared, &mut dedicated] {
        for line in [
            "SET orders:1 ann NX PX 60000",
            "set orders:1 ann ex 60 get nx",
            &format!("EVALSHA {REDLOCK_5} 1 orders:1 ann 60000"),
            &format!("EVALSHA {REDLOCK_5} 2 lock:1 orders:1 ann 60000"),
        ] {
            ["SET before 1", line, "GET before"].into_iter().for_each(|line| wire.ask_line(line));
            let [before, refusal, after] = [(); 3].map(|()| wire.reply());
            assert!(refusal.is_error("ERR no rule") && refusal.text().contains(r#"match = "orders:*""#), "{refusal:?}");
            assert_eq!((before, after), (OK(), Reply::bulk("1")), "{line}");
        }
    }
    assert_eq!(shared.run("MULTI"), OK());
    assert!(shared.run("SET orders:1 ann NX PX 60000").is_error("ERR no rule"));
    assert!(shared.run("EXEC").is_error("EXECABORT"));
    assert_eq!(quorum.holders("orders:1"), everywhere(None));
    assert_eq!(shared.call(&["LOCK.CONFIG", "SET", "lock_keys", r#"[{ match = "orders:*" }]"#]), b"+OK\r\n");
    assert_eq!(shared.run("SET orders:1 ann NX PX 60000"), OK());
    await_holder(&quorum, "orders:1", Some("ann"));
}

#[test]
fn data_is_stored_on_the_first_master_as_by_redis() {
    let rules = "lock_keys = [{ match = 'seen:*', data = true }, { match = '*:lock' }]";
    let quorum = Quorum::with(ServerKind::Redis70, "", rules);
    let redis = RedisServer::start();
    let mut ours = quorum.lockgate.wire();
    let mut theirs = redis.wire();
    for (line, key) in [
        ("SET seen:1 x NX EX 86400", "seen:1"),
        ("SET seen:2:lock x NX EX 86400", "seen:2:lock"),
        ("SET cache:1 x EX 60", "cache:1"),
        ("SET name:1 x NX", "name:1"),
        ("SETNX name:2 x", "name:2"),
    ] {
        assert_eq!([ours.run(line), ours.run(line)], [theirs.run(line), theirs.run(line)], "{line}");
        assert_eq!(quorum.holders(key), [Some("x".to_owned()), None, None], "{line}");
    }
}

//! The acquire scripts of known libraries, and those in `lock_scripts`, are handled like the equivalent `SET NX`.

use lockgate_testkit::Reply;

use super::rules::RULES;
use super::set_nx::ok;
use crate::client::Client;
use crate::fixture::Fixture;

/// The upstream has neither script, so `NOSCRIPT` shows that a call was forwarded.
const REDLOCK_5: &str = "96da70f7716f27d278a5218544df37fd8b0a5e4c";
const REDISLOCK: &str = "eb0c00d98f6f33b4262419a509002884540f30be";
/// [`RULES`] has the digest of this script.
const CUSTOM: &str =
    "if redis.call('exists',KEYS[1])==1 then return -5 end redis.call('set',KEYS[1],ARGV[2],'PX',ARGV[1]) return 7";

cases! {
    a_known_script_queues_and_keeps_its_own_replies.with_config(RULES),
    without_a_wait_a_known_script_is_refused_and_other_calls_are_forwarded.with_config(RULES).in_one_slot(),
    a_custom_script_queues_only_if_it_is_configured.with_config(RULES),
}

/// Adds the suffix to the key alone, because the digest looks like a name.
fn send_redislock(fixture: &Fixture, client: &mut Client, key: &str, arguments: &str) {
    client.wire().ask_line(&format!("EVALSHA {REDISLOCK} 1 {key}{} {arguments}", fixture.namespace.suffix));
}

fn a_known_script_queues_and_keeps_its_own_replies(fixture: &Fixture) {
    let [mut ann, mut bob, mut cat] = [(); 3].map(|()| fixture.client());
    assert_eq!(ann.run(&format!("EVALSHA {REDLOCK_5} 1 lock:a ann 60000")), Reply::Int(1));
    assert_eq!(fixture.holder("lock:a").as_deref(), Some("ann"));
    bob.ask_line(&format!("EVALSHA {REDLOCK_5} 1 lock:a bob 60000"));
    fixture.await_waiters("lock:a", 1);
    send_redislock(fixture, &mut cat, "lock:a", "catmore 3 60000");
    fixture.await_waiters("lock:a", 2);
    assert_eq!([ann.run("DEL lock:a"), bob.reply()], [1, 1].map(Reply::Int));
    assert_eq!([bob.run("DEL lock:a"), cat.reply()], [Reply::Int(1), ok()]);
    send_redislock(fixture, &mut cat, "lock:a", "catless 3 50000");
    assert!(cat.reply().is_error("NOSCRIPT"), "this script is re-entrant, and decides on its holder's call itself");
}

fn without_a_wait_a_known_script_is_refused_and_other_calls_are_forwarded(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert_eq!(ann.run(&format!("EVALSHA {REDLOCK_5} 1 lease:a ann 60000")), Reply::Int(1));
    assert_eq!(bob.run(&format!("EVALSHA {REDLOCK_5} 1 lease:a bob 60000")), Reply::Int(0));
    send_redislock(fixture, &mut bob, "lease:a", "bob 3 60000");
    assert_eq!(bob.reply(), Reply::Nil);
    for keys in ["1 data:a", "2 lease:a lease:b"] {
        let reply = bob.run(&format!("EVALSHA {REDLOCK_5} {keys} bob 60000"));
        assert!(reply.is_error("NOSCRIPT"), "{keys}: {reply:?}");
    }
    assert_eq!(bob.run("EVAL return(5) 1 lease:a bob 60000"), Reply::Int(5));
    let replies = ["MULTI", &format!("EVALSHA {REDLOCK_5} 1 lease:c bob 60000"), "EXEC"].map(|line| bob.run(line));
    assert!(replies[2].items()[0].is_error("NOSCRIPT"), "{replies:?}");
}

fn a_custom_script_queues_only_if_it_is_configured(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert_eq!(ann.run_args(&["EVAL", CUSTOM, "1", "lock:a", "60000", "ann"]), Reply::Int(7));
    assert_eq!(bob.run_args(&["EVAL", &format!("{CUSTOM} "), "1", "lock:a", "60000", "bob"]), Reply::Int(-5));
    bob.wire().ask(&["EVAL", CUSTOM, "1", &format!("lock:a{}", fixture.namespace.suffix), "60000", "bob"]);
    fixture.await_waiters("lock:a", 1);
    assert_eq!([ann.run("DEL lock:a"), bob.reply()], [1, 7].map(Reply::Int));
}

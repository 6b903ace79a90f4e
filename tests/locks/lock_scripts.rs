//! The acquire scripts of known lock libraries are handled like the equivalent `SET NX`.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, ServerKind, Wire, eventually, on_each_server};

const REDLOCK_5: &str = "96da70f7716f27d278a5218544df37fd8b0a5e4c";
const REDISLOCK: &str = "eb0c00d98f6f33b4262419a509002884540f30be";
const QUEUEING_RULES: &str = "[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\nyield = false\n";
/// A user-written script that is equivalent to the acquire script of npm's redlock.
const CUSTOM_SCRIPT: &str =
    "if redis.call('exists',KEYS[1])==1 then return -5 end redis.call('set',KEYS[1],ARGV[2],'PX',ARGV[1]) return 7";

on_each_server!(a_known_script_queues_and_keeps_its_own_replies);
fn a_known_script_queues_and_keeps_its_own_replies(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, QUEUEING_RULES);
    let (mut ann, mut bob, mut cat) = (lockgate.wire(), lockgate.wire(), lockgate.wire());
    assert_eq!(ann.run(&format!("EVALSHA {REDLOCK_5} 1 lock:a ann 60000")), Reply::Int(1), "{kind:?}");
    assert_eq!(server.wire().run("GET lock:a"), Reply::bulk("ann"), "{kind:?}");
    bob.ask_line(&format!("EVALSHA {REDLOCK_5} 1 lock:a bob 60000"));
    let mut observer = lockgate.wire();
    let waiters = |observer: &mut Wire| observer.run("LOCK.QUEUE lock:a").items().len();
    eventually("bob waits", || (waiters(&mut observer) == 1).then_some(()));
    cat.ask_line(&format!("EVALSHA {REDISLOCK} 1 lock:a catmore 3 60000"));
    eventually("cat waits", || (waiters(&mut observer) == 2).then_some(()));
    assert_eq!(ann.run("DEL lock:a"), Reply::Int(1));
    assert_eq!(bob.reply(), Reply::Int(1), "{kind:?}");
    assert_eq!(bob.run("DEL lock:a"), Reply::Int(1));
    assert_eq!(cat.reply(), Reply::Simple("OK".into()), "{kind:?}");
    // This script is reentrant, so a call by the holder is forwarded to the upstream.
    let again = cat.run(&format!("EVALSHA {REDISLOCK} 1 lock:a catless 3 50000"));
    assert!(is_no_script(&again), "{kind:?}: the script itself decides: {again:?}");
}

/// Returns true for `NOSCRIPT`, which shows that the call was forwarded to the upstream.
fn is_no_script(reply: &Reply) -> bool {
    reply.is_error("NOSCRIPT")
}

#[test]
fn without_a_wait_it_is_refused_at_once() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    assert_eq!(ann.run(&format!("EVALSHA {REDLOCK_5} 1 lock:a ann 60000")), Reply::Int(1));
    let mut bob = fixture.client();
    assert_eq!(bob.run(&format!("EVALSHA {REDLOCK_5} 1 lock:a bob 60000")), Reply::Int(0));
    assert_eq!(bob.run(&format!("EVALSHA {REDISLOCK} 1 lock:a bob 3 60000")), Reply::Nil);
    // Calls with other keys, several keys or other scripts are forwarded.
    for line in
        [format!("EVALSHA {REDLOCK_5} 1 plain bob 60000"), format!("EVALSHA {REDLOCK_5} 2 lock:a lock:b bob 60000")]
    {
        assert!(is_no_script(&bob.run(&line)), "{line}");
    }
    assert_eq!(bob.run("EVAL return(5) 1 lock:a bob 60000"), Reply::Int(5));
    // A call in a transaction is forwarded too.
    assert_eq!(bob.run("MULTI"), Reply::Simple("OK".into()));
    assert_eq!(bob.run(&format!("EVALSHA {REDLOCK_5} 1 lock:c bob 60000")), Reply::Simple("QUEUED".into()));
    assert!(is_no_script(&bob.run("EXEC").items()[0]));
}

#[test]
fn a_custom_script_queues_once_it_is_configured() {
    let sha1 = sha1_smol::Sha1::from(CUSTOM_SCRIPT).digest().to_string();
    let named = format!("[[lock_scripts]]\nsha1 = '{sha1}'\nvalue = 2\nttl = 1\ngranted = 7\nrefused = -5\n");
    for (config, queues) in [(QUEUEING_RULES.to_owned(), false), (format!("{QUEUEING_RULES}{named}"), true)] {
        let fixture = Fixture::with_config(&config);
        let (mut ann, mut bob) = (fixture.client(), fixture.client());
        assert_eq!(ann.call(&["EVAL", CUSTOM_SCRIPT, "1", "lock:a", "60000", "ann"]), b":7\r\n");
        bob.ask(&["EVAL", CUSTOM_SCRIPT, "1", "lock:a", "60000", "bob"]);
        if !queues {
            assert_eq!(bob.reply(), Reply::Int(-5));
            continue;
        }
        let mut observer = fixture.client();
        eventually("bob waits", || (observer.run("LOCK.QUEUE lock:a").items().len() == 1).then_some(()));
        assert_eq!(ann.run("DEL lock:a"), Reply::Int(1));
        assert_eq!(bob.reply(), Reply::Int(7));
    }
}

//! Freezes through restarts and lost messages, and on the command line.

use std::process::Command;

use lockgate_testkit::{Fixture, Lockgate, MultiNodeFixture, Reply, Wire, eventually, tools};

const FROZEN: &str = "FROZEN incident-7 (frozen by default)";

#[track_caller]
fn freeze(wire: &mut Wire, pattern: &str) {
    assert_eq!(wire.run(&format!("LOCK.FREEZE {pattern} incident-7")), Reply::Simple("OK".into()));
}

#[track_caller]
fn await_refusal(wire: &mut Wire, key: &str) {
    eventually("the lock is frozen", || {
        let reply = wire.run(&format!("LOCK.ACQUIRE {key} probe TTL 1"));
        (reply == Reply::Error(FROZEN.into())).then_some(())
    });
}

/// Clients ask again after `-FROZEN`, so a cancelled build would run after the thaw.
#[test]
fn a_wait_that_is_cancelled_during_a_freeze_gets_nil() {
    let fixture = Fixture::new();
    let mut admin = fixture.lockgate.wire();
    freeze(&mut admin, "env:*");
    for call in ["LOCK.ACQUIRE env:1 ann", "LOCK.ACQUIREANY 2 env:1 env:2 ann", "LOCK.ACQUIREALL 2 env:1 env:2 ann"] {
        let mut waiter = fixture.lockgate.wire();
        waiter.ask_line(&format!("{call} WAIT 600000"));
        eventually("the call waits", || (admin.run("LOCK.QUEUE env:1").items().len() == 1).then_some(()));
        assert_eq!(admin.run("LOCK.CANCEL env:1 ann"), Reply::Int(1), "{call}");
        assert_eq!(waiter.reply(), Reply::Nil, "{call}");
    }
}

#[test]
fn a_freeze_survives_the_restart_of_every_node_and_of_the_upstream() {
    let Fixture { lockgate, mut server } = Fixture::new();
    freeze(&mut lockgate.wire(), "lock:*");
    for damage in [None, Some("FLUSHALL"), Some("SET lockgate:freezes *9"), Some("RENAME list lockgate:freezes")] {
        match damage {
            None => server.restart_empty(),
            Some(damage) => ["RPUSH list item", damage].into_iter().for_each(|line| drop(server.wire().run(line))),
        }
        eventually("the freeze is stored again", || {
            matches!(server.wire().run("GET lockgate:freezes"), Reply::Bulk(set) if set.len() > 20).then_some(())
        });
    }
    drop(lockgate);
    for first_call in ["LOCK.ACQUIRE lock:a ann", "SET lock:a token NX PX 1000", "LOCK.ACQUIREALL 1 lock:a ann"] {
        assert_eq!(Lockgate::for_server(&server).wire().run(first_call), Reply::Error(FROZEN.into()), "{first_call}");
    }
}

#[test]
fn a_node_that_missed_the_message_learns_of_a_freeze_and_its_end() {
    let fixture = MultiNodeFixture::start(2);
    let mut admin = fixture.nodes[0].wire();
    let mut far = fixture.nodes[1].wire();
    let mut direct = fixture.server.wire();
    far.acquires("other", "ann");
    direct.run("ACL SETUSER default resetchannels");
    freeze(&mut admin, "job");
    await_refusal(&mut far, "job");
    assert_eq!(admin.run("LOCK.THAW job"), Reply::Int(1));
    far.run("LOCK.ACQUIRE job ann WAIT 15000").int();
}

#[test]
fn the_command_line_freezes_and_exec_says_why_it_waits_in_vain() {
    let folder = tempfile::tempdir().unwrap();
    let audit_file = folder.path().join("audit.jsonl");
    let fixture = Fixture::with_config(&format!("audit.file = {audit_file:?}"));
    let run = |line: &str| {
        let mut lockgate = Command::new(tools::binary());
        let output = lockgate
            .args(line.split(' '))
            .env("LOCKGATE_CONNECT", fixture.lockgate.addr().to_string())
            .output()
            .unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    assert_eq!(run("locks freeze deploy:* incident-7 --ttl 1h"), (0, "deploy:*: frozen\n".into()));
    assert!(
        run("locks freezes")
            .1
            .lines()
            .nth(1)
            .is_some_and(|row| row.starts_with("deploy:*") && row.ends_with("incident-7"))
    );
    assert_eq!(
        run("exec deploy:web -n -- true"),
        (75, "lockgate: 'deploy:web' is frozen: incident-7 (frozen by default)\n".into())
    );
    assert_eq!(
        [run("locks thaw deploy:web").0, run("locks thaw deploy:*").0, run("exec deploy:web -n -- true").0],
        [1, 0, 0]
    );
    eventually("both changes are audited", || {
        let audit = std::fs::read_to_string(&audit_file).unwrap();
        [r#""event":"frozen""#, r#""reason":"incident-7""#, r#""event":"thawed""#]
            .iter()
            .all(|part| audit.contains(part))
            .then_some(())
    });
}

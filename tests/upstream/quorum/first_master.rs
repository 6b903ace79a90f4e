//! New connections and their locks do not wait for a frozen first master.

use super::*;

/// Longer than any wait in these tests, so the frozen master is never declared down, and whatever waits for it fails the test.
const NO_TIMEOUTS: &str = "workers = 1\n[links]\nconnect_timeout = '10m'\nreply_timeout = '10m'\n";

fn with_frozen_first_master(kind: ServerKind, password: Option<&str>) -> Quorum {
    let arguments: Vec<&str> = password.into_iter().flat_map(|password| ["--requirepass", password]).collect();
    let masters = (0..3).map(|_| RedisServer::start_with(kind, &arguments)).collect();
    let quorum = Quorum::from_masters(masters, "", NO_TIMEOUTS);
    for db in [0, 2] {
        let mut wire = quorum.lockgate.wire();
        password.inspect(|password| assert_eq!(wire.run(&format!("AUTH {password}")), OK()));
        wire.run(&format!("SELECT {db}"));
        wire.run("LOCK.ACQUIRE first ann WAIT 15000").int();
    }
    quorum.masters[0].freeze();
    quorum
}

#[test]
fn any_handshake_command_can_be_the_first_to_meet_the_frozen_master_on_redis_86() {
    let quorum = with_frozen_first_master(ServerKind::Redis86, None);
    quorum.masters[0].thaw();
    for line in ["HELLO 3", "CLIENT SETINFO LIB-NAME x", "SELECT 2", "PING", "INFO server", "AUTH default any"] {
        let node = quorum.start_another_node(NO_TIMEOUTS);
        assert_eq!(node.wire().run("GET data"), Reply::Nil);
        quorum.masters[0].freeze();
        let mut wire = node.wire();
        let reply = wire.run(line);
        assert!(!reply.is_error(""), "{line}: {reply:?}");
        wire.acquires("job", "ann");
        wire.releases("job", "ann");
        quorum.masters[0].thaw();
    }
}

on_each_server!(another_master_checks_the_password: redis_70, redis_86);
fn another_master_checks_the_password(kind: ServerKind) {
    let quorum = with_frozen_first_master(kind, Some("secret"));
    let mut wire = quorum.lockgate.wire();
    assert!(wire.run("AUTH wrong").is_error("WRONGPASS"));
    assert!(wire.run("LOCK.ACQUIRE job ann").is_error("NOAUTH"));
    for line in ["HELLO 3 AUTH default secret SETNAME ann", "SELECT 2", "CLIENT SETNAME ann", "LOCK.ACQUIRE job ann"] {
        let reply = wire.run(line);
        assert!(!reply.is_error("") && reply != Reply::Nil, "{line}: {reply:?}");
    }
}

on_each_server!(real_clients_connect_and_lock: redis_70, redis_86);
fn real_clients_connect_and_lock(kind: ServerKind) {
    for (script, variant) in
        [("lock_once.py", "2"), ("lock_once.py", "3"), ("lock-once.mjs", "ioredis5"), ("lock-once.mjs", "ioredis6")]
    {
        let quorum = with_frozen_first_master(kind, None);
        let output =
            tools::client_script(script).args([&quorum.lockgate.port().to_string(), variant]).output().unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        println!("{script} {variant}: {said}");
        assert!(output.status.success() && said.contains("released"), "{script} {variant}: {said}");
    }
}

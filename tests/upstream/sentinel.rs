//! Master discovery and failover with Sentinel.

use lockgate_testkit::relay::{Direction, Flow, Relay};
use lockgate_testkit::sentinels::{MASTER_NAME, Passwords, Sentinel};
use lockgate_testkit::server::free_port;
use lockgate_testkit::{
    Certificates, Lockgate, RedisServer, Reply, SentinelDeployment, ServerKind, TIMEOUT, Wire, eventually,
    on_each_server,
};
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

const OK: fn() -> Reply = || Reply::Simple("OK".into());

/// Runs a command on a new connection. Returns `None` if it is closed, which happens when the command may have run on the old master.
fn try_on_new_connection(lockgate: &Lockgate, line: &str) -> Option<Reply> {
    let mut wire = lockgate.wire();
    wire.ask_line(line);
    wire.try_frame(TIMEOUT).ok().map(|frame| Reply::parse(&frame))
}

fn start_lockgate(deployment: &SentinelDeployment) -> Lockgate {
    let lockgate = Lockgate::serve(&["--upstream", &deployment.url()], None);
    // Until a Sentinel has named the master, a PING is held and a lock command without WAIT fails.
    let reply = lockgate.wire().run("PING");
    assert!(reply == Reply::Simple("PONG".into()) || reply.is_error("NOAUTH"), "{reply:?}");
    lockgate
}

#[test]
fn a_client_that_connects_before_the_master_is_known_gets_its_lock() {
    /// How long a starting node delays its clients for the Sentinels' answer.
    const MASTER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
    let master = RedisServer::start();
    let sentinel = Sentinel::start_alone(master.port(), "");
    let relay = Relay::start(SocketAddr::from(([127, 0, 0, 1], sentinel.port())));
    relay.set(Direction::Both, Flow::Buffer);
    let url = format!("redis-sentinel://{}/{MASTER_NAME}", relay.addr());
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let started_at = Instant::now();
    let starting = std::thread::spawn(move || Lockgate::serve_at(&address.to_string(), &["--upstream", &url], None));
    let mut ann = eventually("the port is open", || Wire::try_connect(address));
    ann.ask_line("LOCK.ACQUIRE lock:1 ann");
    let early = ann.try_frame(Duration::from_millis(200));
    relay.heal();
    let reply = early.map_or_else(|_| ann.reply(), |frame| Reply::parse(&frame));
    let is_wait_over = started_at.elapsed() >= MASTER_DISCOVERY_TIMEOUT;
    let _lockgate = starting.join().unwrap();
    assert!(matches!(reply, Reply::Int(1..)) || (is_wait_over && reply.is_error("UNAVAILABLE")), "{reply:?}");
}

#[test]
fn the_wait_for_the_first_master_is_no_connection_failure() {
    let deployment = SentinelDeployment::start(ServerKind::Redis70);
    let lockgate = start_lockgate(&deployment);
    let mut client = lockgate.wire3();
    let health = eventually("the node has reached the master", || {
        Some(client.run("LOCK.HEALTH")).filter(|health| health.field("role") == Reply::bulk("master"))
    });
    let reasons = health.field("reasons");
    assert!(reasons.items().iter().all(|reason| reason.field("code").text() != "failures"), "{reasons:?}");
}

on_each_server!(the_master_is_found_and_the_next_one_after_a_crash);
fn the_master_is_found_and_the_next_one_after_a_crash(kind: ServerKind) {
    let mut deployment = SentinelDeployment::start(kind);
    let lockgate = start_lockgate(&deployment);
    let mut ann = lockgate.wire();
    assert_eq!(ann.run("SET k v"), OK());
    assert_eq!(deployment.servers[0].side_wire().run("GET k"), Reply::bulk("v"), "{kind:?}: it is the master");
    let first = ann.run("LOCK.ACQUIRE lock:1 ann TTL 60000").int();
    ann.run("WAIT 2 5000");
    deployment.servers[0].kill();
    let next = deployment.await_new_master(0);
    let promoted = Instant::now();
    let second = eventually("locks work again", || {
        match try_on_new_connection(&lockgate, "LOCK.ACQUIRE lock:2 ann TTL 60000") {
            Some(Reply::Int(fence)) => Some(fence),
            _ => None,
        }
    });
    let took = promoted.elapsed();
    println!("{kind:?}: a grant {took:?} after the promotion");
    assert!(second > first, "{kind:?}: fences grow over a failover: {first}, {second}");
    assert_eq!(deployment.servers[next].side_wire().run("GET k"), Reply::bulk("v"));
    assert_eq!(lockgate.wire().run("LOCK.POSITION lock:1 ann"), Reply::Int(0), "{kind:?}: the lock was replicated");
}

#[test]
fn waiters_keep_their_order_through_a_failover() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    let lockgate = start_lockgate(&deployment);
    let mut holder = lockgate.wire();
    assert!(holder.run("LOCK.ACQUIRE lock:1 holder TTL 60000").int() > 0);
    holder.run("WAIT 2 5000");
    let mut waiters: Vec<Wire> = ["low", "normal", "high"]
        .iter()
        .map(|level| {
            let mut wire = lockgate.wire();
            wire.ask_line(&format!("LOCK.ACQUIRE lock:1 {level} PRIORITY {level} TTL 60000 WAIT 60000"));
            wire
        })
        .collect();
    let mut look = lockgate.wire();
    eventually("three wait", || (look.run("LOCK.POSITION lock:1 low") == Reply::Int(3)).then_some(()));
    deployment.servers[0].kill();
    deployment.await_new_master(0);
    let release = || {
        eventually("the lock is released", || {
            (try_on_new_connection(&lockgate, "LOCK.FORCE lock:1") == Some(Reply::Int(1))).then_some(())
        });
    };
    let mut fence = 0;
    for waiter in waiters.iter_mut().rev() {
        waiter.assert_waiting();
        release();
        let granted = waiter.reply().int();
        assert!(granted > fence);
        fence = granted;
    }
}

#[test]
fn a_planned_failover_goes_unnoticed() {
    let deployment = SentinelDeployment::start(ServerKind::Redis70);
    let lockgate = start_lockgate(&deployment);
    let mut client = lockgate.wire();
    assert_eq!(client.run("SET n 0"), OK());
    client.run("WAIT 2 5000");
    let mut count = 0;
    let next = eventually("another server is the master", || {
        // A client whose command was lost with the old master reconnects.
        client.ask_line("INCR n");
        match client.try_frame(TIMEOUT).map(|frame| Reply::parse(&frame)) {
            Ok(Reply::Int(_)) => count += 1,
            Ok(other) => panic!("{other:?}"),
            Err(_) => client = lockgate.wire(),
        }
        deployment.try_planned_failover()
    });
    eventually("commands go there", || {
        try_on_new_connection(&lockgate, &format!("SET lock:{count} x NX PX 60000"));
        let mut there = deployment.servers[next].side_wire();
        (there.run(&format!("EXISTS lock:{count}")) == Reply::Int(1)).then_some(())
    });
}

#[test]
fn a_master_that_was_frozen_and_comes_back_is_written_to_no_more() {
    let deployment = SentinelDeployment::start(ServerKind::Redis70);
    let lockgate = start_lockgate(&deployment);
    let mut ann = lockgate.wire();
    assert_eq!(ann.run("SET k before"), OK());
    ann.run("WAIT 2 5000");
    deployment.servers[0].freeze();
    let next = deployment.await_new_master(0);
    eventually("locks work again", || {
        matches!(try_on_new_connection(&lockgate, "LOCK.ACQUIRE lock:2 ann TTL 60000"), Some(Reply::Int(_)))
            .then_some(())
    });
    deployment.servers[0].thaw();
    let mut writes = 0;
    // Keep writing for as long as the old master still considers itself the master.
    eventually("the old master follows the new one", || {
        assert_eq!(lockgate.wire().run(&format!("SET after:{writes} x")), OK());
        writes += 1;
        (!deployment.is_promoted(0)).then_some(())
    });
    let mut there = deployment.servers[next].side_wire();
    for write in 0..writes {
        assert_eq!(there.run(&format!("GET after:{write}")), Reply::bulk("x"), "{write} of {writes}");
    }
}

#[test]
fn sentinels_that_are_gone_or_unknown_to_the_url_do_not_matter() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    // Nothing listens at the URL's first address, and the URL lists only one of the three Sentinels.
    let addresses =
        format!("127.0.0.1:{},127.0.0.1:{}", lockgate_testkit::server::free_port(), deployment.sentinels[1].port());
    let lockgate = Lockgate::serve(&["--upstream", &deployment.url_of(&addresses)], None);
    assert_eq!(lockgate.wire().run("SET k v"), OK());
    // Once the listed Sentinels are gone, Lockgate relies on those that it discovered through them.
    deployment.sentinels[1].wire().run(&format!("SENTINEL SET {MASTER_NAME} quorum 1"));
    let next = eventually("another server is the master", || deployment.try_planned_failover());
    deployment.sentinels[1].kill();
    eventually("commands go there", || {
        try_on_new_connection(&lockgate, "SET there 1");
        (deployment.servers[next].side_wire().run("EXISTS there") == Reply::Int(1)).then_some(())
    });
}

#[test]
fn passwords_of_servers_and_sentinels() {
    let passwords = Passwords { servers: Some("of-the-servers".into()), sentinels: Some("of-sentinels".into()) };
    let deployment = SentinelDeployment::start_with(ServerKind::Redis70, passwords);
    let lockgate = start_lockgate(&deployment);
    let mut ann = lockgate.wire();
    assert!(ann.run("GET k").is_error("NOAUTH"));
    assert_eq!(ann.run("AUTH of-the-servers"), OK());
    assert_eq!(ann.run("SET k v"), OK());
    assert!(ann.run("LOCK.ACQUIRE lock:1 ann").int() > 0);
    assert!(!lockgate.output().contains("of-the-servers") && !lockgate.output().contains("of-sentinels"));
}

#[test]
fn lockgate_starts_without_a_master_and_serves_once_there_is_one() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    let url = deployment.url();
    deployment.sentinels.iter_mut().for_each(lockgate_testkit::sentinels::Sentinel::kill);
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    let line = eventually("it has tried the Sentinels", || match lockgate.wire().run("LOCK.ACQUIRE lock:1 ann") {
        Reply::Error(line) => Some(line).filter(|line| !line.contains("'main' yet")),
        other => panic!("{other:?}"),
    });
    assert!(
        line.starts_with("UNAVAILABLE the upstream cannot be reached: no Sentinel reports the master 'main'"),
        "{line}"
    );
    assert!(!line.contains("127.0.0.1"), "{line}");
    let ping = |arguments: &[&str]| {
        Command::new(env!("CARGO_BIN_EXE_lockgate"))
            .args(["ping", "--listen", &lockgate.addr().to_string(), "--upstream", &url])
            .args(arguments)
            .output()
            .unwrap()
    };
    let pinged = ping(&["--timeout", "2s"]);
    assert_eq!(pinged.status.code(), Some(1), "{pinged:?}");
    let output = String::from_utf8_lossy(&pinged.stderr).into_owned();
    assert!(output.contains("no Sentinel reports the master 'main'"), "{output}");
    deployment.sentinels.iter_mut().for_each(lockgate_testkit::sentinels::Sentinel::restart);
    eventually("it has found the master", || {
        matches!(try_on_new_connection(&lockgate, "LOCK.ACQUIRE lock:1 ann"), Some(Reply::Int(_))).then_some(())
    });
    let pinged = ping(&["--timeout", "5s"]);
    assert!(pinged.status.success(), "{pinged:?}");
}

/// Starts two independent servers, a Sentinel that reports the first, and a Lockgate that holds commands for longer than a test takes.
fn start_manual_failover_setup() -> ([RedisServer; 2], Sentinel, Lockgate) {
    let servers = [RedisServer::start(), RedisServer::start()];
    let sentinel = Sentinel::start_alone(servers[0].port(), "");
    let url = format!("redis-sentinel://127.0.0.1:{}/{MASTER_NAME}", sentinel.port());
    let lockgate =
        Lockgate::serve(&["--upstream", &url], Some("workers = 1\n[links]\nhold = '60s'\nreply_timeout = '60s'"));
    (servers, sentinel, lockgate)
}

fn demote(server: &RedisServer) {
    assert_eq!(server.side_wire().run("REPLICAOF 127.0.0.1 1"), OK());
}

#[test]
fn readonly_from_a_demoted_master_reaches_no_client() {
    let ([old, new], sentinel, lockgate) = start_manual_failover_setup();
    let mut shared = lockgate.wire();
    let mut own = lockgate.wire();
    assert_eq!((shared.run("SET k 1"), own.run("WATCH k")), (OK(), OK()));
    // Unlike Sentinel, this closes no connection.
    demote(&old);
    for wire in [&mut shared, &mut own] {
        wire.send(&[lockgate_testkit::command(&["GET", "k"]), lockgate_testkit::command(&["INCR", "k"])].concat());
        assert_eq!(wire.read_until_closed(TIMEOUT), Ok(b"$1\r\n1\r\n".to_vec()));
    }
    let mut again = lockgate.wire();
    again.ask_line("SET k 2");
    sentinel.report_as_master(&new);
    assert_eq!((again.reply(), new.side_wire().run("GET k")), (OK(), Reply::bulk("2")));
}

#[test]
fn a_server_that_is_named_before_its_promotion_gets_no_write() {
    let ([_old, new], sentinel, lockgate) = start_manual_failover_setup();
    let mut ann = lockgate.wire();
    assert_eq!(ann.run("SET k 1"), OK());
    demote(&new);
    sentinel.report_as_master(&new);
    eventually("Lockgate has asked for its role", || lockgate.output().contains("is a replica").then_some(()));
    ann.ask_line("SET k 2");
    ann.assert_waiting();
    assert_eq!(new.side_wire().run("REPLICAOF NO ONE"), OK());
    assert_eq!((ann.reply(), new.side_wire().run("GET k")), (OK(), Reply::bulk("2")));
}

#[test]
fn a_link_that_is_connecting_during_a_failover_goes_to_the_new_master() {
    let ([old, new], sentinel, lockgate) = start_manual_failover_setup();
    let mut ann = lockgate.wire();
    assert_eq!(ann.run("SET k 1"), OK());
    old.freeze();
    // This needs a new link, whose handshake hangs.
    ann.ask_line("WATCH k");
    ann.assert_waiting();
    sentinel.report_as_master(&new);
    assert_eq!(ann.reply(), OK());
    old.thaw();
    assert_eq!((ann.run("SET k 2"), new.side_wire().run("GET k")), (OK(), Reply::bulk("2")));
}

#[test]
fn sentinel_and_master_are_reached_over_tls() {
    let certificates = Certificates::make(&["gate"]);
    let folder = certificates.folder().display();
    let [of_master, of_sentinel] = [(); 2].map(|()| lockgate_testkit::server::free_port());
    let files = format!(
        "tls-ca-cert-file {folder}/ca.crt\ntls-cert-file {folder}/server.crt\ntls-key-file {folder}/server.key"
    );
    let arguments = format!("--tls-port {of_master} --{}", files.replace('\n', " --"));
    let master = RedisServer::start_with(ServerKind::Redis70, &arguments.split(' ').collect::<Vec<_>>());
    let _sentinel =
        Sentinel::start_alone(of_master, &format!("tls-port {of_sentinel}\ntls-replication yes\n{files}\n"));
    let config =
        format!("[upstream_tls]\nca = '{folder}/ca.crt'\ncert = '{folder}/gate.crt'\nkey = '{folder}/gate.key'");
    let lockgate = Lockgate::serve(
        &["--upstream", &format!("rediss-sentinel://localhost:{of_sentinel}/{MASTER_NAME}")],
        Some(&config),
    );
    eventually("a lock is granted", || {
        matches!(try_on_new_connection(&lockgate, "LOCK.ACQUIRE k ann"), Some(Reply::Int(_))).then_some(())
    });
    assert_eq!(master.side_wire().run("EXISTS k"), Reply::Int(1));
}

#[test]
fn a_failed_master_that_returns_during_the_promotion_gets_no_write() {
    let mut old = RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync-delay", "0"]);
    let new = RedisServer::start_with(ServerKind::Redis70, &["--replicaof", "127.0.0.1", &old.port().to_string()]);
    eventually("the replica follows", || new.side_wire().run("INFO").text().contains("link_status:up").then_some(()));
    // The Sentinel's command fails, so the promotion lasts until the test ends it.
    new.side_wire().run("ACL SETUSER default -slaveof");
    let sentinel = Sentinel::start_alone(old.port(), "");
    eventually("the Sentinel knows it", || (sentinel.field("num-slaves") == "1").then_some(()));
    let url = format!("redis-sentinel://127.0.0.1:{}/{MASTER_NAME}", sentinel.port());
    let lockgate = Lockgate::serve(&["--upstream", &url], Some("links.hold = '60s'"));
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    assert_eq!((ann.run("SET k 1"), bob.run("SET lock:1 bob NX PX 60000")), (OK(), OK()));
    old.kill();
    eventually("it is missed", || lockgate.output().contains("the upstream is down").then_some(()));
    // This command is held while the old master is down, and then while there is no master.
    bob.ask_line("SET lock:2 bob NX PX 60000");
    sentinel.wire().run(&format!("SENTINEL SET {MASTER_NAME} quorum 1 failover-timeout 60000"));
    eventually("Lockgate knows of it", || lockgate.output().contains("replacing the master").then_some(()));
    old.restart_empty();
    ann.ask_line("SET k 2");
    ann.assert_waiting();
    assert_eq!(new.side_wire().run("REPLICAOF NO ONE"), OK());
    assert_eq!((ann.reply(), new.side_wire().run("GET k")), (OK(), Reply::bulk("2")));
    assert_eq!((bob.reply(), new.side_wire().run("GET lock:2")), (OK(), Reply::bulk("bob")));
}

/// A Sentinel of another deployment at `port`. Its master has the same name and a higher epoch, and it has two peers that agree.
fn foreign_deployment(port: u16) -> (RedisServer, [Sentinel; 3]) {
    let master = RedisServer::start();
    let epoch = format!("sentinel config-epoch {MASTER_NAME} 99\nsentinel current-epoch 99\n");
    let [second, third] = [(); 2].map(|()| Sentinel::start_alone(master.port(), &epoch));
    let first = Sentinel::start_alone_at(port, master.port(), &epoch);
    eventually("it knows its peers", || (first.field("num-other-sentinels") == "2").then_some(()));
    (master, [first, second, third])
}

#[test]
fn a_sentinel_of_another_deployment_at_a_listed_address_is_ignored() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    let reused = lockgate_testkit::server::free_port();
    let addresses = [reused, deployment.sentinels[0].port(), deployment.sentinels[1].port()];
    let url = deployment.url_of(&addresses.map(|port| format!("127.0.0.1:{port}")).join(","));
    let running = Lockgate::serve(&["--upstream", &url], None);
    let mut ann = running.wire();
    assert_eq!(ann.run("SET lock:1 ann NX PX 600000"), OK());
    eventually("the lock is replicated", || {
        (deployment.servers[1].side_wire().run("EXISTS lock:1") == Reply::Int(1)).then_some(())
    });
    let (foreign_master, _foreign_sentinels) = foreign_deployment(reused);
    let started_later = Lockgate::serve(&["--upstream", &url], None);
    let nodes = [&running, &started_later];
    for node in nodes {
        node.await_log("ignoring a Sentinel of another deployment");
        assert_eq!(node.wire().run("SET lock:1 bob NX PX 600000"), Reply::Nil);
    }
    // A failover of the deployment in use is still followed, although its epoch is lower.
    deployment.servers[0].kill();
    deployment.await_new_master(0);
    for node in nodes {
        let reply = eventually("the new master answers", || try_on_new_connection(node, "SET lock:1 bob NX PX 600000"));
        assert_eq!(reply, Reply::Nil);
    }
    assert_eq!(foreign_master.side_wire().run("DBSIZE"), Reply::Int(0));
}

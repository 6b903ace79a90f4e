//! An upstream that responds but is unusable is reported once in the log, by `lockgate ping`, and to calls that would wait.

use lockgate_testkit::server::ServerKind;
use lockgate_testkit::{Lockgate, RedisServer, Reply, TIMEOUT, eventually, on_each_server};
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Calls that cannot work without a usable upstream.
const WAITING: [&str; 4] = [
    "LOCK.ACQUIRE orders:1 ann WAIT 600000",
    "LOCK.ACQUIRE orders:1 ann KEEPALIVE",
    "LOCK.ACQUIRE orders:1 ann EPHEMERAL",
    "LOCK.ACQUIREALL 1 orders:1 ann WAIT 600000",
];

fn ping(lockgate: &Lockgate, url: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("LOCKGATE_")) {
        command.env_remove(name);
    }
    let address = lockgate.addr().to_string();
    command.args(["ping", "--timeout", "10s", "--listen", &address, "--upstream", url]).output().unwrap()
}

/// Asserts that the problem is reported in one ERROR line, by `lockgate ping`, and to each call that would wait. The client sends `login`
/// first.
#[track_caller]
fn assert_reported(lockgate: &Lockgate, url: &str, login: Option<&str>, what: &str) {
    eventually("the log names it", || lockgate.output().contains(what).then_some(()));
    let ping = ping(lockgate, url);
    let says = String::from_utf8_lossy(&ping.stderr).into_owned();
    assert!(ping.status.code() == Some(1) && says.contains(what), "{ping:?}");
    let mut ann = lockgate.wire();
    if let Some(login) = login {
        assert_eq!(ann.run(login), Reply::Simple("OK".into()));
    }
    for line in WAITING {
        let reply = ann.run(line);
        assert!(reply.is_error("UNAVAILABLE") && format!("{reply:?}").contains(what), "{line}: {reply:?}");
    }
    let lines = lockgate.await_log("ERROR");
    assert_eq!(lines, 1, "one ERROR line");
}

/// Asserts that Lockgate recovers shortly after the upstream has been fixed.
#[track_caller]
fn assert_recovers(lockgate: &Lockgate, url: &str, login: Option<&str>) {
    let mut ann = lockgate.wire();
    if let Some(login) = login {
        assert_eq!(ann.run(login), Reply::Simple("OK".into()));
    }
    eventually("calls that wait are served", || {
        matches!(ann.run("LOCK.ACQUIRE orders:1 ann WAIT 10000 KEEPALIVE"), Reply::Int(1..)).then_some(())
    });
    eventually("the log says so", || lockgate.output().contains("usable again").then_some(()));
    assert_eq!(ping(lockgate, url).status.code(), Some(0));
}

#[test]
fn a_wrong_password_in_the_url_is_named_until_it_is_right() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "right"]);
    let url = format!("redis://:wrong@{}", server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    assert_reported(&lockgate, &url, Some("AUTH right"), "refuses the user or password of its URL");
    assert_eq!(server.side_wire().run("CONFIG SET requirepass wrong"), Reply::Simple("OK".into()));
    assert_recovers(&lockgate, &url, Some("AUTH wrong"));
}

#[test]
fn a_password_that_the_server_does_not_have_is_named() {
    let server = RedisServer::start();
    let url = format!("redis://:needless@{}", server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    assert_reported(&lockgate, &url, None, "refuses the user or password of its URL");
}

#[test]
fn a_waiting_call_fails_when_the_upstream_becomes_unusable() {
    let server = RedisServer::start();
    let mut direct = server.side_wire();
    assert_eq!(direct.run("ACL SETUSER gate on >pass ~* &* +@all"), Reply::Simple("OK".into()));
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://gate:pass@{}", server.addr())], None);
    let mut ann = lockgate.wire();
    assert!(matches!(ann.run("LOCK.ACQUIRE orders:1 ann TTL 600000"), Reply::Int(1..)));
    ann.send_waiting_acquire("orders:1", "bob");
    assert_eq!(direct.run("ACL SETUSER gate resetpass >other"), Reply::Simple("OK".into()));
    // Force the watch link to reconnect.
    assert!(matches!(direct.run("CLIENT KILL USER gate"), Reply::Int(1..)));
    eventually("the log names it", || lockgate.output().contains("refuses the user or password").then_some(()));
    let reply = ann.reply();
    assert!(reply.is_error("UNAVAILABLE"), "{reply:?}");
}

#[test]
fn a_replica_is_named_until_it_is_promoted() {
    let master = RedisServer::start();
    let replica = RedisServer::start();
    let become_replica = format!("REPLICAOF 127.0.0.1 {}", master.port());
    assert_eq!(replica.wire().run(&become_replica), Reply::Simple("OK".into()));
    let lockgate = Lockgate::for_server(&replica);
    assert_reported(&lockgate, &replica.url(), None, "the upstream is a replica");
    lockgate.await_log("redis-sentinel://");
    assert_eq!(replica.wire().run("REPLICAOF NO ONE"), Reply::Simple("OK".into()));
    assert_recovers(&lockgate, &replica.url(), None);
}

on_each_server!(a_node_of_a_cluster_is_named);
fn a_node_of_a_cluster_is_named(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &["--cluster-enabled", "yes"]);
    let lockgate = Lockgate::for_server(&server);
    assert_reported(&lockgate, &server.url(), None, "a node of a cluster");
    lockgate.await_log("redis-cluster://");
}

#[test]
fn a_user_who_may_not_run_scripts_is_named_until_he_may() {
    let server = RedisServer::start();
    let user = "ACL SETUSER gate on >pass ~* &* +@all -@scripting";
    assert_eq!(server.wire().run(user), Reply::Simple("OK".into()));
    let url = format!("redis://gate:pass@{}", server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    assert_reported(&lockgate, &url, None, "does not let the URL's user run scripts");
    assert_eq!(server.wire().run("ACL SETUSER gate +@scripting"), Reply::Simple("OK".into()));
    assert_recovers(&lockgate, &url, None);
}

/// Asserts that a new client gets this error and is then disconnected.
#[track_caller]
fn assert_new_clients_rejected(lockgate: &Lockgate, what: &str) {
    for line in ["PING", "LOCK.ACQUIRE orders:1 ann WAIT 600000", "MULTI"] {
        let mut newcomer = lockgate.wire();
        let reply = newcomer.run(line);
        assert!(reply.is_error(what), "{line}: {reply:?}");
        assert_eq!(newcomer.read_until_closed(TIMEOUT), Ok(vec![]), "{line}");
    }
}

on_each_server!(a_full_upstream_rejects_new_clients_only);
fn a_full_upstream_rejects_new_clients_only(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server(&server);
    let mut neighbour = lockgate.wire();
    assert_eq!(neighbour.run("SET greeting hello"), Reply::Simple("OK".into()));
    let mut direct = server.side_wire();
    assert_eq!(direct.run("CONFIG SET maxclients 1"), Reply::Simple("OK".into()));
    assert_new_clients_rejected(&lockgate, "ERR max number of clients reached");
    assert_eq!(neighbour.run("GET greeting"), Reply::bulk("hello"));
    assert_eq!(neighbour.run("SET lock:1 ann NX PX 60000"), Reply::Simple("OK".into()));
    assert_eq!(direct.run("CONFIG SET maxclients 1000"), Reply::Simple("OK".into()));
    assert_eq!(lockgate.wire().run("GET greeting"), Reply::bulk("hello"));
    assert!(!lockgate.output().contains("the upstream is down"), "{}", lockgate.output());
}

/// A mock of a server in protected mode, as remote clients see it.
struct ProtectedModeMock {
    addr: SocketAddr,
    should_stop: Arc<AtomicBool>,
}

impl ProtectedModeMock {
    fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let should_stop = Arc::new(AtomicBool::new(false));
        std::thread::spawn({
            let should_stop = should_stop.clone();
            move || {
                for client in listener.incoming().take_while(|_| !should_stop.load(Ordering::SeqCst)) {
                    let _ = client.unwrap().write_all(b"-DENIED Redis is running in protected mode because\r\n");
                }
            }
        });
        ProtectedModeMock { addr, should_stop }
    }
}

impl Drop for ProtectedModeMock {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.addr);
    }
}

#[test]
fn a_server_in_protected_mode_is_named() {
    let server = ProtectedModeMock::start();
    let url = format!("redis://{}", server.addr);
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    eventually("the log names it", || lockgate.output().contains("is in protected mode").then_some(()));
    let ping = ping(&lockgate, &url);
    assert!(ping.status.code() == Some(1) && String::from_utf8_lossy(&ping.stderr).contains("requirepass"), "{ping:?}");
    assert_new_clients_rejected(&lockgate, "DENIED");
}

#[test]
fn a_server_without_hello_serves_clients_all_the_same() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--rename-command", "HELLO", ""]);
    let lockgate = Lockgate::for_server(&server);
    let mut ann = lockgate.wire();
    assert_eq!(ann.run("SET greeting hello"), Reply::Simple("OK".into()));
    assert!(matches!(ann.run("LOCK.ACQUIRE orders:1 ann"), Reply::Int(1..)));
    assert_eq!(server.side_wire().run("CONFIG SET requirepass secret"), Reply::Simple("OK".into()));
    let mut bob = lockgate.wire();
    assert!(bob.run("GET greeting").is_error("NOAUTH"));
    assert_eq!(bob.run("AUTH secret"), Reply::Simple("OK".into()));
    assert_eq!(bob.run("GET greeting"), Reply::bulk("hello"));
}

#[test]
fn a_server_that_runs_no_scripts_is_named_and_set_nx_is_as_without_lockgate() {
    let renamed = ["--rename-command", "EVALSHA", "", "--rename-command", "EVAL", ""];
    let server = RedisServer::start_with(ServerKind::Redis70, &renamed);
    let lockgate = Lockgate::for_server(&server);
    assert_reported(&lockgate, &server.url(), None, "does not let the URL's user run scripts");
    let mut ann = lockgate.wire();
    assert_eq!(ann.run("SET lock:1 ann NX PX 60000"), Reply::Simple("OK".into()));
    assert_eq!(ann.run("SET lock:1 bob NX PX 60000"), Reply::Nil);
}

//! What `exec` makes of an error in the handshake of a later connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::exec::{JobFolder, exec_at, wait_for_exit};
use lockgate_testkit::relay::{Filter, Relay};
use lockgate_testkit::server::free_port;
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, eventually};

/// Passes everything on.
struct Unchanged;

impl Filter for Unchanged {}

#[test]
fn a_wait_in_database_3_outlasts_its_node_while_redis_is_busy() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--busy-reply-threshold", "100"]);
    let mut nodes = [(); 2].map(|()| Lockgate::for_server(&server));
    nodes.iter().for_each(|node| _ = node.await_log("discovered another node"));
    let mut holder = nodes[1].wire();
    holder.run("SELECT 3");
    assert!(holder.run("LOCK.ACQUIRE deploy holder TTL 600000").int() > 0);
    let connection_count = Arc::new(AtomicUsize::new(0));
    let counter = connection_count.clone();
    let other = Relay::with_filter(&[nodes[1].addr()], move || {
        counter.fetch_add(1, Ordering::Relaxed);
        Unchanged
    });
    let urls = format!("redis://{}/3,redis://{}/3", nodes[0].addr(), other.addr());
    let mut waiter = exec_at(&urls, &["--wait", "10m"], &["echo", "ran"]).spawn().unwrap();
    eventually("exec waits", || (holder.run("LOCK.INFO deploy").field("waiters") == Reply::Int(1)).then_some(()));

    let mut script = server.wire();
    let mut operator = server.wire();
    script.ask(&["EVAL", "while true do end", "0"]);
    eventually("the server is busy", || operator.run("PING").is_error("BUSY").then_some(()));
    let earlier_count = connection_count.load(Ordering::Relaxed);
    nodes[0].kill();
    eventually("exec has tried the other node several times", || {
        assert!(waiter.try_wait().unwrap().is_none(), "exec has given up");
        (connection_count.load(Ordering::Relaxed) >= earlier_count + 3).then_some(())
    });
    operator.run("SCRIPT KILL");
    script.reply();

    eventually("the holder lets go", || {
        matches!(holder.run("LOCK.RELEASE deploy holder"), Reply::Int(_)).then_some(())
    });
    assert_eq!(wait_for_exit(waiter), (Some(0), "ran\n".to_owned()));
}

#[test]
fn a_job_that_is_stopped_after_a_change_of_its_password_is_told_so() {
    let server = RedisServer::start();
    let users = tempfile::NamedTempFile::new().unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port())).to_string();
    let start_node = |password: &str| {
        let rules = format!("user default on nopass +@all ~* &*\nuser ci on >{password} +@all ~*\n");
        std::fs::write(users.path(), rules).unwrap();
        let config = format!("[acl]\nfile = {:?}", users.path());
        Lockgate::serve_at(&address, &["--upstream", &server.url()], Some(&config))
    };
    let mut node = start_node("old");
    let folder = JobFolder::new();
    let job = folder.spawn(exec_at(&format!("redis://ci:old@{address}"), &["--ttl", "14s"], &["sh", "work", "job"]));
    folder.pid("job");
    node.kill();
    let _node = start_node("new");

    let (code, wrote) = wait_for_exit(job);
    assert_ne!(code, Some(0));
    assert!(wrote.contains("refused the user or the password") && !wrote.contains("does not answer"), "{wrote}");
}

//! Dead peer detection. Connections to a vanished host are closed within `client_timeout` even with data in flight, where TCP keepalive
//! does not apply. A live client that does not read stays connected.

use lockgate_testkit::network::{
    LOCAL_IP, REMOTE_IP, bring_link_up, run_in_namespace, spawn_on_remote_host, take_link_down,
};
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, eventually};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

const LOCK: &str = "orders:1";
/// Extra time for a busy machine.
const TIMING_SLACK: Duration = Duration::from_secs(4);

#[test]
fn an_ephemeral_lock_of_a_host_that_vanishes_while_it_is_owed_data_is_freed_within_client_timeout() {
    run_in_namespace(
        "an_ephemeral_lock_of_a_host_that_vanishes_while_it_is_owed_data_is_freed_within_client_timeout",
        || {
            let server = RedisServer::start();
            let (reported, tell) = mpsc::channel::<SocketAddr>();
            let (is_ready, ready) = mpsc::channel();
            let (end, ended) = mpsc::channel::<()>();
            let other = spawn_on_remote_host(move || {
                let mut client = Wire::connect(tell.recv().unwrap());
                client.run(&format!("LOCK.ACQUIRE {LOCK} ann TTL 600000 EPHEMERAL"));
                client.run("SUBSCRIBE news");
                is_ready.send(()).unwrap();
                // Keep the connection open, without reading or writing.
                let _ = ended.recv();
            });
            bring_link_up();
            let lockgate = Lockgate::serve_at(
                &format!("{LOCAL_IP}:0"),
                &["--upstream", &format!("unix://{}", server.socket().display())],
                Some("client_timeout = \"3s\"\nprotected_mode = false\n"),
            );
            reported.send(lockgate.addr()).unwrap();
            ready.recv().unwrap();
            let mut side = server.side_wire();
            assert_eq!(side.run(&format!("EXISTS {LOCK}")), Reply::Int(1));
            take_link_down();
            assert_eq!(side.run("PUBLISH news something"), Reply::Int(1), "it is owed this");
            let since = Instant::now();
            eventually("the lock is free", || (side.run(&format!("EXISTS {LOCK}")) == Reply::Int(0)).then_some(()));
            assert!(since.elapsed() < Duration::from_secs(3) + TIMING_SLACK, "after {:?}", since.elapsed());
            lockgate.await_log("a peer has stopped acknowledging");
            drop(end);
            other.join().unwrap();
        },
    );
}

#[test]
fn what_is_asked_of_an_upstream_whose_host_vanishes_ends_within_the_keepalive() {
    run_in_namespace("what_is_asked_of_an_upstream_whose_host_vanishes_ends_within_the_keepalive", || {
        let (is_ready, ready) = mpsc::channel();
        let (end, ended) = mpsc::channel::<()>();
        let other = spawn_on_remote_host(move || {
            let server = RedisServer::start_with(ServerKind::Redis70, &["--bind", REMOTE_IP, "--protected-mode", "no"]);
            is_ready.send(server.port()).unwrap();
            let _ = ended.recv();
        });
        bring_link_up();
        let port = ready.recv().unwrap();
        let lockgate = Lockgate::serve(
            &["--upstream", &format!("redis://{REMOTE_IP}:{port}")],
            Some("[links]\nkeepalive = \"2s\"\nconnect_timeout = \"1s\"\n"),
        );
        let mut shared = lockgate.wire();
        let mut own = lockgate.wire();
        assert_eq!(shared.call(&["SET", "a", "b"]), b"+OK\r\n");
        assert_eq!(own.call(&["MULTI"]), b"+OK\r\n");
        take_link_down();
        let since = Instant::now();
        shared.ask(&["GET", "a"]);
        own.ask(&["GET", "a"]);
        let answer = shared.read_until_closed(Duration::from_millis(1)).unwrap_or_else(|received| received);
        assert!(answer.is_empty(), "nothing is known yet: {}", String::from_utf8_lossy(&answer));
        let ended_well = |wire: &mut Wire| match wire.try_frame(TIMEOUT) {
            Ok(reply) => reply.starts_with(b"-UNAVAILABLE"),
            Err(lockgate_testkit::wire::ReadError::Closed(_)) => true,
            Err(lockgate_testkit::wire::ReadError::TimedOut(_)) => false,
        };
        assert!(ended_well(&mut shared) && ended_well(&mut own));
        assert!(since.elapsed() < Duration::from_secs(2) + TIMING_SLACK, "after {:?}", since.elapsed());
        drop(end);
        other.join().unwrap();
    });
}

#[test]
fn a_client_that_lives_and_does_not_read_keeps_its_connection_and_its_lock() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&server, "client_timeout = \"1s\"\n");
    let mut client = lockgate.wire();
    assert!(client.call(&["LOCK.ACQUIRE", LOCK, "ann", "TTL", "600000", "EPHEMERAL"]).starts_with(b":"));
    client.run("SUBSCRIBE news");
    let mut side = server.side_wire();
    let message = vec![b'm'; 1 << 20];
    let count = 16;
    for _ in 0..count {
        assert_eq!(side.call(&[b"PUBLISH", &b"news"[..], &message]), b":1\r\n");
    }
    // More data than the socket buffers hold stays unread for several timeouts.
    std::thread::sleep(Duration::from_secs(8));
    assert_eq!(side.run(&format!("EXISTS {LOCK}")), Reply::Int(1));
    for _ in 0..count {
        assert!(client.frame().len() > message.len());
    }
    assert_eq!(side.run(&format!("EXISTS {LOCK}")), Reply::Int(1));
}

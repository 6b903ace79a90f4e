//! A reply that the node makes itself keeps its position between forwarded ones.

use lockgate_testkit::{Admin, Fixture, Lockgate, RedisServer, Reply, TIMEOUT, Wire, command};

fn pipeline(client: &mut Wire, lines: &[&str]) -> Vec<Reply> {
    super::pipelined(client, &Vec::from_iter(lines.iter().map(|line| line.to_string())))
}

#[test]
fn the_refusal_of_a_poller_keeps_its_position() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--fair", "*"], None);
    let mut client = node.wire();
    let mut control = server.wire();
    client.run("SET cache:a data");
    client.run("SET lock:x token-of-the-holder NX PX 60000");
    let polls = ["SET lock:x token-of-poller-a NX PX 60000", "SET lock:x token-of-poller-b NX PX 60000"];
    let lines = ["GET cache:a", polls[1], "SET cache:b 1"];
    for _ in 0..10 {
        for poll in polls.repeat(2) {
            assert_eq!(client.run(poll), Reply::Nil);
        }
        assert_eq!(pipeline(&mut client, &lines), pipeline(&mut control, &lines));
    }
}

#[test]
fn the_error_for_a_long_owner_keeps_its_position() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.run("MSET a first b second");
    let acquire = format!("LOCK.ACQUIRE orders:1 {}", "x".repeat(5000));
    for round in 0..10 {
        let replies = pipeline(&mut client, &["GET a", &acquire, "GET b"]);
        assert!(matches!(replies[1], Reply::Error(_)), "{replies:?}");
        assert_eq!([&replies[0], &replies[2]], [&Reply::bulk("first"), &Reply::bulk("second")]);
        assert_eq!(client.run(&format!("SET lock:{round} token NX PX 60000")).text(), "OK");
    }
}

#[test]
fn a_connection_that_is_out_of_step_is_closed_logged_and_counted() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    let mut other = node.wire();
    // The failpoint gives no reply to the first command, and two to the second.
    for (faulty, reason) in [(&["a"][..], "a command got no reply"), (&["a", "b", "c"], "more than one reply")] {
        let mut client = node.wire();
        client.send(&[command(&[&["fault.for.a.test"], faulty].concat()), command(&["ECHO", "later"])].concat());
        let received = String::from_utf8(client.read_until_closed(TIMEOUT).unwrap()).unwrap();
        assert!(!received.contains("later"), "{received}");
        node.await_log(reason);
    }
    assert!(Admin::of(&node).ask("GET", "/metrics").body.contains("lockgate_clients_out_of_step_total 2\n"));
    assert_eq!(other.run("PING").text(), "PONG");
    node.clear_output();
}

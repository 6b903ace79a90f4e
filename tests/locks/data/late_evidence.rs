//! Locks whose evidence comes late, and holders whose clients are gone.

use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};

use super::*;

#[test]
fn a_job_that_always_outlives_its_lease_is_detected() {
    const REPLACE: &str =
        "if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('set', KEYS[1], 'new') end return 0";
    let fixture = two_nodes(DETECT);
    let mut client = fixture.nodes[0].wire();
    let digest = Reply::parse(&client.call(&["SCRIPT", "LOAD", RELEASE])).text();
    for key in ["cas:1", "near:1", "far:1"] {
        assert_eq!(client.run(&format!("SET {key} {} NX PX 100", token("ann"))), ok());
    }
    eventually("the leases end", || (client.run("EXISTS cas:1 near:1 far:1") == Reply::Int(0)).then_some(()));
    assert_eq!(script(&mut client, REPLACE, &["cas:1", &token("ann")]), Reply::Int(0));
    assert_eq!(script(&mut client, RELEASE, &["never:1", &token("ann")]), Reply::Int(0));
    assert_eq!(client.run(&format!("EVALSHA {digest} 1 near:1 {}", token("ann"))), Reply::Int(0));
    assert_eq!(script(&mut fixture.nodes[1].wire(), EXTEND, &["far:1", &token("ann"), "100"]), Reply::Int(0));
    ["near:*", "far:*"].into_iter().for_each(|family| await_family(&fixture.nodes[0], family));
    assert_eq!(families(&fixture.nodes[0]).len(), 2);
}

#[test]
fn a_semaphore_is_detected_although_its_first_refusal_comes_after_long_use() {
    const ACQUIRE: &str = "if redis.call('zcard', KEYS[1]) >= 2 then return 0 end \
        redis.call('zadd', KEYS[1], 1, ARGV[2]) redis.call('pexpire', KEYS[1], ARGV[1]) return 1";
    let server = RedisServer::start();
    let node = start_node(&server, DETECT);
    let mut client = node.wire();
    let acquire = |client: &mut Wire, name: &str| script(client, ACQUIRE, &["pool:1", LEASE_MS, &token(name)]).int();
    for number in 0..3000 {
        assert_eq!(acquire(&mut client, &number.to_string()), 1);
        client.run(&format!("ZREM pool:1 {}", token(&number.to_string())));
    }
    assert_eq!([acquire(&mut client, "ann"), acquire(&mut client, "bob")], [1, 1]);
    for name in ["cat", "dan", "eve"] {
        // Longer than the interval between samples.
        std::thread::sleep(std::time::Duration::from_millis(150));
        assert_eq!(acquire(&mut client, name), 0);
    }
    client.run(&format!("ZREM pool:1 {}", token("ann")));
    await_family(&node, "pool:*");
}

/// A connection from another loopback address than the test's own, which has sent `line`.
fn connect_from(source: &str, node: &Lockgate, line: &str) -> TcpStream {
    use std::io::{BufRead, BufReader, Write};
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&format!("{source}:0").parse::<SocketAddr>().unwrap().into()).unwrap();
    socket.connect(&node.addr().into()).unwrap();
    let mut stream = TcpStream::from(socket);
    write!(stream, "{line}\r\n").unwrap();
    assert!(BufReader::new(&stream).lines().next().unwrap().unwrap().starts_with(['+', ':']));
    stream
}

#[test]
fn a_holder_is_marked_and_can_be_freed_when_no_node_has_a_connection_from_its_address() {
    let fixture = two_nodes(DECLARE_ALL);
    let [first, second] = &fixture.nodes[..] else { unreachable!() };
    let gone = |node: &Lockgate, key: &str| node.wire().run(&format!("LOCK.INFO {key}")).field("client_gone");
    let pooled = connect_from("127.0.0.2", second, "PING");
    drop(connect_from("127.0.0.2", first, &set_nx("job:1", "ann")));
    drop(connect_from("127.0.0.3", first, "LOCK.ACQUIRE job:2 bob TTL 600000"));
    eventually("bob is gone", || matches!(gone(second, "job:2"), Reply::Int(1..)).then_some(()));
    assert_eq!([gone(first, "job:1"), gone(second, "job:1")], [Reply::Nil, Reply::Nil]);
    drop(pooled);
    eventually("ann is gone", || matches!(gone(first, "job:1"), Reply::Int(1..)).then_some(()));

    let url = format!("redis://{}", second.addr());
    let (_, list) = run_lockgate(&["locks", "list", "--connect", &url]);
    assert_eq!(list.matches("gone for").count(), 2, "{list}");
    let (is_ok, output) = run_lockgate(&["locks", "force", "--client", "127.0.0.2", "--yes", "--connect", &url]);
    assert!(is_ok, "{output}");
    assert_eq!(listed_keys(first), ["job:2"]);
}

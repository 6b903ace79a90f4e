//! Connection admission: the PROXY protocol, per-address limits, idle timeouts and throttling of wrong passwords.

use lockgate_testkit::{Certificates, Lockgate, PATIENCE, RedisServer, TlsWire, Wire, command, eventually};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const FROM_HERE: &str = "[limits]\nproxy_protocol = true\nproxy_trusted = ['127.0.0.0/8']\nhandshake_timeout = '1s'\n";

fn v2(from: [u8; 4], port: u16) -> Vec<u8> {
    let mut header = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c".to_vec();
    header.extend(from);
    header.extend([10, 0, 0, 1]);
    header.extend(port.to_be_bytes());
    header.extend(7379u16.to_be_bytes());
    header
}

fn listed(wire: &mut Wire) -> String {
    String::from_utf8_lossy(&wire.call(&["CLIENT", "LIST"])).into_owned()
}

#[test]
fn a_trusted_balancer_says_whose_a_connection_is() {
    let server = RedisServer::start();
    let lockgate = Lockgate::before_with(&server, FROM_HERE);
    let mut first = lockgate.wire();
    // The header and the first command arrive in one packet, and the command must not be lost.
    let mut hello = b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n".to_vec();
    hello.extend(command(&["PING"]));
    first.send(&hello);
    assert_eq!(first.frame(), b"+PONG\r\n");
    let list = listed(&mut first);
    assert!(list.contains(" addr=192.0.2.7:40001 laddr=10.0.0.1:7379 "), "{list}");
    // The header may also arrive byte by byte.
    let mut second = lockgate.wire();
    for byte in v2([198, 51, 100, 9], 5) {
        second.send(&[byte]);
    }
    let list = listed(&mut second);
    assert!(list.contains(" addr=198.51.100.9:5 ") && list.contains(" addr=192.0.2.7:40001 "), "{list}");
    // A health check's header has no source address.
    let mut check = lockgate.wire();
    check.send(b"PROXY UNKNOWN\r\n");
    assert!(listed(&mut check).contains(" addr=127.0.0.1:"));
    assert_eq!(check.call(&["CLIENT", "KILL", "ADDR", "192.0.2.7:40001"]), b":1\r\n");
    assert!(first.until_closed(PATIENCE).is_ok());
}

#[test]
fn without_its_header_a_balancers_connection_ends() {
    let server = RedisServer::start();
    let lockgate = Lockgate::before_with(&server, FROM_HERE);
    for wrong in [&b"*1\r\n$4\r\nPING\r\n"[..], b"PROXY TCP4 nonsense\r\n", b"", b"PROXY TCP4 192"] {
        let mut wire = lockgate.wire();
        wire.send(wrong);
        assert_eq!(wire.until_closed(PATIENCE).unwrap(), b"", "{}", wrong.escape_ascii());
    }
}

#[test]
fn nobody_else_is_believed() {
    let server = RedisServer::start();
    let table = "[limits]\nproxy_protocol = true\nproxy_trusted = ['192.0.2.0/24', 'unix']\n";
    let lockgate = Lockgate::before_with(&server, table);
    let mut wire = lockgate.wire();
    assert_eq!(wire.call(&["PING"]), b"+PONG\r\n", "who comes by itself is served");
    assert!(listed(&mut wire).contains(" addr=127.0.0.1:"));
    wire.send(b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n");
    assert!(wire.frame().starts_with(b"-ERR unknown command 'PROXY'"));
}

#[test]
fn a_header_comes_before_a_handshake() {
    let (server, certificates) = (RedisServer::start(), Certificates::make(&[]));
    let lockgate = Lockgate::before_with(&server, &certificates.tls_table(FROM_HERE));
    let client = certificates.client(None);
    let mut wire = TlsWire::connect_behind(lockgate.tls_addr(), &client, &v2([203, 0, 113, 5], 1234)).unwrap();
    let list = wire.call(&["CLIENT", "LIST"]).unwrap();
    assert!(String::from_utf8_lossy(&list).contains(" addr=203.0.113.5:1234 "), "{}", list.escape_ascii());
    assert!(TlsWire::connect(lockgate.tls_addr(), &client).is_err());
}

#[test]
fn an_address_has_so_many_connections() {
    let server = RedisServer::start();
    let table = FROM_HERE.to_owned() + "connections_per_address = 2\n";
    let lockgate = Lockgate::before_with(&server, &table);
    let come = |from: &str| {
        let mut wire = lockgate.wire();
        wire.send(format!("PROXY TCP4 {from} 10.0.0.1 40001 7379\r\n").as_bytes());
        wire.ask(&["PING"]);
        let answer = wire.frame();
        (wire, answer)
    };
    let (first, answer) = come("192.0.2.7");
    assert_eq!(answer, b"+PONG\r\n");
    let (_second, answer) = come("192.0.2.7");
    assert_eq!(answer, b"+PONG\r\n");
    let (mut third, answer) = come("192.0.2.7");
    assert_eq!(answer, b"-ERR max number of clients reached for your address\r\n");
    assert!(third.until_closed(PATIENCE).is_ok());
    assert_eq!(come("192.0.2.8").1, b"+PONG\r\n", "others have their own");
    drop(first);
    eventually("there is room again", || (come("192.0.2.7").1 == b"+PONG\r\n").then_some(()));
}

#[test]
fn who_sends_nothing_is_closed_but_not_who_waits_listens_or_holds() {
    let server = RedisServer::start();
    let lockgate = Lockgate::before_with(&server, "[limits]\nidle_timeout = '400ms'\n");
    let [mut idle, mut listener, mut blocked, mut holder, mut waiter, mut monitor] = [(); 6].map(|()| lockgate.wire());
    assert_eq!(idle.call(&["PING"]), b"+PONG\r\n");
    assert!(listener.call(&["SUBSCRIBE", "news"]).starts_with(b"*3"));
    blocked.ask(&["BLPOP", "list", "0"]);
    assert!(holder.call(&["LOCK.ACQUIRE", "l", "ann", "TTL", "300", "KEEPALIVE"]).starts_with(b":"));
    waiter.ask(&["LOCK.ACQUIRE", "l", "bob", "WAIT", "60000"]);
    assert_eq!(monitor.call(&["MONITOR"]), b"+OK\r\n");
    let never = TcpStream::connect(lockgate.addr()).unwrap();
    assert!(idle.until_closed(PATIENCE).is_ok());
    let mut never = never;
    never.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(never.read(&mut [0]).unwrap(), 0, "nor may one be silent from the beginning");
    // Let the remaining clients stay idle for well over the timeout.
    std::thread::sleep(Duration::from_millis(1200));
    let mut other = lockgate.wire();
    assert_eq!(other.call(&["PUBLISH", "news", "hi"]), b":1\r\n");
    assert!(listener.frame().ends_with(b"$2\r\nhi\r\n"));
    assert_eq!(other.call(&["RPUSH", "list", "x"]), b":1\r\n");
    assert_eq!(blocked.frame(), b"*2\r\n$4\r\nlist\r\n$1\r\nx\r\n");
    // A reply restarts the idle timer.
    std::thread::sleep(Duration::from_millis(150));
    assert_eq!(blocked.call(&["PING"]), b"+PONG\r\n");
    assert_eq!(holder.call(&["LOCK.RELEASE", "l", "ann"]), b":1\r\n");
    assert!(waiter.frame().starts_with(b":"));
    assert!(blocked.until_closed(PATIENCE).is_ok());
    assert!(monitor.try_frame(Duration::from_millis(1)).is_ok());
}

#[test]
fn wrong_passwords_slow_down_their_address_and_nobody_else() {
    let server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--requirepass", "right"]);
    let lockgate = Lockgate::before_with(&server, FROM_HERE);
    let come = |from: &str| {
        let mut wire = lockgate.wire();
        wire.send(format!("PROXY TCP4 {from} 10.0.0.1 40001 7379\r\n").as_bytes());
        wire
    };
    let begun = Instant::now();
    for number in 0..8 {
        let words: &[&str] =
            if number % 2 == 0 { &["AUTH", "wrong"] } else { &["HELLO", "3", "AUTH", "default", "wrong"] };
        assert!(come("192.0.2.7").call(words).starts_with(b"-WRONGPASS"));
    }
    // The fifth to eighth attempts are delayed by 50, 100, 200 and 400 ms.
    assert!(begun.elapsed() >= Duration::from_millis(750), "{:?}", begun.elapsed());
    let begun = Instant::now();
    assert_eq!(come("192.0.2.8").call(&["AUTH", "right"]), b"+OK\r\n");
    assert!(begun.elapsed() < Duration::from_millis(700), "{:?}", begun.elapsed());
    // A password that was correct before is not delayed, even from the throttled address.
    let begun = Instant::now();
    assert_eq!(come("192.0.2.7").call(&["AUTH", "right"]), b"+OK\r\n");
    assert!(begun.elapsed() < Duration::from_millis(700), "{:?}", begun.elapsed());
    // A `HELLO` that fails after its `AUTH` option does not bypass the delay.
    let begun = Instant::now();
    let mut odd = come("192.0.2.7");
    assert!(odd.call(&["HELLO", "3", "AUTH", "default", "wrong", "NONSENSE"]).starts_with(b"-"));
    assert!(begun.elapsed() >= Duration::from_millis(300), "{:?}", begun.elapsed());
}

#[test]
fn who_has_a_link_of_its_own_guesses_no_faster() {
    let server = RedisServer::start();
    for more in ["", "[links]\nshared = 0\n"] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("audit.jsonl");
        let audit = format!("{more}[audit]\nfile = '{}'\n", file.display());
        let lockgate = Lockgate::before_with(&server, &format!("{FROM_HERE}\n{audit}"));
        let mut wire = lockgate.wire();
        wire.send(b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n");
        assert_eq!(wire.call(&["WATCH", "k"]), b"+OK\r\n");
        let begun = Instant::now();
        for _ in 0..6 {
            assert!(wire.call(&["AUTH", "ann", "guess"]).starts_with(b"-WRONGPASS"));
        }
        // The fifth and sixth attempts are delayed by 50 and 100 ms.
        assert!(begun.elapsed() >= Duration::from_millis(150), "{:?}", begun.elapsed());
        let told = || std::fs::read_to_string(&file).unwrap().matches("auth_failed").count();
        eventually("each has a line", || (told() == 6).then_some(()));
        // `AUTH` in a transaction is throttled too, based on the `EXEC` reply.
        wire.send(&[command(&["MULTI"]), command(&["AUTH", "ann", "guess"]), command(&["EXEC"])].concat());
        assert!(wire.frames(3).windows(9).any(|word| word == b"WRONGPASS"));
        // The next delay is 200 ms, counted from the previous failure.
        assert!(begun.elapsed() >= Duration::from_millis(350), "{:?}", begun.elapsed());
        eventually("it has a line", || (told() == 7).then_some(()));
    }
}

#[test]
fn many_wrong_passwords_at_once_are_refused_and_the_others_are_served() {
    let server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--requirepass", "right"]);
    let lockgate = Lockgate::before_with(&server, FROM_HERE);
    let header = b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n";
    let mut guessing: Vec<TcpStream> = (0..60).map(|_| TcpStream::connect(lockgate.addr()).unwrap()).collect();
    guessing.iter_mut().for_each(|stream| stream.write_all(header).unwrap());
    for round in 0..8 {
        for stream in &mut guessing {
            let _ = stream.write_all(&command(&["AUTH", &format!("guess{round}")]));
        }
    }
    // Each connection has one attempt in flight, so there are 60 at a time. Only a few may wait, and the rest are refused.
    guessing.iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
    let mut answers = Vec::new();
    eventually("tries are refused", || {
        for stream in &mut guessing {
            let _ = stream.read_to_end(&mut answers);
        }
        let told = String::from_utf8_lossy(&answers);
        told.contains("-ERR too many wrong passwords from your address; try again in").then_some(())
    });
    let mut other = lockgate.wire();
    other.send(b"PROXY TCP4 192.0.2.8 10.0.0.1 40001 7379\r\n");
    assert_eq!(other.call(&["AUTH", "right"]), b"+OK\r\n");
}

#[test]
fn connections_that_owe_their_proxy_header_count_towards_the_limit() {
    let server = RedisServer::start();
    let config = format!("workers = 1\n{}connections = 3\n", FROM_HERE.replace("'1s'", "'60s'"));
    let lockgate = Lockgate::before_with(&server, &config);
    let silent = [(); 3].map(|()| lockgate.wire());
    assert!(lockgate.wire().frame().starts_with(b"-ERR max number of clients"));
    for mut wire in silent {
        wire.send(&v2([192, 0, 2, 1], 1234));
        assert_eq!(wire.call(&["PING"]), b"+PONG\r\n", "it is counted once");
    }
}

#[test]
fn auth_inside_a_transaction_counts_towards_the_users_connections() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER ann on >pw ~* &* +@all");
    let lockgate = Lockgate::before_with(&server, "[acl.limits.ann]\nmax_connections = 1\n");
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut wire = lockgate.wire();
        wire.run("MULTI");
        wire.run("AUTH ann pw");
        assert_eq!(wire.call(&["EXEC"]), b"*1\r\n+OK\r\n");
        wire
    });
    assert!(second.until_closed(PATIENCE).is_ok());
    assert_eq!(first.run("ACL WHOAMI").text(), "ann");
}

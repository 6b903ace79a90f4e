//! Connection admission: the PROXY protocol, per-address limits, idle timeouts and throttling of wrong passwords.

use lockgate_testkit::{Certificates, Lockgate, RedisServer, TIMEOUT, TlsConnection, Wire, command, eventually};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const TRUST_LOCAL_PROXY: &str = "protected_mode = false\nlimits.proxy_protocol = true\n\
    limits.proxy_trusted = ['127.0.0.0/8']\nlimits.handshake_timeout = '1s'\n";

fn proxy_v2_header(from: [u8; 4], port: u16) -> Vec<u8> {
    let mut header = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c".to_vec();
    header.extend(from);
    header.extend([10, 0, 0, 1]);
    header.extend(port.to_be_bytes());
    header.extend(7379u16.to_be_bytes());
    header
}

fn client_list(wire: &mut Wire) -> String {
    String::from_utf8_lossy(&wire.call(&["CLIENT", "LIST"])).into_owned()
}

#[test]
fn a_trusted_proxy_header_sets_the_client_address() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&server, TRUST_LOCAL_PROXY);
    let mut first = lockgate.wire();
    // The header and the first command arrive in one packet, and the command must not be lost.
    let mut hello = b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n".to_vec();
    hello.extend(command(&["PING"]));
    first.send(&hello);
    assert_eq!(first.frame(), b"+PONG\r\n");
    let list = client_list(&mut first);
    assert!(list.contains(" addr=192.0.2.7:40001 laddr=10.0.0.1:7379 "), "{list}");
    // The header may also arrive byte by byte.
    let mut second = lockgate.wire();
    for byte in proxy_v2_header([198, 51, 100, 9], 5) {
        second.send(&[byte]);
    }
    let list = client_list(&mut second);
    assert!(list.contains(" addr=198.51.100.9:5 ") && list.contains(" addr=192.0.2.7:40001 "), "{list}");
    // A health check's header has no source address.
    let mut check = lockgate.wire();
    check.send(b"PROXY UNKNOWN\r\n");
    assert!(client_list(&mut check).contains(" addr=127.0.0.1:"));
    assert_eq!(check.call(&["CLIENT", "KILL", "ADDR", "192.0.2.7:40001"]), b":1\r\n");
    assert!(first.read_until_closed(TIMEOUT).is_ok());
}

#[test]
fn without_its_header_a_balancers_connection_ends() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&server, TRUST_LOCAL_PROXY);
    for wrong in [&b"*1\r\n$4\r\nPING\r\n"[..], b"PROXY TCP4 nonsense\r\n", b"", b"PROXY TCP4 192"] {
        let mut wire = lockgate.wire();
        wire.send(wrong);
        assert_eq!(wire.read_until_closed(TIMEOUT).unwrap(), b"", "{}", wrong.escape_ascii());
    }
}

#[test]
fn proxy_headers_from_untrusted_peers_are_not_accepted() {
    let server = RedisServer::start();
    let table = "[limits]\nproxy_protocol = true\nproxy_trusted = ['192.0.2.0/24', 'unix']\n";
    let lockgate = Lockgate::for_server_with(&server, table);
    let mut wire = lockgate.wire();
    assert_eq!(wire.call(&["PING"]), b"+PONG\r\n", "who comes by itself is served");
    assert!(client_list(&mut wire).contains(" addr=127.0.0.1:"));
    wire.send(b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n");
    assert!(wire.frame().starts_with(b"-ERR unknown command 'PROXY'"));
}

#[test]
fn a_header_comes_before_a_handshake() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let lockgate = Lockgate::for_server_with(&server, &(TRUST_LOCAL_PROXY.to_owned() + &certificates.tls_table("")));
    let client = certificates.client_config(None);
    let mut wire =
        TlsConnection::connect_with_prefix(lockgate.tls_addr(), &client, &proxy_v2_header([203, 0, 113, 5], 1234))
            .unwrap();
    let list = wire.call(&["CLIENT", "LIST"]).unwrap();
    assert!(String::from_utf8_lossy(&list).contains(" addr=203.0.113.5:1234 "), "{}", list.escape_ascii());
    assert!(TlsConnection::connect(lockgate.tls_addr(), &client).is_err());
}

#[test]
fn connections_per_address_are_limited() {
    let server = RedisServer::start();
    let table = TRUST_LOCAL_PROXY.to_owned() + "limits.connections_per_address = 2\n";
    let lockgate = Lockgate::for_server_with(&server, &table);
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
    assert!(third.read_until_closed(TIMEOUT).is_ok());
    assert_eq!(come("192.0.2.8").1, b"+PONG\r\n", "others have their own");
    drop(first);
    eventually("there is room again", || (come("192.0.2.7").1 == b"+PONG\r\n").then_some(()));
}

#[test]
fn the_idle_timeout_spares_waiters_subscribers_and_holders() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&server, "[limits]\nidle_timeout = '2s'\n");
    // Each connects just before its first command, or it could time out while the others get their replies.
    let mut idle = lockgate.wire();
    assert_eq!(idle.call(&["PING"]), b"+PONG\r\n");
    let mut listener = lockgate.wire();
    assert!(listener.call(&["SUBSCRIBE", "news"]).starts_with(b"*3"));
    let mut blocked = lockgate.wire();
    blocked.ask(&["BLPOP", "list", "0"]);
    let mut holder = lockgate.wire();
    assert!(holder.call(&["LOCK.ACQUIRE", "l", "ann", "TTL", "3000", "KEEPALIVE"]).starts_with(b":"));
    let mut waiter = lockgate.wire();
    waiter.ask(&["LOCK.ACQUIRE", "l", "bob", "WAIT", "60000"]);
    let mut monitor = lockgate.wire();
    assert_eq!(monitor.call(&["MONITOR"]), b"+OK\r\n");
    let never = TcpStream::connect(lockgate.addr()).unwrap();
    assert!(idle.read_until_closed(TIMEOUT).is_ok());
    let mut never = never;
    never.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(never.read(&mut [0]).unwrap(), 0, "nor may one be silent from the beginning");
    // Let the remaining clients stay idle for well over the timeout.
    std::thread::sleep(Duration::from_millis(3000));
    let mut other = lockgate.wire();
    assert_eq!(other.call(&["PUBLISH", "news", "hi"]), b":1\r\n");
    assert!(listener.frame().ends_with(b"$2\r\nhi\r\n"));
    assert_eq!(other.call(&["RPUSH", "list", "x"]), b":1\r\n");
    assert_eq!(blocked.frame(), b"*2\r\n$4\r\nlist\r\n$1\r\nx\r\n");
    // A reply restarts the idle timer.
    std::thread::sleep(Duration::from_millis(750));
    assert_eq!(blocked.call(&["PING"]), b"+PONG\r\n");
    assert_eq!(holder.call(&["LOCK.RELEASE", "l", "ann"]), b":1\r\n");
    assert!(waiter.frame().starts_with(b":"));
    assert!(blocked.read_until_closed(TIMEOUT).is_ok());
    assert!(monitor.try_frame(Duration::from_millis(1)).is_ok());
}

#[test]
fn wrong_passwords_slow_down_their_address_and_nobody_else() {
    let server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--requirepass", "right"]);
    let lockgate = Lockgate::for_server_with(&server, TRUST_LOCAL_PROXY);
    let come = |from: &str| {
        let mut wire = lockgate.wire();
        wire.send(format!("PROXY TCP4 {from} 10.0.0.1 40001 7379\r\n").as_bytes());
        wire
    };
    let started_at = Instant::now();
    for number in 0..8 {
        let args: &[&str] =
            if number % 2 == 0 { &["AUTH", "wrong"] } else { &["HELLO", "3", "AUTH", "default", "wrong"] };
        assert!(come("192.0.2.7").call(args).starts_with(b"-WRONGPASS"));
    }
    // The fifth to eighth attempts are delayed by 50, 100, 200 and 400 ms.
    assert!(started_at.elapsed() >= Duration::from_millis(750), "{:?}", started_at.elapsed());
    let started_at = Instant::now();
    assert_eq!(come("192.0.2.8").call(&["AUTH", "right"]), b"+OK\r\n");
    assert!(started_at.elapsed() < Duration::from_millis(700), "{:?}", started_at.elapsed());
    // A password that was correct before is not delayed, even from the throttled address.
    let started_at = Instant::now();
    assert_eq!(come("192.0.2.7").call(&["AUTH", "right"]), b"+OK\r\n");
    assert!(started_at.elapsed() < Duration::from_millis(700), "{:?}", started_at.elapsed());
    // A `HELLO` that fails after its `AUTH` option does not bypass the delay.
    let started_at = Instant::now();
    let mut odd = come("192.0.2.7");
    assert!(odd.call(&["HELLO", "3", "AUTH", "default", "wrong", "NONSENSE"]).starts_with(b"-"));
    assert!(started_at.elapsed() >= Duration::from_millis(300), "{:?}", started_at.elapsed());
}

#[test]
fn wrong_passwords_are_throttled_on_dedicated_links_too() {
    let server = RedisServer::start();
    for more in ["", "[links]\nshared = 0\n"] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("audit.jsonl");
        let audit = format!("{more}[audit]\nfile = '{}'\n", file.display());
        let lockgate = Lockgate::for_server_with(&server, &format!("{TRUST_LOCAL_PROXY}\n{audit}"));
        let mut wire = lockgate.wire();
        wire.send(b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n");
        assert_eq!(wire.call(&["WATCH", "k"]), b"+OK\r\n");
        let started_at = Instant::now();
        for _ in 0..6 {
            assert!(wire.call(&["AUTH", "ann", "guess"]).starts_with(b"-WRONGPASS"));
        }
        // The fifth and sixth attempts are delayed by 50 and 100 ms.
        assert!(started_at.elapsed() >= Duration::from_millis(150), "{:?}", started_at.elapsed());
        let reported = || std::fs::read_to_string(&file).unwrap().matches("auth_failed").count();
        eventually("each has a line", || (reported() == 6).then_some(()));
        // `AUTH` in a transaction is throttled too, based on the `EXEC` reply.
        wire.send(&[command(&["MULTI"]), command(&["AUTH", "ann", "guess"]), command(&["EXEC"])].concat());
        assert!(wire.frames(3).windows(9).any(|arg| arg == b"WRONGPASS"));
        // The next delay is 200 ms, counted from the previous failure.
        assert!(started_at.elapsed() >= Duration::from_millis(350), "{:?}", started_at.elapsed());
        eventually("it has a line", || (reported() == 7).then_some(()));
    }
}

#[test]
fn many_wrong_passwords_at_once_are_refused_and_the_others_are_served() {
    let server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--requirepass", "right"]);
    let lockgate = Lockgate::for_server_with(&server, TRUST_LOCAL_PROXY);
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
        let reported = String::from_utf8_lossy(&answers);
        reported.contains("-ERR too many wrong passwords from your address; try again in").then_some(())
    });
    let mut other = lockgate.wire();
    other.send(b"PROXY TCP4 192.0.2.8 10.0.0.1 40001 7379\r\n");
    assert_eq!(other.call(&["AUTH", "right"]), b"+OK\r\n");
}

#[test]
fn connections_awaiting_a_proxy_header_count_towards_the_limit() {
    let server = RedisServer::start();
    let config = format!("workers = 1\n{}limits.connections = 3\n", TRUST_LOCAL_PROXY.replace("'1s'", "'60s'"));
    let lockgate = Lockgate::for_server_with(&server, &config);
    let silent = [(); 3].map(|()| lockgate.wire());
    assert!(lockgate.wire().frame().starts_with(b"-ERR max number of clients"));
    for mut wire in silent {
        wire.send(&proxy_v2_header([192, 0, 2, 1], 1234));
        assert_eq!(wire.call(&["PING"]), b"+PONG\r\n", "it is counted once");
    }
}

#[test]
fn auth_inside_a_transaction_counts_towards_the_users_connections() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER ann on >pw ~* &* +@all");
    let lockgate = Lockgate::for_server_with(&server, "[acl.limits.ann]\nmax_connections = 1\n");
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut wire = lockgate.wire();
        wire.run("MULTI");
        wire.run("AUTH ann pw");
        assert_eq!(wire.call(&["EXEC"]), b"*1\r\n+OK\r\n");
        wire
    });
    assert!(second.read_until_closed(TIMEOUT).is_ok());
    assert_eq!(first.run("ACL WHOAMI").text(), "ann");
}

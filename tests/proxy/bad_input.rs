//! Malformed or hostile input causes a clear error or a clean close, uses bounded memory, and does not affect other clients.
//!
//! `recorder/talks/protocol.talk` compares the protocol error texts with those of Redis. This file covers input that is too large or too
//! irregular for a scripted conversation.

use lockgate_testkit::{
    Fixture, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, command, on_each_server, tools,
};
use std::time::Duration;

/// Sends `bytes`, half-closes, and returns everything received. The result is `Err` if the peer does not close.
fn outcome(addr: std::net::SocketAddr, bytes: &[u8]) -> Result<String, String> {
    let mut client = Wire::connect(addr);
    client.send_for(bytes, TIMEOUT);
    client.shutdown_write();
    match client.read_until_closed(TIMEOUT) {
        Ok(seen) => Ok(seen.escape_ascii().to_string()),
        Err(seen) => Err(seen.escape_ascii().to_string()),
    }
}

/// Asserts that Redis and Lockgate reply identically to `bytes` and then close the connection.
#[track_caller]
fn assert_same_as_redis(fixture: &Fixture, bytes: &[u8]) {
    let expected = outcome(fixture.server.addr(), bytes).expect("Redis closes");
    assert_eq!(outcome(fixture.lockgate.addr(), bytes).as_ref(), Ok(&expected));
}

/// A well-behaved client that must keep working during the test.
struct OtherClient(Wire, i64);

impl OtherClient {
    fn of(lockgate: &Lockgate) -> Self {
        Self(lockgate.wire(), 0)
    }

    #[track_caller]
    fn assert_served(&mut self) {
        for _ in 0..3 {
            self.1 += 1;
            let pipeline = [command(&["INCR", "neighbour"]), command(&["ECHO", &self.1.to_string()])].concat();
            self.0.send(&pipeline);
            let replies = [self.0.try_frame(lockgate_testkit::TIMEOUT), self.0.try_frame(lockgate_testkit::TIMEOUT)];
            let texts = replies.map(|reply| match reply {
                Ok(frame) => String::from_utf8_lossy(&frame).into_owned(),
                Err(error) => error.describe(),
            });
            let number = self.1.to_string();
            assert_eq!(texts, [format!(":{number}\r\n"), format!("${}\r\n{number}\r\n", number.len())]);
        }
    }
}

#[test]
fn a_hundred_thousand_nested_arrays_are_refused() {
    let fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    assert_same_as_redis(&fixture, b"*1\r\n*1\r\n");
    // When everything is sent at once, the server may close mid-send, and the reset can discard the error.
    for nested in [b"*1\r\n".repeat(100_000), b"*2\r\n$1\r\nx\r\n".repeat(100_000)] {
        let seen = outcome(fixture.lockgate.addr(), &nested).expect("it closes");
        assert!(seen.is_empty() || seen.contains("Protocol error"), "{seen}");
        neighbour.assert_served();
    }
    fixture.lockgate.assert_memory_settles_below(60 << 20);
}

#[test]
fn an_inline_request_that_never_ends_is_refused_at_64_kilobytes() {
    let fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    // Exceed the limit by exactly one byte, so that no input is unread when the server closes.
    assert_same_as_redis(&fixture, &b"x".repeat(64 * 1024 + 1));
    assert_same_as_redis(&fixture, format!("SET k {}\r\n", "v".repeat(30_000)).as_bytes());
    for endless in [b"x".repeat(10 << 20), b"*1\r\n$".iter().copied().chain(b"1".repeat(10 << 20)).collect()] {
        let seen = outcome(fixture.lockgate.addr(), &endless).expect("it closes");
        assert!(seen.is_empty() || seen.contains("Protocol error"), "{seen}");
        neighbour.assert_served();
    }
    assert_same_as_redis(&fixture, &[&b"*"[..], &b"1".repeat(64 * 1024 + 1)].concat());
    assert_same_as_redis(&fixture, &[&b"*1\r\n$"[..], &b"1".repeat(64 * 1024 + 1)].concat());
}

#[test]
fn a_tls_hello_on_the_port_ends_without_harm() {
    let fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    let mut hello = vec![0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03];
    hello.extend((0..501u32).map(|i| (i * 37 % 256) as u8));
    let seen = outcome(fixture.lockgate.addr(), &hello).expect("it closes when the client does");
    assert!(seen.is_empty() || seen.starts_with('-'), "{seen}");
    neighbour.assert_served();
}

#[test]
fn an_http_request_runs_nothing() {
    let fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    for request in [
        "GET / HTTP/1.1\r\nHost: localhost:7379\r\nUser-Agent: x\r\n\r\nSET hacked 1\r\n",
        "POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\nSET hacked 1\r\n",
        "Host: localhost\r\nSET hacked 1\r\n",
    ] {
        let mut client = fixture.client();
        client.send(request.as_bytes());
        let seen = client.read_until_closed(TIMEOUT).expect("it closes by itself");
        assert!(seen.is_empty() || seen.starts_with(b"-ERR "), "{}", seen.escape_ascii());
    }
    neighbour.assert_served();
    assert_eq!(fixture.direct_client().run("EXISTS hacked"), Reply::Int(0));
}

#[test]
fn a_client_that_stops_in_the_middle_of_a_request_holds_up_nobody() {
    let fixture = Fixture::new();
    let mut neighbours: Vec<OtherClient> = vec![OtherClient::of(&fixture.lockgate)];
    let mut halves = Vec::new();
    for (number, size) in [50, 5_000, 20_000, 70_000, 1 << 20, 8 << 20].into_iter().enumerate() {
        let whole = command(&["SET", &format!("half:{number}"), &"v".repeat(size)]);
        for part in [10, 30, whole.len() / 2, whole.len() - 1] {
            let mut client = fixture.client();
            // Some of the clients have just used a shared link normally.
            if part % 2 == 0 {
                client.run("PING");
            }
            client.send_for(&whole[..part], TIMEOUT);
            halves.push(client);
        }
        neighbours[0].assert_served();
    }
    // When the clients disconnect, their incomplete requests neither run nor block anything.
    halves.clear();
    neighbours[0].assert_served();
    for number in 0..6 {
        assert_eq!(fixture.client().run(&format!("EXISTS half:{number}")), Reply::Int(0), "{number}");
    }
    fixture.lockgate.assert_memory_settles_below(80 << 20);
}

#[test]
fn a_client_that_stops_in_the_middle_of_a_long_pipeline_holds_up_nobody() {
    let fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    let mut client = fixture.client();
    let mut bytes = command(&["SET", "k", "v"]).repeat(1000);
    bytes.extend(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100\r\nhalf");
    client.send(&bytes);
    assert_eq!(client.frames(1000), b"+OK\r\n".repeat(1000));
    neighbour.assert_served();
    client.send(&"v".repeat(96).into_bytes());
    neighbour.assert_served();
    client.send(b"\r\n");
    assert_eq!(client.frame(), b"+OK\r\n");
}

#[test]
fn declared_sizes_cost_nothing_until_the_bytes_come() {
    let fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    let mut clients = Vec::new();
    for declared in [
        "*2\r\n$4\r\nECHO\r\n$536870912\r\nabc",
        "*2147483647\r\n",
        "*2147483647\r\n$3\r\nDEL\r\n$1\r\nk\r\n",
        "*2\r\n$536870912\r\nabc",
    ] {
        for _ in 0..50 {
            let mut client = fixture.client();
            client.send(declared.as_bytes());
            clients.push(client);
        }
        neighbour.assert_served();
    }
    let resident = tools::resident_bytes(fixture.lockgate.pid());
    assert!(resident < 80 << 20, "{resident} bytes resident");
}

#[test]
fn a_request_of_a_million_arguments_is_carried_out() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut request = b"*1000001\r\n$3\r\nDEL\r\n".to_vec();
    request.extend(b"$1\r\nk\r\n".repeat(1_000_000));
    client.run("SET k v");
    client.send(&request);
    assert_eq!(client.reply(), Reply::Int(1));
    client.assert_no_pending_reply();
    drop(client);
    fixture.lockgate.assert_memory_settles_below(80 << 20);
}

#[test]
fn random_input_does_not_crash_lockgate() {
    let mut fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    let mut rng = 0x2545_F491_4F6C_DD1D_u64;
    const RESP_LIKE_BYTES: &[u8] = b"*$:+-%~0123456789\r\n\r\n\r\nab \"'";
    let mut roll = move || {
        rng ^= rng << 13;
        rng ^= rng >> 7;
        rng ^= rng << 17;
        rng
    };
    for round in 0..300 {
        let len = 1 + (roll() % 3000) as usize;
        let bytes: Vec<u8> = match round % 3 {
            // Random bytes.
            0 => (0..len).map(|_| roll() as u8).collect(),
            // Bytes that resemble the protocol.
            1 => (0..len).map(|_| RESP_LIKE_BYTES[(roll() as usize) % RESP_LIKE_BYTES.len()]).collect(),
            // A valid pipeline with a few bytes changed.
            _ => {
                let mut pipeline =
                    [command(&["SET", "k", "v"]), command(&["LOCK.INFO", "k"]), command(&["GET", "k"])].concat();
                pipeline = pipeline.repeat(5);
                for _ in 0..4 {
                    let at = (roll() as usize) % pipeline.len();
                    pipeline[at] = roll() as u8;
                }
                pipeline
            }
        };
        let mut client = fixture.client();
        client.send_for(&bytes, Duration::from_secs(5));
        client.shutdown_write();
        assert!(client.read_until_closed(TIMEOUT).is_ok(), "round {round}: {}", bytes.escape_ascii());
        if round % 20 == 0 {
            neighbour.assert_served();
        }
    }
    neighbour.assert_served();
    assert!(fixture.lockgate.is_running());
    fixture.lockgate.assert_memory_settles_below(60 << 20);
}

on_each_server!(a_wrong_end_of_a_bulk_string_disturbs_nobody_else);
fn a_wrong_end_of_a_bulk_string_disturbs_nobody_else(kind: ServerKind) {
    // Redis ignores the two terminator bytes, while Valkey reports a protocol error and closes. Neither may affect other clients of a
    // shared link.
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server(&server);
    let mut neighbours: Vec<OtherClient> = vec![OtherClient::of(&lockgate)];
    for request in ["*1\r\n$4\r\nPINGxx", "*2\r\n$3\r\nGET\r\n$1\r\nkxx", "*2\r\n$3\r\nGETxx$1\r\nk\r\n"] {
        let expected = outcome(server.addr(), request.as_bytes()).expect("the server closes");
        let seen = outcome(lockgate.addr(), request.as_bytes());
        neighbours[0].assert_served();
        assert_eq!(seen.as_ref(), Ok(&expected), "{} to {}", kind.name(), request.escape_default());
    }
}

#[test]
fn a_thousand_connections_that_say_nothing_are_cheap() {
    let fixture = Fixture::new();
    let mut neighbour = OtherClient::of(&fixture.lockgate);
    let silent: Vec<Wire> = (0..1000).map(|_| fixture.client()).collect();
    neighbour.assert_served();
    // Check total memory, because the allocator grows in large steps. The benchmarks measure the cost per connection.
    let resident = tools::resident_bytes(fixture.lockgate.pid());
    assert!(resident < 64 << 20, "{resident} bytes resident with a thousand silent connections");
    drop(silent);
    neighbour.assert_served();
}

#[test]
fn wrong_arguments_of_every_lock_command_are_errors() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    for name in ["ACQUIRE", "PRIORITY", "RELEASE", "EXTEND", "REFRESH", "CANCEL", "POSITION", "INFO"] {
        for arguments in [&[][..], &["\x00", "\x1f", "\x7f", "-1", "TTL"], &["k", "o", "TTL", "\u{0661}"], &["k"; 40]] {
            let args: Vec<String> =
                std::iter::once(format!("LOCK.{name}")).chain(arguments.iter().map(|arg| arg.to_string())).collect();
            let reply = Reply::parse(&client.call(&args));
            assert!(reply.is_error("ERR "), "{args:?}: {reply:?}");
        }
    }
    client.assert_no_pending_reply();
    assert_eq!(fixture.direct_client().run("DBSIZE"), Reply::Int(0));
}

#[test]
fn a_client_that_breaks_the_protocol_again_and_again_breaks_no_shared_link_on_valkey_91() {
    let server = RedisServer::start_with(ServerKind::Valkey91, &[]);
    let lockgate = Lockgate::for_server(&server);
    let over = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let neighbours: Vec<_> = (0..4)
            .map(|number| {
                let mut client = lockgate.wire();
                let over = &over;
                scope.spawn(move || {
                    let mut round = 0;
                    while !over.load(std::sync::atomic::Ordering::SeqCst) {
                        round += 1;
                        let arg = format!("{number}-{round}");
                        client.send(&command(&["ECHO", &arg]).repeat(20));
                        for _ in 0..20 {
                            assert_eq!(client.reply(), Reply::bulk(&arg));
                        }
                    }
                })
            })
            .collect();
        for _ in 0..60 {
            let _ = outcome(lockgate.addr(), b"*2\r\n$3\r\nGET\r\n$1\r\nkxx");
            let _ = outcome(lockgate.addr(), b"*1\rx$4\ryPING\r\n");
            let _ = outcome(lockgate.addr(), b"*2\r\n$7\r\nCOMMANDxx$5\r\nCOUNTxx");
            let _ = outcome(lockgate.addr(), b"*1\r\n$-1\r\n");
        }
        over.store(true, std::sync::atomic::Ordering::SeqCst);
        for neighbour in neighbours {
            neighbour.join().expect("a neighbour lost a reply");
        }
    });
}

//! Forwarding under load: long pipelines, large values, many connections and broken links.

use lockgate_testkit::{
    Fixture, Lockgate, RedisServer, Reply, ServerKind, SetOnDrop, TIMEOUT, Wire, command, eventually, tools,
};
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The longest acceptable delay of a small command while other clients cause load. It is generous, because the test machine is busy.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// The same limit while hundreds of megabytes are being copied.
const MAX_DELAY_UNDER_BULK_COPY: Duration = Duration::from_secs(12);

/// Runs `during` while another client sends small commands. Panics if one of them is lost, or takes `pause_max` longer than the same
/// commands sent directly to the server.
#[track_caller]
fn with_an_undisturbed_neighbour<T>(fixture: &Fixture, pause_max: Duration, during: impl FnOnce() -> T) -> T {
    let over = AtomicBool::new(false);
    let longest_wait = |[mut neighbour, mut other]: [Wire; 2], key: &str| {
        let mut longest = Duration::ZERO;
        let mut count = 0;
        while !over.load(Ordering::SeqCst) || count == 0 {
            let started_at = Instant::now();
            count += 1;
            assert_eq!(neighbour.run(&format!("INCR {key}")), Reply::Int(count));
            assert_eq!(other.run("PING"), Reply::Simple("PONG".into()));
            longest = longest.max(started_at.elapsed());
            std::thread::sleep(Duration::from_millis(1));
        }
        longest
    };
    let clients = [fixture.client(), fixture.client()];
    let bypasses = [fixture.direct_client(), fixture.direct_client()];
    std::thread::scope(|scope| {
        let watch = scope.spawn(|| longest_wait(clients, "neighbour"));
        let direct = scope.spawn(|| longest_wait(bypasses, "direct"));
        // Set the stop flag even if `during` panics, or the scope would never end.
        let stop = SetOnDrop(&over);
        let result = during();
        drop(stop);
        let longest = watch.join().expect("the neighbour was served rightly");
        let direct = direct.join().expect("the server answered");
        println!("a neighbour waited {longest:?}, and {direct:?} directly");
        assert!(longest < direct + pause_max, "Lockgate held up a neighbour");
        result
    })
}

#[test]
fn a_pipeline_of_ten_thousand_commands_is_sent_whole_before_the_first_read() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut pipeline = Vec::new();
    for i in 0..5_000 {
        pipeline.extend(command(&["SET", &format!("k:{}", i % 50), &i.to_string()]));
        pipeline.extend(command(&["GET", &format!("k:{}", i % 50)]));
    }
    client.send(&pipeline);
    for i in 0..5_000 {
        assert_eq!(client.frame(), b"+OK\r\n");
        assert_eq!(client.reply(), Reply::bulk(i.to_string()));
    }
    client.assert_no_pending_reply();
}

#[test]
fn a_pipeline_of_ten_thousand_commands_with_values_of_a_kilobyte() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let value = "v".repeat(1024);
    let mut pipeline = Vec::new();
    for i in 0..10_000 {
        pipeline.extend(command(&["SET", &format!("k:{}", i % 100), &format!("{i}-{value}")]));
    }
    client.send(&pipeline);
    assert_eq!(client.frames(10_000), b"+OK\r\n".repeat(10_000));
    // Ten megabytes of replies stay unread until the last request has been sent.
    let mut pipeline = Vec::new();
    for i in 0..10_000 {
        pipeline.extend(command(&["GET", &format!("k:{}", i % 100)]));
    }
    client.send(&pipeline);
    for i in 0..10_000 {
        let expected = format!("{}-{value}", 9_900 + i % 100);
        assert_eq!(client.frame(), format!("${}\r\n{expected}\r\n", expected.len()).as_bytes(), "{i}");
    }
    client.assert_no_pending_reply();
    drop(client);
    fixture.lockgate.assert_memory_settles_below(60 << 20);
}

#[test]
fn a_long_pipeline_may_mix_commands_with_and_without_state() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut pipeline = Vec::new();
    for i in 0..400 {
        let number = i.to_string();
        for args in [
            &["SET", "k", &number][..],
            &["SELECT", "1"],
            &["SET", "k", &format!("one-{i}")],
            &["MULTI"],
            &["GET", "k"],
            &["SELECT", "0"],
            &["GET", "k"],
            &["EXEC"],
            &["RPUSH", "l", &number],
            &["BLPOP", "l", "0"],
            &["WATCH", "k"],
            &["UNWATCH"],
            &["NOPE"],
            &["EVAL", "return ARGV[1]", "0", &number],
        ] {
            pipeline.extend(command(args));
        }
    }
    client.send(&pipeline);
    let ok = Reply::Simple("OK".into());
    let queued = Reply::Simple("QUEUED".into());
    for i in 0..400 {
        let number = Reply::bulk(i.to_string());
        for expected in [ok.clone(), ok.clone(), ok.clone(), ok.clone(), queued.clone(), queued.clone(), queued.clone()]
        {
            assert_eq!(client.reply(), expected, "{i}");
        }
        assert_eq!(client.reply().items(), [Reply::bulk(format!("one-{i}")), ok.clone(), number.clone()], "{i}");
        assert_eq!(client.reply(), Reply::Int(1), "{i}");
        assert_eq!(client.reply().items(), [Reply::bulk("l"), number.clone()], "{i}");
        assert_eq!([client.reply(), client.reply()], [ok.clone(), ok.clone()], "{i}");
        assert!(client.reply().is_error("ERR unknown command"), "{i}");
        assert_eq!(client.reply(), number, "{i}");
    }
    client.assert_no_pending_reply();
}

#[test]
fn many_clients_at_once_each_get_their_own_replies() {
    let fixture = Fixture::new();
    std::thread::scope(|scope| {
        for number in 0..24 {
            let mut client = fixture.client();
            scope.spawn(move || {
                for round in 0..40 {
                    let mut pipeline = Vec::new();
                    for i in 0..round % 17 + 1 {
                        pipeline.extend(command(&["SET", &format!("k:{number}"), &format!("{number}-{round}-{i}")]));
                        pipeline.extend(command(&["GET", &format!("k:{number}")]));
                        pipeline.extend(command(&["ECHO", &format!("{number}/{round}/{i}")]));
                    }
                    client.send(&pipeline);
                    for i in 0..round % 17 + 1 {
                        assert_eq!(client.frame(), b"+OK\r\n");
                        assert_eq!(client.reply(), Reply::bulk(format!("{number}-{round}-{i}")));
                        assert_eq!(client.reply(), Reply::bulk(format!("{number}/{round}/{i}")));
                    }
                }
            });
        }
    });
}

#[test]
fn pending_replies_of_a_closed_client_reach_no_other_client() {
    let fixture = Fixture::new();
    let mut steady = fixture.client();
    for round in 0..150 {
        let mut hasty = fixture.client();
        let args = command(&["ECHO", &format!("for the hasty one {round}")]);
        hasty.send(&args.repeat(round % 20 + 1));
        drop(hasty);
        assert_eq!(steady.run(&format!("ECHO steady-{round}")), Reply::bulk(format!("steady-{round}")));
    }
}

#[test]
fn a_thousand_stateless_clients_share_a_few_links() {
    let fixture = Fixture::new();
    let mut clients: Vec<Wire> = (0..1000).map(|_| fixture.client()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        client.ask(&["SET", &format!("k:{number}"), "v"]);
    }
    for client in &mut clients {
        assert_eq!(client.frame(), b"+OK\r\n");
    }
    assert_eq!(fixture.direct_client().run("DBSIZE"), Reply::Int(1000));
    let links = connected_clients(&fixture);
    assert!(links <= 16, "{links} connections to the server for a thousand clients");
}

#[test]
fn a_modern_client_handshake_needs_no_dedicated_link() {
    let fixture = Fixture::new();
    let mut clients: Vec<Wire> = (0..60).map(|_| fixture.client()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        let hello = [
            command(&["HELLO", "3"]),
            command(&["CLIENT", "SETNAME", &format!("client-{number}")]),
            command(&["CLIENT", "SETINFO", "LIB-NAME", "a-library"]),
            command(&["CLIENT", "SETINFO", "LIB-VER", "1.2.3"]),
            command(&["SELECT", "2"]),
            command(&["CLIENT", "ID"]),
            command(&["GET", "k"]),
        ];
        client.send(&hello.concat());
        assert!(client.frame().starts_with(b"%"));
        for _ in 0..5 {
            client.frame();
        }
        assert_eq!(client.frame(), b"_\r\n");
    }
    let links = connected_clients(&fixture);
    assert!(links <= 16, "{links} connections to the server for sixty clients");
}

#[test]
fn a_dedicated_link_is_returned_when_its_state_ends() {
    let fixture = Fixture::new();
    // An idle server notices the timeout of a `BLPOP` only at its next tick.
    assert_eq!(fixture.server.side_wire().run("CONFIG SET hz 500").text(), "OK");
    let mut most = 0;
    for _ in 0..5 {
        let mut clients: Vec<Wire> = (0..30).map(|_| fixture.client()).collect();
        for client in &mut clients {
            client.run("SUBSCRIBE ch");
        }
        most = most.max(connected_clients(&fixture));
        for client in &mut clients {
            client.run("UNSUBSCRIBE ch");
            client.run("WATCH k");
            client.run("MULTI");
            assert_eq!(client.run("EXEC"), Reply::Array(vec![]));
            client.run("BLPOP l 0.001");
            assert_eq!(client.run("GET k"), Reply::Nil);
        }
        // Clients that no longer need a dedicated link return it for reuse, although they stay connected.
        let mut others: Vec<Wire> = (0..30).map(|_| fixture.client()).collect();
        for client in &mut others {
            client.run("SUBSCRIBE ch");
        }
        most = most.max(connected_clients(&fixture));
    }
    // Links of clients that disconnected while subscribed cannot be reused, and may take a moment to close.
    assert!(most <= 80, "{most} connections to the server, thirty were ever needed at a time");
}

/// Returns the number of the server's clients, excluding this query's connection.
fn connected_clients(fixture: &Fixture) -> usize {
    let info = String::from_utf8_lossy(&fixture.server.side_wire().call(&["INFO", "clients"])).into_owned();
    let count = info.lines().find_map(|line| line.strip_prefix("connected_clients:")).unwrap();
    count.parse::<usize>().unwrap() - 1
}

#[test]
fn a_value_of_512_megabytes_streams_through_a_few_kilobytes() {
    const LEN: u64 = 512 << 20;
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.run("PING");
    with_an_undisturbed_neighbour(&fixture, MAX_DELAY_UNDER_BULK_COPY, || {
        client.send(format!("*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n${LEN}\r\n").as_bytes());
        let piece: Vec<u8> = (0..1 << 20).map(|i| byte_at(i as u64)).collect();
        for _ in 0..LEN >> 20 {
            client.try_send(&piece).expect("the value is taken");
        }
        client.send(b"\r\n");
        assert_eq!(client.frame(), b"+OK\r\n");
        let peak = tools::peak_resident_bytes(fixture.lockgate.pid());
        assert!(peak < 64 << 20, "{peak} bytes resident for the SET");
        assert_eq!(client.run("STRLEN big"), Reply::Int(LEN as i64));

        client.ask(&["GET", "big"]);
        let head = format!("${LEN}\r\n");
        assert_eq!(client.bytes(head.len()), head.as_bytes());
        client.discard_bytes(LEN, |offset, bytes| {
            // Checking both ends of each chunk is enough to detect a lost or duplicated byte.
            assert_eq!(bytes[0], byte_at(offset), "at {offset}");
            let last = bytes.len() - 1;
            assert_eq!(bytes[last], byte_at(offset + last as u64), "at {}", offset + last as u64);
        });
        assert_eq!(client.bytes(2), b"\r\n");
        client.assert_no_pending_reply();
        // The first large reply arrives on a shared link, where up to `limits.output_buffer` of it is buffered for a slow client.
        let peak = tools::peak_resident_bytes(fixture.lockgate.pid());
        assert!(peak < OUTPUT_BUFFER + (64 << 20), "{peak} bytes resident for the GET");
    });
}

/// The default of `limits.output_buffer`.
const OUTPUT_BUFFER: u64 = 256 << 20;

/// Returns the large value's byte at `offset`. The period 251 is prime, so it does not align with power-of-two chunks.
fn byte_at(offset: u64) -> u8 {
    ((offset % (1 << 20)) % 251) as u8
}

#[test]
fn values_of_every_size_around_a_buffers_end_come_back_whole() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let sizes = [1, 2, 4, 8, 16, 32, 64, 128, 256, 1024]
        .into_iter()
        .flat_map(|kib: usize| (kib * 1024 - 40..kib * 1024 + 40).step_by(7).chain([kib * 1024]))
        .collect::<Vec<_>>();
    let period: Vec<u8> = (0..251).collect();
    for size in sizes {
        let mut value = period.repeat(size.div_ceil(period.len()));
        value.truncate(size);
        client.send(&[command(&[&b"SET"[..], b"k", &value]), command(&["GET", "k"]), command(&["ECHO", "x"])].concat());
        assert_eq!(client.frame(), b"+OK\r\n");
        assert_eq!(client.reply(), Reply::Bulk(value));
        assert_eq!(client.reply(), Reply::bulk("x"));
    }
}

#[test]
fn large_replies_of_many_members_come_back_whole() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut args = vec!["RPUSH".to_owned(), "l".to_owned()];
    args.extend((0..100_000).map(|i| format!("member-{i}")));
    assert_eq!(Reply::parse(&client.call(&args)), Reply::Int(100_000));
    client.send(&[command(&["LRANGE", "l", "0", "-1"]), command(&["PING"])].concat());
    let list = client.reply();
    assert_eq!(list.items().len(), 100_000);
    assert_eq!(list.items()[99_999], Reply::bulk("member-99999"));
    assert_eq!(client.frame(), b"+PONG\r\n");
    let nested = "local t = {} for i = 1, 1000 do t[i] = {i, {tostring(i), {}}, 'x'} end return t";
    let direct = fixture.direct_client().call(&["EVAL", nested, "0"]);
    assert_eq!(client.call(&["EVAL", nested, "0"]), direct);
    let deep = "local t = 'end' for i = 1, 500 do t = {t} end return t";
    let direct = fixture.direct_client().call(&["EVAL", deep, "0"]);
    assert_eq!(client.call(&["EVAL", deep, "0"]), direct);
}

#[test]
fn broken_links_are_made_anew_and_no_reply_goes_astray() {
    let fixture = Fixture::new();
    let mut clients: Vec<Wire> = (0..8).map(|_| fixture.client()).collect();
    for round in 0..10 {
        // Kill all connections except this one.
        fixture.server.side_wire().run("CLIENT KILL TYPE normal SKIPME yes");
        for (number, client) in clients.iter_mut().enumerate() {
            let args = format!("ECHO {number}-{round}");
            let own = Reply::bulk(format!("{number}-{round}"));
            eventually("the client is served again", || {
                client.ask_line(&args);
                match client.try_frame(TIMEOUT) {
                    Ok(frame) => {
                        let reply = Reply::parse(&frame);
                        assert!(reply == own || reply.is_error("UNAVAILABLE"), "{reply:?}");
                        (reply == own).then_some(())
                    }
                    // A client whose replies were lost with the link can only be disconnected.
                    Err(_) => {
                        *client = fixture.client();
                        None
                    }
                }
            });
        }
    }
}

#[test]
fn a_server_that_ends_and_comes_back_is_found_again() {
    let mut fixture = Fixture::with_config("when_away = 'error'\n");
    let mut client = fixture.client();
    assert_eq!(client.run("SET k v"), Reply::Simple("OK".into()));
    fixture.server.kill();
    let started_at = Instant::now();
    let refused = eventually("a command is refused", || {
        client.ask_line("GET k");
        match client.try_frame(TIMEOUT) {
            Ok(frame) => Some(Reply::parse(&frame)),
            Err(_) => {
                client = fixture.client();
                None
            }
        }
    });
    assert!(refused.is_error("UNAVAILABLE"), "{refused:?}");
    assert!(started_at.elapsed() < Duration::from_secs(8), "{:?}", started_at.elapsed());
    fixture.server.restart();
    let started_at = Instant::now();
    eventually("the command is served", || {
        client.ask_line("GET k");
        match client.try_frame(TIMEOUT) {
            Ok(frame) => (Reply::parse(&frame) == Reply::Nil).then_some(()),
            Err(_) => {
                client = fixture.client();
                None
            }
        }
    });
    assert!(
        started_at.elapsed() < Duration::from_secs(5),
        "tried at least every second, not after {:?}",
        started_at.elapsed()
    );
}

#[test]
fn a_subscriber_whose_link_breaks_is_closed() {
    let fixture = Fixture::new();
    let mut subscriber = fixture.client();
    let mut watcher = fixture.client();
    subscriber.run("SUBSCRIBE ch");
    watcher.run("WATCH k");
    fixture.server.side_wire().run("CLIENT KILL TYPE pubsub");
    // The subscriber may have missed messages. Closing its connection makes its library resubscribe.
    assert!(subscriber.read_until_closed(TIMEOUT).is_ok());
    fixture.server.side_wire().run("CLIENT KILL TYPE normal SKIPME yes");
    // The watched keys are lost with the link, so `EXEC` must not succeed.
    watcher.send(&[command(&["MULTI"]), command(&["SET", "k", "v"]), command(&["EXEC"])].concat());
    let outcome = watcher.read_until_closed(Duration::from_secs(2));
    assert_eq!(fixture.direct_client().run("EXISTS k"), Reply::Int(0), "{outcome:?}");
}

#[test]
fn a_server_that_hangs_does_not_hang_those_who_ask_for_locks() {
    let fixture = Fixture::with_config("[links]\nreply_timeout = \"500ms\"\nconnect_timeout = \"1s\"\n");
    let mut client = fixture.client();
    client.run("SET k v");
    fixture.server.freeze();
    let started_at = Instant::now();
    // Timeouts of plain commands are left to the client. For its own lock calls, Lockgate probes the server.
    client.ask_line("LOCK.ACQUIRE orders:1 ann");
    let outcome = client.try_frame(TIMEOUT);
    fixture.server.thaw();
    let frame = outcome.unwrap_or_else(|error| panic!("a clear error, not: {}", error.describe()));
    let reply = Reply::parse(&frame);
    assert!(reply.is_error("UNAVAILABLE"), "{reply:?}");
    assert!(started_at.elapsed() < Duration::from_secs(5), "{:?}", started_at.elapsed());
    eventually("it serves again", || {
        let mut client = fixture.client();
        client.ask_line("GET k");
        client.try_frame(TIMEOUT).ok().filter(|frame| frame == b"$1\r\nv\r\n").map(|_| ())
    });
}

#[test]
fn a_unix_socket_a_password_and_a_database_in_the_url() {
    let server = RedisServer::start();
    let url = format!("unix://{}", server.socket().display());
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    assert_eq!(lockgate.wire().run("SET k v"), Reply::Simple("OK".into()));
    assert_eq!(server.wire().run("GET k"), Reply::bulk("v"));

    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "p@ss word"]);
    let url = format!("redis://:p%40ss%20word@{}", server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    let mut client = lockgate.wire();
    // The URL's credentials are only for Lockgate itself. Clients must still authenticate.
    assert!(client.run("GET k").is_error("NOAUTH"));
    assert!(client.run("AUTH wrong").is_error("WRONGPASS"));
    assert_eq!(client.call(&["AUTH", "p@ss word"]), b"+OK\r\n");
    assert_eq!(client.run("SET k v"), Reply::Simple("OK".into()));

    let lockgate = Lockgate::serve(&["--upstream", &url], Some("trust_clients = true\n"));
    assert_eq!(lockgate.wire().run("GET k"), Reply::bulk("v"), "trusted clients use Lockgate's credentials");
}

#[test]
fn a_password_that_changes_counts_from_then_on() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "old"]);
    let lockgate = Lockgate::for_server(&server);
    let mut first = lockgate.wire();
    let mut second = lockgate.wire();
    assert_eq!(first.run("AUTH old"), Reply::Simple("OK".into()));
    assert_eq!(first.run("SET k v"), Reply::Simple("OK".into()));
    assert_eq!(first.run("CONFIG SET requirepass new"), Reply::Simple("OK".into()));
    // As with Redis, authenticated clients stay authenticated, and new ones need the new password.
    assert_eq!(first.run("GET k"), Reply::bulk("v"));
    assert!(second.run("AUTH old").is_error("WRONGPASS"));
    assert!(second.run("GET k").is_error("NOAUTH"));
    assert_eq!(second.run("AUTH new"), Reply::Simple("OK".into()));
    assert_eq!(second.run("GET k"), Reply::bulk("v"));
}

#[test]
fn a_client_that_reads_slowly_slows_itself_and_nobody_else() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let value = "v".repeat(1 << 20);
    client.call(&["SET", "big", &value]);
    with_an_undisturbed_neighbour(&fixture, MAX_DELAY_UNDER_BULK_COPY, || {
        // Request hundreds of megabytes of replies without reading them.
        let requests = command(&["GET", "big"]).repeat(400);
        let sent = client.send_for(&requests, Duration::from_millis(300));
        // The client stays idle for long enough that an unbounded buffer would fill.
        std::thread::sleep(Duration::from_millis(1500));
        let peak = tools::peak_resident_bytes(fixture.lockgate.pid());
        assert!(peak < 200 << 20, "{peak} bytes resident for one client that does not read");
        // When the client finally reads, it gets all replies unchanged.
        let rest = requests[sent..].to_vec();
        let mut writer = client.writer();
        let feeder = std::thread::spawn(move || writer.write_all(&rest).is_ok());
        for number in 0..400 {
            assert_eq!(client.bytes(10), b"$1048576\r\n", "{number}");
            client.discard_bytes(1 << 20, |_, bytes| assert!(value.as_bytes().starts_with(bytes)));
            assert_eq!(client.bytes(2), b"\r\n");
        }
        assert!(feeder.join().unwrap());
        client.assert_no_pending_reply();
    });
}

#[test]
fn a_subscriber_that_never_reads_costs_bounded_memory() {
    let fixture = Fixture::new();
    let mut subscriber = fixture.client();
    let mut publisher = fixture.client();
    subscriber.run("SUBSCRIBE ch");
    let message = "m".repeat(64 << 10);
    with_an_undisturbed_neighbour(&fixture, MAX_DELAY, || {
        for _ in 0..200 {
            publisher.send(&command(&["PUBLISH", "ch", &message]).repeat(10));
            publisher.frames(10);
        }
    });
    let resident = tools::resident_bytes(fixture.lockgate.pid());
    assert!(resident < 200 << 20, "{resident} bytes resident");
    drop(subscriber);
    fixture.lockgate.assert_memory_settles_below(100 << 20);
}

/// If the upstream closes after its last reply, a slow client still receives all of it.
#[test]
fn what_was_said_before_the_upstream_closed_reaches_a_slow_reader() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync", "no"]);
    let mut value = vec![0; 8 << 20];
    fastrand::fill(&mut value);
    assert_eq!(server.wire().call(&[&b"SET"[..], b"k", &value]), b"+OK\r\n");
    let lockgate = Lockgate::for_server(&server);
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    socket.connect(&lockgate.addr().into()).unwrap();
    let mut client = std::net::TcpStream::from(socket);
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.write_all(&[command(&["REPLCONF", "rdb-only", "1"]), command(&["SYNC"])].concat()).unwrap();
    let mut received = Vec::new();
    let mut chunk = [0; 1024];
    loop {
        match client.read(&mut chunk).unwrap() {
            0 => break,
            n => received.extend_from_slice(&chunk[..n]),
        }
    }
    let head = received.iter().position(|byte| *byte == b'$').unwrap();
    let end = head + received[head..].iter().position(|byte| *byte == b'\n').unwrap() + 1;
    let announced: usize = std::str::from_utf8(&received[head + 1..end - 2]).unwrap().parse().unwrap();
    assert!(announced > value.len());
    assert_eq!(received.len() - end, announced);
}

#[test]
fn a_pipeline_with_a_script_in_its_middle_stays_on_one_link() {
    let server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, "workers = 1");
    let mut ann = node.wire();
    let mut monitor = server.wire();
    monitor.run("MONITOR");
    let lines = ["INCR mine", "EVAL return(7) 1 mine", "INCR mine"];
    ann.send(&lines.map(|line| command(&Vec::from_iter(line.split(' ')))).concat());
    assert_eq!(ann.frames(3), b":1\r\n:7\r\n:2\r\n");
    let seen = std::iter::repeat_with(|| monitor.reply().text()).filter(|line| line.contains("\"mine\""));
    let senders = Vec::from_iter(seen.take(3).map(|line| line.split(['[', ']']).nth(1).unwrap().to_owned()));
    assert!(senders.iter().all(|sender| *sender == senders[0]), "{senders:?}");
}

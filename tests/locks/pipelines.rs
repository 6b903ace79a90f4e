//! Lock commands in pipelines do not stall later commands, and have the same effects and replies as when they are sent one at a time.

mod blocking_calls;
mod dedicated_links;
mod effect_order;
mod library_locks;
mod local_replies;
mod missing_scripts;

use std::time::Duration;

use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, ServerKind, Wire, command, eventually, on_each_server};

const RULES: &str = "[[lock_keys]]\nmatch = \"lock:*\"\n[nodes]\nid = \"n\"\n";

/// Generates a random pipeline, as the arguments of each command.
fn random_pipeline(rng: &mut fastrand::Rng) -> Vec<Vec<String>> {
    (0..rng.usize(2..40)).map(|_| random_command(rng).split(' ').map(str::to_owned).collect()).collect()
}

fn random_command(rng: &mut fastrand::Rng) -> String {
    let key = ["lock:a", "lock:b", "lock:c", "d"][rng.usize(..4)];
    let owner = ["ann", "bob"][rng.usize(..2)];
    match rng.u8(..27) {
        0..=4 => format!("LOCK.ACQUIRE {key} {owner} TTL 60000"),
        5 => format!("LOCK.ACQUIRE {key} {owner} TTL 60000 META note EPHEMERAL"),
        6 | 24..=26 => format!("LOCK.ACQUIRE {key} {owner} WAIT 1"),
        7..=9 => format!("LOCK.RELEASE {key} {owner}"),
        10 => format!("LOCK.EXTEND {key} {owner} 50000"),
        11 => format!("LOCK.GUARD {key} 1 SET data:{key} x"),
        12..=13 => format!("SET {key} {owner} NX PX 60000"),
        14 => format!("SETNX {key} {owner}"),
        15 => format!("SET {key} plain"),
        16..=17 => format!("GET {key}"),
        18 => format!("DEL {key}"),
        19 => format!("SELECT {}", rng.u8(..2)),
        20 => format!("LOCK.INFO {key}"),
        21..=22 => "SCRIPT FLUSH".into(),
        _ => ["MULTI", "EXEC", "EXEC", "DISCARD", "LOCK.ACQUIRE lock:a", "EVAL return{1,2} 0"][rng.usize(..6)].into(),
    }
}

/// Normalizes a reply by masking what differs between runs: fences, times and call numbers.
fn normalize(frame: &[u8]) -> String {
    let text = String::from_utf8_lossy(frame);
    let is_number = |arg: &str| arg.len() >= 9 && arg.bytes().all(|byte| byte.is_ascii_digit());
    let field = |arg: &str| {
        let (node_and_call, mark) = match arg.strip_suffix('+') {
            Some(arg) => (arg, "+"),
            None => (arg, ""),
        };
        match node_and_call.split_once(':') {
            Some((_, call)) if call.len() >= 8 && call.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
                format!("node:call{mark}")
            }
            _ if is_number(arg.trim_start_matches(':')) => "number".into(),
            _ => arg.to_owned(),
        }
    };
    let lines = text.split("\r\n").map(|line| line.split('\x1f').map(field).collect::<Vec<_>>().join("|"));
    // Remaining TTLs and bulk lengths differ too.
    lines.filter(|line| !line.starts_with('$') && line.parse::<u64>().is_err()).map(mask).collect::<Vec<_>>().join("\n")
}

/// Masks long times and the client's address.
fn mask(line: String) -> String {
    match line.strip_prefix(':').and_then(|number| number.parse::<u64>().ok()) {
        Some(number) if number > 1000 => ":some".into(),
        None if line.starts_with("127.0.0.1:") => "address".into(),
        _ => line,
    }
}

fn run_pipeline(pipeline: &[Vec<String>], at_once: bool, fixture: &Fixture, first_command: &str) -> Vec<String> {
    let mut client = fixture.client();
    client.run(first_command);
    if at_once {
        client.send(&pipeline.iter().flat_map(|args| command(args)).collect::<Vec<u8>>());
        return pipeline.iter().map(|_| normalize(&client.frame())).collect();
    }
    pipeline.iter().map(|args| normalize(&client.call(args))).collect()
}

fn remaining_keys(fixture: &Fixture) -> Vec<String> {
    let mut direct = fixture.direct_client();
    let mut left = Vec::new();
    for db in 0..2 {
        direct.run(&format!("SELECT {db}"));
        for key in ["lock:a", "lock:b", "lock:c", "d", "data:lock:a", "data:d"] {
            left.push(format!("{db} {key} {}", normalize(&direct.call(&["GET", key]))));
        }
    }
    left
}

/// Waits until no lock is bound to a connection, because the release of an ephemeral lock is asynchronous.
fn await_unbound(fixture: &Fixture) {
    let mut client = fixture.client3();
    eventually("no lock is bound", || (client.run("LOCK.NODES").items()[0].field("locks").int() == 0).then_some(()));
}

#[test]
fn a_pipeline_of_locks_and_data_is_as_its_commands_one_by_one() {
    compare_pipelines(ServerKind::Redis70, 0..150, RULES, "PING");
}

/// A RESP2 client gets no invalidations, but has a dedicated link.
#[test]
fn a_pipeline_is_as_its_commands_one_by_one_on_a_connection_that_tracks_keys() {
    compare_pipelines(ServerKind::Redis70, 230..290, RULES, "CLIENT TRACKING ON OPTIN");
    compare_pipelines(ServerKind::Redis70, 290..350, RULES, "CLIENT TRACKING ON OPTOUT");
    compare_pipelines(ServerKind::Redis70, 350..390, RULES, "CLIENT TRACKING ON NOLOOP");
}

#[test]
fn a_pipeline_is_as_its_commands_one_by_one_in_relay_mode() {
    compare_pipelines(ServerKind::Redis70, 390..450, &format!("links.shared = 0\n{RULES}"), "PING");
}

#[test]
fn a_pipeline_is_as_its_commands_one_by_one_where_scripts_are_evicted_on_valkey_91() {
    compare_pipelines(ServerKind::Valkey91, 150..190, RULES, "PING");
}

#[test]
fn a_pipeline_is_as_its_commands_one_by_one_on_redis_62() {
    compare_pipelines(ServerKind::Redis62, 190..230, RULES, "PING");
}

/// Compares pipelined with sequential execution. Some pipelines flush the script cache, and before others it is flushed or evicted
/// externally.
fn compare_pipelines(kind: ServerKind, seeds: std::ops::Range<u64>, config: &str, first_command: &str) {
    let [one, other] = [0, 1].map(|_| {
        let server = RedisServer::start_with(kind, &[]);
        Fixture { lockgate: Lockgate::for_server_with(&server, config), server }
    });
    let first = std::env::var("LOCKGATE_SEED").ok().map(|seed| seed.parse().expect("LOCKGATE_SEED is a number"));
    let seeds = first.map_or(seeds, |seed: u64| seed..seed + 1);
    for seed in seeds {
        let pipeline = random_pipeline(&mut fastrand::Rng::with_seed(seed));
        match seed % 4 {
            0 => drop(other.direct_client().run("SCRIPT FLUSH")),
            1 if kind == ServerKind::Valkey91 => missing_scripts::evict_scripts(&mut other.direct_client()),
            _ => {}
        }
        let slow = run_pipeline(&pipeline, false, &one, first_command);
        let fast = run_pipeline(&pipeline, true, &other, first_command);
        for (at, args) in pipeline.iter().enumerate() {
            assert_eq!(fast[at], slow[at], "seed {seed}, number {at}, {args:?} of {pipeline:?}");
        }
        // Ephemeral locks end with their connections.
        await_unbound(&one);
        await_unbound(&other);
        let mut last = (Vec::new(), Vec::new());
        let are_alike = lockgate_testkit::poll_until(lockgate_testkit::TIMEOUT, || {
            last = (remaining_keys(&one), remaining_keys(&other));
            (last.0 == last.1).then_some(())
        });
        assert!(are_alike.is_some(), "seed {seed}: {pipeline:?} leaves {last:?}");
        // A node learns of a direct flush asynchronously. Until then it takes the next value of a key for a change of its lock.
        for fixture in [&one, &other] {
            fixture.client().run("FLUSHALL");
        }
    }
}

/// While the first command is paused upstream, the commands behind the lock commands are still sent.
#[test]
fn locks_do_not_stop_a_pipeline_to_a_distant_upstream() {
    let server = RedisServer::start();
    let relay = Relay::start(server.addr());
    relay.delay_replies(Duration::from_millis(3));
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://{}", relay.addr())], Some(RULES));
    let fixture = Fixture { lockgate, server };
    let mut client = fixture.client();
    // Warm up: the first call opens the link and the second identifies its master, and both stall the pipeline.
    for number in 0..3 {
        client.acquires(&format!("warm:{number}"), "up");
    }
    // The first `SET NX` finds out whether the connection's user may run its script.
    assert_eq!(client.run("SET lock:warm up NX PX 60000"), Reply::Simple("OK".into()));
    let mut direct = fixture.direct_client();
    direct.run("CLIENT PAUSE 60000 WRITE");
    let mut pipeline = Vec::new();
    for number in 0..5 {
        pipeline.extend(command(&["LOCK.ACQUIRE", &format!("k{number}"), "ann"]));
        pipeline.extend(command(&["SET", &format!("lock:{number}"), "x", "NX", "PX", "60000"]));
        pipeline.extend(command(&["INCR", "count"]));
    }
    client.send(&pipeline);
    // The first script is paused, so the later commands pile up in the server's query buffer.
    lockgate_testkit::eventually("all of it is sent", || {
        let list = direct.run("CLIENT LIST").text();
        let buffered: usize = list
            .lines()
            .filter_map(|line| line.split(' ').find_map(|field| field.strip_prefix("qbuf=")))
            .filter_map(|bytes| bytes.parse::<usize>().ok())
            .sum();
        (buffered > 2000).then_some(())
    });
    direct.run("CLIENT UNPAUSE");
    for number in 0..5 {
        assert!(client.reply().int() > 0);
        assert_eq!(client.frame(), b"+OK\r\n");
        assert_eq!(client.frame(), format!(":{}\r\n", number + 1).as_bytes());
    }
}

/// Sends `lines` in one write, and returns their replies.
fn pipelined(client: &mut Wire, lines: &[String]) -> Vec<Reply> {
    client.send(&lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<u8>>());
    lines.iter().map(|_| client.reply()).collect()
}

/// Returns `pattern` with `#` replaced by each number below `count`.
fn numbered(pattern: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| pattern.replace('#', &number.to_string())).collect()
}

fn scripts_run(direct: &mut Wire) -> u64 {
    let stats = direct.run("INFO commandstats").text();
    let calls = |line: &str| line.split(['=', ',']).nth(1).unwrap().parse::<u64>().unwrap();
    stats.lines().filter(|line| line.starts_with("cmdstat_eval")).map(calls).sum()
}

/// Waits until the client's link has started to batch lock calls, and the node has registered for default leases.
fn await_batching(client: &mut Wire, direct: &mut Wire) {
    client.acquires("warm", "ann");
    client.releases("warm", "ann");
    eventually("forty releases take a few scripts", || {
        let before = scripts_run(direct);
        pipelined(client, &numbered("LOCK.RELEASE lock:warm:# ann", 40));
        (scripts_run(direct) - before < 10).then_some(())
    });
}

#[test]
fn lock_commands_that_follow_one_another_share_a_script() {
    let fixture = Fixture::new();
    let mut client = fixture.client3();
    let mut direct = fixture.direct_client();
    client.run("SET lock:first x NX PX 600000");
    await_batching(&mut client, &mut direct);
    direct.run("SET lock:a:7 other PX 600000");
    direct.run("HSET lock:a:8 field data");
    let before = scripts_run(&mut direct);
    let lines = [numbered("LOCK.ACQUIRE lock:a:# ann", 30), numbered("SET lock:b:# ann NX PX 600000", 30)].concat();
    let mut replies = pipelined(&mut client, &lines);
    assert!(scripts_run(&mut direct) - before < 10);
    assert!(replies.drain(30..).all(|reply| reply.text() == "OK"));
    assert!(matches!(replies.remove(8), Reply::Error(line) if line.starts_with("WRONGTYPE")));
    assert_eq!(replies.remove(7), Reply::Nil);
    assert!(replies.iter().map(Reply::int).is_sorted_by(|one, next| one < next), "{replies:?}");
    let release = |at: usize, fence: usize| format!("LOCK.RELEASE lock:a:{at} ann FENCE {}", replies[fence].int());
    let released = pipelined(&mut client, &[release(0, 0), release(1, 0), release(2, 2), release(99, 0)]);
    assert_eq!(released.iter().map(Reply::int).collect::<Vec<_>>(), [1, 0, 1, -1]);
}

on_each_server!(a_forbidden_key_fails_only_its_own_call);
fn a_forbidden_key_fails_only_its_own_call(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    let mut direct = fixture.direct_client();
    for (user, is_restricted_late) in [("early", false), ("late", true)] {
        let mut client = fixture.client();
        direct.run(&format!("ACL SETUSER {user} on >pw ~* +@all"));
        client.run(&format!("AUTH {user} pw"));
        if is_restricted_late {
            await_batching(&mut client, &mut direct);
        }
        direct.run(&format!("ACL SETUSER {user} resetkeys ~lock:* ~lockgate:*"));
        for round in 0..8 {
            let key = format!("lock:{user}:{round}");
            let lines = [format!("LOCK.ACQUIRE {key} ann"), "LOCK.ACQUIRE secret ann".into(), format!("EXISTS {key}")];
            let replies = pipelined(&mut client, &lines);
            assert!(replies[0].int() > 0);
            assert!(matches!(&replies[1], Reply::Error(line) if line.starts_with("NOPERM")), "{replies:?}");
            // The batch that runs into the permission change is resent, after the commands that followed it.
            assert!(replies[2].int() == 1 || (is_restricted_late && round == 0), "{kind:?} {user} {round}");
        }
    }
}

#[test]
fn the_grants_of_a_batch_whose_client_was_killed_are_given_back() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server(&server);
    let mut client = lockgate.wire();
    let mut direct = server.side_wire();
    await_batching(&mut client, &mut direct);
    let id = client.run("CLIENT ID").int();
    direct.run("CLIENT PAUSE 600000 WRITE");
    let acquire = |key| command(&["LOCK.ACQUIRE", key, "doomed", "TTL", "600000"]);
    client.send(&[acquire("a"), acquire("b"), acquire("c")].concat());
    server.await_paused_script();
    // RESP3 clients use separate links, which the paused script does not block.
    assert_eq!(lockgate.wire3().run(&format!("CLIENT KILL ID {id}")).int(), 1);
    assert_eq!(client.read_until_closed(lockgate_testkit::TIMEOUT), Ok(Vec::new()));
    direct.run("CLIENT UNPAUSE");
    eventually("the batch has run", || (direct.run("EXISTS lockgate:fence").int() == 1).then_some(()));
    eventually("its locks are free", || (direct.run("EXISTS a b c").int() == 0).then_some(()));
}

#[test]
fn a_burst_of_grants_longer_than_the_event_buffer_loses_no_event() {
    let fixture = Fixture::with_config("workers = 1\n");
    let mut client = fixture.client();
    let mut listener = fixture.client();
    listener.run("SUBSCRIBE lockgate:events");
    client.acquires("first", "ann");
    listener.frame();
    pipelined(&mut client, &numbered("LOCK.ACQUIRE k# ann TTL 600000", 3000));
    for _ in 0..3000 {
        let event = String::from_utf8(listener.frame()).unwrap();
        assert!(event.contains("acquired"), "{event}");
    }
}

#[test]
fn a_pipeline_of_ten_thousand_locks_is_answered_in_order() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut pipeline = Vec::new();
    for i in 0..5_000 {
        pipeline.extend(command(&["LOCK.ACQUIRE", &format!("orders:{}", i % 100), "ann", "TTL", "60000"]));
        pipeline.extend(command(&["ECHO", &i.to_string()]));
    }
    client.send(&pipeline);
    let mut fences = [0; 100];
    for i in 0..5_000 {
        let fence = client.reply().int();
        assert!(fences[i % 100] == 0 || fences[i % 100] == fence);
        fences[i % 100] = fence;
        assert_eq!(client.reply(), Reply::bulk(i.to_string()));
    }
}

//! A script that a client has sent runs by its digest for as long as its connection is open, or else that connection is closed.

use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{FAILOVER_TIMEOUT, Failure, Upstream, UpstreamKind};
use lockgate_testkit::{
    Cluster, Fixture, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, command, eventually,
};

/// The slots of these keys are on the first, second and third master of a cluster.
const KEYS: [&str; 3] = ["b", "c", "a"];

/// A script that returns its number.
struct Script {
    number: i64,
    text: String,
    digest: String,
}

impl Script {
    fn new(number: i64) -> Script {
        Script::with_padding(number, 0)
    }

    fn with_padding(number: i64, bytes: usize) -> Script {
        let text = format!("#!lua flags=no-writes\nreturn {number} --{}", "x".repeat(bytes));
        Script { number, digest: sha1_smol::Sha1::from(&text).digest().to_string(), text }
    }

    #[track_caller]
    fn load(self, client: &mut Wire) -> Script {
        assert_eq!(Reply::parse(&client.call(&["SCRIPT", "LOAD", &self.text])).text(), self.digest);
        self
    }

    #[track_caller]
    fn eval(self, client: &mut Wire) -> Script {
        assert_eq!(Reply::parse(&client.call(&["EVAL", &self.text, "1", KEYS[0]])), self.result());
        self
    }

    fn call(&self, key: &str) -> Vec<u8> {
        command(&["EVALSHA", &self.digest, "1", key])
    }

    fn result(&self) -> Reply {
        Reply::Int(self.number)
    }
}

/// Sends `requests` in one write, and returns the last reply.
#[track_caller]
fn last_reply(client: &mut Wire, requests: &[Vec<u8>]) -> Reply {
    client.send(&requests.concat());
    let mut frames =
        requests.iter().map(|_| client.try_frame(FAILOVER_TIMEOUT).map_err(|error| error.describe()).unwrap());
    Reply::parse(&frames.by_ref().last().unwrap())
}

/// The ways to call a script, each of which takes another path through the node. Each returns the script's result.
const CALLS: [fn(&mut Wire, &Script, &str) -> Reply; 7] = [
    |client, script, key| last_reply(client, &[script.call(key)]),
    |client, script, key| last_reply(client, &[command(&["evalsha_ro", &script.digest.to_uppercase(), "1", key])]),
    |client, script, key| last_reply(client, &[format!("EVALSHA {} 1 {key}\r\n", script.digest).into_bytes()]),
    |client, script, key| last_reply(client, &[command(&["EVALSHA", &script.digest, "1", key, &"v".repeat(300_000)])]),
    |client, script, key| {
        let whole =
            [command(&["MULTI"]), command(&["INCR", key]), script.call(key), script.call(key), command(&["EXEC"])];
        last_reply(client, &whole).items()[2].clone()
    },
    |client, script, key| {
        let steps = [command(&["WATCH", key]), command(&["MULTI"]), script.call(key), command(&["EXEC"])];
        steps.map(|step| last_reply(client, &[step]))[3].items()[0].clone()
    },
    // None of the first three calls makes the server keep the script.
    |client, script, key| {
        let discarded = [command(&["MULTI"]), script.call(key), command(&["DISCARD"])];
        assert_eq!(last_reply(client, &discarded).text(), "OK");
        let malformed = command(&["EVALSHA", &script.digest, "2", key]);
        assert!(
            last_reply(client, &[command(&["MULTI"]), malformed.clone(), command(&["EXEC"])]).items()[0]
                .is_error("ERR")
        );
        last_reply(client, &[malformed, script.call(key)])
    },
];

/// For each way to call a script, one that came with `EVAL` and one that came with `SCRIPT LOAD`.
fn send_scripts(client: &mut Wire) -> Vec<[Script; 2]> {
    let pair = |number: i64| [Script::new(number).eval(client), Script::new(-number).load(client)];
    (1..=CALLS.len() as i64).map(pair).collect()
}

#[track_caller]
fn assert_scripts_run(client: &mut Wire, scripts: &[[Script; 2]]) {
    for (call, script) in CALLS.iter().zip(scripts).flat_map(|(call, pair)| pair.iter().map(move |one| (call, one))) {
        for key in KEYS {
            assert_eq!(call(client, script, key), script.result(), "{key}");
        }
    }
}

/// Waits until the node has reached the master that `upstream` has now.
pub fn await_master(node: &Lockgate, upstream: &Upstream) {
    let mark = fastrand::u64(..).to_string();
    eventually("the node writes to the new master", || {
        let mut other = node.wire();
        other.ask(&["SET", "{b}mark", &mark]);
        other.try_frame(TIMEOUT).ok()?;
        (upstream.master().side_wire().run("GET {b}mark") == Reply::bulk(&mark)).then_some(())
    });
}

fn scripts_outlive(kind: UpstreamKind, failures: &[Failure]) {
    let mut deployment = Deployment::for_failovers(kind);
    let mut client = deployment.nodes[0].wire();
    let scripts = send_scripts(&mut client);
    assert_scripts_run(&mut client, &scripts);
    for failure in failures {
        deployment.upstream.repair();
        deployment.upstream.fail(*failure);
        await_master(&deployment.nodes[0], &deployment.upstream);
        assert_scripts_run(&mut client, &scripts);
    }
}

#[test]
fn scripts_outlive_the_restart_of_one_server() {
    scripts_outlive(UpstreamKind::OneServer, &[Failure::Crash, Failure::EmptyRestart]);
}

#[test]
fn scripts_outlive_the_move_of_a_name() {
    scripts_outlive(UpstreamKind::Name, &[Failure::Crash]);
}

#[test]
fn scripts_outlive_a_failover_with_sentinel() {
    scripts_outlive(UpstreamKind::Sentinel, &[Failure::Crash]);
}

#[test]
fn scripts_outlive_a_failover_in_a_cluster() {
    scripts_outlive(UpstreamKind::Cluster, &[Failure::Planned]);
}

#[test]
fn scripts_outlive_the_restart_of_the_masters_of_a_quorum() {
    let mut deployment = Deployment::start(Upstream::start(UpstreamKind::Quorum), 1, "");
    let mut client = deployment.nodes[0].wire();
    let scripts = send_scripts(&mut client);
    assert_scripts_run(&mut client, &scripts);
    deployment.upstream.master_mut().restart_empty();
    await_master(&deployment.nodes[0], &deployment.upstream);
    assert_scripts_run(&mut client, &scripts);
}

fn evals(server: &RedisServer) -> u64 {
    let stats = server.side_wire().run("INFO commandstats").text();
    let calls = stats.lines().find_map(|line| line.strip_prefix("cmdstat_eval:calls="));
    calls.map_or(0, |calls| calls.split(',').next().unwrap().parse().unwrap())
}

/// As ioredis does for tasks that start at once.
#[test]
fn a_text_that_is_sent_once_serves_all_masters_and_a_new_one_and_is_then_not_repeated() {
    let mut cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node = cluster.lockgate();
    let mut client = node.wire();
    let script = Script::new(7);
    let mut assert_all_run = |first: Vec<u8>| {
        let calls = (0..200).map(|number| script.call(&format!("{{{}}}{number}", KEYS[number % 3])));
        client.send(&std::iter::once(first).chain(calls).collect::<Vec<_>>().concat());
        (0..=200).for_each(|_| assert_eq!(client.reply(), script.result()));
    };
    assert_all_run(command(&["EVAL", &script.text, "1", KEYS[0]]));
    let newcomer = cluster.add_master();
    let migration = cluster.begin_migration(KEYS[1], newcomer);
    assert_all_run(script.call(KEYS[1]));
    migration.finish();
    assert_all_run(script.call(KEYS[1]));
    // The node's own scripts have run by then, which is why this is polled.
    eventually("the digest suffices", || {
        let before: u64 = cluster.servers.iter().map(evals).sum();
        assert_all_run(script.call(KEYS[1]));
        (cluster.servers.iter().map(evals).sum::<u64>() - before < 10).then_some(())
    });
}

#[test]
fn a_dedicated_link_stops_sending_the_text_once_it_has_run() {
    for config in ["", "links.shared = 0"] {
        let fixture = Fixture::with_config(config);
        let mut client = fixture.client3();
        assert_eq!(client.run("CLIENT TRACKING ON").text(), "OK");
        let script = Script::new(7).eval(&mut client);
        let before = evals(&fixture.server);
        (0..100).for_each(|_| assert_eq!(last_reply(&mut client, &[script.call("k")]), script.result()));
        assert!(evals(&fixture.server) - before < 20, "{config}");
    }
}

#[test]
fn a_guarded_script_and_a_text_that_arrives_in_parts_outlive_a_restart() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, "");
    let mut client = deployment.nodes[0].wire();
    let guarded = Script::new(1).load(&mut client);
    let long = [Script::with_padding(2, 300_000).load(&mut client), Script::with_padding(3, 300_000).eval(&mut client)];
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.await_grants(0);
    long.iter().for_each(|script| assert_eq!(last_reply(&mut client, &[script.call("k")]), script.result()));
    let fence = client.acquires("k", "ann");
    assert_eq!(client.run(&format!("LOCK.GUARD k {fence} EVALSHA {} 0", guarded.digest)), guarded.result());
}

#[test]
fn a_flushed_script_is_missing_until_it_is_sent_again_and_then_runs_on_all_masters() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node = cluster.lockgate();
    let mut client = node.wire();
    let mut script = Script::new(7).eval(&mut client);
    for is_direct in [true, false] {
        KEYS.iter().for_each(|key| assert_eq!(last_reply(&mut client, &[script.call(key)]), script.result()));
        match is_direct {
            true => cluster.servers.iter().for_each(|server| drop(server.side_wire().run("SCRIPT FLUSH"))),
            false => assert_eq!(client.run("SCRIPT FLUSH").text(), "OK"),
        }
        assert!(last_reply(&mut client, &[script.call(KEYS[1])]).is_error("NOSCRIPT"));
        script = script.eval(&mut client);
    }
    KEYS.iter().for_each(|key| assert_eq!(last_reply(&mut client, &[script.call(key)]), script.result()));
}

#[test]
fn a_connection_whose_script_no_link_can_send_ends_with_the_server() {
    let user = "--user ann on >secret ~* +@all -eval -eval_ro".split(' ').collect::<Vec<_>>();
    let upstream = Upstream::for_failovers_with(UpstreamKind::OneServer, ServerKind::Redis70, &user);
    let mut deployment = Deployment::start(upstream, 1, "");
    let [mut calling, mut idle, mut too_long] = [(); 3].map(|()| deployment.nodes[0].wire());
    [&mut calling, &mut idle].into_iter().for_each(|ann| assert_eq!(ann.run("AUTH ann secret").text(), "OK"));
    Script::new(1).eval(&mut too_long);
    let scripts = [
        Script::new(1).load(&mut calling),
        Script::new(2).load(&mut idle),
        Script::with_padding(3, 2 << 20).load(&mut too_long),
    ];
    CALLS.iter().for_each(|call| assert_eq!(call(&mut calling, &scripts[0], "k"), scripts[0].result()));
    deployment.upstream.fail(Failure::EmptyRestart);
    await_master(&deployment.nodes[0], &deployment.upstream);
    assert_eq!(calling.read_until_closed(TIMEOUT), Ok(Vec::new()));
    for (client, script) in [&mut idle, &mut too_long].into_iter().zip(&scripts[1..]) {
        assert_eq!(client.run("PING").text(), "PONG");
        client.send(&script.call("k"));
        assert_eq!(client.read_until_closed(TIMEOUT), Ok(Vec::new()));
    }
}

#[test]
fn a_user_who_loses_the_permission_for_texts_goes_on_with_digests() {
    let fixture = Fixture::new();
    fixture.direct_client().run("ACL SETUSER ann on >secret ~* +@all");
    let mut ann = fixture.client();
    assert_eq!(ann.run("AUTH ann secret").text(), "OK");
    let [first, script] = [1, 2].map(|number| Script::new(number).eval(&mut ann));
    assert_eq!(last_reply(&mut ann, &[first.call("k")]), first.result());
    fixture.direct_client().run("ACL SETUSER ann -eval");
    assert!(last_reply(&mut ann, &[script.call("k")]).is_error("NOPERM"), "the node learns of it only from this");
    assert_eq!(last_reply(&mut ann, &[script.call("k")]), script.result());
}

#[test]
fn a_refused_flush_takes_no_script_away() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node = cluster.lockgate();
    let mut client = node.wire();
    let script = Script::new(7).eval(&mut client);
    assert!(client.run("SCRIPT FLUSH SOON").is_error("ERR"));
    KEYS.iter().for_each(|key| assert_eq!(last_reply(&mut client, &[script.call(key)]), script.result()));
}

#[test]
fn a_loaded_script_outlasts_many_others_after_a_restart_of_redis_88() {
    let upstream = Upstream::for_failovers_with(UpstreamKind::OneServer, ServerKind::Redis88, &[]);
    let mut deployment = Deployment::start(upstream, 1, "");
    let mut client = deployment.nodes[0].wire();
    let script = Script::new(0).load(&mut client);
    deployment.upstream.fail(Failure::EmptyRestart);
    await_master(&deployment.nodes[0], &deployment.upstream);
    assert_eq!(last_reply(&mut client, &[script.call("k")]), script.result());
    (1..600).for_each(|number| drop(Script::new(number).eval(&mut client)));
    assert_eq!(last_reply(&mut client, &[script.call("k")]), script.result());
}

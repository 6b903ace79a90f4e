//! Commands run in pipeline order even though the upstream can lose a cached script at any moment.

use super::{await_batching, numbered, pipelined};
use lockgate_testkit::{Cluster, Fixture, Quorum, Reply, ServerKind, Wire, command, eventually, on_each_server};

/// Evicts all cached scripts from a server that keeps only 500 `EVAL` scripts.
pub fn evict_scripts(direct: &mut Wire) {
    let salt = fastrand::u32(..);
    let scripts = (0..600).flat_map(|number| command(&["EVAL", &format!("return {number}--{salt}"), "0"]));
    direct.send(&scripts.collect::<Vec<u8>>());
    direct.frames(600);
}

/// Returns pipelines with their expected replies, each of which shows that the previous command has run. `fence` stands for any fence.
fn steps() -> Vec<Vec<(String, &'static str)>> {
    let many = |pattern: &str, reply| numbered(pattern, 70).into_iter().map(move |line| (line, reply));
    let exists = format!("EXISTS {}", numbered("lock:{a}:#", 70).join(" "));
    let few = |steps: &[(&str, &'static str)]| steps.iter().map(|(line, reply)| ((*line).to_owned(), *reply)).collect();
    vec![
        few(&[("SET lock:{a} t NX PX 600000", "OK"), ("GET lock:{a}", "t"), ("DEL lock:{a}", "1")]),
        few(&[("SETNX lock:{a} t", "1"), ("DEL lock:{a}", "1")]),
        few(&[("LOCK.ACQUIRE lock:{a} ann TTL 600000", "fence"), ("PERSIST lock:{a}", "1")]),
        few(&[("LOCK.EXTEND lock:{a} ann 600000", "1"), ("PERSIST lock:{a}", "1")]),
        few(&[("LOCK.RELEASE lock:{a} ann", "1"), ("EXISTS lock:{a}", "0")]),
        many("LOCK.ACQUIRE lock:{a}:# ann TTL 600000", "fence").chain([(exists.clone(), "70")]).collect(),
        many("LOCK.RELEASE lock:{a}:# ann", "1").chain([(exists, "0")]).collect(),
        // In a cluster these are sent by digest, many at a time.
        many("LOCK.ACQUIRE lock:# ann TTL 600000", "fence").chain(many("EXISTS lock:#", "1")).collect(),
        many("LOCK.RELEASE lock:# ann", "1").chain(many("EXISTS lock:#", "0")).collect(),
    ]
}

fn shown(reply: &Reply) -> String {
    match reply {
        Reply::Int(1_000_000..) => "fence".into(),
        Reply::Int(number) => number.to_string(),
        Reply::Simple(_) | Reply::Bulk(_) => reply.text(),
        other => format!("{other:?}"),
    }
}

/// Runs every pipeline of [`steps`] twice with the scripts cached, and once after `lose_scripts`.
#[track_caller]
fn assert_in_order(client: &mut Wire, mut lose_scripts: impl FnMut()) {
    for round in 0..3 {
        for pipeline in steps() {
            if round == 2 {
                lose_scripts();
            }
            let (lines, expected): (Vec<String>, Vec<&str>) = pipeline.into_iter().unzip();
            let replies: Vec<String> = pipelined(client, &lines).iter().map(shown).collect();
            assert_eq!(replies, expected, "round {round}: {} …", lines[0]);
        }
    }
}

on_each_server!(an_evicted_script_reorders_nothing: redis_86, valkey_91);
fn an_evicted_script_reorders_nothing(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    assert_in_order(&mut fixture.client(), || evict_scripts(&mut fixture.direct_client()));
}

#[test]
fn a_flushed_script_reorders_nothing() {
    assert_in_order_after_flushes(ServerKind::Redis70);
}

#[test]
fn a_flushed_script_reorders_nothing_on_redis_62() {
    assert_in_order_after_flushes(ServerKind::Redis62);
}

fn assert_in_order_after_flushes(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    assert_in_order(&mut fixture.client3(), || drop(fixture.direct_client().run("SCRIPT FLUSH")));
    // Repeat as a user that may not run `SCRIPT` and whose calls are not batched.
    fixture.direct_client().run("ACL SETUSER few on >pw ~lock:* ~lockgate:* +@all -script");
    let mut client = fixture.client();
    client.run("AUTH few pw");
    assert_in_order(&mut client, || drop(fixture.direct_client().run("SCRIPT FLUSH")));
}

#[test]
fn a_user_without_eval_keeps_its_order() {
    let fixture = Fixture::new();
    // Another user's calls load the scripts.
    assert_in_order(&mut fixture.client(), || ());
    fixture.direct_client().run("ACL SETUSER digests on >pw ~lock:* ~lockgate:* +@all -eval -script");
    let mut client = fixture.client();
    client.run("AUTH digests pw");
    fixture.client().acquires("lock:b", "ann");
    fixture.client().releases("lock:b", "ann");
    assert_in_order(&mut client, || ());
    fixture.direct_client().run("SCRIPT FLUSH");
    let lines = ["SET lock:a t NX PX 600000", "GET lock:a", "DEL lock:a"].map(str::to_owned);
    assert_eq!(pipelined(&mut client, &lines).iter().map(shown).collect::<Vec<_>>(), ["OK", "t", "1"]);
}

#[test]
fn a_cluster_keeps_the_order_after_a_flush_and_after_a_slot_has_moved_on_valkey_91() {
    let cluster = Cluster::with(ServerKind::Valkey91, 2, false, &[]);
    let lockgate = cluster.lockgate();
    let mut client = lockgate.wire();
    let flush = || cluster.servers.iter().for_each(|server| drop(server.side_wire().run("SCRIPT FLUSH")));
    assert_in_order(&mut client, flush);
    assert_in_order(&mut client, || {
        flush();
        cluster.migrate_slot("a", 1 - cluster.master_of("a"));
    });
}

/// Takes and releases locks in many slots until no call needs its script's text.
pub fn await_digests(client: &mut Wire, cluster: &Cluster) {
    let ask_all =
        |line: &str| -> Vec<_> { cluster.servers.iter().map(|server| server.side_wire().run(line)).collect() };
    eventually("a round sends no script text", || {
        ask_all("CONFIG RESETSTAT");
        pipelined(client, &numbered("LOCK.ACQUIRE lock:# ann", 70));
        pipelined(client, &numbered("LOCK.RELEASE lock:# ann", 70));
        ask_all("INFO commandstats").iter().all(|stats| !stats.text().contains("cmdstat_eval:")).then_some(())
    });
}

#[test]
fn lock_calls_in_different_slots_go_by_digest_without_waiting_for_each_other() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &[]);
    let lockgate = cluster.lockgate();
    let mut client = lockgate.wire();
    await_digests(&mut client, &cluster);
    let paused = cluster.master_of("lock:a");
    let keys = numbered("lock:#", 70);
    let other = keys.iter().find(|key| cluster.master_of(key) != paused).unwrap();
    let [mut paused, mut running] = [paused, 1 - paused].map(|master| cluster.servers[master].side_wire());
    paused.run("CLIENT PAUSE 600000 WRITE");
    client.send(&["lock:a", other].map(|key| command(&["LOCK.ACQUIRE", key, "ann", "TTL", "600000"])).concat());
    eventually("the second call has run", || (running.run(&format!("EXISTS {other}")) == Reply::Int(1)).then_some(()));
    paused.run("CLIENT UNPAUSE");
    assert_eq!([client.reply(), client.reply()].each_ref().map(shown), ["fence", "fence"]);
}

#[test]
fn lock_calls_in_one_slot_keep_their_order_when_only_the_first_script_is_missing() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &[]);
    let lockgate = cluster.lockgate();
    let mut client = lockgate.wire();
    await_digests(&mut client, &cluster);
    assert_eq!(shown(&client.run("LOCK.ACQUIRE {a}old ann TTL 600000")), "fence");
    let mut master = cluster.servers[cluster.master_of("a")].side_wire();
    master.run("SCRIPT FLUSH");
    assert_eq!(client.run("LOCK.RELEASE {a}none ann"), Reply::Int(-1));
    master.run("CONFIG SET notify-keyspace-events Kg$");
    master.run("PSUBSCRIBE __keyspace@0__:{a}*");
    let lines = ["LOCK.ACQUIRE {a}new ann TTL 600000", "LOCK.RELEASE {a}old ann"].map(str::to_owned);
    assert_eq!(pipelined(&mut client, &lines).iter().map(shown).collect::<Vec<_>>(), ["fence", "1"]);
    let first_change = master.reply().items()[2].text();
    assert!(first_change.contains("{a}new"), "{first_change}");
}

#[test]
fn a_command_that_arrives_while_a_script_is_in_flight_runs_behind_it() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    assert_in_order(&mut client, || ());
    await_batching(&mut client, &mut direct);
    direct.run("SCRIPT FLUSH");
    direct.run("CLIENT PAUSE 600000 WRITE");
    client.ask_line("LOCK.ACQUIRE lock:a ann TTL 600000");
    fixture.server.await_paused_script();
    client.send(&[command(&["EXISTS", "lock:a"]), command(&["DEL", "lock:a"])].concat());
    client.assert_waiting();
    direct.run("CLIENT UNPAUSE");
    assert_eq!([client.reply(), client.reply(), client.reply()].each_ref().map(shown), ["fence", "1", "1"]);
}

/// The other masters form a majority without the first, where the client's next command runs, so a retry there would be reordered.
#[test]
fn the_first_master_of_a_quorum_needs_no_second_request_for_a_missing_script() {
    let quorum = Quorum::with(ServerKind::Redis70, "", "workers = 1\n");
    let mut client = quorum.lockgate.wire();
    let mut first = quorum.masters[0].side_wire();
    let release = Reply::parse(&client.call(&["SCRIPT", "LOAD", "return redis.call('DEL', KEYS[1])"])).text();
    first.run("CONFIG SET slowlog-log-slower-than 0");
    first.run("CONFIG SET slowlog-max-len 100000");
    for is_flushed in [false, true] {
        if is_flushed {
            first.run("SCRIPT FLUSH");
            first.run("SLOWLOG RESET");
        }
        assert_eq!(client.run("SET lock:a t NX PX 600000").text(), "OK");
        eventually("all have it", || quorum.holders("lock:a").iter().all(Option::is_some).then_some(()));
        assert_eq!(client.run(&format!("EVALSHA {release} 1 lock:a")), Reply::Int(1));
        eventually("none has it", || quorum.holders("lock:a").iter().all(Option::is_none).then_some(()));
    }
    let log = first.call(&["SLOWLOG", "GET", "-1"]);
    let entries = Reply::parse(&log);
    let requests = entries.items().iter().map(|entry| entry.items()[3].items());
    let acquires = requests.filter(|args| args.contains(&Reply::bulk("t")) && args[0].text().starts_with("EVAL"));
    assert_eq!(Vec::from_iter(acquires.map(|args| args[0].text())), ["EVAL"]);
    let commands = String::from_utf8_lossy(&log);
    assert!(commands.contains("redis.call('DEL', KEYS[1])") && !commands.contains(&release), "{commands}");
}

#[test]
fn lock_commands_go_by_digest_to_a_nearby_upstream_whatever_follows_them() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    let mut lock_and_release = || {
        pipelined(&mut client, &numbered("LOCK.ACQUIRE lock:# ann", 16));
        pipelined(&mut client, &["LOCK.ACQUIRE a ann", "LOCK.RELEASE a ann"].map(str::to_owned));
        pipelined(&mut client, &numbered("LOCK.RELEASE lock:# ann", 16));
        let lines = ["LOCK.ACQUIRE a ann", "GET b", "LOCK.EXTEND a ann 9000", "GET b", "LOCK.RELEASE a ann", "GET b"];
        pipelined(&mut client, &lines.map(str::to_owned));
    };
    eventually("a round sends no script text", || {
        direct.run("CONFIG RESETSTAT");
        lock_and_release();
        (!direct.run("INFO commandstats").text().contains("cmdstat_eval:")).then_some(())
    });
}

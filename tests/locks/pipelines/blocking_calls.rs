//! Acquires with `WAIT` share a script like other calls, and still keep everything behind them from running early.

use super::missing_scripts::await_digests;
use super::{await_batching, numbered, pipelined, scripts_run};
use lockgate_testkit::{Cluster, Fixture, MultiNodeFixture, Reply, ServerKind, Wire, command, eventually};

fn send_lines(client: &mut Wire, lines: &[String]) {
    client.send(&lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<u8>>());
}

#[test]
fn blocking_acquires_of_free_locks_share_a_script() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    await_batching(&mut client, &mut direct);
    for options in ["WAIT 60000", "WAIT 60000 ASYNC"] {
        let before = scripts_run(&mut direct);
        let fences = pipelined(&mut client, &numbered(&format!("LOCK.ACQUIRE k{}:# ann {options}", options.len()), 40));
        assert!(scripts_run(&mut direct) - before < 10, "{options}");
        assert!(fences[0].int() > 0 && fences.iter().map(Reply::int).is_sorted_by(|one, next| one < next));
    }
}

#[test]
fn nothing_behind_a_refused_call_runs_until_it_ends() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut holder = fixture.client();
    let mut direct = fixture.direct_client();
    await_batching(&mut client, &mut direct);
    holder.acquires("k2", "bob");
    holder.acquires("k4", "bob");
    direct.run("CONFIG SET notify-keyspace-events K$");
    let mut writes = fixture.direct_client();
    writes.run("PSUBSCRIBE __keyspace@0__:k?");
    send_lines(&mut client, &[numbered("LOCK.ACQUIRE k# ann WAIT 60000", 6), vec!["SET k9 data".into()]].concat());
    let mut fences = vec![client.expect_grant(), client.expect_grant()];
    for key in ["k2", "k4"] {
        fixture.await_waiters(key, 1);
        client.assert_waiting();
        holder.releases(key, "bob");
        fences.extend([client.expect_grant(), client.expect_grant()]);
    }
    assert_eq!(client.reply().text(), "OK");
    assert!(fences.is_sorted_by(|one, next| one < next), "{fences:?}");
    for key in ["k0", "k1", "k2", "k3", "k4", "k5", "k9"] {
        assert_eq!(writes.reply().items()[2].text(), format!("__keyspace@0__:{key}"));
    }
}

#[test]
fn a_call_that_began_in_a_batch_times_out_and_can_be_unblocked() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut other = fixture.client();
    let mut direct = fixture.direct_client();
    await_batching(&mut client, &mut direct);
    let id = client.run("CLIENT ID").int();
    other.acquires("a", "bob");
    other.acquires("b", "bob");
    let lines = ["a ann WAIT 20", "b ann WAIT 60000", "c ann WAIT 60000"].map(|args| format!("LOCK.ACQUIRE {args}"));
    send_lines(&mut client, &lines);
    assert_eq!(client.reply(), Reply::Nil);
    fixture.await_waiters("b", 1);
    eventually("it is unblocked", || (other.run(&format!("CLIENT UNBLOCK {id}")).int() == 1).then_some(()));
    assert_eq!(client.reply(), Reply::Nil);
    client.expect_grant();
    fixture.await_waiters("b", 0);
}

#[test]
fn a_call_refused_in_a_batch_is_handed_the_lock_by_another_node() {
    let nodes = MultiNodeFixture::start(2);
    let mut client = nodes.client(0);
    let mut holder = nodes.client(1);
    await_batching(&mut client, &mut nodes.server.side_wire());
    holder.acquires("held", "bob");
    // A line end must not be taken for that of the call's line in the batch.
    let acquire = |key| command(&["LOCK.ACQUIRE", key, "an\nn", "WAIT", "60000", "META", "a\nnote"]);
    client.send(&[acquire("free"), acquire("held")].concat());
    client.expect_grant();
    nodes.await_waiters(1, "held", 1);
    holder.releases("held", "bob");
    assert_eq!(holder.run("LOCK.ACQUIRE held bob"), Reply::Nil);
    client.expect_grant();
    let info = holder.run("LOCK.INFO held");
    assert_eq!([info.field("owner").text(), info.field("meta").text()], ["an\nn", "a\nnote"]);
}

#[test]
fn the_grants_of_blocking_calls_whose_client_has_left_are_undone() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    await_batching(&mut client, &mut direct);
    direct.run("CLIENT PAUSE 600000 WRITE");
    send_lines(&mut client, &numbered("LOCK.ACQUIRE k# ann TTL 600000 WAIT 60000", 3));
    fixture.server.await_paused_script();
    client.shutdown_write();
    direct.run("CLIENT UNPAUSE");
    assert_eq!(client.read_until_closed(lockgate_testkit::TIMEOUT), Ok(Vec::new()));
    eventually("the batch has run", || (direct.run("EXISTS lockgate:fence").int() == 1).then_some(()));
    eventually("its locks are free", || (direct.run("EXISTS k0 k1 k2").int() == 0).then_some(()));
}

#[test]
fn calls_of_many_connections_share_a_script_while_the_upstream_is_busy() {
    let fixture = Fixture::with_config("workers = 1\n");
    let mut direct = fixture.direct_client();
    let mut clients: Vec<Wire> = (0..20).map(|_| fixture.client()).collect();
    await_batching(&mut clients[0], &mut direct);
    let mut round = 0;
    eventually("twenty calls take a few scripts", || {
        round += 1;
        let before = scripts_run(&mut direct);
        direct.run("CLIENT PAUSE 600000 WRITE");
        for (number, client) in clients.iter_mut().enumerate() {
            client.ask_line(&format!("LOCK.ACQUIRE k{round}:{number} ann WAIT 60000"));
            // The reply shows that the node has run since, so it does not read all calls at once.
            fixture.client().run("CLIENT ID");
        }
        direct.run("CLIENT UNPAUSE");
        clients.iter_mut().for_each(|client| _ = client.expect_grant());
        (scripts_run(&mut direct) - before < 10).then_some(())
    });
}

#[test]
fn in_a_cluster_calls_for_other_slots_go_at_once_and_are_undone_if_an_earlier_one_waits() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &["--cluster-node-timeout", "600000"]);
    let node = cluster.lockgate();
    let mut client = node.wire();
    let mut holder = node.wire();
    await_digests(&mut client, &cluster);
    let [mut paused, mut running] = [0, 1].map(|master| cluster.servers[master].side_wire());
    for is_held in [false, true] {
        let [first, other] = [0, 1].map(|master| cluster.key_on(master, &format!("held-{is_held}")));
        let same_slot = format!("{{{other}}}:next");
        // The first calls open the links and load the scripts.
        for key in [&first, &other] {
            client.run(&format!("LOCK.ACQUIRE {key} ann WAIT 60000"));
            client.releases(key, "ann");
        }
        if is_held {
            holder.acquires(&first, "bob");
        }
        paused.run("CLIENT PAUSE 600000 WRITE");
        let lines = [&first, &other, &same_slot].map(|key| format!("LOCK.ACQUIRE {key} ann TTL 600000 WAIT 60000"));
        send_lines(&mut client, &[&lines[..], &["PING".into()]].concat());
        let mut exists = |key: &str| running.run(&format!("EXISTS {key}")) == Reply::Int(1);
        eventually("the second call has run", || exists(&other).then_some(()));
        assert!(!exists(&same_slot));
        client.assert_waiting();
        paused.run("CLIENT UNPAUSE");
        if is_held {
            eventually("the second call is undone", || (!exists(&other)).then_some(()));
            assert!(!exists(&same_slot));
            client.assert_waiting();
            holder.releases(&first, "bob");
        }
        for key in [&first, &other, &same_slot] {
            assert_eq!(client.expect_grant(), holder.run(&format!("LOCK.INFO {key}")).field("fence").int(), "{key}");
        }
        assert_eq!(client.reply().text(), "PONG");
    }
}

//! Whatever a client has set up on its connection either outlives the master, or the connection is closed.

use std::time::Duration;

use crate::client_scripts::await_master;
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::wire::ReadError;
use lockgate_testkit::{Reply, TIMEOUT, Wire, eventually};

const LIBRARY: &str = "#!lua name=l\nredis.register_function('f', function() return 8 end)";

/// `{b}` is in a slot of the master that fails.
fn state_holds_or_closes(upstream: Upstream, failure: Failure) {
    let mut deployment = Deployment::start(upstream, 1, "");
    deployment.await_first_grants();
    let node = &deployment.nodes[0];
    let client_after = |lines: &[&str]| {
        let mut client = node.wire3();
        lines.iter().for_each(|line| assert!(!client.run(line).is_error(""), "{line}"));
        client
    };
    let mut named = client_after(&["CLIENT SETNAME ann", "SET {b}data 1"]);
    let mut function = node.wire3();
    assert_eq!(Reply::parse(&function.call(&["FUNCTION", "LOAD", LIBRARY])).text(), "l");
    let configured = client_after(&["CONFIG SET notify-keyspace-events Ex"]);
    let mut writer = client_after(&["SET {b}written 1"]);
    let mut watcher = client_after(&["WATCH {b}data"]);
    let mut tracker = client_after(&["CLIENT TRACKING ON", "GET {b}data"]);
    let mut subscriber = client_after(&["SSUBSCRIBE {b}news"]);

    let kind = deployment.upstream.kind();
    match kind {
        UpstreamKind::OneServer | UpstreamKind::Quorum => deployment.upstream.master_mut().restart_empty(),
        _ => deployment.upstream.fail(failure),
    }
    let node = &deployment.nodes[0];
    await_master(node, &deployment.upstream);

    assert_eq!(named.run("CLIENT GETNAME").text(), "ann");
    assert_eq!(named.call(&["GET", "{b}missing"]), b"_\r\n", "RESP3");
    for mut client in [function, configured] {
        assert_eq!(client.read_until_closed(TIMEOUT), Ok(Vec::new()));
    }
    assert_eq!(writer.run("SET {b}later 1").text(), "OK");
    writer.ask_line("WAIT 0 1");
    assert_eq!(writer.read_until_closed(TIMEOUT), Ok(Vec::new()), "the write may be lost");
    let _ = watcher.try_send(b"MULTI\r\nSET {b}watched 1\r\nEXEC\r\nQUIT\r\n");
    watcher.read_until_closed(TIMEOUT).unwrap();
    assert_eq!(named.run("EXISTS {b}watched"), Reply::Int(0), "nobody has watched the key on the new master");
    assert_invalidated_or_closed(&mut tracker);
    if kind == UpstreamKind::Cluster && matches!(failure, Failure::Planned) {
        eventually("the subscription follows its slot, or ends", || {
            named.run("SPUBLISH {b}news later");
            match subscriber.try_frame(Duration::from_millis(100)) {
                Ok(frame) => frame.ends_with(b"later\r\n").then_some(()),
                Err(error) => matches!(error, ReadError::Closed(_)).then_some(()),
            }
        });
    } else {
        assert_eq!(subscriber.read_until_closed(TIMEOUT), Ok(Vec::new()));
    }
}

#[track_caller]
fn assert_invalidated_or_closed(client: &mut Wire) {
    match client.try_frame(TIMEOUT) {
        Ok(frame) => assert!(String::from_utf8_lossy(&frame).contains("invalidate"), "{}", frame.escape_ascii()),
        Err(_) => assert_eq!(client.read_until_closed(TIMEOUT), Ok(Vec::new())),
    }
}

#[test]
fn through_the_restart_of_one_server() {
    state_holds_or_closes(Upstream::start(UpstreamKind::OneServer), Failure::EmptyRestart);
}

#[test]
fn through_the_restart_of_the_data_master_of_a_quorum() {
    state_holds_or_closes(Upstream::start(UpstreamKind::Quorum), Failure::EmptyRestart);
}

#[test]
fn through_the_restart_of_a_master_of_a_cluster() {
    state_holds_or_closes(Upstream::start(UpstreamKind::Cluster), Failure::EmptyRestart);
}

#[test]
fn through_a_failover_with_sentinel() {
    state_holds_or_closes(Upstream::for_failovers(UpstreamKind::Sentinel), Failure::Planned);
}

#[test]
fn through_a_failover_in_a_cluster() {
    state_holds_or_closes(Upstream::for_failovers(UpstreamKind::Cluster), Failure::Planned);
}

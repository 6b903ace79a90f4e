//! `locks acquire`, `extend` and `release`, which hold a lock between commands.

use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::relay::{Direction, Flow, Intercept, Interceptor, Relay};
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use lockgate_testkit::{Fixture, MultiNodeFixture, Reply, ServerKind, eventually, tools};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

pub(super) fn start(node: SocketAddr, line: &str) -> Child {
    let mut locks = Command::new(tools::binary());
    locks.arg("locks").args(line.split(' ')).env("LOCKGATE_CONNECT", node.to_string());
    locks.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

pub(super) fn finish(child: Child) -> (i32, String) {
    let output = child.wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

pub(super) fn run(fixture: &Fixture, line: &str) -> (i32, String) {
    finish(start(fixture.lockgate.addr(), line))
}

#[test]
fn a_lock_is_held_from_one_command_to_the_next_and_only_its_owner_changes_it() {
    let fixture = Fixture::with_config("max_wait = '1s'\nlock_keys = [{ match = 'capped', max_ttl = '1m' }]");
    let info = |field| fixture.client().run("LOCK.INFO deploy").field(field);
    let printed = run(&fixture, "acquire deploy --owner ann --meta build-1");
    assert_eq!((printed, info("meta")), ((0, format!("{}\n", info("fence").int())), Reply::bulk("build-1")));
    assert!(info("ttl").int() > 3_000_000);
    assert_eq!(run(&fixture, "acquire deploy --owner bob -n"), (75, "lockgate: 'deploy' was not free\n".into()));
    for line in ["extend deploy --owner bob", "release deploy --owner bob"] {
        assert_eq!(run(&fixture, line), (1, "lockgate: 'bob' does not hold 'deploy'\n".into()));
    }
    assert_eq!(run(&fixture, "extend deploy --owner ann --ttl 10m").0, 0);
    assert!((500_000..=600_000).contains(&info("ttl").int()));
    std::thread::scope(|scope| {
        let bob = scope.spawn(|| run(&fixture, "acquire deploy --owner bob"));
        fixture.await_waiters("deploy", 1);
        assert_eq!([0; 2].map(|_| run(&fixture, "release deploy --owner ann").0), [0, 1]);
        assert_eq!((bob.join().unwrap().0, info("owner")), (0, Reply::bulk("bob")));
    });

    let (code, printed) = run(&fixture, "acquire capped --owner ann --ttl 2m");
    assert!(code == 1 && printed.contains("LIMIT"), "{printed}");
    let (code, printed) = run(&fixture, "acquire capped --owner ann");
    assert!(code == 0 && printed.contains("a lease of only 1m"), "{printed}");
    assert_eq!(["acquire deploy --owner=", "acquire  --owner ann"].map(|line| run(&fixture, line).0), [2, 2]);
}

#[test]
fn a_second_invocation_under_one_owner_fails_and_changes_nothing() {
    let fixture = Fixture::new();
    for (key, mode) in [("alone", "-x"), ("beside", "-s")] {
        assert_eq!(run(&fixture, &format!("acquire {key} --owner ann {mode}")).0, 0);
        let (code, said) = run(&fixture, &format!("acquire {key} --owner ann {mode} --ttl 1m"));
        assert!(code == 1 && said.contains("already holds"), "{said}");
        assert!(fixture.client().run(&format!("LOCK.INFO {key}")).field("ttl").int() > 3_000_000);
    }
    let bob = start(fixture.lockgate.addr(), "acquire alone --owner bob");
    fixture.await_waiters("alone", 1);
    let (code, said) = run(&fixture, "acquire alone --owner bob");
    assert!(code == 1 && said.contains("already waits"), "{said}");
    assert_eq!(run(&fixture, "release alone --owner ann").0, 0);
    assert_eq!(finish(bob).0, 0);
    assert_eq!(fixture.direct_client().run("KEYS *acquiring*").items(), []);
}

#[test]
fn one_of_the_invocations_that_start_together_on_two_nodes_gets_the_lock() {
    let nodes = MultiNodeFixture::start(2);
    let mut ann = nodes.client(0);
    for is_held in [false, true] {
        let key = format!("deploy-{is_held}");
        if is_held {
            ann.acquires(&key, "ann");
        }
        // The pause lets all of them reach the same point.
        nodes.server.wire().run("CLIENT PAUSE 150 WRITE");
        let line = format!("acquire {key} --owner run-1");
        let mut jobs = [0, 1, 0, 1].map(|node| start(nodes.nodes[node].addr(), &line));
        eventually("three have failed", || {
            (jobs.iter_mut().filter_map(|job| job.try_wait().unwrap()).count() >= 3).then_some(())
        });
        ann.run(&format!("LOCK.RELEASE {key} ann"));
        let mut outcomes = jobs.map(finish);
        outcomes.sort();
        assert_eq!(outcomes.each_ref().map(|(code, _)| *code), [0, 1, 1, 1], "{outcomes:?}");
    }
}

#[test]
fn an_invocation_whose_grant_got_lost_knows_its_own_hold() {
    let fixture = Fixture::new();
    let relay = Relay::start(fixture.lockgate.addr());
    let mut ann = fixture.client();
    ann.acquires("deploy", "ann");
    let bob = start(relay.addr(), "acquire deploy --owner bob");
    fixture.await_waiters("deploy", 1);
    eventually("bob polls", || ann.run("CLIENT LIST").text().contains("cmd=lock.poll").then_some(()));
    relay.set(Direction::FromTarget, Flow::Discard);
    ann.releases("deploy", "ann");
    eventually("bob has the lock", || fixture.holder("deploy").filter(|holder| holder == "bob"));
    relay.cut();
    relay.heal();
    let (code, printed) = finish(bob);
    assert_eq!((code, printed), (0, format!("{}\n", ann.run("LOCK.INFO deploy").field("fence").int())));
}

#[test]
fn a_request_that_is_held_up_beyond_its_turn_does_not_share_the_hold_of_another() {
    let fixture = Fixture::new();
    let interceptor = Interceptor::start(fixture.lockgate.addr(), b"LOCK.ACQUIRE");
    interceptor.set_intercept(Intercept::DelayRequest);
    let stalled = start(interceptor.relay.addr(), "acquire deploy --owner bob");
    eventually("the request is held up", || (interceptor.intercepted_count() == 1).then_some(()));
    tools::signal(stalled.id(), Signal::SIGSTOP);
    assert_eq!(run(&fixture, "acquire deploy --owner bob").0, 0);
    // The late request repeats that hold, under the name of its own invocation.
    let mut direct = fixture.client();
    let clients = direct.run("CLIENT LIST").text();
    let name =
        clients.split(' ').filter_map(|field| field.strip_prefix("name=")).find(|name| !name.is_empty()).unwrap();
    direct.run(&format!("CLIENT SETNAME {name}"));
    direct.run("LOCK.ACQUIRE deploy bob TTL 600000").int();
    interceptor.set_intercept(Intercept::Forward);
    tools::signal(stalled.id(), Signal::SIGCONT);
    let (code, printed) = finish(stalled);
    assert!(code == 1 && printed.contains("may be another invocation's"), "{printed}");
}

#[test]
fn any_of_many_locks_is_acquired_from_far_away() {
    let fixture = Fixture::new();
    let relay = Relay::start(fixture.lockgate.addr());
    relay.delay_replies(Duration::from_millis(20));
    let keys = Vec::from_iter((0..128).map(|number| format!("env-{number}"))).join(",");
    let (code, printed) = finish(start(relay.addr(), &format!("acquire --any {keys} --owner bob")));
    assert!(code == 0 && printed.starts_with("env-0 "), "{printed}");
    assert_eq!(fixture.direct_client().run("KEYS *acquiring*").items(), []);
}

#[test]
fn nothing_is_asked_for_while_a_node_is_silent() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "nodes.timeout = '1m'");
    nodes.suspend(1);
    let (code, printed) = finish(start(nodes.nodes[0].addr(), "acquire deploy --owner bob -n"));
    assert!(code == 1 && printed.contains("a node does not answer"), "{printed}");
    assert_eq!(nodes.server.wire().run("EXISTS deploy"), Reply::Int(0));
}

/// Runs `before_crash` while bob's waiting invocation gets no reply, and then replaces its node. Returns how the invocation ends.
fn acquire_through_crash(before_crash: impl FnOnce(&mut Deployment, &Relay)) -> (i32, String) {
    let mut deployment = Deployment::start(Upstream::start(UpstreamKind::OneServer), 1, "");
    let relay = Relay::start(deployment.nodes[0].addr());
    let mut ann = deployment.nodes[0].wire();
    ann.acquires("deploy", "ann");
    let bob = start(relay.addr(), "acquire deploy --owner bob");
    eventually("bob polls", || {
        let is_waiting = ann.run("LOCK.POSITION deploy bob") == Reply::Int(1);
        (is_waiting && ann.run("CLIENT LIST").text().contains("cmd=lock.poll")).then_some(())
    });
    relay.set(Direction::FromTarget, Flow::Discard);
    before_crash(&mut deployment, &relay);
    deployment.restart_node(0);
    assert_eq!(deployment.nodes[0].wire().run("LOCK.INFO deploy").field("client_name"), Reply::Nil);
    relay.set_target(deployment.nodes[0].addr());
    relay.cut();
    relay.heal();
    finish(bob)
}

#[test]
fn after_a_crash_an_invocation_knows_its_own_hold() {
    let (code, printed) = acquire_through_crash(|deployment, _| {
        let mut ann = deployment.nodes[0].wire();
        ann.releases("deploy", "ann");
        eventually("bob has the lock", || {
            (ann.run("LOCK.INFO deploy").field("owner") == Reply::bulk("bob")).then_some(())
        });
    });
    assert!(code == 0 && printed.trim().parse::<u64>().is_ok(), "{printed}");
}

#[test]
fn after_a_crash_an_invocation_does_not_take_the_hold_of_another() {
    let (code, printed) = acquire_through_crash(|deployment, relay| {
        relay.cut();
        let mut ann = deployment.nodes[0].wire();
        eventually("bob has left", || (ann.run("LOCK.POSITION deploy bob") == Reply::Nil).then_some(()));
        ann.releases("deploy", "ann");
        assert_eq!(finish(start(deployment.nodes[0].addr(), "acquire deploy --owner bob")).0, 0);
    });
    assert!(code == 1 && printed.contains("may be another invocation's"), "{printed}");
}

#[test]
fn after_a_crash_a_superseded_invocation_frees_what_it_was_granted() {
    let mut deployment = Deployment::start(Upstream::start(UpstreamKind::OneServer), 1, "");
    let relay = Relay::start(deployment.nodes[0].addr());
    let mut ann = deployment.nodes[0].wire();
    ann.acquires("deploy", "ann");
    let bob = start(relay.addr(), "acquire deploy --owner bob --supersede 5");
    eventually("bob polls", || {
        let is_waiting = ann.run("LOCK.POSITION deploy bob") == Reply::Int(1);
        (is_waiting && ann.run("CLIENT LIST").text().contains("cmd=lock.poll")).then_some(())
    });
    relay.set(Direction::FromTarget, Flow::Discard);
    deployment.restart_node(0);
    // Version 7 has deployed, and then the node has granted bob's call and crashed.
    let mut direct = deployment.upstream.master_mut().wire();
    direct.call(&["SET", "lockgate:v:deploy", "7 7 1"]);
    direct.call(&["SET", "deploy", "bob\x1f2\x1f1\x1f1\x1fcrashed:1\x1f", "PX", "600000"]);
    relay.set_target(deployment.nodes[0].addr());
    relay.cut();
    relay.heal();
    let (code, printed) = finish(bob);
    assert_eq!((code, direct.run("EXISTS deploy")), (76, Reply::Int(0)), "{printed}");
}

#[test]
fn a_quorum_grants_without_a_rule_and_without_its_first_master() {
    let mut deployment = Deployment::start(Upstream::start(UpstreamKind::Quorum), 1, "");
    deployment.await_grants(0);
    let node = deployment.nodes[0].addr();
    let acquires_once = |key: &str| {
        let line = format!("acquire {key} --owner ann -w 30");
        let (code, printed) = finish(start(node, &line));
        assert!(code == 0 && !printed.contains("cannot rule out"), "{printed}");
        assert!(finish(start(node, &line)).1.contains("already holds"));
    };
    acquires_once("deploy");
    deployment.upstream.master_mut().kill();
    acquires_once("lock:deploy");
}

#[test]
fn a_fence_limits_extend_and_release_and_an_empty_one_changes_nothing() {
    let fixture = Fixture::new();
    let fence = run(&fixture, "acquire deploy --owner ann").1;
    for step in ["extend", "release"] {
        for (fence, code) in [("", 1), ("7", 1), ("soon", 2), (fence.trim(), 0)] {
            assert_eq!(fixture.holder("deploy").unwrap(), "ann");
            assert_eq!(run(&fixture, &format!("{step} deploy --owner ann --fence={fence}")).0, code, "{step} {fence}");
        }
    }
    assert_eq!(fixture.holder("deploy"), None);
}

#[test]
fn a_cancelled_wait_ends_and_says_so() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("deploy", "ann");
    let bob = start(fixture.lockgate.addr(), "acquire deploy --owner bob");
    fixture.await_waiters("deploy", 1);
    assert_eq!(ann.run("LOCK.CANCEL deploy bob"), Reply::Int(1));
    assert_eq!(finish(bob), (1, "lockgate: the wait for 'deploy' was cancelled\n".into()));
}

#[test]
fn a_user_with_few_permissions_still_waits_and_is_warned() {
    let fixture = Fixture::with_config("acl.users = ['user default on nopass ~deploy +@all -lock.poll']");
    let mut ann = fixture.client();
    ann.acquires("deploy", "ann");
    let bob = start(fixture.lockgate.addr(), "acquire deploy --owner bob");
    fixture.await_waiters("deploy", 1);
    assert_eq!(run(&fixture, "acquire deploy --owner bob").0, 1);
    ann.releases("deploy", "ann");
    let (code, printed) = finish(bob);
    assert!(code == 0 && printed.contains("warning: cannot rule out"), "{printed}");
}

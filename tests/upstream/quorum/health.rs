//! Health is `down` whenever no lock can be granted, and says why.

use super::*;
use lockgate_testkit::Admin;

fn url(quorum: &Quorum) -> String {
    let addresses: Vec<String> = quorum.masters.iter().map(|master| master.addr().to_string()).collect();
    format!("redis-quorum://{}", addresses.join(","))
}

fn with_admin() -> Quorum {
    let mut quorum = Quorum::start();
    quorum.lockgate = lockgate_testkit::Lockgate::serve(&["--upstream", &url(&quorum), "--admin", "127.0.0.1:0"], None);
    quorum
}

/// Runs a `lockgate` command, and returns whether it succeeded and all its output.
fn run_cli(arguments: &[&str]) -> (bool, String) {
    let binary = std::env::var_os("LOCKGATE_BINARY").unwrap_or(env!("CARGO_BIN_EXE_lockgate").into());
    let output = Command::new(binary).args(arguments).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn check(quorum: &Quorum) -> (bool, String) {
    run_cli(&["check", "--upstream", &url(quorum)])
}

#[track_caller]
fn await_health(quorum: &Quorum, status: &str, cause: &str) {
    eventually(&format!("health is {status}: {cause}"), || {
        let health = quorum.lockgate.wire().run("LOCK.HEALTH");
        let is_right = health.maybe_field("status") == Some(Reply::bulk(status));
        let has_cause = |reason: &Reply| reason.field("says").text().contains(cause);
        (is_right && (cause.is_empty() || health.field("reasons").items().iter().any(has_cause))).then_some(())
    });
}

#[track_caller]
fn assert_down(quorum: &Quorum, cause: &str) {
    await_health(quorum, "down", cause);
    let admin = Admin::of(&quorum.lockgate);
    assert_eq!(
        ["/readyz", "/api/health"].map(|path| admin.ask("GET", path).status),
        [200, 503],
        "data is still served"
    );
    assert!(admin.ask("GET", "/metrics").body.lines().any(|line| line.ends_with("health_score 0")));
    let (is_ok, output) = run_cli(&["ping", "--strict", "--connect", &format!("redis://{}", quorum.lockgate.addr())]);
    assert!(!is_ok, "{output}");
    let (is_ok, output) = check(quorum);
    assert!(!is_ok && output.contains("no lock can be granted"), "{output}");
}

#[test]
fn restart_guards_on_a_majority_make_health_down_for_a_stated_time() {
    let mut quorum = with_admin();
    acquire_on_all_masters(&quorum, "job", "ann");
    quorum.masters[1].restart_empty();
    eventually("one guard is no blocker", || check(&quorum).1.contains("2 of 3 masters can grant").then_some(()));
    quorum.masters[2].restart_empty();
    assert_down(&quorum, "no lock is granted for up to ");
    quorum.masters.iter_mut().for_each(RedisServer::restart_empty);
    await_health(&quorum, "down", "only 0 of 3 quorum masters are available; locks need 2, so no lock");
}

#[test]
fn a_new_quorum_is_down_until_it_has_every_master() {
    let mut quorum = with_admin();
    await_health(&quorum, "ok", "");
    assert!(check(&quorum).1.contains("3 of 3 masters can grant locks"));
    quorum.masters[2].kill();
    assert_down(&quorum, "the first lock needs every master");
    quorum.masters[2].restart();
    eventually("it is up", || (Admin::of(&quorum.lockgate).ask("GET", "/api/health").status == 200).then_some(()));
    quorum.lockgate.wire().acquires("job", "ann");
}

#[test]
fn masters_that_answer_but_refuse_locks_do_not_count() {
    let quorum = with_admin();
    acquire_on_all_masters(&quorum, "job", "ann");
    let on_majority =
        |line| quorum.masters[1..].iter().for_each(|master| assert_eq!(master.side_wire().run(line), OK()));
    for (fault, cause, repair) in [
        ("CONFIG SET maxmemory 1", "refuses locks: OOM", "CONFIG SET maxmemory 0"),
        ("CONFIG SET min-replicas-to-write 1", "NOREPLICAS", "CONFIG SET min-replicas-to-write 0"),
        ("ACL SETUSER default -@scripting", "NOPERM", "ACL SETUSER default +@all"),
    ] {
        on_majority(fault);
        assert_down(&quorum, cause);
        on_majority(repair);
        eventually("it is up", || (Admin::of(&quorum.lockgate).ask("GET", "/api/health").status == 200).then_some(()));
    }
}

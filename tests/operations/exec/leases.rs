//! The job is dead before its lease can end, and survives outages that end well before that.

use nix::sys::signal::Signal;

use crate::exec::{JobFolder, ends, exec, exec_at, state};
use lockgate_testkit::{Lockgate, Reply, Stage, eventually, tools};

/// Runs a job that ignores SIGTERM, applies `fault`, and checks that a waiter on another node is granted only after the job's death.
fn assert_killed_before_the_next_grant(url: impl FnOnce(&Stage) -> String, fault: impl FnOnce(&Stage)) {
    let (stage, folder) = (Stage::new(), JobFolder::new());
    let other = Lockgate::before(&stage.server);
    let options = ["--ttl", "8s", "--grace", "10m"];
    let wrapper = folder.spawn(exec_at(&url(&stage), &options, &["sh", "stubborn", "job"]));
    let job = folder.pid("job");
    let mut next = other.wire();
    next.waits_for("deploy", "next");
    fault(&stage);
    next.is_granted();
    assert_eq!(state(job), None, "two jobs run at once");
    let (code, wrote) = ends(wrapper);
    assert_eq!(code, Some(128 + 9), "{wrote}");
    assert!(wrote.contains("the lock 'deploy' is lost"), "{wrote}");
}

fn direct(stage: &Stage) -> String {
    format!("redis://{}", stage.lockgate.addr())
}

#[test]
fn the_job_is_killed_in_time_if_its_node_is_frozen() {
    assert_killed_before_the_next_grant(direct, |stage| tools::signal(stage.lockgate.pid(), Signal::SIGSTOP));
}

#[test]
fn the_job_is_killed_in_time_if_its_node_shuts_down() {
    assert_killed_before_the_next_grant(direct, |stage| stage.lockgate.terminate());
}

#[test]
fn the_job_is_killed_in_time_if_its_node_is_cut_off_from_the_upstream() {
    let node = std::cell::OnceCell::new();
    let url = |stage: &Stage| {
        stage.bypass().run("ACL SETUSER node on >secret +@all ~* &*");
        let upstream = format!("redis://node:secret@{}", stage.server.addr());
        format!("redis://node:secret@{}", node.get_or_init(|| Lockgate::serve(&["--upstream", &upstream], None)).addr())
    };
    assert_killed_before_the_next_grant(url, |stage| {
        stage.bypass().run("ACL SETUSER node off");
        stage.bypass().run("CLIENT KILL USER node");
    });
}

const UNTIL_FINISH: &str = "echo $$ > job.pid; while [ ! -e finish ]; do sleep 0.02; done";

#[test]
fn the_job_survives_a_short_outage_and_a_broken_connection() {
    let (stage, folder) = (Stage::new(), JobFolder::new());
    let wrapper = folder.spawn(exec(&stage, &["--ttl", "60s"], &["sh", "-c", UNTIL_FINISH]));
    folder.pid("job");
    let value = || stage.bypass().run("GET deploy");
    let granted = value();
    stage.server.freeze();
    let mut probe = stage.client();
    probe.ask_line("LOCK.INFO deploy");
    assert!(probe.try_frame(std::time::Duration::from_millis(1500)).is_err());
    stage.server.thaw();
    stage.bypass().run("CLIENT KILL TYPE normal SKIPME yes");
    eventually("the node is back", || matches!(probe.run("LOCK.ACQUIRE other ann"), Reply::Int(_)).then_some(()));
    stage.client().run("CLIENT KILL TYPE normal SKIPME yes");
    eventually("the call is repeated on a new connection", || (value() != granted).then_some(()));
    folder.touch("finish");
    assert_eq!(ends(wrapper), (Some(0), String::new()));
    assert_eq!(stage.holder("deploy"), None);
}

#[test]
fn a_lease_that_the_server_shortens_is_the_one_that_counts() {
    let (stage, folder) = (Stage::with("max_ttl = \"8s\"\ndefault_ttl = \"8s\""), JobFolder::new());
    let wrapper = folder.spawn(exec(&stage, &["--ttl", "1h", "--grace", "1h"], &["sh", "stubborn", "job"]));
    let job = folder.pid("job");
    tools::signal(stage.lockgate.pid(), Signal::SIGSTOP);
    eventually("the lease ends", || stage.holder("deploy").is_none().then_some(()));
    assert_eq!(state(job), None);
    assert_eq!(ends(wrapper).0, Some(128 + 9));
}

#[test]
fn a_user_who_may_only_acquire_can_run_a_job() {
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(users.path(), "user default on nopass +@all ~* &*\nuser ci on >pw +lock.acquire ~*\n").unwrap();
    let stage = Stage::with(&format!("[acl]\nfile = {:?}", users.path()));
    let url = format!("redis://ci:pw@{}", stage.lockgate.addr());
    let wrapper = exec_at(&url, &["--ttl", "10m"], &["echo", "ran"]).spawn().unwrap();
    assert_eq!(ends(wrapper), (Some(0), "ran\n".to_owned()));
    stage.await_free("deploy");
}

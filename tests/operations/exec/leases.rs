//! The job is dead before its lease can end, and survives outages that end well before that.

use nix::sys::signal::Signal;

use crate::exec::{JobFolder, exec, exec_at, state, wait_for_exit};
use lockgate_testkit::{Fixture, Lockgate, Reply, eventually, tools};

/// Runs a job that ignores SIGTERM, applies `fault`, and checks that a waiter on another node is granted only after the job's death. That
/// node announces an address that never answers, so the job cannot move there.
fn assert_killed_before_the_next_grant(url: impl FnOnce(&Fixture) -> String, fault: impl FnOnce(&Fixture)) {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = format!("[nodes]\nannounce = \"{}\"", silent.local_addr().unwrap());
    let other = Lockgate::for_server_with(&fixture.server, &config);
    let options = ["--ttl", "8s", "--grace", "10m"];
    let wrapper = folder.spawn(exec_at(&url(&fixture), &options, &["sh", "stubborn", "job"]));
    let job = folder.pid("job");
    let mut next = other.wire();
    next.send_waiting_acquire("deploy", "next");
    fault(&fixture);
    next.expect_grant();
    assert_eq!(state(job), None, "two jobs run at once");
    let (code, wrote) = wait_for_exit(wrapper);
    assert_eq!(code, Some(128 + 9), "{wrote}");
    assert!(wrote.contains("the lock 'deploy' is lost"), "{wrote}");
}

fn direct(fixture: &Fixture) -> String {
    format!("redis://{}", fixture.lockgate.addr())
}

#[test]
fn the_job_is_killed_in_time_if_its_node_is_frozen() {
    assert_killed_before_the_next_grant(direct, |fixture| tools::signal(fixture.lockgate.pid(), Signal::SIGSTOP));
}

#[test]
fn the_job_is_killed_in_time_if_its_node_shuts_down() {
    assert_killed_before_the_next_grant(direct, |fixture| fixture.lockgate.terminate());
}

#[test]
fn the_job_is_killed_in_time_if_its_node_is_cut_off_from_the_upstream() {
    let node = std::cell::OnceCell::new();
    let url = |fixture: &Fixture| {
        fixture.direct_client().run("ACL SETUSER node on >secret +@all ~* &*");
        let upstream = format!("redis://node:secret@{}", fixture.server.addr());
        format!("redis://node:secret@{}", node.get_or_init(|| Lockgate::serve(&["--upstream", &upstream], None)).addr())
    };
    assert_killed_before_the_next_grant(url, |fixture| {
        fixture.direct_client().run("ACL SETUSER node off");
        fixture.direct_client().run("CLIENT KILL USER node");
    });
}

pub(super) const UNTIL_FINISH: &str = "echo $$ > job.pid; while [ ! -e finish ]; do sleep 0.02; done";

#[test]
fn the_job_survives_a_short_outage_and_a_broken_connection() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let wrapper = folder.spawn(exec(&fixture, &["--ttl", "60s"], &["sh", "-c", UNTIL_FINISH]));
    folder.pid("job");
    let client =
        || Some(fixture.client().run("LOCK.INFO deploy").field("client")).filter(|client| *client != Reply::Nil);
    fixture.server.freeze();
    let mut probe = fixture.client();
    probe.ask_line("LOCK.INFO deploy");
    assert!(probe.try_frame(std::time::Duration::from_millis(1500)).is_err());
    fixture.server.thaw();
    fixture.direct_client().run("CLIENT KILL TYPE normal SKIPME yes");
    eventually("the node is back", || matches!(probe.run("LOCK.ACQUIRE other ann"), Reply::Int(_)).then_some(()));
    let before = eventually("the holder is known", client);
    fixture.client().run("CLIENT KILL TYPE normal SKIPME yes");
    eventually("the lock is resumed on a new connection", || client().filter(|client| *client != before));
    folder.touch("finish");
    assert_eq!(wait_for_exit(wrapper), (Some(0), String::new()));
    assert_eq!(fixture.holder("deploy"), None);
}

#[test]
fn a_lease_that_the_server_shortens_is_the_one_that_counts() {
    let fixture = Fixture::with_config("max_ttl = \"8s\"\ndefault_ttl = \"8s\"");
    let folder = JobFolder::new();
    let wrapper = folder.spawn(exec(&fixture, &["--ttl", "1h", "--grace", "1h"], &["sh", "stubborn", "job"]));
    let job = folder.pid("job");
    tools::signal(fixture.lockgate.pid(), Signal::SIGSTOP);
    eventually("the lease ends", || fixture.holder("deploy").is_none().then_some(()));
    assert_eq!(state(job), None);
    assert_eq!(wait_for_exit(wrapper).0, Some(128 + 9));
}

#[test]
fn a_user_who_may_only_acquire_can_wait_and_run_a_job() {
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(users.path(), "user default on nopass +@all ~* &*\nuser ci on >pw +lock.acquire ~*\n").unwrap();
    let fixture = Fixture::with_config(&format!("[acl]\nfile = {:?}", users.path()));
    let url = format!("redis://ci:pw@{}", fixture.lockgate.addr());
    fixture.client().acquires("deploy", "ann");
    let wrapper = exec_at(&url, &["--ttl", "10m"], &["echo", "ran"]).spawn().unwrap();
    fixture.await_waiters("deploy", 1);
    fixture.client().releases("deploy", "ann");
    assert_eq!(wait_for_exit(wrapper), (Some(0), "ran\n".to_owned()));
    fixture.await_free("deploy");
}

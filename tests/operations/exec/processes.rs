//! No process of a job outlives its lock.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::exec::{JobFolder, binary, exec, state, wait_for_exit};
use lockgate_testkit::{Fixture, Reply, eventually, tools};

const NAMES: [&str; 4] = ["child", "daemon", "stubborn", "stopped"];
/// Starts one process for each of [`NAMES`], and goes on running.
const PROCESS_TREE_SCRIPT: &str = "ulimit -c 0; sh work child & (setsid sh work daemon &); (setsid sh stubborn stubborn &); sh work stopped & \
                      while :; do sleep 0.02; done";

#[derive(Debug, Clone, Copy)]
enum Ending {
    ToWrapper(Signal),
    ToGroup(Signal),
    SupervisorKilled,
}

#[test]
fn the_next_holder_is_granted_only_when_the_last_process_is_gone() {
    let fixture = Fixture::new();
    let endings = [
        (Ending::ToWrapper(Signal::SIGTERM), Some(143)),
        (Ending::ToWrapper(Signal::SIGHUP), Some(129)),
        (Ending::ToWrapper(Signal::SIGKILL), None),
        (Ending::ToGroup(Signal::SIGTERM), Some(143)),
        (Ending::ToGroup(Signal::SIGKILL), None),
        (Ending::SupervisorKilled, Some(1)),
    ];
    for (ending, expected) in endings {
        let folder = JobFolder::new();
        let wrapper =
            folder.spawn(exec(&fixture, &["--grace", "200ms", "--ttl", "10m"], &["sh", "-c", PROCESS_TREE_SCRIPT]));
        let pids = NAMES.map(|name| folder.pid(name));
        tools::signal(pids[3], Signal::SIGSTOP);
        let mut next = fixture.client();
        next.send_waiting_acquire("deploy", "next");
        fixture.await_waiters("deploy", 1);
        match ending {
            Ending::ToWrapper(signal) => tools::signal(wrapper.id(), signal),
            Ending::ToGroup(signal) => killpg(Pid::from_raw(wrapper.id().cast_signed()), signal).unwrap(),
            Ending::SupervisorKilled => tools::signal(parent(parent(pids[0])), Signal::SIGKILL),
        }
        next.expect_grant();
        assert_eq!(pids.map(state), [None; 4], "{ending:?}: {NAMES:?}");
        let (code, wrote) = wait_for_exit(wrapper);
        assert_eq!(code, expected, "{ending:?}: {wrote}");
        assert!(wrote.contains("stopping") || wrote.contains("was killed"), "{ending:?}: {wrote}");
        next.releases("deploy", "next");
    }
}

fn parent(pid: u32) -> u32 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit_once(") ").unwrap().1.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_process_that_is_left_behind_can_clean_up_under_the_lock() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let script = "(trap 'sh work cleanup; exit' TERM; touch ready; while :; do sleep 0.02; done) & \
                  while [ ! -e ready ]; do sleep 0.02; done; kill $$";
    let wrapper = folder.spawn(exec(&fixture, &["--grace", "10m"], &["sh", "-c", script]));
    let cleanup = folder.pid("cleanup");
    assert_eq!(fixture.client().run("LOCK.ACQUIRE deploy next WAIT 300"), Reply::Nil);
    tools::signal(cleanup, Signal::SIGKILL);
    assert_eq!(wait_for_exit(wrapper).0, Some(143));
    assert_eq!(fixture.holder("deploy"), None);
}

#[test]
fn the_job_is_supervised_while_exec_is_stopped() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let wrapper = folder.spawn(exec(&fixture, &[], &["sh", "work", "job"]));
    let job = folder.pid("job");
    tools::signal(wrapper.id(), Signal::SIGSTOP);
    assert_eq!(fixture.client().run("LOCK.FORCE deploy"), Reply::Int(1));
    let stopped = crate::exec::poll_until(lockgate_testkit::TIMEOUT, || state(job).is_none().then_some(()));
    tools::signal(wrapper.id(), Signal::SIGCONT);
    assert!(stopped.is_some(), "the job runs without its lock");
    assert_eq!(wait_for_exit(wrapper).0, Some(143));
}

#[test]
fn a_signal_ends_the_wait_and_leaves_no_waiter() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("deploy", "ann");
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let wrapper = exec(&fixture, &[], &["echo", "ran"]).spawn().unwrap();
        fixture.await_waiters("deploy", 1);
        tools::signal(wrapper.id(), signal);
        let output = wrapper.wait_with_output().unwrap();
        assert_eq!((output.status.signal(), output.stdout.as_slice()), (Some(signal as i32), &b""[..]));
        fixture.await_waiters("deploy", 0);
    }
}

#[test]
fn a_signal_at_any_moment_of_the_start_leaves_the_lock_free() {
    let fixture = Fixture::new();
    for round in 0..40 {
        let wrapper = exec(&fixture, &["--ttl", "10m"], &["sleep", "600"]).spawn().unwrap();
        // The sleep only varies the timing. The result must be the same for every delay.
        std::thread::sleep(std::time::Duration::from_millis(round));
        tools::signal(wrapper.id(), if round % 2 == 0 { Signal::SIGTERM } else { Signal::SIGKILL });
        wait_for_exit(wrapper);
        fixture.await_free("deploy");
    }
}

#[test]
fn ignored_signals_do_not_disturb_exec() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("deploy", "ann");
    let mut nohup = Command::new("env");
    nohup.args(["--ignore-signal=HUP,CHLD", &binary(), "exec", "deploy", "--connect"]);
    let mut wrapper =
        nohup.arg(format!("redis://{}", fixture.lockgate.addr())).args(["--", "sh", "-c", "exit 7"]).spawn().unwrap();
    fixture.await_waiters("deploy", 1);
    tools::signal(wrapper.id(), Signal::SIGHUP);
    ann.releases("deploy", "ann");
    assert_eq!(eventually("it exits", || wrapper.try_wait().unwrap()).code(), Some(7));
}

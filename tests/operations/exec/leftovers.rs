//! The processes that the command leaves running when it exits.

use std::io::{BufRead, BufReader};
use std::process::Child;

use nix::sys::signal::Signal;

use super::{JobFolder, exec, state, wait_for_exit};
use lockgate_testkit::{Fixture, Reply, tools};

/// Runs a script that leaves `job` and `daemon` running, and waits until `exec` says that it waits.
fn leave_running(fixture: &Fixture, folder: &JobFolder, options: &[&str], job: &str) -> (Child, [u32; 2]) {
    let script = format!("{job} & setsid sh work daemon & while [ ! -e daemon.pid ]; do sleep 0.02; done");
    let mut wrapper = folder.spawn(exec(fixture, options, &["sh", "-c", &script]));
    let pids = ["job", "daemon"].map(|name| folder.pid(name));
    let mut notice = String::new();
    BufReader::with_capacity(1, wrapper.stderr.as_mut().unwrap()).read_line(&mut notice).unwrap();
    assert!(notice.contains("keeping 'deploy'") && notice.contains(&format!("({})", pids[0])), "{notice}");
    (wrapper, pids)
}

#[test]
fn a_process_substitution_writes_all_of_its_output_under_the_lock() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let after_the_shell = "while kill -0 $$ 2>/dev/null; do sleep 0.02; done";
    let probe = format!("redis-cli -p {} exists deploy", fixture.server.port());
    let script = format!("printf 'b\\na\\n' | tee >({{ {after_the_shell}; sort; {probe}; }} >sorted) >/dev/null");
    let wrapper = folder.spawn(exec(&fixture, &[], &["bash", "-c", &script]));
    assert_eq!(wait_for_exit(wrapper).0, Some(0));
    assert_eq!(std::fs::read_to_string(folder.0.path().join("sorted")).unwrap(), "a\nb\n1\n");
}

#[test]
fn exec_keeps_the_lock_for_a_background_job_but_not_for_a_daemon() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let (wrapper, [job, daemon]) = leave_running(&fixture, &folder, &[], "nohup sh work job");
    tools::signal(wrapper.id(), Signal::SIGHUP);
    assert_eq!(fixture.client().run("LOCK.ACQUIRE deploy next WAIT 300"), Reply::Nil);
    tools::signal(job, Signal::SIGKILL);
    assert_eq!(wait_for_exit(wrapper), (Some(0), String::new()));
    assert!(state(daemon).is_some() && fixture.holder("deploy").is_none());
}

#[test]
fn with_close_every_process_goes_on_without_the_lock() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let wrapper = folder.spawn(exec(&fixture, &["-o"], &["sh", "-c", "sh work job & exit 129"]));
    assert_eq!(wait_for_exit(wrapper), (Some(129), String::new()));
    assert!(state(folder.pid("job")).is_some() && fixture.holder("deploy").is_none());
}

#[test]
fn a_background_job_that_is_stopped_is_no_success_and_a_daemon_is_spared() {
    let endings = [
        (None, 1, "is lost"),
        (Some(Signal::SIGTERM), 143, "SIGTERM; stopping"),
        (Some(Signal::SIGUSR1), 138, "SIGUSR1 has killed"),
    ];
    let fixture = Fixture::new();
    for (signal, expected, reason) in endings {
        let folder = JobFolder::new();
        let (wrapper, [job, daemon]) = leave_running(&fixture, &folder, &["--grace", "100ms"], "sh stubborn job");
        match signal {
            Some(signal) => tools::signal(wrapper.id(), signal),
            None => assert_eq!(fixture.client().run("LOCK.FORCE deploy"), Reply::Int(1)),
        }
        let (code, wrote) = wait_for_exit(wrapper);
        assert!(code == Some(expected) && wrote.contains(reason), "{signal:?}: {code:?}, {wrote}");
        assert!(state(job).is_none() && state(daemon).is_some(), "{signal:?}");
        fixture.await_free("deploy");
    }
}

#[test]
fn max_time_also_ends_the_wait_for_a_background_job() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let wrapper = folder.spawn(exec(&fixture, &["--max-time", "3s"], &["sh", "-c", "sh work job &"]));
    let job = folder.pid("job");
    let (code, wrote) = wait_for_exit(wrapper);
    assert!(code == Some(124) && wrote.contains("--max-time") && state(job).is_none(), "{code:?}: {wrote}");
}

#[test]
fn a_loss_before_the_command_exits_stops_daemons_too_even_with_close() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let wrapper = folder.spawn(exec(&fixture, &["-o"], &["sh", "-c", "setsid sh work daemon & sh work job"]));
    let pids = ["job", "daemon"].map(|name| folder.pid(name));
    fixture.client().run("LOCK.FORCE deploy");
    assert_eq!(wait_for_exit(wrapper).0, Some(143));
    assert_eq!(pids.map(state), [None; 2]);
}

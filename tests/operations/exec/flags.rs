//! The flags that `exec` shares with flock(1), and `--meta`.

use super::{exec, start_script};
use lockgate_testkit::{Fixture, Reply, tools};
use nix::sys::signal::Signal;

#[test]
fn the_flags_of_flock_limit_the_wait_and_set_the_exit_status() {
    let fixture = Fixture::new();
    let run = |options: &[&str]| {
        let output = exec(&fixture, options, &["true"]).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    assert_eq!(run(&["-n"]), (0, String::new()));
    fixture.client().acquires("deploy", "ann");
    assert_eq!(run(&["-n"]), (75, "lockgate: 'deploy' was not free\n".into()));
    for seconds in ["0.05", ".05", "50ms"] {
        assert_eq!(run(&["-w", seconds]), (75, "lockgate: 'deploy' was not free within 50ms\n".into()));
    }
    assert_eq!(run(&["-w", "0", "-E", "0"]).0, 0);
    for wrong in [&["-w", "soon"][..], &["-w", ""], &["-n", "-w", "1"], &["-w", "1", "--wait", "1s"]] {
        assert_eq!(run(wrong).0, 2, "{wrong:?}");
    }
}

#[test]
fn meta_is_stored_with_the_lock() {
    let fixture = Fixture::new();
    let mut child = start_script(&fixture, &["--meta", "build 418"], "ready; exec sleep 600");
    let meta = fixture.client().run("LOCK.INFO deploy").field("meta");
    tools::signal(child.id(), Signal::SIGTERM);
    child.wait().unwrap();
    assert_eq!(meta, Reply::bulk("build 418"));
}

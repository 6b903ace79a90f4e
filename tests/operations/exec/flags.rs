//! The flags that `exec` shares with flock(1), and `--meta`, `--quiet` and `--max-time`.

use super::{JobFolder, binary, exec, start_script, state, wait_for_exit};
use lockgate_testkit::{Fixture, Reply, tools};
use nix::sys::signal::Signal;
use std::process::Command;

#[test]
fn the_flags_of_flock_limit_the_wait_and_set_the_exit_status() {
    let fixture = Fixture::new();
    let run = |options: &[&str]| {
        let output = exec(&fixture, options, &["true"]).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    assert_eq!(run(&["-n"]), (0, String::new()));
    let said = run(&["--verbose"]).1;
    assert!(said.contains("getting the lock took") && said.contains("executing true"), "{said}");
    fixture.client().acquires("deploy", "ann");
    assert_eq!(run(&["-n"]), (75, "lockgate: 'deploy' was not free\n".into()));
    for seconds in ["0.05", ".05", "50ms"] {
        assert_eq!(run(&["-w", seconds]), (75, "lockgate: 'deploy' was not free within 50ms\n".into()));
    }
    assert_eq!(run(&["-n", "--quiet"]), (75, String::new()));
    assert_eq!(run(&["-w", "0", "-E", "0"]).0, 0);
    for (options, code, within) in [
        ("-n -w 500", 75, ""),
        ("-w 500 -n -n", 75, ""),
        ("-w 0.033333", 75, " within 34ms"),
        ("-w 500 --wait 10m --timeout 5e-2", 75, " within 50ms"),
        ("-w +.05 -s -s -x -x -o -o", 75, " within 50ms"),
        ("--non -E 3 -E 4 -w 99999999999", 4, ""),
    ] {
        let said = format!("lockgate: 'deploy' was not free{within}\n");
        assert_eq!(run(&options.split(' ').collect::<Vec<_>>()), (code, said), "{options}");
    }
    for wrong in [&["-w", "soon"][..], &["-w", ""], &["-w", "inf"], &["-w=-1"], &["-F"]] {
        assert_eq!(run(wrong).0, 2, "{wrong:?}");
    }
}

#[test]
fn exec_stands_in_place_of_flock() {
    let fixture = Fixture::new();
    let run = |line: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("{} exec {line}", binary())]).env_clear().env("PATH", "/usr/bin:/bin");
        let output = shell.env("LOCKGATE_CONNECT", fixture.lockgate.addr().to_string()).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    for (line, printed) in [
        ("-n /tmp/a.lock echo -n -w --quiet -- --help", "-w --quiet -- --help"),
        ("-xn /var/lock/a -c 'echo $LOCKGATE_KEY | tr a b'", "/vbr/lock/b\n"),
        ("-w 10 -E 0 -e /tmp/a.lock sh -c 'echo $0' -c", "-c\n"),
        ("-w10 -o --verbose -s -x a --command 'echo ran'", "ran\n"),
        ("--exclusive --wait 10 a --ttl 1m -- echo ran", "ran\n"),
    ] {
        assert_eq!(run(line), (0, printed.into()), "{line}");
    }
    for wrong in ["-n 9", "a -c", "a -c true more", "a -c true -c true", "a --unknown true"] {
        assert_eq!(run(wrong).0, 2, "{wrong}");
    }
}

#[test]
fn max_time_stops_the_whole_job() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let script = "trap '' TERM; sh work child & wait";
    let wrapper = folder.spawn(exec(&fixture, &["--max-time", "3s", "--grace", "100ms"], &["sh", "-c", script]));
    let child = folder.pid("child");
    let (code, wrote) = wait_for_exit(wrapper);
    assert!(code == Some(124) && wrote.contains("--max-time"), "{code:?}: {wrote}");
    assert_eq!((state(child), fixture.holder("deploy")), (None, None));
    assert_eq!(
        wait_for_exit(exec(&fixture, &["--max-time", "1h"], &["sh", "-c", "exit 7"]).spawn().unwrap()).0,
        Some(7)
    );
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

#[test]
fn a_cancelled_wait_says_so_and_is_no_busy_lock() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("deploy", "ann");
    let child = exec(&fixture, &["-E", "0", "--quiet"], &["echo", "ran"]).spawn().unwrap();
    fixture.await_waiters("deploy", 1);
    let owner = ann.run("LOCK.QUEUE deploy").items()[0].field("owner").text();
    assert_eq!(ann.run(&format!("LOCK.CANCEL deploy {owner}")), Reply::Int(1));
    assert_eq!(wait_for_exit(child), (Some(1), "lockgate: the wait for 'deploy' was cancelled\n".into()));
}

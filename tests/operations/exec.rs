//! `lockgate exec`, which runs a command under a lock.

mod at_least;
mod flags;
mod leases;
mod leftovers;
mod nodes;
mod processes;
mod queues;
mod reconnections;
mod terminal;

use lockgate_testkit::{Fixture, Reply, eventually, poll_until, tools};
use nix::sys::signal::Signal;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

fn binary() -> String {
    std::env::var("LOCKGATE_BINARY").unwrap_or(env!("CARGO_BIN_EXE_lockgate").into())
}

fn exec(fixture: &Fixture, options: &[&str], command: &[&str]) -> Command {
    exec_at(&format!("redis://{}", fixture.lockgate.addr()), options, command)
}

fn exec_at(url: &str, options: &[&str], command: &[&str]) -> Command {
    let mut exec = Command::new(binary());
    exec.env("LOCKGATE_CONNECT", url).args(["exec", "deploy"]).args(options).arg("--").args(command);
    exec.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    exec
}

/// Starts a shell script under the lock, and waits until it reaches the word `ready`.
#[track_caller]
fn start_script(fixture: &Fixture, options: &[&str], script: &str) -> Child {
    let folder = tempfile::tempdir().unwrap();
    let ready = folder.path().join("ready");
    let script = script.replace("ready", &format!("touch {}", ready.display()));
    let child = exec(fixture, options, &["sh", "-c", &script]).spawn().unwrap();
    eventually("the command runs", || ready.exists().then_some(()));
    child
}

/// A folder in which a job's processes record their IDs. Those that are left are killed when it is dropped.
struct JobFolder(tempfile::TempDir);

impl JobFolder {
    /// `sh work NAME` records its ID and sleeps; `sh stubborn NAME` also ignores the signals that ask it to exit.
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let work = "echo $$ > $1.new; mv $1.new $1.pid; exec sleep 600 </dev/null >/dev/null 2>&1";
        std::fs::write(folder.path().join("work"), work).unwrap();
        std::fs::write(folder.path().join("stubborn"), format!("trap '' TERM HUP INT QUIT; {work}")).unwrap();
        JobFolder(folder)
    }

    /// Starts `exec` in this folder, in a process group of its own.
    fn spawn(&self, mut exec: Command) -> Child {
        exec.current_dir(self.0.path()).process_group(0).spawn().unwrap()
    }

    /// Waits until the process has recorded its ID.
    #[track_caller]
    fn pid(&self, name: &str) -> u32 {
        let file = self.0.path().join(format!("{name}.pid"));
        eventually(&format!("'{name}' runs"), || std::fs::read_to_string(&file).ok()?.trim().parse().ok())
    }

    fn touch(&self, name: &str) {
        std::fs::write(self.0.path().join(name), "").unwrap();
    }
}

impl Drop for JobFolder {
    fn drop(&mut self) {
        let files = std::fs::read_dir(self.0.path()).into_iter().flatten().flatten();
        let pids = files.filter_map(|file| std::fs::read_to_string(file.path()).ok()?.trim().parse().ok());
        for pid in
            pids.filter(|pid| std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == self.0.path()))
        {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Returns the process's state letter from `/proc`, or `None` once it has exited.
fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next().filter(|state| !matches!(state, 'Z' | 'X'))
}

/// Waits for the process to exit, and returns its exit code and output, without the notice that only a long wait has.
#[track_caller]
fn wait_for_exit(mut child: Child) -> (Option<i32>, String) {
    let status = poll_until(Duration::from_secs(20), || child.try_wait().unwrap());
    if status.is_none() {
        let _ = child.kill();
    }
    let mut out = String::new();
    let mut err = String::new();
    child.stdout.take().unwrap().read_to_string(&mut out).unwrap();
    child.stderr.take().unwrap().read_to_string(&mut err).unwrap();
    let err: String = err.split_inclusive('\n').filter(|line| !line.starts_with("lockgate: waiting for ")).collect();
    (status.unwrap_or_else(|| panic!("it did not end: {out}{err}")).code(), out + &err)
}

#[test]
fn the_command_runs_under_the_lock_and_its_status_is_the_answer() {
    let fixture = Fixture::new();
    let child = exec(&fixture, &[], &["sh", "-c", "echo fence=$LOCKGATE_FENCE key=$LOCKGATE_KEY; sleep 0.3; exit 7"])
        .spawn()
        .unwrap();
    let mut observer = fixture.client();
    let held = eventually("the lock is held", || match observer.run("LOCK.INFO deploy").field("fence") {
        Reply::Int(fence) => Some(fence),
        _ => None,
    });
    let (code, wrote) = wait_for_exit(child);
    assert_eq!(
        (code, wrote.as_str()),
        (Some(7), format!("fence={held} key=deploy\n").as_str()),
        "nothing is said in a pipe"
    );
    assert_eq!(observer.run("EXISTS deploy"), Reply::Int(0), "it is let go of");
}

#[test]
fn later_jobs_queue_and_a_timeout_is_reported() {
    let fixture = Fixture::new();
    let mut holder = fixture.client();
    assert!(holder.run("LOCK.ACQUIRE deploy holder TTL 60000").int() > 0);
    let (code, wrote) = wait_for_exit(exec(&fixture, &["--wait", "200ms"], &["true"]).spawn().unwrap());
    assert_eq!(code, Some(75), "{wrote}");
    assert!(wrote.contains("'deploy' was not free"), "{wrote}");
    let low = exec(
        &fixture,
        &["--priority", "low"],
        &["sh", "-c", "redis-cli -h 127.0.0.1 -p $0 rpush order low", &fixture.lockgate.port().to_string()],
    )
    .spawn()
    .unwrap();
    fixture.await_waiters("deploy", 1);
    let high = exec(
        &fixture,
        &["--priority", "high"],
        &["sh", "-c", "redis-cli -h 127.0.0.1 -p $0 rpush order high", &fixture.lockgate.port().to_string()],
    )
    .spawn()
    .unwrap();
    fixture.await_waiters("deploy", 2);
    assert_eq!(holder.run("LOCK.RELEASE deploy holder"), Reply::Int(1));
    assert_eq!((wait_for_exit(high).0, wait_for_exit(low).0), (Some(0), Some(0)));
    assert_eq!(holder.run("LRANGE order 0 -1"), Reply::Array(vec![Reply::bulk("high"), Reply::bulk("low")]));
}

#[test]
fn a_short_lease_is_kept_for_as_long_as_the_command_runs() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let script = "echo $$ > job.pid; while [ ! -e finish ]; do sleep 0.02; done";
    let child = folder.spawn(exec(&fixture, &["--ttl", "10ms"], &["sh", "-c", script]));
    folder.pid("job");
    assert_eq!(fixture.client().run("LOCK.ACQUIRE deploy next WAIT 1500"), Reply::Nil);
    folder.touch("finish");
    assert_eq!(wait_for_exit(child), (Some(0), String::new()));
}

#[test]
fn a_lost_lock_ends_the_command() {
    let fixture = Fixture::new();
    let options = ["--ttl", "600ms", "--grace", "300ms"];
    let child = start_script(&fixture, &options, "trap 'echo told; exit 0' TERM; ready; while :; do sleep 0.05; done");
    let lost = Instant::now();
    assert_eq!(fixture.direct_client().run("DEL deploy"), Reply::Int(1));
    let (code, wrote) = wait_for_exit(child);
    assert!(lost.elapsed() < Duration::from_secs(2), "{:?}", lost.elapsed());
    assert_eq!(code, Some(1), "it is no success: {wrote}");
    assert!(wrote.contains("told") && wrote.contains("the lock 'deploy' is lost"), "{wrote}");
    // A command that ignores `SIGTERM` is killed after the grace period.
    let child = start_script(&fixture, &options, "trap '' TERM; ready; while :; do sleep 0.05; done");
    assert_eq!(fixture.direct_client().run("DEL deploy"), Reply::Int(1));
    let (code, wrote) = wait_for_exit(child);
    assert_eq!(code, Some(128 + 9), "{wrote}");
}

#[test]
fn what_a_command_has_started_ends_with_the_lock_as_well() {
    let fixture = Fixture::new();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("work");
    let script =
        format!("ready; sh -c 'trap \"\" HUP; while :; do date +%N > {}; sleep 0.01; done' & wait", file.display());
    let child = start_script(&fixture, &["--grace", "500ms"], &script);
    let work = || std::fs::read_to_string(&file).unwrap_or_default();
    eventually("it works", || (!work().is_empty()).then_some(()));
    assert_eq!(fixture.client().run("LOCK.FORCE deploy"), Reply::Int(1));
    wait_for_exit(child);
    let last = work();
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(work(), last, "nothing works on without the lock");
}

#[test]
fn a_wait_goes_on_beyond_what_one_call_may_wait() {
    let fixture = Fixture::with_config("max_wait = \"300ms\"");
    let mut holder = fixture.client();
    assert!(holder.run("LOCK.ACQUIRE deploy holder TTL 60000").int() > 0);
    let child = exec(&fixture, &["--wait", "60s"], &["true"]).spawn().unwrap();
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(holder.run("LOCK.RELEASE deploy holder"), Reply::Int(1));
    let (code, wrote) = wait_for_exit(child);
    assert_eq!(code, Some(0), "{wrote}");
}

#[test]
fn a_command_ends_within_a_second_of_the_loss_however_long_the_lease_is() {
    let fixture = Fixture::new();
    for loss in ["DEL deploy", "SET deploy thief PX 60000", "FLUSHALL"] {
        let child = start_script(&fixture, &["--ttl", "10m"], "ready; exec sleep 30");
        fixture.direct_client().run(loss);
        let lost = Instant::now();
        let (code, wrote) = wait_for_exit(child);
        assert!(lost.elapsed() < Duration::from_secs(3), "{loss}: {:?}", lost.elapsed());
        assert_eq!(code, Some(128 + 15), "{loss}: {wrote}");
        fixture.direct_client().run("DEL deploy");
    }
}

#[test]
fn where_lockgate_ends_the_lock_is_lost() {
    let fixture = Fixture::new();
    let child = start_script(&fixture, &["--ttl", "1s"], "ready; exec sleep 30");
    tools::signal(fixture.lockgate.pid(), Signal::SIGKILL);
    let (code, wrote) = wait_for_exit(child);
    assert_eq!(code, Some(128 + 15), "{wrote}");
    assert!(wrote.contains("is lost"), "{wrote}");
}

#[test]
fn signals_are_passed_on_and_a_killed_wrapper_frees_the_lock() {
    let fixture = Fixture::new();
    let child = start_script(&fixture, &[], "trap 'exit 5' TERM; ready; while :; do sleep 0.05; done");
    tools::signal(child.id(), Signal::SIGTERM);
    assert_eq!(wait_for_exit(child).0, Some(5));
    let child = start_script(&fixture, &[], "ready; exec sleep 2");
    tools::signal(child.id(), Signal::SIGKILL);
    fixture.await_free("deploy");
    drop(child);
}

#[test]
fn failures_to_run_are_reported() {
    let fixture = Fixture::new();
    let (code, wrote) = wait_for_exit(exec(&fixture, &[], &["/no/such/program"]).spawn().unwrap());
    assert_eq!(code, Some(127), "{wrote}");
    assert!(wrote.contains("cannot run /no/such/program"), "{wrote}");
    assert_eq!(fixture.client().run("EXISTS deploy"), Reply::Int(0));
    let (code, _) = wait_for_exit(exec(&fixture, &["--wait", "soon"], &["true"]).spawn().unwrap());
    assert_eq!(code, Some(2));
    let mut nobody = exec(&fixture, &[], &["true"]);
    nobody.env("LOCKGATE_CONNECT", format!("redis://127.0.0.1:{}", lockgate_testkit::server::free_port()));
    let (code, wrote) = wait_for_exit(nobody.spawn().unwrap());
    assert_eq!(code, Some(1), "{wrote}");
    assert!(wrote.contains("127.0.0.1:"), "{wrote}");
}

#[test]
fn on_a_terminal_the_position_and_the_holder_are_shown() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE deploy ann TTL 600000");
    let screen = tempfile::NamedTempFile::new().unwrap();
    let line = format!("{} exec deploy --connect redis://{} -- true", binary(), fixture.lockgate.addr());
    let mut script = Command::new("script");
    script.args(["-qefc", &line]).arg(screen.path());
    let child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the position is shown", || {
        std::fs::read_to_string(screen.path()).ok()?.find("position 1; held by ann")
    });
    ann.run("LOCK.RELEASE deploy ann");
    assert_eq!(wait_for_exit(child).0, Some(0));
}

#[test]
fn an_empty_key_is_a_usage_error() {
    let fixture = Fixture::new();
    let url = format!("redis://{}", fixture.lockgate.addr());
    let output = Command::new(binary()).args(["exec", "", "--connect", &url, "--", "echo", "ran"]).output().unwrap();
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(2), &b""[..]), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("the key is empty"), "{output:?}");
}

#[test]
fn control_characters_are_never_echoed() {
    let fixture = Fixture::new();
    let url = format!("redis://{}", fixture.lockgate.addr());
    let key = "a\x1b[2J\u{9b}b";
    let run = |options: &[&str], command: &[&str]| {
        let mut exec = Command::new(binary());
        let output =
            exec.args(["exec", key, "--connect", &url]).args(options).arg("--").args(command).output().unwrap();
        let wrote = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(wrote.contains("x1b[2J") && !wrote.trim_end().contains(char::is_control), "{wrote:?}");
    };
    run(&[], &[key]);
    let lose = format!("redis-cli -p {} del \"$LOCKGATE_KEY\"; exec sleep 600", fixture.server.port());
    run(&[], &["sh", "-c", &lose]);
    fixture.client().call(&["LOCK.ACQUIRE", key, "ann"]);
    run(&["--wait", "0s"], &["true"]);
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let refused = exec_at(&format!("redis://{}", server.local_addr().unwrap()), &[], &["true"]).spawn().unwrap();
    let (mut connection, _) = server.accept().unwrap();
    // One error for `HELLO 3`, and one for the handshake in RESP2.
    std::io::Write::write_all(&mut connection, &b"-ERR \x1b[2J\r\n".repeat(2)).unwrap();
    let (_, wrote) = wait_for_exit(refused);
    assert!(wrote.ends_with("ERR \\x1b[2J\n"), "{wrote:?}");
}

//! `exec` in an interactive shell on a pseudo-terminal.

use std::io::Write;
use std::process::{Child, Command, Stdio};

use crate::exec::{JobFolder, binary, state};
use lockgate_testkit::{Fixture, TIMEOUT, eventually, poll_until};

/// `bash -i` on a terminal. `$X` is `lockgate exec deploy --`.
struct Terminal {
    script: Child,
    folder: JobFolder,
}

impl Terminal {
    fn new(fixture: &Fixture) -> Self {
        let folder = JobFolder::new();
        let mut script = Command::new("env");
        script.args(["--default-signal", "script", "-qefc", "exec bash --norc --noprofile --noediting -i", "screen"]);
        script.env("LOCKGATE_CONNECT", format!("redis://{}", fixture.lockgate.addr()));
        script.env("X", format!("{} exec deploy --", binary())).env("HISTFILE", "");
        script.stdin(Stdio::piped()).stdout(Stdio::null());
        Terminal { script: folder.spawn(script), folder }
    }

    fn type_in(&mut self, keys: &str) {
        self.script.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    fn screen(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.folder.0.path().join("screen")).unwrap_or_default()).into_owned()
    }

    #[track_caller]
    fn await_text(&self, text: &str) {
        let found = poll_until(TIMEOUT, || self.screen().contains(text).then_some(()));
        assert!(found.is_some(), "no {text:?} in {:?}", self.screen());
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

#[test]
fn ctrl_c_stops_a_shell_loop_whether_exec_runs_or_waits() {
    let fixture = Fixture::new();
    let mut terminal = Terminal::new(&fixture);
    for (job, prefix) in [("plain", ""), ("own-group", "timeout 600")] {
        terminal.type_in(&format!("bash -c 'while :; do $X {prefix} sh work {job}; done'\n"));
        terminal.folder.pid(job);
        terminal.type_in("\x03");
        terminal.type_in(&format!("echo {job}=$?\n"));
        terminal.await_text(&format!("{job}=130"));
        assert_eq!(fixture.holder("deploy"), None);
    }
    fixture.client().acquires("deploy", "ann");
    terminal.type_in("bash -c 'while :; do $X true; done'\n");
    fixture.await_waiters("deploy", 1);
    terminal.type_in("\x03");
    terminal.type_in("echo waiting=$?\n");
    terminal.await_text("waiting=130");
}

#[test]
fn a_job_reads_the_terminal_gets_ctrl_c_once_and_can_be_suspended() {
    let fixture = Fixture::new();
    let mut terminal = Terminal::new(&fixture);
    let job = "trap 'n=$((n + 1)); echo interrupt $n' INT; echo $$ > job.pid
               until read -r line; do :; done; echo \"read $line after $n\"; exit 5";
    std::fs::write(terminal.folder.0.path().join("job"), job).unwrap();
    terminal.type_in("$X sh job\n");
    let job = terminal.folder.pid("job");
    eventually("the job reads", || (state(job) == Some('S')).then_some(()));
    terminal.type_in("\x03");
    terminal.await_text("interrupt 1");
    terminal.type_in("\x1a");
    terminal.await_text("Stopped");
    eventually("the job is stopped", || (state(job) == Some('T')).then_some(()));
    assert!(fixture.holder("deploy").is_some());
    terminal.type_in("fg; echo status=$?\n");
    eventually("the job continues", || (state(job) != Some('T')).then_some(()));
    terminal.type_in("hello\n");
    terminal.await_text("read hello after 1");
    terminal.await_text("status=5");
    terminal.type_in("yes | $X tr y n | head -n 1; echo \"pipeline=${PIPESTATUS[*]}\"\n");
    terminal.await_text("pipeline=141 141 0");
}

#[test]
fn a_hangup_reaches_the_job_if_exec_leads_the_session() {
    let fixture = Fixture::new();
    let mut terminal = Terminal::new(&fixture);
    terminal.type_in("exec $X sh work job\n");
    let job = terminal.folder.pid("job");
    terminal.script.kill().unwrap();
    fixture.await_free("deploy");
    assert_eq!(state(job), None);
}

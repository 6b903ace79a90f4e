//! Runs a client-library script that keeps sending commands and must survive server faults. The script prints a line after each step, exits
//! when its stdin closes, and prints `rode it out` last.

use super::{TIMEOUT, poll_until, tools};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// How long a script may take to start on a heavily loaded machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

pub struct ClientScript {
    child: Child,
    steps: Receiver<String>,
}

impl ClientScript {
    /// Runs a script from `tests/clients`.
    pub fn start(file: &str, arguments: &[&str]) -> Self {
        let mut command = tools::client_script(file);
        command.args(arguments);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let mut child = command.spawn().expect("scripts/setup-tests.sh has run");
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, steps) = channel();
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Self { child, steps }
    }

    #[track_caller]
    pub fn assert_progress(&self) {
        // Discard earlier output, which does not prove that the script still makes progress.
        while self.steps.try_recv().is_ok() {}
        for _ in 0..3 {
            self.steps.recv_timeout(STARTUP_TIMEOUT).expect("the program goes on");
        }
    }

    /// Closes the script's stdin, asserts that it exits successfully, and returns its last line.
    #[track_caller]
    pub fn finish(mut self) -> String {
        drop(self.child.stdin.take());
        let status = poll_until(TIMEOUT, || self.child.try_wait().unwrap());
        let _ = self.child.kill();
        let output: Vec<String> = self.steps.iter().collect();
        assert!(status.is_some_and(|status| status.success()), "{status:?}; it said {output:?}");
        let last = output.last().cloned().unwrap_or_default();
        assert!(last.starts_with("rode it out"), "{output:?}");
        last
    }
}

impl Drop for ClientScript {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

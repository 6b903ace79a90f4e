//! The command and all its descendants, as the supervisor starts, signals and reaps them.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getpgrp, getpid, getppid, setsid};

use super::lock::LockTarget;
use super::process_tree::{self, send_sigkill};
use super::signals::{ReceivedSignal, shell_status};
use super::wrapper::Handoff;
use crate::cli::args::TRAMPOLINE;
use crate::cli::output::{EXIT_USAGE, fail};
use lockgate_telemetry::log::print_error;

/// Lets the trampoline run the command. The supervisor blocks it, so that the trampoline starts with it blocked.
pub(super) const START_SIGNAL: Signal = Signal::SIGURG;
/// Tells the trampoline the supervisor's process ID.
const SUPERVISOR_VARIABLE: &str = "_LOCKGATE_EXEC_SUPERVISOR";

/// A job that has been spawned.
pub(super) struct SupervisedJob {
    command: Pid,
    /// The wrapper's process group, in which the command starts.
    group: Pid,
    /// The command's exit status as a shell reports it, once it has been reaped. Its descendants may still run.
    pub status: Option<u8>,
    /// The processes that have been sent SIGTERM.
    terminated: HashSet<Pid>,
}

impl SupervisedJob {
    /// Spawns the trampoline, and moves this process to a new session. The command runs only after [`SupervisedJob::start`], when a signal
    /// to the wrapper's process group can no longer stop or kill the supervisor.
    pub fn spawn(target: &LockTarget, fence: i64) -> io::Result<SupervisedJob> {
        prctl::set_child_subreaper(true)?;
        let group = getpgrp();
        let child = Command::new("/proc/self/exe")
            .args([TRAMPOLINE, "--"])
            .args(&target.options.command)
            .env_remove(Handoff::VARIABLE)
            .env(SUPERVISOR_VARIABLE, getpid().to_string())
            .env("LOCKGATE_FENCE", fence.to_string())
            .env("LOCKGATE_KEY", &target.options.key)
            .env("LOCKGATE_OWNER", &target.owner)
            .spawn()?;
        setsid()?;
        let command = Pid::from_raw(child.id().cast_signed());
        Ok(SupervisedJob { command, group, status: None, terminated: HashSet::new() })
    }

    pub fn start(&self) {
        let _ = kill(self.command, START_SIGNAL);
    }

    /// Reaps exited processes, and returns whether any process is left.
    pub fn reap(&mut self) -> bool {
        let reaped = process_tree::reap(self.command);
        self.status = self.status.or(reaped.status.map(shell_status));
        reaped.has_children
    }

    /// Sends a signal to the command, unless it has received it from the terminal.
    pub fn forward(&self, ReceivedSignal { signal, is_from_terminal }: ReceivedSignal) {
        if self.status.is_some() {
            return;
        }
        if is_from_terminal {
            // Programs such as `timeout` leave the foreground process group.
            if let Some(group) = getpgid(Some(self.command)).ok().filter(|group| *group != self.group) {
                let _ = killpg(group, signal);
            }
            return;
        }
        let _ = kill(self.command, signal);
        if !matches!(signal, Signal::SIGUSR1 | Signal::SIGUSR2) {
            let _ = kill(self.command, Signal::SIGCONT);
        }
    }

    /// Sends SIGTERM to every process, and continues those that are stopped. Later calls reach only new orphans: the first scan may have
    /// missed a fork, but the children that a process starts in order to clean up are left alone.
    pub fn terminate(&mut self) {
        let (is_first, own_pid) = (self.terminated.is_empty(), getpid());
        for process in process_tree::scan_descendants(&[]) {
            if (is_first || process.parent == own_pid) && self.terminated.insert(process.pid) {
                let _ = kill(process.pid, Signal::SIGTERM);
                let _ = kill(process.pid, Signal::SIGCONT);
            }
        }
    }

    /// Sends SIGKILL to every process. Must be repeated until [`SupervisedJob::reap`] finds none.
    pub fn kill(&self) {
        // The scan takes a while on a busy host, so known processes come first.
        let command = self.status.is_none().then_some(self.command);
        command.into_iter().for_each(send_sigkill);
        process_tree::scan_descendants(&[]).iter().map(|process| process.pid).for_each(send_sigkill);
    }
}

impl Drop for SupervisedJob {
    /// Leaves nothing behind even after a panic.
    fn drop(&mut self) {
        while self.reap() {
            self.kill();
            std::thread::sleep(process_tree::SCAN_INTERVAL);
        }
    }
}

/// The trampoline process: waits for the start signal, unblocks all signals and execs the command.
pub(in crate::cli) fn run_trampoline(command: &[OsString]) -> ExitCode {
    let Some((program, arguments)) = command.split_first() else { return ExitCode::from(EXIT_USAGE) };
    // The last resort if the wrapper and the supervisor are both killed.
    let _ = prctl::set_pdeathsig(Some(Signal::SIGKILL));
    if std::env::var(SUPERVISOR_VARIABLE) != Ok(getppid().to_string()) {
        return fail("the supervisor is gone; the command was not started");
    }
    if let Err(error) = SigSet::from(START_SIGNAL).wait().and_then(|_| SigSet::all().thread_unblock()) {
        return fail(format!("cannot unblock signals: {error}"));
    }
    let error = Command::new(program).args(arguments).env_remove(SUPERVISOR_VARIABLE).exec();
    print_error(format!("cannot run {}: {error}", program.to_string_lossy()));
    // The exit codes that a shell uses for "not found" and "cannot execute".
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

//! Starts, signals and reaps the job of `lockgate exec`: the user's command and all its descendants.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getpgrp, getpid, getppid, getsid, setsid};

use super::holder::Holder;
use super::process_tree::{self, ProcessEntry, send_sigkill};
use super::signals::{ReceivedSignal, shell_exit_code};
use super::wrapper::SupervisorArgs;
use crate::cli::args::EXEC_CHILD_SUBCOMMAND;
use crate::cli::output::{EXIT_USAGE, fail};
use lockgate_telemetry::log::print_error;

/// The supervisor sends this signal to let its child exec the user's command. The child inherits it blocked, so it cannot be missed.
pub(super) const START_COMMAND_SIGNAL: Signal = Signal::SIGURG;
/// The environment variable that passes the supervisor's process ID to its child.
const SUPERVISOR_PID_ENV_VAR: &str = "_LOCKGATE_EXEC_SUPERVISOR";

/// Which descendants of the command belong to the job. The others go on without the lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Members {
    All,
    /// Those that have not made a session of their own, as a daemon does.
    InSession,
    None,
}

/// The user's command and its descendant processes.
pub(super) struct SupervisedJob {
    command_pid: Pid,
    /// The process group of the `lockgate exec` that the user started. The command starts in this group too.
    process_group: Pid,
    /// The session of that group.
    session: Pid,
    /// `All` until the command has exited.
    pub members: Members,
    /// The signals that have killed processes which outlived the command.
    pub fatal_signals: SigSet,
    /// The command's exit status as a shell reports it, once it has been reaped. Its descendants may still run.
    pub exit_status: Option<u8>,
    /// The signal that has killed the command.
    pub killed_by: Option<Signal>,
    pids_sent_sigterm: HashSet<Pid>,
}

impl SupervisedJob {
    /// Spawns the child that will exec the command, then moves this process (the supervisor) to a new session. The child waits for
    /// [`SupervisedJob::start`], so the command never runs while a signal to its process group could also hit the supervisor.
    pub fn spawn(holder: &Holder, key: &str, fence: u64) -> io::Result<SupervisedJob> {
        prctl::set_child_subreaper(true)?;
        let process_group = getpgrp();
        let session = getsid(None)?;
        let child = Command::new("/proc/self/exe")
            .args([EXEC_CHILD_SUBCOMMAND, "--"])
            .args(holder.options.command())
            .env_remove(SupervisorArgs::ENV_VAR)
            .env(SUPERVISOR_PID_ENV_VAR, getpid().to_string())
            .env("LOCKGATE_FENCE", fence.to_string())
            .env("LOCKGATE_KEY", key)
            .env("LOCKGATE_OWNER", &holder.owner)
            .spawn()?;
        setsid()?;
        let command_pid = Pid::from_raw(child.id().cast_signed());
        Ok(SupervisedJob {
            command_pid,
            process_group,
            session,
            members: Members::All,
            fatal_signals: SigSet::empty(),
            exit_status: None,
            killed_by: None,
            pids_sent_sigterm: HashSet::new(),
        })
    }

    pub fn start(&self) {
        let _ = kill(self.command_pid, START_COMMAND_SIGNAL);
    }

    /// Reaps exited processes, and returns whether any process of the job is left.
    pub fn reap_children(&mut self) -> bool {
        let reaped = process_tree::reap_exited_children(self.command_pid);
        self.exit_status = self.exit_status.or(reaped.exit_status.map(shell_exit_code));
        self.killed_by = self.killed_by.or(reaped.exit_status.and_then(|status| status.signal()?.try_into().ok()));
        if self.exit_status.is_some() {
            self.fatal_signals.extend(reaped.fatal_signals);
        }
        reaped.has_children && self.has_members()
    }

    /// Assumes that this process has children.
    fn has_members(&self) -> bool {
        match self.members {
            Members::All => true,
            Members::None => false,
            Members::InSession => {
                let descendants = process_tree::descendant_processes(&[]);
                // `/proc` can hide another user's processes, and those may still be working.
                descendants.is_empty() || descendants.iter().any(|process| self.is_member(process))
            }
        }
    }

    fn is_member(&self, process: &ProcessEntry) -> bool {
        match self.members {
            Members::All => true,
            Members::None => false,
            // A daemon may never reap its zombie. An own zombie counts, because the scan may have missed a child that it has just forked.
            Members::InSession => process.session == self.session && (!process.is_zombie || process.parent == getpid()),
        }
    }

    pub fn processes(&self) -> Vec<ProcessEntry> {
        process_tree::descendant_processes(&[]).into_iter().filter(|process| self.is_member(process)).collect()
    }

    /// Forwards a signal to the command, or after its exit to the rest of the job, unless the terminal has already delivered it there.
    pub fn forward_signal(&self, ReceivedSignal { signal, is_from_terminal }: ReceivedSignal) {
        if self.exit_status.is_some() {
            let has_got_it = |pid| is_from_terminal && getpgid(Some(pid)) == Ok(self.process_group);
            for process in self.processes().iter().filter(|process| !has_got_it(process.pid)) {
                let _ = kill(process.pid, signal);
            }
            return;
        }
        if is_from_terminal {
            // Some programs, such as `timeout`, leave the foreground process group and so miss the terminal's signal.
            if let Some(group) = getpgid(Some(self.command_pid)).ok().filter(|group| *group != self.process_group) {
                let _ = killpg(group, signal);
            }
            return;
        }
        let _ = kill(self.command_pid, signal);
        if !matches!(signal, Signal::SIGUSR1 | Signal::SIGUSR2) {
            let _ = kill(self.command_pid, Signal::SIGCONT);
        }
    }

    /// Sends SIGTERM and SIGCONT to all of the job's processes. Later calls signal only new orphans, which the first scan may have missed.
    /// They spare other new processes, which the job may have started in order to clean up.
    pub fn terminate(&mut self) {
        let is_first = self.pids_sent_sigterm.is_empty();
        let own_pid = getpid();
        for process in self.processes() {
            if (is_first || process.parent == own_pid) && self.pids_sent_sigterm.insert(process.pid) {
                let _ = kill(process.pid, Signal::SIGTERM);
                let _ = kill(process.pid, Signal::SIGCONT);
            }
        }
    }

    /// Sends SIGKILL to all of the job's processes. Must be repeated until [`SupervisedJob::reap_children`] finds none.
    pub fn kill(&self) {
        // Kills the command first, because scanning `/proc` for its descendants is slow on a busy host.
        let command = self.exit_status.is_none().then_some(self.command_pid);
        command.into_iter().for_each(send_sigkill);
        self.processes().iter().map(|process| process.pid).for_each(send_sigkill);
    }
}

impl Drop for SupervisedJob {
    /// Kills all remaining processes of the job, so that none survives a panic.
    fn drop(&mut self) {
        while self.reap_children() {
            self.kill();
            std::thread::sleep(process_tree::PROCESS_SCAN_INTERVAL);
        }
    }
}

/// Runs in the supervisor's child: waits for the start signal, unblocks all signals and execs the user's command.
pub(in crate::cli) fn exec_user_command(command: &[OsString]) -> ExitCode {
    let Some((program, arguments)) = command.split_first() else { return ExitCode::from(EXIT_USAGE) };
    // Makes the kernel kill the command when its parent dies, in case both `lockgate exec` processes are killed.
    let _ = prctl::set_pdeathsig(Some(Signal::SIGKILL));
    if std::env::var(SUPERVISOR_PID_ENV_VAR) != Ok(getppid().to_string()) {
        return fail("the supervisor is gone; the command was not started");
    }
    if let Err(error) = SigSet::from(START_COMMAND_SIGNAL).wait().and_then(|_| SigSet::all().thread_unblock()) {
        return fail(format!("cannot unblock signals: {error}"));
    }
    let error = Command::new(program).args(arguments).env_remove(SUPERVISOR_PID_ENV_VAR).exec();
    print_error(format!("cannot run {}: {error}", program.to_string_lossy()));
    // The exit codes that a shell uses for "not found" and "cannot execute".
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

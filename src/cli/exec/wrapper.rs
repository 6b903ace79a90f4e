//! The `lockgate exec` process that the user started. It forwards signals to its supervisor child and exits with the command's status.

use std::io::{self, PipeWriter, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpid, getsid};

use super::holder::Holder;
use super::process_tree;
use super::signals::{self, FORWARDED_SIGNALS, SignalReader};
use crate::cli::args::ExecOptions;
use crate::cli::client::ServerTarget;
use crate::cli::client::runtime::block_until;
use crate::cli::output::fail;

/// The supervisor's process name. It omits "lockgate", so that killing Lockgate by name leaves the supervisor alive to clean up.
pub(super) const SUPERVISOR_PROCESS_NAME: &std::ffi::CStr = c"lock-supervisor";
/// How long `lockgate exec` tries to release the lock itself if its supervisor process was killed.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The values that `lockgate exec` passes to its supervisor child process through an environment variable.
pub(super) struct SupervisorArgs {
    /// The read end of a pipe over which the parent process forwards signals. End of file means that the parent has died.
    pub signal_pipe: RawFd,
    pub lock_owner: String,
}

impl SupervisorArgs {
    /// The variable's name starts with `_`, because `LOCKGATE_…` variables are read as settings.
    pub const ENV_VAR: &str = "_LOCKGATE_EXEC_HANDOFF";

    /// Reads the values that the parent process passed. Returns `None` if this process was not started as the supervisor.
    pub fn from_environment() -> Option<SupervisorArgs> {
        let value = std::env::var(Self::ENV_VAR).ok()?;
        let (pipe, owner) = value.split_once(' ')?;
        Some(SupervisorArgs { signal_pipe: pipe.parse().ok()?, lock_owner: owner.to_owned() })
    }
}

pub(super) fn run_exec_parent(
    exec: &ExecOptions,
    servers: &dyn Fn() -> Option<Vec<ServerTarget>>,
) -> io::Result<ExitCode> {
    signals::stop_ignoring_sigchld()?;
    let reader = SignalReader::new()?;
    let owner = format!("{}:exec", lockgate_client::unique_owner());
    // Remembers existing children so that they are never killed. A shell that exec'd this process may have left some, such as a `tee`.
    let inherited = process_tree::child_pids();
    prctl::set_child_subreaper(true)?;
    let (supervisor, mut pipe) = spawn_supervisor(&owner)?;
    let (status, was_interrupted) = forward_signals(&reader, supervisor, &mut pipe);
    let signal = status.signal().and_then(|signal| Signal::try_from(signal).ok());
    if let Some(signal) = signal.filter(|signal| FORWARDED_SIGNALS.contains(signal)) {
        return Ok(signals::exit_by_signal(signal));
    }
    if status.signal().is_some() {
        kill_orphaned_processes(supervisor, &inherited);
        if let Some(servers) = servers() {
            let holder = Holder::new(exec.clone(), servers, owner)?;
            let release = async { holder.release_orphaned_lock().await.map_err(io::Error::other) };
            let _ = block_until(Instant::now() + LOCK_RELEASE_TIMEOUT, release);
        }
        return Ok(fail(format!("the supervisor of '{}' died; the command was killed", exec.lock.name())));
    }
    let code = signals::shell_exit_code(status);
    // Dies of SIGINT like the command, because a calling shell aborts its script on Ctrl-C only if its child does so.
    if was_interrupted && code == 128 + Signal::SIGINT as u8 {
        return Ok(signals::exit_by_signal(Signal::SIGINT));
    }
    Ok(ExitCode::from(code))
}

fn spawn_supervisor(owner: &str) -> io::Result<(Pid, PipeWriter)> {
    let (read_end, write_end) = io::pipe()?;
    fcntl(&read_end, FcntlArg::F_SETFD(FdFlag::empty()))?;
    let child = Command::new("/proc/self/exe")
        .arg0(&*SUPERVISOR_PROCESS_NAME.to_string_lossy())
        .args(std::env::args_os().skip(1))
        .env(SupervisorArgs::ENV_VAR, format!("{} {owner}", read_end.as_raw_fd()))
        .spawn()?;
    Ok((Pid::from_raw(child.id().cast_signed()), write_end))
}

/// Forwards signals to the supervisor until it exits. Returns its exit status, and whether a SIGINT was received.
fn forward_signals(reader: &SignalReader, supervisor: Pid, pipe: &mut PipeWriter) -> (ExitStatus, bool) {
    let is_session_leader = getsid(None) == Ok(getpid());
    let mut was_interrupted = false;
    loop {
        let mut received = reader.receive();
        if received.signal == Signal::SIGCHLD {
            if let Some(status) = process_tree::reap_exited_children(supervisor).exit_status {
                return (status, was_interrupted);
            }
            continue;
        }
        was_interrupted |= received.signal == Signal::SIGINT;
        // The kernel sends SIGHUP only to the session leader, so the command has not received it and it must be forwarded.
        received.is_from_terminal &= !(is_session_leader && received.signal == Signal::SIGHUP);
        // A write error is ignored: it means that the supervisor has exited, and the loop then gets SIGCHLD.
        let _ = pipe.write_all(&[received.to_byte()]);
    }
}

/// Kills the command's processes after the supervisor has died. They get no grace period, because nothing renews the lock any more.
fn kill_orphaned_processes(supervisor: Pid, inherited: &[Pid]) {
    while process_tree::reap_exited_children(supervisor).has_children {
        let orphans = process_tree::descendant_processes(inherited);
        if orphans.is_empty() && !inherited.is_empty() {
            return;
        }
        orphans.iter().for_each(|orphan| process_tree::send_sigkill(orphan.pid));
        std::thread::sleep(process_tree::PROCESS_SCAN_INTERVAL);
    }
}

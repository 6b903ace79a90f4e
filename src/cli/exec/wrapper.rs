//! The process that the user started: it forwards signals to the supervisor and exits as the command did.

use std::io::{self, PipeWriter, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpid, getsid};

use super::lock::{self, LockTarget};
use super::process_tree;
use super::signals::{self, FORWARDED_SIGNALS, SignalReader};
use crate::cli::args::ExecOptions;
use crate::cli::output::fail;
use lockgate_client::ServerTarget;

/// The supervisor's name in `ps`. It does not contain "lockgate", so killing `exec` by name leaves it to clean up.
pub(super) const SUPERVISOR_NAME: &std::ffi::CStr = c"lock-supervisor";
/// How long the wrapper tries to release the lock of a supervisor that was killed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the wrapper passes to the supervisor besides its own arguments.
pub(super) struct Handoff {
    /// The read end of a pipe that carries signals, and closes when the wrapper dies.
    pub pipe: RawFd,
    pub owner: String,
}

impl Handoff {
    /// Not `LOCKGATE_…`, because those variables are settings.
    pub const VARIABLE: &str = "_LOCKGATE_EXEC_HANDOFF";

    /// `None` unless this process is the supervisor.
    pub fn from_environment() -> Option<Handoff> {
        let value = std::env::var(Self::VARIABLE).ok()?;
        let (pipe, owner) = value.split_once(' ')?;
        Some(Handoff { pipe: pipe.parse().ok()?, owner: owner.to_owned() })
    }
}

pub(super) fn run(exec: &ExecOptions, server: &dyn Fn() -> Option<ServerTarget>) -> io::Result<ExitCode> {
    signals::stop_ignoring_sigchld()?;
    let (reader, owner) = (SignalReader::new()?, lock::owner());
    // A shell that replaced itself with this process may have left it children, such as the `tee` of a redirection.
    let inherited = process_tree::children();
    prctl::set_child_subreaper(true)?;
    let (supervisor, mut pipe) = spawn_supervisor(&owner)?;
    let (status, was_interrupted) = forward_signals(&reader, supervisor, &mut pipe);
    let signal = status.signal().and_then(|signal| Signal::try_from(signal).ok());
    if let Some(signal) = signal.filter(|signal| FORWARDED_SIGNALS.contains(signal)) {
        return Ok(signals::exit_by_signal(signal));
    }
    if status.signal().is_some() {
        kill_orphans(supervisor, &inherited);
        if let Some(server) = server() {
            let target = LockTarget { options: exec.clone(), server, owner };
            target.release(None, None, Instant::now() + RELEASE_TIMEOUT);
        }
        return Ok(fail(format!("the supervisor of '{}' died; the command was killed", exec.key)));
    }
    let code = signals::shell_status(status);
    // A shell continues its script or loop after Ctrl-C unless its child dies of SIGINT.
    if was_interrupted && code == 128 + Signal::SIGINT as u8 {
        return Ok(signals::exit_by_signal(Signal::SIGINT));
    }
    Ok(ExitCode::from(code))
}

fn spawn_supervisor(owner: &str) -> io::Result<(Pid, PipeWriter)> {
    let (read_end, write_end) = io::pipe()?;
    fcntl(&read_end, FcntlArg::F_SETFD(FdFlag::empty()))?;
    let child = Command::new("/proc/self/exe")
        .arg0(&*SUPERVISOR_NAME.to_string_lossy())
        .args(std::env::args_os().skip(1))
        .env(Handoff::VARIABLE, format!("{} {owner}", read_end.as_raw_fd()))
        .spawn()?;
    Ok((Pid::from_raw(child.id().cast_signed()), write_end))
}

/// Returns the supervisor's status, and whether there was a SIGINT.
fn forward_signals(reader: &SignalReader, supervisor: Pid, pipe: &mut PipeWriter) -> (ExitStatus, bool) {
    let is_session_leader = getsid(None) == Ok(getpid());
    let mut was_interrupted = false;
    loop {
        let mut received = reader.receive();
        if received.signal == Signal::SIGCHLD {
            if let Some(status) = process_tree::reap(supervisor).status {
                return (status, was_interrupted);
            }
            continue;
        }
        was_interrupted |= received.signal == Signal::SIGINT;
        // A hangup is sent to the session leader alone.
        received.is_from_terminal &= !(is_session_leader && received.signal == Signal::SIGHUP);
        // If the supervisor is gone, SIGCHLD follows.
        let _ = pipe.write_all(&[received.to_byte()]);
    }
}

/// Kills what a dead supervisor has left behind. Nothing renews the lock any more, so there is no grace period.
fn kill_orphans(supervisor: Pid, inherited: &[Pid]) {
    while process_tree::reap(supervisor).has_children {
        let orphans = process_tree::scan_descendants(inherited);
        if orphans.is_empty() && !inherited.is_empty() {
            return;
        }
        orphans.iter().for_each(|orphan| process_tree::send_sigkill(orphan.pid));
        std::thread::sleep(process_tree::SCAN_INTERVAL);
    }
}

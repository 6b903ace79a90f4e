//! Signal handling that the wrapper and the supervisor share.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, raise};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use crate::cli::output::EXIT_FAILURE;

pub(super) const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReceivedSignal {
    pub signal: Signal,
    /// The terminal sent the signal to the whole foreground process group.
    pub is_from_terminal: bool,
}

impl ReceivedSignal {
    const FROM_TERMINAL_BIT: u8 = 0x80;

    /// Encodes the signal for the pipe from the wrapper to the supervisor.
    pub fn to_byte(self) -> u8 {
        self.signal as u8 | if self.is_from_terminal { Self::FROM_TERMINAL_BIT } else { 0 }
    }

    pub fn from_byte(byte: u8) -> Option<Self> {
        let signal = Signal::try_from(i32::from(byte & !Self::FROM_TERMINAL_BIT)).ok()?;
        Some(ReceivedSignal { signal, is_from_terminal: byte & Self::FROM_TERMINAL_BIT != 0 })
    }
}

/// Receives [`FORWARDED_SIGNALS`] and SIGCHLD.
pub(super) struct SignalReader(SignalFd);

impl SignalReader {
    /// Blocks the signals and opens a signalfd for them. Threads and processes started afterwards inherit the signal mask.
    pub fn new() -> io::Result<Self> {
        let signals = SigSet::from_iter(FORWARDED_SIGNALS.into_iter().chain([Signal::SIGCHLD]));
        signals.thread_block()?;
        Ok(SignalReader(SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC)?))
    }

    /// Blocks until the next signal. If several are pending, the lowest number comes first.
    pub fn receive(&self) -> ReceivedSignal {
        const SI_KERNEL: i32 = 0x80;
        loop {
            if let Ok(Some(info)) = self.0.read_signal()
                && let Ok(signal) = Signal::try_from(info.ssi_signo.cast_signed())
            {
                return ReceivedSignal { signal, is_from_terminal: info.ssi_code == SI_KERNEL };
            }
        }
    }
}

/// Whether `signal` is set to be ignored, as SIGHUP is under `nohup`. A signalfd still delivers it, so callers must check.
pub(super) fn is_signal_ignored(signal: Signal) -> bool {
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal as u32 - 1)) != 0)
}

/// Installs a SIGCHLD handler if the signal is ignored, because the kernel would discard the exit status of children. Child processes then
/// start with the default disposition too.
pub(super) fn stop_ignoring_sigchld() -> io::Result<()> {
    if is_signal_ignored(Signal::SIGCHLD) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let _context = runtime.enter();
        drop(tokio::signal::unix::signal(tokio::signal::unix::SignalKind::child())?);
    }
    Ok(())
}

/// Kills this process with `signal`, without a core dump. Returns an exit code only if the signal has no effect, as for PID 1.
pub(super) fn exit_by_signal(signal: Signal) -> ExitCode {
    let _ = prctl::set_dumpable(false);
    let _ = raise(signal);
    let _ = SigSet::from(signal).thread_unblock();
    ExitCode::from(128 + signal as u8)
}

/// Converts an exit status as a shell does: the exit code, or 128 plus the signal number.
pub(super) fn shell_exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(EXIT_FAILURE)
}

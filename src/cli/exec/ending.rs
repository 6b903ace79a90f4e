//! Decides whether a signal ends the job of `lockgate exec`, and with which status `exec` exits. No I/O.

use nix::sys::signal::{SigSet, Signal};

use crate::cli::output::EXIT_FAILURE;

/// The exit status after `--max-time`, as with timeout(1).
const EXIT_OVERTIME: u8 = 124;
const ENDING_SIGNALS: [Signal; 5] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGHUP, Signal::SIGKILL];

/// Why a job has not run to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    LockLost,
    Overtime,
    Signal(Signal),
    WrapperDied,
}

impl Stop {
    /// Never 0, even if the command has succeeded.
    pub fn exit_status(self, command_status: u8) -> u8 {
        match self {
            Stop::Overtime => EXIT_OVERTIME,
            _ if command_status != 0 => command_status,
            Stop::Signal(signal) => killed_status(signal),
            Stop::LockLost | Stop::WrapperDied => EXIT_FAILURE,
        }
    }
}

fn killed_status(signal: Signal) -> u8 {
    128 + signal as u8
}

/// The signal that has ended the command, if it was meant for the whole job. `received` are those that `exec` has got.
///
/// A signal for the process group can kill the command before `exec` sees it, so `killed_by` alone counts too. A status above 128 does not,
/// because programs such as git exit with those. A command that succeeds after SIGINT or SIGHUP has given them another meaning, as an editor
/// or a server does.
pub(super) fn find_interruption(command_status: u8, killed_by: Option<Signal>, received: SigSet) -> Option<Signal> {
    ENDING_SIGNALS.into_iter().find(|signal| {
        killed_by == Some(*signal)
            || (received.contains(*signal) && (command_status != 0 || *signal == Signal::SIGTERM))
    })
}

/// Whether `signal` stops the processes that the command has left running. A shell makes those ignore SIGINT and SIGQUIT, so passing these
/// on would do nothing. SIGHUP is only passed on, so that `nohup` keeps its meaning.
pub(super) fn stops_leftovers(signal: Signal) -> bool {
    matches!(signal, Signal::SIGTERM | Signal::SIGINT | Signal::SIGQUIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_has_outlived_a_signal_and_succeeded_was_not_interrupted() {
        let find = |status, received: &[Signal]| find_interruption(status, None, received.iter().copied().collect());
        assert_eq!([find(0, &[]), find(7, &[]), find(7, &[Signal::SIGUSR1]), find(0, &[Signal::SIGHUP])], [None; 4]);
        let killed = find_interruption(143, Some(Signal::SIGTERM), SigSet::empty());
        assert_eq!([killed, find(0, &[Signal::SIGTERM])], [Some(Signal::SIGTERM); 2]);
        assert_eq!(find(129, &[]), None);
        assert_eq!(find(1, &[Signal::SIGINT]), Some(Signal::SIGINT));
    }
}

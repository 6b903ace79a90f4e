//! `lockgate exec`: waits for a lock, runs a command while it is held, and releases it when the job's last process is gone.
//!
//! There are three processes:
//!
//! - The *wrapper* is the one that the user started. It forwards signals and reports the exit status, and may be stopped or killed.
//! - Its child, the *supervisor*, owns the connection and adopts the command's orphans. It has a session of its own, so signals for the
//!   wrapper's process group do not reach it.
//! - The *job* is the command with its descendants, of which daemons leave it when the command exits. It stays in the wrapper's
//!   process group, so the terminal and the shell's job control treat it as if it had been started directly.

mod ending;
mod holder;
mod job;
mod lease;
mod process_tree;
mod progress;
mod signals;
mod supervisor;
mod wrapper;

use std::process::ExitCode;
use std::time::Duration;

pub(super) use self::job::exec_user_command;
use super::args::{ConnectArgs, ExecOptions};
use super::client::ServerTarget;
use super::output::{CliResult, fail, usage_error};

/// The shortest lease for `lockgate exec`. With less, an ordinary scheduling delay could get the command killed.
const MIN_EXEC_LOCK_TTL: Duration = Duration::from_secs(1);

/// Runs `lockgate exec`, in the process that the user started or in its supervisor child. Only the process that connects calls `resolve`,
/// because the configuration may come from a pipe, which can be read only once.
pub(super) fn run_command_under_lock(
    mut options: ExecOptions,
    resolve: &dyn Fn(&ConnectArgs) -> CliResult<Vec<ServerTarget>>,
) -> ExitCode {
    if options.script.len() > 1 {
        return usage_error("-c is given twice; join the commands in one text");
    }
    options.ttl = options.ttl.max(MIN_EXEC_LOCK_TTL);
    let outcome = match wrapper::SupervisorArgs::from_environment() {
        None => wrapper::run_exec_parent(&options, &|| resolve(&options.connect).ok()),
        Some(handoff) => {
            resolve(&options.connect).map_or_else(Ok, |servers| supervisor::run(options, servers, handoff))
        }
    };
    outcome.unwrap_or_else(|error| fail(format!("cannot start the command: {error}")))
}

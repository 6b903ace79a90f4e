//! `lockgate exec`: waits for a lock, runs a command while it is held, and releases it when the command's last process is gone.
//!
//! There are three processes:
//!
//! - The *wrapper* is the one that the user started. It forwards signals and reports the exit status, and may be stopped or killed.
//! - Its child, the *supervisor*, owns the connection and adopts the command's orphans. It has a session of its own, so signals for the
//!   wrapper's process group do not reach it.
//! - The *job* is the command with all its descendants. It stays in the wrapper's process group, so the terminal and the shell's job
//!   control treat it as if it had been started directly.

mod event;
mod job;
mod lease;
mod lock;
mod messages;
mod monitor;
mod process_tree;
mod signals;
mod supervisor;
mod wrapper;

use std::process::ExitCode;
use std::time::Duration;

pub(super) use self::job::{TRAMPOLINE, run_trampoline};
pub(super) use self::lock::ExecOptions;
use self::messages::{print_diagnostic, report_failure};
use super::client::ServerTarget;
use super::output::EXIT_USAGE;

/// With a shorter lease, an ordinary scheduling delay would be enough to stop the job.
const MIN_TTL: Duration = Duration::from_secs(1);

/// Runs as the wrapper or as the supervisor. `server` is evaluated late, because it may read files that can be read only once (pipes).
pub(super) fn exec(exec: ExecOptions, server: impl FnOnce() -> Result<ServerTarget, ExitCode>) -> ExitCode {
    if exec.key.is_empty() {
        print_diagnostic("the key is empty; name the lock, as in `lockgate exec deploy -- COMMAND`");
        return ExitCode::from(EXIT_USAGE);
    }
    let exec = ExecOptions { ttl: exec.ttl.max(MIN_TTL), ..exec };
    let outcome = match wrapper::Handoff::from_environment() {
        None => wrapper::run(&exec, server),
        Some(handoff) => match server() {
            Ok(server) => supervisor::run(exec, server, &handoff),
            Err(code) => Ok(code),
        },
    };
    outcome.unwrap_or_else(|error| report_failure(&format!("cannot start the command: {error}")))
}

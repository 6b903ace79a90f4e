//! What subcommands print, and their exit codes.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use super::args::LockRequest;
use lockgate_config::units::format_duration;
use lockgate_config::{ConfigProblem, ConfigSources, LoadedConfig, SettingOrigin};
use lockgate_core::text::{escape_json, escape_multiline};
use lockgate_telemetry::log::print_error;

/// Exit code for a failure, or for a blocker found by `lockgate check`.
pub(super) const EXIT_FAILURE: u8 = 1;
/// Exit code for an invalid command line.
pub(super) const EXIT_USAGE: u8 = 2;
/// Exit code for a wait that a higher version has ended.
const EXIT_SUPERSEDED: u8 = 76;

/// The result of a subcommand. `Err` holds only the exit code, because the error message has already been printed.
pub(super) type CliResult<T = ()> = Result<T, ExitCode>;

/// Prints `text` with its control characters escaped. A closed pipe, as with `| head`, is not a failure.
pub(super) fn print(text: &str) -> CliResult {
    let mut out = io::stdout().lock();
    match out.write_all(escape_multiline(text).as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(fail(format_args!("cannot write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

pub(super) fn print_json(value: serde_json::Value) -> CliResult {
    print(&escape_json(&format!("{value}\n")))
}

/// Prints an error and returns the exit code for a failure.
pub(super) fn fail(message: impl Display) -> ExitCode {
    print_error(message);
    ExitCode::from(EXIT_FAILURE)
}

/// Prints an error and returns the exit code for an invalid command line.
pub(super) fn usage_error(message: &str) -> ExitCode {
    print_error(message);
    ExitCode::from(EXIT_USAGE)
}

/// Says that the wait has ended without the lock, unless `--quiet` is given, and returns the exit code for that.
pub(super) fn report_busy_lock(request: &LockRequest, freeze: Option<String>) -> ExitCode {
    let wait = request.wait();
    let within = if wait.is_zero() { String::new() } else { format!(" within {}", format_duration(wait)) };
    let keys = request.keys().join("', '");
    if !request.quiet {
        print_error(match (freeze, request.keys()) {
            (None, [_]) => format!("'{keys}' was not free{within}"),
            (None, _) => format!("none of '{keys}' was free{within}"),
            (Some(why), [_]) => format!("'{keys}' is frozen: {why}"),
            (Some(why), _) => format!("all of '{keys}' are frozen: {why}"),
        });
    }
    ExitCode::from(request.conflict_exit_code)
}

/// Takes the node's error, which names both versions.
pub(super) fn report_superseded_wait(request: &LockRequest, error: &str) -> ExitCode {
    if !request.quiet {
        print_error(format!("superseded: {}", error.trim_start_matches("SUPERSEDED ")));
    }
    ExitCode::from(EXIT_SUPERSEDED)
}

/// The exit code is not that of a busy lock, after which a script may try again or go on.
pub(super) fn report_cancelled_wait(request: &LockRequest) -> ExitCode {
    fail(format!("the wait for '{}' was cancelled", request.name()))
}

/// Why an answer lacks a part of what was asked for.
#[derive(Default)]
#[must_use]
pub(super) struct Gaps(BTreeSet<String>);

impl Gaps {
    pub fn add(&mut self, reasons: impl IntoIterator<Item = String>) {
        self.0.extend(reasons);
    }

    pub fn add_silent_nodes(&mut self, nodes: impl IntoIterator<Item = String>) {
        self.add(nodes.into_iter().map(|node| format!("node {node} did not answer")));
    }

    /// Prints the reasons, and fails if there is one.
    pub fn report(self) -> CliResult {
        self.0.iter().for_each(|reason| print_error(format_args!("incomplete: {reason}")));
        if self.0.is_empty() { Ok(()) } else { Err(ExitCode::from(EXIT_FAILURE)) }
    }
}

pub(super) fn load_config(sources: &ConfigSources) -> CliResult<LoadedConfig> {
    lockgate_config::load_for_subcommand(sources).map_err(|problems| report_config_problems(&problems))
}

/// Fails wherever a node would not start with this configuration.
pub(super) fn load_node_config(sources: &ConfigSources) -> CliResult<LoadedConfig> {
    lockgate_config::load(sources).map_err(|problems| report_config_problems(&problems))
}

/// Prints each configuration problem on its own line. A problem in a flag is a usage error.
pub(super) fn report_config_problems(problems: &[ConfigProblem]) -> ExitCode {
    problems.iter().for_each(print_error);
    let is_usage = problems.iter().any(|problem| matches!(problem.origin, SettingOrigin::Flag(_)));
    ExitCode::from(if is_usage { EXIT_USAGE } else { EXIT_FAILURE })
}

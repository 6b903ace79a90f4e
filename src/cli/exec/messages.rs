//! Messages on standard error, which may be closed while the job still has to be supervised.

use std::io::{self, Write};
use std::process::ExitCode;

use crate::cli::output::EXIT_FAILURE;

/// Unlike `eprintln!`, does not panic if the terminal or the pipe is gone.
pub(super) fn print_diagnostic(message: &str) {
    let _ = io::stderr().write_all(format!("lockgate: {message}\n").as_bytes());
}

pub(super) fn report_failure(reason: &str) -> ExitCode {
    print_diagnostic(reason);
    ExitCode::from(EXIT_FAILURE)
}

//! `lockgate audit verify`: checks the hash chain of an audit log.

use std::path::PathBuf;
use std::process::ExitCode;

use super::{EXIT_FAILURE, print};
use lockgate_telemetry::audit::{self, ChainStatus};
use lockgate_telemetry::log::print_error;

pub(super) fn verify(files: &[PathBuf]) -> ExitCode {
    match audit::verify(files) {
        Ok(ChainStatus::Intact { lines, first_seq: first, last_hash: last }) => {
            print(&format!("{lines} lines verified, starting at number {first}; last hash: {last}\n"))
        }
        Ok(ChainStatus::Empty) => print("no lines\n"),
        Ok(ChainStatus::Broken { file, line, reason }) => {
            print_error(format_args!("{}:{line}: {reason}", file.display()));
            ExitCode::from(EXIT_FAILURE)
        }
        Err((file, error)) => {
            print_error(format_args!("cannot read {} ({error}); check the path and its permissions", file.display()));
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

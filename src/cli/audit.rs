//! `lockgate audit verify`: checks the hash chain of an audit log.

use std::path::PathBuf;
use std::process::ExitCode;

use super::{FAILURE, print};
use crate::audit::{self, ChainVerdict};
use crate::text::print_error;

pub(super) fn verify(files: &[PathBuf]) -> ExitCode {
    match audit::verify(files) {
        Ok(ChainVerdict::Whole { lines, first, last }) => {
            print(&format!("{lines} lines verified, starting at number {first}; last hash: {last}\n"))
        }
        Ok(ChainVerdict::Empty) => print("no lines\n"),
        Ok(ChainVerdict::Broken { file, line, why }) => {
            print_error(format_args!("{}:{line}: {why}", file.display()));
            ExitCode::from(FAILURE)
        }
        Err((file, error)) => {
            print_error(format_args!("cannot read {} ({error}); check the path and its permissions", file.display()));
            ExitCode::from(FAILURE)
        }
    }
}

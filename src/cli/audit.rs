//! `lockgate audit verify`: whether an audit is what was written.

use std::path::PathBuf;
use std::process::ExitCode;

use super::{FAILURE, print};
use crate::audit::{self, ChainVerdict};

pub(super) fn verify(files: &[PathBuf]) -> ExitCode {
    match audit::verify(files) {
        Ok(ChainVerdict::Whole { lines, first, last }) => {
            print(&format!("{lines} lines verified, starting at number {first}; last hash: {last}\n"))
        }
        Ok(ChainVerdict::Empty) => print("no lines\n"),
        Ok(ChainVerdict::Broken { file, line, why }) => {
            eprintln!("lockgate: {}:{line}: {why}", file.display());
            ExitCode::from(FAILURE)
        }
        Err((file, error)) => {
            eprintln!("lockgate: cannot read {} ({error}); check the path and its permissions", file.display());
            ExitCode::from(FAILURE)
        }
    }
}

//! `lockgate audit verify`: checks the hash chain of an audit log.

use std::path::PathBuf;

use super::output::{Outcome, fail, print};
use lockgate_telemetry::audit::{self, ChainStatus};

pub(super) fn verify(files: &[PathBuf]) -> Outcome {
    match audit::verify(files) {
        Ok(ChainStatus::Intact { lines, first_seq: first, last_hash: last }) => {
            print(&format!("{lines} lines verified, starting at number {first}; last hash: {last}\n"))
        }
        Ok(ChainStatus::Empty) => print("no lines\n"),
        Ok(ChainStatus::Broken { file, line, reason }) => {
            Err(fail(format_args!("{}:{line}: {reason}", file.display())))
        }
        Err((file, error)) => {
            Err(fail(format_args!("cannot read {} ({error}); check the path and its permissions", file.display())))
        }
    }
}

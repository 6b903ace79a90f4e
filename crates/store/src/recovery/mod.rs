//! The scripts that recovery depends on: the numbered reads that fill the ledgers, and the encoding of the writes of a round.

mod command_reads;
mod numbers;
mod observe;
mod read;
mod requests;
mod set_locks;
mod takeover;
mod trailing_reads;

pub use crate::scripted::runner::Access;
pub use command_reads::ReadForm;
pub use numbers::HighestNumbers;
pub use observe::RecoveryStore;
pub use read::KeyContent;
pub(crate) use read::KeyReader;
pub use set_locks::Replacement;
pub(crate) use trailing_reads::{
    ReadFailure, ReadOutcome, ReadRequest, can_read_by_commands, finish_reads_of, read_behind,
};

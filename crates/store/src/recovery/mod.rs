//! The upstream operations of recovery: the numbered reads that fill the ledgers, and the writes of a recovery on a connection of its own.

mod command_reads;
mod connection;
mod index_store;
mod numbers;
mod observe;
mod read;
mod set_locks;
mod steps;
mod takeover;
mod trailing_reads;

pub use crate::scripted::runner::Access;
pub use command_reads::ReadForm;
pub use connection::{DigestsChange, MasterConnection};
pub use index_store::{IndexStore, delete_roster, delete_roster_fields, read_roster, read_slot_roster};
pub use numbers::HighestNumbers;
pub use observe::RecoveryStore;
pub use read::KeyContent;
pub(crate) use read::KeyReader;
pub use set_locks::Replacement;
pub use steps::StepOutcome;
pub(crate) use trailing_reads::{
    ReadFailure, ReadOutcome, ReadRequest, can_read_by_commands, finish_reads_of, read_behind,
};

use crate::reply::Reply;
use lockgate_core::recovery::Roster;

/// Parses the fields and values of the roster's hash.
fn parse_roster(fields: &[Reply]) -> Roster {
    let pair = |pair: &[Reply]| match pair {
        [Reply::Text(field), Reply::Text(value)] => Some((field.clone(), value.clone())),
        _ => None,
    };
    fields.chunks(2).filter_map(pair).collect()
}

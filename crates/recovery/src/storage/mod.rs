//! What recovery reads and writes on a master: the rosters and digests, the lease indexes, the counters and the steps of a round.

mod connection;
mod index_store;
mod roster_reply;
mod steps;

pub use connection::{DigestsChange, MasterConnection};
pub use index_store::{
    IndexStore, delete_roster, delete_roster_fields, read_roster, read_slot_roster, write_lease_count,
};
pub use steps::StepOutcome;

//! The decisions of this crate. Nothing here does I/O or reads a clock: it takes an event and the time, and returns effects.

mod epoch_history;
mod lease_index;
mod listed_nodes;
mod missed_nodes;
mod recipients;
pub mod register;
pub mod restore;
mod roster;
mod round;
mod round_trip;
mod taken_over;

pub use epoch_history::EpochHistory;
pub use lease_index::{IndexState, IndexStep, LeaseIndex, StepResult, WrittenIndex, first_free_chunk, index_expiry};
pub use listed_nodes::{ListedNodes, PollThresholds};
pub use missed_nodes::MissedNodes;
pub use recipients::{Recipients, Stay};
pub use roster::{
    HeldLeases, IndexManifest, LeaseCount, MissedRound, NodeRecord, Phase, Roster, RosterEdit, Round,
    STORED_CHUNKS_MAX, StoredIndex,
};
pub use round::{
    DigestList, Effect, EpochFacts, Event, FenceState, LocalNode, Outcome, Participant, Preparation, RecordSelection,
    RoundTarget,
};
pub use round_trip::RoundTrip;
pub use taken_over::TakenOverNodes;

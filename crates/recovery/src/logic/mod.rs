//! The decisions of this crate. Nothing here does I/O or reads a clock: it takes an event and the time, and returns effects.

mod lease_index;
mod listed_nodes;
pub mod register;
pub mod restore;
mod roster;
mod round;
mod round_trip;

pub use lease_index::{IndexState, IndexStep, LeaseIndex, StepResult, WrittenIndex, first_free_chunk, index_expiry};
pub use listed_nodes::{ListedNodes, PollThresholds};
pub use roster::{
    HeldLeases, IndexManifest, LeaseCount, MissedRound, NodeRecord, Phase, Roster, RosterEdit, Round,
    STORED_CHUNKS_MAX, StoredIndex,
};
pub use round::{
    DigestList, Effect, EpochFacts, Event, FenceState, LocalNode, OpenedEpoch, Outcome, Participant, Preparation,
    RecordSelection, RoundTarget,
};
pub use round_trip::RoundTrip;

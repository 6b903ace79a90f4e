//! What wait queues, the lock scripts and other nodes have in common: ranks, grants, settings, and the waits of a search for deadlocks.
//! The queues and the search themselves are in `lockgate_locks::logic`.

mod key_mask;
pub mod rank;
mod script_types;
mod settings;
pub mod victim;
pub mod wait;

pub use key_mask::KeyMask;
pub use script_types::CandidateWaiter;
pub use script_types::Grant;
pub use script_types::GrantRecipient;
pub use script_types::HandOverTask;
pub use script_types::LocalGrantee;
pub use script_types::MIN_UNIQUE_SET_NX_BYTES;
pub use script_types::RankInput;
pub use script_types::RegisteredWaiter;
pub use script_types::ValueSpec;
pub use settings::{QUEUE_TTL_MARGIN_MS, QueueSettings};

//! Routes a client's own commands on lock keys.
//!
//! A key that matches a lock rule is either a quorum key, which a majority of masters has, or data, which only the first master has (a
//! script can create such a key without declaring it). `locate.rs` therefore asks the masters where the keys are, and `plan.rs` chooses
//! where the command runs. A command that also uses data runs on the first master, and `replicate.rs` copies its effect on the quorum keys.

mod broadcast;
mod eligibility;
mod history;
mod locate;
mod plan;
mod replicate;
mod route;
mod script_cache;
mod state;

pub use eligibility::Eligibility;
pub use locate::{ClientKeys, MasterCallers};
pub use replicate::PendingReplication;
pub use route::CommandRoute;
pub use state::{KeyChange, snapshot_request, split_snapshots};

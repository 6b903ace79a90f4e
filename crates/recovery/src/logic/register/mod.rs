//! The register, which keeps `LOCK.*` locks from being granted where a recovery may have missed one.
//!
//! A node acknowledges a `LOCK.*` lease only while it is a *grantor*: listed in the master's register with a *bound* on its leases, which
//! the other nodes have seen. So after a failover they know whose leases may be missing. For each such node, a restart guard stops new
//! grants until its leases have ended. `failover.strict` adds a guard wherever no node can know who has been there.

mod bound;
mod fields;
mod guards;
mod markers;
mod missing;
mod plan;
mod planner;
mod registration;
mod state;
#[cfg(test)]
mod tests;
mod unreconciled;

pub use fields::{has_active_grantor, is_reconciled_in, register_fields};
pub use guards::MasterClock;
pub use missing::CompletedRecovery;
pub use plan::{Departure, GrantorNode, MasterFacts};
pub use state::{GrantorState, RegistrationId};

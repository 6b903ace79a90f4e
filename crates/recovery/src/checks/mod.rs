//! Keeps the ledgers up to date between recoveries. `lease_checks` decides which keys the watch link reads, so that the upstream reports their
//! changes, and `maintenance` reads the keys that have changed under new numbers.

mod group_leases;
mod lease_checks;
mod maintenance;
mod requests;
mod tracking_limit;

pub use lease_checks::LeaseChecks;
pub use maintenance::maintain_ledgers;
pub use requests::CheckRequests;
pub use tracking_limit::LIMIT_SETTING;

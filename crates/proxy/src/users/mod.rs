//! The process-wide state of authentication: Lockgate's own users, their mirrors on the upstream, and the password throttle.

mod accounts;
mod mirrors;
mod throttle;

pub use self::accounts::{Accounts, AclOutcome};
pub use self::throttle::AuthThrottle;

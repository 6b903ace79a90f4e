//! The process-wide state of authentication: Lockgate's own users, their mirrors on the upstream, and the password throttle.

mod accounts;
mod mirrors;
mod throttle;

pub(crate) use self::accounts::{Accounts, AclOutcome};
pub(crate) use self::throttle::AuthThrottle;

//! Process-wide authentication state: Lockgate's own ACL users, their copies on the upstream, and the throttle for wrong passwords.

mod accounts;
mod mirrors;
mod throttle;

pub(crate) use self::accounts::{AclAccounts, AclOutcome};
pub(crate) use self::throttle::AuthThrottle;

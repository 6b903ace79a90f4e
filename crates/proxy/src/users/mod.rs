//! Process-wide authentication state: Lockgate's own ACL users, their copies on the upstream, whether a login is needed, and the throttle
//! for wrong passwords.

mod accounts;
mod local_upstream;
mod login_requirement;
mod mirrors;
mod signed_in;
mod throttle;

pub(crate) use self::accounts::{AclAccounts, AclOutcome};
pub(crate) use self::local_upstream::LocalUpstream;
pub(crate) use self::login_requirement::LoginRequirement;
pub(crate) use self::signed_in::SignedIn;
pub(crate) use self::throttle::AuthThrottle;

//! Access control for Lockgate's own users: Redis ACL rules, the user table, and command authorization. The module is pure: callers supply
//! time, randomness and file contents. See `docs/access.md` for the rationale.
//!
//! A [`Catalog`] describes the upstream's commands, the rules of [`Users`] are resolved against it, and [`authorize`] checks a command
//! using both. A [`Dialect`] captures the differences between server versions.

mod admission;
mod answers;
mod arguments;
mod beginning;
mod builtin;
mod catalog;
mod category;
mod channels;
mod command;
mod databases;
mod describe;
mod dialect;
mod file;
mod keys;
mod keys_by_hand;
mod layout;
mod learn;
mod log;
mod mirror;
mod password;
mod pattern;
mod rights;
mod rule;
mod selector;
mod subscriptions;
#[cfg(test)]
mod tests;
mod told;
mod user;
mod users;
mod verdict;

pub use admission::{Judge, Permitted, PermittedBeginning};
pub use catalog::{Catalog, Command, CommandId, Found};
pub use category::{Categories, CategoryNames};
pub use command::{AclAnswer, AclAsker, AuthError, acl, auth};
pub use describe::SelectorText;
pub use dialect::{Dialect, Payload, Product};
pub use keys::{KeyRef, KeyRefs, Touch};
pub use layout::{keep_acl_comments, normalize_acl};
pub use log::{Context, Log, LogEntry, Reason};
pub use mirror::{mirror_of, needs_mirror};
pub use password::{GENPASS_BITS_MAX, PasswordHash, genpass};
pub use rights::{Begun, Refusal, Rights, Scripts};
pub use rule::RuleError;
pub use subscriptions::may_stay_subscribed;
pub use user::User;
pub use users::Users;
pub use verdict::{Denied, DeniedWhat, Request, judge, may_all};

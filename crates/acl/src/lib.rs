//! Access control for Lockgate's own users: Redis ACL rules, the user table, and command authorization. The module is pure: callers supply
//! time, randomness and file contents. See `docs/access.md` for the rationale.
//!
//! A [`Catalog`] describes the upstream's commands, the rules of [`Users`] are resolved against it, and [`authorize`] checks a command
//! using both. A [`Dialect`] captures the differences between server versions.

mod arguments;
mod authorizer;
mod builtin;
mod catalog;
mod category;
mod channels;
mod command;
mod command_info;
mod command_reply;
mod custom_keys;
mod databases;
mod decision;
mod describe;
mod dialect;
mod file;
mod file_format;
mod keys;
mod log;
mod mirror;
mod password;
mod pattern;
mod permissions;
mod prefix;
mod replies;
mod rule;
mod selector;
mod subscriptions;
#[cfg(test)]
mod tests;
mod user;
mod users;

pub use authorizer::{Authorizer, Permitted, PermittedPrefix};
pub use catalog::{Catalog, Command, CommandId, CommandLookup};
pub use category::{Categories, CategoryNames};
pub use command::{AclCaller, AclCommandResult, AuthError, execute_acl, execute_auth};
pub use decision::{Denial, DenialKind, Request, authorize, is_unrestricted};
pub use describe::SelectorText;
pub use dialect::{Dialect, Product, SanitizePayloadMode};
pub use file_format::{merge_acl_comments, normalize_acl};
pub use keys::{KeyPermission, KeyRef, KeyRefs};
pub use log::{AclLog, Context, LogEntry, Reason};
pub use mirror::{mirror_rules, needs_mirror};
pub use password::{GENPASS_BITS_MAX, PasswordHash, genpass};
pub use permissions::{ClientPermissions, PrefixDecision, Refusal, ScriptPolicy};
pub use rule::RuleError;
pub use subscriptions::may_stay_subscribed;
pub use user::User;
pub use users::Users;

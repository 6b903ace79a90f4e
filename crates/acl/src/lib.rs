//! Access control for Lockgate's own users: Redis ACL rules, the user table, and command authorization. The crate is pure: callers supply
//! time, randomness and file contents. See `docs/deploy/access.md` for the rationale.
//!
//! A [`Catalog`] describes the upstream's commands, the rules of [`Users`] are resolved against it, and [`authorize`] checks a command
//! using both. A [`Dialect`] captures the differences between server versions.

mod arguments;
mod checks;
mod command;
mod commands;
mod dialect;
mod log;
mod replies;
mod rules;
#[cfg(test)]
mod tests;
mod users;

pub use checks::authorizer::{AuthorizedFrame, Authorizer, PartialCommandDecision, PartialCommandPermit};
pub use checks::decision::{Denial, Request, authorize, authorize_with_reported_keys};
pub use checks::permissions::{ClientPermissions, Refusal, ScriptPolicy};
pub use checks::reserved::{ReservedUse, lock_of_channel};
pub use checks::script_keys::KnownScripts;
pub use checks::subscriptions::may_stay_subscribed;
pub use command::{AclCaller, AclCommandResult, AuthError, execute_acl, execute_auth};
pub use commands::catalog::{Catalog, Command, CommandId, CommandLookup};
pub use commands::category::{Categories, CategoryNames};
pub use commands::key_refs::{KeyArg, KeyArgs, KeyPermission};
pub use commands::reported_keys::ReportedKeys;
pub use commands::tips::{RequestPolicy, ResponsePolicy, Tips};
pub use dialect::{Dialect, ServerProduct};
pub use log::{AclLog, AclLogContext, AclLogEntry, AclLogReason};
pub use rules::describe::SelectorDescription;
pub use rules::file_format::{merge_acl_comments, normalize_acl_file};
pub use rules::mirror::{needs_upstream_user, upstream_user_rules};
pub use rules::password::PasswordHash;

pub use rules::user::User;
pub use users::{DEFAULT_USER, SaveError, Users};

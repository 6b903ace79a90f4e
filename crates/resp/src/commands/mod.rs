//! Command metadata and parsing: how a session handles each command, its effect on connection state, its key positions, and the `COMMAND`
//! entries of Lockgate's own commands. This module does no I/O. See `docs/contributing/internals/proxy.md` for the rationale.

mod arg_dependent;
mod argument;
mod builtin;
pub mod client;
pub mod command_reply;
pub mod cursor;
mod encode;
pub mod errors;
mod flags;
pub mod glob;
mod handling;
pub(crate) mod introspect;
pub mod lock_args;
pub mod lock_permissions;
pub mod lock_scripts;
pub mod lock_spec;
pub mod lock_writes;
mod packed_name;
pub mod replication;
pub mod sentinel;
pub mod sentinel_events;
pub mod set_nx;
mod table;

pub use arg_dependent::{client_subcommand_effect, is_reserved_channel, resolve_handling};
pub use command_reply::CommandTableError;
pub use cursor::MalformedReply;
pub use flags::CommandFlags;
pub use handling::{ArgDependent, ConnectionEffect, DedicatedReason, Handling, LocalCommand, SubscriptionKind};
pub use introspect::{IntrospectionPlan, ReplyRewriter, plan_introspection};
pub use lock_spec::{KeySpecLayout, LOCK_COMMANDS, LockSpec};
pub use table::{CommandEntry, CommandTable};

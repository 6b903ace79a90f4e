//! Command metadata and parsing: how a session handles each command, its effect on connection state, its key positions, and the `COMMAND`
//! entries of Lockgate's own commands. This module does no I/O. See `docs/passthrough.md` for the rationale.

mod builtin;
pub mod client;
mod encode;
pub mod glob;
pub mod introspect;
pub mod lock_args;
pub mod lock_rights;
pub mod lock_scripts;
pub mod lock_spec;
pub mod lock_writes;
mod look;
pub mod sentinel;
pub mod set_nx;
mod table;
mod treatment;
pub(crate) mod wire;

pub use introspect::{CommandMerge, Plan, plan};
pub use lock_spec::{Keys, LOCK_COMMANDS, LockSpec, lock_command};
pub use look::{client_effect, is_own_channel, resolve};
pub use table::{CommandEntry, CommandTable, Flags, LearnError};
pub use treatment::{Channel, Effect, Here, Look, Treatment, Why};
pub use wire::Malformed;

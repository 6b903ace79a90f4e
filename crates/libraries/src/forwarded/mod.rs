//! The one observer of forwarded writes. Lock libraries take, extend and release their locks with ordinary commands and scripts, which are
//! forwarded unchanged. `command` finds a command's keys, `classify` says what the command may do to each, and `plan` decides which keys to
//! read before and after it. `observation` passes the effect that the reads show to the lease registry, the holds, the pollers and
//! detection. `protection` admits attempts and confirms leases. The keys of a command on data are not read.

mod classify;
mod command;
mod context;
mod evidence;
mod key_use;
mod known_script;
mod observation;
mod observer;
mod own_hold;
mod plan;
mod protection;
mod turn;
mod writing_scripts;

pub use command::WriteCommand;
pub use context::WriteSource;
pub use observation::{EffectTargets, LockUse, Observation, SentWrite};
pub use observer::{WriteObserver, WritePlan};
pub use protection::AdmissionCallers;

//! The one observer of forwarded writes. Lock libraries take, extend and release their locks with ordinary commands and scripts, which are
//! forwarded unchanged. `command` finds their keys, `classify` says what they may do to each, `plan` decides which of those to read around
//! the command, and `observation` passes the one effect that the reads show to the lease registry, the holds, the pollers and detection. A
//! command on data is not read.

mod classify;
mod command;
mod context;
mod evidence;
mod key_use;
mod observation;
mod observer;
mod own_hold;
mod plan;
mod turn;
mod writing_scripts;

pub use command::WriteCommand;
pub use context::WriteSource;
pub use observation::{EffectTargets, Observation, SentWrite};
pub use observer::{WriteObserver, WritePlan};

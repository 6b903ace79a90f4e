//! The one observer of forwarded writes. Lock libraries take, extend and release their locks with ordinary commands and scripts, which are
//! forwarded unchanged. `command` finds their keys, `plan` decides which of those to read around the command, and `observation` passes the
//! one effect that the reads show to the lease registry, the holds, the pollers and detection. A command on data is not read.

mod command;
mod observation;
mod plan;
mod writing_scripts;

pub use command::WriteCommand;
pub use observation::{EffectTargets, Observation, SentWrite};
pub use plan::{WriteObserver, WritePlan, WriteSource};

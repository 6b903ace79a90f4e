//! The lock path's side of the register and the copies. `lockgate_recovery` keeps the gate and the progress of the copies up to date, and
//! a lock call reads both through a [`PermitRequest`].

mod copy_progress;
mod gate;
mod refusal;
mod request;

pub use copy_progress::CopyProgress;
pub(crate) use gate::NO_PERMIT_REASON;
pub use gate::{GrantGate, PERMIT_TIMEOUT};
pub use refusal::NoPermit;
pub use request::PermitRequest;

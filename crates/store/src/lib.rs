//! Lock storage on the upstream. [`Store`] runs each lock operation either as one Lua script on a master (`scripted`), or by majority vote
//! on a quorum of masters (`quorum`). The crates above decide which operation to run and when.

mod any_caller;
pub mod companion;
mod error;
mod fences;
pub mod import;
mod lease;
mod lock_store;
pub mod nodes;
pub mod plain;
pub mod quorum;
pub mod reply;
mod scan;
pub mod script;
mod scripted;
mod store;
mod transition;

pub use companion::KeyLayout;
pub use error::{ErrorKind, Refusal, StoreError};
pub use fences::{FenceAllocator, replication_id};
pub use lockgate_core::grant::{AcquireAttempt, ScriptContext};
pub use scan::LockPage;
#[cfg(feature = "testing")]
pub use script::inspect::{is_renewal, is_transfer, releases_of};
pub use scripted::store::MAX_BATCH_CALLS;
pub use store::Store;
pub use transition::{
    AcquireAllAttempt, AcquireAllReply, AcquireScriptReply, AcquiredLock, ArrivalUs, BatchOperation, BatchScriptCall,
    HandOverScriptReply, HeldLock, HoldOutcome, ReleaseScriptReply, ScriptReply, TransferRequest, TransferredLock,
};

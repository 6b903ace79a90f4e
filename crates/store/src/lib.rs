//! Lock storage on the upstream. [`Store`] runs each lock operation either as one Lua script on a master (`scripted`), or by majority vote
//! on a quorum of masters (`quorum`). The crates above decide which operation to run and when.

mod change_hints;
pub mod companion;
pub mod detected;
mod error;
mod fences;
pub mod forwarded;
pub mod freezes;
mod group;
pub mod import;
mod lease;
mod lease_registry;
mod ledger_time;
mod lock_store;
pub mod nodes;
pub mod permissions;
mod permits;
pub mod plain;
pub mod probe;
pub mod promotions;
pub mod quorum;
pub mod recovery;
pub mod reply;
mod roster_database;
mod scan;
pub mod script;
mod scripted;
mod self_test;
mod store;
mod transition;
pub mod unlisted;
mod upstream_clock;
pub mod versions;

pub use change_hints::ChangeHints;
pub use companion::KeyLayout;
pub use error::{ErrorKind, READONLY_ERROR, Result, StoreError, UpstreamErrorReply, unexpected_reply};
pub use fences::FenceAllocator;
pub use group::{HoldSelection, LockHolds};
pub use lease_registry::{LeaseRegistry, RegistryControl};
pub use lockgate_core::grant::{AcquireAttempt, ScriptContext};
pub use permits::{CopyProgress, GrantGate, NoPermit, PERMIT_TIMEOUT, PermitRequest};
pub use roster_database::RosterDatabase;
pub use scan::{KeyAccess, KeySelection, LockScanPage, MAX_SCAN_COUNT, ScanRequest, scan_count};
#[cfg(feature = "testing")]
pub use script::inspect::{
    batch_letters_and_lines, is_renew_script_call, is_restore_script_call, is_transfer_script_call, releases_in_command,
};
pub use scripted::store::MAX_BATCH_CALLS;
pub use self_test::{SelfTest, SelfTestFailure};
pub use store::Store;
pub use transition::{
    AcquireAllAttempt, AcquireAllReply, AcquireScriptReply, AcquiredLock, ArrivalTimeUs, BatchOperation,
    BatchScriptCall, ExtendLeaseInput, GroupStep, HandOverScriptReply, HeldLock, HolderOutcome, ReleaseScriptReply,
    ScriptReply, TransferRequest, TransferredLock,
};
pub use upstream_clock::CLOCK_READING_DELAY_MAX_US;

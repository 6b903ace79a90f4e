//! The lock operations that every kind of upstream supports.

use crate::error::Result;
use crate::group::{HoldSelection, LockHolds};
use crate::scan::{LockScanPage, ScanRequest};
use crate::transition::*;
use lockgate_core::domain::LockKey;
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::HandOverTask;

/// The lock operations on one upstream, run as one upstream user. [`Store`](crate::Store) chooses the implementation and documents each
/// operation. All borrows share the lifetime `'a`, so that an implementation can box its futures.
pub(crate) trait LockStore<'a> {
    async fn acquire(self, input: &'a GrantInput<'a>, attempt: &'a AcquireAttempt) -> Result<AcquireScriptReply>;

    async fn hand_over(self, input: &'a GrantInput<'a>, task: &'a HandOverTask) -> Result<HandOverScriptReply>;

    async fn release(self, input: &'a GrantInput<'a>, hold: HoldFilter<'a>) -> Result<ReleaseScriptReply>;

    async fn run_batch(self, calls: &'a [BatchScriptCall<'a>], context: ScriptContext) -> Result<BatchReplies>;

    async fn acquire_all(self, input: &'a AcquireAllInput<'a>) -> Result<AcquireAllReply>;

    async fn extend(self, input: ExtendLeaseInput<'a>) -> Result<Extension>;

    async fn renew(self, key: &'a LockKey, value: &'a [u8], lease_ms: u64) -> Result<bool>;

    async fn transfer(self, input: LockTransferInput<'a>) -> Result<Option<TransferredLock>>;

    async fn list_locks(self, request: &'a ScanRequest<'a>) -> Result<LockScanPage>;

    async fn read_holds(self, key: &'a LockKey, selection: HoldSelection) -> Result<LockHolds>;

    async fn read_holder(self, key: &'a LockKey, mode: ReadMode, is_rule_key: bool) -> Result<Option<HeldLock>>;
}

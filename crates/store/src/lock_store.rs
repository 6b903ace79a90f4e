//! The transitions that every kind of upstream supports.

use crate::error::Result;
use crate::scan::{LockPage, ScanRequest};
use crate::transition::*;
use lockgate_core::domain::LockKey;
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::HandOverTask;

/// The locks on one upstream, as one user sees them. The methods of [`Store`](crate::Store) choose the implementation and document each
/// transition.
pub(crate) trait LockStore {
    async fn acquire(&self, input: &GrantInput<'_>, attempt: &AcquireAttempt) -> Result<AcquireScriptReply>;

    async fn hand_over(&self, input: &GrantInput<'_>, task: &HandOverTask) -> Result<HandOverScriptReply>;

    async fn release(&self, input: &GrantInput<'_>, hold: HoldFilter<'_>) -> Result<ReleaseScriptReply>;

    async fn run_batch(&self, calls: &[BatchScriptCall<'_>], context: ScriptContext) -> Result<BatchReplies>;

    async fn acquire_all(&self, input: &AcquireAllInput<'_>) -> Result<AcquireAllReply>;

    async fn extend(&self, key: &LockKey, hold: OwnedHold<'_>, lease_ms: u64, is_rule_key: bool)
    -> Result<HoldOutcome>;

    async fn renew(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<bool>;

    async fn transfer(
        &self,
        key: &LockKey,
        request: &TransferRequest<'_>,
        is_rule_key: bool,
    ) -> Result<Option<TransferredLock>>;

    async fn list_locks(&self, request: &ScanRequest<'_>) -> Result<LockPage>;

    async fn read_holder(&self, key: &LockKey, mode: ReadMode, is_rule_key: bool) -> Result<Option<HeldLock>>;
}

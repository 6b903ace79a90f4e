//! The transitions that every kind of upstream supports.

use crate::error::StoreError;
use crate::scan::{LockPage, ScanRequest};
use crate::transition::{
    AcquireAllAttempt, AcquireAllReply, AcquireScriptReply, BatchScriptCall, GrantInput, HandOverScriptReply, HeldLock,
    HoldOutcome, ReadMode, ReleaseScriptReply, ScriptReply, TransferRequest, TransferredLock,
};
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::HandOverTask;

/// The locks on one upstream, as one user sees them. The methods of [`Store`](crate::Store) choose the implementation and document each
/// transition.
pub(crate) trait LockStore {
    async fn acquire(&self, input: &GrantInput<'_>, attempt: &AcquireAttempt)
    -> Result<AcquireScriptReply, StoreError>;

    async fn hand_over(&self, input: &GrantInput<'_>, task: &HandOverTask) -> Result<HandOverScriptReply, StoreError>;

    async fn release(
        &self,
        input: &GrantInput<'_>,
        owner: Option<&[u8]>,
        fence: Option<Fence>,
    ) -> Result<ReleaseScriptReply, StoreError>;

    async fn run_batch(
        &self,
        calls: &[BatchScriptCall<'_>],
        context: ScriptContext,
    ) -> Result<Vec<Result<ScriptReply, StoreError>>, StoreError>;

    async fn acquire_all(
        &self,
        keys: &[LockKey],
        attempt: &AcquireAllAttempt<'_>,
        is_rule_key: &[bool],
    ) -> Result<AcquireAllReply, StoreError>;

    async fn extend(
        &self,
        key: &LockKey,
        hold: (&[u8], Option<Fence>),
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HoldOutcome, StoreError>;

    async fn renew(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<bool, StoreError>;

    async fn transfer(
        &self,
        key: &LockKey,
        request: &TransferRequest<'_>,
        is_rule_key: bool,
    ) -> Result<Option<TransferredLock>, StoreError>;

    async fn list_locks(&self, request: &ScanRequest<'_>) -> Result<LockPage, StoreError>;

    async fn read_holder(
        &self,
        key: &LockKey,
        mode: ReadMode,
        is_rule_key: bool,
    ) -> Result<Option<HeldLock>, StoreError>;
}

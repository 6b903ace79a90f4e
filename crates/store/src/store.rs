//! The crate's entry point: runs each lock operation on the [`LockStore`] that fits the caller's upstream.

use futures_util::future::{LocalBoxFuture, join_all};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::{Notify, broadcast};

use crate::change_hints::ChangeHints;
use crate::companion::KeyLayout;
use crate::error::{BoxedResult, Result, StoreError, unexpected_reply};
use crate::fences::FenceAllocator;
use crate::freezes::{FreezeStore, Freezes};
use crate::group::{HoldSelection, LockHolds, join_options};
use crate::import::{ImportOutcome, ImportedLock};
use crate::lease_registry::LeaseRegistry;
use crate::lock_store::LockStore;
use crate::nodes::CoordinationStore;
use crate::permits::NoPermit;
use crate::plain::{self, NativeSetNxError};
use crate::quorum::round::{Quorum, QuorumCaller};
use crate::quorum::{GuardReview, QuorumCommands, TurnNotice};
use crate::recovery::{KeyReader, RecoveryStore};
use crate::reply::Reply;
use crate::scan::{LockScanPage, ScanRequest};
use crate::script::{self, ScriptArgs};
use crate::scripted::decode::{ScriptReplyDecoder, ended_value, parse_imported_fence};
use crate::scripted::encode::ScriptEncoder;
use crate::scripted::runner::{Access, ScriptRunner, abandoned_error};
use crate::scripted::store::ScriptedStore;
use crate::transition::*;
use crate::versions::VersionStore;
use lockgate_core::domain::{Fence, LockKey, SetNxExpiry, WallClock};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::{CandidateWaiter, HandOverTask, KeyMask, LocalGrantee};
use lockgate_core::recovery::{Origin, Release};
use lockgate_core::value::owner_of;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::capabilities::Capabilities;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;

/// Calls and awaits a [`LockStore`] method: on the quorum if `$caller` has several masters, and otherwise as a single script.
macro_rules! dispatch {
    ($store:ident, $caller:ident, $method:ident($($arg:expr),*)) => {
        match $caller.quorum_callers() {
            None => $store.scripted_store($caller).$method($($arg),*).await,
            Some(masters) => QuorumCaller::new(&$store.quorum, masters).$method($($arg),*).await,
        }
    };
}

/// One node's access to the locks on its upstream. In every method, `is_rule_key` says whether the key matches a lock rule.
pub struct Store {
    encoder: ScriptEncoder,
    decoder: ScriptReplyDecoder,
    script_runner: Arc<ScriptRunner>,
    quorum: Arc<Quorum>,
    quorum_commands: QuorumCommands,
    guard_review: GuardReview,
}

impl Store {
    /// Creates the store for the Lockgate node named `node`.
    pub fn new(node: Arc<str>, clock: WallClock) -> Self {
        let fences = Arc::new(FenceAllocator::new(clock));
        let freezes = Arc::new(Freezes::new(fences.clone()));
        let quorum = Arc::new(Quorum::new(node.clone(), fences.clone(), freezes.clone()));
        let decoder = ScriptReplyDecoder { node: node.clone(), fences: fences.clone() };
        let (capabilities, leases, readonly_error_seen, change_hints) = <(Arc<Capabilities>, _, _, _)>::default();
        let script_runner = ScriptRunner {
            fences: fences.clone(),
            leases,
            capabilities: capabilities.clone(),
            configured_layout: KeyLayout::PerDatabase,
            change_hints,
            freezes,
            groups: quorum.groups.clone(),
            readonly_error_seen,
            keys_awaited_elsewhere: KeyMask::ALL.0.into(),
        };
        let configured_layout = KeyLayout::PerDatabase;
        let encoder = ScriptEncoder { node, fences, configured_layout, capabilities };
        let quorum_commands = QuorumCommands::new(quorum.clone());
        let guard_review = GuardReview::new(quorum.clone());
        Store { encoder, decoder, script_runner: Arc::new(script_runner), quorum, quorum_commands, guard_review }
    }

    pub fn with_key_layout(mut self, layout: KeyLayout) -> Self {
        self.encoder.configured_layout = layout;
        self.unshared_runner().configured_layout = layout;
        self
    }

    /// Makes the store keep the leases that it acknowledges in `leases`.
    pub fn with_lease_registry(mut self, leases: Arc<LeaseRegistry>) -> Self {
        self.unshared_runner().leases = leases;
        self
    }

    fn unshared_runner(&mut self) -> &mut ScriptRunner {
        Arc::get_mut(&mut self.script_runner).expect("a store is configured before it is used")
    }

    #[inline]
    pub fn leases(&self) -> &LeaseRegistry {
        &self.script_runner.leases
    }

    pub fn recovery_store(&self) -> RecoveryStore<'_> {
        RecoveryStore { runner: &self.script_runner, node: self.node() }
    }

    #[inline]
    pub fn key_layout(&self) -> KeyLayout {
        self.encoder.key_layout()
    }

    #[inline]
    pub fn capabilities(&self) -> &Arc<Capabilities> {
        &self.script_runner.capabilities
    }

    /// Where to report the locks that a client's command may change; `None` while the upstream reports changes itself.
    #[inline]
    pub fn change_hints(&self) -> Option<&ChangeHints> {
        self.script_runner.change_hints()
    }

    #[inline]
    pub fn freezes(&self) -> &Arc<Freezes> {
        &self.script_runner.freezes
    }

    pub fn freeze_store(&self) -> FreezeStore<'_> {
        FreezeStore(&self.script_runner)
    }

    pub fn version_store(&self) -> VersionStore<'_> {
        VersionStore { runner: &self.script_runner, layout: self.key_layout() }
    }

    pub(crate) fn script_runner(&self) -> &ScriptRunner {
        &self.script_runner
    }

    /// This node's name as it appears in lock values.
    pub fn node(&self) -> &str {
        &self.encoder.node
    }

    #[inline]
    pub fn fences(&self) -> &FenceAllocator {
        &self.script_runner.fences
    }

    pub fn coordination_store(&self) -> CoordinationStore<'_> {
        CoordinationStore(&self.script_runner)
    }

    pub fn quorum_commands(&self) -> &QuorumCommands {
        &self.quorum_commands
    }

    pub fn guard_review(&self) -> &GuardReview {
        &self.guard_review
    }

    /// On a quorum, the notices that this node has for other nodes from now on. Each receiver gets all of them.
    pub fn turn_notices(&self) -> broadcast::Receiver<TurnNotice> {
        self.quorum.turns.subscribe()
    }

    /// Notified when the upstream replies `-READONLY`, so that the master is identified again.
    pub fn readonly_error_seen(&self) -> &Notify {
        &self.script_runner.readonly_error_seen
    }

    /// Sets the keys for which other nodes may have waiters. A `SET NX` on any other key needs no script.
    pub fn set_keys_awaited_elsewhere(&self, keys: KeyMask) {
        self.script_runner.keys_awaited_elsewhere.store(keys.0, Ordering::Relaxed);
    }

    #[cfg(feature = "testing")]
    pub fn quorum(&self) -> &Arc<Quorum> {
        &self.quorum
    }

    /// Sets how long a quorum ignores the votes of a restarted master. This must cover the longest lease that the master may have lost.
    pub fn set_restart_guard_ms(&self, guard_ms: u64) {
        self.quorum.restart_guard.duration_ms.store(guard_ms, Ordering::Relaxed);
    }

    /// Returns the lock call that wrote the lock `value`, if this node made that call. Also passes the value's fence to the fence
    /// allocator.
    pub fn local_call_in_lock_value(&self, value: &[u8]) -> Option<LocalGrantee> {
        self.decoder.local_call_in_lock_value(value)
    }

    /// Groups the indices of `keys` by cluster slot, in order of first appearance. Outside a cluster there is one group.
    pub fn group_by_slot(&self, keys: &[LockKey]) -> Vec<Vec<usize>> {
        if self.key_layout() == KeyLayout::PerDatabase {
            return vec![(0..keys.len()).collect()];
        }
        let mut groups: Vec<(Slot, Vec<usize>)> = Vec::new();
        for (key_index, key) in keys.iter().enumerate() {
            let slot = Slot::for_key(&key.name);
            match groups.iter_mut().find(|(group_slot, _)| *group_slot == slot) {
                Some((_, indices)) => indices.push(key_index),
                None => groups.push((slot, vec![key_index])),
            }
        }
        groups.into_iter().map(|(_, indices)| indices).collect()
    }

    fn scripted_store<'a>(&'a self, caller: &'a LinkCaller) -> ScriptedStore<'a> {
        ScriptedStore { encoder: &self.encoder, decoder: &self.decoder, runner: &self.script_runner, caller }
    }

    /// Tries to acquire `key`. A free lock goes to whoever ranks first among the caller, this node's other waiters (`others`) and the
    /// waiters that other nodes have registered.
    pub fn acquire<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        attempt: &'a AcquireAttempt,
        others: &'a [CandidateWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> BoxedResult<'a, AcquireScriptReply> {
        Box::pin(async move {
            let input = GrantInput { key, is_rule_key, offered_waiters: others, context };
            dispatch!(self, caller, acquire(&input, attempt))
        })
    }

    /// Checks the lock, confirms a reservation or undoes a grant, as `task` says. If the lock is then free, it goes to whoever ranks first
    /// among this node's waiters (`offers`) and the waiters that other nodes have registered.
    pub fn hand_over<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        task: &'a HandOverTask,
        offered_waiters: &'a [CandidateWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> BoxedResult<'a, HandOverScriptReply> {
        Box::pin(async move {
            let input = GrantInput { key, is_rule_key, offered_waiters, context };
            dispatch!(self, caller, hand_over(&input, task))
        })
    }

    /// Releases `key` and hands it over atomically. The hold must match `owner` and `fence` where they are given; without an owner the
    /// release is forced.
    #[expect(clippy::too_many_arguments, reason = "they mirror the script's arguments")]
    pub fn release<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        owner: Option<&'a [u8]>,
        fence: Option<Fence>,
        offered_waiters: &'a [CandidateWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> BoxedResult<'a, ReleaseScriptReply> {
        Box::pin(async move {
            let input = GrantInput { key, is_rule_key, offered_waiters, context };
            dispatch!(self, caller, release(&input, (owner, fence)))
        })
    }

    /// Checks whether the user of `caller` may run the batch script on any key. Returns `None` if the upstream could not answer.
    pub fn probe_batch_permission<'a>(&'a self, caller: &'a LinkCaller) -> LocalBoxFuture<'a, Option<bool>> {
        Box::pin(async move {
            match self.script_runner.run(&script::MAY_BATCH, caller, &ScriptArgs::new(&[], &[])).await {
                Ok(reply) => Some(reply == Reply::Integer(1)),
                Err(StoreError::Refused(error)) => {
                    (error.kind().is_noperm() || error.line().starts_with("ERR")).then_some(false)
                }
                Err(_) => None,
            }
        })
    }

    /// Whether a call on `key` may share a script with other calls. The batch script knows neither freezes nor groups.
    #[inline]
    pub fn may_share_script(&self, key: &LockKey) -> bool {
        self.script_runner.may_share_script(key)
    }

    /// Runs `calls` in order and returns one reply per call. In a cluster, a batch must have only one call. A quorum runs them one by one.
    /// Fails if the upstream rejects the whole batch or does not reply.
    pub fn run_batch<'a>(
        &'a self,
        caller: &'a LinkCaller,
        calls: &'a [BatchScriptCall<'a>],
        context: ScriptContext,
    ) -> BoxedResult<'a, BatchReplies> {
        Box::pin(async move { dispatch!(self, caller, run_batch(calls, context)) })
    }

    /// Like [`Store::run_batch`], for a single call.
    pub async fn run_batch_of_one(
        &self,
        caller: &LinkCaller,
        call: BatchScriptCall<'_>,
        context: ScriptContext,
    ) -> Result<ScriptReply> {
        self.run_batch(caller, &[call], context).await?.pop().ok_or_else(unexpected_reply)?
    }

    /// Parses the reply to one acquire of a batch. The other arguments must be those with which the acquire was sent.
    #[inline]
    pub fn parse_acquire_reply(
        &self,
        reply: ScriptReply,
        key: &LockKey,
        attempt: &AcquireAttempt,
        offered_waiters: &[CandidateWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<AcquireScriptReply> {
        let input = GrantInput { key, is_rule_key, offered_waiters, context };
        match reply {
            ScriptReply::Raw(reply, receipt) => {
                let reply = self.decoder.decode_acquire(&reply, &input, attempt)?;
                self.script_runner.recorder(&receipt).acquire(&input, attempt, &reply).map(|()| reply)
            }
            ScriptReply::Acquire(result) => Ok(*result),
            ScriptReply::Release(_) => Err(unexpected_reply()),
        }
    }

    /// Parses the reply to one release of a batch. The other arguments must be those with which the release was sent.
    #[inline]
    pub fn parse_release_reply(
        &self,
        reply: ScriptReply,
        key: &LockKey,
        is_forced: bool,
        offered_waiters: &[CandidateWaiter],
        context: ScriptContext,
    ) -> Result<ReleaseScriptReply> {
        let input = GrantInput { key, is_rule_key: false, offered_waiters, context };
        match reply {
            ScriptReply::Raw(raw, receipt) => {
                let reply = self.decoder.decode_release(&raw, &input, is_forced)?;
                self.script_runner.recorder(&receipt).release(&input, &reply, ended_value(&raw)).map(|()| reply)
            }
            ScriptReply::Release(result) => Ok(*result),
            ScriptReply::Acquire(_) => Err(unexpected_reply()),
        }
    }

    /// Acquires all `keys` or none. The keys must share a slot. Retrying with the same call ID is safe.
    pub fn acquire_all<'a>(
        &'a self,
        caller: &'a LinkCaller,
        keys: &'a [LockKey],
        request: &'a AcquireAllAttempt<'a>,
        is_rule_key: &'a dyn Fn(&LockKey) -> bool,
    ) -> BoxedResult<'a, AcquireAllReply> {
        Box::pin(async move {
            let input = request.to_input(keys, self.node(), keys.iter().map(is_rule_key).collect());
            dispatch!(self, caller, acquire_all(&input))
        })
    }

    /// Locks all free `keys` provisionally, or none of them, and leaves keys that the owner holds unchanged. `acquire_all` later makes the
    /// locks permanent. Only a cluster needs these two phases, for keys in several slots.
    pub fn acquire_provisionally<'a>(
        &'a self,
        caller: &'a LinkCaller,
        keys: &'a [LockKey],
        request: &'a AcquireAllAttempt<'a>,
        is_rule_key: &'a dyn Fn(&LockKey) -> bool,
    ) -> BoxedResult<'a, AcquireAllReply> {
        Box::pin(async move {
            let input = request.to_input(keys, self.node(), keys.iter().map(is_rule_key).collect());
            self.scripted_store(caller)
                .acquire_all(&AcquireAllInput { value: input.value.provisional(), ..input })
                .await
        })
    }

    /// Sets the lease of `owner` on `key` to `lease_ms` from now.
    pub async fn extend_lease(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HolderOutcome> {
        let input = ExtendLeaseInput { key, is_rule_key, owner, fence, lease_ms, delivered_fence: None };
        Ok(self.extend_hold(caller, input).await?.0)
    }

    /// Like [`Store::extend_lease`], and also says which hold was extended.
    pub fn extend_hold<'a>(
        &'a self,
        caller: &'a LinkCaller,
        input: ExtendLeaseInput<'a>,
    ) -> BoxedResult<'a, Extension> {
        Box::pin(async move { dispatch!(self, caller, extend(input)) })
    }

    /// Renews the lease of the grant that wrote `value`. Returns `false` if the key no longer has that value.
    pub fn renew_lease<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        value: &'a [u8],
        lease_ms: u64,
    ) -> BoxedResult<'a, bool> {
        Box::pin(async move { dispatch!(self, caller, renew(key, value, lease_ms)) })
    }

    /// Transfers the lock to another owner. Returns `None` if the transferring owner does not hold the lock.
    pub fn transfer_lock<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        request: &'a TransferRequest<'a>,
        is_rule_key: bool,
    ) -> BoxedResult<'a, Option<TransferredLock>> {
        Box::pin(async move { dispatch!(self, caller, transfer(LockTransferInput { key, is_rule_key, request })) })
    }

    /// Reads a lock, and holds of its group if it has one.
    pub fn read_holds<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        selection: HoldSelection,
    ) -> BoxedResult<'a, LockHolds> {
        Box::pin(async move { dispatch!(self, caller, read_holds(key, selection)) })
    }

    /// Checks that the group of `key` has a hold with `fence`. Returns the keys of which one changes, from now on, when that hold ends.
    pub fn prepare_guard<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        fence: Fence,
    ) -> BoxedResult<'a, Option<[Vec<u8>; 2]>> {
        Box::pin(async move {
            let holds = self.read_holds(caller, key, HoldSelection::WithFence(fence)).await?.holds;
            let Some(owner) = holds.first().map(|hold| owner_of(&hold.value)) else { return Ok(None) };
            let guard_keys = [&b""[..], owner].map(|owner| self.key_layout().guard_key(key, owner));
            let mut args = ScriptArgs::new(&[&key.name, &guard_keys[0]], &[]);
            self.encoder.group_args(&key.for_holder(owner)).append_to(&mut args, fence.0.to_string().as_bytes());
            Ok((self.script_runner.run(&script::GUARD, caller, &args).await?.as_integer()? == 1).then_some(guard_keys))
        })
    }

    /// Reads the holder of `key`, or `None` if the lock is free. For a hold key, that is the hold or else the lock's exclusive holder.
    pub fn read_holder<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        is_rule_key: bool,
    ) -> BoxedResult<'a, Option<HeldLock>> {
        Box::pin(async move { dispatch!(self, caller, read_holder(key, ReadMode::Unconfirmed, is_rule_key)) })
    }

    /// Like [`Store::read_holder`], but on a quorum it fails unless a majority confirms the hold. `read_holder` assumes that masters that
    /// do not reply have the lock too.
    pub fn read_confirmed_holder<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
    ) -> BoxedResult<'a, Option<HeldLock>> {
        Box::pin(async move { dispatch!(self, caller, read_holder(key, ReadMode::Confirmed, true)) })
    }

    /// Like [`Store::read_holder`], but fails if the caller's user may not modify the queue of `key`.
    pub fn read_holder_checking_acl<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        is_rule_key: bool,
    ) -> BoxedResult<'a, Option<HeldLock>> {
        Box::pin(async move { dispatch!(self, caller, read_holder(key, ReadMode::ForUpdate, is_rule_key)) })
    }

    /// Reads those of `keys` that `request` selects, as [`Store::list_locks`] does with the keys of a page.
    pub fn read_locks<'a>(
        &'a self,
        caller: &'a LinkCaller,
        request: &'a ScanRequest<'a>,
        keys: Vec<LockKey>,
    ) -> BoxedResult<'a, LockScanPage> {
        Box::pin(async move {
            if Store::has_single_master(caller) {
                return request.read_selected(caller, keys).await;
            }
            let reads = keys.into_iter().map(async |key| {
                let held = self.read_holder(caller, &key, true).await;
                request.keep_if_held(key, held)
            });
            let strings = join_all(reads).await.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?;
            Ok(LockScanPage { strings, ..LockScanPage::default() })
        })
    }

    /// Returns the selected keys of one page. The caller must decide which are locks, and apply the owner filter itself.
    pub fn list_locks<'a>(
        &'a self,
        caller: &'a LinkCaller,
        request: &'a ScanRequest<'a>,
    ) -> BoxedResult<'a, LockScanPage> {
        Box::pin(async move { dispatch!(self, caller, list_locks(request)) })
    }

    /// Whether each lock is stored on one master and not on a quorum, so that a native `SET NX` or `EVAL` can acquire it.
    pub fn has_single_master(caller: &LinkCaller) -> bool {
        caller.quorum_callers().is_none()
    }

    /// Deletes the `value` that a `SET NX` has just written. If more than `left_max_ms` of the key's lease is left, another client wrote
    /// the key, and it is kept. Pass `None` for a value without expiry.
    pub fn undo_set_nx<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        value: &'a [u8],
        left_max_ms: Option<u64>,
    ) -> BoxedResult<'a, bool> {
        Box::pin(async move {
            let encode = |_| {
                let mut args = ScriptArgs::new(&[&key.name], &[value]);
                args.push_optional(left_max_ms);
                Ok((&*script::UNDO, args.with_only_first_key_needed()))
            };
            let (reply, receipt) = self.script_runner.run_admitted(caller, (key, Access::Grant), encode).await?;
            if reply?.as_integer()? != 1 {
                return Ok(false);
            }
            self.script_runner.recorder(&receipt).end(key, Release::Token(value)).map(|()| true)
        })
    }

    /// Whether a call that has waited for its master from `since` until now counts as held back.
    pub fn is_held_back_since(&self, since: tokio::time::Instant) -> bool {
        self.script_runner.is_held_back_since(since)
    }

    /// Sends a client's `SET NX` without a script, once the key's master has recovered. Returns whether the key was set.
    pub fn send_native_set_nx<'a>(
        &'a self,
        (client, service): (&'a LinkCaller, &'a LinkCaller),
        key: &'a LockKey,
        args: &'a SetNxArgs<'a>,
    ) -> LocalBoxFuture<'a, Result<bool, NativeSetNxError>> {
        Box::pin(async move {
            let mut epoch = None;
            if self.leases().gate().is_some() {
                match self.script_runner.admit(client, &key.name, Access::Grant).await {
                    Ok(admitted) if admitted.was_held_back && client.check_abandoned(key) => {
                        return Err(NativeSetNxError::Call(abandoned_error()));
                    }
                    Ok(admitted) => epoch = admitted.epoch,
                    Err(StoreError::Call(error)) => return Err(NativeSetNxError::Call(error)),
                    Err(error) => return Err(NativeSetNxError::Refused(error.to_string())),
                }
            }
            if !plain::send_native_set_nx(client, service, args).await? {
                return Ok(false);
            }
            let Some(epoch) = epoch else { return Ok(true) };
            let reader = KeyReader { runner: &self.script_runner };
            match reader.record_after_write(service, key, &epoch, Origin::Take).await {
                Ok(true) => {}
                Ok(false) => self.leases().ledger(key).record_unreadable(key, Origin::Take, self.leases().now()),
                Err(_) => return Err(NativeSetNxError::Call(CallError::Lost(MASTER_CHANGED_MESSAGE.into()))),
            }
            Ok(true)
        })
    }

    /// Writes a lock if its key does not exist. Fences issued afterwards are higher than the imported one.
    pub fn import<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        lock: &'a ImportedLock<'a>,
    ) -> BoxedResult<'a, ImportOutcome> {
        Box::pin(async move {
            let encode = |_| {
                // A guard can begin while the call waits for a recovery, and this script knows no guards.
                if let Some(stop) = self.leases().grant_stop(key) {
                    return Err(CallError::Unavailable(NoPermit::from(stop).to_string()).into());
                }
                let mut args = self.encoder.encode_lock_import(key, lock);
                if let ImportedLock::Fenced { owner, mode, .. } = *lock
                    && !mode.is_exclusive()
                {
                    self.encoder.group_args(&key.for_holder(owner)).append_to(&mut args, &join_options(mode));
                }
                Ok((&*script::IMPORT, args))
            };
            let (reply, receipt) = self.script_runner.run_admitted(caller, (key, Access::GuardedGrant), encode).await?;
            let Some(fence) = parse_imported_fence(&reply?)? else { return Ok(ImportOutcome::KeyExists) };
            let grant = lock.to_grant(self.node(), fence);
            let recorder = self.script_runner.recorder(&receipt);
            match *lock {
                ImportedLock::SetNx { value, lease_ms } => {
                    recorder.set_nx(key, value, lease_ms.map_or(SetNxExpiry::Never, SetNxExpiry::AfterMs))?
                }
                ImportedLock::Fenced { lease_ms, .. } => recorder.lease(key, &grant.value, lease_ms)?,
            }
            Ok(ImportOutcome::Written(grant))
        })
    }
}

//! Runs lock scripts on an identified master whose epoch is open. A failover is then noticed before a script issues too low a fence, or
//! grants a lock that the master has lost.

use lockgate_core::domain::LockKey;
use lockgate_core::locks::KeyMask;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

use tokio::sync::Notify;

use super::encode::clock_estimate_us;
use super::record::ReplyRecorder;
use crate::change_hints::ChangeHints;
use crate::companion::KeyLayout;
use crate::error::{BoxedResult, ErrorKind, Result, StoreError, unexpected_reply};
use crate::fences::FenceAllocator;
use crate::freezes::Freezes;
use crate::group::KnownGroups;
use crate::lease_registry::{LeaseRegistry, Numbering, Receipt};
use crate::permits::{NO_PERMIT_REASON, PERMIT_TIMEOUT};
use crate::reply::Reply;
use crate::script::{FieldWriter, Script, ScriptArgs, split_numbered_reply};
use crate::transition::{BatchReplies, ScriptReply};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{Admission, CallError};
use lockgate_upstream::capabilities::{Capabilities, Capability, is_cross_slot_error};
use lockgate_upstream::epoch::{AdmissionError, Epoch, WriteEpoch};
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;

/// How often a call identifies its master before it gives up. Every attempt but the last is due to a failover or a recovery.
const ADMISSION_ATTEMPTS_MAX: usize = 8;

/// A call counts as held back once it has waited this long for a recovery. A client that sends a command and closes at once expects it to
/// run, so the usual wait for a node's first epoch does not count.
const HELD_BACK_MIN: Duration = Duration::from_millis(20);
const HELD_BACK_IN_FIRST_EPOCH_MIN: Duration = Duration::from_secs(1);

const START_WAIT_REASON: &str =
    "this node has just started, and grants nothing until earlier nodes have had time to reconnect";

pub struct ScriptRunner {
    pub fences: Arc<FenceAllocator>,
    pub leases: Arc<LeaseRegistry>,
    pub capabilities: Arc<Capabilities>,
    pub configured_layout: KeyLayout,
    pub change_hints: ChangeHints,
    pub freezes: Arc<Freezes>,
    pub groups: Arc<KnownGroups>,
    /// Notified when the upstream replies `-READONLY`.
    pub readonly_error_seen: Notify,
    /// A [`KeyMask`].
    pub keys_awaited_elsewhere: AtomicU64,
}

/// What a call may do to a lock. While a node that has just started waits for earlier nodes, that decides whether the call waits too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It may grant the lock, or needs a number.
    Grant,
    /// A restart guard would stop it, so after a recovery it also waits until it is known whether one begins. A grant that had
    /// to be undone would look like a later holder to a missing node that returns, which would then not restore its lock.
    GuardedGrant,
    /// It only reads, extends or ends a hold. During that wait it runs at once, and without a number, because a raised counter would hide
    /// from the earlier nodes what the master has lost.
    ExistingHold,
}

/// A caller that is pinned to a master on which lock scripts may run.
pub struct Admitted {
    pub caller: LinkCaller,
    /// `None` without recovery, and for an [`Access::ExistingHold`] that has not waited.
    pub epoch: Option<WriteEpoch>,
    pub was_held_back: bool,
}

/// What the encoding of an admitted script depends on.
#[derive(Clone, Copy)]
pub struct SendConditions {
    /// The lowest fence that a holder may keep.
    pub min_trusted_fence: u64,
    pub was_held_back: bool,
}

impl SendConditions {
    /// Fails if the call on `key` was held back, and nobody waits for it any more.
    #[inline]
    pub fn ensure_not_abandoned(self, caller: &LinkCaller, key: &LockKey) -> Result<()> {
        if self.was_held_back && caller.check_abandoned(key) { Err(abandoned_error().into()) } else { Ok(()) }
    }
}

#[cold]
pub fn abandoned_error() -> CallError {
    CallError::Unavailable("the call was abandoned while a recovery held it back".into())
}

impl ScriptRunner {
    /// Pins `caller` to one connection, and checks that master's replication ID, which may raise the fence floor.
    pub async fn pin_to_identified_master(&self, caller: &LinkCaller, key: &[u8]) -> Result<LinkCaller> {
        let caller = caller.pin_to_link();
        if let Some(info) = caller.identify_master(key).await? {
            self.observe_replication_info(&info)?;
        }
        Ok(caller)
    }

    /// Like [`Self::pin_to_identified_master`], and waits until the master's epoch is open.
    pub async fn admit(&self, unpinned: &LinkCaller, key: &[u8], access: Access) -> Result<Admitted> {
        let mut waiting_since = None;
        for _ in 0..ADMISSION_ATTEMPTS_MAX {
            let caller = match self.pin_to_identified_master(unpinned, key).await {
                // That master has given away its last slot, or was replaced. The map has the next one.
                Err(error) if unpinned.is_cluster() && is_master_change(&error) => continue,
                pinned => pinned?,
            };
            if self.capabilities.is_probing() {
                Box::pin(self.capabilities.wait_for_probes()).await;
            }
            if !self.freezes.is_loaded() {
                Box::pin(self.freezes.wait_until_loaded()).await;
            }
            let was_held_back = waiting_since.is_some_and(|since| self.is_held_back_since(since));
            match caller.admission(key) {
                Admission::Ungated => return Ok(Admitted { caller, epoch: None, was_held_back }),
                Admission::Epoch(epoch) if epoch.is_open() => {
                    let gate = self.leases.grant_gate().filter(|_| access == Access::GuardedGrant);
                    if let Some(gate) = gate.filter(|gate| gate.is_guard_undecided(key)) {
                        waiting_since.get_or_insert_with(Instant::now);
                        let decided = Box::pin(tokio::time::timeout(PERMIT_TIMEOUT, gate.wait_for_guard_decision(key)));
                        decided.await.map_err(|_| CallError::Unavailable(NO_PERMIT_REASON.into()))?;
                        continue;
                    }
                    // The router would also notice that the move has ended, but only when the call has run.
                    if !(epoch.is_moving(key) && caller.has_move_ended(key).await) {
                        return Ok(Admitted { caller, epoch: Some(epoch), was_held_back });
                    }
                }
                Admission::Epoch(epoch) => {
                    waiting_since.get_or_insert_with(Instant::now);
                    if !Box::pin(self.wait_for_epoch(&caller, key, &epoch, access)).await? {
                        // A cluster's router sends the calls of a pinned caller only to a master whose epoch is open.
                        let caller = if caller.is_cluster() { unpinned.clone() } else { caller };
                        return Ok(Admitted { caller, epoch: None, was_held_back });
                    }
                }
                Admission::SlotClosed => {
                    waiting_since.get_or_insert_with(Instant::now);
                    caller.wait_for_slot(key).await?;
                }
                Admission::Unidentified => {}
            }
        }
        Err(CallError::Unavailable("no master is known for this key".into()).into())
    }

    /// Waits until `epoch` is open or has been left. Returns `false` if the call may run without that.
    async fn wait_for_epoch(
        &self,
        caller: &LinkCaller,
        key: &[u8],
        epoch: &Arc<Epoch>,
        access: Access,
    ) -> Result<bool> {
        let start_wait = async {
            let Some(gate) = self.leases.gate() else { return pending().await };
            match (access, caller.wait_deadline()) {
                (Access::ExistingHold, _) => {
                    gate.start_waits.until_still_waiting(|wait| epoch.is_kept_closed_by(wait)).await
                }
                (_, Some(deadline)) => {
                    tokio::time::sleep_until(deadline).await;
                    gate.start_waits.until_waiting(|wait| epoch.is_kept_closed_by(wait)).await;
                }
                (_, None) => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = start_wait => match access {
                Access::ExistingHold => Ok(false),
                Access::Grant | Access::GuardedGrant => Err(CallError::Unavailable(START_WAIT_REASON.into()).into()),
            },
            decision = caller.wait_for_epoch(key, epoch.clone()) => decision.map(|()| true).map_err(|error| match error {
                AdmissionError::Unavailable(why) => CallError::Unavailable(why).into(),
                AdmissionError::Refused(line) => StoreError::from_error_line(line),
            }),
        }
    }

    /// Whether a call that has waited for its master from `since` until now counts as held back.
    pub fn is_held_back_since(&self, since: Instant) -> bool {
        let has_left_epoch = self.leases.gate().is_some_and(|gate| gate.left_count() > 0);
        since.elapsed() >= if has_left_epoch { HELD_BACK_MIN } else { HELD_BACK_IN_FIRST_EPOCH_MIN }
    }

    pub fn recorder<'a>(&'a self, receipt: &'a Receipt) -> ReplyRecorder<'a> {
        ReplyRecorder { leases: &self.leases, fences: &self.fences, change_hints: self.change_hints(), receipt }
    }

    /// `None` while the upstream reports changes itself.
    #[inline]
    pub fn change_hints(&self) -> Option<&ChangeHints> {
        self.capabilities.lacks(Capability::Tracking).then_some(&self.change_hints)
    }

    #[inline]
    pub fn key_layout(&self) -> KeyLayout {
        self.configured_layout.adapted_to(&self.capabilities)
    }

    /// Writes the terms of `lua/lib/number.lua` for a number above `highest`.
    #[inline]
    pub fn write_number_terms(&self, out: &mut Vec<u8>, highest: u64) {
        let mut terms = FieldWriter(out);
        terms.append_number(highest).append(b" ").append_number(self.fences.failover_offset_us()).append(b" ");
        terms.append_optional(self.clock_estimate_us());
    }

    /// Adds what `lua/numbered.lua` needs to the arguments of a script on `key`.
    #[inline]
    pub fn append_number_args(&self, args: &mut ScriptArgs, key: &LockKey) {
        let layout = self.key_layout();
        let slot = layout.counter_slot(key);
        args.add_keys(&[&layout.counter_key_of_slot(slot)]);
        args.push_with(|out| {
            self.write_number_terms(out, self.leases.numbers().highest(key.db, slot));
            // The shards behind one endpoint have epochs that no node knows.
            self.leases.gate().filter(|_| layout != KeyLayout::Sharded).inspect(|gate| gate.write_known_epochs(out));
        });
    }

    /// The receipt for a request on `key` that has just been answered under `number`.
    #[inline]
    pub fn receipt(&self, epoch: Option<WriteEpoch>, key: &LockKey, number: u64) -> Receipt {
        let numbering = Numbering::from_reply(number);
        if let Numbering::Number(number) = numbering {
            self.leases.numbers().observe(key.db, self.key_layout().counter_slot(key), number);
            self.fences.raise_max_seen_fence(number);
        }
        Receipt { epoch, numbering, position: 0, replied_at: self.leases.now() }
    }

    /// Whether a call on `key` can do without its own script, which alone knows freezes and groups.
    #[inline]
    pub fn may_share_script(&self, key: &LockKey) -> bool {
        self.freezes.is_loaded() && !self.may_be_frozen(key) && !self.groups.contains(key)
    }

    /// Whether a freeze or a restart guard may cover `key`.
    #[inline]
    pub fn may_be_frozen(&self, key: &LockKey) -> bool {
        self.freezes.is_frozen(key) || self.leases.may_be_guarded(key)
    }

    /// The keys for which other nodes may have waiters.
    #[inline]
    pub fn keys_awaited_elsewhere(&self) -> KeyMask {
        KeyMask(self.keys_awaited_elsewhere.load(Ordering::Relaxed))
    }

    /// See [`clock_estimate_us`].
    pub fn clock_estimate_us(&self) -> Option<u64> {
        clock_estimate_us(&self.capabilities, &self.fences)
    }

    /// Learns from a script's error what the upstream lacks. Returns whether the script has not run, and would now be sent differently.
    #[cold]
    fn learn_from(&self, error: &StoreError, caller: &LinkCaller) -> bool {
        let StoreError::Refused(refusal) = error else { return false };
        if matches!(refusal.kind(), ErrorKind::DeniedInScript | ErrorKind::CommandDenied) {
            self.capabilities.probes_requested.notify_one();
        }
        let is_sharded = is_cross_slot_error(refusal.line().as_bytes()) && !caller.is_cluster();
        if is_sharded {
            self.capabilities.mark_missing(Capability::CrossSlotScripts, refusal.line().as_bytes());
        }
        is_sharded
    }

    /// The script may have run in part, so it counts as unanswered.
    #[cold]
    fn on_epoch_change(&self, epoch: &Epoch) -> StoreError {
        self.leases.gate().inspect(|gate| gate.close(epoch));
        CallError::Lost(MASTER_CHANGED_MESSAGE.into()).into()
    }

    fn observe_replication_info(&self, info: &[u8]) -> Result<()> {
        if ErrorKind::from_raw_reply(info) == Some(ErrorKind::Busy) {
            return Err(StoreError::from_raw_reply(info));
        }
        self.fences.observe_identified_master(info);
        Ok(())
    }

    /// Runs the script that `encode` returns on the master of `key`, once that is admitted. `encode` must read the fence floor
    /// itself, because it is called again if the script could not be sent. The script's effect gets a number if one can be taken.
    pub async fn run_numbered(
        &self,
        caller: &LinkCaller,
        (key, access): (&LockKey, Access),
        encode: &mut dyn FnMut(SendConditions) -> Result<(&'static Script, ScriptArgs)>,
    ) -> Result<(Result<Reply>, Receipt)> {
        let position = caller.pipeline_position();
        let mut is_retry = false;
        loop {
            let Admitted { caller, epoch, was_held_back } = self.admit(caller, key.lock_name(), access).await?;
            let min_trusted_fence = epoch.as_ref().and_then(|epoch| epoch.min_trusted_fence());
            let min_trusted_fence = min_trusted_fence.unwrap_or_else(|| self.fences.min_fence_since_failover());
            let (mut script, mut args) = encode(SendConditions { min_trusted_fence, was_held_back })?;
            if epoch.is_some() {
                script = script.numbered();
                self.append_number_args(&mut args, key);
            }
            let mut number = 0;
            let reply = match script.run_with_encoded_args(&caller, &args).await {
                Ok(raw) if epoch.is_some() => {
                    let reply;
                    (number, reply) = split_numbered_reply(&raw);
                    self.parse_reply(reply)
                }
                Ok(raw) => self.parse_reply(&raw),
                Err(error) => Err(error.into()),
            };
            let reply = match (&epoch, reply) {
                (Some(epoch), Err(error)) if error.is_epoch_change() => Err(self.on_epoch_change(epoch)),
                (Some(epoch), Ok(_)) if epoch.has_slot_ended(key.lock_name()) => {
                    Err(CallError::Lost(MASTER_CHANGED_MESSAGE.into()).into())
                }
                (_, reply) => reply,
            };
            // A link can close before the script is fully sent, for example after a long pause. In a cluster the script is returned if its
            // slot has failed over, but it must not be sent behind the client's later commands.
            let is_in_order = || position.as_ref().is_none_or(|position| !position.needs_no_retry());
            let may_retry = || {
                caller.has_lost_link()
                    || (epoch.is_some() && reply.as_ref().is_err_and(is_master_change) && is_in_order())
            };
            let is_repeatable = match &reply {
                Err(StoreError::Call(CallError::Unavailable(_))) => may_retry(),
                Err(error) => self.learn_from(error, &caller) && is_in_order(),
                Ok(_) => false,
            };
            if is_repeatable && !is_retry {
                is_retry = true;
                continue;
            }
            return Ok((reply, self.receipt(epoch, key, number)));
        }
    }

    /// Runs `script` and parses its reply. An error reply from the upstream is returned as `Err`.
    pub fn run<'a>(
        &'a self,
        script: &'a Script,
        caller: &'a LinkCaller,
        args: &'a ScriptArgs,
    ) -> BoxedResult<'a, Reply> {
        Box::pin(async move { self.parse_reply(&script.run_with_encoded_args(caller, args).await?) })
    }

    fn parse_reply(&self, raw: &[u8]) -> Result<Reply> {
        self.check_error_reply(Reply::parse(raw).ok_or_else(unexpected_reply)?)
    }

    /// Splits the reply of `lua/batch.lua` into one result for each of its `count` calls.
    pub fn split_batch_reply(&self, result: Result<Reply>, count: usize, receipt: Receipt) -> Result<BatchReplies> {
        let check = |(position, reply)| {
            self.check_error_reply(reply).map(|reply| ScriptReply::Raw(reply, Receipt { position, ..receipt.clone() }))
        };
        match result? {
            Reply::Array(replies) if replies.len() == count => Ok((0..).zip(replies).map(check).collect()),
            _ => Err(unexpected_reply()),
        }
    }

    pub(super) fn check_error_reply(&self, reply: Reply) -> Result<Reply> {
        let Reply::Error(line) = reply else { return Ok(reply) };
        let error = StoreError::from_error_line(line);
        if error.kind() == Some(ErrorKind::ReadOnly) {
            self.readonly_error_seen.notify_one();
        }
        Err(error)
    }
}

fn is_master_change(error: &StoreError) -> bool {
    matches!(error, StoreError::Call(CallError::Unavailable(why)) if why == MASTER_CHANGED_MESSAGE)
}

//! Enters what a lock script has done into the lease registry, before any client hears of it.

use crate::change_hints::ChangeHints;
use crate::error::Result;
use crate::fences::FenceAllocator;
use crate::lease_registry::{LeaseRegistry, Receipt};
use crate::transition::*;
use lockgate_core::domain::{Fence, LockKey, SetNxExpiry};
use lockgate_core::grant::AcquireAttempt;
use lockgate_core::group::GroupMarker;
use lockgate_core::locks::{Grant, GrantRecipient, HandOverTask, ValueSpec};
use lockgate_core::reclaim::UNLIMITED_LEASE_MS;
use lockgate_core::reclaim::{Fact, KeyState};
use lockgate_core::value::{LockValue, is_same_hold, mode_of};

/// Records the effects of one reply. Every method fails if the reply came from an epoch that this node has left.
pub struct ReplyRecorder<'a> {
    pub leases: &'a LeaseRegistry,
    pub fences: &'a FenceAllocator,
    /// `None` while the upstream reports changes itself.
    pub change_hints: Option<&'a ChangeHints>,
    pub receipt: &'a Receipt,
}

impl ReplyRecorder<'_> {
    #[inline]
    pub(crate) fn acquire(
        &self,
        input: &GrantInput<'_>,
        attempt: &AcquireAttempt,
        reply: &AcquireScriptReply,
    ) -> Result<()> {
        match reply {
            // The script leaves a hold as it is if `LOCK.ACQUIREALL` asks for it.
            AcquireScriptReply::Repeated(grant, before)
                if attempt.value_spec.is_provisional() && grant.value == *before =>
            {
                Ok(())
            }
            AcquireScriptReply::Repeated(grant, before) if mode_of(before) != attempt.value_spec.mode() => {
                self.end_hold(input.key, before)?;
                self.grant(input.key, grant, &attempt.value_spec)
            }
            AcquireScriptReply::Granted(grant, _) | AcquireScriptReply::Repeated(grant, _) => {
                self.grant(input.key, grant, &attempt.value_spec)
            }
            AcquireScriptReply::HandedToWaiter(recipient, ..) => self.recipient(input, recipient),
            AcquireScriptReply::Refused(..) | AcquireScriptReply::NotSet => Ok(()),
        }
    }

    pub(crate) fn hand_over(
        &self,
        input: &GrantInput<'_>,
        task: &HandOverTask,
        reply: &HandOverScriptReply,
    ) -> Result<()> {
        let has_ended = |undone: &[u8]| match reply {
            HandOverScriptReply::Free(_) | HandOverScriptReply::HandedToWaiter(..) => true,
            HandOverScriptReply::Group(step) => !step.holds.iter().any(|hold| is_same_hold(&hold.value, undone)),
            _ => false,
        };
        if let HandOverTask::Undo(value) = task
            && has_ended(value)
        {
            self.end_hold(input.key, value)?;
        }
        match (reply, task) {
            (HandOverScriptReply::HandedToWaiter(recipient, _), _) => self.recipient(input, recipient),
            (HandOverScriptReply::Confirmed(grant, _), HandOverTask::Confirm { offer, .. }) => {
                self.grant(input.key, grant, &offer.value_spec)
            }
            (HandOverScriptReply::Group(step), _) => self.group_step(input.key, step),
            _ => Ok(()),
        }
    }

    #[inline]
    pub(crate) fn release(&self, input: &GrantInput<'_>, reply: &ReleaseScriptReply) -> Result<()> {
        if !reply.ended_shared.is_empty() {
            reply.ended_shared.iter().try_for_each(|value| self.end_hold(input.key, value))?;
        } else if reply.outcome == HolderOutcome::Applied {
            self.end(input.key, reply.ended_fence)?;
        }
        if let Some(step) = &reply.group {
            self.group_step(input.key, step)?;
        }
        reply.hand_over.as_ref().map_or(Ok(()), |recipient| self.recipient(input, recipient))
    }

    pub(crate) fn acquire_all(&self, input: &AcquireAllInput<'_>, reply: &AcquireAllReply) -> Result<()> {
        let AcquireAllReply::Granted(locks) = reply else { return Ok(()) };
        let is_provisional = input.value.meta == input.value.provisional().meta;
        let mut written =
            input.keys.iter().zip(locks).filter(|(_, lock)| !is_provisional || lock.previous_value.is_none());
        written.try_for_each(|(key, lock)| self.lease(key, &lock.grant.value, input.lease_ms))
    }

    pub fn lease(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<()> {
        self.record(&key.for_value(value), Fact::Lease { value, fence: fence_of(value), lease_ms, is_renewal: false })
    }

    pub fn renewal(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<()> {
        self.record(&key.for_value(value), Fact::Lease { value, fence: fence_of(value), lease_ms, is_renewal: true })
    }

    /// Records the end of the `LOCK.*` hold that had `value`.
    fn end_hold(&self, key: &LockKey, value: &[u8]) -> Result<()> {
        let hold = LockValue::parse(value).filter(|hold| !hold.is_claim);
        hold.map_or(Ok(()), |hold| self.end(&key.for_value(value), hold.fence))
    }

    fn group_step(&self, key: &LockKey, step: &GroupStep) -> Result<()> {
        // Without tracking, a node has to be told that it has the turn.
        if GroupMarker::parse(&step.marker.value).is_some_and(|marker| marker.has_turn()) {
            self.change_hints.inspect(|hints| hints.add(&key.name));
        }
        step.holds.iter().try_for_each(|hold| self.lease(key, &hold.value, hold.left_ms.unwrap_or(0)))
    }

    #[inline]
    pub fn end(&self, key: &LockKey, fence: Fence) -> Result<()> {
        self.record(key, Fact::Ended { fence, lease_max_ms: self.leases.lease_max_ms })
    }

    #[inline]
    pub fn set_nx(&self, key: &LockKey, value: &[u8], expiry: SetNxExpiry) -> Result<()> {
        let lease_ms = match expiry {
            SetNxExpiry::AfterMs(ms) => ms,
            SetNxExpiry::AtUnixMs(at_ms) => at_ms.saturating_sub(self.fences.upstream_now_us() / 1000),
            SetNxExpiry::Never if self.leases.is_set_lock(key) => UNLIMITED_LEASE_MS,
            SetNxExpiry::Never => return self.record(key, Fact::Read(KeyState::Data)),
        };
        self.record(key, Fact::Lease { value, fence: Fence(0), lease_ms, is_renewal: false })
    }

    #[inline]
    fn grant(&self, key: &LockKey, Grant { fence, value }: &Grant, spec: &ValueSpec) -> Result<()> {
        match *spec {
            ValueSpec::Lock { lease_ms, mode, .. } if !mode.is_exclusive() => self.lease(key, value, lease_ms),
            ValueSpec::Lock { lease_ms, .. } => {
                self.record(key, Fact::Lease { value, fence: *fence, lease_ms, is_renewal: false })
            }
            ValueSpec::SetNx { lease, .. } => self.set_nx(key, value, lease),
        }
    }

    /// A claim is no lease yet; it is recorded when its node confirms it.
    fn recipient(&self, input: &GrantInput<'_>, recipient: &GrantRecipient) -> Result<()> {
        let GrantRecipient::LocalWaiter { call, grant } = recipient else {
            let is_for_peer = matches!(recipient, GrantRecipient::Claimed { call: None, .. });
            self.change_hints.filter(|_| is_for_peer).inspect(|hints| hints.add(&input.key.name));
            return Ok(());
        };
        let offer = input.offered_waiters.iter().find(|offer| offer.call == *call);
        offer.map_or(Ok(()), |offer| self.grant(input.key, grant, &offer.value_spec))
    }

    #[inline]
    fn record(&self, key: &LockKey, fact: Fact<'_>) -> Result<()> {
        self.leases.record(key, fact, self.receipt)
    }
}

fn fence_of(value: &[u8]) -> Fence {
    LockValue::parse(value).map_or(Fence(0), |fields| fields.fence)
}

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
use lockgate_core::recovery::{KeyState, Origin, Release, Unprotected, is_snapshot};
use lockgate_core::value::{LockValue, mode_of, owner_of};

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
            AcquireScriptReply::Repeated(grant, _) => match attempt.value_spec {
                ValueSpec::Lock { lease_ms, .. } => self.extension(input.key, &grant.value, lease_ms),
                ValueSpec::SetNx { .. } => self.grant(input.key, grant, &attempt.value_spec),
            },
            AcquireScriptReply::Granted(grant, _) => self.grant(input.key, grant, &attempt.value_spec),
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
        match (task, reply) {
            (HandOverTask::Undo(value), HandOverScriptReply::Free(_) | HandOverScriptReply::HandedToWaiter(..)) => {
                self.end_hold(input.key, value)?;
            }
            // The group may be older than this script, so the lock key must not be recorded as absent.
            (HandOverTask::Undo(value), HandOverScriptReply::Group(_)) if mode_of(value).is_exclusive() => {
                self.leases.request_check(input.key);
            }
            // All holds of one owner have one key. If it has a later hold, an absence would end that in the ledger of the node that granted it.
            (HandOverTask::Undo(value), HandOverScriptReply::Group(step))
                if !step.holds.iter().any(|hold| owner_of(&hold.value) == owner_of(value)) =>
            {
                self.end_hold(input.key, value)?;
            }
            _ => {}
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

    /// `ended` is the value that the script has removed.
    #[inline]
    pub(crate) fn release(
        &self,
        input: &GrantInput<'_>,
        reply: &ReleaseScriptReply,
        ended: Option<&[u8]>,
    ) -> Result<()> {
        if !reply.ended_shared.is_empty() {
            reply.ended_shared.iter().try_for_each(|value| self.end_hold(input.key, value))?;
        } else if reply.outcome == HolderOutcome::Applied {
            let token = ended.filter(|_| reply.ended_fence == Fence(0));
            self.end(input.key, token.map_or(Release::Fenced(reply.ended_fence), Release::Token))?;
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
        written.try_for_each(|(key, lock)| match lock.previous_value {
            Some(_) => self.extension(key, &lock.grant.value, input.lease_ms),
            None => self.lease(key, &lock.grant.value, input.lease_ms),
        })
    }

    pub fn extension(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<()> {
        let state = KeyState::Present { content: Ok(value), left_ms: Some(lease_ms) };
        self.leases.record(&key.for_value(value), (state, Origin::Extension), [], self.receipt)
    }

    pub fn lease(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<()> {
        self.taken(&key.for_value(value), Ok(value), Some(lease_ms))
    }

    /// Records the end of the `LOCK.*` hold that had `value`.
    fn end_hold(&self, key: &LockKey, value: &[u8]) -> Result<()> {
        let hold = LockValue::parse(value).filter(|hold| !hold.is_claim);
        hold.map_or(Ok(()), |hold| self.end(&key.for_value(value), Release::Fenced(hold.fence)))
    }

    fn group_step(&self, key: &LockKey, step: &GroupStep) -> Result<()> {
        // Without tracking, a node has to be told that it has the turn.
        if GroupMarker::parse(&step.marker.value).is_some_and(|marker| marker.has_turn()) {
            self.change_hints.inspect(|hints| hints.add(&key.name));
        }
        step.holds.iter().try_for_each(|hold| self.lease(key, &hold.value, hold.left_ms.unwrap_or(0)))
    }

    #[inline]
    pub fn end(&self, key: &LockKey, release: Release<'_>) -> Result<()> {
        let released = [(release, self.leases.lease_max_ms())];
        self.leases.record(key, (KeyState::Absent, Origin::Write), released, self.receipt)
    }

    #[inline]
    pub fn set_nx(&self, key: &LockKey, value: &[u8], expiry: SetNxExpiry) -> Result<()> {
        let left_ms = match expiry {
            SetNxExpiry::AfterMs(ms) => Some(ms),
            SetNxExpiry::AtUnixMs(at_ms) => Some(self.fences.ms_until(at_ms)),
            SetNxExpiry::Never => None,
        };
        self.taken(key, if is_snapshot(value) { Err(Unprotected::Type) } else { Ok(value) }, left_ms)
    }

    #[inline]
    fn grant(&self, key: &LockKey, Grant { value, .. }: &Grant, spec: &ValueSpec) -> Result<()> {
        match *spec {
            ValueSpec::Lock { lease_ms, mode, .. } if !mode.is_exclusive() => self.lease(key, value, lease_ms),
            ValueSpec::Lock { lease_ms, .. } => self.taken(key, Ok(value), Some(lease_ms)),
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
    pub(crate) fn taken(&self, key: &LockKey, content: Result<&[u8], Unprotected>, left_ms: Option<u64>) -> Result<()> {
        self.leases.record(key, (KeyState::Present { content, left_ms }, Origin::Take), [], self.receipt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease_registry::Numbering;
    use lockgate_config::url::Address;
    use lockgate_core::domain::WallClock;
    use lockgate_core::grant::ScriptContext;
    use lockgate_core::recovery::{Entry, RecordRules, Role};
    use lockgate_upstream::epoch::MasterIdentity;

    const FIRST_HOLD: &[u8] = b"ann\x1f10\x1f1\x1f1000\x1fa:1*0,1\x1f";
    const NEXT_HOLD: &[u8] = b"ann\x1f20\x1f1\x1f2000\x1fb:1*0,1\x1f";
    const OTHER_OWNERS_HOLD: &[u8] = b"bob\x1f21\x1f1\x1f2000\x1fa:2*0,1\x1f";

    /// Records an undo of [`FIRST_HOLD`] whose reply reports the hold `reported`.
    fn record_undo(key: &LockKey, reported: &[u8]) -> LeaseRegistry {
        let leases = LeaseRegistry::new(1 << 20, 60_000, RecordRules::default());
        let address = Address::Tcp { host: "upstream".into(), port: 6379 };
        let epoch = leases.gate().map(|gate| gate.epoch(&address, MasterIdentity::default()).into());
        let receipt = Receipt { epoch, numbering: Numbering::Number(30), position: 0, replied_at: leases.now() };
        let context = ScriptContext {
            sent_at_us: 0,
            attempts_known_until_us: 0,
            stale_waiter: None,
            current_hold_fence: None,
            min_trusted_fence: 0,
            longest_wait_ms: 0,
        };
        let input = GrantInput { key, is_rule_key: false, offered_waiters: &[], context };
        let holds = vec![HeldLock::new(reported, 60_000)];
        let step = Box::new(GroupStep { marker: HeldLock::new(b"", 60_000), registered: None, holds });
        let fences = FenceAllocator::new(WallClock::new(|| 0));
        ReplyRecorder { leases: &leases, fences: &fences, change_hints: None, receipt: &receipt }
            .hand_over(&input, &HandOverTask::Undo(FIRST_HOLD.into()), &HandOverScriptReply::Group(step))
            .expect("the epoch has not ended");
        leases
    }

    #[test]
    fn undo_ends_the_lease_of_a_peer_only_if_the_owner_has_no_hold_left() {
        let key = LockKey::new(0, b"k");
        for (peers_hold, reported, is_kept) in [(NEXT_HOLD, NEXT_HOLD, true), (FIRST_HOLD, OTHER_OWNERS_HOLD, false)] {
            let leases = record_undo(&key, reported);
            let hold_key = key.for_value(peers_hold);
            // A recovery ends the peer's lease by a later absence of the hold key, or by any later record of the lock itself.
            let ends_lease = |entry: &Entry| {
                entry.key() == key || (entry.key() == *hold_key && entry.role == Role::Absent && entry.number == 30)
            };
            let is_ended = leases.ledgers().iter().any(|ledger| ledger.lock().entries().any(ends_lease));
            assert_eq!(is_ended, !is_kept);
        }
    }
}

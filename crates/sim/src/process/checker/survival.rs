//! Checks what a recovery guarantees: an acknowledged lease survives a failover, and a released lock stays released.
//!
//! A hold that the master loses stays live in the checker's records, and one that comes back keeps its end. Either must be put right
//! before the next lock is granted, unless the node that knew better did not reach the master in time.

use super::availability::RunId;
use super::excuses::MAX_TRIPS;
use super::holds::{EndCause, Hold, HoldEnd, HoldId, KeyVersion, LockRecord, Writer};
use super::{Check, Checker, ClientId, client_of_owner};
use crate::limits::Limit;
use crate::redis::server::{Change, DataLoss};

/// Leases are rounded to milliseconds on the node and on the master.
const ROUNDING_MS: u64 = 3;
/// A lease is not lengthened if it is too short by only this part.
const CLOCK_DRIFT_DIVISOR: u64 = 2000;
/// The one-way trips by which a restored lease may end later than the original one.
const RESTORE_TRIPS: u64 = 12;

/// The latest lease that a node acknowledged for a hold.
#[derive(Debug, Clone, Copy)]
pub(super) struct AcknowledgedLease {
    run: RunId,
    written_us: u64,
    /// Its end, or the earlier one of a later command whose outcome is unknown.
    until_ms: u64,
}

/// What a failover has lost of a hold.
#[derive(Debug, Clone, Copy)]
pub(super) enum Loss {
    Lease(AcknowledgedLease),
    End(HoldEnd),
}

impl Checker {
    /// Records that another server has taken over.
    pub fn on_failover(&mut self, DataLoss { before, after, .. }: &DataLoss) {
        self.trace(|| "---- the old master is gone".into());
        let is_changed =
            |name: &&Vec<u8>| before.entry(name).map(|old| &old.value) != after.entry(name).map(|new| &new.value);
        for key in after.key_names().filter(is_changed).filter_map(|name| name.strip_prefix(b"lockgate:q:")) {
            self.disturbances.on_queue_restored(key);
        }
        self.availability.on_failover_completed(self.now_us);
        self.locks.values_mut().filter_map(|lock| lock.hold.as_mut()).for_each(|hold| hold.predates_failover = true);
        let mut losses = Vec::new();
        for (key, lock) in &self.locks {
            let missing =
                lock.live_holds().filter_map(|hold| Some((hold, Loss::Lease(self.missing_lease(lock, hold)?))));
            let returned = lock.returned_hold().map(|(hold, end)| (hold, Loss::End(end)));
            losses.extend(missing.chain(returned).map(|(hold, loss)| (key.clone(), hold.hold_id.clone(), loss)));
        }
        self.losses = losses;
    }

    /// Records a flush. It is deliberate, so it also covers the leases that a recovery has not restored yet.
    pub fn on_flush(&mut self, have_nodes_met: bool) {
        self.flushed_us = self.now_us;
        self.disturbances.on_data_loss();
        if self.availability.has_new_node() && self.availability.has_failovers() {
            self.on_master_without_roster();
        }
        match !have_nodes_met || self.availability.has_uninformed_node(self.now_us) {
            true => self.lower_fence_floor_for_uninformed_node(None),
            false => self.lower_fence_floor(None),
        }
        self.locks
            .values_mut()
            .flat_map(|lock| &mut lock.past_holds)
            .for_each(|hold| hold.forfeited = Some(Limit::Flushed));
    }

    /// Whether Lockgate treats the hold as a lock, instead of forwarding its `SET NX`.
    pub(super) fn is_intercepted(&self, key: &[u8], hold_id: &HoldId) -> bool {
        !matches!(hold_id, HoldId::SetNx(_))
            || client_of_owner(hold_id.owner()).is_some_and(|client_id| self.plan.is_lock_key(key, client_id))
    }

    /// Counts a write that leaves the hold with its owner, and returns whether the fence must stay. One that no client has, or that has
    /// come back after its end, need not.
    pub(super) fn must_keep_fence(&self, hold: &Hold) -> bool {
        let is_live = hold.is_reported && hold.end.is_none();
        let limit = match hold.predates_failover {
            false => self.late_node_limit(hold.first_written_us),
            true if !is_live => return false,
            true if self.plan.recovers => self.new_fence_limit(hold.first_written_us),
            true => Some(Limit::NewFence),
        };
        self.enforces_guarantee(Check::FenceKept, limit)
    }

    /// Records that a client has the reply to a command sent at `sent_us`, whose write satisfies `is_match`. It is not recorded if several
    /// nodes have made such a write.
    pub(super) fn mark_answered(&mut self, key: &[u8], sent_us: u64, is_match: impl Fn(&KeyVersion) -> bool) {
        let Some(lock) = self.locks.get_mut(key) else { return };
        let mut writes = lock.history.iter_mut().filter(|version| {
            version.since_us >= sent_us && matches!(version.writer, Writer::Node(_)) && is_match(version)
        });
        let Some(first) = writes.next() else { return };
        first.is_answered |= writes.all(|other| other.writer == first.writer);
    }

    pub(super) fn mark_release_answered(&mut self, answered: u64) {
        for end in self.locks.values_mut().flat_map(|lock| &mut lock.past_holds).filter_map(|hold| hold.end.as_mut()) {
            if let EndCause::Node { intent, is_answered, .. } = &mut end.cause {
                *is_answered |= *intent == Some(answered);
            }
        }
    }

    /// Checks and records the reply to a grant, repeat or transfer.
    pub(super) fn on_lease_granted(&mut self, key: &[u8], hold_id: &HoldId, sent_us: u64) {
        self.mark_answered(key, sent_us, |version| version.is_hold(hold_id));
        let lock = &self.locks[key];
        if let HoldId::Fenced(_, fence) = hold_id {
            let is_later = |other: &&Hold| {
                matches!(other.hold_id, HoldId::Fenced(_, later) if later > *fence)
                    && other.reported_us.is_some_and(|reported_us| reported_us < sent_us)
            };
            let returned = lock.find(hold_id).filter(|hold| hold.predates_failover && hold.end.is_some());
            let limit = returned.and_then(|hold| self.old_fence_limit(hold.first_written_us));
            if self.enforces_guarantee(Check::LatestFence, limit)
                && let Some(later) = lock.past_holds.iter().find(is_later)
                && later.reported_us > lock.find(hold_id).map(|hold| hold.first_written_us)
            {
                self.fail(format!("{hold_id} was granted {} after {}", key.escape_ascii(), later.hold_id));
            }
        }
        // The reply may come from a master that has since been replaced, unless a later master has had the hold again for a repeat.
        let is_written = |version: &&KeyVersion| matches!(version.writer, Writer::Node(_)) && version.is_hold(hold_id);
        if let Some(hold) = lock.find(hold_id)
            && let Some(HoldEnd { at_us, cause: EndCause::Superseded(_) }) = hold.end
            && lock.history.iter().rfind(is_written).is_none_or(|version| version.since_us <= at_us)
            && self.live_lease(lock, hold, self.now_us).is_some_and(|lease| self.is_protected(key, hold, lease, at_us))
        {
            self.fail(format!("{hold_id} was granted {}, which the new master has given away", key.escape_ascii()));
        }
    }

    /// Records for each lost hold of the key that another hold begins.
    pub(super) fn record_rival(&self, key: &[u8], rival: &HoldId, lock: &mut LockRecord, writer: Writer) {
        for hold in lock.past_holds.iter_mut().filter(|hold| hold.end.is_none() && hold.hold_id != *rival) {
            match writer {
                Writer::Failover | Writer::Recovery(_) => {}
                Writer::Node(run) if self.is_intercepted(key, rival) => {
                    hold.end = Some(HoldEnd { at_us: self.now_us, cause: EndCause::Superseded(run) });
                }
                Writer::Node(_) | Writer::Upstream => hold.forfeited = Some(Limit::KeyTakenAround),
            }
        }
    }

    /// Checks that the master has every protected lease, and no hold that must stay released.
    pub(super) fn check_recovered(&mut self) {
        if !self.availability.has_failovers() {
            return;
        }
        self.count_losses();
        for (key, lock) in &self.locks {
            for hold in lock.live_holds() {
                if let Some(lease) = self.missing_lease(lock, hold)
                    && self.is_protected(key, hold, lease, self.now_us)
                {
                    let hold_id = &hold.hold_id;
                    let key = key.escape_ascii();
                    self.fail(format!("the recovery is over, and {key} lacks the lease of {hold_id}: {lease:?}"));
                }
            }
            if let Some((hold, end)) = lock.returned_hold()
                && self.is_end_known(key, hold, end)
            {
                self.fail(format!(
                    "the recovery is over, and {} is back on {}: {end:?}",
                    hold.hold_id,
                    key.escape_ascii()
                ));
            }
        }
    }

    /// The hold's live lease, if the master lacks it or has a shorter one.
    fn missing_lease(&self, lock: &LockRecord, hold: &Hold) -> Option<AcknowledgedLease> {
        let lease = self.live_lease(lock, hold, self.now_us)?;
        lock.history.last().is_none_or(|version| !version.covers(&hold.hold_id, lease.until_ms)).then_some(lease)
    }

    /// Checks a reply that denies a hold which the master has lost.
    pub(super) fn check_not_lost(&self, key: &[u8], hold_id: &HoldId, sent_us: u64) {
        if let Some(lock) = self.locks.get(key)
            && let Some(hold) = lock.live_holds().find(|hold| hold.hold_id == *hold_id)
            && hold.reported_us.is_some_and(|reported_us| reported_us < sent_us)
            && self
                .live_lease(lock, hold, self.now_us)
                .is_some_and(|lease| self.is_protected(key, hold, lease, self.now_us))
        {
            self.fail(format!("{hold_id} was told that it has lost {}, which must be restored", key.escape_ascii()));
        }
    }

    /// The hold's latest acknowledged lease, if it lasts beyond `at_us`.
    pub(super) fn live_lease(&self, lock: &LockRecord, hold: &Hold, at_us: u64) -> Option<AcknowledgedLease> {
        if !hold.is_reported {
            return None;
        }
        let mut until_ms = u64::MAX;
        let versions = lock.history.iter().rev().take_while(|version| version.since_us >= hold.first_written_us);
        for version in versions.filter(|version| version.is_hold(&hold.hold_id)) {
            let Writer::Node(run) = version.writer else { continue };
            let drift_ms = version.expires_at_ms?.saturating_sub(version.since_us / 1000) / CLOCK_DRIFT_DIVISOR;
            until_ms = until_ms.min(version.expires_at_ms?.saturating_sub(ROUNDING_MS + drift_ms));
            let has_reply = || {
                !self.may_be_abandoned_renewal(hold, version)
                    && self.availability.has_reply(run, version.since_us, self.now_us)
            };
            if version.is_answered || has_reply() {
                let lease = AcknowledgedLease { run, written_us: version.since_us, until_ms };
                return (until_ms * 1000 > at_us).then_some(lease);
            }
        }
        None
    }

    /// A node stops waiting for a renewal when it reports the lock as lost, or when the holder disconnects. No client is told of that lease.
    fn may_be_abandoned_renewal(&self, hold: &Hold, version: &KeyVersion) -> bool {
        let has_left_meanwhile = |&(client_id, at_us): &(ClientId, u64)| {
            at_us.abs_diff(version.since_us) <= 2 * (self.plan.max_latency_ms + 1) * 1000
                && client_of_owner(hold.hold_id.owner()).is_none_or(|holder| holder == client_id)
        };
        version.is_late_renewal || (version.is_renewal && self.disconnects.iter().any(has_left_meanwhile))
    }

    /// Whether a failover may have lost the repeat that made `undo` void. That is so if the hold's lease has run out, or if a limit of the
    /// guarantees covers that lease or the last write that a client was told of.
    pub(super) fn has_lost_repeat(&self, undo: &Change, hold: &Hold, lock: &LockRecord) -> bool {
        if !hold.predates_failover {
            return false;
        }
        let lease = self.live_lease(lock, hold, self.now_us);
        if lease.is_none_or(|lease| !self.is_protected(&undo.key, hold, lease, self.now_us)) {
            return true;
        }
        // The protected lease can be the renewal of a grant that no client has.
        let is_told = |version: &KeyVersion| version.is_answered || Some(version.since_us) <= hold.last_reported_us;
        let told = lock.history.iter().rfind(|version| version.is_hold(&hold.hold_id) && is_told(version));
        let Some(KeyVersion { writer: Writer::Node(run), value, since_us, .. }) = told else { return false };
        *value != undo.before && self.lease_limit(*run, *since_us).is_some()
    }

    /// Whether a recovery that ended by `at_us` must have restored the lease.
    fn is_protected(&self, key: &[u8], hold: &Hold, lease: AcknowledgedLease, at_us: u64) -> bool {
        self.restore_limit(key, hold, lease, at_us).is_none()
    }

    fn restore_limit(&self, key: &[u8], hold: &Hold, lease: AcknowledgedLease, at_us: u64) -> Option<Limit> {
        if !self.plan.recovers {
            Some(Limit::RecoveryOff)
        } else if !self.is_intercepted(key, &hold.hold_id) {
            Some(Limit::NoRule)
        } else {
            let mut versions = self.locks.get(key).into_iter().flat_map(|lock| &lock.history);
            let first = versions.find(|version| {
                version.since_us >= hold.first_written_us
                    && version.writer == Writer::Node(lease.run)
                    && version.is_hold(&hold.hold_id)
            });
            let held_us = first.map_or(lease.written_us, |version| version.since_us);
            hold.forfeited.or_else(|| self.availability.hold_limit(lease.run, held_us, lease.written_us, at_us))
        }
    }

    /// Whether a node that knows of the hold's end has taken part in every recovery since.
    fn is_end_known(&self, key: &[u8], hold: &Hold, end: HoldEnd) -> bool {
        let nodes = &self.availability;
        let is_known_to_ender = match end.cause {
            EndCause::Node { run, is_answered, .. } => {
                (is_answered || nodes.has_reply(run, end.at_us, self.now_us))
                    && nodes.is_in_time(run, end.at_us, self.now_us)
            }
            EndCause::Upstream | EndCause::Superseded(_) => false,
        };
        // The node that acknowledged the lease watches it, and does not restore it once it is gone. It cannot tell a release from a flush,
        // so it does not delete a hold that the new master still has.
        let is_known_to_grantor = || {
            let Some(lock) = self.locks.get(key) else { return false };
            let lease = self.live_lease(lock, hold, end.at_us);
            lock.history.last().is_some_and(|version| matches!(version.writer, Writer::Recovery(_)))
                && !matches!(end.cause, EndCause::Superseded(_))
                && lease.is_some_and(|AcknowledgedLease { run, .. }| {
                    nodes.had_contact(run, end.at_us) && nodes.is_in_time(run, end.at_us, self.now_us)
                })
        };
        let is_known = match hold.hold_id {
            // A library's token is deleted only if it was released by a call that carried it.
            HoldId::SetNx(_) => is_known_to_ender && matches!(end.cause, EndCause::Node { carried_value: true, .. }),
            _ => is_known_to_ender || is_known_to_grantor(),
        };
        // It is for the node with the latest state of the key to replace the hold.
        let is_outranked = || {
            let mut versions = self.locks.get(key).into_iter().flat_map(|lock| &lock.history);
            versions.rfind(|version| matches!(version.writer, Writer::Node(_))).is_some_and(|latest| {
                matches!(latest.writer, Writer::Node(run) if !nodes.is_in_time(run, latest.since_us, self.now_us))
                    && latest.since_us > end.at_us
                    && latest.value.is_some()
            })
        };
        self.plan.recovers
            && self.is_intercepted(key, &hold.hold_id)
            && is_known
            && !is_outranked()
            && !self.has_ended_during_late_recovery(key, hold, end)
    }

    /// Whether a late node has restored the hold after its end, and was already recovering at that end.
    fn has_ended_during_late_recovery(&self, key: &[u8], hold: &Hold, end: HoldEnd) -> bool {
        let Some(history) = self.locks.get(key).map(|lock| &lock.history) else { return false };
        let Some(&KeyVersion { writer: Writer::Recovery(run), since_us, .. }) = history.last() else { return false };
        let may_have_older_notes = since_us <= end.at_us + MAX_TRIPS * (self.plan.max_latency_ms + 1) * 1000;
        let was_restored = |version: &KeyVersion| {
            version.writer == Writer::Recovery(run) && version.is_hold(&hold.hold_id) && version.since_us < end.at_us
        };
        (may_have_older_notes || history.iter().any(was_restored))
            && !self.availability.had_failover_since(end.at_us)
            && !self.availability.is_in_time(run, hold.first_written_us, self.now_us)
    }

    /// Whether the lease is over, although the master may have lost the write that shortened it, or the reply to one that lengthened it.
    pub(super) fn has_run_out(&self, hold: &Hold, lock: &LockRecord) -> bool {
        let is_written =
            |version: &&KeyVersion| matches!(version.writer, Writer::Node(_)) && version.is_hold(&hold.hold_id);
        lock.history.iter().rfind(is_written).is_some_and(|version| self.has_expired(version))
            || (hold.is_reported && self.live_lease(lock, hold, self.now_us).is_none())
    }

    /// Whether the master lacks a later lease of the hold that has run out. A recovery that misses the latest lease restores that one.
    fn has_lost_expired_lease(&self, hold: &Hold, lock: &LockRecord) -> bool {
        let versions = lock.history.iter().filter(|version| version.is_hold(&hold.hold_id));
        let on_master_ms = versions.clone().next_back().and_then(|version| version.expires_at_ms);
        versions
            .skip_while(|version| version.expires_at_ms != on_master_ms)
            .any(|version| matches!(version.writer, Writer::Node(_)) && self.has_expired(version))
    }

    fn has_expired(&self, version: &KeyVersion) -> bool {
        version.expires_at_ms.is_some_and(|until_ms| until_ms <= self.now_us / 1000 + ROUNDING_MS)
    }

    /// Checks that a recovery replaces or deletes only a hold that has ended. A lease also replaces a claim or a grant of which no client knows,
    /// and a value that was not written as a lock through Lockgate.
    pub(super) fn check_replaceable(&self, change: &Change, hold: &Hold, lock: &LockRecord) {
        let is_unacknowledged = hold.is_claim || (hold.predates_failover && !hold.is_reported);
        let may_be_replaced =
            is_unacknowledged || hold.has_bypassed_locking || self.is_stand_in_for_restored_hold(change, hold, lock);
        // A master has lost the hold for good, the key has expired or been used there, and the next master has the hold again.
        let is_later_state = |version: &KeyVersion| {
            version.since_us > hold.first_written_us
                && matches!((version.writer, &version.value), (Writer::Node(_), _) | (Writer::Upstream, None))
                && !version.is_hold(&hold.hold_id)
        };
        let lease = self.live_lease(lock, hold, self.now_us);
        let was_lost = (lock.history.iter().any(is_later_state) || self.has_lost_expired_lease(hold, lock))
            && lease.map_or(is_unacknowledged, |lease| !self.is_protected(&change.key, hold, lease, self.now_us));
        let has_ended = hold.end.is_some() || self.has_run_out(hold, lock) || was_lost;
        if !(has_ended || (may_be_replaced && change.after.is_some())) {
            self.fail(format!("a recovery takes {} from {}", change.key.escape_ascii(), hold.hold_id));
        }
    }

    /// Whether `change` writes an earlier lease as a stand-in for `hold`, which only a recovery on an earlier master has written. The hold stays live, so
    /// `check_recovered` requires that it is written again.
    fn is_stand_in_for_restored_hold(&self, change: &Change, hold: &Hold, lock: &LockRecord) -> bool {
        let Some((stand_in, _)) = change.after.as_deref().map(HoldId::parse) else { return false };
        let writes = lock.history.iter().rev().filter(|version| version.writer != Writer::Failover);
        let mut by_recovery = writes.take_while(|version| matches!(version.writer, Writer::Recovery(_)));
        let restored = by_recovery.find(|version| version.is_hold(&hold.hold_id));
        restored.is_some_and(|version| self.availability.had_failover_since(version.since_us))
            && lock.find(&stand_in).is_some_and(|earlier| earlier.first_written_us < hold.first_written_us)
    }

    /// Why the hold that a recovery writes may replace a live one.
    pub(super) fn replacement_limit(&self, change: &Change, lock: &LockRecord) -> Option<Limit> {
        let (hold_id, _) = HoldId::parse(change.after.as_deref()?);
        lock.history.iter().filter(|version| version.is_hold(&hold_id)).find_map(|version| match version.writer {
            Writer::Node(run) => self.availability.two_masters_limit(run, version.since_us),
            _ => None,
        })
    }

    /// Checks that a recovery does not give a lease more time than it had.
    pub(super) fn check_restored_lease(&self, change: &Change, run: RunId, lock: &LockRecord) {
        let Some((hold_id, _)) = change.after.as_deref().map(HoldId::parse) else { return };
        // Of two overlapping requests a node keeps the longer lease, which may be that of a provisional hold.
        let is_same =
            |version: &&KeyVersion| version.value.as_deref().is_some_and(|value| HoldId::parse(value).0 == hold_id);
        let versions = lock.history.iter().filter(is_same);
        let delay_ms = |run, ran_us| self.availability.delay_us(run, ran_us).div_ceil(1000);
        let recorded_end_ms = |version: &KeyVersion| match version.writer {
            Writer::Node(writer) => Some(version.expires_at_ms? + delay_ms(writer, version.since_us)),
            _ => version.expires_at_ms,
        };
        let Some(longest_ms) = versions.filter_map(recorded_end_ms).max() else { return };
        // The node counts a lease from its reply, and the master from the request that restores it.
        let slack_ms = RESTORE_TRIPS * (self.plan.max_latency_ms + 1) + ROUNDING_MS;
        // A lease that has run out during the recovery is written with a millisecond, which removes an older state.
        let longest_ms = longest_ms.max((change.at_us / 1000).saturating_sub(slack_ms) + 1);
        let longest_ms = longest_ms + delay_ms(run, change.at_us);
        self.enforces(Check::RestoredLease, false);
        if change.expires_at_ms.is_none_or(|until_ms| until_ms > longest_ms + slack_ms) {
            let key = change.key.escape_ascii();
            let until_ms = change.expires_at_ms;
            self.fail(format!("{hold_id} is restored to {key} until {until_ms:?}, and had it until {longest_ms}"));
        }
    }

    /// Whether a recovery writes, for a millisecond, a `SET NX` whose expiry time has passed. If it had passed when the call ran, the key never
    /// showed that value.
    pub(super) fn restores_expired_set_nx(&self, change: &Change) -> bool {
        let now_ms = change.at_us / 1000;
        let expiry =
            change.after.as_ref().and_then(|value| self.absolute_expiries.get(&(change.key.to_vec(), value.to_vec())));
        expiry.is_some_and(|at_ms| *at_ms <= now_ms) && change.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms + 1)
    }

    /// Counts the leases and ends that a failover has lost, and how many of them the recovery had to put right.
    fn count_losses(&mut self) {
        for (key, hold_id, loss) in std::mem::take(&mut self.losses) {
            let Some(hold) = self.locks.get(&key).and_then(|lock| lock.find(&hold_id)) else { continue };
            match loss {
                Loss::Lease(lease) if lease.until_ms * 1000 > self.now_us => {
                    self.enforces_guarantee(Check::LeaseSurvives, self.restore_limit(&key, hold, lease, self.now_us));
                }
                Loss::Lease(_) => {}
                Loss::End(end) => _ = self.enforces(Check::ReleaseSurvives, !self.is_end_known(&key, hold, end)),
            }
        }
    }
}

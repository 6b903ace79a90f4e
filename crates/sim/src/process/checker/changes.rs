//! Checks that each change to a lock on the upstream is allowed.

use super::holds::{EndCause, Hold, HoldEnd, HoldId, KeyVersion, LockRecord, Writer};
use super::{Checker, ReleaseIntent};
use crate::process::plan::PRIVATE_PREFIX;
use crate::redis::server::{Change, ChangeCause};
use lockgate_core::decimal::parse_decimal;
use lockgate_core::value::LockValue;
use lockgate_resp::protocol::args::args;
use lockgate_store::{is_renew_script_call, is_restore_script_call, is_transfer_script_call, releases_in_command};

/// Only a failover raises the fence counter by this much at once.
const FENCE_JUMP_MIN_US: u64 = 1 << 31;

/// A node reports a lock as lost when only this part of its lease is left.
const LOSS_MARGIN_DIVISOR: u64 = 10;
/// A node counts the lease of a grant from its call, if that began at most this part of the lease earlier.
const EARLY_START_DIVISOR: u64 = 4;

impl Checker {
    /// Checks and records a change to a key. `via_lockgate` is false for commands sent directly to the upstream.
    pub fn on_key_changed(&mut self, change: &Change, via_lockgate: bool) {
        if change.key.starts_with(b"lockgate:") {
            return self.on_companion_changed(change);
        }
        self.advance_to(change.at_us);
        let writer = self.writer(change, via_lockgate);
        if let Writer::Node(run) | Writer::Recovery(run) = writer {
            self.on_key_used(run, &change.key);
        }
        if self.is_lock_write(change, writer) {
            self.check_recovered();
        }
        if change.key.starts_with(PRIVATE_PREFIX.as_bytes()) {
            return;
        }
        if let Some(lock) = change.key.strip_prefix(b"data:") {
            if matches!(change.cause, ChangeCause::Client(_)) {
                self.counts.writes += 1;
                self.check_guarded_write(change, lock);
            }
            return;
        }
        self.counts.changes += 1;
        let after = change.after.as_deref().map(HoldId::parse);
        self.trace_change(change, after.as_ref(), writer);
        let mut lock = self.locks.remove(&change.key).unwrap_or_default();
        self.check_lease_change(change, &lock);
        if let Writer::Recovery(run) = writer {
            self.check_restored_lease(change, run, &lock);
        }
        let is_renewal = is_renew_script_call(&args(&change.request).collect::<Vec<_>>());
        let is_late_renewal = is_renewal && self.is_late_renewal(change, writer, &lock);
        lock.history.push(KeyVersion {
            is_renewal,
            is_late_renewal,
            since_us: change.at_us,
            value: change.after.clone(),
            expires_at_ms: change.expires_at_ms,
            writer,
            is_answered: false,
        });
        let before = lock.hold.take();
        match (before, after) {
            (Some(mut hold), Some((hold_id, is_claim))) if hold.hold_id == hold_id => {
                self.continue_hold(change, &mut hold, is_claim, &mut lock, writer);
                lock.hold = Some(hold);
            }
            (before, after) => {
                // The owner retried, possibly on another node. The node that made the claim has no registered waiter until it notices.
                let takes_own_claim = before.as_ref().zip(after.as_ref()).is_some_and(|(hold, (hold_id, is_claim))| {
                    self.plan.node_count > 1 && hold.is_claim && !is_claim && hold.hold_id.owner() == hold_id.owner()
                });
                // The grant order was decided and checked when the claim was made, so it is not checked again.
                if takes_own_claim {
                    lock.forced_us = Some(self.now_us);
                }
                let must_stay = before.as_ref().is_some_and(|hold| repeats_known_hold(change, hold));
                if let Some(hold) = before {
                    self.end_hold(change, hold, &mut lock, writer);
                }
                match after {
                    None => lock.free_since_us = change.at_us,
                    Some((hold_id, is_claim)) => {
                        let is_provisional = is_provisional(change.after.as_deref());
                        let hold = self.begin_hold(change, hold_id, (is_claim, is_provisional), &mut lock, writer);
                        lock.hold = Some(Hold { may_be_orphaned: hold.may_be_orphaned || must_stay, ..hold });
                    }
                }
            }
        }
        self.locks.insert(change.key.clone(), lock);
        self.update_cycles();
    }

    fn on_companion_changed(&mut self, change: &Change) {
        if let Some(node_index) = change.node_index.filter(|_| change.key == b"lockgate:fence") {
            self.availability.on_counter_raised(node_index, self.now_us);
            let counter = change.after.as_deref().and_then(parse_decimal).unwrap_or(0);
            if counter > self.max_counter.max(self.now_us) + FENCE_JUMP_MIN_US {
                self.availability.on_fence_jump(self.now_us);
            }
            self.max_counter = self.max_counter.max(counter);
        }
    }

    fn trace_change(&self, change: &Change, after: Option<&(HoldId, bool)>, writer: Writer) {
        self.trace(|| {
            let shown = after.map_or("nobody".into(), |(hold_id, is_claim)| {
                format!("{hold_id}{}", if *is_claim { " (claim)" } else { "" })
            });
            let lease_ms = change.expires_at_ms.map(|until_ms| until_ms.saturating_sub(change.at_us / 1000));
            format!("{} -> {shown} by {:?}, {writer:?}, lease {lease_ms:?}", change.key.escape_ascii(), change.cause)
        });
    }

    fn writer(&self, change: &Change, via_lockgate: bool) -> Writer {
        match (change.cause, change.node_index.filter(|_| via_lockgate)) {
            (ChangeCause::DataLoss, _) => Writer::Failover,
            (_, Some(node_index)) => {
                let run = self.availability.run_of(node_index);
                let is_restore = is_restore_script_call(&args(&change.request).collect::<Vec<_>>());
                if is_restore { Writer::Recovery(run) } else { Writer::Node(run) }
            }
            _ => Writer::Upstream,
        }
    }

    fn is_late_renewal(&self, change: &Change, writer: Writer, lock: &LockRecord) -> bool {
        let (Writer::Node(run), Some(before)) = (writer, lock.history.last()) else { return false };
        // The node stops waiting for the reply when it reports the lock as lost.
        let lease_ms = change.expires_at_ms.map_or(0, |until_ms| until_ms.saturating_sub(change.at_us / 1000));
        let replied_ms = change.at_us / 1000 + 2 * self.plan.max_latency_ms;
        let ends_before_reply = |version: &KeyVersion| {
            let margin_ms =
                lease_ms / LOSS_MARGIN_DIVISOR + if version.is_renewal { 0 } else { lease_ms / EARLY_START_DIVISOR };
            version.expires_at_ms.is_some_and(|until_ms| until_ms <= replied_ms + margin_ms)
        };
        // Renewals can overlap, and one moves the node's deadline only with its reply.
        let may_be_unanswered = |version: &&KeyVersion| {
            version.is_late_renewal && change.at_us <= version.since_us + 2 * (self.plan.max_latency_ms + 1) * 1000
        };
        let unanswered_count = lock.history.iter().rev().take_while(may_be_unanswered).count();
        let may_be_given_up = lock.history.iter().rev().take(unanswered_count + 1).any(ends_before_reply);
        may_be_given_up || self.availability.had_outage(run, before.since_us, change.at_us)
    }

    /// Whether the change is a grant, extension or guarded write, which no node may make during a recovery.
    fn is_lock_write(&self, change: &Change, writer: Writer) -> bool {
        let is_shared_key = self.plan.keys.contains(&change.key);
        let is_lock = |value: &[u8]| !is_shared_key || self.is_intercepted(&change.key, &HoldId::parse(value).0);
        matches!(writer, Writer::Node(_)) && change.after.as_deref().is_some_and(is_lock)
    }

    /// Checks that a new fence is issued only over a link that has identified its master, since any other link may have missed a failover.
    /// The simulated masters share a clock, so the fence's value would rarely reveal that.
    pub fn check_fence_origin(&mut self, change: &Change, is_master_unknown: bool) {
        let Some((hold_id @ HoldId::Fenced(_, fence), _)) = &change.after.as_deref().map(HoldId::parse) else { return };
        if self.written_fences.insert(*fence) && is_master_unknown {
            self.advance_to(change.at_us);
            self.fail(format!(
                "{hold_id} gets {} over a link that has not identified its master",
                change.key.escape_ascii()
            ));
        }
    }

    /// Records an attempt to free the key by FORCE or DEL, without its holder.
    pub fn record_forced_release(&mut self, key: &[u8]) {
        self.locks.entry(key.to_vec()).or_default().forced_us = Some(self.now_us);
    }

    /// Checks that a claim is never extended, and that a renewal never shortens a lease.
    fn check_lease_change(&self, change: &Change, lock: &LockRecord) {
        let Some(before) = lock.history.last().filter(|before| before.value == change.after && before.value.is_some())
        else {
            return;
        };
        let until_ms = change.expires_at_ms;
        let key = change.key.escape_ascii();
        // An owner whose claim is released may still be the next waiter, and then gets a new claim.
        let is_being_released =
            |owner: &[u8]| self.release_intents.iter().any(|intent| intent.key == change.key && intent.owner == owner);
        if before.fields().is_some_and(|fields| fields.is_claim && !is_being_released(fields.owner))
            && until_ms > before.expires_at_ms
        {
            self.fail(format!("the claim of {key} is extended, to {until_ms:?}"));
        }
        let words: Vec<&[u8]> = args(&change.request).collect();
        if is_renew_script_call(&words)
            && before.expires_at_ms.is_some_and(|before| until_ms.is_some_and(|until| until < before))
        {
            self.fail(format!("a renewal shortens the lease of {key} from {:?} to {until_ms:?}", before.expires_at_ms));
        }
    }

    fn continue_hold(
        &mut self,
        change: &Change,
        hold: &mut Hold,
        is_claim: bool,
        lock: &mut LockRecord,
        writer: Writer,
    ) {
        let hold_id = &hold.hold_id;
        if is_claim && !hold.is_claim && change.cause != ChangeCause::DataLoss {
            self.fail(format!("{hold_id} held {} and has only a claim now", change.key.escape_ascii()));
        }
        if !hold.is_claim && matches!(hold_id, HoldId::Fenced(..)) {
            self.must_keep_fence(hold);
        }
        if hold.is_claim && !is_claim {
            self.record_rival(&change.key, hold_id, lock, writer);
        }
        hold.is_claim = is_claim;
        hold.may_be_orphaned |= change.cause == ChangeCause::DataLoss;
        hold.is_provisional &= is_provisional(change.after.as_deref());
    }

    fn end_hold(&mut self, change: &Change, mut hold: Hold, lock: &mut LockRecord, writer: Writer) {
        let owner = hold.hold_id.owner();
        let is_by_node = matches!(writer, Writer::Node(_));
        let mut intent = None;
        let is_owners_hold = |(hold_id, is_claim): (HoldId, bool)| !is_claim && hold_id.owner() == owner;
        // A hold from before a failover continues with a new fence when its owner acquires again.
        let continues = is_by_node
            && !hold.is_claim
            && change.after.as_deref().map(HoldId::parse).is_some_and(is_owners_hold)
            && !self.must_keep_fence(&hold);
        if is_by_node && !hold.is_claim && !hold.is_provisional && !continues {
            let fence = match hold.hold_id {
                HoldId::Fenced(_, fence) => Some(fence),
                _ => None,
            };
            let words: Vec<&[u8]> = args(&change.request).collect();
            let is_undo = words.contains(&&b"back"[..]);
            let release = effective_release(&releases_in_command(&words, &change.key), owner, fence);
            let is_match = |intent: &ReleaseIntent| {
                intent.key == change.key
                    && match release {
                        Some((None, _)) => intent.owner.is_empty(),
                        Some((Some(owner), fence)) => intent.owner == owner && intent.fence == fence,
                        // A node may undo a grant without a client's intent, but must not report that grant afterwards.
                        None if is_undo => intent.connection.is_some() && intent.owner == owner,
                        None => {
                            intent.owner == owner && intent.fence.is_none_or(|intent_fence| Some(intent_fence) == fence)
                        }
                    }
            };
            match self.release_intents.iter().position(is_match) {
                // This may be the grant of an earlier call, and the intent that of a hold which is yet to come.
                Some(at) if is_undo && !hold.is_reported => intent = Some(self.release_intents[at].id),
                Some(at) => {
                    intent = Some(self.release_intents[at].id);
                    self.consumed_intents.push(self.release_intents.remove(at));
                }
                // The hold had been released and has come back in a failover. Its node may undo it when its connection closes.
                None if is_undo && hold.end.is_some() => {}
                None if is_undo && self.has_lost_repeat(change, &hold, lock) => {}
                None if hold.is_reported => {
                    let key = change.key.escape_ascii();
                    let request = words.join(&b' ');
                    self.fail(format!(
                        "{} holds {key} and it was taken from it by {}",
                        hold.hold_id,
                        request.escape_ascii()
                    ));
                }
                None => hold.undone_us = Some(self.now_us),
            }
        }
        let cause = match writer {
            Writer::Node(run) => Some(EndCause::Node {
                run,
                intent,
                is_answered: false,
                carried_value: args(&change.request).last() == Some(owner),
            }),
            Writer::Recovery(_) => {
                self.on_removed_by_recovery(change, &mut hold, lock);
                None
            }
            Writer::Failover => None,
            // A lease that expires early, because a failover lost its extension, has not ended.
            Writer::Upstream if change.cause == ChangeCause::Expiry => (hold.end.is_none()
                && self.live_lease(lock, &hold, self.now_us).is_none())
            .then_some(EndCause::Upstream),
            Writer::Upstream => Some(EndCause::Upstream),
        };
        hold.end = cause.map(|cause| HoldEnd { at_us: self.now_us, cause }).or(hold.end);
        lock.past_holds.push(hold);
    }

    fn on_removed_by_recovery(&self, change: &Change, hold: &mut Hold, lock: &LockRecord) {
        match self.replacement_limit(change, lock) {
            None => self.check_replaceable(change, hold, lock),
            limit => hold.forfeited = limit,
        }
        let has_ended = hold.end.is_some() || self.has_run_out(hold, lock);
        // `Limit::KeyTakenAround`: the reply to a forwarded command can still be on its way.
        let is_undone = !hold.is_reported && !has_ended && !hold.has_bypassed_locking;
        hold.undone_us = hold.undone_us.or(is_undone.then_some(self.now_us));
    }

    fn begin_hold(
        &mut self,
        change: &Change,
        hold_id: HoldId,
        (is_claim, is_provisional): (bool, bool),
        lock: &mut LockRecord,
        writer: Writer,
    ) -> Hold {
        let key = &change.key[..];
        // A late node's lease may still replace a claim.
        if !is_claim {
            self.record_rival(key, &hold_id, lock, writer);
        }
        // `check_recovered` decides whether a hold that comes back in this way may stay.
        let is_restored = matches!(writer, Writer::Failover | Writer::Recovery(_));
        let must_be_new = matches!(hold_id, HoldId::Fenced(..)) && !is_restored;
        if must_be_new {
            // Another hold can get the same fence and owner.
            lock.past_holds.retain(|past| past.hold_id != hold_id || !self.is_fence_forgotten(past));
        }
        if let Some(at) = lock.past_holds.iter().position(|past| past.hold_id == hold_id) {
            if must_be_new {
                self.fail(format!("{hold_id} holds {} once more, after it had ended", key.escape_ascii()));
            }
            let past = lock.past_holds.remove(at);
            let started_us = self.now_us;
            return Hold {
                is_claim,
                is_provisional,
                started_us,
                undone_us: None,
                may_be_orphaned: is_restored,
                predates_failover: is_restored,
                end: past.end.filter(|_| is_restored),
                ..past
            };
        }
        if matches!(writer, Writer::Recovery(_)) && !self.restores_expired_set_nx(change) {
            self.fail(format!("{hold_id} is restored to {}, and never held it", key.escape_ascii()));
        }
        if let HoldId::Fenced(_, fence) = hold_id
            && !is_restored
            && fence <= self.max_returned_fence
        {
            self.fail(format!(
                "{hold_id} begins to hold {}, but {} has been returned",
                key.escape_ascii(),
                self.max_returned_fence
            ));
        }
        // TRANSFER is allowed to overtake waiters.
        let is_transferred = is_transfer_script_call(&args(&change.request).collect::<Vec<_>>());
        if !is_restored && !is_provisional && !is_transferred {
            self.check_grant_order(key, &hold_id, lock);
        }
        Hold {
            has_bypassed_locking: writer == Writer::Upstream || !self.is_intercepted(key, &hold_id),
            hold_id,
            is_claim,
            is_provisional,
            started_us: self.now_us,
            abandoned_us: 0,
            is_reported: false,
            reported_on: None,
            earlier_connections: Vec::new(),
            is_shared: false,
            undone_us: None,
            // Without recovery, nodes find out about a failover one by one.
            predates_failover: !self.plan.recovers && self.availability.has_failovers() && !self.is_fault_free_for(0),
            may_be_orphaned: false,
            end: None,
            first_written_us: change.at_us,
            reported_us: None,
            last_reported_us: None,
            forfeited: None,
        }
    }

    /// Checks that guarded data is written only while the lock is held with the writer's fence.
    fn check_guarded_write(&self, change: &Change, lock: &[u8]) {
        let hold = self.locks.get(lock).and_then(|lock| lock.hold.as_ref()).filter(|hold| !hold.is_claim);
        let fence = match hold.map(|hold| &hold.hold_id) {
            Some(HoldId::Fenced(_, fence)) => fence.to_string(),
            _ => String::new(),
        };
        if change.after.as_deref() != Some(fence.as_bytes()) {
            let written = change.after.as_deref().unwrap_or_default().escape_ascii();
            self.fail(format!("{written} wrote what {} guards, whose fence is '{fence}'", lock.escape_ascii()));
        }
    }
}

/// Whether the change gives a new fence to a hold that its owner may know under the old one. No node may undo that.
fn repeats_known_hold(change: &Change, hold: &Hold) -> bool {
    let after = change.after.as_deref().and_then(LockValue::parse);
    (hold.is_reported || hold.may_be_orphaned)
        && after.is_some_and(|fields| fields.is_reacquired && fields.owner == hold.hold_id.owner())
}

fn is_provisional(value: Option<&[u8]>) -> bool {
    value.and_then(LockValue::parse).is_some_and(|fields| fields.is_provisional())
}

/// If a batch has several releases of a key, the first that matches the hold has ended it.
fn effective_release<'a>(
    releases: &[(Option<&'a [u8]>, Option<u64>)],
    owner: &[u8],
    fence: Option<u64>,
) -> Option<(Option<&'a [u8]>, Option<u64>)> {
    let named = releases.iter().find(|(release_owner, release_fence)| {
        release_owner.is_none_or(|release_owner| release_owner == owner)
            && (release_fence.is_none() || *release_fence == fence)
    });
    named.or(releases.first()).copied()
}

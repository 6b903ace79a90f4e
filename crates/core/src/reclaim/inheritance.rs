//! Passes a stopping node's ledger to a peer: its leases, and the ends of holds that older data could bring back.

use super::checks::NOTE_RETENTION_MS;
use super::entry::{Entry, EntryKind, can_identify_hold};
use super::ledger::Ledger;
use super::snapshot::is_snapshot;
use super::trip::RoundTrip;
use crate::domain::{LockKey, MonotonicTime};
use crate::hash::stable_hash;
use crate::value::LockValue;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InheritedHold {
    pub key: LockKey,
    /// `None` for a lease. Otherwise the highest fence that has ended on this key, or 0.
    pub ended_fence: Option<u64>,
    /// The value of the lease, or a library's token that was released, or empty.
    pub value: Vec<u8>,
    /// The rest of the lease, or how long an ended hold can still come back.
    pub left_ms: u64,
    /// How long ago it was acknowledged, in µs.
    pub age_us: u64,
}

impl Ledger {
    pub fn leases(&self, now: MonotonicTime) -> Vec<InheritedHold> {
        let live = self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.is_lease() && entry.until > now);
        live.map(|entry| InheritedHold {
            key: entry.key(),
            ended_fence: None,
            value: entry.value().to_vec(),
            left_ms: entry.until.micros_since(now).div_ceil(1000),
            age_us: now.micros_since(entry.replied_at),
        })
        .collect()
    }

    pub fn ends(&self, now: MonotonicTime) -> Vec<InheritedHold> {
        // A late node must still hear of a fence that has superseded its own.
        let keep_until = |entry: &Entry| match entry.kind {
            EntryKind::NoLease => entry.keep_until().max(entry.replied_at.plus_ms(NOTE_RETENTION_MS)),
            _ => entry.keep_until(),
        };
        let entries = self.entries.iter().map(|(_, entry)| entry);
        let ended = entries.filter(|entry| !entry.is_lease() && keep_until(entry) > now);
        let ended = ended.filter(|entry| entry.fence > 0 || entry.kind == EntryKind::LibraryReleased);
        ended
            .map(|entry| InheritedHold {
                key: entry.key(),
                ended_fence: Some(entry.fence),
                value: if entry.kind == EntryKind::LibraryReleased { entry.value().to_vec() } else { Vec::new() },
                left_ms: keep_until(entry).micros_since(now).div_ceil(1000),
                age_us: now.micros_since(entry.replied_at),
            })
            .collect()
    }

    /// Keeps what another node knew about a key, unless this ledger certainly knows better.
    pub fn inherit(&mut self, hold: &InheritedHold, now: MonotonicTime) {
        let InheritedHold { key, value, left_ms, age_us, .. } = hold;
        // The message's delay is unknown, so there is no earliest time.
        let replied_at = MonotonicTime(now.0.saturating_sub(*age_us).max(1));
        let (trip, until) = (RoundTrip::new(MonotonicTime(0), replied_at), now.plus_ms(*left_ms));
        if let Some(fence) = hold.ended_fence {
            self.inherit_end(key, (value, fence), until, trip);
        } else if is_snapshot(value) {
            self.record_snapshot(key, value, until, trip);
        } else {
            let fence = LockValue::parse(value).map_or(0, |fields| fields.fence.0);
            // This node has seen the key later if it has forwarded an extension.
            let may_be_same_hold = |entry: &Entry| match entry.kind {
                EntryKind::OtherValue => entry.held_value_hash() == Some(stable_hash(&[value])),
                kind => kind == EntryKind::NoLease && entry.fence < fence,
            };
            match self.find(key).map(|at| &self.entries[at]).filter(|entry| entry.sent_at() > replied_at) {
                None => self.record_lease(key, (value, fence), until, true, trip),
                Some(entry) if entry.until > now && may_be_same_hold(entry) => {
                    self.record_lease(key, (value, fence), entry.until, true, entry.round_trip());
                }
                Some(_) => {}
            }
        }
        // The other node may have learnt of later changes than the acknowledgement.
        if let Some(at) = self.find(key) {
            self.entries[at].mark_changed(now);
        }
    }

    fn inherit_end(&mut self, key: &LockKey, (value, fence): (&[u8], u64), keep_until: MonotonicTime, trip: RoundTrip) {
        let found = self.find(key);
        let at = found.unwrap_or_else(|| self.insert(key, b""));
        let is_value_unused = self.entries[at].kind == EntryKind::NoLease;
        if can_identify_hold(value) && !is_value_unused {
            self.push_ended_value(at, value, keep_until, true);
        }
        self.update(at, |entry| {
            if found.is_none() {
                entry.set_round_trip(trip);
            }
            if entry.kind == EntryKind::FencedLease && entry.fence <= fence {
                entry.end_lease();
            }
            if entry.kind != EntryKind::FencedLease {
                entry.fence = entry.fence.max(fence);
            }
            if can_identify_hold(value) && is_value_unused {
                entry.set_value(value);
                entry.kind = EntryKind::LibraryReleased;
            }
            entry.earlier_until = entry.earlier_until.max(keep_until);
        });
        // Nothing orders the end against a library's lease here, so the upstream decides.
        self.on_key_changed(key);
        self.enforce_memory_limit();
    }
}

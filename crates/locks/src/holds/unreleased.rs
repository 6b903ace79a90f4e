//! The holds that have ended without a release through this node. Each is counted only after a delay, in which another node can say that it
//! has extended or ended the hold.

use lockgate_core::domain::{KeyHashMap, MonotonicTime};
use lockgate_node::hold_id::HoldId;

use super::record::{HoldRecord, MESSAGE_DELAY_MAX_MS};
use crate::events::{FamilyTag, SILENT_END_INTERVAL_MS};

/// It is longer than another node takes to send its notices.
const DELAY_MS: u64 = 1500;
const _: () = assert!(DELAY_MS > SILENT_END_INTERVAL_MS + MESSAGE_DELAY_MAX_MS);
/// In one shard of the table of holds. Further ones are not counted.
const HOLDS_MAX: usize = 16_384;

#[derive(Debug, Clone, Copy)]
pub struct UnreleasedHold {
    pub id: HoldId,
    pub family: FamilyTag,
    pub granted_at: MonotonicTime,
    pub ended_at: MonotonicTime,
    pub is_expired: bool,
}

/// What a node has done to a hold that another has granted.
#[derive(Debug, Clone, Copy)]
pub struct ForeignChange {
    /// `None` stands for the `LOCK.*` hold that the key had at the time.
    pub id: Option<HoldId>,
    pub at: MonotonicTime,
    pub effect: ForeignEffect,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForeignEffect {
    Extended {
        lease_ms: u64,
    },
    /// Only a node that knows when the hold began can count it.
    Ended {
        is_counted: bool,
    },
}

impl ForeignChange {
    /// A fence names one hold, but a library can use its token again.
    pub(super) fn is_about(&self, id: HoldId, granted_at: MonotonicTime, ended_at: MonotonicTime) -> bool {
        let is_in_time = granted_at <= self.at && self.at <= ended_at.plus_ms(MESSAGE_DELAY_MAX_MS);
        match self.id {
            Some(named) => named == id && (id.fence().is_some() || is_in_time),
            None => id.fence().is_some() && is_in_time,
        }
    }
}

/// By the hash of their key, the oldest first.
#[derive(Debug, Default)]
pub(super) struct UnreleasedHolds {
    by_key: KeyHashMap<u64, Vec<UnreleasedHold>>,
    count: usize,
}

impl UnreleasedHolds {
    /// Takes `hold` to have ended by `now`, unless it is here already or is another node's to count.
    pub fn note(&mut self, key_hash: u64, hold: &mut HoldRecord, is_expired: bool, now: MonotonicTime) {
        if !hold.is_noted() && !hold.is_foreign() && !hold.is_ended() && self.count < HOLDS_MAX {
            let ended_at = hold.expires_at().map_or(now, |until| until.min(now));
            let unreleased = UnreleasedHold {
                id: hold.id,
                family: hold.family,
                granted_at: hold.granted_at(),
                ended_at,
                is_expired,
            };
            self.by_key.entry(key_hash).or_default().push(unreleased);
            self.count += 1;
        }
        hold.mark_noted();
    }

    /// Takes back what was noted about `hold`.
    #[inline]
    pub fn take(&mut self, key_hash: u64, hold: &HoldRecord) -> Option<UnreleasedHold> {
        let is_same = |noted: &UnreleasedHold| (noted.id, noted.granted_at) == (hold.id, hold.granted_at());
        hold.is_noted().then(|| self.take_if(key_hash, is_same)).flatten()
    }

    fn take_if(&mut self, key_hash: u64, is_match: impl Fn(&UnreleasedHold) -> bool) -> Option<UnreleasedHold> {
        let holds = self.by_key.get_mut(&key_hash)?;
        let taken = holds.remove(holds.iter().rposition(is_match)?);
        self.count -= 1;
        Some(taken)
    }

    /// Returns the hold that `change` is about, if it is here.
    pub fn apply(&mut self, key_hash: u64, change: &ForeignChange) -> Option<HoldId> {
        let is_match = |hold: &UnreleasedHold| change.is_about(hold.id, hold.granted_at, hold.ended_at);
        let hold = self.take_if(key_hash, is_match)?;
        let (ended_at, is_expired) = match change.effect {
            ForeignEffect::Extended { lease_ms } => (change.at.plus_ms(lease_ms), true),
            ForeignEffect::Ended { is_counted: false } => (change.at, false),
            ForeignEffect::Ended { is_counted: true } => return Some(hold.id),
        };
        self.by_key.entry(key_hash).or_default().push(UnreleasedHold { ended_at, is_expired, ..hold });
        self.count += 1;
        Some(hold.id)
    }

    pub fn take_due(&mut self, now: MonotonicTime) -> Vec<UnreleasedHold> {
        let mut due = Vec::new();
        self.by_key.retain(|_, holds| {
            due.extend(holds.extract_if(.., |hold| hold.ended_at.plus_ms(DELAY_MS) <= now));
            !holds.is_empty()
        });
        self.by_key.shrink_to(2 * self.by_key.len());
        self.count -= due.len();
        due
    }
}

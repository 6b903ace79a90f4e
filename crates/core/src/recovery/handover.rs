//! Handover records, which a stopping node stores beside each key of its lease index. They have what its ledger knows and no read of the
//! master shows: which holds have ended, and whether the key is a lock. Numbers mean the same on every node, so the successor keeps them.

use super::entry::{Entry, Role};
use super::ledger::{Ledger, token_hashes};
use super::record::{KeyState, Origin, PEER_RETENTION_MS, Record};
use super::released::ReleasedToken;
use crate::domain::{LockKey, MonotonicTime};
use crate::value::MAX_FENCE;

/// A lease with less time left may have run out when the successor reads it.
const ENDING_SOON_MS: u64 = 1000;

/// A key's state in the ledger of the node that stops. The discriminants are stored in chunks, so they must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LastState {
    Ended = 0,
    Unclaimed = 1,
    Lock = 2,
    /// The lease has run out. The key is still a lock only if a peer has extended that hold.
    Expired = 3,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandoverRecord {
    pub(super) state: LastState,
    pub(super) number: u64,
    absent_at: u64,
    released_fence: u64,
    has_released_token: bool,
    keep_ms: u64,
    /// The value of a `LOCK.*` hold that has ended still shows its fence and mode.
    ended_hold: Vec<u8>,
}

impl HandoverRecord {
    pub(super) fn of(entry: &Entry, keeps_expired: bool, now: MonotonicTime) -> HandoverRecord {
        let state = match entry.role {
            Role::Unclaimed if entry.until > now => LastState::Unclaimed,
            Role::Absent | Role::Unclaimed => LastState::Ended,
            // A peer may have overwritten a library's lock before it ran out.
            Role::Lock if entry.until > now || (keeps_expired && entry.fence() == 0) => LastState::Lock,
            Role::Lock => LastState::Expired,
        };
        let has_ended_hold = entry.fence() > 0 && (entry.role == Role::Absent || is_ending(entry, now));
        // The earlier holds had ended before this one was granted.
        let earlier_fence = if is_ending(entry, now) { entry.fence().saturating_sub(1) } else { 0 };
        HandoverRecord {
            state,
            number: entry.number,
            absent_at: entry.absent_at,
            released_fence: entry.released_fence.max(earlier_fence),
            has_released_token: entry.has_released_token || ends_early(entry, now),
            keep_ms: entry.keep_until().micros_since(now) / 1000,
            ended_hold: if has_ended_hold { entry.value().to_vec() } else { Vec::new() },
        }
    }

    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend([self.state as u8, self.has_released_token.into()]);
        for word in [self.number, self.absent_at, self.released_fence, self.keep_ms, self.ended_hold.len() as u64] {
            bytes.extend(word.to_le_bytes());
        }
        bytes.extend_from_slice(&self.ended_hold);
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<HandoverRecord> {
        let (&[state, has_released_token], rest) = bytes.split_first_chunk()?;
        let states = [LastState::Ended, LastState::Unclaimed, LastState::Lock, LastState::Expired];
        let (words, rest) = rest.split_first_chunk::<40>()?;
        let words: [u64; 5] = words.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let [number, absent_at, released_fence, keep_ms, hold_len] = words;
        let ended_hold;
        (ended_hold, *bytes) = rest.split_at_checked(usize::try_from(hold_len).ok()?)?;
        let handover = HandoverRecord {
            state: *states.get(usize::from(state))?,
            number,
            absent_at,
            released_fence,
            has_released_token: has_released_token == 1,
            keep_ms,
            ended_hold: ended_hold.to_vec(),
        };
        (words.iter().all(|word| *word <= MAX_FENCE) && absent_at <= number).then_some(handover)
    }

    pub fn number(&self) -> u64 {
        self.number
    }
}

fn is_ending(entry: &Entry, now: MonotonicTime) -> bool {
    entry.is_lease() && entry.until <= now.plus_ms(ENDING_SOON_MS)
}

/// Whether the lease was shortened and is about to run out. That counts as a release, because a master with older data still has the longer
/// lease.
fn ends_early(entry: &Entry, now: MonotonicTime) -> bool {
    is_ending(entry, now) && !entry.is_superseded && entry.keep_until() > entry.until.max(now).plus_ms(ENDING_SOON_MS)
}

impl Ledger {
    /// Records which holds of `key` another node knew to have ended. With `has_ended`, that node's last state of the key has ended too.
    pub fn apply_handover(&mut self, key: &LockKey, handover: &HandoverRecord, has_ended: bool, now: MonotonicTime) {
        let absent_at = if has_ended { handover.number } else { handover.absent_at };
        if absent_at > 0 {
            let record = Record { number: absent_at, position: 0, state: KeyState::Absent, origin: Origin::Write };
            self.record(key, record, now);
        }
        // The handover record also matters for a lease that has yet to be read: it may have been shortened, or follow a released hold.
        let at = self.find(key).unwrap_or_else(|| self.insert(key, b""));
        if self.entries[at].role == Role::Absent && self.entries[at].number == handover.number {
            self.update(at, |entry| entry.set_value(&handover.ended_hold));
        }
        let entry = &mut self.entries[at];
        entry.released_fence = entry.released_fence.max(handover.released_fence);
        entry.has_released_token |= handover.has_released_token;
        entry.keep_for(now.plus_ms(handover.keep_ms), now);
        self.enforce_memory_limit();
    }

    /// The released tokens, which belong to no key.
    pub fn encode_released(&self, now: MonotonicTime) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.released.iter().filter(|token| token.until > now).for_each(|token| token.encode(&mut bytes, now));
        for (_, entry) in self.entries.iter().filter(|(_, entry)| ends_early(entry, now)) {
            let until = entry.keep_until().max(now.plus_ms(PEER_RETENTION_MS));
            for hash in token_hashes(entry) {
                ReleasedToken { hash, number: entry.number, until }.encode(&mut bytes, now);
            }
        }
        bytes
    }

    /// Keeps the tokens from [`Self::encode_released`]. A recovery looks for a token in all ledgers, so any ledger can keep it.
    pub fn inherit_released(&mut self, encoded: &[u8], now: MonotonicTime) {
        ReleasedToken::decode_all(encoded, now).for_each(|token| self.push_released(token));
    }
}

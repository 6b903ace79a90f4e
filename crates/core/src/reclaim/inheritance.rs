//! Passes a stopping node's ledger to a peer. Numbers mean the same on every node, so the peer keeps the records as they are.

use super::entry::{Entry, Role};
use super::ledger::Ledger;
use super::record::{KeyState, NO_EXPIRY, Origin, Record};
use super::released::ReleasedToken;
use super::unprotected::Unprotected;
use crate::domain::{Db, LockKey, MonotonicTime};

/// A record is sent as its key's name, its value, and its other fields as `u64` in little endian.
pub const INHERITANCE_FIELDS: usize = 3;

/// A lease without its number, as it is stored upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldLease {
    pub key: LockKey,
    pub value: Vec<u8>,
    /// `None` without an expiry.
    pub left_ms: Option<u64>,
}

/// Nodes of other builds read these numbers, so they must not change.
fn role_number(role: Role) -> u64 {
    match role {
        Role::Absent => 0,
        Role::Unclaimed => 1,
        Role::Lock => 2,
    }
}

/// Like [`role_number`].
fn reason_number(reason: Unprotected) -> u64 {
    match reason {
        Unprotected::Memory => 0,
        Unprotected::Size => 1,
        Unprotected::Type => 2,
        Unprotected::Rule => 3,
        Unprotected::Unreadable => 4,
    }
}

fn left_ms(until: MonotonicTime, now: MonotonicTime) -> Option<u64> {
    (until != NO_EXPIRY).then(|| until.micros_since(now).div_ceil(1000))
}

fn to_bytes(words: impl IntoIterator<Item = u64>) -> Vec<u8> {
    words.into_iter().flat_map(u64::to_le_bytes).collect()
}

fn encode(entry: &Entry, now: MonotonicTime) -> [Vec<u8>; INHERITANCE_FIELDS] {
    let words = [
        entry.db.into(),
        entry.number,
        role_number(entry.role),
        entry.omitted.map_or(u64::MAX, reason_number),
        left_ms(entry.until, now).unwrap_or(u64::MAX),
        entry.absent_at,
        entry.released_fence,
        entry.has_released_token.into(),
        entry.keep_until().micros_since(now) / 1000,
    ];
    [entry.name().to_vec(), entry.value().to_vec(), to_bytes(words)]
}

impl Ledger {
    pub fn leases(&self, now: MonotonicTime) -> Vec<HeldLease> {
        let live = self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.is_lease() && entry.until > now);
        live.map(|entry| HeldLease {
            key: entry.key(),
            value: entry.value().to_vec(),
            left_ms: left_ms(entry.until, now),
        })
        .collect()
    }

    pub fn encode_leases(&self, now: MonotonicTime) -> Vec<[Vec<u8>; INHERITANCE_FIELDS]> {
        self.encode_records(Entry::is_lease, now)
    }

    /// The records that are no leases, and those that may have become one after `since`.
    pub fn encode_other_records(&self, since: MonotonicTime, now: MonotonicTime) -> Vec<[Vec<u8>; INHERITANCE_FIELDS]> {
        let elapsed_ms = now.micros_since(since).div_ceil(1000);
        self.encode_records(|entry| !entry.is_lease() || entry.age_ms(now) <= elapsed_ms, now)
    }

    fn encode_records(
        &self,
        select: impl Fn(&Entry) -> bool,
        now: MonotonicTime,
    ) -> Vec<[Vec<u8>; INHERITANCE_FIELDS]> {
        self.entries.iter().filter(|(_, entry)| select(entry)).map(|(_, entry)| encode(entry, now)).collect()
    }

    /// The key of an encoded record.
    pub fn inherited_key([name, _, words]: &[Vec<u8>; INHERITANCE_FIELDS]) -> Option<LockKey> {
        Some(LockKey::new(Db::try_from(u64::from_le_bytes(*words.first_chunk()?)).ok()?, name))
    }

    /// Keeps an encoded record, unless this ledger has a later one. Returns its number.
    pub fn inherit_record(
        &mut self,
        key: &LockKey,
        [_, value, words]: &[Vec<u8>; INHERITANCE_FIELDS],
        now: MonotonicTime,
    ) -> Option<u64> {
        let words: &[[u8; 8]; 9] = words.as_chunks().0.first_chunk()?;
        let [_, number, role, omitted, left_ms, absent_at, released_fence, has_released_token, keep_ms] =
            words.map(u64::from_le_bytes);
        let omitted = Unprotected::ALL.into_iter().find(|reason| reason_number(*reason) == omitted);
        let content = omitted.map_or(Ok(&value[..]), Err);
        let state = match role == role_number(Role::Absent) {
            true => KeyState::Absent,
            false => KeyState::Present { content, left_ms: Some(left_ms).filter(|ms| *ms != u64::MAX) },
        };
        // This node's lock has ended if the key has been absent since, whatever the key has now.
        if let Some(at) = self.find(key).filter(|at| self.entries[*at].number < absent_at) {
            self.end_state(at, now);
        }
        let origin = if role == role_number(Role::Lock) { Origin::Take } else { Origin::Write };
        if number > 0 {
            self.record(key, Record { number, position: 0, state, origin }, now);
        }
        let at = self.find(key)?;
        // The value of a hold that has ended still shows its fence and mode.
        if self.entries[at].role == Role::Absent && self.entries[at].number == number {
            self.update(at, |entry| entry.set_value(value));
        }
        let entry = &mut self.entries[at];
        entry.absent_at = entry.absent_at.max(absent_at).min(entry.number);
        entry.released_fence = entry.released_fence.max(released_fence);
        entry.has_released_token |= has_released_token == 1;
        entry.keep_for(now.plus_ms(keep_ms), now);
        Some(number)
    }

    /// The released tokens: the hash, the number and the remaining ms of each, as `u64` in little endian.
    pub fn encode_released(&self, now: MonotonicTime) -> Vec<u8> {
        let tokens = self.released.iter().filter(|token| token.until > now);
        to_bytes(tokens.flat_map(|token| [token.hash, token.number, token.until.micros_since(now) / 1000]))
    }

    /// Keeps the tokens from [`Self::encode_released`]. A recovery looks for a token in all ledgers, so any of them can.
    pub fn inherit_released(&mut self, encoded: &[u8], now: MonotonicTime) {
        for words in encoded.as_chunks().0.as_chunks::<3>().0 {
            let [hash, number, left_ms] = words.map(u64::from_le_bytes);
            self.push_released(ReleasedToken { hash, number, until: now.plus_ms(left_ms) });
        }
    }
}

//! A stopping node of format 4 sends its ledger in the message `records`. This module enters those records into this node's ledger.

use super::entry::Role;
use super::ledger::Ledger;
use super::record::{KeyState, Origin, Record};
use super::unprotected::Unprotected;
use crate::domain::{Db, LockKey, MonotonicTime};

/// A record is sent as its key's name, its value, and its other fields as `u64` in little endian.
pub const INHERITANCE_FIELDS: usize = 3;

const ROLE_ABSENT: u64 = 0;
const ROLE_LOCK: u64 = 2;
/// Indexed by the number that a record has for the reason.
const REASONS: [Unprotected; 5] =
    [Unprotected::Memory, Unprotected::Size, Unprotected::Type, Unprotected::Rule, Unprotected::Unreadable];

impl Ledger {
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
        let omitted = usize::try_from(omitted).ok().and_then(|at| REASONS.get(at)).copied();
        let content = omitted.map_or(Ok(&value[..]), Err);
        let state = match role == ROLE_ABSENT {
            true => KeyState::Absent,
            false => KeyState::Present { content, left_ms: Some(left_ms).filter(|ms| *ms != u64::MAX) },
        };
        // This node's lock has ended if the key has been absent since, whatever the key has now.
        if let Some(at) = self.find(key).filter(|at| self.entries[*at].number < absent_at) {
            self.end_state(at, now);
        }
        let origin = if role == ROLE_LOCK { Origin::Take } else { Origin::Write };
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
}

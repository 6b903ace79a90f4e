//! Logs the libraries' tokens that were released, so that a recovery can delete them. A master that has lost writes can have any earlier
//! holder of a key, and the value alone does not tell that holder from a direct client's new lock.

use std::collections::VecDeque;

use crate::domain::{Db, FastMap, MonotonicTime};
use crate::hash::stable_hash;

#[derive(Debug, Clone, Copy)]
pub(super) struct ReleasedToken {
    pub hash: u64,
    /// The number of the release.
    pub number: u64,
    /// No copy of the hold lasts longer.
    pub until: MonotonicTime,
}

/// A token is passed on as its hash, its number and the remaining ms, each a `u64` in little endian.
pub(super) const RELEASED_TOKEN_BYTES: usize = 24;

impl ReleasedToken {
    pub fn encode(&self, bytes: &mut Vec<u8>, now: MonotonicTime) {
        bytes.extend(
            [self.hash, self.number, self.until.micros_since(now) / 1000].into_iter().flat_map(u64::to_le_bytes),
        );
    }

    pub fn decode_all(bytes: &[u8], now: MonotonicTime) -> impl Iterator<Item = ReleasedToken> {
        bytes.as_chunks().0.as_chunks::<3>().0.iter().map(move |words| {
            let [hash, number, left_ms] = words.map(u64::from_le_bytes);
            ReleasedToken { hash, number, until: now.plus_ms(left_ms) }
        })
    }
}

pub fn token_hash(db: Db, name: &[u8], token: &[u8]) -> u64 {
    stable_hash(&[&db.to_le_bytes(), &(name.len() as u32).to_le_bytes(), name, token])
}

/// Stands for the token of a `LOCK.*` hold, whose value changes with an extension.
pub fn fence_hash(db: Db, name: &[u8], fence: u64) -> u64 {
    token_hash(db, name, &fence.to_le_bytes())
}

#[derive(Debug, Default)]
pub(super) struct ReleaseLog(VecDeque<ReleasedToken>);

impl ReleaseLog {
    /// Drops the oldest token if the log has reached `bytes_max`.
    pub fn push(&mut self, token: ReleasedToken, bytes_max: usize) {
        if self.size_bytes() >= bytes_max {
            self.0.pop_front();
        }
        self.0.push_back(token);
    }

    pub fn iter(&self) -> impl Iterator<Item = &ReleasedToken> {
        self.0.iter()
    }

    pub fn size_bytes(&self) -> usize {
        self.0.len() * size_of::<ReleasedToken>()
    }

    pub fn drop_expired(&mut self, now: MonotonicTime) {
        while self.0.front().is_some_and(|token| token.until <= now) {
            self.0.pop_front();
        }
        if self.0.len() * 4 < self.0.capacity() {
            self.0.shrink_to_fit();
        }
    }
}

/// The number of each token's latest release, for one recovery.
#[derive(Debug, Default)]
pub struct ReleasedTokens(FastMap<u64, u64>);

impl ReleasedTokens {
    pub(super) fn add(&mut self, token: &ReleasedToken) {
        let number = self.0.entry(token.hash).or_default();
        *number = token.number.max(*number);
    }

    pub fn was_released_after(&self, number: u64, hash: u64) -> bool {
        self.0.get(&hash).is_some_and(|released_at| *released_at > number)
    }
}

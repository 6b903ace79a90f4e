//! Tells clients that wait for a lock from those that only try. A waiting client repeats a refused attempt with the same token.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Bounds the memory for one key.
const MAX_PENDING_TOKENS: usize = 64;
/// Lock libraries retry within this time.
const MAX_RETRY_DELAY_US: u64 = 1_000_000;

/// What the refused clients of one key did next.
#[derive(Default)]
pub(super) struct Retries {
    /// By the token's hash: when it was first refused, or `None` once it has retried.
    pending: HashMap<u64, Option<u64>>,
    retried: u64,
    /// Refusals that were not followed by a retry in time.
    abandoned: u64,
}

impl Retries {
    pub(super) fn record_refusal(&mut self, token: &[u8], at_us: u64) {
        if self.pending.len() >= MAX_PENDING_TOKENS {
            self.abandoned += self.overdue_count(at_us);
            self.pending.retain(|_, refused_at| refused_at.is_some_and(|refused_at| !is_overdue(refused_at, at_us)));
        }
        let has_room = self.pending.len() < MAX_PENDING_TOKENS;
        match self.pending.get_mut(&hash(token)) {
            Some(refused_at) => self.retried += u64::from(refused_at.take().is_some()),
            None if has_room => _ = self.pending.insert(hash(token), Some(at_us)),
            None => {}
        }
    }

    /// Records a refusal whose token equals the holder's, so that it identifies no client.
    pub(super) fn record_duplicate(&mut self) {
        self.abandoned += 1;
    }

    pub(super) fn record_grant(&mut self, token: &[u8]) {
        self.retried += u64::from(self.pending.remove(&hash(token)).flatten().is_some());
    }

    fn overdue_count(&self, now_us: u64) -> u64 {
        self.pending.values().flatten().filter(|refused_at| is_overdue(**refused_at, now_us)).count() as u64
    }
}

/// How many of the refused clients of some keys tried again, and how many did not.
pub(super) fn count_retried_and_tried_once(keys: &[&Retries], end_us: u64) -> (u64, u64) {
    let retried = keys.iter().map(|key| key.retried).sum();
    // Where clients do retry, one that was refused just before the end was probably about to.
    let judged_at_us = if retried == 0 { u64::MAX } else { end_us };
    (retried, keys.iter().map(|key| key.abandoned + key.overdue_count(judged_at_us)).sum())
}

fn is_overdue(refused_at_us: u64, now_us: u64) -> bool {
    now_us.saturating_sub(refused_at_us) > MAX_RETRY_DELAY_US
}

fn hash(token: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    token.hash(&mut hasher);
    hasher.finish()
}

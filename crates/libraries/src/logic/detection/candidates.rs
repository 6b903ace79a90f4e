//! The recent attempts to take keys that are not known to be locks. Most are data, and are simply forgotten.
//!
//! Only the requests are remembered, not their replies. A read of the key shows later which of the tokens it has.

use std::cmp::Reverse;
use std::sync::Arc;

use lockgate_core::detect::{Family, StoredFamily, is_identifier};
use lockgate_core::domain::{FastMap, LockKey, MonotonicTime};
use lockgate_core::fair::ScriptDigest;
use lockgate_core::hash::stable_hash;

use crate::logic::fair::{RETRY_WINDOW_MS, RefusalReply};

/// Beyond this number of tokens for one key, the one that was last sent longest ago is forgotten.
const ATTEMPTS_PER_KEY_MAX: usize = 256;
/// The memory of a key and of an attempt, besides their texts.
const KEY_BYTES: usize = 192;
const ATTEMPT_BYTES: usize = 128;
/// A command that has to wait for a link is looked at again, which is no retry.
const RETRY_INTERVAL_MIN_MS: u64 = 1;
/// A client that has sent one `SET NX` this often in a row, and for this long, waits for a lock unless the key has its value.
const WAITER_RETRIES_MIN: u32 = 10;
const WAITER_WAIT_MIN_MS: u64 = 2000;

/// A release may come this many leases after the end of its own, and at most that late.
const LATE_LEASES: u64 = 3;
const LATE_MAX_MS: u64 = 3_600_000;
const RUN_OUT_MARGIN_MS: u64 = 500;

/// The calls that have tried to store one token in a key. `C` is what the caller keeps about their client.
#[derive(Debug, Clone)]
pub struct Attempt<C> {
    pub token: Arc<[u8]>,
    pub client: C,
    /// `None` for `SET NX`.
    pub script: Option<ScriptDigest>,
    pub first_at: MonotonicTime,
    /// The call before the last.
    pub previous_at: MonotonicTime,
    pub last_at: MonotonicTime,
    /// The calls after `first_at`, and how many there were when its key was last read for it.
    pub retries: u32,
    pub checked_retries: u32,
    /// When the lease that the last call asked for ends, or a later renewal of the key.
    pub until: MonotonicTime,
    /// How its script has refused it, if that was seen.
    pub refusal: Option<RefusalReply>,
}

impl<C> Attempt<C> {
    pub fn has_retried(&self) -> bool {
        self.first_at.plus_ms(RETRY_INTERVAL_MIN_MS) <= self.last_at
    }

    /// Whether its client may still be waiting, if it was refused.
    pub fn is_recent(&self, now: MonotonicTime) -> bool {
        now < self.last_at.plus_ms(RETRY_WINDOW_MS)
    }

    /// Whether its client has stopped retrying, and the lease of its last call is over, or is about to be.
    pub fn may_have_run_out(&self, now: MonotonicTime) -> bool {
        let sleep_ms = self.last_at.micros_since(self.previous_at) / 1000;
        self.last_at.plus_ms(2 * sleep_ms + RUN_OUT_MARGIN_MS) < now && self.until < now.plus_ms(RUN_OUT_MARGIN_MS)
    }

    fn late_until(&self) -> MonotonicTime {
        let lease_ms = self.until.micros_since(self.last_at) / 1000;
        self.until.plus_ms(lease_ms.saturating_mul(LATE_LEASES).min(LATE_MAX_MS))
    }

    fn is_suspected_waiter(&self) -> bool {
        self.retries >= WAITER_RETRIES_MIN
            && self.retries / 2 >= self.checked_retries
            && self.first_at.plus_ms(WAITER_WAIT_MIN_MS) <= self.last_at
            && self.script.is_none()
            && is_identifier(&self.token)
    }

    fn size_bytes(&self) -> usize {
        ATTEMPT_BYTES + self.token.len()
    }
}

#[derive(Debug, Clone)]
pub struct Candidate<C> {
    pub key: LockKey,
    pub family: Family,
    /// In the order of their first calls.
    pub attempts: Vec<Attempt<C>>,
}

impl<C> Candidate<C> {
    fn size_bytes(&self) -> usize {
        KEY_BYTES + self.key.name.len() + self.attempts.iter().map(Attempt::size_bytes).sum::<usize>()
    }

    fn last_at(&self) -> MonotonicTime {
        self.attempts.iter().map(|attempt| attempt.last_at).max().unwrap_or_default()
    }
}

/// Candidates by their [`stable_key_hash`](lockgate_core::hash::stable_key_hash), so that a peer can ask for one without naming it.
#[derive(Debug)]
pub struct Candidates<C> {
    by_key: FastMap<u64, Candidate<C>>,
    count_by_family: FastMap<Family, usize>,
    bytes: usize,
    bytes_max: usize,
}

impl<C> Candidates<C> {
    pub fn new(bytes_max: usize) -> Self {
        Candidates { by_key: FastMap::default(), count_by_family: FastMap::default(), bytes: 0, bytes_max }
    }

    /// Records the reply with which a script has refused `token`.
    pub fn set_refusal(&mut self, key_hash: u64, token: &[u8], reply: Option<RefusalReply>) {
        let attempts = self.by_key.get_mut(&key_hash).into_iter().flat_map(|candidate| &mut candidate.attempts);
        attempts.filter(|attempt| *attempt.token == *token).for_each(|attempt| attempt.refusal = reply);
    }

    /// Keeps the attempts on a key until its renewed lease ends, because one of them holds it.
    pub fn renew(&mut self, key_hash: u64, until: impl FnOnce() -> Option<MonotonicTime>) {
        let Some(candidate) = self.by_key.get_mut(&key_hash) else { return };
        let Some(until) = until() else { return };
        candidate.attempts.iter_mut().for_each(|attempt| attempt.until = attempt.until.max(until));
    }

    /// Records a call. Returns how many keys had to be forgotten early to make room.
    pub fn record(&mut self, key_hash: u64, key: LockKey, family: Family, attempt: Attempt<C>) -> usize {
        let now = attempt.last_at;
        let candidate = self.by_key.entry(key_hash).or_insert_with(|| {
            *self.count_by_family.entry(family).or_default() += 1;
            self.bytes += KEY_BYTES + key.name.len();
            Candidate { key, family, attempts: Vec::with_capacity(1) }
        });
        let attempts = &mut candidate.attempts;
        if let Some(known) = attempts.iter_mut().find(|known| known.token == attempt.token) {
            let first_at = if known.is_recent(now) { known.first_at } else { now };
            let is_retry = known.last_at.plus_ms(RETRY_INTERVAL_MIN_MS) <= now;
            let previous_at = if is_retry { known.last_at } else { known.previous_at }.max(first_at);
            let (retries, checked_retries) = match known.is_recent(now) {
                true => (known.retries.saturating_add(is_retry.into()), known.checked_retries),
                false => (0, 0),
            };
            *known = Attempt { first_at, previous_at, retries, checked_retries, refusal: known.refusal, ..attempt };
            return 0;
        }
        // The first attempt is the likeliest holder.
        if attempts.len() >= ATTEMPTS_PER_KEY_MAX
            && let Some(oldest) = (1..attempts.len()).min_by_key(|at| attempts[*at].last_at)
        {
            self.bytes -= attempts.remove(oldest).size_bytes();
        }
        self.bytes += attempt.size_bytes();
        attempts.push(attempt);
        if self.bytes > self.bytes_max { self.make_room(now) } else { 0 }
    }

    /// Forgets the oldest keys of the largest families, so that a flood of sessions does not displace a lock.
    #[cold]
    fn make_room(&mut self, now: MonotonicTime) -> usize {
        self.forget_where(|attempt| attempt.until <= now && !attempt.is_recent(now));
        let mut keys: Vec<_> = self
            .by_key
            .iter()
            .map(|(hash, candidate)| (candidate.family, Reverse(candidate.last_at()), *hash))
            .collect();
        keys.sort_unstable();
        let families = keys.chunk_by(|one, next| one.0 == next.0);
        let mut by_rank: Vec<_> = families.flat_map(|keys| keys.iter().enumerate()).collect();
        by_rank.sort_unstable_by_key(|(newer_keys, (_, age, _))| (*newer_keys, *age));
        let mut forgotten = 0;
        while self.bytes > self.bytes_max / 4 * 3
            && let Some((_, (.., key_hash))) = by_rank.pop()
        {
            self.extract(*key_hash, |_| true);
            forgotten += 1;
        }
        forgotten
    }

    /// Returns the keys and tokens of the attempts that look like waiters. Each comes again when its retries have doubled.
    pub fn take_suspected_waiters(&mut self) -> Vec<(LockKey, Arc<[u8]>)> {
        let mut suspects = Vec::new();
        for Candidate { key, attempts, .. } in self.by_key.values_mut() {
            for attempt in attempts.iter_mut().filter(|attempt| attempt.is_suspected_waiter()) {
                attempt.checked_retries = attempt.retries;
                suspects.push((key.clone(), attempt.token.clone()));
            }
        }
        suspects
    }

    pub fn get(&self, key_hash: u64) -> Option<&Candidate<C>> {
        self.by_key.get(&key_hash)
    }

    /// Finds an attempt by the [`stable_hash`] of its token.
    pub fn find(&self, key_hash: u64, token_hash: u64) -> Option<(&LockKey, &Attempt<C>)> {
        let candidate = self.get(key_hash)?;
        let attempt = candidate.attempts.iter().find(|attempt| stable_hash(&[&attempt.token]) == token_hash)?;
        Some((&candidate.key, attempt))
    }

    /// Removes and returns the attempts on one key that `select` accepts.
    pub fn extract(&mut self, key_hash: u64, select: impl Fn(&Attempt<C>) -> bool) -> Option<Candidate<C>> {
        let candidate = self.by_key.get_mut(&key_hash)?;
        let attempts: Vec<_> = candidate.attempts.extract_if(.., |attempt| select(attempt)).collect();
        let extracted = Candidate { key: candidate.key.clone(), family: candidate.family, attempts };
        self.bytes -= extracted.attempts.iter().map(Attempt::size_bytes).sum::<usize>();
        if candidate.attempts.is_empty() {
            self.bytes -= candidate.size_bytes();
            self.by_key.remove(&key_hash);
            let count = self.count_by_family.entry(extracted.family).or_insert(1);
            *count -= 1;
            if *count == 0 {
                self.count_by_family.remove(&extracted.family);
            }
        }
        Some(extracted).filter(|extracted| !extracted.attempts.is_empty())
    }

    /// Removes and returns the attempts that `family` takes for locks, and that `select` accepts.
    pub fn extract_family(&mut self, family: &StoredFamily, select: impl Fn(&Attempt<C>) -> bool) -> Vec<Candidate<C>> {
        let select = |attempt: &Attempt<C>| family.tokens.fits(&attempt.token) && select(attempt);
        match family.id() {
            _ if family.pattern.is_wide() => self.extract_where(|candidate| family.has_key(&candidate.key), select),
            id if self.count_by_family.contains_key(&id) => {
                self.extract_where(|candidate| candidate.family == id, select)
            }
            _ => Vec::new(),
        }
    }

    /// Forgets the attempts whose clients can neither hold their key, wait for it, nor be late with its release any more.
    pub fn expire(&mut self, now: MonotonicTime) {
        self.forget_where(|attempt| attempt.late_until() <= now && !attempt.is_recent(now));
    }

    fn forget_where(&mut self, is_over: impl Fn(&Attempt<C>) -> bool + Copy) {
        self.extract_where(|candidate| candidate.attempts.iter().any(is_over), is_over);
        self.by_key.shrink_to(2 * self.by_key.len());
        self.count_by_family.shrink_to(2 * self.count_by_family.len());
    }

    fn extract_where(
        &mut self,
        select_key: impl Fn(&Candidate<C>) -> bool,
        select: impl Fn(&Attempt<C>) -> bool,
    ) -> Vec<Candidate<C>> {
        let hashes: Vec<u64> =
            self.by_key.iter().filter(|(_, candidate)| select_key(candidate)).map(|(hash, _)| *hash).collect();
        hashes.into_iter().filter_map(|hash| self.extract(hash, &select)).collect()
    }

    pub fn size_bytes(&self) -> usize {
        self.bytes
    }
}

//! What a node remembers for `fair` rules, within `limits.fair_memory`: scripts, refused first attempts, and each key's pollers and tokens.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::hold_id::HoldId;
use lockgate_core::domain::Db;
use lockgate_core::domain::{FastHasher, FastMap, KeyHashMap, LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::{
    FirstAttempt, HeadPoller, ListedPoller, LockScriptShape, PollerQueue, RecentRefusals, ScriptCatalog, ScriptDigest,
    is_token,
};
use lockgate_core::fair::{ScriptFacts, ScriptRole};
use lockgate_telemetry::events::EventClient;

const SHARDS: usize = 16;
/// How long holds stay shorter after a client has disconnected during one.
const SHORTER_HOLDS_MS: u64 = 600_000;
/// The memory of a key's state and of a stored token, besides their texts.
const KEY_BYTES: usize = 512;
const STORED_TOKEN_BYTES: usize = 160;

/// The client of a poller's latest retry.
#[derive(Debug, Clone)]
pub struct PollerClient {
    pub client: Arc<EventClient>,
    pub priority: PriorityLevel,
    /// Notified when the held retry's turn may have changed.
    pub turn_changed: Arc<Notify>,
}

/// A token that a lock script has stored in a key.
#[derive(Debug)]
pub(super) struct StoredToken {
    pub token: Arc<[u8]>,
    pub client: Arc<EventClient>,
    pub stored_at: MonotonicTime,
    pub until: MonotonicTime,
}

#[derive(Debug)]
pub(super) struct KeyState {
    pub(super) key: LockKey,
    pub queue: PollerQueue<PollerClient>,
    pub tokens: Vec<StoredToken>,
    /// Notified after every change.
    pub changed: Arc<Notify>,
    /// A lock was granted, which the peers have yet to hear.
    pub has_new_grant: bool,
    pub(super) announced_head: Option<HeadPoller>,
    pub(super) counted_bytes: usize,
}

impl KeyState {
    pub(super) fn size_bytes(&self) -> usize {
        if self.queue.is_empty() && self.tokens.is_empty() {
            return 0;
        }
        let tokens: usize = self.tokens.iter().map(|stored| STORED_TOKEN_BYTES + stored.token.len()).sum();
        KEY_BYTES + self.key.name.len() + self.queue.size_bytes() + tokens
    }
}

#[derive(Debug)]
pub(super) struct Shard {
    pub(super) keys: KeyHashMap<u64, KeyState>,
    pub(super) refusals: RecentRefusals,
}

/// The figures of `fair` rules on this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FairStatus {
    pub pollers: u64,
    pub lock_scripts: u64,
    pub bytes: u64,
    pub retries: u64,
    /// Calls that were forwarded without order, and refusals that were forgotten, for lack of memory.
    pub over_limit: u64,
}

#[derive(Debug)]
pub struct FairTable {
    pub(super) shards: [Mutex<Shard>; SHARDS],
    pub(super) catalog: Mutex<ScriptCatalog>,
    /// By a hash of the rule or script: the limit in ms after a disconnect, and when it ends.
    pub(super) shortened_holds: Mutex<FastMap<u64, (u64, MonotonicTime)>>,
    hasher: FastHasher,
    pub(super) key_bytes: AtomicUsize,
    key_bytes_max: usize,
    pub(super) retries: AtomicU64,
    over_limit: AtomicU64,
    /// Notified when there is something to expire.
    pub(super) has_entries: Notify,
}

impl FairTable {
    /// Of the memory, 7/16 are for keys, and 1/8 each for refusals and scripts. Detection has the rest.
    pub fn new(bytes_max: u64) -> FairTable {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let shard = |_| {
            Mutex::new(Shard { keys: KeyHashMap::default(), refusals: RecentRefusals::new(bytes_max / 8 / SHARDS) })
        };
        let (shortened_holds, hasher, key_bytes, retries, over_limit, has_entries) = Default::default();
        FairTable {
            shards: std::array::from_fn(shard),
            catalog: Mutex::new(ScriptCatalog::new(bytes_max / 8)),
            key_bytes_max: bytes_max / 16 * 7,
            shortened_holds,
            hasher,
            key_bytes,
            retries,
            over_limit,
            has_entries,
        }
    }

    #[inline]
    pub(super) fn shard(&self, key_hash: u64) -> &Mutex<Shard> {
        &self.shards[(key_hash >> 32) as usize % SHARDS]
    }

    #[inline]
    pub fn hash(&self, bytes: &[u8]) -> u64 {
        self.hasher.hash_one(bytes)
    }

    pub(super) fn attempt_hash(&self, key_hash: u64, token: &[u8]) -> u64 {
        self.hasher.hash_one((key_hash, token))
    }

    #[inline]
    pub fn has_keys(&self) -> bool {
        self.key_bytes.load(Ordering::Relaxed) > 0
    }

    /// Whether another poller or token may be kept. Counts the call as over the limit if not.
    pub(super) fn reserve_room(&self) -> bool {
        let has_room = self.key_bytes.load(Ordering::Relaxed) < self.key_bytes_max;
        self.count_over_limit(usize::from(!has_room));
        has_room
    }

    pub(super) fn count_over_limit(&self, count: usize) {
        if count > 0 {
            self.over_limit.fetch_add(count as u64, Ordering::Relaxed);
            self.has_entries.notify_one();
        }
    }

    /// Whether an attempt with `token` may repeat a refused one.
    #[inline]
    pub fn is_retry(&self, key_hash: u64, token: &[u8]) -> bool {
        is_token(token) && {
            let shard = self.shard(key_hash).lock();
            shard.refusals.contains(self.attempt_hash(key_hash, token))
                || shard.keys.get(&key_hash).is_some_and(|state| state.queue.contains(token))
        }
    }

    pub(super) fn take_refusal(&self, key: &LockKey, token: &[u8], now: MonotonicTime) -> Option<FirstAttempt> {
        self.shard(key.cached_hash()).lock().refusals.take(self.attempt_hash(key.cached_hash(), token), now)
    }

    pub(super) fn read<T>(&self, key_hash: u64, read: impl FnOnce(&KeyState) -> T) -> Option<T> {
        self.shard(key_hash).lock().keys.get(&key_hash).map(read)
    }

    /// Whether `key` has pollers on any node, and whether it has the token of a lock script.
    pub fn interest_in(&self, key_hash: u64) -> (bool, bool) {
        self.read(key_hash, |state| (!state.queue.is_empty(), !state.tokens.is_empty())).unwrap_or_default()
    }

    /// Whether a free lock is about to go to a held retry.
    pub fn is_about_to_be_taken(&self, key_hash: u64, now: MonotonicTime) -> bool {
        self.read(key_hash, |state| state.queue.is_about_to_be_taken(now)) == Some(true)
    }

    /// The keys in `db` that have the token of a lock script.
    pub fn keys_with_tokens(&self, db: Db) -> Vec<LockKey> {
        let held = |state: &KeyState| (state.key.db == db && !state.tokens.is_empty()).then(|| state.key.clone());
        self.shards.iter().flat_map(|shard| shard.lock().keys.values().filter_map(held).collect::<Vec<_>>()).collect()
    }

    /// Whether the poller with `token` is in a retry.
    pub fn is_retrying(&self, key: &LockKey, token: &[u8]) -> bool {
        self.read(key.cached_hash(), |state| state.queue.is_held(token)) == Some(true)
    }

    /// The digest of the script that a command names with the argument `name`. `digest` computes it.
    #[inline]
    pub fn script_digest(&self, name: &[u8], digest: impl FnOnce() -> Option<ScriptDigest>) -> Option<ScriptDigest> {
        self.catalog.lock().digest(self.hash(name), digest)
    }

    /// Counts a call of the script with the [`Self::hash`] `name_hash`. `None` if it cannot be kept.
    pub fn classify_script(
        &self,
        name_hash: u64,
        is_key_undetected: bool,
        digest: impl FnOnce() -> Option<ScriptDigest>,
    ) -> Option<ScriptFacts> {
        let facts = self.catalog.lock().classify(name_hash, is_key_undetected, digest);
        self.count_over_limit(usize::from(facts.is_none()));
        facts
    }

    pub fn script_role(&self, digest: &ScriptDigest) -> Option<(ScriptRole, LockScriptShape)> {
        self.catalog.lock().role(digest)
    }

    /// Returns whether the role is news.
    pub fn learn_script(&self, digest: ScriptDigest, role: ScriptRole, shape: LockScriptShape) -> bool {
        self.catalog.lock().learn(digest, role, shape)
    }

    pub fn resample_script(&self, name_hash: u64) {
        self.catalog.lock().resample(name_hash);
    }

    pub fn lock_scripts(&self) -> Vec<(ScriptDigest, LockScriptShape)> {
        self.catalog.lock().lock_scripts().collect()
    }

    pub fn map_pollers<T>(&self, key: &LockKey, map: impl FnMut(ListedPoller<'_, PollerClient>) -> T) -> Vec<T> {
        self.read(key.cached_hash(), |state| state.queue.listed().map(map).collect()).unwrap_or_default()
    }

    pub fn keys_with_pollers(&self) -> Vec<LockKey> {
        let mut keys = Vec::new();
        for shard in self.shards.iter().map(Mutex::lock) {
            keys.extend(
                shard
                    .keys
                    .values()
                    .filter(|state| state.queue.listed().next().is_some())
                    .map(|state| state.key.clone()),
            );
        }
        keys
    }

    /// The client to which a lock script has granted `key` under the token of `hold`, the time of that grant, and the end of its lease.
    pub fn script_holder(
        &self,
        key: &LockKey,
        hold: HoldId,
    ) -> Option<(Arc<EventClient>, MonotonicTime, MonotonicTime)> {
        let is_holder = |stored: &&StoredToken| HoldId::from_set_nx_value(&stored.token) == hold;
        let holder = |state: &KeyState| {
            state.tokens.iter().find(is_holder).map(|stored| (stored.client.clone(), stored.stored_at, stored.until))
        };
        self.read(key.cached_hash(), holder)?
    }

    /// Halves the holds of the rule or script `source`, after a client has disconnected during one of `hold_ms`.
    pub(super) fn shorten_holds(&self, source: u64, hold_ms: u64, now: MonotonicTime) {
        let mut shortened = self.shortened_holds.lock();
        let limit_ms = shortened.get(&source).map_or(u64::MAX, |(limit_ms, _)| *limit_ms).min(hold_ms / 2);
        shortened.insert(source, (limit_ms, now.plus_ms(SHORTER_HOLDS_MS)));
    }

    pub(super) fn shortened_hold_ms(&self, source: u64) -> Option<u64> {
        self.shortened_holds.lock().get(&source).map(|(limit_ms, _)| *limit_ms)
    }

    pub fn status(&self) -> FairStatus {
        let (mut pollers, mut bytes) = (0, self.key_bytes.load(Ordering::Relaxed));
        for shard in self.shards.iter().map(Mutex::lock) {
            pollers += shard.keys.values().map(|state| state.queue.listed().count() as u64).sum::<u64>();
            bytes += shard.refusals.size_bytes();
        }
        let catalog = self.catalog.lock();
        FairStatus {
            pollers,
            lock_scripts: catalog.lock_scripts().count() as u64,
            bytes: (bytes + catalog.size_bytes()) as u64,
            retries: self.retries.load(Ordering::Relaxed),
            over_limit: self.over_limit.load(Ordering::Relaxed),
        }
    }
}

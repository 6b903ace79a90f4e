//! What a node remembers for `fair` rules, within `limits.fair_memory`: scripts, refused first attempts, and each key's pollers and tokens.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use lockgate_core::domain::{Db, FastHasher, KeyHashMap, LockKey, MonotonicTime};
use lockgate_core::fair::{LockScriptShape, ScriptDigest, is_token};
use lockgate_node::hold_id::HoldId;
use lockgate_telemetry::events::EventClient;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::key_state::{Contention, KeyState, PollerClient, StoredToken};
use crate::logic::fair::{
    Contender, ContenderId, Poller, RecentRefusals, RefusalReply, ScriptCatalog, ScriptFacts, ScriptRole, Turn,
    hash_token,
};

const SHARDS: usize = 16;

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
    /// Grants that have passed an earlier poller.
    pub order_given_up: u64,
    /// Calls that were forwarded without order, and refusals that were forgotten, for lack of memory.
    pub over_limit: u64,
}

#[derive(Debug)]
pub struct FairTable {
    pub(super) shards: [Mutex<Shard>; SHARDS],
    pub(super) catalog: Mutex<ScriptCatalog>,
    hasher: FastHasher,
    pub(super) key_bytes: AtomicUsize,
    key_bytes_max: usize,
    pub(super) retries: AtomicU64,
    pub(super) order_given_up: AtomicU64,
    over_limit: AtomicU64,
    /// Notified when there is something to expire.
    pub(super) has_entries: Notify,
    /// A client of this node has used `SSUBSCRIBE`. Until then shard channels are left alone, because few users have the permission.
    pub(crate) has_seen_shard_channel: AtomicBool,
}

impl FairTable {
    /// Of the memory, 7/16 are for keys, and 1/8 each for refusals and scripts. Detection has the rest.
    pub fn new(bytes_max: u64) -> FairTable {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let shard = |_| {
            Mutex::new(Shard { keys: KeyHashMap::default(), refusals: RecentRefusals::new(bytes_max / 8 / SHARDS) })
        };

        FairTable {
            shards: std::array::from_fn(shard),
            catalog: Mutex::new(ScriptCatalog::new(bytes_max / 8)),
            key_bytes_max: bytes_max / 16 * 7,
            hasher: FastHasher::default(),
            key_bytes: AtomicUsize::new(0),
            retries: AtomicU64::new(0),
            order_given_up: AtomicU64::new(0),
            over_limit: AtomicU64::new(0),
            has_seen_shard_channel: AtomicBool::new(false),
            has_entries: Notify::new(),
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

    /// The client of an attempt with `token`, and its turn. `None` for a first attempt on a key without pollers, as most are.
    #[inline]
    pub fn find_contender(
        &self,
        key_hash: u64,
        token: &[u8],
        id: impl FnOnce() -> ContenderId,
        now: impl Fn() -> MonotonicTime,
    ) -> Option<(Contender, Turn)> {
        let shard = self.shard(key_hash).lock();
        let refusal = is_token(token).then(|| shard.refusals.get(self.attempt_hash(key_hash, token), &now)).flatten();
        let queue = shard.keys.get(&key_hash).and_then(|state| Some(&state.contention.as_ref()?.queue));
        if refusal.is_none() && queue.is_none() {
            return None;
        }
        let id = id();
        let poller = queue.and_then(|queue| queue.get(id.token_hash));
        let first_attempt = poller.map(|poller| poller.first_attempt).or(refusal);
        let contender = Contender { id, first_attempt, has_retried: poller.is_some() };
        Some((contender, queue.map_or(Turn::First, |queue| queue.turn(&contender, now()))))
    }

    pub(super) fn remove_refusal(&self, key_hash: u64, token: &[u8]) {
        self.shard(key_hash).lock().refusals.remove(self.attempt_hash(key_hash, token));
    }

    fn read<T>(&self, key_hash: u64, read: impl FnOnce(&KeyState) -> T) -> Option<T> {
        self.shard(key_hash).lock().keys.get(&key_hash).map(read)
    }

    #[inline]
    pub(super) fn read_contention<T>(&self, key_hash: u64, read: impl FnOnce(&Contention) -> T) -> Option<T> {
        self.has_keys().then(|| self.read(key_hash, |state| state.contention.as_deref().map(read))).flatten()?
    }

    /// Whether `key` has had pollers lately on any node, and whether it has the token of a lock script.
    pub fn interest_in(&self, key_hash: u64) -> (bool, bool) {
        self.read(key_hash, |state| (state.contention.is_some(), !state.tokens.is_empty())).unwrap_or_default()
    }

    pub fn is_poller(&self, key_hash: u64, token: &[u8]) -> bool {
        let token_hash = hash_token(token);
        self.read_contention(key_hash, |contention| contention.queue.get(token_hash).is_some()) == Some(true)
    }

    /// Whether a poller of the key with this hash is due before `contender`.
    pub fn has_earlier_poller(&self, key_hash: u64, contender: &Contender, now: MonotonicTime) -> bool {
        self.read_contention(key_hash, |contention| contention.queue.turn(contender, now) != Turn::First) == Some(true)
    }

    /// Whether the client with `token` still waits although it does not retry, because a message will wake it.
    pub fn is_asleep(&self, key: &LockKey, token: &[u8]) -> bool {
        let token_hash = hash_token(token);
        self.read_contention(key.cached_hash(), |contention| contention.queue.is_asleep(token_hash)) == Some(true)
    }

    pub fn has_timed_pollers(&self, key_hash: u64) -> bool {
        self.read_contention(key_hash, Contention::is_timed) == Some(true)
    }

    /// Whether nobody has looked yet if the key's pollers wait for a message.
    pub fn needs_watcher(&self, key_hash: u64) -> bool {
        self.read_contention(key_hash, |contention| contention.watch.is_due()).unwrap_or(true)
    }

    /// The keys in `db` that have the token of a lock script.
    pub fn keys_with_tokens(&self, db: Db) -> Vec<LockKey> {
        let held = |state: &KeyState| (state.key.db == db && !state.tokens.is_empty()).then(|| state.key.clone());
        self.shards.iter().flat_map(|shard| shard.lock().keys.values().filter_map(held).collect::<Vec<_>>()).collect()
    }

    /// The keys that have had pollers lately, on any node.
    pub(super) fn contended_keys(&self) -> Vec<LockKey> {
        let contended = |state: &KeyState| state.contention.is_some().then(|| state.key.clone());
        self.shards
            .iter()
            .flat_map(|shard| shard.lock().keys.values().filter_map(contended).collect::<Vec<_>>())
            .collect()
    }

    /// Whether the retry of the poller with `token` is being delayed.
    pub fn is_retrying(&self, key: &LockKey, token: &[u8]) -> bool {
        let token_hash = hash_token(token);
        self.read_contention(key.cached_hash(), |contention| {
            contention.queue.get(token_hash).is_some_and(Poller::is_delayed)
        }) == Some(true)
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
        undetected_family: Option<u64>,
        now: impl Fn() -> MonotonicTime,
        digest: impl FnOnce() -> Option<ScriptDigest>,
    ) -> Option<ScriptFacts> {
        let facts = self.catalog.lock().classify(name_hash, undetected_family, now, digest);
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

    pub fn on_all_keys_taken(&self, digest: ScriptDigest) {
        self.catalog.lock().on_all_keys_taken(digest);
    }

    pub fn takes_all_keys(&self, digest: &ScriptDigest) -> bool {
        self.catalog.lock().takes_all_keys(digest)
    }

    /// How a script that takes several keys refuses, on any of them.
    pub fn refusal_reply(&self, digest: &ScriptDigest) -> Option<RefusalReply> {
        self.catalog.lock().refusal_reply(digest)
    }

    pub fn set_refusal_reply(&self, digest: ScriptDigest, reply: RefusalReply) {
        self.catalog.lock().set_refusal_reply(digest, reply);
    }

    pub fn set_takes_string(&self, digest: ScriptDigest, takes_string: bool) {
        self.catalog.lock().set_takes_string(digest, takes_string);
    }

    pub fn resample_script(&self, name_hash: u64) {
        self.catalog.lock().resample(name_hash);
    }

    pub fn may_have_collection_locks(&self) -> bool {
        self.catalog.lock().may_have_collection_locks()
    }

    pub fn lock_scripts(&self) -> Vec<(ScriptDigest, LockScriptShape)> {
        self.catalog.lock().lock_scripts().collect()
    }

    pub fn map_pollers<T>(&self, key: &LockKey, map: impl FnMut(&Poller<PollerClient>) -> T) -> Vec<T> {
        self.read_contention(key.cached_hash(), |contention| contention.queue.listed().map(map).collect())
            .unwrap_or_default()
    }

    pub fn keys_with_pollers(&self) -> Vec<LockKey> {
        let mut keys = Vec::new();
        for shard in self.shards.iter().map(Mutex::lock) {
            keys.extend(shard.keys.values().filter(|state| state.listed_count() > 0).map(|state| state.key.clone()));
        }
        keys
    }

    /// The keys for which this node's pollers wait, and whose present hold began before `time`.
    pub fn keys_awaited_since(&self, time: MonotonicTime) -> Vec<LockKey> {
        let is_held_since = |contention: &Contention| contention.queue.held_since() < time;
        let mut keys = self.keys_with_pollers();
        keys.retain(|key| self.read_contention(key.cached_hash(), is_held_since) == Some(true));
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

    pub fn status(&self) -> FairStatus {
        let mut pollers = 0;
        let mut bytes = self.key_bytes.load(Ordering::Relaxed);
        for shard in self.shards.iter().map(Mutex::lock) {
            pollers += shard.keys.values().map(|state| state.listed_count() as u64).sum::<u64>();
            bytes += shard.refusals.size_bytes();
        }
        let catalog = self.catalog.lock();
        FairStatus {
            pollers,
            lock_scripts: catalog.lock_scripts().count() as u64,
            bytes: (bytes + catalog.size_bytes()) as u64,
            retries: self.retries.load(Ordering::Relaxed),
            order_given_up: self.order_given_up.load(Ordering::Relaxed),
            over_limit: self.over_limit.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_find_the_table_full_are_counted_as_over_the_limit() {
        let table = FairTable::new(1600);
        for (key_bytes, has_room, over_limit) in [(0, true, 0), (699, true, 0), (700, false, 1), (900, false, 2)] {
            table.key_bytes.store(key_bytes, Ordering::Relaxed);
            assert_eq!((table.reserve_room(), table.status().over_limit), (has_room, over_limit), "{key_bytes}");
        }
    }
}

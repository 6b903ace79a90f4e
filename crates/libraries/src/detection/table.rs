//! What a node remembers in order to tell locks from data, within its share of `limits.fair_memory`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use lockgate_core::detect::{Family, KeyScope, StoredFamily, TokenForm};
use lockgate_core::domain::{Db, FastSet, LockKey, MonotonicTime};
use lockgate_core::hash::stable_key_hash;
use lockgate_health::DetectionProblems;
use lockgate_node::settings::{LockKeyRules, LockSettings};
use lockgate_telemetry::events::EventClient;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, SetOnce};

use crate::logic::detection::{Attempt, Candidate, Candidates, Families};

const SHARDS: usize = 16;
/// The candidates get this fraction of `limits.fair_memory`, and the families that one.
const CANDIDATE_MEMORY_DIVISOR: usize = 4;
const FAMILY_MEMORY_DIVISOR: usize = 16;
/// How long health reports a problem after it last occurred.
const PROBLEM_REPORTED_MS: u64 = 60_000;

pub type TakeAttempt = Attempt<Arc<EventClient>>;
pub type CandidateKey = Candidate<Arc<EventClient>>;

#[derive(Debug, Default)]
struct Problems {
    full_until: MonotonicTime,
    denial: Option<(String, MonotonicTime)>,
    storage_refusal: Option<String>,
}

pub struct DetectionTable {
    pub(super) families: RwLock<Families>,
    /// The families in which this node has seen a token replaced with data.
    pub(super) caches: Mutex<FastSet<Family>>,
    /// Lets a command skip the search for its family.
    has_families: AtomicBool,
    candidates: [Mutex<Candidates<Arc<EventClient>>>; SHARDS],
    /// The keys of detected families whose holders have yet to be found.
    adoptions: Mutex<Vec<CandidateKey>>,
    /// Those, and the keys that are being read.
    adoption_count: AtomicUsize,
    pub(super) adoption_requested: Notify,
    /// The stored copy has to be read, and not just written to.
    pub(super) needs_read: AtomicBool,
    /// A flush may have deleted the stored copy. It is written again only with the next lock, so that a flushed database stays empty.
    was_flushed: AtomicBool,
    pub(super) sync_requested: Notify,
    /// Set when the first read of the stored copy has ended, or none is needed.
    pub(super) first_read: SetOnce<()>,
    /// The number of `detected` messages that this node has sent, plus the lock scripts that it has learnt and the families that it has forgotten.
    pub(super) announced_count: AtomicU64,
    /// How many of the detections in `announced_count` have been written to the stored copy.
    pub(super) stored_count: AtomicU64,
    problems: Mutex<Problems>,
    settings: Arc<LockSettings>,
}

impl DetectionTable {
    pub fn new(settings: Arc<LockSettings>) -> DetectionTable {
        let bytes_max = usize::try_from(settings.fair_bytes_max).unwrap_or(usize::MAX);
        DetectionTable {
            families: RwLock::new(Families::new(bytes_max / FAMILY_MEMORY_DIVISOR)),
            caches: Mutex::default(),
            has_families: AtomicBool::new(false),
            candidates: std::array::from_fn(|_| {
                Mutex::new(Candidates::new(bytes_max / CANDIDATE_MEMORY_DIVISOR / SHARDS))
            }),
            adoptions: Mutex::default(),
            adoption_count: AtomicUsize::new(0),
            adoption_requested: Notify::new(),
            needs_read: AtomicBool::new(true),
            was_flushed: AtomicBool::new(false),
            sync_requested: Notify::new(),
            first_read: SetOnce::new(),
            announced_count: AtomicU64::new(0),
            stored_count: AtomicU64::new(0),
            problems: Mutex::default(),
            settings,
        }
    }

    /// What `rules` and the detected families say about a key.
    #[inline]
    pub fn key_scope(&self, rules: &LockKeyRules, db: Db, name: &[u8]) -> KeyScope {
        match rules.scope(name) {
            KeyScope::Undetected if self.has_families.load(Ordering::Acquire) => self
                .families
                .read()
                .find(db, name)
                .map_or(KeyScope::Undetected, |family| KeyScope::Detected(family.tokens)),
            scope => scope,
        }
    }

    /// Like [`Self::key_scope`], under the current rules.
    pub fn scope_of(&self, key: &LockKey) -> KeyScope {
        self.settings.lock_keys.read(|rules| self.key_scope(rules, key.db, &key.name))
    }

    /// Like [`Self::scope_of`], but a detected family also counts if the rules have stopped matching `key` since.
    pub fn widest_scope_of(&self, key: &LockKey) -> KeyScope {
        let detected = || self.families.read().find(key.db, &key.name).map(|family| KeyScope::Detected(family.tokens));
        match self.scope_of(key) {
            KeyScope::Unmatched => detected().unwrap_or(KeyScope::Unmatched),
            scope => scope,
        }
    }

    /// The form of the tokens of `key`, if it is in a detected family and no rule declares it.
    pub fn token_form_of(&self, key: &LockKey) -> Option<TokenForm> {
        if let KeyScope::Detected(form) = self.scope_of(key) { Some(form) } else { None }
    }

    /// The glob of the family of `key`, if the family is wide: its names differ in more than their IDs.
    pub fn wide_family_of(&self, key: &LockKey) -> Option<Vec<u8>> {
        let families = self.families.read();
        families
            .find(key.db, &key.name)
            .filter(|family| family.pattern.is_wide())
            .map(|family| family.pattern.glob.clone())
    }

    /// The family in which `key` is a lock if it has `token`.
    pub(super) fn family_of_lock(&self, key: &LockKey, token: &[u8]) -> Option<StoredFamily> {
        self.families.read().find(key.db, &key.name).filter(|family| family.tokens.fits(token)).cloned()
    }

    /// Records that a lock is being taken with `token`. Returns whether it is of a known family.
    pub(super) fn mark_used(&self, key: &LockKey, token: &[u8]) -> bool {
        if self.was_flushed.load(Ordering::Relaxed) && self.was_flushed.swap(false, Ordering::Relaxed) {
            self.request_sync();
        }
        self.families.read().mark_used(key, token)
    }

    /// Changes the families, and notes for health if that has evicted any.
    pub(super) fn update_families<T>(&self, now: MonotonicTime, change: impl FnOnce(&mut Families) -> T) -> T {
        let mut families = self.families.write();
        let evicted_count = families.evicted_count();
        let result = change(&mut families);
        self.has_families.store(families.iter().len() > 0, Ordering::Release);
        if families.evicted_count() > evicted_count {
            self.mark_full(now);
        }
        result
    }

    /// Up to `count_max` families, in order.
    pub fn list_families(&self, count_max: usize) -> Vec<StoredFamily> {
        let families = self.families.read();
        let mut sorted: Vec<&StoredFamily> = families.iter().collect();
        sorted.sort_unstable_by_key(|family| (family.db, &family.pattern.glob));
        sorted.into_iter().take(count_max).cloned().collect()
    }

    pub fn family_count(&self) -> usize {
        self.families.read().iter().len()
    }

    pub(super) fn shard(&self, key_hash: u64) -> MutexGuard<'_, Candidates<Arc<EventClient>>> {
        self.candidates[(key_hash >> 32) as usize % SHARDS].lock()
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, Candidates<Arc<EventClient>>>> {
        self.candidates.iter().map(Mutex::lock)
    }

    pub(super) fn record_attempt(&self, key: &LockKey, family: Family, attempt: TakeAttempt) {
        let key_hash = stable_key_hash(key.db, &key.name);
        let now = attempt.last_at;
        if self.shard(key_hash).record(key_hash, key.clone(), family, attempt) > 0 {
            self.mark_full(now);
        }
    }

    /// Records that a key which is not known to be a lock has been given a lease `until` then.
    pub fn record_renewal(&self, db: Db, name: &[u8], until: impl FnOnce() -> Option<MonotonicTime>) {
        let key_hash = stable_key_hash(db, name);
        self.shard(key_hash).renew(key_hash, until);
    }

    /// Passes the attempts on a key that is not known to be a lock to `read`.
    pub fn read_attempts<T>(&self, db: Db, name: &[u8], read: impl FnOnce(&[TakeAttempt]) -> T) -> T {
        let key_hash = stable_key_hash(db, name);
        read(self.shard(key_hash).get(key_hash).map_or(&[], |candidate| &candidate.attempts))
    }

    /// The keys and tokens of the attempts that look like waiters.
    pub fn take_suspected_waiters(&self) -> Vec<(LockKey, Arc<[u8]>)> {
        self.shards().flat_map(|mut shard| shard.take_suspected_waiters()).collect()
    }

    pub fn expire_attempts(&self, now: MonotonicTime) {
        self.shards().for_each(|mut shard| shard.expire(now));
    }

    pub(super) fn queue_adoptions(&self, keys: Vec<CandidateKey>) {
        self.queue_adoptions_again(keys);
        self.adoption_requested.notify_one();
    }

    pub(super) fn queue_adoptions_again(&self, keys: Vec<CandidateKey>) {
        self.adoption_count.fetch_add(keys.len(), Ordering::Relaxed);
        self.adoptions.lock().extend(keys);
    }

    /// The caller must pass their number to [`Self::finish_adoptions`].
    pub fn take_adoptions(&self) -> Vec<CandidateKey> {
        std::mem::take(&mut self.adoptions.lock())
    }

    pub fn finish_adoptions(&self, count: usize) {
        self.adoption_count.fetch_sub(count, Ordering::Relaxed);
    }

    /// Whether this node may hold a lock of a detected family without having recorded it yet.
    #[inline]
    pub fn is_adopting(&self) -> bool {
        self.adoption_count.load(Ordering::Relaxed) > 0
    }

    /// Until then, this node takes the locks of all detected families for data.
    pub async fn wait_for_first_read(&self) {
        self.first_read.wait().await;
    }

    /// Has the stored families read again, because this node may have missed a message, or the master a write.
    pub fn request_sync(&self) {
        self.needs_read.store(true, Ordering::Relaxed);
        self.sync_requested.notify_one();
    }

    /// Counts a detection that was announced to the peers, and wakes the task that stores it. Returns the new count.
    pub(super) fn store_announced(&self) -> u64 {
        let count = self.announced_count.fetch_add(1, Ordering::SeqCst) + 1;
        self.sync_requested.notify_one();
        count
    }

    /// How many of its detections this node has stored. A peer that has received fewer `detected` messages reads the stored copy.
    pub fn stored_count(&self) -> u64 {
        self.stored_count.load(Ordering::Relaxed)
    }

    pub fn on_flush(&self) {
        self.was_flushed.store(true, Ordering::Relaxed);
    }

    fn mark_full(&self, now: MonotonicTime) {
        self.problems.lock().full_until = now.plus_ms(PROBLEM_REPORTED_MS);
    }

    /// Records that the upstream has denied a client's user a read that detection needs.
    pub fn report_denial(&self, error: String, now: MonotonicTime) {
        self.problems.lock().denial = Some((error, now.plus_ms(PROBLEM_REPORTED_MS)));
    }

    pub(super) fn set_storage_refusal(&self, error: Option<String>) {
        self.problems.lock().storage_refusal = error;
    }

    pub fn problems(&self, now: MonotonicTime) -> DetectionProblems {
        let problems = self.problems.lock();
        DetectionProblems {
            is_full: now < problems.full_until,
            denied_read: problems.denial.clone().filter(|(_, until)| now < *until).map(|(error, _)| error),
            storage_refusal: problems.storage_refusal.clone(),
        }
    }

    pub fn size_bytes(&self) -> usize {
        let family_bytes = self.families.read().size_bytes();
        family_bytes + self.shards().map(|shard| shard.size_bytes()).sum::<usize>()
    }
}

//! Joins the calls of one client for one lock into a wait, which lasts from its first attempt to its grant or its last attempt. It is the same
//! wait whether the client blocks once, repeats a short `WAIT` or polls.
//!
//! A client does not say that it gives up, so a wait without the lock ends only after a silence. Until then its latest refusal is not
//! counted, because that may yet turn out to be the timeout.
//!
//! A wait belongs to the node of its latest attempt, which alone counts it. The others keep its [report](WaitReport), so that they can
//! continue it. A report that is late or lost costs only the figures.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{FastHasher, KeyHashMap, LockKey, MonotonicTime};
use lockgate_telemetry::events::LockCallOutcome;
use parking_lot::{Mutex, MutexGuard};

use super::event::{EndedWait, Event, Listener, TrackedCall, WaitingClient};
use super::wait_reports::{WaitReport, WaitReports};

/// Enough that a grant seldom finds its shard in use because of another key.
const SHARDS: usize = 64;
/// A wait ends after a silence of this many of its client's longest sleeps, within the two bounds.
const SILENCE_SLEEPS: u64 = 4;
const SILENCE_MIN_MS: u64 = 2000;
const SILENCE_MAX_MS: u64 = 5000;
/// How often a node looks for waits and holds that have ended in silence, and sends its notices about holds.
pub(crate) const SILENT_END_INTERVAL_MS: u64 = 500;
/// A blocking call that fails sooner is taken to have failed before it reached the queue.
const FAILED_WAIT_MIN_US: u64 = 100_000;
/// Beyond this, a shard forgets its older first attempts early.
const FIRST_ATTEMPTS_PER_GENERATION_MAX: usize = 3584;
/// Beyond this memory in a shard, each further call counts by itself.
const WAIT_BYTES_PER_SHARD_MAX: usize = 1 << 20;
const WAIT_BYTES: usize = 2 * size_of::<OpenWait>();
const PEER_WAIT_BYTES_PER_SHARD_MAX: usize = 128 << 10;
/// A wait that stays on one node is reported this often.
const REPORT_INTERVAL_MS: u64 = 1000;
const _: () = assert!(REPORT_INTERVAL_MS < SILENCE_MAX_MS, "the peers would forget a wait between two reports");
/// This long before a client would count as silent, its connection is looked at.
const BLOCKED_CHECK_MS: u64 = 1500;
const _: () = assert!(BLOCKED_CHECK_MS > SILENT_END_INTERVAL_MS, "a wait could end before its connection is looked at");
/// A connection that is blocked for longer after an attempt is taken to wait for something else.
const BLOCKED_MAX_MS: u64 = 3_600_000;

/// Says why a client that makes no attempts may still be waiting.
pub struct SilentClients<'a> {
    /// A message will wake the owner.
    pub is_asleep: &'a dyn Fn(&LockKey, &[u8]) -> bool,
    /// The owner has a call in this node's wait queue.
    pub is_queued: &'a dyn Fn(&LockKey, &[u8]) -> bool,
    /// The session is in a blocking command. Some libraries sleep in `BLPOP` until a release.
    pub is_blocked: &'a dyn Fn(u64) -> bool,
}

/// What is known about a client that has no [`OpenWait`].
#[derive(Debug, Clone, Copy)]
enum FirstAttempt {
    Refused {
        at: MonotonicTime,
        /// When the client was last seen to wait.
        seen_at: MonotonicTime,
        library_session: Option<u64>,
    },
    /// It is about to be granted the lock after it has been in the queue.
    Queued,
}

#[derive(Debug)]
struct OpenWait {
    keys: Box<[LockKey]>,
    owner: Box<[u8]>,
    client: ClientLabel,
    first_at: MonotonicTime,
    /// The end of the latest call.
    last_at: MonotonicTime,
    /// When its connection was last seen blocked.
    blocked_at: MonotonicTime,
    library_session: Option<u64>,
    /// When the next report is due. `None` if the client is known only by its connection.
    report_at: Option<MonotonicTime>,
    /// Other nodes may know it.
    is_reported: bool,
    longest_sleep_us: u64,
    /// How the wait ends if no call follows.
    outcome: LockCallOutcome,
    is_blocking: bool,
    has_uncounted_refusal: bool,
    /// The deadline of a further call that is in progress.
    busy_until: Option<MonotonicTime>,
}

impl OpenWait {
    fn new(keys: &[LockKey], client: WaitingClient<'_>, first_at: MonotonicTime) -> Self {
        OpenWait {
            client: client.client.label.clone(),
            library_session: client.library_session(),
            report_at: client.portable_owner().map(|_| first_at),
            ..OpenWait::of_owner(keys, client.owner, first_at)
        }
    }

    /// A wait whose client has yet to make a call through this node.
    fn of_report(report: &WaitReport) -> Self {
        let wait = OpenWait::of_owner(std::slice::from_ref(&report.key), &report.owner, report.first_at);
        OpenWait { last_at: report.last_at, is_reported: true, ..wait }
    }

    fn of_owner(keys: &[LockKey], owner: &[u8], first_at: MonotonicTime) -> Self {
        OpenWait {
            keys: keys.into(),
            owner: owner.into(),
            client: ClientLabel::default(),
            first_at,
            last_at: first_at,
            blocked_at: first_at,
            library_session: None,
            report_at: Some(first_at),
            is_reported: false,
            longest_sleep_us: 0,
            outcome: LockCallOutcome::TimedOut,
            is_blocking: false,
            has_uncounted_refusal: false,
            busy_until: None,
        }
    }

    fn size_bytes(&self) -> usize {
        WAIT_BYTES + self.owner.len() + self.keys.iter().map(|key| size_of::<LockKey>() + key.name.len()).sum::<usize>()
    }

    fn is_silent(&self, now: MonotonicTime) -> bool {
        let silence_ms = (self.longest_sleep_us * SILENCE_SLEEPS / 1000).clamp(SILENCE_MIN_MS, SILENCE_MAX_MS);
        self.busy_until.unwrap_or(self.last_at).max(self.blocked_at).plus_ms(silence_ms) <= now
    }

    fn to_report(&self, has_ended: bool) -> WaitReport {
        let OpenWait { first_at, last_at, .. } = *self;
        WaitReport { key: self.keys[0].clone(), owner: self.owner.clone(), first_at, last_at, has_ended }
    }

    fn report_if_due(&mut self, reports: &WaitReports) {
        if self.report_at.is_some_and(|at| at <= self.last_at) {
            (self.report_at, self.is_reported) = (Some(self.last_at.plus_ms(REPORT_INTERVAL_MS)), true);
            reports.push(|| self.to_report(false));
        }
    }

    fn report_end(&self, reports: &WaitReports) {
        if self.is_reported && self.report_at.is_some() {
            reports.push(|| self.to_report(true));
        }
    }

    fn as_ended(&self) -> EndedWait<'_> {
        let OpenWait { keys, owner, client, .. } = self;
        let waited_us = self.last_at.micros_since(self.first_at);
        EndedWait { keys, owner, client, waited_us, outcome: self.outcome, is_blocking: self.is_blocking }
    }

    /// Counts the latest refusal, because another attempt has followed it.
    fn count_refusal(&mut self, listener: &dyn Listener) {
        if std::mem::take(&mut self.has_uncounted_refusal) {
            listener.on_event(&Event::Refused { key: &self.keys[0], is_first: false }, self.last_at);
        }
    }
}

/// All maps are by [`Waits::hash`].
#[derive(Debug, Default)]
struct Shard {
    /// The newer generation and the older, which is dropped as a whole. Most first attempts are never repeated.
    first_attempts: [KeyHashMap<u64, FirstAttempt>; 2],
    generation_since: MonotonicTime,
    waits: KeyHashMap<u64, OpenWait>,
    wait_bytes: usize,
    /// The waits of other nodes.
    peer_waits: KeyHashMap<u64, WaitReport>,
    peer_wait_bytes: usize,
    /// The latest grant. Its call ends a moment later, and its wait has to be as long in every report.
    granted: Option<(u64, MonotonicTime)>,
}

impl Shard {
    fn start_generation(&mut self, now: MonotonicTime) {
        self.first_attempts = [KeyHashMap::default(), std::mem::take(&mut self.first_attempts[0])];
        self.generation_since = now;
    }

    fn insert_first_attempt(&mut self, hash: u64, attempt: FirstAttempt, now: MonotonicTime) {
        if self.first_attempts[0].len() >= FIRST_ATTEMPTS_PER_GENERATION_MAX {
            self.start_generation(now);
        }
        self.first_attempts[0].insert(hash, attempt);
    }

    fn take_first_attempt(&mut self, hash: u64) -> Option<FirstAttempt> {
        self.first_attempts.iter_mut().find_map(|generation| generation.remove(&hash))
    }

    /// When the wait began that a call which arrived `at` that time continues.
    fn waiting_since(&self, hash: u64, at: MonotonicTime) -> Option<MonotonicTime> {
        match self.first_attempts.iter().find_map(|generation| generation.get(&hash)) {
            Some(&FirstAttempt::Refused { at: first_at, seen_at, .. }) => {
                (first_at < at && at < seen_at.plus_ms(SILENCE_MAX_MS)).then_some(first_at)
            }
            _ => {
                let of_peer = || self.peer_waits.get(&hash).filter(|wait| at < wait.last_at.plus_ms(SILENCE_MAX_MS));
                let first_at = self.waits.get(&hash).map(|wait| wait.first_at);
                first_at.or_else(|| Some(of_peer()?.first_at)).map(|first_at| first_at.min(at))
            }
        }
    }

    fn take_peer_wait(&mut self, hash: u64) -> Option<WaitReport> {
        self.peer_waits.remove(&hash).inspect(|wait| self.peer_wait_bytes -= wait.size_bytes())
    }

    fn insert_peer_wait(&mut self, hash: u64, wait: WaitReport) {
        if self.peer_wait_bytes + wait.size_bytes() <= PEER_WAIT_BYTES_PER_SHARD_MAX {
            self.peer_wait_bytes += wait.size_bytes();
            self.peer_waits.insert(hash, wait);
        }
    }

    /// Takes what this node has of the wait in `report`. A refusal that the other node has repeated becomes a wait.
    fn take_reported_wait(&mut self, hash: u64, report: &WaitReport, listener: &dyn Listener) -> Option<OpenWait> {
        let first = self.first_attempts.iter().find_map(|generation| generation.get(&hash));
        let Some(&FirstAttempt::Refused { at, seen_at, .. }) = first else { return self.take_wait(hash) };
        if report.has_ended && report.last_at < at {
            return None;
        }
        self.take_first_attempt(hash);
        (report.first_at < seen_at.plus_ms(SILENCE_MAX_MS)).then(|| {
            listener.on_event(&Event::RefusalRepeated { key: &report.key }, report.last_at);
            OpenWait { first_at: at, last_at: at, ..OpenWait::of_report(report) }
        })
    }

    /// Notes which libraries sleep in a blocking command, before they would count as silent.
    fn note_blocked(&mut self, now: MonotonicTime, is_blocked: &dyn Fn(u64) -> bool) {
        let is_blocked = |session: Option<u64>, since: MonotonicTime| {
            now < since.plus_ms(BLOCKED_MAX_MS) && session.is_some_and(is_blocked)
        };
        let soon = now.plus_ms(BLOCKED_CHECK_MS);
        for wait in self.waits.values_mut().filter(|wait| wait.is_silent(soon)) {
            if is_blocked(wait.library_session, wait.last_at) {
                wait.blocked_at = now;
            }
        }
        let renew = |attempt: &mut FirstAttempt| match attempt {
            FirstAttempt::Refused { at, seen_at, library_session }
                if (now..soon).contains(&seen_at.plus_ms(SILENCE_MAX_MS)) && is_blocked(*library_session, *at) =>
            {
                *seen_at = now;
                true
            }
            _ => false,
        };
        let [newer, older] = &mut self.first_attempts;
        newer.values_mut().for_each(|attempt| _ = renew(attempt));
        newer.extend(older.extract_if(|_, attempt| renew(attempt)));
    }

    /// Drops what has expired, and returns whether anything is left.
    fn expire(&mut self, now: MonotonicTime) -> bool {
        let expired = self.peer_waits.extract_if(|_, wait| wait.last_at.plus_ms(SILENCE_MAX_MS) <= now);
        self.peer_wait_bytes -= expired.map(|(_, wait)| wait.size_bytes()).sum::<usize>();
        if self.generation_since.plus_ms(SILENCE_MAX_MS) <= now {
            self.start_generation(now);
            self.waits.shrink_to(2 * self.waits.len());
            self.peer_waits.shrink_to(2 * self.peer_waits.len());
        }
        let has_first_attempts = self.first_attempts.iter().any(|attempts| !attempts.is_empty());
        !self.waits.is_empty() || !self.peer_waits.is_empty() || has_first_attempts
    }

    fn take_wait(&mut self, hash: u64) -> Option<OpenWait> {
        self.waits.remove(&hash).inspect(|wait| self.wait_bytes -= wait.size_bytes())
    }

    /// Gives the wait back if there is no room for it.
    fn insert_wait(&mut self, hash: u64, wait: OpenWait) -> Option<OpenWait> {
        if self.wait_bytes + wait.size_bytes() > WAIT_BYTES_PER_SHARD_MAX {
            return Some(wait);
        }
        self.wait_bytes += wait.size_bytes();
        self.waits.insert(hash, wait)
    }

    /// Takes the wait that `call` continues. A refusal that it repeats becomes one.
    fn resume_wait(&mut self, hash: u64, call: &TrackedCall<'_>, listener: &dyn Listener) -> Option<OpenWait> {
        let first_at = self.waiting_since(hash, call.arrived_at);
        let was_queued = matches!(self.take_first_attempt(hash), Some(FirstAttempt::Queued));
        let begin = |first_at| OpenWait::new(call.keys, call.waiting_client(), first_at);
        let mut wait = match (self.take_wait(hash), self.take_peer_wait(hash), first_at) {
            (Some(wait), ..) => OpenWait { first_at: wait.first_at.min(call.arrived_at), ..wait },
            (None, Some(of_peer), Some(first_at)) => {
                OpenWait { last_at: of_peer.last_at, is_reported: true, ..begin(first_at) }
            }
            (None, None, Some(first_at)) => {
                listener.on_event(&Event::RefusalRepeated { key: &call.keys[0] }, call.arrived_at);
                let wait = begin(first_at);
                OpenWait {
                    report_at: wait.report_at.map(|at| at.plus_ms(REPORT_INTERVAL_MS)),
                    is_reported: true,
                    ..wait
                }
            }
            (None, _, None) => return was_queued.then(|| begin(call.arrived_at)),
        };
        wait.count_refusal(listener);
        wait.longest_sleep_us = wait.longest_sleep_us.max(call.arrived_at.micros_since(wait.last_at));
        Some(wait)
    }
}

#[derive(Debug, Default)]
struct SharedShard {
    /// Lets an uncontended call skip the mutex. It is `true` whenever the shard has an entry.
    is_used: AtomicBool,
    shard: Mutex<Shard>,
}

pub(super) struct Waits {
    shards: Box<[SharedShard]>,
    hasher: FastHasher,
    pub reports: WaitReports,
}

impl Default for Waits {
    fn default() -> Self {
        let shards = (0..SHARDS).map(|_| SharedShard::default()).collect();
        Waits { shards, hasher: FastHasher::default(), reports: WaitReports::default() }
    }
}

impl Waits {
    fn hash(&self, key: &LockKey, client: WaitingClient<'_>) -> u64 {
        match client.portable_owner() {
            Some(owner) => self.hash_owner(key, owner),
            None => self.hasher.hash_one((key.cached_hash(), client.steady_value(), client.client.session_id)),
        }
    }

    fn hash_owner(&self, key: &LockKey, owner: &[u8]) -> u64 {
        self.hasher.hash_one((key.cached_hash(), owner))
    }

    #[inline]
    fn shard_of(&self, key: &LockKey) -> &SharedShard {
        &self.shards[(key.cached_hash() >> 32) as usize % SHARDS]
    }

    #[inline]
    fn lock_if_used(&self, key: &LockKey) -> Option<MutexGuard<'_, Shard>> {
        let shared = self.shard_of(key);
        shared.is_used.load(Ordering::Relaxed).then(|| shared.shard.lock())
    }

    fn lock_for_insert(&self, key: &LockKey) -> MutexGuard<'_, Shard> {
        let shared = self.shard_of(key);
        let shard = shared.shard.lock();
        shared.is_used.store(true, Ordering::Relaxed);
        shard
    }

    #[inline]
    pub fn record_grant(
        &self,
        key: &LockKey,
        client: WaitingClient<'_>,
        (arrived_at, granted_at): (MonotonicTime, MonotonicTime),
    ) -> Option<MonotonicTime> {
        let mut shard = self.lock_if_used(key)?;
        let hash = self.hash(key, client);
        shard.granted = Some((hash, granted_at));
        shard.waiting_since(hash, arrived_at)
    }

    /// Keeps the client's wait open while `call` may block.
    #[inline]
    pub fn begin_call(&self, call: &TrackedCall<'_>, listener: &dyn Listener) {
        if !call.may_wait() || call.is_counted_after_reply {
            return;
        }
        // The wait of a call for several keys is kept under the one that has held it up.
        for key in call.keys {
            let Some(mut shard) = self.lock_if_used(key) else { continue };
            let hash = self.hash(key, call.waiting_client());
            if let Some(wait) = shard.resume_wait(hash, call, listener) {
                let busy_until = Some(call.arrived_at.plus_ms(call.wait_ms));
                let mut wait = OpenWait { last_at: wait.last_at.max(call.arrived_at), busy_until, ..wait };
                wait.report_if_due(&self.reports);
                shard.insert_wait(hash, wait);
            }
        }
    }

    pub fn record_queued(&self, key: &LockKey, client: WaitingClient<'_>, now: MonotonicTime) {
        let hash = self.hash(key, client);
        let mut shard = self.lock_for_insert(key);
        if shard.waiting_since(hash, now).is_none() {
            shard.insert_first_attempt(hash, FirstAttempt::Queued, now);
        }
    }

    /// Records attempts from `first_at` to `last_at` that were not tracked as calls.
    pub fn adopt(&self, key: &LockKey, client: WaitingClient<'_>, first_at: MonotonicTime, last_at: MonotonicTime) {
        let hash = self.hash(key, client);
        let mut shard = self.lock_for_insert(key);
        if shard.waiting_since(hash, last_at).is_none() {
            shard.take_first_attempt(hash);
            let wait = OpenWait::new(std::slice::from_ref(key), client, first_at);
            // Its sleeps are unknown.
            shard.insert_wait(hash, OpenWait { last_at, longest_sleep_us: SILENCE_MAX_MS * 1000, ..wait });
        }
    }

    /// Ends the wait of a granted call, and returns when that began. `None` if the call was a single attempt.
    #[inline]
    pub fn end_by_grant(
        &self,
        call: &TrackedCall<'_>,
        now: MonotonicTime,
        listener: &dyn Listener,
    ) -> Option<MonotonicTime> {
        let client = call.waiting_client();
        // A call for several keys can have been in the queue of any of them.
        let resume = |key: &LockKey| {
            let mut shard = self.lock_if_used(key)?;
            let hash = self.hash(key, client);
            let last_at = shard.granted.take_if(|(granted, _)| *granted == hash).map_or(now, |(_, at)| at);
            let wait = OpenWait { last_at, ..shard.resume_wait(hash, call, listener)? };
            wait.report_end(&self.reports);
            Some(wait)
        };
        let wait = call.keys.iter().filter_map(resume).min_by_key(|wait| wait.first_at)?;
        let wait = OpenWait { outcome: LockCallOutcome::Granted, is_blocking: call.may_wait(), ..wait };
        listener.on_event(&Event::WaitEnded(&EndedWait { client: &call.client.label, ..wait.as_ended() }), now);
        Some(wait.first_at)
    }

    /// Records a call that has ended without the lock.
    pub fn end_call(
        &self,
        call: &TrackedCall<'_>,
        outcome: LockCallOutcome,
        now: MonotonicTime,
        listener: &dyn Listener,
    ) {
        let Some(key) = call.keys.first() else { return };
        let hash = self.hash(key, call.waiting_client());
        let mut shard = self.lock_for_insert(key);
        let is_blocking = call.may_wait()
            && outcome != LockCallOutcome::Refused
            && (outcome != LockCallOutcome::Failed || now.micros_since(call.arrived_at) >= FAILED_WAIT_MIN_US);
        let begin = || is_blocking.then(|| OpenWait::new(call.keys, call.waiting_client(), call.arrived_at));
        let is_refusal = matches!(outcome, LockCallOutcome::Refused | LockCallOutcome::TimedOut);
        let Some(wait) = shard.resume_wait(hash, call, listener).or_else(begin) else {
            if is_refusal {
                let at = call.arrived_at;
                let client = call.waiting_client();
                let attempt = FirstAttempt::Refused { at, seen_at: at, library_session: client.library_session() };
                shard.insert_first_attempt(hash, attempt, now);
                if let Some(owner) = client.portable_owner() {
                    let report = || WaitReport {
                        key: key.clone(),
                        owner: owner.into(),
                        first_at: at,
                        last_at: at,
                        has_ended: false,
                    };
                    self.reports.push_first_attempt(report);
                }
                listener.on_event(&Event::Refused { key, is_first: true }, now);
            }
            return;
        };
        let mut wait = OpenWait {
            client: call.client.label.clone(),
            library_session: call.waiting_client().library_session(),
            last_at: now,
            outcome: if is_refusal { LockCallOutcome::TimedOut } else { outcome },
            is_blocking,
            has_uncounted_refusal: is_refusal,
            busy_until: None,
            ..wait
        };
        // A library repeats a call that was cut short, as after its read timeout.
        let ended = if is_refusal || call.is_library {
            wait.report_if_due(&self.reports);
            shard.insert_wait(hash, wait)
        } else {
            wait.report_end(&self.reports);
            Some(wait)
        };
        match ended {
            Some(mut wait) if is_refusal && !is_blocking => wait.count_refusal(listener),
            Some(wait) => listener.on_event(&Event::WaitEnded(&wait.as_ended()), now),
            None => {}
        }
    }

    /// Applies what another node has said about a wait.
    pub fn apply_report(&self, mut report: WaitReport, listener: &dyn Listener) {
        let hash = self.hash_owner(&report.key, &report.owner);
        let mut shard = self.lock_for_insert(&report.key);
        if let Some(known) = shard.take_peer_wait(hash).filter(|known| report.last_at < known.last_at) {
            return shard.insert_peer_wait(hash, known);
        }
        if let Some(mut own) = shard.take_reported_wait(hash, &report, listener) {
            own.first_at =
                if report.has_ended { own.first_at.max(report.last_at) } else { own.first_at.min(report.first_at) };
            if report.last_at < own.last_at {
                // The other node has yet to hear that the wait has moved here.
                own.report_at = Some(own.last_at);
                own.report_if_due(&self.reports);
                shard.insert_wait(hash, own);
                return;
            }
            own.count_refusal(listener);
            if report.has_ended {
                // This node's last report may have crossed that one, and would then begin the wait again there.
                return OpenWait { last_at: report.last_at, ..own }.report_end(&self.reports);
            }
            report.first_at = own.first_at;
        }
        if !report.has_ended {
            shard.insert_peer_wait(hash, report);
        }
    }

    /// Ends the waits whose clients have fallen silent, unless `clients` knows a reason for that.
    pub fn end_silent(&self, now: MonotonicTime, clients: &SilentClients<'_>, listener: &dyn Listener) {
        self.reports.reset_limit();
        for shared in self.shards.iter().filter(|shared| shared.is_used.load(Ordering::Relaxed)) {
            let mut shard = shared.shard.lock();
            shard.note_blocked(now, clients.is_blocked);
            let to_candidate = |(hash, wait): (&u64, &OpenWait)| {
                wait.is_silent(now).then(|| (*hash, wait.keys[0].clone(), wait.owner.clone()))
            };
            let mut silent = Vec::from_iter(shard.waits.iter().filter_map(to_candidate));
            let mut moved = Vec::from_iter(shard.peer_waits.iter().map(|(hash, wait)| (*hash, wait.clone())));
            // Calls are reported under the mutexes that these take, so the shard must not be locked here.
            MutexGuard::unlocked(&mut shard, || {
                silent.retain(|(_, key, owner)| !(clients.is_asleep)(key, owner) && !(clients.is_queued)(key, owner));
                moved.retain(|(_, wait)| (clients.is_queued)(&wait.key, &wait.owner));
            });
            for (hash, ..) in silent {
                if shard.waits.get(&hash).is_some_and(|wait| wait.is_silent(now))
                    && let Some(wait) = shard.take_wait(hash)
                {
                    wait.report_end(&self.reports);
                    listener.on_event(&Event::WaitEnded(&wait.as_ended()), wait.last_at);
                }
            }
            // A call that repeats a timeout at once arrives here before the report of that timeout.
            for (hash, _) in moved {
                if let Some(report) = shard.take_peer_wait(hash) {
                    let mut wait = OpenWait { last_at: now, busy_until: Some(now), ..OpenWait::of_report(&report) };
                    wait.report_if_due(&self.reports);
                    shard.insert_wait(hash, wait);
                }
            }
            shared.is_used.store(shard.expire(now), Ordering::Relaxed);
        }
    }

    /// Passes on the keys and the owner of each wait that has not ended, and its length in µs unless [`Self::preview`] has that.
    pub fn for_each_open(&self, now: MonotonicTime, mut visit: impl FnMut(&[LockKey], &[u8], Option<u64>)) {
        for shared in self.shards.iter().filter(|shared| shared.is_used.load(Ordering::Relaxed)) {
            for wait in shared.shard.lock().waits.values() {
                let until = match wait.busy_until {
                    Some(deadline) => Some(deadline.min(now)),
                    None => (!wait.is_blocking).then_some(wait.last_at),
                };
                visit(&wait.keys, &wait.owner, until.map(|until| until.micros_since(wait.first_at)));
            }
        }
    }

    /// Passes on the events that would follow if each client that is between two blocking calls had given up, and each poller went on.
    pub fn preview(&self, key: Option<&LockKey>, mut visit: impl FnMut(&Event<'_>, MonotonicTime)) {
        for shared in self.shards.iter().filter(|shared| shared.is_used.load(Ordering::Relaxed)) {
            let is_wanted =
                |wait: &&OpenWait| wait.busy_until.is_none() && key.is_none_or(|key| wait.keys.contains(key));
            for wait in shared.shard.lock().waits.values().filter(is_wanted) {
                if wait.is_blocking {
                    visit(&Event::WaitEnded(&wait.as_ended()), wait.last_at);
                } else if wait.has_uncounted_refusal {
                    visit(&Event::Refused { key: &wait.keys[0], is_first: false }, wait.last_at);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;

//! Reads the keys that have waiters, and receives their invalidations.
//!
//! A key is read with a pipelined `GET`, `PTTL` and `HGET`. The `GET` arms tracking for one invalidation, which triggers the next read.
//! Notifications only reduce latency: a queue polls a key that cannot be watched, and its lease timer always runs.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey};
use lockgate_core::locks::Event;
use lockgate_core::value::LockValue;
use lockgate_resp::protocol::frame::Value;
use lockgate_store::nodes::registered_call;
use lockgate_store::{ErrorKind, HeldLock};
use lockgate_upstream::connect::ConnectError;

use super::link::{Link, ReplyKind, is_transient_error};
use crate::call::{LockPath, QueueDriver};
use crate::deadlock::Deadlocks;
use crate::settings::Masters;
use crate::shared::Shared;
use crate::value::to_observation;

const READS_IN_FLIGHT_MAX: usize = 512;

/// The partial result of the pipelined `GET`, `PTTL` and `HGET` that read one watched key.
struct KeyRead {
    key: LockKey,
    /// The key's value. `None` if the key does not exist or is not a string.
    value: Option<Arc<[u8]>>,
    /// The key has a non-string type, so it is not a lock.
    is_other_type: bool,
    /// The remaining lease in ms. `None` if the key has no expiry.
    left_ms: Option<u64>,
    /// Set if the read failed; `true` if the error is transient.
    failure: Option<bool>,
}

#[derive(Default)]
struct TrackedLink {
    /// The database in which the next request will run.
    db: Option<Db>,
    /// The database that was selected when the oldest unanswered request ran.
    answered_db: Option<Db>,
    is_tracking: bool,
    is_requested: bool,
    reads_in_flight: usize,
    current_read: Option<KeyRead>,
}

pub struct KeyTracking {
    link: TrackedLink,
    has_warned_link: bool,
    has_warned_tracking: bool,
    has_warned_read: bool,
    shared: Arc<Shared>,
    deadlocks: Arc<Deadlocks>,
    queues: Arc<QueueDriver>,
}

impl KeyTracking {
    pub fn new(path: &LockPath) -> Self {
        let (shared, deadlocks, queues) = (path.shared.clone(), path.deadlocks.clone(), path.queues.clone());
        let (link, has_warned_link, has_warned_tracking, has_warned_read) = Default::default();
        KeyTracking { link, has_warned_link, has_warned_tracking, has_warned_read, shared, deadlocks, queues }
    }

    /// Resets the tracking state for a new connection, on which `db` is selected.
    pub fn on_connected(&mut self, db: Db) {
        self.link = TrackedLink { db: Some(db), answered_db: Some(db), ..TrackedLink::default() };
    }

    /// Switches all queues to polling.
    pub fn on_link_lost(&self) {
        self.queues.watched_keys.on_link_lost(|key| self.queues.mark_unwatched(key));
    }

    /// Requests `CLIENT TRACKING` unless that has been done. Returns whether it sent the request.
    pub fn enable(&mut self, link: &mut Link) -> bool {
        let is_new = !std::mem::replace(&mut self.link.is_requested, true);
        if is_new {
            link.send(&[b"CLIENT", b"TRACKING", b"ON"], ReplyKind::Tracking);
        }
        is_new
    }

    /// Lets [`Self::enable`] repeat a request that was refused.
    pub fn allow_retry(&mut self) {
        self.link.is_requested = self.link.is_tracking;
    }

    pub fn on_key_changed(&self, name: &[u8]) {
        match self.shared.store.layout().lock_name_of_queue(name) {
            Some(lock) => self.queues.watched_keys.queue_changed(lock),
            None => self.queues.watched_keys.lock_changed(name),
        }
    }

    pub fn on_select_reply(&mut self, db: Db, refusal: Option<&[u8]>) {
        self.link.answered_db = refusal.is_none().then_some(db);
        if let Some(line) = refusal {
            tracing::debug!(db, upstream = %line.escape_ascii(), "a database cannot be watched");
            self.link.db = None;
        }
    }

    /// Warns that the upstream refused the watch link. The warning is not repeated until tracking has worked again.
    pub fn warn_unavailable(&mut self, why: &ConnectError) {
        if !std::mem::replace(&mut self.has_warned_link, true) {
            tracing::warn!(%why, "no change notifications from the upstream ({why}); polling waited-for locks every 500 ms");
        }
    }

    pub fn on_tracking_reply(&mut self, refusal: Option<&[u8]>) {
        self.link.is_tracking = refusal.is_none();
        self.has_warned_link &= refusal.is_some();
        let was_logged = std::mem::replace(&mut self.has_warned_tracking, !self.link.is_tracking);
        if let (Some(line), false) = (refusal, was_logged) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "no change notifications from the upstream (CLIENT TRACKING was refused); polling waited-for locks \
                 every 500 ms"
            );
        }
    }

    /// Sends reads for pending keys, up to the in-flight limit.
    pub fn send_key_reads(&mut self, link: &mut Link) {
        if !self.link.is_tracking {
            return;
        }
        while self.link.reads_in_flight < READS_IN_FLIGHT_MAX
            && let Some(key) = self.queues.watched_keys.take_next(|key| self.shared.shards.waiter_count(key) > 0)
        {
            if self.link.db != Some(key.db) {
                link.send(&[b"SELECT", key.db.to_string().as_bytes()], ReplyKind::Database(key.db));
                self.link.db = Some(key.db);
            }
            let queue = self.shared.store.layout().queue_key(&key);
            link.send(&[b"GET", &key.name], ReplyKind::Value(key.clone()));
            link.send(&[b"PTTL", &key.name], ReplyKind::Lease);
            link.send(&[b"HGET", &queue, self.shared.store.node().as_bytes()], ReplyKind::Registration);
            self.link.reads_in_flight += 1;
        }
    }

    /// Handles the first reply of a key read.
    pub fn on_value_reply(&mut self, key: LockKey, reply: Option<&Value<'_>>) {
        self.queues.watched_keys.mark_armed(&key);
        let is_in_wrong_db = self.link.answered_db != Some(key.db);
        let read = KeyRead { key, value: None, is_other_type: false, left_ms: None, failure: None };
        let read = self.link.current_read.insert(read);
        match reply {
            // The preceding `SELECT` failed, so the `GET` read another database.
            _ if is_in_wrong_db => read.failure = Some(false),
            Some(Value::Null) => {}
            Some(Value::Bulk(value)) => read.value = Some((*value).into()),
            Some(Value::Error(line)) if ErrorKind::of(line) == ErrorKind::WrongType => read.is_other_type = true,
            other => self.fail_read(other),
        }
    }

    pub fn on_pttl_reply(&mut self, reply: Option<&Value<'_>>) {
        match (reply, &mut self.link.current_read) {
            // The key was deleted between `GET` and `PTTL`.
            (Some(Value::Integer(-2)), Some(read)) => read.value = None,
            (Some(Value::Integer(left)), Some(read)) => read.left_ms = u64::try_from(*left).ok(),
            _ => self.fail_read(reply),
        }
    }

    /// Handles the last reply of a key read: this node's registration in the key's queue.
    pub fn on_registration_reply(&mut self, reply: Option<&Value<'_>>) {
        let mut registration = None;
        match reply {
            Some(Value::Bulk(found)) => registration = Some(*found),
            Some(Value::Null) => {}
            // The queue key has the wrong type, which the next script repairs.
            Some(Value::Error(line)) if ErrorKind::of(line) == ErrorKind::WrongType => {}
            other => self.fail_read(other),
        }
        self.link.reads_in_flight = self.link.reads_in_flight.saturating_sub(1);
        let Some(read) = self.link.current_read.take() else { return };
        if let Some(is_transient) = read.failure {
            self.queues.watched_keys.on_read_failed(&read.key, is_transient);
            return self.queues.mark_unwatched(&read.key);
        }
        self.queues.watched_keys.on_read_complete(&read.key);
        self.on_key_observed(&read, registration);
    }

    /// Records the first failure of the current read. A permanent failure is logged once.
    fn fail_read(&mut self, reply: Option<&Value<'_>>) {
        let line = reply.and_then(Value::as_error).unwrap_or(b"invalid reply");
        let is_transient = is_transient_error(line);
        if let Some(read) = &mut self.link.current_read {
            read.failure.get_or_insert(is_transient);
        }
        if !is_transient && !std::mem::replace(&mut self.has_warned_read, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "a waited-for lock cannot be watched; polling it every 500 ms; see 'Upstream permissions' in \
                 docs/operations.md"
            );
        }
    }

    /// Passes the result of a successful read to the key's wait queue and to deadlock detection.
    fn on_key_observed(&self, read: &KeyRead, registration: Option<&[u8]>) {
        let KeyRead { key, value, left_ms, .. } = read;
        if self.shared.settings.masters != Masters::One {
            // One master is not authoritative on a quorum, so a free key only triggers a recheck.
            if value.is_none() {
                self.queues.recheck_key(key);
            }
            return;
        }
        let is_bare = left_ms.is_none() && value.as_ref().is_some_and(|value| LockValue::parse(value).is_none());
        let observed_lock =
            value.clone().map(|value| to_observation(&self.shared.store, HeldLock { value, left_ms: *left_ms }));
        let registered = registration.and_then(registered_call);
        self.shared.shards.feed_deferred(key, Event::Observed { observed_lock, registered }, self.shared.now());
        self.deadlocks.on_holder_observed(key, value.as_deref());
        if read.is_other_type || (is_bare && !self.shared.settings.is_rule_key(key)) {
            // The key is not a lock. The recheck script detects that and fails the key's waiters with an error.
            self.queues.recheck_key(key);
        }
    }
}

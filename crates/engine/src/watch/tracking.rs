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
use lockgate_store::{ErrorKind, HeldLock, Store};

use super::link::{Link, ReplyKind, is_transient_error};
use crate::call::{QueueDriver, Shards};
use crate::clock::Clock;
use crate::deadlock::Deadlocks;
use crate::peers::Membership;
use crate::settings::{LockSettings, Masters};
use crate::shared::Shared;
use crate::value::to_observation;

/// Most key reads in flight.
const READS_IN_FLIGHT_MAX: usize = 512;

/// A key as the watch link saw it.
struct Observed {
    /// The whole value; `None` where the key is free, or holds no string.
    value: Option<Arc<[u8]>>,
    /// The key has a non-string type, so it is not a lock.
    is_other_type: bool,
    /// The remaining lease in ms. `None` if the key has no expiry.
    left_ms: Option<u64>,
    /// This node's registration in the key's queue.
    registered: Option<Vec<u8>>,
}

/// A key read whose first reply has arrived.
struct KeyRead {
    key: LockKey,
    observed: Observed,
    /// Set if the read failed; `true` if the error is transient.
    failure: Option<bool>,
}

/// What is known about the current link.
#[derive(Default)]
struct TrackedLink {
    /// The database in which the next request will run.
    db: Option<Db>,
    /// The database in which the request of the next reply ran.
    answered_db: Option<Db>,
    /// The upstream has confirmed `CLIENT TRACKING`.
    is_tracking: bool,
    is_requested: bool,
    reads_in_flight: usize,
    current_read: Option<KeyRead>,
}

/// Reports the changes of watched keys to their queues.
pub struct KeyTracking {
    link: TrackedLink,
    has_warned_tracking: bool,
    has_warned_read: bool,
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    shards: Arc<Shards>,
    membership: Arc<Membership>,
    deadlocks: Arc<Deadlocks>,
    queues: Arc<QueueDriver>,
}

impl KeyTracking {
    pub fn new(shared: &Shared, deadlocks: Arc<Deadlocks>, queues: Arc<QueueDriver>) -> Self {
        let Shared { clock, settings, store, shards, membership, .. } = shared.clone();
        KeyTracking {
            link: TrackedLink::default(),
            has_warned_tracking: false,
            has_warned_read: false,
            clock,
            settings,
            store,
            shards,
            membership,
            deadlocks,
            queues,
        }
    }

    /// Starts over on a new link, whose database is `db`.
    pub fn on_connected(&mut self, db: Db) {
        self.link = TrackedLink { db: Some(db), answered_db: Some(db), ..TrackedLink::default() };
    }

    /// Switches all queues to polling.
    pub fn on_link_lost(&self) {
        self.queues.watched_keys().on_link_lost(|key| self.queues.mark_unwatched(key));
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
        match self.store.layout().lock_name_of_queue(name) {
            Some(lock) => self.queues.watched_keys().queue_changed(lock),
            None => self.queues.watched_keys().lock_changed(name),
        }
    }

    pub fn on_select_reply(&mut self, db: Db, refusal: Option<&[u8]>) {
        self.link.answered_db = refusal.is_none().then_some(db);
        if let Some(line) = refusal {
            tracing::debug!(db, upstream = %line.escape_ascii(), "a database cannot be watched");
            self.link.db = None;
        }
    }

    pub fn on_tracking_reply(&mut self, refusal: Option<&[u8]>) {
        self.link.is_tracking = refusal.is_none();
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
            && let Some(key) = self.queues.watched_keys().take_next(|key| self.queues.has_waiters(key))
        {
            if self.link.db != Some(key.db) {
                link.send(&[b"SELECT", key.db.to_string().as_bytes()], ReplyKind::Database(key.db));
                self.link.db = Some(key.db);
            }
            let queue = self.store.layout().queue_key(&key);
            link.send(&[b"GET", &key.name], ReplyKind::Value(key.clone()));
            link.send(&[b"PTTL", &key.name], ReplyKind::Lease);
            link.send(&[b"HGET", &queue, self.membership.me().id.as_bytes()], ReplyKind::Registration);
            self.link.reads_in_flight += 1;
        }
    }

    /// Handles the first reply of a key read.
    pub fn on_value_reply(&mut self, key: LockKey, reply: Option<&Value<'_>>) {
        self.queues.watched_keys().mark_armed(&key);
        let mut observed = Observed { value: None, is_other_type: false, left_ms: None, registered: None };
        let mut failure = None;
        match reply {
            // The read ran in the wrong database, because `SELECT` failed.
            _ if self.link.answered_db != Some(key.db) => failure = Some(false),
            Some(Value::Null) => {}
            Some(Value::Bulk(value)) => observed.value = Some((*value).into()),
            Some(Value::Error(line)) if ErrorKind::of(line) == ErrorKind::WrongType => observed.is_other_type = true,
            other => failure = Some(self.warn_read_failure(other)),
        }
        self.link.current_read = Some(KeyRead { key, observed, failure });
    }

    pub fn on_pttl_reply(&mut self, reply: Option<&Value<'_>>) {
        let lease = match reply {
            Some(Value::Integer(left)) => Ok(*left),
            other => Err(self.warn_read_failure(other)),
        };
        let Some(current_read) = &mut self.link.current_read else { return };
        match lease {
            // The key was deleted between the two commands.
            Ok(-2) => current_read.observed.value = None,
            Ok(left) => current_read.observed.left_ms = u64::try_from(left).ok(),
            Err(failure) => current_read.failure = current_read.failure.or(Some(failure)),
        }
    }

    /// Handles the last reply of a key read.
    pub fn on_registration_reply(&mut self, reply: Option<&Value<'_>>) {
        let registered = match reply {
            Some(Value::Bulk(registered)) => Ok(Some(registered.to_vec())),
            Some(Value::Null) => Ok(None),
            // The queue key has the wrong type, which the next script repairs.
            Some(Value::Error(line)) if ErrorKind::of(line) == ErrorKind::WrongType => Ok(None),
            other => Err(self.warn_read_failure(other)),
        };
        self.link.reads_in_flight = self.link.reads_in_flight.saturating_sub(1);
        let Some(KeyRead { key, mut observed, mut failure }) = self.link.current_read.take() else { return };
        match registered {
            Ok(registered) => observed.registered = registered,
            Err(is_transient) => failure = failure.or(Some(is_transient)),
        }
        match failure {
            None => {
                self.queues.watched_keys().on_read_complete(&key);
                self.on_key_observed(&key, observed);
            }
            Some(is_transient) => {
                self.queues.watched_keys().on_read_failed(&key, is_transient);
                self.queues.mark_unwatched(&key);
            }
        }
    }

    /// Logs a permanent read failure once. Returns whether the error is transient.
    fn warn_read_failure(&mut self, reply: Option<&Value<'_>>) -> bool {
        let line = reply.and_then(Value::as_error).unwrap_or(b"invalid reply");
        let is_transient = is_transient_error(line);
        if !is_transient && !std::mem::replace(&mut self.has_warned_read, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "a waited-for lock cannot be watched; polling it every 500 ms; see 'Upstream permissions' in \
                 docs/operations.md"
            );
        }
        is_transient
    }

    /// Passes the watch link's read of `key` to its queue. Tracking is armed for the next change.
    fn on_key_observed(&self, key: &LockKey, observed: Observed) {
        if self.settings.masters != Masters::One {
            // One master is not authoritative on a quorum, so a free key only triggers a recheck.
            if observed.value.is_none() {
                self.queues.recheck_key(key);
            }
            return;
        }
        let registered = observed.registered.as_deref().and_then(registered_call);
        let is_data = observed.is_other_type
            || observed.value.as_ref().is_some_and(|value| {
                let is_bare = observed.left_ms.is_none() && LockValue::parse(value).is_none();
                is_bare && !self.settings.is_rule_key(key)
            });
        let seen = observed
            .value
            .clone()
            .map(|value| to_observation(&self.store, HeldLock { value, left_ms: observed.left_ms }));
        self.shards.feed_deferred(key, Event::Observed { observed_lock: seen, registered }, self.clock.now());
        self.deadlocks.on_holder_observed(key, observed.value.as_deref());
        if is_data {
            // The recheck script fails the waiters, because the key is not a lock.
            self.queues.recheck_key(key);
        }
    }
}

//! Reads the keys that have waiters, and receives their invalidations.
//!
//! A key is read with a pipelined `GET`, `PTTL` and `HGET`. The `GET` arms tracking for one invalidation, which triggers the next read.
//! The read of a busy key waits briefly, because the nodes announce its hand-overs.
//! Notifications only reduce latency: a queue polls a key that cannot be watched, and its lease timer always runs.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey};
use lockgate_core::recovery::DueCheck;
use lockgate_core::value::LockValue;
use lockgate_locks::deadlock::DeadlockDetector;
use lockgate_locks::logic::queue::Event;
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_locks::value::to_observed_lock;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::settings::MasterMode;
use lockgate_recovery::{LIMIT_SETTING, LeaseChecks};
use lockgate_resp::protocol::frame::Value;
use lockgate_store::nodes::parse_waiter_call_id;
use lockgate_store::{ErrorKind, HeldLock};
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::connect::ConnectError;

use super::link::{NodeWatchLink, WatchReply, is_transient_error};

const KEY_READS_IN_FLIGHT_MAX: usize = 512;

/// The partial result of the pipelined `GET`, `PTTL` and `HGET` that read one watched key.
struct KeyRead {
    key: LockKey,
    /// The key's value. `None` if the key does not exist or is not a string.
    value: Option<Arc<[u8]>>,
    /// The key has a non-string type, so it is not a lock.
    is_wrong_type: bool,
    /// The remaining lease in ms. `None` if the key has no expiry.
    left_ms: Option<u64>,
    /// Set if the read failed; `true` if the error is transient.
    failure_is_transient: Option<bool>,
}

#[derive(Default)]
struct TrackingLinkState {
    /// The database in which the next request will run.
    next_request_db: Option<Db>,
    /// The database that was selected when the oldest unanswered request ran.
    next_reply_db: Option<Db>,
    is_tracking_confirmed: bool,
    is_tracking_requested: bool,
    reads_in_flight: usize,
    current_read: Option<KeyRead>,
}

pub struct KeyTracking {
    node: Arc<Node>,
    link_state: TrackingLinkState,
    pub lease_checks: LeaseChecks,
    has_logged_link_refusal: bool,
    has_logged_read_error: bool,
    wait_queues: Arc<WaitQueues>,
    deadlocks: Arc<DeadlockDetector>,
    queue_driver: Arc<QueueDriver>,
}

impl KeyTracking {
    pub fn new(
        node: Arc<Node>,
        wait_queues: Arc<WaitQueues>,
        deadlocks: Arc<DeadlockDetector>,
        queue_driver: Arc<QueueDriver>,
        lease_checks: LeaseChecks,
    ) -> Self {
        KeyTracking {
            node,
            link_state: TrackingLinkState::default(),
            lease_checks,
            has_logged_link_refusal: false,
            has_logged_read_error: false,
            wait_queues,
            deadlocks,
            queue_driver,
        }
    }

    /// Resets the tracking state for a new connection, on which `db` is selected.
    pub fn on_connected(&mut self, db: Db) {
        self.link_state =
            TrackingLinkState { next_request_db: Some(db), next_reply_db: Some(db), ..TrackingLinkState::default() };
    }

    /// Switches all queues to polling.
    pub fn on_link_lost(&mut self) {
        self.lease_checks.on_link_lost();
        self.queue_driver.watched_keys.on_link_lost(|key| self.queue_driver.mark_key_unwatched(key));
    }

    /// Requests `CLIENT TRACKING` unless that has been done. Returns whether it sent the request.
    pub fn enable(&mut self, link: &mut NodeWatchLink) -> bool {
        let is_new = !std::mem::replace(&mut self.link_state.is_tracking_requested, true);
        // Without RESP3, the upstream would accept the command and report nothing.
        if is_new && !self.node.store.capabilities().lacks(Capability::Resp3) {
            link.send(&[b"CLIENT", b"TRACKING", b"ON"], WatchReply::Tracking);
        }
        is_new
    }

    /// Lets [`Self::enable`] repeat a request that was refused.
    pub fn allow_enable_retry(&mut self) {
        self.link_state.is_tracking_requested = self.link_state.is_tracking_confirmed;
    }

    pub fn on_key_changed(&mut self, name: &[u8]) {
        match self.node.store.key_layout().lock_name_of_queue(name) {
            Some(lock) => self.queue_driver.watched_keys.on_queue_changed(lock),
            None => {
                self.queue_driver.watched_keys.on_lock_invalidated(name, self.node.clock.now());
                self.lease_checks.on_key_changed(name);
            }
        }
    }

    pub fn on_select_reply(&mut self, db: Db, refusal: Option<&[u8]>) {
        self.link_state.next_reply_db = refusal.is_none().then_some(db);
        if let Some(line) = refusal {
            tracing::debug!(db, upstream = %line.escape_ascii(), "a database cannot be watched");
            self.link_state.next_request_db = None;
        }
    }

    /// Warns that the upstream refused the watch link. The warning is not repeated until tracking has worked again.
    pub fn warn_unavailable(&mut self, why: &ConnectError) {
        if !std::mem::replace(&mut self.has_logged_link_refusal, true) {
            tracing::warn!(%why, "no change notifications from the upstream ({why}); polling waited-for locks every 500 ms");
        }
    }

    pub fn on_tracking_reply(&mut self, refusal: Option<&[u8]>) {
        self.link_state.is_tracking_confirmed = refusal.is_none();
        self.has_logged_link_refusal &= refusal.is_some();
        let capabilities = self.node.store.capabilities();
        match refusal {
            None => capabilities.mark_present(Capability::Tracking),
            Some(line) => capabilities.mark_missing(Capability::Tracking, line),
        }
    }

    /// Sends reads for pending keys, up to the in-flight limit.
    pub fn send_key_reads(&mut self, link: &mut NodeWatchLink) {
        if !self.link_state.is_tracking_confirmed && !self.node.store.capabilities().lacks(Capability::Tracking) {
            return;
        }
        while self.link_state.reads_in_flight < KEY_READS_IN_FLIGHT_MAX
            && let Some(key) =
                self.queue_driver.watched_keys.take_next_to_read(|key| self.queue_driver.needs_watching(key))
        {
            self.select(link, key.db);
            let queue = self.node.store.key_layout().queue_key(&key);
            link.send(&[b"GET", &key.name], WatchReply::Value(key.clone()));
            link.send(&[b"PTTL", &key.name], WatchReply::Lease);
            link.send(&[b"HGET", &queue, self.node.store.node().as_bytes()], WatchReply::Registration);
            self.link_state.reads_in_flight += 1;
        }
    }

    fn select(&mut self, link: &mut NodeWatchLink, db: Db) {
        if self.link_state.next_request_db.replace(db) != Some(db) {
            link.send(&[b"SELECT", db.to_string().as_bytes()], WatchReply::Database(db));
        }
    }

    /// Reads the keys whose leases are due for a check.
    pub fn send_lease_checks(&mut self, link: &mut NodeWatchLink) {
        for checks in self.lease_checks.take_due() {
            self.select(link, checks[0].key.db);
            Self::send_lease_reads(link, checks);
            if self.lease_checks.take_due_limit_query() {
                link.send(&[b"CONFIG", b"GET", LIMIT_SETTING.as_bytes()], WatchReply::TrackingLimit);
                link.send(&[b"INFO", b"stats"], WatchReply::TrackedKeyCount);
            }
        }
    }

    fn send_lease_reads(link: &mut NodeWatchLink, checks: Vec<DueCheck>) {
        if let [DueCheck { key, .. }] = &checks[..] {
            let key = key.clone();
            return link.send(&[b"GET", key.lock_name()], WatchReply::LeaseCheck(checks));
        }
        let keys: Vec<LockKey> = checks.iter().map(|check| check.key.clone()).collect();
        let command: Vec<&[u8]> = [&b"MGET"[..]].into_iter().chain(keys.iter().map(LockKey::lock_name)).collect();
        link.send(&command, WatchReply::LeaseCheck(checks));
    }

    pub fn on_lease_check_reply(&mut self, checks: Vec<DueCheck>, reply: Option<&Value<'_>>) {
        let reply = reply.filter(|_| self.link_state.next_reply_db == checks.first().map(|check| check.key.db));
        self.lease_checks.on_reply(checks, reply, self.link_state.is_tracking_confirmed);
    }

    /// Handles the first reply of a key read.
    pub fn on_get_reply(&mut self, key: LockKey, reply: Option<&Value<'_>>) {
        self.queue_driver.watched_keys.mark_tracking_armed(&key);
        let is_in_wrong_db = self.link_state.next_reply_db != Some(key.db);
        let read = KeyRead { key, value: None, is_wrong_type: false, left_ms: None, failure_is_transient: None };
        let read = self.link_state.current_read.insert(read);
        match reply {
            // The preceding `SELECT` failed, so the `GET` read another database.
            _ if is_in_wrong_db => read.failure_is_transient = Some(false),
            Some(Value::Null) => {}
            Some(Value::Bulk(value)) => read.value = Some((*value).into()),
            Some(Value::Error(line)) if ErrorKind::from_line(line) == ErrorKind::WrongType => read.is_wrong_type = true,
            other => self.fail_read(other),
        }
    }

    pub fn on_pttl_reply(&mut self, reply: Option<&Value<'_>>) {
        match (reply, &mut self.link_state.current_read) {
            // The key was deleted between `GET` and `PTTL`.
            (Some(Value::Integer(-2)), Some(read)) => read.value = None,
            (Some(Value::Integer(left)), Some(read)) => read.left_ms = u64::try_from(*left).ok(),
            _ => self.fail_read(reply),
        }
    }

    /// Handles the last reply of a key read: this node's registration in the key's queue.
    pub fn on_queue_entry_reply(&mut self, reply: Option<&Value<'_>>) {
        let mut registration = None;
        match reply {
            Some(Value::Bulk(found)) => registration = Some(*found),
            Some(Value::Null) => {}
            // The queue key has the wrong type, which the next script repairs.
            Some(Value::Error(line)) if ErrorKind::from_line(line) == ErrorKind::WrongType => {}
            other => self.fail_read(other),
        }
        self.link_state.reads_in_flight = self.link_state.reads_in_flight.saturating_sub(1);
        let Some(read) = self.link_state.current_read.take() else { return };
        if let Some(is_transient) = read.failure_is_transient {
            self.queue_driver.watched_keys.on_read_failed(&read.key, is_transient);
            return self.queue_driver.mark_key_unwatched(&read.key);
        }
        self.queue_driver.watched_keys.on_read_complete(&read.key);
        self.on_key_observed(&read, registration);
    }

    /// Records the first failure of the current read. A permanent failure is logged once.
    fn fail_read(&mut self, reply: Option<&Value<'_>>) {
        let line = reply.and_then(Value::as_error).unwrap_or(b"invalid reply");
        let is_transient = is_transient_error(line);
        if let Some(read) = &mut self.link_state.current_read {
            read.failure_is_transient.get_or_insert(is_transient);
        }
        if !is_transient && !std::mem::replace(&mut self.has_logged_read_error, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "a waited-for lock cannot be watched; polling it every 500 ms; see docs/deploy/permissions.md"
            );
        }
    }

    /// Passes the result of a successful read to the key's wait queue and to deadlock detection.
    fn on_key_observed(&self, read: &KeyRead, registration: Option<&[u8]>) {
        let KeyRead { key, value, left_ms, .. } = read;
        self.queue_driver.observers.report(key, true, true);
        if self.node.settings.master_mode != MasterMode::One {
            // One master is not authoritative on a quorum, so a free key only triggers a recheck.
            if value.is_none() {
                self.queue_driver.recheck_key(key);
            }
            return;
        }
        let fields = value.as_deref().and_then(LockValue::parse);
        // Nobody announces the end of a `SET NX` or the changes of a group, neither of which has a fence. Observers need every change.
        let may_pause =
            self.queue_driver.peer_notices.are_claims_announced() && !self.queue_driver.observers.has_any(key);
        let fence = fields.map(|fields| fields.fence).filter(|fence| may_pause && fence.0 > 0);
        self.queue_driver.watched_keys.record_holder(key, fence, self.node.clock.now());
        let is_bare = left_ms.is_none() && value.is_some() && fields.is_none();
        let observed_lock =
            value.clone().map(|value| to_observed_lock(&self.node.store, HeldLock { value, left_ms: *left_ms }));
        let registered = registration.and_then(parse_waiter_call_id);
        self.wait_queues.dispatch_without_link(
            key,
            Event::Observed { observed_lock, registered },
            self.node.clock.now(),
        );
        self.deadlocks.on_holder_observed(key, value.as_deref());
        if read.is_wrong_type || (is_bare && !self.node.settings.is_rule_key(key)) {
            // The key is not a lock. The recheck script detects that and fails the key's waiters with an error.
            self.queue_driver.recheck_key(key);
        }
    }
}

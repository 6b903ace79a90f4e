//! Reads the keys of this node's leases on the watch link, so that the upstream reports when they change. The watch link may lead to any
//! epoch, so a reply that disagrees with a lease is only a reason to inspect the key.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey};
use lockgate_core::group::is_group_marker;
use lockgate_core::recovery::DueCheck;
use lockgate_resp::protocol::frame::Value;
use lockgate_store::{ErrorKind, KeyLayout};

use super::group_leases::GroupLeases;
use super::tracking_limit::TrackingLimit;
use crate::context::RecoveryContext;

const KEYS_PER_READ_MAX: usize = 256;
const KEYS_IN_FLIGHT_MAX: usize = 1024;

pub struct LeaseChecks {
    keys_in_flight: usize,
    /// The ledger at which the search for due checks starts, so that none is starved.
    next_ledger: usize,
    /// An invalidation names no database, so it counts for all in which a lease was checked.
    checked_databases: Vec<Db>,
    /// `MGET` is not among the required permissions.
    may_use_mget: bool,
    groups: GroupLeases,
    pub limit: TrackingLimit,
    recovery: Arc<RecoveryContext>,
}

impl LeaseChecks {
    pub fn new(recovery: Arc<RecoveryContext>) -> Self {
        LeaseChecks {
            keys_in_flight: 0,
            next_ledger: 0,
            checked_databases: Vec::new(),
            may_use_mget: true,
            groups: GroupLeases::default(),
            limit: TrackingLimit::default(),
            recovery,
        }
    }

    pub fn has_leases(&self) -> bool {
        self.recovery.checks.has_inherited_leases() || !self.checked_databases.is_empty()
    }

    /// Returns the due checks, in groups that one command can read.
    pub fn take_due(&mut self) -> Vec<Vec<DueCheck>> {
        let leases = &self.recovery.leases;
        let checks = &self.recovery.checks;
        let mut due = Vec::new();
        let room = KEYS_IN_FLIGHT_MAX.saturating_sub(self.keys_in_flight + checks.inspection_count());
        if room < KEYS_PER_READ_MAX || !leases.take_check_request() {
            return Vec::new();
        }
        let ledgers = leases.ledgers();
        let now = leases.now();
        // The registry's next sweep repeats the request.
        if self.limit.is_paused(now) {
            return Vec::new();
        }
        self.next_ledger = (self.next_ledger + 1) % ledgers.len();
        for ledger in ledgers.iter().cycle().skip(self.next_ledger).take(ledgers.len()) {
            ledger.lock().take_due_checks(now, room, &mut due);
        }
        if due.len() == room {
            leases.request_checks();
        }
        let mut due = checks.screen_checks(due, now);
        due.extend(self.groups.take_changed().map(|key| DueCheck { key, needs_lease: false }));
        self.keys_in_flight += due.len();
        due.sort_by_key(|check| check.key.db);
        let may_group = self.may_use_mget && self.recovery.node.store.key_layout() == KeyLayout::PerDatabase;
        let group_len_max = if may_group { KEYS_PER_READ_MAX } else { 1 };
        let mut groups = Vec::<Vec<DueCheck>>::new();
        for check in due {
            match groups.last_mut().filter(|group| group[0].key.db == check.key.db && group.len() < group_len_max) {
                Some(group) => group.push(check),
                None => {
                    if !self.checked_databases.contains(&check.key.db) {
                        self.checked_databases.push(check.key.db);
                    }
                    groups.push(vec![check]);
                }
            }
        }
        groups
    }

    /// Whether to ask now if the upstream's tracking table is full, because the reads suggest it.
    pub fn take_due_limit_query(&mut self) -> bool {
        self.limit.take_due_query(self.recovery.leases.now())
    }

    /// Without `is_tracked`, the upstream reports no changes, and the keys are polled instead.
    pub fn on_reply(&mut self, checks: Vec<DueCheck>, reply: Option<&Value<'_>>, is_tracked: bool) {
        self.keys_in_flight = self.keys_in_flight.saturating_sub(checks.len());
        let leases = &self.recovery.leases;
        let error = reply.and_then(Value::as_error).map(ErrorKind::from_line);
        let values = match reply {
            Some(value) if checks.len() == 1 && error.is_none_or(|kind| kind == ErrorKind::WrongType) => {
                std::slice::from_ref(value)
            }
            reply => reply.and_then(Value::as_array).unwrap_or_default(),
        };
        let is_denied = error.is_some_and(ErrorKind::is_permission_denied);
        self.may_use_mget &= checks.len() == 1 || !is_denied;
        self.recovery.checks.set_denied(&checks, is_denied && checks.len() == 1);
        let now = leases.now();
        let count = checks.len();
        let mut has_change = false;
        for (index, DueCheck { key, needs_lease }) in checks.into_iter().enumerate() {
            let mut ledger = leases.ledger(&key);
            let value = values.get(index);
            if value.is_none() || !is_tracked {
                ledger.repeat_check(&key, now);
            }
            let value = value.map(|value| if let Value::Bulk(value) = value { Some(*value) } else { None });
            if value == Some(None) {
                self.recovery.checks.on_leased_key_absent(now);
            }
            // A marker agrees with no lease, so each check of a shared or counted hold, or of a hash or sorted set, leads to an inspection.
            let disagrees = value.is_some_and(|value| !ledger.agrees_with(&key, value));
            let is_collection = disagrees && ledger.has_snapshot_lease(&key);
            drop(ledger);
            has_change |= disagrees && !is_collection && !value.flatten().is_some_and(is_group_marker);
            let outdated =
                self.groups.on_read(&key, value.flatten(), |hold_key| leases.ledger(hold_key).has_lease(hold_key));
            self.recovery.checks.request_comparison(key.lock().into_owned(), outdated);
            if needs_lease || disagrees {
                self.recovery.checks.request_checks_of([key]);
            }
        }
        if is_tracked {
            self.limit.on_keys_read(count, has_change, now);
        }
    }

    pub fn on_key_changed(&mut self, name: &[u8]) {
        for db in &self.checked_databases {
            let key = LockKey::new(*db, name);
            self.groups.on_key_changed(&key);
            self.recovery.leases.request_check(&key);
        }
    }

    /// A database was flushed or replaced.
    pub fn on_all_keys_changed(&mut self) {
        let leases = &self.recovery.leases;
        self.limit = TrackingLimit::default();
        leases.ledgers().iter().for_each(|ledger| ledger.lock().on_tracking_lost(true, leases.now()));
        leases.request_checks();
    }

    pub fn on_link_lost(&mut self) {
        let leases = &self.recovery.leases;
        self.keys_in_flight = 0;
        self.limit = TrackingLimit::default();
        self.groups.clear();
        leases.ledgers().iter().for_each(|ledger| ledger.lock().on_tracking_lost(false, leases.now()));
    }
}

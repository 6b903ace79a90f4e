//! Finds the client that holds a lock. Only the granting node knows it, and that node's record may be of an earlier hold, so each record is
//! checked against what was just read from the key.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::MIN_UNIQUE_SET_NX_BYTES;
use lockgate_core::recovery::Snapshot;
use lockgate_core::value::LockValue;
use lockgate_libraries::detection::DetectionTable;
use lockgate_libraries::fair::FairTable;
use lockgate_locks::holds::Holds;
use lockgate_node::Node;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::response::{KnownHolder, LockKnowledge};
use lockgate_node::peers::{self, LockReading, OrEmpty, RPC_RESPONSE_BYTES_MAX, take_up_to_bytes};
use lockgate_store::HeldLock;

use crate::history::HistoryLog;

/// Two lease ends count as the same if they differ by at most this and a thousandth of the hold's age, for round trips and clock drift.
const LEASE_END_TOLERANCE_US: u64 = 250_000;

/// A lock as it was read from the upstream.
#[derive(Debug)]
pub struct HolderQuery {
    key: LockKey,
    /// `None` if the lock is free.
    hold: Option<HoldId>,
    left_ms: Option<u64>,
    /// The `SET NX` value is long enough to be a token that no other client writes.
    is_unique: bool,
    /// The node that a `LOCK.*` value names.
    node: Vec<u8>,
}

#[derive(Debug)]
pub struct Holder {
    pub client: ClientLabel,
    pub node: Arc<str>,
    /// Unix time, or 0 if unknown.
    pub granted_at_us: u64,
    /// The key has the lease that this node gave it last.
    has_same_lease: bool,
    /// Unix time, or 0 without a lease.
    lease_end_us: u64,
}

/// What the nodes know about a lock besides its value.
#[derive(Debug, Default)]
pub struct HolderReport {
    pub holder: Option<Holder>,
    /// The Unix time since which all nodes that keep a history have all events of the key.
    pub history_since_us: Option<u64>,
    /// Only [`HolderLookup::describe_holders`] sets it.
    pub client_gone_ms: Option<u64>,
}

impl HolderQuery {
    pub fn new(key: &LockKey, held: Option<&HeldLock>) -> Self {
        let held = held.filter(|held| !held.is_reserved_for_waiter() && !is_group_marker(&held.value));
        let fields = held.and_then(|held| LockValue::parse(&held.value));
        HolderQuery {
            key: key.clone(),
            hold: held.map(|held| HoldId::from_value(&held.value)),
            left_ms: held.and_then(|held| held.left_ms),
            is_unique: held.is_some_and(|held| held.value.len() >= MIN_UNIQUE_SET_NX_BYTES),
            node: fields.map(|fields| fields.node.to_vec()).unwrap_or_default(),
        }
    }

    fn to_reading(&self) -> LockReading {
        let hold = self.hold.map_or(0, |hold| hold.0);
        let left_ms = OrEmpty(self.left_ms);
        LockReading { key: self.key.clone(), hold, left_ms, is_unique: self.is_unique, node: self.node.clone() }
    }

    fn from_reading(LockReading { key, hold, left_ms, is_unique, node }: LockReading) -> Self {
        HolderQuery { key, hold: HoldId::from_number(hold), left_ms: left_ms.0, is_unique, node }
    }
}

impl HolderReport {
    /// Of several nodes that know the hold, the one that granted or repeated it last has the current client.
    fn merge(&mut self, other: HolderReport) {
        let holders = [self.holder.take(), other.holder].into_iter().flatten();
        self.holder = holders.max_by_key(|holder| (holder.has_same_lease, holder.lease_end_us, holder.granted_at_us));
        self.history_since_us = self.history_since_us.max(other.history_since_us);
    }

    fn into_response(self) -> LockKnowledge {
        let holder = self.holder.map(|Holder { client, granted_at_us, has_same_lease, lease_end_us, .. }| {
            KnownHolder { has_same_lease, lease_end_us, granted_at_us, client }
        });
        LockKnowledge { history_since_us: OrEmpty(self.history_since_us), holder: OrEmpty(holder) }
    }

    fn from_response(lock: LockKnowledge, node: &Arc<str>) -> Self {
        let holder = lock.holder.0.map(|KnownHolder { has_same_lease, lease_end_us, granted_at_us, client }| Holder {
            client,
            node: node.clone(),
            granted_at_us,
            has_same_lease,
            lease_end_us,
        });
        HolderReport { holder, history_since_us: lock.history_since_us.0, client_gone_ms: None }
    }
}

/// Knows the clients of this node's holds, and asks the peers for theirs.
pub struct HolderLookup {
    pub node: Arc<Node>,
    pub holds: Arc<Holds>,
    pub history: Arc<HistoryLog>,
    pub fair_table: Arc<FairTable>,
    pub detection_table: Arc<DetectionTable>,
}

impl HolderLookup {
    /// One report for each of `queries`, from all nodes that respond.
    pub async fn find_holders(&self, queries: &[HolderQuery]) -> Vec<HolderReport> {
        let now = self.node.clock.now();
        let mut reports: Vec<_> = queries.iter().map(|query| self.answer(query, now)).collect();
        if queries.is_empty() || self.node.membership.is_alone() {
            return reports;
        }
        let sent = take_up_to_bytes(queries, RPC_RESPONSE_BYTES_MAX, |query| query.key.name.len());
        let request = peers::query::FindHolders { locks: sent.map(HolderQuery::to_reading).collect() };
        for (node, locks) in self.node.rpc.query_all(request).await.received {
            for (report, lock) in reports.iter_mut().zip(locks) {
                report.merge(HolderReport::from_response(lock, &node));
            }
        }
        reports
    }

    /// The report for one lock.
    pub async fn find_holder(&self, key: &LockKey, held: Option<&HeldLock>) -> HolderReport {
        self.find_holders(&[HolderQuery::new(key, held)]).await.pop().unwrap_or_default()
    }

    pub fn holders_for_peer(&self, locks: Vec<LockReading>) -> Vec<LockKnowledge> {
        let now = self.node.clock.now();
        locks.into_iter().map(|lock| self.answer(&HolderQuery::from_reading(lock), now).into_response()).collect()
    }

    /// The Unix time since which this node has all its events of `key`. `None` if it keeps no history.
    pub fn history_since_us(&self, key: &LockKey) -> Option<u64> {
        let history = &self.history;
        history.is_enabled().then(|| self.node.clock.unix_us_at(history.dropped_until(key).unwrap_or_default()))
    }

    fn answer(&self, query: &HolderQuery, now: MonotonicTime) -> HolderReport {
        let holder = self
            .local_holder(query, now)
            .or_else(|| self.script_holder(query))
            .or_else(|| self.undetected_holder(query))
            .or_else(|| self.protected_holder(query));
        HolderReport { holder, history_since_us: self.history_since_us(&query.key), client_gone_ms: None }
    }

    fn script_holder(&self, query: &HolderQuery) -> Option<Holder> {
        let (client, granted_at, until) = self.fair_table.script_holder(&query.key, query.hold?)?;
        let [granted_at_us, lease_end_us] = [granted_at, until].map(|at| self.node.clock.unix_us_at(at));
        let node = self.node.membership.local_node().id.clone();
        Some(Holder { client: client.label.clone(), node, granted_at_us, has_same_lease: true, lease_end_us })
    }

    /// The client that has stored the value of a key that is not known to be a lock.
    fn undetected_holder(&self, query: &HolderQuery) -> Option<Holder> {
        let hold = query.hold.filter(|_| self.detection_table.scope_of(&query.key) == KeyScope::Undetected)?;
        self.detection_table.read_attempts(query.key.db, &query.key.name, |attempts| {
            let attempt = attempts.iter().find(|attempt| HoldId::from_set_nx_value(&attempt.token) == hold)?;
            Some(Holder {
                client: attempt.client.label.clone(),
                node: self.node.membership.local_node().id.clone(),
                granted_at_us: self.node.clock.unix_us_at(attempt.last_at),
                has_same_lease: false,
                lease_end_us: 0,
            })
        })
    }

    /// A library's lock that this node protects, although it has not granted it. Its client is unknown.
    fn protected_holder(&self, query: &HolderQuery) -> Option<Holder> {
        let hold = query.hold.filter(|hold| hold.fence().is_none())?;
        let has_hold = |value: &[u8]| match Snapshot::parse(value) {
            Some(lock) => lock.names().any(|name| HoldId::from_value(name) == hold),
            None => HoldId::from_value(value) == hold,
        };
        let is_leased =
            self.node.store.leases().read_lease(query.key.cached_hash(), query.key.db, &query.key.name, has_hold)?;
        let node = self.node.membership.local_node().id.clone();
        is_leased.then(|| Holder {
            client: ClientLabel::default(),
            node,
            granted_at_us: 0,
            has_same_lease: false,
            lease_end_us: 0,
        })
    }

    fn local_holder(&self, query: &HolderQuery, now: MonotonicTime) -> Option<Holder> {
        let HolderLookup { node, holds, .. } = self;
        let Node { clock, membership, .. } = &**node;
        let record = holds.table().open_hold(&query.key).filter(|record| Some(record.id) == query.hold)?;
        let tolerance_us = LEASE_END_TOLERANCE_US + now.micros_since(record.granted_at()) / 1000;
        let has_same_lease = match (record.expires_at(), query.left_ms) {
            (Some(until), Some(left_ms)) => until.0.abs_diff(now.plus_ms(left_ms).0) <= tolerance_us,
            (until, left_ms) => until.is_none() && left_ms.is_none(),
        };
        let node = membership.local_node().id.clone();
        // Another lease means an extension that this node did not see, or that someone else has written the same value.
        let is_same_client = match record.id.fence() {
            Some(_) => query.node == node.as_bytes(),
            None => {
                let may_have_missed_extension =
                    record.is_unverified() || !membership.is_alone() || !self.node.settings.observes_lease_writes();
                // A record does not follow a `PERSIST`.
                query.is_unique && (may_have_missed_extension || query.left_ms.is_none())
            }
        };
        (has_same_lease || is_same_client).then(|| Holder {
            client: record.client.label.clone(),
            node,
            granted_at_us: clock.unix_us_at(record.granted_at()),
            has_same_lease,
            lease_end_us: record.expires_at().map_or(0, |until| clock.unix_us_at(until)),
        })
    }
}

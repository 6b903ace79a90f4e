//! Decides on which masters this node may acknowledge leases. No I/O: the time is passed in.

use std::sync::Arc;

use super::replication::ReplicationReport;
use super::shard::{Shard, ShardLayout};
use crate::cluster::map::SlotMap;
use crate::cluster::slot::Slot;
use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;

/// A shorter `grace` counts as this one, because no server could be polled reliably within half of it.
const GRACE_MIN_MS: u64 = 300;
const POLL_INTERVAL_MAX_MS: u64 = 500;
/// Replies of a former master can arrive for half a second after the switch.
const FORMER_MASTER_REPLIES_MS: u64 = 600;

/// The intervals that follow from `failover.grace`, in ms.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// How long a confirmation is valid.
    pub validity_ms: u64,
    /// How long the servers get to answer once the confirmation is out of date. Time in which this process did not run does not count.
    pub retry_ms: u64,
    pub poll_interval_ms: u64,
    pub tick_ms: u64,
}

impl Timing {
    pub fn for_grace(grace_ms: u64) -> Self {
        let grace_ms = grace_ms.max(GRACE_MIN_MS);
        let poll_interval_ms = (grace_ms / 6).min(POLL_INTERVAL_MAX_MS);
        Timing { validity_ms: grace_ms / 2, retry_ms: grace_ms / 4, poll_interval_ms, tick_ms: poll_interval_ms / 5 }
    }
}

/// What this node knows of other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peers {
    Live,
    /// None is live, and some fell silent. They may be on the other side of a partition.
    Silent,
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Confirmed,
    /// The confirmation is out of date, and the servers are being asked again.
    Pending,
    Refused,
}

/// A master that stayed unconfirmed although the servers were asked again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CutOff {
    /// Every promotable replica has the leases that were acknowledged by this time.
    pub replicated_at: Option<MonotonicTime>,
    /// `None` if there may be unknown ones.
    pub promotable_replicas: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfirmationReport {
    pub masters: usize,
    /// The addresses of the masters on which this node acknowledges no leases.
    pub cut_off_masters: Vec<String>,
    /// A query that Lockgate's user may not make.
    pub denial: Option<String>,
}

#[derive(Debug)]
struct TrackedShard {
    shard: Shard,
    /// The master is not cut off before it has had a whole validity period from this time.
    tracked_since: MonotonicTime,
    /// Until then, a reply may come from a predecessor that was replaced while it was unconfirmed.
    usable_from: MonotonicTime,
    /// How long this process has run since the confirmation went out of date.
    overdue_ms: u64,
}

#[derive(Debug)]
pub struct ConfirmationState {
    timing: Timing,
    /// Whether this node has peers, or had them until it was cut off.
    is_required: bool,
    peers_silent_since: Option<MonotonicTime>,
    /// In a cluster, in the order of the masters of `slot_map`.
    shards: Vec<TrackedShard>,
    slot_map: Option<Arc<SlotMap>>,
    ticked_at: MonotonicTime,
}

impl TrackedShard {
    fn valid_until(&self, timing: &Timing) -> MonotonicTime {
        self.shard.confirmed_at().map_or(MonotonicTime::default(), |at| at.plus_ms(timing.validity_ms))
    }

    fn is_cut_off(&self, timing: &Timing) -> bool {
        self.overdue_ms >= timing.retry_ms
    }
}

impl ConfirmationState {
    pub fn new(timing: Timing) -> Self {
        let (is_required, peers_silent_since, shards, slot_map, ticked_at) = Default::default();
        ConfirmationState { timing, is_required, peers_silent_since, shards, slot_map, ticked_at }
    }

    pub fn is_required(&self) -> bool {
        self.is_required
    }

    /// Replaces the masters. In a cluster, `layouts` has one entry for each master of `slot_map`.
    pub fn set_layouts(&mut self, layouts: Vec<ShardLayout>, slot_map: Option<Arc<SlotMap>>, now: MonotonicTime) {
        let mut former = std::mem::take(&mut self.shards);
        let is_replaced = |known: &&TrackedShard| layouts.iter().all(|layout| layout.master != *known.shard.master());
        let was_unconfirmed = former.iter().filter(is_replaced).any(|known| known.valid_until(&self.timing) <= now);
        let usable_from = now.plus_ms(if was_unconfirmed && self.is_required { FORMER_MASTER_REPLIES_MS } else { 0 });
        for layout in layouts {
            self.shards.push(match former.iter().position(|known| *known.shard.master() == layout.master) {
                Some(at) => {
                    let mut known = former.swap_remove(at);
                    known.shard.set_layout(layout, now);
                    known
                }
                None => TrackedShard { shard: Shard::new(layout, now), tracked_since: now, usable_from, overdue_ms: 0 },
            });
        }
        self.slot_map = slot_map;
        self.clear_overdue_if_confirmed(now);
    }

    pub fn record_report(
        &mut self,
        server: &Address,
        report: &ReplicationReport,
        sent_at: MonotonicTime,
        now: MonotonicTime,
    ) {
        for known in self.shards.iter_mut().filter(|known| known.shard.servers().any(|own| own == server)) {
            known.shard.record_report(server, report.clone(), sent_at, now);
        }
        self.clear_overdue_if_confirmed(now);
    }

    fn clear_overdue_if_confirmed(&mut self, now: MonotonicTime) {
        let timing = &self.timing;
        self.shards.iter_mut().filter(|known| now < known.valid_until(timing)).for_each(|known| known.overdue_ms = 0);
    }

    /// Call it every [`Timing::tick_ms`].
    pub fn tick(&mut self, peers: Peers, now: MonotonicTime) {
        let was_required = self.is_required;
        self.update_requirement(peers, now);
        // A longer gap between two ticks means that the process was paused or starved, and could not read any answer.
        let ran_ms = (now.micros_since(self.ticked_at) / 1000).min(self.timing.tick_ms * 3 / 2);
        self.ticked_at = now;
        for known in &mut self.shards {
            let first_due_at = known.tracked_since.plus_ms(self.timing.validity_ms);
            if !(was_required && self.is_required) {
                (known.tracked_since, known.overdue_ms) = (now, 0);
            } else if known.valid_until(&self.timing).max(first_due_at) <= now {
                known.overdue_ms += ran_ms;
            }
        }
    }

    /// Silent peers count until every master has been confirmed without them. Only that shows that this node is not the one cut off. If it
    /// was, they count until no reply can come from its former master.
    fn update_requirement(&mut self, peers: Peers, now: MonotonicTime) {
        let is_confirmed_since = |since| {
            self.shards.iter().all(|known| known.shard.confirmed_at() >= Some(since) && known.usable_from <= now)
        };
        (self.is_required, self.peers_silent_since) = match (peers, self.peers_silent_since) {
            (Peers::Live, _) => (true, None),
            (Peers::Silent, None) if self.is_required => (true, Some(now)),
            (_, Some(since)) if !is_confirmed_since(since) => (true, Some(since)),
            _ => (false, None),
        };
    }

    /// Until this time, leases may be acknowledged on every master.
    pub fn all_valid_until(&self, now: MonotonicTime) -> MonotonicTime {
        let valid_until = |known: &TrackedShard| match known.usable_from <= now {
            true => known.valid_until(&self.timing),
            false => MonotonicTime::default(),
        };
        self.shards.iter().filter(|_| self.is_required).map(valid_until).min().unwrap_or(MonotonicTime(u64::MAX))
    }

    pub fn master_of(&self, key: &[u8]) -> Option<&Address> {
        self.shard_of(key).map(|known| known.shard.master())
    }

    pub fn verdict(&self, key: &[u8], now: MonotonicTime) -> Verdict {
        match self.shard_of(key).filter(|_| self.is_required) {
            Some(known) if now < known.usable_from || known.is_cut_off(&self.timing) => Verdict::Refused,
            Some(known) if known.valid_until(&self.timing) <= now => Verdict::Pending,
            _ => Verdict::Confirmed,
        }
    }

    pub fn is_confirmed(&self, master: &Address, now: MonotonicTime) -> bool {
        let is_valid = |known: &TrackedShard| known.shard.master() == master && now < known.valid_until(&self.timing);
        !self.is_required || self.shards.iter().any(is_valid)
    }

    pub fn replicated_at(&self, key: &[u8]) -> Option<MonotonicTime> {
        self.shard_of(key)?.shard.replicated_at()
    }

    pub fn cut_off(&self, key: &[u8]) -> Option<CutOff> {
        let shard = &self.shard_of(key).filter(|known| known.is_cut_off(&self.timing))?.shard;
        Some(CutOff { replicated_at: shard.replicated_at(), promotable_replicas: shard.promotable_count() })
    }

    pub fn cut_off_masters(&self) -> impl Iterator<Item = &Address> {
        self.shards.iter().filter(|known| known.is_cut_off(&self.timing)).map(|known| known.shard.master())
    }

    /// The servers that must be polled.
    pub fn servers(&self) -> Vec<Address> {
        self.shards.iter().filter(|_| self.is_required).flat_map(|known| known.shard.servers()).cloned().collect()
    }

    pub fn report(&self) -> ConfirmationReport {
        ConfirmationReport {
            masters: self.shards.len(),
            cut_off_masters: self.cut_off_masters().map(Address::to_string).collect(),
            denial: self.shards.iter().filter(|_| self.is_required).find_map(|known| known.shard.denial()),
        }
    }

    fn shard_of(&self, key: &[u8]) -> Option<&TrackedShard> {
        self.shards.get(self.slot_map.as_ref().map_or(Some(0), |map| map.master_index(Slot::for_key(key)))?)
    }
}

#[cfg(test)]
mod tests {
    use super::super::replication::StreamPosition;
    use super::*;
    use crate::reported_replicas::ReportedReplicas;

    fn server(port: u16) -> Address {
        Address::Tcp { host: "h".into(), port }
    }

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    fn position(offset: u64) -> StreamPosition {
        StreamPosition { replication_id: b"a".to_vec(), offset }
    }

    fn master_at(offset: u64) -> ReplicationReport {
        ReplicationReport::Master { position: position(offset), replicas: Vec::new() }
    }

    fn replica_of(master: u16, offset: u64) -> ReplicationReport {
        ReplicationReport::Replica {
            master: server(master),
            position: position(offset),
            is_announced: true,
            has_priority: true,
        }
    }

    /// A node with the default `grace`. Its master is server 1, with the replicas 2 and 3.
    struct Node {
        state: ConfirmationState,
        now_ms: u64,
        peers: Peers,
    }

    impl Node {
        /// The majority has just confirmed the master.
        fn with_peers() -> Node {
            let mut node =
                Node { state: ConfirmationState::new(Timing::for_grace(3000)), now_ms: 0, peers: Peers::Live };
            node.majority_names(1);
            node.run(10_000);
            node.majority_names(1);
            node
        }

        fn majority_names(&mut self, master: u16) {
            let promotable = (1..=3).filter(|port| *port != master).map(server).collect();
            let replicas = ReportedReplicas { promotable, ..ReportedReplicas::default() };
            let layout = ShardLayout {
                master: server(master),
                replicas,
                has_sentinels: true,
                majority_at: Some(at(self.now_ms)),
            };
            self.state.set_layouts(vec![layout], None, at(self.now_ms));
        }

        fn answers(&mut self, port: u16, report: ReplicationReport) {
            self.state.record_report(&server(port), &report, at(self.now_ms), at(self.now_ms));
        }

        fn replica_follows(&mut self, port: u16, offset: u64) {
            self.answers(port, replica_of(1, offset));
        }

        fn run(&mut self, ms: u64) -> Verdict {
            for _ in 0..ms / 100 {
                self.now_ms += 100;
                self.state.tick(self.peers, at(self.now_ms));
            }
            let verdict = self.state.verdict(b"k", at(self.now_ms));
            let now = at(self.now_ms);
            assert_eq!(verdict == Verdict::Confirmed, now < self.state.all_valid_until(now));
            verdict
        }
    }

    #[test]
    fn leases_stop_after_half_of_grace_and_holders_are_told_before_its_end() {
        let mut node = Node::with_peers();
        assert_eq!([1400, 100, 600].map(|ms| node.run(ms)), [Verdict::Confirmed, Verdict::Pending, Verdict::Pending]);
        assert_eq!((node.run(100), node.state.cut_off(b"k").is_some()), (Verdict::Refused, true));
        node.majority_names(1);
        assert_eq!((node.run(0), node.state.cut_off(b"k")), (Verdict::Confirmed, None));
    }

    #[test]
    fn every_promotable_replica_can_stand_in_for_the_majority() {
        let mut node = Node::with_peers();
        node.run(1500);
        node.replica_follows(2, 0);
        assert_eq!(node.run(0), Verdict::Pending);
        node.answers(3, master_at(0));
        assert_eq!(node.run(0), Verdict::Pending, "it was promoted");
        node.answers(3, replica_of(9, 0));
        assert_eq!(node.run(0), Verdict::Pending, "it follows another master");
        node.answers(3, ReplicationReport::Denied("NOPERM".into()));
        assert_eq!((node.run(0), node.state.report().denial.is_some()), (Verdict::Pending, true));
        node.replica_follows(3, 0);
        assert_eq!((node.run(1400), node.state.report().denial), (Verdict::Confirmed, None));
    }

    #[test]
    fn a_pause_leaves_time_to_ask_again() {
        let mut node = Node::with_peers();
        node.now_ms += 60_000;
        assert_eq!(node.run(500), Verdict::Pending);
        node.majority_names(1);
        assert_eq!(node.run(0), Verdict::Confirmed);
    }

    #[test]
    fn late_replies_of_an_unconfirmed_former_master_are_not_acknowledged() {
        let mut node = Node::with_peers();
        node.majority_names(2);
        assert_eq!(node.run(0), Verdict::Confirmed, "an ordinary failover");
        node.now_ms += 60_000;
        node.majority_names(3);
        assert_eq!((node.run(500), node.state.cut_off(b"k")), (Verdict::Refused, None));
        assert_eq!(node.run(100), Verdict::Confirmed);
    }

    #[test]
    fn silent_peers_count_until_the_master_is_confirmed_without_them() {
        let mut node = Node::with_peers();
        node.peers = Peers::Silent;
        assert_eq!(node.run(5000), Verdict::Refused);
        node.peers = Peers::None;
        assert_eq!(node.run(5000), Verdict::Refused, "the roster has only forgotten them");
        node.majority_names(1);
        assert_eq!((node.run(5000), node.state.servers()), (Verdict::Confirmed, vec![]));
    }

    #[test]
    fn a_node_that_returns_from_a_partition_acknowledges_no_late_reply_before_it_hears_its_peers() {
        let mut node = Node::with_peers();
        node.peers = Peers::Silent;
        assert_eq!(node.run(5000), Verdict::Refused);
        node.majority_names(2);
        assert_eq!([100, 400, 100].map(|ms| node.run(ms)), [Verdict::Refused, Verdict::Refused, Verdict::Confirmed]);
    }

    #[test]
    fn a_node_whose_peers_have_left_never_stops() {
        let mut node = Node::with_peers();
        assert_eq!(node.run(5000), Verdict::Refused);
        node.peers = Peers::None;
        assert_eq!((node.run(100), node.state.cut_off(b"k")), (Verdict::Confirmed, None));
    }

    #[test]
    fn writes_are_replicated_once_every_replica_has_reached_a_later_offset_of_the_master() {
        let mut node = Node::with_peers();
        node.answers(1, master_at(10));
        node.run(500);
        node.answers(1, master_at(20));
        node.replica_follows(2, 20);
        assert_eq!(node.state.replicated_at(b"k"), None);
        node.replica_follows(3, 19);
        assert_eq!(node.state.replicated_at(b"k"), Some(at(10_000)));
        node.replica_follows(3, 20);
        assert_eq!(node.state.replicated_at(b"k"), Some(at(10_500)));
    }
}

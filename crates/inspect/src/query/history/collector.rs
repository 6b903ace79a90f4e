//! Collects the events of one key from the memory of all nodes.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::client::ClientLabel;
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{FastSet, LockKey};
use lockgate_libraries::detection::{DetectionTable, TakeAttempt};
use lockgate_locks::events::Event;
use lockgate_locks::holds::Holds;
use lockgate_node::Node;
use lockgate_node::hold_id::{HoldId, token_hold_key};
use lockgate_node::peers::response::KeyHistory;
use lockgate_node::peers::{RpcResponses, query};

use super::node_history::NodeHistory;
use crate::history::{HistoryEntry, HistoryEvent, HistoryKind, HistoryLog, merge_timeline};
use crate::holders::HolderLookup;

pub(super) const COUNT_MAX: u64 = 10_000;
/// Each node reads this many extra events, because the event that ends a hold is completed from the hold's earlier grant.
const EXTRA_EVENTS: u64 = 64;

/// A node tells its peers within this time which of their holds it has ended.
const NOTICE_DELAY_US: u64 = 1_000_000;

/// Of the grants and ends before a range of time, so many are read to find the holds that reach into it.
pub(super) const EARLIER_EVENTS_MAX: usize = 1000;

/// The merged events of one key, and which nodes have contributed to them.
#[derive(Default)]
pub(super) struct Collected {
    /// Newest first.
    pub timeline: Vec<HistoryEntry>,
    /// The nodes that keep a history. Their entries have been moved to `timeline`.
    pub nodes: Vec<NodeHistory>,
    pub nodes_without_history: Vec<Arc<str>>,
    pub silent_nodes: Vec<Arc<str>>,
}

impl Collected {
    pub fn has_all_nodes(&self) -> bool {
        self.silent_nodes.is_empty() && self.nodes_without_history.is_empty()
    }
}

pub struct HistoryCollector {
    pub node: Arc<Node>,
    pub holds: Arc<Holds>,
    pub history: Arc<HistoryLog>,
    pub detection_table: Arc<DetectionTable>,
    pub holders: Arc<HolderLookup>,
}

impl HistoryCollector {
    /// At least the last `count` events in `unix_us`. `current` has the key's present holds. The nodes in `silent_nodes` are not asked.
    pub(super) async fn collect(
        &self,
        key: &LockKey,
        current: &[HoldId],
        count: u64,
        unix_us: RangeInclusive<u64>,
        silent_nodes: &[Arc<str>],
        timeout: Duration,
    ) -> Collected {
        let since_us = Some(*unix_us.start());
        let until_us = Some(*unix_us.end());
        let request = query::ReadHistory { key: key.clone(), count, until_us, since_us };
        let local = (self.node.membership.local_node().id.clone(), self.read_local(key, count, &unix_us));
        let RpcResponses { received, mut silent_peers } =
            self.node.rpc.query_all_within(timeout, request, silent_nodes).await;
        silent_peers.extend_from_slice(silent_nodes);
        let remote = received
            .into_iter()
            .map(|(node, history)| (node.clone(), history.map(|history| NodeHistory::from_response(history, node))));
        let mut found = Collected { silent_nodes: silent_peers, ..Collected::default() };
        let mut entries = Vec::new();
        for (node, history) in remote.chain([local]) {
            match history {
                Some(mut history) => {
                    entries.append(&mut history.entries);
                    found.nodes.push(history);
                }
                None => found.nodes_without_history.push(node),
            }
        }
        // If the key is not known to be a lock, an attempt counts as a grant only if the key now has its token.
        if self.detection_table.scope_of(key) == KeyScope::Undetected {
            entries.retain(|entry| {
                entry.elapsed_ms.is_some()
                    || entry.kind != HistoryKind::Acquired
                    || entry.hold.is_some_and(|hold| current.contains(&hold))
            });
        }
        // A missing node may have seen the release.
        entries.retain(|entry| found.has_all_nodes() || entry.kind != HistoryKind::Expired);
        let mut timeline = merge_timeline(entries, current);
        self.doubt_expiries_beside_crashes(&mut timeline);
        Collected { timeline, ..found }
    }

    /// A peer that has crashed during a hold may have ended it, without having told the node that granted it.
    fn doubt_expiries_beside_crashes(&self, timeline: &mut [HistoryEntry]) {
        let Node { clock, membership, .. } = &*self.node;
        let heartbeat_us = membership.local_node().heartbeat_interval_ms * 1000;
        let roster = membership.roster();
        for run in roster.ended_runs(clock.now()).filter(|run| !run.has_said_goodbye) {
            let [seen_us, ended_us] = [run.last_seen, run.ended_at].map(|at| clock.unix_us_at(at));
            for end in timeline.iter_mut().filter(|entry| entry.kind == HistoryKind::Expired) {
                let granted_us = end.at_us.saturating_sub(end.elapsed_ms.unwrap_or(0).saturating_mul(1000));
                if granted_us <= ended_us.min(seen_us + heartbeat_us) && seen_us <= end.at_us + NOTICE_DELAY_US {
                    end.kind = HistoryKind::EndedByPeer;
                }
            }
        }
    }

    pub fn history_for_peer(&self, key: &LockKey, count: u64, unix_us: RangeInclusive<u64>) -> Option<KeyHistory> {
        self.read_local(key, count.min(COUNT_MAX), &unix_us).as_ref().map(NodeHistory::to_response)
    }

    /// This node's part of a reply with `count` events in `unix_us`.
    fn read_local(&self, key: &LockKey, count: u64, unix_us: &RangeInclusive<u64>) -> Option<NodeHistory> {
        let HistoryCollector { node, holds, history, .. } = self;
        let Node { clock, .. } = &**node;
        let node = &self.node.membership.local_node().id;
        let entry = |kind, at, hold| HistoryEntry::new(kind, clock.unix_us_at(at), hold, node);
        // Up to half of the records are ends of leases, which the timeline may leave out.
        let mut room = 2 * count + EXTRA_EVENTS;
        let mut earlier_room = EARLIER_EVENTS_MAX;
        let mut entries = history.read(key, |record| {
            let at_us = clock.unix_us_at(record.at);
            let is_needed = at_us <= *unix_us.end() && (at_us >= *unix_us.start() || record.kind.begins_or_ends_hold());
            if is_needed && at_us >= *unix_us.start() {
                room = room.checked_sub(1)?;
            } else if is_needed {
                earlier_room = earlier_room.checked_sub(1).filter(|_| room > 0)?;
            }
            is_needed.then(|| HistoryEntry {
                owner: record.owner.to_vec(),
                elapsed_ms: record.elapsed_ms,
                client: ClientLabel::from_bytes(record.client),
                ..entry(record.kind, record.at, record.hold)
            })
        });
        if self.detection_table.scope_of(key) == KeyScope::Undetected {
            let to_entry = |attempt: &TakeAttempt| HistoryEntry {
                owner: attempt.token.to_vec(),
                client: attempt.client.label.clone(),
                ..entry(HistoryKind::Acquired, attempt.last_at, Some(HoldId::from_set_nx_value(&attempt.token)))
            };
            self.detection_table
                .read_attempts(key.db, &key.name, |attempts| entries.extend(attempts.iter().map(to_entry)));
        }
        holds.stream().preview(Some(key), |event, at| {
            if let Event::WaitEnded(wait) = event
                && let Some(HistoryEvent { kind, owner, .. }) = HistoryEvent::of_wait(wait, at)
            {
                let owner = owner.to_vec();
                let elapsed_ms = Some(wait.waited_us / 1000);
                let client = wait.client.clone();
                entries.push(HistoryEntry { owner, elapsed_ms, client, ..entry(kind, at, None) });
            }
        });
        let lapsed =
            |key: &LockKey| holds.table().open_hold(key).and_then(|hold| Some((hold.lapsed_at(clock.now())?, hold.id)));
        entries.extend(lapsed(key).map(|(at, hold)| entry(HistoryKind::Expired, at, Some(hold))));
        // The ends of shared and counted leases, and of those in a hash or sorted set, are kept under their hold keys.
        let hold_key = |grant: &HistoryEntry| match grant.hold? {
            hold if hold.is_in_group() => Some(key.for_holder(&grant.owner)),
            hold => hold.fence().is_none().then(|| token_hold_key(key, &grant.owner)),
        };
        let grants = entries.iter().filter(|entry| entry.kind == HistoryKind::Acquired);
        let hold_keys: FastSet<LockKey> = grants.filter_map(hold_key).collect();
        entries.extend(
            hold_keys
                .iter()
                .filter_map(lapsed)
                .map(|(at, hold)| entry(HistoryKind::Expired, at, Some(hold.in_group()))),
        );
        let hashes = hold_keys.iter().map(LockKey::cached_hash).collect();
        entries.extend(
            history.read_all(&hashes, |record| entry(record.kind, record.at, record.hold.map(HoldId::in_group))),
        );
        if !self.node.settings.observes_lease_writes() {
            // Every release by a library would look like an expiry.
            entries.retain(|entry| entry.kind != HistoryKind::Expired || entry.hold.and_then(HoldId::fence).is_some());
        }
        let since_us = self.holders.history_since_us(key)?;
        let has_dropped_events = history.dropped_until(key).is_some();
        Some(NodeHistory { node: node.clone(), since_us, has_dropped_events, entries })
    }
}

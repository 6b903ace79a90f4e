//! `LOCK.HISTORY`: collects one key's events from all nodes.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{FastSet, LockKey};
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_store::{HoldSelection, Store};
use lockgate_upstream::call::Caller;

use super::clients::client_fields;
use super::listing::LockListing;
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::detection::{DetectionTable, TakeAttempt};
use crate::history::{HistoryEntry, HistoryKind, HistoryLog, merge_timeline};
use crate::hold_id::{HoldId, token_hold_key};
use crate::holders::{HolderLookup, LockReader};
use crate::holds::Holds;
use crate::peers::{
    Membership, PeerRpc, RPC_RESPONSE_BYTES_MAX, RpcArgs, RpcRequest, RpcResponses, encode_number, parse_number,
    take_up_to_bytes,
};
use crate::reply::{CallResult, LockReply, array, bulk, integer};
use crate::settings::LockSettings;

/// Asks a peer for its latest events of a key. The argument limits their number. The response is empty if the peer keeps no history.
const RPC_READ_HISTORY: &str = "history";
/// RPC fields per event: name, time, owner, hold, duration, client.
const RPC_FIELDS_PER_EVENT: usize = 6;

const DEFAULT_COUNT: u64 = 100;
const COUNT_MAX: u64 = 10_000;
/// Each node is asked for this many more events than can be needed, because the grant of a hold completes the event of its end.
const EXTRA_EVENTS: u64 = 64;

/// One node's events of a key.
#[derive(Debug)]
struct NodeHistory {
    node: Arc<str>,
    /// The Unix time since which no event is missing.
    since_us: u64,
    /// `since_us` is later than the node's start.
    has_dropped_events: bool,
    /// In the order of recording.
    entries: Vec<HistoryEntry>,
}

/// Merges the histories of all nodes.
pub struct HistoryQuery {
    pub clock: Clock,
    pub settings: Arc<LockSettings>,
    pub store: Arc<Store>,
    pub membership: Arc<Membership>,
    pub rpc: Arc<PeerRpc>,
    pub holds: Arc<Holds>,
    pub history: Arc<HistoryLog>,
    pub detection_table: Arc<DetectionTable>,
    pub reader: Arc<LockReader>,
    pub holders: Arc<HolderLookup>,
    pub listing: Arc<LockListing>,
}

impl HistoryQuery {
    pub async fn run<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey, count: Option<u64>) -> CallResult {
        let caller = &ctx.client_link;
        // The read also makes the upstream check that the client may read the key.
        let state = self.reader.read_lock_state(caller, &key).await;
        let (held, _) = if ctx.may_see_data { state? } else { self.listing.hide_data(&key, state).await? };
        let mut current: Vec<HoldId> = held.iter().map(|held| HoldId::from_value(&held.value)).collect();
        if held.is_some_and(|held| is_group_marker(&held.value)) {
            let holds = self.store.read_holds(caller, &key, HoldSelection::Some(HOLDERS_MAX)).await?.holds;
            current = holds.iter().map(|hold| HoldId::from_value(&hold.value).in_group()).collect();
        }
        let count = count.unwrap_or(DEFAULT_COUNT).min(COUNT_MAX);
        let request = RpcRequest::for_key(RPC_READ_HISTORY, &key, [encode_number(count)]);
        let local = (self.membership.local_node().id.clone(), self.read_local(&key, count));
        let RpcResponses { received, silent_peers: mut missing } = self.rpc.query_since_format(2, request).await;
        let remote = received.into_iter().map(|(node, fields)| (node.clone(), NodeHistory::decode(&fields, node)));
        let mut histories = Vec::new();
        let has_silent_peers = !missing.is_empty();
        for (node, history) in remote.chain([local]) {
            match history {
                Some(history) => histories.push(history),
                None => missing.push(node),
            }
        }
        if histories.is_empty() && !has_silent_peers {
            return Ok(array([]));
        }
        missing.sort();
        // Of the attempts on a key that is not known to be a lock, only the one whose token it has is known to have been granted.
        if self.detection_table.scope_of(&key) == KeyScope::Undetected {
            let is_shown = |entry: &HistoryEntry| {
                entry.elapsed_ms.is_some()
                    || entry.kind != HistoryKind::Acquired
                    || entry.hold.is_some_and(|hold| current.contains(&hold))
            };
            histories.iter_mut().for_each(|history| history.entries.retain(is_shown));
        }
        Ok(history_reply(histories, &missing, &current, count as usize))
    }

    pub fn answer_peer_rpc(&self, request: &RpcRequest) -> Option<RpcArgs> {
        if request.method != RPC_READ_HISTORY {
            return None;
        }
        let history = self.read_local(&request.key, COUNT_MAX.min(request.numeric_arg(0)?));
        Some(history.as_ref().map(NodeHistory::encode).unwrap_or_default())
    }

    /// This node's part of a reply with `count` events.
    fn read_local(&self, key: &LockKey, count: u64) -> Option<NodeHistory> {
        let HistoryQuery { clock, holds, history, .. } = self;
        let node = &self.membership.local_node().id;
        let entry = |kind, at, hold| {
            let at_us = clock.unix_us_at(at);
            let owner = Vec::new();
            let client = ClientLabel::default();
            HistoryEntry { kind, at_us, owner, hold, elapsed_ms: None, client, node: node.clone() }
        };
        // Up to half of the records are ends of leases, which the timeline may leave out.
        let mut entries = history.read(key, (2 * count + EXTRA_EVENTS) as usize, |record| HistoryEntry {
            owner: record.owner.to_vec(),
            elapsed_ms: record.elapsed_ms,
            client: ClientLabel::from_bytes(record.client),
            ..entry(record.kind, record.at, record.hold)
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
        let lease_end = holds.table().open_hold(key).and_then(|hold| hold.lease_end_event(clock.now()));
        entries.extend(lease_end.map(|event| entry(event.kind, event.at, event.hold)));
        // The ends of shared and counted leases, and of those in a hash or sorted set, are kept under their hold keys.
        let hold_key = |grant: &HistoryEntry| match grant.hold? {
            hold if hold.is_in_group() => Some(key.for_holder(&grant.owner)),
            hold => hold.fence().is_none().then(|| token_hold_key(key, &grant.owner)),
        };
        let grants = entries.iter().filter(|entry| entry.kind == HistoryKind::Acquired);
        let hold_keys: FastSet<LockKey> = grants.filter_map(hold_key).collect();
        let open = hold_keys.iter().filter_map(|key| holds.table().open_hold(key)?.lease_end_event(clock.now()));
        entries.extend(open.map(|event| entry(event.kind, event.at, event.hold.map(HoldId::in_group))));
        let hashes = hold_keys.iter().map(LockKey::cached_hash).collect();
        entries.extend(
            history.read_all(&hashes, |record| entry(record.kind, record.at, record.hold.map(HoldId::in_group))),
        );
        if !self.settings.observes_lease_writes() {
            // Every release by a library would look like an expiry.
            entries.retain(|entry| entry.kind != HistoryKind::Expired || entry.hold.and_then(HoldId::fence).is_some());
        }
        let since_us = self.holders.history_since_us(key)?;
        let has_dropped_events = history.dropped_until(key).is_some();
        Some(NodeHistory { node: node.clone(), since_us, has_dropped_events, entries })
    }
}

fn history_reply(mut histories: Vec<NodeHistory>, missing: &[Arc<str>], current: &[HoldId], count: usize) -> LockReply {
    let mut entries: Vec<_> = histories.iter_mut().flat_map(|history| std::mem::take(&mut history.entries)).collect();
    // A missing node may have seen the release.
    entries.retain(|entry| missing.is_empty() || entry.kind != HistoryKind::Expired);
    let mut timeline = merge_timeline(entries, current);
    timeline.truncate(count);
    let is_incomplete = |history: &&NodeHistory| {
        (history.has_dropped_events && timeline.len() < count)
            || timeline.last().is_some_and(|oldest| oldest.at_us < history.since_us)
    };
    let start = histories.iter().filter(is_incomplete).max_by_key(|history| history.since_us);
    let start = start.map(|history| event_reply("history_start", Some(history.since_us), &history.node, None));
    let events =
        timeline.iter().map(|entry| event_reply(entry.kind.name(), Some(entry.at_us), &entry.node, Some(entry)));
    array(events.chain(start).chain(missing.iter().map(|node| event_reply("history_missing", None, node, None))))
}

/// The map for an event, or for a notice about the history of `node`.
fn event_reply(name: &str, at_us: Option<u64>, node: &str, entry: Option<&HistoryEntry>) -> LockReply {
    let number = |number: Option<u64>| number.map_or(LockReply::Nil, integer);
    let [client, client_name, user] = client_fields(entry.map(|entry| &entry.client));
    let owner = entry.map(|entry| &entry.owner).filter(|owner| !owner.is_empty());
    LockReply::Map(vec![
        ("at", number(at_us.map(|at_us| at_us / 1000))),
        ("event", bulk(name)),
        ("owner", owner.map_or(LockReply::Nil, bulk)),
        ("fence", number(entry.and_then(|entry| Some(entry.hold?.fence()?.0)))),
        client,
        ("node", bulk(node)),
        ("ms", number(entry.and_then(|entry| entry.elapsed_ms))),
        client_name,
        user,
    ])
}

impl NodeHistory {
    /// Encodes `since_us`, `has_dropped_events` and as many of the latest events as fit into a response.
    fn encode(&self) -> RpcArgs {
        let size = |entry: &&HistoryEntry| entry.owner.len() + entry.client.as_bytes().len();
        let count = take_up_to_bytes(self.entries.iter().rev(), RPC_RESPONSE_BYTES_MAX, size).count();
        let (omitted, entries) = self.entries.split_at(self.entries.len() - count);
        let since_us = omitted.iter().map(|entry| entry.at_us).fold(self.since_us, u64::max);
        let mut fields =
            vec![encode_number(since_us), encode_number(u8::from(self.has_dropped_events || !omitted.is_empty()))];
        for HistoryEntry { kind, at_us, owner, hold, elapsed_ms, client, .. } in entries {
            let hold = hold.map_or(0, |hold| hold.0);
            let elapsed = elapsed_ms.map(encode_number).unwrap_or_default();
            let name = kind.name().as_bytes().to_vec();
            let client = client.as_bytes().to_vec();
            fields.extend([name, encode_number(at_us), owner.clone(), encode_number(hold), elapsed, client]);
        }
        fields
    }

    /// Skips the events that this version does not know.
    fn decode(fields: &[Vec<u8>], node: Arc<str>) -> Option<NodeHistory> {
        let [since, has_dropped_events, events @ ..] = fields else { return None };
        let decode_entry = |fields: &[Vec<u8>]| {
            let [name, at, owner, hold, elapsed, client] = fields else { return None };
            Some(HistoryEntry {
                kind: HistoryKind::parse(name)?,
                at_us: parse_number(at)?,
                owner: owner.clone(),
                hold: HoldId::from_number(parse_number(hold)?),
                elapsed_ms: parse_number(elapsed),
                client: ClientLabel::from_bytes(client),
                node: node.clone(),
            })
        };
        let entries = events.chunks(RPC_FIELDS_PER_EVENT).filter_map(decode_entry).collect();
        Some(NodeHistory {
            node,
            since_us: parse_number(since)?,
            has_dropped_events: has_dropped_events == b"1",
            entries,
        })
    }
}

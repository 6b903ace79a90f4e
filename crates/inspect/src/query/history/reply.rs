//! The reply of `LOCK.HISTORY`.

use std::sync::Arc;

use lockgate_node::reply::{LockReply, array, bulk, integer};

use super::filter::Filter;
use super::gaps::{Gaps, Start};
use crate::history::{HistoryEntry, HistoryKind};
use crate::query::clients::client_fields;

/// `events` are newest first, each with the name of its key.
pub(super) fn history_reply(events: &[(Arc<[u8]>, HistoryEntry)], gaps: &Gaps, filter: &Filter) -> LockReply {
    let since_us = *filter.unix_us().start();
    let is_incomplete = |(_, start): &(_, &Start)| {
        let is_cut_short = (start.has_dropped_events || since_us > 0 || filter.is_glob) && events.len() < filter.count;
        (is_cut_short && since_us < start.since_us)
            || events.last().is_some_and(|(_, oldest)| oldest.at_us.max(since_us) < start.since_us)
    };
    let mut starts: Vec<_> = gaps.starts.iter().filter(is_incomplete).collect();
    starts.sort_by_key(|(_, start)| start.since_us);
    let latest = starts.pop();
    // A node that has started later must not hide that another has dropped events.
    let hidden = starts.into_iter().rfind(|(_, start)| start.has_dropped_events);
    let hidden = hidden.filter(|_| latest.is_some_and(|(_, start)| !start.has_dropped_events));
    let start = latest.into_iter().chain(hidden).map(|(node, start)| {
        let reason = if start.has_dropped_events { "dropped" } else { "started" };
        [event_fields("history_start", Some(start.since_us), node, None), vec![("reason", bulk(reason))]].concat()
    });
    let missing = gaps.missing.iter().map(|(node, gap)| {
        [event_fields("history_missing", None, node, None), vec![("reason", bulk(gap.reason()))]].concat()
    });
    let events = events.iter().map(|(name, entry)| {
        (bulk(name), event_fields(entry.kind.name(), Some(entry.at_us), &entry.node, Some(entry)))
    });
    let notices = start.chain(missing).map(|fields| (LockReply::Nil, fields));
    array(events.chain(notices).map(|(key, mut fields)| {
        fields.extend(filter.is_glob.then_some(("key", key)));
        LockReply::Map(fields)
    }))
}

/// The fields of an event, or for a notice about the history of `node`.
fn event_fields(
    name: &str,
    at_us: Option<u64>,
    node: &str,
    entry: Option<&HistoryEntry>,
) -> Vec<(&'static str, LockReply)> {
    let number = |number: Option<u64>| number.map_or(LockReply::Nil, integer);
    let [client, client_name, user] = client_fields(entry.map(|entry| &entry.client));
    let owner = entry.map(|entry| &entry.owner).filter(|owner| !owner.is_empty());
    let mut fields = vec![
        ("at", number(at_us.map(|at_us| at_us / 1000))),
        ("event", bulk(name)),
        ("owner", owner.map_or(LockReply::Nil, bulk)),
        ("fence", number(entry.and_then(|entry| Some(entry.hold?.fence()?.0)))),
        client,
        ("node", bulk(node)),
        ("ms", number(entry.and_then(|entry| entry.elapsed_ms))),
        client_name,
        user,
    ];
    if let Some(HistoryEntry { kind: HistoryKind::Overlap, other, .. }) = entry {
        let [(_, client), (_, client_name), _] = client_fields(other.as_ref().map(|other| &other.client));
        let owner = other.as_ref().map_or(LockReply::Nil, |other| bulk(&other.owner));
        fields.extend([("other_owner", owner), ("other_client", client), ("other_client_name", client_name)]);
    }
    fields
}

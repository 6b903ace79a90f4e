//! Finds out from the history whether a release or extension that failed has come after its lease, and who has had the lock meanwhile.

use std::time::Duration;

use lockgate_locks::events::{Event, EventStream, Overrun};
use lockgate_locks::holds::LateCall;
use lockgate_node::peers::query;

use super::collector::HistoryCollector;
use super::filter::Filter;
use super::gaps::Gaps;
use super::{HistoryQuery, add_earlier_events, audit};
use crate::history::{HistoryKind, find_overrun};

/// The grant is looked for among this many events of its key.
const EVENTS_SEARCHED: u64 = 1000;
/// And then among this many of the audit logs.
const LOGGED_EVENTS_SEARCHED: usize = 200;
/// For this long after a node's start, a late call may be about a hold that only the node's audit log has.
const RESTART_WINDOW_MS: u64 = 24 * 3600 * 1000;
/// No client waits for the result, and a call is judged only once, so a busy peer gets more time than for a query.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until dropped.
pub async fn report_overruns(history: &HistoryQuery, stream: &EventStream) {
    let collector = &history.collector;
    loop {
        let call = collector.holds.next_late_call().await;
        let has_lapsed = call.has_lapsed_here || has_lapsed_on_peer(collector, &call).await;
        if has_lapsed || may_predate_memory(collector) {
            report_if_overrun(history, stream, &call, has_lapsed).await;
            tokio::task::yield_now().await;
        }
    }
}

fn may_predate_memory(HistoryCollector { node, .. }: &HistoryCollector) -> bool {
    let is_recent = |started_at_ms: u64| node.clock.now_unix_ms() < started_at_ms.saturating_add(RESTART_WINDOW_MS);
    node.events.audit().is_some()
        && (is_recent(node.membership.local_node().started_at_ms)
            || node.membership.roster().peers().values().any(|peer| is_recent(peer.started_at_ms)))
}

async fn has_lapsed_on_peer(collector: &HistoryCollector, call: &LateCall) -> bool {
    let request = query::HasLapsed { key: call.key.clone(), owner: call.owner.to_vec(), is_token: call.is_token };
    collector.node.rpc.query_all_within(PEER_TIMEOUT, request, &[]).await.values().any(|has_lapsed| *has_lapsed)
}

async fn report_if_overrun(history: &HistoryQuery, stream: &EventStream, call: &LateCall, has_lapsed: bool) {
    let collector = &history.collector;
    let LateCall { key, client, at, .. } = call;
    let owner = if call.is_token { collector.holds.shown_owner(key, &call.owner, None) } else { call.owner[..].into() };
    let at_us = collector.node.clock.unix_us_at(*at);
    let collected = collector.collect(key, &[], EVENTS_SEARCHED, 0..=u64::MAX, &[], PEER_TIMEOUT).await;
    // A missing node may have seen the release.
    if !collected.has_all_nodes() {
        return;
    }
    let mut timeline = collected.timeline;
    let has_grant = timeline
        .iter()
        .any(|entry| entry.kind == HistoryKind::Acquired && entry.at_us <= at_us && entry.owner == *owner);
    // The node that remembers the grant would have seen its lease run out.
    if has_grant && !has_lapsed {
        return;
    }
    if !has_grant && may_predate_memory(collector) {
        let unix_ms = 0..=at_us / 1000;
        let filter = Filter { key: key.clone(), is_glob: false, party: None, unix_ms, count: LOGGED_EVENTS_SEARCHED };
        let mut gaps = Gaps::default();
        add_earlier_events(&mut timeline, audit::read_key(&history.searcher, &filter, &mut gaps).await);
        if !gaps.missing.is_empty() {
            return;
        }
    }
    // The owner may have taken the lock again by now.
    timeline.retain(|entry| entry.at_us <= at_us || entry.kind == HistoryKind::Expired);
    let Some(overrun) = find_overrun(&timeline, &owner) else { return };
    let overrun = Overrun {
        client,
        is_token: call.is_token,
        hold: overrun.last_event.hold,
        lease_us: overrun.held_us(),
        late_us: at_us.saturating_sub(overrun.ended_at_us),
        other: overrun.other.as_ref(),
    };
    stream.emit(Event::Overrun { key, owner: &owner, overrun: &overrun }, *at);
}

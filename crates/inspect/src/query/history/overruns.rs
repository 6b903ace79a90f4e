//! Finds out from the history whether a release or extension that failed has come after its lease, and who has had the lock meanwhile.

use std::time::Duration;

use lockgate_locks::events::{Event, EventStream, Overrun};
use lockgate_locks::holds::LateCall;
use lockgate_node::peers::query;

use super::collector::HistoryCollector;
use crate::history::{HistoryKind, find_overrun};

/// The grant is looked for among this many events of its key.
const EVENTS_SEARCHED: u64 = 1000;
/// No client waits for the result, and a call is judged only once, so a busy peer gets more time than for a query.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until dropped.
pub async fn report_overruns(collector: &HistoryCollector, stream: &EventStream) {
    loop {
        let call = collector.holds.next_late_call().await;
        if call.has_lapsed_here || has_lapsed_on_peer(collector, &call).await {
            report_if_overrun(collector, stream, &call).await;
            tokio::task::yield_now().await;
        }
    }
}

async fn has_lapsed_on_peer(collector: &HistoryCollector, call: &LateCall) -> bool {
    let request = query::HasLapsed { key: call.key.clone(), owner: call.owner.to_vec(), is_token: call.is_token };
    collector.node.rpc.query_all_within(PEER_TIMEOUT, request, &[]).await.values().any(|has_lapsed| *has_lapsed)
}

async fn report_if_overrun(collector: &HistoryCollector, stream: &EventStream, call: &LateCall) {
    let LateCall { key, client, at, .. } = call;
    let owner = if call.is_token { collector.holds.shown_owner(key, &call.owner, None) } else { call.owner[..].into() };
    let at_us = collector.node.clock.unix_us_at(*at);
    let collected = collector.collect(key, &[], EVENTS_SEARCHED, 0..=u64::MAX, &[], PEER_TIMEOUT).await;
    // A missing node may have seen the release.
    if !collected.has_all_nodes() {
        return;
    }
    let mut timeline = collected.timeline;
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

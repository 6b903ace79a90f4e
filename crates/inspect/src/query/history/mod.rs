//! `LOCK.HISTORY`: the events of one key or of a pattern, from the memory of all nodes and then from their audit logs.

mod audit;
mod collector;
mod filter;
mod gaps;
mod key_finder;
mod key_search;
mod node_history;
mod overruns;
mod reply;
mod searcher;

use std::cmp::Reverse;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{FastSet, LockKey, MonotonicTime};
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_locks::context::RequestContext;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::{HistorySearch, RPC_TIMEOUT, RpcOrigin};
use lockgate_node::reply::{CallResult, array};
use lockgate_resp::commands::lock_args::HistoryArgs;
use lockgate_store::{HoldSelection, Store, StoreError};

use super::listing::LockListing;
use super::name_access::check_readable;
use super::outage::{is_outage, read_unless_down};
use crate::history::{HistoryEntry, is_same_hold, name_other_holders};
use crate::holders::LockReader;
use collector::COUNT_MAX;
use filter::Filter;
use gaps::{Gap, Gaps};

pub use collector::HistoryCollector;
pub use overruns::report_overruns;
pub use searcher::Searcher;

const KEYS_READ_AT_ONCE: usize = 16;
const KEYS_CHECKED_AT_ONCE: usize = 256;
/// A search by pattern begins no further read after this time, which is below the usual timeout of clients.
const SEARCH_TIME_MS: u64 = 3500;

/// The events that a query has found so far, and what they lack.
#[derive(Default)]
struct Found {
    /// Newest first, each with the name of its key.
    events: Vec<(Arc<[u8]>, HistoryEntry)>,
    gaps: Gaps,
}

impl Found {
    fn merge(&mut self, other: Found, count: usize) {
        self.events.extend(other.events);
        self.events.sort_by_key(|(_, entry)| Reverse(entry.at_us));
        self.events.truncate(count);
        self.gaps.merge(other.gaps);
    }

    /// Whether an event at `at_ms` would be among the latest `count`.
    fn has_room_at(&self, at_ms: u64, count: usize) -> bool {
        self.events.len() < count || self.events.last().is_some_and(|(_, oldest)| oldest.at_us / 1000 <= at_ms)
    }
}

pub struct HistoryQuery {
    pub store: Arc<Store>,
    pub collector: Arc<HistoryCollector>,
    pub searcher: Arc<Searcher>,
    pub reader: Arc<LockReader>,
    pub listing: Arc<LockListing>,
}

impl HistoryQuery {
    pub async fn run(&self, ctx: &RequestContext, args: HistoryArgs) -> CallResult {
        let filter = &Filter::new(ctx.db, args);
        let node = &self.collector.node;
        let Found { events, mut gaps } =
            if filter.is_glob { self.search(ctx, filter).await? } else { self.read_named_key(ctx, filter).await? };
        if gaps.starts.is_empty() && gaps.missing.iter().all(|(_, gap)| *gap == Gap::NoHistory) {
            return Ok(array([]));
        }
        let oldest_us = events.last().filter(|_| events.len() >= filter.count).map(|(_, oldest)| oldest.at_us);
        let needed_since_us = oldest_us.unwrap_or(0).max(*filter.unix_us().start());
        for run in node.membership.roster().ended_runs(node.clock.now()) {
            // A node that only seems dead may still be recording.
            if !run.has_said_goodbye || needed_since_us <= node.clock.unix_us_at(run.ended_at) {
                gaps.add_ended_run(&run.id, run.has_said_goodbye);
            }
        }
        Ok(reply::history_reply(&events, &gaps, filter))
    }

    async fn read_named_key(&self, ctx: &RequestContext, filter: &Filter) -> Result<Found, StoreError> {
        // The read also makes the upstream check that the client may read the key.
        let read = self.read_current_holds(ctx, &filter.key, !ctx.may_see_data);
        let current = match read_unless_down(&self.collector.node.clock, &ctx.client_link, read).await {
            Err(error) if is_outage(&error) && ctx.client_link.is_cluster() => {
                let is_readable = check_readable(ctx, [&*filter.key.name]).await? == [true];
                is_readable.then_some(None).ok_or(error)?
            }
            current => Some(current?),
        };
        Ok(self.read_key(filter, current, &[]).await)
    }

    async fn search(&self, ctx: &RequestContext, filter: &Filter) -> Result<Found, StoreError> {
        let node = &self.collector.node;
        let deadline = node.clock.now().plus_ms(SEARCH_TIME_MS);
        // No key has this name, but the replies say how far back each node's history reaches.
        let probe = Filter { count: 1, ..filter.for_key(LockKey::new(ctx.db, b"lockgate:history")) };
        let mut found = Found { events: Vec::new(), ..self.read_key(&probe, Some(Vec::new()), &[]).await };
        let mut visited = FastSet::default();
        let mut next_until_ms = Some(*filter.unix_ms.end());
        while let Some(until_ms) = next_until_ms.filter(|until_ms| found.has_room_at(*until_ms, filter.count)) {
            let mut page = key_search::find_keys(&self.searcher, &filter.until(until_ms), &mut found.gaps).await;
            page.names.retain(|(_, name)| visited.insert(name.clone()));
            let is_in_time = self.read_keys(ctx, filter, &page.names, deadline, &mut found).await?;
            next_until_ms = page.rest_until_ms;
            // A page makes no progress if one millisecond has more keys than fit.
            let is_stuck = |rest_ms| rest_ms >= until_ms || node.clock.now() > deadline;
            if !is_in_time || next_until_ms.is_some_and(|ms| found.has_room_at(ms, filter.count) && is_stuck(ms)) {
                found.gaps.add(&node.membership.local_node().id, Gap::OutOfTime);
                break;
            }
        }
        Ok(found)
    }

    /// Adds the events of those of `names` that the client may read, as long as they can be among the latest. Returns `false` if it had to
    /// stop at `deadline`.
    async fn read_keys(
        &self,
        ctx: &RequestContext,
        filter: &Filter,
        names: &[(u64, Arc<[u8]>)],
        deadline: MonotonicTime,
        found: &mut Found,
    ) -> Result<bool, StoreError> {
        let clock = &self.collector.node.clock;
        let read = async |name: &Arc<[u8]>, silent_nodes: &[Arc<str>], reads_upstream: bool| {
            let key = LockKey::from_shared_name(ctx.db, name.clone());
            let read = read_unless_down(clock, &ctx.client_link, self.read_current_holds(ctx, &key, false));
            let current = match if reads_upstream { Some(read.await) } else { None } {
                // By now the key may hold data, which does not matter here.
                Some(current) if !current.as_ref().is_err_and(is_outage) => Some(current.unwrap_or_default()),
                _ => None,
            };
            self.read_key(&filter.for_key(key.clone()), current, silent_nodes).await
        };
        for names in names.chunks(KEYS_CHECKED_AT_ONCE) {
            if !found.has_room_at(names[0].0, filter.count) {
                break;
            }
            let mut are_readable = check_readable(ctx, names.iter().map(|(_, name)| &**name)).await?.into_iter();
            let readable: Vec<_> = names.iter().filter(|_| are_readable.next() == Some(true)).collect();
            for names in readable.chunks(KEYS_READ_AT_ONCE) {
                if !found.has_room_at(names[0].0, filter.count) {
                    return Ok(true);
                }
                if clock.now() > deadline {
                    return Ok(false);
                }
                // Each further read could wait for the master that is down.
                let reads_upstream = found.gaps.missing.iter().all(|(_, gap)| *gap != Gap::UnreadLocks);
                let silent_nodes = found.gaps.silent_nodes();
                for more in join_all(names.iter().map(|(_, name)| read(name, &silent_nodes, reads_upstream))).await {
                    found.merge(more, filter.count);
                }
            }
        }
        Ok(true)
    }

    /// With `refuses_data`, fails for a key that is no lock.
    async fn read_current_holds(
        &self,
        ctx: &RequestContext,
        key: &LockKey,
        refuses_data: bool,
    ) -> Result<Vec<HoldId>, StoreError> {
        let state = self.reader.read_lock_state(&ctx.client_link, key).await;
        let (held, _) = if refuses_data { self.listing.hide_data(key, state).await? } else { state? };
        if held.as_ref().is_some_and(|held| is_group_marker(&held.value)) {
            let holds = self.store.read_holds(&ctx.client_link, key, HoldSelection::Some(HOLDERS_MAX)).await?.holds;
            return Ok(holds.iter().map(|hold| HoldId::from_value(&hold.value).in_group()).collect());
        }
        Ok(held.iter().map(|held| HoldId::from_value(&held.value)).collect())
    }

    /// `current` has the key's present holds, if they are known. The nodes in `silent_nodes` are not asked.
    async fn read_key(&self, filter: &Filter, current: Option<Vec<HoldId>>, silent_nodes: &[Arc<str>]) -> Found {
        let mut gaps = Gaps::default();
        if current.is_none() {
            gaps.add(&self.collector.node.membership.local_node().id, Gap::UnreadLocks);
        }
        let current = current.unwrap_or_default();
        let (mut entries, memory_since_us) = self.read_entries(filter, &current, silent_nodes, &mut gaps).await;
        // Renewals are not recorded. A hold that was renewed into the time that a memory covers has an end there, or still goes on.
        let since_us = *filter.unix_us().start();
        let may_be_over = |grant: &&HistoryEntry| {
            let is_current = |hold: &HoldId| match hold.fence() {
                Some(fence) => grant.hold.and_then(HoldId::fence) == Some(fence),
                None => grant.hold.is_none(),
            };
            grant.lease_end_us.is_some_and(|end_us| end_us.max(memory_since_us) < since_us)
                && !current.iter().any(is_current)
        };
        let doubtful = Vec::from_iter(entries.iter().filter(may_be_over).cloned());
        if !doubtful.is_empty() && gaps.missing.is_empty() {
            let later =
                Filter { unix_ms: *filter.unix_ms.start()..=u64::MAX, count: COUNT_MAX as usize, ..filter.clone() };
            let mut later_gaps = Gaps::default();
            let (events, _) = self.read_entries(&later, &current, silent_nodes, &mut later_gaps).await;
            let has_end =
                |grant: &HistoryEntry| events.iter().any(|end| end.kind.ends_hold() && is_same_hold(grant, end));
            if events.len() < later.count && later_gaps.missing.is_empty() {
                entries.retain(|entry| !doubtful.contains(entry) || has_end(entry));
            }
        }
        Found { events: entries.into_iter().map(|entry| (filter.key.name.clone(), entry)).collect(), gaps }
    }

    /// The events that `filter` selects, and the Unix time since which the memory of all nodes has those of its key.
    async fn read_entries(
        &self,
        filter: &Filter,
        current: &[HoldId],
        silent_nodes: &[Arc<str>],
        gaps: &mut Gaps,
    ) -> (Vec<HistoryEntry>, u64) {
        let count = if filter.party.is_some() { COUNT_MAX } else { filter.count as u64 };
        let memory =
            self.collector.collect(&filter.key, current, count, filter.unix_us(), silent_nodes, RPC_TIMEOUT).await;
        let memory_since_us = memory.nodes.iter().map(|history| history.since_us).max().unwrap_or(u64::MAX);
        memory.nodes.into_iter().for_each(|history| gaps.add_memory(history));
        memory.silent_nodes.iter().for_each(|node| gaps.add(node, Gap::Silent));
        memory.nodes_without_history.iter().for_each(|node| gaps.add(node, Gap::NoHistory));
        let mut timeline = memory.timeline;
        if filter.select(&timeline).len() < filter.count {
            add_earlier_events(&mut timeline, audit::read_key(&self.searcher, filter, gaps).await);
        }
        (filter.select(&timeline), memory_since_us)
    }

    pub fn find_keys_for_peer(&self, key: LockKey, search: HistorySearch, origin: &RpcOrigin<'_>) {
        key_search::find_for_peer(&self.searcher, Filter::from_search(key, search), origin);
    }

    pub fn search_audit_for_peer(&self, key: LockKey, search: HistorySearch, origin: &RpcOrigin<'_>) {
        audit::read_for_peer(&self.searcher, Filter::from_search(key, search), origin);
    }
}

/// Adds those of the audit logs' events that the memory lacks. Each log's must be in the order of writing.
fn add_earlier_events(timeline: &mut Vec<HistoryEntry>, logged: Vec<HistoryEntry>) {
    let identify = |entry: &HistoryEntry| (entry.at_us / 1000, entry.kind.name(), entry.node.clone());
    let known: FastSet<_> = timeline.iter().map(identify).collect();
    timeline.extend(logged.into_iter().rev().filter(|entry| !known.contains(&identify(entry))));
    timeline.sort_by_key(|entry| Reverse(entry.at_us));
    name_other_holders(timeline);
}

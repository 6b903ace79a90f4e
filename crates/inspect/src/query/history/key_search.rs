//! Finds the keys that a search by pattern has to read, in the memory and the audit log of all nodes. It goes back in time page by page, so
//! that the caller can drop the keys that its client may not read before any limit applies.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Instant;

use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::response::KeyPage;
use lockgate_node::peers::{RPC_RESPONSE_BYTES_MAX, RpcOrigin, query, take_up_to_bytes};

use super::audit;
use super::filter::Filter;
use super::gaps::{Gap, Gaps};
use super::key_finder::{KeyEvent, KeyFinder, NamesByTime};
use super::searcher::Searcher;
use crate::history::HistoryKind;

const KEYS_PER_PAGE_MAX: usize = 10_000;

/// The next keys of all nodes. A key can be named twice, and again on a later page.
pub(super) async fn find_keys(searcher: &Arc<Searcher>, filter: &Filter, gaps: &mut Gaps) -> KeyPage {
    let request = query::FindHistoryKeys { key: filter.key.clone(), search: filter.to_search() };
    let mut all = KeyPage::default();
    for (node, page) in searcher.ask_all(request, search_local(searcher.clone(), filter.clone()), gaps).await {
        all.names.extend(page.names);
        all.rest_until_ms = all.rest_until_ms.max(page.rest_until_ms);
        if page.lacks_audit_records {
            gaps.add(&node, Gap::AuditLog);
        }
    }
    all.names.sort_by_key(|(at_ms, _)| Reverse(*at_ms));
    all
}

pub(super) fn find_for_peer(searcher: &Arc<Searcher>, filter: Filter, origin: &RpcOrigin<'_>) {
    searcher.respond_later::<query::FindHistoryKeys>(search_local(searcher.clone(), filter), origin);
}

async fn search_local(searcher: Arc<Searcher>, filter: Filter) -> Option<KeyPage> {
    searcher.run_blocking(move |searcher, deadline| fit_into_response(find_local(searcher, &filter, deadline))).await
}

fn fit_into_response(mut page: KeyPage) -> KeyPage {
    let names = page.names.iter().take(KEYS_PER_PAGE_MAX);
    let count = take_up_to_bytes(names, RPC_RESPONSE_BYTES_MAX, |(_, name)| name.len()).count();
    page.rest_until_ms = page.rest_until_ms.max(page.names.get(count).map(|(at_ms, _)| *at_ms));
    page.names.truncate(count);
    page.lacks_audit_records &= page.rest_until_ms.is_none();
    page
}

fn find_local(searcher: &Searcher, filter: &Filter, deadline: Instant) -> KeyPage {
    let in_memory = KeyPage { names: find_in_memory(searcher, filter), ..KeyPage::default() };
    let Some(log) = searcher.node.events.audit() else { return in_memory };
    let memory_start_ms = searcher.memory_start_ms(None);
    // The log is left for the next page, which the search may not need.
    if memory_start_ms < *filter.unix_ms.end() {
        return KeyPage { rest_until_ms: Some(memory_start_ms), ..in_memory };
    }
    let mut page = audit::find_keys(log, filter, deadline);
    page.names.extend(in_memory.names);
    page.names.sort_by_key(|(at_ms, _)| Reverse(*at_ms));
    page
}

fn find_in_memory(searcher: &Searcher, filter: &Filter) -> NamesByTime {
    let mut finder = KeyFinder::new(filter);
    searcher.history.for_each(|record| {
        let of_value = || (record.kind == HistoryKind::Acquired).then(|| HoldId::from_set_nx_value(record.owner));
        let event = KeyEvent {
            key_hash: record.key_hash,
            kind: record.kind,
            at_ms: searcher.node.clock.unix_ms_at(record.at),
            hold: record.hold.or_else(of_value).map(|hold| hold.0),
            is_shared: record.hold.is_some_and(HoldId::is_in_group),
        };
        finder.add(event, || record.key, || filter.has_party(record.owner, record.client));
    });
    finder.finish()
}

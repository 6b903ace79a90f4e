//! Reads the events that a node's memory no longer has from its audit log.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{Db, Fence};
use lockgate_core::hash::stable_hash;
use lockgate_core::mode::LockMode;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::response::{AuditRecords, KeyPage};
use lockgate_node::peers::{RPC_RESPONSE_BYTES_MAX, RpcOrigin, query, take_up_to_bytes};
use lockgate_telemetry::audit::{AuditBlock, AuditField, AuditLine, AuditLog, name_hash};
use lockgate_telemetry::events::{OtherHolder, bytes_from_json};
use serde_json::Value;

use super::collector::EARLIER_EVENTS_MAX;
use super::filter::{Filter, Party};
use super::gaps::{Gap, Gaps};
use super::key_finder::{KeyEvent, KeyFinder};
use super::searcher::Searcher;
use crate::history::{HistoryEntry, HistoryKind};

/// A page of keys ends after this time, because the search may need no more.
const PAGE_TIME: Duration = Duration::from_millis(200);

/// The events of one key in the audit logs of all nodes.
pub(super) async fn read_key(searcher: &Arc<Searcher>, filter: &Filter, gaps: &mut Gaps) -> Vec<HistoryEntry> {
    let request = query::SearchAudit { key: filter.key.clone(), search: filter.to_search() };
    let mut entries = Vec::new();
    for (node, log) in searcher.ask_all(request, read_local(searcher.clone(), filter.clone()), gaps).await {
        let Some(AuditRecords { since_ms, records, is_complete }) = log else { continue };
        if !is_complete {
            gaps.add(&node, Gap::AuditLog);
        }
        if let Some(since_ms) = since_ms {
            gaps.add_audit_log(&node, since_ms.saturating_mul(1000));
        }
        entries.extend(records.iter().rev().flat_map(|record| parse_record(record, filter)));
    }
    entries
}

pub(super) fn read_for_peer(searcher: &Arc<Searcher>, filter: Filter, origin: &RpcOrigin<'_>) {
    searcher.respond_later::<query::SearchAudit>(read_local(searcher.clone(), filter), origin);
}

/// `None` if this node is too busy, and `Some(None)` if it has no audit log to search.
async fn read_local(searcher: Arc<Searcher>, filter: Filter) -> Option<Option<AuditRecords>> {
    let Some(log) = searcher.node.events.audit().cloned().filter(|_| !filter.is_glob) else {
        return Some(None);
    };
    let filter = filter.until(searcher.memory_start_ms(Some(&filter.key)));
    let read = move |_: &Searcher, deadline| {
        let mut records = Vec::new();
        let (since_ms, is_complete) = read_records(&log, &filter, deadline, &mut records).unwrap_or_else(|error| {
            log_failure(&error);
            (None, false)
        });
        let count = take_up_to_bytes(&records, RPC_RESPONSE_BYTES_MAX, |record| record.len()).count();
        let is_complete = is_complete && count == records.len();
        records.truncate(count);
        Some(AuditRecords { since_ms, records, is_complete })
    };
    searcher.run_blocking(read).await
}

/// Adds the matching records, the last written first, and then the grants and ends before the range. Returns the time of the log's first
/// record, and whether the log has no gap in the range.
fn read_records(
    log: &AuditLog,
    filter: &Filter,
    deadline: Instant,
    records: &mut Vec<Vec<u8>>,
) -> io::Result<(Option<u64>, bool)> {
    let blocks = log.index().update(deadline)?;
    let hash = name_hash(&filter.key.name);
    let (since_ms, until_ms) = filter.unix_ms.clone().into_inner();
    let mut room = filter.count;
    let mut earlier_room = EARLIER_EVENTS_MAX;
    let mut has_gap = false;
    for block in blocks.iter().filter(|block| block.earliest_ms <= until_ms) {
        if room == 0 || earlier_room == 0 {
            break;
        }
        has_gap |= has_gap_in_range(block, filter);
        if !block.may_have_key(hash) {
            continue;
        }
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        block.read(|line| {
            let is_needed = room > 0 && earlier_room > 0 && line.key_hash() == Some(hash);
            let entries = if is_needed { parse_record(line.0, filter) } else { Vec::new() };
            let Some(entry) = entries.last() else { return };
            if entries.iter().any(|entry| filter.has_entry(entry)) {
                room -= 1;
            } else if entry.at_us / 1000 < since_ms
                && entry.at_us / 1000 <= until_ms
                && entry.kind.begins_or_ends_hold()
            {
                let is_exclusive_grant =
                    entry.kind == HistoryKind::Acquired && !entry.hold.is_some_and(HoldId::is_in_group);
                earlier_room = if is_exclusive_grant { 0 } else { earlier_room - 1 };
            } else {
                return;
            }
            records.push(line.0.to_vec());
        })?;
    }
    Ok((blocks.iter().map(|block| block.earliest_ms).min(), !has_gap))
}

fn has_gap_in_range(block: &AuditBlock, filter: &Filter) -> bool {
    block.has_gap() && block.latest_ms >= *filter.unix_ms.start()
}

/// The next page of keys. Blocks.
pub(super) fn find_keys(log: &AuditLog, filter: &Filter, deadline: Instant) -> KeyPage {
    let mut finder = KeyFinder::new(filter);
    let mut page = KeyPage::default();
    let until_ms = *filter.unix_ms.end();
    let mut read = || {
        let mut blocks = log.index().update(deadline)?;
        blocks.retain(|block| block.earliest_ms <= until_ms);
        let page_end = Instant::now() + PAGE_TIME;
        for (at, block) in blocks.iter().enumerate() {
            if Instant::now() > page_end {
                let rest_until_ms = blocks[at..].iter().map(|block| block.latest_ms).max();
                if rest_until_ms < Some(until_ms) {
                    page.rest_until_ms = rest_until_ms;
                    break;
                }
            }
            page.lacks_audit_records |= has_gap_in_range(block, filter);
            block.read(|line| _ = add_line(&mut finder, filter, line))?;
        }
        Ok(())
    };
    page.lacks_audit_records |= read().inspect_err(log_failure).is_err();
    KeyPage { names: finder.finish(), ..page }
}

/// `None` if the line is no event that the history shows.
fn add_line(finder: &mut KeyFinder<'_>, filter: &Filter, line: AuditLine<'_>) -> Option<()> {
    let kind = HistoryKind::parse(line.event()?)?;
    line.number(AuditField::Db).filter(|db| *db == u64::from(filter.key.db))?;
    let is_transfer = kind == HistoryKind::Transferred;
    let fence = line.number(AuditField::Fence).filter(|fence| *fence > 0);
    let event = KeyEvent {
        key_hash: line.key_hash()?,
        kind: if is_transfer { HistoryKind::Acquired } else { kind },
        at_ms: line.number(AuditField::AtMs)?,
        hold: fence.or_else(|| Some(stable_hash(&[line.json(AuditField::Owner)?]))),
        is_shared: line.json(AuditField::Mode).is_some(),
    };
    let has_owner = || match &filter.party {
        Some(party @ Party::Owner(_)) if !is_transfer => {
            line.bytes(AuditField::Owner).is_some_and(|owner| party.matches(&owner, b""))
        }
        // The client is compared when the key is read.
        _ => true,
    };
    finder.add(event, || Some((filter.key.db, line.bytes(AuditField::Key)?)), has_owner);
    Some(())
}

fn log_failure(error: &io::Error) {
    if error.kind() != io::ErrorKind::TimedOut {
        tracing::warn!(%error, "could not read the audit log for LOCK.HISTORY");
    }
}

/// The events of a record, if that is about the key of `filter`. A transfer is followed by the new owner's grant, as it is in memory.
fn parse_record(record: &[u8], filter: &Filter) -> Vec<HistoryEntry> {
    let record: Value = serde_json::from_slice(record).unwrap_or_default();
    let is_of_key = |(db, name, _): &(Db, Arc<[u8]>, _)| *db == filter.key.db && *name == filter.key.name;
    let Some((_, _, entry)) = to_entry(&record).filter(is_of_key) else { return Vec::new() };
    let to_grant = |owner| HistoryEntry { kind: HistoryKind::Acquired, owner, elapsed_ms: Some(0), ..entry.clone() };
    let grant = bytes_from_json(&record["to"]).map(to_grant);
    [entry].into_iter().chain(grant).collect()
}

/// The database, the key and the event of an audit record. `None` if the record is not of a kind that the history shows.
fn to_entry(record: &Value) -> Option<(Db, Arc<[u8]>, HistoryEntry)> {
    let text = |name: &str| bytes_from_json(&record[name]).unwrap_or_default();
    let other = bytes_from_json(&record["other_owner"]).map(|owner| OtherHolder {
        owner,
        client: ClientLabel::new(&text("other_client_addr"), &text("other_client_name"), b""),
    });
    let hold = record["fence"].as_u64().filter(|fence| *fence > 0).map(|fence| HoldId::from_fence(Fence(fence)));
    let at_us = record["at_ms"].as_u64()?.saturating_mul(1000);
    let entry = HistoryEntry {
        kind: HistoryKind::parse(record["event"].as_str()?.as_bytes())?,
        at_us,
        owner: text("owner"),
        hold: hold.map(|hold| if record["mode"].is_string() { hold.in_group() } else { hold }),
        elapsed_ms: ["waited_ms", "held_ms", "late_ms"].into_iter().find_map(|name| record[name].as_u64()),
        client: ClientLabel::new(&text("addr"), &text("client_name"), &text("user")),
        node: record["node"].as_str()?.into(),
        other,
        lease_end_us: record["ttl_ms"].as_u64().map(|ms| at_us.saturating_add(ms.saturating_mul(1000))),
        counted: record["limit"].as_u64().and_then(|limit| LockMode::counted(limit, record["permits"].as_u64()?)),
    };
    Some((record["db"].as_u64()?.try_into().ok()?, bytes_from_json(&record["key"])?.into(), entry))
}

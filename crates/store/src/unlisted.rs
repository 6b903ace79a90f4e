//! Finds out whether the upstream can have `LOCK.*` locks that no live node has granted. Only those have to be searched for by value.

use futures_util::future::try_join_all;
use lockgate_core::decimal::parse_decimal;
use lockgate_core::domain::Db;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::cluster::slot::Slot;

use crate::companion::{FENCE_COUNTER_KEY, KeyLayout, roster_keys};
use crate::error::{Result, unexpected_reply};
use crate::plain::call;
use crate::reply::Reply;

/// Pages of 1000 keys that are searched for the fence counter of any slot.
const COUNTER_SCAN_PAGES_MAX: usize = 10;

/// Whether the upstream has ever issued a fence. `caller_in` returns a caller for a database, and `first_slots` has each master's.
pub async fn has_issued_fences(
    layout: KeyLayout,
    default_db: Db,
    caller_in: impl Fn(Db) -> LinkCaller,
    first_slots: &[Option<Slot>],
) -> Result<bool> {
    let exists = async |db: Db, key: &[u8]| Ok(call(&caller_in(db), &[b"EXISTS", key]).await? == Reply::Integer(1));
    let found: Result<Vec<bool>> = if layout == KeyLayout::PerDatabase {
        let Reply::Text(info) = call(&caller_in(default_db), &[b"INFO", b"keyspace"]).await? else {
            return Err(unexpected_reply());
        };
        let db_of =
            |line: &[u8]| parse_decimal(line.strip_prefix(b"db")?.split(|byte| *byte == b':').next()?)?.try_into().ok();
        let other_dbs = info.split(|byte| *byte == b'\n').filter_map(db_of).filter(|db| *db != default_db);
        try_join_all(other_dbs.chain([default_db]).map(|db| exists(db, FENCE_COUNTER_KEY))).await
    } else if has_counter_of_any_slot(&caller_in(default_db)).await? {
        return Ok(true);
    } else {
        // Each slot has its own counter, so in a large keyspace a master's roster stands for them.
        let rosters: Vec<_> = first_slots.iter().map(|slot| roster_keys(slot.or(Slot::from_number(0)))).collect();
        try_join_all(rosters.iter().map(|[roster, _]| exists(default_db, roster))).await
    };
    Ok(found?.contains(&true))
}

async fn has_counter_of_any_slot(caller: &LinkCaller) -> Result<bool> {
    let pattern = [FENCE_COUNTER_KEY, b"*"].concat();
    let mut cursor = b"0".to_vec();
    for _ in 0..COUNTER_SCAN_PAGES_MAX {
        let page = call(caller, &[b"SCAN", &cursor, b"MATCH", &pattern, b"COUNT", b"1000"]).await?;
        let [Reply::Text(next), Reply::Array(names)] = page.as_array()? else { return Err(unexpected_reply()) };
        if !names.is_empty() || next == b"0" {
            return Ok(!names.is_empty());
        }
        cursor.clone_from(next);
    }
    Ok(false)
}

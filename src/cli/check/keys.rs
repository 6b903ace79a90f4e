//! Scans an upstream server's keys for `lockgate check`, within time limits.

use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use super::findings::ServerFacts;
use super::rules::try_only_library;
use crate::cli::client::ValueExt;
use crate::cli::direct::{DirectConnection, ScannedStringKey, StringPage};
use crate::cli::rules::is_lock_by_name;
use crate::cli::table::escape_truncated;
use crate::cli::traffic::{SYMFONY_WRITE_MEMBER, is_redisson_holder};
use lockgate_config::RuleConfig;
use lockgate_core::value::LockValue;

const STRING_SCAN_TIME_LIMIT: Duration = Duration::from_millis(1200);
/// For hashes, and again for sorted sets.
const COLLECTION_SCAN_TIME_LIMIT: Duration = Duration::from_millis(300);
/// Maximum locks without an expiry that the report lists by name.
const MAX_SAMPLE_KEYS: usize = 3;

pub(super) fn scan_keys(
    facts: &mut ServerFacts,
    connection: &DirectConnection,
    rules: &[RuleConfig],
) -> io::Result<()> {
    connection.keep_idle_times()?;
    scan_strings(facts, connection, rules)?;
    // A read/write lock has the field `mode` beside its holders, so two fields include a holder.
    let has_redisson_holder = |_: &[u8], fields: &Value| {
        fields.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes).any(is_redisson_holder)
    };
    facts.collection_locks = scan_collections(connection, "hash", [b"HRANDFIELD", b"2"], has_redisson_holder)?;
    let is_symfony_lock_or_semaphore =
        |key: &[u8], score: &Value| matches!(score, Value::Double(_)) || key.starts_with(b"semaphore:");
    let probe = [b"ZSCORE", SYMFONY_WRITE_MEMBER];
    facts.collection_locks.extend(scan_collections(connection, "zset", probe, is_symfony_lock_or_semaphore)?);
    Ok(())
}

fn scan_strings(facts: &mut ServerFacts, connection: &DirectConnection, rules: &[RuleConfig]) -> io::Result<()> {
    let started_at = Instant::now();
    let mut cursor = b"0".to_vec();
    loop {
        let page = connection.scan_string_keys(&cursor, &["COUNT", "500", "TYPE", "string"], 8 << 10)?;
        let Ok(StringPage { strings, next, .. }) = page else {
            facts.key_scan_error = page.err();
            break;
        };
        for ScannedStringKey { key, value, ttl_ms } in strings {
            if ttl_ms.is_none() && (LockValue::parse(&value).is_some() || is_lock_by_name(rules, &key)) {
                let (samples, count) = &mut facts.locks_without_expiry;
                *count += 1;
                samples.extend((samples.len() < MAX_SAMPLE_KEYS).then(|| escape_truncated(&key, 60)));
            }
            facts.try_only_keys.extend(try_only_library(&key).map(|_| key));
        }
        let Some(next) = next else { break };
        if started_at.elapsed() > STRING_SCAN_TIME_LIMIT {
            facts.did_key_scan_time_out = true;
            break;
        }
        cursor = next;
    }
    Ok(())
}

/// The keys of one type that have an expiry and pass `is_lock`, which gets the reply to `command key argument`.
fn scan_collections(
    connection: &DirectConnection,
    key_type: &str,
    [command, argument]: [&[u8]; 2],
    is_lock: impl Fn(&[u8], &Value) -> bool,
) -> io::Result<Vec<Vec<u8>>> {
    let started_at = Instant::now();
    let mut cursor = b"0".to_vec();
    let mut locks = Vec::new();
    while let Ok((keys, next)) = connection.scan_keys(&cursor, &["COUNT", "500", "TYPE", key_type])? {
        let probes: Vec<_> = keys.iter().flat_map(|key| [vec![command, key, argument], vec![b"PTTL", key]]).collect();
        for (key, replies) in keys.iter().zip(connection.pipeline(&probes)?.as_chunks::<2>().0) {
            if let [reply, Value::Int(0..)] = replies
                && is_lock(key, reply)
            {
                locks.push(key.clone());
            }
        }
        let Some(next) = next.filter(|_| started_at.elapsed() < COLLECTION_SCAN_TIME_LIMIT) else { break };
        cursor = next;
    }
    Ok(locks)
}

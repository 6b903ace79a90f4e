//! Merges the replies of several nodes into one.

use super::announced::TopologyQuery;
use super::scan::ClusterScanCursor;
use super::state::ClusterState;
use crate::wire::{info_field, integer_reply, parse_number};
use lockgate_acl::ResponsePolicy;
use lockgate_config::url::Address;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame::{self, decode};
use lockgate_resp::protocol::reply::ReplyScanner;

const UNMERGEABLE_ERROR: &[u8] =
    b"-ERR the command has run on the masters of the cluster, but their replies are no integers and cannot be combined\r\n";

/// Replies, each with the node that sent it.
pub(super) type NodeReplies = Vec<(Option<Address>, Vec<u8>)>;

/// How the replies from several nodes are combined into one reply for the client.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum MergeStrategy {
    /// All replies are equal: returns the first, or the first error.
    FirstUnlessError,
    /// This and the next four combine integers, or arrays of them element by element.
    Sum,
    Min,
    Max,
    LogicalAnd,
    LogicalOr,
    /// Rebuilds one array in the original key order, as for `MGET`. Holds the target indices of each reply's elements.
    ByPosition(Vec<Vec<usize>>),
    /// Joins arrays, sets or maps. Of other replies, returns the first.
    Concat,
    /// Arrays of names and counts: adds the counts of each name.
    SumByName,
    AnyNonNil,
    FirstSuccess,
    /// `INFO`: the first node's text, with keyspaces and counters summed over all nodes.
    Info,
    /// `SLOWLOG GET`: keeps the given number of newest entries across all nodes.
    SlowlogEntries(usize),
    SlowlogLen,
    /// Replaces the reply with Lockgate's own topology, unless the node rejected the command.
    Announce(TopologyQuery),
    /// `SCAN`: replaces the node's cursor in the reply with a cluster-wide cursor.
    Scan(ClusterScanCursor),
}

impl From<ResponsePolicy> for MergeStrategy {
    fn from(policy: ResponsePolicy) -> MergeStrategy {
        match policy {
            ResponsePolicy::OneSucceeded => MergeStrategy::FirstSuccess,
            ResponsePolicy::AllSucceeded | ResponsePolicy::Special => MergeStrategy::FirstUnlessError,
            ResponsePolicy::LogicalAnd => MergeStrategy::LogicalAnd,
            ResponsePolicy::LogicalOr => MergeStrategy::LogicalOr,
            ResponsePolicy::Min => MergeStrategy::Min,
            ResponsePolicy::Max => MergeStrategy::Max,
            ResponsePolicy::Sum => MergeStrategy::Sum,
        }
    }
}

impl MergeStrategy {
    /// Whether nodes that do not reply can be left out of the result.
    pub(super) fn tolerates_missing_nodes(&self) -> bool {
        matches!(self, MergeStrategy::Info | MergeStrategy::SlowlogEntries(_) | MergeStrategy::SlowlogLen)
    }

    pub(super) fn merge_replies(self, mut parts: NodeReplies, resp: Resp, state: &ClusterState) -> Vec<u8> {
        let is_error = |reply: &[u8]| matches!(reply.first(), Some(b'-' | b'!'));
        match self {
            MergeStrategy::Info => return merge_info_replies(&parts, resp, state),
            MergeStrategy::FirstSuccess => {
                let done = parts.iter().find(|(_, reply)| !is_error(reply)).or(parts.first());
                return done.map(|(_, reply)| reply.clone()).unwrap_or_default();
            }
            _ if self.tolerates_missing_nodes() && parts.iter().any(|(from, _)| from.is_some()) => {
                parts.retain(|(from, _)| from.is_some());
            }
            _ => {}
        }
        if let Some((_, error)) = parts.iter().find(|(_, reply)| is_error(reply)) {
            return error.clone();
        }
        let mut replies: Vec<Vec<u8>> = parts.into_iter().map(|(_, reply)| reply).collect();
        match self {
            MergeStrategy::SlowlogEntries(count) => merge_slowlogs(&replies, count),
            MergeStrategy::Sum | MergeStrategy::SlowlogLen => aggregate(&replies, i64::saturating_add),
            MergeStrategy::Min => aggregate(&replies, i64::min),
            MergeStrategy::Max => aggregate(&replies, i64::max),
            MergeStrategy::LogicalAnd => aggregate(&replies, |one, other| i64::from(one != 0 && other != 0)),
            MergeStrategy::LogicalOr => aggregate(&replies, |one, other| i64::from(one != 0 || other != 0)),
            MergeStrategy::ByPosition(positions) => {
                let mut all: Vec<&[u8]> = vec![b"$-1\r\n"; positions.iter().map(Vec::len).sum()];
                for (reply, positions) in replies.iter().zip(positions) {
                    elements(reply).into_iter().zip(positions).for_each(|(element, index)| all[index] = element);
                }
                encode_array(all)
            }
            MergeStrategy::Concat => concatenate(&replies),
            MergeStrategy::SumByName => {
                let first = replies.first().map(|reply| elements(reply)).unwrap_or_default();
                let merged = first.iter().zip(integer_columns(&replies)).enumerate().map(|(index, (name, counts))| {
                    if index % 2 == 0 { name.to_vec() } else { integer_reply(counts.iter().sum::<i64>()) }
                });
                encode_array(merged.collect())
            }
            MergeStrategy::AnyNonNil => {
                let non_nil: Vec<&Vec<u8>> =
                    replies.iter().filter(|reply| decode(reply).is_ok_and(|value| !value.is_null())).collect();
                fastrand::choice(non_nil).or(replies.first()).cloned().unwrap_or_default()
            }
            MergeStrategy::Scan(position) => position.rewrite_cursor(replies.pop().unwrap_or_default()),
            MergeStrategy::Announce(query) => query.reply(&state.announced_nodes(), resp),
            MergeStrategy::FirstUnlessError | MergeStrategy::FirstSuccess | MergeStrategy::Info => {
                replies.into_iter().next().unwrap_or_default()
            }
        }
    }
}

pub(super) fn encode_array(elements: Vec<impl AsRef<[u8]>>) -> Vec<u8> {
    let mut out = Vec::new();
    frame::write_array_header(elements.len(), &mut out);
    elements.iter().for_each(|element| out.extend_from_slice(element.as_ref()));
    out
}

/// Combines integer replies, or arrays of integers element by element.
fn aggregate(replies: &[Vec<u8>], combine: fn(i64, i64) -> i64) -> Vec<u8> {
    let fold = |values: Vec<&[u8]>| {
        let numbers: Option<Vec<i64>> = values.into_iter().map(|value| decode(value).ok()?.as_integer()).collect();
        numbers?.into_iter().reduce(combine).map(integer_reply)
    };
    let merged = if replies.iter().all(|reply| reply.starts_with(b"*")) {
        let rows: Vec<Vec<&[u8]>> = replies.iter().map(|reply| elements(reply)).collect();
        let width = rows.iter().map(Vec::len).max().unwrap_or(0);
        let column = |at: usize| fold(rows.iter().map(|row| row.get(at).copied()).collect::<Option<_>>()?);
        (0..width).map(column).collect::<Option<Vec<_>>>().map(encode_array)
    } else {
        fold(replies.iter().map(Vec::as_slice).collect())
    };
    merged.unwrap_or_else(|| UNMERGEABLE_ERROR.to_vec())
}

fn concatenate(replies: &[Vec<u8>]) -> Vec<u8> {
    let Some(first) = replies.first() else { return Vec::new() };
    let Some(&kind @ (b'*' | b'~' | b'%')) = first.first() else { return first.clone() };
    let of_kind = replies.iter().filter(|reply| reply.first() == Some(&kind));
    let all: Vec<&[u8]> = of_kind.flat_map(|reply| elements(reply)).collect();
    let count = if kind == b'%' { all.len() / 2 } else { all.len() };
    let mut merged = format!("{}{count}\r\n", char::from(kind)).into_bytes();
    all.iter().for_each(|element| merged.extend_from_slice(element));
    merged
}

/// Merges the masters' slow logs by timestamp. Entries from the same second keep their order within each master.
fn merge_slowlogs(replies: &[Vec<u8>], count: usize) -> Vec<u8> {
    let second = |entry: &[u8]| decode(entry).ok()?.as_array()?.get(1)?.as_integer();
    let mut entries = Vec::new();
    for (master, reply) in replies.iter().enumerate() {
        let oldest_first = elements(reply).into_iter().rev().enumerate();
        entries.extend(oldest_first.map(|(position, entry)| ((second(entry), position, master), entry)));
    }
    entries.sort_unstable_by_key(|(order, _)| *order);
    encode_array(entries.into_iter().rev().take(count).map(|(_, entry)| entry).collect())
}

/// The raw elements of an array reply.
fn elements(reply: &[u8]) -> Vec<&[u8]> {
    let Some(head) = memchr::memchr(b'\n', reply) else { return Vec::new() };
    let mut rest = &reply[head + 1..];
    let mut elements = Vec::new();
    let mut scanner = ReplyScanner::new();
    while !rest.is_empty() {
        let Ok(scan) = scanner.scan(rest, 1) else { break };
        let (element, after) = rest.split_at(scan.consumed_bytes);
        elements.push(element);
        rest = after;
    }
    elements
}

/// Transposes array replies: item `i` holds element `i` of every reply. Non-integers count as 0.
fn integer_columns(replies: &[Vec<u8>]) -> impl Iterator<Item = Vec<i64>> {
    let number = |element| decode(element).ok().and_then(|value| value.as_integer()).unwrap_or(0);
    let rows: Vec<Vec<i64>> = replies.iter().map(|reply| elements(reply).into_iter().map(number).collect()).collect();
    let width = rows.iter().map(Vec::len).max().unwrap_or(0);
    (0..width).map(move |position| rows.iter().map(|row| row.get(position).copied().unwrap_or(0)).collect())
}

/// `INFO` flags that are reported as 1 if any master reports 1, because `BGSAVE` and `BGREWRITEAOF` run on every master.
const INFO_PERSISTENCE_FLAGS: [&str; 3] =
    ["rdb_bgsave_in_progress", "aof_rewrite_in_progress", "aof_rewrite_scheduled"];

/// The highest count is reported, because a client takes from it how many replicas to wait for on any shard.
const INFO_REPLICA_COUNT: &str = "connected_slaves";

const SUMMED_INFO_FIELDS: [&str; 16] = [
    "connected_clients",
    "blocked_clients",
    "tracking_clients",
    "used_memory",
    "used_memory_rss",
    "maxmemory",
    "total_connections_received",
    "total_commands_processed",
    "instantaneous_ops_per_sec",
    "expired_keys",
    "evicted_keys",
    "keyspace_hits",
    "keyspace_misses",
    "rejected_connections",
    "total_net_input_bytes",
    "total_net_output_bytes",
];

fn merge_info_replies(parts: &[(Option<Address>, Vec<u8>)], resp: Resp, state: &ClusterState) -> Vec<u8> {
    let record = |(from, reply): &(Option<Address>, Vec<u8>)| {
        let text = decode(reply).ok()?.as_bytes()?;
        let text = from.as_ref().map_or_else(|| text.to_vec(), |from| state.record_replication_info(from, text));
        Some(String::from_utf8_lossy(&text).into_owned())
    };
    // Record all nodes' replication IDs first, so that the texts built below carry the final cluster-wide ID.
    parts.iter().filter_map(record).for_each(drop);
    let texts: Vec<String> = parts.iter().filter_map(record).collect();
    let Some((first, others)) = texts.split_first() else {
        return parts.first().map(|(_, reply)| reply.clone()).unwrap_or_default();
    };
    frame::verbatim_reply(&merge_info_texts(first, others), resp)
}

fn merge_info_texts(first: &str, others: &[String]) -> String {
    let field = |text: &str, name: &str| parse_number::<u64>(info_field(text.as_bytes(), name)?);
    let texts = || std::iter::once(first).chain(others.iter().map(String::as_str));
    // Sorted by the name of the database.
    let mut keyspaces: Vec<(&str, [u64; 2])> = Vec::new();
    for (db, counts) in texts().flat_map(str::lines).filter_map(parse_keyspace_line) {
        match keyspaces.binary_search_by_key(&db, |(db, _)| db) {
            Ok(at) => keyspaces[at].1.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count),
            Err(at) => keyspaces.insert(at, (db, counts)),
        }
    }
    let mut lines = Vec::new();
    for line in first.lines() {
        let name = line.split(':').next().unwrap_or_default();
        let is_replica = name.strip_prefix("slave").is_some_and(|rest| rest.parse::<u32>().is_ok());
        if parse_keyspace_line(line).is_some() || is_replica {
            // Keyspace lines are merged below, and replica addresses are hidden from clients.
            continue;
        }
        let values = texts().filter_map(|text| field(text, name));
        lines.push(if SUMMED_INFO_FIELDS.contains(&name) {
            format!("{name}:{}", values.sum::<u64>())
        } else if INFO_PERSISTENCE_FLAGS.contains(&name) || name == INFO_REPLICA_COUNT {
            format!("{name}:{}", values.max().unwrap_or(0))
        } else {
            line.to_owned()
        });
        if line.trim_end() == "# Keyspace" {
            for (db, [keys, expires]) in &keyspaces {
                lines.push(format!("{db}:keys={keys},expires={expires},avg_ttl=0"));
            }
        }
    }
    lines.join("\r\n") + "\r\n"
}

/// Parses `db0:keys=1,expires=0,…` into the database and its two counts.
fn parse_keyspace_line(line: &str) -> Option<(&str, [u64; 2])> {
    let (db, rest) = line.split_once(":keys=")?;
    let (keys, rest) = rest.split_once(",expires=")?;
    let expires = rest.split(',').next()?.trim_end();
    Some((db, [keys.parse().ok()?, expires.parse().ok()?]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(merge: MergeStrategy, parts: &[&str]) -> String {
        let parts = parts.iter().map(|part| (None, part.as_bytes().to_vec())).collect();
        String::from_utf8(merge.merge_replies(parts, Resp::V2, &ClusterState::default())).unwrap()
    }

    #[test]
    fn replies_are_merged() {
        assert_eq!(merged(MergeStrategy::Sum, &[":1\r\n", ":2\r\n"]), ":3\r\n");
        assert_eq!(merged(MergeStrategy::FirstUnlessError, &["+OK\r\n", "-OOM no\r\n"]), "-OOM no\r\n");
        assert_eq!(merged(MergeStrategy::FirstSuccess, &["-NOTBUSY x\r\n", "+OK\r\n"]), "+OK\r\n");
        let positions = MergeStrategy::ByPosition(vec![vec![0, 2], vec![1]]);
        assert_eq!(
            merged(positions, &["*2\r\n$1\r\na\r\n$-1\r\n", "*1\r\n$1\r\nb\r\n"]),
            "*3\r\n$1\r\na\r\n$1\r\nb\r\n$-1\r\n"
        );
        assert_eq!(
            merged(MergeStrategy::Concat, &["*1\r\n$1\r\na\r\n", "*0\r\n", "*1\r\n$1\r\nb\r\n"]),
            "*2\r\n$1\r\na\r\n$1\r\nb\r\n"
        );
        assert_eq!(
            merged(MergeStrategy::LogicalAnd, &["*2\r\n:1\r\n:1\r\n", "*2\r\n:1\r\n:0\r\n"]),
            "*2\r\n:1\r\n:0\r\n"
        );
        assert_eq!(
            merged(MergeStrategy::SumByName, &["*2\r\n$1\r\nc\r\n:1\r\n", "*2\r\n$1\r\nc\r\n:2\r\n"]),
            "*2\r\n$1\r\nc\r\n:3\r\n"
        );
        assert_eq!(merged(MergeStrategy::AnyNonNil, &["$-1\r\n", "$1\r\nk\r\n"]), "$1\r\nk\r\n");
        assert_eq!(merged(MergeStrategy::AnyNonNil, &["$-1\r\n", "$-1\r\n"]), "$-1\r\n");
    }

    #[test]
    fn replies_are_merged_as_tips_say() {
        let by_tip = |policy: ResponsePolicy, parts: &[&str]| merged(policy.into(), parts);
        assert_eq!(by_tip(ResponsePolicy::Min, &[":3\r\n", ":2\r\n"]), ":2\r\n");
        assert_eq!(by_tip(ResponsePolicy::Max, &["*2\r\n:3\r\n:0\r\n", "*2\r\n:2\r\n:1\r\n"]), "*2\r\n:3\r\n:1\r\n");
        assert_eq!(by_tip(ResponsePolicy::LogicalOr, &[":0\r\n", ":1\r\n"]), ":1\r\n");
        assert!(by_tip(ResponsePolicy::Sum, &[":1\r\n", "+OK\r\n"]).starts_with("-ERR"));
        assert_eq!(merged(MergeStrategy::Concat, &["+OK\r\n", "+OK\r\n"]), "+OK\r\n");
        let maps = ["%1\r\n+a\r\n:1\r\n", "%1\r\n+b\r\n:2\r\n"];
        assert_eq!(merged(MergeStrategy::Concat, &maps), "%2\r\n+a\r\n:1\r\n+b\r\n:2\r\n");
    }

    #[test]
    fn merged_info_sums_keyspaces_and_hides_replicas() {
        let first = "# Clients\r\nconnected_clients:2\r\nrole:master\r\nslave0:ip=1.2.3.4,port=1\r\n# Keyspace\r\ndb0:keys=3,expires=1,avg_ttl=9\r\n";
        let second =
            "connected_clients:5\r\n# Keyspace\r\ndb0:keys=4,expires=0,avg_ttl=0\r\ndb1:keys=1,expires=0,avg_ttl=0\r\n";
        assert_eq!(
            merge_info_texts(first, &[second.to_owned()]),
            "# Clients\r\nconnected_clients:7\r\nrole:master\r\n# Keyspace\r\ndb0:keys=7,expires=1,avg_ttl=0\r\ndb1:keys=1,expires=0,avg_ttl=0\r\n"
        );
    }
}

//! Lists and force-releases locks through a running Lockgate, with its rules and the user's permissions.

use std::collections::HashSet;

use redis::Value;

use super::bulk_force::HoldSource;
use super::import::Importer;
use super::listing::{ListedLock, LockVisitor, report_io_error, table_cell};
use super::record::{LockKind, LockRecord};
use crate::cli::args::LockFilter;
use crate::cli::client::{BlockingClient, ServerTarget, ValueExt, error_text};
use crate::cli::direct::REPLY_TIMEOUT;
use crate::cli::fields::{ClientIdentity, map_bytes, map_items, map_text, map_u64, missing_nodes};
use crate::cli::lock_list::{FIRST_CURSOR, read_lock_page, repeat_while_incomplete, silent_node};
use crate::cli::output::{CliResult, Gaps, fail, print};
use lockgate_config::units::{ByteSize, parse_size};
use lockgate_config::{Config, LimitsConfig};
use lockgate_core::domain::{Fence, PriorityLevel};
use lockgate_core::mode::LockMode;
use lockgate_core::text::escape;

/// `LOCK.LIST` reads only 4096 bytes of a value. A lock whose owner and metadata are shorter than this is certainly complete.
const MAX_COMPLETE_LISTED_BYTES: usize = 2048;
/// How many members of a library's hash or sorted set `LOCK.LIST` reads.
const NAMED_MEMBERS_MAX: usize = 32;

pub(super) struct NodeLocks<'a> {
    server: &'a ServerTarget,
    client: BlockingClient,
}

impl<'a> NodeLocks<'a> {
    pub(super) fn connect(server: &'a ServerTarget) -> CliResult<Self> {
        let client = server.connect(REPLY_TIMEOUT).map_err(|error| fail(server.diagnose_error(&error)))?;
        Ok(NodeLocks { server, client })
    }

    /// Fails on an error reply.
    pub(super) fn call(&mut self, args: &[&[u8]]) -> CliResult<Value> {
        let reply = self.client.call(args).map_err(|error| fail(self.server.diagnose_error(&error)))?;
        match error_text(&reply) {
            Some(error) => Err(self.report_error_reply(&error)),
            None => Ok(reply),
        }
    }

    fn report_error_reply(&self, error: &str) -> std::process::ExitCode {
        let is_unknown_option =
            error.starts_with("ERR wrong number of arguments") || error.starts_with("ERR syntax error");
        let hint = if is_unknown_option { "; the node is too old for this option, so upgrade it" } else { "" };
        fail(self.server.explain_error(&std::io::Error::other(error.trim_end())) + hint)
    }

    /// Runs a command that asks all nodes. It is repeated while `find_missing` names a node, because a busy one can miss a single query.
    pub(super) fn ask_all_nodes(
        &mut self,
        args: &[&[u8]],
        find_missing: impl Fn(&Value) -> Vec<String>,
    ) -> CliResult<(Value, Vec<String>)> {
        let ask = || self.call(args).map(|reply| (find_missing(&reply), reply));
        let (missing, reply) = repeat_while_incomplete(ask, |(missing, _)| missing.is_empty())?;
        Ok((reply, missing))
    }

    pub(super) fn for_each(&mut self, filter: &LockFilter, visit: LockVisitor<'_>) -> CliResult<Gaps> {
        self.scan(filter, filter.owner.is_some(), visit, |_, lock, _| Ok(Some(lock)))
    }

    /// Visits the locks that `import` can write again, each with its whole value.
    pub(super) fn for_each_string(&mut self, filter: &LockFilter, visit: LockVisitor<'_>) -> CliResult<Gaps> {
        self.scan(filter, filter.owner.is_some(), visit, |node, lock, gaps| {
            let LockRecord { key, owner, kind, .. } = &lock.record;
            let meta_len = match kind {
                LockKind::Fenced { meta, .. } => meta.len(),
                LockKind::SetNx if matches!(node.call(&[b"TYPE", key])?.as_bytes(), Some(b"hash" | b"zset")) => {
                    gaps.add([format!("'{}' is not a string and cannot be exported; skipped", table_cell(key))]);
                    return Ok(None);
                }
                LockKind::SetNx if lock.has_owner_pointer => return node.with_whole_value(lock),
                LockKind::SetNx => 0,
            };
            if owner.len() + meta_len < MAX_COMPLETE_LISTED_BYTES || !lock.record.mode().is_exclusive() {
                return Ok(Some(lock));
            }
            Ok(parse_lock(&node.call(&[b"LOCK.INFO", key])?))
        })
    }

    /// Returns `None` if the lock has been released meanwhile.
    fn with_whole_value(&mut self, mut lock: ListedLock) -> CliResult<Option<ListedLock>> {
        let Value::BulkString(value) = self.call(&[b"GET", &lock.record.key])? else { return Ok(None) };
        lock.record.owner = value;
        Ok(Some(lock))
    }

    /// The owners are selected here, because `OWNER` of `LOCK.LIST` takes only a whole name.
    fn scan(
        &mut self,
        filter: &LockFilter,
        needs_all_holders: bool,
        visit: LockVisitor<'_>,
        prepare: impl Fn(&mut Self, ListedLock, &mut Gaps) -> CliResult<Option<ListedLock>>,
    ) -> CliResult<Gaps> {
        let options: Vec<&[u8]> = filter.pattern.iter().flat_map(|pattern| [b"MATCH", pattern.as_bytes()]).collect();
        let mut gaps = Gaps::default();
        gaps.add_silent_nodes(self.find_silent_nodes(&options)?);
        // A scan may return a key twice.
        let mut next = Some(FIRST_CURSOR.to_vec());
        let mut visited = HashSet::new();
        while let Some(cursor) = next {
            let is_complete = |(infos, _): &(Vec<Value>, _)| infos.iter().all(|info| missing_nodes(info).is_empty());
            let (infos, next_cursor) = repeat_while_incomplete(|| self.read_page(&cursor, &options), is_complete)?;
            gaps.add_silent_nodes(infos.iter().flat_map(missing_nodes));
            for info in &infos {
                let holds = self.read_holds(info)?;
                if holds.first().is_none_or(|hold| !visited.insert(hold.record.key.clone())) {
                    continue;
                }
                if needs_all_holders && self.has_unnamed_holders(&holds[0]) {
                    let key = table_cell(&holds[0].record.key);
                    gaps.add([format!("'{key}' has more holders than the {NAMED_MEMBERS_MAX} that a node names")]);
                }
                for lock in holds.into_iter().filter_map(|hold| select_owners(hold, filter)) {
                    if let Some(Err(error)) = prepare(self, lock, &mut gaps)?.map(&mut *visit) {
                        return report_io_error(&error).map(|()| Gaps::default());
                    }
                }
            }
            next = next_cursor;
        }
        Ok(gaps)
    }

    /// Whether `lock` is a library's hash or sorted set that may have more members than the node has read.
    fn has_unnamed_holders(&mut self, lock: &ListedLock) -> bool {
        let is_small = |command: &[u8]| {
            let size = self.client.call(&[command, &lock.record.key]);
            matches!(size, Ok(Value::Int(size)) if size <= NAMED_MEMBERS_MAX as i64)
        };
        // One member is the lock's owner, and one can be a marker.
        lock.other_owners.len() + 2 >= NAMED_MEMBERS_MAX && ![&b"HLEN"[..], b"ZCARD"].into_iter().any(is_small)
    }

    /// A page names a silent node only in its locks, and lacks those that only this node knows. A list with `NOSCAN` always names it.
    fn find_silent_nodes(&mut self, options: &[&[u8]]) -> CliResult<Vec<String>> {
        let find_missing = |reply: &Value| {
            let gaps = reply.as_array().and_then(|parts| parts.get(2)?.as_array()).unwrap_or_default();
            gaps.iter().filter_map(|gap| Some(silent_node(&escape(gap.as_bytes()?))?.to_owned())).collect()
        };
        let request = [&[b"LOCK.LIST", FIRST_CURSOR, b"COUNT", b"1", b"NOSCAN"], options].concat();
        Ok(self.ask_all_nodes(&request, find_missing)?.1)
    }

    fn read_page(&mut self, cursor: &[u8], options: &[&[u8]]) -> CliResult<(Vec<Value>, Option<Vec<u8>>)> {
        let mut infos = Vec::new();
        let next = read_lock_page(&mut self.client, cursor, options, |info| infos.push(info.clone()))
            .map_err(|error| fail(self.server.diagnose_error(&error)))?
            .map_err(|error| self.report_error_reply(&error))?;
        Ok((infos, next))
    }

    /// The holds of the lock that a `LOCK.INFO` map describes.
    fn read_holds(&mut self, info: &Value) -> CliResult<Vec<ListedLock>> {
        if !matches!(&*map_text(info, "mode"), "shared" | "counted") {
            return Ok(Vec::from_iter(parse_lock(info)));
        }
        let key = map_bytes(info, "key").unwrap_or_default();
        let reply = self.call(&[b"LOCK.HOLDERS", &key])?;
        let parse = |hold: &Value| {
            let counted = map_u64(info, "limit").and_then(|limit| LockMode::counted(limit, map_u64(hold, "permits")?));
            let lock = parse_hold(hold, key.clone(), counted.unwrap_or(LockMode::SHARED))?;
            Some(ListedLock { waiters: map_u64(info, "waiters").unwrap_or(0), ..lock })
        };
        Ok(reply.as_array().unwrap_or_default().iter().filter_map(parse).collect())
    }

    /// Releases each lock regardless of its holder. Continues after a key that fails.
    pub(super) fn force(&mut self, keys: &[String]) -> CliResult {
        let mut status = Ok(());
        for key in keys {
            let outcome = match self.call(&[b"LOCK.FORCE", key.as_bytes()]) {
                Ok(Value::Int(0)) => "not held",
                Ok(_) => "freed",
                Err(code) => {
                    status = Err(code);
                    continue;
                }
            };
            print(&format!("{}: {outcome}\n", escape(key)))?;
        }
        status
    }

    /// Since when the history of `key` is complete, if that can be read.
    pub(super) fn history_since_ms(&mut self, key: &[u8]) -> Option<u64> {
        map_u64(&self.client.call(&[b"LOCK.INFO", key]).ok()?, "history_since")
    }

    /// Whether the node's upstream is a cluster. Fails for a quorum, where the import's script would reach only one master.
    pub(super) fn ensure_can_import(&mut self) -> CliResult {
        let reply = self.call(&[b"LOCK.CONFIG", b"GET", b"upstream"])?;
        let url = map_text(&reply, "upstream");
        let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
        if scheme.contains("quorum") {
            return Err(fail("not supported on a quorum; take the locks with LOCK.ACQUIRE"));
        }
        Ok(())
    }

    /// The limits, with the node's own for a lock's owner and `META`.
    pub(super) fn read_limits(&mut self) -> CliResult<LimitsConfig> {
        let settings = self.call(&[b"LOCK.CONFIG", b"GET", b"limits.*"])?;
        let size =
            |name, default| parse_size(&map_text(&settings, name)).map_or(default, |bytes| ByteSize(bytes as usize));
        let limits = Config::default().limits;
        Ok(LimitsConfig { owner: size("limits.owner", limits.owner), meta: size("limits.meta", limits.meta), ..limits })
    }
}

impl Importer for NodeLocks<'_> {
    async fn import(&mut self, command: &[&[u8]]) -> CliResult<Result<bool, String>> {
        let reply = self.client.call(command).map_err(|error| fail(self.server.diagnose_error(&error)))?;
        Ok(error_text(&reply).map_or(Ok(reply != Value::Nil), Err))
    }
}

impl HoldSource for NodeLocks<'_> {
    const IS_NODE: bool = true;

    fn list_holds(&mut self, filter: &LockFilter) -> CliResult<(Vec<ListedLock>, Gaps)> {
        let mut holds = Vec::new();
        let mut visit = |mut lock: ListedLock| {
            for owner in std::mem::take(&mut lock.other_owners) {
                let record = LockRecord { owner, ..lock.record.clone() };
                holds.push(ListedLock { waiters: lock.waiters, ..record.into() });
            }
            holds.push(lock);
            Ok(())
        };
        let gaps = self.scan(filter, true, &mut visit, |_, lock, _| Ok(Some(lock)))?;
        Ok((holds, gaps))
    }

    fn shown_owner(&self, hold: &LockRecord) -> Vec<u8> {
        hold.owner.clone()
    }

    fn force_hold(&mut self, hold: &LockRecord) -> CliResult<bool> {
        let fence = hold.fence().map(|fence| fence.0.to_string());
        let mut args: Vec<&[u8]> = vec![b"LOCK.FORCE", &hold.key, b"OWNER", &hold.owner];
        args.extend(fence.iter().flat_map(|fence| [b"FENCE", fence.as_bytes()]));
        Ok(self.call(&args)? == Value::Int(1))
    }
}

/// Keeps the holders that `filter` selects. Returns `None` if there is none.
fn select_owners(mut lock: ListedLock, filter: &LockFilter) -> Option<ListedLock> {
    lock.other_owners.retain(|owner| filter.selects_owner(owner));
    if !filter.selects_owner(&lock.record.owner) {
        lock.record.owner = lock.other_owners.pop()?;
        lock.client = ClientIdentity::default();
    }
    Some(lock)
}

/// Parses a `LOCK.INFO` map. Returns `None` if the lock is not held.
fn parse_lock(info: &Value) -> Option<ListedLock> {
    parse_hold(info, map_bytes(info, "key")?, LockMode::EXCLUSIVE)
}

/// Parses the fields that `LOCK.INFO` and `LOCK.HOLDERS` have in common.
fn parse_hold(info: &Value, key: Vec<u8>, mode: LockMode) -> Option<ListedLock> {
    let acquired_at_ms = map_u64(info, "acquired_at");
    let kind = map_u64(info, "fence").map_or(LockKind::SetNx, |fence| LockKind::Fenced {
        fence: Some(Fence(fence)),
        level: map_bytes(info, "priority").and_then(|name| PriorityLevel::parse(&name)).unwrap_or_default(),
        acquired_at_ms,
        meta: map_bytes(info, "meta").unwrap_or_default(),
        mode,
    });
    let owner = map_bytes(info, "owner")?;
    let owners = map_items(info, "owners").iter().filter_map(Value::as_bytes);
    let other_owners = owners.filter(|other| *other != owner).map(<[u8]>::to_vec).collect();
    Some(ListedLock {
        other_owners,
        record: LockRecord { key, owner, ttl_ms: map_u64(info, "ttl"), kind },
        acquired_at_ms,
        waiters: map_u64(info, "waiters").unwrap_or(0),
        client: ClientIdentity::from_map(info),
        has_owner_pointer: map_bytes(info, "owner_pointer").is_some(),
    })
}

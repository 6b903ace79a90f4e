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
use crate::cli::fields::{ClientIdentity, map_bytes, map_items, map_text, map_u64};
use crate::cli::lock_list::{FIRST_CURSOR, read_lock_page};
use crate::cli::output::{CliResult, fail, print};
use lockgate_config::units::{ByteSize, parse_size};
use lockgate_config::{Config, LimitsConfig};
use lockgate_core::domain::{Fence, PriorityLevel};
use lockgate_core::mode::LockMode;
use lockgate_core::text::escape;
use lockgate_telemetry::log::print_error;

/// `LOCK.LIST` reads only 4096 bytes of a value. A lock whose owner and metadata are shorter than this is certainly complete.
const MAX_COMPLETE_LISTED_BYTES: usize = 2048;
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

    pub(super) fn for_each(&mut self, filter: &LockFilter, visit: LockVisitor<'_>) -> CliResult {
        self.scan(filter, visit, |_, lock| Ok(Some(lock)))
    }

    /// Visits the locks that `import` can write again, each with its whole value.
    pub(super) fn for_each_string(&mut self, filter: &LockFilter, visit: LockVisitor<'_>) -> CliResult {
        self.scan(filter, visit, |node, lock| {
            let LockRecord { key, owner, kind, .. } = &lock.record;
            let meta_len = match kind {
                LockKind::Fenced { meta, .. } => meta.len(),
                LockKind::SetNx if matches!(node.call(&[b"TYPE", key])?.as_bytes(), Some(b"hash" | b"zset")) => {
                    print_error(format_args!("'{}' is not a string and cannot be exported; skipped", table_cell(key)));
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

    fn scan(
        &mut self,
        filter: &LockFilter,
        visit: LockVisitor<'_>,
        prepare: impl Fn(&mut Self, ListedLock) -> CliResult<Option<ListedLock>>,
    ) -> CliResult {
        let options = [("MATCH", &filter.pattern), ("OWNER", &filter.owner)];
        let options: Vec<&[u8]> = options
            .iter()
            .flat_map(|(name, value)| value.iter().flat_map(|value| [name.as_bytes(), value.as_bytes()]))
            .collect();
        // A scan may return a key twice.
        let mut next = Some(FIRST_CURSOR.to_vec());
        let mut visited = HashSet::new();
        while let Some(cursor) = next {
            let mut locks = Vec::new();
            let mut groups = Vec::new();
            let sort = |info: &Value| match &*map_text(info, "mode") {
                "shared" | "counted" => groups.push((
                    map_bytes(info, "key").unwrap_or_default(),
                    map_u64(info, "limit"),
                    map_u64(info, "waiters"),
                )),
                _ => locks.extend(parse_lock(info)),
            };
            next = read_lock_page(&mut self.client, &cursor, &options, sort)
                .map_err(|error| fail(self.server.diagnose_error(&error)))?
                .map_err(|error| self.report_error_reply(&error))?;
            locks.retain(|lock| visited.insert(lock.record.key.clone()));
            for (key, limit, waiters) in groups.into_iter().filter(|(key, ..)| visited.insert(key.clone())) {
                let mut args: Vec<&[u8]> = vec![b"LOCK.HOLDERS", &key];
                args.extend(filter.owner.iter().flat_map(|owner| [b"OWNER", owner.as_bytes()]));
                let reply = self.call(&args)?;
                for hold in reply.as_array().unwrap_or_default() {
                    let counted = limit.and_then(|limit| LockMode::counted(limit, map_u64(hold, "permits")?));
                    let lock = parse_hold(hold, key.clone(), counted.unwrap_or(LockMode::SHARED));
                    locks.extend(lock.map(|lock| ListedLock { waiters: waiters.unwrap_or(0), ..lock }));
                }
            }
            for lock in locks {
                if let Some(Err(error)) = prepare(self, lock)?.map(&mut *visit) {
                    return report_io_error(&error);
                }
            }
        }
        Ok(())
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

    fn list_holds(&mut self, filter: &LockFilter) -> CliResult<Vec<ListedLock>> {
        let mut holds = Vec::new();
        self.for_each(filter, &mut |mut lock| {
            for owner in std::mem::take(&mut lock.other_owners) {
                let record = LockRecord { owner, ..lock.record.clone() };
                holds.push(ListedLock { waiters: lock.waiters, ..record.into() });
            }
            holds.push(lock);
            Ok(())
        })?;
        Ok(holds)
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

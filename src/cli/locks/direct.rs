//! Lists and force-releases locks directly on the upstream. Needs no running Lockgate.

use std::collections::{HashMap, HashSet};

use super::bulk_force::HoldSource;
use super::detected::DetectedLocks;
use super::listing::{ListedLock, LockVisitor, report_io_error, table_cell};
use super::record::{LockKind, LockRecord};
use crate::cli::args::LockFilter;
use crate::cli::direct::{DirectConnection, ScannedStringKey, StringPage};
use crate::cli::output::{CliResult, Gaps, fail, print};
use crate::cli::rules::{find_rule, has_long_locks, is_lock_by_default, is_lock_by_name, shown_owner};
use crate::cli::upstream::{MasterConnections, block_on};
use lockgate_config::RuleConfig;
use lockgate_core::domain::{LockKey, WallClock};
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_core::text::escape;
use lockgate_core::value::owner_of;
use lockgate_resp::commands::glob;
use lockgate_store::{HeldLock, HoldSelection, HolderOutcome, KeyLayout, ScriptContext, Store};
use lockgate_telemetry::log::print_error;
use lockgate_upstream::call::caller::CustomLink;

/// A value of this many bytes or more is data, unless its rule has `set_acquires` or `owner`.
const MAX_LOCK_VALUE_BYTES: usize = 64 << 10;

pub(super) struct DirectLocks<'a> {
    pub masters: &'a MasterConnections,
    pub rules: &'a [RuleConfig],
    pub detected: DetectedLocks<'a>,
}

impl DirectLocks<'_> {
    /// Releases each lock regardless of its holder, and hands it over to the next waiter.
    pub(super) fn force(&self, keys: &[String]) -> CliResult {
        let DirectLocks { masters, rules, .. } = self;
        let store = masters.lock_store(masters.cluster_slots.is_some()).map_err(fail)?;
        let mut status = Ok(());
        for name in keys {
            let connection = masters.master_for_key(name.as_bytes());
            let key = LockKey::new(connection.db, name.as_bytes());
            let is_rule_key = is_lock_by_name(rules, &key.name);
            let caller = connection.caller();
            let forgotten = block_on(store.version_store().may_exist(&caller, &key)).and_then(|may_exist| {
                if may_exist { block_on(store.version_store().forget(&caller, &key)) } else { Ok(()) }
            });
            if let Err(reason) = forgotten {
                status = Err(fail(format!("{}: its version of --supersede is not forgotten: {reason}", escape(name))));
            }
            match block_on(store.release(&caller, &key, None, None, &[], script_context(), is_rule_key)) {
                Ok(freed) if freed.outcome == HolderOutcome::Applied => {
                    let record =
                        freed.forced_value.and_then(|value| LockRecord::from_redis_value(&key.name, &value, None));
                    let owner = record
                        .map_or_else(|| "a pending grant".to_owned(), |record| table_cell(&self.owner_of(&record)));
                    let owner = match freed.ended_shared.len() {
                        0 => owner,
                        1 => table_cell(owner_of(&freed.ended_shared[0])),
                        count => format!("{count} owners"),
                    };
                    let next = if freed.hand_over.is_some() { "; the next waiter has it" } else { "" };
                    let _ = print(&format!("{}: freed; {owner} held it{next}\n", escape(name)));
                }
                Ok(_) => _ = print(&format!("{}: not held\n", escape(name))),
                Err(_) if !is_rule_key && self.is_detected_lock(&store, &key) => {
                    status = Err(fail(format!(
                        "{name}: it is in a detected family, whose locks only a node can tell from data; use --connect"
                    )))
                }
                Err(reason) => status = Err(fail(format!("{name}: {reason}"))),
            }
        }
        status
    }

    fn owner_of(&self, record: &LockRecord) -> Vec<u8> {
        match record.kind {
            LockKind::SetNx => shown_owner(self.rules, &record.key, &record.owner),
            LockKind::Fenced { .. } => record.owner.clone(),
        }
    }

    /// Calls `visit` like [`Self::for_each`], with owners in place of the values that contain them.
    pub(super) fn for_each_shown(&self, filter: &LockFilter, visit: LockVisitor<'_>) -> CliResult<Gaps> {
        self.for_each(filter, &mut |mut lock| {
            lock.record.owner = self.owner_of(&lock.record);
            visit(lock)
        })
    }

    fn is_detected_lock(&self, store: &Store, key: &LockKey) -> bool {
        let read =
            || block_on(store.read_holder(&self.masters.master_for_key(&key.name).caller(), key, true)).ok().flatten();
        read().is_some_and(|held| self.detected.has_string(&key.name, &held.value, held.left_ms.is_some()))
    }

    /// The holds in a string of which the scan has read the start.
    fn read_holds(&self, connection: &DirectConnection, string: &ScannedStringKey) -> CliResult<Vec<HeldLock>> {
        let key = LockKey::new(connection.db, &string.key);
        let store = || self.masters.lock_store(self.masters.cluster_slots.is_some()).map_err(fail);
        if is_group_marker(&string.value) {
            return Ok(block_on(store()?.read_holds(&connection.caller(), &key, HoldSelection::Some(HOLDERS_MAX)))
                .map_err(fail)?
                .holds);
        }
        Ok(match string.value.len() {
            ..MAX_LOCK_VALUE_BYTES => vec![HeldLock { value: string.value[..].into(), left_ms: string.ttl_ms }],
            _ if has_long_locks(self.rules, &string.key) => {
                Vec::from_iter(block_on(store()?.read_holder(&connection.caller(), &key, true)).map_err(fail)?)
            }
            _ => Vec::new(),
        })
    }

    /// Whether only a node could tell `record` from data: it has no expiry, no fence and no waiter, and only a default rule declares it.
    /// `known_layout` saves probing the upstream again.
    fn may_be_data(&self, record: &LockRecord, known_layout: &mut Option<KeyLayout>) -> anyhow::Result<bool> {
        if record.kind != LockKind::SetNx || record.ttl_ms.is_some() || !is_lock_by_default(self.rules, &record.key) {
            return Ok(false);
        }
        let layout = match *known_layout {
            Some(layout) => layout,
            None => *known_layout.insert(self.masters.lock_store(self.masters.cluster_slots.is_some())?.key_layout()),
        };
        for master in self.masters.masters_for_key(&record.key) {
            let queue = layout.queue_key(&LockKey::new(master.db, &record.key));
            if master.query(&[&b"EXISTS"[..], &queue])? == redis::Value::Int(1) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Calls `visit` with each lock that matches `filter`, and returns why there may be others.
    pub(super) fn for_each(&self, filter: &LockFilter, visit: LockVisitor<'_>) -> CliResult<Gaps> {
        let masters = self.masters;
        let mut options = vec!["COUNT", "1000", "TYPE", "string"];
        options.extend(filter.pattern.iter().flat_map(|pattern| ["MATCH", pattern]));
        // Tracks which masters have each lock and which keys were visited, because `SCAN` may return a key twice, even with different holders.
        let mut masters_by_hold = HashMap::<_, HashSet<usize>>::new();
        let mut visited = HashSet::new();
        let mut denied = DeniedKeys::default();
        let mut gaps = Gaps::default();
        let mut known_layout = None;
        let mut first_skipped = HashMap::new();
        for (master, connection) in masters.connections.iter().enumerate() {
            connection.keep_idle_times().map_err(fail)?;
            let mut next = Some(b"0".to_vec());
            while let Some(cursor) = next {
                let page = connection.scan_string_keys(&cursor, &options, MAX_LOCK_VALUE_BYTES).map_err(fail)?;
                let StringPage { strings, denied_keys, next: next_cursor } = page.map_err(fail)?;
                denied.add(&denied_keys, |key| is_lock_by_name(self.rules, key) || self.detected.has_family(key));
                for record in self.select_holds(connection, &strings, filter)? {
                    let hold = (record.key.clone(), record.owner.clone(), record.kind.clone());
                    let holding = masters_by_hold.entry(hold).or_default();
                    holding.insert(master);
                    let shared_owner = (!record.mode().is_exclusive()).then(|| record.owner.clone());
                    if holding.len() != masters.quorum_size || !visited.insert((record.key.clone(), shared_owner)) {
                        continue;
                    }
                    if let Some(doubt) = self.find_doubt(&record, &mut known_layout).map_err(fail)? {
                        let example = first_skipped.entry(doubt).or_insert_with(|| table_cell(&record.key));
                        gaps.add([format!("{doubt}. One of them is '{example}'")]);
                    } else if let Err(error) = visit(record.into()) {
                        return report_io_error(&error).map(|()| Gaps::default());
                    }
                }
                next = next_cursor;
            }
        }
        let needs_missing_master =
            |count: usize| count < masters.quorum_size && count + masters.failures.len() >= masters.quorum_size;
        if masters_by_hold.values().any(|holding| needs_missing_master(holding.len())) {
            gaps.add(["skipped the locks that need an unreachable master for their majority".to_owned()]);
        }
        gaps.add(self.find_unseen_locks(filter));
        denied.report().map(|()| gaps)
    }

    /// The holds that `filter` selects. A string counts if its value has Lockgate's format, if a rule declares it, or if it is detected.
    fn select_holds(
        &self,
        connection: &DirectConnection,
        strings: &[ScannedStringKey],
        filter: &LockFilter,
    ) -> CliResult<Vec<LockRecord>> {
        let mut records = Vec::new();
        for string in strings {
            let holds = self.read_holds(connection, string)?;
            records.extend(
                holds.iter().filter_map(|hold| LockRecord::from_redis_value(&string.key, &hold.value, hold.left_ms)),
            );
        }
        records.retain(|record| {
            let is_lock = record.kind != LockKind::SetNx
                || is_lock_by_name(self.rules, &record.key)
                || self.detected.has_string(&record.key, &record.owner, record.ttl_ms.is_some());
            is_lock
                && filter.selects_owner(&self.owner_of(record))
                && filter.pattern.as_ref().is_none_or(|glob| glob::matches(glob.as_bytes(), &record.key))
        });
        Ok(records)
    }

    /// Why `record` is left out, if only a node could tell it from data.
    fn find_doubt(
        &self,
        record: &LockRecord,
        known_layout: &mut Option<KeyLayout>,
    ) -> anyhow::Result<Option<&'static str>> {
        if record.kind == LockKind::SetNx && find_rule(self.rules, &record.key).is_none() {
            return Ok(Some(
                "skipped the locks that nodes have detected, because no rule here matches them; give the nodes' --fair or \
                 --config, or use --connect",
            ));
        }
        Ok(self.may_be_data(record, known_layout)?.then_some(
            "skipped the strings without an expiry that only a default rule matches; with --connect, a node lists those \
             that were taken like a lock. A rule can declare them to be locks or data",
        ))
    }

    /// Why there are locks, or may be, that a scan for strings does not find.
    fn find_unseen_locks(&self, filter: &LockFilter) -> Vec<String> {
        let mut gaps = Vec::from_iter(
            self.detected.read_error.iter().map(|error| format!("cannot read what the nodes have detected: {error}")),
        );
        if self.masters.cluster_slots.as_ref().is_some_and(|slots| !slots.is_complete()) {
            gaps.push("some slots of the cluster have no master".to_owned());
        }
        let search = |master| {
            self.detected
                .find_collection(master, filter.pattern.as_deref(), |holder| filter.selects_owner(holder))
                .transpose()
        };
        gaps.extend(self.masters.connections.iter().find_map(search).map(|found| match found {
            Ok(key) => format!("skipped the locks in hashes and sorted sets, such as '{}'; with --connect, a node lists and frees them", table_cell(&key)),
            Err(error) => format!("cannot look for locks in hashes and sorted sets: {error}"),
        }));
        gaps
    }
}

/// The locks of the upstream, with one store for all releases.
pub(super) struct DirectHolds<'a> {
    locks: DirectLocks<'a>,
    store: Store,
}

impl<'a> DirectHolds<'a> {
    pub(super) fn new(locks: DirectLocks<'a>) -> CliResult<Self> {
        let store = locks.masters.lock_store(locks.masters.cluster_slots.is_some()).map_err(fail)?;
        Ok(DirectHolds { locks, store })
    }
}

impl HoldSource for DirectHolds<'_> {
    const IS_NODE: bool = false;

    fn list_holds(&mut self, filter: &LockFilter) -> CliResult<(Vec<ListedLock>, Gaps)> {
        let mut holds = Vec::new();
        let mut gaps = self.locks.for_each(filter, &mut |lock| {
            holds.push(lock);
            Ok(())
        })?;
        let listed_count = holds.len();
        holds.retain(|hold| hold.record.kind != LockKind::SetNx || is_lock_by_name(self.locks.rules, &hold.record.key));
        gaps.add((holds.len() < listed_count).then(|| {
            "skipped the strings of detected families, which only a node can tell from data; use --connect".to_owned()
        }));
        Ok((holds, gaps))
    }

    fn shown_owner(&self, hold: &LockRecord) -> Vec<u8> {
        self.locks.owner_of(hold)
    }

    /// Releases the hold as its owner would. The owner of a `SET NX` lock is its whole value.
    fn force_hold(&mut self, hold: &LockRecord) -> CliResult<bool> {
        let DirectHolds { locks, store } = &*self;
        let connection = locks.masters.master_for_key(&hold.key);
        let key = LockKey::new(connection.db, &hold.key);
        let is_rule_key = find_rule(locks.rules, &hold.key).is_some() && hold.kind == LockKind::SetNx;
        block_on(store.release(
            &connection.caller(),
            &key,
            Some(&hold.owner),
            hold.fence(),
            &[],
            script_context(),
            is_rule_key,
        ))
        .map(|freed| freed.outcome == HolderOutcome::Applied)
        .map_err(|reason| fail(format!("{}: {reason}", table_cell(&hold.key))))
    }
}

/// The context of a script that is sent now, by a caller without waiters.
fn script_context() -> ScriptContext {
    let sent_at_us = WallClock::default().unix_us();
    ScriptContext {
        sent_at_us,
        attempts_known_until_us: sent_at_us,
        stale_waiter: None,
        current_hold_fence: None,
        min_trusted_fence: 0,
        longest_wait_ms: 0,
    }
}

/// The strings that the URL's user may not read. A user that is limited to its lock keys may not read data, so only a lock is an error.
#[derive(Default)]
struct DeniedKeys {
    count: usize,
    first_lock: Option<Vec<u8>>,
}

impl DeniedKeys {
    fn add(&mut self, keys: &[Vec<u8>], may_be_lock: impl Fn(&[u8]) -> bool) {
        self.count += keys.len();
        if self.first_lock.is_none() {
            self.first_lock = keys.iter().find(|key| may_be_lock(key)).cloned();
        }
    }

    fn report(&self) -> CliResult {
        if let Some(key) = &self.first_lock {
            return Err(fail(format!(
                "the list is incomplete: the URL's user may not read the lock '{}'; grant it the key, or narrow the list with --match",
                table_cell(key)
            )));
        }
        if self.count > 0 {
            print_error(format_args!(
                "skipped the keys that the URL's user may not read ({}); they match no rule",
                self.count
            ));
        }
        Ok(())
    }
}

//! `LOCK.INFO` and `LOCK.LIST`. Reads use the client's identity, and lists are filtered by its Lockgate ACL, so a client sees only keys
//! that it may read.
//!
//! On a quorum, a restricted user's list without `NOSCAN` leaves its denied reads in `ACL LOG`.

use std::sync::Arc;

use futures_util::future::{OptionFuture, join, join_all, join3};
use lockgate_core::detect::{KeyContent, is_identifier};
use lockgate_core::domain::{FastMap, FastSet, LockKey};
use lockgate_core::group::{GroupMarker, is_group_marker};
use lockgate_core::value::{LockValue, owner_of};
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::context::RequestContext;
use lockgate_node::clock::Clock;
use lockgate_node::reply::{CallResult, LockReply, array, bulk, integer};
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_store::{HeldLock, HoldSelection, KeyAccess, LockHolds, LockScanPage, Store, StoreError};

use super::clients::client_fields;
use super::list_cursors::ListCursors;
use super::lock_scan::{LockScanner, Viewer, matcher};
use super::outage::{name_missing_nodes, read_unless_down};
use super::queue_lengths::WaiterCounts;
use super::queue_lengths::standbys_field;
use super::waiters::RPC_LIST_ENTRIES_MAX;
use crate::holders::{HolderLookup, HolderQuery, HolderReport, LockReader, LockState};
use lockgate_upstream::call::caller::LinkCaller;

/// `LOCK.INFO` names this many owners of a group.
const LISTED_OWNERS_MAX: usize = 100;
/// A list includes at most this many keys that the scan has not found, but that have waiters.
const CONTENDED_KEYS_MAX: usize = 100;
/// It does not repeat the name, which can be a secret such as a session's ID.
const DATA_KEY_ERROR: &str = "ERR this key is not a lock, as far as Lockgate knows; if it is a library's lock without a \
    timeout, a [[lock_keys]] rule that matches it makes it one";

struct DescribedLock {
    held: Option<HeldLock>,
    /// Empty if the value names the only owner.
    owners: Vec<Arc<[u8]>>,
    /// A group's marker, with the totals of the holds that have not expired.
    group: Option<GroupMarker>,
}

impl DescribedLock {
    async fn read(
        store: &Store,
        caller: &LinkCaller,
        key: &LockKey,
        (held, owners): LockState,
    ) -> Result<Self, StoreError> {
        if !held.as_ref().is_some_and(|held| is_group_marker(&held.value)) {
            return Ok(DescribedLock { held, owners, group: None });
        }
        let LockHolds { lock, holds, holder_count, used_permits } =
            store.read_holds(caller, key, HoldSelection::Some(LISTED_OWNERS_MAX)).await?;
        let mut group = lock.as_ref().and_then(|lock| GroupMarker::parse(&lock.value));
        if let Some(group) = &mut group {
            group.holders = holder_count;
            group.used_permits = used_permits;
            // The masters of a quorum each have their own time.
            let first_hold_at_ms =
                holds.iter().filter_map(|hold| Some(LockValue::parse(&hold.value)?.acquired_at_ms)).min();
            group.since_ms = Some(group.since_ms).filter(|at_ms| *at_ms > 0).or(first_hold_at_ms).unwrap_or(0);
        }
        let owners = holds.iter().take(LISTED_OWNERS_MAX).map(|hold| owner_of(&hold.value).into()).collect();
        Ok(DescribedLock { held: lock, owners, group })
    }

    async fn is_held_by(
        &self,
        (store, reader): (&Store, &LockReader),
        caller: &LinkCaller,
        key: &LockKey,
        owner: &Arc<[u8]>,
    ) -> Result<bool, StoreError> {
        let is_named = self.held.as_ref().is_some_and(|held| *reader.owner_of(key, &held.value) == **owner)
            || self.owners.contains(owner);
        let has_unnamed = self.group.is_some_and(|group| group.holders > self.owners.len() as u64);
        if is_named || !has_unnamed {
            return Ok(is_named);
        }
        let held = store.read_holder(caller, &key.for_holder(owner), true).await?;
        Ok(held.is_some_and(|held| owner_of(&held.value) == &**owner))
    }
}

/// Describes locks to clients.
pub struct LockListing {
    store: Arc<Store>,
    detection_table: Arc<DetectionTable>,
    reader: Arc<LockReader>,
    holders: Arc<HolderLookup>,
    scanner: Arc<LockScanner>,
    clock: Clock,
    waiter_counts: Arc<WaiterCounts>,
    cursors: ListCursors,
}

impl LockListing {
    pub fn new(
        store: Arc<Store>,
        detection_table: Arc<DetectionTable>,
        reader: Arc<LockReader>,
        holders: Arc<HolderLookup>,
        scanner: Arc<LockScanner>,
        clock: Clock,
        waiter_counts: Arc<WaiterCounts>,
    ) -> Self {
        LockListing {
            store,
            detection_table,
            reader,
            holders,
            scanner,
            clock,
            waiter_counts,
            cursors: ListCursors::default(),
        }
    }

    pub async fn info(&self, ctx: &RequestContext, key: LockKey) -> CallResult {
        let state = self.reader.read_lock_state(&ctx.client_link, &key).await;
        let state = if ctx.may_see_data { state? } else { self.hide_data(&key, state).await? };
        self.describe_lock(&ctx.client_link, &key, state).await
    }

    /// Fails for a key that holds data. If `LOCK.*` calls wait for it, it is shown as held, without its value.
    pub(super) async fn hide_data(
        &self,
        key: &LockKey,
        state: Result<LockState, StoreError>,
    ) -> Result<LockState, StoreError> {
        let refusal = || StoreError::from_error_line(DATA_KEY_ERROR);
        let (held, owners) = match state {
            Ok((Some(held), owners)) => (held, owners),
            Err(error) if error.is_wrong_type() || matches!(error, StoreError::NotALock(_)) => return Err(refusal()),
            free_or_failed => return free_or_failed,
        };
        let is_lock = if owners.is_empty() {
            let report = self.holders.find_holder(key, Some(&held)).await;
            self.reader.is_string_lock(key, &held, &report)
        } else {
            self.detection_table.scope_of(key).has_library_locks()
        };
        match is_lock {
            true => Ok((Some(held), owners)),
            false if self.waiter_counts.count_waiters(key).await.0 > 0 => {
                Ok((Some(HeldLock { value: Arc::default(), ..held }), Vec::new()))
            }
            false => Err(refusal()),
        }
    }

    /// The reply of `LOCK.INFO`.
    pub(super) async fn describe_lock(&self, caller: &LinkCaller, key: &LockKey, state: LockState) -> CallResult {
        let lock = DescribedLock::read(&self.store, caller, key, state).await?;
        let queries = [HolderQuery::new(key, lock.held.as_ref())];
        let (((waiters, silent_nodes), mut reports), ()) = join(
            join(self.waiter_counts.count_waiters(key), self.holders.describe_holders(&queries)),
            self.store.freezes().wait_until_loaded(),
        )
        .await;
        Ok(name_missing_nodes(
            self.lock_info_reply(key, &lock, waiters, &reports.pop().unwrap_or_default()),
            &silent_nodes,
        ))
    }

    pub async fn list(&self, ctx: &RequestContext, args: LockListArgs) -> CallResult {
        let viewer = Viewer::of_request(ctx);
        let (page, gaps) = self.scanner.read_page(&viewer, ctx.db, &args).await?;
        let next_cursor = page.next_cursor;
        let mut named_first = self.cursors.take((ctx.session_id, args.cursor));
        let mut found = self.describe_page(ctx, page, &args).await?;
        found.retain(|(key, _)| !named_first.contains(key));
        let lists_contended = args.cursor == 0 && args.owner.is_none();
        let mut locks = Vec::new();
        if !found.is_empty() || lists_contended {
            let queries: Vec<_> = found.iter().map(|(key, lock)| HolderQuery::new(key, lock.held.as_ref())).collect();
            let waits = OptionFuture::from(
                args.skips_scan.then(|| self.waiter_counts.list_longest_waits(RPC_LIST_ENTRIES_MAX)),
            );
            let queues = self.waiter_counts.list_queues(RPC_LIST_ENTRIES_MAX);
            let (queues, waits, reports) = join3(queues, waits, self.holders.describe_holders(&queries)).await;
            let mut listed: Vec<_> = found.into_iter().zip(reports).collect();
            let counts = FastMap::from_iter(queues.waiters_by_key.iter().cloned());
            listed.retain(|((key, lock), report)| {
                let may_be_data = lock.held.as_ref().is_some_and(|held| self.reader.may_be_data(key, held, report));
                self.is_known_lock(key, lock, report) && (!may_be_data || counts.contains_key(key))
            });
            if lists_contended {
                let is_listed =
                    |key: &LockKey| args.skips_scan || self.detection_table.scope_of(key).has_library_locks();
                let is_match = matcher(&args);
                let mut seen = FastSet::from_iter(listed.iter().map(|((key, _), _)| key));
                let keys = waits.iter().flatten().chain(&queues.waiters_by_key).map(|(key, _)| key);
                let keys = keys
                    .filter(|key| key.db == ctx.db && is_listed(key) && is_match(key) && seen.insert(*key))
                    .cloned()
                    .collect();
                let keys = viewer.drop_denied(keys).await?.into_iter().take(CONTENDED_KEYS_MAX);
                let read = join_all(keys.map(|key| self.read_contended(&ctx.client_link, key))).await;
                named_first = read.iter().flatten().map(|((key, _), _)| key.clone()).collect();
                listed.extend(read.into_iter().flatten());
            }
            let waits = waits.map(FastMap::from_iter);
            locks.extend(listed.iter().map(|((key, lock), report)| {
                let mut info = self.lock_info_reply(key, lock, counts.get(key).copied().unwrap_or(0), report);
                if let LockReply::Map(fields) = &mut info {
                    let longest_ms = waits.as_ref().map(|waits| waits.get(key).copied());
                    fields.extend(longest_ms.map(|ms| ("longest_wait", ms.map_or(LockReply::Nil, integer))));
                    fields.extend(standbys_field(queues.standbys_by_key.get(key).copied()));
                }
                name_missing_nodes(info, &queues.silent_peers)
            }));
        }
        if next_cursor != 0 {
            self.cursors.put((ctx.session_id, next_cursor), named_first);
        }
        let gaps = args.skips_scan.then(|| array(gaps.iter().map(bulk)));
        Ok(array([bulk(next_cursor.to_string()), array(locks)].into_iter().chain(gaps)))
    }

    /// The keys of `page` that can be locks, and that `OWNER` selects.
    async fn describe_page(
        &self,
        ctx: &RequestContext,
        LockScanPage { mut strings, mut collections, .. }: LockScanPage,
        args: &LockListArgs,
    ) -> Result<Vec<(LockKey, DescribedLock)>, StoreError> {
        let caller = &ctx.client_link;
        // The peers are asked about the rest by name, so what cannot be a lock is dropped first.
        strings.retain(|(key, held)| {
            self.detection_table
                .scope_of(key)
                .is_lock(KeyContent::String { value: &held.value, has_known_holder: true })
        });
        collections.retain(|key| ctx.authorizer.can_read_key(&key.name, ctx.db));
        let collections = self.reader.read_collection_locks(caller, collections, false).await?;
        let mut found: Vec<_> = strings.into_iter().map(|(key, held)| (key, held, Vec::new())).collect();
        found.extend(collections.into_iter().map(|(key, lock)| (key, lock.held, lock.owners)));
        found.retain(|(key, ..)| ctx.authorizer.can_read_key(&key.name, ctx.db));
        let describe = async |(key, held, owners): (LockKey, HeldLock, _)| {
            let lock = DescribedLock::read(&self.store, caller, &key, (Some(held), owners)).await?;
            let is_selected = match &args.owner {
                Some(owner) => lock.is_held_by((&self.store, &self.reader), caller, &key, owner).await?,
                None => lock.held.is_some(),
            };
            Ok(is_selected.then_some((key, lock)))
        };
        join_all(found.into_iter().map(describe)).await.into_iter().filter_map(Result::transpose).collect()
    }

    fn is_known_lock(&self, key: &LockKey, lock: &DescribedLock, report: &HolderReport) -> bool {
        !lock.owners.is_empty() || lock.held.as_ref().is_some_and(|held| self.reader.is_string_lock(key, held, report))
    }

    /// Reads a key that has waiters and is not on the first page. A later page would miss it if it is then between two holders.
    async fn read_contended(
        &self,
        caller: &LinkCaller,
        key: LockKey,
    ) -> Option<((LockKey, DescribedLock), HolderReport)> {
        let state = read_unless_down(&self.clock, caller, self.reader.read_lock_state(caller, &key)).await.ok()?;
        let mut lock = DescribedLock::read(&self.store, caller, &key, state).await.ok()?;
        let report = self.holders.describe_holders(&[HolderQuery::new(&key, lock.held.as_ref())]).await.pop()?;
        match lock.held.as_ref() {
            // A freeze lists its own queues.
            None if self.store.freezes().find(&key).is_some() => return None,
            Some(held) if held.is_reserved_for_waiter() || self.is_known_lock(&key, &lock, &report) => {}
            Some(_) if !self.detection_table.scope_of(&key).has_library_locks() => return None,
            // The value may be a cached document, so it is not shown.
            Some(held) if !is_identifier(&held.value) => {
                lock.held = Some(HeldLock { value: Arc::default(), ..*held });
            }
            _ => {}
        }
        Some(((key, lock), report))
    }

    /// Builds the reply map for one key. It has nil for unknown fields, and for those that differ among the holds of a group. A key that is only
    /// reserved for a waiter is reported as not held.
    fn lock_info_reply(
        &self,
        key: &LockKey,
        DescribedLock { held, owners, group }: &DescribedLock,
        waiters: u64,
        report: &HolderReport,
    ) -> LockReply {
        let held = held.as_ref().filter(|held| !held.is_reserved_for_waiter());
        let value = held.map(|held| &*held.value).filter(|_| group.is_none());
        let fields = value.and_then(LockValue::parse);
        let field = |read: fn(&LockValue<'_>) -> LockReply| fields.as_ref().map_or(LockReply::Nil, read);
        let owner = value.map(|value| self.reader.owner_of(key, value));
        let owner = owner.as_deref();
        let pointer = self.reader.owner_pointer(key).filter(|_| value.is_some() && fields.is_none());
        let holder = report.holder.as_ref();
        let acquired_at_ms = fields
            .as_ref()
            .map(|fields| fields.acquired_at_ms)
            .or(group.map(|group| group.since_ms))
            .or(holder.map(|holder| holder.granted_at_us / 1000).filter(|at_ms| *at_ms > 0));
        let node = fields.as_ref().map(|fields| fields.node).or(holder.map(|holder| holder.node.as_bytes()));
        let [client, client_name, user] = client_fields(holder.map(|holder| &holder.client));
        let (frozen_by, frozen_reason) =
            self.store.freezes().find(key).map(|freeze| (freeze.user, freeze.reason)).unzip();
        let mut info = vec![
            ("key", bulk(&key.name)),
            ("held", LockReply::Integer(i64::from(held.is_some()))),
            ("owner", owner.map_or(LockReply::Nil, bulk)),
            ("fence", field(|fields| integer(fields.fence.0))),
            ("ttl", held.map_or(LockReply::Nil, |held| held.left_ms.map_or(LockReply::Integer(-1), integer))),
            ("priority", field(|fields| bulk(fields.priority.name()))),
            ("acquired_at", acquired_at_ms.map_or(LockReply::Nil, integer)),
            ("meta", field(|fields| LockReply::Bulk(fields.meta.to_vec()))),
            ("waiters", integer(waiters)),
            ("node", node.map_or(LockReply::Nil, bulk)),
            client,
            client_name,
            user,
            ("history_since", report.history_since_us.map_or(LockReply::Nil, |since_us| integer(since_us / 1000))),
            (
                "owners",
                if owners.is_empty() {
                    array(owner.map(bulk))
                } else {
                    array(owners.iter().map(|owner| bulk(self.shown_member(key, owner, group.is_some()))))
                },
            ),
            ("frozen_by", frozen_by.map_or(LockReply::Nil, bulk)),
            ("frozen_reason", frozen_reason.map_or(LockReply::Nil, bulk)),
            ("mode", held.map_or(LockReply::Nil, |_| bulk(group.map_or("exclusive", |group| group.mode_name())))),
            ("holders", integer(group.map_or(owners.len().max(held.is_some().into()) as u64, |group| group.holders))),
            ("limit", group.and_then(|group| group.limit).map_or(LockReply::Nil, integer)),
            (
                "permits",
                group.filter(|group| group.limit.is_some()).map_or(LockReply::Nil, |group| integer(group.used_permits)),
            ),
            ("client_gone", report.client_gone_ms.map_or(LockReply::Nil, integer)),
        ];
        info.extend(pointer.map(|pointer| ("owner_pointer", bulk(pointer.as_bytes()))));
        LockReply::Map(info)
    }

    /// A group's members are owners already, and those of a hash or sorted set are tokens.
    fn shown_member(&self, key: &LockKey, member: &[u8], is_in_group: bool) -> Vec<u8> {
        if is_in_group { member.to_vec() } else { self.reader.owner_of(key, member).into_owned() }
    }
}

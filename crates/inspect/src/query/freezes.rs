//! `LOCK.FREEZES`. It also names the frozen keys that have waiters, because `LOCK.LIST` has only those that are held.
//!
//! A waiter whose key several freezes cover counts for the newest. `queues` is nil while the upstream does not answer.

use futures_util::future::join_all;
use lockgate_core::domain::{FastSet, LockKey};
use lockgate_locks::context::RequestContext;
use lockgate_node::Node;
use lockgate_node::reply::{CallResult, LockReply, array, bulk, integer};
use lockgate_store::StoreError;
use lockgate_store::freezes::Freeze;

use super::name_access::drop_denied;
use super::queue_lengths::standbys_field;
use super::{NameAccess, WaiterCounts};
use crate::holders::{LockAccess, LockReader};

/// The reply names this many keys, in all freezes together.
const LISTED_QUEUES_MAX: usize = 100;
/// The freezes are listed during an outage too, without their keys.
const READ_TIMEOUT_MS: u64 = 500;

struct FrozenQueue {
    /// The position in the reply of the newest freeze that covers the key.
    freeze_index: usize,
    key: LockKey,
    waiters: u64,
    /// How many of those are standbys, if any are.
    standbys: Option<u64>,
}

pub struct FreezeListing<'a> {
    pub node: &'a Node,
    pub reader: &'a LockReader,
    pub waiter_counts: &'a WaiterCounts,
    pub name_access: &'a NameAccess,
}

impl FreezeListing<'_> {
    /// Answers from this node's copy, which is the one that it enforces.
    pub async fn run(&self, ctx: &RequestContext) -> CallResult {
        let freezes = self.node.store.freezes();
        if !freezes.is_loaded() {
            freezes.request_sync().await?;
        }
        let active: Vec<Freeze> = freezes.active().into_iter().filter(|freeze| freeze.db == ctx.db).collect();
        if active.is_empty() {
            return Ok(array([]));
        }
        let queues = self.find_frozen_queues(&active).await;
        let listed = tokio::select! {
            biased;
            listed = self.describe_queues(ctx, &queues) => listed.ok(),
            () = self.node.clock.sleep_ms(READ_TIMEOUT_MS, None) => None,
        };
        let visible =
            self.name_access.check(ctx, || active.iter().map(|freeze| freeze.pattern.to_vec()).collect()).await;
        let is_shown = |(index, freeze): &(usize, Freeze)| {
            visible.has_pattern(&freeze.pattern) || listed.iter().flatten().any(|(of, _)| of == index)
        };
        let describe = |(index, freeze): (usize, Freeze)| {
            let left_ms = (freeze.until_us != Freeze::NO_END)
                .then(|| freeze.until_us.saturating_sub(freezes.now_us()).div_ceil(1000));
            let counted = |queue: &FrozenQueue| queue.waiters.saturating_sub(queue.standbys.unwrap_or(0));
            let waiters: u64 = queues.iter().filter(|queue| queue.freeze_index == index).map(counted).sum();
            let own_queues = listed.as_ref().map_or(LockReply::Nil, |listed| {
                array(listed.iter().filter(|(of, _)| *of == index).map(|(_, queue)| queue.clone()))
            });
            LockReply::Map(vec![
                ("match", bulk(freeze.pattern)),
                ("reason", bulk(freeze.reason)),
                ("user", bulk(freeze.user)),
                ("since", integer(freeze.since_us / 1000)),
                ("ttl", left_ms.map_or(LockReply::Integer(-1), integer)),
                ("waiters", integer(waiters)),
                ("queues", own_queues),
                ("allow", freeze.allowed_level.map_or(LockReply::Nil, |level| bulk(level.name()))),
            ])
        };
        Ok(array(active.into_iter().enumerate().filter(is_shown).map(describe)))
    }

    /// The queues of all responding nodes that one of `active` covers, longest first.
    async fn find_frozen_queues(&self, active: &[Freeze]) -> Vec<FrozenQueue> {
        let queues = self.waiter_counts.list_queues(usize::MAX).await;
        let to_frozen = |(key, waiters): (LockKey, u64)| {
            let freeze = self.node.store.freezes().find(&key)?;
            let standbys = queues.standbys_by_key.get(&key).copied();
            Some(FrozenQueue {
                freeze_index: active.iter().position(|other| *other == freeze)?,
                key,
                waiters,
                standbys,
            })
        };
        queues.waiters_by_key.into_iter().filter_map(to_frozen).collect()
    }

    /// The reply entries of the first queues whose keys the client may read, each with its `freeze_index`.
    async fn describe_queues(
        &self,
        ctx: &RequestContext,
        queues: &[FrozenQueue],
    ) -> Result<Vec<(usize, LockReply)>, StoreError> {
        let describe = async |FrozenQueue { freeze_index, key, waiters, standbys }: &FrozenQueue| {
            let is_held = match self.reader.read_lock(&ctx.client_link, key, LockAccess::Read).await {
                Ok(held) => held.is_some_and(|held| !held.is_reserved_for_waiter()),
                Err(error) if error.is_permission_denied() => return Ok(None),
                Err(error) if error.is_wrong_type() || matches!(error, StoreError::NotALock(_)) => true,
                Err(error) => return Err(error),
            };
            let mut fields =
                vec![("key", bulk(&key.name)), ("waiters", integer(*waiters)), ("held", integer(u64::from(is_held)))];
            fields.extend(standbys_field(*standbys));
            Ok(Some((*freeze_index, LockReply::Map(fields))))
        };
        let readable = drop_denied(ctx, queues.iter().map(|queue| queue.key.clone()).collect()).await?;
        let readable = FastSet::from_iter(readable);
        let readable = queues.iter().filter(|queue| readable.contains(&queue.key));
        join_all(readable.take(LISTED_QUEUES_MAX).map(describe))
            .await
            .into_iter()
            .filter_map(Result::transpose)
            .collect()
    }
}

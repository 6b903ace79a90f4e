//! `LOCK.POSITION`, `LOCK.QUEUE`, `LOCK.CANCEL` and `LOCK.PROMOTE`. Each node knows only its own waiters, so these commands query the
//! peers. The waiters of a peer that does not respond are left out.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join;
use lockgate_core::client::ClientLabel;
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{LockKey, OwnerId, PriorityLevel};
use lockgate_core::locks::rank::WaiterRank;
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::context::RequestContext;
use lockgate_locks::logic::queue::{Event, Waiter};
use lockgate_locks::promotions::Promotions;
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::peers::response::{ListedWaiter, WaiterList};
use lockgate_node::peers::{OrEmpty, RPC_RESPONSE_BYTES_MAX, Rows, RpcResponses, query, take_up_to_bytes};
use lockgate_node::reply::{CallResult, LockReply, array, bulk, integer};
use lockgate_store::StoreError;
use lockgate_store::promotions::WaiterName;

use super::clients::client_fields;
use super::local_waiters::LocalWaiters;
use crate::holders::{LockAccess, LockReader};
use lockgate_upstream::call::caller::LinkCaller;

/// Most waiters or queues in one RPC response.
pub const RPC_LIST_ENTRIES_MAX: usize = 10_000;

/// Finds, lists, cancels and promotes the waiters of one key.
pub struct WaiterCommands {
    pub node: Arc<Node>,
    pub wait_queues: Arc<WaitQueues>,
    pub queue_driver: Arc<QueueDriver>,
    pub promotions: Arc<Promotions>,
    pub detection_table: Arc<DetectionTable>,
    pub local_waiters: Arc<LocalWaiters>,
    pub reader: Arc<LockReader>,
}

impl WaiterCommands {
    /// `LOCK.POSITION`: 0 for the holder, the 1-based position for a waiter, or nil.
    pub async fn queue_position(&self, ctx: &RequestContext, key: LockKey, owner: OwnerId) -> CallResult {
        if self.is_current_holder(&ctx.client_link, &key, &owner).await? {
            return Ok(LockReply::Integer(0));
        }
        let (rank, silent) = self.find_rank(&key, &owner).await;
        if let Some(rank) = rank {
            return Ok(integer(self.position_across_nodes(&key, rank, &silent).await));
        }
        // The owner may have been granted the lock between the two checks.
        Ok(if self.is_current_holder(&ctx.client_link, &key, &owner).await? {
            LockReply::Integer(0)
        } else {
            LockReply::Nil
        })
    }

    /// The rank of the owner's wait on any node, and the nodes that were asked and did not answer.
    async fn find_rank(&self, key: &LockKey, owner: &OwnerId) -> (Option<WaiterRank>, Vec<Arc<str>>) {
        if let Some(rank) = self.local_waiters.rank_of(key, owner.as_bytes()) {
            return (Some(rank), Vec::new());
        }
        let request = query::RankOfWaiter { key: key.clone(), owner: owner.as_bytes().to_vec() };
        let responses = self.node.rpc.query_all(request).await;
        (best_waiter_rank(&responses), responses.silent_peers)
    }

    /// Whether `owner` holds the lock. A claim (a short reservation for a waiter) does not count.
    async fn is_current_holder(&self, caller: &LinkCaller, key: &LockKey, owner: &OwnerId) -> Result<bool, StoreError> {
        let held = self.reader.read_hold_of(caller, key, owner).await?;
        Ok(held.is_some_and(|held| {
            !held.is_reserved_for_waiter() && *self.reader.owner_of(key, &held.value) == *owner.as_bytes()
        }))
    }

    /// `LOCK.CANCEL`: 1 if the owner was waiting on any node, otherwise 0.
    pub async fn cancel(&self, ctx: &RequestContext, key: LockKey, owner: OwnerId) -> CallResult {
        self.reader.read_lock(&ctx.client_link, &key, LockAccess::Update).await?;
        let mut was_waiting = self.cancel_local_waiter(&key, owner.as_bytes(), || ctx.service_link.clone());
        // The owner may also be waiting on another node.
        let responses =
            self.node.rpc.query_all(query::CancelWaiter { key: key.clone(), owner: owner.as_bytes().to_vec() }).await;
        was_waiting |= responses.values().any(|was_cancelled| *was_cancelled);
        match responses.silent_peers.first() {
            Some(node) if !was_waiting => {
                Err(LockError::PeerSilent { node: node.clone(), effect: "the call was cancelled" })
            }
            _ => Ok(LockReply::Integer(i64::from(was_waiting))),
        }
    }

    /// `LOCK.PROMOTE`: the waiter's new position, or nil if the owner is not waiting.
    ///
    /// The promotion is stored first. Otherwise the waiter could be granted, and its node could remove the promotion, before that write.
    pub async fn promote(
        &self,
        ctx: &RequestContext,
        key: LockKey,
        owner: OwnerId,
        level: PriorityLevel,
    ) -> CallResult {
        self.reader.read_lock(&ctx.client_link, &key, LockAccess::Update).await?;
        if self.find_rank(&key, &owner).await == (None, Vec::new()) {
            return Ok(LockReply::Nil);
        }
        let waiter = WaiterName { key: key.clone(), owner: owner.clone() };
        let stored = self.promotions.store(waiter.clone(), Some(level), &ctx.service_link).await;
        let mut rank = self.promote_local_waiter(&key, owner.as_bytes(), level, || ctx.service_link.clone());
        let request = query::PromoteWaiter { key: key.clone(), owner: owner.as_bytes().to_vec(), level };
        let responses = self.node.rpc.query_all(request).await;
        rank = [rank, best_waiter_rank(&responses)].into_iter().flatten().min();
        match (rank, responses.silent_peers.first()) {
            (Some(rank), _) => {
                stored.map_err(|error| LockError::PromotionNotStored(error.to_string()))?;
                Ok(integer(self.position_across_nodes(&key, rank, &responses.silent_peers).await))
            }
            (None, Some(node)) => Err(LockError::PeerSilent { node: node.clone(), effect: "the waiter was promoted" }),
            (None, None) => {
                // It expires if this fails.
                let _ = self.promotions.store(waiter, None, &ctx.service_link).await;
                Ok(LockReply::Nil)
            }
        }
    }

    /// `LOCK.QUEUE`: the waiters in grant order, at most `count`, and an entry without an owner for each node that did not answer.
    pub async fn list_waiters(&self, ctx: &RequestContext, key: LockKey, count: Option<u64>) -> CallResult {
        let held = self.reader.read_lock(&ctx.client_link, &key, LockAccess::Read).await?;
        let count = count.map_or(usize::MAX, |count| usize::try_from(count).unwrap_or(usize::MAX));
        let me = &self.node.membership.local_node().id;
        let mut listed: Vec<_> =
            self.local_waiters.list(&key, count).into_iter().map(|waiter| (waiter, me.clone())).collect();
        let request = query::ListWaiters { key: key.clone(), max: count };
        let clients = self.node.rpc.query_all(query::ListWaiterClients { key: key.clone(), max: count });
        let (RpcResponses { received, mut silent_peers }, clients) =
            join(self.node.rpc.query_all(request), clients).await;
        let mut last_known_rank: Option<WaiterRank> = None;
        for (node, WaiterList { is_truncated, waiters }) in received {
            let clients = clients.received.iter().filter(|(from, _)| *from == node).flat_map(|(_, rows)| &rows.0);
            let waiters = with_clients(waiters, &clients.cloned().collect());
            if let Some(last) = waiters.last().filter(|_| is_truncated) {
                last_known_rank = Some(last_known_rank.map_or(last.rank, |end| end.min(last.rank)));
            }
            listed.extend(waiters.into_iter().map(|waiter| (waiter, node.clone())));
        }
        // Only a poller has no deadline. On an undetected key, its token is data, and it may be the holder by now.
        if self.detection_table.scope_of(&key) == KeyScope::Undetected {
            let is_waiting = |token| ctx.may_see_data && held.as_ref().is_some_and(|held| held.value != token);
            listed.retain(|(waiter, _)| waiter.remaining_wait_ms.is_some() || is_waiting(waiter.owner.clone()));
        }
        listed.sort_by(|a, b| (a.0.rank, &a.1).cmp(&(b.0.rank, &b.1)));
        // If a peer truncated its list, the queue positions after its last waiter are unknown, so drop those waiters.
        listed.retain(|(waiter, _)| last_known_rank.is_none_or(|end| waiter.rank <= end));
        silent_peers.sort();
        let waiters = listed.iter().take(count).map(|(waiter, node)| waiter_reply(Some(waiter), node));
        Ok(array(waiters.chain(silent_peers.iter().map(|node| waiter_reply(None, node)))))
    }

    /// The 1-based queue position of the waiter with `rank`, counting the waiters on all nodes except the `silent` ones.
    async fn position_across_nodes(&self, key: &LockKey, rank: WaiterRank, silent: &[Arc<str>]) -> u64 {
        let local = self.local_waiters.count_ahead_of(key, rank);
        let request = query::CountWaitersAhead { key: key.clone(), rank };
        1 + local + self.node.rpc.query_all_except(request, silent).await.values().sum::<u64>()
    }

    /// Cancels the owner's wait on this node, and returns whether there was one. Calls `service` for an upstream link only if there was.
    pub fn cancel_local_waiter(&self, key: &LockKey, owner: &[u8], service: impl FnOnce() -> LinkCaller) -> bool {
        // Check and cancel atomically, so that a waiter that another worker has just granted is not reported as cancelled.
        let event = Event::Cancel(owner.into());
        let effects = self.wait_queues.dispatch_event_if(
            key,
            |queue| queue.has_cancellable_wait(owner),
            event,
            self.node.clock.now(),
        );
        let was_queued = effects.map(|effects| self.queue_driver.execute_effects(effects, key, &service())).is_some();
        self.promotions.end(key, owner);
        self.queue_driver.unconfirmed_waiters.cancel(key, owner) || was_queued
    }

    pub fn promote_local_waiter(
        &self,
        key: &LockKey,
        owner: &[u8],
        level: PriorityLevel,
        service: impl FnOnce() -> LinkCaller,
    ) -> Option<WaiterRank> {
        self.local_waiters.queued_rank(key, owner)?;
        self.promotions.promote(key, owner, level, &service());
        self.local_waiters.rank_of(key, owner)
    }

    pub fn waiters_for_peer(&self, key: &LockKey, max: usize) -> WaiterList {
        fit_into_response(&self.local_waiters.list(key, max.min(RPC_LIST_ENTRIES_MAX)), max)
    }

    pub fn clients_for_peer(&self, key: &LockKey, max: usize) -> Rows<(WaiterRank, ClientLabel)> {
        let waiters = self.local_waiters.list(key, max.min(RPC_LIST_ENTRIES_MAX));
        let clients = waiters.into_iter().filter_map(|waiter| Some((waiter.rank, waiter.client?)));
        Rows(take_up_to_bytes(clients, RPC_RESPONSE_BYTES_MAX, |(_, client)| client.as_bytes().len()).collect())
    }
}

fn best_waiter_rank(responses: &RpcResponses<Option<WaiterRank>>) -> Option<WaiterRank> {
    responses.values().flatten().min().copied()
}

/// The `LOCK.QUEUE` entry for a waiter, or for a silent node.
fn waiter_reply(waiter: Option<&Waiter>, node: &str) -> LockReply {
    let field = |read: fn(&Waiter) -> LockReply| waiter.map_or(LockReply::Nil, read);
    let [client, client_name, user] = client_fields(waiter.and_then(|waiter| waiter.client.as_ref()));
    LockReply::Map(vec![
        ("owner", field(|waiter| bulk(&waiter.owner))),
        ("priority", field(|waiter| bulk(waiter.priority.name()))),
        ("waited", field(|waiter| integer(waiter.waited_ms))),
        ("deadline", field(|waiter| waiter.remaining_wait_ms.map_or(LockReply::Nil, integer))),
        ("node", bulk(node)),
        ("meta", field(|waiter| bulk(&waiter.meta))),
        client,
        client_name,
        user,
    ])
}

/// As many of `waiters` as the size limit allows, and at least the first. The peer has asked for `count`.
fn fit_into_response(waiters: &[Waiter], count: usize) -> WaiterList {
    let size = |waiter: &&Waiter| waiter.owner.len() + waiter.meta.len();
    let listed = take_up_to_bytes(waiters, RPC_RESPONSE_BYTES_MAX, size).count().max(1);
    let to_listed = |waiter: &Waiter| ListedWaiter {
        rank: waiter.rank,
        owner: waiter.owner.clone(),
        priority: waiter.priority,
        waited_ms: waiter.waited_ms,
        remaining_wait_ms: OrEmpty(waiter.remaining_wait_ms),
        meta: waiter.meta.clone(),
    };
    WaiterList {
        is_truncated: listed < waiters.len() || (waiters.len() == RPC_LIST_ENTRIES_MAX && count > RPC_LIST_ENTRIES_MAX),
        waiters: waiters.iter().take(listed).map(to_listed).collect(),
    }
}

/// Gives each waiter the client that its node has sent for its rank.
fn with_clients(waiters: Vec<ListedWaiter>, clients: &BTreeMap<WaiterRank, ClientLabel>) -> Vec<Waiter> {
    let to_waiter = |listed: ListedWaiter| Waiter {
        rank: listed.rank,
        owner: listed.owner,
        priority: listed.priority,
        waited_ms: listed.waited_ms,
        remaining_wait_ms: listed.remaining_wait_ms.0,
        meta: listed.meta,
        client: clients.get(&listed.rank).cloned(),
    };
    waiters.into_iter().map(to_waiter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(number: u8, owner: &[u8]) -> Waiter {
        let rank = WaiterRank::parse(format!("{number:042}").as_bytes()).unwrap();
        let left_ms = (number > 1).then_some(9);
        let meta = owner.into();
        Waiter {
            rank,
            owner: owner.into(),
            priority: PriorityLevel::High,
            waited_ms: 7,
            remaining_wait_ms: left_ms,
            meta,
            client: None,
        }
    }

    /// The waiters that arrive at a peer, and whether the list is truncated.
    fn round_trip(waiters: &[Waiter], count: usize) -> (Vec<Waiter>, bool) {
        let list = fit_into_response(waiters, count);
        (with_clients(list.waiters, &BTreeMap::new()), list.is_truncated)
    }

    #[test]
    fn a_waiter_list_round_trips() {
        let waiters = vec![waiter(1, b"ann"), waiter(2, b""), waiter(3, b"\r\n\xff")];
        assert_eq!(round_trip(&waiters, 3), (waiters, false));
        assert_eq!(round_trip(&[], 3), (vec![], false));
    }

    #[test]
    fn a_list_is_cut_where_more_were_asked_for_than_it_may_hold() {
        let waiters: Vec<Waiter> = (0..RPC_LIST_ENTRIES_MAX).map(|_| waiter(1, b"x")).collect();
        let is_truncated = |waiters: &[Waiter], count| round_trip(waiters, count).1;
        assert!(!is_truncated(&waiters, RPC_LIST_ENTRIES_MAX), "the request was satisfied");
        assert!(is_truncated(&waiters, RPC_LIST_ENTRIES_MAX + 1), "there may be more");
        assert!(!is_truncated(&waiters[1..], RPC_LIST_ENTRIES_MAX + 1), "there are no more");
    }

    #[test]
    fn a_list_of_long_names_is_cut_and_says_so() {
        let waiters: Vec<Waiter> =
            (1..=3).map(|number| waiter(number, &vec![b'x'; RPC_RESPONSE_BYTES_MAX / 4])).collect();
        assert_eq!(round_trip(&waiters, 9), (waiters[..2].to_vec(), true));
        let giant = [waiter(1, &vec![b'x'; 2 * RPC_RESPONSE_BYTES_MAX])];
        assert_eq!(round_trip(&giant, 9), (giant.to_vec(), false));
    }
}

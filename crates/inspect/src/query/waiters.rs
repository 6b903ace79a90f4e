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
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::peers::{
    RPC_RESPONSE_BYTES_MAX, RpcArgs, RpcRequest, RpcResponses, encode_number, parse_number, take_up_to_bytes,
};
use lockgate_node::reply::{CallResult, LockReply, array, bulk, integer};
use lockgate_store::StoreError;

use super::clients::client_fields;
use super::local_waiters::LocalWaiters;
use crate::holders::{LockAccess, LockReader};
use lockgate_upstream::call::caller::LinkCaller;

/// Most waiters or queues in one RPC response.
pub const RPC_LIST_ENTRIES_MAX: usize = 10_000;
/// RPC fields per waiter: rank, owner, priority, time waited, time left, META.
const RPC_FIELDS_PER_WAITER: usize = 6;

/// Finds, lists, cancels and promotes the waiters of one key.
pub struct WaiterCommands {
    pub node: Arc<Node>,
    pub wait_queues: Arc<WaitQueues>,
    pub queue_driver: Arc<QueueDriver>,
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
        let mut rank = self.local_rank(&key, owner.as_bytes());
        let mut silent = Vec::new();
        if rank.is_none() {
            let responses = self
                .node
                .rpc
                .query_all(RpcRequest::RankOfWaiter { key: key.clone(), owner: owner.as_bytes().to_vec() })
                .await;
            rank = best_waiter_rank(&responses);
            silent = responses.silent_peers;
        }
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
        let responses = self
            .node
            .rpc
            .query_all(RpcRequest::CancelWaiter { key: key.clone(), owner: owner.as_bytes().to_vec() })
            .await;
        was_waiting |= responses.received.iter().any(|(_, args)| args.first().is_some_and(|arg| arg == b"1"));
        match responses.silent_peers.first() {
            Some(node) if !was_waiting => {
                Err(LockError::PeerSilent { node: node.clone(), effect: "the call was cancelled" })
            }
            _ => Ok(LockReply::Integer(i64::from(was_waiting))),
        }
    }

    /// `LOCK.PROMOTE`: the waiter's new position, or nil if the owner is not waiting.
    pub async fn promote(
        &self,
        ctx: &RequestContext,
        key: LockKey,
        owner: OwnerId,
        level: PriorityLevel,
    ) -> CallResult {
        self.reader.read_lock(&ctx.client_link, &key, LockAccess::Update).await?;
        let mut rank = self.promote_local_waiter(&key, owner.as_bytes(), level, || ctx.service_link.clone());
        let request = RpcRequest::PromoteWaiter { key: key.clone(), owner: owner.as_bytes().to_vec(), level };
        let responses = self.node.rpc.query_all(request).await;
        rank = [rank, best_waiter_rank(&responses)].into_iter().flatten().min();
        match (rank, responses.silent_peers.first()) {
            (Some(rank), _) => Ok(integer(self.position_across_nodes(&key, rank, &responses.silent_peers).await)),
            (None, Some(node)) => Err(LockError::PeerSilent { node: node.clone(), effect: "the waiter was promoted" }),
            (None, None) => Ok(LockReply::Nil),
        }
    }

    /// `LOCK.QUEUE`: the waiters in grant order, at most `count`, and an entry without an owner for each node that did not answer.
    pub async fn list_waiters(&self, ctx: &RequestContext, key: LockKey, count: Option<u64>) -> CallResult {
        let held = self.reader.read_lock(&ctx.client_link, &key, LockAccess::Read).await?;
        let count = count.map_or(usize::MAX, |count| usize::try_from(count).unwrap_or(usize::MAX));
        let me = &self.node.membership.local_node().id;
        let mut listed: Vec<_> =
            self.local_waiters(&key, count).into_iter().map(|waiter| (waiter, me.clone())).collect();
        let request = RpcRequest::ListWaiters { key: key.clone(), max: count };
        let clients = self.node.rpc.query_all(RpcRequest::ListWaiterClients { key: key.clone(), max: count });
        let (RpcResponses { received, mut silent_peers }, clients) =
            join(self.node.rpc.query_all(request), clients).await;
        let mut last_known_rank: Option<WaiterRank> = None;
        for (node, args) in received {
            let Some((mut waiters, is_truncated)) = decode_waiters(&args) else {
                silent_peers.push(node);
                continue;
            };
            if let Some((_, clients)) = clients.received.iter().find(|(from, _)| *from == node) {
                add_clients(&mut waiters, clients);
            }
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
        let local = self.local_waiters_ahead(key, rank);
        let request = RpcRequest::CountWaitersAhead { key: key.clone(), rank };
        1 + local + self.node.rpc.query_all_except(request, silent).await.sum_counts()
    }

    pub fn local_rank(&self, key: &LockKey, owner: &[u8]) -> Option<WaiterRank> {
        let poller = || self.local_waiters.unqueued_pollers(key).into_iter().find(|poller| *poller.owner == *owner);
        self.queued_rank(key, owner).or_else(|| poller().map(|poller| poller.rank))
    }

    fn queued_rank(&self, key: &LockKey, owner: &[u8]) -> Option<WaiterRank> {
        self.wait_queues.read_queue(key, |queue| queue.rank_of(owner)).flatten()
    }

    pub fn local_waiters_ahead(&self, key: &LockKey, rank: WaiterRank) -> u64 {
        let pollers = self.local_waiters.unqueued_pollers(key).iter().filter(|poller| poller.rank < rank).count();
        (self.wait_queues.read_queue(key, |queue| queue.waiters_ahead_of(rank)).unwrap_or(0) + pollers) as u64
    }

    fn local_waiters(&self, key: &LockKey, count: usize) -> Vec<Waiter> {
        let mut waiters = self.local_waiters.unqueued_pollers(key);
        waiters.extend(self.local_waiters.undetected_waiters(key));
        // A poller can enter the queue between the two reads.
        let queued =
            self.wait_queues.read_queue(key, |queue| queue.waiters(count, self.node.clock.now())).unwrap_or_default();
        waiters.retain(|poller| queued.iter().all(|waiter| waiter.owner != poller.owner));
        waiters.extend(queued);
        waiters.sort_by_key(|waiter| waiter.rank);
        waiters.truncate(count);
        waiters.iter_mut().for_each(|waiter| waiter.owner = self.local_waiters.shown_owner(key, waiter));
        waiters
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
        self.queue_driver.unconfirmed_waiters.cancel(key, owner) || was_queued
    }

    pub fn promote_local_waiter(
        &self,
        key: &LockKey,
        owner: &[u8],
        level: PriorityLevel,
        service: impl FnOnce() -> LinkCaller,
    ) -> Option<WaiterRank> {
        self.queued_rank(key, owner)?;
        self.queue_driver.apply_event(key, Event::Promote { owner: owner.into(), level }, &service());
        self.local_rank(key, owner)
    }

    pub fn encode_local_waiters(&self, key: &LockKey, max: usize) -> RpcArgs {
        encode_waiters(&self.local_waiters(key, max.min(RPC_LIST_ENTRIES_MAX)), max)
    }

    pub fn encode_local_clients(&self, key: &LockKey, max: usize) -> RpcArgs {
        encode_clients(&self.local_waiters(key, max.min(RPC_LIST_ENTRIES_MAX)))
    }
}

fn best_waiter_rank(responses: &RpcResponses) -> Option<WaiterRank> {
    responses.received.iter().filter_map(|(_, args)| WaiterRank::parse(args.first()?)).min()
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

/// Encodes a flag for whether the size limits truncated the list, followed by the waiters.
fn encode_waiters(waiters: &[Waiter], count: usize) -> RpcArgs {
    let mut args = vec![Vec::new()];
    let mut bytes = 0;
    for waiter in waiters {
        bytes += waiter.owner.len() + waiter.meta.len();
        if bytes > RPC_RESPONSE_BYTES_MAX && args.len() > 1 {
            break;
        }
        let left = waiter.remaining_wait_ms.map(encode_number).unwrap_or_default();
        let rank = waiter.rank.encode().into_bytes();
        let level = encode_number(waiter.priority.number());
        args.extend([rank, waiter.owner.to_vec(), level, encode_number(waiter.waited_ms), left, waiter.meta.to_vec()]);
    }
    let listed = args.len() / RPC_FIELDS_PER_WAITER;
    let is_truncated =
        listed < waiters.len() || (waiters.len() == RPC_LIST_ENTRIES_MAX && count > RPC_LIST_ENTRIES_MAX);
    args[0] = encode_number(u8::from(is_truncated));
    args
}

fn encode_clients(waiters: &[Waiter]) -> RpcArgs {
    let clients = waiters.iter().filter_map(|waiter| Some((waiter.rank, waiter.client.as_ref()?.as_bytes())));
    let clients = take_up_to_bytes(clients, RPC_RESPONSE_BYTES_MAX, |(_, client)| client.len());
    clients.flat_map(|(rank, client)| [rank.encode().into_bytes(), client.to_vec()]).collect()
}

/// Gives each waiter the client that its node has sent for its rank.
fn add_clients(waiters: &mut [Waiter], args: &[Vec<u8>]) {
    let clients: BTreeMap<_, _> =
        args.as_chunks::<2>().0.iter().filter_map(|pair| Some((WaiterRank::parse(&pair[0])?, &pair[1]))).collect();
    for waiter in waiters {
        waiter.client = clients.get(&waiter.rank).map(|client| ClientLabel::from_bytes(client));
    }
}

fn decode_waiters(args: &[Vec<u8>]) -> Option<(Vec<Waiter>, bool)> {
    let (is_truncated, waiters) = args.split_first()?;
    let read = |args: &[Vec<u8>]| {
        let [rank, owner, level, waited, left, meta] = args else { return None };
        Some(Waiter {
            rank: WaiterRank::parse(rank)?,
            owner: owner.as_slice().into(),
            priority: PriorityLevel::parse(level)?,
            waited_ms: parse_number(waited)?,
            remaining_wait_ms: parse_number(left),
            meta: meta.as_slice().into(),
            client: None,
        })
    };
    Some((waiters.chunks(RPC_FIELDS_PER_WAITER).map(read).collect::<Option<_>>()?, is_truncated == b"1"))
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

    #[test]
    fn a_waiter_list_round_trips() {
        let waiters = vec![waiter(1, b"ann"), waiter(2, b""), waiter(3, b"\r\n\xff")];
        assert_eq!(decode_waiters(&encode_waiters(&waiters, 3)), Some((waiters, false)));
        assert_eq!(decode_waiters(&encode_waiters(&[], 3)), Some((vec![], false)));
        assert_eq!(decode_waiters(&[]), None);
        assert_eq!(decode_waiters(&[b"0".to_vec(), b"odd".to_vec()]), None);
    }

    #[test]
    fn a_list_is_cut_where_more_were_asked_for_than_it_may_hold() {
        let waiters: Vec<Waiter> = (0..RPC_LIST_ENTRIES_MAX).map(|_| waiter(1, b"x")).collect();
        let is_truncated =
            |waiters: &[Waiter], count| decode_waiters(&encode_waiters(waiters, count)).expect("it reads back").1;
        assert!(!is_truncated(&waiters, RPC_LIST_ENTRIES_MAX), "the request was satisfied");
        assert!(is_truncated(&waiters, RPC_LIST_ENTRIES_MAX + 1), "there may be more");
        assert!(!is_truncated(&waiters[1..], RPC_LIST_ENTRIES_MAX + 1), "there are no more");
    }

    #[test]
    fn a_list_of_long_names_is_cut_and_says_so() {
        let waiters: Vec<Waiter> =
            (1..=3).map(|number| waiter(number, &vec![b'x'; RPC_RESPONSE_BYTES_MAX / 4])).collect();
        assert_eq!(decode_waiters(&encode_waiters(&waiters, 9)), Some((waiters[..2].to_vec(), true)));
        let giant = [waiter(1, &vec![b'x'; 2 * RPC_RESPONSE_BYTES_MAX])];
        assert_eq!(decode_waiters(&encode_waiters(&giant, 9)), Some((giant.to_vec(), false)));
    }
}

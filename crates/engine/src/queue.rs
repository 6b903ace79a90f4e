//! Queue commands across nodes: POSITION, QUEUE, CANCEL, PROMOTE and the waiter count. Each node knows only its own waiters and queries its
//! peers. A silent peer is left out, and named if the reply is a list.

use std::sync::Arc;

use super::deadlock::{Suspect, write_holds, write_keys};
use super::rpc::{IncomingRequest, RpcRequest, RpcResponses};
use super::{LockReply, LockService, RequestContext, holder, integer};
use lockgate_core::domain::{LockKey, OwnerId, PriorityLevel};
use lockgate_core::locks::rank::Rank;
use lockgate_core::locks::{Event, Waiter};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::unavailable;
use lockgate_store::StoreError;
use lockgate_upstream::call::Caller;

/// Most waiters in one RPC response.
pub(super) const LISTED_MAX: usize = 10_000;
/// Most bytes of owners and meta in one RPC response.
const LISTED_BYTES_MAX: usize = 1 << 20;
/// RPC arguments per waiter: rank, owner, level, time waited, time left, meta.
const ARGS_PER_WAITER: usize = 6;

/// A waiter and its node.
struct ListedWaiter {
    node: Arc<str>,
    waiter: Waiter,
}

impl LockService {
    /// `LOCK.POSITION`: 0 for the holder, the 1-based position for a waiter, or nil.
    pub(super) async fn position<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey, owner: OwnerId) -> LockReply {
        match self.is_held_by(ctx, &key, &owner).await {
            Ok(true) => return LockReply::Integer(0),
            Ok(false) => {}
            Err(error) => return LockReply::Error(error.into_error_reply()),
        }
        let (mut rank, mut silent) = (self.local_rank(&key, owner.as_bytes()), Vec::new());
        if rank.is_none() {
            let responses = self.query_peers(&key, &RpcRequest::RankOf(owner.as_bytes().into()), &[]).await;
            rank = best_rank(&responses);
            silent = responses.silent;
        }
        if let Some(rank) = rank {
            return integer(self.global_position(&key, rank, &silent).await);
        }
        // The owner may have been granted the lock between the two checks.
        match self.is_held_by(ctx, &key, &owner).await {
            Ok(true) => LockReply::Integer(0),
            Ok(false) => LockReply::Nil,
            Err(error) => LockReply::Error(error.into_error_reply()),
        }
    }

    /// A claim does not count as held.
    async fn is_held_by<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        owner: &OwnerId,
    ) -> Result<bool, StoreError> {
        let held = self.read_lock(ctx, key).await?;
        Ok(held.is_some_and(|held| !held.is_claim() && holder(&held.value) == owner.as_bytes()))
    }

    /// `LOCK.CANCEL`: 1 if the owner was waiting on any node, otherwise 0.
    pub(super) async fn cancel<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        owner: OwnerId,
    ) -> LockReply {
        if let Err(error) = self.read_lock_for_update(ctx, &key).await {
            return LockReply::Error(error.into_error_reply());
        }
        let mut was_waiting = self.cancel_local_waiter(&key, owner.as_bytes(), || ctx.service.clone());
        // The owner may also be waiting on another node.
        let responses = self.query_peers(&key, &RpcRequest::Cancel(owner.as_bytes().into()), &[]).await;
        was_waiting |= responses.received.iter().any(|(_, args)| args.first().is_some_and(|arg| arg == b"1"));
        match responses.silent.first() {
            Some(node) if !was_waiting => unknown_outcome_error(node, "the call was cancelled"),
            _ => LockReply::Integer(i64::from(was_waiting)),
        }
    }

    /// `LOCK.PROMOTE`: the waiter's new position, or nil if the owner is not waiting.
    pub async fn promote<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        owner: OwnerId,
        level: PriorityLevel,
    ) -> LockReply {
        if let Err(error) = self.read_lock_for_update(ctx, &key).await {
            return LockReply::Error(error.into_error_reply());
        }
        let mut rank = self.promote_local_waiter(&key, owner.as_bytes(), level, || ctx.service.clone());
        let request = RpcRequest::Promote(owner.as_bytes().into(), level);
        let responses = self.query_peers(&key, &request, &[]).await;
        rank = [rank, best_rank(&responses)].into_iter().flatten().min();
        match (rank, responses.silent.first()) {
            (Some(rank), _) => integer(self.global_position(&key, rank, &responses.silent).await),
            (None, Some(node)) => unknown_outcome_error(node, "the waiter was promoted"),
            (None, None) => LockReply::Nil,
        }
    }

    /// `LOCK.QUEUE`: the waiters in grant order, at most `count`, and an entry without an owner for each node that did not answer.
    pub async fn queue<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey, count: Option<u64>) -> LockReply {
        if let Err(error) = self.read_lock(ctx, &key).await {
            return LockReply::Error(error.into_error_reply());
        }
        let count = count.map_or(usize::MAX, |count| usize::try_from(count).unwrap_or(usize::MAX));
        let waiters = self.local_waiters(&key, count);
        let me = &self.nodes.me.id;
        let mut listed: Vec<ListedWaiter> =
            waiters.into_iter().map(|waiter| ListedWaiter { node: me.clone(), waiter }).collect();
        let mut responses = self.query_peers(&key, &RpcRequest::ListWaiters(count), &[]).await;
        let mut last_known_rank: Option<Rank> = None;
        for (node, args) in std::mem::take(&mut responses.received) {
            let Some((waiters, is_truncated)) = decode_waiters(&args) else {
                responses.silent.push(node);
                continue;
            };
            if let Some(last) = waiters.last().filter(|_| is_truncated) {
                last_known_rank = Some(last_known_rank.map_or(last.rank, |end| end.min(last.rank)));
            }
            listed.extend(waiters.into_iter().map(|waiter| ListedWaiter { node: node.clone(), waiter }));
        }
        if !injected_bug("skip-queue-merge-sort") {
            listed.sort_by(|a, b| (a.waiter.rank, &a.node).cmp(&(b.waiter.rank, &b.node)));
        }
        // Positions after the end of a truncated list are unknown.
        if let Some(end) = last_known_rank {
            listed.retain(|listed| listed.waiter.rank <= end);
        }
        listed.truncate(count);
        responses.silent.sort();
        let silent = responses.silent.into_iter().map(|node| entry(None, &node));
        LockReply::Array(listed.iter().map(|listed| entry(Some(&listed.waiter), &listed.node)).chain(silent).collect())
    }

    /// The number of waiters for `key` on all nodes that respond.
    pub(super) async fn count_waiters(&self, key: &LockKey) -> u64 {
        let local = self.local_waiter_count(key);
        local + sum(&self.query_peers(key, &RpcRequest::CountWaiters, &[]).await)
    }

    /// Handles a peer's request and returns the response, or `None` for a one-way request. `service` creates a link to the key's database.
    pub(super) fn handle_peer_request<C: Caller>(
        self: &Arc<Self>,
        incoming: &IncomingRequest,
        service: impl FnOnce() -> C,
    ) -> Option<Vec<Vec<u8>>> {
        let key = &incoming.key;
        let number = |number: u64| vec![number.to_string().into_bytes()];
        let rank = |rank: Option<Rank>| rank.map(|rank| rank.encode().into_bytes()).into_iter().collect();
        Some(match &incoming.request {
            RpcRequest::CountWaiters => number(self.local_waiter_count(key)),
            RpcRequest::RankOf(owner) => rank(self.local_rank(key, owner)),
            RpcRequest::CountBefore(rank) => number(self.local_count_before(key, *rank)),
            RpcRequest::ListWaiters(count) => {
                encode_waiters(&self.local_waiters(key, (*count).min(LISTED_MAX)), *count)
            }
            RpcRequest::Cancel(owner) => number(u64::from(self.cancel_local_waiter(key, owner, service))),
            RpcRequest::Promote(owner, _) if injected_bug("ignore-remote-promote") => rank(self.local_rank(key, owner)),
            RpcRequest::Promote(owner, level) => rank(self.promote_local_waiter(key, owner, *level, service)),
            RpcRequest::Released(owner, at_us) => {
                self.on_remote_release(key, owner, *at_us, service);
                return None;
            }
            RpcRequest::Forced(owner) => {
                self.keepalives.request_recheck(key, owner.as_bytes());
                return None;
            }
            RpcRequest::BlockingWaits(holds) => self.waits_blocking(holds).encode(),
            RpcRequest::LocksOfOwner(owner) => write_keys(&self.keys_held_by(owner)),
            RpcRequest::Suspect(Suspect(call)) => number(u64::from(self.on_suspected_victim(*call))),
            RpcRequest::WaitEdges => self.local_edges().encode(),
            RpcRequest::Deadlocks(count) => self.deadlocks.encode_history(*count),
            RpcRequest::Fences(ahead_us, fence) => {
                self.store.observe_fence_offset(*ahead_us, self.store.upstream_now_us());
                self.store.observe_fence(*fence, self.store.upstream_now_us());
                number(1)
            }
            RpcRequest::Resign => number(u64::from(self.nodes.request_resignation(self.now()))),
            RpcRequest::Queues(count) => self.encode_queues((*count).min(LISTED_MAX)),
            RpcRequest::InheritPositions(positions) => {
                self.inherit_positions(positions);
                Vec::new()
            }
            RpcRequest::Configure(pairs) => self.apply_peer_config(pairs, &incoming.from),
            RpcRequest::LocksOfUser(user) => write_holds(&self.holds.by_user.list(user, usize::MAX)),
        })
    }

    /// The 1-based position of `rank` across all nodes except the `silent` ones.
    async fn global_position(&self, key: &LockKey, rank: Rank, silent: &[Arc<str>]) -> u64 {
        let local = self.local_count_before(key, rank);
        if injected_bug("position-ignores-peers") {
            return 1 + local;
        }
        1 + local + sum(&self.query_peers(key, &RpcRequest::CountBefore(rank), silent).await)
    }

    /// Sends `request` to all peers but those in `except`. Unreachable or incompatible peers are reported as silent.
    pub(super) async fn query_peers(&self, key: &LockKey, request: &RpcRequest, except: &[Arc<str>]) -> RpcResponses {
        if self.nodes.is_alone() {
            return RpcResponses::default();
        }
        let (reachable, unreachable) = self.partition_peers(except);
        let mut responses = match reachable.is_empty() {
            true => RpcResponses::default(),
            false => self.nodes.rpc.call(reachable, key, request).await,
        };
        responses.silent.extend(unreachable);
        responses
    }

    /// Splits the peers, without those in `except`, into those that can be queried and those that cannot.
    pub(super) fn partition_peers(&self, except: &[Arc<str>]) -> (Vec<Arc<str>>, Vec<Arc<str>>) {
        let peers = self.nodes.peers().into_iter().filter(|(id, _)| !except.contains(id));
        let can_talk = self.nodes.can_reach_peers(self.now());
        let (reachable, unreachable): (Vec<_>, Vec<_>) = peers.partition(|(_, peer)| peer.is_compatible && can_talk);
        let names = |nodes: Vec<(Arc<str>, _)>| nodes.into_iter().map(|(id, _)| id).collect();
        (names(reachable), names(unreachable))
    }

    /// Ends the owner's calls on all peers that arrived before its release at `at_us` (upstream clock).
    pub(super) fn broadcast_release(&self, key: &LockKey, owner: &OwnerId, at_us: u64) {
        if !self.nodes.is_alone() {
            self.nodes.rpc.send_one_way(self.partition_peers(&[]).0, key, &RpcRequest::Released(owner.clone(), at_us));
        }
    }

    /// Makes the connection that renews a forced lock recheck it, on any node, so that the holder learns of the loss promptly.
    pub(super) fn broadcast_forced_release(&self, key: &LockKey, value: &[u8]) {
        let Some(owner) = OwnerId::new(holder(value)) else { return };
        self.keepalives.request_recheck(key, owner.as_bytes());
        if !self.nodes.is_alone() {
            self.nodes.rpc.send_one_way(self.partition_peers(&[]).0, key, &RpcRequest::Forced(owner));
        }
    }

    fn on_remote_release<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        owner: &OwnerId,
        at_us: u64,
        service: impl FnOnce() -> C,
    ) {
        let event = Event::ReleasedElsewhere { owner: owner.clone(), at_us };
        if let Some(effects) = self.shards.feed_if(key, |queue| queue.has_owner(owner), event, self.now()) {
            self.execute_effects(effects, key, &service());
        }
    }

    pub(super) fn local_waiter_count(&self, key: &LockKey) -> u64 {
        self.shards.read(key, |queue| queue.waiter_count()).unwrap_or(0) as u64
    }

    fn local_rank(&self, key: &LockKey, owner: &[u8]) -> Option<Rank> {
        self.shards.read(key, |queue| queue.rank_of(owner)).flatten()
    }

    fn local_count_before(&self, key: &LockKey, rank: Rank) -> u64 {
        self.shards.read(key, |queue| queue.count_before(rank)).unwrap_or(0) as u64
    }

    fn local_waiters(&self, key: &LockKey, count: usize) -> Vec<Waiter> {
        self.shards.read(key, |queue| queue.waiters(count, self.now())).unwrap_or_default()
    }

    /// Returns whether the owner was waiting. Creates a link only in that case.
    fn cancel_local_waiter<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        owner: &[u8],
        service: impl FnOnce() -> C,
    ) -> bool {
        // Check and cancel atomically: a waiter that another worker has just granted was not cancelled.
        let event = Event::Cancel(owner.into());
        let effects = self.shards.feed_if(key, |queue| queue.has_cancellable_wait(owner), event, self.now());
        effects.map(|effects| self.execute_effects(effects, key, &service())).is_some()
    }

    fn promote_local_waiter<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        owner: &[u8],
        level: PriorityLevel,
        service: impl FnOnce() -> C,
    ) -> Option<Rank> {
        self.local_rank(key, owner)?;
        self.apply_event(key, Event::Promote { owner: owner.into(), level }, &service());
        self.local_rank(key, owner)
    }
}

fn unknown_outcome_error(node: &str, what: &str) -> LockReply {
    LockReply::Error(unavailable::error_line(format_args!(
        "node '{node}' did not answer in time; it is unknown whether {what} there, check LOCK.QUEUE"
    )))
}

fn sum(responses: &RpcResponses) -> u64 {
    responses.received.iter().filter_map(|(_, args)| number(args.first()?)).sum()
}

fn best_rank(responses: &RpcResponses) -> Option<Rank> {
    responses.received.iter().filter_map(|(_, args)| Rank::parse(args.first()?)).min()
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// The `LOCK.QUEUE` entry for a waiter, or for a silent node.
fn entry(waiter: Option<&Waiter>, node: &str) -> LockReply {
    let field = |read: fn(&Waiter) -> LockReply| waiter.map_or(LockReply::Nil, read);
    LockReply::Map(vec![
        ("owner", field(|waiter| LockReply::Bulk(waiter.owner.to_vec()))),
        ("priority", field(|waiter| LockReply::Bulk(waiter.level.name().into()))),
        ("waited", field(|waiter| integer(waiter.waited_ms))),
        ("deadline", field(|waiter| waiter.remaining_ms.map_or(LockReply::Nil, integer))),
        ("node", LockReply::Bulk(node.as_bytes().to_vec())),
        ("meta", field(|waiter| LockReply::Bulk(waiter.meta.to_vec()))),
    ])
}

/// Encodes a flag for whether the size limits truncated the list, followed by the waiters.
fn encode_waiters(waiters: &[Waiter], count: usize) -> Vec<Vec<u8>> {
    let mut args = vec![Vec::new()];
    let mut bytes = 0;
    for waiter in waiters {
        bytes += waiter.owner.len() + waiter.meta.len();
        if bytes > LISTED_BYTES_MAX && args.len() > 1 {
            break;
        }
        let left = waiter.remaining_ms.map(|left_ms| left_ms.to_string()).unwrap_or_default();
        args.extend([waiter.rank.encode().into_bytes(), waiter.owner.to_vec()]);
        args.extend([waiter.level.number().to_string(), waiter.waited_ms.to_string(), left].map(String::into_bytes));
        args.push(waiter.meta.to_vec());
    }
    let listed = args.len() / ARGS_PER_WAITER;
    let is_truncated = listed < waiters.len() || (waiters.len() == LISTED_MAX && count > LISTED_MAX);
    args[0] = if is_truncated { b"1".to_vec() } else { b"0".to_vec() };
    args
}

fn decode_waiters(args: &[Vec<u8>]) -> Option<(Vec<Waiter>, bool)> {
    let (is_truncated, waiters) = args.split_first()?;
    let read = |args: &[Vec<u8>]| {
        let [rank, owner, level, waited, left, meta] = args else { return None };
        Some(Waiter {
            rank: Rank::parse(rank)?,
            owner: owner.as_slice().into(),
            level: PriorityLevel::parse(level)?,
            waited_ms: number(waited)?,
            remaining_ms: number(left),
            meta: meta.as_slice().into(),
        })
    };
    Some((waiters.chunks(ARGS_PER_WAITER).map(read).collect::<Option<_>>()?, is_truncated == b"1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(number: u8, owner: &[u8]) -> Waiter {
        let rank = Rank::parse(format!("{number:042}").as_bytes()).unwrap();
        let (left_ms, meta) = ((number > 1).then_some(9), owner.into());
        Waiter { rank, owner: owner.into(), level: PriorityLevel::High, waited_ms: 7, remaining_ms: left_ms, meta }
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
        let waiters: Vec<Waiter> = (0..LISTED_MAX).map(|_| waiter(1, b"x")).collect();
        let is_truncated =
            |waiters: &[Waiter], count| decode_waiters(&encode_waiters(waiters, count)).expect("it reads back").1;
        assert!(!is_truncated(&waiters, LISTED_MAX), "the request was satisfied");
        assert!(is_truncated(&waiters, LISTED_MAX + 1), "there may be more");
        assert!(!is_truncated(&waiters[1..], LISTED_MAX + 1), "there are no more");
    }

    #[test]
    fn a_list_of_long_names_is_cut_and_says_so() {
        let waiters: Vec<Waiter> = (1..=3).map(|number| waiter(number, &vec![b'x'; LISTED_BYTES_MAX / 4])).collect();
        assert_eq!(decode_waiters(&encode_waiters(&waiters, 9)), Some((waiters[..2].to_vec(), true)));
        let giant = [waiter(1, &vec![b'x'; 2 * LISTED_BYTES_MAX])];
        assert_eq!(decode_waiters(&encode_waiters(&giant, 9)), Some((giant.to_vec(), false)));
    }
}

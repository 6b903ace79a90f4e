//! `LOCK.POSITION`, `LOCK.QUEUE`, `LOCK.CANCEL` and `LOCK.PROMOTE`. Each node knows only its own waiters, so these commands query the
//! peers. The waiters of a peer that does not respond are left out.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, OwnerId, PriorityLevel};
use lockgate_core::locks::rank::Rank;
use lockgate_core::locks::{Event, Waiter};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::owner_of;
use lockgate_store::StoreError;
use lockgate_upstream::call::Caller;

use crate::call::{Access, QueueDriver};
use crate::context::RequestContext;
use crate::error::LockError;
use crate::peers::{Args, Origin, RESPONSE_BYTES_MAX, Request, RpcResponses, number_arg, parse_number};
use crate::reply::{CallResult, LockReply, array, bulk, integer};
use crate::shared::Shared;

/// Asks a peer for the rank (the sort key in the queue) of an owner's waiter. The response is empty if there is no such waiter.
const RANK_OF: &str = "place";
/// Asks a peer how many of its waiters are ahead of a given rank in the queue.
const COUNT_BEFORE: &str = "before";
/// Asks a peer for its waiters on a key. The argument limits their number.
const LIST_WAITERS: &str = "queue";
/// Asks a peer to cancel an owner's waiter. The response is 1, or 0 if there is no such waiter.
const CANCEL: &str = "cancel";
/// Asks a peer to set the priority of an owner's waiter. The response is the new rank, or empty if there is no such waiter.
const PROMOTE: &str = "promote";

/// Most waiters or queues in one RPC response.
pub const LISTED_MAX: usize = 10_000;
/// RPC fields per waiter: rank, owner, priority, time waited, time left, META.
const ARGS_PER_WAITER: usize = 6;

/// Finds, lists, cancels and promotes the waiters of one key.
pub struct QueueQueries {
    pub shared: Arc<Shared>,
    pub queues: Arc<QueueDriver>,
}

impl QueueQueries {
    /// `LOCK.POSITION`: 0 for the holder, the 1-based position for a waiter, or nil.
    pub async fn position<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey, owner: OwnerId) -> CallResult {
        if self.check_holder(&ctx.caller, &key, &owner).await? {
            return Ok(LockReply::Integer(0));
        }
        let (mut rank, mut silent) = (self.local_rank(&key, owner.as_bytes()), Vec::new());
        if rank.is_none() {
            let responses = self.shared.rpc.query(Request::for_key(RANK_OF, &key, [owner.as_bytes().to_vec()])).await;
            rank = best_rank(&responses);
            silent = responses.silent;
        }
        if let Some(rank) = rank {
            return Ok(integer(self.global_position(&key, rank, &silent).await));
        }
        // The owner may have been granted the lock between the two checks.
        Ok(if self.check_holder(&ctx.caller, &key, &owner).await? { LockReply::Integer(0) } else { LockReply::Nil })
    }

    /// Whether `owner` holds the lock. A claim (a short reservation for a waiter) does not count.
    async fn check_holder<C: Caller>(&self, caller: &C, key: &LockKey, owner: &OwnerId) -> Result<bool, StoreError> {
        let held = self.queues.read_lock(caller, key, Access::Read).await?;
        Ok(held.is_some_and(|held| !held.is_claim() && owner_of(&held.value) == owner.as_bytes()))
    }

    /// `LOCK.CANCEL`: 1 if the owner was waiting on any node, otherwise 0.
    pub async fn cancel<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey, owner: OwnerId) -> CallResult {
        self.queues.read_lock(&ctx.caller, &key, Access::Update).await?;
        let mut was_waiting = self.cancel_local_waiter(&key, owner.as_bytes(), || ctx.service.clone());
        // The owner may also be waiting on another node.
        let responses = self.shared.rpc.query(Request::for_key(CANCEL, &key, [owner.as_bytes().to_vec()])).await;
        was_waiting |= responses.received.iter().any(|(_, args)| args.first().is_some_and(|arg| arg == b"1"));
        match responses.silent.first() {
            Some(node) if !was_waiting => {
                Err(LockError::PeerSilent { node: node.clone(), effect: "the call was cancelled" })
            }
            _ => Ok(LockReply::Integer(i64::from(was_waiting))),
        }
    }

    /// `LOCK.PROMOTE`: the waiter's new position, or nil if the owner is not waiting.
    pub async fn promote<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: LockKey,
        owner: OwnerId,
        level: PriorityLevel,
    ) -> CallResult {
        self.queues.read_lock(&ctx.caller, &key, Access::Update).await?;
        let mut rank = self.promote_local_waiter(&key, owner.as_bytes(), level, || ctx.service.clone());
        let request = Request::for_key(PROMOTE, &key, [owner.as_bytes().to_vec(), number_arg(level.number())]);
        let responses = self.shared.rpc.query(request).await;
        rank = [rank, best_rank(&responses)].into_iter().flatten().min();
        match (rank, responses.silent.first()) {
            (Some(rank), _) => Ok(integer(self.global_position(&key, rank, &responses.silent).await)),
            (None, Some(node)) => Err(LockError::PeerSilent { node: node.clone(), effect: "the waiter was promoted" }),
            (None, None) => Ok(LockReply::Nil),
        }
    }

    /// `LOCK.QUEUE`: the waiters in grant order, at most `count`, and an entry without an owner for each node that did not answer.
    pub async fn queue<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey, count: Option<u64>) -> CallResult {
        self.queues.read_lock(&ctx.caller, &key, Access::Read).await?;
        let count = count.map_or(usize::MAX, |count| usize::try_from(count).unwrap_or(usize::MAX));
        let me = &self.shared.membership.me().id;
        let mut listed: Vec<_> =
            self.local_waiters(&key, count).into_iter().map(|waiter| (waiter, me.clone())).collect();
        let request = Request::for_key(LIST_WAITERS, &key, [number_arg(count)]);
        let RpcResponses { received, mut silent } = self.shared.rpc.query(request).await;
        let mut last_known_rank: Option<Rank> = None;
        for (node, args) in received {
            let Some((waiters, is_truncated)) = decode_waiters(&args) else {
                silent.push(node);
                continue;
            };
            if let Some(last) = waiters.last().filter(|_| is_truncated) {
                last_known_rank = Some(last_known_rank.map_or(last.rank, |end| end.min(last.rank)));
            }
            listed.extend(waiters.into_iter().map(|waiter| (waiter, node.clone())));
        }
        if !injected_bug("skip-queue-merge-sort") {
            listed.sort_by(|a, b| (a.0.rank, &a.1).cmp(&(b.0.rank, &b.1)));
        }
        // If a peer truncated its list, the queue positions after its last waiter are unknown, so drop those waiters.
        listed.retain(|(waiter, _)| last_known_rank.is_none_or(|end| waiter.rank <= end));
        silent.sort();
        let waiters = listed.iter().take(count).map(|(waiter, node)| entry(Some(waiter), node));
        Ok(array(waiters.chain(silent.iter().map(|node| entry(None, node)))))
    }

    /// The 1-based queue position of the waiter with `rank`, counting the waiters on all nodes except the `silent` ones.
    async fn global_position(&self, key: &LockKey, rank: Rank, silent: &[Arc<str>]) -> u64 {
        let local = self.local_count_before(key, rank);
        if injected_bug("position-ignores-peers") {
            return 1 + local;
        }
        let request = Request::for_key(COUNT_BEFORE, key, [rank.encode().into_bytes()]);
        1 + local + self.shared.rpc.query_except(request, silent).await.sum()
    }

    fn local_rank(&self, key: &LockKey, owner: &[u8]) -> Option<Rank> {
        self.shared.shards.read(key, |queue| queue.rank_of(owner)).flatten()
    }

    fn local_count_before(&self, key: &LockKey, rank: Rank) -> u64 {
        self.shared.shards.read(key, |queue| queue.count_before(rank)).unwrap_or(0) as u64
    }

    fn local_waiters(&self, key: &LockKey, count: usize) -> Vec<Waiter> {
        self.shared.shards.read(key, |queue| queue.waiters(count, self.shared.now())).unwrap_or_default()
    }

    /// Cancels the owner's wait on this node, and returns whether there was one. Calls `service` for an upstream link only if there was.
    fn cancel_local_waiter<C: Caller>(&self, key: &LockKey, owner: &[u8], service: impl FnOnce() -> C) -> bool {
        // Check and cancel atomically, so that a waiter that another worker has just granted is not reported as cancelled.
        let (Shared { shards, clock, .. }, event) = (&*self.shared, Event::Cancel(owner.into()));
        let effects = shards.feed_if(key, |queue| queue.has_cancellable_wait(owner), event, clock.now());
        effects.map(|effects| self.queues.execute_effects(effects, key, &service())).is_some()
    }

    fn promote_local_waiter<C: Caller>(
        &self,
        key: &LockKey,
        owner: &[u8],
        level: PriorityLevel,
        service: impl FnOnce() -> C,
    ) -> Option<Rank> {
        self.local_rank(key, owner)?;
        self.queues.apply_event(key, Event::Promote { owner: owner.into(), level }, &service());
        self.local_rank(key, owner)
    }

    pub(crate) fn answer_peer(&self, request: &Request, origin: &Origin<'_>) -> Option<Args> {
        let service = || origin.router.service_caller(request.key.db);
        let (key, arg) = (&request.key, request.arg(0)?);
        let rank = |rank: Option<Rank>| rank.map(|rank| rank.encode().into_bytes()).into_iter().collect();
        Some(match &*request.method {
            RANK_OF => rank(self.local_rank(key, arg)),
            COUNT_BEFORE => vec![number_arg(self.local_count_before(key, Rank::parse(arg)?))],
            LIST_WAITERS => {
                let count: usize = parse_number(arg)?;
                encode_waiters(&self.local_waiters(key, count.min(LISTED_MAX)), count)
            }
            CANCEL => vec![number_arg(u8::from(self.cancel_local_waiter(key, arg, service)))],
            PROMOTE if injected_bug("ignore-remote-promote") => rank(self.local_rank(key, arg)),
            PROMOTE => rank(self.promote_local_waiter(key, arg, PriorityLevel::parse(request.arg(1)?)?, service)),
            _ => return None,
        })
    }
}

fn best_rank(responses: &RpcResponses) -> Option<Rank> {
    responses.received.iter().filter_map(|(_, args)| Rank::parse(args.first()?)).min()
}

/// The `LOCK.QUEUE` entry for a waiter, or for a silent node.
fn entry(waiter: Option<&Waiter>, node: &str) -> LockReply {
    let field = |read: fn(&Waiter) -> LockReply| waiter.map_or(LockReply::Nil, read);
    LockReply::Map(vec![
        ("owner", field(|waiter| bulk(&waiter.owner))),
        ("priority", field(|waiter| bulk(waiter.level.name()))),
        ("waited", field(|waiter| integer(waiter.waited_ms))),
        ("deadline", field(|waiter| waiter.remaining_ms.map_or(LockReply::Nil, integer))),
        ("node", bulk(node)),
        ("meta", field(|waiter| bulk(&waiter.meta))),
    ])
}

/// Encodes a flag for whether the size limits truncated the list, followed by the waiters.
fn encode_waiters(waiters: &[Waiter], count: usize) -> Args {
    let mut args = vec![Vec::new()];
    let mut bytes = 0;
    for waiter in waiters {
        bytes += waiter.owner.len() + waiter.meta.len();
        if bytes > RESPONSE_BYTES_MAX && args.len() > 1 {
            break;
        }
        let left = waiter.remaining_ms.map(number_arg).unwrap_or_default();
        let (rank, level) = (waiter.rank.encode().into_bytes(), number_arg(waiter.level.number()));
        args.extend([rank, waiter.owner.to_vec(), level, number_arg(waiter.waited_ms), left, waiter.meta.to_vec()]);
    }
    let listed = args.len() / ARGS_PER_WAITER;
    let is_truncated = listed < waiters.len() || (waiters.len() == LISTED_MAX && count > LISTED_MAX);
    args[0] = number_arg(u8::from(is_truncated));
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
            waited_ms: parse_number(waited)?,
            remaining_ms: parse_number(left),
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
        let waiters: Vec<Waiter> = (1..=3).map(|number| waiter(number, &vec![b'x'; RESPONSE_BYTES_MAX / 4])).collect();
        assert_eq!(decode_waiters(&encode_waiters(&waiters, 9)), Some((waiters[..2].to_vec(), true)));
        let giant = [waiter(1, &vec![b'x'; 2 * RESPONSE_BYTES_MAX])];
        assert_eq!(decode_waiters(&encode_waiters(&giant, 9)), Some((giant.to_vec(), false)));
    }
}

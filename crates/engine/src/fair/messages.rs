//! The node messages of `fair` rules. None has a response, and a lost one costs only order.

use super::key_state::KeyEvent;
use crate::peers::{PeerRpc, RpcArgs, RpcRequest, encode_number};
use lockgate_core::domain::{LockKey, MonotonicTime, Resp};
use lockgate_core::fair::{AwaitedPoller, ContenderId, Due, LockScriptShape, RefusalReply, ScriptDigest};

/// A [`HeadMessage`].
pub(super) const RPC_FIRST_POLLER: &str = "poller";
/// Says how many members a key has after a release, whether it is a hash or sorted set, and for how many µs it was held.
pub(super) const RPC_KEY_SIZE: &str = "size";
/// Says that the sender has `LOCK.*` waiters for a key with pollers.
pub(super) const RPC_LOCK_WAITERS: &str = "lock-waiters";
/// Describes a lock script: its digest and the words of its [`LockScriptShape`].
pub(super) const RPC_LOCK_SCRIPT: &str = "script";

/// How long a node of format 2 is to wait for a poller that a message wakes.
const MESSAGE_DUE_MS: u64 = 100;

/// Names the sender's first poller of a key. Format 2 has the first four arguments, and those of an absent poller are empty.
///
/// | Argument | Meaning |
/// |---|---|
/// | 0 | 1 after a grant, 2 if the lock was just seen held, otherwise 0 |
/// | 1 | the poller's first attempt, in Unix µs |
/// | 2 | 0 if it sleeps, 1 if its retry is delayed, 2 if it waits for a message |
/// | 3, 4 | in how many ms it is overdue, and is expected at the latest |
/// | 5 to 8 | its [`ContenderId`] |
/// | 9 | the reply with which its script refuses |
/// | 10 | the mean sleep of the sender's pollers, in µs |
/// | 11 | the hash of the granted token |
pub(super) struct HeadMessage {
    pub event: Option<KeyEvent>,
    pub head: Option<AwaitedPoller>,
    pub refusal_reply: Option<RefusalReply>,
    pub mean_sleep_us: u64,
}

impl HeadMessage {
    pub fn encode(&self, key: &LockKey, now: MonotonicTime) -> RpcRequest {
        let (event, granted_hash) = match self.event {
            None => (0u64, 0),
            Some(KeyEvent::Granted { token_hash }) => (1, token_hash),
            Some(KeyEvent::SeenHeld) => (2, 0),
        };
        let in_ms = |at: MonotonicTime| at.micros_since(now).div_ceil(1000);
        let head = self.head.map(|AwaitedPoller { id, arrival_us, due, .. }| {
            let [kind, overdue_ms, latest_ms] = match due {
                Due::Sleeping { latest_at, overdue_at } => [0, in_ms(overdue_at), in_ms(latest_at)],
                Due::Delayed { until } => [1, in_ms(until), 0],
                Due::OnMessage => [2, MESSAGE_DUE_MS, 0],
            };
            [arrival_us, kind, overdue_ms, latest_ms, id.token_hash, id.process_hash, id.script, id.is_reader.into()]
                .map(encode_number)
        });
        let mut args: RpcArgs = vec![encode_number(event)];
        args.extend(head.unwrap_or_default());
        args.push(self.refusal_reply.map(|reply| reply.encode(Resp::V2, 0)).unwrap_or_default());
        args.extend([self.mean_sleep_us, granted_hash].map(encode_number));
        RpcRequest::for_key(RPC_FIRST_POLLER, key, args)
    }

    /// `upstream_now_us` is `now` by the upstream's clock.
    pub fn decode(request: &RpcRequest, now: MonotonicTime, upstream_now_us: u64) -> HeadMessage {
        let number = |index| request.numeric_arg::<u64>(index);
        let or_zero = |index| number(index).unwrap_or(0);
        let head = || {
            let arrival_us = number(1)?;
            let overdue_at = now.plus_ms(number(3)?);
            let due = match number(2)? {
                1 => Due::Delayed { until: overdue_at },
                2 => Due::OnMessage,
                _ => Due::Sleeping { latest_at: number(4).map_or(overdue_at, |ms| now.plus_ms(ms)), overdue_at },
            };
            let id = ContenderId {
                token_hash: or_zero(5),
                process_hash: or_zero(6),
                script: or_zero(7),
                is_reader: or_zero(8) == 1,
            };
            let arrived_at = MonotonicTime(now.0.saturating_sub(upstream_now_us.saturating_sub(arrival_us)));
            Some(AwaitedPoller { id, arrival_us, arrived_at, due })
        };
        let event = match number(0) {
            Some(1) => Some(KeyEvent::Granted { token_hash: number(11).unwrap_or(u64::MAX) }),
            Some(2) => Some(KeyEvent::SeenHeld),
            _ => None,
        };
        let refusal_reply = request.arg(9).and_then(RefusalReply::parse);
        HeadMessage { event, head: head(), refusal_reply, mean_sleep_us: or_zero(10) }
    }
}

pub fn announce_lock_script(rpc: &PeerRpc, digest: ScriptDigest, shape: LockScriptShape) {
    rpc.broadcast(&RpcRequest::new(RPC_LOCK_SCRIPT, [&[digest.to_vec()][..], &shape.to_words()].concat()));
}

pub(super) fn decode_lock_script(request: &RpcRequest) -> Option<(ScriptDigest, LockScriptShape)> {
    Some((request.arg(0)?.try_into().ok()?, LockScriptShape::from_words(&request.args[1..])?))
}

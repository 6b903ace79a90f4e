//! The node messages of `fair` rules. None has a response, and a lost one costs only order.

use crate::peers::{RpcArgs, RpcRequest, encode_number};
use crate::shared::NodeContext;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::{HeadPoller, LockScriptShape, ScriptDigest};

/// Names the sender's first poller of a key: whether a lock was just granted, then nothing or its arrival, whether it is held, and in how
/// many ms it is due.
pub(super) const RPC_FIRST_POLLER: &str = "poller";
/// Says how many members a key has after a client's command.
pub(super) const RPC_KEY_SIZE: &str = "size";
/// Describes a lock script: its digest and the words of its [`LockScriptShape`].
pub(super) const RPC_LOCK_SCRIPT: &str = "script";

pub(super) struct HeadMessage {
    pub head: Option<HeadPoller>,
    pub is_granted: bool,
}

impl HeadMessage {
    pub fn encode(&self, key: &LockKey, now: MonotonicTime) -> RpcRequest {
        let head = self.head.map(|head| [head.arrival_us, head.is_held.into(), head.due_at.micros_since(now) / 1000]);
        let numbers = [u64::from(self.is_granted)].into_iter().chain(head.into_iter().flatten());
        RpcRequest::for_key(RPC_FIRST_POLLER, key, numbers.map(encode_number).collect::<RpcArgs>())
    }

    pub fn decode(request: &RpcRequest, now: MonotonicTime) -> HeadMessage {
        let number = |index| request.numeric_arg::<u64>(index);
        let head =
            || Some(HeadPoller { arrival_us: number(1)?, is_held: number(2)? == 1, due_at: now.plus_ms(number(3)?) });
        HeadMessage { head: head(), is_granted: number(0) == Some(1) }
    }
}

pub(super) fn announce_size(shared: &NodeContext, key: &LockKey, size: u32) {
    shared.rpc.broadcast(&RpcRequest::for_key(RPC_KEY_SIZE, key, [encode_number(size)]));
}

pub fn announce_lock_script(shared: &NodeContext, digest: ScriptDigest, shape: LockScriptShape) {
    shared.rpc.broadcast(&RpcRequest::new(RPC_LOCK_SCRIPT, [&[digest.to_vec()][..], &shape.to_words()].concat()));
}

pub(super) fn decode_lock_script(request: &RpcRequest) -> Option<(ScriptDigest, LockScriptShape)> {
    Some((request.arg(0)?.try_into().ok()?, LockScriptShape::from_words(&request.args[1..])?))
}

//! Applies the peers' messages about pollers and scripts.

use super::keys::update_fair_key;
use super::messages::{HeadMessage, RPC_FIRST_POLLER, RPC_KEY_SIZE, RPC_LOCK_SCRIPT, decode_lock_script};
use crate::peers::{RpcArgs, RpcOrigin, RpcRequest};
use crate::shared::NodeContext;
use lockgate_core::fair::ScriptRole;

pub fn answer_peer_rpc(shared: &NodeContext, request: &RpcRequest, origin: &RpcOrigin<'_>) -> Option<RpcArgs> {
    let (key, now) = (&request.key, shared.now());
    match &*request.method {
        RPC_FIRST_POLLER => {
            let HeadMessage { head, is_granted } = HeadMessage::decode(request, now);
            let head = head.filter(|_| shared.fair.reserve_room());
            update_fair_key(shared, key, |state| {
                state.queue.set_peer_head(origin.sender_id, head);
                if is_granted {
                    state.queue.on_grant(now);
                }
            });
        }
        RPC_KEY_SIZE => {
            let size = request.numeric_arg(0)?;
            update_fair_key(shared, key, |state| state.queue.on_size_read(size, now, now));
        }
        RPC_LOCK_SCRIPT => {
            let (digest, shape) = decode_lock_script(request)?;
            shared.fair.learn_script(digest, ScriptRole::Lock, shape);
        }
        _ => {}
    }
    None
}

//! What the queries about clients have in common: the fields in replies, and the peers that can answer.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;

use crate::peers::{RpcRequest, RpcResponses};
use crate::reply::{LockReply, bulk};
use crate::shared::NodeContext;

/// The fields `client`, `client_name` and `user`.
pub fn client_fields(client: Option<&ClientLabel>) -> [(&'static str, LockReply); 3] {
    let fields = client.map(ClientLabel::fields).unwrap_or_default();
    let [address, name, user] = fields.map(|field| field.map_or(LockReply::Nil, bulk));
    [("client", address), ("client_name", name), ("user", user)]
}

/// Sends `request` to all peers except those of format 1. Those would not respond, so they are reported as silent at once.
pub async fn query_current_peers(shared: &NodeContext, request: RpcRequest) -> RpcResponses {
    let old_peers = shared.membership.peers().into_iter().filter(|(_, peer)| peer.format_version < 2);
    let old_peers: Vec<Arc<str>> = old_peers.map(|(id, _)| id).collect();
    let mut responses = shared.rpc.query_all_except(request, &old_peers).await;
    responses.silent_peers.extend(old_peers);
    responses
}

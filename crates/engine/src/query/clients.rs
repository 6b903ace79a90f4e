//! What the queries about clients have in common: the fields in replies, and the peers that can answer.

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

/// Sends `request` to all peers except those of format 1.
pub async fn query_current_peers(shared: &NodeContext, request: RpcRequest) -> RpcResponses {
    shared.rpc.query_since_format(2, request).await
}

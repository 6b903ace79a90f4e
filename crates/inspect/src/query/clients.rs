//! The fields that describe a client in replies.
//!
//! Only a lock's node knows its client, and for a `SET NX` lock also its time and node. They are nil if that node does not answer, or if a
//! value of under 16 bytes was extended through another node.

use lockgate_core::client::ClientLabel;
use lockgate_node::reply::{LockReply, bulk};

/// The fields `client`, `client_name` and `user`.
pub fn client_fields(client: Option<&ClientLabel>) -> [(&'static str, LockReply); 3] {
    let fields = client.map(ClientLabel::fields).unwrap_or_default();
    let [address, name, user] = fields.map(|field| field.map_or(LockReply::Nil, bulk));
    [("client", address), ("client_name", name), ("user", user)]
}

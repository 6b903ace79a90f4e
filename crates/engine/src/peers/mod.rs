//! What nodes do together: discovery, RPC, leadership, and the features that exist only between nodes.

mod cleanup;
mod configure;
mod inherited_positions;
mod leadership;
mod membership;
mod presence;
mod roster;
mod rpc;
pub mod signing;
mod wire;

pub use cleanup::QueueCleanup;
pub use configure::PeerConfig;
pub use inherited_positions::{InheritedPositions, send_positions};
pub use leadership::Leadership;
pub use membership::Membership;
pub use presence::{FORMAT, Load, LocalNode, Peer};
pub use roster::{Introduction, MessageAction};
pub use rpc::{PeerRpc, RESPONSE_TIMEOUT, RpcResponses};
pub use signing::SigningKey;
pub use wire::{
    Args, Origin, PeerHandler, RESPONSE_BYTES_MAX, Request, RpcMessage, number_arg, parse_number, take_bytes,
};

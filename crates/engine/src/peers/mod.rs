//! What nodes do together: discovery, RPC, leadership, and the features that exist only between nodes.

pub mod cleanup;
pub mod configure;
pub mod inherited_positions;
pub mod leadership;
mod lost_nodes;
pub mod membership;
pub mod presence;
pub mod roster;
pub mod rpc;
pub mod signing;
pub mod wire;

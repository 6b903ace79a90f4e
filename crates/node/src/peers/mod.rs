//! How nodes find and reach each other: the membership protocol, signed messages, and the requests of all features.

mod configure;
mod crashed_nodes;
mod directory;
mod field;
mod holds;
mod introductions;
mod membership;
mod presence;
mod request;
pub mod response;
mod roster;
mod rpc;
mod short_message;
pub mod signing;
mod size;
mod wire;

pub use configure::PeerConfigSync;
pub use directory::{DirectoryEntry, DiscoveryClients, DiscoveryState};
pub use field::{Field, Numbers, OrEmpty, Rows, parse_number};
pub use introductions::PendingIntroductions;
pub use membership::Membership;
pub use presence::{DATA_FORMAT_VERSION, LocalNode, NodeStatus, Peer, PeerIntroduction};
pub use request::{
    HistorySearch, HoldNotice, ListVersion, LockReading, Poller, PollerReport, Query, ReleaseNotice, RpcRequest,
    StoredLists, TokenUse, WaitNotice, WaiterPosition, WantsResponse, query,
};
pub use roster::{EndedRun, NodeMessageAction, run_name};
pub use rpc::{PeerRpc, PeerRpcHandler, RPC_TIMEOUT, RpcOrigin, RpcResponses};
pub use short_message::ShortMessage;
pub use signing::SigningKey;
pub use size::{RPC_RESPONSE_BYTES_MAX, take_up_to_bytes};
pub use wire::RpcMessage;

//! What the follower of a master, its recoveries and their rounds use.

use std::sync::Arc;

use lockgate_store::Store;
use lockgate_telemetry::events::EventHub;

use super::messages::ReclaimPeers;
use crate::clock::Clock;
use crate::compatibility::UpstreamCompatibility;
use crate::keepalives::KeepaliveRegistry;
use crate::peers::Membership;
use crate::reclaim_state::ReclaimState;
use crate::settings::LockSettings;

pub struct Reclaimer {
    pub clock: Clock,
    pub settings: Arc<LockSettings>,
    pub store: Arc<Store>,
    pub membership: Arc<Membership>,
    pub peers: Arc<ReclaimPeers>,
    pub state: Arc<ReclaimState>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub compatibility: Arc<UpstreamCompatibility>,
    pub events: Arc<EventHub>,
}

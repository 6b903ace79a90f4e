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

/// A dead peer that stays silent for this long, and for the grace period, is taken to have ended.
const GONE_AFTER_MS: u64 = 30_000;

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

impl Reclaimer {
    /// Whether `node` is known to have ended, so that waiting for it is useless.
    pub fn is_node_gone(&self, node: &str) -> bool {
        let own_name = self.peers.own_name();
        let peers = self.membership.roster();
        if self.settings.is_upstream_embedded && peers.peers().is_empty() {
            return node != own_name;
        }
        peers.is_gone(node, GONE_AFTER_MS + self.settings.failover.grace_ms, self.clock.now())
    }
}

//! The state and services that all components of a node have in common.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::detect::KeyScope;
use lockgate_core::domain::LockKey;
use lockgate_core::domain::{CallId, MonotonicTime};
use lockgate_store::ChangeHints;
use lockgate_store::Store;
use lockgate_telemetry::events::EventHub;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::confirmation::MasterConfirmation;

use crate::call::WaitQueues;
use crate::clock::Clock;
use crate::detection::DetectionTable;
use crate::error::LockError;
use crate::fair::FairTable;
use crate::health::UpstreamCompatibility;
use crate::holds::HoldRegistry;
use crate::peers::{InheritedQueuePositions, LocalNode, Membership, NodeStatus, PeerRpc};
use crate::reclaim_state::{ReclaimState, ReclaimStatus};
use crate::renewal::KeepaliveRegistry;
use crate::settings::MasterMode;
use crate::settings::{LockKeyRules, LockSettings};
use crate::stats::LockStats;
use crate::tasks::BackgroundTasks;
use crate::unlisted::UnlistedLocks;
use lockgate_core::text::escape;

/// Renewed locks may use this multiple of the memory limit for waiting calls.
pub const RENEWAL_TO_WAITER_MEMORY_RATIO: u64 = 16;

/// The services that all components of a node share. No service refers back to a component.
pub struct NodeContext {
    pub clock: Clock,
    pub settings: Arc<LockSettings>,
    pub store: Store,
    pub shards: WaitQueues,
    pub call_ids: CallIdGenerator,
    pub tasks: Arc<BackgroundTasks>,
    pub compatibility: UpstreamCompatibility,
    pub events: Arc<EventHub>,
    pub keepalives: KeepaliveRegistry,
    pub master_confirmation: Arc<MasterConfirmation>,
    pub membership: Arc<Membership>,
    pub rpc: PeerRpc,
    pub inherited_positions: InheritedQueuePositions,
    pub holds: Arc<HoldRegistry>,
    pub stats: LockStats,
    pub reclaim: ReclaimState,
    pub fair: FairTable,
    pub detection: DetectionTable,
    pub unlisted: UnlistedLocks,
}

impl NodeContext {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let (clock, settings) = (Clock::start(settings.clock.clone()), Arc::new(settings));
        let now_us = clock.unix_us_at(MonotonicTime::default());
        // A control character in the node name could end its field in a lock value.
        let node: Arc<str> = settings.node_id.replace(char::is_control, "").into();
        let store = Store::new(node.clone(), settings.clock.clone(), settings.queue_ttl_ms())
            .with_key_layout(settings.key_layout)
            .with_lease_registry(settings.lease_registry());
        store.freezes().require_load();
        store.set_restart_guard_ms(settings.restart_quarantine_ms());
        let shards = WaitQueues::new(settings.queue_settings(), settings.waiter_bytes_max);
        shards.set_waiting_allowed(settings.lock_keys.read(LockKeyRules::allows_waiting), MonotonicTime::default());
        let events = EventHub::new(node.clone(), settings.event_buffer_size);
        let me = LocalNode {
            id: node,
            run_id: now_us,
            started_at_ms: now_us / 1000,
            address: settings.advertised_address.as_str().into(),
            tls_address: settings.advertised_tls_address.as_str().into(),
            heartbeat_interval_ms: settings.heartbeat_ms.max(1),
            peer_timeout_ms: settings.node_timeout_ms.max(1),
        };
        let membership = Arc::new(Membership::new(me, settings.signing_key.clone()));
        let holds = Arc::new(HoldRegistry::new(clock.clone(), settings.clone()));
        let master_confirmation = Arc::new(MasterConfirmation::new(clock.origin(), settings.failover.grace_ms));
        Arc::new(NodeContext {
            store,
            shards,
            call_ids: CallIdGenerator(AtomicU64::new(now_us)),
            tasks: Arc::default(),
            compatibility: UpstreamCompatibility::default(),
            reclaim: ReclaimState::default(),
            fair: FairTable::new(settings.fair_bytes_max),
            detection: DetectionTable::new(settings.fair_bytes_max),
            unlisted: UnlistedLocks::default(),
            keepalives: KeepaliveRegistry::new(
                settings.waiter_bytes_max.saturating_mul(RENEWAL_TO_WAITER_MEMORY_RATIO),
            )
            .with_confirmation(master_confirmation.clone(), settings.required_replicas),
            master_confirmation,
            rpc: PeerRpc::new(clock.clone(), membership.clone()),
            inherited_positions: InheritedQueuePositions::default(),
            stats: LockStats::new(clock.clone(), events.clone(), holds.clone()),
            clock,
            settings,
            events,
            membership,
            holds,
        })
    }

    /// `None` while the upstream reports changes itself.
    #[inline]
    pub fn change_hints(&self) -> Option<&ChangeHints> {
        self.store.capabilities().lacks(Capability::Tracking).then(|| self.store.change_hints())
    }

    pub fn now(&self) -> MonotonicTime {
        self.clock.now()
    }

    /// Whether the audit log is full or broken, and configured to block lock changes.
    pub fn is_audit_blocked(&self) -> bool {
        self.events.audit().is_some_and(|audit| audit.should_refuse_commands())
    }

    /// What the rules and the detected families say about `key`.
    pub fn key_scope(&self, key: &LockKey) -> KeyScope {
        self.settings.lock_keys.read(|rules| self.detection.key_scope(rules, key.db, &key.name))
    }

    /// Whether sessions read what any command has done to a library's lock, also to its lease. On a quorum they only see it end.
    pub fn observes_lease_writes(&self) -> bool {
        self.settings.master_mode == MasterMode::One
    }

    pub fn report_peers_to_registry(&self) {
        let (roster, leases) = (self.membership.roster(), self.store.leases());
        leases.set_knows_other_nodes(!roster.peers().is_empty());
        leases.set_has_peers(roster.has_lease_keepers());
    }

    /// Refuses `feature` while a node of format 1 is alive.
    pub fn require_format_2(&self, feature: &'static str) -> Result<(), LockError> {
        let roster = self.membership.roster();
        let old_peer = roster.peers().iter().find(|(_, peer)| peer.format_version < 2);
        old_peer.map_or(Ok(()), |(node, _)| Err(LockError::NodeTooOld { node: escape(&**node), feature }))
    }

    pub fn reclaim_status(&self) -> ReclaimStatus {
        let old_peers = self.membership.peers().into_iter().filter(|(_, peer)| peer.format_version < 2);
        self.reclaim.status(self.store.leases(), old_peers.map(|(id, _)| id.to_string()).collect())
    }

    /// The statistics and fence state that this node sends in its heartbeats.
    pub fn node_status(&self) -> NodeStatus {
        let (fence_offset_us, max_fence) =
            (self.store.fences().failover_offset_us(), self.store.fences().max_seen_fence());
        let (waiters, renewed_locks) = (self.shards.total_waiters(), self.keepalives.count() as u64);
        NodeStatus {
            waiters,
            renewed_locks,
            fence_offset_us,
            max_fence,
            keeps_leases: self.store.leases().is_in_use(),
            subscribed_event_mask: self.events.local_subscriber_mask(),
        }
    }
}

/// Issues IDs that are unique across restarts, because they start at the clock's time in µs. All workers write the counter, so it has a
/// cache line of its own.
#[repr(align(64))]
pub struct CallIdGenerator(AtomicU64);

impl CallIdGenerator {
    pub fn next(&self) -> CallId {
        CallId(self.0.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

//! The state and services that all components of a node have in common.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::{CallId, MonotonicTime};
use lockgate_store::Store;
use lockgate_telemetry::events::EventHub;

use crate::call::Shards;
use crate::clock::Clock;
use crate::health::Compatibility;
use crate::holds::Holds;
use crate::peers::{InheritedPositions, Load, LocalNode, Membership, PeerRpc};
use crate::renewal::KeepaliveRegistry;
use crate::settings::{LockSettings, Rules};
use crate::stats::Stats;
use crate::tasks::BackgroundTasks;

/// Renewed locks may use this multiple of the memory limit for waiting calls.
pub const RENEWAL_MEMORY_FACTOR: u64 = 16;

/// The services that all components of a node share. No service refers back to a component.
pub struct Shared {
    pub clock: Clock,
    pub settings: Arc<LockSettings>,
    pub store: Store,
    pub shards: Shards,
    pub call_ids: CallIds,
    pub tasks: Arc<BackgroundTasks>,
    pub compatibility: Compatibility,
    pub events: Arc<EventHub>,
    pub keepalives: KeepaliveRegistry,
    pub membership: Arc<Membership>,
    pub rpc: PeerRpc,
    pub inherited_positions: InheritedPositions,
    pub holds: Arc<Holds>,
    pub stats: Stats,
}

impl Shared {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let (clock, settings) = (Clock::start(settings.clock.clone()), Arc::new(settings));
        let now_us = clock.unix_us_at(MonotonicTime::default());
        // A control character in the node name could end its field in a lock value.
        let node: Arc<str> = settings.node.replace(char::is_control, "").into();
        let store =
            Store::new(node.clone(), settings.clock.clone(), settings.queue_ttl_ms()).with_layout(settings.layout);
        store.set_restart_guard_ms(settings.restart_guard_ms());
        let shards = Shards::new(settings.queue_rules(), settings.waiting_bytes);
        shards.set_waiting_allowed(settings.lock_keys.read(Rules::allows_waiting), MonotonicTime::default());
        let events = EventHub::new(node.clone(), settings.events_buffer);
        let me = LocalNode {
            id: node,
            run_id: now_us,
            started_at_ms: now_us / 1000,
            address: settings.address.as_str().into(),
            heartbeat_ms: settings.heartbeat_ms.max(1),
            timeout_ms: settings.node_timeout_ms.max(1),
        };
        let membership = Arc::new(Membership::new(me, settings.signing_key.clone()));
        let holds = Arc::new(Holds::new(clock.clone(), settings.clone()));
        Arc::new(Shared {
            store,
            shards,
            call_ids: CallIds(AtomicU64::new(now_us)),
            tasks: Arc::default(),
            compatibility: Compatibility::default(),
            keepalives: KeepaliveRegistry::new(settings.waiting_bytes.saturating_mul(RENEWAL_MEMORY_FACTOR)),
            rpc: PeerRpc::new(clock.clone(), membership.clone()),
            inherited_positions: InheritedPositions::default(),
            stats: Stats::new(clock.clone(), events.clone(), holds.clone()),
            clock,
            settings,
            events,
            membership,
            holds,
        })
    }

    pub fn now(&self) -> MonotonicTime {
        self.clock.now()
    }

    /// Whether the audit log is full or broken, and configured to block lock changes.
    pub fn is_audit_blocked(&self) -> bool {
        self.events.audit().is_some_and(|audit| audit.should_refuse())
    }

    /// The statistics and fence state that this node sends in its heartbeats.
    pub fn load(&self) -> Load {
        let (fence_offset_us, fence) = (self.store.fences().ahead_us(), self.store.fences().max_fence());
        let (waiters, locks) = (self.shards.waiting(), self.keepalives.count() as u64);
        Load { waiters, locks, fence_offset_us, fence, event_mask: self.events.local_mask() }
    }
}

/// Issues IDs that are unique across restarts, because they start at the clock's time in µs. All workers write the counter, so it has a
/// cache line of its own.
#[repr(align(64))]
pub struct CallIds(AtomicU64);

impl CallIds {
    pub fn next(&self) -> CallId {
        CallId(self.0.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

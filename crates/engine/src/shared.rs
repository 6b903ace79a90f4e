//! The state from which the components of a node are built.

use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_store::Store;
use lockgate_telemetry::events::EventHub;

use crate::call::{CallIds, Shards};
use crate::clock::Clock;
use crate::health::Compatibility;
use crate::holds::Holds;
use crate::peers::{LocalNode, Membership, PeerRpc};
use crate::renewal::KeepaliveRegistry;
use crate::settings::{LockLimits, LockSettings, Rules};
use crate::stats::Stats;
use crate::tasks::BackgroundTasks;

/// Renewed locks may use this multiple of the memory limit for waiting calls.
const RENEWAL_MEMORY_FACTOR: u64 = 16;

/// The parts that most components depend on. It serves only for wiring: a constructor clones the parts that its component needs.
#[derive(Clone)]
pub struct Shared {
    pub clock: Clock,
    pub settings: Arc<LockSettings>,
    pub store: Arc<Store>,
    pub shards: Arc<Shards>,
    pub call_ids: Arc<CallIds>,
    pub tasks: Arc<BackgroundTasks>,
    pub compatibility: Arc<Compatibility>,
    pub events: Arc<EventHub>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub membership: Arc<Membership>,
    pub rpc: Arc<PeerRpc>,
    pub holds: Arc<Holds>,
    pub stats: Arc<Stats>,
}

impl Shared {
    pub fn new(settings: LockSettings) -> Self {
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
        Shared {
            store: Arc::new(store),
            shards: Arc::new(shards),
            call_ids: Arc::new(CallIds::starting_after(now_us)),
            tasks: Arc::default(),
            compatibility: Arc::default(),
            keepalives: Arc::new(KeepaliveRegistry::new(settings.waiting_bytes.saturating_mul(RENEWAL_MEMORY_FACTOR))),
            rpc: Arc::new(PeerRpc::new(clock.clone(), membership.clone())),
            stats: Arc::new(Stats::new(clock.clone(), settings.clone(), events.clone(), holds.clone())),
            clock,
            settings,
            events,
            membership,
            holds,
        }
    }

    /// Applies `limits` to new calls. Existing queues also get the new `max_queue`.
    pub fn set_limits(&self, limits: &LockLimits) {
        self.settings.default_ttl_ms.set(limits.default_ttl_ms);
        self.settings.max_ttl_ms.set(limits.max_ttl_ms);
        self.store.set_restart_guard_ms(self.settings.restart_guard_ms());
        self.settings.max_wait_ms.set(limits.max_wait_ms);
        self.settings.owner_max.set(limits.owner_max);
        self.settings.meta_max.set(limits.meta_max);
        // Upstream queues must outlive the longest wait that may have started.
        self.store.raise_queue_ttl(self.settings.queue_ttl_ms());
        let waiting_max = usize::try_from(limits.max_queue).unwrap_or(usize::MAX);
        self.keepalives.set_bytes_max(limits.waiting_bytes.saturating_mul(RENEWAL_MEMORY_FACTOR));
        self.shards.set_rules(waiting_max, limits.waiting_bytes, limits.promote_after_ms.saturating_mul(1000));
    }
}

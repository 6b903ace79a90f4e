//! The few handles that every feature needs.

use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_store::{LeaseRegistry, Store};
use lockgate_telemetry::events::EventHub;
use lockgate_upstream::confirmation::MasterConfirmation;

use crate::client_addresses::ClientAddresses;
use crate::clock::Clock;
use crate::compatibility::UpstreamCompatibility;
use crate::peers::{LocalNode, Membership, PeerRpc};
use crate::sessions::Sessions;
use crate::settings::LockSettings;
use crate::tasks::BackgroundTasks;

/// This process as a node. It has no feature's state, so holding it gives a component no access to another.
pub struct Node {
    pub clock: Clock,
    pub settings: Arc<LockSettings>,
    pub store: Arc<Store>,
    pub membership: Arc<Membership>,
    pub rpc: Arc<PeerRpc>,
    /// Where the audit log, subscribers and the webhook get their entries.
    pub events: Arc<EventHub>,
    pub tasks: Arc<BackgroundTasks>,
    pub sessions: Sessions,
    pub client_addresses: ClientAddresses,
    pub compatibility: Arc<UpstreamCompatibility>,
    pub master_confirmation: Arc<MasterConfirmation>,
}

impl Node {
    pub fn new(settings: Arc<LockSettings>, leases: Arc<LeaseRegistry>) -> Self {
        let clock = Clock::start(settings.clock.clone());
        let me = local_node(&settings, clock.unix_us_at(MonotonicTime::default()));
        let store = new_store(&settings, &me, leases);
        let events = EventHub::new(me.id.clone(), settings.event_buffer_size);
        let membership = Arc::new(Membership::new(me, settings.signing_key.clone(), &settings.other_accepted_keys));
        membership.roster().roster_db = store.leases().roster_db().clone();
        let confirmation = MasterConfirmation::new(clock.origin(), settings.failover.grace_ms);
        Node {
            rpc: Arc::new(PeerRpc::new(clock.clone(), membership.clone())),
            tasks: Arc::default(),
            sessions: Sessions::default(),
            client_addresses: ClientAddresses::default(),
            compatibility: Arc::default(),
            master_confirmation: Arc::new(confirmation.with_exclusive_majority(settings.is_strict())),
            clock,
            settings,
            store,
            membership,
            events,
        }
    }
}

fn new_store(settings: &LockSettings, me: &LocalNode, leases: Arc<LeaseRegistry>) -> Arc<Store> {
    let store = Store::new(me.id.clone(), settings.clock.clone())
        .with_key_layout(settings.key_layout)
        .with_lease_registry(leases);
    let store = Arc::new(store);
    store.freezes().require_load();
    if settings.is_upstream_embedded {
        store.fences().disable_jumps();
    }
    store.set_restart_guard_ms(settings.restart_guard_ms());
    store
}

fn local_node(settings: &LockSettings, now_us: u64) -> LocalNode {
    LocalNode {
        // A control character in the node name could end its field in a lock value.
        id: settings.node_id.replace(char::is_control, "").into(),
        run_id: now_us,
        started_at_ms: now_us / 1000,
        address: settings.advertised_address.as_str().into(),
        tls_address: settings.advertised_tls_address.as_str().into(),
        host_id: settings.host_id.as_str().into(),
        url_db: settings.url_db,
        initial_db: settings.initial_db,
        heartbeat_interval_ms: settings.heartbeat_ms.max(1),
        peer_timeout_ms: settings.node_timeout_ms.max(1),
    }
}

//! Keeps this node in the register of one master, through all its epochs.

use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{SlotPlacements, SlotSet};
use lockgate_node::peers::{RpcRequest, WantsResponse};
use lockgate_store::{KeyLayout, StoreError};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::{Epoch, EpochGate};
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;

use super::gate::RegisterGate;
use super::slots_of;
use super::witnesses::ask_peers_to_read;
use crate::connections::verify;
use crate::context::RecoveryContext;
use crate::logic::register::{GrantorNode, MasterClock, MasterFacts, RegistrationId};
use crate::lookup::master_at;
use crate::status::{Obstacle, RegistrationError};
use crate::storage::{DigestsChange, MasterConnection};

/// While a node waits for another one or retries, the pause grows from `PAUSE_MIN` to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Health reports a register that has been out of reach for this long.
const UNREACHABLE_AFTER_MS: u64 = 2000;
/// A firewall may drop a connection silently when it has been idle for longer.
const IDLE_CONNECTION_MS: u64 = 30_000;
/// By default, a node grants without a register that is denied to it. It asks again after as long as that has lasted, within these limits.
const PERMISSION_RETRY_MS: RangeInclusive<u64> = 1000..=60_000;

/// This node's registration in one epoch. It ends when this is dropped.
struct Registrar<'a> {
    recovery: &'a RecoveryContext,
    router: &'a Rc<Router>,
    gate: &'a RegisterGate,
    epoch: Arc<Epoch>,
    id: RegistrationId,
    /// The connection, and the slot of the roster that it was opened for.
    connection: Option<(MasterConnection, Option<Slot>)>,
    facts: MasterFacts,
    /// When a master that has refused the register is asked again.
    refused_until: MonotonicTime,
    /// When the updates began to fail.
    failing_since: Option<MonotonicTime>,
    /// Updates in quick succession share one question about evictions.
    eviction_due_at: MonotonicTime,
}

/// When the next update is due.
enum NextUpdate {
    Now,
    Soon,
    AtRefresh,
    /// At the next refresh, and no sooner if a call asks for an update.
    AfterRefusal,
}

/// Runs until dropped.
pub async fn keep_registered(recovery: &RecoveryContext, router: &Rc<Router>, epochs: &EpochGate, address: &Address) {
    let Some(gate) = recovery.grant_gate.as_deref() else { return std::future::pending().await };
    let mut decisions = epochs.watch_decisions();
    loop {
        let Some(epoch) = epochs.open_epoch_at(address) else {
            decisions.changed().await;
            continue;
        };
        let id = gate.update(|state| state.register(&epoch.identity.epoch_name));
        let (connection, facts, refused_until, eviction_due_at) = Default::default();
        let mut registrar = Registrar {
            recovery,
            router,
            gate,
            epoch: epoch.clone(),
            id,
            connection,
            facts,
            refused_until,
            failing_since: None,
            eviction_due_at,
        };
        let has_ended = async {
            while !epoch.is_ending() {
                decisions.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = has_ended => {}
            () = registrar.run() => {}
            () = ask_peers_to_read(recovery, router, gate, id, address) => {}
        }
    }
}

impl Drop for Registrar<'_> {
    fn drop(&mut self) {
        let registrars = &self.recovery.registrars;
        let address = self.epoch.address.to_string();
        self.gate.update(|state| state.unregister(self.id));
        registrars.record_register_read(&address, None, (self.gate, &self.recovery.node.rpc));
        self.recovery.state.guard.set_obstacle(address, None);
    }
}

impl Registrar<'_> {
    async fn run(&mut self) {
        let mut requests = self.gate.update_requests.subscribe();
        let interval = Duration::from_millis(self.gate.read(|state| state.refresh_interval_ms()));
        let mut is_requested = true;
        let mut pause = PAUSE_MIN;
        loop {
            let next = match master_at(self.router, &self.epoch.address).filter(|_| self.epoch.is_open()) {
                Some(master) if self.cannot_see_failovers() => {
                    self.do_without(&master, Some(RegistrationError::HiddenFailovers), true)
                }
                Some(master) if master.keys.are_all_moving() || self.gate.now() < self.refused_until => {
                    self.do_without(&master, None, true)
                }
                Some(master) if is_requested || self.is_update_due(&master) => {
                    let outcome = self.update(&master).await;
                    self.on_outcome(&master, outcome)
                }
                Some(_) => NextUpdate::AtRefresh,
                None => NextUpdate::Soon,
            };
            is_requested = !matches!(next, NextUpdate::AtRefresh);
            let sleep = match next {
                NextUpdate::Now if pause == PAUSE_MIN => Duration::ZERO,
                NextUpdate::Now | NextUpdate::Soon => pause.min(interval),
                NextUpdate::AtRefresh => interval,
                NextUpdate::AfterRefusal => {
                    tokio::time::sleep(interval).await;
                    continue;
                }
            };
            pause = if matches!(next, NextUpdate::AtRefresh) { PAUSE_MIN } else { (pause * 3 / 2).min(PAUSE_MAX) };
            // Calls ask for an update as long as they get no permit, which must not make this a busy loop.
            if !sleep.is_zero() {
                tokio::time::sleep(PAUSE_MIN).await;
                is_requested |= tokio::time::timeout(sleep - PAUSE_MIN, requests.changed()).await.is_ok();
            }
        }
    }

    fn cannot_see_failovers(&self) -> bool {
        self.epoch.identity.run_id.is_empty() || self.recovery.node.store.key_layout() == KeyLayout::Sharded
    }

    /// While no node has a bound, next to nothing is sent unless the master's slots change.
    fn is_update_due(&mut self, master: &LockMaster) -> bool {
        let recovery = self.recovery;
        let id = self.id;
        let is_due = self.gate.update(|state| {
            state.on_tick(recovery);
            state.is_watched(id) || !state.plan(id, &self.facts, recovery).edits.is_empty()
        });
        let is_idle = self.facts.clock.trip.replied_at.plus_ms(IDLE_CONNECTION_MS) < self.gate.now();
        // A node with peers keeps its connection, because a master at `maxclients` would give it no other.
        let is_due = is_due || ((is_idle || self.connection.is_none()) && self.has_peers());
        self.connection.take_if(|_| !is_due && is_idle);
        is_due || slots_of(&master.keys) != self.facts.slots
    }

    fn has_peers(&self) -> bool {
        self.recovery.node.membership.roster().recovery_peers().next().is_some()
    }

    /// Whether this node knows that no other could guard its leases.
    fn is_alone(&self) -> bool {
        let has_met_all = self.recovery.node.membership.roster().has_met_subscribers();
        !self.has_peers() && (has_met_all || !self.recovery.has_channels()) && !self.recovery.leases.has_peers()
    }

    /// Goes on without the register. With `is_exempt` this node grants all the same, unless it has `failover.strict`.
    fn do_without(&self, master: &LockMaster, error: Option<RegistrationError>, is_exempt: bool) -> NextUpdate {
        let recovery = self.recovery;
        let address = self.epoch.address.to_string();
        let is_exempt = is_exempt && !recovery.node.settings.is_strict();
        self.gate.update(|state| {
            state.on_tick(recovery);
            state.set_exempt(self.id, is_exempt.then(|| slots_of(&master.keys)).as_ref());
        });
        if is_exempt {
            recovery.registrars.record_register_read(&address, None, (self.gate, &recovery.node.rpc));
        }
        if let Some(error) = error {
            recovery.state.guard.set_obstacle(address, Some(Obstacle { error, is_exempt }));
        }
        NextUpdate::AtRefresh
    }

    fn on_outcome(&mut self, master: &LockMaster, outcome: Result<NextUpdate, StoreError>) -> NextUpdate {
        let error = match outcome {
            Ok(next) => {
                self.recovery.state.guard.set_obstacle(self.epoch.address.to_string(), None);
                self.failing_since = None;
                return next;
            }
            Err(error) => error,
        };
        tracing::debug!(master = %self.epoch.address, %error, "could not update the register; trying again");
        let now = self.gate.now();
        let failing_ms = now.micros_since(*self.failing_since.get_or_insert(now)) / 1000;
        if (!error.is_permanent_refusal() || error.is_caused_by_move()) && !error.is_max_clients() {
            self.connection = None;
            if failing_ms > UNREACHABLE_AFTER_MS {
                self.do_without(master, Some(RegistrationError::Unreachable), false);
            }
            return NextUpdate::Soon;
        }
        // No register can exist without the permission. After any other refusal, the peers would not guard what this node grants.
        let is_exempt = error.is_permission_denied() || self.is_alone();
        self.do_without(master, Some(RegistrationError::Refusal(error.to_string())), is_exempt);
        if error.is_permission_denied() && !self.recovery.node.settings.is_strict() {
            self.refused_until =
                now.plus_ms(failing_ms.clamp(*PERMISSION_RETRY_MS.start(), *PERMISSION_RETRY_MS.end()));
        }
        NextUpdate::AfterRefusal
    }

    async fn connect(&mut self, master: &LockMaster) -> Result<MasterConnection, StoreError> {
        let mut connection = MasterConnection::open(master, self.recovery.leases.clone()).await?;
        verify(&mut connection, &self.epoch.identity).await?;
        connection.use_register(master.keys.steady_slot());
        let age = connection.time_as_master(&self.epoch.identity).await?.unwrap_or_default();
        self.facts.age_when_seen_ms = u64::try_from(age.as_millis()).unwrap_or(0);
        (self.facts.seen_at, self.facts.was_promoted) = (self.gate.now(), self.epoch.identity.was_promoted());
        Ok(connection)
    }

    async fn update(&mut self, master: &LockMaster) -> Result<NextUpdate, StoreError> {
        let recovery = self.recovery;
        let gate = self.gate;
        let id = self.id;
        let roster_slot = master.keys.steady_slot();
        let connection = match self.connection.take().filter(|(_, slot)| *slot == roster_slot) {
            Some((connection, _)) => connection,
            None => self.connect(master).await?,
        };
        let connection = &mut self.connection.insert((connection, roster_slot)).0;
        let facts = &mut self.facts;
        // Only a node that grants, or waits to, has to know.
        let needs_eviction = facts.is_evicting || gate.update(|state| state.is_active());
        if needs_eviction && self.eviction_due_at <= gate.now() {
            facts.is_evicting = recovery.node.settings.stops_grants_for(connection.read_eviction().await?);
            self.eviction_due_at = gate.now().plus_ms(gate.read(|state| state.refresh_interval_ms()) / 2);
        }
        let (unix_ms, trip) = connection.read_clock().await?;
        facts.clock = MasterClock { unix_ms: unix_ms.unwrap_or_else(|| recovery.node.clock.now_unix_ms()), trip };
        (facts.slots, facts.roster_slot) = (slots_of(&master.keys), roster_slot.map(Slot::number));
        facts.is_confirmed = recovery.master_confirmation.is_confirmed(&self.epoch.address);
        (facts.places, facts.closed_slots, facts.may_have_lost_keys) =
            match self.router.cluster_state().zip(master.keys.node_id()) {
                Some((cluster, id)) => {
                    cluster.slots.read(|table| (table.places_of(id), table.closed_slots(), table.may_have_lost_keys()))
                }
                None => (SlotPlacements::outside_cluster(), SlotSet::default(), false),
            };
        if !self.epoch.is_open() {
            return Ok(NextUpdate::Soon);
        }
        let plan = gate.update(|state| {
            state.on_tick(recovery);
            state.set_evicting(id, facts);
            (needs_eviction || !state.is_active()).then(|| state.plan(id, facts, recovery))
        });
        // The first call has come meanwhile, and gets no permit before the master has said whether it evicts.
        let Some(plan) = plan else { return Ok(NextUpdate::Now) };
        // A full master still extends leases.
        let reply = connection.update_roster(&plan.edits, DigestsChange::NoneIgnoringMaxmemory).await?;
        let is_applied = reply.0;
        let sent_at = reply.2.sent_at;
        let concerns_peers = plan.concerns_peers && is_applied;
        let departure = plan.departure.filter(|_| is_applied);
        gate.update(|state| {
            state.set_exempt(id, None);
            state.on_reply(id, plan, reply, facts, recovery);
        });
        if concerns_peers {
            recovery
                .peers
                .node
                .rpc
                .broadcast(&RpcRequest::ReadRegisters { wants_response: WantsResponse(false), slot: None });
        }
        let registrars = &recovery.registrars;
        registrars.record_register_read(
            &self.epoch.address.to_string(),
            Some((sent_at, departure)),
            (gate, &recovery.node.rpc),
        );
        recovery.state.guard.report_guard(gate);
        Ok(gate.read(|state| match () {
            () if !state.plan(id, facts, recovery).edits.is_empty() => NextUpdate::Now,
            () if state.is_waiting(id, &facts.slots) => NextUpdate::Soon,
            () => NextUpdate::AtRefresh,
        }))
    }
}

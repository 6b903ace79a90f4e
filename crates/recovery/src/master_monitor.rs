//! Follows the epochs of one master: notices a new one, verifies it on a new connection, recovers it and opens it.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_config::url::Address;
use lockgate_store::{READONLY_ERROR, StoreError, companion};
use lockgate_upstream::call::CallError;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::cluster::state::ClusterState;
use lockgate_upstream::epoch::{AdmissionError, Epoch, EpochGate, MasterIdentity};
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use crate::connections::{Connections, master_changed};
use crate::context::RecoveryContext;
use crate::epoch_round::{EpochRound, PriorKnowledge, Recovered, RosterStatus};
use crate::lookup::{master_at, wait_until};
use crate::register::keep_registered;
use crate::slot_rounds::SlotRounds;
use crate::storage::MasterConnection;

/// How often the master is identified. That costs a request only if the link to it is new.
const IDENTIFY_INTERVAL: Duration = Duration::from_millis(250);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(20);
/// When a master that has refused a command is asked again.
const REFUSAL_RETRY: Duration = Duration::from_secs(5);
const PERMISSION_RETRY: Duration = Duration::from_secs(60);

pub struct MasterMonitor<'a> {
    recovery: &'a RecoveryContext,
    router: &'a Rc<Router>,
    gate: &'a EpochGate,
    address: &'a Address,
    /// When this node's record in the master's roster has to be written, even if the epoch is open.
    report_at: Option<Instant>,
    /// The slot in which this node has joined the roster.
    roster_slot: Option<Slot>,
    /// The master has appeared after this node first had a complete list of masters.
    was_added_later: bool,
}

impl<'a> MasterMonitor<'a> {
    pub fn new(
        recovery: &'a RecoveryContext,
        router: &'a Rc<Router>,
        gate: &'a EpochGate,
        address: &'a Address,
        was_added_later: bool,
    ) -> Self {
        MasterMonitor { recovery, router, gate, address, report_at: None, roster_slot: None, was_added_later }
    }

    pub async fn run(self) {
        // The checks go on during a recovery, whose master may be replaced too.
        let checks = check_master_regularly(self.recovery, self.router, self.address);
        let slot_rounds = SlotRounds::run(self.recovery, self.router, self.gate, self.address);
        let registration = keep_registered(self.recovery, self.router, self.gate, self.address);
        tokio::select! {
            biased;
            () = self.open_epochs() => {}
            () = checks => {}
            () = slot_rounds => {}
            () = registration => {}
        }
    }

    async fn open_epochs(mut self) {
        let mut requests = self.gate.watch_requests();
        let mut rounds = self.recovery.peers.rounds_announced.subscribe();
        let mut is_requested = true;
        let mut identify_at = Instant::now();
        self.report_at = self.is_awaited().then(Instant::now);
        while !self.gate.is_stopped() {
            let Some(master) = self.master() else {
                tokio::time::sleep(IDENTIFY_INTERVAL).await;
                continue;
            };
            let is_closed = self.gate.epochs_at(self.address).iter().any(|epoch| !epoch.is_open());
            let has_roster_moved = self.roster_slot.is_some_and(|slot| master.keys.first_slot() != Some(slot));
            let now = Instant::now();
            let is_report_due =
                has_roster_moved || self.has_poll_shown_new_epoch() || self.report_at.is_some_and(|at| at <= now);
            let mut has_succeeded = true;
            if ((is_closed && (is_requested || self.is_awaited())) || is_report_due)
                && let Err(error) = self.refresh_and_open(&master, is_closed).await
            {
                tracing::debug!(master = %self.address, %error, "could not recover a master; trying again");
                self.gate.fail_waiting_calls(self.address, &to_admission_error(error, &master), now);
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                has_succeeded = false;
            }
            is_requested = false;
            tokio::select! {
                biased;
                _ = rounds.changed() => self.report_at = Some(Instant::now()),
                () = requests.changed() => is_requested = true,
                () = self.wait_until_poll_shows_new_epoch() => {}
                () = std::future::ready(()), if self.report_at.is_some_and(|at| at <= Instant::now()) && has_succeeded => {}
                () = self.identify(&master, identify_at) => {
                    identify_at = Instant::now() + master.links.settings().attempt_interval().unwrap_or(IDENTIFY_INTERVAL);
                }
            }
        }
    }

    fn master(&self) -> Option<LockMaster> {
        master_at(self.router, self.address)
    }

    /// Whether a poll of the cluster has shown a new epoch at this address, while the old one is still open.
    fn has_poll_shown_new_epoch(&self) -> bool {
        let awaits_round =
            |cluster: Arc<ClusterState>| cluster.slots.read(|table| table.awaits_epoch_round(self.address));
        self.router.cluster_state().is_some_and(awaits_round) && self.gate.is_open_at(self.address)
    }

    async fn wait_until_poll_shows_new_epoch(&self) {
        let Some(cluster) = self.router.cluster_state() else { return std::future::pending().await };
        let mut changes = cluster.slots.watch();
        while !self.has_poll_shown_new_epoch() {
            changes.changed().await;
        }
    }

    /// Fails unless a poll has shown this epoch. That poll closes the slots which the epoch's round must leave out.
    async fn wait_for_poll(&self, master: &LockMaster, identity: &MasterIdentity) -> Result<(), StoreError> {
        let Some((cluster, id)) = self.router.cluster_state().zip(master.keys.node_id()) else { return Ok(()) };
        let is_polled = || cluster.slots.read(|table| table.identity_of(id).is_none_or(|polled| polled == identity));
        if !is_polled() {
            cluster.refresh_slot_map().await;
        }
        if is_polled() { Ok(()) } else { Err(master_changed()) }
    }

    /// In a cluster, slots may have moved to or from the master since the map was read, which also decides where its roster is.
    async fn refresh_and_open(&mut self, master: &LockMaster, is_closed: bool) -> Result<(), StoreError> {
        let Some(cluster) = self.router.cluster_state().filter(|_| is_closed && master.links.is_available()) else {
            return self.verify_and_open(master).await;
        };
        // Nodes that do not answer must not make this one miss the round.
        let limit = master.links.settings().limit_to_check_interval(Duration::MAX);
        let _ = tokio::time::timeout(limit, cluster.refresh_slot_map()).await;
        match self.master() {
            Some(master) => self.verify_and_open(&master).await,
            None => Ok(()),
        }
    }

    /// Whether a recovery has to happen even if no client asks for a lock.
    fn is_awaited(&self) -> bool {
        let leases = &self.recovery.leases;
        !leases.is_empty() || leases.has_peers() || self.recovery.node.settings.is_strict()
    }

    /// Waits until `at` and identifies the master, which tells the gate of a new epoch.
    async fn identify(&self, master: &LockMaster, at: Instant) {
        tokio::time::sleep_until(at).await;
        if self.is_awaited() {
            // The link may have gone silent.
            let limit = master.links.settings().limit_to_check_interval(IDENTIFY_TIMEOUT);
            let _ = tokio::time::timeout(limit, self.identify_now(master)).await;
        }
    }

    async fn identify_now(&self, master: &LockMaster) {
        let [roster, _] = companion::roster_keys(master.keys.first_slot());
        let service = self.recovery.roster_caller(self.router);
        if self.recovery.node.store.recovery_store().identify(&service, &roster).await.is_err() {
            master.links.report_possible_failover();
        }
    }

    /// Makes the fences jump ahead if the master has changed, unless a link has shown that already. Sends nothing, because the links may be
    /// silent.
    fn jump_fences(&self, identity: &MasterIdentity, replication_info: &[u8]) {
        let fences = self.recovery.node.store.fences();
        match self.router.cluster_state() {
            Some(cluster) => {
                fences.observe_master(None, &cluster.record_replication_info(self.address, replication_info))
            }
            None => {
                fences.observe_master(Some(identity.run_id.as_bytes()).filter(|id| !id.is_empty()), replication_info)
            }
        };
        fences.raise_floor_on_connect(fences.upstream_now_us(), false);
    }

    async fn verify_and_open(&mut self, master: &LockMaster) -> Result<(), StoreError> {
        let known = self.gate.epochs_at(self.address);
        let connect = async {
            let mut connection = MasterConnection::open(master, self.recovery.leases.clone()).await?;
            Ok::<_, StoreError>((connection.identify().await?, connection))
        };
        let ((identity, replication_info), connection) = match connect.await {
            // A server that is full has to be asked again only if there is something to restore.
            Err(error) if error.is_permanent_refusal() || (error.is_max_clients() && !self.is_awaited()) => {
                known.iter().for_each(|epoch| self.gate.open(epoch, None));
                self.defer_to_slot_rounds();
                self.on_refusal(Some(&error));
                return Ok(());
            }
            connected => connected?,
        };
        if identity.is_replica {
            return Err(StoreError::from_error_line(READONLY_ERROR));
        }
        let epoch = self.gate.epoch(self.address, identity);
        for other in known.iter().filter(|other| !Arc::ptr_eq(other, &epoch)) {
            self.recovery.epoch_history.lock().remember_trusted_fence(other.min_trusted_fence());
            self.gate.leave(other);
        }
        if !epoch.is_recovered() {
            self.wait_for_poll(master, &epoch.identity).await?;
            // Fences have to jump before this node tells the others about them.
            self.jump_fences(&epoch.identity, &replication_info);
        }
        let router = self.router;
        let address = self.address;
        let gate = self.gate;
        let was_open = epoch.is_recovered();
        // The other nodes look for the roster by the newest map. An open node's wait must not keep it from the next epoch.
        let has_roster_moved =
            || master_at(router, address).is_some_and(|now| now.keys.first_slot() != master.keys.first_slot());
        let is_outdated = || {
            has_roster_moved()
                || (was_open
                    && (gate.epochs_at(address).iter().any(|epoch| !epoch.is_open())
                        || self.has_poll_shown_new_epoch()))
        };
        let mut connections = Connections::new(self.recovery, connection);
        let report = tokio::select! {
            biased;
            report = self.take_part(master, &epoch, &mut connections) => Some(report),
            () = wait_until(is_outdated) => None,
        };
        let has_missed_roster = match &report {
            Some(report) => report.as_ref().is_err_and(StoreError::is_caused_by_move),
            None => has_roster_moved(),
        };
        if has_missed_roster && !was_open && self.open_without_round(master, &epoch).await? {
            self.report_at = Some(Instant::now());
            return Ok(());
        }
        let report = report.transpose()?;
        match report {
            Some(RosterStatus::Listed) => self.on_refusal(None),
            Some(RosterStatus::Refused(error)) => self.on_refusal(Some(&error)),
            Some(RosterStatus::Outdated) | None => {
                if report.is_some() {
                    self.recovery.epoch_history.lock().remember_trusted_fence(epoch.min_trusted_fence());
                    self.gate.leave(&epoch);
                }
                self.report_at = Some(Instant::now());
                return Ok(());
            }
        }
        self.roster_slot = master.keys.first_slot();
        Ok(())
    }

    /// Opens `epoch`, which this node has just verified, and lists the node in its roster.
    async fn take_part(
        &self,
        master: &LockMaster,
        epoch: &Epoch,
        connections: &mut Connections<'_>,
    ) -> Result<RosterStatus, StoreError> {
        let context = (self.recovery, self.router);
        if epoch.is_recovered() {
            self.gate.open(epoch, epoch.min_trusted_fence());
            self.defer_to_slot_rounds();
            return EpochRound::new(context, master, epoch, PriorKnowledge::None).join_roster(connections).await;
        }
        let prior_knowledge = self.prior_knowledge(master);
        // Until the watch link is back, no other node would wait for this one in a further failover.
        self.recovery.node.membership.reconnect_requested.notify_waiters();
        let Recovered { min_trusted_fence, refusal } =
            EpochRound::new(context, master, epoch, prior_knowledge).recover(connections).await?;
        self.gate.open(epoch, min_trusted_fence);
        if !self.recovery.leases.is_empty() {
            self.recovery.leases.request_lease_count();
        }
        Ok(refusal.map_or(RosterStatus::Listed, RosterStatus::Refused))
    }

    /// Returns whether `epoch` could be opened. This node then joins the roster as an open one does.
    async fn open_without_round(&self, master: &LockMaster, epoch: &Epoch) -> Result<bool, StoreError> {
        let connection = MasterConnection::open(master, self.recovery.leases.clone()).await?;
        let round = EpochRound::new((self.recovery, self.router), master, epoch, self.prior_knowledge(master));
        let is_recovered = round.recover_without_round(&mut Connections::new(self.recovery, connection)).await?;
        is_recovered.then(|| self.gate.open(epoch, None));
        Ok(is_recovered)
    }

    fn prior_knowledge(&self, master: &LockMaster) -> PriorKnowledge {
        match self.gate.left_count() > 0 || self.recovery.epoch_history.lock().was_master_replaced() {
            true => PriorKnowledge::EarlierEpoch,
            false if self.was_added_later && master.keys.first_slot().is_some() => PriorKnowledge::OtherMasters,
            false => PriorKnowledge::None,
        }
    }

    /// The epoch is open without a new round, so the slots that wait for one need a round of their own.
    fn defer_to_slot_rounds(&self) {
        let cluster = self.router.cluster_state();
        cluster.inspect(|cluster| cluster.slots.update(|table| table.reopen_by_slot_round(self.address)));
    }

    /// Shows in health what the master has refused, and schedules another attempt.
    fn on_refusal(&mut self, refusal: Option<&StoreError>) {
        let retry_after =
            |error: &StoreError| if error.is_permission_denied() { PERMISSION_RETRY } else { REFUSAL_RETRY };
        self.report_at = refusal.map(|error| Instant::now() + retry_after(error));
        // A master whose slots are all moving redirects its roster. The rounds for those slots protect their locks.
        let refusal = refusal.filter(|error| !error.is_caused_by_move());
        let is_news = self.recovery.state.set_refusal(self.address.to_string(), refusal.map(StoreError::to_string));
        match refusal.filter(|_| self.recovery.node.compatibility.is_compatible()) {
            Some(error) if is_news => tracing::warn!(
                master = %self.address, %error,
                "a failover can lose locks, because the upstream refuses a command of a recovery; see docs/deploy/permissions.md"
            ),
            _ => {}
        }
    }
}

/// Checks the master at `address` regularly, so that the gate learns of a new epoch in time for its round even if no link shows it.
async fn check_master_regularly(recovery: &RecoveryContext, router: &Router, address: &Address) {
    let leases = &recovery.leases;
    let has_peers = || leases.has_peers() || recovery.node.settings.is_strict();
    // A lone node without locks stays quiet. Nobody waits for it, and nobody can take a lock from it.
    let is_needed = || has_peers() || leases.usage().leases > 0;
    loop {
        match master_at(router, address) {
            Some(master) => master.links.check_master_regularly(is_needed, has_peers).await,
            None => tokio::time::sleep(PAUSE_AFTER_FAILURE).await,
        }
    }
}

/// A client gets the error that its own script would have got, except for those that concern a cluster's routing.
fn to_admission_error(error: StoreError, master: &LockMaster) -> AdmissionError {
    match error {
        StoreError::Call(CallError::Unavailable(why) | CallError::Lost(why)) => AdmissionError::Unavailable(why),
        error if master.keys.first_slot().is_some() && (error.is_redirect() || error.to_string() == READONLY_ERROR) => {
            master.links.report_possible_failover();
            AdmissionError::Unavailable("the slot's master is changing".into())
        }
        error => AdmissionError::Refused(error.to_string()),
    }
}

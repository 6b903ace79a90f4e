//! The connections of a round: to the master that owns its keys, and to the one that imports them if their slots are moving.

use std::rc::Rc;
use std::time::Duration;

use lockgate_core::recovery::{CounterId, RecoveryStep};
use lockgate_store::StoreError;
use lockgate_upstream::call::CallError;
use lockgate_upstream::epoch::MasterIdentity;
use lockgate_upstream::links::ServerLinks;

use crate::context::RecoveryContext;
use crate::logic::{Roster, RoundTrip};
use crate::storage::{DigestsChange, MasterConnection, StepOutcome};

/// A node shows no progress while it waits for the importer, so that wait is limited to this fraction of `failover.grace`.
const IMPORTER_TIMEOUT_DIVISOR: u64 = 4;

/// The master that imports a round's slots, in the epoch for which they will open.
pub struct ImportingMaster {
    pub links: Rc<ServerLinks>,
    pub identity: MasterIdentity,
}

pub struct Connections<'a> {
    pub owner: MasterConnection,
    /// The master that keeps the roster, if that is not the owner.
    pub roster_host: Option<MasterConnection>,
    /// Becomes `None` when a request to the importer fails. The owner's redirect is then the outcome for each key that has moved.
    importer: Option<(ImportingMaster, Option<MasterConnection>)>,
    recovery: &'a RecoveryContext,
}

impl<'a> Connections<'a> {
    pub fn new(recovery: &'a RecoveryContext, owner: MasterConnection) -> Self {
        Connections { owner, roster_host: None, importer: None, recovery }
    }

    pub fn set_importer(&mut self, importer: Option<ImportingMaster>) {
        self.importer = importer.map(|importer| (importer, None));
    }

    pub fn for_roster(&mut self) -> &mut MasterConnection {
        self.roster_host.as_mut().unwrap_or(&mut self.owner)
    }

    pub async fn read_roster(&mut self) -> Result<(Roster, RoundTrip), StoreError> {
        self.for_roster().update_roster(&[], DigestsChange::None).await.map(|(_, roster, trip)| (roster, trip))
    }

    /// The value of each of `counters`, which are sorted. `None` for one that is on a master which this round does not reach.
    pub async fn read_counters(&mut self, counters: &[CounterId]) -> Result<Vec<Option<u64>>, StoreError> {
        debug_assert!(counters.is_sorted());
        let mut values = self.owner.read_counters(counters).await?;
        let moved: Vec<usize> =
            (0..values.len()).filter(|at| values[*at].as_ref().is_err_and(StoreError::is_ask)).collect();
        if !moved.is_empty() {
            let counters: Vec<CounterId> = moved.iter().map(|at| counters[*at]).collect();
            let imported = self.on_importer(async |importer| importer.read_counters(&counters).await).await;
            moved.into_iter().zip(imported.into_iter().flatten()).for_each(|(at, value)| values[at] = value);
        }
        Ok(values.into_iter().map(Result::ok).collect())
    }

    /// Runs `steps`, which are sorted and in one database, and returns an outcome for each.
    pub async fn run_steps(&mut self, steps: &[RecoveryStep]) -> Result<Vec<StepOutcome>, StoreError> {
        debug_assert!(steps.iter().all(|step| step.key.db == steps[0].key.db));
        let store = self.recovery.node.store.recovery_store();
        let mut outcomes = self.owner.run_steps(steps, &store).await?;
        let has_moved = |at: &usize| matches!(&outcomes[*at], StepOutcome::Refused(error) if error.is_ask());
        let moved: Vec<usize> = (0..outcomes.len()).filter(has_moved).collect();
        if !moved.is_empty() {
            let steps: Vec<RecoveryStep> = moved.iter().map(|at| steps[*at].clone()).collect();
            let imported = self.on_importer(async |importer| importer.run_steps(&steps, &store).await).await;
            moved.into_iter().zip(imported.into_iter().flatten()).for_each(|(at, outcome)| outcomes[at] = outcome);
        }
        Ok(outcomes)
    }

    async fn on_importer<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut MasterConnection) -> Result<T, StoreError>,
    ) -> Option<T> {
        let (master, open) = self.importer.take()?;
        let attempt = async {
            let mut connection = match open {
                Some(connection) => connection,
                None => {
                    let leases = self.recovery.leases.clone();
                    let mut connection = MasterConnection::open_to_importer(master.links.clone(), leases).await?;
                    verify(&mut connection, &master.identity).await?;
                    connection
                }
            };
            Ok::<_, StoreError>((work(&mut connection).await?, connection))
        };
        let limit = Duration::from_millis(self.recovery.node.settings.failover.grace_ms / IMPORTER_TIMEOUT_DIVISOR);
        let (result, connection) = tokio::time::timeout(limit, attempt).await.ok()?.ok()?;
        self.importer = Some((master, Some(connection)));
        Some(result)
    }
}

/// Fails if `connection` shows another epoch than that of `expected`.
pub async fn verify(connection: &mut MasterConnection, expected: &MasterIdentity) -> Result<(), StoreError> {
    match connection.identify().await {
        Ok((identity, _)) if identity != *expected => Err(master_changed()),
        Err(error) if !error.is_permanent_refusal() => Err(error),
        _ => Ok(()),
    }
}

pub fn master_changed() -> StoreError {
    CallError::Unavailable("the master has changed during its recovery".into()).into()
}

//! Chooses where a client's command on lock keys runs.

use std::time::Duration;

use super::locate::KeyRouter;
use super::plan::{self, KeyLocation, RoutePlan};
use super::replicate::PendingReplication;
use crate::error::{BoxedResult, Result, StoreError};
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};

/// How often the keys are looked up while the masters disagree about them, which happens while another node's write is in flight.
const MAX_ATTEMPTS: u32 = 5;
/// The delay before the keys are looked up a second time. It doubles with each further lookup.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub enum CommandRoute {
    /// Run the command on the quorum's first master, which holds all ordinary data.
    FirstMaster,
    /// Run the command on the master with this index, which agrees with the majority.
    Master(usize),
    /// Run the command on every master. The replies of the `ignored` masters do not count, because they may have lost a lock.
    AllMasters { ignored: Vec<usize> },
    /// Run the command on the data master between two snapshots of its keys, then copy the difference to the other masters.
    Replicated(PendingReplication),
}

impl KeyRouter<'_> {
    pub fn route<'a>(&'a self, keys: &'a [LockKey], usage: LockKeyUse) -> BoxedResult<'a, CommandRoute> {
        Box::pin(self.locate_and_route(keys, usage))
    }

    async fn locate_and_route(&self, keys: &[LockKey], usage: LockKeyUse) -> Result<CommandRoute> {
        let mut guards = Vec::new();
        if usage.needs_first_master && usage.access.writes_strings() {
            guards = self.service.shared.keys.lock_all(keys).await?;
        }
        let mut attempt = 0;
        loop {
            attempt += 1;
            let locations = self.locate(keys, usage).await?;
            let index = match plan::choose_route(usage, &locations) {
                RoutePlan::FirstMaster => return Ok(CommandRoute::FirstMaster),
                RoutePlan::Master(index) => return Ok(CommandRoute::Master(index)),
                RoutePlan::AllMasters => {
                    let ignored = self.masters_to_ignore(keys, usage.access, &locations).await?;
                    return Ok(CommandRoute::AllMasters { ignored });
                }
                RoutePlan::Replicated => {
                    // Fail early if too few masters can vote to grant a lock. A script may only read, so it is checked after it has run.
                    if usage.access == KeyAccess::Create {
                        self.masters_to_ignore(keys, usage.access, &locations).await?;
                    }
                    if guards.is_empty() {
                        guards = self.service.shared.keys.lock_all(keys).await?;
                    }
                    let keys = keys.to_vec();
                    return Ok(CommandRoute::Replicated(PendingReplication { keys, locations, usage, guards }));
                }
                RoutePlan::Refused(refusal) => return Err(refusal.into_error(keys)),
                RoutePlan::FirstMasterDiffers(index) => index,
            };
            if attempt == MAX_ATTEMPTS {
                return Err(StoreError::NoMajority(format!(
                    "the first master and the majority of the quorum differ on '{}'; the command has not run, try again",
                    keys[index]
                )));
            }
            if !self.restore_on_first(keys, &locations).await {
                tokio::time::sleep(RETRY_PAUSE * (1 << (attempt - 1))).await;
            }
        }
    }

    /// Returns the masters whose report of a free lock does not count. Fails if the others are not a majority.
    async fn masters_to_ignore(
        &self,
        keys: &[LockKey],
        access: KeyAccess,
        locations: &[KeyLocation],
    ) -> Result<Vec<usize>> {
        let may_be_free = locations.iter().position(|location| !location.is_data() && !location.is_held());
        match may_be_free.filter(|_| access.may_acquire()) {
            Some(index) => self.ineligible_masters(&keys[index]).await,
            None => Ok(Vec::new()),
        }
    }
}

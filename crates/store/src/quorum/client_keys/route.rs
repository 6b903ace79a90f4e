//! Chooses where a client's command on lock keys runs.

use std::time::Duration;

use tokio::time::Instant;

use super::broadcast::BroadcastPlan;
use super::locate::QuorumRouter;
use super::plan::{self, KeyLocation, RoutePlan};
use super::replicate::PendingReplication;
use crate::error::{BoxedResult, Result, StoreError};
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};

/// How often the keys are looked up while the masters disagree about them, which happens while another node's write is in flight.
const MAX_ROUTING_ATTEMPTS: u32 = 5;
/// By this lookup, a write that another node has made on the data master has reached the others.
const REPLACING_ATTEMPT: u32 = MAX_ROUTING_ATTEMPTS - 1;
/// The delay before the keys are looked up a second time. It doubles with each further lookup.
const ROUTING_RETRY_DELAY: Duration = Duration::from_millis(10);

pub enum CommandRoute {
    /// Run the command on the quorum's first master, which holds all ordinary data.
    FirstMaster,
    /// Run the command on the master with this index, which agrees with the majority.
    Master(usize),
    /// Run the command on every master.
    AllMasters(BroadcastPlan),
    /// Run the command on the data master between two snapshots of its keys, then copy the difference to the other masters.
    Replicated(PendingReplication),
}

impl QuorumRouter<'_> {
    pub fn route<'a>(&'a self, keys: &'a [LockKey], usage: LockKeyUse) -> BoxedResult<'a, CommandRoute> {
        Box::pin(self.locate_and_route(keys, usage))
    }

    async fn locate_and_route(&self, keys: &[LockKey], key_usage: LockKeyUse) -> Result<CommandRoute> {
        let mut key_guards = Vec::new();
        if key_usage.needs_data_master && key_usage.access.writes_strings() {
            key_guards = self.as_service_user.shared.key_mutexes.lock_all(keys).await?;
        }
        let mut attempt = 0;
        loop {
            attempt += 1;
            let key_locations = self.locate(keys, key_usage).await?;
            let index = match plan::choose_route(key_usage, &key_locations) {
                RoutePlan::FirstMaster => return Ok(CommandRoute::FirstMaster),
                RoutePlan::Master(index) => return Ok(CommandRoute::Master(index)),
                RoutePlan::AllMasters => {
                    let ignored = self.masters_to_ignore(keys, key_usage.access, &key_locations).await?;
                    let held_digests = key_locations.iter().map(KeyLocation::held_digest).collect();
                    return Ok(CommandRoute::AllMasters(BroadcastPlan { ignored, held_digests, with_text: None }));
                }
                RoutePlan::Replicated => {
                    // Fail early if too few masters can vote to grant a lock. A script may only read, so it is checked after it has run.
                    if key_usage.access == KeyAccess::Create {
                        self.masters_to_ignore(keys, key_usage.access, &key_locations).await?;
                    }
                    if key_guards.is_empty() {
                        key_guards = self.as_service_user.shared.key_mutexes.lock_all(keys).await?;
                    }
                    let keys = keys.to_vec();
                    return Ok(CommandRoute::Replicated(PendingReplication {
                        keys,
                        key_locations,
                        key_usage,
                        key_guards,
                        routed_at: Instant::now(),
                    }));
                }
                RoutePlan::Refused(refusal) => return Err(refusal.into_store_error(keys)),
                RoutePlan::FirstMasterDiffers(index) => index,
            };
            if attempt == MAX_ROUTING_ATTEMPTS {
                return Err(StoreError::NoMajority(format!(
                    "the first master and the majority of the quorum differ on '{}'; the command has not run, try again",
                    keys[index]
                )));
            }
            if !self.restore_on_data_master(keys, &key_locations, attempt >= REPLACING_ATTEMPT).await {
                tokio::time::sleep(ROUTING_RETRY_DELAY * (1 << (attempt - 1))).await;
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
        let may_be_free =
            locations.iter().position(|location| !location.is_on_data_master_only() && !location.is_on_majority());
        match may_be_free.filter(|_| access.may_acquire_lock()) {
            Some(index) => self.masters_unable_to_vote(&keys[index]).await,
            None => Ok(Vec::new()),
        }
    }
}

//! Routes ordinary Redis commands on lock keys to the masters of a quorum.
//!
//! A key that matches a lock rule is either on a majority of the masters, or it is ordinary data that only the first master has. A script
//! can create such data without declaring the key. So `locate.rs` asks the masters where the keys are, and `plan.rs` chooses where the
//! command runs. A command that also uses data runs on the first master, and `replicate.rs` copies its lock changes to the others.

mod broadcast;
mod eligibility;
mod history;
mod locate;
mod plan;
mod replicate;
mod route;
mod state;
mod write_order;

pub use broadcast::BroadcastPlan;
pub use eligibility::VoteEligibility;
pub(super) use history::KeyPlacementHistory;
pub use replicate::PendingReplication;
pub use route::CommandRoute;
pub(super) use state::compare_and_set_request;
pub use state::{KeyChange, key_snapshot_request, split_exec_reply};
pub(super) use write_order::WriteOrder;

use std::sync::Arc;

use super::round::{Quorum, QuorumCaller};
use crate::error::BoxedResult;
use crate::script::source::sha1_hex;
use futures_util::future::LocalBoxFuture;
use locate::{QuorumRouter, StalledMasters};
use lockgate_core::domain::{Db, LockKey};
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};
use lockgate_upstream::call::caller::LinkCaller;
use plan::KeyLocation;

/// Connections to all masters as two users, either of which may be permitted to run Lockgate's key lookups.
#[derive(Clone)]
pub struct MasterCallers {
    /// Connections authenticated as Lockgate's own user. They are tried first.
    pub as_service_user: Vec<LinkCaller>,
    /// Connections authenticated as the client's user.
    pub as_client_user: Vec<LinkCaller>,
}

/// Runs ordinary Redis commands, such as `DEL` or `EVAL`, on lock keys that are stored on a quorum of masters.
pub struct QuorumCommands {
    quorum: Arc<Quorum>,
    stalled_masters: Arc<StalledMasters>,
}

impl QuorumCommands {
    pub(crate) fn new(quorum: Arc<Quorum>) -> QuorumCommands {
        QuorumCommands { quorum, stalled_masters: Arc::default() }
    }

    fn router(&self, service: &[LinkCaller], client: &[LinkCaller]) -> QuorumRouter<'_> {
        let [as_service_user, as_client_user] =
            [service, client].map(|masters| QuorumCaller::new(&self.quorum, masters));
        QuorumRouter {
            as_service_user,
            as_client_user,
            placement_history: &self.quorum.placement_history,
            stalled_masters: &self.stalled_masters,
        }
    }

    /// Chooses where a command on `keys` runs. Fails if the masters' replies allow no safe choice.
    pub fn route<'a>(
        &'a self,
        masters: &'a MasterCallers,
        keys: &'a [LockKey],
        usage: LockKeyUse,
    ) -> BoxedResult<'a, CommandRoute> {
        Box::pin(async move { self.router(&masters.as_service_user, &masters.as_client_user).route(keys, usage).await })
    }

    /// Runs `command`, which writes only to `keys`, on every master and returns the majority's raw reply.
    pub fn broadcast<'a>(
        &'a self,
        caller: &'a LinkCaller,
        keys: &'a [LockKey],
        command: &'a [u8],
        plan: &'a BroadcastPlan,
    ) -> BoxedResult<'a, Vec<u8>> {
        Box::pin(async move {
            let Some(masters) = caller.quorum_callers() else { return Ok(caller.call(command.to_vec()).await?) };
            broadcast::broadcast_command(QuorumCaller::new(&self.quorum, masters), keys, command, plan).await
        })
    }

    /// Copies the `changes` that a command made on the data master, one per key, to the other masters. An error means that the command has
    /// run, but no majority has confirmed its effect on a lock.
    pub fn replicate_changes<'a>(
        &'a self,
        masters: &'a MasterCallers,
        pending: PendingReplication,
        changes: Vec<KeyChange>,
    ) -> BoxedResult<'a, ()> {
        Box::pin(async move {
            self.router(&masters.as_service_user, &masters.as_client_user).replicate_changes(pending, changes).await
        })
    }

    /// Returns `true` if `key` exists as ordinary data on the data master, which a majority vote on `SET NX` would miss. Otherwise
    /// remembers that `value` will be on several masters.
    pub fn check_set_nx_conflict<'a>(
        &'a self,
        masters: &'a MasterCallers,
        key: &'a LockKey,
        value: &'a [u8],
    ) -> LocalBoxFuture<'a, bool> {
        Box::pin(async move {
            let is_data = self.quorum.placement_history.is_data_key(key) && {
                let router = self.router(&masters.as_service_user, &masters.as_client_user);
                let located =
                    router.locate(std::slice::from_ref(key), LockKeyUse::lock_keys_only(KeyAccess::Read)).await;
                located.is_ok_and(|locations| locations.iter().all(KeyLocation::is_on_data_master_only))
            };
            if !is_data {
                self.quorum.placement_history.record_replicated(key, sha1_hex(value).as_bytes());
            }
            is_data
        })
    }

    /// Looks up which masters store `keys` after a write, and remembers the result. A failed lookup records nothing.
    pub fn record_key_placement<'a>(
        &'a self,
        masters: &'a MasterCallers,
        keys: &'a [LockKey],
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let router = self.router(&masters.as_service_user, &masters.as_client_user);
            let _ = router.locate(keys, LockKeyUse::lock_keys_only(KeyAccess::Read)).await;
        })
    }

    /// Returns whether each master can vote to grant a lock in `db`. Like a lock request, the check starts the period in which a restarted
    /// master may not vote. It does not initialize a new quorum; only the first lock does.
    pub fn check_vote_eligibility<'a>(
        &'a self,
        masters: &'a [LinkCaller],
        db: Db,
    ) -> LocalBoxFuture<'a, Vec<VoteEligibility>> {
        Box::pin(async move { self.router(masters, &[]).check_vote_eligibility(db).await })
    }
}

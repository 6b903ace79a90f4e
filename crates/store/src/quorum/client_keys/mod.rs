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
mod script_cache;
mod state;

pub use eligibility::Eligibility;
pub use replicate::PendingReplication;
pub use route::CommandRoute;
pub use state::{KeyChange, snapshot_request, split_snapshots};

use std::sync::Arc;

use super::round::{Quorum, QuorumCaller};
use crate::error::Result;
use crate::script::source::digest;
use history::KeyHistory;
use locate::{KeyRouter, StalledMasters};
use lockgate_core::domain::{Db, LockKey};
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse, uses_undeclared_keys};
use lockgate_resp::protocol::args::args;
use lockgate_upstream::call::Caller;
use plan::KeyLocation;
use script_cache::ScriptCache;

/// Connections to all masters as two users, either of which may be permitted to run Lockgate's key lookups.
#[derive(Clone)]
pub struct MasterCallers<C> {
    /// Connections authenticated as Lockgate's own user. They are tried first.
    pub service: Vec<C>,
    /// Connections authenticated as the client's user.
    pub client: Vec<C>,
}

/// Runs ordinary Redis commands, such as `DEL` or `EVAL`, on lock keys that are stored on a quorum of masters.
pub struct ClientKeys {
    quorum: Arc<Quorum>,
    history: KeyHistory,
    scripts: ScriptCache,
    stalled: Arc<StalledMasters>,
}

impl ClientKeys {
    pub(crate) fn new(quorum: Arc<Quorum>) -> ClientKeys {
        ClientKeys { quorum, history: KeyHistory::default(), scripts: ScriptCache::default(), stalled: Arc::default() }
    }

    fn router<C: Caller>(&self, service: &[C], client: &[C]) -> KeyRouter<'_> {
        let [service, client] = [service, client].map(|masters| QuorumCaller::new(&self.quorum, masters));
        KeyRouter { service, client, history: &self.history, stalled: &self.stalled }
    }

    /// Chooses where a command on `keys` runs. Fails if the masters' replies allow no safe choice.
    pub async fn route<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        keys: &[LockKey],
        usage: LockKeyUse,
    ) -> Result<CommandRoute> {
        self.router(&masters.service, &masters.client).route(keys, usage).await
    }

    /// Runs `command`, which writes only to `keys`, on every master and returns the majority's raw reply. Masters in `ignored` get no vote.
    pub async fn broadcast(
        &self,
        caller: &impl Caller,
        keys: &[LockKey],
        command: &[u8],
        ignored: &[usize],
    ) -> Result<Vec<u8>> {
        let Some(masters) = caller.masters() else { return Ok(caller.call(command.to_vec()).await?) };
        broadcast::run(QuorumCaller::new(&self.quorum, masters), &self.scripts, keys, command, ignored).await
    }

    /// Copies the `changes` that a command made on the data master, one per key, to the other masters. An error means that the command has
    /// run, but no majority has confirmed its effect on a lock.
    pub async fn replicate<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        pending: PendingReplication,
        changes: Vec<KeyChange>,
    ) -> Result<()> {
        self.router(&masters.service, &masters.client).replicate(pending, changes).await
    }

    /// Returns `true` if `key` exists as ordinary data on the data master, which a majority vote on `SET NX` would miss. Otherwise
    /// remembers that `value` will be on several masters.
    pub async fn prepare_set_nx<C: Caller>(&self, masters: &MasterCallers<C>, key: &LockKey, value: &[u8]) -> bool {
        let is_data = self.history.is_data(key) && {
            let router = self.router(&masters.service, &masters.client);
            let located = router.locate(std::slice::from_ref(key), LockKeyUse::lock_keys_only(KeyAccess::Read)).await;
            located.is_ok_and(|locations| locations.iter().all(KeyLocation::is_data))
        };
        if !is_data {
            self.history.record_replicated(key, digest(value).as_bytes());
        }
        is_data
    }

    /// Looks up which masters store `keys` after a write, and remembers the result. A failed lookup records nothing.
    pub async fn record_key_history<C: Caller>(&self, masters: &MasterCallers<C>, keys: &[LockKey]) {
        let router = self.router(&masters.service, &masters.client);
        let _ = router.locate(keys, LockKeyUse::lock_keys_only(KeyAccess::Read)).await;
    }

    /// Returns whether each master can vote to grant a lock in `db`. Like a lock request, the check starts the period in which a restarted
    /// master may not vote. It does not initialize a new quorum; only the first lock does.
    pub async fn eligibility(&self, masters: &[impl Caller], db: Db) -> Vec<Eligibility> {
        self.router(masters, &[]).eligibility(db).await
    }

    /// Whether `command` runs a script whose text is known and uses keys that it does not declare.
    pub fn script_uses_undeclared_keys(&self, command: &[u8]) -> bool {
        let eval_request = self.scripts.cache_or_expand(command);
        let mut argv = args(eval_request.as_deref().unwrap_or(command));
        argv.next().is_some_and(|name| name.eq_ignore_ascii_case(b"eval"))
            && argv.next().is_some_and(uses_undeclared_keys)
    }
}

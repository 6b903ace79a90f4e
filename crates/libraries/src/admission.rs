//! Decides whether a library's attempt to take a lock may run during a freeze or a restart guard. A `SET NX`, a script in its turn and a
//! forwarded script all ask here.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{LockKey, PriorityLevel};
use lockgate_locks::freeze::{ensure_not_frozen, ensure_not_frozen_by_name};
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::probe::ProbeRequest;
use lockgate_store::{NoPermit, Store};
use lockgate_upstream::call::caller::LinkCaller;

/// Knows the families whose holders replace their token with data.
pub trait CacheEvidence: Send + Sync {
    /// Whether any node has seen a key of the family of `key` filled.
    fn is_cache<'a>(&'a self, node: &'a Node, key: &'a LockKey) -> LocalBoxFuture<'a, bool>;
}

/// What can stop an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stops {
    /// The key is known to be a lock.
    All,
    /// The attempt is part of a larger command, such as a transaction or `MSETNX`.
    Guard,
    /// The key is not detected yet, so only a freeze that names its prefix says that it is a lock.
    NamedFreeze,
}

#[derive(Clone, Copy)]
pub enum AttemptForm<'a> {
    SetNx,
    /// The script renews or re-enters the lock if the key has one of `tokens`.
    Script {
        tokens: &'a [Arc<[u8]>],
        caches: &'a dyn CacheEvidence,
        node: &'a Node,
    },
}

#[derive(Debug)]
pub enum Verdict {
    Run,
    /// The caller holds the lock or fills a cache, so its call is not confirmed as a grant.
    RunExempt,
    /// The client gets its library's usual refusal, or this error if that is not known.
    RefuseAsHeld(LockError),
    Fail(LockError),
}

#[derive(Clone, Copy)]
pub struct LibraryAttempt<'a> {
    pub store: &'a Store,
    pub key: &'a LockKey,
    pub stops: Stops,
    pub priority: PriorityLevel,
}

impl<'a> LibraryAttempt<'a> {
    /// An attempt of the default priority, which is that of every script.
    #[inline]
    pub fn new(store: &'a Store, key: &'a LockKey, stops: Stops) -> Self {
        LibraryAttempt { store, key, stops, priority: PriorityLevel::default() }
    }

    /// If not, the attempt runs without [`Self::admit`].
    #[inline]
    pub fn may_be_stopped(&self) -> bool {
        (self.stops != Stops::Guard && self.store.freezes().holds_back(self.key, self.priority))
            || (self.stops != Stops::NamedFreeze && self.store.leases().may_guard_library_lock(self.key))
    }

    /// Fails with the freeze or the guard that is in force.
    #[inline]
    pub fn ensure_not_stopped(&self) -> Result<(), LockError> {
        let LibraryAttempt { store, key, stops, priority } = *self;
        match stops {
            Stops::All => ensure_not_frozen(store, key, priority)?,
            Stops::Guard => {}
            Stops::NamedFreeze => return ensure_not_frozen_by_name(store, key),
        }
        store.leases().library_guard(key).map_or(Ok(()), |guard| Err(to_error(guard.into())))
    }

    /// `is_waiting` means that the client was refused before, and has come back. `caller` reads the key.
    pub async fn admit(&self, form: AttemptForm<'_>, is_waiting: bool, caller: &LinkCaller) -> Verdict {
        if !self.may_be_stopped() {
            return Verdict::Run;
        }
        let decision = match self.stops {
            Stops::NamedFreeze => Ok(()),
            Stops::All | Stops::Guard => self.store.leases().wait_for_library_guard(self.key).await,
        };
        match decision.map_err(to_error).and_then(|()| self.ensure_not_stopped()) {
            Ok(()) => Verdict::Run,
            Err(stop) => self.judge(stop, form, is_waiting, caller).await,
        }
    }

    /// The verdict under `stop`. A first attempt is told that the key exists only if it does, because nil tells a duplicate filter to drop
    /// its job.
    pub async fn judge(
        &self,
        stop: LockError,
        form: AttemptForm<'_>,
        is_waiting: bool,
        caller: &LinkCaller,
    ) -> Verdict {
        let is_held = match form {
            AttemptForm::Script { tokens, caches, node } => {
                let probe = ProbeRequest::new(&self.key.name, tokens.iter().map(|token| &**token), 0);
                if probe.run(caller).await.is_ok_and(|key| key.stored_mask != 0)
                    || caches.is_cache(node, self.key).await
                {
                    return Verdict::RunExempt;
                }
                is_waiting
            }
            AttemptForm::SetNx if is_waiting => true,
            AttemptForm::SetNx => match self.store.read_holder(caller, self.key, true).await {
                Ok(held) => held.is_some_and(|held| !held.is_reserved_for_waiter()),
                Err(error) => error.is_wrong_type(),
            },
        };
        if is_held { Verdict::RefuseAsHeld(stop) } else { Verdict::Fail(stop) }
    }
}

fn to_error(why: NoPermit) -> LockError {
    LockError::unavailable(why, CommandOutcome::NotGranted)
}

//! Probes which masters can vote for a new holder. Each gets a real ballot for a key that expires immediately, so the result covers
//! everything that would prevent a grant: the restart guard, a read-only or full server, and denied scripts.

use std::fmt;
use std::sync::Arc;

use super::locate::{ClientKeys, MasterCallers, is_denied};
use crate::error::{Result, StoreError};
use crate::lease::Lease;
use crate::quorum::fan_out::ALL_MASTERS;
use crate::quorum::step::{Step, StepTarget};
use crate::quorum::write::{LockedKey, Write};
use crate::reply::Reply;
use lockgate_core::domain::{Db, LockKey, SetNxExpiry};
use lockgate_upstream::call::{CallError, Caller};

const PROBE_KEY: &[u8] = b"lockgate:probe";
/// An absolute expiry in 1970.
const EXPIRED_LEASE: Lease = Lease::SetNx(SetNxExpiry::AtUnixMs(1));

/// Whether a master's vote for a new holder counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Eligibility {
    Eligible,
    /// The master is under its restart guard. `new_run` is its run ID if it is new, meaning that its vote has never counted.
    Guarded {
        left_ms: u64,
        new_run: Option<Arc<str>>,
    },
    /// The master rejects lock scripts with this error.
    Refusing(String),
    Unresponsive,
}

impl Eligibility {
    fn from_reply(reply: Option<Result<Vec<u8>, CallError>>) -> Eligibility {
        match reply.and_then(Result::ok).as_deref().and_then(Reply::parse) {
            Some(Reply::Error(line)) => Eligibility::Refusing(line),
            Some(Reply::Array(vote)) => match vote.get(5..7) {
                Some([Reply::Integer(left_ms @ 1..), Reply::Text(run)]) => Eligibility::Guarded {
                    left_ms: left_ms.unsigned_abs(),
                    new_run: (!run.is_empty()).then(|| String::from_utf8_lossy(run).into()),
                },
                _ => Eligibility::Eligible,
            },
            _ => Eligibility::Unresponsive,
        }
    }

    fn new_run(&self) -> Option<Arc<str>> {
        if let Eligibility::Guarded { new_run, .. } = self { new_run.clone() } else { None }
    }
}

impl fmt::Display for Eligibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Eligibility::Eligible => f.write_str("is ready"),
            Eligibility::Guarded { left_ms, new_run: None } => {
                write!(f, "has restarted and is excluded for {} s", left_ms.div_ceil(1000))
            }
            Eligibility::Guarded { left_ms, .. } => {
                let secs = left_ms.div_ceil(1000);
                write!(f, "is new or restarted: the first lock needs every master, or {secs} s from now")
            }
            Eligibility::Refusing(line) => write!(f, "refuses locks ({line})"),
            Eligibility::Unresponsive => f.write_str("is not answering"),
        }
    }
}

impl ClientKeys {
    /// Returns whether each master could vote for a grant in `db`. Like a lock request, this arms the guard of a restarted master. A new
    /// quorum is not bootstrapped until its first lock.
    pub async fn eligibility(&self, masters: &[impl Caller], db: Db) -> Vec<Eligibility> {
        let key = LockKey::new(db, PROBE_KEY);
        let (votes, _) = self.probe(masters, &key).await;
        let new_runs: Vec<_> = votes.iter().map(Eligibility::new_run).collect();
        if new_runs.iter().all(Option::is_some) && !self.quorum.restart_guard.was_in_use(masters, db, &new_runs).await {
            return vec![Eligibility::Eligible; votes.len()];
        }
        self.initialize_new_masters(masters, &key, votes).await
    }

    /// Returns the masters that cannot vote for a new holder of `lock`. Fails if the others are not a majority.
    pub(super) async fn ineligible_masters<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        lock: &LockKey,
    ) -> Result<Vec<usize>> {
        let key = LockKey::new(lock.db, PROBE_KEY);
        let (votes, callers) = match self.probe(&masters.service, &key).await {
            (_, true) => (self.probe(&masters.client, &key).await.0, &masters.client),
            (votes, false) => (votes, &masters.service),
        };
        let votes = self.initialize_new_masters(callers, &key, votes).await;
        let ignored: Vec<usize> = (0..votes.len()).filter(|index| votes[*index] != Eligibility::Eligible).collect();
        if ignored.len() <= (votes.len() - 1) / 2 {
            return Ok(ignored);
        }
        let reasons: Vec<String> =
            ignored.iter().map(|index| format!("master {} {}", index + 1, votes[*index])).collect();
        Err(StoreError::NoMajority(format!("too few masters of the quorum can grant '{lock}': {}", reasons.join(", "))))
    }

    /// Runs a full step to initialize any new masters, and returns the votes after it.
    async fn initialize_new_masters(
        &self,
        masters: &[impl Caller],
        key: &LockKey,
        votes: Vec<Eligibility>,
    ) -> Vec<Eligibility> {
        let new = votes.iter().filter_map(Eligibility::new_run).count();
        let is_established =
            |vote: &Eligibility| matches!(vote, Eligibility::Eligible | Eligibility::Guarded { new_run: None, .. });
        if new == 0 || (new < votes.len() && !votes.iter().any(is_established)) {
            return votes;
        }
        let Ok(mut locked) = LockedKey::new(&self.quorum, masters, key).await else { return votes };
        let probe = Write::Literal(b"probe"[..].into(), EXPIRED_LEASE);
        locked.run_step(StepTarget::FreeKey, true, Some(&probe)).await;
        drop(locked);
        self.probe(masters, key).await.0
    }

    /// Returns each master's eligibility, and whether any master denied the caller's user.
    async fn probe(&self, masters: &[impl Caller], key: &LockKey) -> (Vec<Eligibility>, bool) {
        let pending = self.quorum.send_step((masters, ALL_MASTERS), key, Step::copy(b"probe", EXPIRED_LEASE));
        let replies = self.collect_until_settled(pending, masters.len(), false, |_| false).await;
        let was_denied = replies.iter().flatten().flatten().any(|reply| is_denied(reply));
        (replies.into_iter().map(Eligibility::from_reply).collect(), was_denied)
    }
}

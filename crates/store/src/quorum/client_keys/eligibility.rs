//! Finds out which masters can vote to grant a lock. Each master gets a real vote request for a key that expires at once. So the result
//! covers everything that would prevent a grant: a recent restart, a read-only or full server, and denied scripts.

use std::fmt;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::locate::{KeyRouter, is_denied};
use crate::any_caller::RawReply;
use crate::error::{Result, StoreError};
use crate::lease::Lease;
use crate::quorum::fan_out::ALL_MASTERS;
use crate::quorum::round::QuorumCaller;
use crate::quorum::step::{Step, StepTarget};
use crate::quorum::write::{LockedKey, Write};
use crate::reply::Reply;
use lockgate_core::domain::{Db, LockKey, SetNxExpiry};

const PROBE_KEY: &[u8] = b"lockgate:probe";
/// A lease that ended in 1970, so that a key written with it expires at once.
const EXPIRED_LEASE: Lease = Lease::SetNx(SetNxExpiry::AtUnixMs(1));

/// Whether a quorum master can vote to grant a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Eligibility {
    Eligible,
    /// The master has restarted, so its vote is ignored for `left_ms`. `new_run` is its run ID if its vote has never counted.
    Guarded {
        left_ms: u64,
        new_run: Option<Arc<str>>,
    },
    /// The master rejects lock scripts with this error.
    Refusing(String),
    Unresponsive,
}

impl Eligibility {
    fn from_reply(reply: Option<RawReply>) -> Eligibility {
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

impl KeyRouter<'_> {
    pub fn eligibility(&self, db: Db) -> LocalBoxFuture<'_, Vec<Eligibility>> {
        Box::pin(async move {
            let (key, QuorumCaller { shared, masters }) = (LockKey::new(db, PROBE_KEY), &self.service);
            let (votes, _) = self.probe(&self.service, &key).await;
            let new_runs: Vec<_> = votes.iter().map(Eligibility::new_run).collect();
            if new_runs.iter().all(Option::is_some)
                && !shared.restart_guard.check_previous_use(masters, db, &new_runs).await
            {
                return vec![Eligibility::Eligible; votes.len()];
            }
            self.initialize_new_masters(&self.service, &key, votes).await
        })
    }

    /// Returns the indices of the masters that cannot vote to grant `lock`. Fails if the remaining masters are not a majority.
    pub(super) async fn ineligible_masters(&self, lock: &LockKey) -> Result<Vec<usize>> {
        let key = LockKey::new(lock.db, PROBE_KEY);
        let (votes, quorum) = match self.probe(&self.service, &key).await {
            (_, true) => (self.probe(&self.client, &key).await.0, &self.client),
            (votes, false) => (votes, &self.service),
        };
        let votes = self.initialize_new_masters(quorum, &key, votes).await;
        let ignored: Vec<usize> = (0..votes.len()).filter(|index| votes[*index] != Eligibility::Eligible).collect();
        if ignored.len() <= (votes.len() - 1) / 2 {
            return Ok(ignored);
        }
        let reasons: Vec<String> =
            ignored.iter().map(|index| format!("master {} {}", index + 1, votes[*index])).collect();
        Err(StoreError::NoMajority(format!("too few masters of the quorum can grant '{lock}': {}", reasons.join(", "))))
    }

    /// Initializes masters that have never voted, by writing the probe key like a real lock. Returns each master's eligibility afterwards.
    async fn initialize_new_masters(
        &self,
        quorum: &QuorumCaller,
        key: &LockKey,
        votes: Vec<Eligibility>,
    ) -> Vec<Eligibility> {
        let new = votes.iter().filter_map(Eligibility::new_run).count();
        let is_established =
            |vote: &Eligibility| matches!(vote, Eligibility::Eligible | Eligibility::Guarded { new_run: None, .. });
        if new == 0 || (new < votes.len() && !votes.iter().any(is_established)) {
            return votes;
        }
        let Ok(mut locked) = LockedKey::new(quorum, key).await else { return votes };
        let probe = Write::Literal(b"probe"[..].into(), EXPIRED_LEASE);
        locked.run_step(StepTarget::FreeKey, true, Some(&probe)).await;
        drop(locked);
        self.probe(quorum, key).await.0
    }

    /// Returns each master's eligibility, and whether any master denied the caller's user.
    async fn probe(&self, quorum: &QuorumCaller, key: &LockKey) -> (Vec<Eligibility>, bool) {
        let pending = quorum.send_step(ALL_MASTERS, key, Step::copy(b"probe", EXPIRED_LEASE));
        let replies = self.collect_all(pending).await;
        let was_denied = replies.iter().flatten().flatten().any(|reply| is_denied(reply));
        (replies.into_iter().map(Eligibility::from_reply).collect(), was_denied)
    }
}

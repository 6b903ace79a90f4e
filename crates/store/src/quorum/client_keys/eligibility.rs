//! Finds out which masters can vote to grant a lock. Each master gets a real vote request for a key that expires at once. So the result
//! covers everything that would prevent a grant: a recent restart, a read-only or full server, and denied scripts.

use std::fmt;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::locate::{QuorumRouter, is_permission_error};
use crate::error::{Result, StoreError};
use crate::lease::Lease;
use crate::quorum::fan_out::ALL_MASTERS;
use crate::quorum::round::QuorumCaller;
use crate::quorum::vote_request::{TargetHold, VoteRequest};
use crate::quorum::write::{LockWrite, QuorumKey};
use crate::reply::RawReply;
use crate::reply::Reply;
use lockgate_core::domain::{Db, LockKey, SetNxExpiry};

const VOTE_PROBE_KEY: &[u8] = b"lockgate:probe";
/// A lease that ended in 1970, so that a key written with it expires at once.
const EXPIRED_LEASE: Lease = Lease::SetNx(SetNxExpiry::AtUnixMs(1));

/// Whether a quorum master can vote to grant a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoteEligibility {
    Eligible,
    /// The master has restarted, so its vote is ignored for `left_ms`. `new_run` is its run ID if its vote has never counted.
    Guarded {
        left_ms: u64,
        run_id_if_new_master: Option<Arc<str>>,
    },
    /// The master rejects lock scripts with this error.
    Refusing(String),
    Unresponsive,
}

impl VoteEligibility {
    fn from_reply(reply: Option<RawReply>) -> VoteEligibility {
        match reply.and_then(Result::ok).as_deref().and_then(Reply::parse) {
            Some(Reply::Error(line)) => VoteEligibility::Refusing(line),
            Some(Reply::Array(vote)) => match vote.get(5..7) {
                Some([Reply::Integer(left_ms @ 1..), Reply::Text(run)]) => VoteEligibility::Guarded {
                    left_ms: left_ms.unsigned_abs(),
                    run_id_if_new_master: (!run.is_empty()).then(|| String::from_utf8_lossy(run).into()),
                },
                _ => VoteEligibility::Eligible,
            },
            _ => VoteEligibility::Unresponsive,
        }
    }

    fn run_id_if_new_master(&self) -> Option<Arc<str>> {
        if let VoteEligibility::Guarded { run_id_if_new_master, .. } = self {
            run_id_if_new_master.clone()
        } else {
            None
        }
    }
}

impl fmt::Display for VoteEligibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VoteEligibility::Eligible => f.write_str("is ready"),
            VoteEligibility::Guarded { left_ms, run_id_if_new_master: None } => {
                write!(f, "has restarted and is excluded for {} s", left_ms.div_ceil(1000))
            }
            VoteEligibility::Guarded { left_ms, .. } => {
                let secs = left_ms.div_ceil(1000);
                write!(f, "is new or restarted: the first lock needs every master, or {secs} s from now")
            }
            VoteEligibility::Refusing(line) => write!(f, "refuses locks ({line})"),
            VoteEligibility::Unresponsive => f.write_str("is not answering"),
        }
    }
}

impl QuorumRouter<'_> {
    pub fn check_vote_eligibility(&self, db: Db) -> LocalBoxFuture<'_, Vec<VoteEligibility>> {
        Box::pin(async move {
            let key = LockKey::new(db, VOTE_PROBE_KEY);
            let QuorumCaller { shared, masters } = &self.as_service_user;
            let (votes, _) = self.probe_vote_eligibility(&self.as_service_user, &key).await;
            let new_runs: Vec<_> = votes.iter().map(VoteEligibility::run_id_if_new_master).collect();
            if new_runs.iter().all(Option::is_some)
                && !shared.restart_guard.detect_full_restart(masters, db, &new_runs).await
            {
                return vec![VoteEligibility::Eligible; votes.len()];
            }
            self.initialize_new_masters(&self.as_service_user, &key, votes).await
        })
    }

    /// Returns the indices of the masters that cannot vote to grant `lock`. Fails if the remaining masters are not a majority.
    pub(super) async fn masters_unable_to_vote(&self, lock: &LockKey) -> Result<Vec<usize>> {
        let key = LockKey::new(lock.db, VOTE_PROBE_KEY);
        let (votes, quorum) = match self.probe_vote_eligibility(&self.as_service_user, &key).await {
            (_, true) => (self.probe_vote_eligibility(&self.as_client_user, &key).await.0, &self.as_client_user),
            (votes, false) => (votes, &self.as_service_user),
        };
        let votes = self.initialize_new_masters(quorum, &key, votes).await;
        let ignored: Vec<usize> = (0..votes.len()).filter(|index| votes[*index] != VoteEligibility::Eligible).collect();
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
        votes: Vec<VoteEligibility>,
    ) -> Vec<VoteEligibility> {
        let new = votes.iter().filter_map(VoteEligibility::run_id_if_new_master).count();
        let is_established = |vote: &VoteEligibility| {
            matches!(vote, VoteEligibility::Eligible | VoteEligibility::Guarded { run_id_if_new_master: None, .. })
        };
        if new == 0 || (new < votes.len() && !votes.iter().any(is_established)) {
            return votes;
        }
        let Ok(mut locked) = QuorumKey::new(quorum, key).await else { return votes };
        let probe = LockWrite::Literal(b"probe"[..].into(), EXPIRED_LEASE);
        locked.end_hold_and_write(TargetHold::FreeKey, true, Some(&probe), None).await;
        drop(locked);
        self.probe_vote_eligibility(quorum, key).await.0
    }

    /// Returns each master's eligibility, and whether any master denied the caller's user.
    async fn probe_vote_eligibility(&self, quorum: &QuorumCaller, key: &LockKey) -> (Vec<VoteEligibility>, bool) {
        let pending = quorum.send_vote_request(ALL_MASTERS, key, VoteRequest::write_if_free(b"probe", EXPIRED_LEASE));
        let replies = self.collect_all_replies(pending).await;
        let was_denied = replies.iter().flatten().flatten().any(|reply| is_permission_error(reply));
        (replies.into_iter().map(VoteEligibility::from_reply).collect(), was_denied)
    }
}

//! Sends a request to several masters concurrently, and collects their replies.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::votes::Votes;
use crate::reply::RawReply;
use crate::reply::Reply;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{BindToRunError, CallError, ServerRun};

/// How long a quorum request waits for the masters' replies.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Replies that are read later than this after their request, as by a node that was paused, do not count. The early end of a restart guard
/// relies on this.
pub(crate) const MAX_VOTE_AGE: Duration = REPLY_TIMEOUT.saturating_add(Duration::from_secs(1));
/// How long a round waits for a minority whose votes it can do without.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);
/// A master with this many requests in flight is considered stalled, and gets no more.
const MAX_IN_FLIGHT_PER_MASTER: usize = 4096;
/// The number of masters in the largest supported quorum.
pub(crate) const MAX_MASTERS: usize = 5;

/// The indices of all masters, for sending a request to every master.
pub(crate) const ALL_MASTERS: &[usize] = &[0, 1, 2, 3, 4];

pub type MasterIndexAndReply = (usize, RawReply);
/// Requests that masters have not answered yet.
pub type PendingReplies = FuturesUnordered<LocalBoxFuture<'static, MasterIndexAndReply>>;
/// One `Arc` per master. Each request in flight holds a clone, so the reference count is the number of requests in flight.
pub(super) type InFlightCounters = [Arc<MasterStatus>; MAX_MASTERS];

#[derive(Default)]
pub(super) struct MasterStatus {
    /// The master has exceeded [`STRAGGLER_TIMEOUT`], and has not replied since.
    is_straggling: AtomicBool,
}

/// Connections to all masters of a quorum, authenticated as one user.
#[derive(Clone)]
pub(crate) struct QuorumMasters {
    /// One caller per master, in the order of the upstream URL.
    pub(super) callers: Rc<[LinkCaller]>,
    pub(super) in_flight_counters: Arc<InFlightCounters>,
}

impl QuorumMasters {
    pub fn count(&self) -> usize {
        self.callers.len()
    }

    /// Runs `request` with the index and caller of each target master. A stalled master fails immediately instead.
    pub fn send(
        &self,
        targets: &[usize],
        request: impl AsyncFn(usize, LinkCaller) -> RawReply + 'static,
    ) -> PendingReplies {
        let request = Rc::new(request);
        let pending = PendingReplies::new();
        for index in (0..self.count()).filter(|index| targets.contains(index)) {
            let token = self
                .in_flight_counters
                .get(index)
                .filter(|token| Arc::strong_count(token) <= MAX_IN_FLIGHT_PER_MASTER)
                .cloned();
            let request = request.clone();
            let master = self.callers[index].clone();
            pending.push(Box::pin(async move {
                let Some(status) = token else { return (index, Err(CallError::Unavailable("no reply".into()))) };
                let reply = request(index, master).await;
                if reply.is_ok() {
                    status.is_straggling.store(false, Ordering::Relaxed);
                }
                (index, reply)
            }));
        }
        pending
    }

    /// Like [`Self::send`], but `request` also gets the run ID of the server that its connection reaches. A stale run ID from an earlier
    /// connection would make the master look restarted, and its votes would be ignored again.
    pub fn send_with_run_id(
        &self,
        targets: &[usize],
        request: impl AsyncFn(usize, LinkCaller, ServerRun) -> RawReply + 'static,
    ) -> PendingReplies {
        let request = Rc::new(request);
        self.send(targets, async move |index, master| {
            let request = request.clone();
            let send = async move |bound| match bound {
                Ok((master, run)) => request(index, master, run).await,
                Err(BindToRunError::Refused(reply)) => Ok(reply),
                Err(BindToRunError::Unavailable(reason)) => Err(CallError::Unavailable(reason)),
            };
            let mut binding = master.bind_to_server_run();
            if let Some(bound) = (&mut binding).now_or_never() {
                return send(bound).await;
            }
            // The connection is not established yet. Spawn a task, so that the request is sent even if the other masters decide first.
            let task = tokio::task::spawn_local(async move { send(binding.await).await });
            task.await.unwrap_or_else(|error| Err(CallError::Lost(error.to_string())))
        })
    }

    /// Records votes until `is_decided` is true. Once a majority has voted and `can_conclude` is true, a frozen minority is treated like
    /// one that is down, so that it does not delay every contended round by the reply timeout.
    pub async fn collect_votes(
        &self,
        (votes, pending): (&mut Votes, &mut PendingReplies),
        record: impl Fn(&mut Votes, MasterIndexAndReply),
        is_decided: impl Fn(&Votes) -> bool,
        can_conclude: impl Fn(&Votes) -> bool,
    ) {
        let is_straggling = |index: usize| &self.in_flight_counters[index].is_straggling;
        let is_enough = |votes: &Votes| {
            is_decided(votes)
                || (votes.outstanding().all(|index| is_straggling(index).load(Ordering::Relaxed))
                    && votes.has_majority_voted()
                    && can_conclude(votes))
        };
        let started_at = Instant::now();
        collect_within((started_at, STRAGGLER_TIMEOUT), pending, votes, &record, is_enough).await;
        if !pending.is_empty() && !is_enough(votes) {
            if votes.has_majority_voted() {
                votes.outstanding().for_each(|index| is_straggling(index).store(true, Ordering::Relaxed));
            }
            collect_within((started_at, REPLY_TIMEOUT), pending, votes, &record, is_enough).await;
        }
    }

    /// Waits for all replies until the timeout, and returns them indexed by master.
    pub async fn collect_replies(&self, mut pending: PendingReplies) -> Vec<Option<Reply>> {
        let mut replies = vec![None; self.count()];
        let record = |replies: &mut Vec<_>, (index, reply): MasterIndexAndReply| {
            replies[index] = reply.ok().and_then(|raw| Reply::parse(&raw))
        };
        collect_until(&mut pending, &mut replies, record, |_| false).await;
        replies
    }
}

/// Records replies in `state` until `is_decided` is true, all masters have replied or the timeout expires.
pub(crate) async fn collect_until<S>(
    pending: &mut PendingReplies,
    state: &mut S,
    record: impl Fn(&mut S, MasterIndexAndReply),
    is_decided: impl Fn(&S) -> bool,
) {
    collect_within((Instant::now(), REPLY_TIMEOUT), pending, state, record, is_decided).await;
}

async fn collect_within<S>(
    (started_at, limit): (Instant, Duration),
    pending: &mut PendingReplies,
    state: &mut S,
    record: impl Fn(&mut S, MasterIndexAndReply),
    is_decided: impl Fn(&S) -> bool,
) {
    let mut deadline = pin!(tokio::time::sleep_until(started_at + limit));
    poll_fn(|cx| {
        if started_at.elapsed() > MAX_VOTE_AGE {
            return Poll::Ready(());
        }
        // Drain all ready replies. This polls every lazy request future, so all requests are sent before `is_decided` is checked.
        loop {
            match pending.poll_next_unpin(cx) {
                Poll::Ready(Some(reply)) => record(state, reply),
                Poll::Ready(None) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }
        if is_decided(state) { Poll::Ready(()) } else { deadline.as_mut().poll(cx) }
    })
    .await;
}

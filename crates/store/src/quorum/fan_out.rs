//! Sends a request to several masters concurrently, and collects their replies.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::reply::Reply;
use lockgate_upstream::call::{CallError, Caller};

/// How long a step waits for the masters' replies.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// A master with this many requests in flight is considered stalled, and gets no more.
const MAX_IN_FLIGHT: usize = 4096;
/// The number of masters in the largest supported quorum.
pub const MAX_MASTERS: usize = 5;

/// The masters that a request goes to, as indices in URL order.
pub type MasterIndices<'a> = &'a [usize];
pub const ALL_MASTERS: MasterIndices<'static> = &[0, 1, 2, 3, 4];

/// A master's index and its raw reply.
pub type IndexedReply = (usize, Result<Vec<u8>, CallError>);
/// Requests that masters have not answered yet.
pub type PendingReplies = FuturesUnordered<Pin<Box<dyn Future<Output = IndexedReply>>>>;

/// Counts the requests in flight on each master. Clones share the counts.
#[derive(Clone, Default)]
pub struct FanOut([Arc<AtomicUsize>; MAX_MASTERS]);

impl FanOut {
    /// Calls `send` with the index and caller of each target master. A stalled master fails immediately instead.
    pub fn send<C: Caller, F>(
        &self,
        (masters, targets): (&[C], MasterIndices<'_>),
        send: impl Fn(usize, C) -> F,
    ) -> PendingReplies
    where
        F: Future<Output = Result<Vec<u8>, CallError>> + 'static,
    {
        let members = masters.iter().enumerate().filter(|(index, _)| targets.contains(index));
        let pending = members.map(|(index, master)| -> Pin<Box<dyn Future<Output = IndexedReply>>> {
            let Some(in_flight_guard) = self.0.get(index).and_then(InFlightGuard::try_acquire) else {
                return Box::pin(async move { (index, Err(CallError::Unavailable("no reply".into()))) });
            };
            let pending = send(index, master.clone());
            Box::pin(async move {
                let _in_flight_guard = in_flight_guard;
                (index, pending.await)
            })
        });
        pending.collect()
    }
}

/// Records replies in `state` until `is_decided` is true, all masters have replied or the timeout expires.
pub async fn collect_until<S>(
    pending: &mut PendingReplies,
    state: &mut S,
    record: impl Fn(&mut S, IndexedReply),
    is_decided: impl Fn(&S) -> bool,
) {
    let mut deadline = pin!(tokio::time::sleep(REPLY_TIMEOUT));
    poll_fn(|cx| {
        // Drain all ready replies first. This polls, and therefore sends, every request before a decision is made.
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

/// Waits for all replies until the timeout, and returns them indexed by master.
pub async fn collect_replies(mut pending: PendingReplies, masters: usize) -> Vec<Option<Reply>> {
    let mut replies: Vec<Option<Reply>> = (0..masters).map(|_| None).collect();
    let receive_all = async {
        while let Some((index, response)) = pending.next().await {
            replies[index] = response.ok().and_then(|raw| Reply::parse(&raw));
        }
    };
    let _ = tokio::time::timeout(REPLY_TIMEOUT, receive_all).await;
    replies
}

/// Counts one request in flight on a master until it is dropped.
struct InFlightGuard(Arc<AtomicUsize>);

impl InFlightGuard {
    fn try_acquire(count: &Arc<AtomicUsize>) -> Option<InFlightGuard> {
        if count.load(Ordering::Relaxed) >= MAX_IN_FLIGHT {
            return None;
        }
        count.fetch_add(1, Ordering::Relaxed);
        Some(InFlightGuard(count.clone()))
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

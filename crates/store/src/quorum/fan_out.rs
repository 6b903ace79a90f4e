//! Sends a request to several masters concurrently, and collects their replies.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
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

/// The masters in URL order, and the indices of those that a request goes to.
pub type Targets<'a, C> = (&'a [C], &'a [usize]);
pub const ALL_MASTERS: &[usize] = &[0, 1, 2, 3, 4];

/// A master's index and its raw reply.
pub type IndexedReply = (usize, Result<Vec<u8>, CallError>);
/// Requests that masters have not answered yet.
pub type PendingReplies = FuturesUnordered<Pin<Box<dyn Future<Output = IndexedReply>>>>;

/// Limits the requests in flight on each master. Every such request holds a clone of its master's token.
#[derive(Default)]
pub struct FanOut([Arc<()>; MAX_MASTERS]);

impl FanOut {
    /// Calls `send` with the index and caller of each target master. A stalled master fails immediately instead.
    pub fn send<C: Caller, F>(&self, (masters, targets): Targets<'_, C>, send: impl Fn(usize, C) -> F) -> PendingReplies
    where
        F: Future<Output = Result<Vec<u8>, CallError>> + 'static,
    {
        let members = masters.iter().enumerate().filter(|(index, _)| targets.contains(index));
        let pending = members.map(|(index, master)| -> Pin<Box<dyn Future<Output = IndexedReply>>> {
            let Some(token) = self.0.get(index).filter(|token| Arc::strong_count(token) <= MAX_IN_FLIGHT).cloned()
            else {
                return Box::pin(async move { (index, Err(CallError::Unavailable("no reply".into()))) });
            };
            let pending = send(index, master.clone());
            Box::pin(async move {
                let _token = token;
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
    let mut replies = vec![None; masters];
    let record = |replies: &mut Vec<_>, (index, reply): IndexedReply| {
        replies[index] = reply.ok().and_then(|raw| Reply::parse(&raw))
    };
    collect_until(&mut pending, &mut replies, record, |_| false).await;
    replies
}

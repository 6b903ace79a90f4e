//! Decides whether a silent link is dead, by testing whether the server responds on a new connection. A script can keep the server silent
//! for five seconds, and then the server replies `-BUSY`. Neither that silence nor that error counts as a failure.

use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::error::LinkOrUnavailable;
use super::reachability::Reachability;
use crate::connect::kill::SuspectLink;
use crate::connect::{ConnectError, HandshakeMode};
use crate::link::reply_slot::{CallError, CallResult, ExpectedReplies, ReplySlot};
use crate::link::{ClusterRouter, Link, ReplySink};
use crate::wire::{is_busy_error, is_max_clients_error};

/// A lost reply is reported after this time even if its link could not be killed, as at the server's client limit.
const KILL_WAIT_MAX: Duration = Duration::from_secs(1);

/// What a call needs when its link is silent or lost.
pub(crate) trait LinkOwner {
    fn dead_link_detector(&self) -> &DeadLinkDetector;
    /// The servers that a request on one of its links can reach.
    fn servers(&self) -> Vec<Rc<Reachability>>;
}

#[derive(Clone)]
enum LivenessProbeResult {
    /// The server is alive, but is running a script or is at its client limit. Requests already sent will be answered.
    Busy,
    /// The server responds normally, so a silent link is either lost or paused by the server.
    Responsive,
    /// The server did not respond in time.
    Unreachable(Rc<str>),
}

/// Sends one command on `link` immediately, and returns a future for the complete reply. The future keeps `owner` alive, because the
/// owner's check for stuck links is what reports a late reply.
pub(crate) fn call_on_link(
    owner: Rc<dyn LinkOwner>,
    link: LinkOrUnavailable,
    request: &[u8],
) -> impl Future<Output = CallResult> + use<> {
    call_several_on_link(owner, link, request, ExpectedReplies::InOrder(1), None)
}

/// Like [`call_on_link`], for several commands and all their replies. Commands that a cluster's master has admitted have `epochs_left`
/// (see [`ClusterRouter::send_own_to_recovered`]).
pub(crate) fn call_several_on_link(
    owner: Rc<dyn LinkOwner>,
    link: LinkOrUnavailable,
    request: &[u8],
    replies: ExpectedReplies,
    epochs_left: Option<u64>,
) -> impl Future<Output = CallResult> + use<> {
    let slot = Rc::new(ReplySlot::expecting(replies));
    let sent = link.map(|link| {
        let sink: Rc<dyn ReplySink> = slot.clone();
        match (link.cluster_router(), epochs_left) {
            (Some(stream), Some(epochs_left)) => stream.send_own_to_recovered(request, &sink, epochs_left),
            // Fail immediately instead of waiting for an unavailable cluster node.
            (Some(stream), None) => stream.send(request, &sink, true),
            (None, _) => link.send(request, &sink, replies.count()),
        }
        (link.socket_read_count(), link)
    });
    async move {
        let (read_count, link) = sent?;
        // Most replies arrive quickly, so start no timer until the link reports a delay.
        let fast_path = std::future::poll_fn(|cx| match slot.poll(cx) {
            Poll::Pending if !slot.is_reply_delayed.get() => Poll::Pending,
            reply => Poll::Ready(reply),
        });
        let outcome = if let Poll::Ready(outcome) = fast_path.await {
            outcome
        } else {
            tokio::select! {
                biased;
                outcome = std::future::poll_fn(|cx| slot.poll(cx)) => outcome,
                why = owner.dead_link_detector().wait_until_dead(&link, read_count) => return Err(CallError::Lost(why)),
            }
        };
        if matches!(outcome, Err(CallError::Lost(_))) {
            wait_for_kills(&*owner).await;
        }
        outcome
    }
}

/// The caller of a lost request checks what it has done. On a link that is still open, that check could overtake the request.
#[cold]
fn wait_for_kills(owner: &dyn LinkOwner) -> LocalBoxFuture<'static, ()> {
    let servers = owner.servers();
    let deadline = Instant::now() + KILL_WAIT_MAX;
    Box::pin(async move {
        for server in servers {
            let _ = tokio::time::timeout_at(deadline, server.wait_for_kills()).await;
        }
    })
}

pub(crate) struct DeadLinkDetector {
    reachability: Rc<Reachability>,
    /// The time and result of the last probe. Concurrent callers share one probe.
    last_probe: Mutex<Option<(Instant, LivenessProbeResult)>>,
}

impl DeadLinkDetector {
    pub(super) fn new(reachability: Rc<Reachability>) -> DeadLinkDetector {
        DeadLinkDetector { reachability, last_probe: Mutex::default() }
    }

    /// Resolves with an error message once a request on `link` is considered lost. `read_count` is the link's number of reads at send time.
    /// A request is lost if the server stays silent, or if it answers other links but neither answers nor pauses this one.
    pub(crate) fn wait_until_dead<'a>(&'a self, link: &'a Rc<Link>, read_count: u64) -> LocalBoxFuture<'a, String> {
        // Boxed, because the future is large and rarely needed.
        link.cluster_router().map_or_else(
            || Box::pin(self.watch_silent_link(link, read_count)) as _,
            ClusterRouter::wait_until_reply_lost,
        )
    }

    async fn watch_silent_link(&self, link: &Rc<Link>, mut read_count: u64) -> String {
        let connector = &self.reachability.connector;
        let timeout = connector.adaptive_reply_timeout();
        if timeout.is_zero() {
            return std::future::pending().await;
        }
        let mut suspected_since: Option<Instant> = None;
        loop {
            tokio::time::sleep(timeout).await;
            if !link.is_silent_since(read_count) {
                // The link is still connecting, or is delivering earlier replies.
                read_count = link.socket_read_count();
                suspected_since = None;
                continue;
            }
            suspected_since =
                suspected_since.filter(|since| link.server_pause_seen_at.get().is_none_or(|at| at < *since));
            if let Some(since) = suspected_since {
                // The link is already queued for `CLIENT KILL`. Allow time for the kill, or for finding that the server has paused it.
                if since.elapsed() < connector.silence_timeout() {
                    continue;
                }
                return format!("the upstream did not answer on this link within {:?}", since.elapsed());
            }
            match self.probe_server().await {
                LivenessProbeResult::Busy => {}
                // The server answers, but not on this link. Queue the link for `CLIENT KILL`, so that its requests cannot run late.
                LivenessProbeResult::Responsive => {
                    link.retire_if_silent(read_count);
                    suspected_since = Some(Instant::now());
                }
                LivenessProbeResult::Unreachable(why) => {
                    link.retire_if_silent(read_count);
                    return why.to_string();
                }
            }
        }
    }

    async fn probe_server(&self) -> LivenessProbeResult {
        let requested_at = Instant::now();
        let mut last = self.last_probe.lock().await;
        if let Some((ended, result)) = &*last
            && *ended >= requested_at
        {
            return result.clone();
        }
        let connector = &self.reachability.connector;
        let key = connector.service_link_key();
        let limit = connector.settings.connect_timeout;
        let result = match self.reachability.connect_with_timeout(HandshakeMode::Full, &key, limit).await {
            Ok(connected) if connected.is_server_busy => LivenessProbeResult::Busy,
            Err(ConnectError::Refused(line)) if is_busy_error(&line) || is_max_clients_error(&line) => {
                LivenessProbeResult::Busy
            }
            Ok(_) | Err(ConnectError::Refused(_)) => LivenessProbeResult::Responsive,
            Err(ConnectError::Unreachable(why)) => LivenessProbeResult::Unreachable(why),
        };
        *last = Some((Instant::now(), result.clone()));
        result
    }
}

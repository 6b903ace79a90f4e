//! Decides whether a silent link is dead. A sent command waits for its reply while its link is open, so the test is whether the server
//! responds on a new connection. A script can block the server for five seconds, after which it replies `-BUSY`; neither counts as a
//! failure.

use std::rc::Rc;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::connect::{ConnectError, HandshakeMode, is_busy, is_max_clients_error};
use super::link::Link;
use super::links::Links;

/// The result of probing the server with a new connection.
#[derive(Clone, Debug)]
enum ProbeResult {
    /// The server is alive, but is running a script or is at its client limit. Requests already sent will be answered.
    Busy,
    /// The server responds normally, so a silent link is either lost or paused by the server.
    Responsive,
    /// The server did not respond in time.
    Unreachable(Rc<str>),
}

/// The time and result of the last probe. Concurrent callers share one probe.
#[derive(Default)]
pub struct LastProbe(Mutex<Option<(Instant, ProbeResult)>>);

impl Links {
    /// Resolves with the reason once a request sent on `link` at `read_count` is not expected to get a reply. Either the server has been
    /// silent for [`Links::silence_timeout`], or it responds on other links and has not paused this one.
    pub(super) async fn wait_until_dead(self: &Rc<Self>, link: &Rc<Link>, mut read_count: u64) -> String {
        if let Some(stream) = link.stream() {
            return Box::pin(stream.wait_until_dead()).await;
        }
        let timeout = self.adaptive_reply_timeout();
        if timeout.is_zero() {
            return std::future::pending().await;
        }
        let mut suspected_since: Option<Instant> = None;
        loop {
            tokio::time::sleep(timeout).await;
            if !link.is_silent_since(read_count) {
                // The link is still connecting, or is delivering earlier replies.
                read_count = link.read_count();
                suspected_since = None;
                continue;
            }
            suspected_since = suspected_since.filter(|since| !link.was_held_upstream_since(*since));
            if let Some(since) = suspected_since {
                // Allow time for the link to be killed upstream, or to be found paused.
                if since.elapsed() < self.silence_timeout() {
                    continue;
                }
                return format!("the upstream did not answer on this link within {:?}", since.elapsed());
            }
            // Boxed, because the future is large and rarely needed.
            match Box::pin(self.probe_liveness()).await {
                ProbeResult::Busy => {}
                // A suspect link is killed upstream so that its requests cannot run late, unless the server has paused it.
                ProbeResult::Responsive => {
                    link.mark_suspect(read_count);
                    suspected_since = Some(Instant::now());
                }
                ProbeResult::Unreachable(why) => {
                    link.mark_suspect(read_count);
                    return why.to_string();
                }
            }
        }
    }

    async fn probe_liveness(self: &Rc<Self>) -> ProbeResult {
        let requested_at = Instant::now();
        let mut last = self.last_probe.0.lock().await;
        if let Some((ended, result)) = &*last
            && *ended >= requested_at
        {
            return result.clone();
        }
        let key = self.service_pool(self.default_db()).key().clone();
        let result = match self.connect_within(HandshakeMode::Full, &key, self.settings().connect_timeout).await {
            Ok(connected) if connected.is_busy => ProbeResult::Busy,
            Err(ConnectError::Refused(line)) if is_busy(&line) || is_max_clients_error(&line) => ProbeResult::Busy,
            Ok(_) | Err(ConnectError::Refused(_)) => ProbeResult::Responsive,
            Err(ConnectError::Unreachable(why)) => ProbeResult::Unreachable(why),
        };
        *last = Some((Instant::now(), result.clone()));
        result
    }
}

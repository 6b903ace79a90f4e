//! Decides whether a silent link is dead. A sent command waits for its reply while its link is open, so the test is whether the server
//! responds on a new connection. A script can block the server for five seconds, after which it replies `-BUSY`; neither counts as a
//! failure.

use std::rc::Rc;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::dial::{DialError, Greet, is_busy, is_full};
use super::link::Link;
use super::links::Links;

/// The result of probing the server with a new connection.
#[derive(Clone, Debug)]
enum Proof {
    /// The server is alive, but is running a script or is at its client limit. Requests already sent will be answered.
    Busy,
    /// The server responds normally, so a silent link is either lost or paused by the server.
    Free,
    /// The server did not respond in time.
    Silent(Rc<str>),
}

/// The time and result of the last probe. Concurrent callers share one probe.
#[derive(Default)]
pub struct LastProof(Mutex<Option<(Instant, Proof)>>);

impl Links {
    /// Resolves with the reason once a request sent on `link` at `read_count` is not expected to get a reply. Either the server has been
    /// silent for [`Links::silence_timeout`], or it responds on other links and has not paused this one.
    pub(super) async fn is_dead(self: &Rc<Self>, link: &Rc<Link>, mut heard: u64) -> String {
        if let Some(stream) = link.stream() {
            return Box::pin(stream.is_dead()).await;
        }
        let patience = self.patience();
        if patience.is_zero() {
            return std::future::pending().await;
        }
        let mut doubted: Option<Instant> = None;
        loop {
            tokio::time::sleep(patience).await;
            if !link.is_silent_since(heard) {
                // The link is still connecting, or is delivering earlier replies.
                heard = link.heard();
                doubted = None;
                continue;
            }
            doubted = doubted.filter(|since| !link.was_held_upstream_since(*since));
            if let Some(since) = doubted {
                // Allow time for the link to be killed upstream, or to be found paused.
                if since.elapsed() < self.silence_max() {
                    continue;
                }
                return format!("the upstream did not answer on this link within {:?}", since.elapsed());
            }
            // Boxed, because the future is large and rarely needed.
            match Box::pin(self.proof()).await {
                Proof::Busy => {}
                // A suspect link is killed upstream so that its requests cannot run late, unless the server has paused it.
                Proof::Free => {
                    link.doubt(heard);
                    doubted = Some(Instant::now());
                }
                Proof::Silent(why) => {
                    link.doubt(heard);
                    return why.to_string();
                }
            }
        }
    }

    async fn proof(self: &Rc<Self>) -> Proof {
        let asked = Instant::now();
        let mut last = self.last_proof.0.lock().await;
        if let Some((ended, proof)) = &*last
            && *ended >= asked
        {
            return proof.clone();
        }
        let key = self.service_pool(self.default_db()).key().clone();
        let proof = match self.dial_within(Greet::Fully, &key, self.settings().connect_timeout).await {
            Ok(dialled) if dialled.is_busy => Proof::Busy,
            Err(DialError::Refused(line)) if is_busy(&line) || is_full(&line) => Proof::Busy,
            Ok(_) | Err(DialError::Refused(_)) => Proof::Free,
            Err(DialError::Unreachable(why)) => Proof::Silent(why),
        };
        *last = Some((Instant::now(), proof.clone()));
        proof
    }
}

//! Holds unsent requests while no link is open. They wait for a connecting link, or for up to `links.hold` if the upstream is unavailable,
//! so that clients do not notice a restart or failover.

use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::call::{CallError, Caller};
use super::connect::LinkKey;
use super::dedicated::DedicatedLink;
use super::link::Link;
use super::links::{DedicatedLinkError, Links, Unavailable};
use super::pools::Pool;

/// Why no link is available.
#[derive(Clone, Debug)]
pub enum NoLinkError {
    /// The upstream stayed unavailable for the whole hold timeout.
    Unavailable(Unavailable),
    /// The upstream rejected the link with this error line (`-…` without CRLF).
    Refused(Rc<[u8]>),
    /// Another server has become the master.
    FormerMaster,
}

/// The result of picking a link from a pool.
pub enum LinkPick {
    /// The link accepts requests immediately.
    Open(Rc<Link>),
    /// The link is still connecting.
    Connecting(Rc<Link>),
    Unavailable(Unavailable),
}

/// Reconnect attempts within one `links.hold` period, so that held requests are sent soon after a recovery.
const RECONNECTS_PER_HOLD: u32 = 10;
/// Between retries of a held command when these links cannot tell when it could succeed, as after a failover.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

impl Links {
    /// Waits for an open link of `pool`, for up to `links.hold` if the upstream is unavailable.
    pub async fn wait_for_link(self: Rc<Self>, pool: Rc<Pool>) -> Result<Rc<Link>, NoLinkError> {
        let mut hold = pin!(self.hold_timer());
        loop {
            if self.is_former() {
                return Err(NoLinkError::FormerMaster);
            }
            match self.pick_open(&pool) {
                LinkPick::Open(link) => return Ok(link),
                LinkPick::Connecting(link) => {
                    link.wait_for_connect().await;
                    if let Some(line) = link.refusal() {
                        return Err(NoLinkError::Refused(line));
                    }
                }
                LinkPick::Unavailable(unavailable) => {
                    if !self.wait_for_recovery(hold.as_mut()).await && !self.is_former() {
                        return Err(NoLinkError::Unavailable(unavailable));
                    }
                }
            }
        }
    }

    /// Takes a dedicated link, waiting for up to `links.hold` if the upstream is unavailable.
    pub async fn take_dedicated(self: &Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        self.retry_while_unavailable(|| self.try_take_dedicated(key)).await
    }

    /// Like [`Links::try_take_node_link`], but waits for up to `links.hold` if the node is unavailable.
    pub(super) async fn take_node_link(self: &Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        self.retry_while_unavailable(|| self.try_take_node_link(key)).await
    }

    /// Like [`Links::try_open_relay_link`], but waits for up to `links.hold` if the upstream is unavailable.
    pub async fn open_relay_link(self: &Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        self.retry_while_unavailable(|| self.try_open_relay_link(key)).await
    }

    async fn retry_while_unavailable<F>(
        self: &Rc<Self>,
        take: impl Fn() -> F,
    ) -> Result<DedicatedLink, DedicatedLinkError>
    where
        F: Future<Output = Result<DedicatedLink, DedicatedLinkError>>,
    {
        let mut hold = pin!(self.hold_timer());
        loop {
            match take().await {
                Err(DedicatedLinkError::Unavailable(unavailable)) => {
                    if self.is_former() || !self.wait_for_recovery(hold.as_mut()).await {
                        return Err(unavailable.into());
                    }
                }
                taken => return taken,
            }
        }
    }

    /// Sends one command on a shared link of `pool` and returns its reply. An unsent command is retried for up to `links.hold`.
    pub async fn call(self: Rc<Self>, pool: Rc<Pool>, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let caller = self.caller(&pool);
        let mut hold = pin!(self.hold_timer());
        loop {
            match caller.call(request.clone()).await {
                Err(CallError::Unavailable(why)) => {
                    if self.is_former() || !self.wait_for_recovery(hold.as_mut()).await {
                        return Err(CallError::Unavailable(why));
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// A timer that expires after `links.hold`.
    pub fn hold_timer(&self) -> impl Future<Output = ()> + 'static {
        tokio::time::sleep(self.settings().hold_timeout)
    }

    /// Returns `true` once a retry is worthwhile, because the server has recovered or the master has changed; `false` if `hold` expires
    /// first.
    ///
    /// Always suspends before it returns `true`, so a retry loop around it cannot block the worker.
    pub async fn wait_for_recovery(self: &Rc<Self>, hold: impl Future<Output = ()>) -> bool {
        let must_poll = self.is_former() || self.is_available();
        tokio::select! {
            biased;
            () = hold => false,
            () = tokio::time::sleep(RETRY_PAUSE), if must_poll => true,
            () = self.wait_until_up(), if !must_poll => true,
            () = self.demoted(), if !must_poll => true,
        }
    }

    /// The longest reconnect backoff for an upstream that has been unavailable for `down_for`.
    pub(super) fn max_reconnect_backoff(&self, down_for: Duration) -> Duration {
        let hold = self.settings().hold_timeout;
        let longest = self.settings().retry_max.min(super::links::RETRY_INTERVAL_MAX);
        if down_for <= hold {
            longest.min((hold / RECONNECTS_PER_HOLD).max(self.settings().retry_base))
        } else {
            longest
        }
    }
}

//! Holds unsent requests while no link is open. They wait for a connecting link, or for up to `links.hold` if the upstream is unavailable,
//! so that clients do not notice a restart or failover.

use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::call::{CallError, Caller};
use super::dial::LinkKey;
use super::link::Link;
use super::links::{Links, OwnError, Unavailable};
use super::own::OwnLink;
use super::pools::Pool;

/// Why no link is available.
#[derive(Clone, Debug)]
pub enum NoLink {
    /// The upstream stayed unavailable for the whole hold timeout.
    Away(Unavailable),
    /// The upstream rejected the link with this error line (`-…` without CRLF).
    Refused(Rc<[u8]>),
    /// Another server has become the master.
    Former,
}

/// The result of picking a link from a pool.
pub enum Pick {
    /// The link accepts requests immediately.
    Open(Rc<Link>),
    /// The link is still connecting.
    Dialling(Rc<Link>),
    Away(Unavailable),
}

/// Reconnect attempts within one `links.hold` period, so that held requests are sent soon after a recovery.
const KNOCKS_PER_HOLD: u32 = 10;
/// Between retries of a held command when these links cannot tell when it could succeed, as after a failover.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

impl Links {
    /// Waits for an open link of `pool`, for up to `links.hold` if the upstream is unavailable.
    pub async fn reach(self: Rc<Self>, pool: Rc<Pool>) -> Result<Rc<Link>, NoLink> {
        let mut hold = pin!(self.hold());
        loop {
            if self.is_former() {
                return Err(NoLink::Former);
            }
            match self.pick_open(&pool) {
                Pick::Open(link) => return Ok(link),
                Pick::Dialling(link) => {
                    link.is_settled().await;
                    if let Some(line) = link.refusal() {
                        return Err(NoLink::Refused(line));
                    }
                }
                Pick::Away(away) => {
                    if !self.is_back(hold.as_mut()).await && !self.is_former() {
                        return Err(NoLink::Away(away));
                    }
                }
            }
        }
    }

    /// Takes a dedicated link, waiting for up to `links.hold` if the upstream is unavailable.
    pub async fn take_own(self: &Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        self.held(|| self.take_own_now(key)).await
    }

    /// Like [`Links::try_take_node_link`], but waits for up to `links.hold` if the node is unavailable.
    pub(super) async fn take_leg(self: &Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        self.held(|| self.take_leg_now(key)).await
    }

    /// Like [`Links::try_open_relay_link`], but waits for up to `links.hold` if the upstream is unavailable.
    pub async fn take_bare(self: &Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        self.held(|| self.take_bare_now(key)).await
    }

    async fn held<F>(self: &Rc<Self>, take: impl Fn() -> F) -> Result<OwnLink, OwnError>
    where
        F: Future<Output = Result<OwnLink, OwnError>>,
    {
        let mut hold = pin!(self.hold());
        loop {
            match take().await {
                Err(OwnError::Unavailable(away)) => {
                    if self.is_former() || !self.is_back(hold.as_mut()).await {
                        return Err(away.into());
                    }
                }
                taken => return taken,
            }
        }
    }

    /// Sends one command on a shared link of `pool` and returns its reply. An unsent command is retried for up to `links.hold`.
    pub async fn call(self: Rc<Self>, pool: Rc<Pool>, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let caller = self.caller(&pool);
        let mut hold = pin!(self.hold());
        loop {
            match caller.call(request.clone()).await {
                Err(CallError::Unavailable(why)) => {
                    if self.is_former() || !self.is_back(hold.as_mut()).await {
                        return Err(CallError::Unavailable(why));
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// A timer that expires after `links.hold`.
    pub fn hold(&self) -> impl Future<Output = ()> + 'static {
        tokio::time::sleep(self.settings().hold)
    }

    /// Returns `true` once a retry is worthwhile, because the server has recovered or the master has changed; `false` if `hold` expires
    /// first.
    ///
    /// Always suspends before it returns `true`, so a retry loop around it cannot block the worker.
    pub async fn is_back(self: &Rc<Self>, hold: impl Future<Output = ()>) -> bool {
        let has_no_news = self.is_former() || self.is_there();
        tokio::select! {
            biased;
            () = hold => false,
            () = tokio::time::sleep(RETRY_PAUSE), if has_no_news => true,
            () = self.comes_back(), if !has_no_news => true,
            () = self.ceases(), if !has_no_news => true,
        }
    }

    /// The longest reconnect backoff for an upstream that has been unavailable for `down_for`.
    pub(super) fn knock_pause_max(&self, since: Duration) -> Duration {
        let hold = self.settings().hold;
        let longest = self.settings().retry_max.min(super::links::RETRY_AT_LEAST);
        if since <= hold { longest.min((hold / KNOCKS_PER_HOLD).max(self.settings().retry_base)) } else { longest }
    }
}

//! Finds the shared link for a session's next command. Commands wait while Lockgate reconnects. If that times out, the client is disconnected or
//! gets an error, depending on `when_away`.

use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;

use crate::session::{Client, ClientOutput, Disconnected, SessionAuth};
use crate::wire::error_reply;
use crate::worker::Worker;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::link::{BACKLOG_MAX_BYTES, Link};
use lockgate_upstream::links::pools::{Lane, LinkPool};
use lockgate_upstream::links::{LinkAvailability, NoLinkError, ServerLinks};

/// The error is the reply for each command that has waited for the link.
type LinkOrReply = Result<Rc<Link>, Vec<u8>>;

/// Tracks which of the shared upstream links carries a session's commands.
pub struct SharedLinks {
    master: Rc<ServerLinks>,
    pool: Rc<LinkPool>,
    /// The group of links in use (for data, scripts or locks). It changes only when no replies are pending.
    lane: Lane,
    /// Set while commands are waiting for a link to connect.
    connecting_link: Option<LocalBoxFuture<'static, Result<Rc<Link>, NoLinkError>>>,
    /// The link of the pending replies. The session uses no other until they have arrived.
    pub(super) bound_link: Option<Rc<Link>>,
    /// A big reply arrived, so the session has to move to a dedicated link.
    pub had_big_reply: bool,
}

impl SharedLinks {
    pub fn new(client: &Client, key: &LinkKey) -> SharedLinks {
        let master = client.worker.links();
        let pool = master.pool(key.clone());
        SharedLinks { master, pool, lane: Lane::Data, connecting_link: None, bound_link: None, had_big_reply: false }
    }

    /// Sends further commands with the identity, database and protocol in `key`. No replies may be pending.
    pub fn set_link_key(&mut self, worker: &Worker, key: &LinkKey) {
        self.bound_link = None;
        self.select_pool(worker, key);
    }

    /// Sends further commands to the new master if there was a failover.
    pub fn follow_master(&mut self, worker: &Worker, key: &LinkKey) {
        if self.master.is_former() {
            self.select_pool(worker, key);
        }
    }

    fn select_pool(&mut self, worker: &Worker, key: &LinkKey) {
        self.master = worker.links();
        self.pool = self.master.pool(key.clone());
        self.connecting_link = None;
    }

    /// Lets the next command choose any link. No replies may be pending.
    pub(super) fn unbind_link(&mut self) {
        self.bound_link = None;
        if self.connecting_link.is_none() {
            self.lane = Lane::Data;
        }
    }

    /// Returns why the session needs a dedicated link (a big reply or a slow reader), or `None` if it does not.
    pub fn check_dedicated_needed(&mut self, output: &ClientOutput) -> Option<DedicatedReason> {
        self.had_big_reply |= output.take_big_reply_flag();
        if self.had_big_reply {
            return Some(DedicatedReason::BigReply);
        }
        (!output.is_keeping_up()).then_some(DedicatedReason::SlowReader)
    }

    /// `Pending` while the link that owes this session replies has too many unwritten bytes.
    #[inline]
    pub fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(link) = self.bound_link.as_ref().filter(|link| link.backlog() > BACKLOG_MAX_BYTES) else {
            return Poll::Ready(());
        };
        link.wake_when_writable(cx.waker());
        Poll::Pending
    }

    #[inline]
    pub(super) fn is_sharded(&self) -> bool {
        self.master.is_sharded()
    }

    #[inline]
    pub(super) fn lane(&self) -> Lane {
        self.lane
    }

    /// Sends further commands on the group of links `lane`. No replies may be pending, unless that is the present one.
    pub(super) fn switch_lane(&mut self, lane: Lane) {
        if self.lane != lane {
            self.lane = lane;
            self.bound_link = None;
            self.connecting_link = None;
        }
    }

    /// Returns an open link for lock calls, if one is available immediately. A `CLIENT PAUSE` that is sent directly to the upstream blocks
    /// writes, and then delays only the sessions on this link.
    pub(super) fn open_lock_link(&mut self) -> Option<Rc<Link>> {
        match self.master.shared.pick_open_link(&self.pool.for_lane(Lane::Locks)) {
            LinkAvailability::Open(link) if self.connecting_link.is_none() => {
                self.lane = Lane::Locks;
                Some(link)
            }
            _ => None,
        }
    }

    /// Waits for an open link of the present lane.
    #[inline]
    pub(super) fn poll_link(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        auth: &SessionAuth,
    ) -> Poll<Result<LinkOrReply, Disconnected>> {
        Poll::Ready(match ready!(self.poll_pool(cx)) {
            Ok(link) => {
                client.mark_servers_used();
                Ok(Ok(link))
            }
            Err(NoLinkError::Unavailable(_)) if client.worker.closes_clients_on_outage() => Err(Disconnected),
            Err(NoLinkError::Unavailable(unavailable)) => Ok(Err(error_reply(unavailable.to_string()))),
            // The client's token has expired. It reconnects, and logs in with a new one.
            Err(NoLinkError::Refused(_)) if self.master.has_expired_credentials(auth.key()) => Err(Disconnected),
            Err(NoLinkError::Refused(line)) if !auth.needs_auth_check() => Ok(Err([&line, &b"\r\n"[..]].concat())),
            // The master has changed, or the upstream has stopped requiring a password. Retry with the current pool.
            Err(NoLinkError::FormerMaster | NoLinkError::Refused(_)) => {
                self.select_pool(&client.worker, auth.key());
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        })
    }

    fn poll_pool(&mut self, cx: &mut Context<'_>) -> Poll<Result<Rc<Link>, NoLinkError>> {
        let pending_link = match &mut self.connecting_link {
            Some(pending_link) => pending_link,
            none => {
                let pool = self.pool.for_lane(self.lane);
                if let LinkAvailability::Open(link) = self.master.shared.pick_open_link(&pool) {
                    return Poll::Ready(Ok(link));
                }
                none.insert(Box::pin(self.master.shared.clone().wait_for_link(pool)))
            }
        };
        let outcome = ready!(pending_link.as_mut().poll(cx));
        self.connecting_link = None;
        Poll::Ready(outcome)
    }
}

//! Sends a session's commands on shared links. Commands wait while Lockgate reconnects. If that times out, the client is disconnected or
//! gets an error, depending on `when_away`.

use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;

use crate::session::{Auth, Client, ClientOutput, Disconnected};
use crate::wire::error_reply;
use crate::worker::Worker;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::link::{Link, Sink};
use lockgate_upstream::links::pools::{Lane, Pool};
use lockgate_upstream::links::{LinkPick, Links, NoLinkError};

/// Tracks which of the shared upstream links carries a session's commands.
pub struct SharedLinks {
    master: Rc<Links>,
    pool: Rc<Pool>,
    /// The group of links in use (for data, scripts or locks). It changes only when no replies are pending.
    pub lane: Lane,
    /// The link that owes this session replies. The session uses no other link until they have arrived.
    pub link: Option<Rc<Link>>,
    /// Set while commands are waiting for a link to connect.
    pending_link: Option<LocalBoxFuture<'static, Result<Rc<Link>, NoLinkError>>>,
    sink: Rc<dyn Sink>,
    /// A big reply arrived, so the session has to move to a dedicated link.
    pub had_big_reply: bool,
}

impl SharedLinks {
    pub fn new(client: &Client, key: &LinkKey) -> SharedLinks {
        let master = client.worker.links();
        let (pool, sink) = (master.pool(key.clone()), client.output.clone());
        SharedLinks { master, pool, lane: Lane::Data, link: None, pending_link: None, sink, had_big_reply: false }
    }

    /// Sends further commands with the identity, database and protocol in `key`. No replies may be pending.
    pub fn set_key(&mut self, worker: &Worker, key: &LinkKey) {
        self.link = None;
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
        self.pending_link = None;
    }

    /// Lets the next command choose any link. No replies may be pending.
    pub fn unbind(&mut self) {
        self.link = None;
        if self.pending_link.is_none() {
            self.lane = Lane::Data;
        }
    }

    /// Returns why the session needs a dedicated link (a big reply or a slow reader), or `None` if it does not.
    pub fn check_reply_load(&mut self, output: &ClientOutput) -> Option<DedicatedReason> {
        self.had_big_reply |= output.take_big_reply();
        if self.had_big_reply {
            return Some(DedicatedReason::BigReply);
        }
        (!output.is_keeping_up()).then_some(DedicatedReason::SlowReader)
    }

    /// Sends further commands on the group of links `lane`. No replies may be pending.
    pub fn switch_lane(&mut self, lane: Lane) {
        if self.lane != lane {
            (self.lane, self.link, self.pending_link) = (lane, None, None);
        }
    }

    /// Prepares for a reply that Lockgate generates between upstream replies. A link merges adjacent requests that share a reply sink, so
    /// this switches to a new sink, which makes the link report where the earlier replies end.
    pub fn separate_replies(&mut self, output: &Rc<ClientOutput>) {
        if output.pending_replies() > 0 {
            self.sink = output.observed_sink(|_, _| {});
        }
    }

    fn poll_link(&mut self, cx: &mut Context<'_>) -> Poll<Result<Rc<Link>, NoLinkError>> {
        let pending_link = match &mut self.pending_link {
            Some(pending_link) => pending_link,
            none => {
                let pool = self.pool.lane(self.lane);
                if let LinkPick::Open(link) = self.master.shared.pick_open(&pool) {
                    return Poll::Ready(Ok(link));
                }
                none.insert(Box::pin(self.master.shared.clone().wait_for_link(pool)))
            }
        };
        let outcome = ready!(pending_link.as_mut().poll(cx));
        self.pending_link = None;
        Poll::Ready(outcome)
    }

    /// Returns an open link for a pipelined lock call, or `None` if none is available immediately.
    pub fn open_link_for_lock_call(&mut self, output: &ClientOutput) -> Option<&Rc<Link>> {
        if self.link.is_some() && output.pending_replies() > 0 {
            return self.link.as_ref().filter(|link| link.is_open());
        }
        // A `CLIENT PAUSE` sent directly upstream blocks writes. Using a link reserved for locks delays only that link's sessions.
        match self.master.shared.pick_open(&self.pool.lane(Lane::Locks)) {
            LinkPick::Open(link) if self.pending_link.is_none() => {
                self.lane = Lane::Locks;
                Some(self.link.insert(link))
            }
            _ => None,
        }
    }

    /// Sends `count` complete commands, or answers them with errors. If `sink` is given, it receives the replies and forwards them to the
    /// client. `Pending` means that nothing was sent yet.
    pub fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        auth: &Auth,
        commands: &[u8],
        count: u32,
        sink: Option<&Rc<dyn Sink>>,
    ) -> Poll<Result<(), Disconnected>> {
        let output = &client.output;
        let next = match &self.link {
            Some(link) if link.is_usable() && output.pending_replies() > 0 => Ok(link.clone()),
            _ => ready!(self.poll_link(cx)),
        };
        let error = match next {
            Ok(link) => {
                output.expect_replies(u64::from(count));
                link.send(commands, sink.unwrap_or(&self.sink), count);
                self.link = Some(link);
                return Poll::Ready(Ok(()));
            }
            Err(NoLinkError::Unavailable(_)) if client.worker.close_when_unavailable() => {
                return Poll::Ready(Err(Disconnected));
            }
            Err(NoLinkError::Unavailable(unavailable)) => error_reply(unavailable.to_string()),
            Err(NoLinkError::Refused(line)) if !auth.needs_admission_check() => [&line, &b"\r\n"[..]].concat(),
            // The master has changed, or the upstream has stopped requiring a password. Retry with the current pool.
            Err(NoLinkError::FormerMaster | NoLinkError::Refused(_)) => {
                self.select_pool(&client.worker, auth.key());
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        };
        (0..count).for_each(|_| output.push(&error));
        output.flush();
        Poll::Ready(Ok(()))
    }
}

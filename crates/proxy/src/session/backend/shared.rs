//! Sends a session's commands on shared links. Commands wait while Lockgate reconnects. If that times out, the client is disconnected or
//! gets an error, depending on `when_away`.

use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;

use super::effect_order::{CommandKind, EffectOrder};
use crate::session::{Client, ClientOutput, Disconnected, SessionAuth};
use crate::wire::error_reply;
use crate::worker::Worker;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::link::Link;
use lockgate_upstream::links::pools::{Lane, LinkPool};
use lockgate_upstream::links::{LinkAvailability, NoLinkError, ServerLinks};

/// Puts a command on a shared link. It enters the client's output.
pub type SendCommand<'a> = dyn FnMut(&Rc<Link>, &Rc<ClientOutput>) + 'a;

/// The master that got a client's last command. In a cluster, it stands for all masters.
#[derive(Clone)]
pub struct UsedMaster {
    links: Rc<ServerLinks>,
    server_changes: u64,
}

impl UsedMaster {
    /// Whether the upstream may have lost that command since.
    pub fn has_changed(&self) -> bool {
        self.links.is_former() || self.links.server_changes() != self.server_changes
    }
}

/// Tracks which of the shared upstream links carries a session's commands.
pub struct SharedLinks {
    master: Rc<ServerLinks>,
    pub used_master: Option<UsedMaster>,
    pool: Rc<LinkPool>,
    /// The group of links in use (for data, scripts or locks). It changes only when no replies are pending.
    pub lane: Lane,
    /// The link that owes this session replies. The session uses no other link until they have arrived.
    pub bound_link: Option<Rc<Link>>,
    /// Set while commands are waiting for a link to connect.
    connecting_link: Option<LocalBoxFuture<'static, Result<Rc<Link>, NoLinkError>>>,
    effect_order: EffectOrder,
    /// A big reply arrived, so the session has to move to a dedicated link.
    pub had_big_reply: bool,
}

impl SharedLinks {
    pub fn new(client: &Client, key: &LinkKey) -> SharedLinks {
        let master = client.worker.links();
        let pool = master.pool(key.clone());
        SharedLinks {
            master,
            used_master: None,
            pool,
            lane: Lane::Data,
            bound_link: None,
            connecting_link: None,
            effect_order: EffectOrder::default(),
            had_big_reply: false,
        }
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

    #[inline]
    pub fn mark_master_used(&mut self) {
        let server_changes = self.master.server_changes();
        match &mut self.used_master {
            Some(used) if Rc::ptr_eq(&used.links, &self.master) => used.server_changes = server_changes,
            used => *used = Some(UsedMaster { links: self.master.clone(), server_changes }),
        }
    }

    /// Lets the next command choose any link. No replies may be pending.
    pub fn unbind_link(&mut self) {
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

    /// Sends further commands on the group of links `lane`. No replies may be pending.
    pub fn switch_lane(&mut self, lane: Lane) {
        if self.lane != lane {
            (self.lane, self.bound_link, self.connecting_link) = (lane, None, None);
        }
    }

    /// Whether a command of this kind has to wait for the pending replies, so that it takes effect after their commands.
    #[inline]
    pub fn must_wait(&self, kind: CommandKind, output: &ClientOutput) -> bool {
        self.effect_order.must_wait(kind, output.pending_replies(), || self.master.is_sharded())
    }

    #[inline]
    fn poll_turn(&mut self, kind: CommandKind, output: &ClientOutput) -> Poll<()> {
        if self.must_wait(kind, output) {
            output.wake_at_pending_count(0);
            return Poll::Pending;
        }
        self.effect_order.on_send(kind);
        Poll::Ready(())
    }

    fn poll_link(&mut self, cx: &mut Context<'_>) -> Poll<Result<Rc<Link>, NoLinkError>> {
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

    /// Returns an open link for a pipelined lock call, or `None` if none is available immediately. `Pending` until it is the call's turn.
    pub fn poll_lock_link(&mut self, output: &ClientOutput) -> Poll<Option<&Rc<Link>>> {
        ready!(self.poll_turn(CommandKind::Lock, output));
        if self.bound_link.is_some() && output.pending_replies() > 0 {
            return Poll::Ready(self.bound_link.as_ref().filter(|link| link.is_open()));
        }
        // A `CLIENT PAUSE` sent directly upstream blocks writes. Using a link reserved for locks delays only that link's sessions.
        match self.master.shared.pick_open_link(&self.pool.for_lane(Lane::Locks)) {
            LinkAvailability::Open(link) if self.connecting_link.is_none() => {
                self.lane = Lane::Locks;
                self.mark_master_used();
                Poll::Ready(Some(self.bound_link.insert(link)))
            }
            _ => Poll::Ready(None),
        }
    }

    /// Lets `send` send `count` complete commands on a link, or answers them with errors. `Pending` means that nothing was sent yet.
    #[inline]
    pub fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        auth: &SessionAuth,
        (count, kind): (u32, CommandKind),
        send: impl FnOnce(&Rc<Link>, &Rc<ClientOutput>),
    ) -> Poll<Result<(), Disconnected>> {
        let output = &client.output;
        ready!(self.poll_turn(kind, output));
        let next = match &self.bound_link {
            Some(link) if link.is_usable() && output.pending_replies() > 0 => Ok(link.clone()),
            // On another link, the commands could run before those whose replies are pending.
            _ if output.pending_replies() > 0 => {
                output.wake_at_pending_count(0);
                return Poll::Pending;
            }
            _ => ready!(self.poll_link(cx)).inspect(|_| self.mark_master_used()),
        };
        let error = match next {
            Ok(link) => {
                send(&link, output);
                self.bound_link = Some(link);
                return Poll::Ready(Ok(()));
            }
            Err(NoLinkError::Unavailable(_)) if client.worker.closes_clients_on_outage() => {
                return Poll::Ready(Err(Disconnected));
            }
            Err(NoLinkError::Unavailable(unavailable)) => error_reply(unavailable.to_string()),
            // The client's token has expired. It reconnects, and logs in with a new one.
            Err(NoLinkError::Refused(_)) if self.master.has_expired_credentials(auth.key()) => {
                return Poll::Ready(Err(Disconnected));
            }
            Err(NoLinkError::Refused(line)) if !auth.needs_auth_check() => [&line, &b"\r\n"[..]].concat(),
            // The master has changed, or the upstream has stopped requiring a password. Retry with the current pool.
            Err(NoLinkError::FormerMaster | NoLinkError::Refused(_)) => {
                self.select_pool(&client.worker, auth.key());
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        };
        (0..count).for_each(|_| output.answer(&error));
        output.flush();
        Poll::Ready(Ok(()))
    }
}

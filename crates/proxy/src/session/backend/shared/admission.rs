//! Decides whether a session's next command may be sent on a shared link. Whenever it may not, the session is woken to try again.

use std::rc::Rc;
use std::task::{Context, Poll, ready};

use super::call_order::{CallOrder, NewCall, WaitMode};
use super::effect_order::CommandKind;
use super::links::SharedLinks;
use super::script_order::CallSlot;
use crate::session::client::{ReplyRun, ReplySlot};
use crate::session::{Client, ClientOutput, Disconnected, SessionAuth};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::link::scripts::PipelinePosition;
use lockgate_upstream::link::{Link, Transaction};
use lockgate_upstream::links::pools::Lane;

/// Sends one command with its ticket.
pub type SendCommand<'a> = dyn FnMut(Ticket<'_>) + 'a;

pub struct Admission<'a> {
    links: &'a mut SharedLinks,
    client: &'a Client,
    /// `None` until the session's first lock call.
    calls: Option<&'a CallOrder>,
}

impl<'a> Admission<'a> {
    #[inline]
    pub fn new(links: &'a mut SharedLinks, client: &'a Client) -> Self {
        Admission { links, client, calls: client.call_order() }
    }

    #[inline]
    fn has_pending_replies(&self) -> bool {
        self.client.output.pending_replies() > 0
    }

    fn wait_for_replies<T>(&self) -> Poll<T> {
        self.client.output.wake_at_pending_count(0);
        Poll::Pending
    }

    /// `Pending` while no command at all would be admitted, so that the session need not scan its input.
    #[inline]
    pub fn poll_open(&mut self) -> Poll<()> {
        if self.calls.is_some_and(CallOrder::check_stalled) {
            return Poll::Pending;
        }
        if !self.has_pending_replies() {
            self.links.unbind_link();
        }
        match self.links.effect_order.link() {
            Some(link) if !link.is_usable() => self.wait_for_replies(),
            _ => Poll::Ready(()),
        }
    }

    /// Whether a command of this kind has to wait for all pending replies. For work that must not be done twice, such as planning a write.
    #[inline]
    pub fn must_wait(&self, kind: CommandKind) -> bool {
        self.links.effect_order.must_wait(kind, self.has_pending_replies(), || self.links.is_sharded())
    }

    /// Moves to the links for scripts. The unsent commands before a script, and those behind it, go on its link.
    #[inline]
    pub fn poll_script_lane(&mut self) -> Poll<()> {
        if self.links.lane() != Lane::Scripts && self.has_pending_replies() {
            return self.wait_for_replies();
        }
        self.links.switch_lane(Lane::Scripts);
        Poll::Ready(())
    }

    /// Gives `send` the ticket for `count` complete commands, or answers them with errors. `Pending` means that nothing was sent yet.
    #[inline]
    pub fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        auth: &SessionAuth,
        (count, kind): (u32, CommandKind),
        send: impl FnOnce(Ticket<'_>),
    ) -> Poll<Result<(), Disconnected>> {
        // This comes first: if the commands wait for the lock calls' replies anyway, their scripts need not be prepared for followers.
        if self.must_wait(kind) {
            return self.wait_for_replies();
        }
        let bound_link = self.links.effect_order.link();
        if self.calls.zip(bound_link).is_some_and(|(calls, link)| !calls.check_other_command(link)) {
            return Poll::Pending;
        }
        let output = &self.client.output;
        let link = match bound_link {
            Some(link) if link.is_usable() && self.has_pending_replies() => link.clone(),
            _ if self.has_pending_replies() => return self.wait_for_replies(),
            _ => match ready!(self.links.poll_link(cx, self.client, auth))? {
                Ok(link) => link,
                Err(error) => {
                    (0..count).for_each(|_| output.answer(&error));
                    output.flush();
                    return Poll::Ready(Ok(()));
                }
            },
        };
        send(Ticket { link: &link, output });
        self.links.effect_order.on_send(link, kind);
        Poll::Ready(Ok(()))
    }

    /// Admits a pipelined lock call. Returns `None` if no open link is available immediately.
    #[inline]
    pub fn poll_call(self, call: NewCall, key: &[u8]) -> Poll<Option<CallTicket<'a>>> {
        let calls = self.client.start_call_order();
        // A blocking call comes after nothing but others of its kind, so that no reply is pending when the session has to wait for it.
        let needs_empty_pipeline = matches!(call.wait_mode, WaitMode::Blocking { .. }) && !calls.is_blocking();
        if !calls.check_call(call) {
            return Poll::Pending;
        }
        if (needs_empty_pipeline && self.has_pending_replies()) || self.must_wait(CommandKind::Lock) {
            return self.wait_for_replies();
        }
        let link = match self.links.effect_order.link() {
            Some(link) if self.has_pending_replies() => Some(link).filter(|link| link.is_open()).cloned(),
            _ => self.links.open_lock_link().inspect(|_| self.client.mark_servers_used()),
        };
        Poll::Ready(link.map(|link| {
            let slot = link.cluster_router().map(|_| Slot::for_key(key));
            let link = self.links.effect_order.on_send(link, CommandKind::Lock);
            CallTicket { link, output: &self.client.output, calls, call, slot }
        }))
    }
}

/// The permission to send commands on a link now.
pub struct Ticket<'a> {
    link: &'a Rc<Link>,
    output: &'a Rc<ClientOutput>,
}

impl<'a> Ticket<'a> {
    #[inline]
    pub fn forward(self, commands: &[u8], count: u32) {
        self.output.forward(self.link, commands, count);
    }

    pub fn forward_transaction(self, transaction: &Transaction<'_>) {
        self.output.forward_transaction(self.link, transaction);
    }

    /// For one command that the caller puts on the link itself. Returns the link, and the place of the reply.
    pub fn begin_run(self) -> (&'a Rc<Link>, ReplyRun) {
        (self.link, self.output.begin_run())
    }
}

/// The permission to make a lock call on a link now, in a script that [`Self::check_script`] accepts.
pub struct CallTicket<'a> {
    link: &'a Rc<Link>,
    output: &'a Rc<ClientOutput>,
    calls: &'a CallOrder,
    call: NewCall,
    slot: CallSlot,
}

impl<'a> CallTicket<'a> {
    #[inline]
    pub fn link(&self) -> &'a Rc<Link> {
        self.link
    }

    /// Whether the call's script serves only its own slot of a cluster.
    #[inline]
    pub fn has_slot(&self) -> bool {
        self.slot.is_some()
    }

    /// Returns whether the call follows a request of its session in another script than the link's `open` one, or `None` if it has to wait.
    #[inline]
    pub fn check_script(&self, open: Option<&Rc<PipelinePosition>>) -> Option<bool> {
        if open.is_some_and(|open| self.calls.is_newest_call_in(open)) {
            return Some(false);
        }
        self.calls.check_new_script(self.slot).then(|| self.output.pending_replies() > 0)
    }

    /// Whether a command that depends on the call is likely to follow. It may not have been read yet, so one is assumed if the client pipelines.
    #[inline]
    pub fn expects_later_command(&self) -> bool {
        self.calls.expects_later_command(self.slot, self.output.pending_replies() > 0)
    }

    /// Records that the call with this `command` is part of the script at `position`. Returns the place of its reply.
    #[inline]
    pub fn enter(self, command: &[u8], position: &Rc<PipelinePosition>) -> ReplySlot {
        let reply_slot = self.output.reserve();
        self.calls.on_call(self.call, command, reply_slot.position(), (position, self.slot));
        reply_slot
    }
}

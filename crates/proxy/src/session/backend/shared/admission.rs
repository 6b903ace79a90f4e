//! Decides whether a session's next command may be sent on a shared link. Whenever it may not, the session is woken to try again.

use std::rc::Rc;
use std::task::{Context, Poll, ready};

use super::call_order::{CallOrder, NewCall, WaitMode};
use super::effect_order::{CommandKind, Effect, Kinds};
use super::held_commands::{Clearance, HeldCommands};
use super::links::SharedLinks;
use super::script_order::CallSlot;
use crate::session::client::{ReplyRun, ReplySlot};
use crate::session::{Client, ClientOutput, Disconnected, SessionAuth};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::link::scripts::PipelinePosition;
use lockgate_upstream::link::{Link, ReplySink, Transaction};
use lockgate_upstream::links::pools::Lane;

/// Sends one command with its ticket.
pub type SendCommand<'a> = dyn FnMut(Ticket<'_>) + 'a;

pub struct Admission<'a> {
    links: &'a mut SharedLinks,
    client: &'a Client,
    /// `None` until the session's first lock call.
    calls: Option<&'a CallOrder>,
    /// `None` unless the upstream is sharded.
    held: Option<&'a HeldCommands>,
}

impl<'a> Admission<'a> {
    #[inline]
    pub fn new(links: &'a mut SharedLinks, client: &'a Client) -> Self {
        let held = links.is_sharded().then(|| client.start_held_commands());
        Admission { links, client, calls: client.call_order(), held }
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
        match &self.links.bound_link {
            Some(link) if !link.is_usable() => self.wait_for_replies(),
            _ => Poll::Ready(()),
        }
    }

    /// Whether `effect` has to wait for all pending replies. For work that must not be done twice, such as planning a write.
    #[inline]
    pub fn must_wait(&self, effect: Effect<'_>) -> bool {
        self.find_clearance(effect) == Clearance::Wait
    }

    #[inline]
    fn find_clearance(&self, effect: Effect<'_>) -> Clearance {
        let can_hold = || self.links.bound_link.as_ref().is_some_and(|link| link.cluster_router().is_some());
        self.held.map_or(Clearance::Send, |held| held.find_clearance(effect, can_hold(), &self.client.output))
    }

    /// How a command with this `clearance` is held back, if it is.
    #[inline]
    fn to_delay(&self, kind: CommandKind, clearance: Clearance) -> Option<Delay<'a>> {
        let Clearance::Hold(predecessors) = clearance else { return None };
        self.held.map(|held| Delay { held, kind, predecessors })
    }

    /// Whether a command that is no lock call may follow the lock scripts in flight on `link`.
    #[inline]
    fn check_scripts(&self, kind: CommandKind, link: &Link) -> bool {
        self.calls.is_none_or(|calls| match kind {
            CommandKind::Data | CommandKind::Release if self.held.is_some() => calls.check_unblocked(),
            _ => calls.check_other_command(link),
        })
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
        (count, effect): (u32, Effect<'_>),
        send: impl FnOnce(Ticket<'_>),
    ) -> Poll<Result<(), Disconnected>> {
        // This comes first: if the commands wait for the lock calls' replies anyway, their scripts need not be prepared for followers.
        let clearance = self.find_clearance(effect);
        if clearance == Clearance::Wait {
            return self.wait_for_replies();
        }
        let bound_link = self.links.bound_link.as_ref();
        if bound_link.is_some_and(|link| !self.check_scripts(effect.kind(), link)) {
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
        send(Ticket { link: &link, output, delay: self.to_delay(effect.kind(), clearance) });
        self.held.inspect(|held| held.record(effect, output));
        self.links.bound_link = Some(link);
        Poll::Ready(Ok(()))
    }

    /// Admits a pipelined lock call. Returns `None` if no open link is available immediately.
    #[inline]
    pub fn poll_call(self, call: NewCall, key: &[u8]) -> Poll<Option<CallTicket<'a>>> {
        let calls = self.client.start_call_order();
        // A blocking call comes after nothing but others of its kind, so that no reply is pending when the session has to wait for it.
        let needs_empty_pipeline = matches!(call.wait_mode, WaitMode::Blocking { .. }) && !calls.is_blocking();
        let clearance = self.find_clearance(Effect::OnLocks(call.kind, &[call.key_hash]));
        let delay = self.to_delay(call.kind, clearance);
        if !calls.check_call(call, delay.is_some()) {
            return Poll::Pending;
        }
        if (needs_empty_pipeline && self.has_pending_replies()) || clearance == Clearance::Wait {
            return self.wait_for_replies();
        }
        let link = match &self.links.bound_link {
            Some(link) if self.has_pending_replies() => Some(link).filter(|link| link.is_open()).cloned(),
            _ => self.links.open_lock_link().inspect(|_| self.client.mark_servers_used()),
        };
        Poll::Ready(link.map(|link| {
            let slot = link.cluster_router().map(|_| Slot::for_key(key));
            let link = self.links.bound_link.insert(link);
            CallTicket { link, output: &self.client.output, calls, call, slot, held: self.held, delay }
        }))
    }
}

/// The part of a ticket whose commands are held back.
#[derive(Clone, Copy)]
struct Delay<'a> {
    held: &'a HeldCommands,
    kind: CommandKind,
    predecessors: Kinds,
}

impl Delay<'_> {
    fn hold(self, len: usize, output: &ClientOutput, send: impl FnOnce() + 'static) {
        self.held.hold((self.kind, self.predecessors), len, output, Box::new(send));
    }
}

/// The permission to send commands on a link. They leave now, or when the earlier ones that they follow have been answered.
pub struct Ticket<'a> {
    link: &'a Rc<Link>,
    output: &'a Rc<ClientOutput>,
    delay: Option<Delay<'a>>,
}

impl Ticket<'_> {
    #[inline]
    pub fn forward(self, commands: &[u8], count: u32) {
        if self.delay.is_none() {
            return self.output.forward(self.link, commands, count);
        }
        let sink: Rc<dyn ReplySink> = Rc::new(self.output.begin_run(count));
        self.send_with(commands, move |link, commands| link.send(commands, &sink, count));
    }

    pub fn forward_transaction(self, transaction: &Transaction<'_>) {
        if self.delay.is_none() {
            return self.output.forward_transaction(self.link, transaction);
        }
        let Transaction { before_exec, exec, count, slot } = *transaction;
        let exec = exec.to_vec();
        let sink: Rc<dyn ReplySink> = Rc::new(self.output.begin_run(count));
        self.send_with(before_exec, move |link, before_exec| {
            link.send_transaction(&Transaction { before_exec, exec: &exec, count, slot }, &sink);
        });
    }

    /// The place of the reply to one command, which [`Self::send_with`] then sends.
    pub fn begin_run(&self) -> ReplyRun {
        self.output.begin_run(1)
    }

    /// Has `send` put `commands` on the link.
    #[inline]
    pub fn send_with(self, commands: &[u8], send: impl FnOnce(&Rc<Link>, &[u8]) + 'static) {
        let Some(delay) = self.delay else { return send(self.link, commands) };
        let link = self.link.clone();
        let commands = commands.to_vec();
        delay.hold(commands.len(), self.output, move || send(&link, &commands));
    }
}

/// The permission to make a lock call on a link now, in a script that [`Self::check_script`] accepts.
pub struct CallTicket<'a> {
    link: &'a Rc<Link>,
    output: &'a Rc<ClientOutput>,
    calls: &'a CallOrder,
    call: NewCall,
    slot: CallSlot,
    held: Option<&'a HeldCommands>,
    delay: Option<Delay<'a>>,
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
        (self.is_held_back() || self.calls.check_new_script(self.slot)).then(|| self.output.pending_replies() > 0)
    }

    /// Whether the call is a release that has to be passed to [`Self::hold_back`].
    #[inline]
    pub fn is_held_back(&self) -> bool {
        self.delay.is_some()
    }

    /// Has `send` called when the call, which has `len` bytes and has [entered](Self::enter), is due.
    pub fn hold_back(self, len: usize, send: impl FnOnce() + 'static) {
        self.delay.expect("the call is held back").hold(len, self.output, send);
    }

    /// For a call that turns out to need sending at once. Has the session woken when no replies are pending.
    pub fn wait_for_replies(&self) {
        self.output.wake_at_pending_count(0);
    }

    /// Whether a command that depends on the call is likely to follow. It may not have been read yet, so one is assumed if the client pipelines.
    #[inline]
    pub fn expects_later_command(&self) -> bool {
        self.calls.expects_later_command(self.slot, self.output.pending_replies() > 0)
    }

    /// Records that the call with this `command` is part of the script at `position`. Returns the place of its reply.
    #[inline]
    pub fn enter(&self, command: &[u8], position: &Rc<PipelinePosition>) -> ReplySlot {
        let NewCall { kind, key_hash, .. } = self.call;
        let reply_slot = self.output.reserve();
        let script = (!self.is_held_back()).then_some((position, self.slot));
        self.calls.on_call(self.call, command, reply_slot.position(), script);
        self.held.inspect(|held| held.record(Effect::OnLocks(kind, &[key_hash]), self.output));
        reply_slot
    }
}

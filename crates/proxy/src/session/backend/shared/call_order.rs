//! What a session's unanswered lock calls mean for the commands behind them. A `check_*` method that says to wait also has the session woken
//! when the call in the way ends.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;

use super::blocking::{BlockingCalls, Turn, WaitingCall};
use super::calls_in_flight::CallsInFlight;
use super::effect_order::CommandKind;
use super::script_order::{CallSlot, ScriptOrder};
use crate::session::client::Position;
use lockgate_engine::{LockAnswer, Request};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_upstream::link::Link;
use lockgate_upstream::link::scripts::PipelinePosition;

/// How a call waits for a lock that is held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WaitMode {
    None,
    Async,
    Blocking { command_len: usize },
}

impl WaitMode {
    #[inline]
    fn of(request: &Request, command: &[u8]) -> WaitMode {
        match () {
            () if request.may_wait() => WaitMode::Blocking { command_len: command.len() },
            () if request.is_async() => WaitMode::Async,
            () => WaitMode::None,
        }
    }
}

/// A lock call that asks for admission.
#[derive(Clone, Copy)]
pub struct NewCall {
    pub key_hash: u64,
    pub is_set_nx: bool,
    pub wait_mode: WaitMode,
    pub kind: CommandKind,
}

impl NewCall {
    #[inline]
    pub fn new(key_hash: u64, request: &Request, command: &[u8]) -> NewCall {
        let wait_mode = WaitMode::of(request, command);
        let kind = match request {
            _ if wait_mode != WaitMode::None => CommandKind::Lock,
            Request::SetNx(..) => CommandKind::Acquire,
            Request::Lock(_, LockCommand::Acquire(args)) if args.mode.is_exclusive() => CommandKind::Acquire,
            Request::Lock(_, LockCommand::Release { .. }) => CommandKind::Release,
            Request::Lock(..) => CommandKind::Lock,
        };
        NewCall { key_hash, is_set_nx: matches!(request, Request::SetNx(..)), wait_mode, kind }
    }
}

#[derive(Default)]
pub struct CallOrder {
    in_flight: RefCell<CallsInFlight>,
    scripts: RefCell<ScriptOrder>,
    blocking: RefCell<BlockingCalls>,
    /// The command that had to wait for a script, whose reply therefore wakes the session. Stays set after the reply.
    stalled_command: Cell<Option<CallSlot>>,
    /// How often a command has waited for a script since the session last ran out of input.
    script_waits: Cell<u32>,
    /// The session has to be woken when a batch has been answered.
    needs_wake: Cell<bool>,
}

/// What the admission asks.
impl CallOrder {
    /// Whether the command that had to wait still has to.
    pub(super) fn check_stalled(&self) -> bool {
        !self.check_unblocked() || self.is_waiting_for_script()
    }

    /// A call that `is_held_back` is sent only after the calls on its key.
    #[inline]
    pub(super) fn check_call(&self, call: NewCall, is_held_back: bool) -> bool {
        let blocking = self.blocking.borrow();
        let may_follow = matches!(call.wait_mode, WaitMode::Blocking { .. }) && blocking.accepts_follower();
        let in_flight = self.in_flight.borrow();
        let has_room = !in_flight.is_full() && (is_held_back || in_flight.may_join(call.key_hash, call.is_set_nx));
        self.check(has_room && (may_follow || !blocking.is_blocking()))
    }

    /// Whether a call in `slot` may begin a new script.
    #[inline]
    pub(super) fn check_new_script(&self, slot: CallSlot) -> bool {
        let is_independent = slot.is_some() && self.is_blocking() && self.scripts.borrow().is_independent(slot);
        (is_independent || self.check_unblocked()) && self.check_scripts(slot)
    }

    /// Whether a command that is no lock call may be sent on `link`. First sends the latest batch, if the link still holds it back.
    #[inline]
    pub(super) fn check_other_command(&self, link: &Link) -> bool {
        if !self.check_unblocked() {
            return false;
        }
        if !self.scripts.borrow_mut().must_wait(None) {
            return true;
        }
        self.mark_command_follows();
        link.send_deferred();
        self.check_scripts(None)
    }

    #[inline]
    fn check_scripts(&self, slot: CallSlot) -> bool {
        let must_wait = self.scripts.borrow_mut().must_wait(slot);
        if must_wait && self.stalled_command.replace(Some(slot)).is_none() {
            self.script_waits.update(|waits| waits.saturating_add(1));
        }
        !must_wait
    }

    #[inline]
    fn check(&self, may_go_on: bool) -> bool {
        if !may_go_on {
            self.needs_wake.set(true);
        }
        may_go_on
    }

    pub(super) fn is_newest_call_in(&self, position: &Rc<PipelinePosition>) -> bool {
        self.scripts.borrow().newest().is_some_and(|newest| Rc::ptr_eq(newest, position))
    }

    #[inline]
    pub(super) fn expects_later_command(&self, slot: CallSlot, has_pending_replies: bool) -> bool {
        slot.is_none() && (has_pending_replies || self.stalled_command.get().is_some())
    }

    /// A call that is held back has no `script` in the order of scripts. Only the commands on its key follow it, and they wait for its reply.
    #[inline]
    pub(super) fn on_call(
        &self,
        call: NewCall,
        command: &[u8],
        reply: Position,
        script: Option<(&Rc<PipelinePosition>, CallSlot)>,
    ) {
        if let WaitMode::Blocking { .. } = call.wait_mode {
            self.blocking.borrow_mut().on_call(command);
        }
        self.in_flight.borrow_mut().add(call.key_hash, call.is_set_nx);
        if let Some((position, slot)) = script {
            self.scripts.borrow_mut().on_call(reply, position, slot);
            // On a connection that tasks share, the next command usually comes when the script has been sent.
            if self.scripts.borrow().expects_dependent() {
                self.mark_command_follows();
            }
        }
        self.stalled_command.set(None);
    }
}

/// What the session and its batches report and ask.
impl CallOrder {
    #[inline]
    pub fn has_calls_in_flight(&self) -> bool {
        !self.in_flight.borrow().is_empty()
    }

    pub fn has_call_on(&self, key_hash: u64) -> bool {
        self.in_flight.borrow().has_key(key_hash)
    }

    /// Whether the latest lock call blocks. Only another blocking acquire may then be started.
    #[inline]
    pub fn is_blocking(&self) -> bool {
        self.blocking.borrow().is_blocking()
    }

    /// Whether no blocking call keeps the next command from running.
    #[inline]
    pub fn check_unblocked(&self) -> bool {
        self.check(!self.is_blocking())
    }

    fn is_waiting_for_script(&self) -> bool {
        self.stalled_command.get().is_some_and(|slot| self.scripts.borrow_mut().must_wait(slot))
    }

    /// Records that another command will follow the latest lock call, whose script may therefore be sent as text instead of by SHA.
    pub fn mark_command_follows(&self) {
        if !self.is_blocking() {
            self.scripts.borrow().newest().inspect(|position| position.mark_later_command(self.script_waits.get()));
        }
    }

    pub fn on_input_exhausted(&self) {
        self.script_waits.set(0);
    }

    /// The turn of a blocking call that has a script of its own.
    pub fn next_turn(&self) -> Turn {
        self.blocking.borrow_mut().next_turn()
    }

    /// The oldest blocking call has its answer.
    pub fn on_blocking_answer(&self, command_len: usize) {
        self.blocking.borrow_mut().on_answer(command_len);
    }

    /// The oldest blocking call goes on as `answer`. All later ones must be taken back.
    pub fn on_wait(&self, command_len: usize, answer: LocalBoxFuture<'static, LockAnswer>) {
        self.blocking.borrow_mut().on_wait(command_len, answer);
    }

    #[inline]
    pub fn has_waiting_call(&self) -> bool {
        self.blocking.borrow().has_waiting_call()
    }

    /// A blocking call that did not end in its batch, once the calls behind it have been taken back.
    #[inline]
    pub fn take_waiting_call(&self) -> Option<Box<WaitingCall>> {
        let is_due = self.has_waiting_call() && self.check(!self.has_calls_in_flight());
        is_due.then(|| self.blocking.borrow_mut().take_waiting_call())?
    }

    /// Takes the call whose reply has the place `reply` out of the pipeline.
    #[inline]
    pub fn on_end(&self, key_hash: u64, reply: Position) {
        self.in_flight.borrow_mut().remove(key_hash);
        if self.scripts.borrow_mut().on_reply(reply) && self.stalled_command.get().is_some() {
            self.needs_wake.set(true);
        }
    }

    /// Has the session woken when the current batch has been answered.
    pub fn request_wake(&self) {
        self.needs_wake.set(true);
    }

    pub fn take_wake_request(&self) -> bool {
        self.needs_wake.take()
    }
}

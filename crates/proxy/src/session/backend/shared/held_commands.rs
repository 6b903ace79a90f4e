//! Keeps the commands of a cluster's session that may not be sent yet, so that those behind them can go on. A held command has its place in
//! the reply queue already.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use super::effect_order::{CommandKind, Effect, EffectOrder, Kinds};
use crate::session::ClientOutput;
use crate::session::client::Position;

/// With this many bytes held back, a session waits for its replies instead.
const HELD_BYTES_MAX: usize = 256 << 10;

/// What a command may do now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    Send,
    /// It is held back until the earlier commands of these kinds have been answered.
    Hold(Kinds),
    /// The session waits for all pending replies.
    Wait,
}

struct HeldCommand {
    place: Position,
    predecessors: Kinds,
    len: usize,
    send: Box<dyn FnOnce()>,
}

#[derive(Default)]
pub struct HeldCommands {
    order: RefCell<EffectOrder<Position>>,
    /// Each of the two is sent in its order, and passes the other.
    data: RefCell<VecDeque<HeldCommand>>,
    releases: RefCell<VecDeque<HeldCommand>>,
    held_bytes: Cell<usize>,
}

impl HeldCommands {
    /// Only a link to a whole cluster `can_hold`, because any other can close meanwhile.
    #[inline]
    pub(super) fn find_clearance(&self, effect: Effect<'_>, can_hold: bool, output: &ClientOutput) -> Clearance {
        let predecessors = self.order.borrow_mut().find_predecessors(effect, &|place| output.is_answered(place));
        let is_behind_held = match effect.kind() {
            CommandKind::Data => !self.data.borrow().is_empty(),
            // A call that may wait would otherwise seem to hold a lock that it has given up.
            CommandKind::Lock => !self.releases.borrow().is_empty(),
            CommandKind::Acquire | CommandKind::Release | CommandKind::Undecided => false,
        };
        match effect.kind() {
            _ if predecessors.is_empty() && !is_behind_held => Clearance::Send,
            CommandKind::Data | CommandKind::Release if can_hold && self.held_bytes.get() < HELD_BYTES_MAX => {
                Clearance::Hold(predecessors)
            }
            _ => Clearance::Wait,
        }
    }

    /// Records `effect`, whose commands were the last to enter the reply queue.
    #[inline]
    pub(super) fn record(&self, effect: Effect<'_>, output: &ClientOutput) {
        self.order.borrow_mut().add(effect, output.last_position(), &|place| output.is_answered(place));
    }

    /// Holds back the `len` bytes of commands that were the last to enter the reply queue.
    pub(super) fn hold(
        &self,
        (kind, predecessors): (CommandKind, Kinds),
        len: usize,
        output: &ClientOutput,
        send: Box<dyn FnOnce()>,
    ) {
        let queue = if kind == CommandKind::Data { &self.data } else { &self.releases };
        queue.borrow_mut().push_back(HeldCommand { place: output.last_position(), predecessors, len, send });
        self.held_bytes.update(|bytes| bytes + len);
        output.set_holding_commands(true);
    }

    /// Sends the commands whose predecessors have been answered. The session calls this whenever it is polled.
    #[inline]
    pub fn send_due(&self, output: &ClientOutput) {
        if self.held_bytes.get() == 0 {
            return;
        }
        for queue in [&self.data, &self.releases] {
            while let Some(held) = self.take_due(queue, output) {
                self.held_bytes.update(|bytes| bytes - held.len);
                (held.send)();
            }
        }
        output.set_holding_commands(self.held_bytes.get() > 0);
    }

    /// Whether any command is held back, and is to be sent when it is due.
    #[inline]
    pub fn has_sendable(&self, output: &ClientOutput) -> bool {
        self.held_bytes.get() > 0 && output.may_send_held_commands()
    }

    fn take_due(&self, queue: &RefCell<VecDeque<HeldCommand>>, output: &ClientOutput) -> Option<HeldCommand> {
        let mut order = self.order.borrow_mut();
        let is_answered = |place| output.is_answered(place);
        let is_due = |held: &mut HeldCommand| order.is_due(held.place, held.predecessors, &is_answered);
        // Sending the command before it can have failed at once.
        self.has_sendable(output).then(|| queue.borrow_mut().pop_front_if(is_due))?
    }
}

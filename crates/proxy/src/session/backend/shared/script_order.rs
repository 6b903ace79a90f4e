//! Decides whether a session's next command may be sent while its lock scripts are in flight.
//!
//! A script sent by digest may have to be resent, so nothing that depends on its order follows it until its reply arrives. If such a command
//! is expected, the script is sent as text instead ([`PipelinePosition`]). Every later command depends on it, except a lock call in
//! another slot of a cluster: that may go to another master, so no client can rely on their order. On a sharded upstream, commands on data and
//! libraries' releases follow only the [order of effects](super::effect_order).

use std::collections::VecDeque;
use std::rc::Rc;

use crate::session::client::Position;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::link::scripts::PipelinePosition;

/// After a command that depends on a script in flight, this many lock calls expect another.
const CALLS_EXPECTING_DEPENDENT: u32 = 64;

/// The cluster slot of a lock call. `None` for other commands, and without a cluster.
pub type CallSlot = Option<Slot>;

struct ScriptInFlight {
    /// The place of the reply to the script's last call of this session.
    last_reply: Position,
    position: Rc<PipelinePosition>,
    slot: CallSlot,
}

impl ScriptInFlight {
    fn is_independent_of(&self, next: CallSlot) -> bool {
        self.slot.zip(next).is_some_and(|(own, next)| own != next)
    }
}

/// The unanswered lock scripts of one session, oldest first.
#[derive(Default)]
pub struct ScriptOrder {
    scripts: VecDeque<ScriptInFlight>,
    calls_expecting_dependent: u32,
}

impl ScriptOrder {
    #[inline]
    pub fn on_call(&mut self, reply: Position, position: &Rc<PipelinePosition>, slot: CallSlot) {
        self.calls_expecting_dependent = self.calls_expecting_dependent.saturating_sub(1);
        match self.scripts.back_mut() {
            Some(newest) if Rc::ptr_eq(&newest.position, position) => newest.last_reply = reply,
            _ => self.scripts.push_back(ScriptInFlight { last_reply: reply, position: position.clone(), slot }),
        }
    }

    /// Returns whether `reply` was the last one of its script.
    #[inline]
    pub fn on_reply(&mut self, reply: Position) -> bool {
        let at = self.scripts.iter().position(|script| script.last_reply == reply);
        at.and_then(|at| self.scripts.remove(at)).is_some()
    }

    #[inline]
    pub fn newest(&self) -> Option<&Rc<PipelinePosition>> {
        self.scripts.back().map(|script| &script.position)
    }

    /// Whether a lock call in the slot `next` has no order with any script in flight.
    pub fn is_independent(&self, next: CallSlot) -> bool {
        self.scripts.iter().all(|script| script.is_independent_of(next))
    }

    /// Whether a command in the slot `next` could overtake a script that is unsent or may have to be resent.
    #[inline]
    pub fn must_wait(&mut self, next: CallSlot) -> bool {
        let mut must_wait = false;
        for script in &self.scripts {
            let is_independent = script.is_independent_of(next);
            if !is_independent {
                self.calls_expecting_dependent = CALLS_EXPECTING_DEPENDENT;
            }
            must_wait |= !(script.position.needs_no_retry() || (is_independent && script.position.is_sent_by_digest()));
        }
        must_wait
    }

    /// Whether a command has depended on a script in flight lately, so that another is likely to.
    pub fn expects_dependent(&self) -> bool {
        self.calls_expecting_dependent > 0
    }
}

//! `SET NX` in shadow mode: the command is forwarded unchanged, and its reply is observed on the way to the client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use super::Session;
use super::io::ClientIo;
use super::set_nx::Gate;
use crate::commands::CommandTable;
use crate::commands::lock_scripts::ScriptSays;
use crate::commands::set_nx::PlainForm;
use crate::coordinator::{Coordinator, Try};
use crate::protocol::request::RequestFrame;
use crate::upstream::link::{Loss, Sink};

/// Only this much of a reply is kept. Every grant or refusal is shorter.
const HEARD_MAX: usize = 32;

/// Forwards one reply to the client, and reports its outcome to the shadow statistics.
struct Watching {
    to: Rc<ClientIo>,
    coordinator: Arc<Coordinator>,
    tried: Cell<Option<Try>>,
    form: PlainForm,
    heard: RefCell<Vec<u8>>,
}

impl Session {
    /// Creates the sink that observes the reply to a command in shadow mode. Returns `None` on a dedicated link, where replies are not
    /// observed.
    pub(super) fn watching(
        &self,
        gate: &Gate,
        table: &CommandTable,
        command: &[u8],
        frame: &RequestFrame,
    ) -> Option<Rc<dyn Sink>> {
        let (rule, call) = gate.shadowed(table, command, frame).filter(|_| self.own.is_none())?;
        let coordinator = self.worker.coordinator().clone();
        let tried = coordinator.tries_in_shadow(rule, &call, self.key.db, self.card().id);
        let (to, heard, form) = (self.io.clone(), RefCell::default(), call.form);
        Some(Rc::new(Watching { to, coordinator, tried: Cell::new(Some(tried)), form, heard }))
    }
}

impl Sink for Watching {
    fn deliver(&self, bytes: &[u8], ended: u32) {
        self.to.deliver(bytes, ended);
        let mut heard = self.heard.borrow_mut();
        let room = HEARD_MAX.saturating_sub(heard.len());
        heard.extend_from_slice(&bytes[..bytes.len().min(room)]);
        if ended > 0
            && let Some(is_granted) = is_granted(self.form, &heard)
            && let Some(tried) = self.tried.take()
        {
            self.coordinator.saw_in_shadow(tried, is_granted);
        }
    }

    fn flush(&self) {
        self.to.flush();
    }

    fn has_room(&self) -> bool {
        self.to.has_room()
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.to.wake_when_room(waker);
    }

    fn lost(&self, replies: u32, cut: bool, why: &Loss) {
        self.to.lost(replies, cut, why);
    }
}

/// Whether `reply` is a grant or a refusal; `None` if it is neither.
fn is_granted(form: PlainForm, reply: &[u8]) -> Option<bool> {
    let is_nil = matches!(reply, b"$-1\r\n" | b"*-1\r\n" | b"_\r\n");
    match form {
        PlainForm::Set if reply == b"+OK\r\n" => Some(true),
        PlainForm::Set => is_nil.then_some(false),
        PlainForm::SetNx if reply == b":1\r\n" => Some(true),
        PlainForm::SetNx => (reply == b":0\r\n").then_some(false),
        PlainForm::Script(answers) => {
            let says = |says: ScriptSays| match says {
                ScriptSays::Ok => reply == b"+OK\r\n",
                ScriptSays::Nil => is_nil,
                ScriptSays::Integer(number) => reply == format!(":{number}\r\n").as_bytes(),
            };
            says(answers.granted).then_some(true).or_else(|| says(answers.refused).then_some(false))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::lock_scripts::ScriptAnswers;

    #[test]
    fn only_the_answers_of_the_call_itself_say_anything() {
        let redlock = ScriptAnswers { granted: ScriptSays::Integer(1), refused: ScriptSays::Integer(0) };
        for (form, reply, says) in [
            (PlainForm::Set, &b"+OK\r\n"[..], Some(true)),
            (PlainForm::Set, b"$-1\r\n", Some(false)),
            (PlainForm::Set, b"_\r\n", Some(false)),
            (PlainForm::Set, b"+QUEUED\r\n", None),
            (PlainForm::Set, b"-NOPERM no", None),
            (PlainForm::SetNx, b":1\r\n", Some(true)),
            (PlainForm::SetNx, b":0\r\n", Some(false)),
            (PlainForm::Script(redlock), b":1\r\n", Some(true)),
            (PlainForm::Script(redlock), b":0\r\n", Some(false)),
            (PlainForm::Script(redlock), b"-BUSY x", None),
        ] {
            assert_eq!(is_granted(form, reply), says, "{}", reply.escape_ascii());
        }
    }
}

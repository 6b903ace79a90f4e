//! `SET NX` in shadow mode: the command is forwarded unchanged, and its reply is observed on the way to the client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use super::Session;
use super::io::ClientIo;
use super::set_nx::SetNxFilter;
use lockgate_engine::{LockService, ShadowAttempt};
use lockgate_resp::commands::CommandTable;
use lockgate_resp::commands::lock_scripts::LockScriptReply;
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::link::{ReplyLoss, Sink};

/// Only this much of a reply is kept. Every grant or refusal is shorter.
const REPLY_PREFIX_MAX_BYTES: usize = 32;

/// Forwards one reply to the client, and reports its outcome to the shadow statistics.
struct ShadowSink {
    client: Rc<ClientIo>,
    lock_service: Arc<LockService>,
    attempt: Cell<Option<ShadowAttempt>>,
    form: SetNxForm,
    reply_prefix: RefCell<Vec<u8>>,
}

impl Session {
    /// Creates the sink that observes the reply to a command in shadow mode. Returns `None` on a dedicated link, where replies are not
    /// observed.
    pub(super) fn shadow_sink(
        &self,
        filter: &SetNxFilter,
        table: &CommandTable,
        command: &[u8],
        frame: &RequestFrame,
    ) -> Option<Rc<dyn Sink>> {
        let (rule, call) = filter.shadowed_call(table, command, frame).filter(|_| self.dedicated.is_none())?;
        let lock_service = self.worker.lock_service().clone();
        let attempt = lock_service.begin_shadow_attempt(rule, &call, self.link_key.db, self.client_info().id);
        let (client, reply_prefix, form) = (self.io.clone(), RefCell::default(), call.form);
        Some(Rc::new(ShadowSink { client, lock_service, attempt: Cell::new(Some(attempt)), form, reply_prefix }))
    }
}

impl Sink for ShadowSink {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        self.client.deliver(bytes, completed);
        let mut reply_prefix = self.reply_prefix.borrow_mut();
        let room = REPLY_PREFIX_MAX_BYTES.saturating_sub(reply_prefix.len());
        reply_prefix.extend_from_slice(&bytes[..bytes.len().min(room)]);
        if completed > 0
            && let Some(is_granted) = parse_grant(self.form, &reply_prefix)
            && let Some(attempt) = self.attempt.take()
        {
            self.lock_service.record_shadow_attempt(attempt, is_granted);
        }
    }

    fn flush(&self) {
        self.client.flush();
    }

    fn has_room(&self) -> bool {
        self.client.has_room()
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.client.wake_when_room(waker);
    }

    fn on_lost(&self, replies: u32, is_partial: bool, loss: &ReplyLoss) {
        self.client.on_lost(replies, is_partial, loss);
    }
}

/// Whether `reply` is a grant or a refusal; `None` if it is neither.
fn parse_grant(form: SetNxForm, reply: &[u8]) -> Option<bool> {
    let is_nil = matches!(reply, b"$-1\r\n" | b"*-1\r\n" | b"_\r\n");
    match form {
        SetNxForm::Set if reply == b"+OK\r\n" => Some(true),
        SetNxForm::Set => is_nil.then_some(false),
        SetNxForm::SetNx if reply == b":1\r\n" => Some(true),
        SetNxForm::SetNx => (reply == b":0\r\n").then_some(false),
        SetNxForm::Script(answers) => {
            let expected = |expected: LockScriptReply| match expected {
                LockScriptReply::Ok => reply == b"+OK\r\n",
                LockScriptReply::Nil => is_nil,
                LockScriptReply::Integer(number) => reply == format!(":{number}\r\n").as_bytes(),
            };
            expected(answers.granted).then_some(true).or_else(|| expected(answers.refused).then_some(false))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::commands::lock_scripts::LockScriptReplies;

    #[test]
    fn only_grant_and_refusal_replies_are_classified() {
        let redlock = LockScriptReplies { granted: LockScriptReply::Integer(1), refused: LockScriptReply::Integer(0) };
        for (form, reply, expected) in [
            (SetNxForm::Set, &b"+OK\r\n"[..], Some(true)),
            (SetNxForm::Set, b"$-1\r\n", Some(false)),
            (SetNxForm::Set, b"_\r\n", Some(false)),
            (SetNxForm::Set, b"+QUEUED\r\n", None),
            (SetNxForm::Set, b"-NOPERM no", None),
            (SetNxForm::SetNx, b":1\r\n", Some(true)),
            (SetNxForm::SetNx, b":0\r\n", Some(false)),
            (SetNxForm::Script(redlock), b":1\r\n", Some(true)),
            (SetNxForm::Script(redlock), b":0\r\n", Some(false)),
            (SetNxForm::Script(redlock), b"-BUSY x", None),
        ] {
            assert_eq!(parse_grant(form, reply), expected, "{}", reply.escape_ascii());
        }
    }
}

//! `SET NX` in shadow mode: the command is forwarded unchanged, and its reply is observed on the way to the client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::session::client::Client;
use crate::wire::{build_frame, is_nil};
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::Rule;
use lockgate_resp::commands::set_nx::{SetNxArgs, SetNxForm};
use lockgate_upstream::link::Sink;

/// Shadow mode inspects only this many bytes of a `SET NX` reply. Every grant or refusal is shorter.
const REPLY_PREFIX_MAX_BYTES: usize = 32;

/// Creates a sink that forwards the reply to `call` to the client, and reports its outcome to the shadow statistics.
pub fn shadow_sink(client: &Client, db: Db, rule: &Rule, call: &SetNxArgs<'_>) -> Rc<dyn Sink> {
    let lock_service = client.worker.lock_service().clone();
    let attempt = Cell::new(Some(lock_service.shadow().begin_shadow_attempt(rule, call, db, client.info().id)));
    let (form, reply_prefix) = (call.form, RefCell::new(Vec::new()));
    client.output.observed_sink(move |bytes, completed| {
        let mut reply_prefix = reply_prefix.borrow_mut();
        let room = REPLY_PREFIX_MAX_BYTES.saturating_sub(reply_prefix.len());
        reply_prefix.extend_from_slice(&bytes[..bytes.len().min(room)]);
        if completed > 0
            && let Some(is_granted) = parse_grant(form, &reply_prefix)
            && let Some(attempt) = attempt.take()
        {
            lock_service.shadow().record_shadow_attempt(attempt, is_granted);
        }
    })
}

/// `Some(true)` if `reply` grants the lock, `Some(false)` if it refuses the lock, and `None` for any other reply.
fn parse_grant(form: SetNxForm, reply: &[u8]) -> Option<bool> {
    let reply = if is_nil(reply) { b"_\r\n" } else { reply };
    [true, false].into_iter().find(|is_set| build_frame(|out| form.reply(*is_set).encode(Resp::V3, out)) == reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::commands::lock_scripts::{LockScriptReplies, LockScriptReply};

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

//! `SET NX` in shadow mode: the command is forwarded unchanged, and its reply is observed on the way to the client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::session::client::ReplyRun;
use crate::wire::{build_frame, is_nil};
use crate::worker::Worker;
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::LockKeyRule;
use lockgate_resp::commands::set_nx::{SetNxArgs, SetNxSyntax};
use lockgate_upstream::link::ReplySink;

/// Shadow mode inspects only this many bytes of a `SET NX` reply. Every grant or refusal is shorter.
const REPLY_PREFIX_MAX_BYTES: usize = 32;

/// Returns the sink for the reply to `call`, which writes to `run` and also reports the outcome to the shadow statistics.
pub fn shadow_mode_sink(
    (worker, run): (&Worker, ReplyRun),
    (client_id, db): (u64, Db),
    rule: &LockKeyRule,
    call: &SetNxArgs<'_>,
) -> Rc<dyn ReplySink> {
    let lock_service = worker.lock_service().clone();
    let attempt = Cell::new(Some(lock_service.shadow_mode_stats().begin_set_nx(rule, call, db, client_id)));
    let form = call.syntax;
    let reply_prefix = RefCell::new(Vec::new());
    run.observed_by(move |bytes, completed| {
        let mut reply_prefix = reply_prefix.borrow_mut();
        let room = REPLY_PREFIX_MAX_BYTES.saturating_sub(reply_prefix.len());
        reply_prefix.extend_from_slice(&bytes[..bytes.len().min(room)]);
        if completed > 0
            && let Some(is_granted) = parse_set_nx_outcome(form, &reply_prefix)
            && let Some(attempt) = attempt.take()
        {
            lock_service.shadow_mode_stats().record_set_nx_reply(attempt, is_granted);
        }
    })
}

/// `Some(true)` if `reply` grants the lock, `Some(false)` if it refuses the lock, and `None` for any other reply.
fn parse_set_nx_outcome(form: SetNxSyntax, reply: &[u8]) -> Option<bool> {
    let reply = if is_nil(reply) { b"_\r\n" } else { reply };
    [true, false]
        .into_iter()
        .find(|is_set| build_frame(|out| form.reply_for_outcome(*is_set).encode(Resp::V3, out)) == reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::commands::lock_scripts::{LockScriptReplies, LockScriptReply};

    #[test]
    fn only_grant_and_refusal_replies_are_classified() {
        let redlock = LockScriptReplies { granted: LockScriptReply::Integer(1), refused: LockScriptReply::Integer(0) };
        for (form, reply, expected) in [
            (SetNxSyntax::Set, &b"+OK\r\n"[..], Some(true)),
            (SetNxSyntax::Set, b"$-1\r\n", Some(false)),
            (SetNxSyntax::Set, b"_\r\n", Some(false)),
            (SetNxSyntax::Set, b"+QUEUED\r\n", None),
            (SetNxSyntax::Set, b"-NOPERM no", None),
            (SetNxSyntax::SetNx, b":1\r\n", Some(true)),
            (SetNxSyntax::SetNx, b":0\r\n", Some(false)),
            (SetNxSyntax::Script(redlock), b":1\r\n", Some(true)),
            (SetNxSyntax::Script(redlock), b":0\r\n", Some(false)),
            (SetNxSyntax::Script(redlock), b"-BUSY x", None),
        ] {
            assert_eq!(parse_set_nx_outcome(form, reply), expected, "{}", reply.escape_ascii());
        }
    }
}

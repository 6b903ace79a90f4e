//! What a session submits to the lock service, and the answer that it gets.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey, Resp};
use lockgate_libraries::set_nx::{SetNxRequest, SetNxResult};
use lockgate_node::error::LockError;
use lockgate_node::reply::{CallResult, LockReply};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::{LockScriptReply, SetNxSyntax};
use lockgate_resp::protocol::frame;

#[derive(Debug)]
pub enum Request {
    /// A `LOCK.*` command, with its first key.
    Lock(Option<LockKey>, LockCommand),
    /// A `SET … NX`, a `SETNX` or a lock library's script, on a lock key.
    SetNx(LockKey, SetNxRequest),
}

impl Request {
    #[inline]
    pub fn from_command(db: Db, command: LockCommand) -> Request {
        Request::Lock(command.keys().first().map(|name| LockKey::from_shared_name(db, name.clone())), command)
    }

    /// Whether the call can block, like `BLPOP`.
    pub fn may_wait(&self) -> bool {
        match self {
            Request::Lock(_, command) => command.may_wait(),
            Request::SetNx(_, set_nx) => set_nx.wait_ms > 0,
        }
    }

    pub fn is_async(&self) -> bool {
        matches!(self, Request::Lock(_, command) if command.is_async())
    }

    /// Whether the call reads its key before it may write, so that later commands must not be sent yet.
    pub fn reads_first(&self) -> bool {
        matches!(self, Request::SetNx(_, set_nx) if set_nx.contender().is_some() && !set_nx.is_retry())
    }
}

#[derive(Debug)]
pub enum LockAnswer {
    /// The reply to a `LOCK.*` command.
    Reply(LockReply),
    /// A `SET NX` has written `value`.
    Set {
        form: SetNxSyntax,
        key: LockKey,
        value: Arc<[u8]>,
    },
    /// A `SET NX` did not get the lock, because the key stayed held for as long as the call could wait.
    NotSet(SetNxSyntax),
    Error(LockError),
}

impl LockAnswer {
    #[inline]
    pub(crate) fn from_set_nx(key: LockKey, set_nx: SetNxRequest, result: SetNxResult) -> LockAnswer {
        match result {
            Ok(true) => LockAnswer::Set { form: set_nx.command_form, key, value: set_nx.value },
            Ok(false) => LockAnswer::NotSet(set_nx.command_form),
            Err(error) => LockAnswer::Error(error),
        }
    }

    /// Appends the reply to `out` in the protocol version `resp`.
    pub fn encode(&self, resp: Resp, out: &mut Vec<u8>) {
        match self {
            LockAnswer::Reply(reply) => reply.encode(resp, out),
            LockAnswer::Set { form, .. } => form.reply_for_outcome(true).encode(resp, out),
            LockAnswer::NotSet(form) => form.reply_for_outcome(false).encode(resp, out),
            LockAnswer::Error(error) => frame::write_error(error.to_string(), out),
        }
    }
}

impl From<CallResult> for LockAnswer {
    #[inline]
    fn from(result: CallResult) -> Self {
        result.map_or_else(LockAnswer::Error, LockAnswer::Reply)
    }
}

/// Converts an answer for callers that do not speak RESP, such as the admin server.
impl From<LockAnswer> for LockReply {
    fn from(answer: LockAnswer) -> Self {
        let reply = match answer {
            LockAnswer::Reply(reply) => return reply,
            LockAnswer::Error(error) => return LockReply::Error(error.to_string()),
            LockAnswer::Set { form, .. } => form.reply_for_outcome(true),
            LockAnswer::NotSet(form) => form.reply_for_outcome(false),
        };
        match reply {
            LockScriptReply::Ok => LockReply::ok(),
            LockScriptReply::Nil => LockReply::Nil,
            LockScriptReply::Integer(number) => LockReply::Integer(number),
        }
    }
}

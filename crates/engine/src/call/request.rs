//! What a session submits to the lock service, and the answer that it gets.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey, PriorityLevel, Resp, SetNxExpiry};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::{LockScriptReply, SetNxForm};
use lockgate_resp::protocol::frame;

use crate::error::LockError;
use crate::reply::{CallResult, LockReply};

#[derive(Debug)]
pub enum Request {
    /// A `LOCK.*` command, with its first key.
    Lock(Option<LockKey>, LockCommand),
    /// A `SET … NX`, a `SETNX` or a lock library's script, on a lock key.
    SetNx(LockKey, SetNx),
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
}

/// The arguments of a `SET NX`, and the settings from the `[[lock_keys]]` rule that matches its key.
#[derive(Debug)]
pub struct SetNx {
    /// The value to write, which is also shown as the owner. May contain any bytes.
    pub value: Arc<[u8]>,
    /// The lease, counted from the grant.
    pub lease: SetNxExpiry,
    pub form: SetNxForm,
    /// The key pattern of the matching rule, which labels the call in statistics.
    pub rule: Arc<str>,
    /// How long the call may wait; 0 for no waiting.
    pub wait_ms: u64,
    pub level: PriorityLevel,
    /// How long a refused client keeps its queue position for its next poll, in ms; 0 for not at all.
    pub ticket_ms: u64,
    /// Overrides the global limit on the key's waiters on this node.
    pub max_queue: Option<u64>,
}

/// Whether a `SET NX` set its key.
pub type SetNxResult = Result<bool, LockError>;

/// The length of `lease` at `now_ms` (Unix time). `None` if it has no end.
#[inline]
pub fn set_nx_lease_ms(lease: SetNxExpiry, now_ms: u64) -> Option<u64> {
    match lease {
        SetNxExpiry::AfterMs(ms) => Some(ms),
        SetNxExpiry::AtUnixMs(at_ms) => Some(at_ms.saturating_sub(now_ms)),
        SetNxExpiry::Never => None,
    }
}

#[derive(Debug)]
pub enum Answer {
    /// The reply to a `LOCK.*` command.
    Reply(LockReply),
    /// A `SET NX` has written `value`.
    Set {
        form: SetNxForm,
        key: LockKey,
        value: Arc<[u8]>,
    },
    /// A `SET NX` did not get the lock, because the key stayed held for as long as the call could wait.
    NotSet(SetNxForm),
    Error(LockError),
}

impl Answer {
    #[inline]
    pub(crate) fn from_set_nx(key: LockKey, set_nx: SetNx, result: SetNxResult) -> Answer {
        match result {
            Ok(true) => Answer::Set { form: set_nx.form, key, value: set_nx.value },
            Ok(false) => Answer::NotSet(set_nx.form),
            Err(error) => Answer::Error(error),
        }
    }

    /// Appends the reply to `out` in the protocol version `resp`.
    pub fn encode(&self, resp: Resp, out: &mut Vec<u8>) {
        match self {
            Answer::Reply(reply) => reply.encode(resp, out),
            Answer::Set { form, .. } => form.reply(true).encode(resp, out),
            Answer::NotSet(form) => form.reply(false).encode(resp, out),
            Answer::Error(error) => frame::error(error.to_string(), out),
        }
    }
}

impl From<CallResult> for Answer {
    #[inline]
    fn from(result: CallResult) -> Self {
        result.map_or_else(Answer::Error, Answer::Reply)
    }
}

/// Converts an answer for callers that do not speak RESP, such as the admin server.
impl From<Answer> for LockReply {
    fn from(answer: Answer) -> Self {
        let reply = match answer {
            Answer::Reply(reply) => return reply,
            Answer::Error(error) => return LockReply::Error(error.to_string()),
            Answer::Set { form, .. } => form.reply(true),
            Answer::NotSet(form) => form.reply(false),
        };
        match reply {
            LockScriptReply::Ok => LockReply::ok(),
            LockScriptReply::Nil => LockReply::Nil,
            LockScriptReply::Integer(number) => LockReply::Integer(number),
        }
    }
}

//! Sends a batch of `SET NX` calls as the plain commands. All that the script adds is the order among waiters, so keys without any do not
//! need it.

use lockgate_core::domain::SetNxExpiry;
use lockgate_core::locks::ValueSpec;
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::call::{Admission, Caller};

use super::store::ScriptedStore;
use crate::companion::KeyLayout;
use crate::error::{Result, unexpected_reply};
use crate::reply::Reply;
use crate::transition::{BatchOperation, BatchReplies, BatchScriptCall, ScriptReply};

/// Initial buffer size for each call.
const BUFFER_BYTES_PER_CALL: usize = 128;

impl<C: Caller> ScriptedStore<'_, C> {
    /// Returns the replies that the script would give. `None` if nothing was sent, because the calls need the script or have to wait.
    pub(super) async fn run_as_plain_sets(&self, calls: &[BatchScriptCall<'_>]) -> Option<Result<BatchReplies>> {
        let ScriptedStore { runner, caller, .. } = *self;
        let first_key = &calls.first()?.key.name;
        // With several shards, `TIME` may go to another master than a `SET`.
        if !calls.iter().all(|call| self.can_send_plainly(call))
            || self.encoder.key_layout() != KeyLayout::Plain
            || runner.capabilities.is_probing()
            || !caller.link_for_key(first_key)?.is_ready_for_locks()
        {
            return None;
        }
        let epoch = match caller.admission(first_key) {
            Admission::Ungated => None,
            Admission::Epoch(epoch) if epoch.is_open() => Some(epoch),
            _ => return None,
        };
        let timing = runner.timing();
        let requests = encode_sets(calls, timing.is_some());
        let sent_at = runner.leases.now();
        let raw = match caller.call_in_pipeline(&requests, calls.len() as u32 + u32::from(timing.is_some()))?.await {
            Ok(raw) => raw,
            Err(error) => return Some(Err(error.into())),
        };
        let mut rest = &raw[..];
        let replies: Vec<_> = calls.iter().map(|_| next_reply(&mut rest)).collect();
        let mut receipt = runner.leases.receipt(epoch, sent_at);
        if let Some((timing, unix_us)) = timing.zip(Reply::parse(rest).and_then(|time| time.as_time_us())) {
            runner.leases.add_master_time(&mut receipt, timing, unix_us);
        }
        let check = |reply: Result<Reply>| Ok(ScriptReply::Raw(runner.check_error_reply(reply?)?, receipt.clone()));
        Some(Ok(replies.into_iter().map(check).collect()))
    }

    #[inline]
    fn can_send_plainly(&self, call: &BatchScriptCall<'_>) -> bool {
        // A call with an arrival time has waited before, so this node may have registered it.
        matches!(call.operation, BatchOperation::Acquire(attempt)
            if attempt.value_spec.is_set_nx() && !attempt.rank_input.may_queue && attempt.rank_input.arrival_us.is_none())
            && !self.runner.keys_awaited_elsewhere().may_contain(call.key)
            && !self.runner.freezes.is_frozen(call.key)
    }
}

fn encode_sets(calls: &[BatchScriptCall<'_>], reads_time: bool) -> Vec<u8> {
    let mut requests = Vec::with_capacity(BUFFER_BYTES_PER_CALL * (calls.len() + 1));
    let mut digits = itoa::Buffer::new();
    for call in calls {
        let BatchOperation::Acquire(attempt) = call.operation else { continue };
        let ValueSpec::SetNx { value, lease } = &attempt.value_spec else { continue };
        let (unit, amount, arg_count): (&[u8], _, _) = match *lease {
            SetNxExpiry::Never => (b"", 0, 4),
            SetNxExpiry::AfterMs(ms) => (b"PX", ms, 6),
            SetNxExpiry::AtUnixMs(at_ms) => (b"PXAT", at_ms, 6),
        };
        let command: [&[u8]; 6] = [b"SET", &call.key.name, value, b"NX", unit, digits.format(amount).as_bytes()];
        encode_command(&command[..arg_count], &mut requests);
    }
    if reads_time {
        encode_command(&[b"TIME"], &mut requests);
    }
    requests
}

/// Takes the reply to a `SET NX` from `replies`, and converts it to that of `lua/set_nx.lua`.
fn next_reply(replies: &mut &[u8]) -> Result<Reply> {
    if let Some(rest) = replies.strip_prefix(b"+OK\r\n") {
        *replies = rest;
        return Ok(Reply::Integer(1));
    }
    match Reply::parse_next(replies) {
        Some(Reply::Nil) => Ok(Reply::Integer(0)),
        Some(error @ Reply::Error(_)) => Ok(error),
        _ => Err(unexpected_reply()),
    }
}

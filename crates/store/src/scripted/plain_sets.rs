//! Sends a batch of `SET NX` calls as the plain commands. All that the script adds is the order among waiters, so keys without any do not
//! need it.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use lockgate_core::domain::{LockKey, SetNxExpiry};
use lockgate_core::locks::ValueSpec;
use lockgate_core::reclaim::Origin;
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::call::{Admission, Caller};
use lockgate_upstream::epoch::Epoch;
use tokio::sync::oneshot;

use super::store::ScriptedStore;
use crate::companion::KeyLayout;
use crate::error::{Result, unexpected_reply};
use crate::lease_registry::{Numbering, Receipt};
use crate::reclaim::{KeyReader, ReadForm, ReadOutcome, ReadRequest, finish_reads_of, read_behind};
use crate::reply::Reply;
use crate::transition::{BatchOperation, BatchReplies, BatchScriptCall, ScriptReply};

/// Initial buffer size for each call.
const BUFFER_BYTES_PER_CALL: usize = 128;

impl<C: Caller> ScriptedStore<'_, C> {
    /// Returns the replies that the script would give. `None` if nothing was sent, because the calls need the script or have to wait.
    pub(super) async fn run_as_plain_sets(&self, calls: &[BatchScriptCall<'_>]) -> Option<Result<BatchReplies>> {
        let ScriptedStore { runner, caller, .. } = *self;
        let first_key = &calls.first()?.key.name;
        // With several shards, the keys would need a counter each.
        if !calls.iter().all(|call| self.can_send_plainly(call))
            || self.encoder.key_layout() != KeyLayout::PerDatabase
            || runner.capabilities.is_probing()
        {
            return None;
        }
        let link = caller.link_for_key(first_key).filter(|link| link.is_ready_for_locks())?;
        let epoch = match caller.admission(first_key) {
            Admission::Ungated => None,
            Admission::Epoch(epoch) if epoch.is_open() => Some(epoch),
            _ => return None,
        };
        let keys = || calls.iter().map(|call| call.key);
        finish_reads_of(&link, keys());
        let sent = caller.call_in_pipeline(&encode_sets(calls), calls.len() as u32)?;
        let reads = epoch.as_ref().map(|epoch| {
            let (sender, receiver) = oneshot::channel();
            let requests =
                keys().map(|key| ReadRequest { key: key.clone(), form: ReadForm::String, epoch: epoch.clone() });
            read_behind(runner, &link, requests.collect(), Box::new(move |outcomes| _ = sender.send(outcomes)));
            receiver
        });
        let raw = match sent.await {
            Ok(raw) => raw,
            Err(error) => return Some(Err(error.into())),
        };
        let mut outcomes = OptionFuture::from(reads).await.and_then(Result::ok).unwrap_or_default().into_iter();
        let mut rest = &raw[..];
        let mut replies = Vec::with_capacity(calls.len());
        for call in calls {
            let mut reply = next_reply(&mut rest).and_then(|reply| runner.check_error_reply(reply));
            let mut numbering = Numbering::Unchanged;
            if let (Ok(Reply::Integer(1)), Some(epoch), outcome) = (&reply, &epoch, outcomes.next()) {
                match self.record_grant(call.key, epoch, outcome).await {
                    Ok(is_read) => numbering = if is_read { Numbering::Read } else { Numbering::Failed },
                    Err(error) => reply = Err(error),
                }
            }
            let receipt = Receipt { epoch: epoch.clone(), numbering, position: 0, replied_at: runner.leases.now() };
            replies.push(reply.map(|reply| ScriptReply::Raw(reply, receipt)));
        }
        Some(Ok(replies))
    }

    /// Records the state that was read behind a `SET NX` that has succeeded. Returns `false` if the key cannot be read.
    async fn record_grant(&self, key: &LockKey, epoch: &Arc<Epoch>, outcome: Option<ReadOutcome>) -> Result<bool> {
        let runner = self.runner;
        match outcome {
            Some(Ok((number, read))) => {
                let receipt = runner.receipt(Some(epoch.clone()), key, number);
                runner.leases.record(key, (read.state(), Origin::Take), [], &receipt).map(|()| true)
            }
            _ => Box::pin(KeyReader { runner }.record_after_write(self.caller, key, epoch, Origin::Take)).await,
        }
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

fn encode_sets(calls: &[BatchScriptCall<'_>]) -> Vec<u8> {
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

//! Sends a batch of `SET NX` calls as those commands, and records the grants.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use lockgate_core::domain::{LockKey, SetNxExpiry};
use lockgate_core::locks::ValueSpec;
use lockgate_core::recovery::Origin;
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::call::CallError;
use lockgate_upstream::epoch::WriteEpoch;
use lockgate_upstream::link::Link;
use tokio::sync::oneshot;

use super::store::ScriptedStore;
use crate::error::{Result, unexpected_reply};
use crate::lease_registry::{Numbering, Receipt};
use crate::recovery::{KeyReader, ReadForm, ReadOutcome, ReadRequest, finish_reads_of, read_behind};
use crate::reply::Reply;
use crate::transition::{BatchOperation, BatchReplies, BatchScriptCall, ScriptReply};

/// Initial buffer size for each call.
const BUFFER_BYTES_PER_CALL: usize = 128;

impl ScriptedStore<'_> {
    /// Returns the replies that the script would give. `link` is that of the caller's pipeline position.
    pub(super) async fn run_set_commands(
        &self,
        calls: &[BatchScriptCall<'_>],
        link: Rc<Link>,
        epoch: Option<WriteEpoch>,
    ) -> Result<BatchReplies> {
        let ScriptedStore { runner, caller, .. } = *self;
        let keys = || calls.iter().map(|call| call.key);
        finish_reads_of(&link, keys());
        let sent = caller.call_in_pipeline(&encode_sets(calls), calls.len() as u32);
        let sent = sent.ok_or_else(|| CallError::Unavailable("the link was closed".into()))?;
        let reads = epoch.as_ref().map(|epoch| {
            let (sender, receiver) = oneshot::channel();
            let requests =
                keys().map(|key| ReadRequest { key: key.clone(), form: ReadForm::String, epoch: Arc::clone(epoch) });
            read_behind(runner, &link, requests.collect(), Box::new(move |outcomes| _ = sender.send(outcomes)));
            receiver
        });
        let raw = sent.await?;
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
        Ok(replies)
    }

    /// Records the state that was read behind a `SET NX` that has succeeded. Returns `false` if the key cannot be read.
    async fn record_grant(&self, key: &LockKey, epoch: &WriteEpoch, outcome: Option<ReadOutcome>) -> Result<bool> {
        let runner = self.runner;
        match outcome {
            Some(Ok((number, read))) => {
                let receipt = runner.receipt(Some(epoch.clone()), key, number);
                runner.leases.record(key, (read.state(), Origin::Take), [], &receipt).map(|()| true)
            }
            _ => Box::pin(KeyReader { runner }.record_after_write(self.caller, key, epoch, Origin::Take)).await,
        }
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

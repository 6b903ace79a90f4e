//! Runs lock scripts after checking the master's replication ID, so that a failover is noticed before a script issues too low a fence.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::error::{ErrorKind, Result, StoreError, unexpected_reply};
use crate::fences::{FenceAllocator, parse_replication_id};
use crate::reply::Reply;
use crate::script::{Script, ScriptArgs};
use crate::transition::{BatchReplies, ScriptReply};
use lockgate_upstream::call::{CallError, Caller};

pub struct ScriptRunner {
    pub fences: Arc<FenceAllocator>,
    /// Notified when the upstream replies `-READONLY`.
    pub readonly_error_seen: Notify,
}

impl ScriptRunner {
    /// Pins `caller` to one connection, and checks that master's replication ID, which may raise the fence floor. A script that can issue a
    /// fence must read the floor afterwards and run on the returned caller.
    pub async fn pin_to_identified_master<C: Caller>(&self, caller: &C, key: &[u8]) -> Result<C> {
        let caller = caller.pin_to_link();
        if let Some(info) = caller.identify_master(key).await? {
            self.observe_replication_info(&info)?;
        }
        Ok(caller)
    }

    fn observe_replication_info(&self, info: &[u8]) -> Result<()> {
        if ErrorKind::from_raw_reply(info) == Some(ErrorKind::Busy) {
            return Err(StoreError::from_raw_reply(info));
        }
        self.fences.observe_replication_id(parse_replication_id(info), self.fences.upstream_now_us());
        Ok(())
    }

    /// Runs `script` and parses its reply. An error reply from the upstream is returned as `Err`.
    pub async fn run(&self, script: &Script, caller: &impl Caller, args: &ScriptArgs) -> Result<Reply> {
        let failover_floor = self.fences.min_fence_since_failover();
        // Used if the connection closed before the script was fully sent, for example after a long pause. The fence floor in `args` is
        // still valid unless a failover has happened since `args` was encoded.
        let retry_on_another_link = async || -> Result<Vec<u8>> {
            let caller = self.pin_to_identified_master(caller, args.first_key()).await?;
            if self.fences.min_fence_since_failover() != failover_floor {
                return Err(CallError::Unavailable("another master has taken over".into()).into());
            }
            Ok(script.run_with_encoded_args(&caller, args).await?)
        };
        let raw = match script.run_with_encoded_args(caller, args).await {
            Err(CallError::Unavailable(_)) if caller.has_lost_link() => Box::pin(retry_on_another_link()).await?,
            outcome => outcome?,
        };
        self.check_error_reply(Reply::parse(&raw).ok_or_else(unexpected_reply)?)
    }

    /// Splits the reply to a batch into one result for each of its `count` calls. A batch of one call ran as an ordinary script, so its
    /// reply or error belongs to that call.
    pub fn split_batch_reply(&self, result: Result<Reply>, count: usize) -> Result<BatchReplies> {
        if count == 1 {
            return Ok(vec![result.map(ScriptReply::Raw)]);
        }
        let check = |reply| self.check_error_reply(reply).map(ScriptReply::Raw);
        match result? {
            Reply::Array(replies) if replies.len() == count => Ok(replies.into_iter().map(check).collect()),
            _ => Err(unexpected_reply()),
        }
    }

    fn check_error_reply(&self, reply: Reply) -> Result<Reply> {
        let Reply::Error(line) = reply else { return Ok(reply) };
        let error = StoreError::from_error_line(line);
        if error.kind() == Some(ErrorKind::ReadOnly) {
            self.readonly_error_seen.notify_one();
        }
        Err(error)
    }
}

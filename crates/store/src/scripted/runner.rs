//! Runs scripts on a master that has been identified, so that no fence is issued from a floor that a failover has made too low.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::error::{ErrorKind, StoreError, unexpected_reply};
use crate::fences::{FenceAllocator, replication_id};
use crate::reply::Reply;
use crate::script::Script;
use lockgate_upstream::call::{CallError, Caller};

#[derive(Clone)]
pub struct Runner {
    fences: Arc<FenceAllocator>,
    /// Notified when the upstream replies `-READONLY`.
    recheck_master: Arc<Notify>,
}

impl Runner {
    pub fn new(fences: Arc<FenceAllocator>, recheck_master: Arc<Notify>) -> Runner {
        Runner { fences, recheck_master }
    }

    pub fn fences(&self) -> &FenceAllocator {
        &self.fences
    }

    /// Returns `caller` bound to a link whose master has been identified. A script that can issue a fence must compute its floor afterwards
    /// and run on that link.
    pub async fn bind_to_master<C: Caller>(&self, caller: &C, key: &[u8]) -> Result<C, StoreError> {
        let caller = caller.pin_to_link();
        if let Some(info) = caller.identify_master(key).await? {
            if ErrorKind::of_reply(&info) == Some(ErrorKind::Busy) {
                return Err(StoreError::from_raw_reply(&info));
            }
            self.fences.observe_replication_id(replication_id(&info), self.fences.upstream_now_us());
        }
        Ok(caller)
    }

    /// Runs `script`. An error reply becomes an error.
    pub async fn run<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
    ) -> Result<Reply, StoreError> {
        let failover_floor = self.fences.failover_floor();
        let raw = match script.run(caller, keys, args).await {
            Err(CallError::Unavailable(_)) if caller.has_lost_link() => {
                Box::pin(self.run_on_another_link(script, caller, keys, args, failover_floor)).await?
            }
            outcome => outcome?,
        };
        self.check_error_reply(Reply::parse(&raw).ok_or_else(unexpected_reply)?)
    }

    /// Retries a script whose link closed before it was fully sent, for example after a long pause. The floor in `args` is still valid
    /// unless a failover has changed `failover_floor` since they were encoded.
    async fn run_on_another_link<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
        failover_floor: u64,
    ) -> Result<Vec<u8>, StoreError> {
        let caller = self.bind_to_master(caller, keys.first().copied().unwrap_or_default()).await?;
        if self.fences.failover_floor() != failover_floor {
            return Err(CallError::Unavailable("another master has taken over".into()).into());
        }
        Ok(script.run(&caller, keys, args).await?)
    }

    pub fn check_error_reply(&self, reply: Reply) -> Result<Reply, StoreError> {
        let Reply::Error(line) = reply else { return Ok(reply) };
        let error = StoreError::refused(line);
        if error.kind() == Some(ErrorKind::ReadOnly) {
            self.recheck_master.notify_one();
        }
        Err(error)
    }
}

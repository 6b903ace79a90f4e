//! Merges this node's freezes with the stored ones, in both directions.

use std::sync::atomic::Ordering;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::FreezeSet;
use crate::companion::FREEZES_KEY;
use crate::error::{BoxedResult, Result, StoreError};
use crate::reply::{Reply, send};
use crate::script::{self, ScriptArgs};
use crate::scripted::runner::ScriptRunner;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

/// Each attempt but the last has met another node's write.
const SWAP_ATTEMPTS_MAX: usize = 8;

pub struct FreezeStore<'a>(pub(crate) &'a ScriptRunner);

impl FreezeStore<'_> {
    /// `caller` must be in the database of the upstream URL. On a quorum, this ends as soon as a majority has the result.
    pub fn sync<'a>(&'a self, caller: &'a LinkCaller) -> BoxedResult<'a, ()> {
        Box::pin(async move {
            let waiters = std::mem::take(&mut *self.0.freezes.sync_waiters.lock());
            let masters = caller.quorum_callers().unwrap_or(std::slice::from_ref(caller));
            let mut pending: FuturesUnordered<_> = masters.iter().map(|master| self.sync_master(master)).collect();
            let mut missing = masters.len() / 2 + 1;
            let mut last_failure = Ok(());
            while (1..=pending.len()).contains(&missing)
                && let Some(outcome) = pending.next().await
            {
                match outcome {
                    Ok(()) => missing -= 1,
                    failure => last_failure = failure,
                }
            }
            let outcome = if missing == 0 { Ok(()) } else { last_failure };
            // Waiting does not help against a lasting refusal, such as a missing permission.
            if outcome
                .as_ref()
                .err()
                .is_none_or(|error| matches!(error, StoreError::Refused(_)) && !error.is_transient())
            {
                self.0.freezes.is_loaded.store(true, Ordering::Release);
            }
            waiters.into_iter().for_each(|waiter| drop(waiter.send(outcome.clone())));
            outcome
        })
    }

    async fn sync_master(&self, master: &LinkCaller) -> Result<()> {
        for _ in 0..SWAP_ATTEMPTS_MAX {
            let stored = match Reply::parse(&send(master, &[b"GET", FREEZES_KEY]).await?) {
                Some(Reply::Text(stored)) => stored,
                Some(Reply::Error(line)) if !line.contains("WRONGTYPE") => {
                    return Err(StoreError::from_error_line(line));
                }
                _ => Vec::new(),
            };
            let found = FreezeSet::decode(&stored);
            let merged = self.0.freezes.merge(&found);
            if merged == found {
                return Ok(());
            }
            let lifetime_ms = merged.lifetime_ms(self.0.freezes.now_us()).map(|ms| ms.to_string()).unwrap_or_default();
            let args = ScriptArgs::new(&[FREEZES_KEY], &[&stored, &merged.encode(), lifetime_ms.as_bytes()]);
            if self.0.run(&script::SWAP, master, &args).await?.as_integer()? == 1 {
                return Ok(());
            }
        }
        Err(CallError::Unavailable("other nodes keep changing the freezes".into()).into())
    }
}

//! Stores the highest version that has asked for a lock with `SUPERSEDE`. On a quorum a majority has it, so every other majority finds it.

use futures_util::stream::{FuturesUnordered, StreamExt};
use lockgate_core::domain::LockKey;
use lockgate_upstream::call::caller::LinkCaller;

use crate::companion::KeyLayout;
use crate::error::{BoxedResult, Result};
use crate::plain::call;
use crate::script::{self, ScriptArgs};
use crate::scripted::runner::ScriptRunner;

/// How long a version is kept after a call with it has last asked.
const VERSION_LIFETIME_MS: u64 = 24 * 3600 * 1000;

#[derive(Clone, Copy)]
pub struct VersionStore<'a> {
    pub(crate) runner: &'a ScriptRunner,
    pub(crate) layout: KeyLayout,
}

impl<'a> VersionStore<'a> {
    /// Stores `version` unless a higher one is stored. Returns the version before. It is safe to repeat.
    pub fn raise(self, caller: &'a LinkCaller, key: &'a LockKey, version: u64) -> BoxedResult<'a, Option<u64>> {
        Box::pin(async move {
            let mut args = ScriptArgs::new(&[&self.layout.version_key(key), &key.name], &[]);
            args.push_number(version).push_number(VERSION_LIFETIME_MS);
            let raise =
                async |master: &LinkCaller| self.runner.run(&script::VERSION, master, &args).await?.as_integer();
            Ok(u64::try_from(highest_of_majority(caller, raise).await?).ok())
        })
    }

    /// Whether a version may be stored. On a quorum that can be on a master that is not among the first to answer.
    pub fn may_exist(self, caller: &'a LinkCaller, key: &'a LockKey) -> BoxedResult<'a, bool> {
        Box::pin(async move {
            Ok(caller.quorum_callers().is_some()
                || call(caller, &[b"EXISTS", &self.layout.version_key(key)]).await?.as_integer()? > 0)
        })
    }

    pub fn forget(self, caller: &'a LinkCaller, key: &'a LockKey) -> BoxedResult<'a, ()> {
        Box::pin(async move {
            let name = self.layout.version_key(key);
            let delete = async |master: &LinkCaller| call(master, &[b"DEL", &name]).await?.as_integer();
            highest_of_majority(caller, delete).await.map(drop)
        })
    }
}

/// Asks all masters of `caller`, and ends as soon as a majority has answered or cannot.
async fn highest_of_majority(caller: &LinkCaller, ask: impl AsyncFn(&LinkCaller) -> Result<i64>) -> Result<i64> {
    let masters = caller.quorum_callers().unwrap_or(std::slice::from_ref(caller));
    let mut pending: FuturesUnordered<_> = masters.iter().map(|master| ask(master)).collect();
    let mut missing = masters.len() / 2 + 1;
    let mut highest = i64::MIN;
    while missing > 0
        && let Some(outcome) = pending.next().await
    {
        match outcome {
            Ok(number) => {
                highest = highest.max(number);
                missing -= 1;
            }
            Err(error) if pending.len() < missing => return Err(error),
            Err(_) => {}
        }
    }
    Ok(highest)
}

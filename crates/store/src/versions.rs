//! Stores the highest version that has asked for a lock with `SUPERSEDE`. On a quorum a majority has it, so every other majority finds it.

use futures_util::stream::{FuturesUnordered, StreamExt};
use lockgate_core::domain::{Fence, LockKey};
use lockgate_upstream::call::caller::LinkCaller;

use crate::companion::KeyLayout;
use crate::error::{BoxedResult, Result, unexpected_reply};
use crate::plain::call;
use crate::reply::Reply;
use crate::script::{self, ScriptArgs};
use crate::scripted::runner::ScriptRunner;

/// How long a version is kept after a call with it has last asked.
const VERSION_LIFETIME_MS: u64 = 24 * 3600 * 1000;

/// What is stored for one lock.
#[derive(Debug, Clone, Copy, Default)]
pub struct StoredVersions {
    /// The highest version that has asked.
    pub highest: Option<u64>,
    /// The version and the fence of the last grant that a call with a version has reported.
    pub last_grant: Option<(u64, u64)>,
}

#[derive(Clone, Copy)]
pub struct VersionStore<'a> {
    pub(crate) runner: &'a ScriptRunner,
    pub(crate) layout: KeyLayout,
}

impl<'a> VersionStore<'a> {
    /// Stores `version`, and the fence that its call was `granted`, unless a higher one is stored. Returns what was stored before. It is
    /// safe to repeat.
    pub fn raise(
        self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        version: u64,
        granted: Option<Fence>,
    ) -> BoxedResult<'a, StoredVersions> {
        Box::pin(async move {
            let fence = granted.map(|fence| fence.0.to_string()).unwrap_or_default();
            let texts = [version.to_string(), VERSION_LIFETIME_MS.to_string(), fence];
            let args =
                ScriptArgs::new(&[&self.layout.version_key(key), &key.name], &texts.each_ref().map(String::as_bytes));
            let raise = async |master: &LinkCaller| -> Result<StoredVersions> {
                let reply = self.runner.run(&script::VERSION, master, &args).await?;
                let [highest, version, fence] = reply.as_array()? else { return Err(unexpected_reply()) };
                let read = |number: &Reply| number.as_integer().map(|number| u64::try_from(number).ok());
                Ok(StoredVersions { highest: read(highest)?, last_grant: read(version)?.zip(read(fence)?) })
            };
            let answers = ask_majority(caller, raise).await?;
            Ok(StoredVersions {
                highest: answers.iter().filter_map(|stored| stored.highest).max(),
                last_grant: answers.iter().filter_map(|stored| stored.last_grant).max(),
            })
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
            ask_majority(caller, delete).await.map(drop)
        })
    }
}

/// Asks all masters of `caller`, and ends as soon as a majority has answered or cannot.
async fn ask_majority<T>(caller: &LinkCaller, ask: impl AsyncFn(&LinkCaller) -> Result<T>) -> Result<Vec<T>> {
    let masters = caller.quorum_callers().unwrap_or(std::slice::from_ref(caller));
    let mut pending: FuturesUnordered<_> = masters.iter().map(|master| ask(master)).collect();
    let majority = masters.len() / 2 + 1;
    let mut answers = Vec::new();
    while answers.len() < majority
        && let Some(outcome) = pending.next().await
    {
        match outcome {
            Ok(answer) => answers.push(answer),
            Err(error) if answers.len() + pending.len() < majority => return Err(error),
            Err(_) => {}
        }
    }
    Ok(answers)
}

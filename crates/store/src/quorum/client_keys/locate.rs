//! Asks all masters for the state of keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::history::KeyHistory;
use super::plan::{KeyHints, KeyLocation, Placement};
use super::script_cache::ScriptCache;
use super::state::{KEY_STATE, KeyState};
use crate::error::{Result, StoreError};
use crate::quorum::fan_out::{ALL_MASTERS, MAX_MASTERS, PendingReplies};
use crate::quorum::round::Quorum;
use crate::script::source::Invocation;
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};
use lockgate_upstream::call::{CallError, Caller};

/// How long a request waits for a majority, and for the first master if that is required.
const REQUIRED_WAIT: Duration = Duration::from_secs(3);
/// How long a request then waits for the remaining masters.
const OPTIONAL_WAIT: Duration = Duration::from_secs(1);

/// The masters that exceeded [`OPTIONAL_WAIT`] and have not answered since. Requests do not wait for them again.
type StalledMasters = [AtomicBool; MAX_MASTERS];

/// Each master's reply; `None` while it is outstanding.
pub type MasterReplies = Vec<Option<Result<Vec<u8>, CallError>>>;

/// Whether the reply is an authentication or permission error.
pub fn is_denied(reply: &[u8]) -> bool {
    let has = |text: &[u8]| memchr::memmem::find(reply, text).is_some();
    reply.starts_with(b"-")
        && (has(b"NOPERM") || has(b"NOAUTH") || has(b"ACL failure") || has(b"user executing the script"))
}

async fn run_key_script_on(master: &impl Caller, keys: &[LockKey], args: &[Vec<u8>]) -> Result<Vec<u8>, CallError> {
    let keys: Vec<&[u8]> = keys.iter().map(|key| &*key.name).collect();
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    KEY_STATE
        .run(Invocation { keys: &keys, args: &args }, None, None, false, async |call| master.call(call).await)
        .await
}

/// Callers for all masters, under the two identities that may be permitted to run Lockgate's own requests.
#[derive(Clone)]
pub struct MasterCallers<C> {
    /// Authenticated as Lockgate's own user, which is tried first.
    pub service: Vec<C>,
    /// Authenticated as the client's user.
    pub client: Vec<C>,
}

/// Runs clients' own commands on the lock keys of a quorum.
pub struct ClientKeys {
    pub(super) quorum: Arc<Quorum>,
    pub(super) history: KeyHistory,
    pub(super) scripts: ScriptCache,
    stalled: Arc<StalledMasters>,
}

impl ClientKeys {
    pub(crate) fn new(quorum: Arc<Quorum>) -> ClientKeys {
        ClientKeys { quorum, history: KeyHistory::default(), scripts: ScriptCache::default(), stalled: Arc::default() }
    }

    /// Finds out which masters store each of `keys`.
    pub(super) async fn locate<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        keys: &[LockKey],
        usage: LockKeyUse,
    ) -> Result<Vec<KeyLocation>> {
        let pending = self.run_key_script((masters, ALL_MASTERS), keys, vec![b"describe".to_vec()]);
        let is_collection = matches!(usage.access, KeyAccess::Collection { .. } | KeyAccess::Blocking);
        let waits_for_first = usage.needs_first_master && !is_collection;
        let is_settled = |replies: &MasterReplies| {
            (replies[0].is_some() || !(usage.needs_first_master || usage.has_signal_key))
                && self.parse_locations(replies, keys, usage).iter().all(KeyLocation::is_settled)
        };
        let replies = self.collect_until_settled(pending, masters.service.len(), waits_for_first, is_settled).await;
        let errors: Vec<&Vec<u8>> =
            replies.iter().flatten().flatten().filter(|reply| reply.starts_with(b"-")).collect();
        if !is_collection && errors.len() > replies.len() / 2 {
            return Err(StoreError::from_raw_reply(errors[0]));
        }
        let locations = self.parse_locations(&replies, keys, usage);
        for (key, location) in keys.iter().zip(&locations) {
            self.record_location(key, location, usage.access);
        }
        Ok(locations)
    }

    fn parse_locations(&self, replies: &MasterReplies, keys: &[LockKey], usage: LockKeyUse) -> Vec<KeyLocation> {
        let read = |reply: &Option<Result<Vec<u8>, CallError>>| KeyState::parse_all(reply.as_ref()?.as_ref().ok()?);
        let mut by_master: Vec<_> = replies.iter().map(|reply| read(reply).unwrap_or_default().into_iter()).collect();
        let history = &self.history;
        let locate = |key: &LockKey| {
            let states: Vec<Option<KeyState>> = by_master.iter_mut().map(Iterator::next).collect();
            let first = states[0].as_ref().filter(|first| first.is_copyable());
            let was_replicated = first.is_some_and(|first| history.was_replicated(key, &first.digest));
            KeyLocation::new(states, KeyHints { was_replicated, was_data: history.is_data(key) }, usage)
        };
        keys.iter().map(locate).collect()
    }

    fn record_location(&self, key: &LockKey, location: &KeyLocation, access: KeyAccess) {
        let history = &self.history;
        match &location.placement {
            Placement::Data => history.set_data(key, true),
            Placement::Quorum(state) if location.is_held() => {
                history.record_replicated(key, &state.digest);
                history.set_data(key, false);
            }
            Placement::Absent if access == (KeyAccess::Collection { is_write: true }) => history.set_data(key, true),
            Placement::Absent if location.first_master_state().is_some() => history.set_data(key, false),
            _ => {}
        }
    }

    /// Runs `lua/key_state.lua` on the target masters, as Lockgate's user or, if that is denied, as the client's.
    pub(super) fn run_key_script<C: Caller>(
        &self,
        (masters, targets): (&MasterCallers<C>, &[usize]),
        keys: &[LockKey],
        args: Vec<Vec<u8>>,
    ) -> PendingReplies {
        let request = Arc::new((keys.to_vec(), args));
        self.quorum.fan_out.send((&masters.service, targets), |index, service| {
            let (request, client) = (request.clone(), masters.client.get(index).cloned());
            async move {
                let reply = run_key_script_on(&service, &request.0, &request.1).await?;
                match client {
                    Some(client) if is_denied(&reply) => run_key_script_on(&client, &request.0, &request.1).await,
                    _ => Ok(reply),
                }
            }
        })
    }

    /// Collects the replies of `count` masters until `is_settled` is true, a timeout expires or only stalled masters are outstanding.
    pub(super) async fn collect_until_settled(
        &self,
        mut asked: PendingReplies,
        count: usize,
        waits_for_first: bool,
        is_settled: impl Fn(&MasterReplies) -> bool,
    ) -> MasterReplies {
        let stalled = self.stalled.clone();
        let mut replies: MasterReplies = vec![None; count];
        let (mut deadline, mut has_required) = (Instant::now() + REQUIRED_WAIT, false);
        loop {
            let outstanding = || (0..count).filter(|index| replies[*index].is_none());
            if has_required && outstanding().all(|index| stalled[index].load(Ordering::Relaxed)) {
                break;
            }
            let Ok(next) = timeout_at(deadline, asked.next()).await else {
                outstanding().for_each(|index| stalled[index].store(true, Ordering::Relaxed));
                break;
            };
            let Some(next) = next else { break };
            // Polling until nothing is ready also sends every request before a decision is made.
            for (index, reply) in std::iter::once(next).chain(std::iter::from_fn(|| asked.next().now_or_never()?)) {
                stalled[index].store(false, Ordering::Relaxed);
                replies[index] = Some(reply);
            }
            if is_settled(&replies) {
                break;
            }
            let reply_count = replies.iter().flatten().flatten().count();
            if !has_required && reply_count > count / 2 && (replies[0].is_some() || !waits_for_first) {
                (deadline, has_required) = (Instant::now() + OPTIONAL_WAIT, true);
            }
        }
        if !asked.is_empty() {
            tokio::task::spawn_local(async move {
                while let Some((index, _)) = asked.next().await {
                    stalled[index].store(false, Ordering::Relaxed);
                }
            });
        }
        replies
    }
}

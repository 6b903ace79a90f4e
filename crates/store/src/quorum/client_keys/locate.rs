//! Asks all masters for the state of keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::history::KeyPlacementHistory;
use super::plan::{KeyLocation, KeyPlacement, PlacementHints};
use super::state::{KEY_STATE_SCRIPT, KeyState, key_state_script_args};
use crate::error::{BoxedResult, StoreError};
use crate::quorum::fan_out::{ALL_MASTERS, MAX_MASTERS, MAX_VOTE_AGE, PendingReplies};
use crate::quorum::round::QuorumCaller;
use crate::reply::RawReply;
use crate::script::ScriptArgs;
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};
use lockgate_upstream::call::caller::LinkCaller;

/// How long a key lookup waits for a majority of the masters, and for the data master if the command needs it.
const MAJORITY_REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How much longer a key lookup waits for the remaining masters once a majority has replied.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// One flag per master, set if the master has timed out and not replied since. Key lookups do not wait for flagged masters.
pub type StalledMasters = [AtomicBool; MAX_MASTERS];

/// Each master's reply; `None` while it is outstanding.
pub type MasterReplies = Vec<Option<RawReply>>;

/// Whether the reply is an authentication or permission error.
pub fn is_permission_error(reply: &[u8]) -> bool {
    let has = |text: &[u8]| memchr::memmem::find(reply, text).is_some();
    reply.starts_with(b"-")
        && (has(b"NOPERM") || has(b"NOAUTH") || has(b"ACL failure") || has(b"user executing the script"))
}

async fn run_key_state_script(master: &LinkCaller, args: &ScriptArgs) -> RawReply {
    KEY_STATE_SCRIPT.run(args, None, None, false, async |request| master.call(request).await).await
}

/// Chooses the masters for one client command. Its lookups run as Lockgate's own user or, if that is denied, as the client's user.
pub struct QuorumRouter<'a> {
    pub as_service_user: QuorumCaller,
    pub as_client_user: QuorumCaller,
    pub placement_history: &'a KeyPlacementHistory,
    pub stalled_masters: &'a Arc<StalledMasters>,
}

impl QuorumRouter<'_> {
    /// Finds out which masters store each of `keys`, and records that in the key history.
    pub fn locate<'a>(&'a self, keys: &'a [LockKey], usage: LockKeyUse) -> BoxedResult<'a, Vec<KeyLocation>> {
        Box::pin(async move {
            let pending = self.send_key_state_script(ALL_MASTERS, key_state_script_args(keys, b"describe"));
            let is_collection = matches!(usage.access, KeyAccess::Collection { .. } | KeyAccess::Blocking);
            let waits_for_first = usage.needs_data_master && !is_collection;
            let is_settled = |replies: &MasterReplies| {
                (replies[0].is_some() || !(usage.needs_data_master || usage.has_wakeup_list_key))
                    && self.parse_key_locations(replies, keys, usage).iter().all(KeyLocation::is_placement_final)
            };
            let replies = self.collect_replies_until(pending, waits_for_first, &is_settled).await;
            let errors: Vec<&Vec<u8>> =
                replies.iter().flatten().flatten().filter(|reply| reply.starts_with(b"-")).collect();
            if !is_collection && errors.len() > replies.len() / 2 {
                return Err(StoreError::from_raw_reply(errors[0]));
            }
            let locations = self.parse_key_locations(&replies, keys, usage);
            for (key, location) in keys.iter().zip(&locations) {
                self.record_key_location(key, location, usage.access);
            }
            Ok(locations)
        })
    }

    fn parse_key_locations(&self, replies: &MasterReplies, keys: &[LockKey], usage: LockKeyUse) -> Vec<KeyLocation> {
        let read = |reply: &Option<RawReply>| KeyState::parse_all(reply.as_ref()?.as_ref().ok()?);
        let mut by_master: Vec<_> = replies.iter().map(|reply| read(reply).unwrap_or_default().into_iter()).collect();
        let history = self.placement_history;
        let locate = |key: &LockKey| {
            let states: Vec<Option<KeyState>> = by_master.iter_mut().map(Iterator::next).collect();
            let first = states[0].as_ref().filter(|first| first.is_copyable());
            let was_replicated = first.is_some_and(|first| history.was_replicated(key, &first.digest));
            KeyLocation::new(states, PlacementHints { was_replicated, was_data_key: history.is_data_key(key) }, usage)
        };
        keys.iter().map(locate).collect()
    }

    fn record_key_location(&self, key: &LockKey, location: &KeyLocation, access: KeyAccess) {
        let history = self.placement_history;
        match &location.placement {
            KeyPlacement::Data => history.set_is_data_key(key, true),
            KeyPlacement::Quorum(state) if location.is_on_majority() => {
                history.record_replicated(key, &state.digest);
                history.set_is_data_key(key, false);
            }
            KeyPlacement::Absent if access == (KeyAccess::Collection { is_write: true }) => {
                history.set_is_data_key(key, true)
            }
            KeyPlacement::Absent if location.data_master_state().is_some() => history.set_is_data_key(key, false),
            _ => {}
        }
    }

    /// Runs `lua/key_state.lua` on the target masters.
    pub fn send_key_state_script(&self, targets: &[usize], args: ScriptArgs) -> PendingReplies {
        let clients = self.as_client_user.masters.callers.clone();
        self.as_service_user.masters.send(targets, async move |index, service| {
            let reply = run_key_state_script(&service, &args).await?;
            match clients.get(index) {
                Some(client) if is_permission_error(&reply) => run_key_state_script(client, &args).await,
                _ => Ok(reply),
            }
        })
    }

    /// Collects replies until a timeout expires or only stalled masters are outstanding.
    pub async fn collect_all_replies(&self, pending: PendingReplies) -> MasterReplies {
        self.collect_replies_until(pending, false, &|_| false).await
    }

    /// Collects the masters' replies until `is_settled` is true, a timeout expires or only stalled masters are outstanding.
    async fn collect_replies_until(
        &self,
        mut pending: PendingReplies,
        waits_for_first: bool,
        is_settled: &dyn Fn(&MasterReplies) -> bool,
    ) -> MasterReplies {
        let stalled = self.stalled_masters.clone();
        let count = self.as_service_user.masters.count();
        let mut replies: MasterReplies = vec![None; count];
        let started_at = Instant::now();
        let mut deadline = started_at + MAJORITY_REPLY_TIMEOUT;
        let mut has_required = false;
        loop {
            let outstanding = || (0..count).filter(|index| replies[*index].is_none());
            if has_required && outstanding().all(|index| stalled[index].load(Ordering::Relaxed)) {
                break;
            }
            let Ok(next) = timeout_at(deadline, pending.next()).await else {
                outstanding().for_each(|index| stalled[index].store(true, Ordering::Relaxed));
                break;
            };
            let Some(next) = next.filter(|_| started_at.elapsed() <= MAX_VOTE_AGE) else { break };
            // Drain all ready replies. This polls every lazy request future, so all requests are sent before the loop can end.
            for (index, reply) in std::iter::once(next).chain(std::iter::from_fn(|| pending.next().now_or_never()?)) {
                stalled[index].store(false, Ordering::Relaxed);
                replies[index] = Some(reply);
            }
            if is_settled(&replies) {
                break;
            }
            let reply_count = replies.iter().flatten().flatten().count();
            if !has_required && reply_count > count / 2 && (replies[0].is_some() || !waits_for_first) {
                (deadline, has_required) = (Instant::now() + STRAGGLER_TIMEOUT, true);
            }
        }
        if !pending.is_empty() {
            tokio::task::spawn_local(async move {
                while let Some((index, _)) = pending.next().await {
                    stalled[index].store(false, Ordering::Relaxed);
                }
            });
        }
        replies
    }
}

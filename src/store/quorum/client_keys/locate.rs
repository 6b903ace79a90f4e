//! Asks all masters for the state of keys.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::MasterCallers;
use super::plan::{KeyHints, KeyLocation, Placement};
use super::state::{KeyState, SCRIPT, script_request};
use crate::commands::lock_writes::{KeyAccess, LockKeyUse};
use crate::domain::LockKey;
use crate::store::quorum::round::{ALL, MEMBERS_MAX, Outstanding, Whom};
use crate::store::{Store, StoreError};
use crate::upstream::call::{CallError, Caller};

/// How long a request waits for a majority, and for the first master if that is required.
const REQUIRED_WAIT: Duration = Duration::from_secs(3);
/// How long a request then waits for the remaining masters.
const OPTIONAL_WAIT: Duration = Duration::from_secs(1);

/// The masters that exceeded [`OPTIONAL_WAIT`] and have not answered since. Requests do not wait for them again.
pub type StalledMasters = [AtomicBool; MEMBERS_MAX];

/// Each master's reply; `None` while it is outstanding.
pub type MasterReplies = Vec<Option<Result<Vec<u8>, CallError>>>;

/// Whether the reply is an authentication or permission error.
pub fn is_denied(reply: &[u8]) -> bool {
    let has = |text: &[u8]| memchr::memmem::find(reply, text).is_some();
    reply.starts_with(b"-")
        && (has(b"NOPERM") || has(b"NOAUTH") || has(b"ACL failure") || has(b"user executing the script"))
}

async fn run_on<C: Caller>(master: &C, keys: &[LockKey], args: &[Vec<u8>]) -> Result<Vec<u8>, CallError> {
    static DIGEST: LazyLock<String> = LazyLock::new(|| sha1_smol::Sha1::from(SCRIPT).digest().to_string());
    match master.call(script_request([b"EVALSHA", DIGEST.as_bytes()], keys, args)).await? {
        reply if reply.starts_with(b"-NOSCRIPT") => master.call(script_request([b"EVAL", SCRIPT], keys, args)).await,
        reply => Ok(reply),
    }
}

impl Store {
    /// Finds out which masters store each of `keys`.
    pub(super) async fn locate<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        keys: &[LockKey],
        usage: LockKeyUse,
    ) -> Result<Vec<KeyLocation>, StoreError> {
        let asked = self.run_key_script((masters, ALL), keys, vec![b"describe".to_vec()]);
        let is_collection = matches!(usage.access, KeyAccess::Collection { .. } | KeyAccess::Blocking);
        let waits_for_first = usage.needs_first && !is_collection;
        let is_settled = |replies: &MasterReplies| {
            let locations = self.locations(replies, keys, usage);
            (replies[0].is_some() || !(usage.needs_first || usage.has_signal))
                && locations.iter().all(|(location, hints)| location.is_settled(*hints))
        };
        let replies = self.collect(asked, masters.service.len(), waits_for_first, is_settled).await;
        let errors: Vec<&Vec<u8>> =
            replies.iter().flatten().flatten().filter(|reply| reply.starts_with(b"-")).collect();
        if !is_collection && errors.len() > replies.len() / 2 {
            return Err(StoreError::Refused(String::from_utf8_lossy(errors[0][1..].trim_ascii_end()).into_owned()));
        }
        let locations: Vec<_> =
            self.locations(&replies, keys, usage).into_iter().map(|(location, _)| location).collect();
        for (key, location) in keys.iter().zip(&locations) {
            self.record(key, location, usage.access);
        }
        Ok(locations)
    }

    fn locations(&self, replies: &MasterReplies, keys: &[LockKey], usage: LockKeyUse) -> Vec<(KeyLocation, KeyHints)> {
        let read = |reply: &Option<Result<Vec<u8>, CallError>>| KeyState::read_all(reply.as_ref()?.as_ref().ok()?);
        let mut by_master: Vec<_> = replies.iter().map(|reply| read(reply).unwrap_or_default().into_iter()).collect();
        let history = &self.quorum.routing.history;
        let locate = |key: &LockKey| {
            let states: Vec<Option<KeyState>> = by_master.iter_mut().map(Iterator::next).collect();
            let first = states[0].as_ref().filter(|first| first.is_copyable());
            let was_replicated = first.is_some_and(|first| history.was_replicated(key, &first.digest));
            let hints = KeyHints { was_replicated, was_data: history.is_data(key) };
            (KeyLocation::new(states, hints, usage), hints)
        };
        keys.iter().map(locate).collect()
    }

    fn record(&self, key: &LockKey, location: &KeyLocation, access: KeyAccess) {
        let history = &self.quorum.routing.history;
        match &location.placement {
            Placement::Data => history.set_data(key, true),
            Placement::Quorum(state) if location.is_held() => {
                history.record_replicated(key, &state.digest);
                history.set_data(key, false);
            }
            Placement::Absent if access == (KeyAccess::Collection { is_write: true }) => history.set_data(key, true),
            Placement::Absent if location.first().is_some() => history.set_data(key, false),
            _ => {}
        }
    }

    /// Runs `lua/key_state.lua` on the target masters, as Lockgate's user or, if that is denied, as the client's.
    pub(super) fn run_key_script<C: Caller>(
        &self,
        (masters, whom): (&MasterCallers<C>, Whom<'_>),
        keys: &[LockKey],
        args: Vec<Vec<u8>>,
    ) -> Outstanding {
        let request = Arc::new((keys.to_vec(), args));
        self.quorum.each_numbered((&masters.service, whom), |at, service| {
            let (request, client) = (request.clone(), masters.client.get(at).cloned());
            async move {
                let reply = run_on(&service, &request.0, &request.1).await?;
                match client {
                    Some(client) if is_denied(&reply) => run_on(&client, &request.0, &request.1).await,
                    _ => Ok(reply),
                }
            }
        })
    }

    /// Collects the replies of `count` masters until `is_settled` is true, a timeout expires or only stalled masters are outstanding.
    pub(super) async fn collect(
        &self,
        mut asked: Outstanding,
        count: usize,
        waits_for_first: bool,
        is_settled: impl Fn(&MasterReplies) -> bool,
    ) -> MasterReplies {
        let stalled = self.quorum.routing.stalled.clone();
        let mut replies: MasterReplies = vec![None; count];
        let (mut deadline, mut has_required) = (Instant::now() + REQUIRED_WAIT, false);
        loop {
            let pending = || (0..count).filter(|at| replies[*at].is_none());
            if has_required && pending().all(|at| stalled[at].load(Ordering::Relaxed)) {
                break;
            }
            let Ok(next) = timeout_at(deadline, asked.next()).await else {
                pending().for_each(|at| stalled[at].store(true, Ordering::Relaxed));
                break;
            };
            let Some(next) = next else { break };
            // Polling until nothing is ready also sends every request before a decision is made.
            for (at, reply) in std::iter::once(next).chain(std::iter::from_fn(|| asked.next().now_or_never()?)) {
                stalled[at].store(false, Ordering::Relaxed);
                replies[at] = Some(reply);
            }
            if is_settled(&replies) {
                break;
            }
            let answers = replies.iter().flatten().flatten().count();
            if !has_required && answers > count / 2 && (replies[0].is_some() || !waits_for_first) {
                (deadline, has_required) = (Instant::now() + OPTIONAL_WAIT, true);
            }
        }
        if !asked.is_empty() {
            tokio::task::spawn_local(async move {
                while let Some((at, _)) = asked.next().await {
                    stalled[at].store(false, Ordering::Relaxed);
                }
            });
        }
        replies
    }
}

//! Takes over the keys of a family that has just been detected. Their waiters become pollers at once, in the order of their first attempts.
//! Their holders are found by reading the keys, and are then recorded like any grant.

use std::rc::Rc;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::detect::Family;
use lockgate_core::domain::{LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::fair::{KeyProbe, ScriptRole};
use lockgate_store::StoreError;
use lockgate_store::probe::ProbeRequest;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::router::Router;

use super::table::{CandidateKey, TakeAttempt};
use crate::fair::{record_script_hold, record_script_holder, record_waiter, remove_poller};
use crate::hold_id::HoldId;
use crate::holds::NewHold;
use crate::holds::releases::Release;
use crate::shared::NodeContext;
use crate::stats::TrackedRequest;

/// An attempt that is younger than this may still be on its way to the upstream, so its key is read again.
const IN_FLIGHT_MAX_MS: u64 = 1000;
const READ_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// A probe has a bit for each token.
const TOKENS_PER_PROBE_MAX: usize = 16;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn adopt_family(shared: &NodeContext, family: Family) {
    let is_of_lock = |attempt: &TakeAttempt| {
        attempt.script.is_none_or(|digest| matches!(shared.fair.script_role(&digest), Some((ScriptRole::Lock, _))))
    };
    let mut keys: Vec<CandidateKey> =
        shared.detection.shards().flat_map(|mut shard| shard.extract_family(family, is_of_lock)).collect();
    keys.retain(|candidate| is_enforced(shared, &candidate.key));
    let now = shared.now();
    for CandidateKey { key, attempts, .. } in &keys {
        for attempt in attempts.iter().filter(|attempt| attempt.is_recent(now)) {
            record_waiter(shared, key, attempt);
        }
    }
    if !keys.is_empty() {
        shared.detection.queue_adoptions(keys);
    }
}

/// In shadow mode, locks are detected and otherwise left alone.
fn is_enforced(shared: &NodeContext, key: &LockKey) -> bool {
    shared.settings.lock_keys.read(|rules| rules.is_intercepted(&key.name))
}

/// Finds the holders of the keys that are queued for adoption, and forgets the attempts that are over, until dropped.
pub async fn adopt_holders(shared: &NodeContext, router: &Rc<Router>) {
    let table = &shared.detection;
    loop {
        let keys = table.take_adoptions();
        if keys.is_empty() {
            if tokio::time::timeout(EXPIRY_INTERVAL, table.adoption_requested.notified()).await.is_err() {
                table.expire_attempts(shared.now());
            }
            continue;
        }
        let count = keys.len();
        let open = join_all(keys.into_iter().map(|candidate| find_holders(shared, router, candidate))).await;
        let open: Vec<CandidateKey> = open.into_iter().filter(|candidate| !candidate.attempts.is_empty()).collect();
        if !open.is_empty() {
            let _ = tokio::time::timeout(READ_AGAIN_AFTER, table.adoption_requested.notified()).await;
            table.queue_adoptions_again(open);
        }
        table.finish_adoptions(count);
    }
}

/// Records the holders among the attempts. Returns those that have to be looked for again.
async fn find_holders(shared: &NodeContext, router: &Rc<Router>, mut candidate: CandidateKey) -> CandidateKey {
    let started_at = shared.now();
    let holders = read_holders(shared, router, &candidate).await;
    candidate.attempts.retain(|attempt| match &holders {
        Ok(holders) => !holders.contains(&attempt.token) && started_at < attempt.last_at.plus_ms(IN_FLIGHT_MAX_MS),
        Err(error) => !error.is_permanent_refusal() && started_at < attempt.until,
    });
    candidate
}

async fn read_holders(
    shared: &NodeContext,
    router: &Rc<Router>,
    candidate: &CandidateKey,
) -> Result<Vec<Arc<[u8]>>, StoreError> {
    let (key, mut holders) = (&candidate.key, Vec::new());
    let service = router.service_caller(key.db);
    // A waiter that has retried since the detection is in the hands of the lock engine.
    let is_recorded = |attempt: &&TakeAttempt| {
        let id = HoldId::from_set_nx_value(&attempt.token);
        shared.fair.is_retrying(key, &attempt.token)
            || shared.holds.by_key.open_hold(key).is_some_and(|hold| hold.id == id)
            || shared.fair.script_holder(key, id).is_some()
    };
    let (by_script, by_set): (Vec<&TakeAttempt>, Vec<_>) =
        candidate.attempts.iter().partition(|attempt| attempt.script.is_some());
    for attempts in by_script.chunks(TOKENS_PER_PROBE_MAX) {
        let probe =
            ProbeRequest::new(&key.name, attempts.iter().map(|attempt| &*attempt.token), 0).run(&service).await?;
        for (_, attempt) in attempts.iter().enumerate().filter(|(index, _)| probe.has_token(*index)) {
            if !is_recorded(attempt) {
                record_holder(shared, key, attempt, &probe);
            }
            holders.push(attempt.token.clone());
        }
    }
    let tokens: Vec<&[u8]> = by_set.iter().map(|attempt| &*attempt.token).collect();
    if !tokens.is_empty()
        && let Some((index, left_ms)) = shared.store.reclaim_store().adopt(&service, key, &tokens).await?
    {
        if !is_recorded(&by_set[index]) {
            remove_poller(shared, key, tokens[index]);
            record_set_nx(shared, key, by_set[index], shared.now().plus_ms(left_ms));
        }
        holders.push(by_set[index].token.clone());
    }
    Ok(holders)
}

/// Records that a script's `attempt` holds `key`, which was read as `probe`.
pub(super) fn record_holder(shared: &NodeContext, key: &LockKey, attempt: &TakeAttempt, probe: &KeyProbe) {
    if is_enforced(shared, key) {
        remove_poller(shared, key, &attempt.token);
        record_script_holder(shared, key, (&attempt.token, &attempt.client), (attempt.last_at, None), probe);
    }
}

/// Records the grant and the release of the hold by which `key` was detected.
pub(super) fn record_whole_hold(
    shared: &NodeContext,
    key: &LockKey,
    attempt: &TakeAttempt,
    (client, released_at): (&Arc<EventClient>, MonotonicTime),
) {
    if !is_enforced(shared, key) {
        return;
    }
    if attempt.script.is_some() {
        return record_script_hold(
            shared,
            key,
            (&attempt.token, &attempt.client),
            attempt.last_at,
            (client, released_at),
        );
    }
    record_set_nx(shared, key, attempt, attempt.until);
    Release { key: key.clone(), value: Some(attempt.token.clone()), client: client.clone(), sent_at: released_at }
        .end_own_hold(shared);
}

fn record_set_nx(shared: &NodeContext, key: &LockKey, attempt: &TakeAttempt, until: MonotonicTime) {
    let TakeAttempt { token, client, last_at: granted_at, .. } = attempt;
    let lease_ms = until.micros_since(*granted_at) / 1000;
    let hold =
        NewHold { id: HoldId::from_set_nx_value(token), client, tracks_connection: false, lease_ms: Some(lease_ms) };
    shared.holds.record_grant(key, hold, *granted_at);
    let request = TrackedRequest {
        keys: slice::from_ref(key),
        owner: token,
        client,
        rule_pattern: shared.settings.lock_keys.matching_pattern(&key.name, &client.user),
        wait_ms: 0,
        arrived_at: *granted_at,
        is_counted_after_reply: true,
    };
    shared.stats.track(request).finish_set_nx(&Ok(true), SetNxExpiry::AfterMs(lease_ms), *granted_at);
    shared.membership.record_lock_traffic();
}

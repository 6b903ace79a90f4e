//! Takes over the keys of a family that has just been detected. Their waiters become pollers at once, in the order of their first attempts.
//! Their holders are found by reading the keys, and are then recorded like any grant.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::detect::{Family, StoredFamily};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::KeyProbe;
use lockgate_locks::events::{EndCause, Ended, EventStream, GrantKind, Granted, HoldChange, WaitingClient};
use lockgate_locks::holds::{Deletion, Deletions, Holds};
use lockgate_node::Node;
use lockgate_node::hold_id::HoldId;
use lockgate_store::StoreError;
use lockgate_store::probe::ProbeRequest;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::router::Router;

use super::table::{CandidateKey, DetectionTable, TakeAttempt};
use crate::fair::{FairKeys, count_attempt, record_script_hold, record_script_holder};
use crate::logic::fair::ScriptRole;

/// An attempt that is younger than this may still be on its way to the upstream, so its key is read again.
const IN_FLIGHT_MAX_MS: u64 = 1000;
const READ_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// A probe has a bit for each token.
const TOKENS_PER_PROBE_MAX: usize = 16;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// Takes over the holders and waiters of detected families.
pub struct Adoption {
    pub node: Arc<Node>,
    pub detection_table: Arc<DetectionTable>,
    pub fair: Arc<FairKeys>,
    pub holds: Arc<Holds>,
    pub deletions: Arc<Deletions>,
    pub stream: EventStream,
}

impl Adoption {
    pub(super) fn adopt_family(&self, family: &StoredFamily) {
        let is_of_lock = |attempt: &TakeAttempt| {
            attempt
                .script
                .is_none_or(|digest| matches!(self.fair.table().script_role(&digest), Some((ScriptRole::Lock, _))))
        };
        let mut keys: Vec<CandidateKey> =
            self.detection_table.shards().flat_map(|mut shard| shard.extract_family(family, is_of_lock)).collect();
        keys.retain(|candidate| self.is_enforced(&candidate.key));
        let now = self.node.clock.now();
        for CandidateKey { key, attempts, .. } in &keys {
            for attempt in attempts.iter().filter(|attempt| attempt.is_recent(now)) {
                self.fair.record_waiter(key, attempt);
                // Its wait would count as a timeout, although it may have ended in a hold that has run out.
                if !attempt.may_have_run_out(now) {
                    self.adopt_wait(key, attempt);
                }
            }
        }
        if !keys.is_empty() {
            self.detection_table.queue_adoptions(keys);
        }
    }

    /// Gives up the holds in a family that has been forgotten, so that they are neither restored nor reported. Their keys stay as they are.
    pub(super) fn release_family(&self, family: &StoredFamily) {
        let is_data = |key: &LockKey| {
            key.holder().is_none() && family.has_key(key) && !self.detection_table.scope_of(key).has_library_locks()
        };
        self.node.store.leases().forget_library_locks(is_data, |key, value| {
            let ended = Ended::of_value(EndCause::TokenGone, value);
            self.holds.apply(key, HoldChange::Ended(ended), self.node.clock.now());
        });
    }

    /// Gives up the holds on detected keys that the rules no longer match.
    pub fn release_unmatched(&self) {
        let families = Vec::from_iter(self.detection_table.families.read().iter().cloned());
        families.iter().for_each(|family| self.release_family(family));
    }

    /// In shadow mode, locks are detected and otherwise left alone.
    fn is_enforced(&self, key: &LockKey) -> bool {
        self.node.settings.lock_keys.read(|rules| rules.is_intercepted(&key.name))
    }

    /// Finds the holders of the keys that are queued for adoption, and forgets the attempts that are over, until dropped.
    pub async fn adopt_holders(&self, router: &Rc<Router>) {
        let table = &self.detection_table;
        loop {
            let keys = table.take_adoptions();
            if keys.is_empty() {
                if tokio::time::timeout(EXPIRY_INTERVAL, table.adoption_requested.notified()).await.is_err() {
                    table.expire_attempts(self.node.clock.now());
                }
                continue;
            }
            let count = keys.len();
            let open = join_all(keys.into_iter().map(|candidate| self.find_holders(router, candidate))).await;
            let open: Vec<CandidateKey> = open.into_iter().filter(|candidate| !candidate.attempts.is_empty()).collect();
            if !open.is_empty() {
                let _ = tokio::time::timeout(READ_AGAIN_AFTER, table.adoption_requested.notified()).await;
                table.queue_adoptions_again(open);
            }
            table.finish_adoptions(count);
        }
    }

    /// Records the holders among the attempts. Returns those that have to be looked for again.
    async fn find_holders(&self, router: &Rc<Router>, mut candidate: CandidateKey) -> CandidateKey {
        let started_at = self.node.clock.now();
        let holders = self.read_holders(router, &candidate).await;
        candidate.attempts.retain(|attempt| match &holders {
            Ok(holders) => !holders.contains(&attempt.token) && started_at < attempt.last_at.plus_ms(IN_FLIGHT_MAX_MS),
            Err(error) => !error.is_permanent_refusal() && started_at < attempt.until,
        });
        candidate
    }

    async fn read_holders(&self, router: &Rc<Router>, candidate: &CandidateKey) -> Result<Vec<Arc<[u8]>>, StoreError> {
        let key = &candidate.key;
        let mut holders = Vec::new();
        let service = router.service_caller(key.db);
        // A waiter that has retried since the detection is in the hands of the lock engine.
        let is_recorded = |attempt: &&TakeAttempt| {
            let id = HoldId::from_set_nx_value(&attempt.token);
            self.fair.table().is_retrying(key, &attempt.token)
                || self.holds.table().open_hold(key).is_some_and(|hold| hold.id == id)
                || self.fair.table().script_holder(key, id).is_some()
        };
        let (by_script, by_set): (Vec<&TakeAttempt>, Vec<_>) =
            candidate.attempts.iter().partition(|attempt| attempt.script.is_some());
        for attempts in by_script.chunks(TOKENS_PER_PROBE_MAX) {
            let probe =
                ProbeRequest::new(&key.name, attempts.iter().map(|attempt| &*attempt.token), 0).run(&service).await?;
            for (_, attempt) in attempts.iter().enumerate().filter(|(index, _)| probe.has_token(*index)) {
                if !is_recorded(attempt) {
                    self.record_holder(key, attempt, &probe);
                }
                holders.push(attempt.token.clone());
            }
        }
        if !holders.is_empty() {
            let tokens: Vec<&[u8]> = holders.iter().map(|token| &**token).collect();
            self.adopt(&service, key, &tokens).await?;
        }
        let tokens: Vec<&[u8]> = by_set.iter().map(|attempt| &*attempt.token).collect();
        if !tokens.is_empty()
            && let Some((index, left_ms)) = self.adopt(&service, key, &tokens).await?
        {
            if !is_recorded(&by_set[index]) {
                self.fair.remove_poller(key, tokens[index]);
                self.record_set_nx(key, by_set[index], self.node.clock.now().plus_ms(left_ms));
            }
            holders.push(by_set[index].token.clone());
        }
        Ok(holders)
    }

    async fn adopt(
        &self,
        service: &LinkCaller,
        key: &LockKey,
        tokens: &[&[u8]],
    ) -> Result<Option<(usize, u64)>, StoreError> {
        let holder = self.node.store.recovery_store().adopt(service, key, tokens).await?;
        holder.inspect(|(_, left_ms)| self.fair.protect_adopted(key, *left_ms));
        Ok(holder)
    }

    /// Records that a script's `attempt` holds `key`, which was read as `probe`.
    pub(super) fn record_holder(&self, key: &LockKey, attempt: &TakeAttempt, probe: &KeyProbe) {
        if self.is_enforced(key) {
            self.fair.remove_poller(key, &attempt.token);
            record_script_holder(&self.fair, key, (&attempt.token, &attempt.client), attempt.last_at, probe);
        }
    }

    /// Has the key read again, which makes it a lease if `attempt` holds it.
    pub(super) fn request_lease(&self, key: &LockKey, family: Family, attempt: TakeAttempt) {
        if self.is_enforced(key) {
            self.detection_table.queue_adoptions(vec![CandidateKey {
                key: key.clone(),
                family,
                attempts: vec![attempt],
            }]);
        }
    }

    /// Records the grant and the release of the hold by which `key` was detected.
    pub(super) fn record_whole_hold(
        &self,
        key: &LockKey,
        attempt: &TakeAttempt,
        (client, released_at): (&Arc<EventClient>, MonotonicTime),
    ) {
        if !self.is_enforced(key) {
            return;
        }
        self.adopt_wait(key, attempt);
        if attempt.script.is_some() {
            return record_script_hold(
                &self.fair,
                key,
                (&attempt.token, &attempt.client),
                (attempt.last_at, attempt.until),
                (client, released_at),
            );
        }
        self.record_set_nx(key, attempt, attempt.until);
        let deletion = Deletion {
            key: key.clone(),
            value: Some(attempt.token.clone()),
            client: client.clone(),
            sent_at: released_at,
        };
        self.deletions.report_own(&deletion);
    }

    /// An attempt that was not repeated may have been granted, so it is no wait.
    fn adopt_wait(&self, key: &LockKey, attempt: &TakeAttempt) {
        if attempt.has_retried() {
            let owner = &*self.node.settings.lock_keys.owner_of_set_nx(key, &attempt.token);
            let client = WaitingClient { owner, is_library: true, client: &attempt.client };
            self.stream.adopt_wait(key, client, attempt.first_at, attempt.last_at);
        }
    }

    fn record_set_nx(&self, key: &LockKey, attempt: &TakeAttempt, until: MonotonicTime) {
        let TakeAttempt { token, client, last_at: granted_at, .. } = attempt;
        let lease_ms = until.micros_since(*granted_at) / 1000;
        let granted = Granted {
            kind: GrantKind::SetNx { value: token },
            client,
            lease_ms: Some(lease_ms),
            waited_us: None,
            tracks_connection: false,
        };
        self.holds.apply(key, HoldChange::Granted(granted), *granted_at);
        count_attempt(&self.fair, key, (token, client), true, *granted_at);
        self.node.membership.record_lock_traffic();
    }
}

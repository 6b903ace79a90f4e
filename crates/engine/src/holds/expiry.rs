//! Tracks lease ends to produce expiry events, while there is a subscriber or an audit log. Nothing else notices the expiry of a lock that
//! is not released, renewed or waited for. Each node tracks its own grants, and the leader tracks those of dead or unknown nodes.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey};
use lockgate_core::value::{LockValue, owner_of};
use lockgate_resp::commands::lock_args::ListArgs;
use lockgate_store::{HeldLock, Store};
use lockgate_telemetry::events::{EventHub, LockEventKind};
use lockgate_upstream::call::Caller;
use lockgate_upstream::router::Router;

use super::Holds;
use super::leases::{Lease, LeaseCheck};
use crate::clock::Clock;
use crate::peers::Membership;
use crate::peers::parse_number;
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::value::fence_of;

/// Least time between scans for locks that predate a subscriber, in ms. Every dashboard reload is a new subscriber.
const SCAN_INTERVAL_MIN_MS: u64 = 30_000;
/// Roughly how many keys one scan step examines.
const SCAN_COUNT: u64 = 1000;
/// Each scan step is followed by a pause of this multiple of its duration.
const SCAN_PAUSE_FACTOR: u32 = 4;

/// Reads locks around the end of their leases, and reports those that expire.
pub struct ExpiryWatcher {
    clock: Clock,
    store: Arc<Store>,
    events: Arc<EventHub>,
    membership: Arc<Membership>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    settings: Arc<LockSettings>,
}

impl ExpiryWatcher {
    pub fn new(shared: &Shared) -> Self {
        let Shared { clock, settings, store, events, membership, holds, stats, .. } = shared.clone();
        ExpiryWatcher { clock, store, events, membership, holds, stats, settings }
    }

    /// Emits expiry events until dropped.
    pub async fn run_expiry_events(&self, router: &Rc<Router>) {
        tokio::join!(self.check_due_leases(router), self.scan_on_new_subscribers(router));
    }

    async fn check_due_leases(&self, router: &Rc<Router>) {
        loop {
            match self.holds.by_expiry.next_due() {
                None => self.holds.by_expiry.earliest_changed().await,
                Some(due) => tokio::select! {
                    biased;
                    () = self.holds.by_expiry.earliest_changed() => {}
                    () = self.clock.sleep_until(due) => {}
                },
            }
            if !self.events.has_consumers() {
                self.holds.by_expiry.clear();
            }
            while let Some(lease) = self.holds.by_expiry.first_due(self.clock.now()) {
                self.check_lease(router, lease).await;
            }
        }
    }

    /// Starts tracking the existing locks whenever events gain a subscriber.
    async fn scan_on_new_subscribers(&self, router: &Rc<Router>) {
        loop {
            self.events.consumer_added.notified().await;
            let again_at = self.clock.now().plus_ms(SCAN_INTERVAL_MIN_MS);
            self.track_existing_locks(router).await;
            self.clock.sleep_until(again_at).await;
        }
    }

    async fn track_existing_locks(&self, router: &Rc<Router>) {
        let db = router.default_db();
        let (service, mut cursor) = (router.service_caller(db), 0);
        while self.events.has_consumers() {
            let (begun, sent_at) = (tokio::time::Instant::now(), self.clock.now());
            let Some((next, locks)) = self.scan_locks(&service, db, cursor).await else { return };
            for (key, HeldLock { value, left_ms }) in locks {
                let fields = LockValue::parse(&value);
                // An existing entry is newer than this scan.
                if let Some(left_ms) = left_ms
                    .filter(|_| !self.holds.by_expiry.contains(&key) && self.should_report_expiry(fields.as_ref()))
                {
                    let fence = fields.map(|fields| fields.fence);
                    self.holds.by_expiry.insert(&key, owner_of(&value), fence, sent_at.plus_ms(left_ms));
                }
            }
            cursor = next;
            if cursor == 0 {
                return;
            }
            tokio::time::sleep(begun.elapsed() * SCAN_PAUSE_FACTOR).await;
        }
    }

    /// Runs one scan step, and returns the next cursor (0 at the end) and the locks found. Several masters are not scanned.
    async fn scan_locks<C: Caller>(&self, caller: &C, db: Db, cursor: u64) -> Option<(u64, Vec<(LockKey, HeldLock)>)> {
        if !Store::has_single_master(caller) {
            return None;
        }
        let args = ListArgs { cursor, pattern: None, count: Some(SCAN_COUNT), owner: None };
        let (next, locks) =
            self.store.list_locks(caller, db, &args, |key| self.settings.is_rule_key(key)).await.ok()?;
        Some((parse_number(&next)?, locks))
    }

    /// Whether this node reports the lock's expiry. The granting node does, or the leader if that node is dead or unknown.
    fn should_report_expiry(&self, fields: Option<&LockValue<'_>>) -> bool {
        let me = &self.membership.me().id;
        let granted_by = fields.map(|fields| fields.node);
        if granted_by == Some(me.as_bytes()) {
            return true;
        }
        let is_granter_alive = granted_by.is_some_and(|node| self.membership.roster().is_alive(node));
        !is_granter_alive && self.membership.roster().leader(self.clock.now()).is_some_and(|leader| leader == *me)
    }

    /// Reads a lock whose check is due, and either schedules the next check or reports the expiry.
    async fn check_lease(&self, router: &Rc<Router>, lease: Lease) {
        let Lease { key, owner, fence, .. } = &lease;
        // Count the lease from the request. Counted from a slow reply, the next check would miss the lock and assume a release.
        let sent_at = self.clock.now();
        let Ok(held) = self.store.read_holder(&router.service_caller(key.db), key, true).await else {
            self.holds.by_expiry.replace(&lease, None);
            return;
        };
        // A read that may have run after the lease ended cannot distinguish expiry from deletion, and reports an expiry.
        let is_late = lease.expires_at <= self.clock.now();
        let is_same_hold =
            held.as_ref().is_some_and(|held| owner_of(&held.value) == &**owner && fence_of(&held.value) == *fence);
        match held {
            Some(HeldLock { left_ms, value }) if is_same_hold => {
                let fields = LockValue::parse(&value);
                // The holder may have repeated the call on another node, which then tracks the lease.
                let is_ours = fields.is_none() || self.should_report_expiry(fields.as_ref());
                let next = left_ms.filter(|_| is_ours).map(|left_ms| Lease {
                    expires_at: sent_at.plus_ms(left_ms.max(1)),
                    next_check: LeaseCheck::for_remaining(left_ms, *fence),
                    ..lease.clone()
                });
                self.holds.by_expiry.replace(&lease, next);
            }
            _ => {
                let has_expired = match lease.next_check {
                    LeaseCheck::LongBefore => is_late && fence.is_some(),
                    LeaseCheck::JustBefore => is_late,
                    LeaseCheck::After => true,
                };
                if self.holds.by_expiry.replace(&lease, None) && has_expired {
                    self.stats.emit_event(LockEventKind::Expired, key, owner, *fence);
                }
            }
        }
    }
}

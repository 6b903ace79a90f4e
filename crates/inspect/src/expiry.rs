//! Tracks lease ends to produce expiry events, while there is a subscriber or an audit log. Nothing else notices the expiry of a lock that
//! is not released, renewed or waited for. Each node tracks its own grants, and the leader tracks those of dead or unknown nodes.

use std::rc::Rc;

use lockgate_core::detect::KeyContent;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_core::value::{LockValue, owner_of};
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::events::{EndCause, Ended, HoldChange};
use lockgate_locks::holds::{ExpiryCheckStage, Holds, TrackedLease};
use lockgate_locks::value::parse_fence;
use lockgate_node::Node;
use lockgate_node::hold_id::HoldId;
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_store::probe::ProbeRequest;
use lockgate_store::{HeldLock, HoldSelection, Store, StoreError};
use lockgate_upstream::router::Router;

use crate::query::{LockScanner, Viewer};

/// Minimum time between scans for existing locks. Each new event subscriber triggers a scan, and so does every dashboard reload.
const LOCK_SCAN_INTERVAL_MIN_MS: u64 = 30_000;
/// The `COUNT` argument of each `SCAN` for existing locks.
const KEYS_PER_SCAN_PAGE: u64 = 1000;
/// After each `SCAN` request, the scan pauses this many times as long as the request took.
const PAUSE_PER_SCAN_TIME: u32 = 4;

/// Reads locks around the end of their leases, and reports those that expire.
pub struct ExpiryWatcher<'a> {
    pub node: &'a Node,
    pub holds: &'a Holds,
    pub detection_table: &'a DetectionTable,
    pub scanner: &'a LockScanner,
    pub router: &'a Rc<Router>,
}

impl ExpiryWatcher<'_> {
    /// Emits expiry events until dropped.
    pub async fn run(self) {
        tokio::join!(self.check_due_leases(), self.scan_on_new_subscribers());
    }

    async fn check_due_leases(&self) {
        loop {
            let leases = self.holds.by_expiry();
            let due = self.holds.by_expiry().next_check_at();
            tokio::select! {
                biased;
                () = leases.next_check_changed.notified() => {}
                () = self.node.clock.sleep_until(due.unwrap_or_default()), if due.is_some() => {}
            }
            if !self.node.events.has_consumers() {
                leases.clear();
            }
            while let Some(lease) = leases.first_due_lease(self.node.clock.now()) {
                self.check_lease(lease).await;
            }
        }
    }

    /// Starts tracking the existing locks whenever events gain a subscriber.
    async fn scan_on_new_subscribers(&self) {
        loop {
            self.node.events.consumer_added.notified().await;
            let again_at = self.node.clock.now().plus_ms(LOCK_SCAN_INTERVAL_MIN_MS);
            let skips_scan = !self.node.events.wants_scan();
            self.track_existing_locks(skips_scan).await;
            if !skips_scan {
                self.node.clock.sleep_until(again_at).await;
            }
        }
    }

    /// Lists the held locks and tracks their leases. Does nothing on a quorum.
    async fn track_existing_locks(&self, skips_scan: bool) {
        let store = &*self.node.store;
        let db = self.node.settings.initial_db;
        let service = self.router.service_caller(db);
        let mut args = LockListArgs { count: Some(KEYS_PER_SCAN_PAGE), skips_scan, ..LockListArgs::default() };
        while self.node.events.has_consumers() && Store::has_single_master(&service) {
            let begun = tokio::time::Instant::now();
            let sent_at = self.node.clock.now();
            let Ok((page, _)) = self.scanner.read_page(&Viewer::of_service(&service), db, &args).await else {
                return;
            };
            for (key, held) in page.strings {
                if !self.is_lock(&key, &held) {
                    continue;
                }
                let holds = match is_group_marker(&held.value) {
                    true => {
                        store
                            .read_holds(&service, &key, HoldSelection::Some(HOLDERS_MAX))
                            .await
                            .unwrap_or_default()
                            .holds
                    }
                    false => vec![held],
                };
                holds.iter().for_each(|hold| self.track_scanned_lock(&key.for_value(&hold.value), hold, sent_at));
            }
            args.cursor = page.next_cursor;
            if args.cursor == 0 {
                return;
            }
            tokio::time::sleep(begun.elapsed() * PAUSE_PER_SCAN_TIME).await;
        }
    }

    /// A library's lock that only another node knows to be one is that node's to report.
    fn is_lock(&self, key: &LockKey, held: &HeldLock) -> bool {
        let has_known_holder =
            self.holds.table().open_hold(key).is_some_and(|hold| hold.id == HoldId::from_value(&held.value));
        self.detection_table.scope_of(key).is_lock(KeyContent::String { value: &held.value, has_known_holder })
    }

    fn track_scanned_lock(&self, key: &LockKey, HeldLock { value, left_ms }: &HeldLock, read_at: MonotonicTime) {
        let Some(left_ms) = left_ms else { return };
        if self.should_report_expiry(LockValue::parse(value).as_ref()) {
            let lease = TrackedLease::new(key, owner_of(value), parse_fence(value), read_at.plus_ms(*left_ms));
            self.holds.by_expiry().insert_scanned(lease);
        }
    }

    /// Whether this node reports the lock's expiry. The granting node does, or the leader if that node is dead or unknown.
    fn should_report_expiry(&self, fields: Option<&LockValue<'_>>) -> bool {
        let membership = &*self.node.membership;
        let me = &self.node.membership.local_node().id;
        let granted_by = fields.map(|fields| fields.node);
        if granted_by == Some(me.as_bytes()) {
            return true;
        }
        let is_granter_alive = granted_by.is_some_and(|node| membership.roster().is_node_alive(node));
        !is_granter_alive && membership.roster().leader(self.node.clock.now()).is_some_and(|leader| leader == *me)
    }

    async fn read_hold(
        &self,
        TrackedLease { key, owner, fence, .. }: &TrackedLease,
    ) -> Result<Option<HeldLock>, StoreError> {
        let service = self.router.service_caller(key.db);
        if fence.is_some() || key.holder().is_none() {
            return self.node.store.read_holder(&service, key, true).await;
        }
        let probe = ProbeRequest::new(key.lock_name(), [&**owner], 0).run(&service).await?;
        Ok(probe.has_token(0).then(|| HeldLock { value: owner.clone(), left_ms: probe.left_ms }))
    }

    /// Reads a lock whose check is due, and either schedules the next check or reports the expiry.
    async fn check_lease(&self, lease: TrackedLease) {
        let TrackedLease { key, owner, fence, .. } = &lease;
        // Measure the remaining lease from the send time. If it were measured from a slow reply, the next check would come after the expiry
        // and mistake it for a release.
        let sent_at = self.node.clock.now();
        let Ok(held) = self.read_hold(&lease).await else {
            self.holds.by_expiry().replace_if_unchanged(&lease, None);
            return;
        };
        // A read that may have run after the lease ended cannot distinguish expiry from deletion, and reports an expiry.
        let is_late = lease.expires_at <= self.node.clock.now();
        let is_same_hold =
            held.as_ref().is_some_and(|held| owner_of(&held.value) == &**owner && parse_fence(&held.value) == *fence);
        match held {
            Some(HeldLock { left_ms, value }) if is_same_hold => {
                let fields = LockValue::parse(&value);
                // The holder may have reacquired the lock through another node, which then tracks the lease.
                let is_ours = fields.is_none() || self.should_report_expiry(fields.as_ref());
                let next = left_ms.filter(|_| is_ours).map(|left_ms| TrackedLease {
                    expires_at: sent_at.plus_ms(left_ms.max(1)),
                    next_check: ExpiryCheckStage::for_remaining_lease(left_ms, *fence),
                    ..lease.clone()
                });
                self.holds.by_expiry().replace_if_unchanged(&lease, next);
            }
            _ => {
                let has_expired = match lease.next_check {
                    ExpiryCheckStage::Early => is_late && fence.is_some(),
                    ExpiryCheckStage::NearExpiry => is_late,
                    ExpiryCheckStage::AfterExpiry => true,
                };
                if self.holds.by_expiry().replace_if_unchanged(&lease, None) && has_expired {
                    let ended = Ended { cause: EndCause::Expired, owner, hold: None, fence: *fence, client: None };
                    self.holds.apply(key, HoldChange::Ended(ended), self.node.clock.now());
                }
            }
        }
    }
}

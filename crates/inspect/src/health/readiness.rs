//! Whether this node should get connections, and whether it would grant a free lock right now.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use lockgate_core::domain::LockKey;
use lockgate_core::text::escape;
use lockgate_health::{END_GUARD_COMMAND, HealthReport, HealthStatus};
use lockgate_store::{ErrorKind, SelfTest, Store, StoreError, companion};
use lockgate_upstream::router::Router;
use tokio::time::timeout;

use super::UpstreamHealth;

/// A node is not ready if a request to the upstream takes longer than this.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// A grant that takes longer counts as held back.
const GRANT_TEST_TIMEOUT: Duration = Duration::from_millis(500);
const AUDIT_BLOCKED_REASON: &str = "the audit log cannot be written, and audit.on_failure refuses locks";

impl UpstreamHealth {
    /// Whether this node should get connections, or why not.
    pub async fn readiness(&self, router: &Rc<Router>) -> Result<(), String> {
        self.reachability(router).await?;
        self.start_failure().await.map_or(Ok(()), Err)?;
        // Writes are paused or a recovery is under way if this takes long, and reads are served meanwhile.
        timeout(GRANT_TEST_TIMEOUT, self.own_grant_failure(router)).await.ok().flatten().map_or(Ok(()), Err)
    }

    async fn reachability(&self, router: &Rc<Router>) -> Result<(), String> {
        if self.has_several_masters() {
            let report = self.fresh_health_report().await;
            // The masters of a quorum still serve data while they refuse locks or have no vote.
            let answering = report.master_reports.iter().filter(|(_, master)| master.status != HealthStatus::Down);
            let lacks_only_votes = 2 * answering.count() > report.master_reports.len()
                && report.reasons.first().is_some_and(|cause| matches!(cause.code, "away" | "restart_guard"));
            let is_down = report.status == HealthStatus::Down && !lacks_only_votes;
            let cause = report.reasons.into_iter().next().filter(|_| is_down);
            return cause.map_or(Ok(()), |cause| Err(cause.message));
        }
        let ping = router.service_caller(router.url_db()).call(b"*1\r\n$4\r\nPING\r\n".to_vec());
        let is_reachable = matches!(timeout(PING_TIMEOUT, ping).await, Ok(Ok(reply)) if is_serving(&reply));
        match self.unusable_reason().or_else(|| self.unconfirmed_reason()) {
            Some(reason) => Err(reason),
            None if is_reachable => Ok(()),
            None => Err("the upstream does not answer".to_owned()),
        }
    }

    /// Why this node grants no lock yet, if it has just started.
    pub async fn start_failure(&self) -> Option<String> {
        self.settle_start().await;
        let is_checking = self.recovery.start_waits().is_some_and(|waits| !waits.is_known());
        self.start_wait()
            .or_else(|| is_checking.then(|| "this node has just started, and is checking its masters".to_owned()))
    }

    /// Why this node's own state or permissions let it grant no lock, if so. One master that would grant a lock of Lockgate's own is enough.
    async fn own_grant_failure(&self, router: &Rc<Router>) -> Option<String> {
        if self.node.events.is_audit_blocked() {
            return Some(AUDIT_BLOCKED_REASON.to_owned());
        }
        if let Some(reason) = self.recovery.guard.hidden_failovers() {
            return Some(reason);
        }
        let caller = router.service_caller(router.url_db());
        if !Store::has_single_master(&caller) {
            return None;
        }
        let keys = test_keys(router);
        if keys.is_empty() {
            return Some("no master is known".to_owned());
        }
        let test = SelfTest::new(&self.node.store);
        let outcome = select_ok(keys.iter().map(|key| test.try_grant(&caller, key))).await;
        // A master that is full, cannot save or lacks replicas refuses every node alike, and still serves reads and releases.
        let is_denied =
            |error: &StoreError| error.is_permission_denied() || error.kind() == Some(ErrorKind::UnknownCommand);
        outcome.err().filter(is_denied).map(|error| format!("no lock can be granted: {}", escape(error.to_string())))
    }

    /// Why an acquire of a free lock would fail or be held back, as far as that is known without a test. A freeze does not count.
    pub(super) fn known_grant_obstacle(&self, report: &HealthReport) -> Option<String> {
        // The guard of one master of a quorum stops nothing.
        let guard = || report.reasons.iter().find(|reason| reason.message.contains(END_GUARD_COMMAND));
        let lacks_replicas = |master: &HealthReport| {
            let needed = self.node.settings.required_replicas.required_acks(master.max_replicas_seen);
            master.server_info.as_ref().is_some_and(|(_, info)| info.replicas < needed)
        };
        let own = match () {
            () if self.node.events.is_audit_blocked() => Some(AUDIT_BLOCKED_REASON),
            () if report.of_masters().any(lacks_replicas) => {
                Some("a master has fewer replicas than wait_replicas asks for")
            }
            () => None,
        };
        report.grant_obstacle().or_else(guard).map(|reason| reason.message.clone()).or(own.map(str::to_owned))
    }

    /// Why a master has not accepted a lock of Lockgate's own in time.
    pub(super) async fn tested_grant_obstacle(&self, router: &Rc<Router>) -> Option<String> {
        let held_back = || Some("a master does not answer in time, or is being recovered".to_owned());
        timeout(GRANT_TEST_TIMEOUT, self.test_grants(router)).await.unwrap_or_else(|_| held_back())
    }

    async fn test_grants(&self, router: &Rc<Router>) -> Option<String> {
        let caller = router.service_caller(router.url_db());
        // A quorum's votes are tested for its report.
        if !Store::has_single_master(&caller) || self.upstream_report().status == HealthStatus::Down {
            return None;
        }
        let test = SelfTest::new(&self.node.store);
        let outcomes = join_all(test_keys(router).iter().map(|key| test.try_grant(&caller, key))).await;
        outcomes
            .into_iter()
            .find_map(Result::err)
            .map(|error| format!("a master refuses locks: {}", escape(error.to_string())))
    }
}

/// A key of Lockgate's own on each master.
fn test_keys(router: &Router) -> Vec<LockKey> {
    let slots = router.lock_masters().into_iter().map(|master| master.keys.first_slot());
    slots.map(|slot| LockKey::new(router.url_db(), &companion::test_lock_name("ready", slot))).collect()
}

/// A server that cannot save refuses `PING`, although it serves reads.
fn is_serving(ping_reply: &[u8]) -> bool {
    ping_reply == b"+PONG\r\n" || ping_reply.starts_with(b"-MISCONF")
}

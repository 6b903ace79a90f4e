//! Tests whether the URL's user has its required permissions on every master. A test runs only when a health report is asked for.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::domain::{MonotonicTime, ReplicaRequirement};
use lockgate_store::permissions::{Deployment, Permission, PermissionProbe, PermissionReport, grant_command};
use lockgate_store::{ErrorKind, StoreError};
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::link::dedicated::DedicatedLink;
use lockgate_upstream::links::ServerLinks;
use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long a health request waits for a new result. After that it gets the previous one.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a master has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Passes requests and results between the tasks that report health and the task that tests the permissions.
#[derive(Default)]
pub(super) struct PermissionCheck {
    requested_at: Mutex<Option<MonotonicTime>>,
    problem: Mutex<Option<String>>,
    recovery_lacks: Mutex<Option<String>>,
    requested: Notify,
    finished: Notify,
}

impl PermissionCheck {
    /// What the latest test has found, with the command that corrects it.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// The missing rules that a recovery uses, according to the latest test that had a result.
    pub fn recovery_lacks(&self) -> Option<String> {
        self.recovery_lacks.lock().clone()
    }

    /// Requests a test unless one was requested within `interval_ms`, and waits briefly for its result.
    pub async fn refresh(&self, interval_ms: u64, now: MonotonicTime) {
        let finished = self.finished.notified();
        {
            let mut requested_at = self.requested_at.lock();
            if requested_at.is_some_and(|at| now < at.plus_ms(interval_ms)) {
                return;
            }
            *requested_at = Some(now);
        }
        self.requested.notify_one();
        let _ = timeout(REFRESH_TIMEOUT, finished).await;
    }

    /// Runs the requested tests until dropped.
    pub async fn run(&self, router: &Rc<Router>, replicas: ReplicaRequirement) {
        let waits_for_replicas = replicas != ReplicaRequirement::NotRequired;
        loop {
            self.requested.notified().await;
            let deployment = Deployment { is_cluster: router.master().cluster().is_some(), waits_for_replicas };
            let is_required = |permission: &Permission| permission.url_user.is_required(deployment);
            match probe_masters(router, is_required).await {
                Ok(Some(report)) => {
                    *self.recovery_lacks.lock() = report.describe_recovery_lacks(deployment);
                    self.record(describe(&report, is_required, router.master().endpoint().user.as_deref()))
                }
                Err(error) => {
                    self.record(Some(format!("the permissions of the URL's user could not be tested ({error})")))
                }
                Ok(None) => {}
            }
            self.finished.notify_waiters();
        }
    }

    fn record(&self, problem: Option<String>) {
        let before = std::mem::replace(&mut *self.problem.lock(), problem.clone());
        if let Some(problem) = problem.filter(|problem| before.as_ref() != Some(problem)) {
            tracing::warn!("{problem}");
        }
    }
}

/// Merges the reports of the masters that give one. `None` if all are in a state that has a health reason of its own.
async fn probe_masters(
    router: &Router,
    is_required: impl Fn(&Permission) -> bool + Copy,
) -> Result<Option<PermissionReport>, StoreError> {
    let mut masters: Vec<_> =
        router.lock_masters().into_iter().map(|master| (master.links, master.keys.first_slot())).collect();
    masters.extend(router.masters().into_iter().skip(1).map(|links| (links, None)));
    let db = router.url_db();
    let probes = masters.into_iter().map(async |(links, slot)| {
        let probe = PermissionProbe::new(is_required, db, slot);
        timeout(PROBE_TIMEOUT, probe_master(&links, &LinkKey::for_service_user(db), &probe)).await
    });
    let mut merged = None::<PermissionReport>;
    let mut failure = None;
    for outcome in join_all(probes).await.into_iter().flatten() {
        match outcome {
            Ok(report) => merged.get_or_insert_default().merge(report),
            Err(error) if is_unexplained(&error) => failure = Some(error),
            Err(_) => {}
        }
    }
    failure.filter(|_| merged.is_none()).map_or(Ok(merged), Err)
}

/// An outage, a moving slot and a full server pass, and a URL without credentials has no user to test.
fn is_unexplained(error: &StoreError) -> bool {
    error.kind() == Some(ErrorKind::Other) && !error.is_redirect() && !error.is_out_of_memory()
}

async fn probe_master(
    links: &Rc<ServerLinks>,
    key: &LinkKey,
    probe: &PermissionProbe,
) -> Result<PermissionReport, StoreError> {
    let mut dedicated = None::<DedicatedLink>;
    let mut is_reusable = false;
    let pipeline = async |requests: Vec<Vec<u8>>| -> Result<Vec<Vec<u8>>, CallError> {
        is_reusable = false;
        let mut link = match dedicated.take() {
            Some(link) => link,
            None => links.try_take_dedicated(key).await.map_err(|error| CallError::Unavailable(error.to_string()))?,
        };
        let mut unsent = requests.concat();
        let mut replies = Vec::new();
        while replies.len() < requests.len() {
            let reply = link.request(&std::mem::take(&mut unsent)).await;
            replies.push(reply.map_err(|error| CallError::Lost(error.to_string()))?);
        }
        is_reusable = replies.last().is_some_and(|reply| reply == b"+OK\r\n");
        dedicated = Some(link);
        Ok(replies)
    };
    let report = probe.run(&links.caller(&links.pool(key.clone())), pipeline).await;
    if let Some(link) = dedicated.filter(|_| is_reusable) {
        links.dedicated.put_back(link);
    }
    report
}

fn describe(
    report: &PermissionReport,
    is_required: impl Fn(&Permission) -> bool + Copy,
    user: Option<&str>,
) -> Option<String> {
    let rules = [report.denied_among(is_required), report.needed_for_test.clone()].concat();
    let grant = grant_command(user, &rules).map(|command| format!("run on each server: {command}"));
    let parts: Vec<String> =
        [report.describe_lacks(is_required), report.describe_untested(), grant].into_iter().flatten().collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

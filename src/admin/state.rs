//! State shared by the HTTP handlers. Handlers must be `Send` but lock calls are not, so the calls run as jobs on the admin thread.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::auth::AdminAuth;
use lockgate_core::domain::Db;
use lockgate_engine::LockReply;
use lockgate_health::HealthStatus;
use lockgate_proxy::ProxyHandle;
use lockgate_proxy::session::run_as_service;
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::protocol::unavailable;
use lockgate_telemetry::events::{AuditEvent, EventClient};
use lockgate_upstream::call::Caller;
use lockgate_upstream::router::Router;

/// The user name of admin requests, for logging and lock rules.
const ADMIN_USER: &[u8] = b"(admin)";
/// The upstream is not ready if a `PING` takes longer than this.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The client id of the connection that this task serves.
    pub(super) static CLIENT_ID: u64;
}

pub(super) type AdminJob = Box<dyn FnOnce(Rc<Router>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// Gives the HTTP handlers access to the proxy and the lock service.
pub(super) struct AdminState {
    pub handle: ProxyHandle,
    pub jobs: mpsc::UnboundedSender<AdminJob>,
    pub auth: AdminAuth,
    /// The `admin_benchmark` setting.
    pub is_benchmark_enabled: bool,
}

impl AdminState {
    /// Runs one `LOCK.*` command in `db` (default: the upstream URL's). Dropping the future cancels the call like a client disconnect.
    pub async fn run_lock_command(&self, db: Option<Db>, args: &[&[u8]]) -> LockReply {
        let command = match LockCommand::parse(args) {
            Ok(command) => command,
            Err(line) => return LockReply::Error(line),
        };
        let (db, lock_service) = (db.unwrap_or_else(|| self.handle.default_db()), self.handle.lock_service().clone());
        let by = EventClient { session: CLIENT_ID.get(), user: ADMIN_USER.into() };
        let pending = self.run_on_admin_thread(async move |router: Rc<Router>| {
            run_as_service(lock_service, &router, db, by, command).await
        });
        pending.await.unwrap_or_else(|| LockReply::Error(unavailable::SHUTTING_DOWN.into()))
    }

    /// Writes a wrong `admin_token` to the audit log.
    pub fn audit_wrong_token(&self) {
        let (lock_service, by) =
            (self.handle.lock_service(), EventClient { session: CLIENT_ID.get(), user: ADMIN_USER.into() });
        lock_service.events().emit_audit_event(&AuditEvent::AuthFailed, &by, lock_service.unix_ms());
    }

    /// Whether the upstream can grant locks, or why not.
    pub async fn readiness(&self) -> Result<(), String> {
        let lock_service = self.handle.lock_service();
        if lock_service.upstream_health().has_several_masters() {
            let report = lock_service.upstream_health().fresh_health_report().await;
            let cause = report.reasons.into_iter().next().filter(|_| report.status == HealthStatus::Down);
            return cause.map_or(Ok(()), |cause| Err(cause.message));
        }
        let is_reachable = self.ping_upstream().await;
        match lock_service.upstream_health().unusable_reason() {
            Some(reason) => Err(reason),
            None if is_reachable => Ok(()),
            None => Err("the upstream does not answer".to_owned()),
        }
    }

    async fn ping_upstream(&self) -> bool {
        let pending = self.run_on_admin_thread(async |router: Rc<Router>| {
            let ping = router.service_caller(router.default_db()).call(b"*1\r\n$4\r\nPING\r\n".to_vec());
            matches!(tokio::time::timeout(READINESS_TIMEOUT, ping).await, Ok(Ok(reply)) if reply == b"+PONG\r\n")
        });
        pending.await.unwrap_or(false)
    }

    async fn run_on_admin_thread<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        work: impl FnOnce(Rc<Router>) -> F + Send + 'static,
    ) -> Option<T> {
        let (mut result_tx, result_rx) = oneshot::channel();
        let job: AdminJob = Box::new(move |router| {
            Box::pin(async move {
                let result = tokio::select! {
                    biased;
                    () = result_tx.closed() => return,
                    result = work(router) => result,
                };
                // The caller may have been cancelled.
                let _ = result_tx.send(result);
            })
        });
        self.jobs.send(job).ok()?;
        result_rx.await.ok()
    }
}

/// The axum state of every route.
pub(super) type SharedState = Arc<AdminState>;

//! State shared by the HTTP handlers. axum requires `Send` futures, so handlers send lock commands (not `Send`) to a local task.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use super::auth::AdminAuth;
use super::response::{ApiResult, lock_error_to_http, lock_reply_to_json};
use super::terraform::store::StateStore;
use lockgate_core::client::ClientLabel;
use lockgate_core::domain::Db;
use lockgate_engine::LockReply;
use lockgate_proxy::ProxyHandle;
use lockgate_proxy::session::run_as_service;
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::protocol::unavailable;
use lockgate_telemetry::events::{AuditEvent, EventClient};
use lockgate_telemetry::panic_guard::BoxedTask;
use lockgate_upstream::router::Router;

/// For how long reads rely on the Redis port having been open. Each check costs the upstream a connection, and a dashboard reads often.
const OPEN_PORT_MAX_AGE: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The client ID and the address of the HTTP connection that the current task serves.
    pub(super) static CONNECTION: (u64, SocketAddr);
    /// The name that its present request states.
    pub(super) static CLIENT_NAME: Vec<u8>;
}

pub(super) type AdminThreadTask = Box<dyn FnOnce(Rc<Router>) -> BoxedTask<'static> + Send>;

pub(super) struct AdminState {
    pub proxy: ProxyHandle,
    pub task_sender: mpsc::UnboundedSender<AdminThreadTask>,
    pub auth: AdminAuth,
    /// When the latest check found that the Redis port needs no login; `None` if it needs one.
    pub seen_open_at: Mutex<Option<Instant>>,
    /// The `admin_benchmark` setting.
    pub is_benchmark_enabled: bool,
    pub terraform_states: Option<StateStore>,
}

impl AdminState {
    /// Runs one `LOCK.*` command and returns its reply as JSON. `db` defaults to the setting `default_db`. Dropping the future cancels
    /// the command, as a client disconnect would.
    pub async fn run_lock_command(&self, db: Option<Db>, args: &[&[u8]]) -> ApiResult<Value> {
        let mut command = LockCommand::parse(args).map_err(|error| lock_error_to_http(&error.to_string()))?;
        // The admin server locks only for Terraform, which can neither renew a lease nor learn that it was shortened, and for its benchmark.
        command.exempt_from_lease_limits();
        let db = db.unwrap_or_else(|| self.proxy.default_db());
        let by = current_client();
        let lock_service = self.proxy.lock_service().clone();
        let run = async move |router: Rc<Router>| run_as_service(lock_service, &router, db, by, command).await;
        match self.run_on_admin_thread(run).await {
            Some(LockReply::Error(line)) => Err(lock_error_to_http(&line)),
            Some(reply) => Ok(lock_reply_to_json(&reply)),
            None => Err(lock_error_to_http(unavailable::SHUTTING_DOWN_ERROR)),
        }
    }

    /// The longest lease that [`Self::run_lock_command`] can get on the key `name`, if a limit is needed. A longer one is shortened.
    pub fn longest_lease(&self, name: &[u8]) -> Option<Duration> {
        self.proxy.lock_service().required_lease_limit_ms(name, &current_client().user).map(Duration::from_millis)
    }

    /// Whether a client of the Redis port gets without a login what the admin server gives.
    pub async fn is_redis_port_open(&self, is_write: bool) -> bool {
        if !is_write && self.seen_open_at.lock().is_some_and(|at| at.elapsed() < OPEN_PORT_MAX_AGE) {
            return true;
        }
        let proxy = self.proxy.clone();
        let check = async move |router: Rc<Router>| proxy.is_open_to_anonymous_clients(&router).await;
        let is_open = self.run_on_admin_thread(check).await == Some(true);
        *self.seen_open_at.lock() = is_open.then(Instant::now);
        is_open
    }

    /// Records in the audit log that a request presented a wrong credential.
    pub fn audit_wrong_token(&self) {
        let lock_service = self.proxy.lock_service();
        lock_service.events().emit_audit_event(&AuditEvent::AuthFailed, &current_client(), lock_service.unix_ms());
    }

    /// Whether this node should get connections, or why not.
    pub async fn readiness(&self) -> anyhow::Result<()> {
        let lock_service = self.proxy.lock_service().clone();
        let test = async move |router: Rc<Router>| lock_service.upstream_health().readiness(&router).await;
        self.run_on_admin_thread(test).await.context("the test of a lock did not finish")?.map_err(anyhow::Error::msg)
    }

    /// Returns `None` if the work did not finish, because the server is stopping or the work panicked.
    pub async fn run_on_admin_thread<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(Rc<Router>) -> T + Send + 'static,
    ) -> Option<T> {
        let (mut result_tx, result_rx) = oneshot::channel();
        let job: AdminThreadTask = Box::new(move |router| {
            Box::pin(async move {
                tokio::select! {
                    biased;
                    () = result_tx.closed() => {}
                    result = work(router) => drop(result_tx.send(result)),
                }
            })
        });
        self.task_sender.send(job).ok()?;
        result_rx.await.ok()
    }
}

/// The identity of the current HTTP connection for events, the audit log and lock rules.
fn current_client() -> EventClient {
    let (id, address) = CONNECTION.get();
    let name = CLIENT_NAME.try_get().unwrap_or_default();
    let client = EventClient::new(id, b"(admin)");
    EventClient { label: ClientLabel::new(address.to_string().as_bytes(), &name, &client.user), ..client }
}

pub(super) type SharedState = Arc<AdminState>;

//! State shared by the HTTP handlers. axum requires `Send` futures, so handlers send lock commands (not `Send`) to a local task.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use axum::http::StatusCode;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use super::auth::AdminAuth;
use super::caller::Caller;
use super::response::{ApiError, ApiResult, api_error, lock_error_to_http, lock_reply_to_json};
use super::terraform::store::StateStore;
use lockgate_core::domain::{Db, FastMap, FastSet, LockKey};
use lockgate_engine::LockReply;
use lockgate_proxy::ProxyHandle;
use lockgate_proxy::session::{AdminSession, AdminUser, run_as_service};
use lockgate_proxy::worker::Worker;
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::protocol::unavailable;
use lockgate_telemetry::panic_guard::BoxedTask;
use lockgate_upstream::router::Router;

/// For how long reads rely on the Redis port having been open. Each check costs the upstream a connection, and a dashboard reads often.
const OPEN_PORT_MAX_AGE: Duration = Duration::from_secs(1);
/// A stream or a waiting call outlives its user's password by at most this long.
const PASSWORD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type AdminThreadTask = Box<dyn FnOnce(Rc<Worker>) -> BoxedTask<'static> + Send>;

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
    /// Runs one `LOCK.*` command as the caller, and returns its reply as JSON. `db` defaults to the setting `default_db`. Dropping the future
    /// cancels the command, as a client disconnect would.
    pub async fn run_lock_command(&self, db: Option<Db>, args: &[&[u8]]) -> ApiResult<Value> {
        let caller = Caller::current();
        let argv = to_owned(args);
        let run = async move |session: AdminSession| match session.run(&to_borrowed(&argv)).await? {
            LockReply::Error(line) => Err(line),
            reply => Ok(lock_reply_to_json(&reply)),
        };
        let reply = tokio::select! {
            biased;
            reply = self.ask_as_user(&caller, db, run) => reply?,
            error = self.wait_for_revocation(&caller) => return Err(error),
        };
        if let Some(reply) = reply {
            return Ok(reply);
        }
        let mut command = LockCommand::parse(args).map_err(|error| lock_error_to_http(&error.to_string()))?;
        // The admin server locks only for Terraform, which can neither renew a lease nor learn that it was shortened, and for its benchmark.
        command.exempt_from_lease_limits();
        let db = db.unwrap_or_else(|| self.proxy.default_db());
        let run = async move |worker: Rc<Worker>| {
            run_as_service(worker.lock_service().clone(), worker.router(), db, caller.client, command).await
        };
        match self.run_on_worker(run).await? {
            LockReply::Error(line) => Err(lock_error_to_http(&line)),
            reply => Ok(lock_reply_to_json(&reply)),
        }
    }

    /// Ends once the caller's password is known to be wrong. An outage ends no wait, as on the Redis port.
    async fn wait_for_revocation(&self, caller: &Caller) -> ApiError {
        let Some(user) = &caller.user else { return std::future::pending().await };
        loop {
            let error = self.wait_for_failed_check(user).await;
            if error.status() == StatusCode::UNAUTHORIZED {
                return error;
            }
        }
    }

    /// Ends once the password of `user` is wrong or cannot be checked.
    pub async fn wait_for_failed_check(&self, user: &AdminUser) -> ApiError {
        loop {
            tokio::time::sleep(PASSWORD_CHECK_INTERVAL).await;
            let user = user.clone();
            match self.run_on_worker(async move |worker: Rc<Worker>| user.verify(worker).await).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return error.into(),
                Err(error) => return error,
            }
        }
    }

    /// Fails unless the caller may run the `LOCK.*` command `args`, which stands for a request that has no command of its own.
    pub async fn authorize(&self, args: &[&[u8]]) -> ApiResult<()> {
        let argv = to_owned(args);
        let check = async move |session: AdminSession| session.authorize(&to_borrowed(&argv)).await.map(drop);
        self.ask_as_user(&Caller::current(), None, check).await.map(drop)
    }

    /// Those of `keys` on which `caller` may run `command`, which only reads.
    pub async fn filter_readable(
        &self,
        caller: &Caller,
        command: &'static [u8],
        keys: impl IntoIterator<Item = LockKey>,
    ) -> ApiResult<FastSet<LockKey>> {
        let mut keys_by_db = FastMap::<Db, FastSet<LockKey>>::default();
        for key in keys {
            keys_by_db.entry(key.db).or_default().insert(key);
        }
        let mut readable = FastSet::default();
        for (db, keys) in keys_by_db {
            let names: Vec<Vec<u8>> = keys.iter().map(|key| key.name.to_vec()).collect();
            let check = async move |session: AdminSession| session.may_read(command, &to_borrowed(&names)).await;
            match self.ask_as_user(caller, Some(db), check).await {
                Ok(None) => readable.extend(keys),
                Ok(Some(verdicts)) => {
                    readable.extend(keys.into_iter().zip(verdicts).filter(|pair| pair.1).map(|pair| pair.0))
                }
                // The user may not select this database.
                Err(error) if error.status() == StatusCode::FORBIDDEN => {}
                Err(error) => return Err(error),
            }
        }
        Ok(readable)
    }

    /// Runs `work` in a session of the caller's user. Returns `None`, without running it, for a caller with all rights.
    pub async fn ask_as_user<T: Send + 'static>(
        &self,
        caller: &Caller,
        db: Option<Db>,
        work: impl AsyncFnOnce(AdminSession) -> Result<T, String> + Send + 'static,
    ) -> ApiResult<Option<T>> {
        let Some(user) = caller.user.clone() else { return Ok(None) };
        let client = caller.client.clone();
        let db = db.unwrap_or_else(|| self.proxy.default_db());
        let run = async move |worker: Rc<Worker>| work(AdminSession::open(worker, &user, db, client).await?).await;
        self.run_on_worker(run).await?.map(Some).map_err(|line| user_error_to_http(&line))
    }

    /// The longest lease that [`Self::run_lock_command`] can get on the key `name`, if there is a limit. A longer one is shortened.
    pub fn longest_lease(&self, name: &[u8]) -> Option<Duration> {
        let Caller { user, client, .. } = Caller::current();
        self.proxy.lock_service().lease_limit_ms(name, &client.user, user.is_none()).map(Duration::from_millis)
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
        self.run_on_worker(async move |worker: Rc<Worker>| work(worker.router().clone()).await).await.ok()
    }

    /// Like [`Self::run_on_admin_thread`], for work that needs more than the links.
    pub async fn run_on_worker<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(Rc<Worker>) -> T + Send + 'static,
    ) -> ApiResult<T> {
        let (mut result_tx, result_rx) = oneshot::channel();
        let job: AdminThreadTask = Box::new(move |worker| {
            Box::pin(async move {
                tokio::select! {
                    biased;
                    () = result_tx.closed() => {}
                    result = work(worker) => drop(result_tx.send(result)),
                }
            })
        });
        let shutting_down = || lock_error_to_http(unavailable::SHUTTING_DOWN_ERROR);
        self.task_sender.send(job).map_err(|_| shutting_down())?;
        result_rx.await.map_err(|_| shutting_down())
    }
}

/// For Lockgate's own account, a denial is a fault of the server. For a user it is not.
fn user_error_to_http(line: &str) -> ApiError {
    match line.split(' ').next().unwrap_or_default() {
        "NOPERM" => api_error(StatusCode::FORBIDDEN, line),
        "NOAUTH" | "WRONGPASS" => api_error(StatusCode::UNAUTHORIZED, line),
        _ => lock_error_to_http(line),
    }
}

fn to_owned(args: &[&[u8]]) -> Vec<Vec<u8>> {
    args.iter().map(|arg| arg.to_vec()).collect()
}

fn to_borrowed(args: &[Vec<u8>]) -> Vec<&[u8]> {
    args.iter().map(Vec::as_slice).collect()
}

pub(super) type SharedState = Arc<AdminState>;

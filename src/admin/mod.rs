//! The admin HTTP server: health probes, Prometheus metrics, locks and queues as JSON, live events, and Terraform's backend. It has its own
//! thread and upstream links, so it never delays a client.

mod actions;
mod admission;
mod auth;
mod caller;
mod event_filter;
mod events;
mod freezes;
mod health;
mod locks;
mod metrics;
mod page;
mod profile;
mod response;
mod serve;
mod session;
mod state;
mod stats;
mod terraform;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::middleware::{from_fn_with_state, map_response};
use axum::routing::{MethodFilter, MethodRouter, any, get, on, post};
use axum::{Json, Router as Routes};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

use self::auth::AdminAuth;
use self::response::{Query, api_error};
use self::state::{AdminState, AdminThreadTask, SharedState};
pub use self::terraform::files::find_state_dir_problem;
use self::terraform::server::STATE_BYTES_MAX;
use self::terraform::store::StateStore;
use lockgate_config::Config;
use lockgate_config::url::Address;
use lockgate_core::domain::Db;
use lockgate_proxy::ProxyHandle;

#[derive(Debug, thiserror::Error)]
#[error("the admin server cannot listen on {address}: {error}; set 'admin' to a free address, or to \"off\"")]
pub struct AdminStartError {
    address: String,
    error: io::Error,
}

/// The running admin server. Dropping it stops the server.
pub struct AdminServer {
    address: SocketAddr,
    /// A duplicate of the listening socket, which is passed to the new process in a zero-downtime restart.
    pub(crate) socket: Option<OwnedFd>,
    _stop_on_drop: oneshot::Sender<()>,
}

impl AdminServer {
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Starts the admin server on `address`. If `inherited` is given, that listening socket is used instead of a new one.
pub fn start_admin_server(
    address: &Address,
    inherited: Option<std::net::TcpListener>,
    config: &Config,
    proxy: ProxyHandle,
) -> Result<AdminServer, AdminStartError> {
    let admin_error = |error: io::Error| AdminStartError { address: address.to_string(), error };
    let Address::Tcp { host, port } = address else {
        return Err(admin_error(io::Error::other("only host:port is supported")));
    };
    let socket_address = (host.as_str(), *port).to_socket_addrs().map_err(admin_error)?.next();
    let socket_address =
        socket_address.ok_or_else(|| admin_error(io::Error::other("the host name does not resolve")))?;
    let listener = inherited.map_or_else(|| std::net::TcpListener::bind(socket_address), Ok).map_err(admin_error)?;
    let socket = listener.try_clone().map_err(admin_error)?.into();
    listener.set_nonblocking(true).map_err(admin_error)?;
    let address = listener.local_addr().map_err(admin_error)?;
    let auth = AdminAuth::new(config, address.ip().is_loopback());
    let is_benchmark_enabled = config.admin_benchmark;
    let terraform_states = StateStore::from_config(&config.terraform);
    let (stop, stopped) = oneshot::channel();
    let (task_sender, job_rx) = mpsc::unbounded_channel();
    let admin = Arc::new(AdminState {
        proxy,
        task_sender,
        auth,
        seen_open_at: Mutex::default(),
        is_benchmark_enabled,
        terraform_states,
    });
    let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
        if let Err(error) = run_admin_thread(listener, admin, job_rx, stopped) {
            tracing::error!(%error, "the admin server stopped");
        }
    });
    thread.map(|_| AdminServer { address, socket: Some(socket), _stop_on_drop: stop }).map_err(admin_error)
}

fn run_admin_thread(
    listener: std::net::TcpListener,
    admin: SharedState,
    mut jobs: mpsc::UnboundedReceiver<AdminThreadTask>,
    stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let worker = admin.proxy.new_worker();
        if let Some(store) = admin.terraform_states.clone() {
            tokio::task::spawn_local(store.sync_periodically(worker.router().clone(), admin.proxy.lock_service().clone()));
        }
        tokio::task::spawn_local(async move {
            while let Some(job) = jobs.recv().await {
                tokio::task::spawn_local(job(worker.clone()));
            }
        });
        tokio::select! {
            () = serve::serve_http_connections(listener, admin_http_routes(admin.clone()), admin.proxy.clone()) => Ok(()),
            _ = stopped => Ok(()),
        }
    })
}

fn admin_http_routes(admin: SharedState) -> Routes {
    let state_route = any(terraform::states::handle_state).layer(DefaultBodyLimit::max(STATE_BYTES_MAX));
    Routes::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(health::readyz))
        .route("/metrics", get(metrics::serve_metrics))
        .route("/api/session", get(session::describe_caller))
        .route("/api/health", get(health::health))
        .route("/api/health/detailed", get(health::detailed_health))
        .route("/api/latency", get(stats::latency_histograms))
        .route("/api/stats", lock_command_route(MethodFilter::GET, "LOCK.STATS"))
        .route("/api/graph", lock_command_route(MethodFilter::GET, "LOCK.GRAPH"))
        .route("/api/deadlocks", lock_command_route(MethodFilter::GET, "LOCK.DEADLOCKS"))
        .route("/api/cluster/nodes", lock_command_route(MethodFilter::GET, "LOCK.NODES"))
        .route("/api/cluster/status", get(stats::cluster_status))
        .route("/api/cluster/leader/election", post(actions::elect_leader))
        .route("/api/connections/warmup", post(actions::open_upstream_links))
        .route("/api/benchmark", post(actions::benchmark))
        .route("/api/cleanup", lock_command_route(MethodFilter::POST, "LOCK.CLEANUP"))
        .route("/api/locks", get(locks::list_locks))
        .route("/api/locks/{*key}", get(locks::inspect_lock).delete(locks::force).post(locks::change_waiter))
        .route("/api/profile", get(profile::profile))
        .route("/api/history", get(profile::search_history))
        .route("/api/freezes", get(freezes::list).post(freezes::freeze).delete(freezes::thaw))
        .route("/api/queue-status", get(stats::list_wait_queues))
        .route("/api/pool-stats", get(stats::pool_stats))
        .route("/api/events", get(events::stream_lock_events))
        .route("/api/terraform/{*key}", any(terraform::locks::handle_lock))
        .route("/api/terraform-state/{*name}", state_route)
        .merge(page::dashboard_routes(admin.proxy.default_db()))
        .fallback(async || api_error(StatusCode::NOT_FOUND, "no such path; docs/reference/http-api.md lists them"))
        .method_not_allowed_fallback(async || api_error(StatusCode::METHOD_NOT_ALLOWED, "method not allowed"))
        .layer(from_fn_with_state(admin.clone(), admission::identify_caller))
        .layer(map_response(response::with_json_error))
        .with_state(admin)
}

#[derive(Deserialize)]
struct DbParam {
    db: Option<Db>,
}

/// A route that runs a `LOCK.*` command without arguments.
fn lock_command_route(method: MethodFilter, name: &'static str) -> MethodRouter<SharedState> {
    on(method, async move |State(admin): State<SharedState>, Query(DbParam { db }): Query<DbParam>| {
        admin.run_lock_command(db, &[name.as_bytes()]).await.map(Json)
    })
}

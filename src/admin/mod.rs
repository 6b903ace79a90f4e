//! The admin HTTP server: health probes, Prometheus metrics, locks and queues as JSON, live events, and Terraform locking. It has its own
//! thread and upstream links, so it never delays a client.

mod actions;
mod auth;
mod events;
mod health;
mod list;
mod locks;
mod metrics;
mod page;
mod query;
mod response;
mod serve;
mod state;
mod stats;
mod tls_metrics;
mod upstream_metrics;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use axum::Router as Routes;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, any, get, on, post};
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

use self::auth::AdminAuth;
use self::response::{error_response, reply_response};
use self::state::{AdminJob, AdminState, SharedState};
use lockgate_config::url::Address;
use lockgate_proxy::ProxyHandle;

/// The admin server could not start.
#[derive(Debug, thiserror::Error)]
#[error("the admin server cannot listen on {address}: {error}; set 'admin' to a free address, or to \"off\"")]
pub struct AdminError {
    address: String,
    error: io::Error,
}

/// The running admin server. Dropping it stops the server.
pub struct AdminServer {
    address: SocketAddr,
    socket: Option<OwnedFd>,
    _stop: oneshot::Sender<()>,
    _thread: JoinHandle<()>,
}

impl AdminServer {
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Takes a duplicate of the listening socket, to pass to a successor process.
    pub fn take_socket(&mut self) -> Option<OwnedFd> {
        self.socket.take()
    }
}

/// Starts the admin server on `address`. If `inherited` is given, that listening socket is used instead of a new one.
pub fn start(
    address: &Address,
    inherited: Option<std::net::TcpListener>,
    token: Option<String>,
    is_benchmark_enabled: bool,
    handle: ProxyHandle,
) -> Result<AdminServer, AdminError> {
    let admin_error = |error: io::Error| AdminError { address: address.to_string(), error };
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
    let auth = AdminAuth { is_loopback: address.ip().is_loopback(), token };
    let (stop, stopped) = oneshot::channel();
    let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
        if let Err(error) = run(listener, auth, is_benchmark_enabled, handle, stopped) {
            tracing::error!(%error, "the admin server stopped");
        }
    });
    Ok(AdminServer { address, socket: Some(socket), _stop: stop, _thread: thread.map_err(admin_error)? })
}

fn run(
    listener: std::net::TcpListener,
    auth: AdminAuth,
    is_benchmark_enabled: bool,
    handle: ProxyHandle,
    stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (jobs, mut job_rx) = mpsc::unbounded_channel::<AdminJob>();
    let proxy = handle.clone();
    let routes = routes(Arc::new(AdminState { handle, jobs, auth, is_benchmark_enabled }));
    LocalSet::new().block_on(&runtime, async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let router = proxy.router();
        tokio::task::spawn_local(async move {
            while let Some(job) = job_rx.recv().await {
                tokio::task::spawn_local(job(router.clone()));
            }
        });
        tokio::select! {
            () = serve::serve(listener, routes, proxy) => {}
            _ = stopped => {}
        }
        Ok(())
    })
}

fn routes(admin: SharedState) -> Routes {
    Routes::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(health::readyz))
        .route("/metrics", get(stats::scrape))
        .route("/api/health", get(health::health))
        .route("/api/health/detailed", get(health::detailed_health))
        .route("/api/latency", get(stats::latency))
        .route("/api/stats", command_route(MethodFilter::GET, "LOCK.STATS"))
        .route("/api/graph", command_route(MethodFilter::GET, "LOCK.GRAPH"))
        .route("/api/deadlocks", command_route(MethodFilter::GET, "LOCK.DEADLOCKS"))
        .route("/api/cluster/nodes", command_route(MethodFilter::GET, "LOCK.NODES"))
        .route("/api/cluster/status", get(actions::cluster_status))
        .route("/api/cluster/leader/election", post(actions::elect_leader))
        .route("/api/connections/warmup", post(actions::warm_up_links))
        .route("/api/benchmark", post(actions::benchmark))
        .route("/api/cleanup", command_route(MethodFilter::POST, "LOCK.CLEANUP"))
        .route("/api/locks", get(list::list_locks))
        .route("/api/locks/{*key}", get(locks::handle_lock).delete(locks::handle_lock).post(locks::handle_lock))
        .route("/api/queue-status", get(stats::queues))
        .route("/api/pool-stats", get(stats::pool_stats))
        .route("/api/events", get(events::stream))
        .route("/api/terraform/{*key}", any(locks::handle_terraform))
        .merge(page::routes())
        .fallback(async || error_response(StatusCode::NOT_FOUND, "no such path; docs/http-api.md lists them"))
        .method_not_allowed_fallback(async || error_response(StatusCode::METHOD_NOT_ALLOWED, "method not allowed"))
        .layer(from_fn_with_state(admin.clone(), authorize))
        .with_state(admin)
}

async fn authorize(State(admin): State<SharedState>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let Some((status, message)) = admin.auth.rejection(request.method(), path, request.headers()) else {
        return next.run(request).await;
    };
    if status == StatusCode::UNAUTHORIZED && request.headers().contains_key(header::AUTHORIZATION) {
        admin.audit_wrong_token();
    }
    let mut response = error_response(status, message);
    // Makes the browser prompt for the token (as the password of any user) and send it with all of the dashboard's requests.
    if status == StatusCode::UNAUTHORIZED && page::is_dashboard_path(path) {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Lockgate\""));
    }
    response
}

/// A route that runs a `LOCK.*` command without arguments.
fn command_route(method: MethodFilter, name: &'static str) -> MethodRouter<SharedState> {
    on(method, async move |State(admin): State<SharedState>| {
        reply_response(&admin.run_lock_command(None, &[name.as_bytes()]).await)
    })
}

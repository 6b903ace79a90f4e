//! The admin HTTP server: health probes, Prometheus metrics, locks and queues as JSON, live events, and Terraform locking. It has its own
//! thread and upstream links, so it never delays a client.

mod acts;
mod desk;
mod door;
mod events;
mod figures;
mod health;
mod json;
mod list;
mod locks;
mod metrics;
mod page;
mod query;
mod serve;
mod tls_metrics;
mod upstream_metrics;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router as Routes};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

use self::desk::{Desk, Job, Shared};
use self::door::AdminDoor;
use crate::coordinator::LockReply;
use crate::proxy::Handle;
use crate::upstream::url::Address;

/// The admin server could not start.
#[derive(Debug, thiserror::Error)]
#[error("the admin server cannot listen on {address}: {error}; set 'admin' to a free address, or to \"off\"")]
pub struct AdminError {
    address: String,
    error: io::Error,
}

/// The running admin server. Dropping it stops the server.
pub struct Admin {
    address: SocketAddr,
    socket: Option<OwnedFd>,
    _stop: oneshot::Sender<()>,
    _thread: JoinHandle<()>,
}

impl Admin {
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Takes a duplicate of the listening socket, to pass to a successor process.
    pub fn take_handle(&mut self) -> Option<OwnedFd> {
        self.socket.take()
    }
}

/// Starts the admin server on `address`. If `inherited` is given, that listening socket is used instead of a new one.
pub fn start(
    address: &Address,
    open: Option<std::net::TcpListener>,
    token: Option<String>,
    may_benchmark: bool,
    handle: Handle,
) -> Result<Admin, AdminError> {
    let failed = |error: io::Error| AdminError { address: address.to_string(), error };
    let Address::Tcp { host, port } = address else {
        return Err(failed(io::Error::other("only host:port is supported")));
    };
    let place = (host.as_str(), *port).to_socket_addrs().map_err(failed)?.next();
    let place = place.ok_or_else(|| failed(io::Error::other("the host name does not resolve")))?;
    let listener = open.map_or_else(|| std::net::TcpListener::bind(place), Ok).map_err(failed)?;
    let socket = listener.try_clone().map_err(failed)?.into();
    listener.set_nonblocking(true).map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let door = AdminDoor { is_loopback: address.ip().is_loopback(), token };
    let (stop, stopped) = oneshot::channel();
    let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
        if let Err(error) = run(listener, door, may_benchmark, handle, stopped) {
            tracing::error!(%error, "the admin server stopped");
        }
    });
    Ok(Admin { address, socket: Some(socket), _stop: stop, _thread: thread.map_err(failed)? })
}

fn run(
    listener: std::net::TcpListener,
    door: AdminDoor,
    may_benchmark: bool,
    handle: Handle,
    stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (jobs, mut todo) = mpsc::unbounded_channel::<Job>();
    let router_of = handle.clone();
    let routes = routes(Arc::new((Desk { handle, jobs, may_benchmark }, door)));
    LocalSet::new().block_on(&runtime, async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let router = router_of.router();
        tokio::task::spawn_local(async move {
            while let Some(job) = todo.recv().await {
                tokio::task::spawn_local(job(router.clone()));
            }
        });
        tokio::select! {
            () = serve::serve(listener, routes, router_of) => {}
            _ = stopped => {}
        }
        Ok(())
    })
}

fn routes(shared: Shared) -> Routes {
    Routes::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(health::readyz))
        .route("/metrics", get(figures::scrape))
        .route("/api/health", get(health::health))
        .route("/api/health/detailed", get(health::detailed))
        .route("/api/latency", get(figures::latency))
        .route("/api/stats", get(async |shared: State<Shared>| ask(&shared, &[b"LOCK.STATS"]).await))
        .route("/api/graph", get(async |shared: State<Shared>| ask(&shared, &[b"LOCK.GRAPH"]).await))
        .route("/api/deadlocks", get(async |shared: State<Shared>| ask(&shared, &[b"LOCK.DEADLOCKS"]).await))
        .route("/api/cluster/nodes", get(async |shared: State<Shared>| ask(&shared, &[b"LOCK.NODES"]).await))
        .route("/api/cluster/status", get(acts::cluster))
        .route("/api/cluster/leader/election", post(acts::election))
        .route("/api/connections/warmup", post(acts::warmup))
        .route("/api/benchmark", post(acts::benchmark))
        .route("/api/cleanup", post(async |shared: State<Shared>| ask(&shared, &[b"LOCK.CLEANUP"]).await))
        .route("/api/locks", get(list::list))
        .route("/api/locks/{*key}", get(locks::one).delete(locks::one).post(locks::one))
        .route("/api/queue-status", get(figures::queues))
        .route("/api/pool-stats", get(figures::pool))
        .route("/api/events", get(events::stream))
        .route("/api/terraform/{*key}", any(locks::terraform))
        .merge(page::routes())
        .fallback(async || problem(StatusCode::NOT_FOUND, "no such path; docs/http-api.md lists them"))
        .method_not_allowed_fallback(async || problem(StatusCode::METHOD_NOT_ALLOWED, "method not allowed"))
        .layer(from_fn_with_state(shared.clone(), guard))
        .with_state(shared)
}

async fn guard(State(shared): State<Shared>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let Some((status, says)) = shared.1.refuses(request.method(), path, request.headers()) else {
        return next.run(request).await;
    };
    if status == StatusCode::UNAUTHORIZED && request.headers().contains_key(header::AUTHORIZATION) {
        shared.0.audit_wrong_token();
    }
    let mut refusal = problem(status, says);
    // Makes the browser prompt for the token (as the password of any user) and send it with all of the dashboard's requests.
    if status == StatusCode::UNAUTHORIZED && page::is_of(path) {
        refusal.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Lockgate\""));
    }
    refusal
}

/// The JSON error response that all endpoints use.
fn problem(status: StatusCode, says: &str) -> Response {
    (status, Json(json!({ "error": says }))).into_response()
}

/// Converts a `LOCK.*` reply to a response, and maps errors to HTTP status codes.
fn reply(reply: &LockReply) -> Response {
    let LockReply::Error(line) = reply else { return Json(json::of(reply)).into_response() };
    let status = match line.split(' ').next().unwrap_or_default() {
        "ERR" | "WRONGTYPE" => StatusCode::BAD_REQUEST,
        "QUEUEFULL" | "LIMIT" => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    problem(status, line)
}

async fn ask(shared: &Shared, words: &[&[u8]]) -> Response {
    reply(&shared.0.ask(None, words.iter().map(|word| word.to_vec()).collect()).await)
}

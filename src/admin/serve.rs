//! The admin server's accept loop. Connections compete with clients for file descriptors, so their number and idle time are limited.

use std::sync::Arc;
use std::time::Duration;

use axum::Router as Routes;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::caller::CONNECTION;
use lockgate_proxy::ProxyHandle;
use lockgate_proxy::session::AdminClient;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::transport::socket::enable_tcp_keepalive;

/// Maximum concurrent connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 256;
/// Timeout for a request's headers, counted from the accept or from the previous response.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// TCP keepalive drops a dead HTTP client after about this long, so that it does not stay in a lock's wait queue.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept, which may mean that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts and serves connections until the future is dropped.
pub(super) async fn serve_http_connections(listener: TcpListener, routes: Routes, handle: ProxyHandle) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if let Some(times) = LOG_LIMITER.record_occurrence() {
                    tracing::warn!(%error, times, "the admin server could not accept a connection");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let client = handle.register_admin_client(peer.to_string());
        // Best effort: the connection works without these options, but a dead peer goes unnoticed.
        let _ = stream.set_nodelay(true).and_then(|()| enable_tcp_keepalive(&stream, DEAD_PEER_TIMEOUT));
        let connection = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes.clone()));
        tokio::task::spawn_local(async move {
            let _permit = permit;
            let client = client;
            // Connection errors are caused by the client, so they are not logged.
            let _ = CONNECTION.scope(AdminClient { id: client.id, address: peer }, connection).await;
        });
    }
}

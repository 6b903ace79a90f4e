//! Connections to the admin server. Each costs a file, which clients need as well: so there are only so many, and none may say nothing for long.

use std::sync::Arc;
use std::time::Duration;

use axum::Router as Routes;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::desk::CLIENT_ID;
use crate::observe::seldom::Seldom;
use crate::proxy::Handle;
use crate::upstream::socket::keep_alive;

/// Most connections at a time; others wait until one ends.
const CONNECTIONS_MAX: usize = 256;
/// The head of a request has to be there so long after the connection began, or the answer before.
const HEAD_WITHIN: Duration = Duration::from_secs(30);
/// A peer that has vanished is given up after about so long: it may wait for a lock.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// After an error of the system, which may be out of files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves whoever connects, for as long as it is awaited.
pub(super) async fn serve(listener: TcpListener, routes: Routes, handle: Handle) {
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(place) = room.clone().acquire_owned().await else { return };
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                static TOLD: Seldom = Seldom::new();
                if let Some(times) = TOLD.happened() {
                    tracing::warn!(%error, times, "the admin server could not accept a connection");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (routes, client) = (routes.clone(), handle.admin_client(peer.to_string()));
        tokio::task::spawn_local(async move {
            let (_place, client) = (place, client);
            CLIENT_ID.scope(client.id, converse(stream, routes)).await;
        });
    }
}

async fn converse(stream: TcpStream, routes: Routes) {
    // Without them the connection is as good, but for a peer that vanishes.
    let _ = stream.set_nodelay(true).and_then(|()| keep_alive(&stream, SILENCE_MAX));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_WITHIN);
    // Whatever ends it is the client's.
    let _ = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes)).await;
}

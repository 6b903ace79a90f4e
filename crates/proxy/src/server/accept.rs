//! The steps between accepting a connection and starting its session: the PROXY header, the connection limits and the TLS handshake.

use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::task::Poll;

use crate::clients::{ClientInfo, ClientOrigin, ClientProfile, ClientRegistration, ConnectionLimitError};
use crate::session::{ClientCertificate, serve_session};
use crate::worker::Worker;
use lockgate_resp::protocol::proxy_header::{self, ProxiedOrigin, ProxyHeaderParse};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::transport::socket::Socket;

/// Starts a session for a connection that has neither TLS nor a PROXY header.
pub fn start_plaintext_session(worker: &Rc<Worker>, socket: Socket) {
    let origin = client_origin_of(&socket);
    if let Some((socket, registration)) = register_client(worker, socket, origin, true) {
        tokio::task::spawn_local(serve_session(worker.clone(), socket, registration, None));
    }
}

/// Starts the task that serves a newly accepted connection. `is_tls` means that the client connected to the TLS listener.
pub(crate) fn handle_connection(worker: &Rc<Worker>, socket: Socket, is_tls: bool) {
    let limits = &worker.shared.startup_config.limits;
    let is_trusted = || match socket.peer_address() {
        Some(address) => limits.proxy_trusted.contains(address),
        None => limits.proxy_trusted.includes_unix_sockets && matches!(socket, Socket::Unix(_)),
    };
    let is_proxied = limits.proxy_protocol && is_trusted();
    if is_tls || is_proxied {
        tokio::task::spawn_local(handshake_and_serve(worker.clone(), socket, is_tls, is_proxied));
    } else {
        start_plaintext_session(worker, socket);
    }
}

/// Reads the PROXY header and completes the TLS handshake where required, then serves the session.
async fn handshake_and_serve(worker: Rc<Worker>, socket: Socket, is_tls: bool, is_proxied: bool) {
    let mut origin = ClientOrigin { is_tls, ..client_origin_of(&socket) };
    if is_proxied {
        let _reserved = match worker.registry().reserve_connection() {
            Ok(reserved) => reserved,
            Err(why) => return reject_connection(socket, why, origin.peer_ip, !is_tls),
        };
        match with_handshake_timeout(&worker, read_proxy_header(&socket)).await {
            Ok(ProxiedOrigin::Local) => {}
            Ok(ProxiedOrigin::Client { from, to }) => {
                let peer_ip = Some(from.ip().to_canonical());
                origin = ClientOrigin { peer: from.to_string(), local_addr: to.to_string(), peer_ip, ..origin };
            }
            Err(why) => return log_handshake_failure("a PROXY header", &origin.peer, &why),
        }
    }
    let Some((socket, registration)) = register_client(&worker, socket, origin, !is_tls) else { return };
    if !is_tls {
        return serve_session(worker, socket, registration, None).await;
    }
    if let Some((socket, certificate)) = Box::pin(run_tls_handshake(&worker, socket, &registration.client_info)).await {
        serve_session(worker, socket, registration, certificate).await;
    }
}

fn client_origin_of(socket: &Socket) -> ClientOrigin {
    let (peer, local_addr) = socket.peer_and_local_addresses();
    let peer_ip = socket.peer_address().map(|address| address.to_canonical());
    ClientOrigin {
        peer,
        local_addr,
        peer_ip,
        fd: socket.fd(),
        is_unix: matches!(socket, Socket::Unix(_)),
        is_tls: false,
    }
}

async fn with_handshake_timeout<T>(worker: &Worker, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let limit = worker.shared.startup_config.limits.handshake_timeout.unwrap_or_default();
    let deadline = async { if limit.is_zero() { pending().await } else { tokio::time::sleep(limit).await } };
    tokio::select! {
        outcome = operation => outcome,
        () = deadline => Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {limit:?}"))),
    }
}

/// Reads the PROXY protocol header, and no byte after it. Returns the client's address as given in the header.
async fn read_proxy_header(socket: &Socket) -> io::Result<ProxiedOrigin> {
    let mut header = Vec::new();
    loop {
        let received_len = header.len();
        match proxy_header::parse_proxy_header(&header).map_err(io::Error::other)? {
            ProxyHeaderParse::Complete(source) => return Ok(source),
            ProxyHeaderParse::Incomplete(more) => header.resize(received_len + more, 0),
        }
        let read = socket.read_raw(&mut header[received_len..]).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        header.truncate(received_len + read);
    }
}

/// Adds the client to the registry. If a connection limit is reached, closes the connection, with an error reply if `can_reply` is set.
fn register_client(
    worker: &Rc<Worker>,
    socket: Socket,
    origin: ClientOrigin,
    can_reply: bool,
) -> Option<(Socket, ClientRegistration)> {
    if let Err(error) = socket.set_tcp_options(worker.shared.startup_config.client_timeout.unwrap_or_default()) {
        tracing::debug!(%error, "a client disconnected immediately");
        return None;
    }
    let db = worker.shared.startup_config.initial_db();
    let profile = ClientProfile { user: b"default".to_vec(), db, ..ClientProfile::default() };
    let address = origin.peer_ip;
    match worker.registry().register(origin, profile) {
        Ok(registration) => Some((socket, registration)),
        Err(reason) => {
            reject_connection(socket, reason, address, can_reply);
            None
        }
    }
}

fn reject_connection(socket: Socket, reason: ConnectionLimitError, address: Option<IpAddr>, can_reply: bool) {
    static TOTAL_LIMIT_LOG: LogRateLimiter = LogRateLimiter::new();
    static ADDRESS_LIMIT_LOG: LogRateLimiter = LogRateLimiter::new();
    if let (ConnectionLimitError::PerAddress, Some(address)) = (reason, address) {
        if let Some(clients) = ADDRESS_LIMIT_LOG.record_occurrence() {
            tracing::warn!(clients, last = %address, "clients were rejected; raise limits.connections_per_address");
        }
    } else if let Some(clients) = TOTAL_LIMIT_LOG.record_occurrence() {
        tracing::warn!(clients, "clients were rejected; raise limits.connections");
    }
    if can_reply {
        let (_, writer) = socket.split();
        // The error message fits in a new socket's send buffer, so the write fails only if the client has disconnected.
        let _ = writer.try_write(format!("-ERR {reason}\r\n").as_bytes());
    }
}

/// Performs the TLS handshake. Returns the encrypted socket and the client's certificate.
async fn run_tls_handshake(
    worker: &Worker,
    socket: Socket,
    info: &ClientInfo,
) -> Option<(Socket, Option<ClientCertificate>)> {
    let (Socket::Tcp(stream), Some(tls)) = (socket, &worker.shared.tls) else { return None };
    let handshake = async {
        let (stream, session) = tls.start_handshake(stream).map_err(io::Error::other)?.complete().await?;
        let certificate = session
            .peer_certificate()
            .map(|certificate| ClientCertificate { user: tls.user_name_source().user_name(&certificate) });
        Ok((Socket::Tls(stream, Box::new(session)), certificate))
    };
    // `CLIENT KILL` and draining both abort the handshake.
    let cancelled = std::future::poll_fn(|cx| {
        info.set_waker(cx.waker());
        let is_drained = worker.is_draining() && worker.may_close_for_drain(info, None);
        if is_drained || info.is_killed() { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::select! {
        outcome = with_handshake_timeout(worker, handshake) => match outcome {
            Ok(tls_connection) => return Some(tls_connection),
            Err(why) => log_handshake_failure("a TLS handshake", &info.origin.peer, &why),
        },
        () = cancelled => {}
    }
    None
}

fn log_handshake_failure(what: &str, peer: &str, why: &io::Error) {
    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
    if let Some(times) = LOG_LIMITER.record_occurrence() {
        tracing::warn!(peer, why = why.to_string(), times, "{what} failed on a new connection");
    }
}

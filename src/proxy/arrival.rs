//! The steps between accepting a connection and starting its session: the PROXY header, the connection limits and the TLS handshake.

use std::future::{Future, pending};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::net::TcpStream;

use super::listener::Arrival;
use super::registry::{ClientOrigin, Member, Profile, TurnedAway, Wish};
use super::session::Session;
use super::worker::Worker;
use crate::config::Networks;
use crate::observe::seldom::Seldom;
use crate::protocol::proxy_header::{self, Header, Source};
use crate::tls::ServerTls;
use crate::upstream::socket::Socket;

/// Requirements for new client connections.
#[derive(Debug, Default)]
pub struct DoorRules {
    /// `None` if there is no TLS listener.
    pub tls: Option<Arc<ServerTls>>,
    /// Time limit for the PROXY header and for the TLS handshake; zero means no limit.
    pub handshake_timeout: Duration,
    /// Connections from these networks must start with a PROXY header.
    pub behind_proxies: Option<Networks>,
}

/// Starts a session for a connection that has neither TLS nor a PROXY header.
pub fn admit(worker: &Rc<Worker>, socket: Socket) {
    let origin = origin_of(&socket);
    if let Some((socket, member)) = registered(worker, socket, origin, true) {
        tokio::task::spawn_local(Session::serve(worker.clone(), socket, member, None));
    }
}

/// Handles a newly accepted connection.
pub fn welcome(worker: &Rc<Worker>, arrival: Arrival) {
    let is_proxied =
        |socket: &Socket| worker.door().behind_proxies.as_ref().is_some_and(|trusted| names(trusted, socket));
    match arrival {
        Arrival::Plain(socket) if !is_proxied(&socket) => admit(worker, socket),
        arrival => {
            let worker = worker.clone();
            tokio::task::spawn_local(async move { introduce(worker, arrival).await });
        }
    }
}

/// Reads the PROXY header and completes the TLS handshake where required, then serves the session.
async fn introduce(worker: Rc<Worker>, arrival: Arrival) {
    let (socket, is_tls) = match arrival {
        Arrival::Plain(socket) => (socket, false),
        Arrival::Tls(socket) => (socket, true),
    };
    let is_proxied = worker.door().behind_proxies.as_ref().is_some_and(|trusted| names(trusted, &socket));
    let mut origin = origin_of(&socket);
    if is_proxied {
        let _reserved = match worker.registry().reserve() {
            Ok(reserved) => reserved,
            Err(why) => return reject(socket, why, origin.address, !is_tls),
        };
        match in_time(&worker, announced(&socket)).await {
            Ok(Source::Itself) => {}
            Ok(Source::Client { from, to }) => origin = ClientOrigin::tcp(from, to),
            Err(why) => return failed("a PROXY header", &origin.peer, &why),
        }
    }
    let Some((socket, member)) = registered(&worker, socket, origin, !is_tls) else { return };
    if !is_tls {
        return Session::serve(worker, socket, member, None).await;
    }
    if let Some((socket, user)) = Box::pin(secured(&worker, socket, &member)).await {
        Session::serve(worker, socket, member, user).await;
    }
}

fn origin_of(socket: &Socket) -> ClientOrigin {
    let (peer, local) = socket.peer_and_local();
    ClientOrigin { peer, local, address: socket.peer_address().map(|address| address.to_canonical()) }
}

fn names(trusted: &Networks, socket: &Socket) -> bool {
    match socket.peer_address() {
        Some(address) => trusted.contain(address),
        None => trusted.have_unix && matches!(socket, Socket::Unix(_)),
    }
}

async fn in_time<T>(worker: &Worker, doing: impl Future<Output = io::Result<T>>) -> Result<T, String> {
    let limit = worker.door().handshake_timeout;
    let too_late = async { if limit.is_zero() { pending().await } else { tokio::time::sleep(limit).await } };
    tokio::select! {
        outcome = doing => outcome.map_err(|error| error.to_string()),
        () = too_late => Err(format!("timed out after {limit:?}")),
    }
}

/// Reads the PROXY header and returns the source that it names. Reads nothing past the header.
async fn announced(socket: &Socket) -> io::Result<Source> {
    let mut header = Vec::new();
    loop {
        let came = header.len();
        match proxy_header::read(&header).map_err(io::Error::other)? {
            Header::Whole(source) => return Ok(source),
            Header::Wants(more) => header.resize(came + more, 0),
        }
        let read = socket.read_some(&mut header[came..]).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        header.truncate(came + read);
    }
}

/// Adds the client to the registry. If a limit is reached, closes the connection, with an error reply if `can_reply` is set.
fn registered(worker: &Rc<Worker>, socket: Socket, origin: ClientOrigin, may_speak: bool) -> Option<(Socket, Member)> {
    if let Err(error) = socket.tune(worker.client_timeout()) {
        tracing::debug!(%error, "a client disconnected immediately");
        return None;
    }
    let profile = Profile { user: b"default".to_vec(), db: worker.router().default_db(), ..Profile::default() };
    let is_unix = matches!(socket, Socket::Unix(_));
    let address = origin.address;
    match worker.registry().admit(origin, socket.fd(), is_unix, profile) {
        Ok(member) => Some((socket, member)),
        Err(why) => {
            reject(socket, why, address, may_speak);
            None
        }
    }
}

fn reject(socket: Socket, why: TurnedAway, address: Option<IpAddr>, may_speak: bool) {
    is_turned_away(why, address);
    if may_speak {
        let (_, writer) = socket.split();
        // A line this short always fits in a new socket's buffer, so the write fails only if the peer has disconnected.
        let _ = writer.try_write(format!("-ERR {why}\r\n").as_bytes());
    }
}

fn is_turned_away(why: TurnedAway, address: Option<IpAddr>) {
    static FULL: Seldom = Seldom::new();
    static ONE: Seldom = Seldom::new();
    match (why, address) {
        (TurnedAway::OfAddress, Some(address)) => {
            if let Some(clients) = ONE.happened() {
                tracing::warn!(clients, last = %address, "clients were rejected; raise limits.connections_per_address");
            }
        }
        _ => {
            if let Some(clients) = FULL.happened() {
                tracing::warn!(clients, "clients were rejected; raise limits.connections");
            }
        }
    }
}

/// Performs the TLS handshake. Returns the encrypted socket and the user named by the client's certificate.
async fn secured(worker: &Worker, socket: Socket, member: &Member) -> Option<(Socket, Option<String>)> {
    let (Socket::Tcp(stream), Some(tls)) = (socket, &worker.door().tls) else { return None };
    let handshake = shakes_hands(tls, stream);
    // `CLIENT KILL` and draining both abort the handshake.
    let is_unwanted = std::future::poll_fn(|cx| {
        member.card.set_waker(cx.waker());
        let may_close = || worker.drain().is_none_or(|drain| drain.may_close(member.card.since.elapsed(), None));
        let has_ended = worker.is_draining() && may_close();
        if has_ended || member.card.wished() == Wish::Kill { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::select! {
        outcome = in_time(worker, handshake) => match outcome {
            Ok(secured) => return Some(secured),
            Err(why) => failed("a TLS handshake", &member.card.peer, &why),
        },
        () = is_unwanted => {}
    }
    None
}

async fn shakes_hands(tls: &ServerTls, stream: TcpStream) -> io::Result<(Socket, Option<String>)> {
    let (stream, secured) = tls.begin(stream).map_err(io::Error::other)?.done().await?;
    let user = secured.peer_certificate().and_then(|certificate| tls.user_is().of(&certificate));
    Ok((Socket::Tls(stream, Box::new(secured)), user))
}

fn failed(what: &str, peer: &str, why: &str) {
    static TOLD: Seldom = Seldom::new();
    if let Some(times) = TOLD.happened() {
        tracing::warn!(peer, why, times, "{what} failed on a new connection");
    }
}

impl ClientOrigin {
    fn tcp(from: SocketAddr, to: SocketAddr) -> ClientOrigin {
        ClientOrigin { peer: from.to_string(), local: to.to_string(), address: Some(from.ip().to_canonical()) }
    }
}

//! Listening sockets: one TCP socket per worker, across which the kernel balances connections, or one unix socket shared by all workers.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket as RawSocket, Type};
use tokio::net::{TcpListener, UnixListener};

use lockgate_config::url::Address;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::transport::socket::Socket;

const LISTEN_BACKLOG: i32 = 4096;
/// Pause after a failed accept, usually for lack of file descriptors, so that other connections can close.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot resolve the host in listen = \"{0}\"; use an address of this machine")]
    UnknownHost(String),
    #[error("{0} is in use by another program; stop it, or choose another address with --listen")]
    InUse(String),
    #[error("cannot listen on {address}: {source}")]
    Failed { address: String, source: io::Error },
}

/// A listening socket that is registered with its worker's runtime.
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    pub fn from_bound_socket(socket: RawSocket) -> io::Result<Listener> {
        socket.set_nonblocking(true)?;
        match socket.local_addr()?.is_unix() {
            true => UnixListener::from_std(socket.into()).map(Listener::Unix),
            false => TcpListener::from_std(socket.into()).map(Listener::Tcp),
        }
    }

    /// Accepts the next connection. Retries after errors, such as an aborted connection or a lack of file descriptors.
    pub async fn accept(&self) -> Socket {
        static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
        loop {
            let accepted = match self {
                Listener::Tcp(listener) => listener.accept().await.map(|(stream, _)| Socket::Tcp(stream)),
                Listener::Unix(listener) => listener.accept().await.map(|(stream, _)| Socket::Unix(stream)),
            };
            let error = match accepted {
                Ok(socket) => return socket,
                Err(error) => error,
            };
            if let Some(times) = LOG_LIMITER.record_occurrence() {
                tracing::warn!(
                    %error,
                    times,
                    "could not accept a client; if file descriptors have run out, raise `ulimit -n` or lower \
                     limits.connections"
                );
            }
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

/// Listening sockets inherited from systemd or from the Lockgate process that this one replaces.
#[derive(Default)]
pub struct InheritedSockets(Vec<InheritedSocket>);

struct InheritedSocket {
    socket: RawSocket,
    /// Set if systemd owns the socket, which then outlives this process.
    is_systemd_owned: bool,
}

impl InheritedSockets {
    /// Removes and returns the sockets bound to `address`.
    fn take_for_address(&mut self, address: &Address) -> Vec<InheritedSocket> {
        let wanted = resolve_tcp_address(address);
        let is_match = |open: &mut InheritedSocket| match (address, open.socket.local_addr()) {
            (Address::Unix(path), Ok(bound)) => bound.as_pathname() == Some(path),
            (_, Ok(bound)) => wanted.is_some() && bound.as_socket() == wanted,
            (_, Err(_)) => false,
        };
        self.0.extract_if(.., is_match).collect()
    }

    /// Removes all inherited sockets that are bound to `address`, and returns the first of them.
    pub fn take_tcp_listener(&mut self, address: &Address) -> Option<std::net::TcpListener> {
        self.take_for_address(address).into_iter().next().map(|open| open.socket.into())
    }

    pub fn add_systemd_sockets(&mut self, sockets: Vec<OwnedFd>) {
        self.0.extend(sockets.into_iter().map(|fd| InheritedSocket { socket: fd.into(), is_systemd_owned: true }));
    }

    pub fn unused_addresses(&self) -> Vec<String> {
        let format_address = |open: &InheritedSocket| {
            let bound = open.socket.local_addr().ok()?;
            let path = || bound.as_pathname().map(|path| format!("unix://{}", path.display()));
            bound.as_socket().map(|bound| bound.to_string()).or_else(path)
        };
        self.0.iter().map(|socket| format_address(socket).unwrap_or_else(|| "an unknown address".to_owned())).collect()
    }
}

impl Extend<OwnedFd> for InheritedSockets {
    fn extend<T: IntoIterator<Item = OwnedFd>>(&mut self, sockets: T) {
        self.0.extend(sockets.into_iter().map(|fd| InheritedSocket { socket: fd.into(), is_systemd_owned: false }));
    }
}

fn resolve_tcp_address(address: &Address) -> Option<SocketAddr> {
    let Address::Tcp { host, port } = address else { return None };
    (host.as_str(), *port).to_socket_addrs().ok()?.next()
}

pub fn is_address_in_use(address: &Address) -> bool {
    match address {
        Address::Unix(path) => std::os::unix::net::UnixStream::connect(path).is_ok(),
        _ => resolve_tcp_address(address)
            .and_then(|address| bind_tcp(address, false).err())
            .is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse),
    }
}

/// Formats `address` in the same way as `BoundSockets::address`, so that a new process can find the running one that it replaces.
pub fn canonical_address(address: &Address) -> String {
    resolve_tcp_address(address).map_or_else(|| address.to_string(), |address| address.to_string())
}

pub struct BoundSockets {
    /// The listening address as clients write it, such as `127.0.0.1:6379`.
    pub address: String,
    /// At least one socket per worker. Every socket needs an accept loop, because the kernel spreads connections over all of them.
    pub sockets: Vec<RawSocket>,
    /// The unix socket file to remove at shutdown; `None` for TCP, or if systemd owns the file.
    pub unix_socket_path: Option<PathBuf>,
}

/// Binds `address` for `workers` workers, or uses the inherited sockets for that address.
pub fn bind(address: &Address, workers: usize, inherited: &mut InheritedSockets) -> Result<BoundSockets, ListenError> {
    let to_listen_error = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse(address.to_string()),
        _ => ListenError::Failed { address: address.to_string(), source },
    };
    let open = inherited.take_for_address(address);
    let unix_socket_path = match address {
        Address::Unix(path) if !open.iter().any(|open| open.is_systemd_owned) => Some(path.clone()),
        _ => None,
    };
    let (address, mut sockets) = match address {
        _ if !open.is_empty() => (canonical_address(address), open.into_iter().map(|open| open.socket).collect()),
        Address::Unix(path) => (address.to_string(), vec![bind_unix(path).map_err(to_listen_error)?]),
        _ => {
            let wanted = resolve_tcp_address(address).ok_or_else(|| ListenError::UnknownHost(address.to_string()))?;
            bind_tcp_per_worker(wanted, workers).map_err(to_listen_error)?
        }
    };
    while sockets.len() < workers {
        sockets.push(sockets[0].try_clone().map_err(to_listen_error)?);
    }
    Ok(BoundSockets { address, sockets, unix_socket_path })
}

/// Binds one `SO_REUSEPORT` socket per worker. Also returns the bound address, which differs from `wanted` if its port is 0.
fn bind_tcp_per_worker(wanted: SocketAddr, workers: usize) -> io::Result<(String, Vec<RawSocket>)> {
    // Check that the port is free. Otherwise `SO_REUSEPORT` would silently share it with another Lockgate process of the same user.
    drop(bind_tcp(wanted, false)?);
    let mut sockets = vec![bind_tcp(wanted, true)?];
    let bound = sockets[0].local_addr()?.as_socket().unwrap_or(wanted);
    for _ in 1..workers {
        sockets.push(bind_tcp(bound, true)?);
    }
    Ok((bound.to_string(), sockets))
}

fn bind_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<RawSocket> {
    let socket = RawSocket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(socket)
}

fn bind_unix(path: &Path) -> io::Result<RawSocket> {
    // Remove a stale socket file left by a killed process.
    let is_stale = std::os::unix::net::UnixStream::connect(path).is_err() && path.exists();
    if is_stale && std::fs::symlink_metadata(path)?.file_type().is_socket() {
        std::fs::remove_file(path)?;
    }
    std::os::unix::net::UnixListener::bind(path).map(RawSocket::from)
}

//! Listening sockets: one TCP socket per worker, across which the kernel balances connections, or one unix socket shared by all workers.

use std::future::pending;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::select_all;
use socket2::{Domain, Protocol, Socket as RawSocket, Type};
use tokio::net::{TcpListener, UnixListener};

use lockgate_config::url::Address;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::socket::Socket;

const BACKLOG: i32 = 4096;
/// Pause after a failed accept, usually for lack of file descriptors, so that other connections can close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Failure to bind a listening address.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot resolve the host in listen = \"{0}\"; use an address of this machine")]
    UnknownHost(String),
    #[error("{0} is in use by another program; stop it, or choose another address with --listen")]
    InUse(String),
    #[error("cannot listen on {address}: {source}")]
    Failed { address: String, source: io::Error },
}

/// A bound socket of one worker, not yet registered with a runtime.
#[derive(Debug)]
pub enum Listener {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener),
}

/// A listening socket that is registered with its worker's runtime.
#[derive(Debug)]
pub enum AsyncListener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// The bound sockets of one worker.
#[derive(Debug)]
pub struct WorkerListeners {
    pub plain: Vec<Listener>,
    /// Empty if there is no TLS listener.
    pub tls: Vec<Listener>,
}

/// The sockets of one worker, registered with its runtime.
#[derive(Debug)]
pub struct Acceptor {
    plain: Vec<AsyncListener>,
    tls: Vec<AsyncListener>,
}

/// A newly accepted connection.
#[derive(Debug)]
pub struct AcceptedSocket {
    pub socket: Socket,
    /// The client connected to the TLS listener. The handshake has not started yet.
    pub is_tls: bool,
}

impl WorkerListeners {
    /// Registers the sockets with this thread's runtime.
    pub fn into_acceptor(self) -> io::Result<Acceptor> {
        let open =
            |listeners: Vec<Listener>| listeners.into_iter().map(Listener::into_async).collect::<io::Result<_>>();
        Ok(Acceptor { plain: open(self.plain)?, tls: open(self.tls)? })
    }
}

impl Acceptor {
    pub async fn accept(&self) -> AcceptedSocket {
        tokio::select! {
            socket = accept_any(&self.plain) => AcceptedSocket { socket, is_tls: false },
            socket = accept_any(&self.tls) => AcceptedSocket { socket, is_tls: true },
        }
    }
}

/// Accepts a connection on any of the sockets. Never resolves if there are none.
async fn accept_any(listeners: &[AsyncListener]) -> Socket {
    match listeners {
        [] => pending().await,
        [listener] => listener.accept().await,
        listeners => select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))).await.0,
    }
}

/// Listening sockets inherited from systemd or from the Lockgate process that this one replaces.
#[derive(Debug, Default)]
pub struct InheritedSockets(Vec<InheritedSocket>);

#[derive(Debug)]
struct InheritedSocket {
    socket: RawSocket,
    /// Set if systemd owns the socket, which then outlives this process.
    is_systemd_owned: bool,
}

impl InheritedSockets {
    /// Removes and returns the sockets bound to `address`.
    fn take(&mut self, address: &Address) -> Vec<InheritedSocket> {
        let wanted = tcp_address(address);
        let is_match = |open: &mut InheritedSocket| match (address, open.socket.local_addr()) {
            (Address::Unix(path), Ok(bound)) => bound.as_pathname() == Some(path),
            (_, Ok(bound)) => wanted.is_some() && bound.as_socket() == wanted,
            (_, Err(_)) => false,
        };
        self.0.extract_if(.., is_match).collect()
    }

    /// Removes the sockets bound to `address` and returns the first.
    pub fn take_tcp(&mut self, address: &Address) -> Option<std::net::TcpListener> {
        self.take(address).into_iter().next().map(|open| open.socket.into())
    }

    /// Adds sockets from systemd, which outlive this process.
    pub fn add_systemd_sockets(&mut self, sockets: Vec<OwnedFd>) {
        self.0.extend(
            sockets.into_iter().map(|socket| InheritedSocket { socket: socket.into(), is_systemd_owned: true }),
        );
    }

    /// The addresses of the sockets that have not been taken.
    pub fn remaining_addresses(&self) -> Vec<String> {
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
        self.0.extend(
            sockets.into_iter().map(|socket| InheritedSocket { socket: socket.into(), is_systemd_owned: false }),
        );
    }
}

/// Resolves a TCP address to its first socket address.
fn tcp_address(address: &Address) -> Option<SocketAddr> {
    let Address::Tcp { host, port } = address else { return None };
    (host.as_str(), *port).to_socket_addrs().ok()?.next()
}

/// Whether a process is listening on `address`.
pub fn is_address_in_use(address: &Address) -> bool {
    match address {
        Address::Unix(path) => std::os::unix::net::UnixStream::connect(path).is_ok(),
        _ => tcp_address(address)
            .and_then(|address| bind_tcp(address, false).err())
            .is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse),
    }
}

/// Formats `address` as [`BoundSockets::address`] does. A successor uses this to find the process that it replaces.
pub fn canonical_address(address: &Address) -> String {
    tcp_address(address).map_or_else(|| address.to_string(), |address| address.to_string())
}

/// The sockets bound to one address.
#[derive(Debug)]
pub struct BoundSockets {
    /// The address in the form that clients use.
    pub address: String,
    /// One list per worker.
    pub listeners: Vec<Vec<Listener>>,
    /// The unix socket file to remove at shutdown; `None` for TCP, or if systemd owns the file.
    pub path: Option<PathBuf>,
}

impl BoundSockets {
    /// Duplicates the file descriptors of all sockets, for a successor process.
    pub fn duplicate_fds(&self) -> io::Result<Vec<OwnedFd>> {
        self.listeners.iter().flatten().map(|listener| listener.as_fd().try_clone_to_owned()).collect()
    }
}

/// Gives each worker at least one socket and assigns every socket, because the kernel routes connections to all of them.
fn distribute_listeners(mut listeners: Vec<Listener>, workers: usize) -> io::Result<Vec<Vec<Listener>>> {
    for number in listeners.len()..workers {
        let more = listeners[number % listeners.len()].try_clone()?;
        listeners.push(more);
    }
    let mut per_worker: Vec<Vec<Listener>> = (0..workers).map(|_| Vec::new()).collect();
    for (number, listener) in listeners.into_iter().enumerate() {
        per_worker[number % workers].push(listener);
    }
    Ok(per_worker)
}

/// Binds `address` for `workers` workers, or uses the inherited sockets for that address.
pub fn bind(address: &Address, workers: usize, inherited: &mut InheritedSockets) -> Result<BoundSockets, ListenError> {
    let to_listen_error = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse(address.to_string()),
        _ => ListenError::Failed { address: address.to_string(), source },
    };
    let open = inherited.take(address);
    if !open.is_empty() {
        let unix = if let Address::Unix(path) = address { Some(path.clone()) } else { None };
        let path = unix.clone().filter(|_| !open.iter().any(|open| open.is_systemd_owned));
        let listener = |InheritedSocket { socket, .. }| {
            socket.set_nonblocking(true)?;
            Ok(if unix.is_some() { Listener::Unix(socket.into()) } else { Listener::Tcp(socket.into()) })
        };
        let listeners = open.into_iter().map(listener).collect::<io::Result<Vec<_>>>().map_err(to_listen_error)?;
        let listeners = distribute_listeners(listeners, workers).map_err(to_listen_error)?;
        return Ok(BoundSockets { address: canonical_address(address), listeners, path });
    }
    if let Address::Unix(path) = address {
        let listeners =
            bind_unix(path).and_then(|one| distribute_listeners(vec![one], workers)).map_err(to_listen_error)?;
        return Ok(BoundSockets { address: address.to_string(), listeners, path: Some(path.clone()) });
    }
    let wanted = tcp_address(address).ok_or_else(|| ListenError::UnknownHost(address.to_string()))?;
    // `SO_REUSEPORT` would also share the port with another Lockgate run by the same user, so first check that the port is free.
    drop(bind_tcp(wanted, false).map_err(to_listen_error)?);
    let first = bind_tcp(wanted, true).map_err(to_listen_error)?;
    let bound = first.local_addr().map_err(to_listen_error)?;
    let mut listeners = vec![Listener::Tcp(first)];
    for _ in 1..workers {
        listeners.push(Listener::Tcp(bind_tcp(bound, true).map_err(to_listen_error)?));
    }
    let listeners = distribute_listeners(listeners, workers).map_err(to_listen_error)?;
    Ok(BoundSockets { address: bound.to_string(), listeners, path: None })
}

fn bind_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let socket = RawSocket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn bind_unix(path: &Path) -> io::Result<Listener> {
    // Remove a stale socket file left by a killed process.
    if std::os::unix::net::UnixStream::connect(path).is_err() && path.exists() {
        use std::os::unix::fs::FileTypeExt;
        if std::fs::symlink_metadata(path)?.file_type().is_socket() {
            std::fs::remove_file(path)?;
        }
    }
    let first = std::os::unix::net::UnixListener::bind(path)?;
    first.set_nonblocking(true)?;
    Ok(Listener::Unix(first))
}

impl Listener {
    fn try_clone(&self) -> io::Result<Listener> {
        match self {
            Listener::Tcp(socket) => socket.try_clone().map(Listener::Tcp),
            Listener::Unix(socket) => socket.try_clone().map(Listener::Unix),
        }
    }

    /// Registers the socket with this thread's runtime.
    pub fn into_async(self) -> io::Result<AsyncListener> {
        match self {
            Listener::Tcp(socket) => TcpListener::from_std(socket).map(AsyncListener::Tcp),
            Listener::Unix(socket) => UnixListener::from_std(socket).map(AsyncListener::Unix),
        }
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        match self {
            Listener::Tcp(socket) => socket.as_fd(),
            Listener::Unix(socket) => socket.as_fd(),
        }
    }
}

impl AsyncListener {
    /// Accepts the next connection. Retries after errors, such as an aborted connection or a lack of file descriptors.
    pub async fn accept(&self) -> Socket {
        loop {
            let accepted = match self {
                AsyncListener::Tcp(listener) => listener.accept().await.map(|(stream, _)| Socket::Tcp(stream)),
                AsyncListener::Unix(listener) => listener.accept().await.map(|(stream, _)| Socket::Unix(stream)),
            };
            match accepted {
                Ok(socket) => return socket,
                Err(error) => {
                    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                    if let Some(times) = LOG_LIMITER.record() {
                        tracing::warn!(
                            %error,
                            times,
                            "could not accept a client; if file descriptors have run out, raise `ulimit -n` or lower \
                             limits.connections"
                        );
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

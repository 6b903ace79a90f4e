//! The door: TCP with one socket for each worker (the kernel spreads the clients), or a unix socket they share.

use std::future::pending;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::select_all;
use socket2::{Domain, Protocol, Socket as RawSocket, Type};
use tokio::net::{TcpListener, UnixListener};

use crate::observe::seldom::Seldom;
use crate::upstream::socket::Socket;
use crate::upstream::url::Address;

/// Connections that wait to be accepted.
const BACKLOG: i32 = 4096;
/// Pause after a failed accept (out of files), in which connections may end.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Why there is no listener.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The address is no address.
    #[error("cannot resolve the host in listen = \"{0}\"; use an address of this machine")]
    UnknownHost(String),
    /// The address is taken.
    #[error("{0} is in use by another program; stop it, or choose another address with --listen")]
    InUse(String),
    /// Anything else.
    #[error("cannot listen on {address}: {source}")]
    Failed {
        /// Where.
        address: String,
        /// Why.
        source: io::Error,
    },
}

/// One worker's bound socket.
#[derive(Debug)]
pub enum Listener {
    /// TCP.
    Tcp(std::net::TcpListener),
    /// A unix socket.
    Unix(std::os::unix::net::UnixListener),
}

/// The same once its worker's runtime runs.
#[derive(Debug)]
pub enum Listening {
    /// TCP.
    Tcp(TcpListener),
    /// A unix socket.
    Unix(UnixListener),
}

/// Where one worker takes clients from.
#[derive(Debug)]
pub struct Door {
    /// In the clear.
    pub plain: Vec<Listener>,
    /// With TLS, where that is spoken.
    pub tls: Vec<Listener>,
}

/// The same once its worker's runtime runs.
#[derive(Debug)]
pub struct OpenDoor {
    plain: Vec<Listening>,
    tls: Vec<Listening>,
}

/// A client at the door.
#[derive(Debug)]
pub enum Arrival {
    /// It may speak at once.
    Plain(Socket),
    /// It has to shake hands first.
    Tls(Socket),
}

impl Door {
    /// Hands the sockets to the runtime of this thread.
    pub fn open(self) -> io::Result<OpenDoor> {
        let open = |doors: Vec<Listener>| doors.into_iter().map(Listener::listen).collect::<io::Result<_>>();
        Ok(OpenDoor { plain: open(self.plain)?, tls: open(self.tls)? })
    }
}

impl OpenDoor {
    /// The next client.
    pub async fn accept(&self) -> Arrival {
        tokio::select! {
            socket = accept_any(&self.plain) => Arrival::Plain(socket),
            socket = accept_any(&self.tls) => Arrival::Tls(socket),
        }
    }
}

/// The next client at any of them; never where there is none.
async fn accept_any(doors: &[Listening]) -> Socket {
    match doors {
        [] => pending().await,
        [door] => door.accept().await,
        doors => select_all(doors.iter().map(|door| Box::pin(door.accept()))).await.0,
    }
}

/// Listening sockets that were open before this process began: from systemd, or from the Lockgate that this one takes over from.
#[derive(Debug, Default)]
pub struct Inherited(Vec<OpenSocket>);

#[derive(Debug)]
struct OpenSocket {
    socket: RawSocket,
    /// Whoever has opened it goes on listening when this process has ended.
    is_kept: bool,
}

impl Inherited {
    /// Those that `address` names: clients connect to them by it.
    fn take(&mut self, address: &Address) -> Vec<OpenSocket> {
        let wanted = tcp_address(address);
        let is_it = |open: &mut OpenSocket| match (address, open.socket.local_addr()) {
            (Address::Unix(path), Ok(bound)) => bound.as_pathname() == Some(path),
            (_, Ok(bound)) => wanted.is_some() && bound.as_socket() == wanted,
            (_, Err(_)) => false,
        };
        self.0.extract_if(.., is_it).collect()
    }

    /// The one of them at `address`, for who needs a single one.
    pub fn take_tcp(&mut self, address: &Address) -> Option<std::net::TcpListener> {
        self.take(address).into_iter().next().map(|open| open.socket.into())
    }

    /// Adds those of systemd, which are there before and after this process.
    pub fn keep(&mut self, sockets: Vec<OwnedFd>) {
        self.0.extend(sockets.into_iter().map(|socket| OpenSocket { socket: socket.into(), is_kept: true }));
    }

    /// Where the rest of them listen.
    pub fn left(&self) -> Vec<String> {
        let place = |open: &OpenSocket| {
            let bound = open.socket.local_addr().ok()?;
            let path = || bound.as_pathname().map(|path| format!("unix://{}", path.display()));
            bound.as_socket().map(|bound| bound.to_string()).or_else(path)
        };
        self.0.iter().map(|socket| place(socket).unwrap_or_else(|| "an unknown address".to_owned())).collect()
    }
}

impl Extend<OwnedFd> for Inherited {
    fn extend<T: IntoIterator<Item = OwnedFd>>(&mut self, sockets: T) {
        self.0.extend(sockets.into_iter().map(|socket| OpenSocket { socket: socket.into(), is_kept: false }));
    }
}

/// What a host and a port come to.
fn tcp_address(address: &Address) -> Option<SocketAddr> {
    let Address::Tcp { host, port } = address else { return None };
    (host.as_str(), *port).to_socket_addrs().ok()?.next()
}

/// Somebody listens at `address`.
pub fn is_taken(address: &Address) -> bool {
    match address {
        Address::Unix(path) => std::os::unix::net::UnixStream::connect(path).is_ok(),
        _ => tcp_address(address)
            .and_then(|address| bind_tcp(address, false).err())
            .is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse),
    }
}

/// How a process that listens at `address` is found by one that takes over from it: as [`Bound::address`] has it.
pub fn place_of(address: &Address) -> String {
    tcp_address(address).map_or_else(|| address.to_string(), |address| address.to_string())
}

/// The bound sockets and what to call them.
#[derive(Debug)]
pub struct Bound {
    /// As a client would write it.
    pub address: String,
    /// For each worker.
    pub listeners: Vec<Vec<Listener>>,
    /// The socket's file, to be removed at the end; `None` where it is another's.
    pub path: Option<PathBuf>,
}

impl Bound {
    /// Handles on all sockets, for who comes after this process.
    pub fn handles(&self) -> io::Result<Vec<OwnedFd>> {
        self.listeners.iter().flatten().map(|listener| listener.as_fd().try_clone_to_owned()).collect()
    }
}

/// Each worker gets one at least, and nothing is left over: the kernel spreads clients over all of them.
fn dealt(mut listeners: Vec<Listener>, workers: usize) -> io::Result<Vec<Vec<Listener>>> {
    for number in listeners.len()..workers {
        let more = listeners[number % listeners.len()].try_clone()?;
        listeners.push(more);
    }
    let mut dealt: Vec<Vec<Listener>> = (0..workers).map(|_| Vec::new()).collect();
    for (number, listener) in listeners.into_iter().enumerate() {
        dealt[number % workers].push(listener);
    }
    Ok(dealt)
}

/// Binds `address` for so many workers, unless its sockets are `inherited`.
pub fn bind(address: &Address, workers: usize, inherited: &mut Inherited) -> Result<Bound, ListenError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse(address.to_string()),
        _ => ListenError::Failed { address: address.to_string(), source },
    };
    let open = inherited.take(address);
    if !open.is_empty() {
        let unix = if let Address::Unix(path) = address { Some(path.clone()) } else { None };
        let path = unix.clone().filter(|_| !open.iter().any(|open| open.is_kept));
        let listener = |OpenSocket { socket, .. }| {
            socket.set_nonblocking(true)?;
            Ok(if unix.is_some() { Listener::Unix(socket.into()) } else { Listener::Tcp(socket.into()) })
        };
        let listeners = open.into_iter().map(listener).collect::<io::Result<Vec<_>>>().map_err(failed)?;
        let listeners = dealt(listeners, workers).map_err(failed)?;
        return Ok(Bound { address: place_of(address), listeners, path });
    }
    let (host, port) = match address {
        Address::Unix(path) => {
            let listeners = bind_unix(path).and_then(|one| dealt(vec![one], workers)).map_err(failed)?;
            return Ok(Bound { address: address.to_string(), listeners, path: Some(path.clone()) });
        }
        Address::Tcp { host, port } => (host.as_str(), *port),
        Address::Nowhere(_) => return Err(ListenError::UnknownHost(address.to_string())),
    };
    let wanted = (host, port).to_socket_addrs().ok().and_then(|mut all| all.next());
    let wanted = wanted.ok_or_else(|| ListenError::UnknownHost(address.to_string()))?;
    // Sockets that share a port would also share it with another Lockgate of the same user: first see that it is free.
    drop(bind_tcp(wanted, false).map_err(failed)?);
    let first = bind_tcp(wanted, true).map_err(failed)?;
    let bound = first.local_addr().map_err(failed)?;
    let mut listeners = vec![Listener::Tcp(first)];
    for _ in 1..workers {
        listeners.push(Listener::Tcp(bind_tcp(bound, true).map_err(failed)?));
    }
    let listeners = dealt(listeners, workers).map_err(failed)?;
    Ok(Bound { address: bound.to_string(), listeners, path: None })
}

fn bind_tcp(address: SocketAddr, is_shared: bool) -> io::Result<std::net::TcpListener> {
    let socket = RawSocket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if is_shared {
        socket.set_reuse_port(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn bind_unix(path: &Path) -> io::Result<Listener> {
    // A file left by a process that was killed answers to nobody.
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

    /// Hands the socket to the runtime of this thread.
    pub fn listen(self) -> io::Result<Listening> {
        match self {
            Listener::Tcp(socket) => TcpListener::from_std(socket).map(Listening::Tcp),
            Listener::Unix(socket) => UnixListener::from_std(socket).map(Listening::Unix),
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

impl Listening {
    /// The next client. Errors of single connections and a shortage of files pass.
    pub async fn accept(&self) -> Socket {
        loop {
            let accepted = match self {
                Listening::Tcp(listener) => listener.accept().await.map(|(stream, _)| Socket::Tcp(stream)),
                Listening::Unix(listener) => listener.accept().await.map(|(stream, _)| Socket::Unix(stream)),
            };
            match accepted {
                Ok(socket) => return socket,
                Err(error) => {
                    static TOLD: Seldom = Seldom::new();
                    if let Some(times) = TOLD.happened() {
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

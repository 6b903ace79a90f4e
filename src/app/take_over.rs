//! Zero-downtime restart on one host (`lockgate serve --take-over`). The new process receives the listening sockets, and the old one shuts
//! down once the new one is serving. No connection is refused, because the sockets are never closed.
//!
//! The processes communicate over an abstract unix socket named after `listen`, in the same network namespace as that address. Only
//! processes of the same user, and root, receive the sockets.
//!
//! ```text
//! old → new    node <name>        the old process's node ID
//! old → new    socket (+ fd)      once for each listening socket
//! old → new    end
//! new → old    serving <name>     the old process starts draining
//! ```

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::net::sockopt::{Timeout, set_socket_timeout, socket_peercred};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, connect, listen, recvmsg, send, sendmsg,
    socket_with,
};

/// Maximum message length, in bytes.
const MAX_MESSAGE_BYTES: usize = 512;
/// Timeout for each message, including the one that reports that the successor is serving.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a Lockgate that has just bound its listener may take to open its take-over socket.
const PREDECESSOR_STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to bind or connect to the take-over socket.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The listening sockets that a successor may take, until this process stops listening.
#[derive(Clone)]
pub(super) struct SocketOffer(Arc<Mutex<Option<OfferedSockets>>>);

/// The node ID and the listening sockets.
type OfferedSockets = (String, Vec<OwnedFd>);

impl SocketOffer {
    pub fn new(node: &str, sockets: Vec<OwnedFd>) -> Self {
        SocketOffer(Arc::new(Mutex::new(Some((node.to_owned(), sockets)))))
    }

    /// Closes the offered sockets. If they stayed open after shutdown began, they would queue connections that are never served.
    pub fn withdraw(&self) {
        self.0.lock().take();
    }
}

/// Waits for a successor on a separate thread. Calls `on_taken_over` with its node ID once it is serving.
pub(super) fn spawn_successor_listener(
    address: &str,
    offer: SocketOffer,
    on_taken_over: impl FnOnce(String) + Send + 'static,
) {
    let address = address.to_owned();
    let spawned = std::thread::Builder::new().name("take-over".to_owned()).spawn(move || {
        match wait_for_successor(&address, &offer) {
            Ok(name) => on_taken_over(name),
            Err(error) => tracing::debug!(%error, "no other Lockgate can take over from this one"),
        }
    });
    if let Err(error) = spawned {
        tracing::warn!(%error, "could not start the take-over thread");
    }
}

fn wait_for_successor(address: &str, offer: &SocketOffer) -> io::Result<String> {
    let listener = seqpacket_socket()?;
    let name = take_over_address(address)?;
    // The predecessor keeps the name bound until it has finished the take-over.
    while let Err(error) = bind(&listener, &name) {
        if error != rustix::io::Errno::ADDRINUSE {
            return Err(error.into());
        }
        std::thread::sleep(RETRY_DELAY);
    }
    listen(&listener, 4)?;
    loop {
        let successor = accept_with(&listener, SocketFlags::CLOEXEC)?;
        match send_sockets(&successor, offer) {
            Ok(name) => return Ok(name),
            Err(error) => tracing::warn!(%error, "the new Lockgate failed to take over; this one keeps serving"),
        }
    }
}

/// Sends the sockets to the successor, and returns its node ID once it is serving.
fn send_sockets(successor: &OwnedFd, offer: &SocketOffer) -> io::Result<String> {
    check_peer_user(successor, true)?;
    set_socket_timeout(successor, Timeout::Recv, Some(MESSAGE_TIMEOUT))?;
    {
        let offered = offer.0.lock();
        let Some((node, sockets)) = offered.as_ref() else {
            return Err(io::Error::other("this Lockgate is already shutting down"));
        };
        send(successor, format!("node {node}").as_bytes(), SendFlags::NOSIGNAL)?;
        for socket in sockets {
            let fds = [socket.as_fd()];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&fds));
            sendmsg(successor, &[IoSlice::new(b"socket")], &mut control, SendFlags::NOSIGNAL)?;
        }
        send(successor, b"end", SendFlags::NOSIGNAL)?;
    }
    let (payload, _) = receive(successor)?;
    let name =
        payload.strip_prefix(b"serving ").ok_or_else(|| io::Error::other("it exited before it started serving"))?;
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// A take-over in progress. The predecessor keeps serving until [`PendingTakeOver::confirm`].
pub(super) struct PendingTakeOver {
    predecessor: OwnedFd,
    /// The predecessor's node ID.
    pub node: String,
}

/// Receives the sockets of the Lockgate on `address`, or returns `None` if there is none. While `is_address_in_use` is true, connecting is
/// retried, because that process may have only just started.
pub(super) fn take_over(
    address: &str,
    is_address_in_use: impl Fn() -> bool,
) -> io::Result<Option<(PendingTakeOver, Vec<OwnedFd>)>> {
    let predecessor = seqpacket_socket()?;
    let deadline = Instant::now() + PREDECESSOR_STARTUP_TIMEOUT;
    while let Err(error) = connect(&predecessor, &take_over_address(address)?) {
        if error != rustix::io::Errno::CONNREFUSED {
            return Err(error.into());
        }
        if !is_address_in_use() || Instant::now() >= deadline {
            return Ok(None);
        }
        std::thread::sleep(RETRY_DELAY);
    }
    check_peer_user(&predecessor, false)?;
    set_socket_timeout(&predecessor, Timeout::Recv, Some(MESSAGE_TIMEOUT))?;
    let (mut node, mut sockets) = (String::new(), Vec::new());
    loop {
        let (payload, fd) = receive(&predecessor)?;
        match (payload.as_slice(), fd) {
            (b"socket", Some(socket)) => sockets.push(socket),
            (b"end", _) => return Ok(Some((PendingTakeOver { predecessor, node }, sockets))),
            (payload, _) if payload.starts_with(b"node ") => node = String::from_utf8_lossy(&payload[5..]).into_owned(),
            // The predecessor closed the connection because it is already shutting down. Unknown messages are ignored.
            (b"", _) => return Ok(None),
            _ => {}
        }
    }
}

impl PendingTakeOver {
    /// Tells the predecessor that this process is serving as node `name`, so that it can shut down.
    pub fn confirm(self, name: &str) {
        if let Err(error) = send(&self.predecessor, format!("serving {name}").as_bytes(), SendFlags::NOSIGNAL) {
            tracing::warn!(%error, "could not ask the previous Lockgate to shut down");
        }
    }
}

fn seqpacket_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

fn take_over_address(address: &str) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new_abstract_name(format!("lockgate/{address}").as_bytes())?)
}

/// Checks the peer's user ID, because a process with these sockets can impersonate Lockgate. The successor accepts only its own user; the
/// predecessor also accepts root.
fn check_peer_user(peer: &OwnedFd, allow_root: bool) -> io::Result<()> {
    let peer_uid = socket_peercred(peer)?.uid;
    if peer_uid == rustix::process::geteuid() || (allow_root && peer_uid.is_root()) {
        return Ok(());
    }
    Err(io::Error::other(format!("it runs as another user ({})", peer_uid.as_raw())))
}

/// Receives a message and its attached file descriptor, if any. An empty message means end of file.
fn receive(from: &OwnedFd) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut bytes = [0; MAX_MESSAGE_BYTES];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(from, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let fd = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    Ok((bytes[..received.bytes].to_vec(), fd))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::sync::mpsc;

    #[test]
    fn the_successor_gets_the_sockets_and_notifies_the_predecessor() {
        let first = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = first.local_addr().unwrap();
        let name = format!("test-{address}");
        assert!(take_over(&name, || false).unwrap().is_none(), "there is no predecessor yet");
        let (name_tx, name_rx) = mpsc::channel();
        let offer = SocketOffer::new("north", vec![first.into()]);
        spawn_successor_listener(&name, offer.clone(), move |name| name_tx.send(name).unwrap());
        let connect_successor = || take_over(&name, || true).unwrap().expect("the predecessor offers its sockets");
        // A successor that exits before it serves has no effect.
        drop(connect_successor());
        assert!(name_rx.try_recv().is_err());
        let (pending, sockets) = connect_successor();
        assert_eq!((pending.node.as_str(), sockets.len()), ("north", 1));
        let second = TcpListener::from(sockets.into_iter().next().unwrap());
        assert_eq!(second.local_addr().unwrap(), address);
        pending.confirm("south");
        assert_eq!(name_rx.recv_timeout(MESSAGE_TIMEOUT).unwrap(), "south");
        offer.withdraw();
        let _client = std::net::TcpStream::connect(address).unwrap();
        second.accept().unwrap();
    }
}

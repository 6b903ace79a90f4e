//! Zero-downtime restart on one host (`lockgate serve --take-over`). The new process receives the listening sockets, and the old one shuts
//! down once the new one is serving, which that does only when it is ready. No connection is refused, because the sockets are never closed.
//!
//! The processes communicate over an abstract unix socket named after `listen`, in the same network namespace as that address. Only
//! processes of the same user, and root, receive the sockets.
//!
//! ```text
//! old → new    node <name>        the old process's node ID
//! old → new    socket (+ fd)      once for each listening socket
//! old → new    unready            if it is not ready itself, so that any process may replace it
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

const MAX_HANDOFF_MESSAGE_BYTES: usize = 512;
/// Timeout for each message between the old and the new process, including the final `serving` message.
const SOCKET_HANDOFF_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the new process retries connecting to an old process that has only just started and does not offer its sockets yet.
const OLD_PROCESS_STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to bind or connect to the take-over socket.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The listening sockets that this process offers to its replacement in a zero-downtime restart. Emptied when shutdown begins.
#[derive(Clone)]
pub(super) struct ListenerHandoff(Arc<Mutex<Option<NodeIdAndListeners>>>);

/// The node ID and the listening sockets.
type NodeIdAndListeners = (String, Vec<OwnedFd>);

impl ListenerHandoff {
    pub fn new(node: &str, sockets: Vec<OwnedFd>) -> Self {
        ListenerHandoff(Arc::new(Mutex::new(Some((node.to_owned(), sockets)))))
    }

    /// Closes the offered sockets. If they stayed open after shutdown began, they would queue connections that are never served.
    pub fn close_listeners(&self) {
        self.0.lock().take();
    }
}

/// Starts a thread that hands the sockets to a new Lockgate process. Once that process is serving, `on_taken_over` gets its node ID.
pub(super) fn spawn_handoff_thread(
    address: &str,
    offer: ListenerHandoff,
    is_ready: impl Fn() -> bool + Send + 'static,
    on_taken_over: impl FnOnce(String) + Send + 'static,
) {
    let address = address.to_owned();
    let spawned = std::thread::Builder::new().name("take-over".to_owned()).spawn(move || {
        match wait_for_new_process(&address, &offer, is_ready) {
            Ok(name) => on_taken_over(name),
            Err(error) => tracing::warn!(%error, "no other Lockgate can take over from this one"),
        }
    });
    if let Err(error) = spawned {
        tracing::warn!(%error, "could not start the take-over thread");
    }
}

fn wait_for_new_process(address: &str, offer: &ListenerHandoff, is_ready: impl Fn() -> bool) -> io::Result<String> {
    let listener = seqpacket_socket()?;
    let name = handoff_socket_address(address)?;
    // The previous Lockgate process may still be bound to this socket name, so binding is retried until it has finished.
    while let Err(error) = bind(&listener, &name) {
        if error != rustix::io::Errno::ADDRINUSE {
            return Err(error.into());
        }
        std::thread::sleep(RETRY_DELAY);
    }
    listen(&listener, 4)?;
    loop {
        let successor = accept_with(&listener, SocketFlags::CLOEXEC)?;
        match send_listening_sockets(&successor, offer, &is_ready) {
            Ok(name) => return Ok(name),
            Err(error) => tracing::warn!(%error, "the new Lockgate failed to take over; this one keeps serving"),
        }
    }
}

/// Sends the sockets to the successor, and returns its node ID once it is serving.
fn send_listening_sockets(
    successor: &OwnedFd,
    offer: &ListenerHandoff,
    is_ready: impl Fn() -> bool,
) -> io::Result<String> {
    check_peer_uid(successor, true)?;
    set_socket_timeout(successor, Timeout::Recv, Some(SOCKET_HANDOFF_TIMEOUT))?;
    let is_ready = is_ready();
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
        if !is_ready {
            send(successor, b"unready", SendFlags::NOSIGNAL)?;
        }
        send(successor, b"end", SendFlags::NOSIGNAL)?;
    }
    let (payload, _) = receive_with_fd(successor)?;
    let name =
        payload.strip_prefix(b"serving ").ok_or_else(|| io::Error::other("it exited before it started serving"))?;
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// The new process's side of a zero-downtime restart. The old process keeps serving until [`PendingProcessTakeOver::confirm_serving`] is called.
pub(super) struct PendingProcessTakeOver {
    old_process_socket: OwnedFd,
    /// The old process's node ID.
    pub old_node_id: String,
    pub is_old_process_ready: bool,
}

/// Receives the listening sockets of the Lockgate running on `address`, or returns `None` if there is none. Retries while
/// `is_address_in_use`, because that process may still be starting.
pub(super) fn receive_listening_sockets(
    address: &str,
    is_address_in_use: impl Fn() -> bool,
) -> io::Result<Option<(PendingProcessTakeOver, Vec<OwnedFd>)>> {
    let old_process_socket = seqpacket_socket()?;
    let deadline = Instant::now() + OLD_PROCESS_STARTUP_TIMEOUT;
    while let Err(error) = connect(&old_process_socket, &handoff_socket_address(address)?) {
        if error != rustix::io::Errno::CONNREFUSED {
            return Err(error.into());
        }
        if !is_address_in_use() || Instant::now() >= deadline {
            return Ok(None);
        }
        std::thread::sleep(RETRY_DELAY);
    }
    check_peer_uid(&old_process_socket, false)?;
    set_socket_timeout(&old_process_socket, Timeout::Recv, Some(SOCKET_HANDOFF_TIMEOUT))?;
    let mut old_node_id = String::new();
    let mut sockets = Vec::new();
    let mut is_old_process_ready = true;
    loop {
        let (payload, fd) = receive_with_fd(&old_process_socket)?;
        match (payload.as_slice(), fd) {
            (b"socket", Some(socket)) => sockets.push(socket),
            (b"unready", _) => is_old_process_ready = false,
            (b"end", _) => {
                return Ok(Some((
                    PendingProcessTakeOver { old_process_socket, old_node_id, is_old_process_ready },
                    sockets,
                )));
            }
            (payload, _) if payload.starts_with(b"node ") => {
                old_node_id = String::from_utf8_lossy(&payload[5..]).into_owned()
            }
            // The predecessor closed the connection because it is already shutting down. Unknown messages are ignored.
            (b"", _) => return Ok(None),
            _ => {}
        }
    }
}

impl PendingProcessTakeOver {
    /// Tells the old process that this one is now serving with the node ID `name`, so that the old one can shut down.
    pub fn confirm_serving(self, name: &str) {
        if let Err(error) = send(&self.old_process_socket, format!("serving {name}").as_bytes(), SendFlags::NOSIGNAL) {
            tracing::warn!(%error, "could not ask the previous Lockgate to shut down");
        }
    }
}

fn seqpacket_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

fn handoff_socket_address(address: &str) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new_abstract_name(format!("lockgate/{address}").as_bytes())?)
}

/// Fails unless the peer runs as the same Unix user, or as root if `allow_root` is set. Any process that gets the listening sockets can
/// impersonate Lockgate.
fn check_peer_uid(peer: &OwnedFd, allow_root: bool) -> io::Result<()> {
    let peer_uid = socket_peercred(peer)?.uid;
    if peer_uid == rustix::process::geteuid() || (allow_root && peer_uid.is_root()) {
        return Ok(());
    }
    Err(io::Error::other(format!("it runs as another user ({})", peer_uid.as_raw())))
}

/// Receives a message and its attached file descriptor, if any. An empty message means end of file.
fn receive_with_fd(from: &OwnedFd) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut bytes = [0; MAX_HANDOFF_MESSAGE_BYTES];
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
        assert!(receive_listening_sockets(&name, || false).unwrap().is_none(), "there is no predecessor yet");
        let (name_tx, name_rx) = mpsc::channel();
        let offer = ListenerHandoff::new("north", vec![first.into()]);
        spawn_handoff_thread(&name, offer.clone(), || false, move |name| name_tx.send(name).unwrap());
        let connect_successor =
            || receive_listening_sockets(&name, || true).unwrap().expect("the predecessor offers its sockets");
        // A successor that exits before it serves has no effect.
        drop(connect_successor());
        assert!(name_rx.try_recv().is_err());
        let (pending, sockets) = connect_successor();
        assert_eq!((pending.old_node_id.as_str(), sockets.len(), pending.is_old_process_ready), ("north", 1, false));
        let second = TcpListener::from(sockets.into_iter().next().unwrap());
        assert_eq!(second.local_addr().unwrap(), address);
        pending.confirm_serving("south");
        assert_eq!(name_rx.recv_timeout(SOCKET_HANDOFF_TIMEOUT).unwrap(), "south");
        offer.close_listeners();
        let _client = std::net::TcpStream::connect(address).unwrap();
        second.accept().unwrap();
    }
}

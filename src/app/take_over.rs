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
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout, socket_peercred};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, connect, listen, recvmsg, send, sendmsg,
    socket_with,
};

/// Maximum message length, in bytes.
const MESSAGE_MAX: usize = 512;
/// Timeout for each message, including the one that reports that the successor is serving.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a Lockgate that has just bound its listener may take to open its take-over socket.
const BEGINS_WITHIN: Duration = Duration::from_secs(5);
/// Delay between attempts to bind or connect to the take-over socket.
const AGAIN: Duration = Duration::from_millis(100);

/// The listening sockets that a successor may take, until this process stops listening.
#[derive(Clone, Debug, Default)]
pub(super) struct SocketOffer(Arc<Mutex<Option<Offered>>>);

/// The node ID and the listening sockets.
type Offered = (String, Vec<OwnedFd>);

impl SocketOffer {
    pub fn new(node: &str, sockets: Vec<OwnedFd>) -> Self {
        SocketOffer(Arc::new(Mutex::new(Some((node.to_owned(), sockets)))))
    }

    /// Closes the offered sockets. If they stayed open after shutdown began, they would queue connections that are never served.
    pub fn withdraw(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}

/// Waits for a successor on a separate thread. Calls `on_taken_over` with its node ID once it is serving.
pub(super) fn await_successor(address: &str, offer: SocketOffer, is_succeeded: impl FnOnce(String) + Send + 'static) {
    let address = address.to_owned();
    let waiting =
        std::thread::Builder::new().name("take-over".to_owned()).spawn(move || match succeeded(&address, &offer) {
            Ok(name) => is_succeeded(name),
            Err(error) => tracing::debug!(%error, "no other Lockgate can take over from this one"),
        });
    if let Err(error) = waiting {
        tracing::warn!(%error, "could not start the take-over thread");
    }
}

fn succeeded(address: &str, offer: &SocketOffer) -> io::Result<String> {
    let door = channel()?;
    let name = name_of(address)?;
    // The predecessor keeps the name bound until it has finished the take-over.
    while let Err(error) = bind(&door, &name) {
        if error != rustix::io::Errno::ADDRINUSE {
            return Err(error.into());
        }
        std::thread::sleep(AGAIN);
    }
    listen(&door, 4)?;
    loop {
        let successor = accept_with(&door, SocketFlags::CLOEXEC)?;
        match give(&successor, offer) {
            Ok(name) => return Ok(name),
            Err(error) => {
                tracing::warn!(%error, "the new Lockgate failed to take over; this one keeps serving")
            }
        }
    }
}

/// Sends the sockets to the successor, and returns its node ID once it is serving.
fn give(successor: &OwnedFd, offer: &SocketOffer) -> io::Result<String> {
    is_allowed(successor, true)?;
    set_socket_timeout(successor, Timeout::Recv, Some(PATIENCE))?;
    {
        let offered = offer.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((node, sockets)) = offered.as_ref() else {
            return Err(io::Error::other("this Lockgate is already shutting down"));
        };
        send(successor, format!("node {node}").as_bytes(), SendFlags::NOSIGNAL)?;
        for socket in sockets {
            let files = [socket.as_fd()];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&files));
            sendmsg(successor, &[IoSlice::new(b"socket")], &mut control, SendFlags::NOSIGNAL)?;
        }
        send(successor, b"end", SendFlags::NOSIGNAL)?;
    }
    let (word, _) = receive(successor)?;
    let name = word.strip_prefix(b"serving ").ok_or_else(|| io::Error::other("it exited before it started serving"))?;
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// A take-over in progress. The predecessor keeps serving until [`PendingTakeOver::confirm`].
#[derive(Debug)]
pub(super) struct TakenOver {
    predecessor: OwnedFd,
    /// The predecessor's node ID.
    pub node: String,
}

/// Receives the sockets of the Lockgate on `address`, or returns `None` if there is none. While `is_address_in_use` is true, connecting is
/// retried, because that process may have only just started.
pub(super) fn take_over(address: &str, is_taken: impl Fn() -> bool) -> io::Result<Option<(TakenOver, Vec<OwnedFd>)>> {
    let predecessor = channel()?;
    let until = Instant::now() + BEGINS_WITHIN;
    while let Err(error) = connect(&predecessor, &name_of(address)?) {
        if error != rustix::io::Errno::CONNREFUSED {
            return Err(error.into());
        }
        if !is_taken() || Instant::now() >= until {
            return Ok(None);
        }
        std::thread::sleep(AGAIN);
    }
    is_allowed(&predecessor, false)?;
    set_socket_timeout(&predecessor, Timeout::Recv, Some(PATIENCE))?;
    let (mut node, mut sockets) = (String::new(), Vec::new());
    loop {
        let (word, file) = receive(&predecessor)?;
        match (word.as_slice(), file) {
            (b"socket", Some(socket)) => sockets.push(socket),
            (b"end", _) => return Ok(Some((TakenOver { predecessor, node }, sockets))),
            (word, _) if word.starts_with(b"node ") => node = String::from_utf8_lossy(&word[5..]).into_owned(),
            // The predecessor closed the connection because it is already shutting down. Unknown messages are ignored.
            (b"", _) => return Ok(None),
            _ => {}
        }
    }
}

impl TakenOver {
    /// Tells the predecessor that this process is serving as node `name`, so that it can shut down.
    pub fn ends(self, name: &str) {
        if let Err(error) = send(&self.predecessor, format!("serving {name}").as_bytes(), SendFlags::NOSIGNAL) {
            tracing::warn!(%error, "could not ask the previous Lockgate to shut down");
        }
    }
}

fn channel() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

fn name_of(address: &str) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new_abstract_name(format!("lockgate/{address}").as_bytes())?)
}

/// Checks the peer's user ID, because a process with these sockets can impersonate Lockgate. The successor accepts only its own user; the
/// predecessor also accepts root.
fn is_allowed(other: &OwnedFd, is_root_too: bool) -> io::Result<()> {
    let theirs = socket_peercred(other)?.uid;
    if theirs == rustix::process::geteuid() || (is_root_too && theirs.is_root()) {
        return Ok(());
    }
    Err(io::Error::other(format!("it runs as another user ({})", theirs.as_raw())))
}

/// Receives a message and its attached file descriptor, if any. An empty message means end of file.
fn receive(from: &OwnedFd) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut bytes = [0; MESSAGE_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let came = recvmsg(from, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut files = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let file = files.next();
    Ok((bytes[..came.bytes].to_vec(), file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::sync::mpsc;

    #[test]
    fn sockets_go_from_one_to_the_next_and_the_first_is_told() {
        let first = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = first.local_addr().unwrap();
        let name = format!("test-{address}");
        assert!(take_over(&name, || false).unwrap().is_none(), "there is no predecessor yet");
        let (told, heard) = mpsc::channel();
        let offer = SocketOffer::new("north", vec![first.into()]);
        await_successor(&name, offer.clone(), move |name| told.send(name).unwrap());
        let taken = || take_over(&name, || true).unwrap().expect("the predecessor offers its sockets");
        // A successor that exits before it serves has no effect.
        drop(taken());
        assert!(heard.try_recv().is_err());
        let (taken_over, sockets) = taken();
        assert_eq!((taken_over.node.as_str(), sockets.len()), ("north", 1));
        let second = TcpListener::from(sockets.into_iter().next().unwrap());
        assert_eq!(second.local_addr().unwrap(), address);
        taken_over.ends("south");
        assert_eq!(heard.recv_timeout(PATIENCE).unwrap(), "south");
        offer.withdraw();
        let _client = std::net::TcpStream::connect(address).unwrap();
        second.accept().unwrap();
    }
}

//! A stream socket (TCP, TLS, Unix or in-memory) that splits into a read half for one task and a write half that any task on the thread may
//! use. Client and upstream connections use the same type.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp, unix};
use tokio::time::Instant;

use super::pipe;
use lockgate_tls::TlsSession;

#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Tls(TcpStream, Box<TlsSession>),
    Unix(UnixStream),
    Pipe(pipe::PipeEnd),
}

/// The read half of a socket, used only by the task that owns the connection.
#[derive(Debug)]
pub enum Reader {
    Tcp(tcp::OwnedReadHalf),
    Tls(tcp::OwnedReadHalf, Rc<TlsSession>),
    Unix(unix::OwnedReadHalf),
    Pipe(pipe::PipeChannel),
}

/// The write half of a socket. Dropping it closes that direction.
#[derive(Debug)]
pub enum Writer {
    /// Reference-counted, so that [`super::peers::DeadPeerMonitor`] can keep a weak reference to the socket.
    Tcp(Rc<TcpWriter>),
    Tls(Rc<TcpWriter>, Rc<TlsSession>),
    Unix(unix::OwnedWriteHalf),
    /// Holds both directions of the pipe. The incoming one shows when the peer has closed.
    Pipe(pipe::PipeEnd),
}

impl Drop for Writer {
    fn drop(&mut self) {
        match self {
            Writer::Tls(tcp, session) => session.send_close_notify(tcp.write_half.as_ref()),
            Writer::Pipe(end) => end.outgoing.close(),
            Writer::Tcp(_) | Writer::Unix(_) => {}
        }
    }
}

/// The write half of a TCP connection, with the peer's acknowledgement state.
#[derive(Debug)]
pub struct TcpWriter {
    write_half: tcp::OwnedWriteHalf,
    /// The peer had acknowledged all data at the last check, and nothing has been written since.
    pub(super) is_fully_acked: Cell<bool>,
    pub(super) unacked: Cell<Option<UnackedData>>,
    /// The number of the upstream server's run that this connection leads to; 0 if unknown.
    pub(crate) server_run: Cell<u64>,
}

/// Describes sent data that the TCP peer has not acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnackedData {
    /// When the missing acknowledgement was first observed.
    pub since: Instant,
    /// The kernel's counts of retransmitted segments and of retransmission timeouts, as of `since`.
    pub retransmit_counts: [u32; 2],
}

impl TcpWriter {
    fn new(write_half: tcp::OwnedWriteHalf) -> Rc<TcpWriter> {
        Rc::new(TcpWriter {
            write_half,
            is_fully_acked: Cell::new(true),
            unacked: Cell::new(None),
            server_run: Cell::new(0),
        })
    }

    /// Shuts down both directions of the socket, even while the read half is in use.
    pub fn shut_down(&self) {
        // Ignore errors: the peer may have closed the connection already.
        let _ = socket2::SockRef::from(self.write_half.as_ref()).shutdown(std::net::Shutdown::Both);
    }
}

impl AsFd for TcpWriter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.write_half.as_ref().as_fd()
    }
}

/// Enables TCP keepalive, so that the kernel closes the connection after about `silence_timeout` without a response.
pub fn enable_tcp_keepalive(stream: &TcpStream, silence_timeout: Duration) -> io::Result<()> {
    let third = (silence_timeout / 3).max(Duration::from_secs(1));
    let probes = socket2::TcpKeepalive::new().with_time(third).with_interval(third).with_retries(2);
    socket2::SockRef::from(stream).set_tcp_keepalive(&probes)
}

impl Socket {
    /// Sets `TCP_NODELAY`, and enables keepalive unless `silence_timeout` is zero.
    pub fn set_tcp_options(&self, silence_timeout: Duration) -> io::Result<()> {
        let (Socket::Tcp(stream) | Socket::Tls(stream, _)) = self else { return Ok(()) };
        stream.set_nodelay(true)?;
        if silence_timeout.is_zero() { Ok(()) } else { enable_tcp_keepalive(stream, silence_timeout) }
    }

    /// The peer and local addresses as `CLIENT LIST` shows them: `ip:port`, or the path of a Unix socket.
    pub fn peer_and_local_addresses(&self) -> (String, String) {
        let show = |address: io::Result<SocketAddr>| address.map_or_else(|_| "?:0".into(), |a| a.to_string());
        match self {
            Socket::Tcp(stream) | Socket::Tls(stream, _) => (show(stream.peer_addr()), show(stream.local_addr())),
            Socket::Unix(stream) => {
                let path = stream.local_addr().ok().and_then(|a| a.as_pathname().map(|p| p.display().to_string()));
                let name = format!("{}:0", path.unwrap_or_default());
                (name.clone(), name)
            }
            Socket::Pipe(_) => ("127.0.0.1:1".into(), "127.0.0.1:2".into()),
        }
    }

    /// The peer's IP address; `None` for a Unix socket or a pipe.
    pub fn peer_address(&self) -> Option<IpAddr> {
        match self {
            Socket::Tcp(stream) | Socket::Tls(stream, _) => stream.peer_addr().ok().map(|address| address.ip()),
            Socket::Unix(_) | Socket::Pipe(_) => None,
        }
    }

    /// Reads at least one raw byte, or returns 0 at the end of the stream. This bypasses TLS, so it must not run during a TLS handshake.
    pub async fn read_raw(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let outcome = match self {
                Socket::Tcp(stream) | Socket::Tls(stream, _) => {
                    stream.readable().await?;
                    stream.try_read(buffer)
                }
                Socket::Unix(stream) => {
                    stream.readable().await?;
                    stream.try_read(buffer)
                }
                Socket::Pipe(end) => std::future::poll_fn(|cx| end.incoming.poll_read(cx, buffer)).await,
            };
            match outcome {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
        }
    }

    /// The file descriptor, as `CLIENT LIST` shows it.
    pub fn fd(&self) -> i32 {
        match self {
            Socket::Tcp(stream) | Socket::Tls(stream, _) => stream.as_raw_fd(),
            Socket::Unix(stream) => stream.as_raw_fd(),
            Socket::Pipe(_) => -1,
        }
    }

    pub fn split(self) -> (Reader, Writer) {
        match self {
            Socket::Tcp(stream) => {
                let (r, w) = stream.into_split();
                (Reader::Tcp(r), Writer::Tcp(TcpWriter::new(w)))
            }
            Socket::Tls(stream, session) => {
                let (r, w) = stream.into_split();
                let session = Rc::from(session);
                (Reader::Tls(r, Rc::clone(&session)), Writer::Tls(TcpWriter::new(w), session))
            }
            Socket::Unix(stream) => {
                let (r, w) = stream.into_split();
                (Reader::Unix(r), Writer::Unix(w))
            }
            Socket::Pipe(end) => (Reader::Pipe(end.incoming.clone()), Writer::Pipe(end)),
        }
    }
}

impl Reader {
    /// Reads into `buffer` and returns the byte count; 0 at the end of the stream.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(buffer);
        ready!(match self {
            Reader::Tcp(half) => Pin::new(half).poll_read(cx, &mut buffer),
            Reader::Tls(half, session) => return session.poll_read(half.as_ref(), cx, buffer.initialize_unfilled()),
            Reader::Unix(half) => Pin::new(half).poll_read(cx, &mut buffer),
            Reader::Pipe(channel) => return channel.poll_read(cx, buffer.initialize_unfilled()),
        })?;
        Poll::Ready(Ok(buffer.filled().len()))
    }
}

impl Writer {
    pub(crate) fn set_server_run(&self, number: u64) {
        if let Writer::Tcp(tcp) | Writer::Tls(tcp, _) = self {
            tcp.server_run.set(number);
        }
    }

    /// Resolves when the peer has closed its side, even if unread data remains.
    pub async fn closed_by_peer(&self) {
        // `Interest::PRIORITY` wakes on "read closed" but not on "readable", so unread data does not end the wait.
        let _ = match self {
            Writer::Tcp(tcp) | Writer::Tls(tcp, _) => tcp.write_half.ready(Interest::PRIORITY).await,
            Writer::Unix(half) => half.ready(Interest::PRIORITY).await,
            Writer::Pipe(end) => return end.incoming.closed().await,
        };
    }

    /// Writes as many bytes as the socket accepts immediately; `WouldBlock` if it accepts none.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Writer::Tcp(writer) => {
                writer.is_fully_acked.set(false);
                writer.write_half.try_write(bytes)
            }
            Writer::Tls(tcp, session) => {
                tcp.is_fully_acked.set(false);
                session.try_write(tcp.write_half.as_ref(), bytes)
            }
            Writer::Unix(half) => half.try_write(bytes),
            Writer::Pipe(end) => end.outgoing.try_write(bytes),
        }
    }

    /// Whether the peer has closed its side. Asks the kernel directly, because the runtime may not have seen the event yet.
    pub fn peer_has_closed(&self) -> bool {
        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
        let fd = match self {
            Writer::Tcp(tcp) | Writer::Tls(tcp, _) => tcp.as_fd(),
            Writer::Unix(half) => half.as_ref().as_fd(),
            Writer::Pipe(end) => return end.incoming.is_closed(),
        };
        // `poll` always reports a hang-up or an error, so only `POLLRDHUP` has to be requested.
        let read_closed = PollFlags::from_bits_retain(nix::libc::POLLRDHUP);
        poll(&mut [PollFd::new(fd, read_closed)], PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }

    /// Shuts down both directions of the socket, even while the read half is in use.
    pub fn shut_down(&self) {
        match self {
            Writer::Tcp(writer) => writer.shut_down(),
            Writer::Tls(tcp, session) => {
                session.send_close_notify(tcp.write_half.as_ref());
                tcp.shut_down();
            }
            Writer::Unix(half) => _ = socket2::SockRef::from(half.as_ref()).shutdown(std::net::Shutdown::Both),
            Writer::Pipe(end) => end.close(),
        }
    }

    pub fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Writer::Tcp(tcp) | Writer::Tls(tcp, _) => tcp.write_half.as_ref().poll_write_ready(cx),
            Writer::Unix(half) => half.as_ref().poll_write_ready(cx),
            Writer::Pipe(end) => end.outgoing.poll_writable(cx),
        }
    }
}

//! A minimal blocking Redis client for the subcommands that connect to Lockgate or its upstream.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::{ClientConnection, StreamOwned};

use lockgate_config::url::{Address, Endpoint};
use lockgate_core::text::escape;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_tls::ClientTls;

const READ_BUFFER_BYTES: usize = 16_384;

enum ClientStream {
    Tcp(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
    Unix(UnixStream),
}

impl ClientStream {
    /// Reads the available bytes, waiting up to `timeout` for the first.
    fn read_with_timeout(&mut self, timeout: Duration, chunk: &mut [u8]) -> io::Result<usize> {
        match self {
            ClientStream::Tcp(stream) => stream.set_read_timeout(Some(timeout)).and_then(|()| stream.read(chunk)),
            ClientStream::Tls(stream) => stream.sock.set_read_timeout(Some(timeout)).and_then(|()| stream.read(chunk)),
            ClientStream::Unix(stream) => stream.set_read_timeout(Some(timeout)).and_then(|()| stream.read(chunk)),
        }
    }
}

/// A server's endpoint and the TLS settings for connecting to it.
#[derive(Clone, Debug)]
pub(super) struct ServerTarget {
    pub endpoint: Endpoint,
    /// Set if the endpoint uses TLS.
    pub tls: Option<Arc<ClientTls>>,
}

impl ServerTarget {
    /// Connects and authenticates within `timeout`.
    pub(super) fn connect(&self, timeout: Duration) -> io::Result<BlockingClient> {
        self.connect_without_handshake(timeout)?.handshake(&self.endpoint, timeout)
    }

    /// Connects within `timeout` and sends nothing, so the connection is in RESP2 and unauthenticated.
    pub(super) fn connect_without_handshake(&self, timeout: Duration) -> io::Result<BlockingClient> {
        BlockingClient::connect(&self.endpoint, self.tls.as_deref(), timeout)
    }
}

impl std::fmt::Display for ServerTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.endpoint.address.fmt(f)
    }
}

/// A blocking connection. It uses RESP3 after the handshake.
pub(super) struct BlockingClient {
    stream: ClientStream,
    scanner: ReplyScanner,
    /// Received bytes, starting at the current frame.
    input: Vec<u8>,
    scanned_bytes: usize,
}

impl BlockingClient {
    fn connect(endpoint: &Endpoint, tls: Option<&ClientTls>, timeout: Duration) -> io::Result<BlockingClient> {
        let stream = match &endpoint.address {
            Address::Tcp { host, port } => {
                let mut stream = Err(io::Error::new(io::ErrorKind::NotFound, "the host name does not resolve"));
                for address in (host.as_str(), *port).to_socket_addrs()? {
                    stream = stream.or_else(|_| TcpStream::connect_timeout(&address, timeout));
                }
                let stream = stream?;
                stream.set_nodelay(true)?;
                match tls.filter(|_| endpoint.is_tls) {
                    None => ClientStream::Tcp(stream),
                    Some(tls) => {
                        let session = tls.new_connection(host).map_err(io::Error::other)?;
                        stream.set_read_timeout(Some(timeout))?;
                        ClientStream::Tls(Box::new(StreamOwned::new(session, stream)))
                    }
                }
            }
            Address::Unix(path) => ClientStream::Unix(UnixStream::connect(path)?),
            Address::Unresolved(reason) => return Err(io::Error::other(reason.to_string())),
        };
        Ok(BlockingClient { stream, scanner: ReplyScanner::new(), input: Vec::new(), scanned_bytes: 0 })
    }

    fn handshake(mut self, endpoint: &Endpoint, timeout: Duration) -> io::Result<BlockingClient> {
        let deadline = Instant::now() + timeout;
        let mut hello: Vec<&[u8]> = vec![b"HELLO", b"3"];
        if let Some(password) = &endpoint.password {
            let user = endpoint.user.as_deref().unwrap_or("default");
            hello.extend([b"AUTH", user.as_bytes(), password.as_bytes()]);
        }
        let reply = self.call(&hello, deadline)?;
        if reply.first() == Some(&b'-') {
            let hint = endpoint.rejection_hint(&reply).map(|hint| format!(" Note: {hint}")).unwrap_or_default();
            return Err(io::Error::other(escape(reply[1..].trim_ascii_end()) + &hint));
        }
        if endpoint.db != 0 {
            check_reply(&self.call(&[b"SELECT", endpoint.db.to_string().as_bytes()], deadline)?)?;
        }
        Ok(self)
    }

    /// Sends one command and returns its reply as raw RESP.
    pub(super) fn call(&mut self, args: &[&[u8]], deadline: Instant) -> io::Result<Vec<u8>> {
        self.send(args)?;
        self.read_reply(deadline)
    }

    pub(super) fn send(&mut self, args: &[&[u8]]) -> io::Result<()> {
        let mut command = Vec::new();
        encode_command(args, &mut command);
        self.send_raw(&command)
    }

    /// Sends bytes that are already RESP-encoded.
    pub(super) fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.stream {
            ClientStream::Tcp(stream) => stream.write_all(bytes),
            ClientStream::Tls(stream) => stream.write_all(bytes).and_then(|()| stream.flush()),
            ClientStream::Unix(stream) => stream.write_all(bytes),
        }
    }

    /// Returns the next reply as raw RESP, skipping push messages.
    pub(super) fn read_reply(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        loop {
            let frame = self.read_frame(deadline)?;
            if frame.first() != Some(&b'>') {
                return Ok(frame);
            }
        }
    }

    /// Returns the next frame as raw RESP. Fails with [`io::ErrorKind::TimedOut`] if no frame is complete by `deadline`.
    pub(super) fn read_frame(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        loop {
            if let Some(frame) = self.take_complete_frame()? {
                return Ok(frame);
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let mut chunk = [0; READ_BUFFER_BYTES];
            let read = self.stream.read_with_timeout(remaining, &mut chunk);
            match read {
                Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
                Ok(read) => self.input.extend_from_slice(&chunk[..read]),
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn take_complete_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        let (used, head) = self.scanner.next(&self.input[self.scanned_bytes..]).map_err(io::Error::other)?;
        self.scanned_bytes += used;
        if head.is_none() {
            return Ok(None);
        }
        let frame = self.input.drain(..self.scanned_bytes).collect();
        self.scanned_bytes = 0;
        Ok(Some(frame))
    }
}

impl AsFd for BlockingClient {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.stream {
            ClientStream::Tcp(stream) => stream.as_fd(),
            ClientStream::Tls(stream) => stream.sock.as_fd(),
            ClientStream::Unix(stream) => stream.as_fd(),
        }
    }
}

pub(super) fn error_text(reply: &[u8]) -> Option<String> {
    decode(reply).ok().as_ref().and_then(Value::as_error).map(|line| String::from_utf8_lossy(line).into_owned())
}

/// Fails with the server's message if `reply` is an error.
pub(super) fn check_reply(reply: &[u8]) -> io::Result<()> {
    error_text(reply).map_or(Ok(()), |line| Err(io::Error::other(line)))
}

/// The error for a reply to `LOCK.*` that is not of the expected type.
pub(super) fn unexpected_reply(reply: &[u8]) -> io::Error {
    io::Error::other(error_text(reply).unwrap_or_else(|| "unexpected reply; is this a Lockgate server?".to_owned()))
}

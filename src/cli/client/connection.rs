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
use lockgate_resp::protocol::frame::decode;
use lockgate_resp::protocol::handshake::is_resp3_refusal;
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_tls::{ClientTls, explain_blocking_error};

const READ_BUFFER_BYTES: usize = 16_384;

enum ClientStream {
    Tcp(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
    Unix(UnixStream),
}

/// A server's endpoint and the TLS settings for connecting to it.
#[derive(Clone, Debug)]
pub struct ServerTarget {
    pub endpoint: Endpoint,
    /// Set if the endpoint uses TLS.
    pub tls: Option<Arc<ClientTls>>,
}

impl ServerTarget {
    /// Connects within `timeout`, switches to RESP3 if the server has it, authenticates and selects the database.
    pub fn connect(&self, timeout: Duration) -> io::Result<BlockingClient> {
        let endpoint = &self.endpoint;
        let mut client = self.connect_without_handshake(timeout)?;
        let deadline = Instant::now() + timeout;
        let user = endpoint.user.as_deref().unwrap_or("default").as_bytes();
        let password = endpoint.current_password();
        let auth: Vec<&[u8]> = password.iter().flat_map(|password| [b"AUTH", user, password.as_bytes()]).collect();
        let mut reply = client.call_until(&[&[&b"HELLO"[..], b"3"], &auth[..]].concat(), deadline)?;
        if is_resp3_refusal(&reply) {
            // A server without ACL users knows only the short form of `AUTH`.
            let short: Vec<&[u8]> = auth.iter().step_by(2).copied().collect();
            let auth = if endpoint.user.is_some() { auth } else { short };
            reply = client.call_until(if auth.is_empty() { &[b"PING"] } else { &auth }, deadline)?;
        }
        if reply.starts_with(b"-") {
            let hint = endpoint.auth_failure_hint(&reply).map(|hint| format!(" Note: {hint}")).unwrap_or_default();
            return Err(io::Error::other(escape(reply[1..].trim_ascii_end()) + &hint));
        }
        if endpoint.db != 0 {
            fail_on_error_reply(&client.call_until(&[b"SELECT", endpoint.db.to_string().as_bytes()], deadline)?)?;
        }
        Ok(client)
    }

    /// Connects within `timeout` and sends nothing, so the connection is in RESP2 and unauthenticated.
    pub fn connect_without_handshake(&self, timeout: Duration) -> io::Result<BlockingClient> {
        let stream = match &self.endpoint.address {
            Address::Tcp { host, port } => {
                let mut stream = Err(io::Error::new(io::ErrorKind::NotFound, "the host name does not resolve"));
                for address in (host.as_str(), *port).to_socket_addrs()? {
                    stream = stream.or_else(|_| TcpStream::connect_timeout(&address, timeout));
                }
                let stream = stream?;
                stream.set_nodelay(true)?;
                match self.tls.as_ref().filter(|_| self.endpoint.is_tls) {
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
        Ok(BlockingClient { stream, timeout, scanner: ReplyScanner::new(), input: Vec::new(), scanned_bytes: 0 })
    }
}

impl std::fmt::Display for ServerTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.endpoint.address.fmt(f)
    }
}

/// A blocking connection. It uses RESP3 after the handshake.
pub struct BlockingClient {
    stream: ClientStream,
    timeout: Duration,
    scanner: ReplyScanner,
    /// Received bytes, starting at the current frame.
    input: Vec<u8>,
    scanned_bytes: usize,
}

impl BlockingClient {
    /// Sends one command and returns its reply as raw RESP. The reply timeout equals the connect timeout.
    pub fn call(&mut self, args: &[&[u8]]) -> io::Result<Vec<u8>> {
        self.call_until(args, Instant::now() + self.timeout)
    }

    /// Like [`BlockingClient::call`], but waits until `deadline`.
    pub fn call_until(&mut self, args: &[&[u8]], deadline: Instant) -> io::Result<Vec<u8>> {
        self.send(args)?;
        self.read_reply(deadline)
    }

    pub fn send(&mut self, args: &[&[u8]]) -> io::Result<()> {
        let mut command = Vec::new();
        encode_command(args, &mut command);
        self.send_raw(&command)
    }

    /// Sends bytes that are already RESP-encoded.
    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.stream {
            ClientStream::Tcp(stream) => stream.write_all(bytes),
            ClientStream::Tls(stream) => {
                stream.write_all(bytes).and_then(|()| stream.flush()).map_err(explain_blocking_error)
            }
            ClientStream::Unix(stream) => stream.write_all(bytes),
        }
    }

    /// Returns the next reply as raw RESP, skipping push messages.
    pub fn read_reply(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        loop {
            let frame = self.read_frame(deadline)?;
            if frame.first() != Some(&b'>') {
                return Ok(frame);
            }
        }
    }

    /// Returns the next frame as raw RESP. Fails with [`io::ErrorKind::TimedOut`] if no frame is complete by `deadline`.
    pub fn read_frame(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        loop {
            let (used, head) = self.scanner.next(&self.input[self.scanned_bytes..]).map_err(io::Error::other)?;
            self.scanned_bytes += used;
            if head.is_some() {
                return Ok(self.input.drain(..std::mem::take(&mut self.scanned_bytes)).collect());
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let timeout = Some(remaining);
            let mut chunk = [0; READ_BUFFER_BYTES];
            let read = match &mut self.stream {
                ClientStream::Tcp(stream) => stream.set_read_timeout(timeout).and_then(|()| stream.read(&mut chunk)),
                ClientStream::Tls(tls) => tls.sock.set_read_timeout(timeout).and_then(|()| tls.read(&mut chunk)),
                ClientStream::Unix(stream) => stream.set_read_timeout(timeout).and_then(|()| stream.read(&mut chunk)),
            };
            match read {
                Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
                Ok(read) => self.input.extend_from_slice(&chunk[..read]),
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(explain_blocking_error(error)),
            }
        }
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

pub fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The server's message, if `reply` is an error.
pub fn error_text(reply: &[u8]) -> Option<String> {
    decode(reply).ok()?.as_error().map(lossy_text)
}

/// Fails with the server's message if `reply` is an error.
pub fn fail_on_error_reply(reply: &[u8]) -> io::Result<()> {
    error_text(reply).map_or(Ok(()), |line| Err(io::Error::other(line)))
}

/// Builds the error for an unexpected reply to a `LOCK.*` command, using the server's error message if there is one.
pub fn unexpected_reply(reply: &[u8]) -> io::Error {
    io::Error::other(error_text(reply).unwrap_or_else(|| "unexpected reply; is this a Lockgate server?".to_owned()))
}

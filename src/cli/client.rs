//! A minimal blocking Redis client for the subcommands that connect to Lockgate or its upstream.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::{ClientConnection, StreamOwned};

use crate::protocol::args::encode_command;
use crate::protocol::reply::ReplyScanner;
use crate::text::escape;
use crate::tls::ClientTls;
use crate::upstream::url::{Address, Endpoint};

/// Size of the read buffer, in bytes.
const READ: usize = 16_384;

enum ClientStream {
    Tcp(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
    Unix(UnixStream),
}

impl ClientStream {
    /// Reads the available bytes, waiting up to `timeout` for the first.
    fn read_within(&mut self, left: Duration, chunk: &mut [u8]) -> io::Result<usize> {
        match self {
            ClientStream::Tcp(stream) => stream.set_read_timeout(Some(left)).and_then(|()| stream.read(chunk)),
            ClientStream::Tls(stream) => stream.sock.set_read_timeout(Some(left)).and_then(|()| stream.read(chunk)),
            ClientStream::Unix(stream) => stream.set_read_timeout(Some(left)).and_then(|()| stream.read(chunk)),
        }
    }
}

/// A server's endpoint and the TLS settings for connecting to it.
#[derive(Clone, Debug)]
pub(super) struct ServerPlace {
    pub endpoint: Endpoint,
    /// Set if the endpoint uses TLS.
    pub tls: Option<Arc<ClientTls>>,
}

impl ServerPlace {
    /// Connects and authenticates within `timeout`.
    pub(super) fn connect(&self, limit: Duration) -> io::Result<Client> {
        self.open(limit)?.handshake(&self.endpoint, limit)
    }

    /// Connects within `timeout` and sends nothing, so the connection is in RESP2 and unauthenticated.
    pub(super) fn open(&self, limit: Duration) -> io::Result<Client> {
        Client::connect(&self.endpoint, self.tls.as_deref(), limit)
    }
}

impl std::fmt::Display for ServerPlace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.endpoint.address.fmt(f)
    }
}

/// A blocking connection. It uses RESP3 after the handshake.
pub(super) struct Client {
    stream: ClientStream,
    scanner: ReplyScanner,
    /// Received bytes, starting at the current frame.
    input: Vec<u8>,
    seen: usize,
}

impl Client {
    fn connect(endpoint: &Endpoint, tls: Option<&ClientTls>, limit: Duration) -> io::Result<Client> {
        let stream = match &endpoint.address {
            Address::Tcp { host, port } => {
                let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name does not resolve");
                let mut connected = None;
                for place in (host.as_str(), *port).to_socket_addrs()? {
                    match TcpStream::connect_timeout(&place, limit) {
                        Ok(stream) => {
                            connected = Some(stream);
                            break;
                        }
                        Err(error) => last = error,
                    }
                }
                let stream = connected.ok_or(last)?;
                stream.set_nodelay(true)?;
                match tls.filter(|_| endpoint.is_tls) {
                    None => ClientStream::Tcp(stream),
                    Some(tls) => {
                        let session = tls.session(host).map_err(io::Error::other)?;
                        stream.set_read_timeout(Some(limit))?;
                        ClientStream::Tls(Box::new(StreamOwned::new(session, stream)))
                    }
                }
            }
            Address::Unix(path) => ClientStream::Unix(UnixStream::connect(path)?),
            Address::Nowhere(why) => return Err(io::Error::other(why.to_string())),
        };
        Ok(Client { stream, scanner: ReplyScanner::new(), input: Vec::new(), seen: 0 })
    }

    fn handshake(mut self, endpoint: &Endpoint, limit: Duration) -> io::Result<Client> {
        let deadline = Instant::now() + limit;
        let mut hello: Vec<&[u8]> = vec![b"HELLO", b"3"];
        if let Some(password) = &endpoint.password {
            let user = endpoint.user.as_deref().unwrap_or("default");
            hello.extend([b"AUTH", user.as_bytes(), password.as_bytes()]);
        }
        self.send(&hello)?;
        let reply = self.reply(deadline)?;
        if reply.first() == Some(&b'-') {
            let hint = endpoint.rejection_hint(&reply).map(|hint| format!(" Note: {hint}")).unwrap_or_default();
            return Err(io::Error::other(escape(reply[1..].trim_ascii_end()) + &hint));
        }
        if endpoint.db != 0 {
            self.send(&[b"SELECT", endpoint.db.to_string().as_bytes()])?;
            let reply = self.reply(deadline)?;
            if reply.first() == Some(&b'-') {
                return Err(io::Error::other(String::from_utf8_lossy(&reply[1..]).trim_end().to_owned()));
            }
        }
        Ok(self)
    }

    pub(super) fn send(&mut self, words: &[&[u8]]) -> io::Result<()> {
        let mut command = Vec::new();
        encode_command(words, &mut command);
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
    pub(super) fn reply(&mut self, until: Instant) -> io::Result<Vec<u8>> {
        loop {
            let frame = self.frame(until)?;
            if frame.first() != Some(&b'>') {
                return Ok(frame);
            }
        }
    }

    /// Returns the next frame as raw RESP. Fails with [`io::ErrorKind::TimedOut`] if no frame is complete by `deadline`.
    pub(super) fn frame(&mut self, until: Instant) -> io::Result<Vec<u8>> {
        loop {
            if let Some(frame) = self.whole_frame()? {
                return Ok(frame);
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let mut chunk = [0; READ];
            let read = self.stream.read_within(left, &mut chunk);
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

    fn whole_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        let (used, head) = self.scanner.next(&self.input[self.seen..]).map_err(io::Error::other)?;
        self.seen += used;
        if head.is_none() {
            return Ok(None);
        }
        let frame = self.input.drain(..self.seen).collect();
        self.seen = 0;
        Ok(Some(frame))
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.stream {
            ClientStream::Tcp(stream) => stream.as_fd(),
            ClientStream::Tls(stream) => stream.sock.as_fd(),
            ClientStream::Unix(stream) => stream.as_fd(),
        }
    }
}

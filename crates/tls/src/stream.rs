//! A TLS connection over TCP: the handshake, then non-blocking reads and writes that behave like those of the socket.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice, Read, Write};
use std::task::{Context, Poll, ready};

use rustls::Connection;
use tokio::net::TcpStream;

use super::advice::{Side, explain_connection_error};

/// Maximum number of encrypted bytes per read.
const READ_CHUNK_BYTES: usize = 32 << 10;

thread_local! {
    /// The read buffer for encrypted bytes, shared by all connections of the thread.
    static READ_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_CHUNK_BYTES].into_boxed_slice());
}

pub struct TlsHandshake {
    stream: TcpStream,
    connection: Connection,
}

impl TlsHandshake {
    /// `connection` determines whether this is the client or the server side.
    pub fn new(stream: TcpStream, connection: impl Into<Connection>) -> TlsHandshake {
        TlsHandshake { stream, connection: connection.into() }
    }

    /// Performs the handshake. There is no timeout; the caller drops the future to give up.
    pub async fn complete(mut self) -> io::Result<(TcpStream, TlsSession)> {
        while self.connection.is_handshaking() || self.connection.wants_write() {
            if !try_flush_ciphertext(&mut self.connection, &self.stream)? {
                self.stream.writable().await?;
                continue;
            }
            if !self.connection.is_handshaking() {
                break;
            }
            self.stream.readable().await?;
            match self.connection.read_tls(&mut NonBlockingSocket(&self.stream)) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error),
            }
            if let Err(error) = self.connection.process_new_packets() {
                // Send the TLS alert to the peer if the socket has room.
                let _ = try_flush_ciphertext(&mut self.connection, &self.stream);
                return Err(to_io_error(&self.connection, &error));
            }
        }
        let session = TlsSession {
            connection: RefCell::new(self.connection),
            pending_ciphertext: RefCell::default(),
            is_next_byte_encrypted: Cell::new(false),
        };
        Ok((self.stream, session))
    }
}

/// The TLS state of an established connection. Every method call must be given the same TCP socket.
#[derive(Debug)]
pub struct TlsSession {
    connection: RefCell<Connection>,
    /// Received bytes that are not decrypted yet, because the plaintext buffer was full.
    pending_ciphertext: RefCell<Vec<u8>>,
    /// The first byte of the next write is already encrypted and queued, so that write must skip it; see [`TlsSession::try_write`].
    is_next_byte_encrypted: Cell<bool>,
}

impl TlsSession {
    /// The peer's leaf certificate; `None` if it presented none.
    pub fn peer_certificate(&self) -> Option<rustls::pki_types::CertificateDer<'static>> {
        Some(self.connection.borrow().peer_certificates()?.first()?.clone().into_owned())
    }

    /// Reads plaintext into `buffer`. Returns the number of bytes, or 0 at the end of the stream.
    pub fn poll_read(&self, stream: &TcpStream, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            if let Some(n) = self.read_plaintext(buffer)? {
                return Poll::Ready(Ok(n));
            }
            let pending_ciphertext = self.pending_ciphertext.take();
            if !pending_ciphertext.is_empty() {
                self.decrypt(stream, &pending_ciphertext)?;
                continue;
            }
            ready!(stream.poll_read_ready(cx))?;
            let is_open = READ_BUFFER.with_borrow_mut(|chunk| match stream.try_read(chunk) {
                Ok(0) => Ok(false),
                Ok(n) => self.decrypt(stream, &chunk[..n]).map(|()| true),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
                Err(error) => Err(error),
            })?;
            if !is_open {
                // Many clients close without `close_notify`. Treat that as a normal end: the RESP scanner detects a truncated frame.
                return Poll::Ready(Ok(0));
            }
        }
    }

    /// Copies already decrypted bytes into `buffer`; `None` if there are none.
    fn read_plaintext(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let mut connection = self.connection.borrow_mut();
        let mut filled = 0;
        while filled < buffer.len() {
            match connection.reader().read(&mut buffer[filled..]) {
                // The peer has sent `close_notify`.
                Ok(0) => return Ok(Some(filled)),
                Ok(n) => filled += n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok((filled > 0).then_some(filled))
    }

    /// Decrypts as many of `bytes` as rustls has room for, and stores the rest in `pending_ciphertext`.
    fn decrypt(&self, stream: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
        let mut connection = self.connection.borrow_mut();
        while !bytes.is_empty() {
            match connection.read_tls(&mut bytes) {
                // Data after `close_notify` is ignored.
                Ok(0) => break,
                Ok(_) => {}
                // The plaintext buffer is full and must be read first.
                Err(_) => {
                    self.pending_ciphertext.borrow_mut().extend_from_slice(bytes);
                    break;
                }
            }
            if let Err(error) = connection.process_new_packets() {
                let _ = try_flush_ciphertext(&mut connection, stream);
                return Err(to_io_error(&connection, &error));
            }
        }
        Ok(())
    }

    /// Writes as much as the socket accepts without blocking; `WouldBlock` if it accepts nothing.
    ///
    /// If encrypted bytes remain unsent, the caller must call again to flush them. To force that call, the last plaintext byte is reported
    /// as unwritten. The next call skips that byte.
    pub fn try_write(&self, stream: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        let mut connection = self.connection.borrow_mut();
        if !try_flush_ciphertext(&mut connection, stream)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let mut taken = usize::from(!bytes.is_empty() && self.is_next_byte_encrypted.take());
        while taken < bytes.len() {
            taken += connection.writer().write(&bytes[taken..])?;
            if !try_flush_ciphertext(&mut connection, stream)? {
                self.is_next_byte_encrypted.set(true);
                return if taken > 1 { Ok(taken - 1) } else { Err(io::ErrorKind::WouldBlock.into()) };
            }
        }
        Ok(taken)
    }

    /// Sends `close_notify` if the socket has room.
    pub fn send_close_notify(&self, stream: &TcpStream) {
        // The connection may still be borrowed if this runs during a panic.
        if let Ok(mut connection) = self.connection.try_borrow_mut() {
            connection.send_close_notify();
            let _ = try_flush_ciphertext(&mut connection, stream);
        }
    }
}

fn to_io_error(connection: &Connection, error: &rustls::Error) -> io::Error {
    let peer = if matches!(connection, Connection::Client(_)) { Side::Server } else { Side::Client };
    io::Error::new(io::ErrorKind::InvalidData, explain_connection_error(error, peer))
}

/// Writes the pending encrypted bytes. Returns `false` if the socket would block before all are written.
fn try_flush_ciphertext(connection: &mut Connection, stream: &TcpStream) -> io::Result<bool> {
    while connection.wants_write() {
        match connection.write_tls(&mut NonBlockingSocket(stream)) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Adapts the socket to non-blocking `Read` and `Write`.
struct NonBlockingSocket<'a>(&'a TcpStream);

impl Read for NonBlockingSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }
}

impl Write for NonBlockingSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(pieces)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

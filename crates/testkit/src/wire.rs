//! A raw RESP connection that returns frames byte for byte. It does not use Lockgate's scanner, so that a bug there cannot hide itself.

use super::reply::{Reply, frame_len};
use super::wait::TIMEOUT;
use std::cell::RefCell;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A blocking RESP client that sends arbitrary bytes and returns raw frames.
pub struct Wire {
    stream: Stream,
    /// Received bytes, starting with those that were already returned to the caller.
    received: Vec<u8>,
    consumed: usize,
    is_closed: bool,
}

/// Why reading a frame failed.
#[derive(Debug)]
pub enum ReadError {
    /// The read timed out. Contains the bytes of the incomplete frame.
    TimedOut(Vec<u8>),
    /// The peer closed the connection. Contains the bytes of the incomplete frame.
    Closed(Vec<u8>),
}

/// Encodes a command as an array of bulk strings.
pub fn command<W: AsRef<[u8]>>(args: &[W]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        let arg = arg.as_ref();
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
    out
}

/// Reads once, appends the bytes to the vector and returns their count. The read buffer is thread-local, because tests read millions of
/// short replies.
pub fn read_some(stream: &mut impl Read, received: &mut Vec<u8>) -> io::Result<usize> {
    thread_local!(static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 64 * 1024]));
    BUFFER.with_borrow_mut(|buffer| {
        let count = stream.read(buffer)?;
        received.extend_from_slice(&buffer[..count]);
        Ok(count)
    })
}

impl Wire {
    #[track_caller]
    pub fn connect(addr: SocketAddr) -> Self {
        let stream = TcpStream::connect_timeout(&addr, TIMEOUT)
            .unwrap_or_else(|error| panic!("cannot connect to {addr}: {error}"));
        // Disable Nagle's algorithm, so that a request that the test splits is sent in separate packets.
        stream.set_nodelay(true).unwrap();
        // If the peer stops reading, let the test continue and fail on the missing reply instead of hanging.
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        Self::from_stream(Stream::Tcp(stream))
    }

    /// Like [`Self::connect`], but returns `None` if connecting fails.
    pub fn try_connect(addr: SocketAddr) -> Option<Self> {
        let stream = TcpStream::connect_timeout(&addr, TIMEOUT).ok()?;
        stream.set_nodelay(true).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        Some(Self::from_stream(Stream::Tcp(stream)))
    }

    pub fn connect_unix(path: &Path) -> Self {
        Self::try_connect_unix(path).unwrap_or_else(|| panic!("cannot connect to {}", path.display()))
    }

    pub fn try_connect_unix(path: &Path) -> Option<Self> {
        UnixStream::connect(path).ok().map(|stream| Self::from_stream(Stream::Unix(stream)))
    }

    fn from_stream(stream: Stream) -> Self {
        Self { stream, received: Vec::new(), consumed: 0, is_closed: false }
    }

    /// Returns the local address, which identifies this connection in `CLIENT LIST`.
    pub fn local_addr(&self) -> SocketAddr {
        match &self.stream {
            Stream::Tcp(stream) => stream.local_addr().unwrap(),
            Stream::Unix(_) => panic!("a unix socket has no address"),
        }
    }

    /// Sends `bytes` and ignores errors, such as a connection that the peer has closed.
    pub fn send(&mut self, bytes: &[u8]) {
        let _ = self.try_send(bytes);
    }

    pub fn try_send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.stream {
            Stream::Tcp(stream) => stream.write_all(bytes),
            Stream::Unix(stream) => stream.write_all(bytes),
        }
    }

    /// Sends until a write blocks for the given time, and returns the number of bytes sent.
    pub fn send_for(&mut self, bytes: &[u8], timeout: Duration) -> usize {
        let Stream::Tcp(stream) = &mut self.stream else { panic!("only over TCP") };
        stream.set_write_timeout(Some(timeout)).unwrap();
        let mut sent = 0;
        while sent < bytes.len() {
            match stream.write(&bytes[sent..]) {
                Ok(0) | Err(_) => break,
                Ok(n) => sent += n,
            }
        }
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        sent
    }

    /// Clones the socket, so that another thread can write while this one reads.
    pub fn writer(&self) -> TcpStream {
        match &self.stream {
            Stream::Tcp(stream) => stream.try_clone().unwrap(),
            Stream::Unix(_) => panic!("only over TCP"),
        }
    }

    /// Sends a command without waiting for its reply.
    pub fn ask<W: AsRef<[u8]>>(&mut self, args: &[W]) {
        self.send(&command(args));
    }

    /// Sends a command and returns its raw reply.
    #[track_caller]
    pub fn call<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Vec<u8> {
        self.ask(args);
        self.frame()
    }

    /// Sends a command given as space-separated arguments, and returns its decoded reply.
    #[track_caller]
    pub fn run(&mut self, line: &str) -> Reply {
        self.ask_line(line);
        self.reply()
    }

    /// Sends a command given as space-separated arguments, without waiting for its reply.
    pub fn ask_line(&mut self, line: &str) {
        self.ask(&line.split_whitespace().collect::<Vec<_>>());
    }

    /// Reads the next raw frame. Panics on timeout or EOF.
    #[track_caller]
    pub fn frame(&mut self) -> Vec<u8> {
        match self.try_frame(TIMEOUT) {
            Ok(frame) => frame,
            Err(error) => panic!("a frame was expected: {}", error.describe()),
        }
    }

    #[track_caller]
    pub fn reply(&mut self) -> Reply {
        Reply::parse(&self.frame())
    }

    #[track_caller]
    pub fn frames(&mut self, count: usize) -> Vec<u8> {
        let mut all = Vec::new();
        for _ in 0..count {
            all.extend(self.frame());
        }
        all
    }

    pub fn try_frame(&mut self, timeout: Duration) -> Result<Vec<u8>, ReadError> {
        let end = Instant::now() + timeout;
        loop {
            if let Some(len) = frame_len(&self.received[self.consumed..]) {
                let frame = self.received[self.consumed..self.consumed + len].to_vec();
                self.consume(len);
                return Ok(frame);
            }
            if self.is_closed {
                return Err(ReadError::Closed(self.take_unread()));
            }
            if !self.read_more(end) && !self.is_closed {
                return Err(ReadError::TimedOut(self.received[self.consumed..].to_vec()));
            }
        }
    }

    /// Reads until the peer closes the connection. On timeout, the error contains the bytes received so far.
    pub fn read_until_closed(&mut self, timeout: Duration) -> Result<Vec<u8>, Vec<u8>> {
        let end = Instant::now() + timeout;
        while !self.is_closed {
            if !self.read_more(end) && !self.is_closed {
                return Err(self.take_unread());
            }
        }
        Ok(self.take_unread())
    }

    /// Reads and discards exactly `count` bytes, passing each chunk and its offset to `check`. For values that are too large to buffer.
    #[track_caller]
    pub fn discard_bytes(&mut self, count: u64, mut check: impl FnMut(u64, &[u8])) {
        let mut done = 0;
        while done < count {
            if self.consumed == self.received.len() {
                assert!(self.read_more(Instant::now() + TIMEOUT), "the value stopped after {done} of {count} bytes");
            }
            let here = usize::try_from(count - done).unwrap_or(usize::MAX).min(self.received.len() - self.consumed);
            check(done, &self.received[self.consumed..self.consumed + here]);
            self.consume(here);
            done += here as u64;
        }
    }

    /// Reads exactly `count` bytes, ignoring frame boundaries.
    #[track_caller]
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let end = Instant::now() + TIMEOUT;
        while self.received.len() - self.consumed < count {
            assert!(self.read_more(end), "only {:?} came", String::from_utf8_lossy(&self.received[self.consumed..]));
        }
        let bytes = self.received[self.consumed..self.consumed + count].to_vec();
        self.consume(count);
        bytes
    }

    /// Shuts down the write half of the connection. Reading is still possible.
    pub fn shutdown_write(&mut self) {
        let _ = match &self.stream {
            Stream::Tcp(stream) => stream.shutdown(Shutdown::Write),
            Stream::Unix(stream) => stream.shutdown(Shutdown::Write),
        };
    }

    /// Asserts that no unread reply is pending: the next frame must be the reply to a new `PING`.
    #[track_caller]
    pub fn assert_no_pending_reply(&mut self) {
        let marker = format!("nothing-waits-{:?}", Instant::now());
        let reply = self.call(&["PING", &marker]);
        let text = String::from_utf8_lossy(&reply).into_owned();
        assert!(text.contains(&marker), "an unread reply was pending: {text:?}");
    }

    fn consume(&mut self, len: usize) {
        self.consumed += len;
        if self.consumed == self.received.len() {
            self.received.clear();
            self.consumed = 0;
        } else if self.consumed > 1 << 20 {
            self.received.drain(..self.consumed);
            self.consumed = 0;
        }
    }

    fn take_unread(&mut self) -> Vec<u8> {
        let rest = self.received[self.consumed..].to_vec();
        self.received.clear();
        self.consumed = 0;
        rest
    }

    /// Waits for more bytes until the deadline. Returns false if none arrived.
    fn read_more(&mut self, end: Instant) -> bool {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }
        let received = &mut self.received;
        let read = match &mut self.stream {
            Stream::Tcp(stream) => stream.set_read_timeout(Some(left)).and_then(|()| read_some(stream, received)),
            Stream::Unix(stream) => stream.set_read_timeout(Some(left)).and_then(|()| read_some(stream, received)),
        };
        match read {
            Ok(0) => {
                self.is_closed = true;
                false
            }
            Ok(_) => true,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => false,
            Err(error) if error.kind() == ErrorKind::Interrupted => true,
            // A peer that closes with unread data causes a reset, so treat errors as EOF.
            Err(_) => {
                self.is_closed = true;
                false
            }
        }
    }
}

impl ReadError {
    pub fn describe(&self) -> String {
        match self {
            Self::TimedOut(part) => format!("timed out after receiving only {:?}", String::from_utf8_lossy(part)),
            Self::Closed(part) => format!("the connection was closed after {:?}", String::from_utf8_lossy(part)),
        }
    }
}

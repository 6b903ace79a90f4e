//! The connections of a differential run: non-blocking ones for the sessions, and a control connection that inspects and resets the server.

use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::getsockopt;

use lockgate_testkit::reply::frame_len;
use lockgate_testkit::wire::{Wire, read_some};
use lockgate_testkit::{TIMEOUT, poll_until};

/// The `TCP_INFO` socket option.
#[derive(Clone, Copy, Debug)]
struct TcpInfo;

#[allow(unsafe_code, reason = "the macro writes the one call of getsockopt, with the type that belongs to it")]
mod option {
    use super::TcpInfo;
    use nix::libc;
    nix::getsockopt_impl!(
        TcpInfo,
        libc::IPPROTO_TCP,
        libc::TCP_INFO,
        libc::tcp_info,
        nix::sys::socket::sockopt::GetStruct<libc::tcp_info>
    );
}

/// A non-blocking connection of a session.
pub struct Connection {
    /// The session's name and a sequence number: `a1`, then `a2` after a reconnect.
    pub label: String,
    /// The local address, formatted as in `CLIENT LIST`.
    pub addr_text: String,
    stream: TcpStream,
    received: Vec<u8>,
    pub frames: Vec<Vec<u8>>,
    pub is_closed: bool,
}

impl Connection {
    #[track_caller]
    pub fn open(addr: SocketAddr, label: String) -> Self {
        let stream = TcpStream::connect_timeout(&addr, TIMEOUT).unwrap_or_else(|e| panic!("cannot connect: {e}"));
        stream.set_nodelay(true).unwrap();
        stream.set_nonblocking(true).unwrap();
        let addr_text = stream.local_addr().unwrap().to_string();
        Self { label, addr_text, stream, received: Vec::new(), frames: Vec::new(), is_closed: false }
    }

    /// Closes the connection, discarding pending replies.
    pub fn close(&mut self) {
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
        self.is_closed = true;
    }

    /// Waits until the peer's kernel has acknowledged the FIN, which may be queued behind unacknowledged data.
    pub fn await_fin_acknowledged(&self) {
        const FIN_WAIT_1: u8 = 4;
        poll_until(TIMEOUT, || {
            let info = getsockopt(&self.stream, TcpInfo);
            info.map_or(true, |info| info.tcpi_state != FIN_WAIT_1).then_some(())
        });
    }

    /// Sends all of `bytes`. Write errors are ignored.
    pub fn send(&mut self, mut bytes: &[u8]) {
        let end = Instant::now() + TIMEOUT;
        while !bytes.is_empty() && Instant::now() < end {
            match self.stream.write(bytes) {
                Ok(n) => bytes = &bytes[n..],
                // The peer may be blocked until its replies are read.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.read_available();
                    wait_for(&mut [PollFd::new(self.stream.as_fd(), PollFlags::POLLOUT)], Duration::from_millis(5));
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    }

    /// Reads all available bytes. Returns true if there were any, or the connection closed.
    pub fn read_available(&mut self) -> bool {
        let mut any = false;
        while !self.is_closed {
            match read_some(&mut self.stream, &mut self.received) {
                Ok(0) => self.is_closed = true,
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // A peer that closes with unread data causes a reset, so treat errors as EOF.
                Err(_) => self.is_closed = true,
            }
            any = true;
        }
        while let Some(len) = any.then(|| frame_len(&self.received)).flatten() {
            self.frames.push(self.received.drain(..len).collect());
        }
        any
    }

    /// Returns the received bytes that do not form a complete frame yet.
    pub fn rest(&self) -> &[u8] {
        &self.received
    }
}

/// Waits until one of the connections is readable.
pub fn wait_for_any<'a>(connections: impl Iterator<Item = &'a Connection>, longest: Duration) {
    let mut fds: Vec<PollFd<'_>> =
        connections.filter(|c| !c.is_closed).map(|c| PollFd::new(c.stream.as_fd(), PollFlags::POLLIN)).collect();
    wait_for(&mut fds, longest);
}

fn wait_for(fds: &mut [PollFd<'_>], longest: Duration) {
    let _ = ppoll(fds, Some(longest.min(Duration::from_secs(1)).into()), None);
}

/// The control connection. It has all permissions, and reconnects if a session kills it.
pub struct ControlConnection {
    addr: SocketAddr,
    user: (&'static str, &'static str),
    wire: Option<Wire>,
}

/// The control connection got no usable reply.
#[derive(Debug)]
pub struct NoReply(pub String);

impl ControlConnection {
    pub fn new(addr: SocketAddr, user: (&'static str, &'static str)) -> Self {
        Self { addr, user, wire: None }
    }

    pub fn call<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Result<Vec<u8>, NoReply> {
        let mut why = String::new();
        for _ in 0..3 {
            let wire = self.connected()?;
            wire.ask(args);
            match wire.try_frame(TIMEOUT) {
                Ok(frame) => return Ok(frame),
                Err(error) => why = error.describe(),
            }
            self.wire = None;
        }
        Err(NoReply(why))
    }

    /// Runs a command line, and panics on an error reply.
    #[track_caller]
    pub fn run(&mut self, line: &str) -> Vec<u8> {
        let reply = self.call(&lockgate_testkit::cli_syntax::split_args(line)).expect("the server answers");
        assert!(reply[0] != b'-', "{line}: {}", String::from_utf8_lossy(&reply));
        reply
    }

    fn connected(&mut self) -> Result<&mut Wire, NoReply> {
        if self.wire.is_none() {
            let mut wire = Wire::connect(self.addr);
            let (name, password) = self.user;
            wire.ask(&["AUTH", name, password]);
            let welcome = wire.try_frame(TIMEOUT).map_err(|error| NoReply(error.describe()))?;
            if welcome != b"+OK\r\n" {
                return Err(NoReply(format!("AUTH {name}: {}", String::from_utf8_lossy(&welcome))));
            }
            self.wire = Some(wire);
        }
        Ok(self.wire.as_mut().expect("just connected"))
    }

    /// Returns the lines of `CLIENT LIST`.
    pub fn clients(&mut self) -> Result<Vec<String>, NoReply> {
        let list = self.call(&["CLIENT", "LIST"])?;
        let text = String::from_utf8_lossy(&list).into_owned();
        Ok(text.lines().filter(|line| line.starts_with("id=")).map(str::to_owned).collect())
    }
}

/// Returns a field of a `CLIENT LIST` line.
pub fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|arg| arg.strip_prefix(name)?.strip_prefix('='))
}

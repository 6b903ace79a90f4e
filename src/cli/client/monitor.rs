//! The output of `MONITOR`. The `redis` crate reads that only on its own sockets.

use std::io;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::reply::{disconnect_error, lossy_text};
use super::runtime::block_until;
use super::transport::{ServerTarget, Stream};

/// Every frame on this connection is one line.
pub struct Monitor {
    stream: BufReader<Stream>,
    /// What has arrived of the next line.
    line: Vec<u8>,
}

impl ServerTarget {
    pub fn monitor(&self, timeout: Duration) -> io::Result<Monitor> {
        let deadline = Instant::now() + timeout;
        let login = self.login();
        let stream = BufReader::new(block_until(deadline, self.open_stream())?);
        let mut monitor = Monitor { stream, line: Vec::new() };
        let auth = login.password().map(|password| redis::cmd("AUTH").arg(login.username()).arg(password).take());
        for command in auth.into_iter().chain([redis::cmd("MONITOR")]) {
            block_until(deadline, monitor.stream.write_all(&command.get_packed_command()))?;
            if let Some(error) = monitor.read_frame(deadline)?.strip_prefix(b"-") {
                return Err(self.add_login_hint(io::Error::other(lossy_text(error.trim_ascii_end()))));
            }
        }
        Ok(monitor)
    }
}

impl Monitor {
    /// Returns the next frame as raw RESP. Fails with [`io::ErrorKind::TimedOut`] if none is complete by `deadline`.
    pub fn read_frame(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        block_until(deadline, self.stream.read_until(b'\n', &mut self.line))?;
        if self.line.ends_with(b"\n") { Ok(std::mem::take(&mut self.line)) } else { Err(disconnect_error()) }
    }
}

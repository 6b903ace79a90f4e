//! The lock that `lockgate exec` asks for, and its connections to Lockgate nodes.

use std::io::{self, PipeReader};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::unistd::gethostname;
use parking_lot::Mutex;

use super::nodes::{Node, NodeDirectory};
use crate::cli::args::ExecOptions;
use crate::cli::client::{BlockingClient, ServerTarget};
use lockgate_resp::protocol::frame::decode;

/// Timeout for connecting and for each reply. For `LOCK.ACQUIRE` it is added to the `WAIT` time.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A minimal timeout, which makes a read effectively non-blocking.
pub(super) const NONBLOCKING_READ_TIMEOUT: Duration = Duration::from_millis(1);
/// Delay before reconnecting. It must stay well below the five seconds for which Lockgate keeps a disconnected waiter's queue position.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The lock to acquire, the owner name, and the nodes to ask.
pub(super) struct ExecLockRequest {
    pub options: ExecOptions,
    pub owner: String,
    /// The options of `LOCK.ACQUIRE` for a shared or counted hold. Empty for an exclusive one.
    pub mode_options: Vec<String>,
    pub nodes: Mutex<NodeDirectory>,
    /// `--at-least` applies only once the command has been started.
    pub has_job_started: AtomicBool,
}

pub(super) struct NodeConnection {
    pub client: BlockingClient,
    pub server: ServerTarget,
}

impl ExecLockRequest {
    pub fn new(options: ExecOptions, servers: Vec<ServerTarget>, owner: String) -> Arc<Self> {
        let counts = [("LIMIT", options.limit), ("PERMITS", options.permits)];
        let counts =
            counts.into_iter().filter_map(|(name, count)| Some([name.to_owned(), count?.to_string()])).flatten();
        let mode_options = options.shared.then(|| "SHARED".to_owned()).into_iter().chain(counts).collect();
        let nodes = Mutex::new(NodeDirectory::new(servers));
        Arc::new(ExecLockRequest { options, owner, mode_options, nodes, has_job_started: AtomicBool::new(false) })
    }

    /// Fails unless `client`, which is connected to `node`, is known to reach the lock's upstream.
    pub fn verify_node(&self, node: &Node, client: &mut BlockingClient) -> io::Result<()> {
        if node.is_verified {
            return Ok(());
        }
        let reply = client.call(&[b"LOCK.NODES"])?;
        match decode(&reply).is_ok_and(|list| self.nodes.lock().lists_known_node(&list)) {
            true => Ok(()),
            false => Err(io::Error::other("it may belong to another deployment")),
        }
    }

    /// Records the `LOCK.NODES` reply of the verified node `source`.
    pub fn record_node_list(&self, source: &ServerTarget, reply: &[u8]) {
        if let Ok(list) = decode(reply) {
            self.nodes.lock().record_node_list(source, &list, Instant::now());
        }
    }
}

impl NodeConnection {
    /// Connects, and asks for a `MOVING` push before the node shuts down. Lockgate honours that even though it replies with an error.
    pub fn open(server: &ServerTarget, timeout: Duration) -> io::Result<NodeConnection> {
        let mut client = server.connect(timeout)?;
        client.call(&[b"CLIENT", b"MAINT_NOTIFICATIONS", b"ON", b"moving-endpoint-type", b"none"])?;
        Ok(NodeConnection { client, server: server.clone() })
    }
}

/// A unique owner name that includes the host name and process ID.
pub(super) fn owner() -> String {
    let host = gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("exec@{host}:{}:{:08x}", std::process::id(), fastrand::u32(..))
}

/// Blocks until the socket of `client`, if any, is readable or `deadline` passes. Returns `false` if the write end of `cancel` is closed.
/// Call it only after a read has timed out, because it does not see input that `client` has already buffered.
pub(super) fn wait_until_readable(client: Option<&BlockingClient>, cancel: &PipeReader, deadline: Instant) -> bool {
    let fds = std::iter::once(cancel.as_fd()).chain(client.map(AsFd::as_fd));
    let mut fds: Vec<PollFd<'_>> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
    let _ = ppoll(&mut fds, Some(deadline.saturating_duration_since(Instant::now()).into()), None);
    fds[0].any() == Some(false)
}

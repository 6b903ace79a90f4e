//! Releases the lock of `lockgate exec`, through any node.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::nodes::Node;
use super::request::{ExecLockRequest, NodeConnection, REPLY_TIMEOUT, RETRY_DELAY};
use crate::cli::client::race::Race;
use crate::cli::client::{BlockingClient, unexpected_reply};
use lockgate_resp::protocol::frame::{Value, decode};

/// How long the release waits for the lock's own connection before it tries new ones.
const FIRST_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) enum ReleaseOutcome {
    Released,
    /// The lock had already been lost.
    NotHeld,
    /// The lock may stay held until its lease ends.
    Failed,
    /// The lock stays held for the rest of `--at-least`.
    Kept,
    /// A limit has cut the rest of `--at-least` to `lease`.
    KeptShorter {
        lease: Duration,
    },
}

struct Release {
    request: Arc<ExecLockRequest>,
    fence: Option<String>,
    sent_count: AtomicUsize,
}

/// Releases the lock, or leaves its wait queue. Uses `connection` if given, and retries on new connections until `deadline`. If `fence` is
/// given, it appears in the release's event and audit record.
pub(super) fn release_lock(
    request: &Arc<ExecLockRequest>,
    connection: Option<NodeConnection>,
    fence: Option<i64>,
    deadline: Instant,
) -> ReleaseOutcome {
    let fence = fence.map(|fence| fence.to_string());
    let release = Release { request: request.clone(), fence, sent_count: AtomicUsize::new(0) };
    let mut failing = None;
    if let Some(NodeConnection { mut client, server }) = connection {
        match release.send(&mut client, deadline.min(Instant::now() + FIRST_RELEASE_TIMEOUT)) {
            Ok(outcome) => return outcome,
            Err(_) => failing = Some(server),
        }
    }
    let nodes = request.nodes.lock().candidates(failing.as_ref());
    let mut race = Race::new(nodes, move |node| release.send_to_node(node, deadline)).repeating(RETRY_DELAY);
    while let Some((_, result)) = race.next_result(deadline) {
        if let Ok(outcome) = result {
            return outcome;
        }
    }
    ReleaseOutcome::Failed
}

impl Release {
    fn send_to_node(&self, node: &Node, deadline: Instant) -> io::Result<ReleaseOutcome> {
        let mut client = node.server.connect(REPLY_TIMEOUT)?;
        self.request.verify_node(node, &mut client)?;
        self.send(&mut client, deadline)
    }

    fn send(&self, client: &mut BlockingClient, deadline: Instant) -> io::Result<ReleaseOutcome> {
        let (key, owner) = (self.request.options.key.as_bytes(), self.request.owner.as_bytes());
        let mut args: Vec<&[u8]> = vec![b"LOCK.RELEASE", key, owner];
        args.extend(self.fence.iter().flat_map(|fence| [b"FENCE", fence.as_bytes()]));
        self.sent_count.fetch_add(1, Ordering::SeqCst);
        let reply = client.call_until(&args, deadline)?;
        match decode(&reply) {
            // "Not held" is trusted only if this was the only try. Another one may have released the lock and lost its reply.
            Ok(Value::Integer(..=0)) if self.sent_count.load(Ordering::SeqCst) == 1 => Ok(ReleaseOutcome::NotHeld),
            Ok(Value::Integer(_)) => Ok(ReleaseOutcome::Released),
            Ok(Value::Error(line)) if line.starts_with(b"NOPERM") => self.make_ephemeral(client, deadline),
            _ => Err(unexpected_reply(&reply)),
        }
    }

    /// Releases the lock without permission for `LOCK.RELEASE`: reacquires it as `EPHEMERAL`, so that it is freed when `client` is dropped.
    fn make_ephemeral(&self, client: &mut BlockingClient, deadline: Instant) -> io::Result<ReleaseOutcome> {
        let (key, owner) = (self.request.options.key.as_bytes(), self.request.owner.as_bytes());
        let mut args: Vec<&[u8]> = vec![b"LOCK.ACQUIRE", key, owner, b"EPHEMERAL"];
        args.extend(self.request.mode_options.iter().map(String::as_bytes));
        Ok(match decode(&client.call_until(&args, deadline)?) {
            Ok(Value::Integer(_)) => ReleaseOutcome::Released,
            Ok(Value::Null) => ReleaseOutcome::NotHeld,
            _ => ReleaseOutcome::Failed,
        })
    }
}

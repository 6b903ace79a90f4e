//! Moves the held lock of `lockgate exec` to a new connection, on any node. The upstream must still have the same hold, with the same
//! fence: a lock that was free in between is not taken again.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::nodes::Node;
use super::request::{ExecLockRequest, NodeConnection, REPLY_TIMEOUT};
use crate::cli::client::race::Race;
use crate::cli::client::{BlockingClient, ServerTarget, unexpected_reply};
use lockgate_resp::protocol::frame::{Value, decode};

const MIN_RESUME_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) enum ResumeOutcome {
    /// `is_renewed` says whether the node renews the lock for this connection, and reports its loss.
    Held {
        connection: Box<NodeConnection>,
        is_renewed: bool,
    },
    Lost,
}

/// Tries to resume the hold with `fence` on every known node, with `pause` between rounds.
pub(super) fn race_to_resume(
    request: &Arc<ExecLockRequest>,
    fence: i64,
    failing: Option<&ServerTarget>,
    pause: Duration,
) -> Race<Node, ResumeOutcome> {
    let (nodes, request) = (request.nodes.lock().candidates(failing), request.clone());
    Race::new(nodes, move |node| resume_on_node(&request, fence, node)).repeating(pause)
}

fn resume_on_node(request: &ExecLockRequest, fence: i64, node: &Node) -> io::Result<ResumeOutcome> {
    let timeout = (request.options.ttl / 4).clamp(MIN_RESUME_TIMEOUT, REPLY_TIMEOUT);
    let mut connection = NodeConnection::open(&node.server, timeout)?;
    match resume_hold(request, fence, node, &mut connection.client)? {
        Some(is_renewed) => Ok(ResumeOutcome::Held { connection: Box::new(connection), is_renewed }),
        // Finding the hold proves that a node has the right upstream. Not finding it proves nothing.
        None => request.verify_node(node, &mut connection.client).map(|()| ResumeOutcome::Lost),
    }
}

/// Returns `None` if the lock is not held under `fence`, and otherwise whether the node now renews it.
fn resume_hold(
    request: &ExecLockRequest,
    fence: i64,
    node: &Node,
    client: &mut BlockingClient,
) -> io::Result<Option<bool>> {
    let (key, owner) = (request.options.key.as_bytes(), request.owner.as_bytes());
    let (ttl, fence_text) = (request.options.ttl.as_millis().to_string(), fence.to_string());
    let repeat: [&[u8]; 6] = [b"LOCK.ACQUIRE", key, owner, b"TTL", ttl.as_bytes(), b"KEEPALIVE"];
    let with_fence: [&[u8]; 2] = [b"FENCE", fence_text.as_bytes()];
    let mut reply = client.call(&[&repeat[..], &with_fence].concat())?;
    // A node of an older version knows `FENCE` only as an option of `LOCK.EXTEND`.
    if reply.starts_with(b"-ERR syntax error") && request.mode_options.is_empty() {
        let extend: [&[u8]; 4] = [b"LOCK.EXTEND", key, owner, ttl.as_bytes()];
        reply = client.call(&[&extend[..], &with_fence].concat())?;
        if let Ok(Value::Integer(extended)) = decode(&reply) {
            return Ok((extended == 1).then_some(false));
        }
        if reply.starts_with(b"-NOPERM") {
            // The last resort can take the lock anew. That counts as a loss, and the lock is released after the command ends.
            request.verify_node(node, client)?;
            reply = client.call(&repeat)?;
        }
    }
    match decode(&reply) {
        Ok(Value::Integer(granted)) => Ok((granted == fence).then_some(true)),
        Ok(Value::Null) => Ok(None),
        _ => Err(unexpected_reply(&reply)),
    }
}

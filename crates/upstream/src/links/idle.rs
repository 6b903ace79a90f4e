//! The pool of idle dedicated links, and the reset that a link needs before another session may use it. The reset runs in a background task
//! and checks every reply. A link that cannot be reset is closed.

use std::time::Duration;

use tokio::time::Instant;

use crate::capabilities::{Capabilities, Capability};
use crate::connect::{Credentials, Identity, LinkKey};
use crate::link::dedicated::DedicatedLink;
use crate::wire::{command_bytes, select_command};
use lockgate_core::domain::Resp;

/// A worker keeps this many idle links even if the server has few free connections.
const IDLE_LINKS_ALLOWED: usize = 64;
/// This many links stay for `links.idle_timeout`. The others count against the server's `maxclients` only for [`SURPLUS_IDLE_TIME`].
const LASTING_LINKS_MAX: usize = 4;
const SURPLUS_IDLE_TIME: Duration = Duration::from_secs(5);

/// Idle dedicated links, oldest first. They do not count towards `links.own_max`.
#[derive(Default)]
pub(crate) struct IdleLinks {
    pub links: Vec<(DedicatedLink, Instant)>,
}

impl IdleLinks {
    /// Stores a link that has no session state or pending replies. Queue workers give their links back after each command, and should
    /// all find one again. So the oldest is evicted only if the idle links outnumber the server's `free_connections`.
    pub(crate) fn put(&mut self, link: DedicatedLink, free_connections: impl FnOnce() -> u64) {
        if self.links.len() >= IDLE_LINKS_ALLOWED && self.links.len() as u64 >= free_connections() {
            self.links.remove(0);
        }
        self.links.push((link, Instant::now()));
    }

    pub(crate) fn has(&self, key: &LinkKey) -> bool {
        self.links.iter().any(|(link, _)| link.key() == key)
    }

    /// Takes the most recently used link for `key` and `master` that the upstream has not closed.
    pub(crate) fn take(&mut self, key: &LinkKey, master: Option<usize>) -> Option<DedicatedLink> {
        loop {
            let at = self.links.iter().rposition(|(link, _)| link.master == master && link.key() == key)?;
            let (mut link, _) = self.links.remove(at);
            if link.check_reusable() {
                return Some(link);
            }
        }
    }

    /// Drops the links that the upstream has closed, and returns their link keys.
    pub(crate) fn drop_closed(&mut self) -> Vec<LinkKey> {
        self.links.extract_if(.., |(link, _)| !link.check_reusable()).map(|(link, _)| link.key().clone()).collect()
    }

    pub(crate) fn close_older_than(&mut self, limit: Duration) {
        self.links.retain(|(_, since)| since.elapsed() < limit);
        let surplus = self.links.len().saturating_sub(LASTING_LINKS_MAX);
        let expired = self.links[..surplus].partition_point(|(_, since)| since.elapsed() >= SURPLUS_IDLE_TIME);
        self.links.drain(..expired);
    }
}

/// Sends `RESET`, then restores the link's user (with `credentials`), protocol and database. Returns `None` if any command fails.
pub(crate) async fn reset_link(
    mut link: DedicatedLink,
    credentials: Option<Credentials>,
    capabilities: &Capabilities,
) -> Option<DedicatedLink> {
    link.queue_request(&command_bytes(&[b"RESET"]));
    // Discard messages and invalidations that were in flight before RESET.
    loop {
        match &link.read_frame().await.ok()?[..] {
            b"+RESET\r\n" => break,
            refusal @ [b'-', ..] => {
                let text = String::from_utf8_lossy(refusal).to_lowercase();
                if text.contains("reset") || text.contains("unknown command") {
                    capabilities.mark_missing(Capability::Reset, refusal);
                }
                return None;
            }
            _ => {}
        }
    }
    let mut steps: Vec<Vec<u8>> = credentials.iter().map(Credentials::auth_command).collect();
    if link.key().resp == Resp::V3 {
        steps.push(command_bytes(&[b"HELLO", b"3"]));
    }
    // Anonymous links always send SELECT: it fails if the upstream has begun to require a password.
    if link.key().db != 0 || link.key().identity == Identity::Anonymous {
        steps.push(select_command(link.key().db));
    }
    // Not pipelined: Redis 8.2 sends no reply to a wrong password that follows another command in the same write.
    for step in steps {
        if matches!(link.request(&step).await.ok()?.first(), None | Some(b'-' | b'!')) {
            return None;
        }
    }
    link.mark_idle();
    Some(link)
}

#[cfg(test)]
#[path = "idle_tests.rs"]
mod tests;

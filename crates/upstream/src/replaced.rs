//! Detects that the server behind a DNS name, Kubernetes Service or proxy has been replaced. Open connections still lead to the old server,
//! which has become a replica. When a link reports the replica role, a new connection checks whether the address leads to another server.

use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use memchr::memmem::Finder;
use tokio::time::Instant;

use super::links::{LinkTarget, Links};
use lockgate_core::testing::injected_bug;

/// Part of every error with which a replica rejects a write, also inside a script.
const READ_ONLY: &[u8] = b"-READONLY ";
/// The reason reported for a write that a demoted master rejected.
pub(super) const DEMOTED_REASON: &str = "the master has become a replica";
/// Minimum interval between two checks for a replacement server.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long pending replies from the old server may still take.
const REPLACED_SERVER_GRACE: Duration = Duration::from_millis(500);

/// Whether `replies` may contain a `READONLY` error.
pub(super) fn may_contain_readonly_error(replies: &[u8]) -> bool {
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(READ_ONLY));
    FINDER.find(replies).is_some() && !injected_bug("readonly-error-ignored")
}

impl Links {
    /// Handles the server with `run_id` reporting the replica role. If a new connection reaches another server, all workers close their old
    /// links.
    pub fn on_replica_role(self: &Rc<Self>, run_id: Option<Rc<[u8]>>) {
        let has_discovery = self.settings().follows_master || !matches!(self.target(), LinkTarget::Server);
        let is_too_soon = self.replacement_checked_at.get().is_some_and(|at| at.elapsed() < RECHECK_INTERVAL);
        if has_discovery || is_too_soon || run_id.is_none() {
            return;
        }
        self.replacement_checked_at.set(Some(Instant::now()));
        let links = self.clone();
        tokio::task::spawn_local(async move {
            let is_other_server =
                links.connect_watch_link().await.is_ok_and(|new| new.run_id.is_some() && new.run_id != run_id);
            if is_other_server {
                tracing::warn!(upstream = %links.endpoint().address, "this address now points to another server; closing the old links");
                links.server().mark_replaced();
            }
        });
    }

    /// Requests a topology refresh if any link has received `READONLY`. With Sentinel, also retires all links.
    pub(super) fn handle_readonly_errors(&self) {
        let mut saw_readonly = self.was_read_only.take();
        self.for_each_link(|link| saw_readonly |= link.take_read_only());
        if saw_readonly {
            self.report_master_suspect();
            if self.settings().follows_master {
                self.retire_all();
            }
        }
    }

    /// Closes the old links if the server has been replaced since the last call.
    pub(super) fn close_links_if_replaced(&self) {
        let times = self.server().replacement_count();
        if self.replacements_seen.replace(times) == times {
            return;
        }
        let old = self.peer_monitor().take_all();
        self.retire_all();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(REPLACED_SERVER_GRACE).await;
            old.iter().filter_map(std::rc::Weak::upgrade).for_each(|writer| writer.shut_down());
        });
    }
}

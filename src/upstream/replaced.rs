//! Detects that the server behind a DNS name, Kubernetes Service or proxy has been replaced. Open connections still lead to the old server,
//! which has become a replica. When a link reports the replica role, a new connection checks whether the address leads to another server.

use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use memchr::memmem::Finder;
use tokio::time::Instant;

use super::links::{Leads, Links};
use crate::testing::injected_bug;

/// Part of every error with which a replica rejects a write, also inside a script.
const READ_ONLY: &[u8] = b"-READONLY ";
/// The reason reported for a write that a demoted master rejected.
pub(super) const DEMOTED: &str = "the master has become a replica";
/// Minimum interval between two checks for a replacement server.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// How long pending replies from the old server may still take.
const GRACE: Duration = Duration::from_millis(500);

/// Whether `replies` may contain a `READONLY` error.
pub(super) fn may_refuse_writes(replies: &[u8]) -> bool {
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(READ_ONLY));
    FINDER.find(replies).is_some() && !injected_bug("readonly-error-ignored")
}

impl Links {
    /// Handles the server with `run_id` reporting the replica role. If a new connection reaches another server, all workers close their old
    /// links.
    pub fn is_a_replica(self: &Rc<Self>, run_id: Option<Rc<[u8]>>) {
        let is_looked_after = self.settings().is_followed || !matches!(self.leads(), Leads::ToServer);
        let is_too_soon = self.looked_for_another.get().is_some_and(|at| at.elapsed() < LOOK_AGAIN_AFTER);
        if is_looked_after || is_too_soon || run_id.is_none() {
            return;
        }
        self.looked_for_another.set(Some(Instant::now()));
        let links = self.clone();
        tokio::task::spawn_local(async move {
            let is_another = links.dial_watch().await.is_ok_and(|new| new.run_id.is_some() && new.run_id != run_id);
            if is_another {
                tracing::warn!(upstream = %links.endpoint().address, "this address now points to another server; closing the old links");
                links.server().is_replaced();
            }
        });
    }

    /// Requests a topology refresh if any link has received `READONLY`. With Sentinel, also retires all links.
    pub(super) fn heed_refused_writes(&self) {
        let mut was_any = self.was_read_only.take();
        self.each_link(|link| was_any |= link.take_read_only());
        if was_any {
            self.is_in_doubt();
            if self.settings().is_followed {
                self.retire_all();
            }
        }
    }

    /// Closes the old links if the server has been replaced since the last call.
    pub(super) fn leave_replaced(&self) {
        let times = self.server().times_replaced();
        if self.replaced.replace(times) == times {
            return;
        }
        let old = self.peers().take_all();
        self.retire_all();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(GRACE).await;
            old.iter().filter_map(std::rc::Weak::upgrade).for_each(|writer| writer.shut_down());
        });
    }
}

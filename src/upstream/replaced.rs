//! A server behind a name, a Kubernetes Service or a proxy may be replaced while connections to it stand: they go on leading to what is a
//! replica now. Where the upstream says on a standing link that it is one, a new connection shows whether another server is there.

use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use memchr::memmem::Finder;
use tokio::time::Instant;

use super::links::{Leads, Links};

/// Every refusal of a write by a replica contains this, also inside a script.
const READ_ONLY: &[u8] = b"-READONLY ";
/// Why a write was not run.
pub(super) const DEMOTED: &str = "the master has become a replica";
/// Between two such connections to what stays a replica.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// So long what is under way on a link to the old server has to be answered.
const GRACE: Duration = Duration::from_millis(500);

/// Whether `replies` may contain a replica's refusal of a write.
pub(super) fn may_refuse_writes(replies: &[u8]) -> bool {
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(READ_ONLY));
    FINDER.find(replies).is_some()
}

impl Links {
    /// The server of the life `run_id` says that it is a replica: all links that lead there are closed, on every worker, if new ones lead
    /// elsewhere.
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

    /// Who cannot write here any more may be served by another server: whoever can tell is asked.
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

    /// Closes what leads to a server that was replaced since this was last called.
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

//! Tracks upstream connections that Lockgate abandoned with pending replies. They get `CLIENT KILL`, so that their requests cannot run
//! late.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use tokio::sync::Notify;

/// Maximum number of lost connections that a worker remembers for `CLIENT KILL`. The oldest are forgotten first.
const LOST_LINKS_MAX: usize = 1024;

/// An upstream link that is still open, but has been silent for so long that its connection may be dead.
pub(crate) trait SuspectLink {
    /// Whether the link is connected and its number of socket reads still equals `read_count`.
    fn is_silent_since(&self, read_count: u64) -> bool;
    /// Records that the link is silent only because the upstream has paused its requests (`CLIENT PAUSE`).
    fn on_paused_by_server(&self);
    fn on_killed_upstream(&self);
}

/// Identifies a connection for `CLIENT KILL`. A client ID is valid only within one run of one server.
pub(crate) struct KillHandle {
    pub(crate) client_id: u64,
    pub(crate) run_id: Rc<[u8]>,
    /// The connection has been killed upstream, or cannot be killed.
    is_kill_finished: Cell<bool>,
    kill_queue: Weak<ClientKillQueue>,
}

impl KillHandle {
    /// Schedules a kill, because the connection was abandoned with pending replies.
    pub(crate) fn mark_lost(self: &Rc<Self>) {
        let Some(queue) = self.kill_queue.upgrade().filter(|_| !self.is_kill_finished.get()) else { return };
        let mut lost = queue.lost_links.borrow_mut();
        if lost.len() == LOST_LINKS_MAX {
            lost.pop_front();
        }
        lost.push_back(self.clone());
        queue.link_added.notify_one();
    }

    /// Queues `link` for a kill, because it has read nothing for too long. `read_count` is its current number of socket reads. The kill is
    /// sent once another link shows that the upstream responds.
    pub(crate) fn mark_suspect(self: &Rc<Self>, link: Weak<dyn SuspectLink>, read_count: u64) {
        let Some(queue) = self.kill_queue.upgrade() else { return };
        let mut suspects = queue.silent_links.borrow_mut();
        if !suspects.iter().any(|suspect| Rc::ptr_eq(&suspect.kill_handle, self)) {
            suspects.push(SilentLink { kill_handle: self.clone(), link, read_count });
            queue.link_added.notify_one();
        }
    }
}

struct SilentLink {
    kill_handle: Rc<KillHandle>,
    link: Weak<dyn SuspectLink>,
    read_count: u64,
}

impl SilentLink {
    fn upgrade_if_silent(&self) -> Option<Rc<dyn SuspectLink>> {
        self.link.upgrade().filter(|link| link.is_silent_since(self.read_count))
    }
}

/// A connection to kill on the upstream, and its local link if that link is still open.
pub(crate) type ClientKillTarget = (Rc<KillHandle>, Option<Rc<dyn SuspectLink>>);

/// The connections from one worker to one server that are lost or silent, and wait for `CLIENT KILL`.
#[derive(Default)]
pub(crate) struct ClientKillQueue {
    lost_links: RefCell<VecDeque<Rc<KillHandle>>>,
    silent_links: RefCell<Vec<SilentLink>>,
    /// Notified when a lost or silent connection is added to the queue.
    pub link_added: Notify,
}

impl ClientKillQueue {
    /// Creates the handle of a new connection; `None` if its client ID or run ID is unknown.
    pub(crate) fn new_handle(self: &Rc<Self>, client_id: u64, run_id: Option<Rc<[u8]>>) -> Option<Rc<KillHandle>> {
        let handle = KillHandle {
            client_id,
            run_id: run_id?,
            is_kill_finished: Cell::new(false),
            kill_queue: Rc::downgrade(self),
        };
        (client_id > 0).then(|| Rc::new(handle))
    }

    /// Removes the silent links that have received data again, and returns whether any connection remains to be killed.
    pub(crate) fn prune_and_check_pending(&self) -> bool {
        let mut suspects = self.silent_links.borrow_mut();
        suspects.retain(|suspect| suspect.upgrade_if_silent().is_some());
        self.has_lost_links() || !suspects.is_empty()
    }

    pub(crate) fn has_lost_links(&self) -> bool {
        !self.lost_links.borrow().is_empty()
    }

    pub(crate) fn targets(&self) -> Vec<ClientKillTarget> {
        let lost = self.lost_links.borrow();
        let suspects = self.silent_links.borrow();
        let silent = suspects
            .iter()
            .filter_map(|suspect| Some((suspect.kill_handle.clone(), Some(suspect.upgrade_if_silent()?))));
        lost.iter().map(|handle| (handle.clone(), None)).chain(silent).collect()
    }

    /// Removes `targets` from the queue after the kills were sent. Connections whose ID is in `paused` were spared, and can be queued
    /// again.
    pub(crate) fn finish_kills(&self, targets: &[ClientKillTarget], paused: &[u64]) {
        let is_paused = |handle: &KillHandle| paused.contains(&handle.client_id);
        targets
            .iter()
            .filter(|(handle, _)| !is_paused(handle))
            .for_each(|(handle, _)| handle.is_kill_finished.set(true));
        self.lost_links.borrow_mut().retain(|handle| !handle.is_kill_finished.get());
        self.silent_links
            .borrow_mut()
            .retain(|suspect| !suspect.kill_handle.is_kill_finished.get() && !is_paused(&suspect.kill_handle));
    }

    pub(crate) fn clear(&self) {
        self.lost_links.take();
        self.silent_links.take();
    }
}

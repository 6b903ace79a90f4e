//! Pools of shared links, one per link key and lane, and the choice of a link for the next requests.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use crate::connect::LinkKey;
use crate::link::{BACKLOG_MAX_BYTES, Link, SpareStreams};

/// Pending replies at which another link is preferred or opened.
const BUSY_REPLIES: u64 = 1024;
/// Unwritten request bytes at which another link is preferred or opened.
const BUSY_BACKLOG_BYTES: usize = 16 << 10;
/// Links beyond `links.shared` that a pool may open while all its links are stuck.
const EXTRA_LINKS_MAX: usize = 2;

const _: () = assert!(BUSY_BACKLOG_BYTES < BACKLOG_MAX_BYTES);

/// A class of traffic with its own links. A slow reply delays everything behind it, so requests that can be slow for different reasons use
/// different lanes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// Plain commands of clients.
    Data,
    /// Client scripts. A runaway script blocks only its own link, while other clients get `-BUSY`.
    Scripts,
    /// Lockgate's lock scripts. They write, so `CLIENT PAUSE … WRITE` blocks them while reads continue.
    Locks,
    /// `WAIT`, which blocks its link until replicas acknowledge the writes.
    Replicas,
}

impl Lane {
    pub const COUNT: usize = 4;
}

/// The shared links of one key in one lane.
pub struct Pool {
    key: LinkKey,
    pub(super) own_lane: Lane,
    pub(super) links: RefCell<Vec<Rc<Link>>>,
    /// Used in place of links where the upstream is a cluster.
    pub(super) streams: Rc<SpareStreams>,
    /// The pools with the same key, by lane. Only a pool in [`Lane::Data`] has them.
    lanes: [OnceCell<Rc<Pool>>; Lane::COUNT],
}

impl Pool {
    pub(super) fn new(key: LinkKey, own_lane: Lane) -> Rc<Pool> {
        Rc::new(Pool { key, own_lane, links: RefCell::default(), streams: Rc::default(), lanes: Default::default() })
    }

    #[inline]
    pub(crate) fn key(&self) -> &LinkKey {
        &self.key
    }

    pub(crate) fn is_open(&self) -> bool {
        self.links.borrow().iter().any(|link| link.is_open())
    }

    /// The pool with the same key in `lane`. `self` must be in [`Lane::Data`].
    pub fn lane(self: &Rc<Self>, lane: Lane) -> Rc<Pool> {
        match lane {
            Lane::Data => self.clone(),
            _ => self.lanes[lane as usize].get_or_init(|| Pool::new(self.key.clone(), lane)).clone(),
        }
    }

    pub(super) fn other_lanes(&self) -> impl Iterator<Item = &Rc<Pool>> {
        self.lanes.iter().filter_map(OnceCell::get)
    }

    /// Retires links that have been idle for `limit`. Returns `false` if the pool can be dropped.
    pub(super) fn close_idle(self: &Rc<Self>, limit: Duration) -> bool {
        self.streams.take();
        self.links.borrow_mut().retain(|link| {
            let is_idle = link.pending_replies() == 0 && link.last_used.get().is_some_and(|at| at.elapsed() > limit);
            if is_idle {
                link.retire();
            }
            link.is_usable()
        });
        let is_other_lane_needed = self.other_lanes().filter(|pool| pool.close_idle(limit)).count() > 0;
        // Keep a pool that a session still references, or the session would use a pool that is missing from the table.
        is_other_lane_needed || Rc::strong_count(self) > 1 || !self.links.borrow().is_empty()
    }

    /// The first accepted link that is not busy, with `true`; otherwise the least busy one, with `false`.
    pub(super) fn least_busy(&self, accepts: impl Fn(&Link) -> bool) -> Option<(Rc<Link>, bool)> {
        let mut links = self.links.borrow_mut();
        links.retain(|link| link.is_usable());
        let accepted = || links.iter().filter(|link| accepts(link));
        let is_free = |link: &&Rc<Link>| {
            link.pending_replies() < BUSY_REPLIES && link.backlog() < BUSY_BACKLOG_BYTES && !link.is_stuck.get()
        };
        let load = |link: &&Rc<Link>| (link.is_stuck.get(), link.backlog(), link.pending_replies());
        match accepted().find(is_free) {
            Some(link) => Some((link.clone(), true)),
            None => Some((accepted().min_by_key(load)?.clone(), false)),
        }
    }

    pub(super) fn has_room(&self, shared: usize) -> bool {
        let links = self.links.borrow();
        let spare = if links.iter().all(|link| link.is_stuck.get()) { EXTRA_LINKS_MAX } else { 0 };
        links.len() < shared + spare
    }

    /// Whether a session or caller references the pool, besides the pool table and the code that calls this.
    pub(super) fn is_used(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 2
    }

    /// Whether the pool has links and all of them are stuck. A connecting link is never stuck.
    pub(super) fn is_stuck(&self) -> bool {
        let links = self.links.borrow();
        !links.is_empty() && links.iter().all(|link| link.is_stuck.get())
    }
}

//! Pools of shared links, one per link key and lane, and the choice of a link for the next requests.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use super::cluster::stream::{RetryPolicy, SpareStreams};
use super::connect::LinkKey;
use super::hold::LinkPick;
use super::link::{BACKLOG_MAX_BYTES, Link};
use super::links::{Links, Unavailable};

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
    lane: Lane,
    pub(super) links: RefCell<Vec<Rc<Link>>>,
    /// Used in place of links where the upstream is a cluster.
    pub(super) streams: SpareStreams,
    scripts: OnceCell<Rc<Pool>>,
    locks: OnceCell<Rc<Pool>>,
    replicas: OnceCell<Rc<Pool>>,
}

impl Pool {
    /// Creates an empty pool in [`Lane::Data`].
    pub(super) fn new(key: LinkKey) -> Rc<Pool> {
        Pool::with_lane(key, Lane::Data)
    }

    fn with_lane(key: LinkKey, lane: Lane) -> Rc<Pool> {
        Rc::new(Pool {
            key,
            lane,
            links: RefCell::default(),
            streams: SpareStreams::default(),
            scripts: OnceCell::new(),
            locks: OnceCell::new(),
            replicas: OnceCell::new(),
        })
    }

    pub fn key(&self) -> &LinkKey {
        &self.key
    }

    pub fn current_lane(&self) -> Lane {
        self.lane
    }

    /// Whether at least one link is open.
    pub fn is_open(&self) -> bool {
        self.links.borrow().iter().any(|link| link.is_open())
    }

    /// The pool with the same key in `lane`. `self` must be in [`Lane::Data`].
    pub fn lane(self: &Rc<Self>, lane: Lane) -> Rc<Pool> {
        let cell = match lane {
            Lane::Data => return self.clone(),
            Lane::Scripts => &self.scripts,
            Lane::Locks => &self.locks,
            Lane::Replicas => &self.replicas,
        };
        cell.get_or_init(|| Pool::with_lane(self.key.clone(), lane)).clone()
    }

    fn other_lanes(&self) -> impl Iterator<Item = &Rc<Pool>> {
        self.scripts.get().into_iter().chain(self.locks.get()).chain(self.replicas.get())
    }

    /// Retires links that have been idle for `limit`. Returns `false` if the pool can be dropped.
    pub(super) fn close_idle(self: &Rc<Self>, limit: Duration) -> bool {
        self.streams.clear();
        self.links.borrow_mut().retain(|link| {
            let is_idle = link.pending_replies() == 0 && link.last_used().elapsed() > limit;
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
    fn least_busy(&self, accepts: impl Fn(&Link) -> bool) -> Option<(Rc<Link>, bool)> {
        let mut links = self.links.borrow_mut();
        links.retain(|link| link.is_usable());
        let mut least_busy: Option<&Rc<Link>> = None;
        for link in links.iter().filter(|link| accepts(link)) {
            if link.pending_replies() < BUSY_REPLIES && link.backlog() < BUSY_BACKLOG_BYTES && !link.is_stuck() {
                return Some((link.clone(), true));
            }
            let load = |link: &Link| (link.is_stuck(), link.backlog(), link.pending_replies());
            if least_busy.is_none_or(|least_busy| load(link) < load(least_busy)) {
                least_busy = Some(link);
            }
        }
        least_busy.map(|link| (link.clone(), false))
    }

    fn has_room(&self, shared: usize) -> bool {
        let links = self.links.borrow();
        let spare = if links.iter().all(|link| link.is_stuck()) { EXTRA_LINKS_MAX } else { 0 };
        links.len() < shared + spare
    }

    /// Whether a session or caller references the pool, besides the pool table and the code that calls this.
    pub(super) fn is_used(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 2
    }

    /// Whether the pool has links and all of them are stuck. A connecting link is never stuck.
    pub(super) fn is_stuck(&self) -> bool {
        let links = self.links.borrow();
        !links.is_empty() && links.iter().all(|link| link.is_stuck())
    }
}

impl Links {
    /// Returns a usable link of the pool, which may still be connecting. Opens another if all are busy and the limit allows.
    pub fn pick(self: &Rc<Self>, pool: &Rc<Pool>) -> Result<Rc<Link>, Unavailable> {
        if let Some(cluster) = self.cluster() {
            return Ok(Link::for_cluster_stream(&self.stuck_monitor, cluster.stream(pool, RetryPolicy::FailFast)));
        }
        let least_busy = match pool.least_busy(Link::is_usable) {
            Some((link, true)) => return Ok(link),
            least_busy => least_busy.map(|(link, _)| link),
        };
        let unavailable = self.unavailable_reason();
        match (least_busy, unavailable) {
            (Some(least_busy), unavailable) if unavailable.is_some() || !pool.has_room(self.settings.shared) => {
                Ok(least_busy)
            }
            (_, None) => Ok(self.add_link(pool)),
            (_, Some(why)) => Err(Unavailable(why)),
        }
    }

    /// Like [`Links::pick`], but reports a connecting link separately. The caller can wait for it, and loses no request if connecting
    /// fails.
    pub fn pick_open(self: &Rc<Self>, pool: &Rc<Pool>) -> LinkPick {
        if let Some(cluster) = self.cluster() {
            return LinkPick::Open(Link::for_cluster_stream(
                &self.stuck_monitor,
                cluster.stream(pool, RetryPolicy::Hold),
            ));
        }
        let least_busy = match pool.least_busy(Link::is_open) {
            Some((link, true)) => return LinkPick::Open(link),
            least_busy => least_busy.map(|(link, _)| link),
        };
        let unavailable = self.unavailable_reason();
        let connecting = pool.links.borrow().iter().find(|link| !link.is_open()).cloned();
        match (least_busy, connecting, unavailable) {
            (Some(least_busy), connecting, unavailable) => {
                if connecting.is_none() && unavailable.is_none() && pool.has_room(self.settings.shared) {
                    self.add_link(pool);
                }
                LinkPick::Open(least_busy)
            }
            (None, Some(connecting), _) => LinkPick::Connecting(connecting),
            (None, None, Some(why)) => LinkPick::Unavailable(Unavailable(why)),
            (None, None, None) => LinkPick::Connecting(self.add_link(pool)),
        }
    }

    pub(super) fn add_link(self: &Rc<Self>, pool: &Rc<Pool>) -> Rc<Link> {
        let link = self.open(pool.key.clone());
        pool.links.borrow_mut().push(link.clone());
        link
    }

    /// Opens an extra link for new requests if all links of `pool` are stuck.
    pub(super) fn bypass_stuck_links(self: &Rc<Self>, pool: &Rc<Pool>) {
        if pool.is_stuck() && pool.has_room(self.settings.shared) && self.unavailable_reason().is_none() {
            self.add_link(pool);
        }
    }

    /// All pools, in all lanes.
    pub(super) fn all_pools(&self) -> Vec<Rc<Pool>> {
        let pools = self.pools.borrow();
        pools.values().flat_map(|pool| std::iter::once(pool).chain(pool.other_lanes())).cloned().collect()
    }

    pub(super) fn for_each_link(&self, mut act: impl FnMut(&Link)) {
        for pool in self.all_pools() {
            pool.links.borrow().iter().for_each(|link| act(link));
        }
    }
}

//! Pools of shared links, one per link key and lane, and the choice of a link for the next requests.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use super::cluster::stream::{Patience, SpareStreams};
use super::dial::LinkKey;
use super::link::{BACKLOG_MAX, Link};
use super::links::{Links, Unavailable};
use super::reach::Pick;

/// Pending replies at which another link is preferred or opened.
const BUSY_REPLIES: u64 = 1024;
/// Unwritten request bytes at which another link is preferred or opened.
const BUSY_BACKLOG: usize = 16 << 10;
/// Links beyond `links.shared` that a pool may open while all its links are stuck.
const SPARE: usize = 2;

const _: () = assert!(BUSY_BACKLOG < BACKLOG_MAX);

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
    pub(super) fn of(key: LinkKey) -> Rc<Pool> {
        Pool::in_one(key, Lane::Data)
    }

    fn in_one(key: LinkKey, lane: Lane) -> Rc<Pool> {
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

    pub fn in_lane(&self) -> Lane {
        self.lane
    }

    /// Whether at least one link is open.
    pub fn is_open(&self) -> bool {
        self.links.borrow().iter().any(|link| link.is_open())
    }

    /// The pool with the same key in `lane`. `self` must be in [`Lane::Data`].
    pub fn lane(self: &Rc<Self>, lane: Lane) -> Rc<Pool> {
        let beside = match lane {
            Lane::Data => return self.clone(),
            Lane::Scripts => &self.scripts,
            Lane::Locks => &self.locks,
            Lane::Replicas => &self.replicas,
        };
        beside.get_or_init(|| Pool::in_one(self.key.clone(), lane)).clone()
    }

    fn beside(&self) -> impl Iterator<Item = &Rc<Pool>> {
        self.scripts.get().into_iter().chain(self.locks.get()).chain(self.replicas.get())
    }

    /// Retires links that have been idle for `limit`. Returns `false` if the pool can be dropped.
    pub(super) fn close_idle(self: &Rc<Self>, limit: Duration) -> bool {
        self.streams.clear();
        self.links.borrow_mut().retain(|link| {
            let is_idle = link.owed_replies() == 0 && link.last_used().elapsed() > limit;
            if is_idle {
                link.retire();
            }
            link.is_usable()
        });
        let is_beside_needed = self.beside().filter(|pool| pool.close_idle(limit)).count() > 0;
        // Keep a pool that a session still references, or the session would use a pool that is missing from the table.
        is_beside_needed || Rc::strong_count(self) > 1 || !self.links.borrow().is_empty()
    }

    /// The first accepted link that is not busy, with `true`; otherwise the least busy one, with `false`.
    fn calmest(&self, takes: impl Fn(&Link) -> bool) -> Option<(Rc<Link>, bool)> {
        let mut links = self.links.borrow_mut();
        links.retain(|link| link.is_usable());
        let mut calmest: Option<&Rc<Link>> = None;
        for link in links.iter().filter(|link| takes(link)) {
            if link.owed_replies() < BUSY_REPLIES && link.backlog() < BUSY_BACKLOG && !link.is_stuck() {
                return Some((link.clone(), true));
            }
            let burden = |link: &Link| (link.is_stuck(), link.backlog(), link.owed_replies());
            if calmest.is_none_or(|calmest| burden(link) < burden(calmest)) {
                calmest = Some(link);
            }
        }
        calmest.map(|link| (link.clone(), false))
    }

    fn has_room(&self, shared: usize) -> bool {
        let links = self.links.borrow();
        let spare = if links.iter().all(|link| link.is_stuck()) { SPARE } else { 0 };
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
            return Ok(Link::over(&self.alarm, cluster.stream(pool, Patience::None)));
        }
        let calmest = match pool.calmest(Link::is_usable) {
            Some((link, true)) => return Ok(link),
            calmest => calmest.map(|(link, _)| link),
        };
        let away = self.away();
        match (calmest, away) {
            (Some(calmest), away) if away.is_some() || !pool.has_room(self.settings.shared) => Ok(calmest),
            (_, None) => Ok(self.add_link(pool)),
            (_, Some(why)) => Err(Unavailable(why)),
        }
    }

    /// Like [`Links::pick`], but reports a connecting link separately. The caller can wait for it, and loses no request if connecting
    /// fails.
    pub fn pick_open(self: &Rc<Self>, pool: &Rc<Pool>) -> Pick {
        if let Some(cluster) = self.cluster() {
            return Pick::Open(Link::over(&self.alarm, cluster.stream(pool, Patience::Holds)));
        }
        let calmest = match pool.calmest(Link::is_open) {
            Some((link, true)) => return Pick::Open(link),
            calmest => calmest.map(|(link, _)| link),
        };
        let away = self.away();
        let dialling = pool.links.borrow().iter().find(|link| !link.is_open()).cloned();
        match (calmest, dialling, away) {
            (Some(calmest), dialling, away) => {
                if dialling.is_none() && away.is_none() && pool.has_room(self.settings.shared) {
                    self.add_link(pool);
                }
                Pick::Open(calmest)
            }
            (None, Some(dialling), _) => Pick::Dialling(dialling),
            (None, None, Some(why)) => Pick::Away(Unavailable(why)),
            (None, None, None) => Pick::Dialling(self.add_link(pool)),
        }
    }

    pub(super) fn add_link(self: &Rc<Self>, pool: &Rc<Pool>) -> Rc<Link> {
        let link = self.open(pool.key.clone());
        pool.links.borrow_mut().push(link.clone());
        link
    }

    /// Opens an extra link for new requests if all links of `pool` are stuck.
    pub(super) fn go_around(self: &Rc<Self>, pool: &Rc<Pool>) {
        if pool.is_stuck() && pool.has_room(self.settings.shared) && self.away().is_none() {
            self.add_link(pool);
        }
    }

    /// All pools, in all lanes.
    pub(super) fn all_pools(&self) -> Vec<Rc<Pool>> {
        let pools = self.pools.borrow();
        pools.values().flat_map(|pool| std::iter::once(pool).chain(pool.beside())).cloned().collect()
    }

    pub(super) fn each_link(&self, mut act: impl FnMut(&Link)) {
        for pool in self.all_pools() {
            pool.links.borrow().iter().for_each(|link| act(link));
        }
    }
}

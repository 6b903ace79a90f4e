//! Kills connections that were abandoned with pending replies. Their requests may still be buffered in the kernel, a proxy or a stalled
//! server, and could run long after the caller got an error. The next new link therefore sends `CLIENT KILL` before anything else. After
//! that, each lost request has either run or never will.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use tokio::sync::{Mutex, Notify};

use super::dial::{DialError, Dialled, is_busy};
use super::link::Link;
use crate::protocol::args::encode_command;
use crate::protocol::frame::{Value, decode};
use crate::testing::injected_bug;

/// Maximum lost connections remembered per worker. The oldest are dropped first.
const LOST_MAX: usize = 1024;

/// Identifies a connection for `CLIENT KILL`. A client ID is valid only within one run of one server.
pub struct Trail {
    upstream_id: u64,
    run_id: Rc<[u8]>,
    /// The connection has been killed upstream, or cannot be killed.
    is_over: Cell<bool>,
    lost: Weak<LostLinks>,
}

impl Trail {
    /// Schedules a kill, because the connection was abandoned with pending replies.
    pub fn is_lost(self: &Rc<Self>) {
        let Some(lost) = self.lost.upgrade().filter(|_| !self.is_over.get()) else { return };
        let mut trails = lost.trails.borrow_mut();
        if trails.len() == LOST_MAX {
            trails.pop_front();
        }
        trails.push_back(self.clone());
        lost.bell.notify_one();
    }

    /// Records that `link` has been silent for too long since `read_count`. It is killed as soon as another link shows that the upstream
    /// responds.
    pub fn is_doubted(self: &Rc<Self>, link: &Rc<Link>, heard: u64) {
        let Some(lost) = self.lost.upgrade() else { return };
        let mut doubts = lost.doubts.borrow_mut();
        if doubts.iter().any(|doubt| Rc::ptr_eq(&doubt.trail, self)) {
            return;
        }
        doubts.push(SilentLink { trail: self.clone(), link: Rc::downgrade(link), heard });
        lost.bell.notify_one();
    }
}

/// A link that is suspected of being lost.
struct SilentLink {
    trail: Rc<Trail>,
    link: Weak<Link>,
    heard: u64,
}

impl SilentLink {
    fn link(&self) -> Option<Rc<Link>> {
        self.link.upgrade().filter(|link| link.is_silent_since(self.heard))
    }
}

/// One worker's lost and suspect links.
#[derive(Default)]
pub struct LostLinks {
    trails: RefCell<VecDeque<Rc<Trail>>>,
    doubts: RefCell<Vec<SilentLink>>,
    /// Lets one link at a time send the kills. Other new links wait for it.
    turn: Mutex<()>,
    bell: Notify,
    has_complained: Cell<bool>,
}

impl LostLinks {
    /// Creates the kill handle for a new connection; `None` if its client ID or run ID is unknown.
    pub fn trail(self: &Rc<Self>, dialled: &Dialled) -> Option<Rc<Trail>> {
        let run_id = dialled.run_id.clone()?;
        let (upstream_id, lost) = (dialled.upstream_id, Rc::downgrade(self));
        (upstream_id > 0).then(|| Rc::new(Trail { upstream_id, run_id, is_over: Cell::new(false), lost }))
    }

    /// Drops suspects that have received data again, and returns whether any link remains to be killed.
    pub fn are_there(&self) -> bool {
        self.doubts.borrow_mut().retain(|doubt| doubt.link().is_some());
        (!self.trails.borrow().is_empty() || !self.doubts.borrow().is_empty()) && !injected_bug("lost-link-not-killed")
    }

    /// Resolves when a lost or suspect link is added.
    pub async fn come(&self) {
        self.bell.notified().await;
    }

    /// Kills all lost links through `connection`, which must be new and otherwise unused. Any reply, even an error, removes them from the
    /// list, because nothing more can be done. After `-BUSY`, which is temporary, they are kept for a later link.
    pub async fn end<'a>(&self, over: impl Future<Output = Result<Over<'a>, DialError>>) -> Result<(), DialError> {
        let _turn = self.turn.lock().await;
        if !self.are_there() {
            return Ok(());
        }
        let mut over = match over.await {
            Ok(over) => over,
            Err(DialError::Refused(line)) if is_busy(&line) => return Ok(()),
            Err(DialError::Refused(line)) => {
                self.complain(&String::from_utf8_lossy(&line));
                self.forget(|_| true);
                return Ok(());
            }
            Err(why) => return Err(why),
        };
        let dialled = over.dialled();
        if dialled.is_busy {
            return Ok(());
        }
        // Collect the suspects as late as possible, so that links that were only slow have received their replies.
        let trails: Vec<Rc<Trail>> = self.trails.borrow().iter().cloned().collect();
        let silent: Vec<(Rc<Trail>, Rc<Link>)> =
            self.doubts.borrow().iter().filter_map(|doubt| Some((doubt.trail.clone(), doubt.link()?))).collect();
        let all: Vec<&Rc<Trail>> = trails.iter().chain(silent.iter().map(|(trail, _)| trail)).collect();
        // Client IDs are per server, and start over with each server run.
        let same: Vec<&Rc<Trail>> =
            all.iter().copied().filter(|trail| dialled.run_id.as_ref() == Some(&trail.run_id) || injected_bug("kill-client-id-of-other-run")).collect();
        let held = held_back(dialled, &silent).await?;
        let same: Vec<&Rc<Trail>> = same.into_iter().filter(|trail| !held.contains(&trail.upstream_id)).collect();
        let mut request = Vec::new();
        for trail in &same {
            encode_command(&[&b"CLIENT"[..], b"KILL", b"ID", trail.upstream_id.to_string().as_bytes()], &mut request);
        }
        let mut are_ended = dialled.run_id.is_some();
        for reply in dialled.ask(&request, same.len()).await? {
            match decode(&reply) {
                Ok(Value::Error(line)) if is_busy(line) => return Ok(()),
                Ok(Value::Error(line)) => {
                    are_ended = false;
                    self.complain(&String::from_utf8_lossy(line));
                }
                reply => tracing::debug!(?reply, "killed a lost link that had unanswered requests"),
            }
        }
        if dialled.run_id.is_none() {
            self.complain("INFO server has no run_id");
        }
        let is_held = |trail: &Rc<Trail>| held.contains(&trail.upstream_id);
        all.iter().filter(|trail| !is_held(trail)).for_each(|trail| trail.is_over.set(true));
        for (trail, link) in &silent {
            match is_held(trail) {
                true => link.is_held_upstream(),
                false if are_ended => link.give_up("the upstream did not answer on this link"),
                false => {}
            }
        }
        self.forget(|trail| trail.is_over.get());
        self.doubts.borrow_mut().retain(|doubt| !is_held(&doubt.trail));
        Ok(())
    }

    fn forget(&self, which: impl Fn(&Trail) -> bool) {
        self.trails.borrow_mut().retain(|trail| !which(trail));
        self.doubts.borrow_mut().retain(|doubt| !which(&doubt.trail));
    }

    fn complain(&self, why: &str) {
        if !self.has_complained.replace(true) {
            tracing::warn!(
                upstream = why,
                "could not kill a lost link upstream (CLIENT KILL, INFO): its requests may still run; see 'Upstream \
                 permissions' in docs/operations.md"
            );
        }
    }
}

/// Returns the IDs of the silent connections that `CLIENT LIST` shows as blocked (`CLIENT PAUSE`). Their requests have arrived and will be
/// answered.
async fn held_back(dialled: &mut Dialled, silent: &[(Rc<Trail>, Rc<Link>)]) -> Result<Vec<u64>, DialError> {
    let of_this_server = silent.iter().filter(|(trail, _)| dialled.run_id.as_ref() == Some(&trail.run_id));
    let ids: Vec<String> = of_this_server.map(|(trail, _)| trail.upstream_id.to_string()).collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let words: Vec<&[u8]> =
        [&b"CLIENT"[..], b"LIST", b"ID"].into_iter().chain(ids.iter().map(String::as_bytes)).collect();
    let mut request = Vec::new();
    encode_command(&words, &mut request);
    let reply = dialled.ask(&request, 1).await?.concat();
    let list = match decode(&reply) {
        Ok(value) => value.as_bytes().unwrap_or_default().to_vec(),
        Err(_) => Vec::new(),
    };
    let is_blocked = |line: &&str| {
        line.split(' ').any(|field| field.strip_prefix("flags=").is_some_and(|flags| flags.contains('b')))
    };
    let id = |line: &str| line.split(' ').find_map(|field| field.strip_prefix("id=")?.parse().ok());
    Ok(String::from_utf8_lossy(&list).lines().filter(is_blocked).filter_map(id).collect())
}

/// The connection that sends `CLIENT KILL`.
pub enum Over<'a> {
    /// A connection that was opened for another purpose.
    AtHand(&'a mut Dialled),
    /// A connection that was opened only for the kill.
    Own(Box<Dialled>),
}

impl Over<'_> {
    fn dialled(&mut self) -> &mut Dialled {
        match self {
            Over::AtHand(dialled) => dialled,
            Over::Own(dialled) => dialled,
        }
    }
}

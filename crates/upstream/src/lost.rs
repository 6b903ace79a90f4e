//! Kills connections that were abandoned with pending replies. Their requests may still be buffered in the kernel, a proxy or a stalled
//! server, and could run long after the caller got an error. The next new link therefore sends `CLIENT KILL` before anything else. After
//! that, each lost request has either run or never will.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use tokio::sync::{Mutex, Notify};

use super::connect::{ConnectError, ConnectedLink, is_busy};
use super::link::Link;
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};

/// Maximum lost connections remembered per worker. The oldest are dropped first.
const LOST_LINKS_MAX: usize = 1024;

/// Identifies a connection for `CLIENT KILL`. A client ID is valid only within one run of one server.
pub struct KillHandle {
    upstream_id: u64,
    run_id: Rc<[u8]>,
    /// The connection has been killed upstream, or cannot be killed.
    is_resolved: Cell<bool>,
    lost: Weak<LostLinks>,
}

impl KillHandle {
    /// Schedules a kill, because the connection was abandoned with pending replies.
    pub fn mark_lost(self: &Rc<Self>) {
        let Some(lost) = self.lost.upgrade().filter(|_| !self.is_resolved.get()) else { return };
        let mut kill_handles = lost.kill_handles.borrow_mut();
        if kill_handles.len() == LOST_LINKS_MAX {
            kill_handles.pop_front();
        }
        kill_handles.push_back(self.clone());
        lost.added.notify_one();
    }

    /// Records that `link` has been silent for too long since `read_count`. It is killed as soon as another link shows that the upstream
    /// responds.
    pub fn mark_suspect(self: &Rc<Self>, link: &Rc<Link>, read_count: u64) {
        let Some(lost) = self.lost.upgrade() else { return };
        let mut suspects = lost.suspects.borrow_mut();
        if suspects.iter().any(|suspect| Rc::ptr_eq(&suspect.kill_handle, self)) {
            return;
        }
        suspects.push(SilentLink { kill_handle: self.clone(), link: Rc::downgrade(link), read_count });
        lost.added.notify_one();
    }
}

/// A link that is suspected of being lost.
struct SilentLink {
    kill_handle: Rc<KillHandle>,
    link: Weak<Link>,
    read_count: u64,
}

impl SilentLink {
    fn link(&self) -> Option<Rc<Link>> {
        self.link.upgrade().filter(|link| link.is_silent_since(self.read_count))
    }
}

/// One worker's lost and suspect links.
#[derive(Default)]
pub struct LostLinks {
    kill_handles: RefCell<VecDeque<Rc<KillHandle>>>,
    suspects: RefCell<Vec<SilentLink>>,
    /// Lets one link at a time send the kills. Other new links wait for it.
    kill_lock: Mutex<()>,
    added: Notify,
    has_warned: Cell<bool>,
}

impl LostLinks {
    /// Creates the kill handle for a new connection; `None` if its client ID or run ID is unknown.
    pub fn kill_handle(self: &Rc<Self>, connected: &ConnectedLink) -> Option<Rc<KillHandle>> {
        let run_id = connected.run_id.clone()?;
        let (upstream_id, lost) = (connected.upstream_id, Rc::downgrade(self));
        (upstream_id > 0).then(|| Rc::new(KillHandle { upstream_id, run_id, is_resolved: Cell::new(false), lost }))
    }

    /// Drops suspects that have received data again, and returns whether any link remains to be killed.
    pub fn prune_and_check_pending(&self) -> bool {
        self.suspects.borrow_mut().retain(|suspect| suspect.link().is_some());
        (!self.kill_handles.borrow().is_empty() || !self.suspects.borrow().is_empty())
            && !injected_bug("lost-link-not-killed")
    }

    /// Resolves when a lost or suspect link is added.
    pub async fn wait_for_new(&self) {
        self.added.notified().await;
    }

    /// Kills all lost links through `connection`, which must be new and otherwise unused. Any reply, even an error, removes them from the
    /// list, because nothing more can be done. After `-BUSY`, which is temporary, they are kept for a later link.
    pub async fn kill_all<'a>(
        &self,
        connection: impl Future<Output = Result<KillConnection<'a>, ConnectError>>,
    ) -> Result<(), ConnectError> {
        let _guard = self.kill_lock.lock().await;
        if !self.prune_and_check_pending() {
            return Ok(());
        }
        let mut connection = match connection.await {
            Ok(connection) => connection,
            Err(ConnectError::Refused(line)) if is_busy(&line) => return Ok(()),
            Err(ConnectError::Refused(line)) => {
                self.warn_once(&String::from_utf8_lossy(&line));
                self.forget(|_| true);
                return Ok(());
            }
            Err(why) => return Err(why),
        };
        let connected = connection.connected();
        if connected.is_busy {
            return Ok(());
        }
        // Collect the suspects as late as possible, so that links that were only slow have received their replies.
        let kill_handles: Vec<Rc<KillHandle>> = self.kill_handles.borrow().iter().cloned().collect();
        let silent: Vec<(Rc<KillHandle>, Rc<Link>)> = self
            .suspects
            .borrow()
            .iter()
            .filter_map(|suspect| Some((suspect.kill_handle.clone(), suspect.link()?)))
            .collect();
        let all: Vec<&Rc<KillHandle>> =
            kill_handles.iter().chain(silent.iter().map(|(kill_handle, _)| kill_handle)).collect();
        // Client IDs are per server, and start over with each server run.
        let same_run: Vec<&Rc<KillHandle>> = all
            .iter()
            .copied()
            .filter(|kill_handle| {
                connected.run_id.as_ref() == Some(&kill_handle.run_id) || injected_bug("kill-client-id-of-other-run")
            })
            .collect();
        let held = find_blocked_ids(connected, &silent).await?;
        let same_run: Vec<&Rc<KillHandle>> =
            same_run.into_iter().filter(|kill_handle| !held.contains(&kill_handle.upstream_id)).collect();
        let mut request = Vec::new();
        for kill_handle in &same_run {
            encode_command(
                &[&b"CLIENT"[..], b"KILL", b"ID", kill_handle.upstream_id.to_string().as_bytes()],
                &mut request,
            );
        }
        let mut are_killed = connected.run_id.is_some();
        for reply in connected.request(&request, same_run.len()).await? {
            match decode(&reply) {
                Ok(Value::Error(line)) if is_busy(line) => return Ok(()),
                Ok(Value::Error(line)) => {
                    are_killed = false;
                    self.warn_once(&String::from_utf8_lossy(line));
                }
                reply => tracing::debug!(?reply, "killed a lost link that had unanswered requests"),
            }
        }
        if connected.run_id.is_none() {
            self.warn_once("INFO server has no run_id");
        }
        let is_held = |kill_handle: &Rc<KillHandle>| held.contains(&kill_handle.upstream_id);
        all.iter()
            .filter(|kill_handle| !is_held(kill_handle))
            .for_each(|kill_handle| kill_handle.is_resolved.set(true));
        for (kill_handle, link) in &silent {
            match is_held(kill_handle) {
                true => link.mark_held_upstream(),
                false if are_killed => link.abort("the upstream did not answer on this link"),
                false => {}
            }
        }
        self.forget(|kill_handle| kill_handle.is_resolved.get());
        self.suspects.borrow_mut().retain(|suspect| !is_held(&suspect.kill_handle));
        Ok(())
    }

    fn forget(&self, predicate: impl Fn(&KillHandle) -> bool) {
        self.kill_handles.borrow_mut().retain(|kill_handle| !predicate(kill_handle));
        self.suspects.borrow_mut().retain(|suspect| !predicate(&suspect.kill_handle));
    }

    fn warn_once(&self, why: &str) {
        if !self.has_warned.replace(true) {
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
async fn find_blocked_ids(
    connected: &mut ConnectedLink,
    silent: &[(Rc<KillHandle>, Rc<Link>)],
) -> Result<Vec<u64>, ConnectError> {
    let same_run = silent.iter().filter(|(kill_handle, _)| connected.run_id.as_ref() == Some(&kill_handle.run_id));
    let ids: Vec<String> = same_run.map(|(kill_handle, _)| kill_handle.upstream_id.to_string()).collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let args: Vec<&[u8]> =
        [&b"CLIENT"[..], b"LIST", b"ID"].into_iter().chain(ids.iter().map(String::as_bytes)).collect();
    let mut request = Vec::new();
    encode_command(&args, &mut request);
    let reply = connected.request(&request, 1).await?.concat();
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
pub enum KillConnection<'a> {
    /// A connection that was opened for another purpose.
    Borrowed(&'a mut ConnectedLink),
    /// A connection that was opened only for the kill.
    Owned(Box<ConnectedLink>),
}

impl KillConnection<'_> {
    fn connected(&mut self) -> &mut ConnectedLink {
        match self {
            KillConnection::Borrowed(connected) => connected,
            KillConnection::Owned(connected) => connected,
        }
    }
}

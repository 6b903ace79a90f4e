//! Node membership. After subscribing, a node announces itself on `lockgate:nodes`, and each peer replies on that node's own channel. Nodes
//! with peers send heartbeats, and a peer that is silent for the node timeout is declared dead. A lone node sends nothing once it has
//! received its own announcement. No membership state is stored upstream.
//!
//! A peer counts as alive only after it has addressed this node's current subscription, and its sequence numbers must increase. So a
//! replayed message cannot revive a dead node, remove a live one or repeat a request.

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, oneshot};

use super::lost_nodes::LostNodes;
use super::peers::Talk;
use super::presence::{Load, Peer, SaidByNode, presence};
use super::seal::{Addressee, Letter, Seal, Unsealed};
use crate::domain::{FastMap, Moment};

/// The channel for announcements and heartbeats.
pub const CHANNEL: &[u8] = b"lockgate:nodes";

/// Most peers. Further nodes are ignored.
const NODES_MAX: usize = 256;
/// The longest valid node ID, in bytes.
const NAME_MAX: usize = 256;
/// Least time between log lines about messages with an invalid MAC, in ms.
const STRANGER_SAID_EVERY_MS: u64 = 60_000;

/// This node's identity and timing settings.
#[derive(Debug)]
pub struct Me {
    pub id: Arc<str>,
    /// Distinguishes restarts under the same ID. Increases with each restart.
    pub instance: u64,
    /// Unix time in ms.
    pub started_at_ms: u64,
    /// The address that clients connect to.
    pub address: Arc<str>,
    pub heartbeat_ms: u64,
    /// A peer that is silent for this long is declared dead.
    pub timeout_ms: u64,
}

/// The input for the housekeeping task's decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Duty {
    pub has_peers: bool,
    pub is_led: bool,
    pub leads: bool,
    /// A dead node may have left registrations behind.
    pub must_clean: bool,
}

/// This node's view of its peers and of the leader.
#[derive(Debug)]
pub struct Nodes {
    pub me: Me,
    circle: Mutex<Circle>,
    seal: Seal,
    last_number: AtomicU64,
    pub talk: Talk,
    /// Wakes the housekeeping task.
    pub duty: Notify,
    is_leaving: AtomicBool,
    /// Notified when this node starts to shut down.
    pub leaves: Notify,
    must_speak: AtomicBool,
    is_in_use: AtomicBool,
    /// This node has been asked to give up leadership.
    must_elect: AtomicBool,
    /// The run ID of the last node that was logged for having this node's ID.
    namesake: AtomicU64,
}

#[derive(Debug)]
struct Circle {
    peers: FastMap<Arc<str>, Peer>,
    /// The last sequence number of each departed peer, by ID and run ID, to reject replays. When the map is full, it is cleared and
    /// `subscription_id` changes, which invalidates all earlier messages.
    gone: FastMap<(Arc<str>, u64), u64>,
    lost: LostNodes,
    /// Identifies the current subscription, and only increases. An introduction must quote it.
    hearing: u64,
    /// The start of the current uninterrupted subscription.
    hears_since: Option<Moment>,
    /// The start of the current rate-limit window, and the number of introductions in it.
    introduced: (Moment, usize),
    /// When a message last failed verification, and when that was last logged.
    stranger: Option<(Moment, Moment)>,
    /// When this node last received its own message.
    echoed: Option<Moment>,
    /// This node has not received its own message since it subscribed or declared a peer dead.
    must_announce: bool,
    /// The end and the start of this node's leadership.
    leads: Option<(Moment, Moment)>,
    must_clean: bool,
    /// The cleanup after startup is still pending. It waits until there are peers or locks are used.
    has_to_look_once: bool,
    /// Pending `LOCK.CLEANUP` calls.
    clean_ups: Vec<oneshot::Sender<Result<u64, String>>>,
}

/// What the caller must do after a node message.
#[derive(Debug, PartialEq, Eq)]
pub enum News<'a> {
    None,
    /// Send an introduction to the sender.
    Introduce(Introduction),
    /// Handle an RPC request or response from a live peer.
    Talk {
        from: &'a str,
        body: &'a [u8],
    },
}

/// The recipient of an introduction.
#[derive(Debug, PartialEq, Eq)]
pub struct Introduction {
    /// The recipient's node ID.
    pub to: Arc<str>,
    /// The subscription ID that the recipient announced.
    hearing: u64,
    /// If `false`, the recipient must introduce itself in return.
    knows: bool,
}

impl Nodes {
    pub fn new(me: Me, seal: Seal) -> Self {
        let circle = Circle {
            peers: FastMap::default(),
            gone: FastMap::default(),
            lost: LostNodes::default(),
            hearing: me.instance,
            hears_since: None,
            introduced: (Moment::default(), 0),
            stranger: None,
            echoed: None,
            must_announce: false,
            leads: None,
            must_clean: false,
            has_to_look_once: true,
            clean_ups: Vec::new(),
        };
        let talk = Talk::new(me.instance);
        Nodes {
            me,
            circle: Mutex::new(circle),
            seal,
            last_number: AtomicU64::new(0),
            talk,
            duty: Notify::new(),
            is_leaving: AtomicBool::new(false),
            leaves: Notify::new(),
            must_speak: AtomicBool::new(false),
            is_in_use: AtomicBool::new(false),
            must_elect: AtomicBool::new(false),
            namesake: AtomicU64::new(0),
        }
    }

    // Outgoing messages. They must be published in the order of their creation.

    /// Builds a signed broadcast; `kind` is `alive` or `bye`.
    pub fn presence(&self, word: &str, load: Load, now: Moment) -> Vec<u8> {
        let leads = self.lock().is_leader(now);
        self.sign(None, &presence(&self.me, word, load, leads, false))
    }

    /// Builds a signed introduction for one node.
    pub fn introduce(&self, whom: &Introduction, load: Load, now: Moment) -> Vec<u8> {
        let leads = self.lock().is_leader(now);
        let to = Addressee { id: &whom.to, hearing: whom.hearing };
        self.sign(Some(to), &presence(&self.me, "meet", load, leads, whom.knows))
    }

    /// Signs an RPC message for the peer `to`. `None` if that peer is not alive.
    pub fn tell(&self, to: &str, body: &[u8]) -> Option<Vec<u8>> {
        let hearing = self.lock().peers.get(to)?.hearing;
        Some(self.sign(Some(Addressee { id: to, hearing }), body))
    }

    fn sign(&self, to: Option<Addressee<'_>>, body: &[u8]) -> Vec<u8> {
        let hearing = self.lock().hearing;
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        self.seal.close(&Letter { from: &self.me.id, instance: self.me.instance, hearing, number, to, body })
    }

    // Incoming messages.

    /// Verifies and handles a message from one of the node channels.
    pub fn heard<'a>(&self, message: &'a [u8], now: Moment) -> News<'a> {
        let letter = match self.seal.open(message) {
            Ok(letter) => letter,
            Err(why) => {
                self.heard_a_stranger(why, now);
                return News::None;
            }
        };
        let is_name = letter.from.len() <= NAME_MAX && !letter.from.contains(char::is_control);
        let is_for_me = letter.to.is_none_or(|to| *to.id == *self.me.id);
        if !is_name || !is_for_me {
            return News::None;
        }
        let said = SaidByNode::read(letter.body);
        if *letter.from == *self.me.id {
            return self.heard_my_name(&letter, &said, now);
        }
        match (letter.to, said.word) {
            (None, b"alive") => self.heard_that_it_lives(&letter, &said, now),
            (None, b"bye") => self.heard_that_it_leaves(&letter),
            (Some(_), b"meet") => self.met(&letter, &said, now),
            (Some(_), _) => match self.lock().peers.get_mut(letter.from) {
                Some(peer) if peer.is_next(&letter) => {
                    peer.has_sent(&letter, now);
                    News::Talk { from: letter.from, body: letter.body }
                }
                // The sender has not been introduced yet, or the message is a replay.
                _ => News::None,
            },
            (None, _) => News::None,
        }
    }

    fn heard_that_it_lives<'a>(&self, letter: &Letter<'a>, said: &SaidByNode<'_>, now: Moment) -> News<'a> {
        let mut circle = self.lock();
        let Some(known) = circle.peers.get_mut(letter.from).filter(|peer| peer.instance >= letter.instance) else {
            return circle.introduces(letter, false, now, &self.me);
        };
        if known.is_next(letter) {
            let hears_anew = known.hearing != letter.hearing;
            *known = said.peer(letter, now, Some(known));
            // A peer that has resubscribed needs a new introduction from every node.
            return if hears_anew { circle.introduces(letter, true, now, &self.me) } else { News::None };
        }
        let is_to_be_met = known.instance == letter.instance && known.number < letter.number;
        if is_to_be_met { circle.introduces(letter, false, now, &self.me) } else { News::None }
    }

    fn heard_that_it_leaves<'a>(&self, letter: &Letter<'a>) -> News<'a> {
        let mut circle = self.lock();
        if let Some(peer) = circle.peers.get(letter.from).filter(|peer| peer.is_next(letter)) {
            tracing::info!(node = %letter.from, "a node has left");
            // The peer answered its waiters at shutdown, but may have failed to remove their registrations.
            circle.must_clean |= peer.load.waiters > 0;
            circle.forgets(letter.from);
            drop(circle);
            self.duty.notify_one();
        }
        News::None
    }

    /// Handles an introduction. If it addresses the current subscription, its sender counts as alive.
    fn met<'a>(&self, letter: &Letter<'a>, said: &SaidByNode<'_>, now: Moment) -> News<'a> {
        let mut circle = self.lock();
        if circle.is_recorded(letter) {
            return News::None;
        }
        let is_crowded = circle.peers.len() >= NODES_MAX;
        match circle.peers.entry(letter.from.into()) {
            // The message is from an earlier run of the peer, or a replay.
            Entry::Occupied(known) if known.get().instance > letter.instance => return News::None,
            Entry::Occupied(known) if known.get().is_same_life_before(letter) => return News::None,
            Entry::Occupied(mut known) => {
                let before = Some(known.get()).filter(|peer| peer.instance == letter.instance);
                let peer = said.peer(letter, now, before);
                known.insert(peer);
            }
            Entry::Vacant(_) if is_crowded => return News::None,
            Entry::Vacant(place) => {
                let peer = said.peer(letter, now, None);
                complain_or_tell(letter.from, &peer);
                place.insert(peer);
                circle.lost.remove(letter.from);
                self.duty.notify_one();
            }
        }
        if said.knows() { News::None } else { circle.introduces(letter, true, now, &self.me) }
    }

    fn heard_my_name<'a>(&self, letter: &Letter<'a>, said: &SaidByNode<'_>, now: Moment) -> News<'a> {
        let mut circle = self.lock();
        if letter.instance == self.me.instance {
            if letter.hearing == circle.hearing {
                circle.echoed = Some(now);
                circle.must_announce = false;
            }
            return News::None;
        }
        if said.word != b"meet" || circle.is_recorded(letter) {
            // Challenge the sender: a live node with the same ID will reply, but a replay of an earlier run will not.
            return circle.introduces(letter, false, now, &self.me);
        }
        if self.namesake.swap(letter.instance, Ordering::Relaxed) != letter.instance {
            tracing::error!(
                id = %self.me.id, address = %said.address(),
                "another node has the same ID; make nodes.id unique, or remove it"
            );
        }
        if said.knows() { News::None } else { circle.introduces(letter, true, now, &self.me) }
    }

    /// Records and logs a message that failed verification, from a client or from a node with another secret.
    fn heard_a_stranger(&self, why: Unsealed, now: Moment) {
        let mut circle = self.lock();
        let said = circle.stranger.map(|(_, said)| said);
        let is_to_be_said = said.is_none_or(|said| said.plus_ms(STRANGER_SAID_EVERY_MS) <= now);
        circle.stranger = Some((now, said.filter(|_| !is_to_be_said).unwrap_or(now)));
        drop(circle);
        match why {
            _ if !is_to_be_said => {}
            Unsealed::Forged => tracing::error!(
                "ignoring a node message that is not signed with this node's nodes.secret; use the same nodes.secret \
                 on all nodes (the default is derived from the upstream's password), and do not let clients publish \
                 on lockgate:*"
            ),
            Unsealed::Newer(form) => tracing::error!(
                form,
                "a newer node uses an unsupported message format; run only consecutive Lockgate versions together"
            ),
        }
    }

    /// Starts a new subscription ID, which invalidates messages addressed to the old one. `now_us` is Unix time in µs.
    pub fn subscribes(&self, now_us: u64) {
        let mut circle = self.lock();
        circle.hearing = now_us.max(circle.hearing + 1);
        circle.echoed = None;
        circle.must_announce = true;
        circle.peers.values_mut().for_each(Peer::is_to_be_met_again);
    }

    /// The largest lead of any peer's fences over the upstream's clock, in µs.
    pub fn ahead_us(&self) -> u64 {
        self.lock().peers.values().map(|peer| peer.load.ahead_us).max().unwrap_or(0)
    }

    /// The highest fence that any peer has seen.
    pub fn fence(&self) -> u64 {
        self.lock().peers.values().map(|peer| peer.load.fence).max().unwrap_or(0)
    }

    /// Starts failure detection once the subscription is confirmed.
    pub fn hears(&self, now: Moment) {
        self.lock().hears_since.get_or_insert(now);
    }

    /// Suspends failure detection until the subscription is restored.
    pub fn is_deaf(&self) {
        let mut circle = self.lock();
        circle.hears_since = None;
        circle.echoed = None;
    }

    /// Declares dead the peers that had been silent for the node timeout at `sent_at`, and returns whether there were any. `sent_at` is the
    /// send time of a request that the upstream has answered, so all earlier messages have been read, even if this node was paused.
    pub fn judge(&self, asked: Moment) -> bool {
        let mut circle = self.lock();
        let Some(since) = circle.hears_since else { return false };
        let timeout_ms = self.me.timeout_ms;
        let dead: Vec<Arc<str>> = circle
            .peers
            .iter()
            .filter(|(_, peer)| peer.heard.max(since).plus_ms(timeout_ms) <= asked)
            .map(|(id, _)| id.clone())
            .collect();
        for id in &dead {
            tracing::warn!(node = %id, timeout_ms, "a node missed its heartbeats and is considered dead");
            circle.forgets(id);
            circle.lost.insert(id.clone(), asked);
        }
        if !dead.is_empty() {
            circle.must_clean = true;
            circle.must_announce = true;
            drop(circle);
            self.duty.notify_one();
        }
        !dead.is_empty()
    }

    /// How many nodes recently missed their heartbeats and have not returned. A node that shuts down is not one of them.
    pub fn lost_count(&self, now: Moment) -> usize {
        self.lock().lost.count(now)
    }

    /// The earliest time at which a peer times out if it stays silent.
    pub fn judged_at(&self) -> Option<Moment> {
        let circle = self.lock();
        let since = circle.hears_since?;
        circle.peers.values().map(|peer| peer.heard.max(since).plus_ms(self.me.timeout_ms)).min()
    }

    /// Whether this node receives its own messages, which shows that pub/sub works.
    pub fn can_talk(&self, now: Moment) -> bool {
        self.lock().can_talk(now, self.me.timeout_ms)
    }

    /// The live peers, sorted by ID.
    pub fn peers(&self) -> Vec<(Arc<str>, Peer)> {
        let circle = self.lock();
        let mut peers: Vec<_> = circle.peers.iter().map(|(id, peer)| (id.clone(), peer.clone())).collect();
        drop(circle);
        peers.sort_by(|a, b| a.0.cmp(&b.0));
        peers
    }

    /// The bit mask of event kinds that the peers' clients subscribe to.
    pub fn listening(&self) -> u8 {
        self.lock().peers.values().fold(0, |mask, peer| mask | peer.load.listens)
    }

    pub fn came_after_this(&self, id: &str) -> bool {
        self.lock().peers.get(id).is_some_and(|peer| peer.started_at_ms >= self.me.started_at_ms)
    }

    /// The IDs of the live peers.
    pub fn names(&self) -> BTreeSet<Arc<str>> {
        self.lock().peers.keys().cloned().collect()
    }

    pub fn is_alone(&self) -> bool {
        self.lock().peers.is_empty()
    }

    /// Whether this node must announce itself even if it is alone. After lost messages, two nodes may have declared each other dead, and
    /// would both stay silent.
    pub fn must_announce(&self) -> bool {
        self.lock().must_announce
    }

    /// Whether a peer may consider this node alive. True from its first introduction, even while it knows no peers.
    pub fn may_be_known(&self) -> bool {
        self.lock().introduced.1 > 0
    }

    /// Whether `id` is this node or a live peer.
    pub fn is_there(&self, id: &[u8]) -> bool {
        let Ok(id) = std::str::from_utf8(id) else { return false };
        *id == *self.me.id || self.lock().peers.contains_key(id)
    }

    /// Whether the peer list is complete: the subscription has lasted a node timeout, and no message has recently failed verification.
    pub fn knows_all(&self, now: Moment) -> bool {
        let stranger = self.lock().stranger;
        let hears_strangers = stranger.is_some_and(|(heard, _)| now < heard.plus_ms(self.me.timeout_ms));
        self.knows_all_at().is_some_and(|at| at <= now) && self.can_talk(now) && !hears_strangers
    }

    /// When the subscription will have lasted a full node timeout.
    pub fn knows_all_at(&self) -> Option<Moment> {
        Some(self.lock().hears_since?.plus_ms(self.me.timeout_ms))
    }

    /// The current leader. If two nodes briefly both claim leadership, the later one wins. A lone node leads without the lock.
    pub fn leader(&self, now: Moment) -> Option<Arc<str>> {
        let circle = self.lock();
        let mine = circle.leads.filter(|_| circle.is_leader(now)).map(|(_, since)| (since, &self.me.id));
        let theirs = circle.peers.iter().filter_map(|(id, peer)| Some((peer.leads_since?, id)));
        let leader = mine.into_iter().chain(theirs).max().map(|(_, id)| id.clone());
        let is_alone = circle.peers.is_empty() && circle.can_talk(now, self.me.timeout_ms);
        leader.or_else(|| is_alone.then(|| self.me.id.clone()))
    }

    /// Sets the end of this node's leader lease, or clears it. Returns whether its leadership changed.
    pub fn leads_until(&self, until: Option<Moment>, now: Moment) -> bool {
        let mut circle = self.lock();
        let had = circle.is_leader(now);
        let since = circle.leads.map_or(now, |(_, since)| since);
        circle.leads = until.map(|until| (until, if had { since } else { now }));
        had != circle.leads.is_some()
    }

    /// Returns the leadership and cleanup status, and drops pending cleanups if a peer is the leader.
    pub fn duties(&self, now: Moment) -> Duty {
        let mut circle = self.lock();
        let (has_peers, leads) = (!circle.peers.is_empty(), circle.is_leader(now));
        let is_led = circle.peers.values().any(|peer| peer.leads_since.is_some());
        // The leader has seen the same failures and cleans up after them.
        circle.must_clean &= leads || !is_led;
        circle.has_to_look_once &= leads || !is_led;
        let looks_once = circle.has_to_look_once && (has_peers || self.is_in_use());
        Duty { has_peers, is_led, leads, must_clean: circle.must_clean || looks_once }
    }

    /// Clears the pending-cleanup flags.
    pub fn begins_to_clean(&self) {
        let mut circle = self.lock();
        (circle.must_clean, circle.has_to_look_once) = (false, false);
    }

    /// Schedules another cleanup after a failed one.
    pub fn must_clean_again(&self) {
        self.lock().must_clean = true;
    }

    /// Requests an immediate cleanup. The receiver gets the number of registrations removed, or the error.
    pub fn asks_to_clean(&self) -> oneshot::Receiver<Result<u64, String>> {
        let (done, outcome) = oneshot::channel();
        self.lock().clean_ups.push(done);
        self.duty.notify_one();
        outcome
    }

    pub fn take_clean_ups(&self) -> Vec<oneshot::Sender<Result<u64, String>>> {
        std::mem::take(&mut self.lock().clean_ups)
    }

    /// Makes this node resign if it is the leader, and returns whether it is.
    pub fn is_to_cede(&self, now: Moment) -> bool {
        let leads = self.lock().is_leader(now);
        if leads {
            self.must_elect.store(true, Ordering::SeqCst);
            self.duty.notify_one();
        }
        leads
    }

    pub fn take_election(&self) -> bool {
        self.must_elect.swap(false, Ordering::SeqCst)
    }

    /// Records that locks are used through this node, which enables the initial cleanup and change tracking.
    pub fn is_used(&self) {
        if !self.is_in_use.load(Ordering::Relaxed) {
            self.is_in_use.store(true, Ordering::Relaxed);
            self.duty.notify_one();
            self.talk.ring();
        }
    }

    pub fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    /// Requests an early heartbeat, because the peers should learn of a change promptly.
    pub fn speaks_up(&self) {
        self.must_speak.store(true, Ordering::SeqCst);
        self.talk.ring();
    }

    pub fn take_must_speak(&self) -> bool {
        self.must_speak.swap(false, Ordering::SeqCst)
    }

    pub fn begins_to_leave(&self) {
        self.is_leaving.store(true, Ordering::SeqCst);
        self.leaves.notify_one();
    }

    pub fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    fn lock(&self) -> MutexGuard<'_, Circle> {
        // The panic that poisoned the mutex has been reported, and the state is still usable.
        self.circle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Circle {
    fn is_leader(&self, now: Moment) -> bool {
        self.leads.is_some_and(|(until, _)| now < until)
    }

    /// A lone node sends no heartbeats, so its last echo stays valid. With peers, the echo must be recent.
    fn can_talk(&self, now: Moment, timeout_ms: u64) -> bool {
        let is_current = |echoed: Moment| self.peers.is_empty() || now < echoed.plus_ms(timeout_ms);
        self.hears_since.is_some() && self.echoed.is_some_and(is_current)
    }

    /// Removes a peer and remembers its last sequence number.
    fn forgets(&mut self, id: &str) {
        let Some((id, peer)) = self.peers.remove_entry(id) else { return };
        if self.gone.len() >= NODES_MAX {
            self.gone.clear();
            self.hearing += 1;
        }
        self.gone.insert((id, peer.instance), peer.number);
    }

    /// Whether the message addresses another subscription, or predates its sender's departure.
    fn is_recorded(&self, letter: &Letter<'_>) -> bool {
        let last = self.gone.get(&(letter.from.into(), letter.instance));
        letter.to.is_none_or(|to| to.hearing != self.hearing) || last.is_some_and(|last| letter.number <= *last)
    }

    /// Requests an introduction to the sender, at most `NODES_MAX` times per heartbeat.
    fn introduces<'a>(&mut self, letter: &Letter<'a>, knows: bool, now: Moment, me: &Me) -> News<'a> {
        if self.introduced.0.plus_ms(me.heartbeat_ms) <= now {
            self.introduced = (now, 0);
        }
        self.introduced.1 += 1;
        match self.introduced.1 <= NODES_MAX {
            true => News::Introduce(Introduction { to: letter.from.into(), hearing: letter.hearing, knows }),
            false => News::None,
        }
    }
}

fn complain_or_tell(node: &str, peer: &Peer) {
    let Peer { address, version, format, .. } = peer;
    if peer.is_understood {
        tracing::info!(%node, %address, %version, "discovered another node");
    } else {
        tracing::error!(
            %node, %address, %version, format,
            "another node uses an incompatible data format; run only consecutive Lockgate versions together"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::args::encode_command;

    fn node_under(seal: Seal, id: &str, instance: u64) -> Nodes {
        let node = Nodes::new(
            Me {
                id: id.into(),
                instance,
                started_at_ms: 17,
                address: "127.0.0.1:7379".into(),
                heartbeat_ms: 1000,
                timeout_ms: 3000,
            },
            seal,
        );
        node.subscribes(instance);
        node.hears(at(0));
        node
    }

    fn node(id: &str, instance: u64) -> Nodes {
        node_under(Seal::default(), id, instance)
    }

    fn at(ms: u64) -> Moment {
        Moment::default().plus_ms(ms)
    }

    const LOAD: Load = Load { waiters: 2, locks: 1, ahead_us: 0, fence: 0, listens: 0 };

    fn says(node: &Nodes, word: &str) -> Vec<u8> {
        node.presence(word, LOAD, at(0))
    }

    /// Delivers `message` and all resulting introductions between the two nodes. Returns the number of introductions.
    fn hear(hears: &Nodes, speaks: &Nodes, message: &[u8], now: Moment) -> usize {
        match hears.heard(message, now) {
            News::Introduce(whom) => 1 + hear(speaks, hears, &hears.introduce(&whom, LOAD, now), now),
            _ => 0,
        }
    }

    fn names(node: &Nodes) -> Vec<String> {
        node.peers().into_iter().map(|(id, _)| id.to_string()).collect()
    }

    /// Two nodes that know each other.
    fn pair() -> (Nodes, Nodes) {
        let (a, b) = (node("a", 1), node("b", 1));
        assert_eq!(hear(&a, &b, &says(&b, "alive"), at(0)), 2);
        (a, b)
    }

    fn asks(node: &Nodes, to: &str) -> Vec<u8> {
        node.tell(to, b"*1\r\n$3\r\nask\r\n").expect("it is known")
    }

    fn is_heeded(news: &News<'_>) -> bool {
        matches!(news, News::Talk { .. })
    }

    #[test]
    fn a_newcomer_announces_itself_and_is_answered() {
        let (a, b) = pair();
        assert_eq!((names(&a), names(&b)), (vec!["b".to_owned()], vec!["a".to_owned()]));
        assert_eq!(hear(&a, &b, &says(&b, "alive"), at(1005)), 0, "a known peer needs no introduction");
        let (_, peer) = &a.peers()[0];
        assert_eq!((peer.load.waiters, peer.load.locks, peer.started_at_ms), (2, 1, 17));
        assert_eq!((&*peer.address, peer.heard, peer.is_understood), ("127.0.0.1:7379", at(1005), true));
        let newer = node("b", 2);
        hear(&a, &newer, &says(&newer, "alive"), at(1100));
        assert_eq!(a.heard(&says(&b, "alive"), at(1200)), News::None);
        assert_eq!(a.peers()[0].1.instance, 2, "messages from an earlier run are ignored");
        a.heard(&says(&b, "bye"), at(1300));
        assert_eq!(names(&a), ["b"]);
        a.heard(&says(&newer, "bye"), at(1300));
        assert!(a.is_alone());
    }

    #[test]
    fn two_that_come_at_once_meet() {
        let (a, b) = (node("a", 1), node("b", 1));
        let (from_a, from_b) = (says(&a, "alive"), says(&b, "alive"));
        hear(&a, &b, &from_b, at(0));
        hear(&b, &a, &from_a, at(0));
        assert_eq!((names(&a).len(), names(&b).len()), (1, 1));
    }

    #[test]
    fn whoever_was_taken_for_dead_and_is_heard_again_is_welcome() {
        let (a, b) = pair();
        assert!(a.judge(at(3000)) && a.is_alone());
        assert_eq!(hear(&a, &b, &says(&b, "alive"), at(3500)), 2, "b still knows a and must introduce itself again");
        assert_eq!(names(&a), ["b"]);
        assert!(is_heeded(&a.heard(&asks(&b, "a"), at(3600))) && is_heeded(&b.heard(&asks(&a, "b"), at(3600))));
    }

    #[test]
    fn a_silent_node_is_lost_until_it_returns_or_half_an_hour_has_passed() {
        let (a, b) = pair();
        a.judge(at(3000));
        assert_eq!((a.lost_count(at(1_802_999)), a.lost_count(at(1_803_000))), (1, 0));
        hear(&a, &b, &says(&b, "alive"), at(3500));
        assert_eq!(a.lost_count(at(3500)), 0);
        a.heard(&says(&b, "bye"), at(4000));
        a.judge(at(9000));
        assert!(a.is_alone() && a.lost_count(at(9000)) == 0, "a shutdown is no loss");
    }

    #[test]
    fn a_message_under_another_secret_is_not_heeded() {
        let (a, b) = (node("a", 1), node_under(Seal::of(b"other"), "b", 1));
        a.heard(&says(&a, "alive"), at(0));
        assert_eq!(a.heard(&says(&b, "alive"), at(1000)), News::None);
        assert!(a.is_alone());
        assert!(!a.knows_all(at(3000)), "a message failed verification recently");
        assert!(a.knows_all(at(4000)));
    }

    #[test]
    fn what_was_recorded_does_no_harm_later() {
        let (a, b) = (node("a", 1), node("b", 1));
        let News::Introduce(whom) = b.heard(&says(&a, "alive"), at(0)) else { panic!("it answers") };
        let met = b.introduce(&whom, LOAD, at(0));
        hear(&a, &b, &met, at(0));
        let recorded = [says(&b, "alive"), asks(&b, "a"), says(&b, "bye")];
        assert_eq!(a.heard(&recorded[0], at(10)), News::None);
        assert!(is_heeded(&a.heard(&recorded[1], at(20))));
        for message in &recorded[..2] {
            assert_eq!(a.heard(message, at(500)), News::None, "a replay is ignored");
        }
        assert_eq!(a.peers()[0].1.heard, at(20), "a replay is not a sign of life");
        a.heard(&recorded[2], at(600));
        assert!(a.is_alone());
        // Replays must not revive the departed node.
        for message in recorded.iter().chain([&met]) {
            assert!(!is_heeded(&a.heard(message, at(700))));
        }
        assert!(a.is_alone());
        // Overflow the map of departed nodes.
        for number in 0..2 * NODES_MAX {
            let other = node(&format!("n{number}"), 1);
            hear(&a, &other, &says(&other, "alive"), at(2000 * number as u64));
            a.heard(&says(&other, "bye"), at(2000 * number as u64));
        }
        assert!(a.lock().gone.len() <= NODES_MAX);
        a.heard(&met, at(9_000_000));
        assert!(a.is_alone());
        // A restarted node with the same ID also rejects the replays.
        let later = node("a", 9);
        for message in &recorded {
            assert!(!is_heeded(&later.heard(message, at(800))));
        }
        assert!(later.is_alone());
    }

    #[test]
    fn what_a_node_missed_while_it_was_deaf_cannot_be_played_to_it_later() {
        let (a, b) = pair();
        let c = node("c", 1);
        hear(&c, &b, &says(&b, "alive"), at(0));
        a.is_deaf();
        let missed = [says(&b, "alive"), asks(&b, "a"), says(&b, "bye")];
        a.subscribes(500);
        a.hears(at(1000));
        let heard = a.peers()[0].1.heard;
        for message in &missed {
            assert!(!is_heeded(&a.heard(message, at(1100))));
        }
        assert_eq!((names(&a), a.peers()[0].1.heard), (vec!["b".to_owned()], heard));
        // The live peer answers a new announcement.
        let announced = says(&a, "alive");
        assert_eq!(hear(&b, &a, &announced, at(1200)), 1);
        assert!(is_heeded(&a.heard(&asks(&b, "a"), at(1300))));
        // A message for one node is ignored by another.
        assert_eq!(c.heard(&asks(&b, "a"), at(1300)), News::None);
    }

    #[test]
    fn silence_is_death_but_only_as_far_as_it_could_be_heard() {
        let (a, b) = pair();
        a.heard(&says(&b, "alive"), at(100));
        assert_eq!(a.judged_at(), Some(at(3100)));
        assert!(!a.judge(at(3099)));
        assert_eq!(names(&a), ["b"]);
        // The link is lost and restored.
        a.is_deaf();
        assert!(!a.judge(at(9000)));
        a.hears(at(9000));
        assert!(!a.judge(at(11_999)));
        assert_eq!(names(&a), ["b"]);
        a.is_used();
        a.begins_to_clean();
        assert!(a.judge(at(12_000)));
        assert!(a.is_alone() && a.duties(at(12_000)).must_clean);
    }

    #[test]
    fn what_others_should_know_at_once_is_said_once() {
        let a = node("a", 1);
        assert!(!a.take_must_speak());
        a.speaks_up();
        assert!(a.take_must_speak() && !a.take_must_speak());
    }

    #[test]
    fn a_namesake_is_who_answers_and_not_who_once_did() {
        let (a, namesake, later) = (node("a", 1), node("a", 2), node("a", 9));
        let complained_of = |node: &Nodes| node.namesake.load(Ordering::Relaxed);
        let alive = says(&namesake, "alive");
        assert!(matches!(a.heard(&alive, at(1)), News::Introduce(_)), "the sender is challenged");
        assert_eq!(complained_of(&a), 0, "the message may be a replay");
        let said = says(&a, "alive");
        let News::Introduce(whom) = namesake.heard(&said, at(2)) else { panic!("it answers") };
        let met = namesake.introduce(&whom, LOAD, at(2));
        a.heard(&met, at(2));
        assert_eq!(complained_of(&a), 2);
        // The reply was addressed to an earlier run of this node.
        later.heard(&met, at(3));
        assert_eq!(complained_of(&later), 0);
        assert!(a.is_alone() && later.is_alone(), "a duplicate ID is not a peer");
    }

    #[test]
    fn the_echo_of_its_own_words_shows_a_node_that_it_can_talk() {
        let (a, namesake) = (node("a", 1), node("a", 2));
        assert!(!a.can_talk(at(0)));
        a.heard(&says(&namesake, "alive"), at(1));
        assert!(!a.can_talk(at(1)), "the message came from another run");
        a.heard(&says(&a, "alive"), at(2));
        assert!(a.can_talk(at(2)) && !a.knows_all(at(2)) && a.is_alone());
        assert!(a.knows_all(at(3000)) && a.can_talk(at(60_000)), "a lone node needs only one echo");
        let b = node("b", 1);
        hear(&a, &b, &says(&b, "alive"), at(60_000));
        assert!(!a.can_talk(at(60_000)), "a node with peers needs a recent echo");
        a.heard(&says(&a, "alive"), at(60_000));
        assert!(a.can_talk(at(60_000)) && !a.can_talk(at(63_000)));
        a.subscribes(99);
        assert!(!a.can_talk(at(60_001)));
    }

    #[test]
    fn one_leads_also_while_two_believe_they_do() {
        let (a, b, c) = (node("a", 1), node("b", 1), node("c", 1));
        a.heard(&says(&a, "alive"), at(0));
        assert_eq!(a.leader(at(0)).as_deref(), Some("a"), "a lone node leads");
        b.leads_until(Some(at(3000)), at(0));
        hear(&a, &b, &says(&b, "alive"), at(10));
        assert_eq!(a.leader(at(10)).as_deref(), Some("b"));
        assert!(a.duties(at(10)).is_led && !a.duties(at(10)).must_clean);
        c.leads_until(Some(at(9000)), at(3100));
        hear(&a, &c, &c.presence("alive", LOAD, at(3100)), at(3100));
        assert_eq!(a.leader(at(3100)).as_deref(), Some("c"), "the latest leader wins");
        a.heard(&b.presence("alive", LOAD, at(3200)), at(3200));
        assert_eq!(a.leader(at(3200)).as_deref(), Some("c"), "an expired leader stops claiming leadership");
        assert!(a.leads_until(Some(at(6000)), at(3300)));
        assert_eq!(a.leader(at(3300)).as_deref(), Some("a"));
        assert!(!a.leads_until(Some(at(7000)), at(3400)) && a.duties(at(3400)).leads);
        assert_eq!(a.leader(at(7000)).as_deref(), Some("c"));
    }

    #[test]
    fn who_leads_has_done_so_since_it_was_first_heard_also_when_it_greets_again() {
        let (a, b) = pair();
        b.leads_until(Some(at(60_000)), at(0));
        a.heard(&b.presence("alive", LOAD, at(10)), at(10));
        a.is_deaf();
        a.subscribes(500);
        a.hears(at(1000));
        hear(&b, &a, &says(&a, "alive"), at(1200));
        let (_, peer) = &a.peers()[0];
        assert_eq!((peer.heard, peer.leads_since), (at(1200), Some(at(10))));
    }

    #[test]
    fn a_node_of_a_form_that_one_of_us_does_not_understand_is_known_as_such() {
        let (a, seal) = (node("a", 1), Seal::default());
        let mut body = Vec::new();
        encode_command(&["meet", "format", "2", "reads", "2", "and", "more", "knows", "1", "odd one out"], &mut body);
        let hearing = a.lock().hearing;
        let to = Some(Addressee { id: "a", hearing });
        let letter = Letter { from: "new", instance: 1, hearing: 1, number: 1, to, body: &body };
        assert_eq!(a.heard(&seal.close(&letter), at(0)), News::None);
        assert!(!a.peers()[0].1.is_understood);
        let wrong_hearing = Some(Addressee { id: "a", hearing: hearing + 1 });
        for odd in [
            Letter { from: "", ..letter.clone() },
            Letter { from: "con\ntrol", ..letter.clone() },
            Letter { from: &"x".repeat(300), ..letter.clone() },
            Letter { from: "other", to: wrong_hearing, ..letter.clone() },
            Letter { from: "other", to: None, ..letter.clone() },
            Letter { from: "other", body: b"", ..letter.clone() },
        ] {
            assert_eq!(a.heard(&seal.close(&odd), at(0)), News::None, "{odd:?}");
        }
        for odd in [&b""[..], b"*1\r\n$5\r\nalive\r\n", b"*9\r\n", b"hello"] {
            assert_eq!(a.heard(odd, at(0)), News::None);
        }
        assert_eq!(names(&a), ["new"]);
    }

    #[test]
    fn however_many_call_themselves_nodes_memory_and_answers_stay_bounded() {
        let a = node("a", 1);
        let mut introductions = 0;
        for number in 0..2 * NODES_MAX {
            let other = node(&format!("n{number}"), 1);
            introductions += hear(&a, &other, &says(&other, "alive"), at(0));
        }
        assert_eq!(a.peers().len(), NODES_MAX);
        assert_eq!(introductions, 2 * NODES_MAX);
    }
}

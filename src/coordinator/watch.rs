//! Drives the watch link, which reads keys with waiters, receives their invalidations and carries node messages.
//!
//! A key is read with a pipelined `GET`, `PTTL` and `HGET`. The `GET` arms tracking for one invalidation, which triggers the next read.
//! Notifications only reduce latency: a queue polls a key that cannot be watched, and its lease timer always runs.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::fit::FitPart;
use super::nodes::{self, Introduction, News};
use super::peers::{Message, channel_of};
use super::presence::Load;
use super::{Coordinator, Masters, seen};
use crate::domain::{Db, LockKey, Moment};
use crate::events::Notice;
use crate::health::newest_slow;
use crate::locks::Event;
use crate::observe::fault::kept_up;
use crate::protocol::frame::{Value, decode};
use crate::store::nodes::registered_call;
use crate::store::value::Fields;
use crate::store::{Held, companion, replication_id};
use crate::testing::injected_bug;
use crate::upstream::breaker::BreakerState;
use crate::upstream::dial::{DialError, is_busy};
use crate::upstream::links::{LinkSettings, Links};
use crate::upstream::misfit::{self, Misfit};
use crate::upstream::router::Router;
use crate::upstream::watch::{Heard, WatchLink};

/// Most key reads in flight.
const LOOKS_MAX: usize = 512;
/// Most unacknowledged event publications.
const EVENTS_AT_ONCE: usize = 1024;
/// How long events are batched, in ms. The first event after a pause is sent immediately.
const EVENTS_EVERY_MS: u64 = 5;
/// Most departed nodes remembered for `NodeUp` events.
const NODES_DOWN_MAX: usize = 256;
/// Most buffered replies and pushes handled before other work runs.
const HEARD_AT_ONCE: usize = 1024;
/// The longest pause between two attempts to connect.
const REDIAL_MAX: Duration = Duration::from_secs(1);
/// The ping interval while this node has no peers and no waiters, in ms.
const QUIET_PING_MS: u64 = 3000;
/// The longest ping interval while the circuit breaker is half open, in ms.
const TRIAL_BEAT_MS: u64 = 250;
/// The delay before retrying a denied CLIENT TRACKING or SUBSCRIBE, in ms. The ACL may have changed by then.
const REFUSED_FOR_MS: u64 = 60_000;
/// The retry delay after a transient error, in ms.
const PASSING_FOR_MS: u64 = 500;

/// A key as the watch link saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    /// The whole value; `None` where the key is free, or holds no string.
    pub value: Option<Arc<[u8]>>,
    /// The key has a non-string type, so it is not a lock.
    pub is_other_type: bool,
    /// The remaining lease in ms. `None` if the key has no expiry.
    pub left_ms: Option<u64>,
    /// This node's registration in the key's queue.
    pub registered: Option<Vec<u8>>,
}

/// The request that a reply on the watch link belongs to.
enum About {
    Nothing,
    Tracking,
    Subscription,
    Database(Db),
    Value(LockKey),
    Lease,
    Registration,
    Replication {
        asked: Moment,
    },
    Counter,
    Time {
        history: Option<Vec<u8>>,
    },
    Published,
    Event,
    /// A call of a nonexistent script, which tests for permission to run scripts.
    Trial,
    Ping {
        asked: Moment,
    },
    Info,
    SlowLog,
}

/// A key read whose first reply has arrived.
struct KeyLook {
    key: LockKey,
    observed: Observed,
    /// Set if the read failed; `true` if the error is transient.
    trouble: Option<bool>,
}

/// Reports the loss of the watch link when dropped.
struct OnLoss<'a>(&'a Coordinator);

impl Drop for OnLoss<'_> {
    fn drop(&mut self) {
        self.0.watch_lost();
    }
}

/// How the link ended.
enum LinkEnd {
    Lost(String),
    /// A script keeps the server busy, so this node can neither reach its peers nor receive notifications. A new link starts over.
    Busy,
    /// The node is shutting down and has announced it.
    Left,
}

/// The warnings that have been logged, so that they are not repeated while their cause persists.
#[derive(Default)]
struct Complaints {
    away: bool,
    tracking: bool,
    talking: bool,
    looking: bool,
    replication: bool,
}

/// The state that survives reconnects of the watch link.
#[derive(Default)]
struct Memory {
    complaints: Complaints,
    /// The peers at the last membership check.
    nodes: BTreeSet<Arc<str>>,
    /// The peers for which a `NodeDown` event was published.
    nodes_down: BTreeSet<Arc<str>>,
}

fn is_passing(refusal: &[u8]) -> bool {
    const PASSING: [&[u8]; 5] = [b"LOADING", b"MASTERDOWN", b"BUSY", b"CLUSTERDOWN", b"TRYAGAIN"];
    PASSING.iter().any(|code| refusal.starts_with(code))
}

/// When a command that got `refusal` is sent again.
fn retry_time(refusal: &[u8], now: Moment) -> Moment {
    now.plus_ms(if is_passing(refusal) { PASSING_FOR_MS } else { REFUSED_FOR_MS })
}

impl Coordinator {
    /// Runs the watch link and the node's periodic tasks until [`Self::announce_shutdown`]. Runs in one worker's `LocalSet` and ends with
    /// it.
    pub async fn keep_watch(self: Arc<Self>, router: Rc<Router>) {
        // Dropping the set aborts its tasks.
        let mut beside = JoinSet::new();
        let (coordinator, with) = (self.clone(), router.clone());
        beside.spawn_local(kept_up("node housekeeping", async move || {
            coordinator.clone().keep_leadership(with.clone()).await;
        }));
        let (coordinator, with) = (self.clone(), router.clone());
        beside.spawn_local(kept_up("deadlock detection", async move || {
            coordinator.clone().search_for_deadlocks(with.clone()).await;
        }));
        let (coordinator, with) = (self.clone(), router.clone());
        beside.spawn_local(kept_up("expiry events", async move || {
            coordinator.clone().tell_of_expiry(with.clone()).await;
        }));
        if let Some(webhook) = self.settings.webhook.clone() {
            let coordinator = self.clone();
            beside.spawn_local(kept_up("health alerts", async move || {
                coordinator.clone().tell_of_health(webhook.clone()).await;
            }));
        }
        let mut memory = Memory::default();
        kept_up("upstream watch", async || self.watch_upstream(&router, &mut memory).await).await;
        drop(beside);
        // Fail the pending cleanup requests, since the housekeeping task has ended.
        drop(self.nodes.take_clean_ups());
        self.lays_down_lead(&router).await;
    }

    /// Connects and reconnects the watch link until the node shuts down.
    async fn watch_upstream(self: &Arc<Self>, router: &Rc<Router>, memory: &mut Memory) {
        let mut pause = Duration::ZERO;
        while !self.nodes.is_leaving() {
            let links = &router.master();
            match links.dial_watch().await {
                // The server is alive, but would answer every command with -BUSY.
                Ok(dialled) if dialled.is_busy => self.health.is_there(),
                Err(DialError::Refused(line)) if is_busy(&line) => self.health.is_there(),
                Ok(dialled) => {
                    self.fit.found(FitPart::Handshake, dialled.is_cluster.then_some(Misfit::Cluster));
                    self.health.is_there();
                    let run_id = dialled.run_id.clone();
                    let watch = Watch::new(self, router, links, (WatchLink::new(dialled), run_id), memory);
                    let begun = self.now();
                    // The guard also covers a panic and the shutdown of this worker's runtime.
                    let on_loss = OnLoss(self);
                    let end = watch.run().await;
                    drop(on_loss);
                    match end {
                        LinkEnd::Left => break,
                        LinkEnd::Busy => self.health.is_there(),
                        LinkEnd::Lost(why) => {
                            tracing::debug!(%why, "the watch link was lost");
                            if !links.is_former() {
                                self.health.failed(&why, self.now());
                            }
                            if self.now().since_us(begun) > 1_000_000 {
                                pause = Duration::ZERO;
                            }
                            pause = pause.max(self.least_redial_pause(links.settings()));
                        }
                    }
                }
                // The shared links already log this failure.
                Err(why @ DialError::Unreachable(_)) => {
                    self.health.failed(&why.to_string(), self.now());
                    tracing::debug!(%why, "no watch link");
                }
                Err(DialError::Refused(line)) => {
                    let misfit = Misfit::of_refusal(links.endpoint(), &line);
                    let why = DialError::Refused(line);
                    self.health.failed(&why.to_string(), self.now());
                    match misfit {
                        Some(misfit) => self.fit.found(FitPart::Handshake, Some(misfit)),
                        None if std::mem::replace(&mut memory.complaints.away, true) => {}
                        None => {
                            tracing::warn!(%why, "no change notifications from the upstream ({why}); polling waited-for locks every 500 ms");
                        }
                    }
                }
            }
            // Jitter between half and the full pause, so that nodes do not reconnect simultaneously.
            let sleep = tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0));
            tokio::select! {
                biased;
                () = sleep => {}
                () = self.nodes.leaves.notified() => {}
                () = links.ceases() => {}
            }
            if links.is_former() {
                pause = Duration::ZERO;
                continue;
            }
            let settings = links.settings();
            pause = (pause * 2).min(settings.retry_max).max(settings.retry_base).min(REDIAL_MAX);
        }
    }

    /// The shortest pause before a lost watch link reconnects. An idle relay waits briefly, so that a client that has just killed all
    /// connections finds none, as it would without Lockgate.
    fn least_redial_pause(&self, settings: &LinkSettings) -> Duration {
        let is_idle_relay = settings.is_relay && self.nodes.is_alone() && self.shards.waiting() == 0;
        if is_idle_relay { settings.retry_base.min(REDIAL_MAX) } else { Duration::ZERO }
    }

    /// Notifies the peers of the shutdown and makes [`Self::run_watch`] return.
    pub fn leaves(&self) {
        self.nodes.begins_to_leave();
    }

    /// The total number of key reads that the watch link has completed.
    pub fn looks(&self) -> u64 {
        self.watched_keys.looks()
    }

    /// Starts watching `key`, which has gained its first waiter.
    pub(super) fn want(&self, key: &LockKey) {
        self.watched_keys.want(
            key,
            |key| self.is_awaited(key),
            |is_watched| match is_watched {
                // On a quorum, one master's notifications are incomplete, so the queue keeps polling.
                true if self.settings.masters != Masters::One => {}
                true => self.shards.tell(key, Event::Watched, self.now()),
                false => self.unwatched(key),
            },
        );
    }

    /// Passes the watch link's read of `key` to its queue. Tracking is armed for the next change.
    fn observed(&self, key: &LockKey, observed: Observed) {
        if self.settings.masters != Masters::One {
            // One master is not authoritative on a quorum, so a free key only triggers a recheck.
            if observed.value.is_none() {
                self.hint(key);
            }
            return;
        }
        let registered = observed.registered.as_deref().and_then(registered_call);
        let is_data = observed.is_other_type
            || observed.value.as_ref().is_some_and(|value| {
                let is_bare = observed.left_ms.is_none() && Fields::read(value).is_none();
                is_bare && !self.settings.lock_keys.matches(&key.name)
            });
        let seen = observed.value.clone().map(|value| seen(&self.store, Held { value, left_ms: observed.left_ms }));
        self.shards.tell(key, Event::Observed { seen, registered }, self.now());
        self.saw_holder(key, observed.value.as_deref());
        if is_data {
            // The recheck script fails the waiters, because the key is not a lock.
            self.hint(key);
        }
    }

    /// Switches all queues to polling and suspends node messaging.
    fn watch_lost(&self) {
        self.nodes.is_deaf();
        self.nodes.talk.drop_mail();
        self.watched_keys.lost(|key| self.unwatched(key));
    }

    /// Switches a watched queue to polling. An unwatched queue is skipped, because the event would trigger an immediate read.
    fn unwatched(&self, key: &LockKey) {
        if self.shards.read(key, |line| line.is_watched()).unwrap_or(false) {
            self.shards.tell(key, Event::Unwatched, self.now());
        }
    }

    fn is_awaited(&self, key: &LockKey) -> bool {
        self.shards.read(key, |line| line.waiting() > 0).unwrap_or(false)
    }

    pub(super) fn load(&self) -> Load {
        let (ahead_us, fence) = (self.store.ahead_us(), self.store.fence_max());
        let (waiters, locks) = (self.shards.waiting(), self.keepalives.count() as u64);
        Load { waiters, locks, ahead_us, fence, listens: self.events.mask_here() }
    }
}

/// Parses a `TIME` reply as Unix time in µs.
fn time_us(reply: &Value<'_>) -> Option<u64> {
    let [seconds, micros] = reply.as_array()? else { return None };
    let [seconds, micros] = [seconds, micros].map(|part| u64::try_from(part.as_integer()?).ok());
    seconds?.checked_mul(1_000_000)?.checked_add(micros?)
}

struct Watch<'a> {
    coordinator: &'a Arc<Coordinator>,
    router: &'a Rc<Router>,
    links: &'a Rc<Links>,
    link: WatchLink<About>,
    /// The run ID of the connected server.
    run_id: Option<Rc<[u8]>>,
    memory: &'a mut Memory,
    /// The database in which the next request will run.
    db: Option<Db>,
    /// The database in which the request of the next reply ran.
    answered_db: Option<Db>,
    /// The upstream has confirmed `CLIENT TRACKING`.
    is_tracking: bool,
    /// Tracking is requested only once locks are in use.
    has_asked_for_changes: bool,
    /// The upstream has confirmed the subscription to the node channels.
    is_subscribed: bool,
    /// When to retry a refused `CLIENT TRACKING` or `SUBSCRIBE`.
    retry_at: Option<Moment>,
    /// A node that is alone does not repeat its announcement before then.
    announce_from: Moment,
    looks: usize,
    /// The number of event publications in flight.
    events_sent: usize,
    /// The earliest time for the next batch of events.
    events_due: Moment,
    look: Option<KeyLook>,
    last_beat: Moment,
    asked_master: Moment,
    has_met_master: bool,
    /// The master could change unnoticed, so every heartbeat checks it.
    is_master_in_doubt: bool,
    /// The link ends with [`LinkEnd::Busy`].
    is_upstream_busy: bool,
}

impl<'a> Watch<'a> {
    fn new(
        coordinator: &'a Arc<Coordinator>,
        router: &'a Rc<Router>,
        links: &'a Rc<Links>,
        (link, run_id): (WatchLink<About>, Option<Rc<[u8]>>),
        memory: &'a mut Memory,
    ) -> Self {
        let db = Some(links.default_db());
        Watch {
            coordinator,
            router,
            links,
            link,
            run_id,
            memory,
            db,
            answered_db: db,
            is_tracking: false,
            has_asked_for_changes: false,
            is_subscribed: false,
            retry_at: None,
            announce_from: Moment::default(),
            looks: 0,
            events_sent: 0,
            events_due: Moment::default(),
            look: None,
            last_beat: coordinator.now(),
            asked_master: Moment::default(),
            has_met_master: false,
            is_master_in_doubt: true,
            is_upstream_busy: false,
        }
    }

    async fn run(mut self) -> LinkEnd {
        let coordinator = self.coordinator;
        let nodes = &coordinator.nodes;
        self.link.send(&[b"CLIENT", b"SETNAME", b"lockgate-watch"], About::Nothing);
        // Fences may be ahead of the clock, and must continue above those that other nodes issued.
        self.link.send(&[b"GET", companion::FENCE_COUNTER], About::Counter);
        self.ask_for_news();
        self.ask_for_master();
        self.try_scripts();
        loop {
            if nodes.is_leaving() {
                return self.leave().await;
            }
            if self.is_upstream_busy {
                return LinkEnd::Busy;
            }
            if nodes.is_in_use() && !self.has_asked_for_changes {
                self.ask_for_changes();
            }
            self.send_looks();
            #[cfg(test)]
            crate::observe::fault::failpoint::pass("upstream watch");
            self.send_mail();
            let now = coordinator.now();
            self.send_events(now);
            self.ask_how_it_is(now);
            if self.retry_at.is_some_and(|at| at <= now) {
                self.retry_at = None;
                self.ask_for_news();
            }
            let next_beat = self.last_beat.plus_ms(self.beat_every_ms());
            if next_beat <= now {
                self.beat();
                continue;
            }
            // Skip the peer timeout if the request that decides it is already in flight.
            let judged_at = nodes.judged_at().filter(|at| self.asked_master < *at);
            let wake_at = judged_at.map_or(next_beat, |at| at.min(next_beat));
            let may_publish = self.events_due <= now;
            tokio::select! {
                biased;
                heard = self.link.hear() => {
                    if let Err(why) = heard.and_then(|heard| self.understand_all(heard)) {
                        return LinkEnd::Lost(why);
                    }
                }
                () = coordinator.sleep_until(wake_at) => {
                    // Checked only when nothing is left to read, because this process may itself have been paused.
                    if self.is_silent() {
                        return LinkEnd::Lost("the upstream is silent".into());
                    }
                    if wake_at < next_beat {
                        // A peer may be dead. The reply to this request proves that all its earlier messages have been read.
                        self.ask_for_master();
                    }
                }
                () = self.links.ceases() => return LinkEnd::Lost("another server has become the master".into()),
                () = coordinator.watched_keys.wanted() => {}
                () = nodes.talk.has_mail() => {}
                () = coordinator.events.has_more.notified(), if may_publish => {}
                () = coordinator.events.is_filling.notified(), if !may_publish => self.events_due = now,
                () = coordinator.sleep_until(self.events_due), if !may_publish => {}
                () = coordinator.events.has_changed.notified() => nodes.speaks_up(),
                () = nodes.leaves.notified() => {}
                () = coordinator.health.wanted() => {}
                () = coordinator.store.master_doubted.notified() => {
                    self.has_met_master = false;
                    self.ask_for_master();
                }
            }
        }
    }

    /// Enables `CLIENT TRACKING`. Also rechecks the master, because an earlier change would have gone unnoticed.
    fn ask_for_changes(&mut self) {
        self.has_asked_for_changes = true;
        self.link.send(&[b"CLIENT", b"TRACKING", b"ON"], About::Tracking);
        self.ask_for_master();
    }

    /// Subscribes to the node channels and announces this node, unless already subscribed. Also lets a refused `CLIENT TRACKING` be
    /// retried.
    fn ask_for_news(&mut self) {
        let coordinator = self.coordinator;
        self.has_asked_for_changes = self.is_tracking;
        if !self.is_subscribed {
            coordinator.nodes.subscribes(coordinator.settings.clock.unix_us());
            let own = channel_of(&coordinator.nodes.me.id);
            self.link.subscribe(&[nodes::CHANNEL, &own], About::Subscription);
            self.say("alive");
        }
    }

    fn is_silent(&self) -> bool {
        let patience = self.links.patience();
        let timeout = Duration::from_millis(self.coordinator.nodes.me.timeout_ms);
        let limit = if patience.is_zero() { timeout } else { timeout.min(patience) };
        self.link.due_since().is_some_and(|since| since.elapsed() > limit)
    }

    /// The heartbeat interval, which is longer for a lone node without waiters.
    fn beat_every_ms(&self) -> u64 {
        let coordinator = self.coordinator;
        let heartbeat_ms = coordinator.nodes.me.heartbeat_ms;
        if self.links.server().state() == BreakerState::HalfOpen {
            return heartbeat_ms.min(TRIAL_BEAT_MS);
        }
        let is_settled = !self.is_master_in_doubt && coordinator.fit.is_good();
        let is_quiet = !self.has_to_speak() && is_settled && coordinator.shards.waiting() == 0;
        if is_quiet { heartbeat_ms.max(QUIET_PING_MS) } else { heartbeat_ms }
    }

    /// Whether there are peers, or may be some that missed this node's announcement.
    fn has_to_speak(&self) -> bool {
        let nodes = &self.coordinator.nodes;
        !nodes.is_alone() || (!injected_bug("skip-reannouncement") && self.is_subscribed && nodes.must_announce() && self.announce_from <= self.last_beat)
    }

    /// Sends a heartbeat to the peers and pings the upstream. With peers or waiters, the ping is `INFO replication`, because a failover
    /// could lose the peers' fences.
    fn beat(&mut self) {
        self.last_beat = self.coordinator.now();
        let is_alone = self.coordinator.nodes.is_alone();
        if self.has_to_speak() {
            self.say("alive");
        }
        // Waiters must notice promptly if the server has become a replica.
        let is_quiet = is_alone && !self.is_master_in_doubt && self.coordinator.shards.waiting() == 0;
        if !self.coordinator.fit.is_good() {
            self.try_scripts();
        }
        match is_quiet {
            true => {
                let asked = self.last_beat;
                self.coordinator.health.asks(asked);
                self.link.send(&[b"PING"], About::Ping { asked });
            }
            false => self.ask_for_master(),
        }
        self.coordinator.watched_keys.beat();
    }

    /// Checks whether Lockgate's user may run scripts.
    fn try_scripts(&mut self) {
        self.link.send(&misfit::trial(), About::Trial);
    }

    /// Sends `INFO` and `SLOWLOG GET` if the health monitor needs fresh data.
    fn ask_how_it_is(&mut self, now: Moment) {
        let Some(questions) = self.coordinator.health.questions(now) else { return };
        if questions.info {
            self.link.send(&[b"INFO"], About::Info);
        }
        if questions.slow {
            self.link.send(&[b"SLOWLOG", b"GET", b"1"], About::SlowLog);
        }
    }

    fn say(&mut self, word: &str) {
        let coordinator = self.coordinator;
        let presence = coordinator.nodes.presence(word, coordinator.load(), coordinator.now());
        self.publish(nodes::CHANNEL, &presence);
    }

    fn introduce(&mut self, whom: &Introduction) {
        let coordinator = self.coordinator;
        let message = coordinator.nodes.introduce(whom, coordinator.load(), coordinator.now());
        self.publish(&channel_of(&whom.to), &message);
    }

    /// Publishes the queued RPC messages and any requested heartbeat.
    fn send_mail(&mut self) {
        let nodes = &self.coordinator.nodes;
        while let Some(parcel) = nodes.talk.take_mail() {
            if let Some(message) = nodes.tell(&parcel.to, &parcel.body) {
                self.publish(&channel_of(&parcel.to), &message);
            }
        }
        if nodes.take_must_speak() && !nodes.is_alone() {
            self.say("alive");
        }
    }

    /// Publishes pending events, up to the in-flight limit. Events that follow shortly after are batched.
    fn send_events(&mut self, now: Moment) {
        if now < self.events_due {
            return;
        }
        let (events, now_ms) = (self.coordinator.events.clone(), self.coordinator.unix_ms());
        while self.events_sent < EVENTS_AT_ONCE
            && let Some(event) = events.take(now_ms)
        {
            for channel in event.channels(&events) {
                self.link.send(&[b"PUBLISH", &channel, event.text.as_bytes()], About::Event);
                self.events_sent += 1;
                self.events_due = now.plus_ms(EVENTS_EVERY_MS);
            }
        }
    }

    /// Updates the peers' event subscriptions, and emits events for peers that joined or left.
    fn look_at_nodes(&mut self) {
        let coordinator = self.coordinator;
        coordinator.events.is_heard_elsewhere(coordinator.nodes.listening());
        let names = coordinator.nodes.names();
        let known = &mut self.memory.nodes;
        if names != *known {
            let at_ms = coordinator.unix_us_at(coordinator.now()) / 1000;
            for peer in names.difference(known) {
                // Peers that were running before this node started have not joined.
                if self.memory.nodes_down.remove(peer) || coordinator.nodes.came_after_this(peer) {
                    coordinator.events.tells(&Notice::NodeUp { peer }, at_ms);
                }
            }
            for peer in known.difference(&names) {
                coordinator.events.tells(&Notice::NodeDown { peer }, at_ms);
                if self.memory.nodes_down.len() < NODES_DOWN_MAX {
                    self.memory.nodes_down.insert(peer.clone());
                }
            }
            *known = names;
        }
    }

    fn publish(&mut self, channel: &[u8], message: &[u8]) {
        self.link.send(&[b"PUBLISH", channel, message], About::Published);
    }

    fn ask_for_master(&mut self) {
        self.asked_master = self.coordinator.now();
        self.coordinator.health.asks(self.asked_master);
        self.link.send(&[b"INFO", b"replication"], About::Replication { asked: self.asked_master });
    }

    async fn leave(mut self) -> LinkEnd {
        self.events_due = Moment::default();
        self.send_events(self.coordinator.now());
        if self.coordinator.nodes.may_be_known() && !(injected_bug("skip-goodbye-without-peers") && self.coordinator.nodes.is_alone()) {
            self.say("bye");
        }
        // Wait for all replies, so that the goodbye is known to be published.
        while self.link.due_since().is_some() {
            match self.link.hear().await {
                Ok(_) => {}
                Err(why) => return LinkEnd::Lost(why),
            }
        }
        LinkEnd::Left
    }

    // Key reads.

    /// Sends reads for pending keys, up to the in-flight limit.
    fn send_looks(&mut self) {
        if !self.is_tracking {
            return;
        }
        let coordinator = self.coordinator;
        while self.looks < LOOKS_MAX
            && let Some(key) = coordinator.watched_keys.next(|key| coordinator.is_awaited(key))
        {
            if self.db != Some(key.db) {
                self.link.send(&[b"SELECT", key.db.to_string().as_bytes()], About::Database(key.db));
                self.db = Some(key.db);
            }
            let queue = coordinator.store.layout().queue(&key);
            self.link.send(&[b"GET", &key.name], About::Value(key.clone()));
            self.link.send(&[b"PTTL", &key.name], About::Lease);
            self.link.send(&[b"HGET", &queue, coordinator.nodes.me.id.as_bytes()], About::Registration);
            self.looks += 1;
        }
    }

    /// Handles the first reply of a key read.
    fn value_came(&mut self, key: LockKey, reply: Option<&Value<'_>>) {
        self.coordinator.watched_keys.armed(&key);
        let mut observed = Observed { value: None, is_other_type: false, left_ms: None, registered: None };
        let mut trouble = None;
        match reply {
            // The read ran in the wrong database, because `SELECT` failed.
            _ if self.answered_db != Some(key.db) => trouble = Some(false),
            Some(Value::Null) => {}
            Some(Value::Bulk(value)) => observed.value = Some((*value).into()),
            Some(Value::Error(line)) if line.starts_with(b"WRONGTYPE") => observed.is_other_type = true,
            other => trouble = Some(self.complain_of_look(other)),
        }
        self.look = Some(KeyLook { key, observed, trouble });
    }

    fn lease_came(&mut self, reply: Option<&Value<'_>>) {
        let lease = match reply {
            Some(Value::Integer(left)) => Ok(*left),
            other => Err(self.complain_of_look(other)),
        };
        let Some(look) = &mut self.look else { return };
        match lease {
            // The key was deleted between the two commands.
            Ok(-2) => look.observed.value = None,
            Ok(left) => look.observed.left_ms = u64::try_from(left).ok(),
            Err(trouble) => look.trouble = look.trouble.or(Some(trouble)),
        }
    }

    /// Handles the last reply of a key read.
    fn registration_came(&mut self, reply: Option<&Value<'_>>) {
        let registered = match reply {
            Some(Value::Bulk(registered)) => Ok(Some(registered.to_vec())),
            Some(Value::Null) => Ok(None),
            // The queue key has the wrong type, which the next script repairs.
            Some(Value::Error(line)) if line.starts_with(b"WRONGTYPE") => Ok(None),
            other => Err(self.complain_of_look(other)),
        };
        self.looks = self.looks.saturating_sub(1);
        let Some(KeyLook { key, mut observed, mut trouble }) = self.look.take() else { return };
        match registered {
            Ok(registered) => observed.registered = registered,
            Err(passes) => trouble = trouble.or(Some(passes)),
        }
        match trouble {
            None => {
                self.coordinator.watched_keys.looked(&key);
                self.coordinator.observed(&key, observed);
            }
            Some(passes) => {
                self.coordinator.watched_keys.failed(&key, passes);
                self.coordinator.unwatched(&key);
            }
        }
    }

    /// Logs a permanent read failure once. Returns whether the error is transient.
    fn complain_of_look(&mut self, reply: Option<&Value<'_>>) -> bool {
        let line = reply.and_then(Value::as_error).unwrap_or(b"invalid reply");
        let passes = is_passing(line);
        if !passes && !std::mem::replace(&mut self.memory.complaints.looking, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "a waited-for lock cannot be watched; polling it every 500 ms; see 'Upstream permissions' in \
                 docs/operations.md"
            );
        }
        passes
    }

    // Replies and pushes.

    fn understand_all(&mut self, first: Heard<About>) -> Result<(), String> {
        self.understand(first);
        for _ in 0..HEARD_AT_ONCE {
            match self.link.heard_already()? {
                Some(heard) => self.understand(heard),
                None => break,
            }
        }
        Ok(())
    }

    fn understand(&mut self, heard: Heard<About>) {
        let keys = &self.coordinator.watched_keys;
        match heard {
            Heard::Reply(about, raw) => {
                let reply = raw.as_deref().and_then(|raw| decode(raw).ok());
                self.reply_came(about, reply.as_ref());
            }
            Heard::Changed(names) => {
                for name in names {
                    match self.coordinator.store.layout().queued_name(&name) {
                        Some(lock) => keys.queue_changed(lock),
                        None => keys.lock_changed(&name),
                    }
                }
            }
            Heard::AllChanged => {
                keys.all_changed();
                // Caused by a flush, or by a full sync from another master.
                self.ask_for_master();
            }
            Heard::Message { payload, .. } => self.message_came(&payload),
        }
    }

    fn message_came(&mut self, message: &[u8]) {
        let coordinator = self.coordinator;
        match coordinator.nodes.heard(message, coordinator.now()) {
            News::None => {}
            News::Introduce(whom) => self.introduce(&whom),
            News::Talk { from, body } => return self.talk_came(from, body),
        }
        self.look_at_nodes();
        // Continue above the peers' fences, in case this node started after a failover or noticed it later.
        let (store, nodes) = (&coordinator.store, &coordinator.nodes);
        store.met_ahead(nodes.ahead_us(), store.upstream_us());
        if !injected_bug("ignore-peer-fences") {
            store.met_fence(nodes.fence(), store.upstream_us());
        }
    }

    fn talk_came(&mut self, from: &str, body: &[u8]) {
        let (coordinator, talk) = (self.coordinator, &self.coordinator.nodes.talk);
        match Message::read(from, body) {
            Some(Message::Answer { number, words }) => talk.answered(from, number, words),
            Some(Message::Ask(asked)) => {
                let router = self.router;
                let words = coordinator.answer(&asked, || router.service(asked.key.db));
                if let Some(words) = words {
                    talk.answer(&asked.from, asked.number, &words);
                }
            }
            None => {}
        }
    }

    fn reply_came(&mut self, about: About, reply: Option<&Value<'_>>) {
        let now = self.coordinator.now();
        let refusal = reply.and_then(Value::as_error);
        let was_busy = refusal.is_some_and(is_busy);
        match about {
            // -BUSY says nothing about permissions, and peers that could not publish are not dead.
            About::Subscription | About::Tracking | About::Published if was_busy => self.is_upstream_busy = true,
            About::Replication { asked } if was_busy => {
                self.is_answered(asked, now);
                self.is_master_in_doubt = true;
            }
            About::Trial | About::Info | About::SlowLog if was_busy => {}
            About::Nothing => {}
            About::Event => self.events_sent = self.events_sent.saturating_sub(1),
            About::Tracking => self.tracking_came(refusal, now),
            About::Subscription => {
                self.is_subscribed = refusal.is_none();
                match refusal {
                    None => self.coordinator.nodes.hears(now),
                    Some(line) => self.complain_of_talk(line),
                }
                self.refused_until_later(refusal, now);
            }
            About::Published => {
                if let Some(line) = refusal {
                    self.complain_of_talk(line);
                    if !self.coordinator.nodes.may_be_known() {
                        self.announce_from = retry_time(line, now);
                    }
                }
            }
            About::Trial => {
                self.coordinator.fit.found(FitPart::Scripts, refusal.and_then(Misfit::of_trial));
            }
            About::Database(db) => {
                self.answered_db = refusal.is_none().then_some(db);
                if let Some(line) = refusal {
                    tracing::debug!(db, upstream = %line.escape_ascii(), "a database cannot be watched");
                    self.db = None;
                }
            }
            About::Value(key) => self.value_came(key, reply),
            About::Lease => self.lease_came(reply),
            About::Registration => self.registration_came(reply),
            About::Ping { asked } => self.is_answered(asked, now),
            About::Info => {
                let told = reply.and_then(Value::as_bytes).map(String::from_utf8_lossy);
                self.coordinator.health.told(told.as_deref(), now);
            }
            About::SlowLog => self.coordinator.health.told_slow(newest_slow(reply), now),
            About::Counter => {
                let fence =
                    reply.and_then(Value::as_bytes).and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
                if let Some(fence) = fence {
                    self.coordinator.store.met_fence(fence, self.coordinator.store.upstream_us());
                }
            }
            About::Replication { asked } => self.replication_came(reply, asked),
            About::Time { history } => {
                let store = &self.coordinator.store;
                if let Some(time_us) = reply.and_then(time_us) {
                    store.met_time(time_us);
                }
                store.met_history(history.as_deref(), store.upstream_us());
            }
        }
    }

    fn tracking_came(&mut self, refusal: Option<&[u8]>, now: Moment) {
        self.is_tracking = refusal.is_none();
        let complained = std::mem::replace(&mut self.memory.complaints.tracking, !self.is_tracking);
        if let (Some(line), false) = (refusal, complained) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "no change notifications from the upstream (CLIENT TRACKING was refused); polling waited-for locks \
                 every 500 ms"
            );
        }
        self.refused_until_later(refusal, now);
        if self.is_tracking {
            self.memory.complaints.away = false;
        }
    }

    fn refused_until_later(&mut self, refusal: Option<&[u8]>, now: Moment) {
        if let Some(line) = refusal {
            self.retry_at = self.retry_at.into_iter().chain([retry_time(line, now)]).min();
        }
    }

    fn complain_of_talk(&mut self, line: &[u8]) {
        if !std::mem::replace(&mut self.memory.complaints.talking, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "node messages are unavailable (PUBLISH and SUBSCRIBE on lockgate:*); this node cannot discover \
                 other nodes"
            );
        }
    }

    /// Records a reply to a request sent at `sent_at`, as a sign of life and a latency sample.
    fn is_answered(&self, asked: Moment, now: Moment) {
        self.coordinator.health.answered(asked, now);
        self.links.server().answers();
        self.links.server().took(Duration::from_micros(now.since_us(asked)));
    }

    /// Handles `INFO replication`. The reply also serves as a ping, and proves that all earlier node messages have been read.
    fn replication_came(&mut self, reply: Option<&Value<'_>>, asked: Moment) {
        self.is_answered(asked, self.coordinator.now());
        if self.coordinator.nodes.judge(asked) && self.coordinator.nodes.is_alone() {
            // Announce once more before going quiet. A peer that was only paused, and also declared this node dead, will reply.
            self.say("alive");
        }
        self.look_at_nodes();
        let text = reply.and_then(Value::as_bytes);
        if text.is_none() && !std::mem::replace(&mut self.memory.complaints.replication, true) {
            let line = reply.and_then(Value::as_error).unwrap_or_default();
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "INFO replication was refused; a failover is detected only when the link to the old master breaks"
            );
        }
        // A replica can be promoted while the link stays open. A server that denies `INFO` is not checked repeatedly.
        let is_master =
            text.is_some_and(|text| text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"role:master")));
        if let Some(text) = text {
            let misfit = Misfit::of_role(text);
            if misfit.is_some() {
                self.links.is_a_replica(self.run_id.clone());
            }
            self.coordinator.fit.found(FitPart::Role, misfit);
        }
        let is_refused = reply.and_then(Value::as_error).is_some_and(|line| line.starts_with(b"NOPERM"));
        self.is_master_in_doubt = !is_master && !is_refused;
        let history = text.and_then(replication_id);
        if !self.has_met_master || !self.coordinator.store.knows_history(history) {
            self.has_met_master = true;
            self.link.send(&[b"TIME"], About::Time { history: history.map(<[u8]>::to_vec) });
        }
    }
}

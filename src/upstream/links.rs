//! One worker's links to one upstream server: the shared pools, the idle dedicated links, and the server's availability.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::admission::Strangers;
use super::alive::LastProof;
use super::breaker::BreakerState;
use super::call::Caller;
use super::caller::LinkCaller;
use super::cluster::Cluster;
use super::cluster::stream::Patience;
use super::dial::{
    Connector, Credentials, DialError, DialTerms, Dialled, Greet, Identity, LinkKey, dial, service_credentials,
};
use super::facts::{Facts, RawFacts};
use super::idle::{IdleLinks, OwnPermit, washed};
use super::link::{Hears, Link, LinkEnded};
use super::lost::{LostLinks, Over};
use super::own::OwnLink;
use super::peers::Peers;
use super::pools::{Lane, Pool};
use super::replicas::Waits;
use super::servers::Server;
use super::stuck::{Alarm, watch_silence};
use super::url::{Address, Endpoint};
use crate::domain::{Db, FastMap, Resp};
use crate::observe::fault::kept_up;
use crate::observe::seldom::Seldom;
use crate::protocol::unavailable::{self, Upshot};
use crate::testing::injected_bug;

/// Longest interval between reconnect attempts.
pub(super) const RETRY_AT_LEAST: Duration = Duration::from_secs(1);
/// Longest interval between attempts to connect to a former master in order to kill lost links.
const RETRY_FORMER: Duration = Duration::from_secs(30);
/// Shared links per worker above which each new link closes the longest-idle one. Every user has separate links, so they would otherwise
/// accumulate.
const SHARED_MAX: usize = 500;
/// Pools per worker above which unused pools are dropped without waiting for the next sweep.
const POOLS_MAX: usize = 1024;
/// The error for a client that has not authenticated.
const NOAUTH: &[u8] = b"-NOAUTH Authentication required.";
/// The reason reported for requests to a former master.
const FORMER: &str = "another server has become the master";
/// How long pending replies from a former master may still take.
const FORMER_GRACE: Duration = Duration::from_millis(500);
/// Maximum concurrent connects for dedicated links, per worker, while the breaker is half-open.
const DIALS_WHILE_HALF_OPEN: usize = 8;
/// Approximate round trips of a connect, including the handshake.
const TRIPS_OF_A_DIAL: u32 = 3;
/// Reply timeout for a cluster node on the watch link, which also carries the other nodes' notifications.
const NODE_ANSWERS_WITHIN: Duration = Duration::from_millis(500);
/// How often idle and stalled links are checked.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// Link settings, mostly from the `[links]` section of the configuration.
#[derive(Clone, Debug)]
pub struct LinkSettings {
    /// Shared links per worker and pool.
    pub shared: usize,
    /// Every client has a dedicated link (`links.shared = 0`); only lock commands share links.
    pub is_relay: bool,
    /// Maximum dedicated links in the whole process.
    pub own_max: usize,
    /// Limit for opening a socket. Its sum with `reply_timeout` limits the handshake.
    pub connect_timeout: Duration,
    /// After this long without a reply, Lockgate probes the upstream.
    pub reply_timeout: Duration,
    /// A link that is unused for this long is closed.
    pub idle_timeout: Duration,
    /// TCP keepalive towards the upstream.
    pub keepalive: Duration,
    /// How long unsent requests wait while the upstream is unavailable.
    pub hold: Duration,
    /// The first reconnect backoff; it doubles with each attempt.
    pub retry_base: Duration,
    /// The longest reconnect backoff, capped at one second.
    pub retry_max: Duration,
    /// The master can change, so every new link verifies that its server is a master.
    pub is_followed: bool,
    /// The highest replica count observed on any master of this process.
    pub replicas_seen: Arc<AtomicU64>,
    /// Lockgate does not handle `LOCK.*` commands, and forwards them to the upstream.
    pub passes_lock_commands: bool,
    /// The `CLIENT SETNAME` of shared links.
    pub name: Arc<str>,
    pub connector: Connector,
}

impl LinkSettings {
    /// Settings for a few one-off requests with the timeout `limit`.
    pub fn for_questions(limit: Duration) -> LinkSettings {
        LinkSettings {
            shared: 1,
            is_relay: false,
            own_max: 1,
            connect_timeout: limit,
            reply_timeout: limit,
            idle_timeout: Duration::ZERO,
            keepalive: Duration::ZERO,
            hold: Duration::ZERO,
            retry_base: Duration::from_millis(50),
            retry_max: Duration::from_millis(500),
            is_followed: false,
            replicas_seen: Arc::default(),
            passes_lock_commands: false,
            name: "lockgate".into(),
            connector: Connector::default(),
        }
    }
}

/// The upstream is unavailable. Holds the reason.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", unavailable::because(.0, Upshot::AskLater))]
pub struct Unavailable(pub Rc<str>);

fn exhausted(most: &usize) -> String {
    unavailable::line(format_args!(
        "all {most} dedicated upstream links are in use by subscribed, blocked or otherwise stateful connections; \
         raise links.own_max"
    ))
}

/// Why a session cannot get a dedicated link.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OwnError {
    /// All `links.own_max` links are in use.
    #[error("{}", exhausted(.0))]
    Exhausted(usize),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The upstream refused the handshake; its error line without the leading `-`.
    #[error("{}", String::from_utf8_lossy(.0))]
    Refused(Rc<[u8]>),
}

/// Receives rejected credentials and the time at which they were tried.
type OnRevoked = Box<dyn Fn(&Credentials, std::time::Instant)>;
/// Receives the upstream's Unix time in µs, if it was reported.
type TellTime = Box<dyn Fn(Option<u64>)>;

/// Receives the upstream's raw `COMMAND` and `INFO server` replies.
type OnFacts = Box<dyn Fn(&RawFacts<'_>)>;

/// What a set of links connects to.
pub enum Leads {
    /// A standalone server, or one master of a quorum.
    ToServer,
    /// One node of a cluster. Its command table is fetched for the cluster as a whole.
    ToNode,
    /// All nodes of a cluster, presented as one server.
    ToCluster(Rc<Cluster>),
}

/// All links of one worker to one server, or to a cluster as a whole.
pub struct Links {
    leads: Leads,
    /// The number of shared links that have connected so far.
    dials: Cell<u64>,
    endpoint: Endpoint,
    pub(super) settings: LinkSettings,
    has_credentials: bool,
    scratch: Rc<RefCell<Box<[u8]>>>,
    pub(super) pools: RefCell<FastMap<LinkKey, Rc<Pool>>>,
    pub(super) alarm: Rc<Alarm>,
    idle_own: RefCell<IdleLinks>,
    own_in_use: Arc<AtomicUsize>,
    down: RefCell<Option<Rc<str>>>,
    is_probing: Cell<bool>,
    facts: RefCell<Rc<Facts>>,
    pub(super) strangers: Strangers,
    /// The server's state that all threads share.
    server: Arc<Server>,
    /// Limits concurrent connects for dedicated links while the breaker is half-open.
    turns: Semaphore,
    reached_when_down: Cell<u64>,
    /// Notified when the upstream becomes available again.
    back: Notify,
    lost: Rc<LostLinks>,
    peers: Rc<Peers>,
    pub(super) last_proof: LastProof,
    on_revoked: OnceCell<OnRevoked>,
    on_dialled: OnceCell<TellTime>,
    on_doubt: OnceCell<Box<dyn Fn()>>,
    on_told: OnceCell<OnFacts>,
    /// Another server has become the master, so no more requests are sent to this one.
    is_former: Cell<bool>,
    /// Notified when `is_former` is set.
    ceases: Notify,
    /// The server's replacement count when this worker last checked it.
    pub(super) replaced: Cell<u64>,
    /// When a connection was last opened to check whether the server was replaced.
    pub(super) looked_for_another: Cell<Option<Instant>>,
    /// A dedicated link has received a `READONLY` error.
    pub(super) was_read_only: Cell<bool>,
    /// Calls that are waiting for replicas.
    pub(super) waits: Waits,
}

impl Links {
    /// Creates a worker's links. `dedicated_in_use` and `server` are shared by all workers. Must run within a `LocalSet`.
    pub(super) fn new(
        endpoint: Endpoint,
        settings: LinkSettings,
        scratch: Rc<RefCell<Box<[u8]>>>,
        own_in_use: Arc<AtomicUsize>,
        server: Arc<Server>,
        leads: Leads,
    ) -> Rc<Links> {
        let links = Rc::new(Links {
            leads,
            dials: Cell::new(0),
            peers: Peers::new(settings.keepalive),
            has_credentials: service_credentials(&endpoint).is_some(),
            endpoint,
            facts: RefCell::new(Rc::new(Facts::before_contact().heeding(&settings))),
            settings,
            scratch,
            pools: RefCell::default(),
            alarm: Rc::default(),
            idle_own: RefCell::default(),
            own_in_use,
            down: RefCell::new(None),
            is_probing: Cell::new(false),
            strangers: Strangers::default(),
            server,
            turns: Semaphore::new(DIALS_WHILE_HALF_OPEN),
            reached_when_down: Cell::new(0),
            back: Notify::new(),
            lost: Rc::default(),
            last_proof: LastProof::default(),
            on_revoked: OnceCell::new(),
            on_dialled: OnceCell::new(),
            on_doubt: OnceCell::new(),
            on_told: OnceCell::new(),
            is_former: Cell::new(false),
            ceases: Notify::new(),
            replaced: Cell::new(0),
            was_read_only: Cell::new(false),
            looked_for_another: Cell::new(None),
            waits: Waits::default(),
        });
        if !links.is_nowhere() && !matches!(links.leads, Leads::ToNode) {
            links.clone().learns_facts();
        }
        let (weak, alarm, lost) = (Rc::downgrade(&links), links.alarm.clone(), links.lost.clone());
        let (sweeping, ending) = (weak.clone(), weak.clone());
        tokio::task::spawn_local(kept_up("closing idle links", async move || sweep(sweeping.clone()).await));
        tokio::task::spawn_local(kept_up("detecting stuck links", async move || {
            watch_silence(weak.clone(), alarm.clone()).await;
        }));
        tokio::task::spawn_local(kept_up("killing lost links", async move || {
            end_lost(ending.clone(), lost.clone()).await;
        }));
        links
    }

    /// The cluster, if these links target a whole cluster.
    pub fn cluster(&self) -> Option<&Rc<Cluster>> {
        match &self.leads {
            Leads::ToCluster(cluster) => Some(cluster),
            Leads::ToServer | Leads::ToNode => None,
        }
    }

    pub(super) fn leads(&self) -> &Leads {
        &self.leads
    }

    /// The monitor that detects dead peers on these links.
    pub(super) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Retires all shared links and closes the idle dedicated ones.
    pub(super) fn retire_all(&self) {
        self.idle_own.take();
        self.each_link(Link::retire);
    }

    /// Whether the server is a cluster node.
    pub(super) fn is_node(&self) -> bool {
        matches!(self.leads, Leads::ToNode)
    }

    /// The number of shared links that have connected so far.
    pub(super) fn dials(&self) -> u64 {
        self.dials.get()
    }

    /// The database that a new connection starts in.
    pub fn default_db(&self) -> Db {
        self.endpoint.db
    }

    pub fn facts(&self) -> Rc<Facts> {
        self.facts.borrow().clone()
    }

    /// Why the upstream is unavailable, or `None` if it is available. Adopts state changes that other workers have detected.
    pub(super) fn away(self: &Rc<Self>) -> Option<Rc<str>> {
        if self.is_former.get() {
            return Some(FORMER.into());
        }
        let down = self.down.borrow().clone();
        match down {
            Some(_) if self.server.times_reached() != self.reached_when_down.get() => {
                self.is_back_up();
                None
            }
            None if self.server.state() == BreakerState::Open && !self.is_nowhere() => {
                // Other workers have opened the breaker.
                let why = self.server.last_failure().as_ref().into();
                self.is_down(&why);
                Some(why)
            }
            down => down,
        }
    }

    /// Whether discovery has not found a master. The placeholder address holds the reason.
    fn is_nowhere(&self) -> bool {
        matches!(self.endpoint.address, Address::Nowhere(_))
    }

    /// Whether the upstream is believed to be available.
    pub fn is_there(self: &Rc<Self>) -> bool {
        self.away().is_none()
    }

    /// The worker's read buffer.
    pub fn scratch(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.scratch
    }

    /// The pool for `key`. If the URL has no credentials, `Service` and `Anonymous` share a pool.
    pub fn pool(&self, mut key: LinkKey) -> Rc<Pool> {
        if key.identity == Identity::Service && !self.has_credentials {
            key.identity = Identity::Anonymous;
        }
        let mut pools = self.pools.borrow_mut();
        if pools.len() >= POOLS_MAX && !pools.contains_key(&key) {
            pools.retain(|_, pool| pool.close_idle(Duration::MAX));
        }
        pools.entry(key.clone()).or_insert_with(|| Pool::of(key)).clone()
    }

    /// The pool for `key`, if it has an open link. Opens no link.
    pub fn standing_pool(&self, key: &LinkKey) -> Option<Rc<Pool>> {
        let mut key = key.clone();
        if key.identity == Identity::Service && !self.has_credentials {
            key.identity = Identity::Anonymous;
        }
        if let Some(cluster) = self.cluster() {
            return cluster.home()?.links.standing_pool(&key).map(|_| self.pool(key));
        }
        self.pools.borrow().get(&key).filter(|pool| pool.is_open()).cloned()
    }

    /// Lockgate's own pool in `db`.
    pub fn service_pool(&self, db: Db) -> Rc<Pool> {
        self.pool(LinkKey { identity: Identity::Service, db, resp: Resp::V2 }).lane(Lane::Locks)
    }

    /// At the link limit, retires the longest-idle shared link. If none is idle, the limit is exceeded.
    fn make_room(&self) {
        let (mut count, mut idlest) = (0, None::<Rc<Link>>);
        for pool in self.all_pools() {
            for link in pool.links.borrow().iter().filter(|link| link.is_usable()) {
                count += 1;
                let is_idle = link.is_open() && link.owed_replies() == 0 && link.backlog() == 0;
                if is_idle && idlest.as_ref().is_none_or(|idlest| link.last_used() < idlest.last_used()) {
                    idlest = Some(link.clone());
                }
            }
        }
        if let Some(idlest) = idlest.filter(|_| count >= SHARED_MAX) {
            idlest.retire();
        }
    }

    pub(super) fn open(self: &Rc<Self>, key: LinkKey) -> Rc<Link> {
        self.make_room();
        self.drive(Link::connecting(&self.alarm), key)
    }

    /// Opens a link for a single connection, whose pushes go to `push_listener`.
    pub(super) fn open_for_one(self: &Rc<Self>, key: LinkKey, hears: Rc<dyn Hears>) -> Result<Rc<Link>, Unavailable> {
        match self.away() {
            Some(why) => Err(Unavailable(why)),
            None => Ok(self.drive(Link::connecting_for_one(&self.alarm, hears), key)),
        }
    }

    fn drive(self: &Rc<Self>, link: Rc<Link>, key: LinkKey) -> Rc<Link> {
        let (table, driven, server) = (self.clone(), link.clone(), self.server.clone());
        tokio::task::spawn_local(async move {
            let dialling = table.clone();
            let scratch = table.scratch.clone();
            drop(table);
            let (weak, named) = (Rc::downgrade(&dialling), key.clone());
            let dial = async move {
                let greet = Greet::Named(&dialling.settings.name);
                let dialled = dialling.dial_within(greet, &key, dialling.silence_max()).await?;
                dialling.dials.set(dialling.dials.get() + 1);
                if let Some(tell) = dialling.on_dialled.get() {
                    tell(dialled.time_us);
                }
                Ok(dialled)
            };
            let openings = server.openings();
            let ended = driven.clone().drive(dial, scratch).await;
            if let Some(hears) = driven.hears() {
                hears.ended();
            }
            let Some(links) = weak.upgrade() else { return };
            // Neither a link from before the breaker last opened nor a link to a whole cluster shows a server's current health.
            let is_telling = !links.is_former.get() && links.cluster().is_none() && server.openings() == openings;
            if is_telling && matches!(ended, Ok(LinkEnded::Owing)) {
                server.fails("a link closed with unanswered requests");
            }
            if let (Identity::Named(_), Ok(_)) = (&named.identity, ended) {
                links.see_whether_revoked(&named).await;
            }
        });
        link
    }

    /// Stops using the links of deleted `users`. The upstream closes them too, but only after it has replied to `ACL DELUSER`.
    pub fn close_links_of(&self, users: &[&[u8]]) {
        let is_theirs =
            |key: &LinkKey| matches!(&key.identity, Identity::Named(named) if users.contains(&named.name()));
        self.idle_own.borrow_mut().close_where(is_theirs);
        for pool in self.all_pools().iter().filter(|pool| is_theirs(pool.key())) {
            pool.links.take().iter().for_each(|link| link.retire());
        }
    }

    /// Tests `key`'s credentials after one of its links closed, and reports a rejection. The upstream closes the links of a deleted user,
    /// and that user's sessions must be closed too.
    async fn see_whether_revoked(self: &Rc<Self>, key: &LinkKey) {
        if self.is_former.get() {
            return;
        }
        let asked = std::time::Instant::now();
        let revoked = matches!(self.dial(key).await, Err(refusal) if refusal.is_of_credentials());
        if let (true, Identity::Named(credentials), Some(tell)) = (revoked, &key.identity, self.on_revoked.get()) {
            tell(credentials, asked);
        }
    }

    /// Calls `callback` whenever a shared link has connected, before it sends anything. The upstream may have lost recent writes since the
    /// previous link.
    pub fn on_dialled(&self, tell: impl Fn(Option<u64>) + 'static) {
        let _ = self.on_dialled.set(Box::new(tell));
    }

    /// Calls `callback` with credentials that the upstream has rejected, and the time of the check. The user's other passwords may still be
    /// valid.
    pub fn on_revoked(&self, tell: impl Fn(&Credentials, std::time::Instant) + 'static) {
        let _ = self.on_revoked.set(Box::new(tell));
    }

    /// Calls `callback` whenever this server may no longer be the master.
    pub fn on_doubt(&self, tell: impl Fn() + 'static) {
        let _ = self.on_doubt.set(Box::new(tell));
    }

    /// Calls `callback` whenever the upstream's command list has been fetched.
    pub fn on_told(&self, tell: impl Fn(&RawFacts<'_>) + 'static) {
        let _ = self.on_told.set(Box::new(tell));
    }

    pub(super) fn is_in_doubt(&self) {
        if let Some(tell) = self.on_doubt.get() {
            tell();
        }
    }

    async fn dial(self: &Rc<Self>, key: &LinkKey) -> Result<Dialled, DialError> {
        self.dial_within(Greet::Fully, key, self.silence_max()).await
    }

    /// Connects a dedicated link. Limits concurrency while the breaker is half-open, because all sessions reconnect at once after an
    /// outage.
    async fn dial_in_turn(self: &Rc<Self>, key: &LinkKey) -> Result<Dialled, DialError> {
        if self.server.state() != BreakerState::HalfOpen {
            return self.dial(key).await;
        }
        // The semaphore is never closed, so acquiring cannot fail.
        let _turn = self.turns.acquire().await;
        match self.away() {
            Some(why) => Err(DialError::Unreachable(why)),
            None => self.dial(key).await,
        }
    }

    /// How long a reply may take before the upstream is probed: `links.reply_timeout`, or longer for a slow server.
    pub fn patience(&self) -> Duration {
        self.server.patience(self.settings.reply_timeout)
    }

    /// The upstream counts as down after this long without a response on existing or new links. Must exceed `busy-reply-threshold` (5 s),
    /// for which a script can keep a server silent.
    pub fn silence_max(&self) -> Duration {
        self.patience() + self.settings.connect_timeout
    }

    /// The server's state that all threads share.
    pub fn server(&self) -> &Arc<Server> {
        &self.server
    }

    pub(super) async fn dial_within(
        self: &Rc<Self>,
        greet: Greet<'_>,
        key: &LinkKey,
        limit: Duration,
    ) -> Result<Dialled, DialError> {
        let mut outcome = self.dial_and(greet, key, limit).await;
        self.note_login(key, outcome.as_ref().err());
        if let Ok(dialled) = &outcome
            && matches!(key.identity, Identity::Anonymous | Identity::Stranger)
        {
            self.strangers.has_met(dialled.needs_auth);
            if key.identity == Identity::Stranger && !dialled.needs_auth && !injected_bug("unauthenticated-link-keeps-permissions") {
                // Discard the link: it would keep its permissions if a password were set again.
                self.came_up();
                return Err(DialError::Refused(NOAUTH.into()));
            }
        }
        if let Ok(dialled) = &mut outcome {
            dialled.trail = self.lost.trail(dialled);
            // Kill lost links before sending anything, and before marking the upstream as available.
            if let Err(why) = self.end_lost_over(key, dialled).await {
                outcome = Err(why);
            }
        }
        match &outcome {
            // A rejection also proves that the upstream is reachable.
            Ok(_) | Err(DialError::Refused(_)) => self.came_up(),
            Err(DialError::Unreachable(why)) => self.went_down(why),
        }
        outcome
    }

    pub(super) async fn dial_and(
        &self,
        greet: Greet<'_>,
        key: &LinkKey,
        limit: Duration,
    ) -> Result<Dialled, DialError> {
        if let Some(cluster) = self.cluster() {
            return Box::pin(cluster.dial(greet, key, Patience::Holds)).await;
        }
        let LinkSettings { connector, connect_timeout, keepalive, is_followed, .. } = &self.settings;
        // Skip the role check for a former master: its lost links must be killed even if it is a replica.
        let was_former = self.is_former.get();
        let terms = DialTerms { connect: *connect_timeout, answer: limit, masters_only: *is_followed && !was_former };
        let begun = Instant::now();
        let dialled = tokio::select! {
            biased;
            () = self.ceases(), if !was_former && !injected_bug("failover-does-not-abort-connect") => return Err(DialError::Unreachable(FORMER.into())),
            // Boxed, because this large future would otherwise be embedded several times in every future that can connect.
            dialled = Box::pin(dial(&self.endpoint, key, greet, connector, terms, *keepalive)) => dialled?,
        };
        self.server.took(begun.elapsed() / TRIPS_OF_A_DIAL);
        self.peers.add(&dialled.writer);
        if matches!(greet, Greet::Fully | Greet::Named(_)) {
            if let Some(run_id) = &dialled.run_id {
                self.server.observe_run(run_id);
            }
            if !dialled.is_busy {
                self.server.informed.heard(&key.identity, dialled.run_id.is_some());
            }
            if dialled.run_id.as_deref().is_some_and(|run_id| self.server.lives_anew(run_id)) {
                self.is_in_doubt();
            }
        }
        Ok(dialled)
    }

    /// If the upstream is unavailable, returns the reason and whether `user` was last allowed to run `INFO`.
    pub fn cannot_judge(self: &Rc<Self>, user: &Identity) -> Option<(Rc<str>, bool)> {
        let why = self.away()?;
        // Without URL credentials, Lockgate also runs as the default user.
        let is_as_service = *user == Identity::Anonymous && !self.has_credentials;
        let informed = &self.server.informed;
        Some((why, informed.could(user) || (is_as_service && informed.could(&Identity::Service))))
    }

    /// Kills lost links upstream under Lockgate's own identity. The new connection proves that the upstream responds, and is used for the
    /// kill unless a service link would have more permissions.
    async fn end_lost_over(&self, key: &LinkKey, dialled: &mut Dialled) -> Result<(), DialError> {
        if dialled.needs_auth || !self.lost.are_there() {
            return Ok(());
        }
        let service = LinkKey { identity: Identity::Service, db: self.endpoint.db, resp: Resp::V2 };
        let is_service =
            key.identity == Identity::Service || (key.identity == Identity::Anonymous && !self.has_credentials);
        let has_service = self.has_credentials || !self.auth_required();
        let over = async {
            let own = if is_service || !has_service {
                None
            } else {
                Some(self.dial_and(Greet::Fully, &service, self.silence_max()).await?)
            };
            Ok(match own.filter(|own| !own.needs_auth) {
                Some(own) => Over::Own(Box::new(own)),
                None => Over::AtHand(dialled),
            })
        };
        let limit = self.silence_max();
        match tokio::time::timeout(limit, self.lost.end(over)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(DialError::Unreachable(format!("no answer to CLIENT KILL within {limit:?}").into())),
        }
    }

    /// Connects a RESP3 link for [`super::watch::WatchLink`], under Lockgate's own identity.
    pub async fn dial_watch(self: &Rc<Self>) -> Result<Dialled, DialError> {
        let key = LinkKey { resp: Resp::V3, ..self.service_pool(self.endpoint.db).key().clone() };
        match self.cluster() {
            // One silent node must not block notifications from the others.
            Some(cluster) => cluster.dial(Greet::Fully, &key, Patience::Within(NODE_ANSWERS_WITHIN)).await,
            None => self.dial(&key).await,
        }
    }

    /// The upstream's address and Lockgate's credentials for it.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub fn settings(&self) -> &LinkSettings {
        &self.settings
    }

    /// Records that the upstream responded to a connection attempt.
    pub(super) fn came_up(self: &Rc<Self>) {
        self.server.is_met();
        self.is_back_up();
    }

    fn is_back_up(self: &Rc<Self>) {
        if self.down.take().is_some() {
            if self.server.comes_back() {
                tracing::info!(upstream = %self.endpoint.address, "the upstream is back");
            }
            self.back.notify_waiters();
            self.clone().learns_facts();
            let links = self.clone();
            tokio::task::spawn_local(async move { links.dial_what_is_used() });
        }
    }

    /// Records that a connection attempt could not reach the upstream.
    pub(super) fn went_down(self: &Rc<Self>, why: &Rc<str>) {
        // A failover aborts the dials to the old master, which says nothing about its health.
        if self.is_former.get() {
            return;
        }
        if !self.is_nowhere() {
            self.server.fails(why);
        }
        self.is_down(why);
    }

    fn is_down(self: &Rc<Self>, why: &Rc<str>) {
        self.is_in_doubt();
        self.reached_when_down.set(self.server.times_reached());
        let was_there = self.down.replace(Some(why.clone())).is_none();
        if was_there
            && !self.is_nowhere()
            && let Some(times) = self.server.goes_away()
        {
            tracing::warn!(upstream = %self.endpoint.address, why = %why, times, "the upstream is down");
        }
        self.start_probing();
    }

    fn start_probing(self: &Rc<Self>) {
        if !self.is_probing.replace(true) {
            let links = self.clone();
            tokio::task::spawn_local(kept_up("reconnecting to the upstream", async move || links.probe().await));
        }
    }

    /// Reconnects with backoff until this worker or another one reaches the upstream.
    async fn probe(self: &Rc<Self>) {
        let gone = Instant::now();
        let mut pause = self.server.first_pause(self.settings.retry_base, self.knock_pause_max(Duration::ZERO));
        loop {
            let reached = self.server.comes_into_reach();
            if self.is_former.get() || self.away().is_none() {
                break;
            }
            // Jitter the backoff between 50 and 100 %, so that Lockgate nodes do not reconnect in step.
            tokio::select! {
                biased;
                () = reached => continue,
                () = tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)) => {}
            }
            #[cfg(test)]
            crate::observe::fault::failpoint::pass("reconnecting to the upstream");
            if self.server.may_try(pause) {
                let key = self.service_pool(self.endpoint.db).key().clone();
                let _ = self.dial(&key).await;
            }
            pause = (pause * 2).min(self.knock_pause_max(gone.elapsed()));
        }
        self.is_probing.set(false);
    }

    fn learns_facts(self: Rc<Self>) {
        tokio::task::spawn_local(kept_up("reading COMMAND from the upstream", async move || self.learn_facts().await));
    }

    async fn learn_facts(self: &Rc<Self>) {
        let service = self.caller(&self.service_pool(self.endpoint.db));
        if let Some(cluster) = self.cluster() {
            cluster.is_known().await;
        }
        let asked = loop {
            match Facts::ask(&service, self.on_told.get().map(|tell| &**tell)).await {
                // A cluster has no recovery event that would restart this fetch, so keep retrying.
                Err(_) if self.cluster().is_some() => tokio::time::sleep(RETRY_AT_LEAST).await,
                // The upstream is busy with a script or rejects new connections.
                Ok(None) => tokio::time::sleep(RETRY_AT_LEAST).await,
                Ok(Some(facts)) => break Ok(facts),
                Err(why) => break Err(why),
            }
        };
        match asked {
            Ok(facts) => {
                let facts = Rc::new(facts.heeding(&self.settings));
                if let Some(cluster) = self.cluster() {
                    cluster.has_learned(facts.clone());
                }
                *self.facts.borrow_mut() = facts;
            }
            Err(_) if self.is_former() || self.is_nowhere() => {}
            Err(why) => {
                static TOLD: Seldom = Seldom::new();
                if let Some(times) = TOLD.happened() {
                    tracing::warn!(%why, times, "could not read COMMAND from the upstream; using the built-in command table");
                }
            }
        }
    }

    /// Sends single commands over the shared links of `pool`.
    pub fn caller(self: &Rc<Self>, pool: &Rc<Pool>) -> LinkCaller {
        LinkCaller::new(self.clone(), pool.clone())
    }

    /// Resolves when the upstream is available again.
    pub(super) async fn comes_back(self: &Rc<Self>) {
        let back = self.back.notified();
        // Another worker may already have reconnected.
        if self.away().is_some() {
            back.await;
        }
    }

    /// Takes or opens a dedicated link. Fails immediately if the upstream is unavailable.
    pub async fn take_own_now(self: &Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        let most = self.settings.own_max;
        let permit = OwnPermit::take(&self.own_in_use, most).ok_or(OwnError::Exhausted(most))?;
        let idle = self.idle_own.borrow_mut().take(key);
        if let Some(mut link) = idle {
            link.is_lent(permit);
            return Ok(link);
        }
        if let Some(why) = self.away() {
            return Err(Unavailable(why).into());
        }
        match self.dial_in_turn(key).await {
            Ok(dialled) => Ok(OwnLink::new(key.clone(), dialled, Some(permit), Rc::downgrade(self))),
            Err(DialError::Unreachable(why)) => Err(Unavailable(why).into()),
            Err(DialError::Refused(line)) => Err(OwnError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into())),
        }
    }

    /// Takes or opens a link to this cluster node for one cluster connection. Fails immediately if the node is unavailable. Needs no
    /// permit, because the cluster connection already has one.
    pub(super) async fn take_leg_now(self: &Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        let idle = self.idle_own.borrow_mut().take(key);
        if let Some(link) = idle {
            return Ok(link);
        }
        if let Some(why) = self.away() {
            return Err(Unavailable(why).into());
        }
        match self.dial(key).await {
            Ok(dialled) => Ok(OwnLink::new(key.clone(), dialled, None, Rc::downgrade(self))),
            Err(DialError::Unreachable(why)) => Err(Unavailable(why).into()),
            Err(DialError::Refused(line)) => Err(OwnError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into())),
        }
    }

    /// Opens a link for a session's whole lifetime, with a minimal handshake. Fails immediately if the upstream is unavailable. Only the
    /// client limit bounds these links.
    pub async fn take_bare_now(self: &Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        if let Some(why) = self.away() {
            return Err(Unavailable(why).into());
        }
        // Record only failures: an open socket does not prove that the upstream responds.
        match self.dial_and(Greet::Barely, key, self.silence_max()).await {
            Ok(dialled) => Ok(OwnLink::new(key.clone(), dialled, None, Rc::downgrade(self))),
            Err(DialError::Unreachable(why)) => {
                self.went_down(&why);
                Err(Unavailable(why).into())
            }
            Err(DialError::Refused(line)) => Err(OwnError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into())),
        }
    }

    /// Returns a dedicated link to the idle pool. It must match its key and have no pending replies.
    pub fn give_back(self: &Rc<Self>, mut link: OwnLink) {
        let is_cheap = self.cluster().is_some();
        if link.key().identity == Identity::Stranger || self.is_former.get() || !link.is_of(self) || is_cheap {
            return;
        }
        link.rests();
        self.idle_own.borrow_mut().put(link);
    }

    /// Resets a dedicated link in the background, and returns it to the idle pool if that succeeds. It may be in any state, but must have
    /// no pending replies.
    pub fn wash(self: &Rc<Self>, mut link: OwnLink) {
        link.is_left();
        // RESET could give an unauthenticated link the default user's permissions.
        let is_cheap = self.cluster().is_some();
        if link.key().identity == Identity::Stranger || self.is_former.get() || !link.is_of(self) || is_cheap {
            return;
        }
        let links = self.clone();
        tokio::task::spawn_local(async move {
            let credentials = match &link.key().identity {
                Identity::Anonymous | Identity::Stranger => None,
                Identity::Named(credentials) => Some((**credentials).clone()),
                Identity::Mirrored(mirrored) => Some(mirrored.credentials.clone()),
                Identity::Service => service_credentials(&links.endpoint),
            };
            let limit = links.settings.connect_timeout;
            if let Ok(Some(link)) = tokio::time::timeout(limit, washed(link, credentials)).await {
                links.give_back(link);
            }
        });
    }

    /// Whether another server has become the master.
    pub fn is_former(&self) -> bool {
        self.is_former.get()
    }

    /// Resolves when another server becomes the master.
    pub async fn ceases(&self) {
        let ceases = self.ceases.notified();
        if !self.is_former.get() {
            ceases.await;
        }
    }

    /// Stops using this server after a failover. Pending replies get a grace period. Then all connections are closed, including dedicated
    /// links, because the server may never notice its demotion.
    pub(super) fn is_master_no_more(self: &Rc<Self>) {
        self.is_former.set(true);
        self.server.is_the_master(false);
        self.idle_own.take();
        self.ceases.notify_waiters();
        self.back.notify_waiters();
        let links = self.clone();
        tokio::task::spawn_local(async move {
            // Deferred to a task: the trigger may be a reply that one of these links is still delivering.
            links.each_link(Link::retire);
            tokio::time::sleep(FORMER_GRACE).await;
            if links.is_former.get() {
                links.each_link(|link| link.give_up(FORMER));
                links.peers.close_all();
            }
        });
    }

    /// Starts using this server as the master, possibly for a second time.
    pub(super) fn is_master_now(self: &Rc<Self>) {
        self.is_former.set(false);
        self.server.is_the_master(true);
        self.pools.borrow_mut().clear();
        // A former master is not probed, and nothing else connects to a server that is marked down.
        if self.down.borrow().is_some() {
            self.start_probing();
        }
    }

    fn give_up_stalled(&self) {
        if self.patience().is_zero() {
            return;
        }
        // A script can block the server for this long.
        let limit = self.silence_max();
        self.each_link(|link| link.give_up_if_stalled(limit));
    }

    fn close_idle(self: &Rc<Self>) {
        self.each_link(Link::retire_if_stopgap);
        for key in self.idle_own.borrow_mut().drop_closed() {
            // The closed link may have been this user's only one, and so the only sign of a revocation.
            if matches!(key.identity, Identity::Named(_)) {
                let links = self.clone();
                tokio::task::spawn_local(async move { links.see_whether_revoked(&key).await });
            }
        }
        let limit = match self.settings.idle_timeout {
            limit if limit.is_zero() => Duration::MAX,
            limit => limit,
        };
        self.idle_own.borrow_mut().close_older_than(limit);
        self.pools.borrow_mut().retain(|_, pool| pool.close_idle(limit));
    }
}

async fn sweep(links: std::rc::Weak<Links>) {
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        #[cfg(test)]
        crate::observe::fault::failpoint::pass("closing idle links");
        let Some(links) = links.upgrade() else { return };
        if let Some(cluster) = links.cluster() {
            // A worker with only blocked or subscribed clients must leave a former master, too.
            cluster.follow();
        }
        links.leave_replaced();
        links.heed_refused_writes();
        links.give_up_stalled();
        links.close_idle();
    }
}

/// Connects in order to kill lost links, in case no other connection attempt does so.
async fn end_lost(links: std::rc::Weak<Links>, lost: Rc<LostLinks>) {
    loop {
        lost.come().await;
        let mut pause = Duration::ZERO;
        loop {
            tokio::time::sleep(pause).await;
            let Some(links) = links.upgrade() else { return };
            if !lost.are_there() {
                break;
            }
            let key = links.service_pool(links.endpoint.db).key().clone();
            if links.dial(&key).await.is_ok_and(|dialled| dialled.needs_auth) {
                // Lockgate has no credentials, so a client's link has to send the kill.
                break;
            }
            // A former master may never return, and no request waits for it.
            let longest = if links.is_former.get() { RETRY_FORMER } else { RETRY_AT_LEAST };
            pause = (pause * 2).max(links.settings.retry_base).min(longest);
        }
    }
}

/// Encodes and sends one command, and returns its raw reply.
pub async fn ask(caller: &LinkCaller, args: &[&[u8]]) -> Result<Vec<u8>, super::call::CallError> {
    let mut request = Vec::new();
    crate::protocol::args::encode_command(args, &mut request);
    caller.call(request).await
}

#[cfg(test)]
#[path = "links_tests.rs"]
mod tests;

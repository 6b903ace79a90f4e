//! One worker's links to the upstream: the shared ones by key, the own ones that wait for their next session, and
//! whether the upstream is there at all.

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

/// The upstream is tried again at least this often.
pub(super) const RETRY_AT_LEAST: Duration = Duration::from_secs(1);
/// Longest pause between two dials of a former master, on which something is to be ended.
const RETRY_FORMER: Duration = Duration::from_secs(30);
/// Shared links of one worker from which on each new one closes the one that was idle for longest: users come and go, and each has
/// links of his own.
const SHARED_MAX: usize = 500;
/// Pools of one worker from which on those that nobody uses are forgotten before the next look.
const POOLS_MAX: usize = 1024;
/// What a client hears that has not authenticated.
const NOAUTH: &[u8] = b"-NOAUTH Authentication required.";
/// Why a server that was master is not used any more.
const FORMER: &str = "another server has become the master";
/// What is still owed by a server that was master has so long to come.
const FORMER_GRACE: Duration = Duration::from_millis(500);
/// Links of single sessions that a worker dials at a time while a server has to show that it is back.
const DIALS_WHILE_HALF_OPEN: usize = 8;
/// Round trips of a dial with its handshake, about.
const TRIPS_OF_A_DIAL: u32 = 3;
/// A node of a cluster has so long to answer the watch link, on which the others are heard as well.
const NODE_ANSWERS_WITHIN: Duration = Duration::from_millis(500);
/// How often idle links are looked over.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// How links are made and kept; `[links]` of the configuration.
#[derive(Clone, Debug)]
pub struct LinkSettings {
    /// Shared links by worker and key.
    pub shared: usize,
    /// Every client has a link of its own (`links.shared = 0`); only lock commands share links.
    pub is_relay: bool,
    /// Most own links of the whole process.
    pub own_max: usize,
    /// Longest connect; together with `reply_timeout` the longest handshake.
    pub connect_timeout: Duration,
    /// After so long without an answer Lockgate looks whether the upstream is there.
    pub reply_timeout: Duration,
    /// A link unused for so long is closed.
    pub idle_timeout: Duration,
    /// TCP keepalive towards the upstream.
    pub keepalive: Duration,
    /// How long what was not sent yet is held while the upstream is away.
    pub hold: Duration,
    /// First pause between attempts to reach the upstream; it doubles.
    pub retry_base: Duration,
    /// Longest pause, cut at a second.
    pub retry_max: Duration,
    /// The master may become another one, and each link is asked whether it leads to one.
    pub is_followed: bool,
    /// Most replicas that a master of this process has had, as far as anybody has looked.
    pub replicas_seen: Arc<AtomicU64>,
    /// `LOCK.*` is no command of Lockgate's: the upstream sees it, and says what it thinks of it.
    pub passes_lock_commands: bool,
    /// The name that shared links have upstream.
    pub name: Arc<str>,
    /// What makes sockets.
    pub connector: Connector,
}

impl LinkSettings {
    /// For a few questions that are to be answered within `limit`.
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

/// The upstream is away; the text tells what happened and what to do.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", unavailable::because(.0, Upshot::AskLater))]
pub struct Unavailable(pub Rc<str>);

fn exhausted(most: &usize) -> String {
    unavailable::line(format_args!(
        "all {most} dedicated upstream links are in use by subscribed, blocked or otherwise stateful connections; \
         raise links.own_max"
    ))
}

/// Why a session gets no link of its own.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OwnError {
    /// As many are in use as the configuration allows.
    #[error("{}", exhausted(.0))]
    Exhausted(usize),
    /// The upstream is away.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The upstream refused the handshake; its error line without the leading `-`.
    #[error("{}", String::from_utf8_lossy(.0))]
    Refused(Rc<[u8]>),
}

/// Takes the name of a user.
type OnRevoked = Box<dyn Fn(&Credentials, std::time::Instant)>;
/// Takes the upstream's time, Unix time in µs, where it tells one.
type TellTime = Box<dyn Fn(Option<u64>)>;

/// Takes what the upstream tells of itself.
type OnFacts = Box<dyn Fn(&RawFacts<'_>)>;

/// Where links lead.
pub enum Leads {
    /// To a server that is an upstream by itself.
    ToServer,
    /// To a node of a cluster: its commands are those of the others.
    ToNode,
    /// To all nodes of a cluster, as if they were one server.
    ToCluster(Rc<Cluster>),
}

/// All links of one worker.
pub struct Links {
    leads: Leads,
    /// How often a shared link was dialled.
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
    /// What all threads know of it.
    server: Arc<Server>,
    /// Dials of single sessions, while the server has to show that it is back.
    turns: Semaphore,
    reached_when_down: Cell<u64>,
    /// Rings when the upstream answers after it was away.
    back: Notify,
    lost: Rc<LostLinks>,
    peers: Rc<Peers>,
    pub(super) last_proof: LastProof,
    on_revoked: OnceCell<OnRevoked>,
    on_dialled: OnceCell<TellTime>,
    on_doubt: OnceCell<Box<dyn Fn()>>,
    on_told: OnceCell<OnFacts>,
    /// Another server is master now: nothing is sent here any more.
    is_former: Cell<bool>,
    /// Rings when that comes to be so.
    ceases: Notify,
    /// How often another server had taken the place of this one when that was last looked at …
    pub(super) replaced: Cell<u64>,
    /// … and when a connection was last made to find that out.
    pub(super) looked_for_another: Cell<Option<Instant>>,
    /// A write on a link of a session's own was refused as by a replica.
    pub(super) was_read_only: Cell<bool>,
    /// Who waits for replicas.
    pub(super) waits: Waits,
}

impl Links {
    /// The table of a worker; `own_in_use` and `server` are shared by all workers. Must run within a `LocalSet`.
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

    /// The cluster that they lead to as a whole.
    pub fn cluster(&self) -> Option<&Rc<Cluster>> {
        match &self.leads {
            Leads::ToCluster(cluster) => Some(cluster),
            Leads::ToServer | Leads::ToNode => None,
        }
    }

    /// What they lead to.
    pub(super) fn leads(&self) -> &Leads {
        &self.leads
    }

    /// The connections whose peers are looked after.
    pub(super) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Nothing new goes out on any link that stands.
    pub(super) fn retire_all(&self) {
        self.idle_own.take();
        self.each_link(Link::retire);
    }

    /// The server is a node of a cluster.
    pub(super) fn is_node(&self) -> bool {
        matches!(self.leads, Leads::ToNode)
    }

    /// How often a shared link was dialled.
    pub(super) fn dials(&self) -> u64 {
        self.dials.get()
    }

    /// The database that a new connection begins in.
    pub fn default_db(&self) -> Db {
        self.endpoint.db
    }

    /// What is known of the upstream.
    pub fn facts(&self) -> Rc<Facts> {
        self.facts.borrow().clone()
    }

    /// Why the upstream cannot be used, if it cannot.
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
                // Other threads have found out.
                let why = self.server.last_failure().as_ref().into();
                self.is_down(&why);
                Some(why)
            }
            down => down,
        }
    }

    /// It is not known where it is: whoever knows has said why.
    fn is_nowhere(&self) -> bool {
        matches!(self.endpoint.address, Address::Nowhere(_))
    }

    /// Whether the upstream can be used, as far as is known.
    pub fn is_there(self: &Rc<Self>) -> bool {
        self.away().is_none()
    }

    /// The worker's read buffer.
    pub fn scratch(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.scratch
    }

    /// The pool of `key`. Service is Anonymous where the URL has no credentials, so that they share their links.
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

    /// The pool of `key`, if a link of it stands; none is made.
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

    /// Makes room for one more shared link: the one that was idle for longest closes. Where none is idle there is one more.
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

    /// A link for one connection alone, which `hears` what is told unasked.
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
            // A link from before the server went away says nothing of how it is now; one to a cluster says nothing of any server.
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

    /// The upstream closes the links of a user that was deleted or lost its password; its sessions go the same way.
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

    /// Calls `tell` whenever a shared link has been dialled, before anything is sent on it: the upstream may have lost its newest writes
    /// since it was heard last.
    pub fn on_dialled(&self, tell: impl Fn(Option<u64>) + 'static) {
        let _ = self.on_dialled.set(Box::new(tell));
    }

    /// Calls `tell` with credentials that the upstream does not take any more, and when it was asked. Others of the same user may be good.
    pub fn on_revoked(&self, tell: impl Fn(&Credentials, std::time::Instant) + 'static) {
        let _ = self.on_revoked.set(Box::new(tell));
    }

    /// Calls `tell` whenever it is in doubt whether this server is the master.
    pub fn on_doubt(&self, tell: impl Fn() + 'static) {
        let _ = self.on_doubt.set(Box::new(tell));
    }

    /// Calls `tell` whenever the upstream has told of its commands.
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

    /// A dial for one session. While the server has to show that it is back a few at a time are made, since all who were there before
    /// want theirs at once.
    async fn dial_in_turn(self: &Rc<Self>, key: &LinkKey) -> Result<Dialled, DialError> {
        if self.server.state() != BreakerState::HalfOpen {
            return self.dial(key).await;
        }
        // It is never closed.
        let _turn = self.turns.acquire().await;
        match self.away() {
            Some(why) => Err(DialError::Unreachable(why)),
            None => self.dial(key).await,
        }
    }

    /// So long an answer may take before Lockgate looks whether the upstream is there: `links.reply_timeout`, and more where it is slow.
    pub fn patience(&self) -> Duration {
        self.server.patience(self.settings.reply_timeout)
    }

    /// An upstream that has said nothing at all for so long, neither on a link nor on a new one, is away. A script may keep a server
    /// silent for its `busy-reply-threshold` (5 s), so the sum of both is to be more than that.
    pub fn silence_max(&self) -> Duration {
        self.patience() + self.settings.connect_timeout
    }

    /// What all threads know of the server.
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
            if key.identity == Identity::Stranger && !dialled.needs_auth {
                // It would keep its rights when a password is asked for again.
                self.came_up();
                return Err(DialError::Refused(NOAUTH.into()));
            }
        }
        if let Ok(dialled) = &mut outcome {
            dialled.trail = self.lost.trail(dialled);
            // Nothing is sent before that, and nobody has been told that the upstream is there.
            if let Err(why) = self.end_lost_over(key, dialled).await {
                outcome = Err(why);
            }
        }
        match &outcome {
            // An upstream that refuses is there.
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
        // What was left on a former master is ended there whatever it is by now.
        let was_former = self.is_former.get();
        let terms = DialTerms { connect: *connect_timeout, answer: limit, masters_only: *is_followed && !was_former };
        let begun = Instant::now();
        let dialled = tokio::select! {
            biased;
            () = self.ceases(), if !was_former => return Err(DialError::Unreachable(FORMER.into())),
            // Boxed: it would be part of every future that may have to connect, several times over.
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

    /// Why the upstream can judge nobody now, if it cannot, and whether it let this user run `INFO` when it last could.
    pub fn cannot_judge(self: &Rc<Self>, user: &Identity) -> Option<(Rc<str>, bool)> {
        let why = self.away()?;
        // Without credentials Lockgate is the default user, too.
        let is_as_service = *user == Identity::Anonymous && !self.has_credentials;
        let informed = &self.server.informed;
        Some((why, informed.could(user) || (is_as_service && informed.could(&Identity::Service))))
    }

    /// What was lost with something unanswered on it is ended upstream, under Lockgate's own identity: `dialled` is the proof that the
    /// upstream answers, and serves if nobody has more rights.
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

    /// A connected link for [`super::watch::WatchLink`], under Lockgate's own identity.
    pub async fn dial_watch(self: &Rc<Self>) -> Result<Dialled, DialError> {
        let key = LinkKey { resp: Resp::V3, ..self.service_pool(self.endpoint.db).key().clone() };
        match self.cluster() {
            // A node that is silent is not to keep the others from being heard.
            Some(cluster) => cluster.dial(Greet::Fully, &key, Patience::Within(NODE_ANSWERS_WITHIN)).await,
            None => self.dial(&key).await,
        }
    }

    /// Where the upstream is, and as whom Lockgate reaches it.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// How links are made and kept.
    pub fn settings(&self) -> &LinkSettings {
        &self.settings
    }

    /// The upstream has answered.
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

    /// The upstream could not be reached.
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

    /// Tries to reach the upstream until it answers, this worker or another one.
    async fn probe(self: &Rc<Self>) {
        let gone = Instant::now();
        let mut pause = self.server.first_pause(self.settings.retry_base, self.knock_pause_max(Duration::ZERO));
        loop {
            let reached = self.server.comes_into_reach();
            if self.is_former.get() || self.away().is_none() {
                break;
            }
            // Between half and the whole pause, so that the nodes do not knock together.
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
                // Nobody says so when its nodes are there.
                Err(_) if self.cluster().is_some() => tokio::time::sleep(RETRY_AT_LEAST).await,
                // It has more urgent things to do just now.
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

    /// Resolves when the upstream answers again.
    pub(super) async fn comes_back(self: &Rc<Self>) {
        let back = self.back.notified();
        // Another worker may have found out first.
        if self.away().is_some() {
            back.await;
        }
    }

    /// A connected link for one session alone; fails at once where the upstream is away.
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

    /// A connected link for a connection to the cluster that this server is a node of; fails at once where it is away. The connection itself
    /// counts in the limit.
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

    /// A connection for one session's whole life, on which nothing is said that its key can do without; fails at once where the
    /// upstream is away. It counts in no limit but that of the clients.
    pub async fn take_bare_now(self: &Rc<Self>, key: &LinkKey) -> Result<OwnLink, OwnError> {
        if let Some(why) = self.away() {
            return Err(Unavailable(why).into());
        }
        // That a socket opens does not show that the upstream answers; that none does shows that it is away.
        match self.dial_and(Greet::Barely, key, self.silence_max()).await {
            Ok(dialled) => Ok(OwnLink::new(key.clone(), dialled, None, Rc::downgrade(self))),
            Err(DialError::Unreachable(why)) => {
                self.went_down(&why);
                Err(Unavailable(why).into())
            }
            Err(DialError::Refused(line)) => Err(OwnError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into())),
        }
    }

    /// Takes back an own link that is in the state its key tells, with nothing owed.
    pub fn give_back(self: &Rc<Self>, mut link: OwnLink) {
        let is_cheap = self.cluster().is_some();
        if link.key().identity == Identity::Stranger || self.is_former.get() || !link.is_of(self) || is_cheap {
            return;
        }
        link.rests();
        self.idle_own.borrow_mut().put(link);
    }

    /// Takes back an own link with nothing owed, in whatever state it is: it is lent again only after the upstream has shown that it is
    /// in the state its key tells.
    pub fn wash(self: &Rc<Self>, mut link: OwnLink) {
        link.is_left();
        // RESET makes a stranger's what any new connection is, which may be more.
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

    /// Another server has become the master: nothing is sent here any more. What is owed has a moment to come, then every connection is
    /// closed, those of sessions too: this server may not have noticed yet, or never will.
    pub(super) fn is_master_no_more(self: &Rc<Self>) {
        self.is_former.set(true);
        self.server.is_the_master(false);
        self.idle_own.take();
        self.ceases.notify_waiters();
        self.back.notify_waiters();
        let links = self.clone();
        tokio::task::spawn_local(async move {
            // Not at once: it may be told by a reply that one of them is just delivering.
            links.each_link(Link::retire);
            tokio::time::sleep(FORMER_GRACE).await;
            if links.is_former.get() {
                links.each_link(|link| link.give_up(FORMER));
                links.peers.close_all();
            }
        });
    }

    /// It is the master, again perhaps.
    pub(super) fn is_master_now(self: &Rc<Self>) {
        self.is_former.set(false);
        self.server.is_the_master(true);
        self.pools.borrow_mut().clear();
        // A former master is not probed, and nothing else dials a server that counts as down.
        if self.down.borrow().is_some() {
            self.start_probing();
        }
    }

    fn give_up_stalled(&self) {
        if self.patience().is_zero() {
            return;
        }
        // A script may keep it busy for that long.
        let limit = self.silence_max();
        self.each_link(|link| link.give_up_if_stalled(limit));
    }

    fn close_idle(self: &Rc<Self>) {
        self.each_link(Link::retire_if_stopgap);
        for key in self.idle_own.borrow_mut().drop_closed() {
            // It may be all that the upstream had of this user.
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

/// Sees to it that lost connections are ended upstream although nobody dials.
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
                // Some client's link has to do it.
                break;
            }
            // A former master may be gone for good, and nobody else waits for it.
            let longest = if links.is_former.get() { RETRY_FORMER } else { RETRY_AT_LEAST };
            pause = (pause * 2).max(links.settings.retry_base).min(longest);
        }
    }
}

/// Asks one command of the service link and gives the raw reply.
pub async fn ask(caller: &LinkCaller, args: &[&[u8]]) -> Result<Vec<u8>, super::call::CallError> {
    let mut request = Vec::new();
    crate::protocol::args::encode_command(args, &mut request);
    caller.call(request).await
}

#[cfg(test)]
#[path = "links_tests.rs"]
mod tests;

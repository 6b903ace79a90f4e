//! The lock service: executes the decisions of the wait queues, and connects them to the clock, the scripts and the clients. One instance
//! serves all workers.
//!
//! A held lock without waiters costs only one statistics record. A call is a future that its session awaits. Dropping it is safe at any
//! moment and means that the client disconnected. The task that feeds an event to a queue executes the effects on its own links. A call on
//! another worker is notified through its slot.

mod acquire;
mod batch;
mod configure;
mod deadlock;
mod deeds;
mod deliveries;
mod detached;
mod event_webhook;
mod fallback;
mod fit;
mod hand_over;
mod handed_on;
mod health;
mod holds;
mod hurry;
mod info;
mod keepalive;
mod leadership;
mod list;
mod lost_nodes;
mod many;
mod nodes;
mod pattern;
mod peers;
mod plain;
mod post;
mod presence;
mod queue;
mod queues;
mod quorum;
mod release;
mod replicas;
mod reply;
mod rules;
pub mod seal;
mod section;
mod set_nx;
mod settings;
mod shadow;
mod shards;
mod slow_log;
mod stats;
mod tally;
mod told;
mod transfer;
mod user_limits;
mod watch;
mod watched_keys;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

pub use batch::{Batch, BatchReplies, BatchSpan, Concluded, Eventually};
pub use deadlock::StandsBehind;
pub use hurry::Hurry;
use keepalive::AllKeepalives;
pub use keepalive::{Keepalives, LostLock};
pub use queues::Queues;
pub use reply::LockReply;
pub use rules::{LockKeys, Rule, RuleCounts, RuleStanding, Rules};
pub use set_nx::{SetNx, SetNxAnswer, Terms};
pub use settings::{DeadlockMode, Live, LockLimits, LockSettings, Masters};
pub use shadow::{Try, Would};
#[cfg(test)]
pub use shards::failpoint;
pub use stats::{Asking, Figures};
pub use tally::Buckets;
pub use user_limits::{Limits, UserLimits, UserSeat};
pub use watch::Observed;

use crate::access::Judge;
use crate::commands::lock_args::{LockCommand, NameLimits};
use crate::config::Mode;
use crate::domain::{CallId, Db, Fence, LockKey, Moment, OwnerId};
use crate::events::{By, Events};
use crate::health::{Health, ProbedMasters};
use crate::locks::victim::VictimPolicy;
use crate::locks::{Event, Seen, Turn};
use crate::protocol::unavailable::{self, UNAUDITED, Upshot};
use crate::store::value::Fields;
use crate::store::{Held, Outcome, Store, StoreError, Times, companion};
use crate::upstream::call::{CallError, Caller};
use crate::upstream::dial::is_full;
use configure::Configured;
use deadlock::Deadlocks;
use detached::{Detached, Errands};
use fallback::Fallback;
use fit::Fit;
use handed_on::HandedOn;
use holds::Holds;
use nodes::{Me, Nodes};
use replicas::Untold;
use shadow::Shadow;
use shards::Shards;
use stats::Stats;
use watched_keys::WatchedKeys;

/// The client's identity and upstream links for one command. Cheap to create.
#[derive(Clone)]
pub struct Asker<C> {
    /// The session's logical database.
    pub db: Db,
    /// Lockgate's client ID.
    pub session: u64,
    /// The upstream user name, for per-user rules and limits.
    pub user: Arc<[u8]>,
    /// The link with the client's identity and database, so the upstream's ACL applies.
    pub caller: C,
    /// The link with Lockgate's own identity, in the same database.
    pub service: C,
    /// The locks renewed for this connection.
    pub keepalives: Keepalives,
    /// Decides which locks the client may list.
    pub judge: Judge,
}

impl<C> Asker<C> {
    /// The client's identity for events and the audit log.
    pub fn by(&self) -> By {
        By { session: self.session, user: self.user.clone() }
    }
}

/// The lock engine of one process. `Send + Sync`; its futures run in the `LocalSet` of a worker.
pub struct Coordinator {
    settings: LockSettings,
    store: Store,
    shards: Shards,
    stats: Stats,
    events: Arc<Events>,
    holds: Holds,
    keepalives: AllKeepalives,
    deadlocks: Deadlocks,
    errands: Arc<Errands>,
    untold: Untold,
    /// The fence offset (lead over the upstream's clock, in µs) that the other nodes are known to have received.
    ahead_known_us: AtomicU64,
    fallback: Fallback,
    fit: Fit,
    last_call: AtomicU64,
    /// Calls refused for lack of permissions.
    denied: AtomicU64,
    origin: Instant,
    watched_keys: WatchedKeys,
    health: Health,
    probed: ProbedMasters,
    nodes: Nodes,
    configured: Configured,
    handed_on: HandedOn,
    shadow: Shadow,
    /// The start time as Unix time in µs.
    origin_us: u64,
}

/// The error reply for a key with the reserved prefix.
pub const OWN_KEYS: &str = "ERR keys that begin with 'lockgate:' are reserved and cannot be locks";

/// Renewed locks may use this multiple of the memory limit for waiting calls.
const RENEWED_PER_WAITING: u64 = 16;

fn renewed_bytes_max(waiting_bytes: u64) -> u64 {
    waiting_bytes.saturating_mul(RENEWED_PER_WAITING)
}

/// EXTEND compares before it writes, so it can be retried after a lost reply. Each attempt can take the full reply timeout.
const EXTEND_TRIES_MAX: u32 = 2;

impl Coordinator {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let now_us = settings.clock.unix_us();
        // A control character in the node name could end its field in a lock value.
        let node: String = settings.node.chars().filter(|letter| !letter.is_control()).collect();
        let store = Store::new(node.as_str().into(), settings.clock.clone(), settings.queue_kept_ms())
            .with_layout(settings.layout);
        store.guards_for(settings.guard_ms());
        let shards = Shards::new(settings.line_rules(), settings.waiting_bytes);
        shards.let_wait(settings.lock_keys.read(Rules::let_wait), Moment::default());
        Arc::new(Coordinator {
            store,
            shards,
            stats: Stats::default(),
            events: Events::new(node.as_str().into(), settings.events_buffer),
            holds: Holds::default(),
            keepalives: AllKeepalives::new(renewed_bytes_max(settings.waiting_bytes)),
            deadlocks: Deadlocks::new(settings.deadlock_mode, settings.victim),
            errands: Arc::default(),
            untold: Untold::default(),
            ahead_known_us: AtomicU64::new(0),
            fallback: Fallback::new(settings.fallback),
            fit: Fit::new(),
            last_call: AtomicU64::new(now_us),
            denied: AtomicU64::new(0),
            origin: Instant::now(),
            watched_keys: WatchedKeys::new(),
            health: Health::new(settings.health.clone()),
            probed: ProbedMasters::default(),
            configured: Configured::default(),
            handed_on: HandedOn::default(),
            shadow: Shadow::default(),
            nodes: Nodes::new(
                Me {
                    id: node.as_str().into(),
                    instance: now_us,
                    started_at_ms: now_us / 1000,
                    address: settings.address.as_str().into(),
                    heartbeat_ms: settings.heartbeat_ms.max(1),
                    timeout_ms: settings.node_timeout_ms.max(1),
                },
                settings.seal.clone(),
            ),
            origin_us: now_us,
            settings,
        })
    }

    /// Runs one `LOCK.*` command. Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected
    /// or was unblocked.
    pub async fn run<C: Caller>(self: &Arc<Self>, asker: &Asker<C>, command: LockCommand) -> LockReply {
        self.run_while(asker, command, || true).await
    }

    /// Like [`Self::run`], but checks `is_connected` just before returning a grant. If the client has disconnected, the reply is nil and
    /// the grant is undone by its full value. Owner and fence would not do, because the owner's call on a new connection may share them.
    pub async fn run_while<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        command: LockCommand,
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        if let Some(line) = self.refusal(&command) {
            return LockReply::Error(line);
        }
        let reply = match self.is_too_urgent(&asker.user, &command) {
            Some(line) => LockReply::Error(line),
            None => self.serve_while_fit(asker, &command, is_there).await,
        };
        self.note_reply(asker, command, &reply);
        reply
    }

    /// Returns an error reply if no user may run `command` at the moment.
    fn refusal(&self, command: &LockCommand) -> Option<String> {
        if command.keys().iter().any(|key| companion::is_own(key)) {
            return Some(OWN_KEYS.into());
        }
        let limits = NameLimits { owner: self.settings.owner_max.get(), meta: self.settings.meta_max.get() };
        if let Some(line) = command.too_long(&limits) {
            return Some(line);
        }
        self.nodes.is_used();
        if command.gives_or_takes() && self.cannot_be_audited() {
            return Some(UNAUDITED.into());
        }
        None
    }

    /// Returns an error reply if the call's priority exceeds its user's limit.
    fn is_too_urgent(&self, user: &[u8], command: &LockCommand) -> Option<String> {
        let most = self.settings.users.limits(user).level_max?;
        (command.level()? > most).then(|| {
            let user = user.escape_ascii();
            format!("LIMIT the highest priority of user '{user}' is {} (acl.limits.{user}.max_priority)", most.name())
        })
    }

    /// Whether the audit log is full or broken, and configured to block lock changes.
    fn cannot_be_audited(&self) -> bool {
        self.events.audit().is_some_and(|audit| audit.refuses())
    }

    async fn serve_while_fit<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        command: &LockCommand,
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        if !command.needs_service() {
            return self.serve(asker, command, is_there).await;
        }
        if let Some(misfit) = self.fit.misfit() {
            return LockReply::Error(unavailable::line(misfit));
        }
        if !command.may_wait() {
            return self.serve(asker, command, is_there).await;
        }
        tokio::select! {
            biased;
            reply = self.serve(asker, command, is_there) => reply,
            // Drops the call, as if its client had disconnected.
            misfit = self.fit.turns_bad() => LockReply::Error(unavailable::line(misfit)),
        }
    }

    async fn serve<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        command: &LockCommand,
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        match command {
            LockCommand::Acquire(args) => {
                self.acquire(asker, LockKey::at(asker.db, args.key.clone()), args, is_there).await
            }
            // Boxed, so that these futures do not enlarge that of a waiting acquire.
            command => Box::pin(self.serve_other(asker, command.clone(), is_there)).await,
        }
    }

    async fn serve_other<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        command: LockCommand,
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        let at = |name| LockKey::at(asker.db, name);
        match command {
            LockCommand::Acquire(_) => unreachable!("`serve` runs acquires"),
            LockCommand::Release { key, owner, fence } => self.release(asker, at(key), owner, fence).await,
            LockCommand::Extend { key, owner, ttl_ms, fence } => {
                self.extend(asker, at(key), owner, ttl_ms, fence).await
            }
            // Boxed, to keep the future small for the frequent commands above.
            LockCommand::Transfer(args) => Box::pin(self.transfer(asker, at(args.key.clone()), args)).await,
            LockCommand::Info { key } => Box::pin(self.info(asker, at(key))).await,
            LockCommand::Position { key, owner } => Box::pin(self.position(asker, at(key), owner)).await,
            LockCommand::Cancel { key, owner } => Box::pin(self.cancel(asker, at(key), owner)).await,
            LockCommand::Promote { key, owner, level } => Box::pin(self.promote(asker, at(key), owner, level)).await,
            LockCommand::Queue { key, count } => Box::pin(self.queue(asker, at(key), count)).await,
            LockCommand::List(args) => Box::pin(self.list(asker, args)).await,
            LockCommand::Force { key } => Box::pin(self.force(asker, at(key))).await,
            LockCommand::AcquireAll(args) => {
                let keys = args.keys.iter().cloned().map(at).collect();
                Box::pin(self.acquire_all(asker, keys, args, is_there)).await
            }
            LockCommand::ReleaseAll { keys, owner } => {
                Box::pin(self.release_all(asker, keys.into_iter().map(at).collect(), owner)).await
            }
            LockCommand::SlowLog(args) => self.slow_log(args),
            LockCommand::Stats => self.stats(),
            LockCommand::Nodes => self.nodes(),
            LockCommand::Health => Box::pin(self.tell_health()).await,
            LockCommand::Cleanup => Box::pin(self.cleanup(asker)).await,
            LockCommand::Graph => Box::pin(self.graph()).await,
            LockCommand::Deadlocks { count } => Box::pin(self.deadlocks(count)).await,
        }
    }

    /// Applies `limits` to new calls. Existing queues also get the new `max_queue`.
    pub fn change_limits(&self, limits: &LockLimits) {
        self.settings.default_ttl_ms.set(limits.default_ttl_ms);
        self.settings.max_ttl_ms.set(limits.max_ttl_ms);
        self.store.guards_for(self.settings.guard_ms());
        self.settings.max_wait_ms.set(limits.max_wait_ms);
        self.settings.owner_max.set(limits.owner_max);
        self.settings.meta_max.set(limits.meta_max);
        // Upstream queues must outlive the longest wait that may have started.
        self.store.keep_queues(self.settings.queue_kept_ms());
        let waiting_max = usize::try_from(limits.max_queue).unwrap_or(usize::MAX);
        self.keepalives.keeps_at_most(renewed_bytes_max(limits.waiting_bytes));
        self.shards.change_rules(waiting_max, limits.waiting_bytes, limits.promote_after_ms.saturating_mul(1000));
    }

    /// Applies new rules and mode to new calls. If waiting is disabled, current waiters get nil. Held locks are still renewed and released.
    pub fn change_rules(&self, rules: Rules) {
        let (before, now, may_wait) = (self.mode(), rules.general_mode(), rules.let_wait());
        self.settings.lock_keys.replace(rules);
        let waiting = self.shards.waiting();
        self.shards.let_wait(may_wait, self.now());
        if before != now {
            let (before, mode) = (before.name(), now.name());
            tracing::warn!(mode, before, waiting, "the mode has changed");
        }
    }

    /// Sets whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub fn falls_back(&self, is_allowed: bool) {
        self.fallback.allow(is_allowed);
    }

    pub fn treats_deadlocks(&self, mode: DeadlockMode, victim: VictimPolicy) {
        self.deadlocks.change(mode, victim);
        if !self.deadlocks.counts_locks() {
            self.holds.by_owner.clear();
        }
    }

    /// The global mode: on, shadow or off.
    pub fn mode(&self) -> Mode {
        self.settings.lock_keys.general_mode()
    }

    pub fn events(&self) -> &Arc<Events> {
        &self.events
    }

    /// Whether a peer with this ID is alive.
    pub fn knows_node(&self, name: &str) -> bool {
        self.nodes.names().contains(name)
    }

    /// The client address that this node announces to its peers.
    pub fn address(&self) -> &str {
        &self.settings.address
    }

    pub fn node_timeout_ms(&self) -> u64 {
        self.settings.node_timeout_ms
    }

    /// The IDs and client addresses of the live peers.
    pub fn other_nodes(&self) -> Vec<(String, String)> {
        self.nodes.peers().into_iter().map(|(id, peer)| (id.to_string(), peer.address.to_string())).collect()
    }

    /// This node's ID.
    pub fn node(&self) -> &str {
        self.store.node()
    }

    /// The `[[lock_keys]]` rules.
    pub fn lock_keys(&self) -> &LockKeys {
        &self.settings.lock_keys
    }

    pub fn user_limits(&self) -> &UserLimits {
        &self.settings.users
    }

    /// Whether a rule matches the key's name.
    pub fn is_lock_key(&self, key: &LockKey) -> bool {
        self.settings.lock_keys.matches(&key.name)
    }

    /// The lock's value, read with the client's identity. `None` if the lock is free or the read fails.
    pub async fn value_of<C: Caller>(&self, asker: &Asker<C>, key: &LockKey) -> Option<Arc<[u8]>> {
        self.store.look(&asker.caller, key, true).await.ok()?.map(|held| held.value)
    }

    /// Reports that the key may have changed. If it has waiters, it is read immediately.
    pub fn hint(&self, key: &LockKey) {
        self.shards.tell(key, Event::Hint, self.now());
    }

    /// Handles a new connection to the master, whose clock showed `time_us` (Unix time in µs). The server may have restarted, so fences
    /// continue above that time and above all that this node has seen.
    pub fn met_master_again(&self, time_us: Option<u64>) {
        if let Some(time_us) = time_us {
            self.store.met_time(time_us);
        }
        self.store.met_master(self.store.upstream_us(), false);
    }

    /// Refuses new waits, and answers every waiting call with `-UNAVAILABLE shutting down`.
    pub fn shut_down(&self) {
        self.shards.close(self.now());
    }

    /// Resolves when all background work has finished, such as releasing ephemeral locks and undoing undelivered grants. The workers'
    /// `LocalSet`s must keep running meanwhile.
    pub async fn settled(&self) {
        loop {
            self.errands.all_done().await;
            if !self.shards.have_work() {
                return;
            }
            // The queue's timer has been woken and will send the pending work.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The number of keys with waiters, a reserved position or a script in flight.
    pub fn lines(&self) -> usize {
        self.shards.len()
    }

    /// Describes the resources still held for calls and connections. Must be empty once they have all ended.
    #[cfg(test)]
    pub fn left_over(&self) -> Vec<String> {
        let kept = [
            ("lines", self.shards.len()),
            ("waiters", usize::try_from(self.shards.waiting()).unwrap_or(usize::MAX)),
            ("waits in the graph", self.deadlocks.waits()),
            ("renewed locks", self.keepalives.count()),
            ("errands", self.errands.count()),
            ("bytes of waiting calls", usize::try_from(self.shards.bytes()).unwrap_or(usize::MAX)),
        ];
        kept.iter().filter(|(_, count)| *count > 0).map(|(what, count)| format!("{count} {what}")).collect()
    }

    async fn extend<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: LockKey,
        owner: OwnerId,
        ttl_ms: u64,
        fence: Option<Fence>,
    ) -> LockReply {
        let mut lease_ms = self.settings.lease_ms_at(&key, &asker.user, Some(ttl_ms));
        let mut fence = fence;
        if self.settings.hold_max_ms(&key, &asker.user).is_some()
            && let Ok(Some(held)) = self.look(asker, &key).await
            && holder(&held.value) == owner.as_bytes()
        {
            let left_ms = self.left_to_hold(&key, &asker.user, &held.value).unwrap_or(u64::MAX);
            if left_ms == 0 {
                return LockReply::Integer(0);
            }
            // Pin the fence, because the remaining time was computed for this hold only.
            (lease_ms, fence) = (lease_ms.min(left_ms), fence.or(Fields::read(&held.value).map(|fields| fields.fence)));
        }
        let (coordinator, caller, service) = (self.clone(), asker.caller.clone(), asker.service.clone());
        let work = async move {
            let is_rule_key = coordinator.settings.lock_keys.matches(&key.name);
            let mut tries = 0;
            let extended = loop {
                let owner = owner.as_bytes();
                tries += 1;
                match coordinator.set_lease(&caller, &key, owner, fence, lease_ms, is_rule_key).await {
                    Err(StoreError::Call(CallError::Lost(_))) if tries < EXTEND_TRIES_MAX => {}
                    extended => break extended,
                }
            };
            match extended {
                Ok(Outcome::Released) => {
                    coordinator.holds.by_key.extended(&key, lease_ms, coordinator.now());
                    if coordinator.events.is_wanted() {
                        coordinator.holds.by_expiry.extended(&key, coordinator.now().plus_ms(lease_ms));
                    }
                    // The renewal timer was scheduled for the previous lease.
                    coordinator.keepalives.is_to_be_looked_at(&key, owner.as_bytes());
                    coordinator.fed(&key, Event::Extended { lease_ms }, &service);
                }
                Ok(Outcome::HeldByNobody) => coordinator.hint(&key),
                _ => {}
            }
            extended
        };
        match Detached::new(&self.errands, work).await {
            Ok(Outcome::Released) => LockReply::Integer(1),
            Ok(Outcome::HeldByAnother | Outcome::HeldByNobody) => LockReply::Integer(0),
            Err(error) => LockReply::Error(error.into_line()),
        }
    }

    /// Reads the lock with the client's identity. A free key with waiters is handed over immediately.
    async fn look<C: Caller>(&self, asker: &Asker<C>, key: &LockKey) -> Result<Option<Held>, StoreError> {
        let is_rule_key = self.settings.lock_keys.matches(&key.name);
        let held = self.store.look(&asker.caller, key, is_rule_key).await?;
        if held.is_none() {
            self.hint(key);
        }
        Ok(held)
    }

    /// Like `read_lock`, but fails unless the upstream's ACL lets the client modify the key's queue.
    async fn look_to_change<C: Caller>(&self, asker: &Asker<C>, key: &LockKey) -> Result<Option<Held>, StoreError> {
        let is_rule_key = self.settings.lock_keys.matches(&key.name);
        let held = self.store.look_to_change(&asker.caller, key, is_rule_key).await?;
        if held.is_none() {
            self.hint(key);
        }
        Ok(held)
    }

    /// The time in ms until the hold with this `value` reaches `max_hold`. `None` if there is no limit or its start is unknown.
    pub(super) fn left_to_hold(&self, key: &LockKey, user: &[u8], value: &[u8]) -> Option<u64> {
        let most_ms = self.settings.hold_max_ms(key, user)?;
        let now = self.now();
        // A `SET NX` value has no timestamp, so only the granting node knows its start.
        let since_ms = match Fields::read(value) {
            Some(fields) => fields.acquired_at_ms,
            None => self.unix_us_at(self.holds.by_key.since(key, now)?) / 1000,
        };
        Some(since_ms.saturating_add(most_ms).saturating_sub(self.unix_us_at(now) / 1000).min(most_ms))
    }

    /// Makes the watch link check whether the master has changed.
    pub fn doubts_master(&self) {
        self.store.master_doubted.notify_one();
    }

    fn next_call(&self) -> CallId {
        CallId(self.last_call.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Unix time in ms, from the injected clock.
    pub fn unix_ms(&self) -> u64 {
        self.unix_us() / 1000
    }

    fn unix_us(&self) -> u64 {
        self.settings.clock.unix_us()
    }

    /// Converts `at` to Unix time in µs. Monotonic even if the system clock changes.
    fn unix_us_at(&self, at: Moment) -> u64 {
        self.origin_us.saturating_add(at.0)
    }

    fn times(&self, turn: &Turn) -> Times {
        Times {
            sent_us: self.unix_us_at(turn.at),
            knows_us: self.unix_us_at(turn.knows_until),
            left_over: turn.left_over,
            stands: None,
        }
    }

    fn now(&self) -> Moment {
        Moment(u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    async fn sleep_until(&self, at: Moment) {
        tokio::time::sleep_until(self.origin + Duration::from_micros(at.0)).await;
    }

    async fn sleep_till(&self, at: Option<Moment>) {
        if let Some(at) = at {
            self.sleep_until(at).await;
        }
    }
}

impl StoreError {
    fn into_line(self) -> String {
        match self {
            StoreError::Call(error) => unavailable::because(error, Upshot::TryAgain),
            other => other.to_string(),
        }
    }

    /// Whether a retry may succeed soon: the upstream is loading, failing over or busy.
    fn passes(&self) -> bool {
        const PASSING: [&str; 8] =
            ["LOADING", "READONLY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN", "BUSY", "MISCONF", "NOREPLICAS"];
        match self {
            StoreError::NoMajority(_) => true,
            StoreError::Refused(line) => {
                is_full(line.as_bytes()) || line.split(' ').next().is_some_and(|code| PASSING.contains(&code))
            }
            _ => false,
        }
    }

    fn is_wrong_type(&self) -> bool {
        matches!(self, StoreError::Refused(line) if line.starts_with("WRONGTYPE"))
    }
}

/// The owner in a lock value: the first field of a `LOCK.*` value, or the whole value otherwise.
fn holder(value: &[u8]) -> &[u8] {
    Fields::read(value).map_or(value, |fields| fields.owner)
}

fn seen(store: &Store, held: Held) -> Seen {
    let by = Fields::read(&held.value).filter(|fields| !fields.is_claim).and_then(|fields| OwnerId::new(fields.owner));
    Seen { ours: store.names_call(&held.value), by, value: held.value, left_ms: held.left_ms }
}

fn integer(number: u64) -> LockReply {
    LockReply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

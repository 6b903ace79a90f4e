//! Decides whether a call may run: reserved keys, length limits, per-user limits, the audit log and the state of the upstream and of
//! this node. Calls also report their results here, so that denials are counted and audited.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::join_all;
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::locks::wait::Hold;
use lockgate_resp::commands::lock_args::{ConnectionBinding, LockArgLimits, LockCommand, SlowLogArgs};
use lockgate_store::{Store, companion};
use lockgate_telemetry::events::{AuditEvent, EventHub};
use lockgate_upstream::call::Caller;

use super::request::{Request, SetNx};
use super::shards::Shards;
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::deadlock::{read_holds, write_holds};
use crate::error::{ErrorKind, LockError};
use crate::health::Compatibility;
use crate::holds::Holds;
use crate::peers::{self, Args, Membership, Origin, PeerHandler, PeerRpc};
use crate::renewal::KeepaliveRegistry;
use crate::reply::{CallResult, LockReply};
use crate::settings::{LimitGuard, LockSettings};
use crate::shared::Shared;
use crate::stats::Stats;
use crate::value::held_by;

/// RPC: returns the locks that a Lockgate user took on the peer.
const LOCKS_OF_USER: &str = "heldby";

/// The checks that precede a lock call.
pub struct Admission {
    /// Calls refused for lack of permissions.
    denied_count: AtomicU64,
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    shards: Arc<Shards>,
    compatibility: Arc<Compatibility>,
    events: Arc<EventHub>,
    keepalives: Arc<KeepaliveRegistry>,
    membership: Arc<Membership>,
    rpc: Arc<PeerRpc>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
}

impl Admission {
    pub fn new(shared: &Shared) -> Arc<Self> {
        let Shared {
            clock,
            settings,
            store,
            shards,
            compatibility,
            events,
            keepalives,
            membership,
            rpc,
            holds,
            stats,
            ..
        } = shared.clone();
        Arc::new(Admission {
            denied_count: AtomicU64::new(0),
            clock,
            settings,
            store,
            shards,
            compatibility,
            events,
            keepalives,
            membership,
            rpc,
            holds,
            stats,
        })
    }

    /// Makes every check that needs no I/O, and caps a `SET NX` at its user's limits. Nothing is counted or reserved before the call runs.
    pub fn admit(&self, user: &[u8], request: &mut Request) -> Result<(), LockError> {
        match request {
            Request::Lock(key, command) => self.admit_command(user, key.as_ref(), command),
            Request::SetNx(_, set_nx) => self.admit_set_nx(user, set_nx),
        }
    }

    fn admit_command(&self, user: &[u8], key: Option<&LockKey>, command: &LockCommand) -> Result<(), LockError> {
        if command.keys().iter().any(|key| companion::is_reserved(key)) {
            return Err(LockError::ReservedKey);
        }
        let limits = LockArgLimits { owner: self.settings.owner_max.get(), meta: self.settings.meta_max.get() };
        if let Some(line) = command.length_error(&limits) {
            return Err(LockError::TooLong(line));
        }
        self.membership.mark_in_use();
        if command.changes_hold() {
            self.check_audit_log()?;
        }
        if let Some(level) = command.level()
            && let Some(max) = self.settings.users.limits(user).level_max.filter(|max| level > *max)
        {
            return Err(LockError::PriorityLimit { user: user.escape_ascii().to_string(), max });
        }
        if command.needs_background_link()
            && let Some(found) = self.compatibility.incompatibility()
        {
            return Err(LockError::Incompatible(found.into()));
        }
        if let (Some(key), LockCommand::Acquire(args)) = (key, command)
            && args.binding != ConnectionBinding::None
            && !self.keepalives.has_room(key, args.owner.as_bytes())
        {
            return Err(LockError::RenewalMemoryFull);
        }
        Ok(())
    }

    /// The user's limits cap the lease and the priority instead of refusing the call, because a lock library could not handle the error.
    fn admit_set_nx(&self, user: &[u8], set_nx: &mut SetNx) -> Result<(), LockError> {
        self.membership.mark_in_use();
        self.check_audit_log()?;
        let users = &self.settings.users;
        if users.has_limits() {
            set_nx.lease = users.cap_set_nx_lease(user, set_nx.lease, self.clock.unix_ms());
            set_nx.level = users.limits(user).level_max.map_or(set_nx.level, |max| set_nx.level.min(max));
        }
        Ok(())
    }

    /// Whether the audit log is full or broken, and configured to block lock changes.
    pub fn is_audit_blocked(&self) -> bool {
        self.events.audit().is_some_and(|audit| audit.should_refuse())
    }

    pub fn check_audit_log(&self) -> Result<(), LockError> {
        if self.is_audit_blocked() { Err(LockError::AuditBlocked) } else { Ok(()) }
    }

    /// Resolves when waiting has become pointless, because the upstream would never report a key as free.
    pub async fn upstream_failure(&self) -> LockError {
        LockError::Incompatible(self.compatibility.wait_until_incompatible().await.into())
    }

    /// Runs a `LOCK.*` call. One that may wait ends with [`Self::upstream_failure`], and must then be dropped like a disconnected client's.
    pub async fn unless_upstream_fails(
        &self,
        may_wait: bool,
        call: Pin<&mut impl Future<Output = CallResult>>,
    ) -> CallResult {
        if !may_wait {
            return call.await;
        }
        tokio::select! {
            biased;
            result = call => result,
            error = self.upstream_failure() => Err(error),
        }
    }

    /// Whether this node is shutting down, so that no call may wait.
    pub fn is_draining(&self) -> bool {
        self.shards.is_closing()
    }

    /// Counts a waiting call against its user's `max_waiting`.
    pub fn reserve_wait(&self, user: &[u8]) -> Result<Option<LimitGuard>, LockError> {
        self.settings.users.reserve_wait(user)
    }

    /// Whether the user's acquires must go through [`Self::reserve_locks`], which may query the peers.
    pub fn has_lock_limit(&self, user: &[u8]) -> bool {
        self.settings.users.limits(user).locks_max.is_some()
    }

    /// Counts `keys` against the user's `max_locks` across all nodes.
    pub async fn reserve_locks<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        keys: &[LockKey],
    ) -> Result<Option<LimitGuard>, LockError> {
        // Boxed, because few users have the limit and every waiting call would keep room for the future.
        match self.has_lock_limit(&ctx.user) {
            true => Box::pin(self.reserve_within_quota(ctx, keys)).await,
            false => Ok(None),
        }
    }

    /// Before refusing, reads all recorded locks, because most end without this node noticing.
    async fn reserve_within_quota<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        keys: &[LockKey],
    ) -> Result<Option<LimitGuard>, LockError> {
        let Some((max, usage)) = self.settings.users.lock_quota(&ctx.user) else { return Ok(None) };
        let responses = self.rpc.query(peers::Request::new(LOCKS_OF_USER, [ctx.user.to_vec()])).await;
        let remote_holds = responses.received.iter().filter_map(|(_, args)| read_holds(args.iter().map(Vec::as_slice)));
        let (index, user) = (&self.holds.by_user, &ctx.user);
        // A lock that is recorded both here and on a peer counts once.
        let elsewhere: Vec<Hold> =
            remote_holds.flatten().filter(|hold| !index.read(user, |_, is_held| is_held(&hold.key))).collect();
        if let Some(guard) = usage.reserve_locks((index, user), keys, elsewhere.len(), max) {
            return Ok(Some(guard));
        }
        for hold in find_ended_holds(&self.store, ctx, index.list(user, usize::MAX)).await {
            // Another grant of the key may have come meanwhile.
            index.remove_if(user, &hold.key, |by| *by == hold.holder);
        }
        let elsewhere = elsewhere.len() - find_ended_holds(&self.store, ctx, elsewhere).await.len();
        usage
            .reserve_locks((index, user), keys, elsewhere, max)
            .map(Some)
            .ok_or_else(|| LockError::LockLimit { user: user.escape_ascii().to_string(), max })
    }

    /// Audits `command` if it has changed something for other clients.
    pub fn audit<C>(&self, ctx: &RequestContext<C>, command: LockCommand, reply: &LockReply) {
        if let Some(event) = audit_event(ctx.db, command, reply) {
            self.events.emit_audit_event(&event, &ctx.client_identity(), self.clock.unix_ms());
        }
    }

    /// Counts and audits `result` if it denies the user a command on `key`.
    pub fn record_denial<C>(&self, ctx: &RequestContext<C>, key: Option<&LockKey>, result: &CallResult) {
        let Err(error) = result else { return };
        self.denied_count.fetch_add(u64::from(error.kind() == ErrorKind::Permission), Ordering::Relaxed);
        if let Some(key) = key.filter(|_| error.kind().is_denial()) {
            self.stats.emit_denial(&ctx.client_identity(), key, &error.to_string());
        }
    }

    pub fn denied_count(&self) -> u64 {
        self.denied_count.load(Ordering::Relaxed)
    }
}

impl PeerHandler for Admission {
    fn answer(&self, request: &peers::Request, _: &Origin<'_>) -> Option<Args> {
        let user = request.arg(0).filter(|_| request.method == LOCKS_OF_USER)?;
        Some(write_holds(&self.holds.by_user.list(&user.into(), usize::MAX)))
    }
}

/// The audit event for `command`, if `reply` shows that it took effect.
fn audit_event(db: Db, command: LockCommand, reply: &LockReply) -> Option<AuditEvent> {
    let at = |name| LockKey::from_shared_name(db, name);
    Some(match (command, reply) {
        (LockCommand::Promote { key, owner, level }, LockReply::Integer(_)) => {
            AuditEvent::Promoted { key: at(key), owner: owner.as_bytes().to_vec(), level }
        }
        (LockCommand::Cancel { key, owner }, LockReply::Integer(1)) => {
            AuditEvent::Cancelled { key: at(key), owner: owner.as_bytes().to_vec() }
        }
        (LockCommand::Cleanup, LockReply::Integer(removed)) => AuditEvent::CleanedUp { removed: *removed },
        (LockCommand::SlowLog(SlowLogArgs::Reset), reply) if *reply == LockReply::ok() => AuditEvent::SlowLogReset,
        _ => return None,
    })
}

/// Returns those of `holds` that have ended. Holds in other databases cannot be read, and count as held.
async fn find_ended_holds<C: Caller>(store: &Store, ctx: &RequestContext<C>, holds: Vec<Hold>) -> Vec<Hold> {
    let reads = holds.into_iter().filter(|hold| hold.key.db == ctx.db).map(|hold| async move {
        let held = store.read_holder(&ctx.service, &hold.key, true).await;
        let is_held = match held {
            Ok(held) => held.is_some_and(|held| {
                held_by(&held.value).is_some_and(|by| by.fingerprint() == hold.holder.fingerprint())
            }),
            // A lock that cannot be read counts as held.
            Err(error) => !error.is_wrong_type(),
        };
        (!is_held).then_some(hold)
    });
    join_all(reads).await.into_iter().flatten().collect()
}

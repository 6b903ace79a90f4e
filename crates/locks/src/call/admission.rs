//! Decides whether a call may run: reserved keys, length limits, per-user limits, the audit log and the state of the upstream. Calls also
//! report their results here, so that denials are counted and audited.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::LockKey;
use lockgate_core::locks::wait::Hold;
use lockgate_core::mode::LockMode;
use lockgate_node::Node;
use lockgate_node::error::{ErrorKind, LockError};
use lockgate_node::peers::query;
use lockgate_node::reply::CallResult;
use lockgate_node::settings::{LockSettings, MasterMode, UserLimitGuard};
use lockgate_resp::commands::lock_args::{LockArgLimits, LockCommand, LockConnectionBinding};
use lockgate_store::{Store, companion};

use crate::context::RequestContext;
use crate::events::{Event, EventStream};
use crate::holds::{Holds, KeepaliveRegistry};
use crate::value::parse_holder;

/// Renewed locks may use this multiple of the memory limit for waiting calls.
const RENEWAL_MEMORY_RATIO: u64 = 16;

/// Counts the requested locks against the user's `max_locks` until the call ends. `None` for a user without a limit.
type QuotaReservation = Result<Option<UserLimitGuard>, LockError>;

/// The checks before a call, and the records after it.
pub struct Admission {
    pub node: Arc<Node>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub holds: Arc<Holds>,
    pub stream: EventStream,
}

impl Admission {
    /// Makes every check that needs no I/O. Nothing is counted or reserved before the call runs.
    pub fn admit_command(&self, user: &[u8], key: Option<&LockKey>, command: &LockCommand) -> Result<(), LockError> {
        let Admission { node, keepalives, .. } = self;
        let Node { settings, membership, compatibility, .. } = &**node;
        if command.keys().iter().any(|key| companion::is_reserved_key(key)) {
            return Err(LockError::ReservedKey);
        }
        let limits = LockArgLimits {
            owner_max_bytes: settings.live.owner_bytes_max(),
            meta_max_bytes: settings.live.meta_bytes_max(),
        };
        if let Some(line) = command.arg_too_long_error(&limits) {
            return Err(LockError::TooLong(line));
        }
        membership.record_lock_traffic();
        if command.changes_holder_or_lease() {
            self.ensure_audit_log_writable()?;
        }
        if let Some(level) = command.priority()
            && let Some(max) = settings.user_limits.quota_of(user).priority_max.filter(|max| level > *max)
        {
            return Err(LockError::PriorityLimit { user: user.escape_ascii().to_string(), max });
        }
        if let Some(ttl_ms) = required_ttl_ms(command)
            && settings.may_exceed_limit(ttl_ms)
        {
            command.keys().iter().try_for_each(|name| ensure_within_limit(settings, name, user, ttl_ms))?;
        }
        if command.needs_background_work()
            && let Some(found) = compatibility.incompatibility()
        {
            return Err(LockError::Incompatible(found.into()));
        }
        if let LockCommand::Acquire(args) = command
            && !args.mode.is_exclusive()
        {
            self.admit_mode(args.mode)?;
        }
        match command {
            LockCommand::Acquire(args) if args.version.is_some() => self.ensure_peers_know("SUPERSEDE")?,
            LockCommand::Freeze(args) if args.allowed_level.is_some() => self.ensure_peers_know("ALLOW")?,
            _ => {}
        }
        if let (Some(key), Some(args)) = (key, command.acquire_args())
            && args.binding != LockConnectionBinding::None
            && !keepalives.has_room(key, args.owner.as_bytes(), settings.live.waiter_bytes_max() * RENEWAL_MEMORY_RATIO)
        {
            return Err(LockError::RenewalMemoryFull);
        }
        Ok(())
    }

    /// An earlier release would hold back the calls that a freeze allows, and its `LOCK.FORCE` would leave a lock's version.
    #[cold]
    fn ensure_peers_know(&self, option: &'static str) -> Result<(), LockError> {
        let older = self.node.membership.peers_of_database().into_iter().find(|(_, peer)| !peer.has_deploy_queues);
        older.map_or(Ok(()), |(node, _)| Err(LockError::NeedsNewerNode { option, node }))
    }

    fn admit_mode(&self, mode: LockMode) -> Result<(), LockError> {
        if mode.limit().is_some() && self.node.settings.master_mode != MasterMode::One {
            return Err(LockError::LimitOnQuorum);
        }
        Ok(())
    }

    #[inline]
    pub fn ensure_audit_log_writable(&self) -> Result<(), LockError> {
        if self.node.events.is_audit_blocked() { Err(LockError::AuditBlocked) } else { Ok(()) }
    }

    /// Runs a `LOCK.*` call. A waiting call fails as soon as the upstream is found to be incompatible with waiting. The caller must then drop
    /// `call`, which removes it from its queue.
    pub async fn run_while_upstream_compatible(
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
            found = self.node.compatibility.wait_until_incompatible() => Err(LockError::Incompatible(found.into())),
        }
    }

    /// Counts `keys` against the user's `max_locks` across all nodes.
    pub async fn reserve_lock_quota(&self, ctx: &RequestContext, keys: &[LockKey]) -> QuotaReservation {
        // Boxed, because few users have a lock limit, and this future would otherwise enlarge every waiting call.
        match self.node.settings.user_limits.has_lock_limit(&ctx.user) {
            true => Box::pin(self.reserve_within_quota(ctx, keys)).await,
            false => Ok(None),
        }
    }

    /// Reserves `keys` within the user's `max_locks`. At the limit, first re-reads the user's locks, because many may have ended unnoticed.
    async fn reserve_within_quota(&self, ctx: &RequestContext, keys: &[LockKey]) -> QuotaReservation {
        let index = self.holds.by_user();
        let user = &ctx.user;
        let Some((max, usage)) = self.node.settings.user_limits.lock_quota(user) else { return Ok(None) };
        let responses = self.node.rpc.query_all(query::LocksOfUser { user: user.clone() }).await;
        // A lock that is recorded both here and on a peer counts once.
        let elsewhere: Vec<Hold> = responses
            .received
            .into_iter()
            .flat_map(|(_, holds)| holds)
            .filter(|hold| !index.inspect_holds_of(user, |_, is_held| is_held(&hold.key)))
            .collect();
        let reserve = |elsewhere: usize| {
            index.inspect_holds_of(user, |held_count, is_held| {
                usage.reserve_locks(held_count + elsewhere, is_held, keys, max)
            })
        };
        if let Some(guard) = reserve(elsewhere.len()) {
            return Ok(Some(guard));
        }
        for hold in find_ended_holds(&self.node.store, ctx, index.holds_of(user, usize::MAX)).await {
            self.holds.drop_from_user_index(user, &hold);
        }
        let elsewhere = elsewhere.len() - find_ended_holds(&self.node.store, ctx, elsewhere).await.len();
        reserve(elsewhere).map(Some).ok_or_else(|| LockError::LockLimit { user: user.escape_ascii().to_string(), max })
    }

    /// Emits the events if `result` says that the user was denied a command.
    pub fn record_denial(&self, ctx: &RequestContext, key: Option<&LockKey>, result: &CallResult) {
        let Err(error) = result else { return };
        if error.kind() == ErrorKind::Permission {
            self.stream.emit(Event::PermissionLacked, self.node.clock.now());
        }
        if let Some(key) = key.filter(|_| error.kind().is_access_denial()) {
            let event = Event::CallDenied { key, client: ctx.client_identity(), reason: &error.to_string() };
            self.stream.emit(event, self.node.clock.now());
        }
    }
}

/// The lease that `command` must get in full or not at all. For `LOCK.EXTEND` that depends on the hold, and is decided when it runs.
#[inline]
fn required_ttl_ms(command: &LockCommand) -> Option<u64> {
    match command {
        LockCommand::Acquire(args) => args.required_ttl_ms(),
        LockCommand::AcquireAll(args) => args.ttl_ms,
        LockCommand::AcquireAny(args) => args.acquire.required_ttl_ms(),
        LockCommand::Transfer(args) => args.ttl_ms,
        _ => None,
    }
}

pub(super) fn ensure_within_limit(
    settings: &LockSettings,
    name: &[u8],
    user: &[u8],
    ttl_ms: u64,
) -> Result<(), LockError> {
    let limit = settings.lease_limit(name, user);
    if ttl_ms > limit.max_ms { Err(limit.to_error(name)) } else { Ok(()) }
}

/// Returns those of `holds` that have ended. Holds in other databases cannot be read, and count as held.
async fn find_ended_holds(store: &Store, ctx: &RequestContext, holds: Vec<Hold>) -> Vec<Hold> {
    let reads = holds.into_iter().filter(|hold| hold.key.db == ctx.db).map(|hold| async move {
        let held = store.read_holder(&ctx.service_link, &hold.key, true).await;
        let is_held = match held {
            Ok(held) => held.is_some_and(|held| {
                parse_holder(&held.value).is_some_and(|by| by.fingerprint() == hold.holder.fingerprint())
            }),
            // A lock that cannot be read counts as held.
            Err(error) => !error.is_wrong_type(),
        };
        (!is_held).then_some(hold)
    });
    join_all(reads).await.into_iter().flatten().collect()
}

//! Lock storage on the upstream. Each lock transition is one Lua script. This layer encodes script calls and parses their replies; the
//! layers above decide which transition to run and when.

mod acquire_all;
mod arg_buffer;
mod batch;
pub mod companion;
pub mod import;
mod min_replicas;
pub mod nodes;
pub mod quorum;
pub mod reply;
pub mod script;
mod transfer;
pub mod value;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

pub use acquire_all::{AcquireAllAttempt, AcquireAllReply, AcquiredLock, PROVISIONAL_META};
use arg_buffer::ArgBuffer;
pub use batch::{BatchOperation, BatchScriptCall, MAX_BATCH_CALLS, ScriptReply};
pub use companion::KeyLayout;
use lockgate_core::domain::{CallId, FIELD_SEPARATOR, Fence, LockKey, PriorityLevel, SetNxExpiry, WallClock};
use lockgate_core::locks::rank::{self, RankParts};
use lockgate_core::locks::{
    Grant, GrantRecipient, HandOverTask, LocalCallRef, OfferedWaiter, RankInput, RegisteredCall, ValueSpec,
};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_upstream::call::{CallError, Caller};
use lockgate_upstream::connect::{is_busy, is_max_clients_error};
use reply::Reply;
use script::Script;
#[cfg(feature = "testing")]
pub use script::{is_renewal, is_transfer, releases_of};
pub use transfer::{TransferRequest, TransferredLock};
use value::{LockValue, MAX_FENCE};

/// Why a lock transition failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// The upstream's error reply, without the leading `-`.
    #[error("{0}")]
    Refused(String),
    /// The key holds data: a string that has no expiry, is not in the lock format and matches no lock rule.
    #[error("ERR '{0}' is not a lock")]
    NotALock(LockKey),
    /// Too few masters of a quorum agree.
    #[error("{}", unavailable::error_line(.0))]
    NoMajority(String),
    /// The upstream did not reply.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl StoreError {
    pub fn into_error_reply(self) -> String {
        match self {
            StoreError::Call(error) => unavailable::error_with_outcome(error, CommandOutcome::TryAgain),
            other => other.to_string(),
        }
    }

    /// Whether a retry may succeed soon: the upstream is loading, failing over or busy.
    pub fn is_transient(&self) -> bool {
        const TRANSIENT_CODES: [&str; 8] =
            ["LOADING", "READONLY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN", "BUSY", "MISCONF", "NOREPLICAS"];
        match self {
            StoreError::NoMajority(_) => true,
            StoreError::Refused(line) => {
                is_max_clients_error(line.as_bytes())
                    || line.split(' ').next().is_some_and(|code| TRANSIENT_CODES.contains(&code))
            }
            _ => false,
        }
    }

    pub fn is_wrong_type(&self) -> bool {
        matches!(self, StoreError::Refused(line) if line.starts_with("WRONGTYPE"))
    }
}

/// The sending node's state at the time it sent a script. Times are Unix µs and never decrease.
#[derive(Debug, Clone, Copy)]
pub struct ScriptContext {
    /// When the script was sent.
    pub sent_us: u64,
    /// The node knew the outcome of all attempts that it had sent up to this time.
    pub known_until_us: u64,
    /// A call that is registered under this node's name but does not belong to this process.
    pub stale_call: Option<CallId>,
    /// The fence of a hold that this node granted and has not seen end. Such a hold cannot be one that a failover restored.
    pub active_fence: Option<Fence>,
}

/// One attempt to acquire a lock.
#[derive(Debug, Clone)]
pub struct AcquireAttempt {
    pub call: CallId,
    /// The value and lease to write.
    pub form: ValueSpec,
    pub level: PriorityLevel,
    /// Determines the caller's rank among the waiters if it has to wait.
    pub rank_input: RankInput,
}

/// A lock that is held, or reserved for a waiter by a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldLock {
    /// The key's full value.
    pub value: Arc<[u8]>,
    /// The remaining lease; `None` for no expiry.
    pub left_ms: Option<u64>,
}

impl HeldLock {
    /// Whether the value is a claim that the waiter's node has not confirmed yet. A claimed lock has no holder.
    pub fn is_claim(&self) -> bool {
        LockValue::parse(&self.value).is_some_and(|fields| fields.is_claim) && !injected_bug("report-claim-as-hold")
    }
}

/// The result of a `LOCK.ACQUIRE` or `SET NX` attempt.
#[derive(Debug, Clone)]
pub enum AcquireScriptReply {
    /// The lock was free and was granted to the caller.
    Granted(Grant, Option<RegisteredCall>),
    /// The owner already held the lock and gets a new lease, normally with the same fence. Includes the previous value.
    Repeated(Grant, Arc<[u8]>),
    /// The lock was free and went to a waiter that ranks ahead of the caller.
    HandedToWaiter(GrantRecipient, RegisteredCall, ArrivalUs),
    /// Another owner holds the lock. The registered call is reported only if the caller waits.
    Refused(HeldLock, Option<RegisteredCall>, ArrivalUs),
    /// A `SET NX` failed, and the reply has no details about the holder.
    NotSet,
}

/// The arrival time of a refused call, in Unix µs on the upstream's clock.
pub type ArrivalUs = u64;

/// The result of a release or extension, which only the holder may perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldOutcome {
    /// The owner held the lock, and the operation took effect.
    Applied,
    /// Another owner holds the lock, or the same owner holds it under another fence.
    HeldByAnother,
    /// The lock was free.
    NotHeld,
}

/// The result of a release.
#[derive(Debug, Clone)]
pub struct ReleaseScriptReply {
    pub outcome: HoldOutcome,
    /// The hand-over to the next waiter, if there was one.
    pub hand_over: Option<GrantRecipient>,
    /// This node's registered call; `None` if no node has waiters.
    pub registered: Option<RegisteredCall>,
    /// Start of the released hold according to its value, in Unix ms.
    pub acquired_at_ms: Option<u64>,
    /// The full value that a forced release removed.
    pub forced_value: Option<Arc<[u8]>>,
    /// Time of the release, in Unix µs on the upstream's clock. Reported only if other nodes have waiters.
    pub released_at_us: Option<u64>,
}

impl ReleaseScriptReply {
    /// Builds the result of a release without a hand-over from the script's result code `code`.
    fn without_hand_over(code: i64, at_us: Option<u64>) -> Result<ReleaseScriptReply, StoreError> {
        let (outcome, acquired_at_ms) = parse_release_code(code)?;
        Ok(ReleaseScriptReply {
            outcome,
            hand_over: None,
            registered: None,
            acquired_at_ms,
            forced_value: None,
            released_at_us: at_us,
        })
    }
}

/// The result of the hand-over script.
#[derive(Debug, Clone)]
pub enum HandOverScriptReply {
    /// The lock was free and went to a waiter.
    HandedToWaiter(GrantRecipient, RegisteredCall),
    /// The claim was confirmed, and its waiter holds the lock.
    Confirmed(Grant, RegisteredCall),
    /// The lock is free and has no waiters.
    Free(RegisteredCall),
    /// The call's absolute expiry has passed on the upstream's clock, so its claim was not confirmed. The claim remains.
    Expired(RegisteredCall),
    /// The lock is held.
    StillHeld(HeldLock, RegisteredCall),
}

/// Runs the lock scripts of one node on one upstream, and tracks the fence floor.
pub struct Store {
    node: Arc<str>,
    layout: KeyLayout,
    clock: WallClock,
    /// The last measured lead of the upstream's clock over this node's. Basing fences on the upstream's clock alone keeps them increasing
    /// even if the counter is flushed right after this node raised it.
    clock_ahead_us: AtomicI64,
    /// The lowest fence that may be issued.
    pub floor: AtomicU64,
    /// The highest fence that this node has seen.
    pub max_fence: AtomicU64,
    /// The replication ID of the most recently seen master.
    replication_id: Mutex<Option<Vec<u8>>>,
    /// How far failovers have moved fences ahead of the upstream's clock.
    ahead_us: AtomicU64,
    /// Holds with a lower fence predate the last failover, which may have restored them after they ended. 0 if there was no failover.
    pub failover_floor: AtomicU64,
    /// Notified when the upstream replies `-READONLY`, so that the master is identified again.
    pub recheck_master: Notify,
    /// How long a queue key lives after its last change.
    pub queue_ttl_ms: AtomicU64,
    /// State that is used only with a quorum upstream.
    pub quorum: Arc<quorum::Quorum>,
}

/// Largest lead of a fence over the clock that is attributed to clock skew, in µs.
const MAX_CLOCK_SKEW_US: u64 = 60_000_000;

/// The lowest possible fence (September 2001 in Unix µs). A lower counter must have been flushed.
const MIN_FENCE: u64 = 1_000_000_000_000_000;

/// A fence further ahead of the clock than this cannot have been issued; see `lua/fence.lua`.
const MAX_FENCE_LEAD_US: u64 = 1 << 52;

/// How far fences jump when a master with another replication ID takes over. Covers an hour of clock skew.
const FAILOVER_FENCE_JUMP_US: u64 = 1 << 32;

impl Store {
    /// Creates the store of `node`. If the counter was flushed while no node was running, fences resume at the upstream's time.
    pub fn new(node: Arc<str>, clock: WallClock, queue_ttl_ms: u64) -> Self {
        Store {
            node,
            layout: KeyLayout::Plain,
            floor: AtomicU64::new(MIN_FENCE),
            clock,
            clock_ahead_us: AtomicI64::new(0),
            max_fence: AtomicU64::new(0),
            replication_id: Mutex::default(),
            ahead_us: AtomicU64::new(0),
            failover_floor: AtomicU64::new(0),
            queue_ttl_ms: AtomicU64::new(queue_ttl_ms),
            quorum: Arc::default(),
            recheck_master: Notify::new(),
        }
    }

    /// Sets the naming scheme for companion keys.
    pub fn with_layout(self, layout: KeyLayout) -> Self {
        Store { layout, ..self }
    }

    pub fn layout(&self) -> KeyLayout {
        self.layout
    }

    /// This node's name as it appears in lock values.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Records a connection to a master that may have lost counter updates, and raises the floor above every fence that this node has seen.
    /// With `is_failover` (the replication ID changed), it also jumps above the fences that other nodes may have seen.
    pub fn observe_master(&self, time_us: u64, is_failover: bool) {
        let gap = if is_failover { FAILOVER_FENCE_JUMP_US } else { 0 };
        let ahead_us = self.ahead_us.fetch_add(gap, Ordering::Relaxed) + gap;
        let above_seen = self.max_fence() + 1;
        let floor = time_us.saturating_add(ahead_us).max(above_seen).min(MAX_FENCE / 2);
        self.floor.fetch_max(floor, Ordering::Relaxed);
        if is_failover {
            self.failover_floor.fetch_max(floor, Ordering::Relaxed);
        }
    }

    /// Records a reading of the upstream's clock, in Unix µs.
    pub fn observe_upstream_time(&self, time_us: u64) {
        let ahead_us = i64::try_from(i128::from(time_us) - i128::from(self.clock.unix_us())).unwrap_or(0);
        self.clock_ahead_us.store(ahead_us, Ordering::Relaxed);
    }

    /// Estimates the upstream's current time, in Unix µs.
    pub fn upstream_now_us(&self) -> u64 {
        if injected_bug("fences-use-node-clock") {
            return self.clock.unix_us();
        }
        self.clock.unix_us().saturating_add_signed(self.clock_ahead_us.load(Ordering::Relaxed))
    }

    /// Records the replication ID from a master's `INFO` (`None` if it reports none). A changed ID counts as a failover.
    pub fn observe_replication_id(&self, id: Option<&[u8]>, time_us: u64) {
        let mut known = self.replication_id.lock();
        let is_failover = id.is_some() && known.as_deref().is_some_and(|known| Some(known) != id);
        if let Some(id) = id {
            *known = Some(id.to_vec());
        }
        // The mutex is still held, so two links that reconnect at the same time count as one failover.
        self.observe_master(time_us, is_failover);
    }

    /// Whether `id` is the replication ID of the most recently seen master. A missing ID counts as known.
    pub fn is_known_replication_id(&self, id: Option<&[u8]>) -> bool {
        let known = self.replication_id.lock();
        id.is_none() || known.as_deref() == id
    }

    /// Returns `caller` bound to a link whose master has been identified. A script that can issue a fence must compute its floor afterwards
    /// and run on that link.
    async fn bind_to_master<C: Caller>(&self, caller: &C, key: &[u8]) -> Result<C, StoreError> {
        let caller = caller.pin_to_link();
        if let Some(info) = caller.identify_master(key).await? {
            if is_busy(&info) {
                return Err(StoreError::Refused(String::from_utf8_lossy(info[1..].trim_ascii_end()).into_owned()));
            }
            self.observe_replication_id(replication_id(&info), self.upstream_now_us());
        }
        Ok(caller)
    }

    /// How far this node's fences are ahead of the upstream's clock.
    pub fn ahead_us(&self) -> u64 {
        self.ahead_us.load(Ordering::Relaxed)
    }

    /// The highest fence that this node has seen, or 0.
    pub fn max_fence(&self) -> u64 {
        self.max_fence.load(Ordering::Relaxed)
    }

    /// Adopts another node's fence offset if it is larger than this node's.
    pub fn observe_fence_offset(&self, ahead_us: u64, now_us: u64) {
        if ahead_us > self.ahead_us() && ahead_us < MAX_FENCE / 4 {
            self.ahead_us.fetch_max(ahead_us, Ordering::Relaxed);
            self.observe_master(now_us, false);
        }
    }

    /// Records a fence issued by any node, and adopts its lead over the clock. Any client can overwrite the counter, so implausibly high
    /// fences are ignored.
    pub fn observe_fence(&self, fence: u64, now_us: u64) {
        if fence >= now_us.saturating_add(MAX_FENCE_LEAD_US) {
            return;
        }
        self.max_fence.fetch_max(fence, Ordering::Relaxed);
        let ahead_us = fence.saturating_sub(now_us);
        if (MAX_CLOCK_SKEW_US..MAX_FENCE / 4).contains(&ahead_us) {
            self.ahead_us.fetch_max(ahead_us, Ordering::Relaxed);
        }
    }

    /// Returns the call that the lock value names if it belongs to this node. Also records the value's fence if that is plausibly ahead of
    /// the clock.
    pub fn resolve_local_call(&self, value: &[u8]) -> Option<LocalCallRef> {
        let fields = LockValue::parse(value)?;
        // Other nodes may have seen more failovers than this one. Any client can write a value, so trust only a lead that two further
        // failovers would explain.
        let max_plausible_lead_us =
            self.ahead_us.load(Ordering::Relaxed) + 2 * FAILOVER_FENCE_JUMP_US + MAX_CLOCK_SKEW_US;
        let now_us = self.upstream_now_us();
        if fields.fence.0 > now_us + MAX_CLOCK_SKEW_US && fields.fence.0 < now_us.saturating_add(max_plausible_lead_us)
        {
            self.observe_fence(fields.fence.0, now_us);
        }
        Some(LocalCallRef {
            call: fields.call_id_on_node(&self.node)?,
            fence: fields.fence,
            is_repeat: fields.is_repeat,
            is_claim: fields.is_claim,
        })
    }

    /// Attempts to acquire `key`. A free lock goes to the best-ranked among the caller, this node's `others` and the waiters that other
    /// nodes have registered.
    pub async fn acquire<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        attempt: &AcquireAttempt,
        others: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<AcquireScriptReply, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.acquire_on_quorum(masters, key, attempt, others, context, is_rule_key)).await;
        }
        let caller = &self.bind_to_master(caller, &key.name).await?;
        let (script, args) = self.encode_acquire(attempt, others, context, is_rule_key);
        let reply = self.run_on_lock(script, caller, key, &args.to_slices()).await?;
        self.parse_acquire_reply(ScriptReply(reply), key, attempt, others, context, is_rule_key)
    }

    /// Parses the reply to an acquire script that was sent with these arguments.
    pub fn parse_acquire_reply(
        &self,
        ScriptReply(reply): ScriptReply,
        key: &LockKey,
        attempt: &AcquireAttempt,
        others: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<AcquireScriptReply, StoreError> {
        let is_plain = matches!(attempt.form, ValueSpec::SetNx { .. });
        let rank_input = &attempt.rank_input;
        let build_grant = |fence: i64| -> Result<Grant, StoreError> {
            Ok(match &attempt.form {
                ValueSpec::Lock { owner, meta, .. } => {
                    let (fence, mut value) = (self.accept_fence(fence)?, ArgBuffer::new());
                    self.write_value_suffix(
                        value.append(owner.as_bytes()).end_field().append_number(fence.0),
                        attempt,
                        meta,
                        context,
                    );
                    Grant { fence, value: value.bytes().into() }
                }
                ValueSpec::SetNx { value, .. } => Grant { fence: Fence(0), value: value.clone() },
            })
        };
        let parts = match &reply {
            Reply::Integer(0) if is_plain => return Ok(AcquireScriptReply::NotSet),
            Reply::Integer(fence) => return Ok(AcquireScriptReply::Granted(build_grant(*fence)?, None)),
            Reply::Array(parts) => parts.as_slice(),
            _ => return Err(unexpected_reply()),
        };
        match parts {
            [Reply::Text(status), Reply::Integer(fence), Reply::Text(registered)] if status == b"granted" => {
                Ok(AcquireScriptReply::Granted(build_grant(*fence)?, Some(parse_registered_call(registered))))
            }
            [Reply::Text(status), Reply::Text(before), Reply::Text(current)] if status == b"repeat" => {
                let Some(fields) = LockValue::parse(current) else { return Err(unexpected_reply()) };
                let grant = Grant { fence: fields.fence, value: current.as_slice().into() };
                Ok(AcquireScriptReply::Repeated(grant, before.as_slice().into()))
            }
            [
                Reply::Text(status),
                Reply::Text(value),
                Reply::Integer(pttl),
                Reply::Text(registered),
                Reply::Text(secs),
                Reply::Text(micros),
            ] if status == b"held" => {
                let registered = rank_input.may_queue.then(|| parse_registered_call(registered));
                let held_lock = to_held_lock(key, value, *pttl, is_rule_key || is_plain)?;
                Ok(AcquireScriptReply::Refused(held_lock, registered, parse_time_us(secs, micros)?))
            }
            [_, _, _, _, Reply::Text(secs), Reply::Text(micros)] => {
                let (handed, registered) =
                    self.parse_hand_over(&parts[..4], others, context.sent_us).ok_or_else(unexpected_reply)?;
                Ok(AcquireScriptReply::HandedToWaiter(handed, registered, parse_time_us(secs, micros)?))
            }
            _ => Err(unexpected_reply()),
        }
    }

    /// Returns the acquire script and its arguments: [`Store::common_args`], owner, lease, the part of the value after the fence, the
    /// caller's rank, and this node's other waiters.
    fn encode_acquire(
        &self,
        attempt: &AcquireAttempt,
        others: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> (&'static Script, ArgBuffer) {
        let mut args = self.common_args(context);
        self.write_value_and_lease(&mut args, attempt, context);
        let script: &'static Script = match &attempt.form {
            ValueSpec::Lock { .. } => &script::ACQUIRE,
            ValueSpec::SetNx { .. } => {
                args.push_arg(b"");
                &script::SET_NX
            }
        };
        write_rank_input(&mut args, attempt, is_rule_key);
        args.end_arg();
        others.iter().for_each(|offer| args.push_arg(&encode_registration(offer)));
        (script, args)
    }

    /// Writes the owner, lease and value suffix for `LOCK.*`, or the value and lease for `SET NX`.
    fn write_value_and_lease(&self, args: &mut ArgBuffer, attempt: &AcquireAttempt, context: ScriptContext) {
        match &attempt.form {
            ValueSpec::Lock { owner, lease_ms, meta } => {
                args.push_arg(owner.as_bytes());
                let lease_ms = if injected_bug("round-lease-to-seconds") { *lease_ms / 1000 * 1000 } else { *lease_ms };
                args.append_number(lease_ms).end_arg();
                self.write_value_suffix(args, attempt, meta, context);
            }
            ValueSpec::SetNx { value, lease } => {
                args.push_arg(value);
                write_plain_lease(args, *lease);
            }
        }
        args.end_arg();
    }

    fn write_value_suffix(&self, args: &mut ArgBuffer, attempt: &AcquireAttempt, meta: &[u8], context: ScriptContext) {
        args.end_field()
            .append_number(attempt.level.number().into())
            .end_field()
            .append_number(context.sent_us / 1000)
            .end_field();
        args.append(self.node.as_bytes()).append(b":").append_call_id(attempt.call).end_field().append(meta);
    }

    /// If `task` confirms a claim from before the current master was seen, returns a task that undoes the claim instead. A failover may
    /// have restored the claim after higher fences were issued. Its waiter keeps its position.
    pub fn replace_stale_confirm(&self, task: &HandOverTask) -> Option<HandOverTask> {
        let HandOverTask::Confirm { claim, .. } = task else { return None };
        let fence = LockValue::parse(claim)?.fence.0;
        (1..self.floor.load(Ordering::Relaxed)).contains(&fence).then(|| HandOverTask::Undo(claim.clone()))
    }

    /// Runs `task` on `key`. A free lock goes to the best-ranked among `offers` and the waiters that other nodes have registered.
    pub async fn hand_over<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        task: &HandOverTask,
        offers: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<HandOverScriptReply, StoreError> {
        let caller = &match caller.masters() {
            None => self.bind_to_master(caller, &key.name).await?,
            Some(_) => caller.clone(),
        };
        let replacement = self.replace_stale_confirm(task);
        let task = replacement.as_ref().unwrap_or(task);
        if let Some(masters) = caller.masters() {
            return Box::pin(self.hand_over_on_quorum(masters, key, task, offers, context, is_rule_key)).await;
        }
        let mut args = self.common_args(context);
        let (action, expected, confirmed, lease, call) = match task {
            HandOverTask::Check => ("", &[][..], Arc::default(), String::new(), String::new()),
            HandOverTask::Undo(value) => ("back", &**value, Arc::default(), String::new(), String::new()),
            HandOverTask::Confirm { claim, offer } => {
                let value = confirmed_value(claim, &offer.value_spec).ok_or_else(unexpected_reply)?;
                ("confirm", &**claim, value, encode_lease(&offer.value_spec), offer.call.to_string())
            }
        };
        for part in [action.as_bytes(), expected, &confirmed, lease.as_bytes(), call.as_bytes()] {
            args.push_arg(part);
        }
        offers.iter().for_each(|offer| args.push_arg(&encode_registration(offer)));
        let Reply::Array(parts) = self.run_on_lock(&script::HAND_OVER, caller, key, &args.to_slices()).await? else {
            return Err(unexpected_reply());
        };
        match parts.as_slice() {
            [Reply::Text(part), Reply::Text(registered)] if part == b"over" => {
                Ok(HandOverScriptReply::Expired(parse_registered_call(registered)))
            }
            [Reply::Text(part), Reply::Text(registered)] if part == b"free" => {
                Ok(HandOverScriptReply::Free(parse_registered_call(registered)))
            }
            [Reply::Text(part), Reply::Text(registered)] if part == b"confirmed" => {
                let fence = LockValue::parse(&confirmed).map_or(Fence(0), |fields| fields.fence);
                Ok(HandOverScriptReply::Confirmed(
                    Grant { fence, value: confirmed.clone() },
                    parse_registered_call(registered),
                ))
            }
            [Reply::Text(part), Reply::Text(value), Reply::Integer(pttl), Reply::Text(registered)]
                if part == b"held" =>
            {
                let has_plain = offers.iter().any(|offer| matches!(offer.value_spec, ValueSpec::SetNx { .. }));
                let held_lock = to_held_lock(key, value, *pttl, is_rule_key || has_plain)?;
                Ok(HandOverScriptReply::StillHeld(held_lock, parse_registered_call(registered)))
            }
            parts => {
                let (handed, registered) =
                    self.parse_hand_over(parts, offers, context.sent_us).ok_or_else(unexpected_reply)?;
                Ok(HandOverScriptReply::HandedToWaiter(handed, registered))
            }
        }
    }

    /// Releases `key` and hands it over atomically. The hold must match `owner` and `fence` where they are given; without an owner the
    /// release is forced.
    #[expect(clippy::too_many_arguments, reason = "they mirror the script's arguments")]
    pub async fn release<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        owner: Option<&[u8]>,
        fence: Option<Fence>,
        offers: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<ReleaseScriptReply, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.release_on_quorum(masters, key, (owner, fence), offers, context, is_rule_key)).await;
        }
        let caller = &self.bind_to_master(caller, &key.name).await?;
        let args = self.encode_release(owner, fence, offers, context, is_rule_key);
        let reply = self.run_on_lock(&script::RELEASE, caller, key, &args.to_slices()).await?;
        self.parse_release_reply(ScriptReply(reply), key, owner.is_none(), offers, context)
    }

    /// Encodes the arguments of `lua/release.lua`.
    fn encode_release(
        &self,
        owner: Option<&[u8]>,
        fence: Option<Fence>,
        offers: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> ArgBuffer {
        let mut args = self.common_args(context);
        write_release_args(&mut args, owner, fence, is_rule_key);
        offers.iter().for_each(|offer| args.push_arg(&encode_registration(offer)));
        args
    }

    /// Parses the reply to a release script that was sent with these arguments.
    pub fn parse_release_reply(
        &self,
        ScriptReply(reply): ScriptReply,
        key: &LockKey,
        is_forced: bool,
        offers: &[OfferedWaiter],
        context: ScriptContext,
    ) -> Result<ReleaseScriptReply, StoreError> {
        let parts = match reply {
            Reply::Integer(number) => return ReleaseScriptReply::without_hand_over(number, None),
            Reply::Array(parts) => parts,
            _ => return Err(unexpected_reply()),
        };
        let [Reply::Integer(number), Reply::Text(secs), Reply::Text(micros), parts @ ..] = parts.as_slice() else {
            return Err(not_a_lock_or_unexpected(key, &parts));
        };
        let at_us = if secs.is_empty() { None } else { Some(parse_time_us(secs, micros)?) };
        let result = ReleaseScriptReply::without_hand_over(*number, at_us)?;
        let (parts, forced_value) = match (is_forced, parts.split_last(), result.outcome) {
            (_, _, HoldOutcome::HeldByAnother) => return Ok(result),
            (true, Some((Reply::Text(value), parts)), HoldOutcome::Applied) => (parts, Some(value.as_slice().into())),
            _ => (parts, None),
        };
        let (handed, registered) = match parts {
            [Reply::Text(status), Reply::Text(registered)] if status == b"free" => {
                (None, parse_registered_call(registered))
            }
            parts => {
                let (handed, registered) =
                    self.parse_hand_over(parts, offers, context.sent_us).ok_or_else(unexpected_reply)?;
                (Some(handed), registered)
            }
        };
        Ok(ReleaseScriptReply { hand_over: handed, registered: Some(registered), forced_value, ..result })
    }

    /// Sets the lease of `owner` on `key` to `lease_ms` from now.
    pub async fn extend<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HoldOutcome, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.extend_on_quorum(masters, key, (owner, fence), lease_ms, is_rule_key)).await;
        }
        let (fence, lease) = (fence_arg(fence), lease_ms.to_string());
        let args = [owner, fence.as_bytes(), lease.as_bytes(), encode_flag(is_rule_key)];
        match self.run(&script::EXTEND, caller, &[&key.name], &args).await? {
            Reply::Integer(outcome) => parse_hold_outcome(outcome),
            Reply::Array(parts) => Err(not_a_lock_or_unexpected(key, &parts)),
            _ => Err(unexpected_reply()),
        }
    }

    /// Renews the lease of the grant that wrote `value`. Returns `false` if the key no longer has that value.
    pub async fn renew<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        value: &[u8],
        lease_ms: u64,
    ) -> Result<bool, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.renew_on_quorum(masters, key, value, lease_ms)).await;
        }
        let lease = lease_ms.to_string();
        match self.run(&script::RENEW, caller, &[&key.name], &[value, lease.as_bytes()]).await? {
            Reply::Integer(renewed) => Ok(renewed == 1),
            _ => Err(unexpected_reply()),
        }
    }

    /// Deletes the `value` that a `SET NX` has just written. A key with more than `left_max_ms` of its lease left belongs to another client
    /// and is kept. Pass `None` for a value without expiry.
    pub async fn undo<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        value: &[u8],
        left_max_ms: Option<u64>,
    ) -> Result<bool, StoreError> {
        let left_max = left_max_ms.map(|ms| ms.to_string()).unwrap_or_default();
        match self.run(&script::UNDO, caller, &[&key.name], &[value, left_max.as_bytes()]).await? {
            Reply::Integer(undone) => Ok(undone == 1),
            _ => Err(unexpected_reply()),
        }
    }

    /// Reads the holder of `key`, or `None` if the lock is free.
    pub async fn read_holder<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        is_rule_key: bool,
    ) -> Result<Option<HeldLock>, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.read_holder_on_quorum(masters, key, false, is_rule_key)).await;
        }
        parse_holder_reply(self.run(&script::LOOK, caller, &[&key.name], &[]).await?, key, is_rule_key)
    }

    /// Like [`Store::read_holder`], but on a quorum it fails unless a majority confirms the hold. `read_holder` assumes that masters that
    /// do not reply have the lock too.
    pub async fn read_confirmed_holder<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
    ) -> Result<Option<HeldLock>, StoreError> {
        match caller.masters() {
            Some(masters) => Box::pin(self.read_confirmed_holder_on_quorum(masters, key)).await,
            None => self.read_holder(caller, key, true).await,
        }
    }

    /// Like [`Store::read_holder`], but fails if the caller's user may not modify the queue of `key`.
    pub async fn read_holder_for_update<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        is_rule_key: bool,
    ) -> Result<Option<HeldLock>, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.read_holder_on_quorum(masters, key, true, is_rule_key)).await;
        }
        let reply = self.run(&script::MAY_CHANGE, caller, &[&key.name, &self.layout.queue_key(key)], &[]).await?;
        parse_holder_reply(reply, key, is_rule_key)
    }

    async fn run<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
    ) -> Result<Reply, StoreError> {
        let failover_floor = self.failover_floor.load(Ordering::Relaxed);
        let raw = match script.run(caller, keys, args).await {
            Err(CallError::Unavailable(_)) if caller.has_lost_link() => {
                Box::pin(self.run_on_another_link(script, caller, keys, args, failover_floor)).await?
            }
            outcome => outcome?,
        };
        self.check_error_reply(Reply::parse(&raw).ok_or_else(unexpected_reply)?)
    }

    /// Retries a script whose link closed before it was fully sent, for example after a long pause. The floor in `args` is still valid
    /// unless a failover has changed `failover_floor` since they were encoded.
    async fn run_on_another_link<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
        failover_floor: u64,
    ) -> Result<Vec<u8>, StoreError> {
        let caller = self.bind_to_master(caller, keys.first().copied().unwrap_or_default()).await?;
        if self.failover_floor.load(Ordering::Relaxed) != failover_floor {
            return Err(CallError::Unavailable("another master has taken over".into()).into());
        }
        Ok(script.run(&caller, keys, args).await?)
    }

    fn check_error_reply(&self, reply: Reply) -> Result<Reply, StoreError> {
        let Reply::Error(line) = reply else { return Ok(reply) };
        if line.starts_with("READONLY") {
            self.recheck_master.notify_one();
        }
        Err(StoreError::Refused(line))
    }

    /// The lowest fence that may be issued. It covers all databases, so that `SWAPDB` cannot make fences go backwards.
    fn floor(&self) -> u64 {
        self.floor.load(Ordering::Relaxed).max(self.max_fence() + 1)
    }

    async fn run_on_lock<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        key: &LockKey,
        args: &[&[u8]],
    ) -> Result<Reply, StoreError> {
        let (counter, queue) = (self.layout.fence_counter_key(key), self.layout.queue_key(key));
        self.run(script, caller, &[&key.name, &counter, &queue], args).await
    }

    /// Whether this node has seen a failover, which may have restored locks that had already ended.
    pub fn has_seen_failover(&self) -> bool {
        self.failover_floor.load(Ordering::Relaxed) > 0
    }

    /// Encodes the leading arguments of every script that can grant a lock: the fence floor and the context of `lua/turn.lua`.
    fn common_args(&self, context: ScriptContext) -> ArgBuffer {
        let mut args = ArgBuffer::new();
        self.write_common_args(&mut args, context);
        args
    }

    fn write_common_args(&self, args: &mut ArgBuffer, context: ScriptContext) {
        let ScriptContext { sent_us, known_until_us, stale_call, active_fence } = context;
        args.append_number(self.floor()).end_arg();
        args.append_number(self.ahead_us())
            .end_field()
            .append(self.node.as_bytes())
            .end_field()
            .append_number(sent_us)
            .end_field();
        args.append_number(self.queue_ttl_ms.load(Ordering::Relaxed))
            .end_field()
            .append_number(known_until_us)
            .end_field();
        if let Some(stale_call) = stale_call {
            args.append_call_id(stale_call);
        }
        let failover_floor = self.failover_floor.load(Ordering::Relaxed);
        args.end_field()
            .append_number(active_fence.map_or(failover_floor, |fence| failover_floor.min(fence.0)))
            .end_arg();
    }

    /// Raises the lifetime of queue keys to at least `queue_ttl_ms`, so that they outlive the longest wait.
    pub fn raise_queue_ttl(&self, queue_ttl_ms: u64) {
        self.queue_ttl_ms.fetch_max(queue_ttl_ms, Ordering::Relaxed);
    }

    /// Parses a hand-over reply: `handed` or `claimed`, the fence or value, the call, and the registered call.
    fn parse_hand_over(
        &self,
        parts: &[Reply],
        offers: &[OfferedWaiter],
        sent_us: u64,
    ) -> Option<(GrantRecipient, RegisteredCall)> {
        match parts {
            [Reply::Text(status), Reply::Integer(fence), Reply::Text(call), Reply::Text(registered)]
                if status == b"handed" =>
            {
                let call = CallId::parse(call)?;
                let offer = offers.iter().find(|offer| offer.call == call)?;
                let ValueSpec::Lock { owner, meta, .. } = &offer.value_spec else { return None };
                let fence = self.accept_fence(*fence).ok()?;
                let (level, node) = (offer.level.number(), &self.node);
                let (fence_text, rest) = (fence.0.to_string(), format!("{}\x1f{node}:{call}", sent_us / 1000));
                let level = level.to_string();
                let fields = [owner.as_bytes(), fence_text.as_bytes(), level.as_bytes(), rest.as_bytes(), meta];
                let value = fields.join(&FIELD_SEPARATOR).into();
                Some((
                    GrantRecipient::LocalWaiter { call, grant: Grant { fence, value } },
                    parse_registered_call(registered),
                ))
            }
            [Reply::Text(status), Reply::Text(value), Reply::Text(call), Reply::Text(registered)]
                if status == b"claimed" =>
            {
                let handed = GrantRecipient::Claimed { call: CallId::parse(call), value: value.as_slice().into() };
                Some((handed, parse_registered_call(registered)))
            }
            _ => None,
        }
    }

    fn accept_fence(&self, fence: i64) -> Result<Fence, StoreError> {
        let fence =
            u64::try_from(fence).ok().filter(|fence| (1..=MAX_FENCE).contains(fence)).ok_or_else(unexpected_reply)?;
        self.observe_fence(fence, self.upstream_now_us());
        Ok(Fence(fence))
    }
}

/// Encodes the caller's rank among the waiters; see `lua/ask.lua`.
fn write_rank_input(args: &mut ArgBuffer, attempt: &AcquireAttempt, is_rule_key: bool) {
    let is_plain = matches!(attempt.form, ValueSpec::SetNx { .. });
    let RankInput { first_call, arrival_us, promote_after_us, may_queue: waits, claim_ms } = attempt.rank_input;
    if let Some(arrival_us) = arrival_us {
        args.append_number(arrival_us);
    }
    args.end_field().append(encode_flag(is_rule_key || is_plain)).end_field();
    let RankParts { tier, bonus_us: ahead_us, below_critical } = rank::rank_parts(attempt.level, promote_after_us);
    args.append_number(tier.into()).end_field().append_number(ahead_us).end_field();
    args.append_number(below_critical.into()).append_padded(first_call.0, rank::CALL_DIGITS);
    if waits {
        args.append(&encode_registration_suffix(attempt.call, attempt.level, &attempt.form, claim_ms));
    }
}

/// Encodes the owner and the conditions of a release; see `lua/release.lua`.
fn write_release_args(args: &mut ArgBuffer, owner: Option<&[u8]>, fence: Option<Fence>, is_rule_key: bool) {
    args.push_arg(owner.unwrap_or_default());
    if let Some(fence) = fence {
        args.append_number(fence.0);
    }
    args.end_field().append(encode_flag(is_rule_key)).end_field().append(encode_flag(owner.is_none())).end_arg();
}

/// Encodes a waiter in the registration format of `lua/turn.lua`.
fn encode_registration(offer: &OfferedWaiter) -> Vec<u8> {
    let mut text = format!("{}\x1f0", offer.rank.encode()).into_bytes();
    text.extend(encode_registration_suffix(offer.call, offer.level, &offer.value_spec, offer.claim_ms));
    text
}

/// Encodes the fields of a registration that follow the rank and the timestamp.
fn encode_registration_suffix(call: CallId, level: PriorityLevel, form: &ValueSpec, claim_ms: u64) -> Vec<u8> {
    let (owner, meta) = match form {
        ValueSpec::Lock { owner, meta, .. } => (owner.as_bytes(), &**meta),
        ValueSpec::SetNx { value, .. } => (&**value, &[][..]),
    };
    let (lease, level, length) = (encode_lease(form), level.number(), owner.len());
    let head = format!("\x1f{claim_ms}\x1f{lease}\x1f{level}\x1f{call}\x1f{length}\x1f");
    [head.as_bytes(), owner, meta].concat()
}

fn encode_lease(form: &ValueSpec) -> String {
    match form {
        ValueSpec::Lock { lease_ms, .. } => format!("L{lease_ms}"),
        ValueSpec::SetNx { lease, .. } => encode_plain_lease(*lease),
    }
}

fn encode_plain_lease(lease: SetNxExpiry) -> String {
    let mut text = ArgBuffer::default();
    write_plain_lease(&mut text, lease);
    String::from_utf8_lossy(text.bytes()).into_owned()
}

fn write_plain_lease(args: &mut ArgBuffer, lease: SetNxExpiry) {
    match lease {
        SetNxExpiry::AfterMs(ms) => args.append(b"P").append_number(ms),
        SetNxExpiry::AtUnixMs(at) => args.append(b"A").append_number(at),
        SetNxExpiry::Never => args.append(b"N"),
    };
}

/// Returns the value that replaces `claim` when it is confirmed.
fn confirmed_value(claim: &[u8], form: &ValueSpec) -> Option<Arc<[u8]>> {
    if let ValueSpec::SetNx { value, .. } = form {
        return Some(value.clone());
    }
    // The claim marker `?` is the last byte of the fifth field.
    let mut separators = memchr::memchr_iter(FIELD_SEPARATOR, claim);
    let end = separators.nth(4)?;
    let before = claim.get(..end)?.strip_suffix(b"?")?;
    Some([before, claim.get(end..)?].concat().into())
}

fn parse_registered_call(text: &[u8]) -> RegisteredCall {
    CallId::parse(text)
}

fn parse_holder_reply(reply: Reply, key: &LockKey, is_rule_key: bool) -> Result<Option<HeldLock>, StoreError> {
    let Reply::Array(parts) = reply else { return Err(unexpected_reply()) };
    match parts.as_slice() {
        [Reply::Text(status)] if status == b"free" => Ok(None),
        [Reply::Text(status), Reply::Text(value), Reply::Integer(pttl)] if status == b"held" => {
            to_held_lock(key, value, *pttl, is_rule_key).map(Some)
        }
        _ => Err(unexpected_reply()),
    }
}

fn to_held_lock(key: &LockKey, value: &[u8], pttl: i64, is_rule_key: bool) -> Result<HeldLock, StoreError> {
    let left_ms = u64::try_from(pttl).ok();
    if left_ms.is_none() && !is_rule_key && LockValue::parse(value).is_none() {
        return Err(StoreError::NotALock(key.clone()));
    }
    Ok(HeldLock { value: value.into(), left_ms })
}

/// Parses a release script's result code. A code above 1 means success and is the start of the hold in Unix ms.
fn parse_release_code(code: i64) -> Result<(HoldOutcome, Option<u64>), StoreError> {
    match u64::try_from(code) {
        Ok(acquired_at_ms) if acquired_at_ms > 1 => Ok((HoldOutcome::Applied, Some(acquired_at_ms))),
        _ => Ok((parse_hold_outcome(code)?, None)),
    }
}

fn parse_hold_outcome(code: i64) -> Result<HoldOutcome, StoreError> {
    match code {
        1 => Ok(HoldOutcome::Applied),
        0 => Ok(HoldOutcome::HeldByAnother),
        -1 => Ok(HoldOutcome::NotHeld),
        _ => Err(unexpected_reply()),
    }
}

fn not_a_lock_or_unexpected(key: &LockKey, parts: &[Reply]) -> StoreError {
    match parts {
        [Reply::Text(status)] if status == b"no lock" => StoreError::NotALock(key.clone()),
        _ => unexpected_reply(),
    }
}

fn unexpected_reply() -> StoreError {
    StoreError::Refused("ERR unexpected reply to a lock script; is the upstream a Redis or Valkey?".into())
}

pub fn parse_time_us(secs: &[u8], micros: &[u8]) -> Result<ArrivalUs, StoreError> {
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
    let at =
        number(secs).zip(number(micros)).and_then(|(secs, micros)| secs.checked_mul(1_000_000)?.checked_add(micros));
    at.ok_or_else(unexpected_reply)
}

fn fence_arg(fence: Option<Fence>) -> String {
    fence.map(|fence| fence.0.to_string()).unwrap_or_default()
}

pub fn encode_flag(is_set: bool) -> &'static [u8] {
    if is_set { b"1" } else { b"0" }
}

/// Extracts `master_replid` from a reply to `INFO replication`.
pub fn replication_id(info: &[u8]) -> Option<&[u8]> {
    let mut lines = info.split(|byte| *byte == b'\n');
    lines.find_map(|line| line.trim_ascii().strip_prefix(b"master_replid:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replication_id_is_parsed_from_info() {
        let info = b"# Replication\r\nrole:master\r\nmaster_replid:ab12\r\nmaster_replid2:0000\r\n";
        assert_eq!(replication_id(info), Some(&b"ab12"[..]));
        assert_eq!(replication_id(b"# Replication\r\nrole:master\r\n"), None);
    }
}

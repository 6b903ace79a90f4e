//! Lock storage on the upstream. Each lock transition is one Lua script. This layer encodes script calls and parses their replies; the
//! layers above decide which transition to run and when.

mod acquire_all;
mod batch;
pub mod companion;
#[cfg(test)]
mod conformance;
pub mod import;
mod min_replicas;
pub mod nodes;
pub mod quorum;
mod reply;
mod script;
mod transfer;
pub mod value;
mod words;

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;

use crate::domain::{CallId, FIELD_SEPARATOR, Fence, Level, LockKey, PlainLease, WallClock};
use crate::locks::rank::{self, Parts};
use crate::locks::{Form, Grant, Handed, Named, Offer, Registered, Standing, Task};
use crate::protocol::unavailable;
use crate::testing::injected_bug;
use crate::upstream::call::{CallError, Caller};
use crate::upstream::dial::is_busy;
pub use acquire_all::{AllAcquired, AllAsked, BRIDGE, Taken};
pub use batch::{BATCH_MAX, BatchStep, ScriptReply, Transition};
pub use companion::Layout;
use reply::Reply;
use script::Script;
#[cfg(test)]
pub use script::{is_renewal, is_transfer, releases_of};
pub use transfer::{Moved, Transfer};
use value::{FENCE_MAX, Fields};
use words::Words;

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
    #[error("{}", unavailable::line(.0))]
    NoMajority(String),
    /// The upstream did not reply.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// The sending node's state at the time it sent a script. Times are Unix µs and never decrease.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    /// When the script was sent.
    pub sent_us: u64,
    /// The node knew the outcome of all attempts that it had sent up to this time.
    pub knows_us: u64,
    /// A call that is registered under this node's name but does not belong to this process.
    pub left_over: Option<CallId>,
    /// The fence of a hold that this node granted and has not seen end. Such a hold cannot be one that a failover restored.
    pub stands: Option<Fence>,
}

/// One attempt to acquire a lock.
#[derive(Debug, Clone)]
pub struct Ask {
    pub call: CallId,
    /// The value and lease to write.
    pub form: Form,
    pub level: Level,
    /// Determines the caller's rank among the waiters if it has to wait.
    pub standing: Standing,
}

/// A lock that is held, or reserved for a waiter by a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The key's full value.
    pub value: Arc<[u8]>,
    /// The remaining lease; `None` for no expiry.
    pub left_ms: Option<u64>,
}

impl Held {
    /// Whether the value is a claim that the waiter's node has not confirmed yet. A claimed lock has no holder.
    pub fn is_claim(&self) -> bool {
        Fields::read(&self.value).is_some_and(|fields| fields.is_claim) && !injected_bug("report-claim-as-hold")
    }
}

/// The result of a `LOCK.ACQUIRE` or `SET NX` attempt.
#[derive(Debug, Clone)]
pub enum Acquired {
    /// The lock was free and was granted to the caller.
    Granted(Grant, Option<Registered>),
    /// The owner already held the lock and gets a new lease, normally with the same fence. Includes the previous value.
    Repeated(Grant, Arc<[u8]>),
    /// The lock was free and went to a waiter that ranks ahead of the caller.
    HandedOver(Handed, Registered, ArrivalUs),
    /// Another owner holds the lock. The registered call is reported only if the caller waits.
    Refused(Held, Option<Registered>, ArrivalUs),
    /// A `SET NX` failed, and the reply has no details about the holder.
    NotSet,
}

/// The arrival time of a refused call, in Unix µs on the upstream's clock.
pub type ArrivalUs = u64;

/// The result of a release or extension, which only the holder may perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The owner held the lock, and the operation took effect.
    Released,
    /// Another owner holds the lock, or the same owner holds it under another fence.
    HeldByAnother,
    /// The lock was free.
    HeldByNobody,
}

/// The result of a release.
#[derive(Debug, Clone)]
pub struct Freed {
    pub outcome: Outcome,
    /// The hand-over to the next waiter, if there was one.
    pub handed: Option<Handed>,
    /// This node's registered call; `None` if no node has waiters.
    pub registered: Option<Registered>,
    /// Start of the released hold according to its value, in Unix ms.
    pub since_ms: Option<u64>,
    /// The full value that a forced release removed.
    pub taken: Option<Arc<[u8]>>,
    /// Time of the release, in Unix µs on the upstream's clock. Reported only if other nodes have waiters.
    pub at_us: Option<u64>,
}

impl Freed {
    /// Builds the result of a release without a hand-over from the script's result code `code`.
    fn alone(number: i64, at_us: Option<u64>) -> Result<Freed, StoreError> {
        let (outcome, since_ms) = ended(number)?;
        Ok(Freed { outcome, handed: None, registered: None, since_ms, taken: None, at_us })
    }
}

/// The result of the hand-over script.
#[derive(Debug, Clone)]
pub enum HandedOver {
    /// The lock was free and went to a waiter.
    To(Handed, Registered),
    /// The claim was confirmed, and its waiter holds the lock.
    Confirmed(Grant, Registered),
    /// The lock is free and has no waiters.
    Free(Registered),
    /// The call's absolute expiry has passed on the upstream's clock, so its claim was not confirmed. The claim remains.
    Over(Registered),
    /// The lock is held.
    Held(Held, Registered),
}

/// Runs the lock scripts of one node on one upstream, and tracks the fence floor.
pub struct Store {
    node: Arc<str>,
    layout: Layout,
    clock: WallClock,
    /// The last measured lead of the upstream's clock over this node's. Basing fences on the upstream's clock alone keeps them increasing
    /// even if the counter is flushed right after this node raised it.
    clock_ahead_us: AtomicI64,
    /// The lowest fence that may be issued.
    floor: AtomicU64,
    /// The highest fence that this node has seen.
    fence_max: AtomicU64,
    /// The replication ID of the most recently seen master.
    history: Mutex<Option<Vec<u8>>>,
    /// How far failovers have moved fences ahead of the upstream's clock.
    ahead_us: AtomicU64,
    /// Holds with a lower fence predate the last failover, which may have restored them after they ended. 0 if there was no failover.
    outlived: AtomicU64,
    /// Notified when the upstream replies `-READONLY`, so that the master is identified again.
    pub master_doubted: Notify,
    /// How long a queue key lives after its last change.
    queue_kept_ms: AtomicU64,
    /// State that is used only with a quorum upstream.
    quorum: Arc<quorum::Quorum>,
}

/// Largest lead of a fence over the clock that is attributed to clock skew, in µs.
const AHEAD_MIN_US: u64 = 60_000_000;

/// The lowest possible fence (September 2001 in Unix µs). A lower counter must have been flushed.
const FENCE_MIN: u64 = 1_000_000_000_000_000;

/// A fence further ahead of the clock than this cannot have been issued; see `lua/fence.lua`.
const FENCE_AHEAD_MAX: u64 = 1 << 52;

/// How far fences jump when a master with another replication ID takes over. Covers an hour of clock skew.
const OTHER_HISTORY_GAP: u64 = 1 << 32;

impl Store {
    /// Creates the store of `node`. If the counter was flushed while no node was running, fences resume at the upstream's time.
    pub fn new(node: Arc<str>, clock: WallClock, queue_kept_ms: u64) -> Self {
        Store {
            node,
            layout: Layout::Plain,
            floor: AtomicU64::new(FENCE_MIN),
            clock,
            clock_ahead_us: AtomicI64::new(0),
            fence_max: AtomicU64::new(0),
            history: Mutex::default(),
            ahead_us: AtomicU64::new(0),
            outlived: AtomicU64::new(0),
            queue_kept_ms: AtomicU64::new(queue_kept_ms),
            quorum: Arc::default(),
            master_doubted: Notify::new(),
        }
    }

    /// Sets the naming scheme for companion keys.
    pub fn with_layout(self, layout: Layout) -> Self {
        Store { layout, ..self }
    }

    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// This node's name as it appears in lock values.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Records a connection to a master that may have lost counter updates, and raises the floor above every fence that this node has seen.
    /// With `is_failover` (the replication ID changed), it also jumps above the fences that other nodes may have seen.
    pub fn met_master(&self, time_us: u64, other_history: bool) {
        let gap = if other_history { OTHER_HISTORY_GAP } else { 0 };
        let ahead_us = self.ahead_us.fetch_add(gap, Ordering::Relaxed) + gap;
        let above_seen = self.fence_max() + 1;
        let floor = time_us.saturating_add(ahead_us).max(above_seen).min(FENCE_MAX / 2);
        self.floor.fetch_max(floor, Ordering::Relaxed);
        if other_history {
            self.outlived.fetch_max(floor, Ordering::Relaxed);
        }
    }

    /// Records a reading of the upstream's clock, in Unix µs.
    pub fn met_time(&self, time_us: u64) {
        let ahead_us = i64::try_from(i128::from(time_us) - i128::from(self.clock.unix_us())).unwrap_or(0);
        self.clock_ahead_us.store(ahead_us, Ordering::Relaxed);
    }

    /// Estimates the upstream's current time, in Unix µs.
    pub fn upstream_us(&self) -> u64 {
        if injected_bug("fences-use-node-clock") {
            return self.clock.unix_us();
        }
        self.clock.unix_us().saturating_add_signed(self.clock_ahead_us.load(Ordering::Relaxed))
    }

    /// Records the replication ID from a master's `INFO` (`None` if it reports none). A changed ID counts as a failover.
    pub fn met_history(&self, id: Option<&[u8]>, time_us: u64) {
        let mut known = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let other_history = id.is_some() && known.as_deref().is_some_and(|known| Some(known) != id);
        if let Some(id) = id {
            *known = Some(id.to_vec());
        }
        // The mutex is still held, so two links that reconnect at the same time count as one failover.
        self.met_master(time_us, other_history);
    }

    /// Whether `id` is the replication ID of the most recently seen master. A missing ID counts as known.
    pub fn knows_history(&self, id: Option<&[u8]>) -> bool {
        let known = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        id.is_none() || known.as_deref() == id
    }

    /// Returns `caller` bound to a link whose master has been identified. A script that can issue a fence must compute its floor afterwards
    /// and run on that link.
    async fn reach<C: Caller>(&self, caller: &C, key: &[u8]) -> Result<C, StoreError> {
        let caller = caller.on_one_link();
        if let Some(info) = caller.reach(key).await? {
            if is_busy(&info) {
                return Err(StoreError::Refused(String::from_utf8_lossy(info[1..].trim_ascii_end()).into_owned()));
            }
            self.met_history(replication_id(&info), self.upstream_us());
        }
        Ok(caller)
    }

    /// How far this node's fences are ahead of the upstream's clock.
    pub fn ahead_us(&self) -> u64 {
        self.ahead_us.load(Ordering::Relaxed)
    }

    /// The highest fence that this node has seen, or 0.
    pub fn fence_max(&self) -> u64 {
        self.fence_max.load(Ordering::Relaxed)
    }

    /// Adopts another node's fence offset if it is larger than this node's.
    pub fn met_ahead(&self, ahead_us: u64, now_us: u64) {
        if ahead_us > self.ahead_us() && ahead_us < FENCE_MAX / 4 {
            self.ahead_us.fetch_max(ahead_us, Ordering::Relaxed);
            self.met_master(now_us, false);
        }
    }

    /// Records a fence issued by any node, and adopts its lead over the clock. Any client can overwrite the counter, so implausibly high
    /// fences are ignored.
    pub fn met_fence(&self, fence: u64, now_us: u64) {
        if fence >= now_us.saturating_add(FENCE_AHEAD_MAX) {
            return;
        }
        self.fence_max.fetch_max(fence, Ordering::Relaxed);
        let ahead_us = fence.saturating_sub(now_us);
        if (AHEAD_MIN_US..FENCE_MAX / 4).contains(&ahead_us) {
            self.ahead_us.fetch_max(ahead_us, Ordering::Relaxed);
        }
    }

    /// Returns the call that the lock value names if it belongs to this node. Also records the value's fence if that is plausibly ahead of
    /// the clock.
    pub fn names_call(&self, value: &[u8]) -> Option<Named> {
        let fields = Fields::read(value)?;
        // Other nodes may have seen more failovers than this one. Any client can write a value, so trust only a lead that two further
        // failovers would explain.
        let believable = self.ahead_us.load(Ordering::Relaxed) + 2 * OTHER_HISTORY_GAP + AHEAD_MIN_US;
        let now_us = self.upstream_us();
        if fields.fence.0 > now_us + AHEAD_MIN_US && fields.fence.0 < now_us.saturating_add(believable) {
            self.met_fence(fields.fence.0, now_us);
        }
        Some(Named {
            call: fields.call_of(&self.node)?,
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
        ask: &Ask,
        others: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Result<Acquired, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.acquire_on_most(masters, key, ask, others, times, is_rule_key)).await;
        }
        let caller = &self.reach(caller, &key.name).await?;
        let (script, words) = self.asking(ask, others, times, is_rule_key);
        let reply = self.run_on(script, caller, key, &words.list()).await?;
        self.acquired(ScriptReply(reply), key, ask, others, times, is_rule_key)
    }

    /// Parses the reply to an acquire script that was sent with these arguments.
    pub fn acquired(
        &self,
        ScriptReply(reply): ScriptReply,
        key: &LockKey,
        ask: &Ask,
        others: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Result<Acquired, StoreError> {
        let is_plain = matches!(ask.form, Form::Plain { .. });
        let standing = &ask.standing;
        let granted = |fence: i64| -> Result<Grant, StoreError> {
            Ok(match &ask.form {
                Form::Lock { owner, meta, .. } => {
                    let (fence, mut value) = (self.fence(fence)?, Words::new());
                    self.write_after_fence(value.put(owner.as_bytes()).and().number(fence.0), ask, meta, times);
                    Grant { fence, value: value.bytes().into() }
                }
                Form::Plain { value, .. } => Grant { fence: Fence(0), value: value.clone() },
            })
        };
        let parts = match &reply {
            Reply::Integer(0) if is_plain => return Ok(Acquired::NotSet),
            Reply::Integer(fence) => return Ok(Acquired::Granted(granted(*fence)?, None)),
            Reply::Array(parts) => parts.as_slice(),
            _ => return Err(odd_reply()),
        };
        match parts {
            [Reply::Text(word), Reply::Integer(fence), Reply::Text(registered)] if word == b"granted" => {
                Ok(Acquired::Granted(granted(*fence)?, Some(registered_call(registered))))
            }
            [Reply::Text(word), Reply::Text(before), Reply::Text(now)] if word == b"repeat" => {
                let Some(fields) = Fields::read(now) else { return Err(odd_reply()) };
                let grant = Grant { fence: fields.fence, value: now.as_slice().into() };
                Ok(Acquired::Repeated(grant, before.as_slice().into()))
            }
            [
                Reply::Text(word),
                Reply::Text(value),
                Reply::Integer(left),
                Reply::Text(registered),
                Reply::Text(secs),
                Reply::Text(micros),
            ] if word == b"held" => {
                let registered = standing.waits.then(|| registered_call(registered));
                let held = held(key, value, *left, is_rule_key || is_plain)?;
                Ok(Acquired::Refused(held, registered, time(secs, micros)?))
            }
            [_, _, _, _, Reply::Text(secs), Reply::Text(micros)] => {
                let (handed, registered) = self.handed(&parts[..4], others, times.sent_us).ok_or_else(odd_reply)?;
                Ok(Acquired::HandedOver(handed, registered, time(secs, micros)?))
            }
            _ => Err(odd_reply()),
        }
    }

    /// Returns the acquire script and its arguments: [`Store::common_args`], owner, lease, the part of the value after the fence, the
    /// caller's rank, and this node's other waiters.
    fn asking(&self, ask: &Ask, others: &[Offer], times: Times, is_rule_key: bool) -> (&'static Script, Words) {
        let mut words = self.head(times);
        self.write_form(&mut words, ask, times);
        let script: &'static Script = match &ask.form {
            Form::Lock { .. } => &script::ACQUIRE,
            Form::Plain { .. } => {
                words.word(b"");
                &script::SET_NX
            }
        };
        standing(&mut words, ask, is_rule_key);
        words.end();
        others.iter().for_each(|offer| words.word(&offer_text(offer)));
        (script, words)
    }

    /// Writes the owner, lease and value suffix for `LOCK.*`, or the value and lease for `SET NX`.
    fn write_form(&self, words: &mut Words, ask: &Ask, times: Times) {
        match &ask.form {
            Form::Lock { owner, lease_ms, meta } => {
                words.word(owner.as_bytes());
                let lease_ms = if injected_bug("round-lease-to-seconds") { *lease_ms / 1000 * 1000 } else { *lease_ms };
                words.number(lease_ms).end();
                self.write_after_fence(words, ask, meta, times);
            }
            Form::Plain { value, lease } => {
                words.word(value);
                write_plain_lease(words, *lease);
            }
        }
        words.end();
    }

    fn write_after_fence(&self, words: &mut Words, ask: &Ask, meta: &[u8], times: Times) {
        words.and().number(ask.level.number().into()).and().number(times.sent_us / 1000).and();
        words.put(self.node.as_bytes()).put(b":").call(ask.call).and().put(meta);
    }

    /// If `task` confirms a claim from before the current master was seen, returns a task that undoes the claim instead. A failover may
    /// have restored the claim after higher fences were issued. Its waiter keeps its position.
    pub(super) fn outdated(&self, task: &Task) -> Option<Task> {
        let Task::Confirm { claim, .. } = task else { return None };
        let fence = Fields::read(claim)?.fence.0;
        (1..self.floor.load(Ordering::Relaxed)).contains(&fence).then(|| Task::TakeBack(claim.clone()))
    }

    /// Runs `task` on `key`. A free lock goes to the best-ranked among `offers` and the waiters that other nodes have registered.
    pub async fn hand_over<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        task: &Task,
        offers: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Result<HandedOver, StoreError> {
        let caller = &match caller.masters() {
            None => self.reach(caller, &key.name).await?,
            Some(_) => caller.clone(),
        };
        let outdated = self.outdated(task);
        let task = outdated.as_ref().unwrap_or(task);
        if let Some(masters) = caller.masters() {
            return Box::pin(self.hand_over_on_most(masters, key, task, offers, times, is_rule_key)).await;
        }
        let mut words = self.head(times);
        let (what, expected, confirmed, lease, call) = match task {
            Task::Look => ("", &[][..], Arc::default(), String::new(), String::new()),
            Task::TakeBack(value) => ("back", &**value, Arc::default(), String::new(), String::new()),
            Task::Confirm { claim, offer } => {
                let value = confirmed_value(claim, &offer.form).ok_or_else(odd_reply)?;
                ("confirm", &**claim, value, lease_text(&offer.form), offer.call.to_string())
            }
        };
        for word in [what.as_bytes(), expected, &confirmed, lease.as_bytes(), call.as_bytes()] {
            words.word(word);
        }
        offers.iter().for_each(|offer| words.word(&offer_text(offer)));
        let Reply::Array(parts) = self.run_on(&script::HAND_OVER, caller, key, &words.list()).await? else {
            return Err(odd_reply());
        };
        match parts.as_slice() {
            [Reply::Text(word), Reply::Text(registered)] if word == b"over" => {
                Ok(HandedOver::Over(registered_call(registered)))
            }
            [Reply::Text(word), Reply::Text(registered)] if word == b"free" => {
                Ok(HandedOver::Free(registered_call(registered)))
            }
            [Reply::Text(word), Reply::Text(registered)] if word == b"confirmed" => {
                let fence = Fields::read(&confirmed).map_or(Fence(0), |fields| fields.fence);
                Ok(HandedOver::Confirmed(Grant { fence, value: confirmed.clone() }, registered_call(registered)))
            }
            [Reply::Text(word), Reply::Text(value), Reply::Integer(left), Reply::Text(registered)]
                if word == b"held" =>
            {
                let has_plain = offers.iter().any(|offer| matches!(offer.form, Form::Plain { .. }));
                let held = held(key, value, *left, is_rule_key || has_plain)?;
                Ok(HandedOver::Held(held, registered_call(registered)))
            }
            parts => {
                let (handed, registered) = self.handed(parts, offers, times.sent_us).ok_or_else(odd_reply)?;
                Ok(HandedOver::To(handed, registered))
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
        offers: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Result<Freed, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.release_on_most(masters, key, (owner, fence), offers, times, is_rule_key)).await;
        }
        let caller = &self.reach(caller, &key.name).await?;
        let words = self.releasing(owner, fence, offers, times, is_rule_key);
        let reply = self.run_on(&script::RELEASE, caller, key, &words.list()).await?;
        self.freed(ScriptReply(reply), key, owner.is_none(), offers, times)
    }

    /// Encodes the arguments of `lua/release.lua`.
    fn releasing(
        &self,
        owner: Option<&[u8]>,
        fence: Option<Fence>,
        offers: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Words {
        let mut words = self.head(times);
        release_terms(&mut words, owner, fence, is_rule_key);
        offers.iter().for_each(|offer| words.word(&offer_text(offer)));
        words
    }

    /// Parses the reply to a release script that was sent with these arguments.
    pub fn freed(
        &self,
        ScriptReply(reply): ScriptReply,
        key: &LockKey,
        is_forced: bool,
        offers: &[Offer],
        times: Times,
    ) -> Result<Freed, StoreError> {
        let parts = match reply {
            Reply::Integer(number) => return Freed::alone(number, None),
            Reply::Array(parts) => parts,
            _ => return Err(odd_reply()),
        };
        let [Reply::Integer(number), Reply::Text(secs), Reply::Text(micros), parts @ ..] = parts.as_slice() else {
            return Err(data_or_odd(key, &parts));
        };
        let at_us = if secs.is_empty() { None } else { Some(time(secs, micros)?) };
        let freed = Freed::alone(*number, at_us)?;
        let (parts, taken) = match (is_forced, parts.split_last(), freed.outcome) {
            (_, _, Outcome::HeldByAnother) => return Ok(freed),
            (true, Some((Reply::Text(value), parts)), Outcome::Released) => (parts, Some(value.as_slice().into())),
            _ => (parts, None),
        };
        let (handed, registered) = match parts {
            [Reply::Text(word), Reply::Text(registered)] if word == b"free" => (None, registered_call(registered)),
            parts => {
                let (handed, registered) = self.handed(parts, offers, times.sent_us).ok_or_else(odd_reply)?;
                (Some(handed), registered)
            }
        };
        Ok(Freed { handed, registered: Some(registered), taken, ..freed })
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
    ) -> Result<Outcome, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.extend_on_most(masters, key, (owner, fence), lease_ms, is_rule_key)).await;
        }
        let (fence, lease) = (fence_arg(fence), lease_ms.to_string());
        let args = [owner, fence.as_bytes(), lease.as_bytes(), flag(is_rule_key)];
        match self.run(&script::EXTEND, caller, &[&key.name], &args).await? {
            Reply::Integer(outcome) => outcome_of(outcome),
            Reply::Array(parts) => Err(data_or_odd(key, &parts)),
            _ => Err(odd_reply()),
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
            return Box::pin(self.renew_on_most(masters, key, value, lease_ms)).await;
        }
        let lease = lease_ms.to_string();
        match self.run(&script::RENEW, caller, &[&key.name], &[value, lease.as_bytes()]).await? {
            Reply::Integer(renewed) => Ok(renewed == 1),
            _ => Err(odd_reply()),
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
            _ => Err(odd_reply()),
        }
    }

    /// Reads the holder of `key`, or `None` if the lock is free.
    pub async fn look<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        is_rule_key: bool,
    ) -> Result<Option<Held>, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.look_at_most(masters, key, false, is_rule_key)).await;
        }
        looked(self.run(&script::LOOK, caller, &[&key.name], &[]).await?, key, is_rule_key)
    }

    /// Like [`Store::read_holder`], but on a quorum it fails unless a majority confirms the hold. `read_holder` assumes that masters that
    /// do not reply have the lock too.
    pub async fn look_for_certain<C: Caller>(&self, caller: &C, key: &LockKey) -> Result<Option<Held>, StoreError> {
        match caller.masters() {
            Some(masters) => Box::pin(self.held_by_most(masters, key)).await,
            None => self.look(caller, key, true).await,
        }
    }

    /// Like [`Store::read_holder`], but fails if the caller's user may not modify the queue of `key`.
    pub async fn look_to_change<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        is_rule_key: bool,
    ) -> Result<Option<Held>, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.look_at_most(masters, key, true, is_rule_key)).await;
        }
        let reply = self.run(&script::MAY_CHANGE, caller, &[&key.name, &self.layout.queue(key)], &[]).await?;
        looked(reply, key, is_rule_key)
    }

    async fn run<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
    ) -> Result<Reply, StoreError> {
        let outlived = self.outlived.load(Ordering::Relaxed);
        let raw = match script.run(caller, keys, args).await {
            Err(CallError::Unavailable(_)) if caller.has_lost_link() => {
                Box::pin(self.run_on_another_link(script, caller, keys, args, outlived)).await?
            }
            outcome => outcome?,
        };
        self.unless_refused(Reply::read(&raw).ok_or_else(odd_reply)?)
    }

    /// Retries a script whose link closed before it was fully sent, for example after a long pause. The floor in `args` is still valid
    /// unless a failover has changed `failover_floor` since they were encoded.
    async fn run_on_another_link<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
        outlived: u64,
    ) -> Result<Vec<u8>, StoreError> {
        let caller = self.reach(caller, keys.first().copied().unwrap_or_default()).await?;
        if self.outlived.load(Ordering::Relaxed) != outlived {
            return Err(CallError::Unavailable("another master has taken over".into()).into());
        }
        Ok(script.run(&caller, keys, args).await?)
    }

    fn unless_refused(&self, reply: Reply) -> Result<Reply, StoreError> {
        let Reply::Error(line) = reply else { return Ok(reply) };
        if line.starts_with("READONLY") {
            self.master_doubted.notify_one();
        }
        Err(StoreError::Refused(line))
    }

    /// The lowest fence that may be issued. It covers all databases, so that `SWAPDB` cannot make fences go backwards.
    fn floor(&self) -> u64 {
        self.floor.load(Ordering::Relaxed).max(self.fence_max() + 1)
    }

    async fn run_on<C: Caller>(
        &self,
        script: &'static Script,
        caller: &C,
        key: &LockKey,
        args: &[&[u8]],
    ) -> Result<Reply, StoreError> {
        let (counter, queue) = (self.layout.fence_counter(key), self.layout.queue(key));
        self.run(script, caller, &[&key.name, &counter, &queue], args).await
    }

    /// Whether this node has seen a failover, which may have restored locks that had already ended.
    pub fn has_outlived(&self) -> bool {
        self.outlived.load(Ordering::Relaxed) > 0
    }

    /// Encodes the leading arguments of every script that can grant a lock: the fence floor and the context of `lua/turn.lua`.
    fn head(&self, times: Times) -> Words {
        let mut words = Words::new();
        self.write_head(&mut words, times);
        words
    }

    fn write_head(&self, words: &mut Words, times: Times) {
        let Times { sent_us, knows_us, left_over, stands } = times;
        words.number(self.floor()).end();
        words.number(self.ahead_us()).and().put(self.node.as_bytes()).and().number(sent_us).and();
        words.number(self.queue_kept_ms.load(Ordering::Relaxed)).and().number(knows_us).and();
        if let Some(left_over) = left_over {
            words.call(left_over);
        }
        let outlived = self.outlived.load(Ordering::Relaxed);
        words.and().number(stands.map_or(outlived, |fence| outlived.min(fence.0))).end();
    }

    /// Raises the lifetime of queue keys to at least `queue_ttl_ms`, so that they outlive the longest wait.
    pub fn keep_queues(&self, queue_kept_ms: u64) {
        self.queue_kept_ms.fetch_max(queue_kept_ms, Ordering::Relaxed);
    }

    /// Parses a hand-over reply: `handed` or `claimed`, the fence or value, the call, and the registered call.
    fn handed(&self, parts: &[Reply], offers: &[Offer], sent_us: u64) -> Option<(Handed, Registered)> {
        match parts {
            [Reply::Text(word), Reply::Integer(fence), Reply::Text(call), Reply::Text(registered)]
                if word == b"handed" =>
            {
                let call = CallId::parse(call)?;
                let offer = offers.iter().find(|offer| offer.call == call)?;
                let Form::Lock { owner, meta, .. } = &offer.form else { return None };
                let fence = self.fence(*fence).ok()?;
                let (level, node) = (offer.level.number(), &self.node);
                let (fence_text, rest) = (fence.0.to_string(), format!("{}\x1f{node}:{call}", sent_us / 1000));
                let level = level.to_string();
                let fields = [owner.as_bytes(), fence_text.as_bytes(), level.as_bytes(), rest.as_bytes(), meta];
                let value = fields.join(&FIELD_SEPARATOR).into();
                Some((Handed::To { call, grant: Grant { fence, value } }, registered_call(registered)))
            }
            [Reply::Text(word), Reply::Text(value), Reply::Text(call), Reply::Text(registered)]
                if word == b"claimed" =>
            {
                let handed = Handed::Claimed { call: CallId::parse(call), value: value.as_slice().into() };
                Some((handed, registered_call(registered)))
            }
            _ => None,
        }
    }

    fn fence(&self, fence: i64) -> Result<Fence, StoreError> {
        let fence = u64::try_from(fence).ok().filter(|fence| (1..=FENCE_MAX).contains(fence)).ok_or_else(odd_reply)?;
        self.met_fence(fence, self.upstream_us());
        Ok(Fence(fence))
    }
}

/// Encodes the caller's rank among the waiters; see `lua/ask.lua`.
fn standing(words: &mut Words, ask: &Ask, is_rule_key: bool) {
    let is_plain = matches!(ask.form, Form::Plain { .. });
    let Standing { first_call, arrival_us, promote_after_us, waits, claim_ms } = ask.standing;
    if let Some(arrival_us) = arrival_us {
        words.number(arrival_us);
    }
    words.and().put(flag(is_rule_key || is_plain)).and();
    let Parts { tier, ahead_us, below_critical } = rank::parts(ask.level, promote_after_us);
    words.number(tier.into()).and().number(ahead_us).and();
    words.number(below_critical.into()).padded(first_call.0, rank::CALL_DIGITS);
    if waits {
        words.put(&after_rank(ask.call, ask.level, &ask.form, claim_ms));
    }
}

/// Encodes the owner and the conditions of a release; see `lua/release.lua`.
fn release_terms(words: &mut Words, owner: Option<&[u8]>, fence: Option<Fence>, is_rule_key: bool) {
    words.word(owner.unwrap_or_default());
    if let Some(fence) = fence {
        words.number(fence.0);
    }
    words.and().put(flag(is_rule_key)).and().put(flag(owner.is_none())).end();
}

/// Encodes a waiter in the registration format of `lua/turn.lua`.
fn offer_text(offer: &Offer) -> Vec<u8> {
    let mut text = format!("{}\x1f0", offer.rank.text()).into_bytes();
    text.extend(after_rank(offer.call, offer.level, &offer.form, offer.claim_ms));
    text
}

/// Encodes the fields of a registration that follow the rank and the timestamp.
fn after_rank(call: CallId, level: Level, form: &Form, claim_ms: u64) -> Vec<u8> {
    let (owner, meta) = match form {
        Form::Lock { owner, meta, .. } => (owner.as_bytes(), &**meta),
        Form::Plain { value, .. } => (&**value, &[][..]),
    };
    let (lease, level, length) = (lease_text(form), level.number(), owner.len());
    let head = format!("\x1f{claim_ms}\x1f{lease}\x1f{level}\x1f{call}\x1f{length}\x1f");
    [head.as_bytes(), owner, meta].concat()
}

fn lease_text(form: &Form) -> String {
    match form {
        Form::Lock { lease_ms, .. } => format!("L{lease_ms}"),
        Form::Plain { lease, .. } => plain_lease(*lease),
    }
}

fn plain_lease(lease: PlainLease) -> String {
    let mut text = Words::default();
    write_plain_lease(&mut text, lease);
    String::from_utf8_lossy(text.bytes()).into_owned()
}

fn write_plain_lease(words: &mut Words, lease: PlainLease) {
    match lease {
        PlainLease::Ms(ms) => words.put(b"P").number(ms),
        PlainLease::AtMs(at) => words.put(b"A").number(at),
        PlainLease::Forever => words.put(b"N"),
    };
}

/// Returns the value that replaces `claim` when it is confirmed.
fn confirmed_value(claim: &[u8], form: &Form) -> Option<Arc<[u8]>> {
    if let Form::Plain { value, .. } = form {
        return Some(value.clone());
    }
    // The claim marker `?` is the last byte of the fifth field.
    let mut separators = memchr::memchr_iter(FIELD_SEPARATOR, claim);
    let end = separators.nth(4)?;
    let before = claim.get(..end)?.strip_suffix(b"?")?;
    Some([before, claim.get(end..)?].concat().into())
}

fn registered_call(text: &[u8]) -> Registered {
    CallId::parse(text)
}

fn looked(reply: Reply, key: &LockKey, is_rule_key: bool) -> Result<Option<Held>, StoreError> {
    let Reply::Array(parts) = reply else { return Err(odd_reply()) };
    match parts.as_slice() {
        [Reply::Text(word)] if word == b"free" => Ok(None),
        [Reply::Text(word), Reply::Text(value), Reply::Integer(left)] if word == b"held" => {
            held(key, value, *left, is_rule_key).map(Some)
        }
        _ => Err(odd_reply()),
    }
}

fn held(key: &LockKey, value: &[u8], left: i64, is_rule_key: bool) -> Result<Held, StoreError> {
    let left_ms = u64::try_from(left).ok();
    if left_ms.is_none() && !is_rule_key && Fields::read(value).is_none() {
        return Err(StoreError::NotALock(key.clone()));
    }
    Ok(Held { value: value.into(), left_ms })
}

/// Parses a release script's result code. A code above 1 means success and is the start of the hold in Unix ms.
fn ended(number: i64) -> Result<(Outcome, Option<u64>), StoreError> {
    match u64::try_from(number) {
        Ok(since_ms) if since_ms > 1 => Ok((Outcome::Released, Some(since_ms))),
        _ => Ok((outcome_of(number)?, None)),
    }
}

fn outcome_of(number: i64) -> Result<Outcome, StoreError> {
    match number {
        1 => Ok(Outcome::Released),
        0 => Ok(Outcome::HeldByAnother),
        -1 => Ok(Outcome::HeldByNobody),
        _ => Err(odd_reply()),
    }
}

fn data_or_odd(key: &LockKey, parts: &[Reply]) -> StoreError {
    match parts {
        [Reply::Text(word)] if word == b"no lock" => StoreError::NotALock(key.clone()),
        _ => odd_reply(),
    }
}

fn odd_reply() -> StoreError {
    StoreError::Refused("ERR unexpected reply to a lock script; is the upstream a Redis or Valkey?".into())
}

fn time(secs: &[u8], micros: &[u8]) -> Result<ArrivalUs, StoreError> {
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
    let at =
        number(secs).zip(number(micros)).and_then(|(secs, micros)| secs.checked_mul(1_000_000)?.checked_add(micros));
    at.ok_or_else(odd_reply)
}

fn fence_arg(fence: Option<Fence>) -> String {
    fence.map(|fence| fence.0.to_string()).unwrap_or_default()
}

fn flag(is_set: bool) -> &'static [u8] {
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
    fn a_master_tells_its_history_in_a_line_of_its_own() {
        let info = b"# Replication\r\nrole:master\r\nmaster_replid:ab12\r\nmaster_replid2:0000\r\n";
        assert_eq!(replication_id(info), Some(&b"ab12"[..]));
        assert_eq!(replication_id(b"# Replication\r\nrole:master\r\n"), None);
    }
}

//! The shared truth: every transition of a lock is one script on the upstream. This layer knows how to ask for a transition and
//! what the answer says; who is asked for, and when, the layers above decide.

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

/// Why a transition has no outcome.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// The upstream refused: its own error line, without the `-`.
    #[error("{0}")]
    Refused(String),
    /// A string without expiry, of another form and outside the rules: data, not a lock.
    #[error("ERR '{0}' is not a lock")]
    NotALock(LockKey),
    /// Too few masters of a quorum say the same.
    #[error("{}", unavailable::line(.0))]
    NoMajority(String),
    /// No reply.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// When a script was sent, and what its node knew then. Unix time in µs that never goes back.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    /// When it was sent.
    pub sent_us: u64,
    /// Until when the node knew what its own tries had come to.
    pub knows_us: u64,
    /// A call that is registered under the node's name and is none of this process's.
    pub left_over: Option<CallId>,
    /// The fence of the hold that this node gave and has not seen end: a failover has not brought that one back.
    pub stands: Option<Fence>,
}

/// Who asks for a lock, and for what.
#[derive(Debug, Clone)]
pub struct Ask {
    /// His call.
    pub call: CallId,
    /// What is to stand in the key.
    pub form: Form,
    /// His level.
    pub level: Level,
    /// How he stands among the waiters, should he have to wait.
    pub standing: Standing,
}

/// A lock that somebody holds, or that is kept for a waiter by a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The whole value.
    pub value: Arc<[u8]>,
    /// The rest of its lease in ms; `None` where it has no expiry.
    pub left_ms: Option<u64>,
}

impl Held {
    /// It is only kept for a waiter, whose node has not confirmed it yet: nobody holds the lock.
    pub fn is_claim(&self) -> bool {
        Fields::read(&self.value).is_some_and(|fields| fields.is_claim)
    }
}

/// What an ACQUIRE or SET NX brought.
#[derive(Debug, Clone)]
pub enum Acquired {
    /// The lock was free and is the asker's.
    Granted(Grant, Option<Registered>),
    /// The asker held it already, as the value before says: same fence, fresh lease.
    Repeated(Grant, Arc<[u8]>),
    /// The lock was free and went to a waiter who ranks before the asker.
    HandedOver(Handed, Registered, ArrivalUs),
    /// Another holds it. Who is registered is told to an asker who waits.
    Refused(Held, Option<Registered>, ArrivalUs),
    /// Another holds it, and nothing more is known.
    NotSet,
}

/// When a refused call arrived: the upstream's clock, Unix time in µs.
pub type ArrivalUs = u64;

/// What a RELEASE brought.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The owner held the lock and does no more.
    Released,
    /// Another holds it, or the owner does under another fence.
    HeldByAnother,
    /// Nobody held it.
    HeldByNobody,
}

/// What came of an ended hold.
#[derive(Debug, Clone)]
pub struct Freed {
    /// Whether it was the owner's.
    pub outcome: Outcome,
    /// Who has the lock next.
    pub handed: Option<Handed>,
    /// Which call of this node is registered; `None` where nobody waits anywhere.
    pub registered: Option<Registered>,
    /// Since when it was held, as the value says: Unix time in ms.
    pub since_ms: Option<u64>,
    /// The whole value of a lock that was taken from its holder.
    pub taken: Option<Arc<[u8]>>,
    /// When that was, Unix time of the upstream in µs; told where other nodes have waiters.
    pub at_us: Option<u64>,
}

impl Freed {
    /// Somebody released it, and nobody has it next; `number` is how that ended, as the script tells it.
    fn alone(number: i64, at_us: Option<u64>) -> Result<Freed, StoreError> {
        let (outcome, since_ms) = ended(number)?;
        Ok(Freed { outcome, handed: None, registered: None, since_ms, taken: None, at_us })
    }
}

/// What a hand-over found.
#[derive(Debug, Clone)]
pub enum HandedOver {
    /// The lock was free, and somebody has it now.
    To(Handed, Registered),
    /// The claim is its waiter's lock now.
    Confirmed(Grant, Registered),
    /// The lock is free and nobody waited.
    Free(Registered),
    /// The moment until which the confirmed call wanted the lock has passed by the upstream's clock; the claim still stands.
    Over(Registered),
    /// Another holds it.
    Held(Held, Registered),
}

/// The scripts of one node on one upstream.
pub struct Store {
    node: Arc<str>,
    layout: Layout,
    clock: WallClock,
    /// By how many µs the upstream's clock is ahead of this node's, as far as it has told. Fences that go by one clock alone grow also
    /// where the counter is flushed just after this node has raised it.
    clock_ahead_us: AtomicI64,
    /// The lowest fence that may be given now.
    floor: AtomicU64,
    /// The highest fence that this node has seen.
    fence_max: AtomicU64,
    /// The replication id of the master that was met last.
    history: Mutex<Option<Vec<u8>>>,
    /// By how many µs fences run ahead of the upstream's clock, since failovers.
    ahead_us: AtomicU64,
    /// Holds with lower fences are older than the last failover, which may have brought them back after their end; 0 for none.
    outlived: AtomicU64,
    /// Rings when the upstream has called itself a replica: its master is to be met anew.
    pub master_doubted: Notify,
    /// How long a queue upstream outlives its last change, in ms.
    queue_kept_ms: AtomicU64,
    /// What is kept where most of several masters decide.
    quorum: Arc<quorum::Quorum>,
}

/// Clocks differ; fences that are this much ahead of one's own are so for another reason, in µs.
const AHEAD_MIN_US: u64 = 60_000_000;

/// No fence is lower (September 2001 as Unix time in µs): whoever finds the counter below has found it flushed.
const FENCE_MIN: u64 = 1_000_000_000_000_000;

/// A fence that is further ahead of the clock has never been given out, see `lua/fence.lua`.
const FENCE_AHEAD_MAX: u64 = 1 << 52;

/// How far fences jump when a master with another history takes over: an hour of clock difference in µs.
const OTHER_HISTORY_GAP: u64 = 1 << 32;

impl Store {
    /// The store of `node`. A counter that was flushed while no node ran does not begin anew, but at the upstream's time.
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

    /// The same, with the keys beside locks named like that.
    pub fn with_layout(self, layout: Layout) -> Self {
        Store { layout, ..self }
    }

    /// How the keys beside locks are named.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// This node's name as it stands in values.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// A master was met anew: it may have lost increments, so fences go on above all that this node has seen, and with
    /// `other_history` (its replication id changed) above what other nodes may have seen too.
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

    /// The upstream has told its time, Unix time in µs.
    pub fn met_time(&self, time_us: u64) {
        let ahead_us = i64::try_from(i128::from(time_us) - i128::from(self.clock.unix_us())).unwrap_or(0);
        self.clock_ahead_us.store(ahead_us, Ordering::Relaxed);
    }

    /// What the upstream's clock says now, as far as this node can tell: Unix time in µs.
    pub fn upstream_us(&self) -> u64 {
        self.clock.unix_us().saturating_add_signed(self.clock_ahead_us.load(Ordering::Relaxed))
    }

    /// A master was met whose INFO names this replication id (`None` where it tells none): another one than before has another
    /// history.
    pub fn met_history(&self, id: Option<&[u8]>, time_us: u64) {
        let mut known = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let other_history = id.is_some() && known.as_deref().is_some_and(|known| Some(known) != id);
        if let Some(id) = id {
            *known = Some(id.to_vec());
        }
        // Held meanwhile, so that two links that come back at once count one failover.
        self.met_master(time_us, other_history);
    }

    /// `true` where a master with this replication id is the one that was met last, or tells none.
    pub fn knows_history(&self, id: Option<&[u8]>) -> bool {
        let known = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        id.is_none() || known.as_deref() == id
    }

    /// Returns `caller` bound to a link whose master has been met. A script that may issue a fence gets its floor after this, and runs there.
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

    /// By how many µs this node's fences run ahead of the upstream's clock.
    pub fn ahead_us(&self) -> u64 {
        self.ahead_us.load(Ordering::Relaxed)
    }

    /// The highest fence that this node has seen; 0 for none.
    pub fn fence_max(&self) -> u64 {
        self.fence_max.load(Ordering::Relaxed)
    }

    /// Another node lets its fences run so far ahead.
    pub fn met_ahead(&self, ahead_us: u64, now_us: u64) {
        if ahead_us > self.ahead_us() && ahead_us < FENCE_MAX / 4 {
            self.ahead_us.fetch_max(ahead_us, Ordering::Relaxed);
            self.met_master(now_us, false);
        }
    }

    /// A fence that was given by whichever node: where they run ahead of the clock, this node's do so as well. Anybody can write into
    /// the counter: what cannot have been given out counts for nothing.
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

    /// The call of this node that holds a lock of that `value`.
    pub fn names_call(&self, value: &[u8]) -> Option<Named> {
        let fields = Fields::read(value)?;
        // Other nodes may have seen more failovers than this one. Anybody can write a value, so that only what two more of them
        // explain is believed.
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

    /// Asks for `key`, a free lock goes to whoever ranks first of the asker, `others` of this node
    /// and the other nodes' best.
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

    /// Reads the reply to a call for `key` that was sent with these arguments.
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

    /// The script that asks for a lock, and its arguments: those of [`Store::head`], owner, lease, the rest of the value behind the fence, how the
    /// asker stands, and the others who wait.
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

    /// Owner, lease and the rest of the value for `LOCK.*`; value and lease for `SET NX`.
    fn write_form(&self, words: &mut Words, ask: &Ask, times: Times) {
        match &ask.form {
            Form::Lock { owner, lease_ms, meta } => {
                words.word(owner.as_bytes());
                words.number(*lease_ms).end();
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

    /// What is done in place of confirming a claim from before this node met the present master: a failover may have brought it back, after
    /// others were told of higher fences. Its waiter stands in line as before. `None` for any other task.
    pub(super) fn outdated(&self, task: &Task) -> Option<Task> {
        let Task::Confirm { claim, .. } = task else { return None };
        let fence = Fields::read(claim)?.fence.0;
        (1..self.floor.load(Ordering::Relaxed)).contains(&fence).then(|| Task::TakeBack(claim.clone()))
    }

    /// Carries out `task` on `key`; a free lock goes to whoever ranks first of `offers` and the other nodes' best.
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

    /// Ends the hold of `owner` on `key` (under `fence`, if given; of whoever holds it for `None`), and hands over in the same step.
    #[expect(clippy::too_many_arguments, reason = "they are the script's")]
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

    /// The arguments of `lua/release.lua`.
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

    /// Reads the reply to a release of `key` that was sent with these arguments.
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

    /// Renews the lease of the grant that wrote `value`; `false` when the key holds anything else by now.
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

    /// Takes back the `value` that a `SET NX` has just written, unless what stands there has more than `left_max_ms` of its lease left
    /// (`None` for a value without expiry): then it is another's.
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

    /// Who holds `key`; `None` when nobody does.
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

    /// The same, but on a quorum a hold that no majority shows is an error. [`Store::look`] assumes that silent masters have it too.
    pub async fn look_for_certain<C: Caller>(&self, caller: &C, key: &LockKey) -> Result<Option<Held>, StoreError> {
        match caller.masters() {
            Some(masters) => Box::pin(self.held_by_most(masters, key)).await,
            None => self.look(caller, key, true).await,
        }
    }

    /// As [`Store::look`], refused where the caller may not change who waits for `key`.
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

    /// The link was gone before the script could be sent in full; a long pause retires it, for example. The floor in `args` still holds
    /// unless a failover has changed `outlived` since they were written.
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

    /// The lowest fence that may be given: in whichever database, so that none goes back where somebody swaps them.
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

    /// A failover has been met since this node began: what stands in a key may have ended before it.
    pub fn has_outlived(&self) -> bool {
        self.outlived.load(Ordering::Relaxed) > 0
    }

    /// What every script that decides whose turn it is begins its arguments with: the floor of fences, and what `lua/turn.lua` calls
    /// the context.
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

    /// From here on a queue is kept so long after its last change, if it was not kept longer already: somebody may wait that long.
    pub fn keep_queues(&self, queue_kept_ms: u64) {
        self.queue_kept_ms.fetch_max(queue_kept_ms, Ordering::Relaxed);
    }

    /// `handed | claimed`, fence or value, call, registered call.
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

/// How the asker ranks among waiters, see `lua/ask.lua`.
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

/// The owner and the terms of a release, see `lua/release.lua`.
fn release_terms(words: &mut Words, owner: Option<&[u8]>, fence: Option<Fence>, is_rule_key: bool) {
    words.word(owner.unwrap_or_default());
    if let Some(fence) = fence {
        words.number(fence.0);
    }
    words.and().put(flag(is_rule_key)).and().put(flag(owner.is_none())).end();
}

/// A waiter as scripts take him, see `lua/turn.lua`.
fn offer_text(offer: &Offer) -> Vec<u8> {
    let mut text = format!("{}\x1f0", offer.rank.text()).into_bytes();
    text.extend(after_rank(offer.call, offer.level, &offer.form, offer.claim_ms));
    text
}

/// What follows a waiter's rank and the time.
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

/// What a claim becomes when it is confirmed.
fn confirmed_value(claim: &[u8], form: &Form) -> Option<Arc<[u8]>> {
    if let Form::Plain { value, .. } = form {
        return Some(value.clone());
    }
    // The `?` ends the fifth field.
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

/// How a RELEASE ended, and since when the lock was held where its value says.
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

/// The `master_replid` of an `INFO replication`.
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

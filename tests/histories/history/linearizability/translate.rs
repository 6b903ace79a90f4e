//! Translates a recording into operations on the model lock, per key.

use super::lock::{Effect, Operation, Owner};
use crate::history::check::TICK_KEY_PREFIX;
use crate::history::losses::{Losses, MAX_LEASE_US};
use crate::history::record::{Call, Fault, Loss, Op, Outcome, Record, Renewal};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;

/// An unanswered call takes effect at most this long after it ended, because by then its upstream link has been killed.
const MAX_LATE_EFFECT_US: u64 = 15_000_000;
/// The provisional lease of a key that a multi-key call holds while it acquires its other keys.
const PROVISIONAL_LEASE_MS: u64 = 2000;

/// An operation and the interval in which it took effect.
#[derive(Clone, Debug)]
pub struct TimedOperation {
    pub operation: Operation,
    pub from_us: u64,
    pub until_us: u64,
    description: String,
}

impl TimedOperation {
    /// Truncates the operation at `cut_us`. If it had not ended by then, only its fence is checked.
    pub fn cut_at(&self, cut_us: u64) -> TimedOperation {
        let mut cut = self.clone();
        if self.until_us > cut_us {
            cut.until_us = cut_us;
            cut.operation.is_near_data_loss |= self.operation.effect.is_certain();
        }
        cut
    }
}

impl fmt::Display for TimedOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = self.from_us as f64 / 1000.0;
        let until = self.until_us as f64 / 1000.0;
        write!(f, "[{from:.1} … {until:.1} ms] {}", self.description)
    }
}

/// Returns the operations of each key, except the tick keys.
pub fn by_key(history: &[Record]) -> BTreeMap<&str, Vec<TimedOperation>> {
    let mut calls: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for record in history {
        if let Record::Call(call) = record
            && !call.key.starts_with(TICK_KEY_PREFIX)
        {
            calls.entry(&call.key).or_default().push(call);
        }
    }
    let events = RunEvents::of(history);
    calls.into_iter().map(|(key, calls)| (key, events.operations(&calls))).collect()
}

/// The faults and disconnects of a recording, and its end time.
struct RunEvents<'a> {
    faults: Vec<&'a Fault>,
    losses: Losses<'a>,
    closed_us: HashMap<u64, u64>,
    end_us: u64,
}

impl<'a> RunEvents<'a> {
    fn of(history: &'a [Record]) -> Self {
        let mut events =
            RunEvents { faults: Vec::new(), losses: Losses::of(history), closed_us: HashMap::new(), end_us: 0 };
        for record in history {
            let at_us = match record {
                Record::Call(call) => call.until_us,
                Record::Fault(fault) => {
                    events.faults.push(fault);
                    fault.until_us
                }
                Record::Closed(closed) => {
                    events.closed_us.insert(closed.conn, closed.from_us);
                    closed.from_us
                }
                _ => 0,
            };
            events.end_us = events.end_us.max(at_us);
        }
        events.end_us += MAX_LATE_EFFECT_US;
        events
    }

    fn operations(&self, calls: &[&Call]) -> Vec<TimedOperation> {
        let mut owners = Owners::default();
        let mut operations: Vec<TimedOperation> =
            calls.iter().filter_map(|call| self.operation(&mut owners, calls, call)).collect();
        operations.extend(calls.iter().filter_map(|call| self.end_of_ephemeral(&mut owners, call)));
        drop_ineffective(&mut operations);
        for (kind, from_us, until_us) in self.losses.excusing(calls) {
            let description = format!("the server may lose the lock: {kind:?}");
            let operation = simple_operation(Effect::Lost, until_us);
            operations.push(TimedOperation { operation, from_us, until_us, description });
            // A previous holder may reappear until its lease ends.
            let until_us = if kind == Loss::Flushed { until_us } else { until_us + MAX_LEASE_US };
            for timed in &mut operations {
                timed.operation.is_near_data_loss |= timed.from_us <= until_us && timed.until_us >= from_us;
            }
        }
        operations
    }

    /// Returns true if `call` may repeat a hold from before a recovery that missed a node, which gives it a new fence.
    fn may_renew_fence(&self, calls: &[&Call], call: &Call) -> bool {
        let acquires = |call: &Call| matches!(call.op, Op::Acquire { .. } | Op::AcquireAll { .. });
        let is_repeated = |earlier: &&Call| {
            let holder = if let Op::Transfer { to, .. } = &earlier.op { to } else { &earlier.owner };
            *holder == call.owner
                && earlier.id != call.id
                && self.losses.may_renew_fence(&call.key, (earlier.from_us, call.until_us))
        };
        acquires(call) && calls.iter().any(is_repeated)
    }

    fn operation(&self, owners: &mut Owners, calls: &[&Call], call: &Call) -> Option<TimedOperation> {
        let is_answered = !matches!(call.outcome, Outcome::Unknown | Outcome::Missing | Outcome::Error(_));
        let effect = effect_of(owners, call, is_answered)?;
        let is_complete = effect.is_certain() || matches!(call.op, Op::ReleaseAll { .. }) && is_answered;
        let until_us = if is_complete { call.until_us } else { (call.until_us + MAX_LATE_EFFECT_US).min(self.end_us) };
        Some(TimedOperation {
            operation: Operation {
                effect,
                until_us,
                lease_end_us: lease_end_us(call),
                may_hold_unreported: may_hold_unreported(calls, call),
                is_near_data_loss: self.may_renew_fence(calls, call),
            },
            from_us: call.from_us,
            until_us,
            description: format!("{:?} {} {} → {:?}", call.op, call.key, call.owner, call.outcome),
        })
    }

    /// Returns the possible release of an `EPHEMERAL` lock when its connection closes or a fault occurs.
    fn end_of_ephemeral(&self, owners: &mut Owners, call: &Call) -> Option<TimedOperation> {
        let (Op::Acquire { bond: Renewal::Ephemeral, .. }, Outcome::Int(fence)) = (&call.op, &call.outcome) else {
            return None;
        };
        let broken = self.faults.iter().filter(|fault| fault.until_us >= call.from_us).map(|fault| fault.from_us);
        let from_us = broken.chain(self.closed_us.get(&call.conn).copied()).min()?.max(call.from_us);
        let effect = Effect::MayRelease { owner: owners.number(&call.owner), fence: Some(*fence) };
        let until_us = self.end_us.max(from_us);
        let description = format!("the connection of '{}' may have ended", call.owner);
        Some(TimedOperation { operation: simple_operation(effect, until_us), from_us, until_us, description })
    }
}

/// Drops the uncertain operations of owners that never hold the lock. They change nothing, but the search would try them in every order.
fn drop_ineffective(operations: &mut Vec<TimedOperation>) {
    let holder = |timed: &TimedOperation| match timed.operation.effect {
        Effect::Granted { owner, .. } | Effect::Transferred { owner, .. } => Some(owner),
        _ => None,
    };
    let holders: HashSet<Owner> = operations.iter().filter_map(holder).collect();
    operations.retain(|timed| match timed.operation.effect {
        Effect::MayRelease { owner, .. } | Effect::MayShorten { owner } | Effect::MayTransfer { owner } => {
            holders.contains(&owner)
        }
        _ => true,
    });
}

fn simple_operation(effect: Effect, until_us: u64) -> Operation {
    Operation { effect, until_us, lease_end_us: 0, may_hold_unreported: false, is_near_data_loss: false }
}

/// Returns the effect of a call, or `None` if it neither changes nor observes the lock.
fn effect_of(owners: &mut Owners, call: &Call, is_answered: bool) -> Option<Effect> {
    let owner = owners.number(&call.owner);
    Some(match (&call.op, &call.outcome) {
        (Op::Acquire { .. } | Op::AcquireAll { .. }, Outcome::Int(fence)) => {
            Effect::Granted { owner, fence: Some(*fence) }
        }
        // Even a failed acquire may have replaced the lease of a lock that the owner already holds.
        (Op::Acquire { .. } | Op::AcquireAll { .. }, _) => Effect::MayShorten { owner },
        (Op::SetNx { .. }, Outcome::Ok) => Effect::Granted { owner, fence: None },
        (Op::Transfer { to, .. }, Outcome::Int(fence)) => {
            Effect::Transferred { from: owner, owner: owners.number(to), fence: *fence }
        }
        (Op::Transfer { .. }, _) if !is_answered => Effect::MayTransfer { owner },
        (Op::Extend { fence, .. }, Outcome::Int(1)) => Effect::Extended { owner, fence: *fence },
        (Op::Extend { .. }, _) if !is_answered => Effect::MayShorten { owner },
        (Op::Release { fence }, Outcome::Int(1)) => Effect::Released { owner, fence: *fence },
        (Op::Release { fence }, _) if !is_answered => Effect::MayRelease { owner, fence: *fence },
        (Op::CompareAndDelete, Outcome::Int(1)) => Effect::Released { owner, fence: None },
        (Op::CompareAndDelete, _) if !is_answered => Effect::MayRelease { owner, fence: None },
        (Op::ReleaseAll { .. }, outcome) if *outcome != Outcome::Int(0) => Effect::MayRelease { owner, fence: None },
        (Op::Force | Op::Del, Outcome::Int(1)) => Effect::Freed,
        (Op::Force | Op::Del, _) if !is_answered => Effect::Lost,
        (Op::Guard { fence, .. }, Outcome::Int(_) | Outcome::Ok | Outcome::Nil) => Effect::Guarded { fence: *fence },
        _ => return None,
    })
}

/// Returns the earliest end of the lease that this call can have set, allowing for millisecond rounding and clock drift.
fn lease_end_us(call: &Call) -> u64 {
    let ttl_ms = match &call.op {
        Op::Acquire { ttl_ms, .. }
        | Op::Extend { ttl_ms, .. }
        | Op::Transfer { ttl_ms, .. }
        | Op::SetNx { ttl_ms, .. } => *ttl_ms,
        Op::AcquireAll { ttl_ms, .. } if matches!(call.outcome, Outcome::Int(_)) => *ttl_ms,
        Op::AcquireAll { ttl_ms, .. } => (*ttl_ms).min(PROVISIONAL_LEASE_MS),
        _ => return 0,
    };
    (call.from_us + ttl_ms * 1000).saturating_sub(5_000 + ttl_ms)
}

/// Returns true if the owner may have been granted the lock, without receiving the grant, before `call` ended.
fn may_hold_unreported(calls: &[&Call], call: &Call) -> bool {
    calls.iter().any(|other| {
        let asks = match &other.op {
            Op::Acquire { .. } | Op::AcquireAll { .. } => {
                other.owner == call.owner && !matches!(other.outcome, Outcome::Int(_))
            }
            Op::SetNx { .. } => other.owner == call.owner && other.outcome != Outcome::Ok,
            Op::Transfer { to, .. } => *to == call.owner && !matches!(other.outcome, Outcome::Int(_)),
            _ => false,
        };
        asks && other.from_us <= call.until_us
    })
}

/// Assigns a number to each owner name.
#[derive(Default)]
struct Owners(HashMap<String, Owner>);

impl Owners {
    fn number(&mut self, owner: &str) -> Owner {
        let next = self.0.len() as Owner;
        *self.0.entry(owner.to_owned()).or_insert(next)
    }
}

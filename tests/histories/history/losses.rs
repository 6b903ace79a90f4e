//! Restarts and failovers of the server, and which anomalies they excuse.
//!
//! Data that a client wrote can be lost with the server. A lock cannot, because its node restores it. A call on a lock is therefore
//! excused only if the server can have lost its effect, and the call bypassed Lockgate or its node *missed the recovery*:
//!
//! - the node was killed after the call and before the first grant on the new master, or
//! - it was paused or cut off in that recovery, and the grace period has passed before that grant.
//!
//! A node that is stopped with SIGTERM excuses no lost lock. The other node has its leases, and can miss a recovery in its place.
//!
//! A released library value under 16 bytes may also come back if any other node missed the recovery.
//!
//! A flush is deliberate, so it excuses every lock. Fence violations are never excused.

use super::record::{Absence, Call, Fault, Loss, Op, Outcome, Record, Setup};
use lockgate_core::locks::MIN_UNIQUE_SET_NX_BYTES;
use std::collections::HashMap;

/// No lease in a history is longer than this.
pub const MAX_LEASE_US: u64 = 15_000_000;
/// How long a node may take to notice that one of its locks has ended through another node or around Lockgate.
const NOTICE_US: u64 = 2_000_000;
/// How long after its start a node may not have heard of its peers.
const DISCOVERY_US: u64 = 1_000_000;

/// The restarts and failovers in a history.
pub struct Losses<'a> {
    setup: Setup,
    /// In the order in which they happened.
    losses: Vec<ServerLoss<'a>>,
    absences: Vec<&'a Fault>,
}

struct ServerLoss<'a> {
    from_us: u64,
    until_us: u64,
    kind: Loss,
    /// For each fence counter, the reply to the first grant after the fault, which shows that the recovery has ended.
    recovered_us: HashMap<&'a str, u64>,
}

impl ServerLoss<'_> {
    /// Returns true if a write made in this interval can be gone after the fault.
    fn takes(&self, (from_us, until_us): (u64, u64)) -> bool {
        from_us < self.until_us
            && match self.kind {
                Loss::Nothing => false,
                Loss::Everything | Loss::Flushed => true,
                Loss::Newest | Loss::Unconfirmed => until_us >= self.from_us,
            }
    }

    /// Returns true if a lock that ended in this interval can be there after the fault, from older data or from a node that missed
    /// the end.
    fn restores(&self, (from_us, until_us): (u64, u64)) -> bool {
        self.kind != Loss::Flushed && from_us < self.until_us && until_us + NOTICE_US >= self.from_us
    }
}

impl<'a> Losses<'a> {
    pub fn of(history: &'a [Record]) -> Self {
        let mut all = Self { setup: Setup::default(), losses: Vec::new(), absences: Vec::new() };
        for record in history {
            match record {
                Record::Run(setup) => all.setup = setup.clone(),
                Record::Fault(fault @ Fault { from_us, until_us, loses, absence, .. }) => {
                    let from_us = *from_us;
                    let until_us = *until_us;
                    all.losses.extend(loses.map(|kind| ServerLoss {
                        from_us,
                        until_us,
                        kind,
                        recovered_us: HashMap::new(),
                    }));
                    all.absences.extend(absence.map(|_| fault));
                }
                _ => {}
            }
        }
        all.losses.sort_by_key(|loss| loss.from_us);
        for record in history {
            let Record::Call(call @ Call { op: Op::Acquire { .. }, outcome: Outcome::Int(_), .. }) = record else {
                continue;
            };
            for loss in all.losses.iter_mut().filter(|loss| loss.until_us < call.from_us) {
                let first = loss.recovered_us.entry(all.setup.topology.counter_of(&call.key)).or_insert(u64::MAX);
                *first = call.until_us.min(*first);
            }
        }
        all
    }

    pub fn loses_data(&self) -> bool {
        self.losses.iter().any(|loss| loss.kind != Loss::Nothing)
    }

    /// Returns true if no fault can have lost data that was written in this interval.
    pub fn data_survives(&self, written_us: (u64, u64)) -> bool {
        !self.losses.iter().any(|loss| loss.takes(written_us))
    }

    /// Returns until when a grant that `call` returned, and that was written in this interval, certainly survives.
    pub fn grant_survives_until(&self, call: &Call, mut written_us: (u64, u64)) -> u64 {
        let mut is_confirmed = true;
        for loss in &self.losses {
            if !loss.takes(written_us) || loss.kind == Loss::Unconfirmed && is_confirmed {
                continue;
            }
            if loss.kind == Loss::Flushed || self.misses_recovery(loss, call) {
                return loss.from_us;
            }
            // The node restores the lease, and the next fault can lose that write too.
            (written_us.1, is_confirmed) = (self.recovered_us(loss, &call.key), false);
        }
        u64::MAX
    }

    /// Returns true if the effect of `call` on a lock, such as its end or a new lease, may have been undone.
    pub fn may_undo(&self, call: &Call) -> bool {
        self.losses.iter().any(|loss| self.undoes(loss, call))
    }

    /// Returns true if a recovery may leave the library value that `release` has deleted. It does so if it misses any node and the value is
    /// too short to be unique, because that node may have granted an equal one.
    pub fn may_keep_short_value(&self, release: &Call) -> bool {
        let misses_a_node =
            |loss: &ServerLoss| self.absences.iter().any(|fault| self.is_absent(fault, loss, &release.key, 0));
        release.op == Op::CompareAndDelete
            && release.owner.len() < MIN_UNIQUE_SET_NX_BYTES
            && self.losses.iter().any(|loss| loss.restores((release.from_us, release.until_us)) && misses_a_node(loss))
    }

    /// Returns the start of the first fault that may both undo `call` and lose a grant that was written in this interval.
    pub fn conflict_us(&self, call: &Call, written_us: (u64, u64)) -> Option<u64> {
        let loses_grant = |loss: &&ServerLoss| loss.kind != Loss::Unconfirmed && loss.takes(written_us);
        self.losses.iter().filter(loses_grant).find(|loss| self.undoes(loss, call)).map(|loss| loss.from_us)
    }

    /// Returns true if the server's value of `key` may not have been restored yet at some time in this interval.
    pub fn is_recovering(&self, key: &str, (from_us, until_us): (u64, u64)) -> bool {
        self.losses.iter().any(|loss| {
            loss.kind != Loss::Flushed && loss.from_us <= until_us && from_us <= self.recovered_us(loss, key)
        })
    }

    /// Returns true if a recovery in this interval may have gone without some node. A holder that repeats its call then gets a new fence.
    pub fn may_renew_fence(&self, key: &str, (from_us, until_us): (u64, u64)) -> bool {
        self.losses.iter().filter(|loss| loss.from_us < until_us && from_us < loss.until_us).any(|loss| {
            let is_missed = |fault: &&Fault| self.is_absent(fault, loss, key, 0);
            loss.kind != Loss::Flushed && self.absences.iter().any(is_missed)
        })
    }

    /// Returns the faults that excuse one of these calls on a key, each with its kind and interval.
    pub fn excusing(&self, calls: &[&Call]) -> Vec<(Loss, u64, u64)> {
        let excuses = |loss: &&ServerLoss| {
            let loses = |call: &Call| {
                call.until_us + MAX_LEASE_US >= loss.from_us
                    && self.grant_survives_until(call, (call.from_us, call.until_us)) == loss.from_us
            };
            loss.kind == Loss::Flushed || calls.iter().any(|call| loses(call) || self.undoes(loss, call))
        };
        self.losses.iter().filter(excuses).map(|loss| (loss.kind, loss.from_us, loss.until_us)).collect()
    }

    fn undoes(&self, loss: &ServerLoss, call: &Call) -> bool {
        let may_write = !matches!(call.op, Op::Position | Op::Promote { .. } | Op::Cancel | Op::Guard { .. });
        may_write && loss.restores((call.from_us, call.until_us)) && self.misses_recovery(loss, call)
    }

    fn recovered_us(&self, loss: &ServerLoss, key: &str) -> u64 {
        loss.recovered_us.get(self.setup.topology.counter_of(key)).copied().unwrap_or(u64::MAX)
    }

    /// Returns true if no node that knows of `call` takes part in the recovery from `loss`.
    fn misses_recovery(&self, loss: &ServerLoss, call: &Call) -> bool {
        let Some(node) = call.node else { return true };
        let keepers = self.keepers(node, call, self.recovered_us(loss, &call.key));
        keepers.into_iter().any(|(node, learned_us)| {
            self.absences.iter().any(|fault| {
                if fault.node.is_none_or(|absent| absent == node) {
                    return fault.absence != Some(Absence::Terminated)
                        && self.is_absent(fault, loss, &call.key, learned_us);
                }
                // Another node that starts against an empty master and hears no peer grants at once.
                let since_us = loss.from_us.saturating_sub(DISCOVERY_US);
                let starts_a_node = matches!(fault.absence, Some(Absence::Killed | Absence::Terminated));
                starts_a_node && loss.kind == Loss::Everything && self.is_absent(fault, loss, &call.key, since_us)
            })
        })
    }

    /// Returns `node`, which answered `call`, and those to which its leases were passed before `until_us`, each with the earliest time at
    /// which it can have learned of the call.
    fn keepers(&self, node: usize, call: &Call, until_us: u64) -> Vec<(usize, u64)> {
        let mut keepers = vec![(node, call.from_us)];
        for stop in
            self.absences.iter().filter(|fault| fault.absence == Some(Absence::Terminated) && fault.from_us <= until_us)
        {
            let passes_on =
                keepers.iter().any(|(node, learned_us)| stop.node == Some(*node) && *learned_us <= stop.until_us);
            keepers.extend(stop.node.filter(|_| passes_on).map(|node| (1 - node, stop.from_us)));
        }
        keepers
    }

    /// Returns true if `fault` keeps what its node learned at `learned_us` out of the recovery from `loss`.
    fn is_absent(&self, fault: &Fault, loss: &ServerLoss, key: &str, learned_us: u64) -> bool {
        let recovered_us = self.recovered_us(loss, key);
        fault.from_us <= recovered_us
            && match fault.absence {
                Some(Absence::Killed) => fault.until_us >= learned_us,
                // Older data can list the node, and a process that has not heard its goodbye counts it as missed.
                Some(Absence::Terminated) => fault.until_us + DISCOVERY_US >= loss.from_us,
                _ => fault.until_us >= loss.from_us && recovered_us >= loss.from_us + self.setup.grace_ms * 1000,
            }
    }
}

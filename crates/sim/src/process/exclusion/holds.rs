//! What the clients believe that they hold, and whether the contract protects it.

use std::collections::BTreeMap;

use super::nodes::NODES_MAX;

/// For each node, how often it has been stopped, killed, paused or cut off.
pub type FaultCounts = [u64; NODES_MAX];

#[derive(Debug, Clone, Copy)]
pub struct Hold {
    /// How many may hold the lock together with this one, itself included.
    pub limit: usize,
    /// Its lease counts from the time at which the client sent its call.
    pub until_us: u64,
    /// The fault counts of the lock's node and of those that were in touch with it at the grant.
    pub witnesses: [Option<u64>; NODES_MAX],
}

impl Hold {
    /// Whether one of those nodes has taken part in every recovery since.
    fn has_witness(&self, faults: &FaultCounts) -> bool {
        self.witnesses.iter().zip(faults).any(|(at_grant, now)| *at_grant == Some(*now))
    }
}

#[derive(Debug, Default)]
pub struct Holds {
    /// With each hold, whether it has had a second holder that the contract allows.
    by_key: BTreeMap<String, BTreeMap<String, (Hold, bool)>>,
    pub grant_count: u64,
    pub endless_count: u64,
    pub has_had_conflict: bool,
}

impl Holds {
    /// Records a lease that a client has just been told of. Fails if it does not fit beside the others, unless `faults` are given and one
    /// of them has no witness left.
    pub fn acknowledge(
        &mut self,
        (key, owner): (&str, &str),
        hold: Hold,
        now_us: u64,
        faults: Option<&FaultCounts>,
    ) -> Result<(), String> {
        let holds = self.by_key.entry(key.to_owned()).or_default();
        holds.entry(owner.to_owned()).or_insert((hold, false)).0 = hold;
        holds.retain(|_, (hold, _)| hold.until_us > now_us);
        self.grant_count += 1;
        if holds.values().all(|(hold, _)| holds.len() <= hold.limit) {
            return Ok(());
        }
        self.has_had_conflict = true;
        if faults.is_some_and(|faults| holds.values().any(|(hold, is_lost)| *is_lost || !hold.has_witness(faults))) {
            holds.values_mut().for_each(|(_, is_lost)| *is_lost = true);
            return Ok(());
        }
        Err(format!("{owner} is a second holder of {key}: {holds:?}, {faults:?}"))
    }

    /// Records that the owner sends a call which can end its hold at `until_us`.
    pub fn limit(&mut self, key: &str, owner: &str, until_us: u64) {
        let hold = self.by_key.get_mut(key).and_then(|holds| holds.get_mut(owner));
        hold.into_iter().for_each(|(hold, _)| hold.until_us = hold.until_us.min(until_us));
    }
}

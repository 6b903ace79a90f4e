//! What the clients believe that they hold, and whether the contract protects it.

use std::collections::BTreeMap;

use super::nodes::NODES_MAX;

/// For each node, how often it has been stopped, killed, paused or cut off.
pub type FaultCounts = [u64; NODES_MAX];
/// The fault count of each node that protects a hold, from when it began to.
pub type Witnesses = [Option<u64>; NODES_MAX];

/// The node that has answered a call, and its fault count when the call was sent.
#[derive(Debug, Clone, Copy, Default)]
pub struct Grantor {
    pub node_index: usize,
    pub fault_count: u64,
}

impl Grantor {
    pub fn is_intact(self, faults: &FaultCounts) -> bool {
        faults[self.node_index] == self.fault_count
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Hold {
    /// How many may hold the lock together with this one, itself included.
    pub limit: usize,
    /// When the client asked for it, or for the hold that was transferred to it.
    pub asked_us: u64,
    /// Its lease counts from the time at which the client sent its call.
    pub until_us: u64,
    pub grantor: Grantor,
    /// The lock's node, those that were in touch with it at the grant, and those that have caught up since.
    pub witnesses: Witnesses,
}

impl Hold {
    /// Whether one of those nodes has taken part in every recovery since.
    fn has_witness(&self, faults: &FaultCounts) -> bool {
        self.witnesses.iter().zip(faults).any(|(at_grant, now)| *at_grant == Some(*now))
    }
}

#[derive(Debug)]
struct AcknowledgedHold {
    hold: Hold,
    /// When its client was first told of it.
    granted_us: u64,
    /// It has had a second holder that the contract allows.
    is_lost: bool,
}

#[derive(Debug, Default)]
pub struct Holds {
    by_key: BTreeMap<String, BTreeMap<String, AcknowledgedHold>>,
    pub grant_count: u64,
    pub endless_count: u64,
    pub has_had_conflict: bool,
}

impl Holds {
    /// Records a lease that a client has just been told of. Fails if it does not fit beside the others, unless `faults` are given and a
    /// hold that may have been granted before another has no witness left.
    pub fn acknowledge(
        &mut self,
        (key, owner): (&str, &str),
        hold: Hold,
        now_us: u64,
        faults: Option<&FaultCounts>,
    ) -> Result<(), String> {
        let holds = self.by_key.entry(key.to_owned()).or_default();
        let new = AcknowledgedHold { hold, granted_us: now_us, is_lost: false };
        holds.entry(owner.to_owned()).or_insert(new).hold = hold;
        holds.retain(|_, known| known.hold.until_us > now_us);
        self.grant_count += 1;
        if holds.values().all(|known| holds.len() <= known.hold.limit) {
            return Ok(());
        }
        self.has_had_conflict = true;
        let may_be_earlier = |owner: &String, hold: &Hold| {
            holds.iter().any(|(other, known)| other != owner && hold.asked_us < known.granted_us)
        };
        let is_excused = |(owner, AcknowledgedHold { hold, is_lost, .. }): (&String, &AcknowledgedHold)| {
            faults.is_some_and(|faults| *is_lost || (may_be_earlier(owner, hold) && !hold.has_witness(faults)))
        };
        if holds.iter().any(is_excused) {
            holds.values_mut().for_each(|known| known.is_lost = true);
            return Ok(());
        }
        Err(format!("{owner} is a second holder of {key}: {holds:?}, {faults:?}"))
    }

    /// Adds the witnesses that `witnesses_of` returns for a hold's node, if that still has the hold.
    pub fn add_witnesses(&mut self, faults: &FaultCounts, witnesses_of: impl Fn(usize) -> Witnesses) {
        let holds = self.by_key.values_mut().flat_map(BTreeMap::values_mut).map(|known| &mut known.hold);
        for hold in
            holds.filter(|hold| hold.witnesses[hold.grantor.node_index] == Some(faults[hold.grantor.node_index]))
        {
            let added = witnesses_of(hold.grantor.node_index);
            hold.witnesses = std::array::from_fn(|at| added[at].or(hold.witnesses[at]));
        }
    }

    /// Records that the owner sends a call which can end its hold at `until_us`.
    pub fn limit(&mut self, key: &str, owner: &str, until_us: u64) {
        let hold = self.by_key.get_mut(key).and_then(|holds| holds.get_mut(owner));
        hold.into_iter().for_each(|known| known.hold.until_us = known.hold.until_us.min(until_us));
    }
}

#[test]
fn only_the_earlier_hold_is_excused_for_its_lost_witnesses() {
    let hold = |asked_us, witness| Hold {
        limit: 1,
        asked_us,
        until_us: 100,
        grantor: Grantor::default(),
        witnesses: [witness, None, None],
    };
    for (first, second, is_excused) in [
        (hold(1, None), hold(3, Some(0)), true),
        (hold(1, Some(0)), hold(3, None), false),
        (hold(1, Some(0)), hold(0, None), true),
    ] {
        let mut holds = Holds::default();
        holds.acknowledge(("job", "ann"), first, 2, Some(&[0; NODES_MAX])).unwrap();
        assert_eq!(holds.acknowledge(("job", "bob"), second, 4, Some(&[0; NODES_MAX])).is_ok(), is_excused);
    }
}

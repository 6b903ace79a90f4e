//! Chooses the call to abort in a deadlock. The choice is a pure function of the cycle, so all nodes agree.

use std::cmp::Reverse;

use super::wait::WaitId;
use crate::domain::Level;
use crate::testing::injected_bug;

/// How the victim of a deadlock is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum VictimPolicy {
    /// The waiter with the lowest priority.
    #[default]
    LowestPriority,
    /// The party that took its lock last, and so loses the least work.
    Youngest,
    /// The party that holds the fewest locks.
    FewestLocks,
    /// The most recent waiter, which closed the cycle.
    Requester,
}

impl VictimPolicy {
    /// The policy's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            VictimPolicy::LowestPriority => "lowest_priority",
            VictimPolicy::Youngest => "youngest",
            VictimPolicy::FewestLocks => "fewest_locks",
            VictimPolicy::Requester => "requester",
        }
    }
}

/// A waiter on a cycle that could be chosen as the victim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub id: WaitId,
    /// The call is a `SET NX`, for which an early nil is harmless.
    pub is_plain: bool,
    pub level: Level,
    /// When the wait started, Unix time in µs.
    pub since_us: u64,
    /// When the party acquired the lock that its predecessor in the cycle waits for, Unix time in ms; `None` if the value does not record
    /// it.
    pub holds_since_ms: Option<u64>,
    /// How many locks the party holds.
    pub locks: u64,
}

/// Returns the index of the victim in `cycle`. A waiting `SET NX` is always preferred. Ties under `policy` are broken by lowest level, then
/// most recent wait, then ID.
pub fn victim(cycle: &[Candidate], policy: VictimPolicy) -> Option<usize> {
    let has_plain = cycle.iter().any(|party| party.is_plain);
    let parties = cycle.iter().enumerate().filter(|(_, party)| party.is_plain == has_plain);
    let rank = |party: &Candidate| {
        let first = match policy {
            VictimPolicy::LowestPriority => u64::from(party.level.number()),
            VictimPolicy::Youngest => u64::MAX - party.holds_since_ms.unwrap_or(party.since_us / 1000),
            VictimPolicy::FewestLocks => party.locks,
            VictimPolicy::Requester => u64::MAX - party.since_us,
        };
        let id = (!injected_bug("victim-tie-ignores-id")).then(|| party.id.clone());
        (first, party.level, Reverse((party.since_us, id)))
    };
    parties.min_by_key(|(_, party)| rank(party)).map(|(place, _)| place)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::CallId;

    const POLICIES: [VictimPolicy; 4] =
        [VictimPolicy::LowestPriority, VictimPolicy::Youngest, VictimPolicy::FewestLocks, VictimPolicy::Requester];

    fn party(node: &str, call: u64) -> Candidate {
        Candidate {
            id: WaitId { node: node.into(), call: CallId(call) },
            is_plain: false,
            level: Level::Normal,
            since_us: call,
            holds_since_ms: Some(7),
            locks: 1,
        }
    }

    /// Returns the victim's node, and checks that it is the same for every rotation of the cycle.
    fn chosen(cycle: &[Candidate], policy: VictimPolicy) -> String {
        let mut cycle = cycle.to_vec();
        let mut found = Vec::new();
        for _ in 0..cycle.len() {
            let place = victim(&cycle, policy).expect("a cycle has a victim");
            found.push(cycle[place].id.node.to_string());
            cycle.rotate_left(1);
        }
        found.dedup();
        assert_eq!(found.len(), 1, "the victim depends on the rotation of the cycle: {found:?}");
        found.remove(0)
    }

    #[test]
    fn each_policy_has_its_own_measure() {
        let a = Candidate { level: Level::Low, holds_since_ms: Some(1), locks: 9, ..party("a", 1) };
        let b = Candidate { level: Level::High, holds_since_ms: Some(9), locks: 9, ..party("b", 2) };
        let c = Candidate { level: Level::High, holds_since_ms: Some(2), locks: 1, ..party("c", 3) };
        let d = Candidate { level: Level::High, holds_since_ms: Some(2), locks: 9, ..party("d", 4) };
        let cycle = [a, b, c, d];
        assert_eq!(POLICIES.map(|policy| chosen(&cycle, policy)), ["a", "b", "c", "d"]);
    }

    #[test]
    fn moments_that_are_close_are_told_apart_and_a_hold_without_one_counts_from_its_owners_wait() {
        const NOW_MS: u64 = 1_763_740_000_000;
        let at = |name, since_us, holds_since_ms| Candidate { since_us, holds_since_ms, ..party(name, 1) };
        let early = Candidate { level: Level::Low, ..at("early", NOW_MS * 1000, Some(NOW_MS)) };
        let late = at("late", NOW_MS * 1000 + 1, Some(NOW_MS + 1));
        for policy in [VictimPolicy::Youngest, VictimPolicy::Requester] {
            assert_eq!(chosen(&[early.clone(), late.clone()], policy), "late", "{policy:?}");
        }
        let untold = at("untold", (NOW_MS + 9) * 1000, None);
        assert_eq!(chosen(&[late, untold], VictimPolicy::Youngest), "untold");
    }

    #[test]
    fn ties_end_with_the_latest_and_in_the_end_with_the_name() {
        for policy in POLICIES {
            let low = Candidate { level: Level::Low, ..party("low", 5) };
            assert_eq!(chosen(&[party("a", 5), low, party("b", 5)], policy), "low", "{policy:?}");
            assert_eq!(chosen(&[party("a", 5), party("b", 6), party("c", 4)], policy), "b", "{policy:?}");
            assert_eq!(chosen(&[party("b", 5), party("a", 5)], policy), "b", "{policy:?}");
        }
    }

    #[test]
    fn a_waiting_set_nx_goes_first_whatever_the_policy() {
        for policy in POLICIES {
            let plain = Candidate { is_plain: true, level: Level::Critical, locks: 9, ..party("plain", 1) };
            assert_eq!(chosen(&[party("a", 5), plain, party("b", 6)], policy), "plain");
        }
        assert_eq!(victim(&[], VictimPolicy::Youngest), None);
    }
}

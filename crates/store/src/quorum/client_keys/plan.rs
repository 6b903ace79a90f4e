//! Decides which masters store each key, and from that where a command runs. No I/O.

use super::state::KeyState;
use crate::error::StoreError;
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};

/// Which masters store a key.
#[derive(PartialEq, Eq)]
pub enum Placement {
    /// The key is ordinary data, which only the quorum's first master stores.
    Data,
    /// A majority has the key, assuming that the masters that did not reply have it too.
    Quorum(KeyState),
    /// No majority has the key.
    Absent,
    /// Too few masters replied.
    Unknown,
}

/// What this node remembers about where a key was stored.
#[derive(Clone, Copy, Default)]
pub struct KeyHints {
    /// Whether the value on the data master has been seen on other masters too.
    pub was_replicated: bool,
    /// Whether the key was ordinary data, stored on the first master only, when this node last saw it.
    pub was_data: bool,
}

/// What each master reported about a key, and the conclusion about where the key is stored.
pub struct KeyLocation {
    /// The key's state on each master, in the order of the upstream URL; `None` for a master that has not replied.
    pub states: Vec<Option<KeyState>>,
    pub placement: Placement,
    hints: KeyHints,
}

impl KeyLocation {
    pub fn new(states: Vec<Option<KeyState>>, hints: KeyHints, usage: LockKeyUse) -> KeyLocation {
        let mut location = KeyLocation { states, placement: Placement::Unknown, hints };
        location.placement = location.compute_placement(usage);
        location
    }

    fn compute_placement(&self, usage: LockKeyUse) -> Placement {
        let silent = self.states.len() - self.replied_states().count();
        let has_majority = self.replied_states().count() >= self.majority();
        let may_be_held = |state: &&KeyState| state.exists() && self.copy_count(state) + silent >= self.majority();
        if let Some(first) = self.first_master_state().filter(|first| first.exists() && self.copy_count(first) == 1) {
            let is_leftover = self.hints.was_replicated || first.is_lockgate_value();
            let has_rival = self.replied_states().filter(may_be_held).any(|state| state != first);
            // A string may also be on a master that has not replied. Assume that it is not if the command uses other data too.
            let is_unambiguous = !first.is_string()
                || self.hints.was_data
                || !may_be_held(&first)
                || (usage.needs_first_master && has_majority);
            if is_unambiguous && !is_leftover && !has_rival {
                return Placement::Data;
            }
        }
        if !has_majority {
            return Placement::Unknown;
        }
        let exact_copies =
            |state: &KeyState| self.replied_states().filter(|other| other.digest == state.digest).count();
        let candidates = self.replied_states().filter(may_be_held);
        match candidates.max_by_key(|state| (self.copy_count(state), exact_copies(state))) {
            Some(state) => Placement::Quorum(state.clone()),
            None if self.hints.was_data && self.first_master_state().is_none() && usage.access != KeyAccess::Script => {
                Placement::Unknown
            }
            None => Placement::Absent,
        }
    }

    pub fn first_master_state(&self) -> Option<&KeyState> {
        self.states.first()?.as_ref()
    }

    pub fn is_data(&self) -> bool {
        self.placement == Placement::Data
    }

    /// Whether a majority has reported the same value.
    pub fn is_held(&self) -> bool {
        matches!(&self.placement, Placement::Quorum(state) if self.copy_count(state) >= self.majority())
    }

    /// Whether further replies can no longer change where a command runs.
    pub fn is_settled(&self) -> bool {
        let missing = self.replied_states().filter(|state| !state.exists()).count();
        match self.placement {
            Placement::Data => missing >= self.majority() || (self.hints.was_data && missing > 0),
            Placement::Quorum(_) => self.is_held(),
            Placement::Absent => missing >= self.majority() && self.first_master_state().is_some(),
            Placement::Unknown => false,
        }
    }

    /// Whether the master at `index` has the key's authoritative value, or correctly lacks the key.
    pub fn is_current_on(&self, index: usize) -> bool {
        self.states[index].as_ref().is_some_and(|state| match &self.placement {
            Placement::Data => index == 0,
            Placement::Quorum(held) => state.kind == held.kind && state.digest == held.digest,
            Placement::Absent => !state.exists(),
            Placement::Unknown => false,
        })
    }

    pub fn copy_count(&self, state: &KeyState) -> usize {
        self.replied_states().filter(|other| other.matches(state)).count()
    }

    fn replied_states(&self) -> impl Iterator<Item = &KeyState> {
        self.states.iter().flatten()
    }

    fn majority(&self) -> usize {
        self.states.len() / 2 + 1
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum RoutePlan {
    FirstMaster,
    Master(usize),
    AllMasters,
    Replicated,
    /// The command must run on the data master, but that master disagrees with the majority about the key at this index.
    FirstMasterDiffers(usize),
    Refused(RouteRefusal),
}

/// Why a command cannot run. `key` is an index into the command's keys.
#[derive(Debug, PartialEq, Eq)]
pub enum RouteRefusal {
    TooFewReplies { key: usize, silent: usize, total: usize },
    FirstMasterUnavailable { key: usize },
    Blocking { key: usize },
}

impl RouteRefusal {
    pub fn into_error(self, keys: &[LockKey]) -> StoreError {
        match self {
            RouteRefusal::TooFewReplies { key, silent, total } => StoreError::NoMajority(format!(
                "too few masters of the quorum agree on '{}': {silent} of {total} not answering; the command has not run",
                keys[key]
            )),
            RouteRefusal::FirstMasterUnavailable { key } => StoreError::NoMajority(format!(
                "this command on '{}' needs the data on the first master of the quorum, which does not answer; it has \
                 not run",
                keys[key]
            )),
            RouteRefusal::Blocking { key } => StoreError::refused(format!(
                "ERR '{}' is a lock key on the masters of a quorum, where a command cannot block; use a non-blocking \
                 command, or a key that matches no lock rule",
                keys[key]
            )),
        }
    }
}

/// Chooses the route of a command whose lock keys are at `locations`.
pub fn choose_route(usage: LockKeyUse, locations: &[KeyLocation]) -> RoutePlan {
    let quorum_key = locations.iter().position(|location| matches!(location.placement, Placement::Quorum(_)));
    match (usage.access, quorum_key) {
        (KeyAccess::Collection { .. } | KeyAccess::Blocking, None) => return RoutePlan::FirstMaster,
        (KeyAccess::Blocking, Some(key)) => return RoutePlan::Refused(RouteRefusal::Blocking { key }),
        _ => {}
    }
    if let Some(key) = locations.iter().position(|location| location.placement == Placement::Unknown) {
        let (total, reply_count) = (locations[key].states.len(), locations[key].replied_states().count());
        return RoutePlan::Refused(match reply_count >= locations[key].majority() {
            true => RouteRefusal::FirstMasterUnavailable { key },
            false => RouteRefusal::TooFewReplies { key, silent: total - reply_count, total },
        });
    }
    let is_current_on = |index: usize| locations.iter().all(|location| location.is_current_on(index));
    if !usage.needs_first_master && !locations.iter().any(KeyLocation::is_data) {
        if usage.access.is_write() {
            let can_signal = usage.has_signal_key && is_current_on(0) && locations.iter().all(KeyLocation::is_held);
            return if can_signal { RoutePlan::Replicated } else { RoutePlan::AllMasters };
        }
        let masters = locations.first().map_or(0, |location| location.states.len());
        if let Some(index) = (0..masters).find(|index| is_current_on(*index)) {
            return RoutePlan::Master(index);
        }
    }
    if let Some(key) = locations.iter().position(|location| !location.is_current_on(0)) {
        return match locations[key].first_master_state() {
            Some(_) => RoutePlan::FirstMasterDiffers(key),
            None => RoutePlan::Refused(RouteRefusal::FirstMasterUnavailable { key }),
        };
    }
    // Replicate any command that can create a key. Even an existing data key may expire first and be created again as a lock.
    let is_data_only = match usage.access {
        KeyAccess::Update => quorum_key.is_none(),
        KeyAccess::Overwrite => locations.iter().all(KeyLocation::is_data),
        access => !access.is_write(),
    };
    if is_data_only && !usage.is_exec { RoutePlan::FirstMaster } else { RoutePlan::Replicated }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `masters` has one character per master: `?` for no reply, `-` for no key, `H` for a hash, otherwise a string with that value.
    fn route(masters: &str, hints: KeyHints, usage: LockKeyUse) -> RoutePlan {
        let state = |kind: &[u8], digest| KeyState { kind: kind.into(), digest: vec![digest], ..KeyState::absent() };
        let states = masters.bytes().map(|master| match master {
            b'?' => None,
            b'-' => Some(KeyState::absent()),
            b'H' => Some(state(b"hash", master)),
            _ => Some(state(b"string", master)),
        });
        choose_route(usage, &[KeyLocation::new(states.collect(), hints, usage)])
    }

    #[test]
    fn a_command_runs_where_its_keys_live() {
        use RoutePlan::{AllMasters, FirstMaster, FirstMasterDiffers, Master, Refused, Replicated};
        let [read, script] = [KeyAccess::Read, KeyAccess::Script].map(LockKeyUse::lock_keys_only);
        let (mixed, hset) = (
            LockKeyUse { needs_first_master: true, ..script },
            LockKeyUse::lock_keys_only(KeyAccess::Collection { is_write: true }),
        );
        for (masters, usage, expected) in [
            ("-aa", read, Master(1)),
            ("baa", read, Master(1)),
            ("--a", read, Master(0)),
            ("a--", read, FirstMaster),
            ("a??", read, Refused(RouteRefusal::TooFewReplies { key: 0, silent: 2, total: 3 })),
            ("?aa", script, AllMasters),
            ("?--", script, AllMasters),
            ("a--", script, Replicated),
            ("a-?", script, AllMasters),
            ("a-?", mixed, Replicated),
            ("aaa", mixed, Replicated),
            ("-aa", mixed, FirstMasterDiffers(0)),
            ("?aa", mixed, Refused(RouteRefusal::FirstMasterUnavailable { key: 0 })),
            ("---", hset, FirstMaster),
            ("H??", hset, FirstMaster),
            ("?--", hset, FirstMaster),
            ("-aa", hset, AllMasters),
            ("HHH", LockKeyUse::lock_keys_only(KeyAccess::Blocking), Refused(RouteRefusal::Blocking { key: 0 })),
        ] {
            assert_eq!(route(masters, KeyHints::default(), usage), expected, "{masters} {usage:?}");
        }
        let leftover = KeyHints { was_replicated: true, was_data: false };
        assert_eq!(
            [read, script, mixed].map(|usage| route("a--", leftover, usage)),
            [Master(1), AllMasters, FirstMasterDiffers(0)]
        );
        let data = KeyHints { was_replicated: false, was_data: true };
        assert_eq!(route("?--", data, read), Refused(RouteRefusal::FirstMasterUnavailable { key: 0 }));
    }
}

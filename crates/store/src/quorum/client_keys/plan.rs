//! Decides which masters store each key, and from that where a command runs. No I/O.

use super::state::KeyState;
use crate::error::StoreError;
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};

/// Which masters store a key.
#[derive(PartialEq, Eq)]
pub enum KeyPlacement {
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
pub struct PlacementHints {
    /// Whether the value on the data master has been seen on other masters too.
    pub was_replicated: bool,
    /// Whether the key was ordinary data, stored on the first master only, when this node last saw it.
    pub was_data_key: bool,
}

/// What each master reported about a key, and the conclusion about where the key is stored.
pub struct KeyLocation {
    /// The key's state on each master, in the order of the upstream URL; `None` for a master that has not replied.
    pub state_per_master: Vec<Option<KeyState>>,
    pub placement: KeyPlacement,
    hints: PlacementHints,
}

impl KeyLocation {
    pub fn new(state_per_master: Vec<Option<KeyState>>, hints: PlacementHints, usage: LockKeyUse) -> KeyLocation {
        let mut location = KeyLocation { state_per_master, placement: KeyPlacement::Unknown, hints };
        location.placement = location.compute_placement(usage);
        location
    }

    fn compute_placement(&self, usage: LockKeyUse) -> KeyPlacement {
        let silent = self.state_per_master.len() - self.reported_states().count();
        let has_majority = self.reported_states().count() >= self.majority_size();
        let may_be_held =
            |state: &&KeyState| state.exists() && self.count_matching(state) + silent >= self.majority_size();
        if let Some(first) = self.data_master_state().filter(|first| first.exists() && self.count_matching(first) == 1)
        {
            let is_leftover = self.hints.was_replicated || first.is_lockgate_value();
            let has_rival = self.reported_states().filter(may_be_held).any(|state| state != first);
            // A string may also be on a master that has not replied. Assume that it is not if the command uses other data too.
            let is_unambiguous = !first.is_string()
                || self.hints.was_data_key
                || !may_be_held(&first)
                || (usage.needs_data_master && has_majority);
            if is_unambiguous && !is_leftover && !has_rival {
                return KeyPlacement::Data;
            }
        }
        if !has_majority {
            return KeyPlacement::Unknown;
        }
        let exact_copies =
            |state: &KeyState| self.reported_states().filter(|other| other.digest == state.digest).count();
        let candidates = self.reported_states().filter(may_be_held);
        match candidates.max_by_key(|state| (self.count_matching(state), exact_copies(state))) {
            Some(state) => KeyPlacement::Quorum(state.clone()),
            None if self.hints.was_data_key
                && self.data_master_state().is_none()
                && usage.access != KeyAccess::Script =>
            {
                KeyPlacement::Unknown
            }
            None => KeyPlacement::Absent,
        }
    }

    pub fn data_master_state(&self) -> Option<&KeyState> {
        self.state_per_master.first()?.as_ref()
    }

    pub fn is_on_data_master_only(&self) -> bool {
        self.placement == KeyPlacement::Data
    }

    /// Whether a majority has reported the same value.
    pub fn is_on_majority(&self) -> bool {
        matches!(&self.placement, KeyPlacement::Quorum(state) if self.count_matching(state) >= self.majority_size())
    }

    /// The digest of the string that a majority has reported. Empty if there is none.
    pub fn held_digest(&self) -> Vec<u8> {
        match &self.placement {
            KeyPlacement::Quorum(held) if held.is_string() && self.is_on_majority() => held.digest.clone(),
            _ => Vec::new(),
        }
    }

    /// Whether further replies can no longer change where a command runs.
    pub fn is_placement_final(&self) -> bool {
        let missing = self.reported_states().filter(|state| !state.exists()).count();
        match self.placement {
            KeyPlacement::Data => missing >= self.majority_size() || (self.hints.was_data_key && missing > 0),
            KeyPlacement::Quorum(_) => self.is_on_majority(),
            KeyPlacement::Absent => missing >= self.majority_size() && self.data_master_state().is_some(),
            KeyPlacement::Unknown => false,
        }
    }

    /// Whether the master at `index` has the key's authoritative value, or correctly lacks the key.
    pub fn is_up_to_date_on(&self, index: usize) -> bool {
        self.state_per_master[index].as_ref().is_some_and(|state| match &self.placement {
            KeyPlacement::Data => index == 0,
            KeyPlacement::Quorum(held) => state.redis_type == held.redis_type && state.digest == held.digest,
            KeyPlacement::Absent => !state.exists(),
            KeyPlacement::Unknown => false,
        })
    }

    /// Whether the data master has another hold of this hash or sorted set than the other masters that have replied. A rival's script
    /// leaves that, if it overtakes the holder's on this master only.
    pub fn has_rival_on_data_master(&self) -> bool {
        let (KeyPlacement::Quorum(held), Some(first)) = (&self.placement, self.data_master_state()) else {
            return false;
        };
        let is_hold = !first.is_string() && first.is_copy_of(held) && first.is_copyable() && first.pttl > 0;
        is_hold && !self.hints.was_data_key && first.digest != held.digest
    }

    pub fn count_matching(&self, state: &KeyState) -> usize {
        self.reported_states().filter(|other| other.is_copy_of(state)).count()
    }

    fn reported_states(&self) -> impl Iterator<Item = &KeyState> {
        self.state_per_master.iter().flatten()
    }

    fn majority_size(&self) -> usize {
        self.state_per_master.len() / 2 + 1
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
    Refused(RoutingError),
}

/// Why a command cannot run. `key` is an index into the command's keys.
#[derive(Debug, PartialEq, Eq)]
pub enum RoutingError {
    TooFewReplies { key: usize, silent: usize, total: usize },
    FirstMasterUnavailable { key: usize },
    Blocking { key: usize },
}

impl RoutingError {
    pub fn into_store_error(self, keys: &[LockKey]) -> StoreError {
        match self {
            RoutingError::TooFewReplies { key, silent, total } => StoreError::NoMajority(format!(
                "too few masters of the quorum agree on '{}': {silent} of {total} not answering; the command has not run",
                keys[key]
            )),
            RoutingError::FirstMasterUnavailable { key } => StoreError::NoMajority(format!(
                "this command on '{}' needs the data on the first master of the quorum, which does not answer; it has \
                 not run",
                keys[key]
            )),
            RoutingError::Blocking { key } => StoreError::from_error_line(format!(
                "ERR '{}' is a lock key on the masters of a quorum, where a command cannot block; use a non-blocking \
                 command, or a key that matches no lock rule",
                keys[key]
            )),
        }
    }
}

/// Chooses the route of a command whose lock keys are at `locations`.
pub fn choose_route(usage: LockKeyUse, locations: &[KeyLocation]) -> RoutePlan {
    let quorum_key = locations.iter().position(|location| matches!(location.placement, KeyPlacement::Quorum(_)));
    match (usage.access, quorum_key) {
        (KeyAccess::Collection { .. } | KeyAccess::Blocking, None) => return RoutePlan::FirstMaster,
        (KeyAccess::Blocking, Some(key)) => return RoutePlan::Refused(RoutingError::Blocking { key }),
        _ => {}
    }
    if let Some(key) = locations.iter().position(|location| location.placement == KeyPlacement::Unknown) {
        let total = locations[key].state_per_master.len();
        let reply_count = locations[key].reported_states().count();
        return RoutePlan::Refused(match reply_count >= locations[key].majority_size() {
            true => RoutingError::FirstMasterUnavailable { key },
            false => RoutingError::TooFewReplies { key, silent: total - reply_count, total },
        });
    }
    let is_current_on = |index: usize| locations.iter().all(|location| location.is_up_to_date_on(index));
    if !usage.needs_data_master && !locations.iter().any(KeyLocation::is_on_data_master_only) {
        if usage.access.is_write() {
            let can_signal =
                usage.has_wakeup_list_key && is_current_on(0) && locations.iter().all(KeyLocation::is_on_majority);
            return if can_signal { RoutePlan::Replicated } else { RoutePlan::AllMasters };
        }
        let masters = locations.first().map_or(0, |location| location.state_per_master.len());
        if let Some(index) = (0..masters).find(|index| is_current_on(*index)) {
            return RoutePlan::Master(index);
        }
    }
    if let Some(key) = locations.iter().position(|location| !location.is_up_to_date_on(0)) {
        return match locations[key].data_master_state() {
            Some(_) => RoutePlan::FirstMasterDiffers(key),
            None => RoutePlan::Refused(RoutingError::FirstMasterUnavailable { key }),
        };
    }
    // Replicate any command that can create a key. Even an existing data key may expire first and be created again as a lock.
    let is_data_only = match usage.access {
        KeyAccess::Update => quorum_key.is_none(),
        KeyAccess::Overwrite => locations.iter().all(KeyLocation::is_on_data_master_only),
        access => !access.is_write(),
    };
    if is_data_only && !usage.is_exec { RoutePlan::FirstMaster } else { RoutePlan::Replicated }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `masters` has one character per master: `?` for no reply, `-` for no key, `H` for a hash, otherwise a string with that value.
    fn route(masters: &str, hints: PlacementHints, usage: LockKeyUse) -> RoutePlan {
        let state =
            |kind: &[u8], digest| KeyState { redis_type: kind.into(), digest: vec![digest], ..KeyState::absent() };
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
        let mixed = LockKeyUse { needs_data_master: true, ..script };
        let hset = LockKeyUse::lock_keys_only(KeyAccess::Collection { is_write: true });
        for (masters, usage, expected) in [
            ("-aa", read, Master(1)),
            ("baa", read, Master(1)),
            ("--a", read, Master(0)),
            ("a--", read, FirstMaster),
            ("a??", read, Refused(RoutingError::TooFewReplies { key: 0, silent: 2, total: 3 })),
            ("?aa", script, AllMasters),
            ("?--", script, AllMasters),
            ("a--", script, Replicated),
            ("a-?", script, AllMasters),
            ("a-?", mixed, Replicated),
            ("aaa", mixed, Replicated),
            ("-aa", mixed, FirstMasterDiffers(0)),
            ("?aa", mixed, Refused(RoutingError::FirstMasterUnavailable { key: 0 })),
            ("---", hset, FirstMaster),
            ("H??", hset, FirstMaster),
            ("?--", hset, FirstMaster),
            ("-aa", hset, AllMasters),
            ("HHH", LockKeyUse::lock_keys_only(KeyAccess::Blocking), Refused(RoutingError::Blocking { key: 0 })),
        ] {
            assert_eq!(route(masters, PlacementHints::default(), usage), expected, "{masters} {usage:?}");
        }
        let leftover = PlacementHints { was_replicated: true, was_data_key: false };
        assert_eq!(
            [read, script, mixed].map(|usage| route("a--", leftover, usage)),
            [Master(1), AllMasters, FirstMasterDiffers(0)]
        );
        let data = PlacementHints { was_replicated: false, was_data_key: true };
        assert_eq!(route("?--", data, read), Refused(RoutingError::FirstMasterUnavailable { key: 0 }));
    }
}

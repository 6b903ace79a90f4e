//! Merges the events that the nodes have recorded for one key. A hold can begin on one node and end on another, so only the merged events
//! show whose lock a `DEL` has released, and whether a lease ended without a release.
//!
//! Events are ordered by their nodes' clocks. A lock that is deleted directly on Redis can appear as `expired`. While a node is silent,
//! nothing does, because that node may have seen the release.

use lockgate_core::domain::Fence;
use lockgate_core::mode::LockMode;
use lockgate_locks::holds::LEASE_END_LAG_MS;
use lockgate_node::hold_id::HoldId;
use lockgate_node::token_digest::is_same_owner;
use lockgate_telemetry::events::OtherHolder;

use super::event::{HistoryEntry, HistoryKind};

/// How many of the latest holds are searched for the one that an event ends.
const HOLDS_SEARCHED_MAX: usize = 256;

struct Hold {
    id: HoldId,
    grant: HistoryEntry,
    is_released: bool,
    /// The latest end of its lease that a node has recorded, or else that a peer has ended it.
    lease_end: Option<HistoryEntry>,
}

impl Hold {
    fn is_subject_of(&self, entry: &HistoryEntry) -> bool {
        // Many holds can have the same `SET NX` value, and only the granting node records the end of such a lease.
        let is_other_node =
            matches!(entry.kind, HistoryKind::Expired | HistoryKind::EndedByPeer) && entry.node != self.grant.node;
        entry.hold == Some(self.id) && (self.id.fence().is_some() || !is_other_node)
    }

    fn is_ended_by_peer(&self) -> bool {
        self.lease_end.as_ref().is_some_and(|end| end.kind == HistoryKind::EndedByPeer)
    }

    /// Adds what only the grant knows to an event that ends this hold.
    fn complete(&self, mut end: HistoryEntry) -> HistoryEntry {
        if end.owner.is_empty() || end.elapsed_ms.is_none() {
            end.owner.clone_from(&self.grant.owner);
            end.elapsed_ms = Some(end.at_us.saturating_sub(self.grant.at_us) / 1000);
        }
        if end.client.is_unknown() {
            end.client = self.grant.client.clone();
        }
        HistoryEntry { hold: Some(self.id), ..end }
    }
}

/// Returns the events to show, newest first. Each node's `entries` must be in the order of recording. `current` has the key's present holds.
pub fn merge_timeline(mut entries: Vec<HistoryEntry>, current: &[HoldId]) -> Vec<HistoryEntry> {
    entries.sort_by_key(|entry| entry.at_us);
    let mut holds = Vec::<Hold>::new();
    let mut timeline = Vec::<HistoryEntry>::new();
    for mut entry in entries {
        match (entry.kind, find_hold(&holds, &entry)) {
            (HistoryKind::Acquired, Some(at)) if holds[at].id.is_in_group() && entry.hold.is_some() => {
                holds[at].grant.client = entry.client.clone();
                timeline.push(entry);
            }
            (HistoryKind::Acquired, _) => {
                let id = entry.hold.unwrap_or_else(|| HoldId::from_set_nx_value(&entry.owner));
                match holds.last_mut().filter(|hold| hold.id == id && id.fence().is_some()) {
                    Some(repeated) => repeated.grant.client = entry.client.clone(),
                    None => holds.push(Hold { id, grant: entry.clone(), is_released: false, lease_end: None }),
                }
                timeline.push(entry);
            }
            (HistoryKind::Permits, _) => {
                let grant =
                    timeline.iter_mut().rfind(|grant| grant.kind == HistoryKind::Acquired && grant.hold == entry.hold);
                grant.into_iter().for_each(|grant| grant.counted = LockMode::parse(&entry.owner));
            }
            (HistoryKind::Expired, Some(at)) if holds[at].is_ended_by_peer() => {}
            (HistoryKind::Expired | HistoryKind::EndedByPeer, Some(at)) => holds[at].lease_end = Some(entry),
            // Without the grant, the release may be missing too.
            (HistoryKind::Expired | HistoryKind::EndedByPeer, None) => {}
            // For example, the connection of an `EPHEMERAL` lock closes after another one has released it.
            (HistoryKind::Released, Some(at)) if holds[at].is_released => {}
            (HistoryKind::Released | HistoryKind::Forced | HistoryKind::Transferred, Some(at)) => {
                // The reply to the next grant can be handled before the reply to the release.
                if let Some(next) = successor(&holds, at).filter(|_| holds[at].id.fence().is_some()) {
                    entry.at_us = next.grant.at_us.saturating_sub(1).max(holds[at].grant.at_us);
                }
                holds[at].is_released = true;
                timeline.push(holds[at].complete(entry));
            }
            // A client deleted a key that no node knows as a lock.
            (HistoryKind::Released, None) if entry.owner.is_empty() && entry.elapsed_ms.is_none() => {}
            (HistoryKind::Lost, Some(at)) => timeline.push(holds[at].complete(entry)),
            _ => timeline.push(entry),
        }
    }
    timeline.extend(holds.iter().enumerate().filter_map(|(at, hold)| expiry(hold, successor(&holds, at), current)));
    timeline.sort_by_key(|entry| entry.at_us);
    timeline.reverse();
    name_other_holders(&mut timeline);
    timeline
}

/// Gives each overlap its other holder, if it has none yet. `timeline` is newest first.
pub fn name_other_holders(timeline: &mut [HistoryEntry]) {
    for at in 0..timeline.len() {
        if let HistoryEntry { kind: HistoryKind::Overlap, owner, other: None, .. } = &timeline[at] {
            timeline[at].other = find_overrun(&timeline[at + 1..], owner).and_then(|overrun| overrun.other);
        }
    }
}

fn fence(entry: &HistoryEntry) -> Option<Fence> {
    entry.hold?.fence()
}

pub fn is_same_hold(one: &HistoryEntry, other: &HistoryEntry) -> bool {
    match fence(one).zip(fence(other)) {
        Some((one, other)) => one == other,
        None => is_same_owner(&one.owner, &other.owner),
    }
}

/// The grants of the holds that began before `at_us` and had not ended by then. `timeline` and the result are newest first.
pub fn find_grants_held_at(timeline: &[HistoryEntry], at_us: u64) -> Vec<HistoryEntry> {
    let is_shared = |entry: &HistoryEntry| entry.hold.is_some_and(HoldId::is_in_group);
    let mut held = Vec::<&HistoryEntry>::new();
    for entry in timeline.iter().rev().take_while(|entry| entry.at_us < at_us) {
        match entry.kind {
            HistoryKind::Acquired if fence(entry).is_some() && held.iter().any(|held| is_same_hold(held, entry)) => {}
            HistoryKind::Acquired => {
                held.retain(|grant| is_shared(grant) && is_shared(entry) && !is_same_hold(grant, entry));
                held.push(entry);
            }
            // The audit log has only this record of a transfer, with the new owner's fence.
            HistoryKind::Transferred => held.retain(|grant| !is_same_owner(&grant.owner, &entry.owner)),
            kind if kind.ends_hold() => held.retain(|grant| !is_same_hold(grant, entry)),
            _ => {}
        }
    }
    held.into_iter().rev().cloned().collect()
}

pub struct Overrun<'a> {
    /// The hold's expiry, or else its grant.
    pub last_event: &'a HistoryEntry,
    pub ended_at_us: u64,
    /// The first conflicting holder after the hold.
    pub other: Option<OtherHolder>,
}

impl Overrun<'_> {
    pub fn held_us(&self) -> u64 {
        match self.last_event.kind {
            HistoryKind::Expired => self.last_event.elapsed_ms.unwrap_or(0).saturating_mul(1000),
            _ => self.ended_at_us.saturating_sub(self.last_event.at_us),
        }
    }
}

/// A grant is logged a little after its lease has begun.
const LOGGED_LEASE_TOLERANCE_US: u64 = 250_000;

/// Finds the latest hold of `owner` in `timeline`, which is newest first, if that has expired, or another was granted before anyone ended
/// it. `None` also if its overrun is already recorded.
pub fn find_overrun<'a>(timeline: &'a [HistoryEntry], owner: &[u8]) -> Option<Overrun<'a>> {
    let is_about_hold = |entry: &HistoryEntry| {
        is_same_owner(&entry.owner, owner)
            && !matches!(
                entry.kind,
                HistoryKind::Timeout
                    | HistoryKind::Cancelled
                    | HistoryKind::Superseded
                    | HistoryKind::Deadlock
                    | HistoryKind::Lost
            )
    };
    let at = timeline.iter().position(is_about_hold)?;
    let last_event = &timeline[at];
    let is_shared = |entry: &HistoryEntry| entry.hold.is_some_and(HoldId::is_in_group);
    let is_rival =
        |entry: &&HistoryEntry| entry.kind == HistoryKind::Acquired && !(is_shared(entry) && is_shared(last_event));
    let other = find_grant_beyond_limit(timeline, at).or_else(|| timeline[..at].iter().rfind(is_rival));
    let ended_at_us = match last_event.kind {
        HistoryKind::Expired => last_event.at_us,
        // A hold that has ended within its lease was released, through a node whose record is not at hand.
        HistoryKind::Acquired => Some(other?.at_us).filter(|at_us| {
            last_event.lease_end_us.is_none_or(|end_us| end_us <= at_us.saturating_add(LOGGED_LEASE_TOLERANCE_US))
        })?,
        _ => return None,
    };
    let other = other.map(|grant| OtherHolder { owner: grant.owner.clone(), client: grant.client.clone() });
    Some(Overrun { last_event, ended_at_us, other })
}

/// If the event at `at` is about a counted hold: the first later grant that would not have fitted beside that hold.
fn find_grant_beyond_limit(timeline: &[HistoryEntry], at: usize) -> Option<&HistoryEntry> {
    timeline[at].hold.filter(|hold| hold.is_in_group())?;
    let is_own = |entry: &HistoryEntry| is_same_hold(entry, &timeline[at]);
    let own_at = at + timeline[at..].iter().position(|entry| entry.kind == HistoryKind::Acquired && is_own(entry))?;
    let own_mode = timeline[own_at].counted?;
    let limit = own_mode.limit()?;
    let mut others = Vec::<&HistoryEntry>::new();
    let searched = timeline.iter().enumerate().take(own_at + HOLDS_SEARCHED_MAX);
    for (index, entry) in searched.rev().filter(|(_, entry)| entry.kind.begins_or_ends_hold() && !is_own(entry)) {
        others.retain(|grant| !is_same_hold(grant, entry));
        if entry.kind == HistoryKind::Acquired {
            others.push(entry);
            let used: u64 = others.iter().map(|grant| grant.counted.map_or(0, LockMode::permits)).sum();
            if index < own_at && (entry.counted.is_none() || used + own_mode.permits() > limit) {
                return Some(entry);
            }
        }
    }
    None
}

/// The next hold that cannot overlap the one at `at`.
fn successor(holds: &[Hold], at: usize) -> Option<&Hold> {
    holds[at + 1..].iter().take(HOLDS_SEARCHED_MAX).find(|next| !next.id.is_in_group() || !holds[at].id.is_in_group())
}

/// The index of the hold that `entry` is about. An event that names none is about the latest, if that is still held.
fn find_hold(holds: &[Hold], entry: &HistoryEntry) -> Option<usize> {
    let mut latest = holds.iter().enumerate().rev().take(HOLDS_SEARCHED_MAX);
    let is_open = |hold: &Hold| !hold.is_released && (entry.owner.is_empty() || entry.owner == hold.grant.owner);
    let found = match entry.hold {
        Some(_) => latest.find(|(_, hold)| hold.is_subject_of(entry)),
        None => latest.next().filter(|(_, hold)| is_open(hold)),
    };
    found.map(|(at, _)| at)
}

/// The expiry of `hold`, unless it was released, is still held, or was followed by `next` before its lease ended.
fn expiry(hold: &Hold, next: Option<&Hold>, current: &[HoldId]) -> Option<HistoryEntry> {
    let mut end = hold.lease_end.clone().filter(|_| !hold.is_released)?;
    match next {
        Some(next) if next.grant.at_us.saturating_add(LEASE_END_LAG_MS * 1000) < end.at_us => return None,
        Some(next) => end.at_us = end.at_us.min(next.grant.at_us.saturating_sub(1)),
        None if current.contains(&hold.id) => return None,
        None => {}
    }
    Some(hold.complete(end))
}

#[cfg(test)]
mod tests {
    use super::HistoryKind::{Acquired, Expired, Released};
    use super::*;

    fn entry(kind: HistoryKind, at_ms: u64, owner: &str, hold: Option<HoldId>) -> HistoryEntry {
        HistoryEntry { owner: owner.into(), ..HistoryEntry::new(kind, at_ms * 1000, hold, &"a".into()) }
    }

    fn shown(entries: &[HistoryEntry], current: Option<HoldId>) -> Vec<String> {
        let describe = |entry: &HistoryEntry| format!("{} {}", entry.kind.name(), entry.owner.escape_ascii());
        merge_timeline(entries.to_vec(), current.as_slice()).iter().rev().map(describe).collect()
    }

    #[test]
    fn a_release_comes_before_the_next_grant_even_if_its_reply_came_later() {
        let [first, second] = [1, 2].map(HoldId::from_number);
        let entries =
            [entry(Acquired, 1, "ann", first), entry(Released, 9, "ann", first), entry(Acquired, 8, "bob", second)];
        assert_eq!(shown(&entries, second), ["acquired ann", "released ann", "acquired bob"]);
    }

    #[test]
    fn a_hold_goes_on_until_its_end_or_a_conflicting_grant() {
        let [ann, bob, cat, dan] = [1, 2, 3, 4].map(|fence| HoldId::from_fence(Fence(fence)));
        let timeline = [
            entry(Released, 60, "cat", Some(cat)),
            entry(Acquired, 50, "dan", Some(dan.in_group())),
            entry(Acquired, 40, "cat", Some(cat.in_group())),
            entry(Acquired, 30, "bob", Some(bob)),
            entry(Expired, 20, "ann", Some(ann)),
            entry(Acquired, 10, "ann", Some(ann)),
        ];
        let held_at = |ms: u64| {
            let grants = find_grants_held_at(&timeline, ms * 1000);
            Vec::from_iter(grants.iter().map(|grant| grant.owner.escape_ascii().to_string())).join(" ")
        };
        assert_eq!([10, 15, 20, 25, 35, 55, 65].map(held_at), ["", "ann", "ann", "", "bob", "dan cat", "dan"]);
    }

    #[test]
    fn a_hold_that_nobody_has_ended_is_overrun_from_the_next_grant() {
        let [first, second] = [1, 2].map(HoldId::from_number);
        let [ann, bob] = [entry(Acquired, 10, "ann", first), entry(Acquired, 40, "bob", second)];
        let timeline = [bob.clone(), ann.clone()];
        let overrun = find_overrun(&timeline, b"ann").unwrap();
        assert_eq!((overrun.ended_at_us, overrun.held_us()), (40_000, 30_000));
        assert_eq!(overrun.other.unwrap().owner, b"bob");
        assert!(find_overrun(&timeline, b"bob").is_none());
        assert!(find_overrun(&[bob, entry(Released, 20, "ann", first), ann], b"ann").is_none());
    }

    #[test]
    fn a_counted_hold_is_overrun_beside_the_first_grant_that_needed_its_permits() {
        let rival_of_ann = |limit| {
            let mut mode = Vec::new();
            LockMode::counted(limit, 1).unwrap().write(&mut mode);
            let hold = |fence| Some(HoldId::from_fence(Fence(fence)).in_group());
            let grant = |at_ms, owner, fence| {
                let permits =
                    HistoryEntry { owner: mode.clone(), ..entry(HistoryKind::Permits, at_ms, "", hold(fence)) };
                [entry(Acquired, at_ms, owner, hold(fence)), permits]
            };
            let mut entries =
                [grant(10, "ann", 1), grant(30, "bob", 2), grant(50, "cat", 3), grant(60, "dan", 4)].concat();
            entries.extend([entry(Expired, 31, "", hold(1)), entry(Released, 40, "bob", hold(2))]);
            find_overrun(&merge_timeline(entries, &[]), b"ann").unwrap().other.map(|other| other.owner)
        };
        assert_eq!([1, 2, 3].map(rival_of_ann), [Some(b"bob".to_vec()), Some(b"dan".to_vec()), None]);
    }

    #[test]
    fn a_deletion_is_the_release_of_the_open_hold_or_is_left_out() {
        let entries = [entry(Acquired, 1, "token", None), entry(Released, 6, "", None), entry(Released, 7, "", None)];
        assert_eq!(shown(&entries, None), ["acquired token", "released token"]);
        assert_eq!(merge_timeline(entries.to_vec(), &[])[0].elapsed_ms, Some(5));
    }

    #[test]
    fn the_end_of_a_lease_is_an_expiry_only_if_nothing_else_explains_it() {
        let [first, second] = [1, 2].map(HoldId::from_number);
        let grant = entry(Acquired, 0, "ann", first);
        let end = entry(Expired, 1000, "", first);
        let with = |other| shown(&[grant.clone(), end.clone(), other], None);
        assert_eq!(with(end.clone()), ["acquired ann", "expired ann"]);
        assert_eq!(with(entry(Acquired, 999, "bob", second)), ["acquired ann", "expired ann", "acquired bob"]);
        assert_eq!(with(entry(Acquired, 500, "bob", second)), ["acquired ann", "acquired bob"]);
        assert_eq!(with(entry(Released, 2000, "ann", first)), ["acquired ann", "released ann"]);
        assert_eq!(shown(&[grant, end], first), ["acquired ann"], "it was extended through another node");
    }
}

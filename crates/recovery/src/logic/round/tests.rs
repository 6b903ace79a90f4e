//! Runs real participants against a model of the roster's script, in all orders of their effects.

use std::collections::{BTreeMap, HashSet};

use lockgate_core::recovery::SlotScope;

use super::*;

const GRACE_MS: u64 = 3000;
const NAMES: [&str; 3] = ["a:1", "b:1", "c:1"];

struct TestNode {
    now: MonotonicTime,
    peers: Vec<String>,
    stopped_nodes: Vec<String>,
}

impl LocalNode for TestNode {
    fn now(&self) -> MonotonicTime {
        self.now
    }

    fn fences(&self) -> FenceState {
        FenceState { floor: 900, ..FenceState::default() }
    }

    fn lease_keepers(&self) -> Vec<String> {
        self.peers.clone()
    }

    fn is_gone(&self, _node: &str) -> bool {
        false
    }

    fn stopped_nodes(&self) -> Vec<String> {
        self.stopped_nodes.clone()
    }
}

#[derive(Debug, Clone)]
struct Member {
    participant: Participant,
    next: Effect,
    restores: bool,
    excluded: ExcludedSlots,
    /// The nodes whose goodbye it has heard.
    stopped_nodes: Vec<String>,
    /// The last phase whose writes it has made.
    restored_slots: Option<WritePhase>,
}

#[derive(Debug, Clone, Default)]
struct World {
    fields: BTreeMap<Vec<u8>, Vec<u8>>,
    members: Vec<Member>,
    /// The nodes that the members know, which may be more than take part.
    node_count: usize,
    now: MonotonicTime,
    announcements: usize,
}

impl World {
    fn new(subjects: impl IntoIterator<Item = (RoundTarget, bool)>) -> World {
        let member = |((target, restores), name): (_, &str)| Member {
            participant: Participant::new(name.to_owned(), target, GRACE_MS),
            next: Effect::ReadRoster,
            restores,
            excluded: ExcludedSlots::default(),
            stopped_nodes: Vec::new(),
            restored_slots: None,
        };
        let members: Vec<Member> = subjects.into_iter().zip(NAMES).map(member).collect();
        World { node_count: members.len(), members, ..World::default() }
    }

    fn outcome(&self, at: usize) -> Option<&Outcome> {
        if let Effect::Finish(outcome) = &self.members[at].next { Some(outcome) } else { None }
    }

    /// Does what `lua/roster.lua` does.
    fn update(&mut self, edits: &[RosterEdit]) -> Event {
        let stored = |field| self.fields.get(field).map_or(&[][..], Vec::as_slice);
        let is_applied = edits.iter().all(|edit| stored(&edit.field) == edit.expected);
        for RosterEdit { field, new, .. } in edits.iter().filter(|edit| is_applied && edit.new != edit.expected) {
            _ = if new.is_empty() { self.fields.remove(field) } else { self.fields.insert(field.clone(), new.clone()) };
        }
        let trip = RoundTrip { sent_at: self.now, replied_at: self.now };
        Event::Roster { is_applied, roster: self.fields.clone().into_iter().collect(), trip }
    }

    fn step(&mut self, at: usize) {
        let event = match self.members[at].next.clone() {
            Effect::ReadRoster => self.update(&[]),
            Effect::Update { edits, .. } => self.update(&edits),
            Effect::Prepare(_) => {
                let Member { restores, excluded, .. } = self.members[at].clone();
                Event::Prepared(Preparation { restores, excluded, ..Preparation::default() })
            }
            Effect::RunSteps(phase) => {
                let have_all_cleared =
                    self.members.iter().all(|member| !member.restores || member.restored_slots.is_some());
                assert!(
                    phase == WritePhase::Clear || have_all_cleared,
                    "a lock is restored before a release: {self:#?}"
                );
                let restored_slots = &mut self.members[at].restored_slots;
                *restored_slots = restored_slots.filter(|earlier| *earlier == WritePhase::Restore).or(Some(phase));
                Event::StepsDone { is_finished: true, excluded: ExcludedSlots::default() }
            }
            Effect::Announce(_) => {
                self.announcements += usize::from(self.now.0 > 0);
                Event::Done
            }
            Effect::Finish(_) => return,
            _ => Event::Done,
        };
        let peers = NAMES[..self.node_count].iter().filter(|name| **name != NAMES[at]).map(|name| name.to_string());
        let stopped_nodes = self.members[at].stopped_nodes.clone();
        let peers = peers.filter(|peer| !stopped_nodes.contains(peer)).collect();
        let node = TestNode { now: self.now, peers, stopped_nodes };
        self.members[at].next = self.members[at].participant.step(event, &node);
    }

    /// Visits every state that any order of steps leads to. No time passes, so nobody is marked silent.
    fn explore(self, mut check: impl FnMut(&World)) {
        let mut seen = HashSet::new();
        let mut open = vec![self];
        while let Some(world) = open.pop() {
            check(&world);
            for at in 0..world.members.len() {
                let mut next = world.clone();
                next.step(at);
                if seen.insert(format!("{next:?}")) {
                    open.push(next);
                }
            }
        }
    }

    /// Runs the members in turn, `pause_ms` apart, until the first has finished or `limit_ms` have passed.
    fn run_for(&mut self, limit_ms: u64, pause_ms: u64) {
        let deadline = self.now.plus_ms(limit_ms);
        while self.outcome(0).is_none() && self.now < deadline {
            self.now = self.now.plus_ms(pause_ms);
            (0..self.members.len()).for_each(|at| self.step(at));
        }
    }

    fn assert_nobody_opens_early(&self) {
        let are_all_restored =
            self.members.iter().all(|member| !member.restores || member.restored_slots == Some(WritePhase::Restore));
        let has_opened = (0..self.members.len()).any(|at| matches!(self.outcome(at), Some(Outcome::Complete(_))));
        assert!(are_all_restored || !has_opened, "{self:#?}");
    }

    /// Whether all members finish if they take turns from here on.
    fn can_finish(&self) -> bool {
        let mut world = self.clone();
        (0..30).for_each(|_| (0..world.members.len()).for_each(|at| world.step(at)));
        (0..world.members.len()).all(|at| world.outcome(at).is_some())
    }
}

fn new_epoch() -> RoundTarget {
    RoundTarget::NewEpoch(EpochFacts { name: "e2".into(), has_failed_over: true, ..EpochFacts::default() })
}

fn slots(restores_all: bool, slots: &[u16]) -> RoundTarget {
    RoundTarget::Slots(Some(SlotScope { masters: "m>".into(), restores_all, slots: slots.iter().copied().collect() }))
}

#[test]
fn in_any_order_a_new_epoch_opens_only_when_all_have_restored() {
    for restores in [[true, true], [true, false], [false, false]] {
        World::new(restores.map(|restores| (new_epoch(), restores))).explore(|world| {
            world.assert_nobody_opens_early();
            assert!(world.can_finish(), "{world:#?}");
        });
    }
}

#[test]
fn in_any_order_nodes_that_want_different_slots_agree_on_one_round() {
    World::new([(slots(true, &[1]), true), (slots(true, &[1, 2]), true)]).explore(|world| {
        world.assert_nobody_opens_early();
        assert!(world.can_finish(), "{world:#?}");
        if world.outcome(0).and(world.outcome(1)).is_some() {
            assert_eq!(world.members[0].participant.selection, world.members[1].participant.selection);
        }
    });
}

#[test]
fn in_any_order_one_objection_reaches_every_node() {
    let mut world = World::new([(slots(false, &[1, 2]), false), (slots(false, &[1, 2]), false)]);
    world.members[1].excluded.suspect.insert(2);
    let expected = Outcome::Complete(world.members[1].excluded.clone());
    world.explore(|world| assert!((0..2).all(|at| world.outcome(at).is_none_or(|outcome| *outcome == expected))));
}

#[test]
fn a_node_sees_the_end_of_its_round_for_slots_although_the_next_has_begun() {
    let mut world = World::new([(slots(false, &[1]), false), (RoundTarget::Slots(None), false)]);
    (0..4).for_each(|_| world.step(0));
    (0..4).for_each(|_| world.step(1));
    assert!(world.outcome(0).is_none() && world.outcome(1).is_some());
    world.members[1] = World::new([(RoundTarget::Slots(None), false), (slots(false, &[2]), false)]).members.remove(1);
    (0..3).for_each(|_| world.step(1));
    assert_eq!(world.members[1].participant.round().number, 2);
    world.step(0);
    assert_eq!(world.outcome(0), Some(&Outcome::Complete(ExcludedSlots::default())));
}

#[test]
fn a_dead_node_is_passed_after_the_grace_period_with_few_reminders() {
    let mut world = World { node_count: 3, ..World::new([(new_epoch(), true), (new_epoch(), true)]) };
    world.run_for(GRACE_MS, 10);
    assert!(world.outcome(0).is_none());
    world.run_for(300, 10);
    let roster = world.members[0].participant.roster();
    assert!(world.outcome(0).is_some() && roster.silent_nodes().eq(["c:1"]) && roster.min_trusted_fence() == 900);
    assert!((5..=12).contains(&world.announcements), "{}", world.announcements);
}

#[test]
fn in_any_order_nobody_waits_for_a_node_whose_goodbye_one_member_has_heard() {
    let mut world = World { node_count: 3, ..World::new([(new_epoch(), true), (new_epoch(), true)]) };
    world.members[0].stopped_nodes = vec!["c:1".into()];
    world.explore(|world| {
        world.assert_nobody_opens_early();
        assert!(world.can_finish(), "{world:#?}");
    });
}

#[test]
fn a_node_that_stops_during_a_round_counts_as_missed() {
    let mut world = World { node_count: 2, ..World::new([(new_epoch(), true)]) };
    world.run_for(100, 10);
    world.members[0].stopped_nodes = vec!["b:1".into()];
    world.run_for(2 * GRACE_MS, 10);
    assert!(world.members[0].participant.roster().silent_nodes().eq(["b:1"]));
}

#[test]
fn a_stall_of_the_master_is_no_silence_of_a_node() {
    let mut world = World { node_count: 2, ..World::new([(new_epoch(), true)]) };
    world.run_for(100, 10);
    world.now = world.now.plus_ms(10 * GRACE_MS);
    world.run_for(GRACE_MS / 2, 10);
    assert_eq!(world.members[0].participant.roster().phase_of("b:1"), Some(Phase::Expected));
}

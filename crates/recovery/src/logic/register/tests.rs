use std::collections::BTreeMap;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{LeaseStep, Permit, PermitSource, SlotPlacements, SlotSet};

use super::fields::GUARD_FIELD;
use super::*;
use crate::logic::{Roster, RoundTrip};

const GRACE_MS: u64 = 3000;
const TICK_MS: u64 = 500;
const MAX_TTL_MS: u64 = 20_000;

struct Facts {
    now_ms: u64,
    max_ttl_ms: u64,
    has_leases: bool,
    ended_nodes: Vec<&'static str>,
    departure: Option<Departure>,
}

impl GrantorNode for Facts {
    fn now(&self) -> MonotonicTime {
        MonotonicTime(self.now_ms * 1000)
    }

    fn lease_max_ms(&self) -> u64 {
        self.max_ttl_ms
    }

    fn has_leases(&self) -> bool {
        self.has_leases
    }

    fn is_peer(&self, _: &str) -> bool {
        false
    }

    fn has_channels(&self) -> bool {
        true
    }

    fn longest_lease_left_ms(&self) -> u64 {
        if self.has_leases { self.max_ttl_ms } else { 0 }
    }

    fn host(&self) -> &'static str {
        "a host"
    }

    fn has_ended(&self, node: &str, _: &str) -> bool {
        self.ended_nodes.contains(&node)
    }

    fn has_taken_over(&self, _: &str) -> bool {
        false
    }

    fn departure(&self) -> Option<Departure> {
        self.departure
    }
}

struct Node {
    state: GrantorState,
    id: RegistrationId,
    facts: Facts,
    closed_slots: SlotSet,
    is_paused: bool,
    /// The lease that it keeps granting, or 0.
    lease_ms: u64,
}

/// One master, which has run for longer than any lease, and its nodes.
struct Deployment {
    fields: BTreeMap<Vec<u8>, Vec<u8>>,
    is_strict: bool,
    epoch: u64,
    config_epoch: u64,
    started_at_ms: u64,
    now_ms: u64,
    nodes: BTreeMap<&'static str, Node>,
}

fn slots() -> SlotSet {
    SlotSet::from_iter([0])
}

fn recovery(epoch: u64, now_ms: u64, present_nodes: Vec<String>) -> CompletedRecovery {
    let started_at = MonotonicTime(now_ms * 1000);
    CompletedRecovery {
        epoch: epoch.to_string(),
        slots: slots(),
        started_at,
        present_nodes,
        ..CompletedRecovery::default()
    }
}

impl Deployment {
    fn with_nodes(names: &[&'static str]) -> Deployment {
        Deployment::new(true, names)
    }

    fn new(is_strict: bool, names: &[&'static str]) -> Deployment {
        let (fields, nodes) = Default::default();
        let mut deployment =
            Deployment { fields, is_strict, epoch: 0, config_epoch: 0, started_at_ms: 0, now_ms: 1_000_000, nodes };
        names.iter().for_each(|name| deployment.start(name, MAX_TTL_MS));
        deployment.run_for(TICK_MS);
        deployment
    }

    fn start(&mut self, name: &'static str, max_ttl_ms: u64) {
        let mut state = GrantorState::new(name.to_owned(), GRACE_MS, self.is_strict, false);
        let facts =
            Facts { now_ms: self.now_ms, max_ttl_ms, has_leases: true, ended_nodes: Vec::new(), departure: None };
        state.on_recovery(recovery(self.epoch, self.now_ms, Vec::new()), &facts);
        let id = state.register(&self.epoch.to_string());
        self.nodes.insert(
            name,
            Node { state, id, facts, closed_slots: SlotSet::default(), is_paused: false, lease_ms: max_ttl_ms },
        );
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).unwrap()
    }

    /// The master restarts empty, and all nodes that are left recover it.
    fn restart_master(&mut self) {
        (self.epoch, self.started_at_ms) = (self.epoch + 1, self.now_ms);
        self.fields.clear();
        let present: Vec<String> = self.nodes.keys().map(|name| name.to_string()).collect();
        for node in self.nodes.values_mut() {
            (node.is_paused, node.facts.now_ms) = (false, self.now_ms);
            node.state.unregister(node.id);
            node.state.on_recovery(recovery(self.epoch, self.now_ms, present.clone()), &node.facts);
            node.id = node.state.register(&self.epoch.to_string());
        }
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            (0..8).for_each(|_| self.update_all());
        }
    }

    fn update_all(&mut self) {
        let now = MonotonicTime(self.now_ms * 1000);
        let trip = RoundTrip { sent_at: now, replied_at: now };
        let mut master = MasterFacts {
            slots: slots(),
            places: SlotPlacements::parse(&format!("{}=0", self.config_epoch)),
            is_confirmed: true,
            seen_at: MonotonicTime(self.started_at_ms * 1000),
            clock: MasterClock { unix_ms: 1_700_000_000_000 + self.now_ms, trip },
            ..MasterFacts::default()
        };
        let running = self.nodes.iter().filter(|(_, node)| !node.is_paused);
        let readers: Vec<String> = running.map(|(name, _)| name.to_string()).collect();
        for node in self.nodes.values_mut().filter(|node| !node.is_paused) {
            (node.facts.now_ms, master.closed_slots) = (self.now_ms, node.closed_slots.clone());
            node.state.record_leases(if node.lease_ms > 0 { LeaseStep::of(node.lease_ms).bit() } else { 0 }, now);
            node.state.on_tick(&node.facts);
            node.state.unseen(node.id, now).map(|unseen| node.state.on_seen(node.id, unseen, &readers, &node.facts));
            let plan = node.state.plan(node.id, &master, &node.facts);
            let is_applied = plan
                .edits
                .iter()
                .all(|edit| self.fields.get(&edit.field).cloned().unwrap_or_default() == edit.expected);
            for edit in plan.edits.iter().filter(|_| is_applied) {
                self.fields.insert(edit.field.clone(), edit.new.clone());
            }
            self.fields.retain(|_, value| !value.is_empty());
            let roster = Roster::from_iter(self.fields.clone());
            node.state.on_reply(node.id, plan, (is_applied, roster, trip), &master, &node.facts);
        }
    }

    fn permit(&self, name: &str) -> Permit {
        let node = &self.nodes[name];
        node.state.permit(0, LeaseStep::of(node.lease_ms), MonotonicTime(self.now_ms * 1000))
    }

    /// Runs until `name` grants, and returns how long that took.
    fn wait_ms(&mut self, name: &str) -> u64 {
        let began_ms = self.now_ms;
        while self.permit(name) != Permit::Full {
            assert!(self.now_ms - began_ms < 20 * MAX_TTL_MS, "{name} never grants");
            self.run_for(TICK_MS);
        }
        self.now_ms - began_ms
    }
}

#[track_caller]
fn assert_guard(wait_ms: u64, lease_ms: u64) {
    assert!((lease_ms..=lease_ms + 4 * GRACE_MS).contains(&wait_ms), "{wait_ms} ms for a lease of {lease_ms} ms");
}

#[test]
fn a_failover_with_all_nodes_has_no_guard() {
    let mut deployment = Deployment::with_nodes(&["a", "b", "c"]);
    deployment.restart_master();
    assert_eq!(deployment.permit("a"), Permit::None);
    deployment.run_for(TICK_MS);
    assert_eq!(["a", "b", "c"].map(|name| deployment.permit(name)), [Permit::Full; 3]);
}

#[test]
fn a_guard_lasts_for_the_longest_lease_of_the_missing_node() {
    let mut deployment = Deployment::with_nodes(&["a"]);
    deployment.start("b", 3 * MAX_TTL_MS);
    deployment.run_for(TICK_MS);
    deployment.nodes.remove("b");
    deployment.restart_master();
    assert_guard(deployment.wait_ms("a"), 3 * MAX_TTL_MS);
}

#[test]
fn a_crash_counts_until_the_leases_of_that_node_have_ended() {
    for (earlier_ms, lease_left_ms) in [(MAX_TTL_MS / 2, MAX_TTL_MS / 2), (MAX_TTL_MS + 4 * GRACE_MS, 0)] {
        let mut deployment = Deployment::with_nodes(&["a", "b"]);
        deployment.nodes.remove("b");
        deployment.run_for(earlier_ms);
        assert_eq!(deployment.permit("a"), Permit::Full);
        deployment.restart_master();
        assert_guard(deployment.wait_ms("a"), lease_left_ms);
    }
}

#[test]
fn a_guard_outlasts_a_second_failover_and_reaches_a_new_node() {
    let mut deployment = Deployment::with_nodes(&["a", "b"]);
    deployment.nodes.remove("b");
    deployment.restart_master();
    deployment.run_for(MAX_TTL_MS / 2);
    deployment.restart_master();
    deployment.run_for(TICK_MS);
    deployment.start("c", 1000);
    deployment.run_for(TICK_MS);
    assert!(matches!(deployment.permit("c"), Permit::Stopped(_)));
    assert_guard(deployment.wait_ms("c"), MAX_TTL_MS / 2 - 2 * TICK_MS);
}

#[test]
fn a_node_that_has_left_is_not_missed() {
    let mut deployment = Deployment::with_nodes(&["a", "b"]);
    deployment.start("c", 3 * MAX_TTL_MS);
    deployment.run_for(TICK_MS);
    deployment.node("c").facts.departure = Some(Departure::Left);
    deployment.run_for(TICK_MS);
    deployment.nodes.remove("c");
    deployment.restart_master();
    assert_eq!(deployment.wait_ms("a"), TICK_MS);
}

#[test]
fn a_node_that_has_stopped_without_a_successor_is_missed_until_its_leases_have_ended() {
    for (pause_ms, lease_ms) in [(0, MAX_TTL_MS), (MAX_TTL_MS, 0)] {
        let mut deployment = Deployment::with_nodes(&["a"]);
        deployment.node("a").facts.departure = Some(Departure::Stopped);
        deployment.run_for(TICK_MS);
        deployment.nodes.remove("a");
        deployment.run_for(pause_ms);
        deployment.start("b", MAX_TTL_MS);
        assert_eq!(deployment.wait_ms("b"), TICK_MS);
        deployment.restart_master();
        assert_guard(deployment.wait_ms("b"), lease_ms);
    }
}

#[test]
fn a_new_node_waits_if_the_only_grantor_may_be_paused_and_not_if_it_has_ended() {
    for (ended_nodes, lease_ms) in [(vec![], MAX_TTL_MS), (vec!["a"], 0)] {
        let mut deployment = Deployment::with_nodes(&["a"]);
        deployment.node("a").is_paused = true;
        deployment.start("b", MAX_TTL_MS);
        deployment.node("b").facts.ended_nodes = ended_nodes;
        assert_guard(deployment.wait_ms("b"), lease_ms);
        // Node a wakes after b has died with the master.
        if lease_ms > 0 {
            deployment.nodes.remove("b");
            deployment.restart_master();
            assert_guard(deployment.wait_ms("a"), MAX_TTL_MS);
        }
    }
}

#[test]
fn a_node_that_misses_its_refresh_acknowledges_nothing_until_it_is_admitted_again() {
    let mut deployment = Deployment::with_nodes(&["a", "b"]);
    deployment.node("b").is_paused = true;
    deployment.run_for(GRACE_MS / 2);
    assert_eq!(deployment.permit("b"), Permit::None);
    deployment.run_for(3 * GRACE_MS);
    (deployment.node("a").is_paused, deployment.node("b").is_paused) = (true, false);
    deployment.run_for(GRACE_MS / 2);
    assert_eq!(deployment.permit("b"), Permit::None);
    deployment.node("a").is_paused = false;
    assert_eq!(deployment.wait_ms("b"), TICK_MS);
}

#[test]
fn deleting_the_field_ends_a_guard_for_good_and_a_flush_does_not() {
    let mut deployment = Deployment::with_nodes(&["a", "b", "c"]);
    deployment.nodes.remove("c");
    deployment.restart_master();
    deployment.run_for(2 * GRACE_MS);
    deployment.fields.clear();
    deployment.run_for(TICK_MS);
    assert!(matches!(deployment.permit("a"), Permit::Stopped(_)));
    assert!(deployment.fields.remove(GUARD_FIELD.as_bytes()).is_some());
    deployment.run_for(TICK_MS);
    assert_eq!(["a", "b"].map(|name| deployment.permit(name)), [Permit::Full; 2]);
    deployment.restart_master();
    assert_eq!(deployment.wait_ms("a"), TICK_MS);
}

#[test]
fn many_crashes_leave_a_short_field_and_damaged_fields_stop_nobody() {
    let mut deployment = Deployment::with_nodes(&["a"]);
    for _ in 0..50 {
        deployment.start("b", 50 * MAX_TTL_MS);
        deployment.run_for(TICK_MS);
        deployment.nodes.remove("b");
        deployment.run_for(3 * GRACE_MS + 2 * TICK_MS);
    }
    assert_eq!(deployment.fields[GUARD_FIELD.as_bytes()].iter().filter(|byte| **byte == b' ').count(), 32);
    for field in [GUARD_FIELD, "grantor:a", "grantor:x", "strict"] {
        deployment.fields.insert(field.into(), b"0/0 9:18446744073709551615:x \xff".to_vec());
    }
    deployment.run_for(TICK_MS);
    assert_eq!(deployment.permit("a"), Permit::Full);
}

#[test]
fn a_node_that_stops_before_it_is_admitted_is_not_missed() {
    let mut deployment = Deployment::with_nodes(&["a"]);
    deployment.node("a").is_paused = true;
    deployment.start("b", MAX_TTL_MS);
    deployment.run_for(TICK_MS);
    (deployment.node("b").facts.departure, deployment.node("b").facts.has_leases) = (Some(Departure::Left), false);
    deployment.run_for(TICK_MS);
    deployment.nodes.remove("b");
    deployment.node("a").is_paused = false;
    deployment.run_for(TICK_MS);
    deployment.restart_master();
    assert_eq!(deployment.wait_ms("a"), TICK_MS);
}

#[test]
fn a_new_node_waits_for_a_slot_that_may_have_moved_unless_a_grantor_has_seen_that() {
    for (is_seen, lease_ms) in [(true, 0), (false, MAX_TTL_MS)] {
        let mut deployment = Deployment::with_nodes(&["a"]);
        if is_seen {
            deployment.config_epoch += 1;
            deployment.run_for(TICK_MS);
        }
        deployment.nodes.remove("a");
        deployment.config_epoch += u64::from(!is_seen);
        deployment.start("b", MAX_TTL_MS);
        deployment.node("b").facts.ended_nodes = vec!["a"];
        assert_guard(deployment.wait_ms("b"), lease_ms);
    }
}

#[test]
fn an_admitted_node_grants_in_a_slot_only_when_a_grantor_has_listed_it_in_its_present_place() {
    let mut deployment = Deployment::with_nodes(&["a"]);
    deployment.config_epoch += 1;
    deployment.node("a").closed_slots = slots();
    deployment.start("b", MAX_TTL_MS);
    deployment.run_for(GRACE_MS / 2);
    assert_eq!(deployment.permit("b"), Permit::None);
    deployment.node("a").closed_slots = SlotSet::default();
    assert_eq!(deployment.wait_ms("b"), TICK_MS);

    deployment.config_epoch += 1;
    ["a", "b"].into_iter().for_each(|name| deployment.node(name).closed_slots = slots());
    deployment.start("c", MAX_TTL_MS);
    assert_guard(deployment.wait_ms("c"), MAX_TTL_MS);
}

/// Lets the bounds of all nodes fall to what `leases_ms` needs.
fn grant_only<const N: usize>(deployment: &mut Deployment, leases_ms: [u64; N]) {
    deployment.nodes.values_mut().zip(leases_ms).for_each(|(node, lease_ms)| node.lease_ms = lease_ms);
    deployment.run_for(MAX_TTL_MS + TICK_MS);
}

#[test]
fn a_guard_lasts_for_the_recent_leases_of_the_missing_node() {
    for (is_strict, lease_ms, guard_ms) in [
        (false, 0, 0),
        (true, 0, 0),
        (false, 4000, 5000),
        (true, 4000, 5000),
        (false, 60_000, 60_000),
        (false, 61_000, 0),
    ] {
        let mut deployment = Deployment::new(is_strict, &["a", "b"]);
        grant_only(&mut deployment, [1000, lease_ms]);
        deployment.nodes.remove("b");
        deployment.node("a").facts.ended_nodes = vec!["b"];
        deployment.restart_master();
        let wait_ms = deployment.wait_ms("a");
        let wait_max_ms = if is_strict { guard_ms + GRACE_MS + 2 * TICK_MS } else { guard_ms + TICK_MS };
        assert!((guard_ms..=wait_max_ms).contains(&wait_ms), "{is_strict} {lease_ms}: {wait_ms}");
    }
}

#[test]
fn no_node_grants_until_each_member_of_a_round_with_a_silent_node_has_stored_its_guards() {
    let mut deployment = Deployment::new(false, &["a", "b"]);
    deployment.run_for(GRACE_MS);
    deployment.nodes.remove("b");
    (deployment.epoch, deployment.fields) = (1, BTreeMap::new());
    deployment.start("new", MAX_TTL_MS);
    let members = vec!["a".to_owned(), "new".to_owned()];
    let round = CompletedRecovery { silent_nodes: vec!["b".to_owned()], ..recovery(1, deployment.now_ms, members) };
    for node in deployment.nodes.values_mut() {
        node.state.unregister(node.id);
        node.state.on_recovery(round.clone(), &node.facts);
        node.id = node.state.register("1");
    }
    deployment.node("a").is_paused = true;
    deployment.run_for(2 * TICK_MS);
    assert_eq!(deployment.permit("new"), Permit::None);
    deployment.node("a").is_paused = false;
    assert_guard(deployment.wait_ms("new") + 2 * TICK_MS, MAX_TTL_MS);
}

#[test]
fn a_node_that_returns_leaves_its_guard_if_one_of_its_leases_has_given_way() {
    for has_yielded_leases in [false, true] {
        let mut deployment = Deployment::new(false, &["a", "b"]);
        deployment.run_for(GRACE_MS);
        deployment.node("b").is_paused = true;
        deployment.run_for(2 * GRACE_MS);
        deployment.restart_master();
        let members = vec!["a".to_owned(), "b".to_owned()];
        let round = CompletedRecovery { has_yielded_leases, ..recovery(1, deployment.now_ms, members) };
        let returned = deployment.node("b");
        returned.state.on_recovery(round, &returned.facts);
        let wait_ms = deployment.wait_ms("a");
        assert_eq!(wait_ms > 2 * GRACE_MS, has_yielded_leases, "{wait_ms}");
    }
}

#[test]
fn a_node_that_returns_ends_its_guard() {
    for is_strict in [false, true] {
        let mut deployment = Deployment::new(is_strict, &["a", "b"]);
        deployment.node("b").is_paused = true;
        deployment.run_for(4 * GRACE_MS);
        assert!(deployment.fields.contains_key(GUARD_FIELD.as_bytes()));
        deployment.node("b").is_paused = false;
        deployment.run_for(GRACE_MS);
        deployment.restart_master();
        assert_eq!(deployment.wait_ms("a"), TICK_MS, "{is_strict}");
    }
}

#[test]
fn by_default_a_new_node_waits_for_no_earlier_one() {
    let mut deployment = Deployment::new(false, &["a"]);
    deployment.node("a").is_paused = true;
    deployment.start("b", MAX_TTL_MS);
    assert_eq!(deployment.wait_ms("b"), TICK_MS);
    deployment.nodes.remove("a");
    deployment.run_for(2 * GRACE_MS);
    deployment.restart_master();
    assert_eq!(deployment.wait_ms("b"), TICK_MS);
    deployment.nodes.clear();
    deployment.restart_master();
    deployment.start("c", MAX_TTL_MS);
    assert_eq!(deployment.wait_ms("c"), TICK_MS);
}

#[test]
fn a_node_that_starts_after_a_crash_begins_no_guard() {
    let mut deployment = Deployment::new(false, &["a", "b"]);
    deployment.nodes.remove("b");
    deployment.run_for(2 * GRACE_MS);
    deployment.start("c", MAX_TTL_MS);
    assert_eq!(deployment.wait_ms("c"), TICK_MS);
}

#[test]
fn idle_nodes_neither_write_nor_read_the_register() {
    let mut deployment = Deployment::new(false, &["a", "b"]);
    grant_only(&mut deployment, [0, 0]);
    let fields = deployment.fields.clone();
    deployment.run_for(MAX_TTL_MS);
    assert_eq!(deployment.fields, fields);
    assert!(deployment.nodes.values().all(|node| !node.state.is_watched(node.id)));
}

/// Node b wakes after a has raised its bound, granted, and died with the master.
#[test]
fn under_strict_a_bound_rises_only_when_a_silent_node_no_longer_relies_on_it() {
    let mut deployment = Deployment::with_nodes(&["a", "b"]);
    grant_only(&mut deployment, [0, 0]);
    (deployment.node("b").is_paused, deployment.node("a").lease_ms) = (true, MAX_TTL_MS);
    assert_guard(deployment.wait_ms("a"), 3 * GRACE_MS);
    deployment.nodes.remove("a");
    deployment.node("b").lease_ms = 1000;
    deployment.restart_master();
    assert_guard(deployment.wait_ms("b"), MAX_TTL_MS);
}

use std::sync::Arc;

use lockgate_config::url::Address;
use lockgate_core::recovery::{ExcludedSlots, SlotScope, SlotSet};

use super::*;
use crate::cluster::map::{ClusterView, SlotMap};
use crate::epoch::MasterIdentity;

/// Each node is its ID, its run, and then either its config epoch and slots, or `of` and its master. A run of `-` does not answer.
const STABLE: [&str; 3] = ["a 1 1 0-9", "b 1 2 10-19", "r 1 of a"];
const MOVING: [&str; 3] = ["a 1 1 0-9 [5->-b]", "b 1 2 10-19 [5-<-a]", "r 1 of a"];
const MOVED: [&str; 3] = ["a 1 1 0-4 6-9", "b 1 2 5 10-19", "r 1 of a"];
const FAILED_OVER: [&str; 3] = ["a - 1", "b 1 2 10-19", "r 1 3 0-9"];

fn address(id: &str) -> Address {
    Address::Tcp { host: id.into(), port: 1 }
}

fn poll(nodes: &[&str]) -> Poll {
    let nodes: Vec<Vec<&str>> = nodes.iter().map(|node| node.split(' ').collect()).collect();
    let line = |node: &[&str], reporter: &str| {
        let id = node[0];
        let myself = if node[0] == reporter { "myself," } else { "" };
        let slots = node[3..].iter().filter(|slots| id == reporter || !slots.starts_with('['));
        match node[2] {
            "of" => format!("{id} {id}:1@1 {myself}slave {} 0 0 1 up\n", node[3]),
            epoch => format!(
                "{id} {id}:1@1 {myself}master - 0 0 {epoch} up {}\n",
                slots.copied().collect::<Vec<_>>().join(" ")
            ),
        }
    };
    let answering = || nodes.iter().filter(|node| node[1] != "-");
    let view = |reporter: &Vec<&str>| {
        let text: String = nodes.iter().map(|node| line(node, reporter[0])).collect();
        ClusterView::parse(&text, &address(reporter[0]), Default::default())
    };
    let identity = |node: &Vec<&str>| {
        let info = format!("role:{}\r\nmaster_replid2:0\r\n", if node[2] == "of" { "slave" } else { "master" });
        (node[0].into(), MasterIdentity::new(Some(node[1].as_bytes()), info.as_bytes()))
    };
    let map = Arc::new(SlotMap::from_views(&answering().map(view).collect::<Vec<_>>()));
    Poll { map, identities: answering().map(identity).collect() }
}

fn apply(table: &mut SlotTable, nodes: &[&str]) {
    table.apply_poll(&poll(nodes), table.version(), true);
}

/// Applies the polls, and opens after each but the last what a round for slots can open.
fn after(polls: &[&[&str]]) -> SlotTable {
    let mut table = SlotTable::default();
    for nodes in polls {
        while let Some(scope) = ["a", "b", "r"].iter().find_map(|id| table.next_scope(&address(id))) {
            table.finish_slot_round(&scope, table.version(), &ExcludedSlots::default());
        }
        apply(&mut table, nodes);
    }
    table
}

/// The slots of the next round on a master, and whether it restores all their records.
fn next_round(table: &SlotTable, id: &str) -> Option<(String, bool)> {
    table.next_scope(&address(id)).map(|scope| (scope.slots.to_string(), scope.restores_all))
}

fn check_of(slots: &str) -> Option<(String, bool)> {
    Some((slots.to_owned(), false))
}

fn restore_of(slots: &str) -> Option<(String, bool)> {
    Some((slots.to_owned(), true))
}

#[test]
fn each_step_of_a_healthy_move_closes_only_its_slot_for_a_check() {
    assert!(!after(&[&STABLE, &STABLE]).has_closed_or_moving());
    assert_eq!(next_round(&after(&[&STABLE, &MOVING]), "a"), check_of("5"));
    assert_eq!(after(&[&STABLE, &MOVING, &MOVING]).state_of(5), SlotState::Moving);
    assert_eq!(next_round(&after(&[&STABLE, &MOVING, &MOVED]), "b"), check_of("5"));
    assert_eq!(next_round(&after(&[&STABLE, &MOVED]), "b"), check_of("5"));
    let drained = ["a 1 of b", "b 1 2 0-19", "r 1 of b"];
    assert_eq!(next_round(&after(&[&STABLE, &drained]), "b"), check_of("0-9"));
}

#[test]
fn a_move_that_is_not_known_to_be_healthy_is_restored() {
    let cases: [(&[&[&str]], &str); 5] = [
        (&[&STABLE, &MOVING, &STABLE], "a"),
        (&[&STABLE, &MOVING, &["a 1 1 0-9 [5->-b]", "b 2 2 10-19", "r 1 of a"]], "a"),
        (&[&STABLE, &["a - 1 0-4 6-9", "b 1 2 5 10-19", "r 1 of a"]], "b"),
        (&[&STABLE, &["a 2 1 0-4 6-9", "b 1 2 5 10-19", "r 1 of a"]], "b"),
        (&[&STABLE, &FAILED_OVER, &["a - 1", "b 1 2 5 10-19", "r 1 3 0-4 6-9"]], "b"),
    ];
    for (polls, owner) in cases {
        assert_eq!(next_round(&after(polls), owner), restore_of("5"), "{polls:?}");
    }
}

#[test]
fn a_failover_is_left_to_the_round_of_the_epoch_except_for_slots_that_have_moved() {
    let mut table =
        after(&[&STABLE, &["a 1 1 0-10", "b 1 0 11-19", "r 1 of a"], &["a - 1", "b 1 0 11-19", "r 1 3 0-10"]]);
    let owned: SlotSet = (0..=10).collect();
    let (by_counters, excluded) = table.split_for_epoch_round(&owned);
    assert_eq!((by_counters.to_string(), excluded.suspect.to_string()), ("0-9".into(), "10".into()));
    assert_eq!((table.state_of(0), next_round(&table, "r")), (SlotState::Closed, None));
    table.finish_epoch_round(&owned, table.version(), &excluded);
    assert_eq!((table.state_of(0), next_round(&table, "r")), (SlotState::Open, restore_of("10")));
}

#[test]
fn a_moved_slot_is_recovered_by_its_counter_once_its_locks_have_been_read_again() {
    let mut table = after(&[&STABLE, &MOVED, &MOVED]);
    assert_eq!(table.begin_reading().to_string(), "5");
    table.finish_reading(&SlotSet::default());
    apply(&mut table, &["a 1 1 0-4 6-9", "b 2 2 5 10-19", "r 1 of a"]);
    assert!(table.has_unrecovered() && table.suspect().is_empty());
}

#[test]
fn a_master_that_has_raised_its_config_epoch_may_have_got_a_slot_back() {
    assert_eq!(next_round(&after(&[&STABLE, &["a 1 4 0-9", "b 1 2 10-19", "r 1 of a"]]), "a"), check_of("0-9"));
}

#[test]
fn a_redirect_closes_its_slot_until_a_later_poll_explains_it() {
    for (later, round) in [(MOVING, check_of("5")), (STABLE, restore_of("5"))] {
        let mut table = after(&[&STABLE]);
        let earlier = table.version();
        assert!(table.record_ask(5, &address("a"), &address("b")));
        table.apply_poll(&poll(&STABLE), earlier, true);
        assert_eq!((table.state_of(5), next_round(&table, "a")), (SlotState::Closed, None));
        apply(&mut table, &later);
        assert_eq!(next_round(&table, "a"), round);
    }
}

#[test]
fn a_round_opens_no_slot_that_has_changed_meanwhile_or_to_which_a_node_objects() {
    let mut table = after(&[&STABLE, &["a 1 1 0-4 8-9", "b 1 2 5-7 10-19", "r 1 of a"]]);
    let scope: SlotScope = table.next_scope(&address("b")).unwrap();
    let begun_at = table.version();
    apply(&mut table, &["a 1 1 0-4 8-9", "b 1 2 5-7 10-19 [5->-a]", "r 1 of a"]);
    assert_eq!(table.slots_to_exclude(&scope).unchecked.to_string(), "5");
    let excluded = ExcludedSlots { suspect: [6].into_iter().collect(), ..ExcludedSlots::default() };
    table.finish_slot_round(&scope, begun_at, &excluded);
    assert_eq!([5, 6, 7].map(|slot| table.state_of(slot)), [SlotState::Closed, SlotState::Closed, SlotState::Open]);
    assert_eq!(table.suspect().to_string(), "6");
}

#[test]
fn a_poll_that_has_begun_before_an_ask_explains_it_if_it_shows_the_new_owner() {
    let mut table = after(&[&STABLE]);
    let begun_at = table.version();
    assert!(table.record_ask(5, &address("a"), &address("b")));
    table.apply_poll(&poll(&MOVED), begun_at, true);
    apply(&mut table, &MOVED);
    assert_eq!(next_round(&table, "b"), check_of("5"));
}

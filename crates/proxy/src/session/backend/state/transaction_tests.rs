//! Tests of the transaction queue.

use super::super::effects::{SessionChange, StateChange};
use super::*;
use lockgate_core::domain::Db;
use lockgate_upstream::connect::Credentials;

fn select(db: Db) -> CommandEffect {
    CommandEffect::StateChange(StateChange::Session(SessionChange::Db(db)))
}

#[test]
fn adjacent_stateless_commands_are_merged_and_popped_singly() {
    let mut queue = TransactionQueue::default();
    queue.push(CommandEffect::None);
    queue.push_stateless(1_000_000);
    queue.push(select(3));
    queue.push_stateless(2);
    assert_eq!((queue.len, queue.stateful_count(), queue.exec_elements.queue.len()), (1_000_004, 1, 3));
    for _ in 0..1_000_001 {
        assert!(matches!(queue.front(), CommandEffect::None));
        assert!(matches!(queue.pop(), CommandEffect::None));
    }
    assert!(matches!(queue.pop(), CommandEffect::StateChange(StateChange::Session(SessionChange::Db(3)))));
    assert!(matches!((queue.pop(), queue.pop()), (CommandEffect::None, CommandEffect::None)));
    assert!(queue.exec_elements.queue.is_empty());
    assert!(
        matches!(queue.front(), CommandEffect::None) && matches!(queue.pop(), CommandEffect::None),
        "an empty queue yields stateless entries"
    );
}

#[test]
fn a_marker_is_not_counted_and_is_visible_from_its_predecessor() {
    let mut queue = TransactionQueue::default();
    queue.push(select(3));
    queue.push(CommandEffect::Marker);
    queue.push(select(4));
    assert_eq!((queue.len, queue.marker_count), (2, 1));
    assert!(queue.is_front_followed_by_marker());
    queue.pop();
    queue.pop();
    assert!(!queue.is_front_followed_by_marker());
    assert!(queue.exec_elements.front_subscription().is_none());
}

#[test]
fn only_authenticating_commands_may_omit_their_reply() {
    let credentials = Credentials { user: None, password: b"secret".to_vec() };
    let auth = CommandEffect::StateChange(StateChange::Session(SessionChange::Identity(credentials)));
    let hello = CommandEffect::Hello { change: StateChange::Flag, unverified: Vec::new() };
    assert!(auth.may_omit_reply() && hello.may_omit_reply());
    assert!(!select(1).may_omit_reply() && !CommandEffect::None.may_omit_reply());
    let shown = format!("{auth:?}");
    assert!(!shown.contains("secret"), "{shown}");
}

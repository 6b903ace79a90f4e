//! The cases, by topic. A function that is missing from its module's `cases!` is dead code, which `make lint` rejects.

mod acquire;
mod async_calls;
mod bad_input;
mod contention;
mod deadlocks;
mod deploy_queues;
mod detection;
mod fair;
mod freezes;
mod guard;
mod inspection;
mod key_contents;
mod lock_scripts;
mod modes;
mod nodes;
mod one_owner;
mod poll_tickets;
mod profile;
mod protocol;
mod queue;
mod queue_model;
mod release;
mod release_delay;
mod renewal;
mod rules;
mod set_nx;
mod set_nx_waits;
mod several_keys;
mod shared;
mod takeovers;
mod transfer;

use crate::case::Case;

/// The topics with the longest waits come first, so that they do not run alone at the end.
const TOPICS: &[&[Case]] = &[
    renewal::CASES,
    nodes::CASES,
    set_nx::CASES,
    one_owner::CASES,
    key_contents::CASES,
    shared::CASES,
    queue::CASES,
    queue_model::CASES,
    acquire::CASES,
    async_calls::CASES,
    bad_input::CASES,
    contention::CASES,
    deadlocks::CASES,
    deploy_queues::CASES,
    freezes::CASES,
    guard::CASES,
    inspection::CASES,
    modes::CASES,
    profile::CASES,
    release::CASES,
    release_delay::CASES,
    several_keys::CASES,
    transfer::CASES,
    detection::CASES,
    fair::CASES,
    lock_scripts::CASES,
    poll_tickets::CASES,
    protocol::CASES,
    rules::CASES,
    set_nx_waits::CASES,
    takeovers::CASES,
];

pub fn all() -> impl Iterator<Item = Case> {
    TOPICS.iter().copied().flatten().copied()
}

/// Words of which a case's name must contain one.
pub fn filter() -> Option<String> {
    std::env::var("BEHAVIOUR_CASES").ok()
}

pub fn selected() -> impl Iterator<Item = Case> {
    let is_selected =
        |case: &Case| filter().is_none_or(|words| words.split_whitespace().any(|word| case.name().contains(word)));
    assert!(all().any(|case| is_selected(&case)), "BEHAVIOUR_CASES matches no case");
    all().filter(is_selected)
}

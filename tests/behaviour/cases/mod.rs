//! The cases, by topic. A function that is missing from its module's `cases!` is dead code, which `make lint` rejects.

mod acquire;
mod async_calls;
mod deadlocks;
mod freezes;
mod guard;
mod inspection;
mod nodes;
mod profile;
mod queue;
mod release;
mod release_delay;
mod renewal;
mod set_nx;
mod several_keys;
mod shared;
mod transfer;

use crate::case::Case;

/// The topics with the longest waits come first, so that they do not run alone at the end.
const TOPICS: &[&[Case]] = &[
    renewal::CASES,
    nodes::CASES,
    set_nx::CASES,
    shared::CASES,
    queue::CASES,
    acquire::CASES,
    async_calls::CASES,
    deadlocks::CASES,
    freezes::CASES,
    guard::CASES,
    inspection::CASES,
    profile::CASES,
    release::CASES,
    release_delay::CASES,
    several_keys::CASES,
    transfer::CASES,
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

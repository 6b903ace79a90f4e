//! Lets tests make a queue step panic.

use std::cell::Cell;

use lockgate_core::locks::Event;

type EventFilter = fn(&Event) -> bool;

thread_local! {
    static ARMED: Cell<Option<EventFilter>> = const { Cell::new(None) };
}

/// Makes the next step on this thread panic whose event satisfies `predicate`.
pub fn arm(predicate: EventFilter) {
    ARMED.set(Some(predicate));
}

pub(crate) fn is_armed() -> bool {
    ARMED.get().is_some()
}

/// Called at the beginning of each step.
pub(crate) fn pass(event: &Event) {
    if ARMED.get().is_some_and(|predicate| predicate(event)) {
        ARMED.set(None);
        panic!("step failed by a test failpoint");
    }
}

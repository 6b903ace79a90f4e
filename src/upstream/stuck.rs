//! Detects stuck links, which have pending replies but deliver none, for example behind a runaway script or `CLIENT PAUSE`. New requests
//! use another link if possible. The check runs only while replies are pending.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use super::links::Links;

/// How often links with pending replies are checked. A link is stuck after two silent intervals.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Wakes the detection task when a link starts to wait for a reply.
#[derive(Default)]
pub struct Alarm {
    is_watching: Cell<bool>,
    bell: Notify,
}

impl Alarm {
    /// Called when a link goes from zero pending replies to some.
    pub fn something_is_owed(&self) {
        if !self.is_watching.get() {
            self.bell.notify_one();
        }
    }
}

/// Counts the consecutive checks in which one link was silent.
#[derive(Default)]
pub struct Silence {
    /// The link's read count at the previous check.
    heard: Cell<u64>,
    looks: Cell<u32>,
}

impl Silence {
    /// Records one check, and returns whether the link counts as stuck.
    pub fn looked_at(&self, owes: bool, heard: u64) -> bool {
        let goes_on = owes && self.heard.replace(heard) == heard;
        self.looks.set(if goes_on { self.looks.get().saturating_add(1) } else { 0 });
        self.looks.get() >= 2
    }
}

/// Checks a worker's links periodically while any has pending replies.
pub async fn watch_silence(links: Weak<Links>, alarm: Rc<Alarm>) {
    loop {
        alarm.is_watching.set(true);
        let mut is_quiet = false;
        while !is_quiet {
            tokio::time::sleep(LOOK_EVERY).await;
            #[cfg(test)]
            crate::observe::fault::failpoint::pass("detecting stuck links");
            let Some(links) = links.upgrade() else { return };
            is_quiet = true;
            for pool in links.all_pools() {
                pool.links.borrow().iter().for_each(|link| is_quiet &= !link.look_for_silence());
                links.go_around(&pool);
            }
        }
        alarm.is_watching.set(false);
        alarm.bell.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_stuck_when_it_owes_and_two_looks_found_nothing_new() {
        let silence = Silence::default();
        assert!(!silence.looked_at(true, 5), "data has arrived since the last check");
        assert!(!silence.looked_at(true, 5) && silence.looked_at(true, 5));
        assert!(!silence.looked_at(true, 6), "it was only slow");
        assert!(!silence.looked_at(true, 6) && silence.looked_at(true, 6));
        assert!(!silence.looked_at(false, 6), "a link without pending replies may be silent");
    }
}

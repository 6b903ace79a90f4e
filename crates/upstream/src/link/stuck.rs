//! Detects stuck links, which have pending replies but deliver none, for example behind a runaway script or `CLIENT PAUSE`. New requests
//! use another link if possible. The check runs only while replies are pending.

use std::cell::Cell;
use std::time::Duration;

use tokio::sync::Notify;

/// How often links with pending replies are checked. A link counts as stuck if it reads nothing for two intervals.
const STUCK_LINK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the periodic check for stuck links, and suspends that check while no link waits for a reply.
#[derive(Default)]
pub struct StuckLinkMonitor {
    is_timer_running: Cell<bool>,
    wakeup: Notify,
}

impl StuckLinkMonitor {
    /// Calls `check` periodically. Sleeps until the next request if `check` returns `Some(false)` (no pending replies), and ends on `None`.
    pub(crate) async fn run(&self, check: impl Fn() -> Option<bool>) {
        loop {
            self.is_timer_running.set(true);
            tokio::time::sleep(STUCK_LINK_CHECK_INTERVAL).await;
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("detecting stuck links");
            let Some(has_pending) = check() else { return };
            if !has_pending {
                self.is_timer_running.set(false);
                self.wakeup.notified().await;
            }
        }
    }

    /// Called when a link goes from zero pending replies to some.
    pub fn on_reply_pending(&self) {
        if !self.is_timer_running.get() {
            self.wakeup.notify_one();
        }
    }
}

/// Decides whether one link is stuck, by counting the consecutive checks in which it read nothing.
#[derive(Default)]
pub struct StuckLinkDetector {
    last_read_count: Cell<u64>,
    checks_without_read: Cell<u32>,
}

impl StuckLinkDetector {
    /// Records one check, and returns whether the link counts as stuck.
    pub fn record_check(&self, has_pending: bool, read_count: u64) -> bool {
        let is_still_silent = has_pending && self.last_read_count.replace(read_count) == read_count;
        self.checks_without_read.set(if is_still_silent {
            self.checks_without_read.get().saturating_add(1)
        } else {
            0
        });
        self.checks_without_read.get() >= 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_with_pending_replies_is_stuck_after_two_silent_checks() {
        let detector = StuckLinkDetector::default();
        assert!(!detector.record_check(true, 5), "data has arrived since the last check");
        assert!(!detector.record_check(true, 5) && detector.record_check(true, 5));
        assert!(!detector.record_check(true, 6), "it was only slow");
        assert!(!detector.record_check(true, 6) && detector.record_check(true, 6));
        assert!(!detector.record_check(false, 6), "a link without pending replies may be silent");
    }
}

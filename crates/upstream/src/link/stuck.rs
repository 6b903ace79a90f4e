//! Detects stuck links, which have pending replies but deliver none, for example behind a runaway script or `CLIENT PAUSE`. New requests
//! use another link if possible. The check runs only while replies are pending.

use std::cell::Cell;
use std::time::Duration;

use tokio::sync::Notify;

/// How often links with pending replies are checked. A link counts as stuck if it reads nothing for two intervals.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the periodic check for stuck links, and suspends that check while no link waits for a reply.
#[derive(Default)]
pub struct StuckMonitor {
    is_watching: Cell<bool>,
    wakeup: Notify,
}

impl StuckMonitor {
    /// Calls `check` periodically. Sleeps until the next request if `check` returns `Some(false)` (no pending replies), and ends on `None`.
    pub(crate) async fn run(&self, check: impl Fn() -> Option<bool>) {
        loop {
            self.is_watching.set(true);
            tokio::time::sleep(CHECK_INTERVAL).await;
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("detecting stuck links");
            let Some(has_pending) = check() else { return };
            if !has_pending {
                self.is_watching.set(false);
                self.wakeup.notified().await;
            }
        }
    }

    /// Called when a link goes from zero pending replies to some.
    pub fn on_reply_pending(&self) {
        if !self.is_watching.get() {
            self.wakeup.notify_one();
        }
    }
}

/// Decides whether one link is stuck, by counting the consecutive checks in which it read nothing.
#[derive(Default)]
pub struct StuckDetector {
    read_count: Cell<u64>,
    silent_checks: Cell<u32>,
}

impl StuckDetector {
    /// Records one check, and returns whether the link counts as stuck.
    pub fn record_check(&self, has_pending: bool, read_count: u64) -> bool {
        let is_still_silent = has_pending && self.read_count.replace(read_count) == read_count;
        self.silent_checks.set(if is_still_silent { self.silent_checks.get().saturating_add(1) } else { 0 });
        self.silent_checks.get() >= 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_with_pending_replies_is_stuck_after_two_silent_checks() {
        let detector = StuckDetector::default();
        assert!(!detector.record_check(true, 5), "data has arrived since the last check");
        assert!(!detector.record_check(true, 5) && detector.record_check(true, 5));
        assert!(!detector.record_check(true, 6), "it was only slow");
        assert!(!detector.record_check(true, 6) && detector.record_check(true, 6));
        assert!(!detector.record_check(false, 6), "a link without pending replies may be silent");
    }
}

//! Polling helpers. Tests wait for a condition instead of sleeping for a guessed time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The timeout for something that should happen immediately. It is long enough for a heavily loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Polls until the closure returns `Some`, and returns its value. Panics with the given description after the default timeout.
#[track_caller]
pub fn eventually<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    match poll_until(TIMEOUT, &mut poll) {
        Some(found) => found,
        None => panic!("timed out after {TIMEOUT:?} waiting until: {description}"),
    }
}

/// Sets a flag on drop, so that a test's background threads stop even if the test panics.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Polls until the closure returns `Some`. Returns `None` on timeout.
pub fn poll_until<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let started_at = Instant::now();
    loop {
        if let Some(found) = poll() {
            return Some(found);
        }
        let waited = started_at.elapsed();
        if waited >= timeout {
            return None;
        }
        std::thread::sleep(poll_interval(waited));
    }
}

/// Long waits poll less often, which leaves the CPU to the processes under test and prolongs a wait by at most 4%.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 25).clamp(Duration::from_millis(2), Duration::from_millis(15))
}

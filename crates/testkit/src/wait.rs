//! Polling helpers. Tests wait for a condition instead of sleeping for a guessed time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The timeout for something that should happen immediately. It is long enough for a heavily loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// Polls until the closure returns `Some`, and returns its value. Panics with the given description after the default timeout.
#[track_caller]
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    match within(PATIENCE, &mut look) {
        Some(found) => found,
        None => panic!("timed out after {PATIENCE:?} waiting until: {what}"),
    }
}

/// Sets a flag on drop, so that a test's background threads stop even if the test panics.
pub struct SetAtEnd<'a>(pub &'a AtomicBool);

impl Drop for SetAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Polls until the closure returns `Some`. Returns `None` on timeout.
pub fn within<T>(patience: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + patience;
    loop {
        if let Some(found) = look() {
            return Some(found);
        }
        if Instant::now() >= end {
            return None;
        }
        // Sleep briefly to leave the CPU to the processes under test.
        std::thread::sleep(Duration::from_millis(2));
    }
}

//! Tracks the `CLIENT PAUSE` commands sent through this process, so that a paused write does not block a shared upstream connection.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

/// The `CLIENT PAUSE` that is known to be in effect on the upstream. Times are in ms after `created_at`.
pub struct ClientPause {
    created_at: Instant,
    /// When the `CLIENT PAUSE` stops blocking writes, in ms after `created_at`; 0 if there is no pause.
    paused_until_ms: AtomicU64,
    state: Mutex<ClientPauseState>,
}

#[derive(Default)]
struct ClientPauseState {
    /// The number of `CLIENT PAUSE` commands sent through this process.
    pause_count: u64,
    /// The value of `pause_count` when Lockgate last sent the upstream a command to test whether the pause has ended.
    last_probed_pause: u64,
    pause_all_until_ms: u64,
}

impl ClientPause {
    pub(crate) fn new() -> ClientPause {
        ClientPause { created_at: Instant::now(), paused_until_ms: AtomicU64::new(0), state: Mutex::default() }
    }

    /// Records a client's `CLIENT PAUSE`. As in Redis, a pause never shortens an earlier one.
    pub fn pause(&self, ms: u64, pauses_all: bool) {
        let mut pauses = self.state.lock();
        let until = self.ms_since_creation().saturating_add(ms);
        pauses.pause_count += 1;
        if pauses_all {
            pauses.pause_all_until_ms = pauses.pause_all_until_ms.max(until);
        }
        self.paused_until_ms.fetch_max(until, Ordering::AcqRel);
    }

    pub fn unpause(&self) {
        self.clear_pause(&mut self.state.lock());
    }

    /// Whether a `CLIENT PAUSE` sent through this process is blocking writes.
    pub fn are_writes_paused(&self) -> bool {
        let until = self.paused_until_ms.load(Ordering::Relaxed);
        until != 0 && self.ms_since_creation() < until
    }

    pub fn are_all_commands_paused(&self) -> bool {
        self.ms_since_creation() < self.state.lock().pause_all_until_ms
    }

    /// Starts a probe: the caller sends a command that `CLIENT PAUSE` blocks, to learn when the pause ends. Returns the count to pass to
    /// `finish_unpause_probe`, or `None` if the latest pause already has a probe or is a `CLIENT PAUSE ALL`.
    pub fn start_unpause_probe(&self) -> Option<u64> {
        let mut pauses = self.state.lock();
        if pauses.last_probed_pause == pauses.pause_count || self.ms_since_creation() < pauses.pause_all_until_ms {
            return None;
        }
        pauses.last_probed_pause = pauses.pause_count;
        Some(pauses.pause_count)
    }

    /// Ends the pause because the upstream answered the probe command, unless a new pause has begun. `count` comes from `start_unpause_probe`.
    pub fn finish_unpause_probe(&self, count: u64) {
        let mut pauses = self.state.lock();
        if pauses.pause_count == count {
            self.clear_pause(&mut pauses);
        }
    }

    fn clear_pause(&self, pauses: &mut ClientPauseState) {
        pauses.pause_all_until_ms = 0;
        self.paused_until_ms.store(0, Ordering::Release);
    }

    fn ms_since_creation(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_pause_shortens_another_one() {
        let pause = ClientPause::new();
        pause.pause(60_000, true);
        pause.pause(0, false);
        assert!(pause.are_writes_paused());
        pause.unpause();
        assert!(!pause.are_writes_paused());
    }

    #[test]
    fn stale_probe_does_not_end_a_newer_pause() {
        let pause = ClientPause::new();
        pause.pause(60_000, false);
        let first = pause.start_unpause_probe().expect("no probe has started");
        assert_eq!(pause.start_unpause_probe(), None, "a probe is already running");
        pause.pause(60_000, false);
        pause.finish_unpause_probe(first);
        assert!(pause.are_writes_paused());
        let second = pause.start_unpause_probe().expect("the second pause needs a probe");
        pause.finish_unpause_probe(second);
        assert!(!pause.are_writes_paused());
        pause.pause(60_000, true);
        assert_eq!(pause.start_unpause_probe(), None, "no probe during PAUSE ALL");
    }
}

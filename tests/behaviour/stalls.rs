//! Notices when the machine stalls. A node leaves out a peer that takes 200 ms to answer, and short leases end, so a case can then fail
//! although nothing is wrong.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockgate_testkit::{Lockgate, SetOnDrop, TIMEOUT};

const INTERVAL: Duration = Duration::from_millis(40);
const SHORTEST_STALL: Duration = Duration::from_millis(100);

/// Measures how long it takes to wake up and have each node ask the other for an empty queue. A slow lock call is therefore no stall.
pub struct StallMonitor {
    answered_at: Mutex<Instant>,
    stall_ended_at: Mutex<Option<Instant>>,
}

impl StallMonitor {
    pub fn during<T>(nodes: &[Lockgate; 2], work: impl FnOnce(&StallMonitor) -> T) -> T {
        let monitor = StallMonitor { answered_at: Mutex::new(Instant::now()), stall_ended_at: Mutex::new(None) };
        let mut wires = nodes.each_ref().map(Lockgate::wire);
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = SetOnDrop(&is_over);
            scope.spawn(|| {
                while !is_over.load(Ordering::SeqCst) {
                    for wire in &mut wires {
                        wire.ask(&["LOCK.QUEUE", "unused"]);
                        // If a node has crashed, the cases report it.
                        let _ = wire.try_frame(TIMEOUT);
                    }
                    monitor.record_answers();
                    std::thread::sleep(INTERVAL);
                }
            });
            work(&monitor)
        })
    }

    fn record_answers(&self) {
        let mut answered_at = self.answered_at.lock().unwrap();
        if answered_at.elapsed() > INTERVAL + SHORTEST_STALL {
            *self.stall_ended_at.lock().unwrap() = Some(Instant::now());
        }
        *answered_at = Instant::now();
    }

    pub fn has_stalled_since(&self, start: Instant) -> bool {
        let is_stalled_now = self.answered_at.lock().unwrap().elapsed() > INTERVAL + SHORTEST_STALL;
        is_stalled_now || self.stall_ended_at.lock().unwrap().is_some_and(|end| end > start)
    }
}

//! The observers of a run: one reads the lock keys directly from the server, one polls the waiters' queue positions, and one per node
//! acquires tick locks.

use super::check::TICK_KEY_PREFIX;
use super::client::Client;
use super::record::{Held, Op, Outcome, Record, Renewal};
use super::workload::Workload;
use fastrand::Rng;
use lockgate_testkit::Reply;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const READ_INTERVAL: Duration = Duration::from_millis(8);
const TICK_INTERVAL: Duration = Duration::from_millis(12);
const POSITION_INTERVAL: Duration = Duration::from_millis(10);

/// Reads all keys periodically and records their values until the run ends. The closure returns `None` when the values are uncertain.
pub fn observe_keys(
    world: &Workload,
    keys: &[String],
    mut read_values: impl FnMut() -> Option<Vec<Reply>>,
    should_stop: &AtomicBool,
) {
    let recorder = &world.recorder;
    let mut seen: HashMap<&str, Held> = HashMap::new();
    let mut last_from = recorder.now_us();
    while !should_stop.load(Ordering::SeqCst) {
        std::thread::sleep(READ_INTERVAL * world.profile.pause_factor());
        let from = recorder.now_us();
        let Some(values) = read_values() else { continue };
        let until = recorder.now_us();
        for (key, value) in keys.iter().zip(&values) {
            let value = match value {
                Reply::Bulk(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
                _ => None,
            };
            let gap_us = until - last_from;
            match seen.get_mut(key.as_str()) {
                Some(held) if held.value == value => {
                    held.last_us = (from, until);
                    held.gap_us = held.gap_us.max(gap_us);
                }
                _ => {
                    let held =
                        Held { key: key.clone(), value, first_us: (from, until), last_us: (from, until), gap_us };
                    if let Some(before) = seen.insert(key, held) {
                        recorder.record(Record::Held(before));
                    }
                }
            }
        }
        last_from = from;
    }
    for held in seen.into_values() {
        recorder.record(Record::Held(held));
    }
}

/// Repeatedly acquires and releases an uncontended tick lock, each time with a new owner.
pub fn run_ticks(world: &Workload, mut client: Client, node: usize, should_stop: &AtomicBool) {
    // In a cluster, the hash tag gives the tick key the slot, and so the fence counter, of one of the keys.
    let key = format!("{TICK_KEY_PREFIX}{{{}}}", world.keys[node]);
    let mut number = 0;
    while !should_stop.load(Ordering::SeqCst) {
        number += 1;
        let owner = format!("tick{node}.{number}");
        // The short TTL lets the next tick succeed soon even if a release is lost.
        let asks = Op::Acquire { ttl_ms: 100, wait_ms: 0, level: 1, bond: Renewal::None };
        if let Outcome::Int(fence) = client.call(&key, &owner, asks) {
            client.call(&key, &owner, Op::Release { fence: Some(fence) });
        }
        std::thread::sleep(TICK_INTERVAL * world.profile.pause_factor());
    }
}

/// Repeatedly sends `LOCK.POSITION` for a random waiting call.
pub fn poll_positions(world: &Arc<Workload>, mut client: Client, mut rng: Rng, should_stop: &AtomicBool) {
    while !should_stop.load(Ordering::SeqCst) {
        let waiting = {
            let board = world.waiting_calls.lock().unwrap();
            if board.is_empty() { None } else { Some(board[rng.usize(..board.len())].clone()) }
        };
        if let Some((key, owner)) = waiting {
            client.call(&key, &owner, Op::Position);
        }
        std::thread::sleep(POSITION_INTERVAL * world.profile.pause_factor());
    }
}

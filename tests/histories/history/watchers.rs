//! The observers of a run: one reads the lock keys directly from the server, one polls the waiters' queue positions, and one per node
//! acquires tick locks.

use super::check::TICK;
use super::client::Client;
use super::people::World;
use super::record::{Bond, Held, Op, Outcome, Record};
use fastrand::Rng;
use lockgate_testkit::Reply;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(8);
const TICK_EVERY: Duration = Duration::from_millis(12);
const ASK_EVERY: Duration = Duration::from_millis(10);

/// Reads all keys periodically and records their values until the run ends. The closure returns `None` when the values are uncertain.
pub fn looks(world: &World, keys: &[String], mut reads: impl FnMut() -> Option<Vec<Reply>>, is_over: &AtomicBool) {
    let recorder = &world.recorder;
    let mut seen: HashMap<&str, Held> = HashMap::new();
    let mut last_from = recorder.now_us();
    while !is_over.load(Ordering::SeqCst) {
        std::thread::sleep(LOOK_EVERY * world.manner.slowness());
        let from = recorder.now_us();
        let Some(values) = reads() else { continue };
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
                        recorder.note(Record::Held(before));
                    }
                }
            }
        }
        last_from = from;
    }
    for held in seen.into_values() {
        recorder.note(Record::Held(held));
    }
}

/// Repeatedly acquires and releases an uncontended tick lock, each time with a new owner.
pub fn ticks(world: &World, mut client: Client, node: usize, is_over: &AtomicBool) {
    // In a cluster, the hash tag gives the tick key the slot, and so the fence counter, of one of the keys.
    let key = format!("{TICK}{{{}}}", world.keys[node]);
    let mut number = 0;
    while !is_over.load(Ordering::SeqCst) {
        number += 1;
        let owner = format!("tick{node}.{number}");
        // The short TTL lets the next tick succeed soon even if a release is lost.
        let asks = Op::Acquire { ttl_ms: 100, wait_ms: 0, level: 1, bond: Bond::None };
        if let Outcome::Int(fence) = client.call(&key, &owner, asks) {
            client.call(&key, &owner, Op::Release { fence: Some(fence) });
        }
        std::thread::sleep(TICK_EVERY * world.manner.slowness());
    }
}

/// Repeatedly sends `LOCK.POSITION` for a random waiting call.
pub fn asks_places(world: &Arc<World>, mut client: Client, mut rng: Rng, is_over: &AtomicBool) {
    while !is_over.load(Ordering::SeqCst) {
        let waiting = {
            let board = world.board.lock().unwrap();
            if board.is_empty() { None } else { Some(board[rng.usize(..board.len())].clone()) }
        };
        if let Some((key, owner)) = waiting {
            client.call(&key, &owner, Op::Position);
        }
        std::thread::sleep(ASK_EVERY * world.manner.slowness());
    }
}

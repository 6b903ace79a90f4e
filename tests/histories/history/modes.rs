//! The clients that take one lock in all modes, each time as a new owner.

use super::client::Client;
use super::record::{Mode, Op, Outcome, Record, Renewal, Round, Topology};
use super::workload::Workload;
use fastrand::Rng;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub const CLIENT_COUNT: usize = 4;

pub fn run_rounds(workload: &Workload, mut client: Client, mut rng: Rng) {
    // In a cluster, the hash tag gives the lock the master of a key that the faults aim at.
    let key = format!("modes:{{{}}}", workload.keys[0]);
    let modes = [Mode::Exclusive, Mode::Shared, Mode::Shared, Mode::Counted(1), Mode::Counted(1), Mode::Counted(2)];
    while !workload.should_stop.load(Ordering::SeqCst) {
        let mode = modes[rng.usize(..if workload.topology == Topology::Quorum { 3 } else { modes.len() })];
        let options = match mode {
            Mode::Exclusive => String::new(),
            Mode::Shared => "SHARED".into(),
            Mode::Counted(permits) => format!("LIMIT {} PERMITS {permits}", Mode::LIMIT),
        };
        let owner = format!("m{}", workload.recorder.next_id());
        let is_abandoned = rng.u8(..15) == 0;
        let ttl_ms = if is_abandoned { 900 } else { 2000 };
        let wait_ms = rng.choice([0, 30, 4000, 4000]).unwrap();
        let op = Op::Acquire { ttl_ms, wait_ms, level: 1, bond: Renewal::None };
        let acquire = client.call_unrecorded(&key, &owner, op, &options);
        std::thread::sleep(Duration::from_millis(rng.u64(20..200)));
        if rng.u8(..4) == 0 {
            client.switch_node(rng.usize(..2));
        }
        let release = match acquire.outcome {
            Outcome::Int(fence) if !is_abandoned => {
                Some(client.call_unrecorded(&key, &owner, Op::Release { fence: Some(fence) }, ""))
            }
            _ => None,
        };
        workload.recorder.record(Record::Round(Box::new(Round { mode, acquire, release })));
    }
}

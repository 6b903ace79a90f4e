//! Fault injection that damages one master without stopping it.

use super::*;
use lockgate_store::companion::{RESTART_RECORD_KEY, quorum_fence_counter_key};

/// Repeatedly deletes or overwrites the first master's fence counter, run record and lock key, or makes it reply with errors.
pub async fn damage_one_master(world: Rc<Simulation>) {
    let link = SimulatedLink::new(&world, 0);
    let master = &world.masters[0];
    let run = |argv: &[&[u8]]| {
        let mut request = Vec::new();
        encode_command(argv, &mut request);
        link.execute(&request)
    };
    let counter = quorum_fence_counter_key(&LockKey::new(0, b"job"));
    // This master can lose its run record at any time, so it counts as emptied.
    master.was_emptied.set(true);
    while !world.faults_disabled.get() {
        let pause = Duration::from_millis(world.random_duration_ms(50, 800));
        let key = if world.chance(500) { &counter[..] } else { RESTART_RECORD_KEY };
        match world.random_range(0, 7) {
            0 => drop(run(&[b"DEL", key])),
            1 => drop(run(&[b"SET", key, if world.chance(500) { b"nan" } else { b"-7" }])),
            2 => drop((run(&[b"DEL", key]), run(&[b"HSET", key, b"f", b"v"]))),
            3 => drop(run(&[b"SET", b"job", b"foreign", b"NX", b"PX", b"700"])),
            4 => drop(run(&[b"HSET", b"job", b"f", b"v"])),
            5 => master.error.set(Some("-OOM command not allowed when used memory > 'maxmemory'.\r\n")),
            _ => master.error.set(Some("-LOADING Redis is loading the dataset in memory\r\n")),
        }
        tokio::time::sleep(pause).await;
        master.error.set(None);
        run(&[b"HDEL", b"job", b"f"]);
    }
}

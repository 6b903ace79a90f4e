//! What follows for the twin when a server or a link has held data back.

use std::collections::BTreeSet;

use crate::process::twin::Run;
use crate::redis::address::ServerIndex;
use crate::redis::journal::Write;

/// The end in µs and the length in ms of each stall of a data server or a link to one.
pub fn delays(run: &Run, now_us: u64) -> BTreeSet<(u64, u64)> {
    let servers = &run.deployed().deployment.servers().all;
    let stalls = run.world.net.stalls().into_iter().filter(|stall| servers.contains(&stall.server));
    let periods = stalls.map(|stall| (stall.from_us, stall.until_us.min(now_us)));
    periods.map(|(from_us, until_us)| (until_us, until_us.saturating_sub(from_us) / 1000)).collect()
}

/// Whether a stall has held `write` back, and its node may have given up on it. It then belongs to no call that is still under way:
///
/// 1. The master hangs, with a call's request unread.
/// 2. The node fails that call, or repeats it on the new master. The key's next call begins.
/// 3. The old master resumes, and runs the request on its old data.
pub fn is_given_up(run: &Run, server: ServerIndex, key: usize, write: &Write) -> bool {
    let Some(node_index) = write.node_index else { return false };
    let is_former_master = run.deployed().deployment.master_of(&write.key) != server;
    let failed_us = run.late_write_until_us.borrow().get(&(node_index, key)).copied().unwrap_or(0);
    let trips_us = 2 * (run.max_latency_ms + 1) * 1000;
    run.world.net.stalls().iter().any(|stall| {
        let is_on_path = stall.server == server && stall.node_index.is_none_or(|stalled| stalled == node_index);
        let has_held_it = (stall.until_us..stall.until_us.saturating_add(trips_us)).contains(&write.at_us);
        is_on_path && has_held_it && (is_former_master || failed_us >= stall.from_us)
    })
}

//! Passes the writes of several servers to the twin, and compares each key before a client's write.

use super::{Deployed, stalls};
use crate::limits::Limit;
use crate::process::twin::calls::fence;
use crate::process::twin::history::{KeyHistory, Verdict};
use crate::process::twin::{Run, is_recovery};
use crate::redis::address::ServerIndex;
use crate::redis::cluster_view::slot_of;
use crate::redis::journal::Event;
use crate::redis::server::Server;

pub fn follow(run: &Run, deployed: &Deployed) {
    let mut writes = Vec::new();
    for server in deployed.deployment.servers().all.clone() {
        for event in run.world.net.peek(server, Server::take_journal) {
            if let Event::Write(write) = event {
                writes.extend(run.key_of(&write).map(|key| (server, key, write)));
            }
        }
    }
    writes.sort_by_key(|(_, _, write)| write.at_us);
    for (server, key, mut write) in writes {
        let before = write.before.take();
        if run.histories.borrow_mut()[key].observe(before, write.at_us) {
            run.trace(|| format!("{} is taken over by server {server}", run.keys[key].name));
        }
        if stalls::is_given_up(run, server, key, &write) && !is_recovery(&write) {
            run.trace(|| format!("{} gets a write that its node has given up", run.keys[key].name));
            run.histories.borrow_mut()[key].write_given_up(write.at_us, write.after);
        } else {
            run.record_write(key, write, |at_us| compare(run, deployed, key, at_us));
        }
    }
}

/// Records the keys of a master that is about to crash. The nodes may have read them, although no client has written them.
pub fn observe_master(run: &Run, server: ServerIndex) {
    follow(run, run.deployed());
    for (key, history) in run.keys.iter().zip(run.histories.borrow_mut().iter_mut()) {
        if run.deployed().deployment.master_of(key.name.as_bytes()) == server {
            history
                .observe(run.world.net.peek(server, |server| server.entry(key.name.as_bytes()).cloned()), run.now_us());
        }
    }
}

/// Compares each key as a client would now find it.
pub fn compare_all(run: &Run, deployed: &Deployed) -> Result<(), String> {
    follow(run, deployed);
    let now_us = run.now_us();
    (0..run.keys.len()).try_for_each(|key| {
        let name = run.keys[key].name.as_bytes();
        let entry = run.world.net.peek(deployed.deployment.master_of(name), |server| server.entry(name).cloned());
        run.histories.borrow_mut()[key].observe(entry, now_us);
        compare(run, deployed, key, now_us)
    })
}

/// Compares a key with its twin, if it has been taken over or restored since the last time.
fn compare(run: &Run, deployed: &Deployed, key: usize, now_us: u64) -> Result<(), String> {
    let history = &mut run.histories.borrow_mut()[key];
    let name = &run.keys[key].name;
    if history.is_compared() {
        return Ok(());
    }
    history.allow_delays(&stalls::delays(run, now_us));
    let verdict = match (history.judge(now_us), limit_of_move(deployed, history, name, now_us)) {
        (Some(verdict), _) => verdict,
        (None, Some(limit)) => {
            history.excuse(now_us);
            Verdict::Limited(limit)
        }
        (None, None) => return Err(history.describe_difference(name, now_us)),
    };
    // The hold that is back may be an earlier one, whose owner gets its old fence.
    if matches!(verdict, Verdict::Limited(_)) {
        deployed.fences.borrow_mut().allow_repeat(name, fence(history.current(now_us)));
    }
    *run.verdicts.borrow_mut().entry(verdict).or_default() += 1;
    history.end_recovery(now_us);
    Ok(())
}

/// The limit that would allow the key `name` to differ from its twin.
fn limit_of_move(deployed: &Deployed, history: &KeyHistory, name: &str, now_us: u64) -> Option<Limit> {
    if deployed.unseen_moves.borrow().excuses(name, now_us) {
        Some(Limit::UnseenMove)
    } else if deployed.stale_copies.borrow().excuses(name, now_us) && history.is_free(now_us) {
        Some(Limit::StaleCopy)
    } else {
        let has_moved = deployed.slot_moved_in_failure.get() == Some(slot_of(name.as_bytes()));
        (has_moved && history.differs_by_later_expiry(now_us)).then_some(Limit::ShortenedLease)
    }
}

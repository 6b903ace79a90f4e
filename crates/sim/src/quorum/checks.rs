//! Checks beyond mutual exclusion and fence order: restart guards are armed once, locking resumes after them, and no keys leak.

use super::*;
use crate::redis::server::Change;
use lockgate_store::companion::RESTART_RECORD_KEY;

/// Parses a run record into the run ID and the end of the restart guard.
fn read_record(record: Option<&[u8]>) -> Option<(&str, u64)> {
    let (run, rest) = std::str::from_utf8(record?).ok()?.split_once(' ')?;
    Some((run, rest.split(' ').next()?.parse().ok()?))
}

/// Returns the end of the restart guard that `change` writes, in Unix ms.
pub fn guard_end_ms(change: &Change) -> Option<u64> {
    read_record(change.after.as_deref()).filter(|_| change.key == RESTART_RECORD_KEY).map(|(_, until_ms)| until_ms)
}

/// Asserts that a master's record names its current run, and that its guard is never extended within that run.
pub fn check_guard(change: &Change, run_id: &str) {
    let Some((run, until_ms)) = read_record(change.after.as_deref()).filter(|_| change.key == RESTART_RECORD_KEY)
    else {
        return;
    };
    assert_eq!(run, run_id, "a node has recorded another run");
    if let Some((_, before_ms)) = read_record(change.before.as_deref()).filter(|(before, _)| *before == run) {
        assert!(until_ms <= before_ms, "the guard of {run} was extended from {before_ms} to {until_ms}");
    }
}

/// Acquires and releases a lock, and returns whether it was granted.
pub async fn try_lock(world: &Rc<Simulation>, node: &Store) -> bool {
    let link = SimulatedLink::to_quorum(world);
    let key = LockKey::new(0, b"job");
    let attempt = new_attempt(CallId(world.now_us()), "last", MAX_LEASE_MS);
    let result = node.acquire(&link, &key, &attempt, &[], script_context(world), false).await;
    let is_granted = matches!(result, Ok(AcquireScriptReply::Granted(..)));
    if is_granted {
        node.release(&link, &key, Some(b"last"), None, &[], script_context(world), false)
            .await
            .expect("a majority answers");
    }
    // Long enough for the slowest master, and much shorter than the lease.
    tokio::time::sleep(Duration::from_millis(200)).await;
    is_granted
}

/// Asserts that, once faults, leases and guards have ended, nodes can lock while any minority of the masters is unavailable. The last node
/// in `nodes` has been idle.
pub async fn check_liveness(world: &Rc<Simulation>, nodes: &[Rc<Store>]) {
    // Without probes, a guard starts with the first request after the restart.
    let is_granted = try_lock(world, &nodes[if world.has_probes { nodes.len() - 1 } else { 0 }]).await;
    assert!(is_granted || !world.has_probes, "the guards of masters that were seen to restart long ago are over");
    tokio::time::sleep(Duration::from_millis(world.scenario.guard_ms)).await;
    let count = world.masters.len();
    for (first, node) in (0..count).zip(nodes.iter().rev().cycle()) {
        let until = Instant::now() + Duration::from_secs(1);
        (first..first + count / 2).for_each(|index| world.masters[index % count].unavailable_until.set(until));
        assert!(try_lock(world, node).await, "{} cannot lock without master {first}", node.node());
        check_leftovers(world);
        tokio::time::sleep_until(until).await;
    }
}

/// Asserts that only the run record, restart marks and the fence counters remain on each master.
pub fn check_leftovers(world: &Simulation) {
    for master in &world.masters {
        let mut server = master.server.borrow_mut();
        server.set_time(world.now_us());
        server.remove_expired();
        let keys = server.keys().into_iter().map(|(_, key)| key.escape_ascii().to_string());
        let may_stay =
            |key: &str| ["lockgate:life", "lockgate:mark:", "lockgate:fence:"].iter().any(|kind| key.starts_with(kind));
        let left: Vec<_> = keys.filter(|key| !may_stay(key)).collect();
        assert!(left.is_empty(), "{left:?}");
    }
}

/// How often the boundary cases occurred.
#[derive(Debug, Default, Clone, Copy)]
pub struct TieCounts {
    /// Votes whose fence was equal to the master's counter.
    pub fences: u64,
    /// Votes in the millisecond in which the master's restart guard ended.
    pub guards: u64,
}

thread_local! {
    pub static TIES: Cell<TieCounts> = Cell::default();
}

/// Counts the ties in one call of `lua/ballot.lua`.
pub fn count_ties(request: &[u8], reply: &[u8], is_guard_ending: bool) {
    use lockgate_store::reply::Reply;
    let Some(Reply::Array(parts)) = Reply::parse(reply) else { return };
    let [_, _, _, Reply::Integer(1), Reply::Integer(counter @ 1..), ..] = parts[..] else { return };
    let mut ties = TIES.get();
    ties.fences += u64::from(args(request).any(|arg| arg == counter.to_string().as_bytes()));
    ties.guards += u64::from(is_guard_ending);
    TIES.set(ties);
}

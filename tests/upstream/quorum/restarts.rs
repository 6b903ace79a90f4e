//! A restarted master counts again after the latest lease end on the other masters, and not before.

use super::*;

/// The time in ms until the guard in the master's record ends. `None` if the record is not of its current run.
fn guard_left_ms(master: &RedisServer, db: u8) -> Option<i64> {
    let mut wire = master.side_wire();
    wire.run(&format!("SELECT {db}"));
    let record = wire.run("GETRANGE lockgate:life 0 -1").text();
    let [run_id, end_ms, ..] = record.split(' ').collect::<Vec<_>>()[..] else { return None };
    let time = wire.run("TIME");
    let [seconds, us] = [0, 1].map(|at| time.items()[at].text().parse::<i64>().unwrap());
    wire.run("INFO server").text().contains(run_id).then(|| end_ms.parse::<i64>().unwrap() - seconds * 1000 - us / 1000)
}

/// Waits until the guard is much shorter than `max_ttl`, and returns the rest of it in ms.
fn await_shortened_guard(master: &RedisServer, db: u8) -> i64 {
    eventually("the guard is shortened", || guard_left_ms(master, db).filter(|left_ms| *left_ms < 3_600_000))
}

/// Starts a quorum that has been used in `dbs`, and holds no lock.
fn start_used_quorum(dbs: &[u8]) -> Quorum {
    let quorum = Quorum::start();
    for db in dbs {
        let mut wire = quorum.lockgate.wire();
        wire.run(&format!("SELECT {db}"));
        eventually("all masters count", || {
            wire.run("LOCK.ACQUIRE first ann TTL 500");
            quorum.masters.iter().all(|master| guard_left_ms(master, *db).is_some_and(|ms| ms < 0)).then_some(())
        });
    }
    quorum
}

/// Waits until the node has noticed that a master is missing, and has marked the masters at `others`.
fn await_marks(quorum: &Quorum, others: impl Iterator<Item = usize>) {
    for master in others.map(|index| &quorum.masters[index]) {
        let mark = || {
            let mut wire = master.side_wire();
            wire.run("KEYS lockgate:mark:*").items().first().map(|key| wire.run(&format!("GET {}", key.text())))
        };
        let before = mark();
        eventually("a new mark is written", || (mark() != before).then_some(()));
    }
}

#[test]
fn locks_resume_after_the_masters_were_restarted_in_turn_with_their_data() {
    let mut quorum = start_used_quorum(&[0, 3]);
    for index in 0..3 {
        quorum.masters[index].shut_down();
        await_marks(&quorum, index + 1..3);
        quorum.masters[index].restart();
    }
    for db in [0, 3] {
        let mut wire = quorum.lockgate.wire();
        wire.run(&format!("SELECT {db}"));
        assert!(wire.run("LOCK.ACQUIRE job ann WAIT 15000").int() > 0);
        wire.releases("job", "ann");
        quorum.masters.iter().for_each(|master| _ = await_shortened_guard(master, db));
    }
}

#[test]
fn a_guard_covers_the_leases_of_any_writer_and_ignores_data() {
    let mut quorum = start_used_quorum(&[0, 1, 2, 3]);
    let run_on = |master: &RedisServer, db: u8, command: &[&str]| {
        let mut wire = master.side_wire();
        wire.run(&format!("SELECT {db}"));
        assert!(!wire.call(command).starts_with(b"-"));
    };
    // Each lock is on one witness only: a value of an older node, a library's key, and a hash of a rule that only another node has.
    run_on(&quorum.masters[0], 0, &["SET", "job", "ann\x1f5\x1f1\x1f1\x1fold:1\x1f", "PX", "600000"]);
    run_on(&quorum.masters[0], 1, &["SET", "lock:1", "token", "PX", "600000"]);
    run_on(&quorum.masters[2], 2, &["HSET", "mutex", "token", "1"]);
    run_on(&quorum.masters[2], 2, &["PEXPIRE", "mutex", "600000"]);
    for db in 0..4 {
        run_on(&quorum.masters[0], db, &["SET", "cache", "data", "PX", "3000000"]);
        run_on(&quorum.masters[0], db, &["SET", "counter", "1"]);
    }
    let mut wire = quorum.masters[0].side_wire();
    let fill = "for i = 1, 2000 do redis.call('SET', 'cache:' .. i, 'data', 'PX', 3000000) end";
    wire.call(&["EVAL", fill, "0"]);
    quorum.masters[1].restart_empty();
    for db in 0..3 {
        let left_ms = await_shortened_guard(&quorum.masters[1], db);
        assert!((wire.run("PTTL job").int() - 5000..630_000).contains(&left_ms), "{left_ms} ms in database {db}");
    }
    assert!(await_shortened_guard(&quorum.masters[1], 3) < 1000);
}

#[test]
fn a_lost_lock_is_granted_again_only_after_its_lease() {
    let mut quorum = start_used_quorum(&[0]);
    let mut ann = quorum.lockgate.wire();
    let mut bob = quorum.lockgate.wire();
    let sent_at = std::time::Instant::now();
    ann.run("LOCK.ACQUIRE job ann TTL 8000").int();
    await_holder(&quorum, "job", Some("ann"));
    // As if the third master had missed the lock.
    quorum.masters[2].side_wire().run("DEL job");
    quorum.masters[1].restart_empty();
    await_shortened_guard(&quorum.masters[1], 0);
    quorum.masters[0].kill();
    bob.run("LOCK.ACQUIRE job bob WAIT 15000").int();
    assert!(sent_at.elapsed() >= Duration::from_secs(8));
}

#[test]
fn a_guard_stays_unless_every_other_master_can_vouch() {
    // The last quorum is the control: once its guard has ended, the others have been reviewed too.
    let mut quorums = [(); 5].map(|()| start_used_quorum(&[0]));
    let [silent, emptied, stale, endless, control] = &mut quorums;
    silent.masters[0].kill();
    silent.masters[1].restart_empty();
    emptied.masters[..2].iter_mut().for_each(RedisServer::restart_empty);
    stale.masters.iter().for_each(|master| drop(master.side_wire().run("SAVE")));
    stale.masters[1].kill();
    await_marks(stale, [0].into_iter());
    stale.masters[..2].iter_mut().for_each(RedisServer::restart);
    endless.masters[0].side_wire().run("SET lock:1 token");
    endless.masters[1].restart_empty();
    endless.lockgate.await_log("its key 'lock:1' may be a lock and has no expiry");
    control.masters[1].restart_empty();
    await_shortened_guard(&control.masters[1], 0);
    for (number, quorum) in quorums[..4].iter().enumerate() {
        let left_ms = guard_left_ms(&quorum.masters[1], 0);
        assert!(left_ms.is_none_or(|ms| ms > 3_600_000), "quorum {number}: {left_ms:?}");
    }
    // The review is repeated, so a guard ends once its reason is gone.
    let [_, _, _, endless, _] = &quorums;
    endless.masters[0].side_wire().run("DEL lock:1");
    await_shortened_guard(&endless.masters[1], 0);
}

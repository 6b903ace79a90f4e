//! The well-known objections to Redlock. Each scenario ends with two clients that both believe they hold the lock, and only the fence tells
//! them apart.

use super::*;
use lockgate_testkit::Lockgate;

/// A storage service that rejects any fence below the highest that it has seen.
struct Storage(RedisServer);

impl Storage {
    fn accepts(&self, fence: i64) -> bool {
        let write = "if tonumber(redis.call('get',KEYS[1]) or 0) > tonumber(ARGV[1]) then return 0 end \
                     redis.call('set',KEYS[1],ARGV[1]) return 1";
        self.0.wire().call(&["EVAL", write, "1", "fence", &fence.to_string()]) == b":1\r\n"
    }
}

#[track_caller]
fn assert_fenced_off(stale: i64, fresh: i64) {
    let storage = Storage(RedisServer::start());
    assert!(storage.accepts(stale), "a fence does not help before the storage has seen a higher one");
    assert!(storage.accepts(fresh));
    assert!(!storage.accepts(stale));
}

/// Simulates a forward clock jump as an early expiry. The quorum simulation tests real clock jumps.
fn simulate_clock_jump(master: &RedisServer) {
    assert_eq!(master.side_wire().run("PEXPIREAT job 1"), Reply::Int(1));
}

#[test]
fn a_clock_jump_that_breaks_the_majority_makes_a_second_holder_with_a_higher_fence() {
    let quorum = start_initialized_quorum();
    let other = quorum.start_another_node("");
    let mut ann = quorum.lockgate.wire();
    let mut bob = other.wire();
    let stale = acquire_on_all_masters(&quorum, "job", "ann");
    simulate_clock_jump(&quorum.masters[0]);
    assert_eq!(bob.run("LOCK.ACQUIRE job bob"), Reply::Nil, "two masters still have it");
    simulate_clock_jump(&quorum.masters[1]);
    assert_fenced_off(stale, bob.run("LOCK.ACQUIRE job bob WAIT 15000").int());
    assert_eq!(ann.run("LOCK.EXTEND job ann 60000"), Reply::Int(0));
}

/// Lets the first holder pause until its lease has expired and another client has the lock. Returns both fences.
fn pause_past_lease(lockgate: &Lockgate) -> (i64, i64) {
    let mut ann = lockgate.wire();
    let stale = ann.run("LOCK.ACQUIRE job ann TTL 500 WAIT 15000").int();
    let fresh = lockgate.wire().run("LOCK.ACQUIRE job bob WAIT 15000").int();
    assert_eq!(ann.run("LOCK.EXTEND job ann 60000"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.RELEASE job ann"), Reply::Int(0));
    (stale, fresh)
}

#[test]
fn a_holder_that_pauses_beyond_its_lease_is_fenced_off() {
    let (stale, fresh) = pause_past_lease(&start_initialized_quorum().lockgate);
    assert_fenced_off(stale, fresh);
}

#[test]
fn guard_refuses_a_paused_holder_before_the_next_one_has_written_but_needs_a_single_master() {
    let server = RedisServer::start();
    for (lockgate, error) in
        [(&Lockgate::for_server(&server), "FENCED"), (&start_initialized_quorum().lockgate, "ERR LOCK.GUARD")]
    {
        let (stale, _) = pause_past_lease(lockgate);
        let mut ann = lockgate.wire();
        let refused = ann.run(&format!("LOCK.GUARD job {stale} SET data ann"));
        assert!(refused.is_error(error), "{refused:?}");
        assert_eq!(ann.run("GET data"), Reply::Nil);
    }
}

#[test]
fn a_grant_that_is_delayed_on_its_way_to_the_client_has_the_lower_fence() {
    let quorum = start_initialized_quorum();
    let mut ann = quorum.lockgate.wire();
    let mut bob = quorum.lockgate.wire();
    ann.ask_line("LOCK.ACQUIRE job ann TTL 500 WAIT 15000");
    // The reply has left Lockgate and stays unread.
    eventually("the grant is on its way", || ann.writer().peek(&mut [0]).ok());
    let fresh = bob.run("LOCK.ACQUIRE job bob WAIT 15000").int();
    assert_fenced_off(ann.reply().int(), fresh);
}

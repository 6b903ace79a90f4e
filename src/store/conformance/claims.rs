//! Tests that a claim is not a hold, by running each command on a key that has a claim for the command's owner.

use std::sync::Arc;

use super::server::{Link, Server, now};
use crate::domain::{CallId, Fence, Level, LockKey, OwnerId, PlainLease, WallClock};
use crate::locks::rank::{Place, Rank};
use crate::locks::{Form, Offer, Standing, Task};
use crate::store::reply::Reply;
use crate::store::{Acquired, AllAcquired, AllAsked, Ask, HandedOver, Outcome, Store, Times, Transfer, companion};

const KEY: &[u8] = b"k";
const CLAIM_MS: u64 = 200_000;
const LEASE_MS: u64 = 600_000;
const FENCE: u64 = 7;
const CALL: CallId = CallId(5);
const TIMES: Times =
    Times { sent_us: 1_763_740_000_000_000, knows_us: 1_763_740_000_000_000, left_over: None, stands: None };

/// Claims for `ann`: one on the sending node and one on another node.
const CLAIMS: [&[u8]; 2] = [b"ann\x1f7\x1f1\x1f1\x1fn:5?\x1fmeta", b"ann\x1f7\x1f1\x1f1\x1fother:9?\x1f"];

struct Stage {
    link: Link,
    store: Store,
    key: LockKey,
    claim: &'static [u8],
}

impl Stage {
    fn new(link: &Link, claim: &'static [u8]) -> Self {
        let stage = Stage {
            link: link.clone(),
            store: Store::new("n".into(), WallClock::default(), LEASE_MS),
            key: LockKey::new(0, KEY),
            claim,
        };
        stage.begins_anew();
        stage
    }

    fn begins_anew(&self) {
        self.link.run(&[b"FLUSHALL"]);
        self.link.run(&[b"SET", KEY, self.claim, b"PX", CLAIM_MS.to_string().as_bytes()]);
    }

    /// Asserts that the claim is unchanged, its lease was not extended and no fence was issued.
    fn is_untouched(&self, by: &str) {
        let value = self.link.run(&[b"GET", KEY]);
        assert_eq!(value, Reply::Text(self.claim.to_vec()), "{by} touches a claim");
        let Reply::Integer(left) = self.link.run(&[b"PTTL", KEY]) else { panic!("PTTL is a number") };
        assert!(left > 0 && left <= CLAIM_MS as i64, "{by} gives a claim {left} ms");
        assert_eq!(self.link.run(&[b"GET", companion::FENCE_COUNTER]), Reply::Nil, "{by} spends a fence on a claim");
    }

    /// The key's expected value after the claim is released. Only the claim's node knows its next waiter, so another node's claim becomes a
    /// claim for call 0.
    fn after_its_end(&self) -> Reply {
        if self.claim == CLAIMS[0] { Reply::Nil } else { Reply::Text(b"\x1f0\x1f1\x1f1\x1fother:0?\x1f".to_vec()) }
    }

    fn ask(&self, owner: &str, call: CallId) -> Ask {
        let form = Form::Lock {
            owner: OwnerId::new(owner.as_bytes()).expect("a valid owner"),
            lease_ms: LEASE_MS,
            meta: Arc::from(&b""[..]),
        };
        let standing =
            Standing { first_call: call, arrival_us: None, promote_after_us: 0, waits: false, claim_ms: CLAIM_MS };
        Ask { call, form, level: Level::Normal, standing }
    }
}

#[test]
fn a_claim_is_nobodys_hold_yet_whatever_its_owner_asks() {
    let server = Server::start();
    let link = server.link();
    for claim in CLAIMS {
        let stage = Stage::new(&link, claim);
        let Stage { link, store, key, .. } = &stage;
        for is_rule_key in [false, true] {
            for fence in [None, Some(Fence(FENCE)), Some(Fence(FENCE + 1))] {
                let extended = now(store.extend(link, key, b"ann", fence, LEASE_MS, is_rule_key));
                assert_eq!(extended.expect("the key is a lock"), Outcome::HeldByAnother);
                stage.is_untouched("EXTEND");
                let transfer =
                    Transfer { from: b"ann", fence, to: b"bob", lease_ms: Some(LEASE_MS), call: CALL, now_ms: 1 };
                let moved = now(store.transfer(link, key, &transfer, is_rule_key)).expect("the key is a lock");
                assert!(moved.is_none(), "a claim was given away: {moved:?}");
                stage.is_untouched("TRANSFER");
                let released =
                    now(store.release(link, key, Some(b"bob"), fence, &[], TIMES, is_rule_key)).expect("the key is a lock");
                assert_eq!(released.outcome, Outcome::HeldByAnother);
                stage.is_untouched("another's RELEASE");
            }
            let asked = AllAsked { owner: b"ann", call: CALL, level: Level::High, lease_ms: LEASE_MS, now_ms: 1 };
            let all = now(store.acquire_all(link, std::slice::from_ref(key), &asked, |_| is_rule_key));
            let all = all.expect("the key is a lock");
            assert!(matches!(all, AllAcquired::InTheWay { place: 0, .. }), "a claim counts as a hold: {all:?}");
            stage.is_untouched("ACQUIREALL");
        }
        // The values of earlier grants must not match this claim.
        for past in [&b"ann\x1f7\x1f1\x1f1\x1fn:5\x1fmeta"[..], b"ann\x1f6\x1f1\x1f1\x1fn:4\x1f"] {
            assert!(!now(store.renew(link, key, past, LEASE_MS)).expect("the key is a lock"));
            stage.is_untouched("a renewal");
            let task = Task::TakeBack(past.into());
            let looked = now(store.hand_over(link, key, &task, &[], TIMES, false)).expect("the key is a lock");
            assert!(matches!(looked, HandedOver::Held(..)), "{looked:?}");
            stage.is_untouched("an undo");
        }
        let released = now(store.release(link, key, Some(b"ann"), Some(Fence(FENCE - 1)), &[], TIMES, false));
        assert_eq!(released.expect("the key is a lock").outcome, Outcome::HeldByAnother);
        stage.is_untouched("a RELEASE with an old fence");
        let refused = now(store.acquire(link, key, &stage.ask("bob", CallId(8)), &[], TIMES, false));
        assert!(matches!(refused, Ok(Acquired::Refused(..))), "{refused:?}");
        stage.is_untouched("another's ACQUIRE");
    }
}

#[test]
fn a_claim_ends_with_its_owners_release_and_becomes_his_hold_when_he_asks() {
    let server = Server::start();
    let link = server.link();
    for claim in CLAIMS {
        let stage = Stage::new(&link, claim);
        let Stage { link, store, key, .. } = &stage;
        for fence in [None, Some(Fence(FENCE))] {
            stage.begins_anew();
            let released = now(store.release(link, key, Some(b"ann"), fence, &[], TIMES, false));
            assert_eq!(released.expect("the key is a lock").outcome, Outcome::Released);
            assert_eq!(link.run(&[b"GET", KEY]), stage.after_its_end());
        }
        stage.begins_anew();
        let granted = now(store.acquire(link, key, &stage.ask("ann", CallId(8)), &[], TIMES, false));
        let Ok(Acquired::Repeated(grant, before)) = granted else { panic!("{granted:?}") };
        assert_eq!(&*before, claim);
        assert!(grant.fence > Fence(FENCE), "after a failover others may know of a higher fence than the claim's");
        let Reply::Text(value) = link.run(&[b"GET", KEY]) else { panic!("it is held") };
        assert_eq!(value, *grant.value);
        assert!(!value.contains(&b'?') && !value.contains(&b'+'), "expected no claim or repeat marker: {value:?}");
    }
}

/// A claim for a `SET NX` on the sending node.
const CLAIM_OF_SET_NX: &[u8] = b"\x1f0\x1f1\x1f1\x1fn:5?\x1f";

#[test]
fn a_claim_is_not_confirmed_for_a_set_nx_whose_moment_has_just_passed() {
    let server = Server::start();
    let link = server.link();
    // Repeat, because one run in a thousand falls on a whole second and does not test millisecond precision.
    for _ in 0..3 {
        let Stage { store, key, .. } = Stage::new(&link, CLAIM_OF_SET_NX);
        let Reply::Array(time) = link.run(&[b"TIME"]) else { panic!("TIME is a list") };
        let number = |part: &Reply| match part {
            Reply::Text(text) => String::from_utf8_lossy(text).parse::<u64>().expect("a number"),
            other => panic!("{other:?}"),
        };
        let now_ms = number(&time[0]) * 1000 + number(&time[1]) / 1000;
        let offer = Offer {
            call: CALL,
            rank: Rank::new(Level::Normal, Place { arrival_us: 1, first_call: CALL }, 0),
            level: Level::Normal,
            form: Form::Plain { value: Arc::from(&b"v"[..]), lease: PlainLease::AtMs(now_ms) },
            claim_ms: CLAIM_MS,
        };
        let task = Task::Confirm { claim: CLAIM_OF_SET_NX.into(), offer };
        let came = now(store.hand_over(&link, &key, &task, &[], TIMES, false)).expect("the key is a lock");
        assert!(matches!(came, HandedOver::Over(_)), "{came:?}");
    }
}

#[test]
fn a_transferred_lock_has_a_fence_above_the_one_that_ends_whatever_became_of_the_counter() {
    let server = Server::start();
    let link = server.link();
    let Stage { store, key, .. } = Stage::new(&link, CLAIMS[0]);
    // The fence is an hour ahead of the clock, as after a failover that this node has not seen, and the counter is missing.
    let fence = WallClock::default().unix_us() + 3_600_000_000;
    let value = format!("ann\x1f{fence}\x1f1\x1f1\x1fn:4\x1f");
    link.run(&[b"SET", KEY, value.as_bytes(), b"PX", LEASE_MS.to_string().as_bytes()]);
    let transfer = Transfer { from: b"ann", fence: None, to: b"bob", lease_ms: Some(LEASE_MS), call: CALL, now_ms: 1 };
    let moved = now(store.transfer(&link, &key, &transfer, false)).expect("the key is a lock").expect("ann holds it");
    assert!(moved.grant.fence > Fence(fence), "{} after {fence}", moved.grant.fence.0);
}

#[test]
fn what_a_failover_may_have_brought_back_goes_on_under_a_higher_fence() {
    let server = Server::start();
    let link = server.link();
    let stage = Stage::new(&link, b"ann\x1f7\x1f1\x1f1\x1fn:4\x1f");
    let Stage { store, key, .. } = &stage;
    let asks = |call| match now(store.acquire(&link, key, &stage.ask("ann", CallId(call)), &[], TIMES, false)) {
        Ok(Acquired::Repeated(grant, _)) => grant.fence,
        other => panic!("{other:?}"),
    };
    assert_eq!(asks(5), Fence(7), "a repeat keeps its fence");
    // Ann releases the lock and bob acquires it, but a failover loses both writes.
    store.met_fence(9, u64::MAX / 2);
    store.met_master(link.now_us(), true);
    let anew = asks(6);
    assert!(anew > Fence(9), "{anew:?}");
    assert_eq!(asks(7), anew);
    // A hold that this node granted and has not seen end keeps its fence.
    store.met_master(link.now_us(), true);
    let times = Times { stands: Some(anew), ..TIMES };
    let again = now(store.acquire(&link, key, &stage.ask("ann", CallId(8)), &[], times, false));
    let Ok(Acquired::Repeated(grant, _)) = again else { panic!("{again:?}") };
    assert_eq!(grant.fence, anew);
}

//! Tests that a claim is not a hold, by running each command on a key that has a claim for the command's owner.

use std::sync::Arc;

use super::server::{MirroredLink, Server, poll_ready};
use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId, PriorityLevel, SetNxExpiry, WallClock};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::{CandidateWaiter, HandOverTask, RankInput, ValueSpec};
use lockgate_store::reply::Reply;
use lockgate_store::{
    AcquireAllAttempt, AcquireAllReply, AcquireAttempt, AcquireScriptReply, HandOverScriptReply, HolderOutcome,
    ScriptContext, Store, TransferRequest, companion,
};
use lockgate_upstream::call::caller::CustomLink;

const KEY: &[u8] = b"k";
const CLAIM_MS: u64 = 200_000;
const LEASE_MS: u64 = 600_000;
const FENCE: u64 = 7;
const CALL: CallId = CallId(5);
const CONTEXT: ScriptContext = ScriptContext {
    sent_at_us: 1_763_740_000_000_000,
    attempts_known_until_us: 1_763_740_000_000_000,
    stale_waiter: None,
    current_hold_fence: None,
    min_trusted_fence: 0,
    longest_wait_ms: 0,
};

/// Claims for `ann`: one on the sending node and one on another node.
const CLAIMS: [&[u8]; 2] = [b"ann\x1f7\x1f1\x1f1\x1fn:5?\x1fmeta", b"ann\x1f7\x1f1\x1f1\x1fother:9?\x1f"];

struct Fixture {
    link: MirroredLink,
    store: Store,
    key: LockKey,
    claim: &'static [u8],
}

impl Fixture {
    fn new(link: &MirroredLink, claim: &'static [u8]) -> Self {
        let fixture = Fixture {
            link: link.clone(),
            store: Store::new("n".into(), WallClock::default()),
            key: LockKey::new(0, KEY),
            claim,
        };
        fixture.reset();
        fixture
    }

    fn reset(&self) {
        self.link.run(&[b"FLUSHALL"]);
        self.link.run(&[b"SET", KEY, self.claim, b"PX", CLAIM_MS.to_string().as_bytes()]);
    }

    /// Asserts that the claim is unchanged, its lease was not extended and no fence was issued.
    fn assert_untouched(&self, command: &str) {
        let value = self.link.run(&[b"GET", KEY]);
        assert_eq!(value, Reply::Text(self.claim.to_vec()), "{command} touches a claim");
        let Reply::Integer(left) = self.link.run(&[b"PTTL", KEY]) else { panic!("PTTL is a number") };
        assert!(left > 0 && left <= CLAIM_MS as i64, "{command} gives a claim {left} ms");
        assert_eq!(
            self.link.run(&[b"GET", companion::FENCE_COUNTER_KEY]),
            Reply::Nil,
            "{command} spends a fence on a claim"
        );
    }

    /// The key's expected value after the claim is released. Only the claim's node knows its next waiter, so another node's claim becomes a
    /// claim for call 0.
    fn value_after_release(&self) -> Reply {
        if self.claim == CLAIMS[0] { Reply::Nil } else { Reply::Text(b"\x1f0\x1f1\x1f1\x1fother:0?\x1f".to_vec()) }
    }

    fn new_attempt(&self, owner: &str, call: CallId) -> AcquireAttempt {
        let value_spec = ValueSpec::Lock {
            owner: OwnerId::new(owner.as_bytes()).expect("a valid owner"),
            lease_ms: LEASE_MS,
            meta: Arc::from(&b""[..]),
            mode: Default::default(),
        };
        let rank_input = RankInput {
            first_call_id: call,
            arrival_us: None,
            promote_after_us: 0,
            may_queue: false,
            claim_ms: CLAIM_MS,
        };
        AcquireAttempt { may_repeat: true, call, value_spec, priority: PriorityLevel::Normal, rank_input }
    }
}

#[test]
fn no_command_treats_a_claim_as_a_hold() {
    let server = Server::start();
    let link = server.link();
    for claim in CLAIMS {
        let fixture = Fixture::new(&link, claim);
        let Fixture { link, store, key, .. } = &fixture;
        for is_rule_key in [false, true] {
            for fence in [None, Some(Fence(FENCE)), Some(Fence(FENCE + 1))] {
                let extended =
                    poll_ready(store.extend_lease(&link.caller(), key, b"ann", fence, LEASE_MS, is_rule_key));
                assert_eq!(extended.expect("the key is a lock"), HolderOutcome::HeldByAnother);
                fixture.assert_untouched("EXTEND");
                let transfer = TransferRequest {
                    from_owner: b"ann",
                    fence,
                    to_owner: b"bob",
                    lease_ms: Some(LEASE_MS),
                    call_id: CALL,
                    now_ms: 1,
                };
                let moved = poll_ready(store.transfer_lock(&link.caller(), key, &transfer, is_rule_key))
                    .expect("the key is a lock");
                assert!(moved.is_none(), "a claim was given away: {moved:?}");
                fixture.assert_untouched("TRANSFER");
                let released =
                    poll_ready(store.release(&link.caller(), key, Some(b"bob"), fence, &[], CONTEXT, is_rule_key))
                        .expect("the key is a lock");
                assert_eq!(released.outcome, HolderOutcome::HeldByAnother);
                fixture.assert_untouched("another's RELEASE");
            }
            let request = AcquireAllAttempt {
                current_holds: &[],
                owner: b"ann",
                call_id: CALL,
                priority: PriorityLevel::High,
                lease_ms: LEASE_MS,
                now_ms: 1,
            };
            let all =
                poll_ready(store.acquire_all(&link.caller(), std::slice::from_ref(key), &request, &|_| is_rule_key));
            let all = all.expect("the key is a lock");
            assert!(matches!(all, AcquireAllReply::Blocked { key_index: 0, .. }), "a claim counts as a hold: {all:?}");
            fixture.assert_untouched("ACQUIREALL");
        }
        // The values of earlier grants must not match this claim.
        for old_value in [&b"ann\x1f7\x1f1\x1f1\x1fn:5\x1fmeta"[..], b"ann\x1f6\x1f1\x1f1\x1fn:4\x1f"] {
            assert!(
                !poll_ready(store.renew_lease(&link.caller(), key, old_value, LEASE_MS)).expect("the key is a lock")
            );
            fixture.assert_untouched("a renewal");
            let task = HandOverTask::Undo(old_value.into());
            let result = poll_ready(store.hand_over(&link.caller(), key, &task, &[], CONTEXT, false))
                .expect("the key is a lock");
            assert!(matches!(result, HandOverScriptReply::StillHeld(..)), "{result:?}");
            fixture.assert_untouched("an undo");
        }
        let released =
            poll_ready(store.release(&link.caller(), key, Some(b"ann"), Some(Fence(FENCE - 1)), &[], CONTEXT, false));
        assert_eq!(released.expect("the key is a lock").outcome, HolderOutcome::HeldByAnother);
        fixture.assert_untouched("a RELEASE with an old fence");
        let refused =
            poll_ready(store.acquire(&link.caller(), key, &fixture.new_attempt("bob", CallId(8)), &[], CONTEXT, false));
        assert!(matches!(refused, Ok(AcquireScriptReply::Refused(..))), "{refused:?}");
        fixture.assert_untouched("another's ACQUIRE");
    }
}

#[test]
fn its_owner_can_release_a_claim_or_acquire_it() {
    let server = Server::start();
    let link = server.link();
    for claim in CLAIMS {
        let fixture = Fixture::new(&link, claim);
        let Fixture { link, store, key, .. } = &fixture;
        for fence in [None, Some(Fence(FENCE))] {
            fixture.reset();
            let released = poll_ready(store.release(&link.caller(), key, Some(b"ann"), fence, &[], CONTEXT, false));
            assert_eq!(released.expect("the key is a lock").outcome, HolderOutcome::Applied);
            assert_eq!(link.run(&[b"GET", KEY]), fixture.value_after_release());
        }
        fixture.reset();
        let granted =
            poll_ready(store.acquire(&link.caller(), key, &fixture.new_attempt("ann", CallId(8)), &[], CONTEXT, false));
        let Ok(AcquireScriptReply::Repeated(grant, before)) = granted else { panic!("{granted:?}") };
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
fn a_claim_is_not_confirmed_for_an_expired_set_nx() {
    let server = Server::start();
    let link = server.link();
    // Repeat, because one run in a thousand falls on a whole second and does not test millisecond precision.
    for _ in 0..3 {
        let Fixture { store, key, .. } = Fixture::new(&link, CLAIM_OF_SET_NX);
        let Reply::Array(time) = link.run(&[b"TIME"]) else { panic!("TIME is a list") };
        let number = |part: &Reply| match part {
            Reply::Text(text) => String::from_utf8_lossy(text).parse::<u64>().expect("a number"),
            other => panic!("{other:?}"),
        };
        let now_ms = number(&time[0]) * 1000 + number(&time[1]) / 1000;
        let offer = CandidateWaiter {
            call: CALL,
            rank: WaiterRank::new(PriorityLevel::Normal, QueuePosition { arrival_us: 1, first_call_id: CALL }, 0),
            priority: PriorityLevel::Normal,
            value_spec: ValueSpec::SetNx { value: Arc::from(&b"v"[..]), lease: SetNxExpiry::AtUnixMs(now_ms) },
            claim_ms: CLAIM_MS,
        };
        let task = HandOverTask::Confirm { claim: CLAIM_OF_SET_NX.into(), offer };
        let result =
            poll_ready(store.hand_over(&link.caller(), &key, &task, &[], CONTEXT, false)).expect("the key is a lock");
        assert!(matches!(result, HandOverScriptReply::Expired(_)), "{result:?}");
    }
}

#[test]
fn a_transfer_raises_the_fence_even_without_the_counter() {
    let server = Server::start();
    let link = server.link();
    let Fixture { store, key, .. } = Fixture::new(&link, CLAIMS[0]);
    // The fence is an hour ahead of the clock, as after a failover that this node has not seen, and the counter is missing.
    let fence = WallClock::default().unix_us() + 3_600_000_000;
    let value = format!("ann\x1f{fence}\x1f1\x1f1\x1fn:4\x1f");
    link.run(&[b"SET", KEY, value.as_bytes(), b"PX", LEASE_MS.to_string().as_bytes()]);
    let transfer = TransferRequest {
        from_owner: b"ann",
        fence: None,
        to_owner: b"bob",
        lease_ms: Some(LEASE_MS),
        call_id: CALL,
        now_ms: 1,
    };
    let moved = poll_ready(store.transfer_lock(&link.caller(), &key, &transfer, false))
        .expect("the key is a lock")
        .expect("ann holds it");
    assert!(moved.grant.fence > Fence(fence), "{} after {fence}", moved.grant.fence.0);
}

#[test]
fn a_hold_from_before_a_failover_is_repeated_with_a_higher_fence() {
    let server = Server::start();
    let link = server.link();
    let fixture = Fixture::new(&link, b"ann\x1f7\x1f1\x1f1\x1fn:4\x1f");
    let Fixture { store, key, .. } = &fixture;
    let acquire_fence = |call| match poll_ready(store.acquire(
        &link.caller(),
        key,
        &fixture.new_attempt("ann", CallId(call)),
        &[],
        CONTEXT,
        false,
    )) {
        Ok(AcquireScriptReply::Repeated(grant, _)) => grant.fence,
        other => panic!("{other:?}"),
    };
    assert_eq!(acquire_fence(5), Fence(7), "a repeat keeps its fence");
    // Ann releases the lock and bob acquires it, but a failover loses both writes.
    store.fences().observe_fence(9, u64::MAX / 2);
    store.fences().raise_floor_on_connect(link.now_us(), true);
    let new_fence = acquire_fence(6);
    assert!(new_fence > Fence(9), "{new_fence:?}");
    assert_eq!(acquire_fence(7), new_fence);
    // A hold that this node granted and has not seen end keeps its fence.
    store.fences().raise_floor_on_connect(link.now_us(), true);
    let context = ScriptContext { current_hold_fence: Some(new_fence), ..CONTEXT };
    let again =
        poll_ready(store.acquire(&link.caller(), key, &fixture.new_attempt("ann", CallId(8)), &[], context, false));
    let Ok(AcquireScriptReply::Repeated(grant, _)) = again else { panic!("{again:?}") };
    assert_eq!(grant.fence, new_fence);
}

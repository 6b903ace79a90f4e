//! Tests data written by other clients: a malformed registration is ignored, and a malformed lock value is treated as data.

use super::denied_commands::{Fixture, outcome_table};
use super::generate::FOREIGN_VALUES;
use super::server::{MirroredLink, Server, poll_ready};
use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId, PriorityLevel, WallClock};
use lockgate_core::locks::{HandOverTask, RankInput, ValueSpec};
use lockgate_core::value::LockValue;
use lockgate_store::{AcquireAllAttempt, AcquireAttempt, ScriptContext, Store, StoreError, TransferRequest};
use lockgate_upstream::call::caller::CustomLink;

/// A valid registration.
const VALID_REGISTRATION: &[u8] =
    b"000000000000000000000000000000000000000001\x1f0\x1f200\x1fL600\x1f1\x1f4\x1f3\x1feve";
/// Invalid registrations. Most differ from a valid one in a single field.
const INVALID_REGISTRATIONS: [&[u8]; 13] = [
    b"",
    b"nobody",
    b"x000000000000000000000000000000000000000001\x1f0\x1f200\x1fL600\x1f1\x1f4\x1f3\x1feve",
    b"0000000000000000000000000000000000000001\x1f0\x1f200\x1fL600\x1f1\x1f4\x1f3\x1feve",
    b"00000000000000000000000000000000000000000001\x1f0\x1f200\x1fL600\x1f1\x1f4\x1f3\x1feve",
    b"000000000000000000000000000000000000000001\x1f\x1f200\x1fL600\x1f1\x1f4\x1f3\x1feve",
    b"000000000000000000000000000000000000000001\x1f0\x1f0\x1fL600\x1f1\x1f4\x1f3\x1feve",
    b"000000000000000000000000000000000000000001\x1f0\x1f20000000000000\x1fL600\x1f1\x1f4\x1f3\x1feve",
    b"000000000000000000000000000000000000000001\x1f0\x1f200\x1fX600\x1f1\x1f4\x1f3\x1feve",
    b"000000000000000000000000000000000000000001\x1f0\x1f200\x1f600\x1f1\x1f4\x1f3\x1feve",
    b"000000000000000000000000000000000000000001\x1f0\x1f200\x1fL600\x1f4\x1f4\x1f3\x1feve",
    b"000000000000000000000000000000000000000001\x1f0\x1f200\x1fL600\x1f1\x1f4\x1f\x1feve",
    b"000000000000000000000000000000000000000001\x1f0\x1f200\x1fL600\x1f1\x1f4\x1f3",
];

#[test]
fn invalid_registrations_are_ignored() {
    let server = Server::start();
    let baseline = outcome_table(&Fixture::unrestricted(&server));
    // Under another node's name, under the sender's name, and under an invalid node name.
    let fields = INVALID_REGISTRATIONS.iter().flat_map(|text| [(&b"z"[..], *text), (b"n", *text)]);
    for (node, text) in fields.chain([(&b"z\x1f"[..], VALID_REGISTRATION)]) {
        let found = outcome_table(&Fixture::with_queue_garbage(&server, node, text));
        assert_eq!(found, baseline, "with {} in the field {}", text.escape_ascii(), node.escape_ascii());
    }
    let waiter = outcome_table(&Fixture::with_queue_garbage(&server, b"z", VALID_REGISTRATION));
    assert_ne!(waiter, baseline, "a valid registration changes the results");
}

const KEY: &[u8] = b"k";
const LEASE_MS: u64 = 600_000;
const CONTEXT: ScriptContext = ScriptContext {
    sent_at_us: 1_763_740_000_000_000,
    attempts_known_until_us: 1_763_740_000_000_000,
    stale_waiter: None,
    current_hold_fence: None,
    min_trusted_fence: 0,
    longest_wait_ms: 0,
};

/// Runs each command that distinguishes data from locks, and returns its name and whether it treated the key as data.
fn classify_with_each_command(link: &MirroredLink) -> Vec<(&'static str, bool)> {
    let store = Store::new("n".into(), WallClock::default());
    let key = LockKey::new(0, KEY);
    let run_release = |releasing_owner, fence| {
        poll_ready(store.release(&link.caller(), &key, releasing_owner, fence, &[], CONTEXT, false))
    };
    let call_id = CallId(8);
    let request = AcquireAllAttempt {
        owner: b"eve",
        call_id,
        priority: PriorityLevel::High,
        lease_ms: LEASE_MS,
        now_ms: 1,
        current_holds: &[],
    };
    let transfer =
        TransferRequest { from_owner: b"eve", fence: None, to_owner: b"dan", lease_ms: None, call_id, now_ms: 1 };
    let run_acquire = |waits| {
        let rank_input = RankInput {
            first_call_id: call_id,
            arrival_us: None,
            promote_after_us: 0,
            may_queue: waits,
            claim_ms: 200_000,
        };
        let owner = OwnerId::new(b"eve").expect("a valid owner");
        let value_spec =
            ValueSpec::Lock { owner, lease_ms: LEASE_MS, meta: b"".as_slice().into(), mode: Default::default() };
        poll_ready(store.acquire(
            &link.caller(),
            &key,
            &AcquireAttempt {
                may_repeat: true,
                call: call_id,
                value_spec,
                priority: PriorityLevel::Normal,
                rank_input,
            },
            &[],
            CONTEXT,
            false,
        ))
    };
    let all = || poll_ready(store.acquire_all(&link.caller(), std::slice::from_ref(&key), &request, &|_| false));
    vec![
        ("look", is_data(poll_ready(store.read_holder(&link.caller(), &key, false)))),
        ("look to change", is_data(poll_ready(store.read_holder_checking_acl(&link.caller(), &key, false)))),
        ("extend", is_data(poll_ready(store.extend_lease(&link.caller(), &key, b"eve", None, LEASE_MS, false)))),
        ("transfer", is_data(poll_ready(store.transfer_lock(&link.caller(), &key, &transfer, false)))),
        ("acquire all", is_data(all())),
        (
            "take back",
            is_data(poll_ready(store.hand_over(
                &link.caller(),
                &key,
                &HandOverTask::Undo(b"x".as_slice().into()),
                &[],
                CONTEXT,
                false,
            ))),
        ),
        ("acquire", is_data(run_acquire(false))),
        ("release", is_data(run_release(Some(b"eve"), None))),
        ("release under a fence", is_data(run_release(Some(b"eve"), Some(Fence(5))))),
        ("acquire and wait", is_data(run_acquire(true))),
        // FORCE runs last, because it deletes the key if that is a lock.
        ("force", is_data(run_release(None, None))),
    ]
}

fn is_data<T>(response: Result<T, StoreError>) -> bool {
    match response {
        Ok(_) => false,
        Err(StoreError::NotALock(_)) => true,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn every_command_treats_a_malformed_lock_value_as_data() {
    let server = Server::start();
    let link = server.link();
    for value in FOREIGN_VALUES {
        link.run(&[b"FLUSHALL"]);
        link.run(&[b"SET", KEY, value]);
        let is_data_here = LockValue::parse(value).is_none();
        for (command, is_data) in classify_with_each_command(&link) {
            assert_eq!(is_data, is_data_here, "{command} of {}", value.escape_ascii());
        }
    }
}

//! Tests on a real server that a batch has the same replies and effects as its calls sent one by one, using random calls and random states
//! of the keys, queues and counter.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::ready;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::rc::Rc;

use fastrand::Rng;

use super::server::{Server, poll_ready};
use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId, PriorityLevel, SetNxExpiry, WallClock};
use lockgate_core::locks::{RankInput, ValueSpec};
use lockgate_core::recovery::{KeyState, Origin, Record, RecordRules};
use lockgate_core::value::is_claim;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::decode;
use lockgate_store::reply::Reply;
use lockgate_store::{
    AcquireAttempt, AcquireScriptReply, BatchOperation, BatchScriptCall, LeaseRegistry, RegistryControl, ScriptContext,
    ScriptReply, Store,
};
use lockgate_upstream::call::CallResult;
use lockgate_upstream::call::caller::CustomLink;

const KEY_COUNT: usize = 14;
const CONTEXT: ScriptContext = ScriptContext {
    sent_at_us: 7_000_000,
    attempts_known_until_us: 7_000_000,
    stale_waiter: None,
    current_hold_fence: None,
    min_trusted_fence: 0,
    longest_wait_ms: 0,
};
/// Leases are multiples of this, so that a slow machine does not affect the comparison.
const HOUR_MS: u64 = 3_600_000;
/// A fence in the year 2100.
const FAR_FUTURE_FENCE: u64 = 4_102_444_800_000_000;
const VALUES: [&str; 7] = [
    "ann\x1f77\x1f1\x1f5000\x1fn:1\x1f",
    "ann\x1f77\x1f1\x1f0\x1fz:1+\x1fnote",
    "ann\x1f78\x1f2\x1f5000\x1fz:1?\x1f",
    "anna\x1f77\x1f1\x1f5000\x1fn:1\x1f",
    "ann\x1f77\x1f9\x1f5000\x1fn:1\x1f",
    "ann",
    "data",
];

#[derive(Clone)]
struct DirectLink {
    socket: Rc<RefCell<UnixStream>>,
    last_reply: Rc<RefCell<Vec<u8>>>,
}

impl CustomLink for DirectLink {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
        let mut socket = self.socket.borrow_mut();
        let mut reply = Vec::new();
        let mut chunk = [0; 4096];
        socket.write_all(&request).unwrap();
        while decode(&reply).is_err() {
            let count = socket.read(&mut chunk).unwrap();
            assert!(count > 0, "the server closed the connection");
            reply.extend_from_slice(&chunk[..count]);
        }
        self.last_reply.replace(reply.clone());
        Box::pin(ready(Ok(reply)))
    }
}

impl DirectLink {
    fn new(server: &Server) -> DirectLink {
        DirectLink { socket: Rc::new(RefCell::new(server.stream())), last_reply: Rc::default() }
    }

    fn run(&self, line: &str) -> Reply {
        let mut request = Vec::new();
        encode_command(&line.split(' ').collect::<Vec<_>>(), &mut request);
        Reply::parse(&poll_ready(self.call(request)).unwrap()).unwrap()
    }
}

fn record_lease(leases: &RegistryControl, key: &LockKey, value: &str) {
    let state = KeyState::Present { content: Ok(value.as_bytes()), left_ms: Some(HOUR_MS) };
    leases.ledger(key).record(key, Record { number: 1, position: 0, state, origin: Origin::Take }, leases.now());
    assert_eq!(leases.ledger(key).has_lease(key), !is_claim(value.as_bytes()), "{value:?}");
}

/// Fills the server with random data, and returns the fence that all new fences must exceed.
fn randomize_state(rng: &mut Rng, link: &DirectLink, store: &Store, leases: &RegistryControl) -> u64 {
    link.run("FLUSHALL");
    let has_queues = rng.u8(..4) == 0;
    let free = rng.u8(..10);
    for key in 0..KEY_COUNT {
        let value = VALUES[rng.usize(..VALUES.len())];
        match rng.u8(..10) {
            _ if rng.u8(..9) < free => Reply::Nil,
            0 => link.run(&format!("HSET k{key} field data")),
            1 => link.run(&format!("SET k{key} {value}")),
            _ => link.run(&format!("SET k{key} {value} PX {}", 9 * HOUR_MS)),
        };
        // The node's lease can be the key's value, another one, or missing.
        if let Some(leased) = [Some(value), Some(VALUES[rng.usize(..VALUES.len())]), None][rng.usize(..3)] {
            record_lease(leases, &LockKey::new(0, format!("k{key}").as_bytes()), leased);
        }
        if has_queues && rng.u8(..4) == 0 {
            let node = ["n", "z"][rng.usize(..2)];
            let tier = rng.u8(..4);
            link.run(&format!(
                "HSET lockgate:q:k{key} {node} {tier}{:041}\x1f0\x1f{HOUR_MS}\x1fL{HOUR_MS}\x1f1\x1f4\x1f3\x1feve",
                1
            ));
        }
    }
    let now_us = store.fences().upstream_now_us();
    let counter = rng.u8(..8);
    match counter {
        0 => drop(link.run(&format!("SET lockgate:fence {FAR_FUTURE_FENCE}"))),
        1 => store.fences().raise_floor_on_connect(FAR_FUTURE_FENCE + 1, false),
        2 => {
            store.fences().raise_floor_on_connect(FAR_FUTURE_FENCE, false);
            link.run(&format!("SET lockgate:fence {FAR_FUTURE_FENCE}"));
        }
        3 => store.fences().adopt_peer_offset(HOUR_MS * 1000, 0),
        4 => drop(link.run("SET lockgate:fence rubbish")),
        5 => drop(link.run("HSET lockgate:fence field rubbish")),
        _ => {}
    }
    if counter < 3 { FAR_FUTURE_FENCE } else { now_us + store.fences().failover_offset_us() - 1_000_000 }
}

fn random_attempt(rng: &mut Rng, call: CallId) -> AcquireAttempt {
    let owner = ["ann", "anna"][rng.usize(..2)].as_bytes();
    let lease_ms = rng.u64(1..4) * HOUR_MS;
    let value_spec = match rng.u8(..10) {
        0 => ValueSpec::SetNx {
            value: owner.into(),
            lease: [SetNxExpiry::Never, SetNxExpiry::AtUnixMs(HOUR_MS)][rng.usize(..2)],
        },
        1..=3 => ValueSpec::SetNx { value: owner.into(), lease: SetNxExpiry::AfterMs(lease_ms) },
        _ => ValueSpec::Lock {
            owner: OwnerId::new(owner).unwrap(),
            lease_ms,
            meta: b"a\n\x1f"[rng.usize(..4)..].into(),
            mode: Default::default(),
        },
    };
    let may_queue = !value_spec.is_set_nx() && rng.u8(..3) == 0;
    let rank_input =
        RankInput { first_call_id: call, arrival_us: None, promote_after_us: 0, may_queue, claim_ms: HOUR_MS };
    AcquireAttempt {
        may_repeat: true,
        call,
        value_spec,
        priority: [PriorityLevel::Low, PriorityLevel::Normal, PriorityLevel::Critical][rng.usize(..3)],
        rank_input,
    }
}

fn may_wait(call: &BatchScriptCall<'_>) -> bool {
    matches!(call.operation, BatchOperation::Acquire(attempt) if attempt.rank_input.may_queue)
}

/// Formats a reply with fences and timestamps masked, and leases rounded to hours.
fn masked(reply: &Reply) -> String {
    match reply {
        Reply::Array(parts) => {
            // A timestamp has two elements: seconds and microseconds.
            let time = parts.iter().position(|part| matches!(part, Reply::Text(text) if text.len() == 10));
            let parts =
                parts.iter().enumerate().filter(|(index, _)| time.is_none_or(|time| !(time..time + 2).contains(index)));
            let text: String = parts.map(|(_, part)| masked(part) + " ").collect();
            // A `granted` reply without a registered waiter is equivalent to the bare fence.
            if text.trim_end() == "granted fence" { "fence".into() } else { text }
        }
        Reply::Integer(1_000_000_000_000_000..) => "fence".into(),
        Reply::Integer(ms @ 1_000_000..) => format!("{}h", ms.unsigned_abs().div_ceil(HOUR_MS)),
        Reply::Text(text) => {
            let text = String::from_utf8_lossy(text);
            text.split('\x1f')
                .map(|field| match field.len() {
                    16 => "fence".into(),
                    // A rank has its time of arrival after its first digit.
                    42 => [&field[..1], &field[21..]].concat(),
                    _ => field.to_owned(),
                })
                .collect::<Vec<_>>()
                .join("|")
        }
        other => format!("{other:?}"),
    }
}

/// Runs the calls of `seed` in batches of `per_script`, and returns the replies followed by the final contents of the keys.
fn run_calls(seed: u64, link: &DirectLink, per_script: usize) -> Vec<String> {
    let rng = &mut Rng::with_seed(seed);
    let leases = RegistryControl::new(LeaseRegistry::new(1 << 20, HOUR_MS, RecordRules::default()));
    let store = Store::new("n".into(), WallClock::default()).with_lease_registry(leases.share());
    let mut highest = randomize_state(rng, link, &store, &leases);
    let calls =
        (0..rng.u64(2..30)).map(|call| (format!("k{}", rng.usize(..KEY_COUNT)), random_attempt(rng, CallId(call))));
    let calls: Vec<_> = calls.map(|(key, attempt)| (LockKey::new(0, key.as_bytes()), attempt)).collect();
    let mut steps = Vec::new();
    for (key, attempt) in &calls {
        // A call that may wait keeps its key busy until it has its reply.
        if steps.iter().any(|earlier: &BatchScriptCall<'_>| earlier.key == key && may_wait(earlier)) {
            continue;
        }
        let release =
            BatchOperation::Release(Some(b"ann"), [None, None, Some(Fence(77)), Some(Fence(7))][rng.usize(..4)]);
        let operation = if rng.u8(..3) == 0 { release } else { BatchOperation::Acquire(attempt) };
        let is_rule_key = rng.bool();
        steps.push(BatchScriptCall { key, is_rule_key, offered_waiters: &[], operation, needs_previous_grant: false });
    }
    let mut replies = Vec::new();
    let mut raw_replies = Vec::new();
    for steps in steps.chunks(per_script) {
        replies.extend(poll_ready(store.run_batch(&link.caller(), steps, CONTEXT)).unwrap());
        match Reply::parse(&link.last_reply.borrow()).unwrap() {
            Reply::Array(of_calls) if steps.len() > 1 => raw_replies.extend(of_calls),
            of_call => raw_replies.push(of_call),
        }
    }
    let mut seen = Vec::new();
    let mut has_fenced = false;
    for (index, ((step, reply), raw)) in steps.iter().zip(replies).zip(&raw_replies).enumerate() {
        seen.push(match (raw, step.operation) {
            (Reply::Error(_), _) => reply.as_ref().unwrap_err().to_string(),
            (Reply::Text(_), BatchOperation::Release(..)) => format!("released {}", masked(raw)),
            _ => masked(raw),
        });
        let (BatchOperation::Acquire(attempt), Ok(reply)) = (step.operation, reply) else { continue };
        let grant = match store.parse_acquire_reply(reply, step.key, attempt, &[], CONTEXT, true) {
            Ok(AcquireScriptReply::Granted(grant, _)) if grant.fence.0 > 0 => grant,
            Ok(AcquireScriptReply::Repeated(grant, before)) if before.contains(&b'?') => grant,
            _ => continue,
        };
        assert!(grant.fence.0 > highest, "seed {seed}: fence {} follows {highest}", grant.fence.0);
        (highest, has_fenced) = (grant.fence.0, true);
        if steps[index + 1..].iter().all(|later| later.key != step.key) {
            assert_eq!(link.run(&format!("GET {}", step.key)), Reply::Text(grant.value.to_vec()), "seed {seed}");
        }
    }
    let counter = link.run("GET lockgate:fence");
    assert!(
        !has_fenced || matches!(&counter, Reply::Text(text) if *text >= highest.to_string().into_bytes()),
        "seed {seed}"
    );
    seen.push(masked(&counter));
    for key in 0..KEY_COUNT {
        seen.extend(
            ["GET ", "PTTL ", "HGETALL lockgate:q:"]
                .map(|read_command| masked(&link.run(&format!("{read_command}k{key}")))),
        );
    }
    seen
}

#[test]
fn a_batch_matches_its_calls_sent_one_by_one() {
    let server = Server::start();
    let link = DirectLink::new(&server);
    let mut kinds = BTreeSet::new();
    for seed in 0..400 {
        let seen = run_calls(seed, &link, usize::MAX);
        assert_eq!(seen, run_calls(seed, &link, 1), "seed {seed}");
        kinds.extend(seen.iter().filter_map(|line| line.split(' ').next().map(str::to_owned)));
    }
    for kind in ["fence", "granted", "claimed", "repeat", "held", "no", "WRONGTYPE", "released", "Integer(0)"] {
        assert!(kinds.contains(kind), "no reply began with {kind}");
    }
}

#[test]
fn a_command_that_the_upstream_refuses_fails_only_the_calls_that_need_it() {
    let server = Server::start();
    let link = DirectLink::new(&server);
    let without_errors = |seen: Vec<String>| -> Vec<_> {
        seen.into_iter().map(|line| (!line.starts_with("ERR")).then_some(line)).collect()
    };
    for command in ["time", "exists", "del"] {
        link.run(&format!("ACL SETUSER default +@all -{command}"));
        for seed in 0..30 {
            let batched = run_calls(seed, &link, usize::MAX);
            let singly = run_calls(seed, &link, 1);
            assert_eq!(without_errors(batched), without_errors(singly), "seed {seed} without {command}");
        }
    }
}

#[test]
fn a_follower_runs_only_if_the_call_before_it_has_got_a_free_lock() {
    let server = Server::start();
    let link = DirectLink::new(&server);
    let store = Store::new("n".into(), WallClock::default());
    link.run(&format!("SET k2 {} PX {HOUR_MS}", VALUES[3].replace("anna", "bob")));
    let rng = &mut Rng::with_seed(0);
    let attempts = (0..).map(|call| random_attempt(rng, CallId(call))).filter(|attempt| attempt.rank_input.may_queue);
    let calls: Vec<_> = (0..6).map(|key| LockKey::new(0, format!("k{key}").as_bytes())).zip(attempts).collect();
    let steps = calls.iter().enumerate().map(|(index, (key, attempt))| BatchScriptCall {
        key,
        is_rule_key: false,
        offered_waiters: &[],
        operation: BatchOperation::Acquire(attempt),
        needs_previous_grant: (1..5).contains(&index),
    });
    let replies = poll_ready(store.run_batch(&link.caller(), &steps.collect::<Vec<_>>(), CONTEXT)).unwrap();
    let kind = |reply| match reply {
        Ok(ScriptReply::Raw(reply, _)) => masked(&reply).split(' ').next().unwrap().to_owned(),
        other => panic!("a script's reply is raw: {other:?}"),
    };
    assert_eq!(
        replies.into_iter().map(kind).collect::<Vec<_>>(),
        ["fence", "fence", "held", "skipped", "skipped", "fence"]
    );
    assert_eq!(link.run("EXISTS k3 k4 lockgate:q:k3 lockgate:q:k4"), Reply::Integer(0));
}

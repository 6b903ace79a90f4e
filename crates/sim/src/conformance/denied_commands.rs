//! Tests the scripts when the upstream refuses one of their commands, as it does when out of memory or under an ACL. No call may have a
//! partial effect: either it fails and the lock is unchanged, or its reply is accurate.
//!
//! The scripts run as a user that may run every command but one.

use std::future::ready;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use super::server::{Server, poll_ready};
use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{CallId, LockKey, OwnerId, PriorityLevel, SetNxExpiry, WallClock};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::{CandidateWaiter, HandOverTask, RankInput, ValueSpec};
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_store::reply::Reply;
use lockgate_store::{
    AcquireAllAttempt, AcquireAllReply, AcquireAttempt, AcquireScriptReply, HandOverScriptReply, HolderOutcome,
    ScriptContext, Store, StoreError, TransferRequest, companion,
};
use lockgate_upstream::call::CallResult;
use lockgate_upstream::call::caller::CustomLink;

const KEY: &[u8] = b"k";
/// A second, free key for `acquire_all`.
const FREE_KEY: &[u8] = b"k2";
const LEASE_MS: u64 = 600_000;
const CLAIM_MS: u64 = 200_000;
const CONTEXT: ScriptContext = ScriptContext {
    sent_at_us: 1_763_740_000_000_000,
    attempts_known_until_us: 1_763_740_000_000_000,
    stale_waiter: None,
    current_hold_fence: None,
    min_trusted_fence: 0,
    longest_wait_ms: 0,
};
const HOLD: &[u8] = b"ann\x1f7\x1f1\x1f1\x1fn:4\x1fmeta";
/// A claim whose fence is above every fence that the node has seen.
const CLAIM: &[u8] = b"ann\x1f4000000000000000\x1f1\x1f1\x1fn:5?\x1f";
/// The commands to deny, one per test user. Two entries are special: `lease` allows everything but uses an invalid lease, and `fence`
/// allows writing the locks but not the counter.
const DENIED_COMMANDS: [&str; 6] = ["set", "fence", "lease", "del", "get", "exists"];
/// A command that no script uses, for a user with all the permissions it needs.
const UNUSED_COMMAND: &str = "publish";
/// Commands that write only to the queue key.
const QUEUE_WRITE_COMMANDS: [&str; 2] = ["hset", "hdel"];
const STATES: [&str; 5] = ["free", "awaited", "held", "held and awaited", "claim"];

/// A connection to the real server only, because the simulated Redis has no ACL users.
#[derive(Clone)]
struct DirectConnection(Arc<Mutex<UnixStream>>);

impl DirectConnection {
    fn send(&self, request: &[u8]) -> Vec<u8> {
        let mut socket = self.0.lock().unwrap();
        socket.write_all(request).unwrap();
        let mut reply = Vec::new();
        let mut scanner = ReplyScanner::new();
        let mut chunk = [0u8; 4096];
        loop {
            let n = socket.read(&mut chunk).unwrap();
            assert!(n > 0, "the server closed the link");
            let scan = scanner.scan(&chunk[..n], 1).unwrap();
            reply.extend_from_slice(&chunk[..n]);
            if scan.complete_frames == 1 {
                return reply;
            }
        }
    }

    fn run(&self, argv: &[&[u8]]) -> Reply {
        let mut request = Vec::new();
        encode_command(argv, &mut request);
        Reply::parse(&self.send(&request)).unwrap()
    }
}

impl CustomLink for DirectConnection {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
        Box::pin(ready(Ok(self.send(&request))))
    }
}

pub(super) struct Fixture {
    admin: DirectConnection,
    user: DirectConnection,
    lease_ms: u64,
    /// A field and value that another client has written to the queue key.
    garbage: Option<(&'static [u8], &'static [u8])>,
}

impl Fixture {
    /// Creates a fixture whose user may not run `refused`.
    fn new(server: &Server, refused: &str) -> Self {
        let [admin, user] = [0, 1].map(|_| DirectConnection(Arc::new(Mutex::new(server.stream()))));
        let without = format!("-{refused}");
        let permissions: &[&str] = match refused {
            "lease" => &[],
            "fence" => &["-set", "(+set ~k ~k2)"],
            _ => &[&without],
        };
        let argv = ["ACL", "SETUSER", refused, "on", "nopass", "~*", "&*", "+@all"];
        let argv: Vec<&[u8]> = argv.iter().chain(permissions).map(|word| word.as_bytes()).collect();
        let lease_ms = if refused == "lease" { u64::MAX } else { LEASE_MS / 2 };
        assert_eq!(admin.run(&argv), Reply::Text(b"OK".to_vec()));
        assert_eq!(user.run(&[b"AUTH", refused.as_bytes(), b"x"]), Reply::Text(b"OK".to_vec()));
        Fixture { admin, user, lease_ms, garbage: None }
    }

    /// Creates an unrestricted fixture whose queue keys also contain the given field.
    pub(super) fn with_queue_garbage(server: &Server, node: &'static [u8], text: &'static [u8]) -> Self {
        Fixture { garbage: Some((node, text)), ..Fixture::unrestricted(server) }
    }

    /// Creates a fixture whose user may run all script commands.
    pub(super) fn unrestricted(server: &Server) -> Self {
        Fixture::new(server, UNUSED_COMMAND)
    }

    fn store(node: &str) -> Store {
        Store::new(node.into(), WallClock::default())
    }

    /// Puts the lock into one of [`STATES`].
    fn set_state(&self, state: &str) {
        let key = LockKey::new(0, KEY);
        self.admin.run(&[b"FLUSHALL"]);
        let lease = LEASE_MS.to_string();
        self.admin.run(&[b"SET", KEY, HOLD, b"PX", lease.as_bytes()]);
        if state.contains("awaited") {
            let refused = poll_ready(Self::store("m").acquire(
                &self.admin.caller(),
                &key,
                &new_attempt(b"bob", true, false, self.lease_ms),
                &[],
                CONTEXT,
                false,
            ))
            .unwrap();
            assert!(matches!(refused, AcquireScriptReply::Refused(..)), "{refused:?}");
        }
        match state {
            "free" | "awaited" => drop(self.admin.run(&[b"DEL", KEY])),
            "claim" => drop(self.admin.run(&[b"SET", KEY, CLAIM, b"PX", CLAIM_MS.to_string().as_bytes()])),
            _ => {}
        }
        if let Some((node, text)) = self.garbage {
            for key in [KEY, FREE_KEY] {
                self.admin.run(&[b"HSET", &companion::queue_key(&LockKey::new(0, key)), node, text]);
            }
        }
    }

    /// Returns the values and rounded leases of both locks.
    fn snapshot_locks(&self) -> Vec<Reply> {
        let lease = |key| match self.admin.run(&[b"PTTL", key]) {
            Reply::Integer(left) => Reply::Integer((left + 60_000) / 100_000),
            other => other,
        };
        vec![self.admin.run(&[b"GET", KEY]), lease(KEY), self.admin.run(&[b"GET", FREE_KEY]), lease(FREE_KEY)]
    }
}

fn new_attempt(owner: &[u8], waits: bool, is_set_nx: bool, lease_ms: u64) -> AcquireAttempt {
    let value_spec = match is_set_nx {
        true => ValueSpec::SetNx { value: Arc::from(owner), lease: SetNxExpiry::AfterMs(lease_ms) },
        false => ValueSpec::Lock {
            owner: OwnerId::new(owner).expect("a valid owner"),
            lease_ms,
            meta: Arc::from(&b""[..]),
            mode: Default::default(),
        },
    };
    let call = CallId(8);
    let rank_input =
        RankInput { first_call_id: call, arrival_us: None, promote_after_us: 0, may_queue: waits, claim_ms: CLAIM_MS };
    AcquireAttempt { may_repeat: true, call, value_spec, priority: PriorityLevel::Normal, rank_input }
}

fn waiter(lease_ms: u64) -> CandidateWaiter {
    let position = QueuePosition { arrival_us: 1, first_call_id: CallId(3) };
    let form = new_attempt(b"cid", true, false, lease_ms).value_spec;
    CandidateWaiter {
        call: CallId(3),
        rank: WaiterRank::new(PriorityLevel::High, position, 0),
        priority: PriorityLevel::High,
        value_spec: form,
        claim_ms: CLAIM_MS,
    }
}

fn acquire_label(acquired: Result<AcquireScriptReply, StoreError>) -> Result<&'static str, StoreError> {
    acquired.map(|acquired| match acquired {
        AcquireScriptReply::Granted(..) => "granted",
        AcquireScriptReply::Repeated(..) => "repeated",
        AcquireScriptReply::HandedToWaiter(..) => "handed over",
        AcquireScriptReply::Refused(..) | AcquireScriptReply::NotSet => "no",
    })
}

fn hand_over_label(result: Result<HandOverScriptReply, StoreError>) -> Result<&'static str, StoreError> {
    result.map(|result| match result {
        HandOverScriptReply::HandedToWaiter(..) => "handed over",
        HandOverScriptReply::Confirmed(..) => "confirmed",
        HandOverScriptReply::Free(_) => "free",
        HandOverScriptReply::Expired(..) => "over",
        HandOverScriptReply::StillHeld(..) => "held",
        HandOverScriptReply::Group(_) => "shared",
    })
}

fn release_label(outcome: HolderOutcome, hands_over: bool) -> &'static str {
    match (outcome, hands_over) {
        (HolderOutcome::Applied, true) => "1, handed over",
        (HolderOutcome::Applied, false) => "1",
        (HolderOutcome::HeldByAnother, _) => "0",
        (HolderOutcome::NotHeld, true) => "-1, handed over",
        (HolderOutcome::NotHeld, false) => "-1",
    }
}

const COMMANDS: [&str; 17] = [
    "acquire",
    "acquire and wait",
    "acquire first",
    "set nx",
    "look around",
    "look around for one",
    "take back",
    "take back for one",
    "confirm",
    "release",
    "release for one",
    "force",
    "extend",
    "transfer",
    "look to change",
    "acquire all",
    "acquire the rest",
];

/// Runs one of [`COMMANDS`] and returns a label for its result.
fn run_command(fixture: &Fixture, command: &str) -> Result<&'static str, StoreError> {
    let store = Fixture::store("n");
    let user = &fixture.user.caller();
    let key = LockKey::new(0, KEY);
    let offers = [waiter(fixture.lease_ms)];
    let lease_ms = fixture.lease_ms;
    let run_acquire =
        |attempt: AcquireAttempt| acquire_label(poll_ready(store.acquire(user, &key, &attempt, &[], CONTEXT, false)));
    let run_hand_over = |task: HandOverTask, offers: &[CandidateWaiter]| {
        hand_over_label(poll_ready(store.hand_over(user, &key, &task, offers, CONTEXT, false)))
    };
    let run_release = |releasing_owner: Option<&[u8]>, offers: &[CandidateWaiter]| {
        poll_ready(store.release(user, &key, releasing_owner, None, offers, CONTEXT, false))
            .map(|f| release_label(f.outcome, f.hand_over.is_some()))
    };
    match command {
        "acquire" => run_acquire(new_attempt(b"ann", false, false, lease_ms)),
        "acquire and wait" => run_acquire(new_attempt(b"dan", true, false, lease_ms)),
        "acquire first" => {
            let mut attempt = new_attempt(b"dan", true, false, lease_ms);
            attempt.rank_input.arrival_us = Some(1);
            run_acquire(attempt)
        }
        "set nx" => run_acquire(new_attempt(b"v", false, true, lease_ms)),
        "look around" => run_hand_over(HandOverTask::Check, &[]),
        "look around for one" => run_hand_over(HandOverTask::Check, &offers),
        "take back" => run_hand_over(HandOverTask::Undo(HOLD.into()), &[]),
        "take back for one" => run_hand_over(HandOverTask::Undo(HOLD.into()), &offers),
        "confirm" => run_hand_over(HandOverTask::Confirm { claim: CLAIM.into(), offer: waiter(lease_ms) }, &offers),
        "release" => run_release(Some(b"ann"), &[]),
        "release for one" => run_release(Some(b"ann"), &offers),
        "force" => run_release(None, &[]),
        "extend" => {
            poll_ready(store.extend_lease(user, &key, b"ann", None, lease_ms, false)).map(|o| release_label(o, false))
        }
        "transfer" => {
            let call_id = CallId(8);
            let transfer = TransferRequest {
                from_owner: b"ann",
                fence: None,
                to_owner: b"eve",
                lease_ms: (lease_ms == u64::MAX).then_some(lease_ms),
                call_id,
                now_ms: 1,
            };
            poll_ready(store.transfer_lock(user, &key, &transfer, false))
                .map(|moved| if moved.is_some() { "moved" } else { "nil" })
        }
        "look to change" => {
            poll_ready(store.read_holder_checking_acl(user, &key, false)).map(|held| held.map_or("free", |_| "held"))
        }
        _ => {
            let request = AcquireAllAttempt {
                current_holds: &[],
                owner: b"ann",
                call_id: CallId(8),
                priority: PriorityLevel::High,
                lease_ms,
                now_ms: 1,
            };
            let mut keys = [LockKey::new(0, FREE_KEY), key];
            if command == "acquire the rest" {
                keys.reverse();
            }
            poll_ready(store.acquire_all(user, &keys, &request, &|_| false)).map(|all| match all {
                AcquireAllReply::Granted(_) => "granted",
                AcquireAllReply::Blocked { .. } => "in the way",
            })
        }
    }
}

/// Whether the error comes from a refused command, rather than from a bug in the script or an unparsable reply.
fn is_server_error(line: &str) -> bool {
    !line.starts_with("ERR user_script") && !line.contains("unexpected reply to a lock script")
}

/// Formats the result of every call in every state. `*` marks a call that changed the locks, which a `refused` call must not do.
pub(super) fn outcome_table(fixture: &Fixture) -> String {
    let mut output = String::new();
    for command in COMMANDS {
        let outcomes = STATES.map(|state| {
            fixture.set_state(state);
            let before = fixture.snapshot_locks();
            let label = match run_command(fixture, command) {
                Ok(label) => label,
                Err(StoreError::Refused(refusal)) if is_server_error(refusal.line()) => "refused",
                Err(error) => panic!("{command}, {state}: {error}"),
            };
            format!("{state}: {label}{}", if fixture.snapshot_locks() == before { "" } else { "*" })
        });
        output.push_str(&format!("{command} | {}\n", outcomes.join(" | ")));
    }
    output
}

#[test]
fn a_denied_command_has_no_partial_effect() {
    let server = Server::start();
    let found: String = DENIED_COMMANDS
        .map(|refused| format!("{refused}\n{}", outcome_table(&Fixture::new(&server, refused))))
        .concat();
    assert_eq!(found, EXPECTED_OUTCOMES.trim_start(), "{found}");
}

#[test]
fn a_queue_that_cannot_be_written_changes_no_answer() {
    let server = Server::start();
    let baseline = outcome_table(&Fixture::unrestricted(&server));
    assert!(!baseline.contains("refused"), "{baseline}");
    let answers = |output: &str| -> Vec<String> {
        output.lines().filter(|line| !line.starts_with("look to change")).map(str::to_owned).collect()
    };
    for refused in QUEUE_WRITE_COMMANDS {
        assert_eq!(answers(&outcome_table(&Fixture::new(&server, refused))), answers(&baseline), "without {refused}");
    }
}

/// A user that may not remove a waiter may not promote or cancel one either.
#[test]
fn read_for_update_fails_without_write_access_to_the_queue() {
    let server = Server::start();
    let fixture = Fixture::new(&server, "hdel");
    for state in STATES {
        fixture.set_state(state);
        let before = fixture.snapshot_locks();
        let response = run_command(&fixture, "look to change");
        assert!(matches!(response, Err(StoreError::Refused(_))), "{state}: {response:?}");
        assert!(fixture.snapshot_locks() == before, "{state}: a read changed the locks");
    }
}

/// A node that cannot read the leader key must neither overwrite nor delete it.
#[test]
fn a_node_that_cannot_read_the_leader_key_leaves_it_unchanged() {
    let server = Server::start();
    let fixture = Fixture::new(&server, "get");
    for lease_ms in [LEASE_MS, 0] {
        fixture.admin.run(&[b"FLUSHALL"]);
        fixture.admin.run(&[b"SET", companion::LEADER_LEASE_KEY, b"m", b"PX", b"100000"]);
        let response = poll_ready(Fixture::store("n").coordination_store().update_leader_lease(
            &fixture.user.caller(),
            "n",
            lease_ms,
        ));
        assert!(matches!(response, Err(StoreError::Refused(_))), "{response:?}");
        assert_eq!(fixture.admin.run(&[b"GET", companion::LEADER_LEASE_KEY]), Reply::Text(b"m".to_vec()));
    }
}

const EXPECTED_OUTCOMES: &str = "
set
acquire | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire and wait | free: refused | awaited: refused | held: no | held and awaited: no | claim: no
acquire first | free: refused | awaited: refused | held: no | held and awaited: no | claim: no
set nx | free: refused | awaited: refused | held: no | held and awaited: no | claim: no
look around | free: free | awaited: refused | held: held | held and awaited: held | claim: held
look around for one | free: refused | awaited: refused | held: held | held and awaited: held | claim: held
take back | free: free | awaited: refused | held: free* | held and awaited: free* | claim: held
take back for one | free: refused | awaited: refused | held: free* | held and awaited: free* | claim: held
confirm | free: refused | awaited: refused | held: held | held and awaited: held | claim: refused
release | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 1*
release for one | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 1*
force | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 1*
extend | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 0
transfer | free: nil | awaited: nil | held: refused | held and awaited: refused | claim: nil
look to change | free: free | awaited: free | held: held | held and awaited: held | claim: held
acquire all | free: refused | awaited: in the way | held: refused | held and awaited: refused | claim: in the way
acquire the rest | free: refused | awaited: in the way | held: refused | held and awaited: refused | claim: in the way
fence
acquire | free: refused | awaited: refused | held: repeated* | held and awaited: repeated* | claim: refused
acquire and wait | free: refused | awaited: refused | held: no | held and awaited: no | claim: no
acquire first | free: refused | awaited: refused | held: no | held and awaited: no | claim: no
set nx | free: granted* | awaited: refused | held: no | held and awaited: no | claim: no
look around | free: free | awaited: refused | held: held | held and awaited: held | claim: held
look around for one | free: refused | awaited: refused | held: held | held and awaited: held | claim: held
take back | free: free | awaited: refused | held: free* | held and awaited: free* | claim: held
take back for one | free: refused | awaited: refused | held: free* | held and awaited: free* | claim: held
confirm | free: refused | awaited: refused | held: held | held and awaited: held | claim: confirmed*
release | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 1*
release for one | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 1*
force | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 1*
extend | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 0
transfer | free: nil | awaited: nil | held: refused | held and awaited: refused | claim: nil
look to change | free: free | awaited: free | held: held | held and awaited: held | claim: held
acquire all | free: refused | awaited: in the way | held: refused | held and awaited: refused | claim: in the way
acquire the rest | free: refused | awaited: in the way | held: refused | held and awaited: refused | claim: in the way
lease
acquire | free: refused | awaited: handed over* | held: refused | held and awaited: refused | claim: refused
acquire and wait | free: refused | awaited: handed over* | held: no | held and awaited: no | claim: no
acquire first | free: refused | awaited: refused | held: no | held and awaited: no | claim: no
set nx | free: refused | awaited: handed over* | held: no | held and awaited: no | claim: no
look around | free: free | awaited: handed over* | held: held | held and awaited: held | claim: held
look around for one | free: refused | awaited: refused | held: held | held and awaited: held | claim: held
take back | free: free | awaited: handed over* | held: free* | held and awaited: handed over* | claim: held
take back for one | free: refused | awaited: refused | held: free* | held and awaited: free* | claim: held
confirm | free: refused | awaited: refused | held: held | held and awaited: held | claim: refused
release | free: -1 | awaited: -1, handed over* | held: 1* | held and awaited: 1, handed over* | claim: 1*
release for one | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 1*
force | free: -1 | awaited: -1, handed over* | held: 1* | held and awaited: 1, handed over* | claim: 1*
extend | free: -1 | awaited: -1 | held: refused | held and awaited: refused | claim: 0
transfer | free: nil | awaited: nil | held: refused | held and awaited: refused | claim: nil
look to change | free: free | awaited: free | held: held | held and awaited: held | claim: held
acquire all | free: refused | awaited: in the way | held: refused | held and awaited: refused | claim: in the way
acquire the rest | free: refused | awaited: in the way | held: refused | held and awaited: refused | claim: in the way
del
acquire | free: granted* | awaited: handed over* | held: repeated* | held and awaited: repeated* | claim: repeated*
acquire and wait | free: granted* | awaited: handed over* | held: no | held and awaited: no | claim: no
acquire first | free: granted* | awaited: granted* | held: no | held and awaited: no | claim: no
set nx | free: granted* | awaited: handed over* | held: no | held and awaited: no | claim: no
look around | free: free | awaited: handed over* | held: held | held and awaited: held | claim: held
look around for one | free: handed over* | awaited: handed over* | held: held | held and awaited: held | claim: held
take back | free: free | awaited: handed over* | held: refused | held and awaited: handed over* | claim: held
take back for one | free: handed over* | awaited: handed over* | held: handed over* | held and awaited: handed over* | claim: held
confirm | free: handed over* | awaited: handed over* | held: held | held and awaited: held | claim: confirmed*
release | free: -1 | awaited: -1, handed over* | held: refused | held and awaited: 1, handed over* | claim: refused
release for one | free: -1, handed over* | awaited: -1, handed over* | held: 1, handed over* | held and awaited: 1, handed over* | claim: 1, handed over*
force | free: -1 | awaited: -1, handed over* | held: refused | held and awaited: 1, handed over* | claim: refused
extend | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 0
transfer | free: nil | awaited: nil | held: moved* | held and awaited: moved* | claim: nil
look to change | free: free | awaited: free | held: held | held and awaited: held | claim: held
acquire all | free: granted* | awaited: in the way | held: granted* | held and awaited: granted* | claim: in the way
acquire the rest | free: granted* | awaited: in the way | held: granted* | held and awaited: granted* | claim: in the way
get
acquire | free: granted* | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire and wait | free: granted* | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire first | free: granted* | awaited: refused | held: refused | held and awaited: refused | claim: refused
set nx | free: granted* | awaited: refused | held: refused | held and awaited: refused | claim: refused
look around | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
look around for one | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
take back | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
take back for one | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
confirm | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
release | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
release for one | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
force | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
extend | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
transfer | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
look to change | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire all | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire the rest | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
exists
acquire | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire and wait | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire first | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
set nx | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
look around | free: free | awaited: handed over* | held: held | held and awaited: held | claim: held
look around for one | free: handed over* | awaited: handed over* | held: held | held and awaited: held | claim: held
take back | free: free | awaited: handed over* | held: free* | held and awaited: handed over* | claim: held
take back for one | free: handed over* | awaited: handed over* | held: handed over* | held and awaited: handed over* | claim: held
confirm | free: handed over* | awaited: handed over* | held: held | held and awaited: held | claim: confirmed*
release | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
release for one | free: -1, handed over* | awaited: -1, handed over* | held: 1, handed over* | held and awaited: 1, handed over* | claim: 1, handed over*
force | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
extend | free: -1 | awaited: -1 | held: 1* | held and awaited: 1* | claim: 0
transfer | free: nil | awaited: nil | held: moved* | held and awaited: moved* | claim: nil
look to change | free: free | awaited: free | held: held | held and awaited: held | claim: held
acquire all | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: refused
acquire the rest | free: refused | awaited: refused | held: refused | held and awaited: refused | claim: in the way
";

use lockgate_core::domain::Fence;
use lockgate_core::fair::LeaseArg;
use lockgate_core::locks::wait::HeldBy;

use super::RpcRequest::*;
use super::*;
use crate::peers::field::encode_resp_array;
use crate::peers::wire::RpcMessage;

const DIGEST: ScriptDigest = *b"01234567890123456789";

/// The message with these fields, which are separated by `|`.
fn wire(fields: &str) -> Vec<u8> {
    encode_resp_array(&["ask", "9"].into_iter().chain(fields.split('|')).collect::<Vec<_>>())
}

fn decode(fields: &str) -> Option<RpcRequest> {
    match RpcMessage::decode(&wire(fields))? {
        RpcMessage::Request { request, .. } => Some(request),
        RpcMessage::Response { .. } => None,
    }
}

#[track_caller]
fn pin(fields: &str, request: RpcRequest) {
    assert_eq!(String::from_utf8_lossy(&request.encode(9)), String::from_utf8_lossy(&wire(fields)));
    assert_eq!(decode(fields), Some(request));
}

fn key() -> LockKey {
    LockKey::new(3, b"k")
}

fn ann() -> OwnerId {
    OwnerId::new(b"ann").unwrap()
}

fn bytes(text: &str) -> Vec<u8> {
    text.into()
}

#[test]
fn requests_about_nodes_and_locks_keep_their_wire_form() {
    pin("cede|0|", ResignLeadership);
    pin("configure|0||mode|off", SetConfig { pairs: vec![("mode".into(), "off".into())] });
    let position = QueuePosition { arrival_us: 5, first_call_id: CallId(6) };
    let waiters = vec![WaiterPosition { key: key(), owner: bytes("ann").into(), position }; 2];
    pin("stood|0||3|k|ann|5|6|3|k|ann|5|6", InheritPositions { waiters });
    let releases = vec![ReleaseNotice { owner: ann(), at_us: 5 }];
    pin("released|3|k|ann|5", Released { key: key(), releases: releases.clone() });
    pin("claimed|3|k|v|1|ann|5", Claimed { key: key(), claim: bytes("v"), must_relay: true, releases });
    pin("changed|0||a|b", LocksChanged { names: vec![bytes("a").into(), bytes("b").into()] });
    pin("taken|3|k|ann", ForceReleased { key: key(), owner: ann() });
    pin("fences|0||5|6", FenceOffset { offset_us: 5, max_fence: 6 });
    pin("heldby|0||ann", LocksOfUser { user: bytes("ann").into() });
    pin("freezes|0|", Freezes { change: None });
    pin("freezes|0||x", Freezes { change: Some(bytes("x")) });
    pin("ended|3|k|5|0|7", HoldEnded { key: key(), sent_ago_us: 5, hold: 0, present_hold: 7 });
}

#[test]
fn requests_about_waiters_and_deadlocks_keep_their_wire_form() {
    pin("waiters|3|k", CountWaiters { key: key() });
    pin("queues|0||5", ListQueues { max: 5 });
    pin("place|3|k|ann", RankOfWaiter { key: key(), owner: bytes("ann") });
    let rank = WaiterRank::LAST;
    pin(&format!("before|3|k|{}", WaiterRank::encode(&rank)), CountWaitersAhead { key: key(), rank });
    pin("queue|3|k|5", ListWaiters { key: key(), max: 5 });
    pin("queue_clients|3|k|5", ListWaiterClients { key: key(), max: 5 });
    pin("supersede|3|k|7", Supersede { key: key(), version: 7 });
    pin("cancel|3|k|ann", CancelWaiter { key: key(), owner: bytes("ann") });
    pin("promote|3|k|ann|2", PromoteWaiter { key: key(), owner: bytes("ann"), level: PriorityLevel::High });
    let holder = HeldBy::Owner { owner: ann(), fence: Fence(5), since_ms: 6 };
    pin("holds|0||3|k|o|ann|5|6", BlockingWaits { holds: vec![Hold { key: key(), holder }] });
    pin("locks|0||ann", LocksOfOwner { owner: ann() });
    pin("suspect|0||5", VerifyVictim { call: CallId(5) });
    pin("first|3|k", FirstWaiter { key: key() });
    pin("waits|0|", WaitEdges);
    pin("waitsin|0||3", WaitEdgesInDb { db: 3 });
    pin("deadlocksin|0||3", DeadlocksInDb { db: 3 });
    pin("deadlocks|0||5", DeadlockHistory { max: 5 });
}

#[test]
fn requests_about_libraries_keep_their_wire_form() {
    pin("detected|3|k|1 2 3", FamilyDetected { glob: key(), form: Some(bytes("1 2 3")) });
    let used = TokenUse { key_hash: 5, token_hash: 6, is_release: true, script: DIGEST };
    pin("token|0||5|6|1|01234567890123456789", TokenUsed { used });
    pin("forget|3|k|5", ForgetFamily { glob: key(), at_s: 5 });
    let shape = LockScriptShape { token_arg: 1, lease: LeaseArg::Fixed(5) };
    pin("script|0||01234567890123456789|1|fixed|5", LockScript { digest: DIGEST, shape });
    let report = |poller| PollerReport {
        event: 1,
        poller: OrEmpty(poller),
        refusal_reply: bytes("r"),
        mean_sleep_us: 20,
        granted_token_hash: 21,
    };
    let poller = Poller {
        arrival_us: 10,
        state: 2,
        overdue_in_ms: 11,
        latest_in_ms: 12,
        token_hash: 13,
        process_hash: 14,
        script: 15,
        is_reader: false,
    };
    pin("poller|3|k|1|10|2|11|12|13|14|15|0|r|20|21", FirstPoller { key: key(), report: report(Some(poller)) });
    pin("poller|3|k|1|||||||||r|20|21", FirstPoller { key: key(), report: report(None) });
    pin("size|3|k|5|1|6", KeySize { key: key(), members: 5, is_collection: true, hold_us: Some(6) });
    pin("lock-waiters|3|k", HasLockWaiters { key: key() });
}

#[test]
fn requests_about_recovery_and_inspection_keep_their_wire_form() {
    pin("keeps|0|", KeepsLeases);
    pin("round|0|", RoundStarted);
    pin("slot_round|0||5", SlotRoundStarted { roster_slot: 5 });
    pin("suspect_slots|0|", SuspectSlots);
    pin("reread|0|", CheckAllLocks);
    let versions = vec![ListVersion { slot: None, version: 5 }, ListVersion { slot: Some(6), version: 7 }];
    pin("take_over|0||1||5|6|7", TakeOver { lists: Some(StoredLists { is_complete: true, versions }) });
    pin("grantors|0|", ReadRegisters { wants_response: WantsResponse(false), slot: None });
    pin("grantors|0||respond", ReadRegisters { wants_response: WantsResponse(true), slot: None });
    pin("grantors|0||respond|9", ReadRegisters { wants_response: WantsResponse(true), slot: Some(9) });
    let copy = LeaseCopy { key: key(), number: 7, position: 1, released_fence: 5, value: b"v".to_vec(), left_ms: None };
    pin("copies|0||1|3|k|7|1|5|v|", CopyLeases { is_awaited: true, copies: vec![copy] });
    let lock =
        |left_ms| LockReading { key: key(), hold: 5, left_ms: OrEmpty(left_ms), is_unique: true, node: bytes("n") };
    pin("holders|0||3|k|5||1|n|3|k|5|6|1|n", FindHolders { locks: vec![lock(None), lock(Some(6))] });
    pin("cache|3|k", IsCache { key: LockKey::new(3, b"k") });
    pin("gone|0||10.0.0.7", ClientsGone { addresses: vec![[10, 0, 0, 7].into()] });
    pin("locks|3|", KnownLocks { db: 3 });
    pin("leaving|0||", CleanDeparture { unlisted_for_ms: OrEmpty(None) });
    pin("leaving|0||5", CleanDeparture { unlisted_for_ms: OrEmpty(Some(5)) });
    pin("profile|3|", Profile { db: 3 });
    pin("history|3|k|5", ReadHistory { key: key(), count: 5, until_us: None, since_us: None });
    pin("history|3|k|5|6", ReadHistory { key: key(), count: 5, until_us: Some(6), since_us: None });
    pin("history|3|k|5|6|4", ReadHistory { key: key(), count: 5, until_us: Some(6), since_us: Some(4) });
    pin("lock_names|3||7|5", ListLockNames { db: 3, cursor: 7, max: 5 });
    pin("alternatives|0|", CountAlternatives);
    pin("long_waits|0||5", ListLongestWaits { max: 5 });
    let search =
        |owner| HistorySearch { is_glob: true, since_ms: 5, until_ms: 6, count: 7, owner, is_owner_pattern: None };
    pin("history_keys|3|k|1|5|6|7", FindHistoryKeys { key: key(), search: search(None) });
    pin("history_audit|3|k|1|5|6|7|ann", SearchAudit { key: key(), search: search(Some(bytes("ann"))) });
    let notice = HoldNotice { key: key(), hold: 5, ago_us: 6, lease_ms: OrEmpty(None), is_counted: true };
    pin("hold_notices|0||3|k|5|6||1", HoldNotices { notices: vec![notice] });
    let notice = WaitNotice { key: key(), owner: bytes("ann"), first_us: 5, last_us: 6, has_ended: true };
    pin("wait_notices|0||3|k|ann|5|6|1", WaitNotices { notices: vec![notice] });
    pin("lapsed|3|k|ann|0", HasLapsed { key: key(), owner: bytes("ann"), is_token: false });
}

#[test]
fn further_arguments_are_ignored_and_malformed_requests_do_not_decode() {
    for known in ["cede|0|", "fences|0||5|6", "locks|0||ann", "released|3|k|ann|5", "take_over|0||1||5"] {
        assert!(decode(known).is_some(), "{known}");
        assert_eq!(decode(&format!("{known}|later")), decode(known), "{known}");
    }
    for malformed in ["unknown|0|", "fences|0||5", "fences|0||5|x", "waiters|x|k", "configure|0||mode", "stood|0||1"] {
        assert_eq!(decode(malformed), None, "{malformed}");
    }
    assert_eq!(decode("released|3|k|bob|x|ann|5"), decode("released|3|k|ann|5"));
    assert_eq!(decode("take_over|0||1||x"), Some(TakeOver { lists: None }));
    assert_eq!(decode("locks|3||\x1f"), Some(KnownLocks { db: 3 }));
}

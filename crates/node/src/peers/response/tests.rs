use std::fmt::Debug;

use lockgate_core::domain::{Fence, OwnerId};
use lockgate_core::locks::wait::{HeldBy, Hold};
use lockgate_core::recovery::SlotSet;

use super::*;
use crate::peers::{Query, query};

/// Each of the fields ends with `|`.
fn decode<Q: Query>(fields: &str) -> Option<Q::Response> {
    Field::decode(&mut fields.split_terminator('|').map(Vec::from).collect::<RpcArgs>().iter())
}

#[track_caller]
fn pin<Q: Query<Response: Debug + PartialEq>>(fields: &str, response: Q::Response) {
    let encoded: String = response.to_args().iter().map(|field| format!("{}|", field.escape_ascii())).collect();
    assert_eq!(encoded, fields);
    assert_eq!(decode::<Q>(fields), Some(response));
}

fn key() -> LockKey {
    LockKey::new(3, b"k")
}

fn text<T: for<'a> From<&'a [u8]>>(text: &str) -> T {
    text.as_bytes().into()
}

#[test]
fn responses_about_nodes_locks_and_recovery_keep_their_wire_form() {
    pin::<query::SetConfig>("OK|", Some(text("OK")));
    pin::<query::SetConfig>("", None);
    pin::<query::KeepsLeases>("", ());
    let holder = HeldBy::Owner { owner: OwnerId::new(b"ann").unwrap(), fence: Fence(5), since_ms: 6 };
    let hold = Hold { key: key(), holder };
    pin::<query::LocksOfUser>("3|k|o|ann|5|6|", vec![hold.clone()]);
    let waits = BlockingWaits { edges: Vec::new(), holder_connections: vec![(hold, 7)] };
    pin::<query::BlockingWaits>("claim|3|k|o|ann|5|6|7|", waits);
    pin::<query::HoldEnded>("5||", Some(EndedGrant { held_us: 5, owner: text("") }));
    pin::<query::HoldEnded>("", None);
    pin::<query::SuspectSlots>("0-5,9|", SlotSet::parse("0-5,9"));
    pin::<query::ReadRegisters>("", None);
    pin::<query::CopyLeases>("0|", false);
    let steps = [Takeover::Refused, Takeover::Working, Takeover::Loaded, Takeover::Stored];
    steps.into_iter().zip(["0|", "1|", "2|", "3|"]).for_each(|(step, fields)| pin::<query::TakeOver>(fields, step));
}

#[test]
fn responses_about_waiters_and_deadlocks_keep_their_wire_form() {
    let count = |count, is_of_standbys| QueueCount { key: key(), count, is_of_standbys };
    pin::<query::ListQueues>("3|k|2|standbys:3|k|1|", Rows(vec![count(2, false), count(1, true)]));
    pin::<query::ListLongestWaits>("3|k|9|", Rows(vec![(key(), 9)]));
    let rank = WaiterRank::LAST;
    let rank_text = WaiterRank::encode(&rank);
    pin::<query::FirstWaiter>(&format!("{rank_text}|1|"), Some((rank, true)));
    pin::<query::ListWaiterClients>(&format!("{rank_text}|c|"), Rows(vec![(rank, ClientLabel::from_bytes(b"c"))]));
    let waiter = ListedWaiter {
        rank,
        owner: text("ann"),
        priority: PriorityLevel::High,
        waited_ms: 7,
        remaining_wait_ms: OrEmpty(None),
        meta: text("m"),
    };
    let list = WaiterList { is_truncated: true, waiters: vec![waiter] };
    pin::<query::ListWaiters>(&format!("1|{rank_text}|ann|2|7||m|"), list);
    let edge = GraphEdge { waiter: text("bob"), lock_name: text("k"), holder: text("ann"), waited_ms: 5 };
    pin::<query::WaitEdges>("bob|k|ann|5|", Rows(vec![edge]));
    let deadlock = PastDeadlock { at_ms: 5, cycle: text("c"), victim: text("bob"), policy: text("youngest") };
    pin::<query::DeadlockHistory>("5|c|bob|youngest|", Rows(vec![deadlock]));
}

#[test]
fn responses_for_inspection_keep_their_wire_form() {
    let client = ClientLabel::from_bytes(b"c");
    let holder = KnownHolder { has_same_lease: true, lease_end_us: 6, granted_at_us: 7, client: client.clone() };
    let lock = |since_us, holder| LockKnowledge { history_since_us: OrEmpty(since_us), holder: OrEmpty(holder) };
    pin::<query::FindHolders>("5||||||1|6|7|c|", vec![lock(Some(5), None), lock(None, Some(holder))]);
    let inventory = |locks| LockInventory { unlisted_for_ms: OrEmpty(Some(0)), locks };
    pin::<query::KnownLocks>("0|names|a|b|", inventory(NodeLocks::Names(vec![text("a"), text("b")])));
    pin::<query::KnownLocks>("0|families|a:*|", inventory(NodeLocks::Families(vec![text("a:*")])));
    pin::<query::ListLockNames>("0||", inventory(NodeLocks::TooMany));
    let family = FamilyProfile {
        pattern: text("a:*"),
        counts: Numbers(vec![1, 2]),
        waits: Numbers(Vec::new()),
        holds: Numbers(vec![3]),
        grants: Numbers(vec![4, 5]),
        texts: Texts(vec![text("a:1"), text("a:22")]),
    };
    pin::<query::Profile>("a:*|1 2||3|4 5|3 4|a:1a:22|", Rows(vec![family]));
    let event =
        KeyEvent { kind: text("acquired"), at_us: 6, owner: text("ann"), hold: 7, elapsed_ms: OrEmpty(None), client };
    let history = KeyHistory { since_us: 5, has_dropped_events: false, events: Rows(vec![event]) };
    pin::<query::ReadHistory>("5|0|acquired|6|ann|7||c|", Some(history));
    pin::<query::ReadHistory>("", None);
    let page = KeyPage { names: vec![(5, text("k"))], ..KeyPage::default() };
    pin::<query::FindHistoryKeys>("5|k|4|", KeyPage { rest_until_ms: Some(4), ..page.clone() });
    pin::<query::FindHistoryKeys>("5|k||", KeyPage { lacks_audit_records: true, ..page.clone() });
    pin::<query::FindHistoryKeys>("5|k|", page);
    let records = |since_ms, is_complete| Some(AuditRecords { since_ms, records: vec![text("r")], is_complete });
    pin::<query::SearchAudit>("5|r|", records(Some(5), true));
    pin::<query::SearchAudit>("|r|incomplete|", records(None, false));
    pin::<query::SearchAudit>("", None);
}

#[test]
fn what_a_later_version_may_add_is_skipped() {
    assert_eq!(decode::<query::CountWaiters>("2|later|"), Some(2));
    assert_eq!(decode::<query::ListQueues>("later:3|k|1|3|k|2|odd|"), decode::<query::ListQueues>("3|k|2|"));
    assert_eq!(decode::<query::TakeOver>("9|"), Some(Takeover::Refused));
}

#[test]
fn names_that_do_not_fit_are_read_as_too_many() {
    let args = NodeLocks::Names(vec![vec![0; RPC_RESPONSE_BYTES_MAX + 1].into()]).to_args();
    assert_eq!(NodeLocks::decode(&mut args.iter()), Some(NodeLocks::TooMany));
}

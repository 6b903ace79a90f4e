use super::*;
use crate::domain::{CallId, Fence, LockKey, MonotonicTime, PriorityLevel};
use crate::value::NewValue;

const ANN: &[u8] = b"the token of ann, which is long";
const BOB: &[u8] = b"the token of bob, which is long";
const LEASE_MS: u64 = 10_000;
const NOW: MonotonicTime = MonotonicTime(1_000_000);

fn key() -> LockKey {
    LockKey::new(0, b"job")
}

fn hold(fence: u64) -> Vec<u8> {
    NewValue::new(b"ann", PriorityLevel::Normal, 7, "node", CallId(1)).to_grant(Fence(fence)).value.to_vec()
}

fn hash_of(holders: &[&[u8]]) -> Vec<u8> {
    let members = holders.iter().map(|name| [format!(" {}:", name.len()).as_bytes(), name, b" 1:1"].concat());
    [b"\0lockgate:hash".to_vec()].into_iter().chain(members).flatten().collect()
}

fn present(value: &[u8]) -> KeyState<'_> {
    KeyState::Present { content: Ok(value), left_ms: Some(LEASE_MS) }
}

/// What a write to the key has done.
#[derive(Clone, Copy)]
enum Write<'a> {
    Take(&'a [u8]),
    Release(&'a [u8]),
}

use Write::*;

fn ledger(writes: &[(u64, Write<'_>)]) -> Ledger {
    let mut ledger = Ledger::new(1 << 20, RecordRules::default());
    for &(number, write) in writes {
        let (state, origin) = match write {
            Take(value) => (present(value), Origin::Take),
            Release(token) => {
                ledger.record_release(&key(), super::Release::Token(token), number, LEASE_MS, NOW);
                (KeyState::Absent, Origin::Write)
            }
        };
        ledger.record(&key(), Record { number, position: 0, state, origin }, NOW);
    }
    ledger
}

#[test]
fn a_release_is_kept_for_the_longest_lease_if_the_hold_was_first_seen_when_it_was_shortened() {
    let hold = hold(5);
    let fenced = (&hold[..], Origin::Extension, super::Release::Fenced(Fence(5)));
    for (value, origin, release) in [fenced, (ANN, Origin::Renewal, super::Release::Token(ANN))] {
        let mut node = ledger(&[]);
        let state = KeyState::Present { content: Ok(value), left_ms: Some(100) };
        node.record(&key(), Record { number: 6, position: 0, state, origin }, NOW);
        node.record_release(&key(), release, 7, LEASE_MS, NOW);
        node.record(&key(), Record { number: 7, position: 0, state: KeyState::Absent, origin: Origin::Write }, NOW);
        node.sweep(NOW.plus_ms(LEASE_MS - 1), false);
        assert!(!node.is_empty(), "{origin:?}");
    }
}

#[test]
fn the_release_of_a_lease_of_a_century_is_forgotten_after_an_hour() {
    let mut node = ledger(&[]);
    let hold = hold(5);
    let state = KeyState::Present { content: Ok(&hold), left_ms: Some(100 * 365 * 86_400_000) };
    node.record(&key(), Record { number: 5, position: 0, state, origin: Origin::Take }, NOW);
    let released_at = NOW.plus_ms(86_400_000);
    node.sweep(released_at, false);
    assert!(node.has_lease(&key()));
    node.record_release(&key(), super::Release::Fenced(Fence(5)), 6, LEASE_MS, released_at);
    node.record(&key(), Record { number: 6, position: 0, state: KeyState::Absent, origin: Origin::Write }, released_at);
    for (after_ms, is_forgotten) in [(3_599_000, false), (3_601_000, true)] {
        node.sweep(released_at.plus_ms(after_ms), false);
        assert_eq!(node.is_empty(), is_forgotten);
    }
}

#[test]
fn a_write_after_the_lease_has_run_out_continues_the_lock_only_if_a_peer_may_have_overwritten_it() {
    let later = NOW.plus_ms(LEASE_MS + 1);
    for (value, has_peers, is_lock) in
        [(ANN.to_vec(), true, true), (ANN.to_vec(), false, false), (hold(5), true, false)]
    {
        let mut node = ledger(&[(5, Take(&value))]);
        node.sweep(NOW, has_peers);
        node.record(&key(), Record { number: 7, position: 0, state: present(BOB), origin: Origin::Write }, later);
        assert_eq!(node.has_lease(&key()), is_lock, "{}, with peers: {has_peers}", value.escape_ascii());
    }
}

#[test]
fn a_write_to_a_lock_continues_it_although_its_lease_runs_out_before_the_reply() {
    let later = NOW.plus_ms(LEASE_MS + 2000);
    let write = Record { number: 7, position: 0, state: present(BOB), origin: Origin::WriteToLock(5) };
    // The first sweep ends the entry, and the second drops it.
    for sweep_count in 0..3 {
        let mut node = ledger(&[(5, Take(ANN))]);
        (0..sweep_count).for_each(|_| node.sweep(later, false));
        node.record(&key(), write, later);
        assert!(node.has_lease(&key()), "after {sweep_count} sweeps");
    }

    let mut overtaken = ledger(&[(5, Take(ANN))]);
    overtaken.record(&key(), Record { number: 8, origin: Origin::Write, ..write }, later);
    assert!(!overtaken.has_lock(&key()));
    overtaken.record(&key(), write, later);
    assert!(overtaken.has_lease(&key()));
}

#[test]
fn a_write_that_was_sent_to_a_lock_is_data_if_the_lock_was_removed_before_it_ran() {
    let mut node = ledger(&[(5, Take(ANN)), (6, Release(ANN))]);
    node.record(&key(), Record { number: 7, position: 0, state: present(BOB), origin: Origin::WriteToLock(5) }, NOW);
    assert!(!node.has_lock(&key()));
}

#[test]
fn a_write_that_replaces_a_native_hold_is_data() {
    let overtaken = [(8, Origin::Check), (7, Origin::WriteToLock(5))];
    for records in [&[(7, Origin::Write)][..], &overtaken[1..], &overtaken] {
        let mut node = ledger(&[(5, Take(&hold(5)))]);
        for &(number, origin) in records {
            node.record(&key(), Record { number, position: 0, state: present(b"cached data"), origin }, NOW);
        }
        assert!(!node.has_lock(&key()), "{records:?}");
    }
}

#[test]
fn a_claim_or_a_group_marker_is_never_recorded_as_a_lock() {
    for found in [&b"\x1f0\x1f1\x1f5\x1fn:1?\x1f"[..], crate::group::ANY_SHARED_GROUP] {
        assert!(!ledger(&[(10, Take(ANN)), (20, Take(found))]).has_lock(&key()));
    }
}

#[test]
fn the_log_of_releases_drops_its_oldest_tokens_when_it_is_full() {
    let mut log = released::ReleaseLog::default();
    let bytes_max = 3 * size_of::<released::ReleasedToken>();
    (1..=5).for_each(|number| log.push(released::ReleasedToken { hash: number, number, until: NOW }, bytes_max));
    assert_eq!(log.iter().map(|token| token.number).collect::<Vec<_>>(), [3, 4, 5]);
}

#[test]
fn a_rule_decides_which_locks_are_restored() {
    for (restores, expiring, lasting) in [(Restores::Expiring, 1, 0), (Restores::All, 1, 1), (Restores::None, 0, 0)] {
        for (left_ms, leases) in [(Some(LEASE_MS), expiring), (None, lasting)] {
            let policy_of = std::sync::Arc::new(move |_: &[u8]| KeyPolicy { restores, ..KeyPolicy::default() });
            let mut node = Ledger::new(1 << 20, RecordRules { policy_of, ..RecordRules::default() });
            let state = KeyState::Present { content: Ok(ANN), left_ms };
            node.record(&key(), Record { number: 10, position: 0, state, origin: Origin::Take }, NOW);
            let usage = node.usage(NOW);
            assert_eq!((usage.leases, usage.unprotected[Unprotected::Rule] as usize), (leases, 1 - leases));
        }
    }
}

fn due_names(node: &mut Ledger, after_ms: u64) -> u64 {
    let mut list = ChunkWriter::default();
    node.index_due_leases((INDEXING_AGE_MS, NOW.plus_ms(after_ms)), &mut [&mut list], |_| Some(0));
    list.key_count()
}

#[test]
fn a_lease_is_named_once_after_a_second_however_often_it_is_renewed() {
    let mut node = ledger(&[(10, Take(ANN))]);
    let mut named_after_ms = Vec::new();
    for after_ms in (100..3000).step_by(100) {
        let renewal = Record { number: after_ms, position: 0, state: present(ANN), origin: Origin::Renewal };
        node.record(&key(), renewal, NOW.plus_ms(after_ms));
        assert_eq!(node.unindexed_totals(NOW.plus_ms(after_ms)).count, u64::from(named_after_ms.is_empty()));
        named_after_ms.extend((due_names(&mut node, after_ms) > 0).then_some(after_ms));
    }
    assert!(matches!(named_after_ms[..], [1000..=1200]), "{named_after_ms:?}");
}

#[test]
fn a_key_that_is_always_held_gets_no_name_while_each_hold_is_short() {
    let mut node = ledger(&[]);
    for (after_ms, value) in (900..9000).step_by(900).zip([ANN, BOB].into_iter().cycle()) {
        assert_eq!(due_names(&mut node, after_ms), 0);
        let grant = Record { number: after_ms, position: 0, state: present(value), origin: Origin::Take };
        node.record(&key(), grant, NOW.plus_ms(after_ms));
    }
    assert_eq!(due_names(&mut node, 10_000), 1);
}

#[test]
fn a_named_lease_whose_value_is_replaced_is_named_again_at_once() {
    let mut node = ledger(&[(10, Take(ANN))]);
    assert_eq!(due_names(&mut node, 1500), 1);
    let change = Record { number: 20, position: 0, state: present(BOB), origin: Origin::Write };
    node.record(&key(), change, NOW.plus_ms(1500));
    assert_eq!(due_names(&mut node, 1500), 1);
}

#[test]
fn a_full_ledger_stays_within_its_limit_and_counts_the_other_locks() {
    const LOCKS: u64 = 2000;
    const BYTES_MAX: usize = 64 << 10;
    let mut node = Ledger::new(BYTES_MAX, RecordRules::default());
    for number in 0..LOCKS {
        let key = LockKey::new(0, format!("job:{number}").as_bytes());
        node.record(&key, Record { number: number + 10, position: 0, state: present(ANN), origin: Origin::Take }, NOW);
    }
    let usage = node.usage(NOW);
    assert!(usage.bytes <= BYTES_MAX + BYTES_MAX / 128 && usage.leases > 300, "{usage:?}");
    assert_eq!(usage.leases as u64 + usage.unprotected[Unprotected::Memory], LOCKS);
}

#[test]
fn an_absence_is_kept_as_long_as_its_hold_could_come_back_and_with_peers_a_minute() {
    for (has_peers, kept_ms) in [(false, LEASE_MS), (true, PEER_RETENTION_MS)] {
        let mut node = ledger(&[(10, Take(ANN)), (20, Release(ANN))]);
        node.sweep(NOW.plus_ms(kept_ms - 1), has_peers);
        assert!(!node.is_empty());
        node.sweep(NOW.plus_ms(kept_ms + 1000), has_peers);
        assert!(node.is_empty());
    }
}

#[test]
fn a_lock_is_read_once_it_is_a_second_old_and_again_when_it_changes() {
    let mut node = ledger(&[(10, Take(ANN))]);
    let due_at = |node: &mut Ledger, ms| {
        let mut due = Vec::new();
        node.take_due_checks(NOW.plus_ms(ms), 10, &mut due);
        due.len()
    };
    assert_eq!([0, 2000, 3000].map(|ms| due_at(&mut node, ms)), [0, 1, 0]);
    assert!(node.on_key_changed(&key()));
    assert_eq!(due_at(&mut node, 3000), 1);
}

#[test]
fn snapshot_has_binary_members_and_rejects_a_cut_encoding() {
    let encoded = hash_of(&[b"1:2 3", ANN]);
    let snapshot = Snapshot::parse(&encoded).unwrap();
    assert_eq!(snapshot.encode_without(|_| false), encoded);
    assert_eq!(snapshot.holders().collect::<Vec<_>>(), [ANN]);
    assert!(Snapshot::parse(&encoded[..encoded.len() - 1]).is_none());
}

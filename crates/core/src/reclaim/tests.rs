use super::*;
use crate::domain::{CallId, Fence, LockKey, MonotonicTime, PriorityLevel};
use crate::value::NewValue;

const ROUND: RoundState = RoundState { is_late: false, first_fence: 1000, has_missed_node: false };
const TOKEN: &[u8] = b"a token that looks unique";
const ALL: RecoveryScope<'static> = RecoveryScope { has_key: &|_| true, mark: MonotonicTime(0) };

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime(ms * 1000)
}

/// A request that is sent at `ms` and takes a millisecond.
fn trip(ms: u64) -> RoundTrip {
    RoundTrip::new(at(ms), at(ms + 1))
}

fn key() -> LockKey {
    LockKey::new(0, b"job")
}

fn hold(fence: u64) -> Vec<u8> {
    NewValue::new(b"ann", PriorityLevel::Normal, 7, "node", CallId(1)).to_grant(Fence(fence)).value.to_vec()
}

fn lease(value: &[u8]) -> Fact<'_> {
    let fence = crate::value::LockValue::parse(value).map_or(Fence(0), |fields| fields.fence);
    Fact::Lease { value, fence, lease_ms: 10_000, is_renewal: false }
}

fn ended(fence: u64) -> Fact<'static> {
    Fact::Ended { fence: Fence(fence), lease_max_ms: 60_000 }
}

const ABSENT: Fact<'static> = Fact::Read(KeyState::Absent);

fn released(token: &[u8]) -> Fact<'_> {
    Fact::Deleted { left_ms: 0, token: Some(token) }
}

fn seen(value: &[u8], left_ms: u64) -> Fact<'_> {
    Fact::Read(KeyState::Expiring { value: Some(value), left_ms })
}

/// A ledger with `facts` about one key, each at its time in ms.
fn ledger(facts: &[(u64, Fact<'_>)]) -> Ledger {
    let mut ledger = Ledger::new(1 << 20);
    facts.iter().for_each(|(ms, fact)| ledger.record(&key(), *fact, trip(*ms)));
    ledger
}

fn restored(ledger: &Ledger) -> Option<(Vec<u8>, MonotonicTime)> {
    ledger.restore_steps(ALL, at(100)).pop()?.lease
}

/// What `ledger` does when it finds `value` on the master at 100 ms.
fn judge(ledger: &mut Ledger, value: &[u8], left_ms: u64, round: RoundState) -> &'static str {
    let state = KeyState::Expiring { value: Some(value), left_ms };
    match ledger.judge(&[(&key(), state)], trip(100), &round, None).remove(0) {
        Verdict::Retry(RecoveryStep { lease: Some(_), .. }) => "replace",
        Verdict::Retry(_) => "delete",
        Verdict::Lost(LostLease { is_conflict: true, .. }) => "conflict",
        Verdict::Lost(_) => "outdated",
        Verdict::Blocked(..) => "lengthen",
        Verdict::Keep => "keep",
    }
}

/// Applies the notes of `other` to `own`. The two nodes' clocks differ.
fn exchange_notes(own: &mut Ledger, other: &Ledger) {
    exchange_notes_in(ALL, own, other);
}

fn exchange_notes_in(scope_of_other: RecoveryScope<'_>, own: &mut Ledger, other: &Ledger) -> (NoteSet, ClockSample) {
    let (mut notes, mut set) = (Vec::new(), NoteSet::default());
    other.collect_notes(
        scope_of_other,
        NoteDemand::All,
        &ClockSample { trip: trip(5100), master_time_us: 1 << 50 },
        &mut notes,
    );
    set.add_encoded(&encode_notes(&notes));
    let clock = ClockSample { trip: trip(100), master_time_us: 1 << 50 };
    own.apply_notes(&set, MonotonicTime(0), &clock, &ROUND);
    (set, clock)
}

#[test]
fn lease_is_restored_until_its_latest_end() {
    let value = hold(5);
    assert_eq!(restored(&ledger(&[(10, lease(&value))])), Some((value.clone(), at(10_011))));
    let extend = |is_renewal| Fact::Lease { value: &value, fence: Fence(5), lease_ms: 500, is_renewal };
    assert_eq!(restored(&ledger(&[(10, lease(&value)), (20, extend(true))])).unwrap().1, at(10_011));
    assert_eq!(restored(&ledger(&[(10, lease(&value)), (20, extend(false))])).unwrap().1, at(521));
    assert_eq!(restored(&ledger(&[(10, lease(&value)), (20, ended(5))])), None);
}

#[test]
fn replies_that_overtake_each_other_leave_the_later_hold() {
    let (old, new) = (hold(5), hold(6));
    assert_eq!(restored(&ledger(&[(10, lease(&new)), (10, lease(&old))])).unwrap().0, new);
    assert_eq!(restored(&ledger(&[(10, lease(&new)), (10, ended(5))])).unwrap().0, new);
    assert_eq!(restored(&ledger(&[(10, ended(5)), (10, lease(&old))])), None);
    assert_eq!(restored(&ledger(&[(10, lease(TOKEN)), (10, ABSENT)])).unwrap().0, TOKEN);
}

#[test]
fn only_a_lower_fence_is_replaced() {
    let held = || ledger(&[(10, lease(&hold(500)))]);
    assert_eq!(judge(&mut held(), &hold(499), 50, ROUND), "replace");
    assert_eq!(judge(&mut held(), &hold(501), 50, ROUND), "outdated");
    assert_eq!(judge(&mut held(), &hold(1 << 32), 50, ROUND), "conflict");
    assert_eq!(judge(&mut held(), TOKEN, 50, ROUND), "conflict");
    let late = RoundState { is_late: true, first_fence: 400, ..ROUND };
    assert_eq!(judge(&mut held(), &hold(399), 50, late), "replace");
    assert_eq!(judge(&mut held(), &hold(450), 50, late), "conflict");
}

#[test]
fn ended_hold_is_deleted_but_an_expired_one_is_not() {
    let released = || ledger(&[(10, ended(500))]);
    assert_eq!(judge(&mut released(), &hold(500), 50, ROUND), "delete");
    assert_eq!(judge(&mut released(), &hold(501), 50, ROUND), "keep");
    let mut expired = ledger(&[(10, Fact::Lease { value: &hold(5), fence: Fence(5), lease_ms: 1, is_renewal: false })]);
    for _ in ["before a sweep", "after it"] {
        assert!(expired.removal_steps(ALL, at(100)).len() == 1 && restored(&expired).is_none());
        assert_eq!(judge(&mut expired, &hold(5), 50, ROUND), "keep");
        assert_eq!(judge(&mut expired, &hold(4), 50, ROUND), "delete");
        expired.sweep(at(100), true);
    }
}

#[test]
fn only_a_released_token_is_replaced_and_any_other_earlier_value_is_lengthened() {
    let busy = || ledger(&[(10, lease(TOKEN)), (20, released(TOKEN)), (30, lease(b"second")), (40, lease(b"third"))]);
    assert_eq!(judge(&mut busy(), TOKEN, 9000, ROUND), "replace");
    assert_eq!(judge(&mut busy(), b"second", 9000, ROUND), "lengthen");
    assert_eq!(judge(&mut busy(), b"other", 9000, ROUND), "conflict");
}

#[test]
fn unknown_value_is_lengthened_if_a_missed_node_may_have_seen_it_end() {
    let missed = RoundState { has_missed_node: true, ..ROUND };
    for (round, verdict) in
        [(ROUND, "conflict"), (missed, "lengthen"), (RoundState { is_late: true, ..missed }, "conflict")]
    {
        assert_eq!(judge(&mut ledger(&[(1, lease(TOKEN))]), b"an unknown token", 500, round), verdict);
    }
}

#[test]
fn forwarded_grant_or_extension_becomes_a_lease() {
    let held = |value| Fact::Held { value, left_ms: 5000 };
    assert_eq!(restored(&ledger(&[(10, held(TOKEN))])), Some((TOKEN.to_vec(), at(5012))));
    // A refused attempt at the same time has read the key too.
    assert!(restored(&ledger(&[(10, seen(TOKEN, 5000)), (10, held(TOKEN))])).is_some());
    assert!(restored(&ledger(&[(1, released(TOKEN)), (10, held(TOKEN))])).is_some());
    // The reply to the release has overtaken that to the extension.
    assert_eq!(restored(&ledger(&[(20, released(TOKEN)), (10, held(TOKEN))])), None);
    // Only its fence says whether a `LOCK.*` hold has ended.
    assert_eq!(restored(&ledger(&[(10, Fact::Held { value: &hold(7), left_ms: 5000 })])), None);
}

#[test]
fn value_that_ended_through_another_node_is_lengthened_to_the_end_of_the_lease() {
    let mut own = ledger(&[(60, lease(b"next"))]);
    let notes = exchange_notes_in(ALL, &mut own, &ledger(&[(5010, lease(b"1")), (5020, ABSENT)]));
    let found = KeyState::Expiring { value: Some(b"1"), left_ms: 9000 };
    let verdict = own.judge(&[(&key(), found)], trip(100), &ROUND, Some(&notes)).remove(0);
    let Verdict::Blocked(step, lost) = verdict else { panic!("{verdict:?}") };
    assert_eq!((step.lease, lost.is_conflict), (Some((b"1".to_vec(), at(10_061))), false));
}

#[test]
fn hold_that_a_peer_has_restored_stays_although_this_node_could_not_restore_it() {
    for (round, verdict) in [(ROUND, "conflict"), (RoundState { has_missed_node: true, ..ROUND }, "lengthen")] {
        let mut own = ledger(&[(10, lease(&hold(7)))]);
        assert_eq!(judge(&mut own, TOKEN, 2000, round), verdict);
        assert_eq!(judge(&mut own, &hold(7), 9000, round), "keep");
        assert_eq!(judge(&mut own, &hold(6), 9000, round), "delete");
        // Nor does the next recovery take the hold for ended.
        let mut peer = ledger(&[(5010, lease(&hold(7)))]);
        exchange_notes(&mut peer, &own);
        assert!(restored(&peer).is_some());
    }
}

#[test]
fn only_a_token_whose_release_carried_it_is_deleted() {
    let ended_by = |value, end| ledger(&[(10, lease(value)), (20, end)]);
    assert_eq!(judge(&mut ended_by(b"1", ABSENT), b"1", 9000, ROUND), "keep");
    assert_eq!(judge(&mut ended_by(b"1", released(b"1")), b"1", 9000, ROUND), "keep");
    assert_eq!(judge(&mut ended_by(TOKEN, ABSENT), TOKEN, 9000, ROUND), "keep");
    let token = || ended_by(TOKEN, released(TOKEN));
    assert_eq!(judge(&mut token(), TOKEN, 9000, ROUND), "delete");
    assert_eq!(judge(&mut token(), TOKEN, 20_000, ROUND), "keep");
    assert_eq!(judge(&mut token(), TOKEN, 9000, RoundState { has_missed_node: true, ..ROUND }), "delete");
    assert_eq!(judge(&mut token(), TOKEN, 9000, RoundState { is_late: true, ..ROUND }), "keep");
    let mut flushed = token();
    flushed.record_flush(|_| true, trip(30));
    assert_eq!(judge(&mut flushed, TOKEN, 9000, ROUND), "keep");
}

#[test]
fn nothing_before_the_mark_is_looked_at() {
    let marked = |ms| RecoveryScope { mark: at(ms), ..ALL };
    let steps = |ledger: &Ledger, ms| {
        ledger.restore_steps(marked(ms), at(100)).len() + ledger.removal_steps(marked(ms), at(100)).len()
    };
    for later in [lease(TOKEN), released(TOKEN), seen(TOKEN, 60_000), ABSENT] {
        let ledger = ledger(&[(10, lease(TOKEN)), (20, later)]);
        assert_eq!([15, 21, 22].map(|ms| steps(&ledger, ms)), [1, 1, 0], "{later:?}");
    }
    for (mark_of_other_ms, count) in [(5050, 1), (5070, 0)] {
        let mut own = ledger(&[(10, lease(TOKEN))]);
        exchange_notes_in(marked(mark_of_other_ms), &mut own, &ledger(&[(5060, seen(TOKEN, 60_000))]));
        assert_eq!(steps(&own, 50), count, "an extension through another node");
    }
}

#[test]
fn change_through_another_node_is_not_undone() {
    let after = |own: &[(u64, Fact<'_>)], change| {
        let mut own = ledger(own);
        exchange_notes(&mut own, &ledger(&[(5060, change)]));
        restored(&own).map(|(_, until)| until.0 / 1_000_000)
    };
    let granted = (10, lease(b"0"));
    assert_eq!(after(&[granted], seen(b"1", 9000)), None);
    assert_eq!(after(&[granted], seen(b"0", 2000)), Some(2));
    assert_eq!(after(&[granted, (70, seen(b"0", 30_000))], seen(b"0", 2000)), Some(30), "this node extended it later");
}

#[test]
fn overwritten_value_is_neither_restored_nor_deleted() {
    let mut data = ledger(&[(10, lease(b"pending")), (20, seen(b"done", 500))]);
    assert_eq!(restored(&data), None);
    assert_eq!(judge(&mut data, b"pending", 9000, ROUND), "keep");
}

#[test]
fn note_ends_a_lease_only_if_it_is_certainly_later() {
    for (seen_at_ms, is_restored) in [(5040, true), (5050, true), (5052, true), (5060, false)] {
        let mut own = ledger(&[(50, lease(TOKEN))]);
        exchange_notes(&mut own, &ledger(&[(seen_at_ms, ABSENT)]));
        assert_eq!(restored(&own).is_some(), is_restored, "{seen_at_ms}");
    }
    for (ended_fence, is_restored) in [(4, true), (5, false), (6, false)] {
        let mut own = ledger(&[(50, lease(&hold(5)))]);
        exchange_notes(&mut own, &ledger(&[(5090, ended(ended_fence))]));
        assert_eq!(restored(&own).is_some(), is_restored, "{ended_fence}");
    }
}

/// A ledger with `facts`, whose requests all overlap. Each ran at its time in µs on the master of `epoch`.
fn timed_ledger(sent_at_ms: u64, epoch: &str, facts: &[(u64, Fact<'_>)]) -> Ledger {
    let mut ledger = Ledger::new(1 << 20);
    for (us, fact) in facts {
        ledger.record(&key(), *fact, RoundTrip { ran_at: MasterTime::new(epoch, *us), ..trip(sent_at_ms) });
    }
    ledger
}

#[test]
fn clock_of_the_master_orders_a_note_that_is_close_to_the_lease() {
    let is_restored = |own: &[(u64, Fact<'_>)], other: Ledger| {
        let mut own = timed_ledger(50, "old", own);
        exchange_notes(&mut own, &other);
        restored(&own).is_some()
    };
    let other = |facts: &[(u64, Fact<'_>)]| timed_ledger(5050, "old", facts);
    let (fenced, earlier, next, deleted) = (hold(5), hold(4), hold(6), Fact::Deleted { left_ms: 9999, token: None });
    for granted in [(500, lease(TOKEN)), (500, lease(b"1")), (500, lease(&fenced))] {
        assert!(!is_restored(&[granted], other(&[(501, deleted)])));
        assert!(!is_restored(&[(400, granted.1), granted], other(&[(450, deleted), (501, deleted)])));
        assert!(!is_restored(&[granted], other(&[(300, lease(&earlier)), (400, ended(4)), (501, deleted)])));
        assert!(!is_restored(&[granted], other(&[(501, deleted), (502, lease(b"next"))])));
        assert!(!is_restored(&[granted], other(&[(502, lease(&next)), (501, deleted)])));

        assert!(is_restored(&[granted], other(&[(499, deleted)])));
        assert!(is_restored(&[granted], other(&[(500, deleted)])));
        assert!(is_restored(&[granted], other(&[(501, granted.1)])), "an extension");
        assert!(is_restored(&[granted, (400, granted.1)], other(&[(450, deleted)])), "replies out of order");
        assert!(is_restored(&[granted], timed_ledger(5050, "new", &[(501, deleted)])), "another master");
        assert!(is_restored(&[granted], timed_ledger(5010, "old", &[(501, deleted)])), "a clock that was set back");
    }
}

#[test]
fn clock_of_a_former_master_does_not_end_a_restored_lease() {
    let mut own = timed_ledger(50, "old", &[(500, lease(&hold(5)))]);
    own.forget_uncertain_ends(ALL.has_key, &ROUND);
    exchange_notes(&mut own, &timed_ledger(5060, "old", &[(100, ended(4)), (600, ABSENT)]));
    assert!(restored(&own).is_some());
}

#[test]
fn library_value_whose_reply_was_overtaken_is_known_to_have_ended() {
    let mut own = timed_ledger(50, "old", &[(500, lease(b"second")), (400, lease(b"first"))]);
    assert_eq!(restored(&own).unwrap().0, b"second");
    assert_eq!(judge(&mut own, b"first", 9000, ROUND), "lengthen");
}

#[test]
fn released_token_is_removed_by_the_node_that_saw_its_release() {
    let (granted, extended) = ((10, lease(TOKEN)), (30, seen(TOKEN, 60_000)));
    let release = (50, Fact::Deleted { left_ms: 59_980, token: Some(TOKEN) });
    let verdict = |facts: &[(u64, Fact<'_>)], left_ms| judge(&mut ledger(facts), TOKEN, left_ms, ROUND);
    for before in [&[][..], &[granted], &[extended]] {
        let with = |later: &[_]| [before, &[release], later].concat();
        assert_eq!(verdict(&with(&[]), 59_930), "delete");
        assert_eq!(verdict(&with(&[(60, seen(b"next", 500))]), 59_930), "delete");
        assert_eq!(verdict(&with(&[(60, lease(b"next"))]), 59_930), "replace");
        assert_eq!(verdict(&with(&[]), 62_000), "keep", "a later hold with the same value");
    }
    assert_eq!(verdict(&[(60, lease(b"next")), release], 59_930), "replace", "replies out of order");
}

#[test]
fn note_extends_a_lease_that_another_node_has_renewed() {
    let (mut own, state) = (ledger(&[(50, lease(TOKEN))]), KeyState::Expiring { value: None, left_ms: 60_000 });
    exchange_notes(&mut own, &ledger(&[(5060, Fact::Read(state))]));
    assert!((at(60_060)..at(60_200)).contains(&restored(&own).unwrap().1));
}

#[test]
fn note_on_the_grant_does_not_lengthen_a_lease_that_was_shortened_later() {
    let mut own = ledger(&[(50, Fact::Held { value: TOKEN, left_ms: 5000 })]);
    exchange_notes(&mut own, &ledger(&[(10, lease(TOKEN))]));
    assert_eq!(restored(&own), Some((TOKEN.to_vec(), at(5052))));
}

#[test]
fn lease_is_checked_once_and_again_after_a_change() {
    let (mut ledger, mut due) = (ledger(&[(10, lease(TOKEN))]), Vec::new());
    for ms in [500, 1100, 5000] {
        ledger.take_due_checks(at(ms), 10, &mut due);
        assert_eq!(due.len(), usize::from(ms > 1000));
    }
    ledger.on_key_changed(&key());
    ledger.take_due_checks(at(5001), 10, &mut due);
    assert_eq!(due[1..], [DueCheck { key: key(), needs_lease: true }]);
}

#[test]
fn full_ledger_counts_unprotected_locks_and_frees_all_memory_later() {
    let (mut ledger, key) = (Ledger::new(20_000), |index: u64| LockKey::new(0, &index.to_le_bytes()));
    for index in 0..1000 {
        ledger.record(&key(index), lease(&hold(index + 1)), trip(10));
        ledger.record(&key(index + 1000), ended(1), trip(10));
        assert!(ledger.usage(at(20)).bytes <= 21_000);
    }
    let usage = ledger.usage(at(20));
    assert!(usage.leases > 100 && usage.leases + usage.unprotected == 1000 && usage.has_forgotten_ends, "{usage:?}");
    ledger.sweep(at(100_000), false);
    assert_eq!(ledger.usage(at(100_000)), LedgerUsage::default());
}

/// Applies `edits` as `lua/roster.lua` does.
fn apply(fields: &mut std::collections::BTreeMap<Vec<u8>, Vec<u8>>, edits: Vec<RosterEdit>) -> Roster {
    for RosterEdit { field, expected, new } in edits {
        assert_eq!(fields.remove(&field).unwrap_or_default(), expected);
        fields.extend((!new.is_empty()).then_some((field, new)));
    }
    fields.clone().into_iter().collect()
}

#[test]
fn silent_node_is_passed_after_the_grace_period_and_lowers_the_trust_in_fences() {
    let (fields, mut timers) = (&mut Default::default(), SilenceTimers::default());
    let (round, edits) = Roster::default().start_round("e1", &[], 900, 0, 7);
    let roster = apply(fields, edits);
    let roster = apply(fields, roster.add_peers(&["b:1".into()]));
    let roster = apply(
        fields,
        vec![roster.set_node("a:1", NodeRecord { round: round.number, phase: Phase::Done, ..Default::default() })],
    );
    assert!(timers.mark_silent(&roster, "a:1", trip(0), 3000).is_empty());
    // Progress restarts the timer.
    let roster = apply(fields, vec![roster.set_node("b:1", NodeRecord { progress: 1, ..Default::default() })]);
    assert!(timers.mark_silent(&roster, "a:1", trip(2000), 3000).is_empty());
    assert!(timers.mark_silent(&roster, "a:1", trip(4000), 3000).is_empty() && roster.min_trusted_fence() == 0);
    let roster = apply(fields, timers.mark_silent(&roster, "a:1", trip(5001), 3000));
    assert!(roster.is_complete() && roster.min_trusted_fence() == 900);

    let (late, _) = roster.start_round("e1", &[], 950, 0, 7);
    assert!(late.is_late && late.first_fence == 900);
    let (next, edits) = roster.start_round("e2", &[], 2000, 0, 9);
    let roster = apply(fields, edits);
    assert!(!next.is_late && next.min_trusted_fence == 900 && roster.first_round_at_s() == Some(9));
    assert_eq!((roster.phase_of("a:1"), roster.phase_of("b:1")), (Some(Phase::Expected), None));
}

const ANN: &str = "the token of ann";
const BOB: &str = "the token of bob";

fn hash_of(members: &[(&str, &str)]) -> Vec<u8> {
    let parts = members.iter().flat_map(|(name, value)| [name, value]);
    parts.fold("\0lockgate:hash".to_owned(), |text, part| format!("{text} {}:{part}", part.len())).into_bytes()
}

fn held(value: &[u8]) -> Fact<'_> {
    Fact::Held { value, left_ms: 10_000 }
}

/// What `ledger` writes when it finds `value` on the master: `None` for nothing, and an empty value for a deletion.
fn written(ledger: &mut Ledger, value: &[u8], round: RoundState) -> Option<Vec<u8>> {
    let state = KeyState::Expiring { value: Some(value), left_ms: 9000 };
    match ledger.judge(&[(&key(), state)], trip(100), &round, None).remove(0) {
        Verdict::Retry(step) => Some(step.lease.map(|(value, _)| value).unwrap_or_default()),
        _ => None,
    }
}

#[test]
fn snapshot_has_binary_members_and_rejects_a_cut_encoding() {
    let encoded = hash_of(&[("1:2 3", ""), (ANN, " 1:")]);
    let snapshot = Snapshot::parse(&encoded).unwrap();
    assert_eq!(snapshot.encode(), encoded);
    assert_eq!(snapshot.holders().collect::<Vec<_>>(), [ANN.as_bytes()]);
    assert!(Snapshot::parse(&encoded[..encoded.len() - 1]).is_none());
    assert!(Snapshot::parse(&hash_of(&[(ANN, "1")])[..34]).is_none());
}

#[test]
fn snapshots_in_unknown_order_keep_the_holders_of_both() {
    let [of_ann, of_bob, of_both] = [&[(ANN, "1")][..], &[(BOB, "1")], &[(ANN, "1"), (BOB, "1")]].map(hash_of);
    assert_eq!(restored(&ledger(&[(10, held(&of_bob)), (10, held(&of_ann))])).unwrap().0, of_both);
    assert_eq!(restored(&ledger(&[(20, held(&of_bob)), (10, held(&of_ann))])).unwrap().0, of_bob);
    assert_eq!(restored(&ledger(&[(20, ABSENT), (10, held(&of_ann))])), None);
}

#[test]
fn lease_follows_a_snapshot_while_a_holder_stays() {
    let [of_ann, of_bob, of_both] = [&[(ANN, "1")][..], &[(BOB, "1")], &[(ANN, "2"), (BOB, "1")]].map(hash_of);
    assert_eq!(restored(&ledger(&[(10, held(&of_ann)), (20, seen(&of_both, 5000))])).unwrap().0, of_both);
    assert_eq!(restored(&ledger(&[(10, held(&of_ann)), (20, seen(&of_bob, 5000))])), None);
    assert_eq!(restored(&ledger(&[(20, seen(&of_bob, 5000))])), None);
}

#[test]
fn only_a_released_holder_is_removed_from_an_older_snapshot() {
    let older = hash_of(&[("mode", "read"), (ANN, "1")]);
    let own = hash_of(&[("mode", "write"), (BOB, "1")]);
    let both = hash_of(&[("mode", "write"), (ANN, "1"), (BOB, "1")]);
    let release = Fact::HolderReleased { token: ANN.as_bytes(), left_ms: 9000 };
    let after_release = || ledger(&[(10, release), (20, held(&own))]);
    assert_eq!(written(&mut after_release(), &older, ROUND), Some(own.clone()));
    assert_eq!(
        written(&mut after_release(), &older, RoundState { has_missed_node: true, ..ROUND }),
        Some(both.clone())
    );
    assert_eq!(written(&mut after_release(), &older, RoundState { is_late: true, ..ROUND }), None);
    assert_eq!(written(&mut ledger(&[(20, held(&own))]), &older, ROUND), Some(both));
    assert_eq!(written(&mut ledger(&[(10, release), (10, ABSENT)]), &older, ROUND), Some(Vec::new()));
    assert_eq!(written(&mut ledger(&[(10, held(&older)), (20, ABSENT)]), &older, ROUND), None);
}

#[test]
fn oversized_lock_is_counted_until_it_ends() {
    let large = [b'x'; LIBRARY_VALUE_BYTES_MAX + 1];
    for fact in [lease(&large), held(&large), Fact::Oversized { left_ms: 10_000 }] {
        let mut ledger = ledger(&[(10, lease(TOKEN)), (20, fact)]);
        assert_eq!((restored(&ledger), ledger.usage(at(100)).oversized), (None, 1));
        assert_eq!(ledger.usage(at(20_000)).oversized, 0);
        ledger.record(&key(), ABSENT, trip(30));
        assert_eq!(ledger.usage(at(100)).oversized, 0);
    }
}

#[test]
fn nodes_with_marks_need_only_recent_notes() {
    let ledger = ledger(&[(10, lease(TOKEN))]);
    let clock = ClockSample { trip: trip(9000), master_time_us: 1 << 50 };
    for (mark_ms, demand, count) in
        [(8000, NoteDemand::Recent, 0), (2000, NoteDemand::Recent, 1), (8000, NoteDemand::All, 1)]
    {
        let mut notes = Vec::new();
        ledger.collect_notes(RecoveryScope { mark: at(mark_ms), ..ALL }, demand, &clock, &mut notes);
        assert_eq!(notes.len(), count, "{mark_ms} {demand:?}");
    }
}

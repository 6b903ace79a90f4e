mod late_records;

use lockgate_core::domain::{CallId, Fence, LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::mode::LockMode;
use lockgate_core::recovery::{
    self, Chunk, ChunkWriter, Condition, CounterId, IndexDetail, KeyState, Ledger, Origin, Record, RecordRules,
    RecoveryStep, ReleasedTokens, Unprotected,
};
use lockgate_core::value::{NewValue, extended_value};

use super::*;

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
    /// Any other write, after which the key has this content.
    Leave(&'a [u8]),
    Release(&'a [u8]),
    ReleaseFence(u64),
    Delete,
    Oversize,
}

use Write::*;

fn ledger(writes: &[(u64, Write<'_>)]) -> Ledger {
    let mut ledger = Ledger::new(1 << 20, RecordRules::default());
    for &(number, write) in writes {
        match write {
            Release(token) => ledger.record_release(&key(), recovery::Release::Token(token), number, LEASE_MS, NOW),
            ReleaseFence(fence) => {
                ledger.record_release(&key(), recovery::Release::Fenced(Fence(fence)), number, LEASE_MS, NOW)
            }
            _ => {}
        }
        let (state, origin) = match write {
            Take(value) => (present(value), Origin::Take),
            Leave(value) => (present(value), Origin::Write),
            Release(_) | ReleaseFence(_) | Delete => (KeyState::Absent, Origin::Write),
            Oversize => (KeyState::Present { content: Err(Unprotected::Size), left_ms: Some(LEASE_MS) }, Origin::Write),
        };
        ledger.record(&key(), Record { number, position: 0, state, origin }, NOW);
    }
    ledger
}

/// A round on a master that has one key.
struct TestRound {
    value: Option<Vec<u8>>,
    cutoffs: Cutoffs,
    trust: Trust,
    digests: DigestSet,
    lost: Vec<LostLease>,
}

impl TestRound {
    /// Phase 1 on a master with this counter and value.
    fn digest(nodes: &[Ledger], counter: u64, value: Option<&[u8]>, trust: Trust) -> TestRound {
        let cutoffs: Cutoffs = [(CounterId { db: 0, slot: 0 }, counter)].into_iter().collect();
        let mut posted = Vec::new();
        let mut digests = DigestSet::default();
        nodes.iter().for_each(|node| collect_digests(node, &cutoffs, NOW, &mut posted));
        digests.add_encoded(&encode_digests(&posted));
        TestRound { value: value.map(<[u8]>::to_vec), cutoffs, trust, digests, lost: Vec::new() }
    }

    /// Phases 2 and 3.
    fn decision(&mut self, nodes: &mut [Ledger]) {
        let mut posted = Vec::new();
        let mut locks = DigestSet::default();
        for node in &mut *nodes {
            collect_unclaimed_locks(node, &self.digests, &mut posted);
            self.lost.extend(apply_digests(node, &self.digests, &self.cutoffs, self.trust, NOW));
            self.run_phase(node, WritePhase::Clear);
        }
        locks.extend(posted);
        for node in nodes {
            claim_locks(node, &locks, &self.cutoffs, NOW);
            self.run_phase(node, WritePhase::Restore);
        }
    }

    fn run_phase(&mut self, node: &mut Ledger, phase: WritePhase) {
        let mut released = ReleasedTokens::default();
        node.collect_released(&mut released);
        let round = (&self.digests, &self.cutoffs, self.trust);
        let mut steps = recovery_steps(node, phase, round, NOW);
        while let Some(RecoveryStep { condition, lease, .. }) = steps.pop() {
            let content = lease.map(|(content, _)| content);
            let is_met = match condition {
                Condition::Any => true,
                Condition::Free => self.value.is_none(),
                Condition::Equals(expected) => self.value == Some(expected),
            };
            if is_met || self.value == content {
                self.value = content;
                continue;
            }
            let found = self.value.as_deref().map_or(KeyState::Absent, present);
            match resolve_mismatch(node, (&key(), found), round, &released, NOW) {
                Resolution::Retry(step) => steps.push(step),
                Resolution::Lost(lease) => self.lost.push(lease),
                Resolution::Keep => {}
            }
        }
    }
}

/// What the key has after a round of two nodes, which does not depend on the order in which they act.
fn recover(a: &[(u64, Write<'_>)], b: &[(u64, Write<'_>)], counter: u64, value: Option<&[u8]>) -> Option<Vec<u8>> {
    let [first, second] = [[a, b], [b, a]].map(|writes| {
        let mut nodes = writes.map(ledger);
        let mut round = TestRound::digest(&nodes, counter, value, Trust::Full);
        round.decision(&mut nodes);
        assert!(round.lost.iter().all(|lease| !lease.is_conflict), "{:?}", round.lost);
        round.value
    });
    assert_eq!(first, second);
    first
}

#[test]
fn a_token_that_is_used_again_is_held_whatever_the_master_has_kept() {
    let a = [(10, Take(ANN)), (30, Take(ANN))];
    let b = [(20, Release(ANN))];
    for (counter, value) in [(0, None), (10, Some(ANN)), (20, None), (30, Some(ANN))] {
        assert_eq!(recover(&a, &b, counter, value).as_deref(), Some(ANN), "at {counter}");
    }
}

#[test]
fn a_master_that_has_lost_nothing_gets_no_step() {
    let node = ledger(&[(10, Take(ANN)), (20, Release(ANN)), (30, Take(BOB))]);
    let round = TestRound::digest(&[], 30, None, Trust::Full);
    for phase in [WritePhase::Clear, WritePhase::Restore] {
        assert_eq!(recovery_steps(&node, phase, (&round.digests, &round.cutoffs, Trust::Full), NOW), []);
    }
}

#[test]
fn a_release_through_another_node_ends_the_lock() {
    for (counter, value) in [(0, None), (10, Some(ANN))] {
        assert_eq!(recover(&[(10, Take(ANN))], &[(20, Release(ANN))], counter, value), None);
    }
    let hold = hold(10);
    assert_eq!(recover(&[(10, Take(&hold))], &[(20, ReleaseFence(10))], 10, Some(&hold)), None);
}

#[test]
fn a_value_that_was_deleted_without_its_token_stays_until_the_key_has_a_later_hold() {
    assert_eq!(recover(&[(10, Take(ANN))], &[(20, Delete)], 10, Some(ANN)).as_deref(), Some(ANN));
    assert_eq!(recover(&[(10, Take(ANN))], &[(20, Delete)], 0, None), None);
    let next = [(20, Delete), (30, Take(BOB))];
    assert_eq!(recover(&[(10, Take(ANN))], &next, 10, Some(ANN)).as_deref(), Some(BOB));
}

#[test]
fn a_release_deletes_no_other_value() {
    assert_eq!(recover(&[(10, Take(ANN)), (20, Release(ANN))], &[], 0, Some(BOB)).as_deref(), Some(BOB));
    let direct = hold(99);
    assert_eq!(recover(&[(20, ReleaseFence(10))], &[], 0, Some(&direct)), Some(direct));
}

#[test]
fn any_write_to_another_nodes_lock_is_restored() {
    assert_eq!(recover(&[(10, Take(ANN))], &[(20, Leave(BOB))], 0, None).as_deref(), Some(BOB));
    assert_eq!(recover(&[(10, Take(ANN))], &[(20, Leave(BOB))], 10, Some(ANN)).as_deref(), Some(BOB));
}

#[test]
fn data_is_not_restored_and_neither_is_the_lock_that_its_key_has_had() {
    assert_eq!(recover(&[], &[(20, Leave(b"data"))], 0, None), None);
    assert_eq!(recover(&[(10, Take(ANN))], &[(20, Delete), (30, Leave(b"data"))], 0, None), None);
}

#[test]
fn a_value_that_cannot_be_restored_keeps_the_earlier_one_away() {
    assert_eq!(recover(&[(10, Take(ANN))], &[(20, Oversize)], 0, None), None);
    let node = ledger(&[(10, Take(ANN)), (20, Oversize)]);
    assert_eq!((node.usage(NOW).leases, node.usage(NOW).unprotected[Unprotected::Size]), (0, 1));
}

#[test]
fn a_released_token_stays_if_its_key_may_have_it_again() {
    let released = [(10, Take(ANN)), (11, Release(ANN))];
    for later in [Oversize, Leave(ANN)] {
        assert_eq!(recover(&released, &[(12, later)], 10, Some(ANN)).as_deref(), Some(ANN));
        assert_eq!(recover(&[released[0], released[1], (12, later)], &[], 10, Some(ANN)).as_deref(), Some(ANN));
    }
    assert_eq!(recover(&released, &[(12, Leave(BOB)), (13, Delete)], 10, Some(ANN)), None);
}

#[test]
fn the_release_of_a_hold_whose_mode_is_unknown_ends_no_other_hold() {
    let shared =
        NewValue { mode: LockMode::SHARED, ..NewValue::new(b"ann", PriorityLevel::Normal, 7, "node", CallId(1)) };
    let ann = key().for_holder(b"ann");
    let bob = key().for_holder(b"bob");
    let mut nodes = [ledger(&[]), ledger(&[])];
    let value = shared.to_grant(Fence(10)).value;
    nodes[0].record(&ann, Record { number: 10, position: 0, state: present(&value), origin: Origin::Take }, NOW);
    nodes[1].record_release(&bob, recovery::Release::Fenced(Fence(20)), 30, LEASE_MS, NOW);
    nodes[1].record(&bob, Record { number: 30, position: 0, state: KeyState::Absent, origin: Origin::Write }, NOW);
    let round = TestRound::digest(&nodes, 0, None, Trust::Full);
    assert_eq!(apply_digests(&mut nodes[0], &round.digests, &round.cutoffs, Trust::Full, NOW), []);
    assert!(nodes[0].has_lease(&ann));
}

#[test]
fn only_released_holders_are_removed_from_a_hash() {
    let both = hash_of(&[ANN, BOB]);
    let bob = hash_of(&[BOB]);
    assert_eq!(recover(&[(20, Release(ANN))], &[], 10, Some(&both)), Some(bob));
    assert_eq!(recover(&[(20, Release(ANN)), (30, Release(BOB))], &[], 10, Some(&both)), None);
}

#[test]
fn the_order_in_which_replies_arrive_does_not_matter() {
    let writes = [(10, Take(ANN)), (20, Release(ANN)), (30, Take(BOB)), (40, Leave(b"renewed by bob"))];
    for order in [[0, 1, 2, 3], [3, 2, 1, 0], [1, 3, 0, 2], [2, 0, 3, 1]] {
        assert_eq!(recover(&order.map(|at| writes[at]), &[], 0, None).as_deref(), Some(&b"renewed by bob"[..]));
    }
    assert_eq!(recover(&[(20, Release(ANN)), (10, Take(ANN))], &[], 0, None), None);
}

#[test]
fn a_lease_stands_in_for_a_later_record_whose_node_dies_after_its_notes() {
    for value in [None, Some(BOB)] {
        let mut nodes = [ledger(&[(10, Take(ANN))]), ledger(&[(20, Leave(ANN))])];
        let mut round = TestRound::digest(&nodes, 5, value, Trust::Full);
        round.decision(&mut nodes[..1]);
        assert_eq!(round.value.as_deref(), Some(ANN));
    }
}

#[test]
fn the_latest_of_several_leases_stands_in_whichever_is_written_first() {
    for earliest in [hold(10), BOB.to_vec()] {
        for is_reversed in [false, true] {
            let mut nodes = [ledger(&[(10, Take(&earliest))]), ledger(&[(20, Take(ANN))]), ledger(&[(30, Take(ANN))])];
            let mut round = TestRound::digest(&nodes, 5, None, Trust::Full);
            if is_reversed {
                nodes.swap(0, 1);
            }
            round.decision(&mut nodes[..2]);
            assert_eq!(round.value.as_deref(), Some(ANN), "{}, reversed: {is_reversed}", earliest.escape_ascii());
        }
    }
}

#[test]
fn a_lease_that_was_outranked_in_an_interrupted_round_replaces_nothing() {
    let mut nodes = [ledger(&[(10, Take(ANN))]), ledger(&[(20, Leave(BOB))])];
    TestRound::digest(&nodes, 0, None, Trust::Full).decision(&mut nodes);
    let mut again = TestRound::digest(&nodes[..1], 0, Some(BOB), Trust::Full);
    again.decision(&mut nodes[..1]);
    assert_eq!(again.value.as_deref(), Some(BOB));
}

#[test]
fn a_node_sends_no_deletion_of_a_token_that_a_peer_restores() {
    let nodes = [ledger(&[(20, Release(ANN))]), ledger(&[(30, Take(ANN))])];
    let round = TestRound::digest(&nodes, 10, Some(ANN), Trust::Full);
    assert_eq!(recovery_steps(&nodes[0], WritePhase::Clear, (&round.digests, &round.cutoffs, Trust::Full), NOW), []);
}

#[test]
fn a_hold_that_a_peer_has_extended_is_not_deleted_because_its_shortened_lease_has_run_out() {
    let hold = hold(5);
    let later = NOW.plus_ms(200);
    let [mut shortener, extender] = [ledger(&[(5, Take(&hold))]), ledger(&[(7, Take(&hold))])];
    let state = KeyState::Present { content: Ok(&hold), left_ms: Some(100) };
    shortener.record(&key(), Record { number: 6, position: 0, state, origin: Origin::Take }, NOW);
    let round = TestRound::digest(&[extender], 5, Some(&hold), Trust::Full);
    apply_digests(&mut shortener, &round.digests, &round.cutoffs, round.trust, later);
    assert_eq!(recovery_steps(&shortener, WritePhase::Clear, (&round.digests, &round.cutoffs, round.trust), later), []);
}

#[test]
fn a_restored_hold_stays_if_the_round_is_repeated_without_the_peer_that_has_extended_it() {
    for value in [hold(5), ANN.to_vec()] {
        let mut nodes = [ledger(&[(5, Take(&value))]), ledger(&[(7, Take(&value))])];
        let state = KeyState::Present { content: Ok(&value), left_ms: Some(0) };
        nodes[0].record(&key(), Record { number: 6, position: 0, state, origin: Origin::Extension }, NOW);
        let mut first = TestRound::digest(&nodes, 4, None, Trust::Full);
        first.decision(&mut nodes);
        let mut second = TestRound::digest(&nodes[..1], 4, first.value.as_deref(), Trust::Full);
        second.decision(&mut nodes[..1]);
        assert_eq!(second.value, Some(value));
    }
}

#[test]
fn a_hold_that_two_nodes_have_shortened_stays_if_the_peer_that_has_extended_it_dies() {
    let hold = hold(5);
    let mut nodes = [ledger(&[(5, Take(&hold))]), ledger(&[]), ledger(&[(8, Take(&hold))])];
    for (node, number) in nodes.iter_mut().zip([6, 7]) {
        let state = KeyState::Present { content: Ok(&hold), left_ms: Some(0) };
        node.record(&key(), Record { number, position: 0, state, origin: Origin::Extension }, NOW);
    }
    let mut round = TestRound::digest(&nodes, 5, Some(&hold), Trust::Full);
    round.decision(&mut nodes[..2]);
    assert_eq!(round.value, Some(hold));
}

#[test]
fn a_released_hold_is_deleted_although_the_next_one_has_run_out_and_the_peer_that_has_extended_it_dies() {
    let released = hold(5);
    let next = hold(7);
    let mut nodes = [ledger(&[(6, ReleaseFence(5))]), ledger(&[(8, Take(&next))])];
    let state = KeyState::Present { content: Ok(&next), left_ms: Some(0) };
    nodes[0].record(&key(), Record { number: 7, position: 0, state, origin: Origin::Take }, NOW);
    let mut round = TestRound::digest(&nodes, 5, Some(&released), Trust::Full);
    round.decision(&mut nodes[..1]);
    assert_eq!(round.value, None);
}

#[test]
fn a_lock_that_one_peer_has_shortened_and_another_has_extended_survives_an_interrupted_round() {
    let mut nodes = [ledger(&[(10, Take(ANN))]), ledger(&[]), ledger(&[(30, Leave(ANN))])];
    let state = KeyState::Present { content: Ok(ANN), left_ms: Some(0) };
    nodes[1].record(&key(), Record { number: 20, position: 0, state, origin: Origin::Write }, NOW);
    let mut interrupted = TestRound::digest(&nodes, 5, None, Trust::Full);
    interrupted.decision(&mut nodes[..1]);
    assert_eq!(interrupted.value, None);
    let mut round = TestRound::digest(&nodes, 5, None, Trust::Full);
    round.decision(&mut nodes);
    assert_eq!(round.value.as_deref(), Some(ANN));
}

#[test]
fn a_lock_whose_shortened_lease_has_run_out_is_deleted_from_older_data() {
    for value in [hold(5), ANN.to_vec(), hash_of(&[ANN, BOB])] {
        let mut node = ledger(&[(5, Take(&value))]);
        let state = KeyState::Present { content: Ok(&value), left_ms: Some(0) };
        node.record(&key(), Record { number: 6, position: 0, state, origin: Origin::Write }, NOW);
        let mut nodes = [node];
        let mut round = TestRound::digest(&nodes, 5, Some(&value), Trust::Full);
        round.decision(&mut nodes);
        assert_eq!(round.value, None, "{}", value.escape_ascii());
    }
}

#[test]
fn without_trust_in_the_counter_a_lease_that_has_run_out_is_not_deleted_because_a_peer_may_have_extended_it() {
    for trust in [Trust::Partial, Trust::Late { first_fence: 100, is_informed: true }, Trust::MovingSlot] {
        let token = (trust != Trust::MovingSlot).then(|| (ANN.to_vec(), false));
        for (value, is_swept) in [(hold(5), false), (hold(5), true)].into_iter().chain(token) {
            let mut node = ledger(&[(5, Take(&value))]);
            let state = KeyState::Present { content: Ok(&value), left_ms: Some(0) };
            node.record(&key(), Record { number: 6, position: 0, state, origin: Origin::Extension }, NOW);
            if is_swept {
                node.sweep(NOW, false);
            }
            let mut nodes = [node];
            let mut round = TestRound::digest(&nodes, 0, Some(&value), trust);
            round.decision(&mut nodes);
            assert_eq!(round.value, Some(value), "{trust:?}");
        }
    }
}

#[test]
fn in_a_moving_slot_a_hold_replaces_any_other_value() {
    for found in [None, Some(hold(3)), Some(ANN.to_vec())] {
        let mut nodes = [ledger(&[(5, Take(&hold(5)))])];
        let mut round = TestRound::digest(&nodes, 0, found.as_deref(), Trust::MovingSlot);
        round.decision(&mut nodes);
        assert_eq!(round.value, Some(hold(5)));
    }
}

#[test]
fn a_check_records_a_hold_that_has_replaced_a_lock_with_time_left() {
    let transferred = hold(20);
    let record = Record { number: 21, position: 0, state: present(&transferred), origin: Origin::Check };
    for value in [hold(10), ANN.to_vec()] {
        let mut nodes = [ledger(&[(10, Take(&value))])];
        nodes[0].record(&key(), record, NOW);
        let mut round = TestRound::digest(&nodes, 0, None, Trust::Full);
        round.decision(&mut nodes);
        assert_eq!(round.value.as_ref(), Some(&transferred));

        let mut expired = ledger(&[(10, Take(&value))]);
        expired.record(&key(), record, NOW.plus_ms(LEASE_MS));
        assert!(!expired.knows_fence(&key(), Fence(20)));
    }
}

#[test]
fn a_late_check_does_not_end_a_write_to_another_nodes_lock() {
    let mut writer = ledger(&[(30, Leave(BOB))]);
    writer.record(&key(), Record { number: 31, position: 0, state: present(BOB), origin: Origin::Check }, NOW);
    let mut nodes = [ledger(&[(20, Take(ANN))]), writer];
    let mut round = TestRound::digest(&nodes, 10, None, Trust::Full);
    round.decision(&mut nodes);
    assert_eq!(round.value.as_deref(), Some(BOB));
}

#[test]
fn a_key_stays_a_lock_through_a_round_in_which_a_peer_has_an_omitted_state() {
    let mut nodes = [ledger(&[(10, Take(ANN))]), ledger(&[(20, Oversize)])];
    TestRound::digest(&nodes, 0, None, Trust::Full).decision(&mut nodes);
    nodes[1].record(&key(), Record { number: 30, position: 0, state: present(ANN), origin: Origin::Write }, NOW);
    let mut round = TestRound::digest(&nodes, 0, None, Trust::Full);
    round.decision(&mut nodes);
    assert_eq!(round.value.as_deref(), Some(ANN));
}

#[test]
fn an_unprotected_lock_that_has_run_out_still_claims_its_key_for_a_peer() {
    let mut nodes = [ledger(&[(10, Take(ANN)), (20, Oversize)]), ledger(&[(30, Leave(BOB))])];
    // The first sweep only asks for a check, which gets no answer during a failover.
    (0..2).for_each(|_| nodes[0].sweep(NOW.plus_ms(LEASE_MS + 1), true));
    let mut round = TestRound::digest(&nodes, 10, Some(ANN), Trust::Full);
    round.decision(&mut nodes);
    assert_eq!(round.value.as_deref(), Some(BOB));
}

#[test]
fn a_lock_that_expires_after_its_note_still_replaces_a_released_value() {
    let mut nodes = [ledger(&[(20, Release(ANN))]), ledger(&[(30, Take(BOB))])];
    let round = TestRound::digest(&nodes, 10, Some(ANN), Trust::Full);
    let later = NOW.plus_ms(LEASE_MS + 1);
    apply_digests(&mut nodes[1], &round.digests, &round.cutoffs, Trust::Full, later);
    let steps = recovery_steps(&nodes[1], WritePhase::Restore, (&round.digests, &round.cutoffs, Trust::Full), later);
    assert!(matches!(&steps[..], [RecoveryStep { condition: Condition::Any, .. }]), "{steps:?}");
}

#[test]
fn a_released_member_is_looked_for_if_the_rest_of_its_key_expires_after_its_note_and_nobody_claims_it() {
    let mut node = ledger(&[]);
    node.record_release(&key(), recovery::Release::Token(ANN), 20, LEASE_MS, NOW);
    node.record(
        &key(),
        Record { number: 20, position: 0, state: present(&hash_of(&[BOB])), origin: Origin::Write },
        NOW,
    );
    let round = TestRound::digest(std::slice::from_ref(&node), 10, None, Trust::Full);
    let round = (&round.digests, &round.cutoffs, Trust::Full);
    let later = NOW.plus_ms(LEASE_MS + 1);
    apply_digests(&mut node, round.0, round.1, Trust::Full, later);
    let [step] = &recovery_steps(&node, WritePhase::Clear, round, later)[..] else { panic!("no single step") };
    let mut released = ReleasedTokens::default();
    node.collect_released(&mut released);
    let resolution = resolve_mismatch(&mut node, (&step.key, present(&hash_of(&[ANN]))), round, &released, later);
    assert!(matches!(resolution, Resolution::Retry(RecoveryStep { lease: None, .. })), "{resolution:?}");
}

#[test]
fn without_trust_in_the_counter_a_lease_displaces_no_holder() {
    let late = Trust::Late { first_fence: 100, is_informed: true };
    for trust in [Trust::Partial, late] {
        for (value, expected) in [(None, ANN), (Some(BOB), BOB)] {
            let mut nodes = [ledger(&[(10, Release(BOB)), (20, Take(ANN))])];
            let mut round = TestRound::digest(&nodes, 0, value, trust);
            round.decision(&mut nodes);
            assert_eq!(round.value.as_deref(), Some(expected));
            assert_eq!(round.lost.iter().filter(|lease| lease.is_conflict).count(), usize::from(value.is_some()));
        }
    }
}

#[test]
fn a_late_node_restores_no_hold_whose_key_has_had_another_holder_or_may_have() {
    let hold = hold(10);
    for (peer, is_informed) in [(&[(200, ReleaseFence(150))][..], true), (&[], false)] {
        let mut nodes = [ledger(&[(10, Take(&hold))]), ledger(peer)];
        let mut round = TestRound::digest(&nodes, 0, None, Trust::Late { first_fence: 100, is_informed });
        round.decision(&mut nodes[..1]);
        assert_eq!((round.value, round.lost.len()), (None, 1));
    }
}

#[test]
fn a_late_node_restores_a_free_lock_if_the_notes_are_complete_or_it_has_no_fence() {
    let hold = hold(10);
    for (value, is_informed) in [(&hold[..], true), (ANN, true), (ANN, false)] {
        let mut nodes = [ledger(&[(10, Take(value))])];
        let mut round = TestRound::digest(&nodes, 0, None, Trust::Late { first_fence: 100, is_informed });
        round.decision(&mut nodes);
        assert_eq!((round.value.as_deref(), round.lost.len()), (Some(value), 0), "{is_informed}");
    }
}

#[test]
fn a_late_node_removes_a_hold_that_has_come_back_only_if_its_owner_has_not_used_it() {
    let ended = hold(10);
    let next = hold(30);
    let repeated = extended_value(&ended).unwrap();
    for successor in [None, Some(&next[..])] {
        let own: Vec<_> = [(20, ReleaseFence(10))].into_iter().chain(successor.map(|next| (30, Take(next)))).collect();
        // Unused, extended before the peer publishes its digests, and acquired again afterwards.
        for (peer_number, found, is_kept) in [(10, &ended[..], false), (200, &ended, true), (10, &repeated, true)] {
            let mut nodes = [ledger(&own), ledger(&[(peer_number, Take(&ended))])];
            let mut round =
                TestRound::digest(&nodes, 0, Some(found), Trust::Late { first_fence: 100, is_informed: true });
            round.decision(&mut nodes[..1]);
            assert_eq!(round.value.as_deref(), if is_kept { Some(found) } else { successor }, "{peer_number}");
        }
    }
}

#[test]
fn a_later_hold_ends_one_that_it_could_not_have_joined() {
    let shared = LockMode::SHARED;
    let counted = LockMode::counted(2, 1).unwrap();
    let late = Trust::Late { first_fence: 15, is_informed: true };
    for (own, later, trust, is_ended) in [
        (shared, shared, late, false),
        (shared, counted, Trust::Full, true),
        (counted, shared, Trust::Full, true),
        (counted, counted, Trust::Full, false),
        (counted, counted, late, true),
    ] {
        let mut nodes = [(&b"ann"[..], own, 10), (b"bob", later, 20)].map(|(owner, mode, number)| {
            let value = NewValue { mode, ..NewValue::new(owner, PriorityLevel::Normal, 7, "node", CallId(1)) };
            let value = value.to_grant(Fence(number)).value;
            let mut node = ledger(&[]);
            let record = Record { number, position: 0, state: present(&value), origin: Origin::Take };
            node.record(&key().for_holder(owner), record, NOW);
            node
        });
        let round = TestRound::digest(&nodes, 0, None, trust);
        let lost = apply_digests(&mut nodes[0], &round.digests, &round.cutoffs, trust, NOW);
        assert_eq!(lost.len(), usize::from(is_ended), "{own:?} before {later:?}, {trust:?}");
    }
}

#[test]
fn a_successor_takes_what_has_replaced_a_native_hold_for_data() {
    for (held, is_lock) in [(hold(10), false), (ANN.to_vec(), true)] {
        let mut list = ChunkWriter::default();
        ledger(&[(10, Take(&held))]).collect_index_keys(|_| true, IndexDetail::Handover, NOW, &mut list);
        let Chunk { keys, .. } = Chunk::decode(&list.finish()[0].bytes).unwrap();
        assert_eq!(keys[0].origin_of(present(BOB), true).is_some(), is_lock);
        assert!(keys[0].origin_of(present(&hold(20)), true).is_some(), "the hold was transferred");
    }
}

#[test]
fn a_successor_recovers_like_the_node_that_has_stopped() {
    for (writes, expected) in [(&[(10, Take(ANN))][..], Some(ANN)), (&[(10, Take(BOB)), (20, Release(BOB))], None)] {
        let stopping = ledger(writes);
        let mut successor = ledger(&[(5, Take(BOB))]);
        let mut list = ChunkWriter::default();
        stopping.collect_index_keys(|_| true, IndexDetail::Handover, NOW, &mut list);
        list.push_released(&stopping.encode_released(NOW));
        let Chunk { keys, released } = Chunk::decode(&list.finish()[0].bytes).unwrap();
        successor.inherit_released(&released, NOW);
        let [name] = &keys[..] else { panic!("{keys:?}") };
        successor.apply_handover(&name.key, name.handover.as_ref().unwrap(), !name.needs_read(), NOW);
        assert_eq!(name.needs_read(), expected.is_some());
        if let Some(state) = expected.map(present) {
            let origin = name.origin_of(state, true).unwrap();
            successor.record(&name.key, Record { number: 30, position: 0, state, origin }, NOW);
        }
        let mut nodes = [successor];
        let mut round = TestRound::digest(&nodes, 5, Some(BOB), Trust::Full);
        round.decision(&mut nodes);
        assert_eq!(round.value.as_deref(), expected);
    }
}

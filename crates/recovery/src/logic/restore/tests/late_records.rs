//! Records that have run out or been overtaken, and on which a recovery still depends.

use super::*;

/// When a lease that was recorded at `NOW` has run out.
fn later() -> MonotonicTime {
    NOW.plus_ms(LEASE_MS + 1)
}

fn record_check(node: &mut Ledger, number: u64, found: &[u8], now: MonotonicTime) {
    node.record(&key(), Record { number, position: 0, state: present(found), origin: Origin::Check }, now);
}

/// What the key has after a round on an empty master.
fn restore(nodes: &mut [Ledger]) -> Option<Vec<u8>> {
    let mut round = TestRound::digest(nodes, 0, None, Trust::Full);
    round.decision(nodes);
    round.value
}

/// A ledger whose lock `value`, with number 10, has run out by `NOW`.
fn ledger_with_expired(value: &[u8]) -> Ledger {
    let mut node = ledger(&[]);
    let state = KeyState::Present { content: Ok(value), left_ms: Some(0) };
    node.record(&key(), Record { number: 10, position: 0, state, origin: Origin::Take }, NOW);
    node
}

/// A waiter that has read its grant from the key reports it once the ledger knows its fence.
#[test]
fn a_later_hold_does_not_show_that_an_earlier_grant_was_recorded() {
    let next = hold(20);
    for writes in [&[(20, Take(&next))][..], &[(20, Take(&next)), (21, ReleaseFence(20))]] {
        let node = ledger(writes);
        assert!(node.knows_fence(&key(), Fence(20)));
        assert!(!node.knows_fence(&key(), Fence(10)), "a failover may have lost that grant");
    }
}

#[test]
fn a_provisional_hold_does_not_replace_the_hold_that_a_peer_has_completed() {
    let provisional = NewValue::new(b"ann", PriorityLevel::Normal, 7, "node", CallId(1)).provisional();
    let provisional = provisional.to_grant(Fence(10)).value;
    let completed = hold(10);
    for trust in [Trust::Full, Trust::Partial] {
        let mut nodes = [ledger(&[(10, Take(&provisional))]), ledger(&[(20, Take(&completed))])];
        let mut round = TestRound::digest(&nodes, 0, Some(&completed), trust);
        // The peer dies after it has published its digests.
        round.decision(&mut nodes[..1]);
        assert_eq!(round.value.as_ref(), Some(&completed), "{trust:?}");
    }
}

/// A peer has extended the lock, and removed one of its two holders.
#[test]
fn a_lock_that_seems_to_have_run_out_is_known_again_by_one_of_its_holders() {
    let mut node = ledger_with_expired(&hash_of(&[ANN, BOB]));
    let rest = hash_of(&[BOB]);
    record_check(&mut node, 30, &rest, NOW);
    assert_eq!(restore(&mut [node]), Some(rest));
}

/// The peer treats the key as data, and its round is interrupted before it has read the claim.
#[test]
fn a_lease_that_has_run_out_still_claims_its_key_for_a_peer_in_the_next_round() {
    let mut nodes = [ledger_with_expired(ANN), ledger(&[(20, Leave(ANN))])];
    TestRound::digest(&nodes, 0, None, Trust::Full).decision(&mut nodes[..1]);
    assert_eq!(restore(&mut nodes).as_deref(), Some(ANN));
}

/// The check after the end of the lease finds the peer's value.
#[test]
fn a_lock_that_a_peer_has_overwritten_before_it_ran_out_is_restored() {
    let mut nodes = [ledger_with_expired(ANN), ledger(&[(20, Leave(BOB))])];
    record_check(&mut nodes[0], 30, BOB, NOW);
    assert_eq!(restore(&mut nodes).as_deref(), Some(BOB));
}

/// The token is used again in a state that is not restored, so the master's copy is the only one.
#[test]
fn a_reused_token_stays_although_its_key_is_read_for_a_released_fence() {
    let releases = [(6, ReleaseFence(5)), (10, Take(ANN)), (11, Release(ANN))];
    assert_eq!(recover(&releases, &[], 10, Some(ANN)), None);
    assert_eq!(recover(&releases, &[(12, Oversize)], 10, Some(ANN)).as_deref(), Some(ANN));
}

/// The peer has overwritten the lock without knowing that it is one, and its value expires while the round waits.
#[test]
fn a_lease_that_stands_in_is_overwritten_although_the_later_state_has_expired_after_its_note() {
    let mut nodes = [ledger(&[(10, Take(ANN))]), ledger(&[(20, Leave(BOB))])];
    let mut round = TestRound::digest(&nodes, 0, None, Trust::Full);
    let mut claims = Vec::new();
    let mut locks = DigestSet::default();
    collect_unclaimed_locks(&nodes[0], &round.digests, &mut claims);
    locks.extend(claims);
    round.decision(&mut nodes[..1]);
    assert_eq!(round.value.as_deref(), Some(ANN));

    let peer = &mut nodes[1];
    apply_digests(peer, &round.digests, &round.cutoffs, round.trust, later());
    claim_locks(peer, &locks, &round.cutoffs, later());
    let steps = recovery_steps(peer, WritePhase::Restore, (&round.digests, &round.cutoffs, round.trust), later());
    let lease = Some((BOB.to_vec(), NOW.plus_ms(LEASE_MS)));
    assert_eq!(steps, [RecoveryStep { key: key(), number: 20, condition: Condition::Any, lease }]);
}

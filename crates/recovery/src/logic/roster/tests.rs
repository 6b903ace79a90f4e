use super::*;

/// Applies `edits` as `lua/roster.lua` does.
fn apply(fields: &mut BTreeMap<Vec<u8>, Vec<u8>>, edits: Vec<RosterEdit>) -> Roster {
    for RosterEdit { field, expected, new } in edits {
        assert_eq!(fields.remove(&field).unwrap_or_default(), expected);
        fields.extend((!new.is_empty()).then_some((field, new)));
    }
    fields.clone().into_iter().collect()
}

#[test]
fn a_silent_node_lowers_the_trust_in_fences_in_this_and_later_rounds() {
    let fields = &mut Default::default();
    let (round, edits) = Roster::default().start_round(("e1", false), &[], (900, 0), 0, 7);
    let roster = apply(fields, edits);
    let roster = apply(fields, roster.add_peers(&["b:1".into()]));
    let roster = apply(
        fields,
        vec![roster.set_node("a:1", NodeRecord { round: round.number, phase: Phase::Done, ..Default::default() })],
    );
    assert_eq!(roster.min_trusted_fence(), 0);
    let roster = apply(fields, roster.mark_gone(|node| node == "b:1"));
    assert!(roster.is_complete() && roster.min_trusted_fence() == 900);

    let (late, _) = roster.start_round(("e1", false), &[], (950, 0), 0, 7);
    assert!(late.is_late && late.first_fence == 900);
    assert!(!roster.start_round(("e1", true), &[], (950, 0), 0, 7).0.is_late, "a return starts afresh");
    let (next, edits) = roster.start_round(("e2", false), &[], (2000, 0), 0, 9);
    let roster = apply(fields, edits);
    assert!(!next.is_late && next.min_trusted_fence == 900 && roster.first_round_at_s() == Some(9));
    assert_eq!((roster.phase_of("a:1"), roster.phase_of("b:1")), (Some(Phase::Expected), None));
}

#[test]
fn a_round_does_not_wait_for_a_node_that_is_known_to_be_gone() {
    let fields = &mut Default::default();
    let roster = apply(fields, Roster::default().start_round(("e1", false), &[], (900, 0), 0, 7).1);
    let roster = apply(fields, roster.add_peers(&["a:1".into(), "b:1".into()]));
    let roster = apply(fields, roster.mark_gone(|node| node == "b:1"));
    assert_eq!((roster.phase_of("a:1"), roster.phase_of("b:1")), (Some(Phase::Expected), Some(Phase::Silent)));
}

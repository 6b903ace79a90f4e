use lockgate_resp::protocol::args::encode_command;

use super::*;
use crate::peers::NodeStatus;
use crate::peers::membership::Membership;
use crate::peers::signing::{MessageRecipient, SigningKey};

fn node_with_key(signing_key: SigningKey, id: &str, run_id: u64) -> Membership {
    let node = Membership::new(
        LocalNode {
            id: id.into(),
            run_id,
            started_at_ms: 17,
            address: "127.0.0.1:7379".into(),
            tls_address: "".into(),
            host_id: "".into(),
            url_db: 0,
            initial_db: 0,
            heartbeat_interval_ms: 1000,
            peer_timeout_ms: 3000,
        },
        signing_key,
        &[],
    );
    node.roster().begin_subscription(run_id);
    node.roster().on_subscribed(at(0));
    node
}

fn node(id: &str, run_id: u64) -> Membership {
    node_with_key(SigningKey::default(), id, run_id)
}

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime::default().plus_ms(ms)
}

const LOAD: NodeStatus = NodeStatus {
    awaited_keys: KeyMask(0b101),
    waiters: 2,
    renewed_locks: 1,
    fence_offset_us: 0,
    max_fence: 0,
    subscribed_event_mask: 0,
    keeps_leases: false,
    bound_ms: 0,
    has_common_roster: false,
    stored_detections: 0,
};

fn presence_of(node: &Membership, kind: &str) -> Vec<u8> {
    node.presence_message(kind, LOAD, &[], at(0))
}

/// Delivers `message` and all resulting introductions between the two nodes. Returns the number of introductions.
fn deliver(receiver: &Membership, sender: &Membership, message: &[u8], now: MonotonicTime) -> usize {
    match receiver.on_message(message, now) {
        NodeMessageAction::Introduce(recipient) => {
            1 + deliver(sender, receiver, &receiver.introduction_message(&recipient, LOAD, now), now)
        }
        _ => 0,
    }
}

fn names(node: &Membership) -> Vec<String> {
    node.peers().into_iter().map(|(id, _)| id.to_string()).collect()
}

/// Two nodes that know each other.
fn pair() -> (Membership, Membership) {
    let a = node("a", 1);
    let b = node("b", 1);
    assert_eq!(deliver(&a, &b, &presence_of(&b, "alive"), at(0)), 2);
    (a, b)
}

fn request_from(node: &Membership, to: &str) -> Vec<u8> {
    node.sign_rpc_message(Some(to), b"*1\r\n$3\r\nask\r\n").expect("it is known")
}

fn is_accepted(news: &NodeMessageAction<'_>) -> bool {
    matches!(news, NodeMessageAction::Rpc { .. })
}

#[test]
fn a_newcomer_announces_itself_and_is_answered() {
    let (a, b) = pair();
    assert_eq!((names(&a), names(&b)), (vec!["b".to_owned()], vec!["a".to_owned()]));
    assert_eq!(deliver(&a, &b, &presence_of(&b, "alive"), at(1005)), 0, "a known peer needs no introduction");
    let (_, peer) = &a.peers()[0];
    assert_eq!((peer.status.waiters, peer.status.renewed_locks, peer.started_at_ms), (2, 1, 17));
    assert_eq!((&*peer.address, peer.last_seen, peer.is_compatible), ("127.0.0.1:7379", at(1005), true));
    let newer = node("b", 2);
    deliver(&a, &newer, &presence_of(&newer, "alive"), at(1100));
    assert_eq!(a.on_message(&presence_of(&b, "alive"), at(1200)), NodeMessageAction::None);
    assert_eq!(a.peers()[0].1.run_id, 2, "messages from an earlier run are ignored");
    a.on_message(&presence_of(&b, "bye"), at(1300));
    assert_eq!(names(&a), ["b"]);
    a.on_message(&presence_of(&newer, "bye"), at(1300));
    assert!(a.is_alone());
}

/// A node that restarts with its clock set back is nobody's peer until its earlier run has timed out.
#[test]
fn fences_are_adopted_from_a_node_that_is_no_peer_yet() {
    let a = node("a", 1);
    let b = node("b", 1);
    let status = NodeStatus { fence_offset_us: 7, max_fence: 9, ..LOAD };
    a.on_message(&b.presence_message("alive", status, &[], at(0)), at(0));
    a.on_message(&presence_of(&b, "alive"), at(1));
    let (offset_us, fence) = a.roster().announced_fences();
    assert_eq!((a.is_alone(), offset_us, fence), (true, 7, 9));
}

#[test]
fn a_run_is_gone_only_if_one_with_a_higher_id_has_answered_since_the_failover() {
    let a = node("a", 1);
    let b = node("b", 5);
    deliver(&a, &b, &presence_of(&b, "alive"), at(0));
    let is_gone = |name| a.roster().is_gone(name, u64::MAX, at(1));
    assert_eq!(["b:4", "b:5", "b:6"].map(is_gone), [true, false, false]);
    a.roster().on_subscription_lost(at(1));
    assert!(!is_gone("b:4"));
    a.roster().begin_subscription(2);
    a.roster().on_subscribed(at(1));
    assert!(!is_gone("b:4"));
    deliver(&b, &a, &presence_of(&a, "alive"), at(1));
    assert!(is_gone("b:4"));
}

#[test]
fn a_recovery_waits_for_a_node_that_has_restarted_with_its_clock_set_back() {
    let local = node("a", 1);
    let earlier = node("b", 9);
    let restarted = node("b", 5);
    for sender in [&earlier, &restarted] {
        deliver(&local, sender, &presence_of(sender, "alive"), at(0));
    }
    assert_eq!(local.roster().lease_keepers(), ["b:5"]);
}

#[test]
fn a_recovery_does_not_wait_for_an_idle_peer_that_has_restarted_with_its_clock_set_back() {
    let local = node("a", 1);
    let earlier = node("b", 9);
    let restarted = node("b", 5);
    for sender in [&earlier, &restarted] {
        deliver(&local, sender, &presence_of(sender, "alive"), at(0));
    }
    assert!(local.roster().remove_dead_peers(at(3000)));
    deliver(&restarted, &local, &presence_of(&local, "alive"), at(3000));
    assert!(!local.roster().has_lease_keepers());
    local.roster().mark_lease_keeper("b");
    assert_eq!(local.roster().lease_keepers(), ["b:5"]);
}

#[test]
fn nodes_that_start_together_discover_each_other() {
    let a = node("a", 1);
    let b = node("b", 1);
    let from_a = presence_of(&a, "alive");
    let from_b = presence_of(&b, "alive");
    deliver(&a, &b, &from_b, at(0));
    deliver(&b, &a, &from_a, at(0));
    assert_eq!((names(&a).len(), names(&b).len()), (1, 1));
}

#[test]
fn a_node_declared_dead_can_rejoin() {
    let (a, b) = pair();
    assert!(a.roster().remove_dead_peers(at(3000)) && a.is_alone());
    assert_eq!(
        deliver(&a, &b, &presence_of(&b, "alive"), at(3500)),
        2,
        "b still knows a and must introduce itself again"
    );
    assert_eq!(names(&a), ["b"]);
    assert!(
        is_accepted(&a.on_message(&request_from(&b, "a"), at(3600)))
            && is_accepted(&b.on_message(&request_from(&a, "b"), at(3600)))
    );
}

#[test]
fn a_silent_node_is_lost_until_it_returns_or_half_an_hour_has_passed() {
    let (a, b) = pair();
    a.roster().remove_dead_peers(at(3000));
    assert_eq!([1_802_999, 1_803_000].map(|ms| a.roster().dead_peer_count(at(ms))), [1, 0]);
    deliver(&a, &b, &presence_of(&b, "alive"), at(3500));
    assert_eq!(a.roster().dead_peer_count(at(3500)), 0);
    a.on_message(&presence_of(&b, "bye"), at(4000));
    a.roster().remove_dead_peers(at(9000));
    assert!(a.is_alone() && a.roster().dead_peer_count(at(9000)) == 0, "a shutdown is no loss");
}

#[test]
fn a_message_with_another_secret_is_ignored() {
    let a = node("a", 1);
    let b = node_with_key(SigningKey::from_secret(b"other"), "b", 1);
    a.on_message(&presence_of(&a, "alive"), at(0));
    assert_eq!(a.on_message(&presence_of(&b, "alive"), at(1000)), NodeMessageAction::Announce, "so b sees it too");
    assert_eq!(a.on_message(&presence_of(&b, "alive"), at(1000)), NodeMessageAction::None);
    assert!(a.is_alone());
    assert!(!a.roster().knows_all_peers(at(3000)), "a message failed verification recently");
    assert!(a.roster().knows_all_peers(at(4000)));
}

#[test]
fn replayed_messages_are_ignored() {
    let a = node("a", 1);
    let b = node("b", 1);
    let NodeMessageAction::Introduce(recipient) = b.on_message(&presence_of(&a, "alive"), at(0)) else {
        panic!("it answers")
    };
    let met = b.introduction_message(&recipient, LOAD, at(0));
    deliver(&a, &b, &met, at(0));
    let recorded = [presence_of(&b, "alive"), request_from(&b, "a"), presence_of(&b, "bye")];
    assert_eq!(a.on_message(&recorded[0], at(10)), NodeMessageAction::None);
    assert!(is_accepted(&a.on_message(&recorded[1], at(20))));
    for message in &recorded[..2] {
        assert_eq!(a.on_message(message, at(500)), NodeMessageAction::None, "a replay is ignored");
    }
    assert_eq!(a.peers()[0].1.last_seen, at(20), "a replay is not a sign of life");
    a.on_message(&recorded[2], at(600));
    assert!(a.is_alone());
    // Replays must not revive the departed node.
    for message in recorded.iter().chain([&met]) {
        assert!(!is_accepted(&a.on_message(message, at(700))));
    }
    assert!(a.is_alone());
    // Overflow the map of departed nodes.
    for number in 0..2 * PEERS_MAX {
        let other = node(&format!("n{number}"), 1);
        deliver(&a, &other, &presence_of(&other, "alive"), at(2000 * number as u64));
        a.on_message(&presence_of(&other, "bye"), at(2000 * number as u64));
    }
    assert!(a.roster().departed_peer_sequences.len() <= PEERS_MAX);
    a.on_message(&met, at(9_000_000));
    assert!(a.is_alone());
    // A restarted node with the same ID also rejects the replays.
    let later = node("a", 9);
    for message in &recorded {
        assert!(!is_accepted(&later.on_message(message, at(800))));
    }
    assert!(later.is_alone());
}

#[test]
fn messages_missed_while_unsubscribed_cannot_be_replayed() {
    let (a, b) = pair();
    let c = node("c", 1);
    deliver(&c, &b, &presence_of(&b, "alive"), at(0));
    a.roster().on_subscription_lost(MonotonicTime::default());
    let missed = [presence_of(&b, "alive"), request_from(&b, "a"), presence_of(&b, "bye")];
    a.roster().begin_subscription(500);
    a.roster().on_subscribed(at(1000));
    let heard = a.peers()[0].1.last_seen;
    for message in &missed {
        assert!(!is_accepted(&a.on_message(message, at(1100))));
    }
    assert_eq!((names(&a), a.peers()[0].1.last_seen), (vec!["b".to_owned()], heard));
    // The live peer answers a new announcement.
    let announced = presence_of(&a, "alive");
    assert_eq!(deliver(&b, &a, &announced, at(1200)), 1);
    assert!(is_accepted(&a.on_message(&request_from(&b, "a"), at(1300))));
    // A message for one node is ignored by another.
    assert_eq!(c.on_message(&request_from(&b, "a"), at(1300)), NodeMessageAction::None);
}

#[test]
fn peers_time_out_only_while_subscribed() {
    let (a, b) = pair();
    a.on_message(&presence_of(&b, "alive"), at(100));
    assert_eq!(a.roster().next_peer_timeout(), Some(at(3100)));
    assert!(!a.roster().remove_dead_peers(at(3099)));
    assert_eq!(names(&a), ["b"]);
    // The link is lost and restored.
    a.roster().on_subscription_lost(MonotonicTime::default());
    assert!(!a.roster().remove_dead_peers(at(9000)));
    a.roster().on_subscribed(at(9000));
    assert!(!a.roster().remove_dead_peers(at(11_999)));
    assert_eq!(names(&a), ["b"]);
    assert!(!a.roster().take_queue_cleanup_flag());
    assert!(a.roster().remove_dead_peers(at(12_000)));
    assert!(a.is_alone() && a.roster().take_queue_cleanup_flag());
}

#[test]
fn a_heartbeat_request_is_taken_once() {
    let a = node("a", 1);
    assert!(!a.take_heartbeat_request());
    a.request_heartbeat();
    assert!(a.take_heartbeat_request() && !a.take_heartbeat_request());
}

#[test]
fn a_duplicate_id_is_reported_only_after_a_live_reply() {
    let namesake = node("a", 2);
    let later = node("a", 9);
    let a = node("a", 1);
    let reported_duplicate = |node: &Membership| node.roster().reported_duplicate_run_id;
    let alive = presence_of(&namesake, "alive");
    assert!(matches!(a.on_message(&alive, at(1)), NodeMessageAction::Introduce(_)), "the sender is challenged");
    assert_eq!(reported_duplicate(&a), 0, "the message may be a replay");
    let announcement = presence_of(&a, "alive");
    let NodeMessageAction::Introduce(recipient) = namesake.on_message(&announcement, at(2)) else {
        panic!("it answers")
    };
    let met = namesake.introduction_message(&recipient, LOAD, at(2));
    a.on_message(&met, at(2));
    assert_eq!(reported_duplicate(&a), 2);
    // The reply was addressed to an earlier run of this node.
    later.on_message(&met, at(3));
    assert_eq!(reported_duplicate(&later), 0);
    assert!(a.is_alone() && later.is_alone(), "a duplicate ID is not a peer");
}

#[test]
fn receiving_its_own_message_proves_that_a_node_can_publish() {
    let namesake = node("a", 2);
    let a = node("a", 1);
    assert!(!a.roster().can_reach_peers(at(0)));
    a.on_message(&presence_of(&namesake, "alive"), at(1));
    assert!(!a.roster().can_reach_peers(at(1)), "the message came from another run");
    a.on_message(&presence_of(&a, "alive"), at(2));
    assert!(a.roster().can_reach_peers(at(2)) && !a.roster().knows_all_peers(at(2)) && a.is_alone());
    assert!(
        a.roster().knows_all_peers(at(3000)) && a.roster().can_reach_peers(at(60_000)),
        "a lone node needs only one echo"
    );
    let b = node("b", 1);
    deliver(&a, &b, &presence_of(&b, "alive"), at(60_000));
    assert!(!a.roster().can_reach_peers(at(60_000)), "a node with peers needs a recent echo");
    a.on_message(&presence_of(&a, "alive"), at(60_000));
    assert!(a.roster().can_reach_peers(at(60_000)) && !a.roster().can_reach_peers(at(63_000)));
    a.roster().begin_subscription(99);
    assert!(!a.roster().can_reach_peers(at(60_001)));
}

#[test]
fn the_latest_of_two_leaders_wins() {
    let a = node("a", 1);
    let b = node("b", 1);
    let c = node("c", 1);
    a.on_message(&presence_of(&a, "alive"), at(0));
    assert_eq!(a.roster().leader(at(0)).as_deref(), Some("a"), "a lone node leads");
    b.roster().set_leader_until(Some(at(3000)), at(0));
    deliver(&a, &b, &presence_of(&b, "alive"), at(10));
    assert_eq!(a.roster().leader(at(10)).as_deref(), Some("b"));
    assert!(a.leadership_status(at(10)).peer_is_leader && !a.roster().take_queue_cleanup_flag());
    c.roster().set_leader_until(Some(at(9000)), at(3100));
    deliver(&a, &c, &c.presence_message("alive", LOAD, &[], at(3100)), at(3100));
    assert_eq!(a.roster().leader(at(3100)).as_deref(), Some("c"), "the latest leader wins");
    a.on_message(&b.presence_message("alive", LOAD, &[], at(3200)), at(3200));
    assert_eq!(a.roster().leader(at(3200)).as_deref(), Some("c"), "an expired leader stops claiming leadership");
    assert!(a.roster().set_leader_until(Some(at(6000)), at(3300)));
    assert_eq!(a.roster().leader(at(3300)).as_deref(), Some("a"));
    assert!(!a.roster().set_leader_until(Some(at(7000)), at(3400)));
    assert!(a.leadership_status(at(3400)).is_leader);
    assert_eq!(a.roster().leader(at(7000)).as_deref(), Some("c"));
}

#[test]
fn a_new_introduction_keeps_the_leadership_start_time() {
    let (a, b) = pair();
    b.roster().set_leader_until(Some(at(60_000)), at(0));
    a.on_message(&b.presence_message("alive", LOAD, &[], at(10)), at(10));
    a.roster().on_subscription_lost(MonotonicTime::default());
    a.roster().begin_subscription(500);
    a.roster().on_subscribed(at(1000));
    deliver(&b, &a, &presence_of(&a, "alive"), at(1200));
    let (_, peer) = &a.peers()[0];
    assert_eq!((peer.last_seen, peer.leader_since), (at(1200), Some(at(10))));
}

#[test]
fn a_node_with_an_incompatible_format_is_marked() {
    let a = node("a", 1);
    let seal = SigningKey::default();
    let mut body = Vec::new();
    encode_command(&["meet", "format", "6", "reads", "6", "and", "more", "knows", "1", "odd one out"], &mut body);
    let subscription_id = a.roster().subscription_id;
    let to = Some(MessageRecipient { id: "a", subscription_id });
    let envelope = MessageEnvelope { from: "new", run_id: 1, subscription_id: 1, sequence: 1, to, body: &body };
    assert_eq!(a.on_message(&seal.sign(&envelope), at(0)), NodeMessageAction::None);
    assert!(!a.peers()[0].1.is_compatible);
    assert_eq!(a.on_message(b"unsigned", at(0)), NodeMessageAction::Announce);
    let wrong_subscription = Some(MessageRecipient { id: "a", subscription_id: subscription_id + 1 });
    for odd in [
        MessageEnvelope { from: "", ..envelope.clone() },
        MessageEnvelope { from: "con\ntrol", ..envelope.clone() },
        MessageEnvelope { from: &"x".repeat(300), ..envelope.clone() },
        MessageEnvelope { from: "other", to: wrong_subscription, ..envelope.clone() },
        MessageEnvelope { from: "other", to: None, ..envelope.clone() },
        MessageEnvelope { from: "other", body: b"", ..envelope.clone() },
    ] {
        assert_eq!(a.on_message(&seal.sign(&odd), at(0)), NodeMessageAction::None, "{odd:?}");
    }
    for odd in [&b""[..], b"*1\r\n$5\r\nalive\r\n", b"*9\r\n", b"hello"] {
        assert_eq!(a.on_message(odd, at(0)), NodeMessageAction::None);
    }
    assert_eq!(names(&a), ["new"]);
}

#[test]
fn one_heartbeat_introduces_a_node_to_those_that_it_names_and_only_once() {
    let [a, b, c, d] = ["a", "b", "c c", "d"].map(|id| node(id, 1));
    let introductions = [&b, &c].map(|peer| match a.on_message(&presence_of(peer, "alive"), at(0)) {
        NodeMessageAction::Introduce(introduction) => introduction,
        other => panic!("{other:?}"),
    });
    let heartbeat = a.presence_message("alive", LOAD, &introductions, at(0));
    for peer in [&b, &c] {
        assert_eq!(deliver(peer, &a, &heartbeat, at(0)), 1);
        assert_eq!(names(peer), ["a"]);
    }
    d.on_message(&heartbeat, at(0));
    assert!(names(&d).is_empty());

    let request = a.sign_rpc_message(None, b"*1\r\n$3\r\nask\r\n").unwrap();
    assert_eq!([&b, &b, &c, &d].map(|peer| is_accepted(&peer.on_message(&request, at(0)))), [true, false, true, false]);

    b.on_message(&presence_of(&a, "bye"), at(0));
    c.roster().begin_subscription(9);
    for peer in [&b, &c] {
        peer.on_message(&heartbeat, at(0));
        assert!(!peer.roster().has_met("a", 1), "a replay");
    }
}

#[test]
fn a_peer_has_the_format_that_it_writes() {
    let a = node("a", 1);
    let b = node("b", 1);
    deliver(&a, &b, &presence_of(&b, "alive"), at(0));
    let mut body = Vec::new();
    encode_command(&["meet", "format", "1", "reads", "1", "knows", "1"], &mut body);
    let to = Some(MessageRecipient { id: "a", subscription_id: a.roster().subscription_id });
    let envelope = MessageEnvelope { from: "old", run_id: 1, subscription_id: 1, sequence: 1, to, body: &body };
    a.on_message(&SigningKey::default().sign(&envelope), at(0));
    let formats: Vec<_> = a.peers().iter().map(|(_, peer)| (peer.format_version, peer.is_compatible)).collect();
    assert_eq!(formats, [(5, true), (1, false)]);
}

#[test]
fn peers_and_introductions_are_bounded() {
    let a = node("a", 1);
    let mut introductions = 0;
    for number in 0..2 * PEERS_MAX {
        let other = node(&format!("n{number}"), 1);
        introductions += deliver(&a, &other, &presence_of(&other, "alive"), at(0));
    }
    assert_eq!(a.peers().len(), PEERS_MAX);
    assert_eq!(introductions, 2 * PEERS_MAX);
}

fn short_heartbeat_of(node: &Membership, status: NodeStatus) -> Vec<u8> {
    node.short_heartbeat(status, at(0)).expect("nothing has changed")
}

/// Two nodes that know each other, of which `b` has received its own announcement.
fn settled_pair() -> (Membership, Membership) {
    let (a, b) = pair();
    let announcement = presence_of(&b, "alive");
    [&a, &b].iter().for_each(|node| _ = node.on_message(&announcement, at(0)));
    (a, b)
}

#[test]
fn a_short_heartbeat_keeps_its_sender_alive_once_and_carries_the_highest_fence() {
    let (a, b) = settled_pair();
    let heartbeat = short_heartbeat_of(&b, NodeStatus { max_fence: 9, ..LOAD });
    assert_eq!(heartbeat.len(), 41);
    for now in [at(2000), at(2500)] {
        assert_eq!([&a, &b].map(|node| node.on_short_message(&heartbeat, now)), [const { NodeMessageAction::None }; 2]);
    }
    assert_eq!((a.peers()[0].1.last_seen, a.roster().announced_fences().1), (at(2000), 9));
    assert!(b.roster().can_reach_peers(at(4000)));
}

#[test]
fn a_heartbeat_is_whole_after_a_change_and_during_a_rotation_of_the_secret() {
    let (_, b) = settled_pair();
    assert_eq!(b.short_heartbeat(NodeStatus { waiters: 3, ..LOAD }, at(0)), None);
    b.rotate_signing_key(SigningKey::from_secret(b"new"));
    assert_eq!(b.short_heartbeat(LOAD, at(0)), None);
    b.drop_previous_signing_key();
    short_heartbeat_of(&b, LOAD);
    b.roster().begin_subscription(5);
    assert_eq!(b.short_heartbeat(LOAD, at(0)), None);
}

#[test]
fn a_node_asks_for_an_announcement_that_it_has_missed_or_forgotten() {
    for is_forgotten in [false, true] {
        let (a, b) = settled_pair();
        let status = NodeStatus { waiters: if is_forgotten { LOAD.waiters } else { 3 }, ..LOAD };
        b.presence_message("alive", status, &[], at(0));
        assert_eq!(a.roster().remove_dead_peers(at(if is_forgotten { 3000 } else { 0 })), is_forgotten);
        let NodeMessageAction::RequestAnnouncement { digest } =
            a.on_short_message(&short_heartbeat_of(&b, status), at(3000))
        else {
            panic!("the heartbeat was accepted");
        };
        let request = a.sign_short(ShortMessage::AnnouncementRequest { digest });
        assert_eq!(a.on_short_message(&request, at(3000)), NodeMessageAction::None);
        assert_eq!(b.on_short_message(&request, at(3000)), NodeMessageAction::Announce);
        deliver(&a, &b, &b.presence_message("alive", status, &[], at(0)), at(3000));
        assert_eq!(a.peers()[0].1.status.waiters, status.waiters);
    }
}

#[test]
fn a_damaged_short_heartbeat_has_no_effect() {
    let (a, b) = settled_pair();
    let heartbeat = short_heartbeat_of(&b, LOAD);
    let mut actions = Vec::new();
    for at_byte in 0..heartbeat.len() {
        let mut changed = heartbeat.clone();
        changed[at_byte] ^= 1;
        for message in [&changed[..], &heartbeat[..at_byte]] {
            let action = a.on_short_message(message, at(2000));
            actions.extend((action != NodeMessageAction::None).then(|| format!("{action:?}")));
        }
    }
    assert_eq!(actions, ["Announce"], "only the first rejection is answered");
    assert_eq!(a.peers()[0].1.last_seen, at(0));
}

//! Tests that the connection state follows the replies, not the commands sent.

use std::mem::take;

use super::frames::{FrameEndAction, FrameRoute};
use super::*;
use lockgate_core::domain::Db;
use lockgate_resp::commands::SubscriptionKind;
use lockgate_resp::protocol::reply::{ReplyScanner, ReplySummary};
use lockgate_upstream::connect::Credentials;

impl PartialEq for FrameEndAction {
    fn eq(&self, other: &Self) -> bool {
        format!("{self:?}") == format!("{other:?}")
    }
}

impl std::fmt::Debug for SessionChange {
    /// Omits passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            SessionChange::Db(_) => "Db",
            SessionChange::Identity(_) => "Identity",
            SessionChange::Hello { .. } => "Hello",
            SessionChange::Reset => "Reset",
        })
    }
}

fn channels(kind: SubscriptionKind, channel_count: usize) -> ExpectedReply {
    CommandEffect::Channels(SubscriptionCommand { kind, channel_count, acks_received: 0 }).into()
}

fn head(frame: &str) -> ReplySummary {
    ReplyScanner::new().next(frame.as_bytes()).expect("valid RESP").1.expect("a complete frame")
}

/// Feeds `frame` to the state machine, with `|` standing for CR LF.
fn receive(state: &mut ConnectionState, frame: &str) -> (FrameRoute, FrameEndAction) {
    let head = head(&frame.replace('|', "\r\n"));
    let route = state.route_frame(head.type_byte, &head.text_prefix);
    (route, state.on_frame(&head))
}

fn assert_forwarded(state: &mut ConnectionState, frame: &str) {
    assert_eq!(receive(state, frame), (FrameRoute::Forward, FrameEndAction::Nothing), "{frame}");
}

fn ack(state: &mut ConnectionState, word: &str, count: u64) {
    assert_forwarded(state, &format!("*3|${}|{word}|$1|c|:{count}|", word.len()));
}

fn select(db: Db) -> CommandEffect {
    CommandEffect::StateChange(StateChange::Session(SessionChange::Db(db)))
}

fn auth(user: &str) -> CommandEffect {
    let credentials = Credentials { user: Some(user.into()), password: b"secret".to_vec() };
    CommandEffect::StateChange(StateChange::Session(SessionChange::Identity(credentials)))
}

/// Queues `entries` in a transaction and sends `EXEC`.
fn transaction(entries: Vec<CommandEffect>) -> ConnectionState {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(ExpectedReply::Multi);
    assert_forwarded(&mut state, "+OK|");
    for entry in entries {
        state.expect_reply(entry.into());
        assert_forwarded(&mut state, "+QUEUED|");
    }
    state.expect_reply(ExpectedReply::Exec);
    state
}

#[test]
fn wrong_credentials_are_reported_inside_a_transaction() {
    let mut state = ConnectionState::new(Resp::V2);
    let names =
        |wrong: Vec<Credentials>| wrong.into_iter().filter_map(|credentials| credentials.user).collect::<Vec<_>>();
    state.expect_reply(auth("ann").into());
    assert_forwarded(&mut state, "-WRONGPASS invalid username-password pair|");
    state.expect_reply(auth("bob").into());
    assert_forwarded(&mut state, "-ERR wrong number of arguments|");
    assert_eq!(names(take(&mut state.session_changes.wrong_credentials)), [b"ann"]);
    let mut state = transaction(vec![auth("eve"), CommandEffect::None]);
    state.on_exec_header(Some(2));
    assert_forwarded(&mut state, "-WRONGPASS invalid username-password pair|");
    assert_forwarded(&mut state, "+OK|");
    assert_eq!(names(take(&mut state.session_changes.wrong_credentials)), [b"eve"]);
}

#[test]
fn a_change_applies_only_after_a_successful_reply() {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(select(5).into());
    state.expect_reply(auth("boss").into());
    assert!(
        take(&mut state.session_changes.accepted).is_empty() && !state.has_only_stateless_pending(),
        "neither is known yet"
    );
    assert_forwarded(&mut state, "-ERR DB index is out of range|");
    assert!(take(&mut state.session_changes.accepted).is_empty(), "a rejected command changes nothing");
    assert_forwarded(&mut state, "+OK|");
    assert!(
        matches!(&take(&mut state.session_changes.accepted)[..], [SessionChange::Identity(credentials)] if credentials.user.as_deref() == Some(b"boss"))
    );
    assert!(state.has_only_stateless_pending() && state.has_no_pending());
    assert_eq!(state.required_cleanup(), LinkCleanup::Reset);
}

#[test]
fn a_queued_change_applies_with_its_exec_element() {
    let mut state = transaction(vec![CommandEffect::None, select(3), select(99), CommandEffect::None, select(4)]);
    assert!(state.is_multi && take(&mut state.session_changes.accepted).is_empty());
    assert_eq!((state.transaction.len, state.transaction.stateful_count()), (5, 3));
    assert!(state.must_parse_exec_reply());
    state.on_exec_header(Some(5));
    assert!(!state.is_multi && !state.has_no_pending() && !state.is_between_replies());
    for element in [":1|", "+OK|", "-ERR DB index is out of range|", "$1|v|"] {
        assert_forwarded(&mut state, element);
    }
    assert_eq!(take(&mut state.session_changes.accepted), [SessionChange::Db(3)]);
    assert_forwarded(&mut state, "+OK|");
    assert_eq!(take(&mut state.session_changes.accepted), [SessionChange::Db(4)]);
    assert!(state.has_no_pending() && state.is_stateless());
}

#[test]
fn a_transaction_that_does_not_run_changes_nothing() {
    for ends in ["*-1|", "-EXECABORT Transaction discarded because of previous errors.|"] {
        let mut state = transaction(vec![select(3), CommandEffect::StateChange(StateChange::Watch)]);
        if ends.starts_with('*') {
            state.on_exec_header(None);
        } else {
            assert_forwarded(&mut state, ends);
        }
        assert!(take(&mut state.session_changes.accepted).is_empty() && state.is_stateless(), "{ends}");
    }
    let mut state = transaction(vec![]);
    // An error other than `EXECABORT` leaves the transaction open.
    assert_forwarded(&mut state, "-ERR wrong number of arguments for 'exec' command|");
    assert!(state.is_multi && !state.is_stateless());
    state.expect_reply(ExpectedReply::Discard);
    assert_forwarded(&mut state, "+OK|");
    assert!(!state.is_multi && state.is_stateless());
}

#[test]
fn a_watch_lasts_until_exec_discard_or_unwatch() {
    let watches = || {
        let mut state = ConnectionState::new(Resp::V2);
        state.expect_reply(CommandEffect::StateChange(StateChange::Watch).into());
        assert_forwarded(&mut state, "+OK|");
        assert!(state.modes.is_watching_keys && !state.is_stateless());
        state
    };
    let mut state = watches();
    state.expect_reply(CommandEffect::StateChange(StateChange::Unwatch).into());
    assert_forwarded(&mut state, "+OK|");
    assert!(state.is_stateless());
    let mut state = watches();
    state.expect_reply(ExpectedReply::Multi);
    assert_forwarded(&mut state, "+OK|");
    state.expect_reply(ExpectedReply::Exec);
    state.on_exec_header(Some(0));
    assert!(state.is_stateless());
}

#[test]
fn channel_and_pattern_counts_are_derived_from_their_sum() {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(channels(SubscriptionKind::Channel, 3));
    state.expect_reply(channels(SubscriptionKind::Pattern, 2));
    state.expect_reply(channels(SubscriptionKind::Shard, 1));
    // One of the channels was named twice, so the count repeats.
    for count in [1, 2, 2] {
        assert!(!state.is_stateless());
        ack(&mut state, "subscribe", count);
    }
    assert_eq!(state.modes.subscription_counts, [2, 0, 0]);
    ack(&mut state, "psubscribe", 3);
    ack(&mut state, "psubscribe", 4);
    ack(&mut state, "ssubscribe", 1);
    assert_eq!(state.modes.subscription_counts, [2, 2, 1]);
    assert!(state.has_no_pending() && state.modes.is_pubsub_only());
    // A pub/sub message does not count as a reply.
    state.expect_reply(ExpectedReply::Stateless(1));
    assert_forwarded(&mut state, "*3|$7|message|$1|c|$2|hi|");
    assert!(!state.has_no_pending());
    assert_forwarded(&mut state, "*2|$4|pong|$0||");
    assert!(state.has_no_pending());
    // `UNSUBSCRIBE` without names gets one acknowledgement per subscribed channel.
    state.expect_reply(channels(SubscriptionKind::Channel, 0));
    ack(&mut state, "unsubscribe", 3);
    assert!(!state.has_no_pending());
    ack(&mut state, "unsubscribe", 2);
    assert_eq!((state.modes.subscription_counts, state.has_no_pending()), ([0, 2, 1], true));
    // Without subscriptions there is still one acknowledgement.
    state.expect_reply(channels(SubscriptionKind::Channel, 0));
    ack(&mut state, "unsubscribe", 2);
    assert!(state.has_no_pending());
    // The upstream ends a shard subscription by itself when its slot moves.
    unsolicited_ack(&mut state, "sunsubscribe", 0);
    assert_eq!(state.modes.subscription_counts, [0, 2, 0]);
    state.expect_reply(channels(SubscriptionKind::Pattern, 2));
    ack(&mut state, "punsubscribe", 1);
    ack(&mut state, "punsubscribe", 0);
    assert!(state.is_stateless());
    assert_eq!(state.required_cleanup(), LinkCleanup::Reset);
}

fn unsolicited_ack(state: &mut ConnectionState, word: &str, count: u64) {
    state.modes.resp = Resp::V3;
    assert_forwarded(state, &format!(">3|${}|{word}|$1|c|:{count}|", word.len()));
    state.modes.resp = Resp::V2;
}

#[test]
fn a_refused_subscription_is_one_error_and_no_channel() {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(channels(SubscriptionKind::Channel, 3));
    assert_forwarded(&mut state, "-NOPERM No permissions to access a channel|");
    assert!(state.is_stateless());
}

#[test]
fn replies_suppressed_by_client_reply_are_dropped() {
    let mut state = ConnectionState::new(Resp::V2);
    state.modes.set_reply_mode(ReplyMode::Off);
    state.expect_reply(ExpectedReply::Stateless(1));
    assert_eq!(receive(&mut state, "+OK|").0, FrameRoute::Drop);
    state.modes.set_reply_mode(ReplyMode::Skip);
    assert!(!state.modes.replies_enabled(), "SKIP changes nothing while replies are off");
    state.modes.set_reply_mode(ReplyMode::On);
    state.modes.set_reply_mode(ReplyMode::Skip);
    state.expect_reply(ExpectedReply::Stateless(1));
    assert_eq!(state.stateless_replies_ahead(), 0, "every reply must be inspected");
    assert_eq!(receive(&mut state, "+OK|").0, FrameRoute::Drop);
    assert!(state.modes.replies_enabled() && state.is_stateless(), "SKIP is for one command");
    state.modes.set_reply_mode(ReplyMode::Off);
    state.expect_reply(CommandEffect::StateChange(StateChange::Session(SessionChange::Reset)).into());
    assert_eq!(receive(&mut state, "+RESET|").0, FrameRoute::Forward, "RESET ends it, and is answered");
    assert!(state.modes.replies_enabled());
}

#[test]
fn stateless_replies_skip_inspection_unless_pushes_can_interleave() {
    let mut state = ConnectionState::new(Resp::V2);
    (0..5).for_each(|_| state.expect_reply(ExpectedReply::Stateless(1)));
    assert_eq!(state.stateless_replies_ahead(), 5);
    state.on_stateless_replies(3);
    assert_eq!(state.stateless_replies_ahead(), 2);
    state.modes.resp = Resp::V3;
    assert_eq!(state.stateless_replies_ahead(), 0, "a push may come between");
    state.modes.resp = Resp::V2;
    state.on_stateless_replies(2);
    assert!(state.has_no_pending());
}

#[test]
fn an_unknown_command_prevents_link_reuse_unless_the_upstream_lacks_it() {
    for (reply, cleanup) in [
        ("-ERR unknown command 'x'|", LinkCleanup::NotNeeded),
        ("-ERR not now|", LinkCleanup::Close),
        ("+OK|", LinkCleanup::Close),
    ] {
        let mut state = ConnectionState::new(Resp::V2);
        state.expect_reply(CommandEffect::StateChange(StateChange::Unknown).into());
        assert_forwarded(&mut state, reply);
        assert_eq!(
            (state.required_cleanup(), state.is_stateless()),
            (cleanup, cleanup == LinkCleanup::NotNeeded),
            "{reply}"
        );
    }
}

#[test]
fn reset_restores_the_default_state() {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(channels(SubscriptionKind::Channel, 1));
    ack(&mut state, "subscribe", 1);
    state.expect_reply(CommandEffect::StateChange(StateChange::Monitor).into());
    assert_forwarded(&mut state, "+OK|");
    assert!(state.modes.is_monitor && state.modes.is_subscribed());
    assert_forwarded(&mut state, "+1339518083.107412 [0 127.0.0.1:60866] \"GET\" \"k\"|");
    state.expect_reply(CommandEffect::StateChange(StateChange::Session(SessionChange::Reset)).into());
    assert_forwarded(&mut state, "+RESET|");
    assert!(state.is_stateless());
    assert_eq!(take(&mut state.session_changes.accepted), [SessionChange::Reset]);
    assert_eq!(state.required_cleanup(), LinkCleanup::Close, "RESET does not end a monitor of every server");
}

#[test]
fn a_repeated_monitor_gets_a_reply_only_on_error() {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(CommandEffect::StateChange(StateChange::Monitor).into());
    assert_forwarded(&mut state, "+OK|");
    for refusal in [None, Some("-NOPERM no|")] {
        state.expect_error_or_nothing();
        state.expect_reply(ExpectedReply::Stateless(1));
        if let Some(refusal) = refusal {
            assert_forwarded(&mut state, refusal);
        }
        assert!(!state.can_route_by_type_byte(b'-') || refusal.is_some());
        assert_eq!(
            receive(&mut state, "-ERR syntax error|"),
            (FrameRoute::Drop, FrameEndAction::Nothing),
            "the marker reply is dropped"
        );
        assert!(!state.has_no_pending(), "the command behind it is still to be answered");
        assert_forwarded(&mut state, "+PONG|");
        assert!(state.has_no_pending());
    }
}

#[test]
fn a_link_that_used_tracking_is_never_reused() {
    for end in [StateChange::TrackingOff, StateChange::Session(SessionChange::Reset)] {
        let mut state = ConnectionState::new(Resp::V3);
        state.expect_reply(
            CommandEffect::StateChange(StateChange::Tracking { redirect: Some(7), is_noloop: true, is_optin: false })
                .into(),
        );
        assert_forwarded(&mut state, "-ERR no|");
        assert!(state.is_stateless() && !state.modes.is_tracking);
        state.expect_reply(
            CommandEffect::StateChange(StateChange::Tracking { redirect: Some(7), is_noloop: true, is_optin: false })
                .into(),
        );
        assert_forwarded(&mut state, "+OK|");
        assert!(state.modes.is_tracking && state.modes.redirect == Some(7));
        state.expect_reply(CommandEffect::StateChange(end).into());
        assert_forwarded(&mut state, "+OK|");
        assert!(!state.modes.is_tracking && state.modes.redirect.is_none());
        assert!(!state.is_stateless() && state.modes.has_unresettable_state);
        assert_eq!(state.required_cleanup(), LinkCleanup::Close, "the upstream remembers tracked keys");
    }
}

#[test]
fn raw_mode_starts_only_if_the_command_succeeds() {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(ExpectedReply::Raw);
    assert!(!state.try_enter_raw_mode(b'-'), "it is refused");
    assert_forwarded(&mut state, "-NOPERM no|");
    state.expect_reply(ExpectedReply::Raw);
    state.expect_reply(ExpectedReply::Stateless(1));
    assert!(state.try_enter_raw_mode(b'+') && state.modes.is_raw_stream);
    assert_eq!(state.required_cleanup(), LinkCleanup::Close);
}

#[test]
fn internal_replies_are_replaced_captured_or_dropped() {
    let mut state = ConnectionState::new(Resp::V2);
    state.expect_reply(ExpectedReply::Replace(b"-ERR ours|"[..].into()));
    assert_eq!(receive(&mut state, "-ERR theirs|"), (FrameRoute::Drop, FrameEndAction::Send(b"-ERR ours|"[..].into())));
    state.expect_reply(ExpectedReply::Capture);
    assert_eq!(state.route_frame(b'$', b"x"), FrameRoute::Capture);
    state.on_frame(&head("$1\r\nx\r\n"));
    state.expect_reply(ExpectedReply::Ignore);
    assert_eq!(receive(&mut state, ":0|"), (FrameRoute::Drop, FrameEndAction::Nothing));
    assert!(state.has_no_pending());
}

use lockgate_telemetry::events::EventClient;

use super::LockCallOutcome::{Cancelled, Granted, Refused, TimedOut};
use super::*;

const TOKEN: &str = "0123456789abcdef";
const SWEEP_MS: u64 = 500;
/// The connections from this one on lead to the second node.
const REMOTE: u64 = 10;
/// This connection is in `BLPOP` between its calls.
const BLOCKED: u64 = 9;

/// Its connection, its start and end in ms, and its outcome.
type Call = (u64, u64, u64, LockCallOutcome);

#[derive(Default)]
struct Recorder(Mutex<Vec<String>>);

impl Listener for Recorder {
    fn on_event(&self, event: &Event<'_>, _at: MonotonicTime) {
        match event {
            Event::WaitEnded(wait) => self.0.lock().push(format!("{:?} {}", wait.outcome, wait.waited_us / 1000)),
            Event::Refused { .. } => self.0.lock().push("refused".to_owned()),
            _ => {}
        }
    }
}

/// The events of `calls` on two nodes, whose reports arrive every `delay_ms`. `owner` gets the start of a call.
fn run(owner: impl Fn(u64) -> String, is_library: bool, calls: &[Call], delay_ms: u64) -> String {
    let nodes = [Waits::default(), Waits::default()];
    let recorder = Recorder::default();
    let keys = [LockKey::new(0, b"k")];
    let at = |ms| MonotonicTime::default().plus_ms(ms);
    let node_of = |connection| usize::from(connection >= REMOTE);
    let last_ms = calls.last().unwrap().2;
    for ms in 0..last_ms + 4 * SILENCE_MAX_MS {
        for &(connection, start_ms, end_ms, outcome) in calls.iter().filter(|call| ms == call.1 || ms == call.2) {
            let waits = &nodes[node_of(connection)];
            let owner = owner(start_ms);
            let call = TrackedCall {
                keys: &keys,
                owner: owner.as_bytes(),
                is_library,
                client: &EventClient::new(connection, b"app"),
                rule_pattern: None,
                wait_ms: end_ms - start_ms,
                arrived_at: at(start_ms),
                is_counted_after_reply: false,
            };
            match outcome {
                _ if ms < end_ms => waits.begin_call(&call, &recorder),
                Granted => _ = waits.end_by_grant(&call, at(ms), &recorder),
                _ => waits.end_call(&call, outcome, at(ms), &recorder),
            }
        }
        for (index, node) in nodes.iter().enumerate() {
            if ms % delay_ms == 0 {
                node.reports.take().into_iter().for_each(|report| nodes[1 - index].apply_report(report, &recorder));
            }
            if ms % SWEEP_MS == 0 {
                let is_running = |call: &Call| node_of(call.0) == index && (call.1..call.2).contains(&ms);
                let clients = SilentClients {
                    is_asleep: &|_, _| false,
                    is_queued: &|_, _| calls.iter().any(is_running),
                    is_blocked: &|connection| connection == BLOCKED && ms < last_ms,
                };
                node.end_silent(at(ms), &clients, &recorder);
            }
        }
    }
    assert!(nodes.iter().flat_map(|node| &node.shards).all(|shard| !shard.is_used.load(Ordering::Relaxed)));
    // A node counts its last refusal only when it hears of the next attempt.
    let mut events = recorder.0.into_inner();
    events.sort_by_key(|event| event != "refused");
    events.join(", ")
}

fn events_of(owner: &str, is_library: bool, calls: &[Call]) -> String {
    run(|_| owner.to_owned(), is_library, calls, 1)
}

#[test]
fn the_calls_of_one_client_are_one_wait_until_it_falls_silent() {
    for (calls, expected) in [
        (&[(1, 0, 0, Refused)][..], "refused"),
        (&[(1, 0, 0, Granted)], ""),
        (&[(1, 0, 0, Refused), (1, 6000, 6000, Granted)], "refused"),
        (&[(1, 0, 0, Refused), (2, 100, 100, Refused), (1, 200, 200, Granted)], "refused, refused, Granted 200"),
        (&[(1, 0, 0, Refused), (1, 100, 100, Refused), (1, 200, 200, Refused)], "refused, refused, TimedOut 200"),
        (&[(1, 0, 500, TimedOut), (1, 500, 1000, TimedOut)], "refused, TimedOut 1000"),
        (&[(1, 0, 500, TimedOut), (1, 500, 60_000, Granted)], "refused, Granted 60000"),
        (&[(1, 0, 0, Refused), (1, 100, 60_000, Granted)], "refused, Granted 60000"),
        (&[(1, 0, 500, TimedOut), (1, 9000, 9500, TimedOut)], "TimedOut 500, TimedOut 500"),
        (&[(1, 0, 500, Cancelled), (1, 500, 600, TimedOut)], "Cancelled 500, TimedOut 100"),
        (&[(1, 0, 0, Refused), (1, 100, 100, Granted), (1, 200, 200, Granted)], "refused, Granted 100"),
    ] {
        // Each bit sends one call through the other node.
        for route in 0..1 << calls.len() {
            let mut calls = calls.to_vec();
            calls.iter_mut().enumerate().for_each(|(index, call)| call.0 += REMOTE * (route >> index & 1));
            assert_eq!(events_of("ann", false, &calls), expected, "{calls:?}");
        }
    }
}

#[test]
fn attempts_that_outrun_the_reports_are_still_one_wait() {
    for (last, expected) in [(Refused, "TimedOut 1910"), (Granted, "Granted 1910")] {
        let attempt = |index: u64| (index % 2 * REMOTE, 10 + index * 100, 10 + index * 100, Refused);
        let mut calls = Vec::from_iter((0..20).map(attempt));
        calls[19] = (REMOTE, 1920, 1920, last);
        let events = run(|_| TOKEN.to_owned(), true, &calls, 350);
        assert_eq!(events.matches("refused").count(), 19, "{events}");
        assert_eq!(Vec::from_iter(events.split(", ").filter(|event| *event != "refused")), [expected]);
    }
}

#[test]
fn a_library_is_known_by_its_token_or_else_by_its_connection() {
    let calls = [(1, 0, 5000, Cancelled), (2, 5000, 6000, TimedOut)];
    assert_eq!(events_of(TOKEN, true, &calls), "TimedOut 6000");
    for other in [2, REMOTE] {
        assert_eq!(events_of("1", true, &[(1, 0, 0, Refused), (other, 100, 100, Refused)]), "refused, refused");
    }
    let calls = [(1, 0, 0, Refused), (1, 100, 100, Granted)];
    assert_eq!(run(|ms| (1_800_000_000_000 + ms).to_string(), true, &calls, 1), "refused, Granted 100");
    assert_eq!(run(|ms| format!("1800000000.{ms:06}"), true, &calls, 1), "refused, Granted 100");
    assert_eq!(run(|ms| format!("{TOKEN}{ms}"), true, &calls, 1), "refused", "these are two try-locks");
}

#[test]
fn a_library_that_sleeps_in_a_blocking_command_goes_on_waiting() {
    let calls = [(BLOCKED, 0, 0, Refused), (BLOCKED, 30_000, 30_000, Refused), (BLOCKED, 60_000, 60_000, Granted)];
    assert_eq!(events_of(TOKEN, true, &calls), "refused, refused, Granted 60000");
    assert_eq!(events_of("ann", false, &calls), "refused, refused");
}

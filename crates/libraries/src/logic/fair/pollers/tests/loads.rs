//! Clients that sleep at random and give up after some attempts, with and without order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use lockgate_core::hash::stable_hash;

use super::*;

/// redsync's defaults.
const LOAD: Load = Load { clients: 8, hold_ms: 10, loop_until_ms: 0, attempts_max: 32, sleep_ms: (50, 250) };

#[derive(Clone, Copy)]
struct Load {
    clients: usize,
    hold_ms: u64,
    /// Until then a client asks again right after its release.
    loop_until_ms: u64,
    attempts_max: u32,
    /// The shortest and the longest.
    sleep_ms: (u64, u64),
}

#[derive(Default)]
struct Run {
    grants: Vec<u64>,
    gave_up: usize,
    passes: usize,
    longest_wait_ms: u64,
    /// The intervals in which the lock was held (`true`), or was free and refused somebody.
    intervals: Vec<(u64, u64, bool)>,
}

impl Run {
    fn total(&self) -> u64 {
        self.grants.iter().sum()
    }

    fn jain_index(&self) -> f64 {
        (self.total() as f64).powi(2)
            / (self.grants.len() as u64 * self.grants.iter().map(|n| n * n).sum::<u64>()) as f64
    }

    /// The most by which the lock was kept for longer than it was held, in any interval.
    fn worst_excess_ms(&self) -> i64 {
        let add = |excess: &mut i64, &(from, to, is_held): &(u64, u64, bool)| {
            *excess = (*excess + if is_held { from as i64 - to as i64 } else { to as i64 - from as i64 }).max(0);
            Some(*excess)
        };
        self.intervals.iter().scan(0, add).max().unwrap_or(0)
    }
}

fn run(load: Load, style: WaitStyle, seed: u64) -> Run {
    let mut lock = Lock::new(style);
    lock.release(0);
    let mut run = Run { grants: vec![0; load.clients], ..Run::default() };
    // The time, whether it is an attempt, the attempts of its client so far, and the client.
    let mut events: BinaryHeap<_> = (0..load.clients).map(|client| Reverse((1, true, 0, client))).collect();
    let mut free_since = 0;
    let mut kept_until = 0;
    let mut calls = vec![0; load.clients];
    let mut asked_at = vec![1; load.clients];
    while let Some(Reverse((ms, is_attempt, attempts, client))) = events.pop() {
        let ask_again = |events: &mut BinaryHeap<_>, calls: &mut Vec<u64>| {
            calls[client] += 1;
            events.extend((ms < load.loop_until_ms).then_some(Reverse((ms, true, 0, client))));
        };
        if !is_attempt {
            lock.release(ms);
            lock.queue.expire(at(ms));
            free_since = ms;
            asked_at[client] = ms;
            ask_again(&mut events, &mut calls);
        } else if lock.attempt(&format!("{client} {}", calls[client]), ms) {
            run.grants[client] += 1;
            run.longest_wait_ms = run.longest_wait_ms.max(ms - asked_at[client]);
            run.intervals.extend([(free_since, kept_until.max(free_since), false), (ms, ms + load.hold_ms, true)]);
            events.push(Reverse((ms + load.hold_ms, false, 0, client)));
        } else {
            kept_until = if lock.is_held { kept_until } else { ms };
            let random = stable_hash(&[format!("{seed} {client} {ms} sleep").as_bytes()]) >> 20;
            if attempts + 1 < load.attempts_max {
                events.push(Reverse((
                    ms + load.sleep_ms.0 + random % (load.sleep_ms.1 - load.sleep_ms.0),
                    true,
                    attempts + 1,
                    client,
                )));
            } else {
                run.gave_up += 1;
                ask_again(&mut events, &mut calls);
            }
        }
    }
    Run { passes: lock.passes, ..run }
}

/// Calls `check` with the runs on Redis and with order, for several seeds.
fn compare(load: Load, seeds: u64, mut check: impl FnMut(&Run, &Run)) {
    for seed in 0..seeds {
        let ordered = run(load, WaitStyle::Timer, seed);
        assert!(ordered.worst_excess_ms() <= 1000, "seed {seed}: {}", ordered.worst_excess_ms());
        check(&run(load, WaitStyle::Unordered, seed), &ordered);
    }
}

#[test]
fn of_a_crowd_with_short_holds_no_more_give_up_than_without_order() {
    for (clients, attempts_max, sleep_ms) in
        [(100, 32, (50, 250)), (100, 8, (50, 250)), (12, 3, (1, 200)), (18, 4, (50, 60))]
    {
        let mut gave_up = [0, 0];
        compare(Load { clients, attempts_max, sleep_ms, ..LOAD }, 1000 / clients as u64, |redis, ordered| {
            gave_up = [gave_up[0] + redis.gave_up, gave_up[1] + ordered.gave_up];
        });
        assert!(gave_up[1] <= gave_up[0] * 21 / 20, "{clients} clients: {gave_up:?}");
    }
}

#[test]
fn short_holds_in_a_loop_keep_most_of_their_rate_and_starve_nobody() {
    compare(Load { loop_until_ms: 60_000, ..LOAD }, 10, |redis, ordered| {
        assert!(redis.gave_up > 0 && ordered.gave_up == 0 && ordered.passes > 0);
    });
    for sleep_ms in [(10, 12), (100, 102), (250, 252), (1, 200), (50, 250), (100, 300)] {
        compare(Load { loop_until_ms: 60_000, attempts_max: u32::MAX, sleep_ms, ..LOAD }, 10, |redis, ordered| {
            let grants = ordered.total();
            let longest_wait_ms = ordered.longest_wait_ms;
            assert!(100 * grants >= 80 * redis.total(), "{sleep_ms:?}: {grants} of {}", redis.total());
            assert!(longest_wait_ms < 3500, "{sleep_ms:?}: {longest_wait_ms} ms");
            assert!(ordered.jain_index() > 0.9, "{sleep_ms:?}: {:?}", ordered.grants);
        });
    }
}

#[test]
fn long_holds_in_a_loop_are_granted_in_turn() {
    for hold_ms in [200, 300, 2000] {
        compare(Load { hold_ms, loop_until_ms: 300 * hold_ms, attempts_max: 1000, ..LOAD }, 10, |redis, ordered| {
            assert!(redis.jain_index() < 0.5 && ordered.jain_index() > 0.99, "{:?}", ordered.grants);
            assert!(hold_ms < 250 || ordered.passes == 0, "{} passes with holds of {hold_ms} ms", ordered.passes);
        });
    }
}

#[test]
fn sleeps_that_are_short_by_chance_are_not_taken_for_a_backoff() {
    for clients in [2, 3, 6] {
        let load = Load { clients, hold_ms: 250, attempts_max: 1000, sleep_ms: (1, 200), ..LOAD };
        let unordered = (0..1000).filter(|seed| run(load, WaitStyle::Timer, *seed).passes > 0).count();
        assert_eq!(unordered, 0, "{clients} clients");
    }
}

/// Clients that come once within `spread_ms`, double their sleeps from 20 ms to 1 s, and give up after `deadline_ms`.
#[derive(Clone, Copy, Debug)]
struct Burst {
    clients: u64,
    spread_ms: u64,
    hold_ms: u64,
    deadline_ms: u64,
    /// A sleep is shortened by up to this share.
    jitter_percent: u64,
}

/// Returns how many have given up, and how many grants have passed an earlier client.
fn run_burst(burst: Burst, style: WaitStyle, seed: u64) -> (usize, usize) {
    let random = |text: String| stable_hash(&[format!("{seed} {text} random").as_bytes()]) >> 20;
    let mut lock = Lock::new(style);
    lock.release(0);
    let arrivals: Vec<u64> =
        (0..burst.clients).map(|client| 1 + random(client.to_string()) % burst.spread_ms).collect();
    let mut events: BinaryHeap<_> =
        arrivals.iter().zip(0..).map(|(ms, client)| Reverse((*ms, true, 0, client))).collect();
    let mut gave_up = 0;
    let mut passes = 0;
    let mut latest_arrival = 0;
    while let Some(Reverse((ms, is_attempt, attempts, client))) = events.pop() {
        let arrival: u64 = arrivals[client];
        if !is_attempt {
            lock.release(ms);
            lock.queue.expire(at(ms));
        } else if ms > arrival + burst.deadline_ms {
            gave_up += 1;
        } else if lock.attempt(&client.to_string(), ms) {
            passes += usize::from(arrival < latest_arrival);
            latest_arrival = latest_arrival.max(arrival);
            events.push(Reverse((ms + burst.hold_ms, false, 0, client)));
        } else {
            let sleep_ms: u64 = (20 << attempts.min(6)).min(1000);
            let jitter_ms = sleep_ms * (random(format!("{client} {ms}")) % (burst.jitter_percent + 1)) / 100;
            events.push(Reverse((ms + sleep_ms - jitter_ms, true, attempts + 1u32, client)));
        }
    }
    (gave_up, passes)
}

#[test]
fn order_gives_way_before_clients_that_back_off_miss_their_deadlines() {
    const BURSTS: u64 = 400;
    for (clients, hold_ms, deadline_ms) in
        [(20, 200, 5000), (30, 100, 3000), (10, 400, 5000), (60, 50, 5000), (8, 700, 5000), (20, 200, 3000)]
    {
        for jitter_percent in [0, 50, 95] {
            let burst = Burst { clients, spread_ms: 3000, hold_ms, deadline_ms, jitter_percent };
            let [redis, ordered] = [WaitStyle::Unordered, WaitStyle::Timer]
                .map(|style| (0..BURSTS).map(|seed| run_burst(burst, style, seed).0).sum::<usize>());
            // Until a sleep has outlasted a hold, a backoff looks like random sleeps, so the first grants are in order. That can cost
            // a client in a burst that is too large for Redis too.
            let is_overload = redis as u64 * 100 > BURSTS * clients;
            // One different grant changes the rest of a run, so the counts vary like those of independent runs.
            let excess_max = if is_overload { BURSTS as usize } else { 3 * (redis + 1).isqrt() };
            assert!(ordered <= redis + excess_max, "{burst:?}: {ordered} against {redis}");
        }
    }
}

#[test]
fn clients_that_back_off_get_long_holds_in_order() {
    for (hold_ms, jitter_percent) in [(2000, 0), (2000, 50), (5000, 50)] {
        let burst = Burst { clients: 8, spread_ms: 1000, hold_ms, deadline_ms: 600_000, jitter_percent };
        assert_eq!((0..20).map(|seed| run_burst(burst, WaitStyle::Timer, seed).1).sum::<usize>(), 0, "{burst:?}");
    }
}

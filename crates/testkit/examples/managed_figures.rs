//! Prints the table of `docs/deploy/managed.md`: how fast each imitated service hands a lock over.

#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lockgate_testkit::{Lockgate, ManagedService, Profile, Reply, Wire, eventually};

const HAND_OVERS: usize = 101;
const DRAINS: usize = 5;
const WAITERS: usize = 8;
const HOLD: Duration = Duration::from_millis(10);
/// redis-py's default.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RELEASE_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

fn median_ms(count: usize, measure: impl FnMut() -> Duration) -> f64 {
    let mut times: Vec<Duration> = std::iter::repeat_with(measure).take(count).collect();
    times.sort();
    times[count / 2].as_secs_f64() * 1000.0
}

/// From a release on one node to the grant on the other. A library's release is a script that Lockgate only forwards.
fn hand_over([first, second]: &[Lockgate; 2], is_library: bool) -> Duration {
    let (mut holder, mut waiter) = (first.wire(), second.wire());
    holder.run(if is_library { "SET lock:a ann NX PX 60000" } else { "LOCK.ACQUIRE lock:a ann" });
    waiter.send_waiting_acquire("lock:a", "bob");
    eventually("bob waits", || (holder.run("LOCK.INFO lock:a").field("waiters") == Reply::Int(1)).then_some(()));
    std::thread::sleep(HOLD);
    let released_at = Instant::now();
    holder.ask(if is_library {
        &["EVAL", RELEASE_SCRIPT, "1", "lock:a", "ann"]
    } else {
        &["LOCK.RELEASE", "lock:a", "ann"]
    });
    waiter.expect_grant();
    let time = released_at.elapsed();
    waiter.releases("lock:a", "bob");
    time
}

/// Until each of the polling clients has had the lock once.
fn drain(addresses: [SocketAddr; 2]) -> Duration {
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for number in 0..WAITERS {
            scope.spawn(move || {
                let (mut wire, token) = (Wire::connect(addresses[number % 2]), format!("{number}-{started_at:?}"));
                while wire.call(&["SET", "lock:b", &token, "NX", "PX", "60000"]) != b"+OK\r\n" {
                    std::thread::sleep(POLL_INTERVAL);
                }
                std::thread::sleep(HOLD);
                wire.call(&["EVAL", RELEASE_SCRIPT, "1", "lock:b", &token]);
            });
        }
    });
    started_at.elapsed()
}

fn main() {
    println!(
        "| Upstream | hand-over after `LOCK.RELEASE`, ms | after a library's release, ms | eight waiters, ms | the same directly, ms |\n|---|---|---|---|---|"
    );
    for profile in Profile::selected() {
        let service = ManagedService::start(profile);
        let nodes = service.two_nodes("[[lock_keys]]\nmatch = 'lock:*'\nfair = true\nfair_hold = '250ms'\n");
        let [own, library] = [false, true].map(|is_library| median_ms(HAND_OVERS, || hand_over(&nodes, is_library)));
        let [through, direct] = [nodes.each_ref().map(Lockgate::addr), [service.addr(); 2]]
            .map(|addresses| median_ms(DRAINS, || drain(addresses)));
        println!("| {} | {own:.1} | {library:.1} | {through:.0} | {direct:.0} |", profile.name);
    }
}

//! Tests the timing of `lock.lost` for each way to get a renewed lock and each kind of outage. The push must arrive while the upstream
//! still has the lock, and a short outage must not cause one.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::connection::{Connection, Reply};
use super::scripted::{connect, run, send_blocking, sleep_ms, text};
use super::{World, with_world};
use lockgate_config::Config;

const LEASE_MS: u64 = 4000;
/// The lease that some cases change to.
const SHORT_LEASE_MS: u64 = 1000;
const SEEDS: u64 = 3;

/// How the holder got its current lease.
#[derive(Debug, Clone, Copy)]
enum LeaseSource {
    FreeLock,
    /// Handed over by a holder on this node, after a wait longer than the lease.
    HandOver(usize),
    Expiry,
    Transfer,
    /// The reply to the grant is delayed by this many ms.
    SlowReply(u64),
    /// This command shortens the lease from another connection. The outage starts while its reply is in flight.
    Shortened(&'static str),
}

const SOURCES: [LeaseSource; 11] = [
    LeaseSource::FreeLock,
    LeaseSource::HandOver(0),
    LeaseSource::HandOver(1),
    LeaseSource::Expiry,
    LeaseSource::Transfer,
    LeaseSource::SlowReply(800),
    LeaseSource::SlowReply(2500),
    LeaseSource::Shortened("LOCK.EXTEND k ann"),
    LeaseSource::Shortened("LOCK.ACQUIRE k ann TTL"),
    LeaseSource::Shortened("LOCK.ACQUIRE k ann KEEPALIVE TTL"),
    LeaseSource::Shortened("LOCK.ACQUIREALL 2 k other ann TTL"),
];

#[derive(Debug, Clone, Copy)]
enum OutageKind {
    BlackHole,
    Refused,
    Frozen,
}

const OUTAGES: [OutageKind; 3] = [OutageKind::BlackHole, OutageKind::Refused, OutageKind::Frozen];

impl OutageKind {
    fn set(self, world: &World, is_on: bool) {
        match self {
            OutageKind::BlackHole => world.net.set_stalled(0, is_on),
            OutageKind::Frozen => world.net.set_frozen(is_on),
            OutageKind::Refused => {
                world.net.set_refusing(is_on);
                if is_on {
                    world.net.cut_connections(Some(0), 100);
                }
            }
        }
    }
}

/// Starts two nodes and runs `work` with a RESP3 client of the first.
fn with_holder<F: Future<Output = ()>>(seed: u64, work: impl FnOnce(Rc<World>, Connection) -> F) {
    with_world(seed, false, |world| async move {
        for node_index in 0..2 {
            let mut config = Config::default();
            config.nodes.id = Some(format!("n{node_index}"));
            world.start_node_with(node_index, config, 0);
            world.net.set_max_latency(node_index, 10);
        }
        sleep_ms(2000).await;
        let mut ann = connect(&world, 0);
        run(&mut ann, "HELLO 3").await;
        run(&mut ann, "LOCK.ACQUIRE warm-up ann TTL 1").await;
        sleep_ms(100).await;
        work(world, ann).await;
    });
}

async fn acquire(world: &World, ann: &mut Connection, source: LeaseSource, renewal_option: &str) {
    let request = format!("LOCK.ACQUIRE k ann TTL {LEASE_MS} {renewal_option}");
    let mut bob = connect(world, if let LeaseSource::HandOver(node_index) = source { node_index } else { 0 });
    match source {
        LeaseSource::HandOver(_) | LeaseSource::Expiry | LeaseSource::Transfer => {
            run(&mut bob, &format!("LOCK.ACQUIRE k bob TTL {}", 2 * LEASE_MS)).await;
            send_blocking(ann, &format!("{request} WAIT 60000")).await;
            sleep_ms(LEASE_MS + 500).await;
            match source {
                LeaseSource::HandOver(_) => drop(run(&mut bob, "LOCK.RELEASE k bob").await),
                LeaseSource::Transfer => drop(run(&mut bob, "LOCK.TRANSFER k bob ann").await),
                _ => {}
            }
        }
        LeaseSource::SlowReply(delay_ms) => {
            send_and_await_change(world, ann, &request).await;
            world.net.set_stalled(0, true);
            sleep_ms(delay_ms).await;
            world.net.set_stalled(0, false);
        }
        LeaseSource::FreeLock | LeaseSource::Shortened(_) => send_blocking(ann, &request).await,
    }
    let granted = ann.read_reply().await;
    assert!(matches!(granted, Some(Reply::Integer(_))), "{source:?}: {granted:?}");
}

/// Returns when the upstream has run the command, and before the node has the reply.
async fn send_and_await_change(world: &World, conn: &Connection, line: &str) {
    let changed = world.lock_changed.notified();
    assert!(conn.send(&line.split(' ').collect::<Vec<_>>()));
    changed.await;
}

fn is_held(world: &World) -> bool {
    world.net.with_server(|server| {
        server.remove_expired();
        server.keys().iter().any(|(_, key)| key == b"k")
    })
}

#[test]
fn holder_is_notified_shortly_before_its_lease_ends() {
    let cases = SOURCES.into_iter().flat_map(|source| OUTAGES.map(|outage| (source, outage)));
    for ((source, outage), seed) in cases.flat_map(|case| (0..SEEDS).map(move |_| case)).zip(0..) {
        with_holder(seed, |world, mut ann| async move {
            let case = format!("seed {seed}: {source:?}, {outage:?}");
            let mut rng = fastrand::Rng::with_seed(seed);
            acquire(&world, &mut ann, source, if rng.bool() { "KEEPALIVE" } else { "EPHEMERAL" }).await;
            let other = connect(&world, 0);
            if let LeaseSource::Shortened(command) = source {
                send_and_await_change(&world, &other, &format!("{command} {SHORT_LEASE_MS}")).await;
            } else if seed % SEEDS > 0 {
                sleep_ms(rng.u64(..2 * LEASE_MS)).await;
            }
            outage.set(&world, true);
            let began = Instant::now();
            let push = timeout(Duration::from_millis(LEASE_MS), ann.read_reply()).await;
            let expected = Reply::Array(["lock.lost", "k", "ann", "expired"].map(text).into());
            assert_eq!(push, Ok(Some(expected)), "{case}");
            assert!(began.elapsed() > Duration::from_millis(SHORT_LEASE_MS / 2), "{case}: too early");
            sleep_ms(SHORT_LEASE_MS / 20).await;
            assert!(is_held(&world), "{case}: too late");
            // A renewal that was sent before the push may still arrive, but no later one is sent.
            drop(other);
            outage.set(&world, false);
            sleep_ms(LEASE_MS + 500).await;
            assert!(!is_held(&world), "{case}: renewed after the push");
        });
    }
}

#[test]
fn an_outage_that_ends_well_within_the_lease_loses_nothing() {
    for (source, outage) in SOURCES[..7].iter().flat_map(|source| OUTAGES.map(|outage| (*source, outage))) {
        with_holder(0, |world, mut ann| async move {
            acquire(&world, &mut ann, source, "KEEPALIVE").await;
            for _ in 0..4 {
                outage.set(&world, true);
                sleep_ms(LEASE_MS / 5).await;
                outage.set(&world, false);
                let push = timeout(Duration::from_millis(LEASE_MS + 100), ann.read_reply()).await;
                assert!(push.is_err() && is_held(&world), "{source:?}, {outage:?}: {push:?}");
            }
        });
    }
}

#[test]
fn a_confirmed_extension_postpones_the_push_and_a_refused_one_does_not_cause_it() {
    with_holder(0, |world, mut ann| async move {
        acquire(&world, &mut ann, LeaseSource::FreeLock, "KEEPALIVE").await;
        assert_eq!(run(&mut ann, "LOCK.EXTEND k ann 1 FENCE 1").await, Reply::Integer(0));
        assert_eq!(run(&mut ann, "LOCK.EXTEND k ann 60000").await, Reply::Integer(1));
        OutageKind::BlackHole.set(&world, true);
        assert!(timeout(Duration::from_secs(50), ann.read_reply()).await.is_err());
        assert!(matches!(ann.read_reply().await, Some(Reply::Array(_))) && is_held(&world));
    });
}

#[test]
fn a_lease_that_is_shortened_during_its_renewal_is_reported_in_time() {
    with_holder(0, |world, mut ann| async move {
        acquire(&world, &mut ann, LeaseSource::FreeLock, "KEEPALIVE").await;
        let mut other = connect(&world, 0);
        run(&mut other, "LOCK.EXTEND warm-up ann 1").await;
        sleep_ms(LEASE_MS / 2 - 200).await;
        OutageKind::Frozen.set(&world, true);
        sleep_ms(300).await;
        assert!(other.send(&["LOCK.EXTEND", "k", "ann", "500"]));
        let push = timeout(Duration::from_millis(500), ann.read_reply()).await;
        assert_eq!(push, Ok(Some(Reply::Array(["lock.lost", "k", "ann", "expired"].map(text).into()))));
        OutageKind::Frozen.set(&world, false);
    });
}

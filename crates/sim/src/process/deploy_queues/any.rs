//! Jobs that each take any one of a few locks, and often have several such calls under way.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::Nodes;
use crate::env::env_number;
use crate::process::connection::{Connection, Reply};
use crate::process::scripted::sleep_ms;
use crate::process::seeds::{run_count, run_each, seed_range};
use crate::process::with_world;
use crate::redis::data::StoredValue;
use lockgate_core::value::owner_of;

const KEYS: [&str; 3] = ["private:env-a", "private:env-b", "private:env-c"];
const JOBS: usize = 6;
const TURNS: usize = 5;
const FAILOVER_EXCUSE: Duration = Duration::from_secs(5);
const DEFAULT_RUN_COUNT: u64 = 24;

struct Run {
    nodes: Nodes,
    /// The owner of each key, from its first grant until it begins to release.
    holders: RefCell<BTreeMap<String, String>>,
    waiting_jobs: Cell<usize>,
    /// Since when a job has waited beside a free lock, without any grant.
    stalled_since: Cell<Instant>,
    /// How often an owner had a second key, which it had to give back.
    surplus_count: Cell<usize>,
}

impl Run {
    async fn run_job(&self, job: usize, mut rng: Rng) {
        for turn in 0..TURNS {
            let owner = format!("job-{job}-{turn}");
            self.waiting_jobs.update(|count| count + 1);
            let key = loop {
                if let Some(key) = self.acquire(&owner, &mut rng).await {
                    break key;
                }
            };
            self.await_single_hold(&owner, &key).await;
            // Releases at the same moment give one waiter several keys.
            sleep_ms(200 - self.nodes.world.net.unix_us() / 1000 % 200).await;
            self.holders.borrow_mut().remove(&key);
            self.nodes.release(&format!("LOCK.RELEASE {key} {owner}"), &mut rng).await;
        }
    }

    /// Makes up to three calls at about the same time, and hangs up on some. All that are granted must have the same key.
    async fn acquire(&self, owner: &str, rng: &mut Rng) -> Option<String> {
        let calls = (0..rng.usize(1..=3)).map(|_| rng.fork()).map(async |mut rng| {
            sleep_ms(self.nodes.short_delay_ms(&mut rng)).await;
            let mut keys = KEYS;
            rng.shuffle(&mut keys);
            let is_async = rng.u8(..4) == 0;
            let option = if is_async { " ASYNC" } else { "" };
            let line = format!("LOCK.ACQUIREANY 3 {} {owner} TTL 50000 WAIT 30000{option}", keys.join(" "));
            let mut connection = self.nodes.send(&line, &mut rng);
            let patience_ms = if rng.u8(..4) == 0 { rng.u64(..400) } else { 60_000 };
            let key = timeout(Duration::from_millis(patience_ms), read_key(&mut connection)).await.ok()??;
            self.on_granted(&key, owner);
            Some(key)
        });
        join_all(calls.collect::<Vec<_>>()).await.into_iter().flatten().next()
    }

    fn on_granted(&self, key: &str, owner: &str) {
        let mut holders = self.holders.borrow_mut();
        for (held, holder) in holders.iter() {
            assert_eq!(held == key, holder == owner, "{owner} is granted {key} while {holder} holds {held}");
        }
        if holders.insert(key.into(), owner.into()).is_none() {
            self.waiting_jobs.update(|count| count - 1);
            self.stalled_since.update(|since| since.max(Instant::now()));
        }
    }

    /// The owner that the upstream has for `key`.
    fn stored_owner(&self, key: &str) -> Option<Vec<u8>> {
        self.nodes.world.net.with_server(|server| match server.value(key.as_bytes())? {
            StoredValue::Text(value) => Some(owner_of(value).to_vec()),
            other => panic!("{key} is {other:?}"),
        })
    }

    fn keys_of(&self, owner: &str) -> Vec<&'static str> {
        KEYS.into_iter().filter(|key| self.stored_owner(key).is_some_and(|stored| stored == owner.as_bytes())).collect()
    }

    async fn await_single_hold(&self, owner: &str, key: &str) {
        let deadline = Instant::now() + FAILOVER_EXCUSE;
        while self.keys_of(owner) != [key] {
            assert!(Instant::now() < deadline, "{owner} was told {key}, and holds {:?}", self.keys_of(owner));
            sleep_ms(1).await;
        }
    }

    /// A lock that was given back must go on within round trips. Its claim or a poll would take a second.
    async fn watch_progress(&self) {
        let limit = Duration::from_millis(300 + 60 * self.nodes.max_latency_ms);
        loop {
            sleep_ms(1).await;
            let now = Instant::now();
            if self.waiting_jobs.get() == 0 || self.holders.borrow().len() == KEYS.len() {
                self.stalled_since.update(|since| since.max(now));
            }
            assert!(now < self.stalled_since.get() + limit, "jobs wait, and only {:?} are held", self.holders.borrow());
            let owners = KEYS.map(|key| self.stored_owner(key));
            let has_surplus = (1..KEYS.len()).any(|at| owners[at].is_some() && owners[..at].contains(&owners[at]));
            self.surplus_count.update(|count| count + usize::from(has_surplus));
        }
    }

    async fn inject_failover(&self, mut rng: Rng) {
        if rng.bool() {
            sleep_ms(rng.u64(..1500)).await;
            self.nodes.fail_over(&mut rng).await;
            self.stalled_since.set(Instant::now() + FAILOVER_EXCUSE);
        }
    }
}

/// The key that a call is granted, by its reply or its outcome.
async fn read_key(connection: &mut Connection) -> Option<String> {
    let mut reply = connection.read_reply().await?;
    while reply == Reply::Integer(0) || reply == Reply::Array(Vec::new()) {
        reply = connection.call(&["LOCK.POLL", "WAIT", "60000"]).await?;
    }
    let Reply::Array(fields) = reply else { return None };
    let key = match &fields[..] {
        [Reply::Array(outcome)] if outcome[1] == Reply::Bytes(b"granted".into()) => &outcome[3],
        [key, Reply::Integer(_)] => key,
        _ => return None,
    };
    let Reply::Bytes(key) = key else { panic!("{fields:?}") };
    Some(String::from_utf8_lossy(key).into_owned())
}

fn run_seed(seed: u64, is_tracing: bool) -> usize {
    let mut rng = Rng::with_seed(seed);
    with_world(0, is_tracing, |world| async move {
        let run = Run {
            nodes: Nodes::start(world.clone(), &mut rng).await,
            holders: RefCell::default(),
            waiting_jobs: Cell::new(0),
            stalled_since: Cell::new(Instant::now()),
            surplus_count: Cell::new(0),
        };
        let jobs = join_all((0..JOBS).map(|job| run.run_job(job, rng.fork())));
        tokio::select! {
            biased;
            _ = async { tokio::join!(biased; jobs, run.inject_failover(rng)) } => {}
            () = run.watch_progress() => {}
        }
        sleep_ms(10_000).await;
        assert_eq!(
            [world.upstream_keys(b"private:"), world.upstream_keys(b"lockgate:q:")].map(|keys| keys.len()),
            [0, 0]
        );
        run.surplus_count.get()
    })
}

#[test]
fn an_owner_gets_one_of_several_locks_and_passes_the_others_on() {
    let seeds = seed_range(0, run_count(DEFAULT_RUN_COUNT));
    let surplus_count: usize = run_each(seeds, "any::replay", |seed| run_seed(seed, false), |sum, count| *sum += count);
    assert!(surplus_count > 0, "no owner has ever had a lock to give back");
}

#[test]
#[ignore = "prints the trace of the run that LOCKGATE_SEED names"]
fn replay() {
    run_seed(env_number("LOCKGATE_SEED").unwrap_or(0), true);
}

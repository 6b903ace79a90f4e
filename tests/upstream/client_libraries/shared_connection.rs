//! Real clients with real lock libraries, under `--fair '*'`. On each client's one connection, eight tasks use data and four use a lock.
//! `tests/clients/python/lock_libraries/driver.py` describes the requests.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lockgate_testkit::deployment::{Deployment, NodeSettings};
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, SetOnDrop, tools};

use super::driver::{Driver, Session};

const DATA_TASKS: usize = 8;
const LOCK_TASKS: usize = 4;
/// Each lock task goes on until it gets the lock after this many grants.
const MIN_GRANTS: u64 = 4;
/// Long enough for the waiters to retry.
const HOLD: Duration = Duration::from_millis(40);
/// No lease ends during the test.
const LEASE_MS: u64 = 600_000;

/// Each language's adapters. Those of Node.js use ioredis unless they say otherwise, those of Java Lettuce, and that of Go rueidis.
const NODE: [&str; 6] = [
    "mutex",
    "mutex-auto-pipelining",
    "redlock-5",
    "redlock-5-auto-pipelining",
    "redlock-4-node-redis",
    // On node-redis.
    "redis-lock",
];
const JAVA: [&str; 2] = ["spring", "shedlock"];
const GO: [&str; 1] = ["rueidislock-patient"];

pub fn check_libraries(kind: UpstreamKind) {
    // A quorum cannot detect locks.
    let settings = NodeSettings::new(&["--fair", if kind == UpstreamKind::Quorum { "*invoice*" } else { "*" }], "");
    let deployment = Deployment::with_settings(Upstream::start(kind), 2, settings);
    deployment.await_first_grants();
    let drivers = [
        (Driver::spawn(&mut tools::client_script("lock-driver.mjs")), &NODE[..]),
        (Driver::spawn(&mut Driver::command("java")), &JAVA),
        (Driver::spawn(&mut Driver::command("go")), &GO),
    ];
    // One at a time, because a lock call falls between other commands only while its client is busy.
    for (driver, adapters) in &drivers {
        for adapter in *adapters {
            assert_eq!(Load::new(adapter).run(driver, &deployment.nodes), Ok(()), "{adapter}");
        }
    }
}

/// One library's tasks, on one client for each node.
struct Load {
    adapter: &'static str,
    is_held: AtomicBool,
    grants: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    fn new(adapter: &'static str) -> Self {
        Self { adapter, is_held: false.into(), grants: 0.into(), is_over: false.into() }
    }

    fn run(&self, driver: &Driver, nodes: &[Lockgate]) -> Result<(), String> {
        let open = |count| -> Result<Vec<Session>, String> {
            nodes.iter().cycle().take(count * nodes.len()).map(|node| self.open(driver, node)).collect()
        };
        let data_tasks = open(DATA_TASKS)?;
        let lock_tasks = open(LOCK_TASKS)?;
        let started_at = Instant::now();
        let first_failure = Mutex::new(Ok(()));
        let report = |result: Result<(), String>| {
            let mut first = first_failure.lock().unwrap();
            if first.is_ok() && result.is_err() {
                // Other tasks may hang for minutes before the test ends.
                eprintln!("{}: {result:?}", self.adapter);
                self.is_over.store(true, Ordering::SeqCst);
                *first = result;
            }
        };
        std::thread::scope(|scope| {
            let _end = SetOnDrop(&self.is_over);
            for (number, session) in data_tasks.iter().enumerate() {
                scope.spawn(move || report(self.use_data(session, number)));
            }
            std::thread::scope(|scope| {
                for session in &lock_tasks {
                    scope.spawn(move || report(self.use_lock(session)));
                }
            });
        });
        println!("{}: {:?} grants in {:?}", self.adapter, self.grants, started_at.elapsed());
        first_failure.into_inner().unwrap()
    }

    fn open(&self, driver: &Driver, node: &Lockgate) -> Result<Session, String> {
        let session = driver.session();
        let adapter = self.adapter;
        session
            .expect(&format!("open {adapter} {} invoice:{adapter}:17 {LEASE_MS} {adapter}", node.port()), "opened")?;
        Ok(session)
    }

    /// Each reply is the value that the task's previous command wrote, which no other command has.
    fn use_data(&self, session: &Session, number: usize) -> Result<(), String> {
        let key = format!("cache:{}:{number}", self.adapter);
        let mut previous = "null".to_owned();
        for round in (0_u64..).take_while(|_| !self.is_over.load(Ordering::SeqCst)) {
            let value = format!("{key}={round}");
            session.expect(&format!("swap {key} {value}"), &format!("was {previous}"))?;
            previous = value;
        }
        Ok(())
    }

    fn use_lock(&self, session: &Session) -> Result<(), String> {
        while !self.is_over.load(Ordering::SeqCst) {
            if !self.acquire(session)? {
                std::thread::sleep(Duration::from_millis(10));
                continue;
            }
            if self.is_held.swap(true, Ordering::SeqCst) {
                return Err("a second holder".to_owned());
            }
            let earlier = self.grants.fetch_add(1, Ordering::SeqCst);
            let balance = earlier.checked_sub(1).map_or("null".to_owned(), |previous| previous.to_string());
            session.expect(&format!("swap balance:{} {earlier}", self.adapter), &format!("was {balance}"))?;
            std::thread::sleep(HOLD);
            self.is_held.store(false, Ordering::SeqCst);
            session.expect("release", "released")?;
            if earlier >= MIN_GRANTS {
                break;
            }
        }
        Ok(())
    }

    fn acquire(&self, session: &Session) -> Result<bool, String> {
        // ShedLock only has a try-lock.
        match &*session.call(if self.adapter == "shedlock" { "try" } else { "acquire" })? {
            "granted" => Ok(true),
            "refused" => Ok(false),
            other => Err(format!("an acquire ends with {other}")),
        }
    }
}

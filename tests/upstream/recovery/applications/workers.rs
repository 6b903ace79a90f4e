//! The users of one lock library, and the verdict on what that library tells them.
//! `tests/clients/python/lock_libraries/driver.py` describes the requests.

use crate::client_libraries::driver::{Driver, Session};
use crate::recovery::load::checker::{Checker, Hold};
use lockgate_testkit::relay::Relay;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// No library repeats a call sooner, unless its connection has closed.
const SHORTEST_READ_TIMEOUT: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
const SHORT_HOLD_MS: Range<u64> = 0..400;
/// These holds span failovers, and can outlast the first lease of all libraries but Spring.
const LONG_HOLD_MS: Range<u64> = 5000..45_000;
/// The family of each lock, and how long it is held. Two instances of the application contend for each.
const LOCKS: [(&str, Range<u64>); 5] = [
    ("order", SHORT_HOLD_MS),
    ("order", SHORT_HOLD_MS),
    ("declared", SHORT_HOLD_MS),
    ("order", LONG_HOLD_MS),
    ("declared", LONG_HOLD_MS),
];

pub struct Library {
    pub adapter: &'static str,
    pub language: &'static str,
    lease_ms: u64,
    /// Parts of the errors with which it says that a lock is not held. After any other error, the call's outcome is unknown.
    not_held: &'static [&'static str],
}

pub const LIBRARIES: [Library; 4] = [
    Library {
        adapter: "spring",
        language: "java",
        lease_ms: 60_000,
        not_held: &["Could not renew mutex", "Lock was released in the store"],
    },
    Library { adapter: "redisson", language: "java", lease_ms: 30_000, not_held: &["IllegalMonitorStateException"] },
    Library { adapter: "redis-py", language: "python", lease_ms: 10_000, not_held: &["LockNotOwnedError"] },
    Library { adapter: "redsync", language: "go", lease_ms: 8000, not_held: &["already taken", "already expired"] },
];

#[derive(Default)]
pub struct Log {
    pub checker: Checker,
    pub renewals: usize,
    pub unknown_outcomes: usize,
    pub holders: usize,
    /// When the latest call was sent that found its lock held.
    pub last_confirmed_at: Option<Instant>,
    pub last_error: String,
}

pub struct Application {
    pub library: &'static Library,
    pub balancer: Relay,
    pub should_stop: AtomicBool,
    log: Mutex<Log>,
}

impl Application {
    pub fn new(library: &'static Library, targets: &[SocketAddr]) -> Self {
        Self {
            library,
            balancer: Relay::round_robin(targets),
            should_stop: AtomicBool::new(false),
            log: Mutex::default(),
        }
    }

    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap()
    }

    /// Connects the workers. A first lock is taken and released, because its family is unprotected until then.
    pub fn connect(&self, driver: &Driver) -> Vec<Worker<'_>> {
        let mut workers = Vec::new();
        for instance in 0..2 {
            for (id, (family, hold_ms)) in LOCKS.into_iter().enumerate() {
                let Library { adapter, language, lease_ms, .. } = *self.library;
                let name = format!("{family}:{adapter}:{{b}}:{id}");
                // Zero is the library's default. That of redis-py is a lock that never expires, and cannot be renewed.
                let lease_ms = if language == "python" { lease_ms } else { 0 };
                let session = driver.session();
                let port = self.balancer.addr().port();
                session.expect(&format!("open {adapter} {port} {name} {lease_ms} app-{instance}"), "opened").unwrap();
                if id == 0 {
                    session.expect("wait", "granted").unwrap();
                    session.expect("release", "released").unwrap();
                }
                workers.push(Worker { application: self, session, name, instance, hold_ms });
            }
        }
        workers
    }
}

enum Outcome {
    Reply(String),
    NotHeld,
    Unknown,
}

pub struct Worker<'a> {
    application: &'a Application,
    session: Session,
    name: String,
    instance: usize,
    hold_ms: Range<u64>,
}

impl Worker<'_> {
    /// Runs until the application stops. Returns `None` if the driver ends during a call.
    pub fn run(&self) -> Option<()> {
        let mut attempt = 0;
        while !self.should_stop() {
            attempt += 1;
            let sent_at = Instant::now();
            let outcome = self.call(if fastrand::bool() { "try" } else { "wait" })?;
            if matches!(outcome, Outcome::Reply(reply) if reply == "granted") {
                let owner = format!("instance {}, attempt {attempt}", self.instance);
                let until = sent_at + Duration::from_millis(self.application.library.lease_ms);
                self.hold(Hold { key: self.name.clone(), owner, fence: None, until })?;
            }
            self.call("get")?;
            std::thread::sleep(Duration::from_millis(fastrand::u64(20..200)));
        }
        Some(())
    }

    fn hold(&self, mut hold: Hold) -> Option<()> {
        let mut log = self.application.log();
        log.holders += 1;
        log.checker.record_grant(hold.clone(), 0, Instant::now());
        drop(log);
        let ends_at = Instant::now() + Duration::from_millis(fastrand::u64(self.hold_ms.clone()));
        // A renewal comes last, because unlike a release it gives the same answer if the library has repeated it.
        let mut is_held = self.renew(&mut hold)?;
        while is_held && Instant::now() < ends_at && !self.should_stop() {
            std::thread::sleep(RENEWAL_INTERVAL.min(ends_at.saturating_duration_since(Instant::now())));
            is_held = self.renew(&mut hold)?;
        }
        self.release(&hold, is_held)?;
        self.application.log().holders -= 1;
        Some(())
    }

    /// Returns whether the lock may still be held.
    fn renew(&self, hold: &mut Hold) -> Option<bool> {
        let sent_at = Instant::now();
        let outcome = self.call("renew")?;
        let mut log = self.application.log();
        match outcome {
            Outcome::Reply(reply) => {
                let remaining_ms = reply.strip_prefix("held ").unwrap().parse().unwrap();
                hold.until = hold.until.max(sent_at + Duration::from_millis(remaining_ms));
                log.checker.record_extension(hold);
                log.renewals += 1;
                log.last_confirmed_at = log.last_confirmed_at.max(Some(sent_at));
            }
            Outcome::NotHeld => {
                log.checker.record_refusal(hold, "a renewal", Instant::now());
                return Some(false);
            }
            Outcome::Unknown => {}
        }
        Some(true)
    }

    fn release(&self, hold: &Hold, is_held: bool) -> Option<()> {
        self.application.log().checker.begin_release(hold);
        let sent_at = Instant::now();
        let outcome = self.call("release")?;
        // The release runs, its reply is lost, and the library sends it again. The second one finds the lock gone.
        let may_be_repeated =
            self.application.balancer.has_closed_since(sent_at) || sent_at.elapsed() >= SHORTEST_READ_TIMEOUT;
        let mut log = self.application.log();
        match outcome {
            Outcome::NotHeld if is_held && may_be_repeated => log.unknown_outcomes += 1,
            Outcome::NotHeld if is_held => log.checker.record_refusal(hold, "the release", Instant::now()),
            Outcome::Reply(_) if !is_held => {
                log.checker.violations.push(format!("a false denial: {hold:?} could still be released"));
            }
            _ => {}
        }
        Some(())
    }

    fn call(&self, request: &str) -> Option<Outcome> {
        let reply = self.session.call_until_exit(request)?;
        let Some(error) = reply.strip_prefix("error ") else { return Some(Outcome::Reply(reply)) };
        if self.application.library.not_held.iter().any(|part| error.contains(part)) {
            return Some(Outcome::NotHeld);
        }
        let mut log = self.application.log();
        log.unknown_outcomes += 1;
        log.last_error = format!("{request}: {error}");
        Some(Outcome::Unknown)
    }

    fn should_stop(&self) -> bool {
        self.application.should_stop.load(Ordering::SeqCst)
    }
}

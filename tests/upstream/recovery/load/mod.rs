//! Clients that take, extend and release locks through two nodes while the master fails.

pub mod checker;
pub mod resharding;

use checker::{Checker, Hold, StoredLock};
use lockgate_core::value::LockValue;
use lockgate_testkit::client::{Client, LONG_MS, RELEASE_SCRIPT, RENEW_SCRIPT, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::{RedisServer, Reply, SetOnDrop, eventually};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

const STEP_INTERVAL: Duration = Duration::from_millis(20);
/// The number of locks that each node's client holds at a time.
const MAX_HELD: usize = 100;
const CONTENDED_KEYS: usize = 2;
/// A grant whose reply is lost can block a contended key for this long.
const CONTENDED_LEASE_MS: u64 = 3000;

#[derive(Default)]
pub struct Load {
    checker: Mutex<Checker>,
    /// The error replies and closed connections that the clients have met.
    errors: Mutex<Vec<String>>,
    should_stop: AtomicBool,
    last_owner: AtomicUsize,
    /// For each node, the last key that it granted.
    newest_keys: [Mutex<Option<String>>; 2],
}

impl Load {
    /// Runs the clients during `faults`, and returns the numbers of grants and releases.
    pub fn run(deployment: &mut Deployment, faults: impl FnOnce(&mut Deployment, &Load)) -> (usize, usize) {
        let load = Load::default();
        std::thread::scope(|scope| {
            let _stop = SetOnDrop(&load.should_stop);
            for node in 0..2 {
                for work in [Worker::hold_new_locks, Worker::contend, Worker::try_held_locks] {
                    let mut worker = Worker { load: &load, clients: deployment.clients(), node };
                    scope.spawn(move || work(&mut worker));
                }
            }
            load.await_grants(20);
            faults(deployment, &load);
        });
        load.check_master(deployment.upstream.master());
        let checker = load.checker();
        (checker.grants, checker.releases())
    }

    pub fn await_grants(&self, count: usize) {
        let target = self.checker().grants + count;
        eventually("the clients get locks", || (self.checker().grants >= target).then_some(()));
    }

    pub fn errors(&self) -> Vec<String> {
        self.errors.lock().unwrap().clone()
    }

    /// Checks the locks on a master that has recovered. Returns the violations so far.
    pub fn violations_on(&self, master: &RedisServer) -> Vec<String> {
        let expected = self.checker().expected();
        let stored = read_locks(master);
        let mut checker = self.checker();
        checker.check_stored(&expected, &stored, Instant::now());
        checker.violations.clone()
    }

    fn check_master(&self, master: &RedisServer) {
        assert_eq!(self.violations_on(master), [""; 0]);
    }

    fn checker(&self) -> MutexGuard<'_, Checker> {
        self.checker.lock().unwrap()
    }
}

fn read_locks(master: &RedisServer) -> HashMap<String, StoredLock> {
    let mut wire = master.side_wire();
    let keys = wire.run("KEYS lock:*");
    let read = |key: String| {
        let Reply::Bulk(value) = wire.run(&format!("GET {key}")) else { return None };
        let ttl = Duration::from_millis(wire.run(&format!("PTTL {key}")).int().try_into().ok()?);
        let (owner, fence) = match LockValue::parse(&value) {
            // Older data can list a waiter that has gone. Its node gives the claim up, and no client is told of it.
            Some(lock) if lock.is_claim => return None,
            Some(lock) => (lock.owner, Some(lock.fence.0 as i64)),
            None => (&value[..], None),
        };
        let owner = String::from_utf8(owner.to_vec()).unwrap();
        Some((key, StoredLock { owner, fence, until: Instant::now() + ttl }))
    };
    keys.items().iter().map(Reply::text).filter_map(read).collect()
}

/// A client that acquires through one node, and extends and releases through either.
struct Worker<'a> {
    load: &'a Load,
    clients: [Client; 2],
    node: usize,
}

impl Worker<'_> {
    fn next_step(&self) -> bool {
        std::thread::sleep(STEP_INTERVAL);
        !self.load.should_stop.load(Ordering::SeqCst)
    }

    fn try_call(&mut self, node: usize, args: &[&str]) -> Result<Reply, String> {
        let record = |error: &String| self.load.errors.lock().unwrap().push(format!("{}: {error}", args[0]));
        self.clients[node].try_call(args).inspect_err(record)
    }

    fn hold_new_locks(&mut self) {
        let mut holds: Vec<Hold> = Vec::new();
        while self.next_step() {
            if let Some(hold) = self.acquire(&key(&format!("new:{}", fastrand::u64(..))), LONG_MS, 0) {
                *self.load.newest_keys[self.node].lock().unwrap() = Some(hold.key.clone());
                holds.push(hold);
            }
            let Some(at) = fastrand::choice(0..holds.len()) else { continue };
            if holds.len() > MAX_HELD || fastrand::u8(..4) == 0 {
                self.release(&holds.swap_remove(at));
            } else {
                self.extend(&mut holds[at]);
            }
        }
    }

    fn contend(&mut self) {
        while self.next_step() {
            let key = key(&format!("contended:{}", fastrand::usize(..CONTENDED_KEYS)));
            if let Some(hold) = self.acquire(&key, CONTENDED_LEASE_MS, 500) {
                std::thread::sleep(STEP_INTERVAL);
                self.release(&hold);
            }
        }
    }

    /// Asks for the lock that the other node granted last, which a failover is most likely to lose.
    fn try_held_locks(&mut self) {
        while self.next_step() {
            let newest_key = self.load.newest_keys[1 - self.node].lock().unwrap().clone();
            if let Some(hold) = newest_key.and_then(|key| self.acquire(&key, LONG_MS, 0)) {
                self.release(&hold);
            }
        }
    }

    fn acquire(&mut self, key: &str, ttl_ms: u64, wait_ms: u64) -> Option<Hold> {
        let owner = format!("owner-{}", self.load.last_owner.fetch_add(1, Ordering::Relaxed));
        let ttl = ttl_ms.to_string();
        let wait = wait_ms.to_string();
        let is_library = fastrand::u8(..3) == 0;
        let args: &[&str] = match is_library {
            true => &["SET", key, &owner, "NX", "PX", &ttl],
            false => &["LOCK.ACQUIRE", key, &owner, "TTL", &ttl, "WAIT", &wait],
        };
        let fence_floor = self.load.checker().highest_fence();
        let until = Instant::now() + Duration::from_millis(ttl_ms);
        let fence = match self.try_call(self.node, args) {
            Ok(Reply::Nil) => return None,
            Ok(reply) => (!is_library).then(|| reply.int()),
            Err(_) => {
                // The call may have taken the lock.
                self.clients[self.node].call(&release_args(key, &owner, is_library));
                return None;
            }
        };
        let hold = Hold { key: key.into(), owner, fence, until };
        self.load.checker().record_grant(hold.clone(), fence_floor, Instant::now());
        Some(hold)
    }

    fn extend(&mut self, hold: &mut Hold) {
        let ttl = LONG_MS.to_string();
        let until = Instant::now() + Duration::from_millis(LONG_MS);
        let args: &[&str] = match hold.fence {
            None => &["EVAL", RENEW_SCRIPT, "1", &hold.key, &hold.owner, &ttl],
            Some(_) => &["LOCK.EXTEND", &hold.key, &hold.owner, &ttl],
        };
        match self.try_call(fastrand::usize(..2), args) {
            Ok(Reply::Int(1)) => {
                hold.until = until;
                self.load.checker().record_extension(hold);
            }
            Ok(_) => self.load.checker().record_refusal(hold, "an extension", Instant::now()),
            Err(_) => {}
        }
    }

    fn release(&mut self, hold: &Hold) {
        let args = release_args(&hold.key, &hold.owner, hold.fence.is_none());
        let node = fastrand::usize(..2);
        self.load.checker().begin_release(hold);
        match self.try_call(node, &args) {
            Ok(Reply::Int(1)) => {}
            Ok(_) => self.load.checker().record_refusal(hold, "a release", Instant::now()),
            // The first call may have released the lock, so any answer will do.
            Err(_) => drop(self.clients[node].call(&args)),
        }
        self.load.checker().record_release(hold);
    }
}

fn release_args<'a>(key: &'a str, owner: &'a str, is_library: bool) -> Vec<&'a str> {
    if is_library { vec!["EVAL", RELEASE_SCRIPT, "1", key, owner] } else { vec!["LOCK.RELEASE", key, owner] }
}

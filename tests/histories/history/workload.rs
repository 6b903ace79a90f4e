//! The random client workload, chosen by the seed. Each session acquires, uses and releases locks.

use super::client::Client;
use super::record::{Call, Op, Outcome, Record, Recorder, Renewal, Topology, Write};
use super::servers::DirectClient;
use fastrand::Rng;
use lockgate_testkit::{Reply, Wire};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The `wait` of the rule for `SET NX` keys.
pub const SET_NX_WAIT_MS: u64 = 1500;
/// A key whose rule gives a poll ticket to a refused `SET NX`.
pub const TICKET_KEY: &str = "t:0";
/// How long a poll ticket is valid.
pub const TICKET_MS: u64 = 700;

/// The clients' workload profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkloadProfile {
    /// Many sessions, short holds.
    Busy,
    /// Few sessions and long waits, so that other traffic does not mask a lost wake-up.
    Quiet,
    /// Most waiters disconnect before they get a reply.
    Disconnecting,
    /// Like `Busy`, but slower, which keeps long runs with many servers cheap.
    Paced,
}

impl WorkloadProfile {
    /// Returns the factor by which pauses are stretched.
    pub fn pause_factor(self) -> u32 {
        if self == Self::Paced { 6 } else { 1 }
    }
}

/// The state that all clients of a run share.
pub struct Workload {
    pub recorder: Arc<Recorder>,
    pub keys: Vec<String>,
    pub should_stop: AtomicBool,
    pub topology: Topology,
    /// The key and owner of each call that is currently waiting.
    pub waiting_calls: Mutex<Vec<(String, String)>>,
    pub profile: WorkloadProfile,
    /// Whether the workload includes commands that take a lock away from its holder.
    pub forces_locks: bool,
    /// Whether the build under test supports `LOCK.TRANSFER` and `LOCK.FORCE`.
    pub supports_transfer: bool,
}

/// A simulated application that runs random lock sessions.
pub struct WorkloadClient {
    pub workload: Arc<Workload>,
    pub number: usize,
    pub rng: Rng,
    pub client: Client,
    /// A direct connection to the server, for the protected data and for commands that bypass Lockgate.
    pub direct: DirectClient,
    pub sessions: usize,
    /// The fence of a guarded write that may still be in flight.
    pub in_flight_fence: Option<i64>,
}

impl WorkloadClient {
    pub fn run(mut self) {
        while !self.workload.should_stop.load(Ordering::SeqCst) {
            self.sessions += 1;
            self.maybe_switch_node();
            let key = self.workload.keys[self.rng.usize(..self.workload.keys.len())].clone();
            match self.rng.u32(..100) {
                // Exercise cancels that race with a hand-over, after which the lock must go to the next waiter.
                0..30 if self.workload.profile == WorkloadProfile::Disconnecting => self.cancel_a_waiter(),
                0..45 if self.is_quiet() => self.run_set_nx_session(&key),
                0..48 => self.run_lock_session(&key),
                48..60 => self.run_multi_key_session(),
                60..67 if !self.is_quiet() => self.run_polling_session(),
                60..72 => self.run_lock_session(if self.is_quiet() { &key } else { TICKET_KEY }),
                72..87 => self.run_set_nx_session(&key),
                87..91 => self.cancel_a_waiter(),
                91..94 => self.promote_a_waiter(),
                94..97 if self.workload.forces_locks && self.workload.topology == Topology::Single => {
                    self.delete_directly(&key)
                }
                97..100 if self.workload.forces_locks && self.workload.supports_transfer => {
                    self.client.call(&key, "", Op::Force);
                }
                _ => self.pause(5),
            }
            self.pause(if self.is_quiet() { 4000 } else { 12 });
        }
    }

    fn pause(&mut self, max_ms: u64) {
        std::thread::sleep(Duration::from_micros(self.rng.u64(..max_ms * 1000)) * self.workload.profile.pause_factor());
    }

    fn is_quiet(&self) -> bool {
        self.workload.profile == WorkloadProfile::Quiet
    }

    /// Simulates the critical section, which can last long enough for other clients to queue up.
    fn do_work(&mut self) {
        self.pause(if self.is_quiet() { 800 } else { 25 });
    }

    /// Returns an owner name that is unique to this session or, occasionally, the client's permanent one.
    fn owner_name(&mut self) -> String {
        if self.rng.u32(..100) < 10 {
            format!("c{}", self.number)
        } else {
            format!("c{}.{}", self.number, self.sessions)
        }
    }

    /// Chooses whether and when the client disconnects while waiting. The argument is the probability in percent, which the disconnecting
    /// profile overrides.
    fn choose_disconnect_time(&mut self, percent: u32) -> Option<Duration> {
        if self.workload.profile == WorkloadProfile::Disconnecting {
            return (self.rng.u32(..100) < 70).then(|| Duration::from_micros(self.rng.u64(300..30_000)));
        }
        (self.rng.u32(..100) < percent).then(|| Duration::from_millis(self.rng.u64(1..400)))
    }

    /// Chooses a TTL. Most are long, and the short ones let clients overrun their lease.
    fn choose_ttl_ms(&mut self) -> u64 {
        if matches!(self.workload.profile, WorkloadProfile::Quiet | WorkloadProfile::Disconnecting) {
            // Use long leases, so that their expiry does not mask a lost wake-up.
            return self.rng.u64(6000..8000);
        }
        match self.rng.u32(..10) {
            0..7 => self.rng.u64(2000..4000),
            7..9 => self.rng.u64(300..900),
            _ => self.rng.u64(40..150),
        }
    }

    fn run_lock_session(&mut self, key: &str) {
        let owner = self.owner_name();
        let ttl_ms = self.choose_ttl_ms();
        let (min_ms, max_ms) = if self.is_quiet() { (4000, 8000) } else { (200, 3000) };
        let wait_ms = if self.rng.u32(..4) > 0 { self.rng.u64(min_ms..max_ms) } else { 0 };
        let level = [1, 1, 1, 0, 2, 3][self.rng.usize(..6)];
        let bond = match self.rng.u32(..10) {
            0 => Renewal::Keepalive,
            1 => Renewal::Ephemeral,
            _ => Renewal::None,
        };
        let disconnect_after = if wait_ms == 0 { None } else { self.choose_disconnect_time(8) };
        let asks = Op::Acquire { ttl_ms, wait_ms, level, bond };
        let mut outcome = self.request_lock(key, &owner, asks.clone(), disconnect_after);
        let retries = self.rng.bool();
        if matches!(outcome, Outcome::Unknown | Outcome::Error(_)) && retries {
            // Retry as real clients do after an unanswered call, possibly on the other node.
            self.pause(50);
            let node = self.rng.usize(..2);
            self.client.switch_node(node);
            outcome = self.request_lock(key, &owner, asks, None);
        }
        match outcome {
            Outcome::Int(fence) => self.hold_and_release(key, owner, fence, ttl_ms, bond),
            Outcome::Unknown if self.rng.bool() => drop(self.client.call(key, &owner, Op::Release { fence: None })),
            _ => {}
        }
    }

    /// Goes on through either node, as behind a load balancer.
    fn maybe_switch_node(&mut self) {
        if self.rng.u32(..100) < 15 {
            let node = self.rng.usize(..2);
            self.client.switch_node(node);
        }
    }

    fn request_lock(&mut self, key: &str, owner: &str, op: Op, timeout: Option<Duration>) -> Outcome {
        self.while_listed_as_waiting(&[key.to_owned()], owner, |client| {
            client.call_with_timeout(key, owner, op, timeout)
        })
    }

    fn hold_and_release(&mut self, key: &str, mut owner: String, mut fence: i64, ttl_ms: u64, bond: Renewal) {
        let granted = Instant::now();
        let mut lease_ms = ttl_ms;
        for _ in 0..self.rng.u32(..3) {
            if bond == Renewal::None {
                self.maybe_switch_node();
            }
            if self.rng.u32(..4) == 0 {
                self.increment_guarded(key, &owner, fence);
                continue;
            }
            match self.rng.u32(..10) {
                // Write only while most of the lease remains, as a careful client would.
                0..5 if ttl_ms >= 1000 && granted.elapsed() < Duration::from_millis(ttl_ms / 4) => {
                    self.increment_fenced(key, fence);
                }
                5 | 6 => {
                    let ttl_ms = self.rng.u64(500..3000);
                    let fence = (self.rng.u32(..4) > 0).then_some(fence);
                    self.client.call(key, &owner, Op::Extend { ttl_ms, fence });
                    lease_ms = ttl_ms;
                }
                7 => {
                    let asks = Op::Acquire { ttl_ms, wait_ms: self.rng.u64(..2) * 500, level: 1, bond };
                    match self.client.call(key, &owner, asks) {
                        Outcome::Int(again) => fence = again,
                        Outcome::Nil => return,
                        _ => {}
                    }
                }
                8 if self.workload.supports_transfer && self.rng.bool() => {
                    let to = format!("{owner}t{}", self.rng.u32(..1000));
                    let op = Op::Transfer { to: to.clone(), ttl_ms: 2000, fence: Some(fence) };
                    match self.client.call(key, &owner, op) {
                        Outcome::Int(given) => (owner, fence, lease_ms) = (to, given, 2000),
                        _ => return,
                    }
                }
                _ => self.pause(30),
            }
        }
        match self.rng.u32(..100) {
            0..5 if lease_ms < 1000 || bond == Renewal::Ephemeral => return self.client.close(),
            5..9 if lease_ms < 1000 => return,
            9..16 if lease_ms < 1000 => {
                // Overrun the lease without noticing.
                std::thread::sleep(Duration::from_millis(lease_ms + 30));
            }
            _ => self.do_work(),
        }
        let named = (self.rng.u32(..100) < 65).then_some(fence);
        self.client.call(key, &owner, Op::Release { fence: named });
        match self.rng.u32(..100) {
            0..6 => drop(self.client.call(key, &owner, Op::Release { fence: Some(fence) })),
            // A write by a former holder must be refused.
            6..16 => self.increment_guarded(key, &owner, fence),
            _ => {}
        }
    }

    /// Runs a session that acquires several keys atomically.
    fn run_multi_key_session(&mut self) {
        let mut keys = self.workload.keys.clone();
        self.rng.shuffle(&mut keys);
        keys.truncate([1, 2, 2, 2, 3][self.rng.usize(..5)]);
        let owner = format!("c{}.{}a", self.number, self.sessions);
        let (min_ms, max_ms) = if self.is_quiet() { (4000, 8000) } else { (200, 3000) };
        let wait_ms = if self.rng.u32(..5) > 0 { self.rng.u64(min_ms..max_ms) } else { 0 };
        let ttl_ms = self.choose_ttl_ms();
        let level = [1, 1, 1, 0, 2, 3][self.rng.usize(..6)];
        let disconnect_after = match self.workload.profile {
            // Disconnect while the free keys are being acquired.
            WorkloadProfile::Disconnecting if self.rng.bool() => Some(Duration::from_micros(self.rng.u64(100..3000))),
            _ if wait_ms == 0 => None,
            _ => self.choose_disconnect_time(8),
        };
        let op = Op::AcquireAll { keys: keys.clone(), ttl_ms, wait_ms, level };
        let outcomes = self.while_listed_as_waiting(&keys, &owner, |client| {
            client.call_multi_key(&keys, &owner, &op, disconnect_after)
        });
        let fences: Vec<(&String, i64)> = keys
            .iter()
            .zip(&outcomes)
            .filter_map(|(key, outcome)| match outcome {
                Outcome::Int(fence) => Some((key, *fence)),
                _ => None,
            })
            .collect();
        let Some((key, fence)) = fences.first().copied() else {
            if outcomes[0] == Outcome::Unknown && self.rng.bool() {
                self.client.call_multi_key(&keys, &owner, &Op::ReleaseAll { keys: keys.clone() }, None);
            }
            return;
        };
        if self.rng.bool() {
            self.increment_guarded(key, &owner, fence);
        }
        self.do_work();
        if self.rng.u32(..5) == 0 {
            // Release one key before the others.
            self.client.call(key, &owner, Op::Release { fence: Some(fence) });
        }
        if ttl_ms >= 1000 || self.rng.u32(..3) > 0 {
            self.client.call_multi_key(&keys, &owner, &Op::ReleaseAll { keys: keys.clone() }, None);
        }
    }

    /// Polls with `SET NX`, as lock libraries do, on the key with poll tickets.
    fn run_polling_session(&mut self) {
        let value = format!("p{}.{}", self.number, self.sessions);
        let asks = Op::SetNx { ttl_ms: self.rng.u64(2500..4000), wait_ms: 0, ticket_ms: TICKET_MS };
        for _ in 0..self.rng.u32(1..40) {
            match self.client.call(TICKET_KEY, &value, asks.clone()) {
                Outcome::Ok => {
                    self.do_work();
                    self.client.call(TICKET_KEY, &value, Op::CompareAndDelete);
                    return;
                }
                Outcome::Nil => self.pause(120 / u64::from(self.workload.profile.pause_factor())),
                // If the call did take the lock, it expires with its lease.
                _ => return,
            }
        }
    }

    fn run_set_nx_session(&mut self, key: &str) {
        let value = format!("s{}.{}", self.number, self.sessions);
        let disconnect_after = self.choose_disconnect_time(6);
        let ttl_ms = match self.workload.profile {
            _ if disconnect_after.is_some() => 900,
            WorkloadProfile::Quiet => 7000,
            _ => self.rng.u64(2500..4000),
        };
        let asks = Op::SetNx { ttl_ms, wait_ms: SET_NX_WAIT_MS, ticket_ms: 0 };
        if self.request_lock(key, &value, asks, disconnect_after) == Outcome::Ok {
            self.do_work();
            self.maybe_switch_node();
            let deletes = self.workload.forces_locks && self.rng.u32(..10) == 0;
            let drops = if deletes { Op::Del } else { Op::CompareAndDelete };
            self.client.call(key, &value, drops);
        }
    }

    fn cancel_a_waiter(&mut self) {
        if let Some((key, owner)) = self.pick_waiter() {
            self.client.call(&key, &owner, Op::Cancel);
        }
    }

    fn promote_a_waiter(&mut self) {
        if let Some((key, owner)) = self.pick_waiter() {
            let level = self.rng.u8(..4);
            self.client.call(&key, &owner, Op::Promote { level });
        }
    }

    fn pick_waiter(&mut self) -> Option<(String, String)> {
        let waiting_calls = self.workload.waiting_calls.lock().unwrap();
        if waiting_calls.is_empty() { None } else { Some(waiting_calls[self.rng.usize(..waiting_calls.len())].clone()) }
    }

    /// Deletes the key directly on the server, regardless of its holder.
    fn delete_directly(&mut self, key: &str) {
        let recorder = &self.workload.recorder;
        let id = recorder.next_id();
        let from_us = recorder.now_us();
        let outcome = self.direct.call(&["DEL", key]).as_ref().map_or(Outcome::Unknown, super::client::outcome);
        let until_us = recorder.now_us();
        let call = Call {
            id,
            conn: 0,
            node: None,
            key: key.into(),
            owner: String::new(),
            op: Op::Del,
            from_us,
            until_us,
            outcome,
        };
        recorder.record(Record::Call(call));
    }

    /// Increments the protected counter with a read, a pause and a write. The write script refuses stale fences.
    fn increment_fenced(&mut self, key: &str, fence: i64) {
        const WRITE: &str = "if tonumber(redis.call('hget',KEYS[1],'fence') or '0') > tonumber(ARGV[2]) then return 0 end \
                             redis.call('hset',KEYS[1],'number',ARGV[1],'fence',ARGV[2]) return 1";
        let data = data_key(key);
        let from_us = self.workload.recorder.now_us();
        let Some(read) = self.direct.call(&["HGET", &data, "number"]) else { return };
        let read = number_in(&read);
        self.pause(4);
        let number = (read + 1).to_string();
        let named = fence.to_string();
        let wrote = self.direct.call(&["EVAL", WRITE, "1", &data, &number, &named]);
        let until_us = self.workload.recorder.now_us();
        self.workload.recorder.record(Record::Write(Write {
            key: key.into(),
            fence,
            from_us,
            until_us,
            read,
            wrote: read + 1,
            was_taken: wrote == Some(Reply::Int(1)),
            is_guarded: false,
            is_unknown: wrote.is_none(),
        }));
    }

    /// Increments a second counter that has no fence check, so that only `LOCK.GUARD` protects it from former holders.
    fn increment_guarded(&mut self, key: &str, owner: &str, fence: i64) {
        // A write that is still in flight with this fence could be reordered with a new one. A quorum does not support `LOCK.GUARD`.
        if self.in_flight_fence == Some(fence) || self.workload.topology == Topology::Quorum {
            return;
        }
        let data = guarded_key(key);
        let from_us = self.workload.recorder.now_us();
        let read = vec!["GET".into(), data.clone()];
        let read = match self.client.call(key, owner, Op::Guard { fence, command: read }) {
            Outcome::Int(read) => read,
            Outcome::Nil => 0,
            _ => return,
        };
        self.pause(4);
        let wrote = vec!["SET".into(), data, (read + 1).to_string()];
        let wrote = self.client.call(key, owner, Op::Guard { fence, command: wrote });
        let until_us = self.workload.recorder.now_us();
        let is_unknown = wrote != Outcome::Ok && !is_fenced(&wrote);
        self.in_flight_fence = if is_unknown { Some(fence) } else { self.in_flight_fence };
        self.workload.recorder.record(Record::Write(Write {
            key: key.into(),
            fence,
            from_us,
            until_us,
            read,
            wrote: read + 1,
            was_taken: wrote == Outcome::Ok,
            is_guarded: true,
            is_unknown,
        }));
    }

    /// Runs `call` while listing it as waiting, so that other clients can cancel or promote it. Occasionally the waiter changes its own
    /// priority on a second connection.
    fn while_listed_as_waiting<T>(&mut self, keys: &[String], owner: &str, call: impl FnOnce(&mut Client) -> T) -> T {
        let entries: Vec<(String, String)> = keys.iter().map(|key| (key.clone(), owner.to_owned())).collect();
        self.workload.waiting_calls.lock().unwrap().extend(entries.iter().cloned());
        let own_promotion = (self.rng.u32(..100) < 5).then(|| {
            (self.client.second_connection(), self.rng.u64(1..200), self.rng.usize(..keys.len()), self.rng.u8(..4))
        });
        let outcome = std::thread::scope(|scope| {
            if let Some((mut beside, after_ms, key, level)) = own_promotion {
                scope.spawn(move || {
                    std::thread::sleep(Duration::from_millis(after_ms));
                    beside.call(&keys[key], owner, Op::Promote { level });
                });
            }
            call(&mut self.client)
        });
        let mut waiting_calls = self.workload.waiting_calls.lock().unwrap();
        for entry in entries {
            if let Some(at) = waiting_calls.iter().position(|waiting| *waiting == entry) {
                waiting_calls.swap_remove(at);
            }
        }
        outcome
    }
}

fn number_in(reply: &Reply) -> i64 {
    match reply {
        Reply::Bulk(number) => String::from_utf8_lossy(number).parse().unwrap(),
        _ => 0,
    }
}

/// Returns true if a guarded command was refused because its fence was stale.
pub fn is_fenced(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Error(error) if error.starts_with("-FENCED"))
}

/// Returns the key of the fence-checked counter that the lock `key` protects.
pub fn data_key(key: &str) -> String {
    format!("data:{key}")
}

/// Returns the key of the counter that only `LOCK.GUARD` protects.
pub fn guarded_key(key: &str) -> String {
    format!("data:guarded:{{{key}}}")
}

pub trait WireExt {
    fn call_reply<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Reply;
}

impl WireExt for Wire {
    /// Sends a command and decodes its reply, with a timeout that outlasts a suspended server.
    fn call_reply<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Reply {
        self.ask(args);
        match self.try_frame(Duration::from_secs(60)) {
            Ok(frame) => Reply::parse(&frame),
            Err(error) => panic!("the server said nothing: {}", error.describe()),
        }
    }
}

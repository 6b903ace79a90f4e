//! A client that takes one or both locks in random modes, works with its holds, and releases or abandons them.

mod async_calls;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;

use self::async_calls::AsyncCall;
use super::history::{Call, History, Hold, Lease, Outcome};
use super::{KEY_COUNT, LIMIT, key_name};
use crate::process::World;
use crate::process::checker::RunId;
use crate::process::connection::{Connection, Reply};
use crate::process::faults::ms;
use lockgate_core::mode::LockMode;

/// Leases are rounded to milliseconds on the node and on the master.
const ROUNDING_US: u64 = 3000;
/// Without faults, a grant reaches its client within this many one-way trips.
const GRANT_TRIPS: u64 = 4;
const LEVELS: [&str; 4] = ["low", "normal", "high", "critical"];

/// A call that is recorded in the history.
struct Request {
    index: usize,
    line: String,
    ttl_ms: u64,
    binding: &'static str,
    /// Since when its owner has asked for the lock.
    asked_us: u64,
}

/// One owner and its connections. A command whose outcome is unknown ends them, by returning `None`.
struct Session {
    world: Rc<World>,
    history: Rc<RefCell<History>>,
    rng: Rng,
    connection: Connection,
    run: RunId,
    /// The connections that it has used before. Holds may be bound to them.
    earlier_connections: Vec<Connection>,
    owner: String,
    /// For each lock, when the first of the calls was sent that have been refused in a row. A later call can be given its hold.
    asked_us: [Option<u64>; KEY_COUNT],
    /// The mode of each lock's latest request.
    modes: [LockMode; KEY_COUNT],
    /// The calls on `connection` that were answered with 0, and whose outcome has not been read.
    async_calls: Vec<AsyncCall>,
}

pub async fn run(world: Rc<World>, history: Rc<RefCell<History>>, id: usize, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    for number in 0.. {
        ms(rng.u64(1..300)).await;
        if world.is_finished() {
            return;
        }
        let Some((node_index, connection)) = world.connect_to_random_node_index(&mut rng) else { continue };
        let run = world.checker(|checker| checker.availability.run_of(node_index));
        let world = world.clone();
        let history = history.clone();
        let owner = format!("c{id}.{number}");
        let mut session = Session {
            world,
            history,
            rng: rng.fork(),
            connection,
            run,
            earlier_connections: Vec::new(),
            owner,
            asked_us: [None; _],
            modes: [LockMode::EXCLUSIVE; _],
            async_calls: Vec::new(),
        };
        while session.round().await.is_some() && rng.u8(..4) > 0 && !session.world.is_finished() {}
    }
}

fn mode_options(mode: LockMode) -> String {
    match mode.limit() {
        Some(limit) => format!("LIMIT {limit} PERMITS {}", mode.permits()),
        None => if mode.is_exclusive() { "" } else { "SHARED" }.into(),
    }
}

impl Session {
    fn now_us(&self) -> u64 {
        self.world.net.unix_us()
    }

    fn hold(&self, index: usize) -> Hold {
        self.history.borrow().holds[index].clone()
    }

    /// In runs with operations, the next command may go through another node.
    fn choose_node(&mut self) {
        if self.world.plan.has_operations
            && self.async_calls.is_empty()
            && self.rng.u8(..3) == 0
            && let Some((node_index, connection)) = self.world.connect_to_random_node_index(&mut self.rng)
        {
            self.run = self.world.checker(|checker| checker.availability.run_of(node_index));
            self.earlier_connections.push(std::mem::replace(&mut self.connection, connection));
        }
    }

    async fn send(&mut self, line: String) -> Option<Reply> {
        self.world.checker(|checker| checker.trace(|| format!("run {}: {line}", self.run)));
        let reply = self.connection.call(&line.split_whitespace().collect::<Vec<_>>()).await;
        self.world.checker(|checker| checker.trace(|| format!("{} gets {reply:?}", self.owner)));
        reply
    }

    async fn round(&mut self) -> Option<()> {
        if self.world.plan.has_async_calls && self.rng.u8(..3) == 0 {
            return self.run_tasks().await;
        }
        let first = self.rng.usize(..KEY_COUNT);
        let takes_both = self.rng.u8(..3) == 0 || self.seeks_deadlocks();
        let mut holds = Vec::from_iter(self.acquire(first, takes_both).await?);
        if takes_both && !holds.is_empty() {
            ms(self.rng.u64(..300)).await;
            holds.extend(self.acquire((first + 1) % KEY_COUNT, true).await?);
        }
        if holds.is_empty() && self.rng.bool() {
            ms(self.rng.u64(..200)).await;
        }
        for index in holds.into_iter().rev() {
            for _ in 0..self.rng.u8(..3) {
                ms(self.rng.u64(..250)).await;
                self.renew(index).await?;
            }
            ms(self.rng.u64(..200)).await;
            self.end_hold(index).await?;
        }
        Some(())
    }

    /// In these runs every round takes both locks, and none is counted.
    fn seeks_deadlocks(&self) -> bool {
        self.world.seed.is_multiple_of(3)
    }

    fn random_mode(&mut self) -> LockMode {
        match self.rng.u8(..if self.seeks_deadlocks() { 5 } else { 8 }) {
            0..2 => LockMode::EXCLUSIVE,
            2..5 => LockMode::SHARED,
            kind => LockMode::counted(LIMIT, if kind == 5 { self.rng.u64(2..=LIMIT) } else { 1 }).expect("it fits"),
        }
    }

    /// Returns the index of the hold, if the lock is granted. A patient call has the lease and the wait that a deadlock needs.
    async fn acquire(&mut self, key: usize, is_patient: bool) -> Option<Option<usize>> {
        self.choose_node();
        // Another node may still have to undo a grant to the refused call, with which a request in another mode would conflict.
        if !self.world.plan.has_operations || self.asked_us[key].is_none() {
            self.modes[key] = self.random_mode();
        }
        let asked_us = *self.asked_us[key].get_or_insert(self.world.net.unix_us());
        let mut request = self.begin_call(key, &self.owner.clone(), self.modes[key], is_patient)?;
        request.asked_us = asked_us;
        let may_wait = self.history.borrow().calls[request.index].wait_ms > 0;
        let granted = if self.world.plan.has_async_calls && may_wait && self.rng.bool() {
            self.acquire_by_polling(request).await?
        } else {
            let patience = Duration::from_millis(if self.rng.u8(..12) == 0 { self.rng.u64(..800) } else { 600_000 });
            let reply = tokio::time::timeout(patience, self.send(request.line.clone())).await.ok().flatten();
            self.end_call(&request, reply, None)?
        };
        self.asked_us[key].take_if(|_| granted.is_some());
        Some(granted)
    }

    fn begin_call(&mut self, key: usize, owner: &str, mode: LockMode, is_patient: bool) -> Option<Request> {
        let sent_us = self.now_us();
        let level = self.rng.choice([0, 1, 1, 1, 1, 2])?;
        let ttl_ms = if is_patient { 7000 } else { self.rng.choice([300, 1500, 7000])? };
        let wait_ms = if is_patient { 9000 } else { self.rng.choice([0, 5, 60, 400, 3000, 9000])? };
        let binding = self.rng.choice(["", "", "", "", "KEEPALIVE", "EPHEMERAL"])?;
        let index =
            self.history.borrow_mut().begin_call(Call::new((key, owner), mode, level, wait_ms, (self.run, sent_us)));
        let name = key_name(key);
        let level = LEVELS[usize::from(level)];
        let options = mode_options(mode);
        let line =
            format!("LOCK.ACQUIRE {name} {owner} TTL {ttl_ms} WAIT {wait_ms} PRIORITY {level} {options} {binding}");
        Some(Request { index, line, ttl_ms, binding, asked_us: sent_us })
    }

    /// Returns the index of the hold, if the lock is granted. A polled grant comes with the time until which its lease lasts at least.
    fn end_call(&self, request: &Request, reply: Option<Reply>, until_us: Option<u64>) -> Option<Option<usize>> {
        let Request { index, ttl_ms, binding, asked_us, .. } = *request;
        let mut history = self.history.borrow_mut();
        let now_us = self.now_us();
        let Call { key, owner, mode, run, sent_us, .. } = history.calls[index].clone();
        let outcome = match &reply {
            Some(Reply::Integer(fence)) => Outcome::Granted(fence.unsigned_abs()),
            Some(Reply::Nil) => Outcome::Refused,
            Some(Reply::Error(error)) if error.starts_with("DEADLOCK") => {
                history.check_deadlock_reply(index);
                Outcome::Refused
            }
            Some(Reply::Error(error))
                if error.starts_with("ERR this owner") && history.may_have_returned_hold(&history.calls[index]) =>
            {
                Outcome::Failed
            }
            Some(Reply::Error(error)) if error.contains("its lease ended") && asked_us + ttl_ms * 500 <= now_us => {
                Outcome::Failed
            }
            Some(_) if !history.had_fault_since(asked_us) => history.fail(format!("{owner} gets {reply:?}")),
            Some(_) => Outcome::Failed,
            None => Outcome::Unknown,
        };
        history.end_call(index, outcome);
        let Outcome::Granted(fence) = outcome else { return (outcome == Outcome::Refused).then_some(None) };

        let delay_us = GRANT_TRIPS * (self.world.plan.max_latency_ms + 1) * 1000;
        let begun_us = if history.had_fault_since(sent_us) { sent_us } else { sent_us.max(now_us - delay_us) };
        let lease = Lease { run, sent_us, until_us: until_us.unwrap_or(begun_us + ttl_ms * 1000) - ROUNDING_US };
        let ends_by_us = if binding.is_empty() { now_us + ttl_ms * 1000 + ROUNDING_US } else { u64::MAX };
        let bound_to = (binding == "EPHEMERAL").then_some(run);
        let hold = Hold {
            key,
            owner,
            mode,
            fence,
            asked_us,
            reported_us: now_us,
            lease,
            ends_by_us,
            bound_to,
            downgrade_sent_us: None,
        };
        Some(Some(history.add_hold(hold)))
    }

    /// Sends a command that lets the hold last for `ttl_ms`, and returns its reply unless the hold has ended.
    async fn change_lease(&mut self, index: usize, ttl_ms: u64, line: String) -> Option<(u64, Lease)> {
        self.choose_node();
        let before = self.hold(index).lease;
        let sent_us = self.now_us();
        let until_us = (sent_us + ttl_ms * 1000).saturating_sub(ROUNDING_US);
        self.history.borrow_mut().holds[index].lease.until_us = before.until_us.min(until_us);
        let number = match self.send(line).await? {
            Reply::Integer(number) => number.unsigned_abs(),
            Reply::Nil => 0,
            _ => return None,
        };
        let mut history = self.history.borrow_mut();
        let lease = if ttl_ms > 0 { history.holds[index].lease } else { before };
        history.check_hold_found(index, lease, number > 0);
        let ends_by_us = &mut history.holds[index].ends_by_us;
        *ends_by_us = (self.now_us() + ttl_ms * 1000 + ROUNDING_US).max(if ttl_ms > 0 { *ends_by_us } else { 0 });
        (number > 0).then_some((number, Lease { run: self.run, sent_us, until_us }))
    }

    /// Extends, repeats or downgrades.
    async fn renew(&mut self, index: usize) -> Option<()> {
        let Hold { key, owner, mode, fence, lease, .. } = self.hold(index);
        let ttl_ms = self.rng.choice([400, 2500])?;
        let name = key_name(key);
        // A repeat after the end of the hold would be a new request.
        let may_repeat = lease.until_us > self.now_us() + self.history.borrow().propagation_us();
        let (line, mode) = if may_repeat && self.rng.bool() {
            let mode = if mode.is_exclusive() && self.rng.bool() { LockMode::SHARED } else { mode };
            (format!("LOCK.ACQUIRE {name} {owner} TTL {ttl_ms} {}", mode_options(mode)), Some(mode))
        } else {
            (format!("LOCK.EXTEND {name} {owner} {ttl_ms} FENCE {fence}"), None)
        };
        if let Some(mode) = mode.filter(|mode| *mode != self.hold(index).mode) {
            let now_us = self.now_us();
            let hold = &mut self.history.borrow_mut().holds[index];
            (hold.mode, hold.downgrade_sent_us) = (mode, Some(now_us));
        }
        let (number, lease) = self.change_lease(index, ttl_ms, line).await?;
        let mut history = self.history.borrow_mut();
        if mode.is_some() {
            history.check_fence_kept(index, number);
        }
        if mode.is_some() && number != fence {
            history.holds[index].lease.until_us = 0;
            return None;
        }
        history.holds[index].downgrade_sent_us = None;
        history.renew_lease(index, lease);
        Some(())
    }

    /// Releases, transfers or abandons.
    async fn end_hold(&mut self, index: usize) -> Option<()> {
        let hold @ Hold { key, fence, .. } = self.hold(index);
        let name = key_name(key);
        let owner = &hold.owner;
        match self.rng.u8(..if self.seeks_deadlocks() { 40 } else { 12 }) {
            0 => None,
            1 => {
                let heir = format!("{owner}>{fence}");
                let line = format!("LOCK.TRANSFER {name} {owner} {heir} TTL 500 FENCE {fence}");
                let (fence, lease) = self.change_lease(index, 0, line).await?;
                let lease = Lease { until_us: lease.until_us + 500_000, ..lease };
                let reported_us = self.now_us();
                let asked_us = lease.sent_us;
                let ends_by_us = reported_us + 600_000;
                let hold =
                    Hold { owner: heir, fence, asked_us, reported_us, lease, ends_by_us, bound_to: None, ..hold };
                self.history.borrow_mut().add_hold(hold);
                Some(())
            }
            _ => self.change_lease(index, 0, format!("LOCK.RELEASE {name} {owner} FENCE {fence}")).await.map(drop),
        }
    }
}

impl Drop for Session {
    /// Closing the connection ends its `ASYNC` calls and `EPHEMERAL` holds.
    fn drop(&mut self) {
        let Ok(mut history) = self.history.try_borrow_mut() else { return };
        for call in &self.async_calls {
            history.end_call(call.request.index, if call.is_polled { Outcome::Unknown } else { Outcome::Abandoned });
        }
        let is_own = |hold: &Hold| hold.owner.split('/').next() == Some(&self.owner);
        for hold in history.holds.iter_mut().filter(|hold| is_own(hold) && hold.bound_to.is_some()) {
            hold.lease.until_us = 0;
        }
    }
}

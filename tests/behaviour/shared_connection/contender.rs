//! A task that takes a lock again and again. It checks that it is no second holder, and that it sees what the previous holder wrote.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use lockgate_testkit::Reply;

use super::call::Call;
use super::holders::{Holders, Mode, PERMITS};
use super::plan::{KNOWN_SCRIPT, Plan};
use super::task::{LEASE_MS, Task};
use crate::upstream::UpstreamKind;

/// A fair rule has to learn this script.
const UNKNOWN_SCRIPT: &str = "if redis.call('set',KEYS[1],ARGV[1],'NX','PX',ARGV[2]) then return 1 end return 0";
const RELEASE_SCRIPT: &str = "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) end return 0";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Style {
    Exclusive,
    Async,
    AcquireAll,
    Reader,
    Writer,
    Counted,
    SetNx,
    /// `SET NX` on a key that only some styles of rules declare.
    DetectedSetNx,
    KnownScript,
    UnknownScript,
}

impl Style {
    /// The contenders of one connection.
    pub fn all(plan: &Plan) -> Vec<Style> {
        use Style::{
            AcquireAll, Async, Counted, DetectedSetNx, Exclusive, KnownScript, Reader, SetNx, UnknownScript, Writer,
        };
        let mut styles =
            vec![Exclusive, Async, AcquireAll, Reader, Writer, SetNx, SetNx, DetectedSetNx, KnownScript, UnknownScript];
        styles.extend((!plan.is_quorum()).then_some(Counted));
        styles
    }

    pub fn keys(self) -> &'static [&'static str] {
        match self {
            Style::Exclusive | Style::Async => &["native:{a}"],
            // On a cluster these are on two masters.
            Style::AcquireAll => &["native:{b}", "native:{d}"],
            Style::Reader | Style::Writer => &["native:{b}"],
            Style::Counted => &["native:{c}"],
            Style::SetNx => &["lock:{a}"],
            Style::KnownScript => &["lock:{b}"],
            Style::UnknownScript => &["lock:{c}"],
            Style::DetectedSetNx => &["job:17"],
        }
    }

    fn mode(self) -> Mode {
        match self {
            Style::Reader => Mode::Shared,
            Style::Counted => Mode::Counted,
            _ => Mode::Exclusive,
        }
    }

    fn is_native(self) -> bool {
        self.keys()[0].starts_with("native:")
    }

    /// Returns the fences of a grant, with `None` for a lock that has none.
    fn parse_grant(self, reply: &Reply) -> Option<Vec<Option<i64>>> {
        match (self, reply) {
            (Style::AcquireAll, Reply::Array(fences)) => match fences[..] {
                [Reply::Int(one), Reply::Int(other)] => Some(vec![Some(one), Some(other)]),
                _ => None,
            },
            (Style::AcquireAll, _) => None,
            (Style::SetNx | Style::DetectedSetNx, Reply::Simple(status)) if status == "OK" => Some(vec![None]),
            (Style::KnownScript, Reply::Int(7)) | (Style::UnknownScript, Reply::Int(1)) => Some(vec![None]),
            (_, Reply::Int(fence @ 2..)) if self.is_native() => Some(vec![Some(*fence)]),
            _ => None,
        }
    }

    /// The reply to an attempt that is not granted at once.
    fn refusal(self) -> Reply {
        match self {
            Style::KnownScript => Reply::Int(-5),
            Style::UnknownScript | Style::Async => Reply::Int(0),
            _ => Reply::Nil,
        }
    }
}

pub fn kinds(plan: &Plan) -> impl Iterator<Item = String> {
    Style::all(plan).into_iter().map(hold_kind)
}

fn hold_kind(style: Style) -> String {
    format!("a hold: {style:?}")
}

pub struct Locks(BTreeMap<&'static str, Mutex<Holders>>);

impl Locks {
    pub fn new(plan: &Plan) -> Self {
        Self(Style::all(plan).into_iter().flat_map(Style::keys).map(|key| (*key, Mutex::default())).collect())
    }

    pub fn keys(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }

    fn holders(&self, key: &str) -> MutexGuard<'_, Holders> {
        self.0[key].lock().unwrap()
    }
}

pub struct Contender<'a> {
    pub task: Task<'a>,
    pub style: Style,
    pub locks: &'a Locks,
}

impl Contender<'_> {
    pub fn run(mut self) -> Result<(), String> {
        while self.is_needed() {
            let owner = self.task.token();
            if self.acquire(&owner)? {
                self.hold(&owner)?;
                self.release(&owner)?;
                self.task.progress.record(&hold_kind(self.style));
            }
            self.task.sleep_up_to(10);
        }
        Ok(())
    }

    /// In overtime it leaves the lock to the styles that have not had it, because nothing orders attempts that do not wait.
    fn is_needed(&self) -> bool {
        let progress = self.task.progress;
        !(progress.is_over() || (progress.is_overtime() && progress.has_seen(&hold_kind(self.style))))
    }

    /// Retries with one token, as libraries do. Returns false if it is no longer needed.
    fn acquire(&mut self, owner: &str) -> Result<bool, String> {
        while self.is_needed() {
            let mut calls = vec![self.attempt(owner)];
            if self.style != Style::Async && self.is_ordered_with_data() && self.task.rng.bool() {
                calls.push(self.read_guarded());
            }
            let mut answers = self.task.pipeline(calls)?.into_iter();
            let mut answer = answers.next().unwrap();
            if self.style == Style::Async && answer.reply == self.style.refusal() {
                answer.reply = self.await_outcome(owner)?;
            }
            if let Some(fences) = self.style.parse_grant(&answer.reply) {
                self.enter(owner, &fences)?;
                return answers.try_for_each(|read| self.check_guarded(&read.reply)).map(|()| true);
            }
            self.task.sleep_up_to(6);
        }
        Ok(false)
    }

    fn attempt(&mut self, owner: &str) -> Call {
        let style = self.style;
        let key = self.style.keys().join(" ");
        // A wait also holds up the holders on this connection, so it is short.
        let wait = if self.task.one_in(6) { " WAIT 3" } else { "" };
        let renewal = if self.task.one_in(6) { " KEEPALIVE" } else { "" };
        let acquire = |options: &str| Call::new(&format!("LOCK.ACQUIRE {key} {owner} TTL {LEASE_MS}{options}"));
        let call = match style {
            Style::Exclusive | Style::Writer => acquire(&format!("{wait}{renewal}")),
            Style::Async => acquire(" WAIT 100 ASYNC"),
            Style::Reader => acquire(&format!("{wait} SHARED")),
            Style::Counted => acquire(&format!("{wait} LIMIT {PERMITS}")),
            Style::AcquireAll => Call::new(&format!("LOCK.ACQUIREALL 2 {key} {owner} TTL {LEASE_MS}{wait}")),
            Style::SetNx | Style::DetectedSetNx => Call::new(&format!("SET {key} {owner} NX PX {LEASE_MS}")),
            Style::KnownScript => Call::eval(KNOWN_SCRIPT, &key, &format!("{owner} {LEASE_MS}")),
            Style::UnknownScript => Call::eval(UNKNOWN_SCRIPT, &key, &format!("{owner} {LEASE_MS}")),
        };
        let errors = self.task.plan.refusal_codes();
        call.accepting(move |reply| {
            style.parse_grant(reply).is_some()
                || *reply == style.refusal()
                || errors.iter().any(|code| reply.is_error(code))
        })
    }

    /// Polls for the end of an `ASYNC` call, and returns what a blocking call would have got. A connection has only one such contender.
    fn await_outcome(&mut self, owner: &str) -> Result<Reply, String> {
        let started_at = Instant::now();
        while started_at.elapsed() < lockgate_testkit::TIMEOUT {
            let poll = Call::new(if self.task.rng.bool() { "LOCK.POLL" } else { "LOCK.POLL WAIT 3" });
            let is_outcome = |item: &Reply| matches!(item, Reply::Array(_) | Reply::Map(_));
            let poll =
                poll.accepting(move |reply| matches!(reply, Reply::Array(items) if items.iter().all(is_outcome)));
            let outcome = match self.task.call(poll)?.reply.items() {
                [] => {
                    self.task.sleep_up_to(3);
                    continue;
                }
                [outcome] if outcome.field("owner") == Reply::bulk(owner) => outcome.clone(),
                other => return Err(format!("{owner} gets the outcomes {other:?}")),
            };
            let is_refusal = |reason: &str| self.task.plan.refusal_codes().iter().any(|code| reason.starts_with(code));
            return match &*outcome.field("event").text() {
                "granted" => Ok(outcome.field("fence")),
                "timeout" => Ok(Reply::Nil),
                "failed" if is_refusal(&outcome.field("reason").text()) => Ok(Reply::Nil),
                _ => Err(format!("{owner} gets the outcome {outcome:?}")),
            };
        }
        Err(format!("the ASYNC call of {owner} gets no outcome"))
    }

    fn enter(&self, owner: &str, fences: &[Option<i64>]) -> Result<(), String> {
        for (key, fence) in self.style.keys().iter().zip(fences) {
            let mut holders = self.locks.holders(key);
            holders.enter(owner, self.style.mode(), *fence).map_err(|problem| format!("{key}: {problem}"))?;
        }
        Ok(())
    }

    fn hold(&mut self, owner: &str) -> Result<(), String> {
        let mut calls = vec![self.read_guarded()];
        if self.style.is_native() && self.task.one_in(4) {
            let key = self.style.keys()[0];
            calls.push(Call::new(&format!("LOCK.EXTEND {key} {owner} {LEASE_MS}")).returns(Reply::Int(1)));
        }
        let read = self.task.pipeline(calls)?.remove(0);
        self.task.sleep_up_to(5);
        self.check_guarded(&read.reply)
    }

    fn release(&mut self, owner: &str) -> Result<(), String> {
        let mut calls = Vec::new();
        if self.style.mode() == Mode::Exclusive {
            for key in self.style.keys() {
                // Redis needs many reads for a big value, in which time it serves other connections.
                let value = owner.repeat(if self.task.one_in(4) { 4000 } else { 1 });
                self.locks.holders(key).guarded_value = Some(value.clone());
                calls.push(Call::new(&format!("SET {} {value}", guarded_key(key))).forwarded().returns_status("OK"));
            }
            if !self.is_ordered_with_data() {
                self.task.pipeline(std::mem::take(&mut calls))?;
            }
        }
        let key = self.style.keys().join(" ");
        calls.push(match self.style {
            Style::AcquireAll => Call::new(&format!("LOCK.RELEASEALL 2 {key} {owner}")).returns(Reply::Int(2)),
            style if style.is_native() => Call::new(&format!("LOCK.RELEASE {key} {owner}")).returns(Reply::Int(1)),
            Style::SetNx if self.task.one_in(4) => Call::new(&format!("DEL {key}")).returns(Reply::Int(1)),
            _ => Call::eval(RELEASE_SCRIPT, &key, owner).returns(Reply::Int(1)),
        });
        self.style.keys().iter().for_each(|key| self.locks.holders(key).leave(owner));
        self.task.pipeline(calls).map(drop)
    }

    /// A cluster's masters run a pipeline side by side. A node keeps its order only around the calls that it knows to be on a lock.
    fn is_ordered_with_data(&self) -> bool {
        let plan = self.task.plan;
        let is_known = self.style.is_native() || (self.style != Style::DetectedSetNx && plan.serves_set_nx());
        is_known || plan.upstream != UpstreamKind::Cluster
    }

    fn read_guarded(&self) -> Call {
        let call = Call::new(&format!("GET {}", guarded_key(self.style.keys()[0]))).forwarded();
        call.accepting(|reply| matches!(reply, Reply::Nil | Reply::Bulk(_)))
    }

    fn check_guarded(&self, read: &Reply) -> Result<(), String> {
        let key = self.style.keys()[0];
        let written = self.locks.holders(key).guarded_value.as_ref().map_or(Reply::Nil, Reply::bulk);
        if *read == written {
            return Ok(());
        }
        Err(format!("{key}: a holder ({:?}) reads {read:?}, but the previous one wrote {written:?}", self.style))
    }
}

/// On a cluster, the data of a lock with a hash tag is on another master than the lock.
fn guarded_key(lock: &str) -> String {
    let tag = if lock.contains("{a}") { "{b}" } else { "{a}" };
    format!("data:{tag}:{lock}")
}

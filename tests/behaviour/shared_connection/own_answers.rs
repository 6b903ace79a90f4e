//! A task that provokes the answers which a node makes itself, and which therefore have no place among the replies of Redis.

use lockgate_testkit::Reply;

use super::call::Call;
use super::plan::{Limits, Login, MAX_LOCKS, Plan, Traffic};
use super::task::{LEASE_MS, Task};

/// Frozen for the whole of a round that has freezes.
pub const FROZEN_KEYS: &str = "lock:frozen:*";
pub const FREEZE_REASON: &str = "maintenance";

const HIGH_PRIORITY: &str = "a priority above the limit";
const TOO_MANY_LOCKS: &str = "more locks than the limit";

/// The kinds of answer that this plan can provoke, each with its call. `id` is unique.
fn calls(plan: &Plan, traffic: Traffic, id: &str) -> Vec<(&'static str, Call)> {
    let key = format!("native:own:{id}");
    let acquire = |rest: &str| Call::new(&format!("LOCK.ACQUIRE {key} {rest}"));
    let set_nx = |key: &str| Call::new(&format!("SET {key} {id} NX PX {LEASE_MS}"));
    let long = "x".repeat(5000);
    let name = Reply::bulk(&key);
    let describes_key = move |reply: &Reply| has_field(reply, "key", &name);
    let mut calls = vec![
        ("an owner that is too long", acquire(&long).fails("ERR", "owner")),
        ("a note that is too long", acquire(&format!("{id} META {long}")).fails("ERR", "meta")),
        ("an empty owner", acquire("").fails("ERR", "the owner is empty")),
        ("a syntax error", acquire(&format!("{id} TTL soon")).fails("ERR", "")),
        ("a missing argument", Call::new("LOCK.RELEASE").fails("ERR", "wrong number of arguments")),
        ("an unknown lock command", Call::new(&format!("LOCK.{id}")).fails("ERR", "unknown")),
        ("a reserved key", Call::new(&format!("LOCK.ACQUIRE lockgate:{id} {id}")).fails("", "lockgate:")),
        ("a reserved channel", Call::new(&format!("PUBLISH lockgate:{id} text")).fails("NOPERM", "")),
        ("a release of a free lock", Call::new(&format!("LOCK.RELEASE {key} {id}")).returns(Reply::Int(-1))),
        ("a cancellation", Call::new(&format!("LOCK.CANCEL {key} {id}")).accepting(is_zero_or_lacks_a_node)),
        ("LOCK.INFO", Call::new(&format!("LOCK.INFO {key}")).accepting(describes_key)),
        ("SELECT", Call::new("SELECT 0").returns_status("OK")),
        ("CLIENT GETNAME", Call::new("CLIENT GETNAME").returns(Reply::bulk("shared"))),
    ];
    if plan.is_quorum() {
        calls.push(("a counted lock on a quorum", acquire(&format!("{id} LIMIT 2")).fails("ERR", "quorum")));
    } else if traffic == Traffic::Mixed {
        calls.push(("a stale fence", Call::new(&format!("LOCK.GUARD {key} 1 GET {key}")).fails("FENCED", "")));
    }
    if plan.limits != Limits::None {
        calls.push((HIGH_PRIORITY, acquire(&format!("{id} PRIORITY critical")).fails("LIMIT", "")));
    }
    if plan.limits == Limits::Tight {
        let keys = String::from_iter((0..=MAX_LOCKS).map(|number| format!("{key}:{number} ")));
        let too_many = Call::new(&format!("LOCK.ACQUIREALL {} {keys}{id}", MAX_LOCKS + 1));
        calls.push((TOO_MANY_LOCKS, too_many.fails("LIMIT", "")));
    }
    if plan.login != Login::Nobody {
        calls.push(("forbidden data", Call::new(&format!("GET secret:{id}")).fails("NOPERM", "")));
        let forbidden = Call::new(&format!("LOCK.ACQUIRE secret:{id} {id}"));
        calls.push(("a forbidden lock", refused(plan, forbidden, "NOPERM")));
    }
    if plan.has_freezes {
        let key = FROZEN_KEYS.replace('*', id);
        calls.push(("a frozen lock", refused(plan, Call::new(&format!("LOCK.ACQUIRE {key} {id}")), "FROZEN")));
        if plan.serves_set_nx() {
            calls.push(("a frozen SET NX", refused(plan, set_nx(&key), "FROZEN")));
        }
    }
    calls
}

/// A user who has too many locks can be told that first.
fn refused(plan: &Plan, call: Call, code: &'static str) -> Call {
    let is_tight = plan.limits == Limits::Tight;
    call.accepting(move |reply| reply.is_error(code) || (is_tight && reply.is_error("LIMIT")))
}

/// On a busy machine the other node can miss the 200 ms in which it has to answer.
fn is_zero_or_lacks_a_node(reply: &Reply) -> bool {
    *reply == Reply::Int(0) || (reply.is_error("UNAVAILABLE") && reply.text().contains("answer"))
}

fn has_field(reply: &Reply, name: &str, value: &Reply) -> bool {
    match reply {
        Reply::Map(pairs) => pairs.contains(&(Reply::bulk(name), value.clone())),
        Reply::Array(items) => items.chunks(2).any(|pair| pair == [Reply::bulk(name), value.clone()]),
        _ => false,
    }
}

pub fn kinds(plan: &Plan) -> impl Iterator<Item = &'static str> {
    calls(plan, Traffic::Mixed, "").into_iter().map(|(kind, _)| kind)
}

pub fn run(mut task: Task) -> Result<(), String> {
    while !task.progress.is_over() {
        let mut calls = calls(task.plan, task.traffic, &task.token());
        task.rng.shuffle(&mut calls);
        calls.retain(|(kind, _)| !(task.progress.is_overtime() && task.progress.has_seen(kind)));
        while !calls.is_empty() {
            let some = calls.split_off(calls.len().saturating_sub(task.rng.usize(1..=6)));
            provoke(&mut task, some)?;
        }
        task.sleep_up_to(2);
        if task.traffic == Traffic::Mixed {
            lock_command_in_a_transaction(&mut task)?;
        }
        if task.plan.limits != Limits::Tight {
            uncontended_locks(&mut task)?;
        }
    }
    Ok(())
}

/// Sends the calls in one pipeline, most of them behind a command on data.
fn provoke(task: &mut Task, calls: Vec<(&'static str, Call)>) -> Result<(), String> {
    let mut labelled = Vec::new();
    for (kind, call) in calls {
        if !task.one_in(5) {
            labelled.push((None, task.swap()));
        }
        labelled.push((Some(kind), call));
    }
    labelled.push((None, task.swap()));
    let (kinds, calls): (Vec<_>, Vec<_>) = labelled.into_iter().unzip();
    for (kind, answer) in kinds.into_iter().zip(task.connection.pipeline(calls)?) {
        let Some(kind) = kind.filter(|_| answer.is_between_forwarded) else { continue };
        if !answer.reply.is_error("LIMIT") || [TOO_MANY_LOCKS, HIGH_PRIORITY].contains(&kind) {
            task.progress.record(kind);
        }
    }
    Ok(())
}

fn lock_command_in_a_transaction(task: &mut Task) -> Result<(), String> {
    let id = task.token();
    let calls = vec![
        Call::new("MULTI").returns_status("OK"),
        Call::new(&format!("GET {}", task.key("unset"))).returns_status("QUEUED"),
        Call::new(&format!("LOCK.ACQUIRE native:own:{id} {id}")).fails("ERR", ""),
        Call::new("EXEC").fails("EXECABORT", ""),
    ];
    task.pipeline(calls).map(drop)
}

/// Takes and releases two locks in one pipeline, whose replies show the order of its effects.
fn uncontended_locks(task: &mut Task) -> Result<(), String> {
    let id = task.token();
    let native = format!("native:own:{id}");
    let library = format!("lock:own:{id}");
    let set_nx = || Call::new(&format!("SET {library} {id} NX PX {LEASE_MS}"));
    let calls = vec![
        Call::new(&format!("LOCK.ACQUIRE {native} {id} TTL {LEASE_MS}"))
            .accepting(|reply| matches!(reply, Reply::Int(2..))),
        set_nx().returns_status("OK"),
        Call::new(&format!("GET {library}")).returns(Reply::bulk(&id)),
        Call::new(&format!("LOCK.ACQUIRE {native} other")).returns(Reply::Nil),
        Call::new(&format!("DEL {library}")).returns(Reply::Int(1)),
        Call::new(&format!("LOCK.RELEASE {native} {id}")).returns(Reply::Int(1)),
        Call::new(&format!("GET {library}")).returns(Reply::Nil),
    ];
    task.pipeline(calls).map(drop)
}

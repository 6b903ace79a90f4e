//! A task that uses data of its own, so that it knows every reply.

use lockgate_testkit::Reply;

use super::call::Call;
use super::plan::Traffic;
use super::task::Task;

pub const CHANNEL: &str = "news";

type MakeCalls = fn(&mut Task) -> Vec<Call>;

/// The last two need a dedicated link.
pub const USES: [(&str, MakeCalls); 9] = [
    ("a value", value),
    ("a big value", big_value),
    ("a deep pipeline", deep_pipeline),
    ("keys of several slots", several_slots),
    ("a script", script),
    ("an error of Redis", error),
    ("a publication", publication),
    ("a transaction", transaction),
    ("a blocking command", blocking),
];

pub fn run(mut task: Task) -> Result<(), String> {
    let uses = if task.traffic == Traffic::Mixed { &USES[..] } else { &USES[..USES.len() - 2] };
    while !task.progress.is_over() {
        let (kind, make_calls) = if task.rng.bool() { *task.rng.choice(uses).unwrap() } else { USES[0] };
        let calls = make_calls(&mut task).into_iter().map(Call::forwarded).collect();
        task.pipeline(calls)?;
        task.progress.record(kind);
        task.sleep_up_to(2);
    }
    Ok(())
}

fn set_and_get(key: &str, value: &str) -> Vec<Call> {
    vec![
        Call::new(&format!("SET {key} {value}")).returns_status("OK"),
        Call::new(&format!("GET {key}")).returns(Reply::bulk(value)),
    ]
}

fn value(task: &mut Task) -> Vec<Call> {
    set_and_get(&task.key("value"), &task.token())
}

fn big_value(task: &mut Task) -> Vec<Call> {
    set_and_get(&task.key("big"), &task.token().repeat(task.rng.usize(200..5000)))
}

fn deep_pipeline(task: &mut Task) -> Vec<Call> {
    let key = task.key("counter");
    let start = task.rng.i64(0..1 << 40);
    let increment = |step| Call::new(&format!("INCR {key}")).returns(Reply::Int(start + step));
    let mut calls = set_and_get(&key, &start.to_string());
    calls.extend((1..task.rng.i64(10..100)).map(increment));
    calls
}

fn several_slots(task: &mut Task) -> Vec<Call> {
    let [one, other] = ["one", "other"].map(|name| format!("data:{}:{name}", task.name));
    let [first, second] = [task.token(), task.token()];
    vec![
        Call::new(&format!("MSET {one} {first} {other} {second}")).returns_status("OK"),
        Call::new(&format!("MGET {other} {one}")).returns(Reply::Array(vec![Reply::bulk(second), Reply::bulk(first)])),
    ]
}

fn transaction(task: &mut Task) -> Vec<Call> {
    let key = task.key("value");
    let value = task.token();
    let mut calls = Vec::from_iter(task.rng.bool().then(|| Call::new(&format!("WATCH {key}")).returns_status("OK")));
    calls.push(Call::new("MULTI").returns_status("OK"));
    calls.extend(set_and_get(&key, &value).into_iter().map(|call| call.returns_status("QUEUED")));
    calls.push(Call::new("EXEC").returns(Reply::Array(vec![Reply::Simple("OK".to_owned()), Reply::bulk(value)])));
    calls
}

fn script(task: &mut Task) -> Vec<Call> {
    let script = "redis.call('set',KEYS[1],ARGV[1]) return {redis.call('get',KEYS[1]),{1,{}}}";
    let value = task.token();
    let nested = Reply::Array(vec![Reply::Int(1), Reply::Array(Vec::new())]);
    vec![Call::eval(script, &task.key("scripted"), &value).returns(Reply::Array(vec![Reply::bulk(&value), nested]))]
}

fn error(task: &mut Task) -> Vec<Call> {
    let mut calls = value(task);
    calls.push(Call::new(&format!("LPUSH {} item", task.key("value"))).fails("WRONGTYPE", ""));
    calls
}

fn blocking(task: &mut Task) -> Vec<Call> {
    let key = task.key("list");
    let item = task.token();
    vec![
        Call::new(&format!("RPUSH {key} {item}")).returns(Reply::Int(1)),
        Call::new(&format!("BLPOP {key} 0")).returns(Reply::Array(vec![Reply::bulk(&key), Reply::bulk(item)])),
    ]
}

fn publication(task: &mut Task) -> Vec<Call> {
    vec![
        Call::new(&format!("PUBLISH {CHANNEL} {}", task.token())).accepting(|reply| matches!(reply, Reply::Int(0..=3))),
    ]
}

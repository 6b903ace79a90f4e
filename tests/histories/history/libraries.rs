//! Runs redis-py and ioredis as additional clients. Each process prints its calls as JSON lines, with timestamps from the system's
//! monotonic clock.

use super::record::{Call, Record, Recorder};
use lockgate_testkit::tools;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// Parses a call that a client process printed, makes its times relative to the run, and makes its connection ID unique.
fn parse_call(line: &str, recorder: &Recorder, offset: u64, id: u64) -> Option<Call> {
    let mut call: Call = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error} in {line:?}"));
    call.from_us = call.from_us.checked_sub(recorder.origin_us())?;
    call.until_us = call.until_us.checked_sub(recorder.origin_us())?;
    call.conn += offset;
    call.id = id;
    Some(call)
}

/// Runs both client processes for the given time and records their calls.
pub fn run_library_clients(
    recorder: &Arc<Recorder>,
    seed: u64,
    node_addrs: &[SocketAddr],
    keys: &[String],
    duration: Duration,
) {
    let children = ["history.py", "history.mjs"].into_iter().enumerate().map(|(number, script)| {
        let mut command = tools::client_script(script);
        command.args([seed.to_string(), duration.as_millis().to_string()]);
        command.args(node_addrs.iter().map(|addr| addr.port().to_string())).args(keys);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let child = command.spawn().expect("scripts/setup-tests.sh has run");
        let recorder = Arc::clone(recorder);
        std::thread::spawn(move || record_output(child, &recorder, (number as u64 + 1) * 1_000_000))
    });
    let children: Vec<_> = children.collect();
    for child in children {
        child.join().unwrap();
    }
}

fn record_output(mut child: Child, recorder: &Recorder, offset: u64) {
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    for line in lines.map_while(Result::ok).filter(|line| line.starts_with('{')) {
        let id = recorder.next_id();
        if let Some(call) = parse_call(&line, recorder, offset, id) {
            recorder.record(Record::Call(call));
        }
    }
    let status = child.wait().unwrap();
    assert!(status.success(), "a client's process ended with {status}");
}

//! Test servers: a real redis-server, and the simulated Redis of the process simulation, which must give the same replies.

use std::future::{Future, ready};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use crate::redis::server::Server as Redis;
use futures_util::future::LocalBoxFuture;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_store::reply::Reply;
use lockgate_upstream::call::CallResult;
use lockgate_upstream::call::caller::CustomLink;

/// A redis-server child process, killed on drop.
pub struct Server {
    child: Child,
    folder: tempfile::TempDir,
}

impl Server {
    /// Starts a server on a private unix socket.
    pub fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("s");
        let child = Command::new("redis-server")
            .args(["--port", "0", "--save", "", "--appendonly", "no", "--unixsocket"])
            .arg(&socket)
            .current_dir(folder.path())
            .stdout(Stdio::null())
            .spawn()
            .expect("redis-server is installed");
        let server = Server { child, folder };
        let started_at = Instant::now();
        while UnixStream::connect(&socket).is_err() {
            assert!(started_at.elapsed() < Duration::from_secs(20), "redis-server does not come up");
            std::thread::yield_now();
        }
        server
    }

    /// Opens a plain connection to the real server.
    pub fn stream(&self) -> UnixStream {
        UnixStream::connect(self.folder.path().join("s")).unwrap()
    }

    /// Opens a link to both the real server and a new simulated one.
    pub fn link(&self) -> MirroredLink {
        let socket = self.stream();
        let model = ModelConnection::open();
        let late_model = ModelConnection::open();
        MirroredLink(Arc::new(Mutex::new(MirroredConnection { socket, model, late_model, now_us: 0, slack_ms: 0 })))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const TIME_REQUEST: &[u8] = b"*1\r\n$4\r\nTIME\r\n";

/// Integers above this are treated as timestamps or fences.
const MIN_TIMESTAMP_US: i64 = 1_000_000_000_000_000;

/// Integers above this are treated as remaining leases.
const MIN_LEASE_MS: i64 = 60_000;

/// A blocking link that sends each command to both the real and the simulated Redis, and asserts that their replies match.
#[derive(Clone)]
pub struct MirroredLink(Arc<Mutex<MirroredConnection>>);

/// A simulated Redis with its only client.
struct ModelConnection {
    redis: Redis,
    client: u64,
}

impl ModelConnection {
    fn open() -> Self {
        let mut redis = Redis::default();
        let client = redis.connect();
        ModelConnection { redis, client }
    }

    fn send(&mut self, request: &[u8]) -> Vec<u8> {
        assert!(self.redis.receive(self.client, request), "the model closed the link");
        self.redis.take_output(self.client)
    }
}

/// The real server runs each command at an unknown time between two `TIME` calls.
struct MirroredConnection {
    socket: UnixStream,
    /// Runs each command at the first of these times.
    model: ModelConnection,
    /// Runs it at the second. If the two models disagree, the reply depends on the exact time.
    late_model: ModelConnection,
    now_us: u64,
    /// Possible difference between a lease on the server and in the model. A write between two `TIME` calls can start at either time.
    slack_ms: u64,
}

impl MirroredConnection {
    /// Sends `requests` to the real server and reads `count` replies.
    fn send_to_server(&mut self, requests: &[u8], mut count: u32) -> Vec<Vec<u8>> {
        self.socket.write_all(requests).unwrap();
        let mut replies = Vec::new();
        let mut reply = Vec::new();
        let mut scanner = ReplyScanner::new();
        let mut chunk = [0u8; 4096];
        while count > 0 {
            let n = self.socket.read(&mut chunk).unwrap();
            assert!(n > 0, "the server closed the link");
            let mut rest = &chunk[..n];
            while !rest.is_empty() {
                let scan = scanner.scan(rest, 1).unwrap();
                reply.extend_from_slice(&rest[..scan.consumed_bytes]);
                rest = &rest[scan.consumed_bytes..];
                if scan.complete_frames == 1 {
                    replies.push(std::mem::take(&mut reply));
                    count -= 1;
                }
            }
        }
        replies
    }

    fn send_to_both(&mut self, request: &[u8]) -> Result<Vec<u8>, AmbiguousTiming> {
        // Pipelined, so that almost no time passes between the three commands.
        let replies = self.send_to_server(&[TIME_REQUEST, request, TIME_REQUEST].concat(), 3);
        let [before, real, after] = &replies[..] else { panic!("expected three replies") };
        let real = real.clone();
        let until_us = time_us(after);
        self.now_us = time_us(before);
        self.model.redis.set_time(self.now_us);
        self.late_model.redis.set_time(until_us);
        let now_ms = self.now_us / 1000;
        let until_ms = until_us / 1000;
        self.slack_ms = self.slack_ms.max(until_ms.saturating_sub(now_ms + 1));
        let is_ambiguous =
            self.model.redis.has_expiry_between(now_ms.saturating_sub(self.slack_ms), until_ms + self.slack_ms);
        let modelled = self.model.send(request);
        let modelled_late = self.late_model.send(request);
        if is_ambiguous {
            self.slack_ms = 0;
            return Err(AmbiguousTiming);
        }
        let [one, other, late] = [&real, &modelled, &modelled_late].map(|reply| decode(reply).expect("a valid reply"));
        let command: Vec<_> =
            lockgate_resp::protocol::args::args(request).map(|arg| arg.escape_ascii().to_string()).collect();
        // Hash fields are unordered.
        let matches_model = |reply: &Value<'_>| match (command[0] == "HGETALL", reply, &other) {
            (true, Value::Array(one), Value::Array(other)) => replies_match(&sorted(one), &sorted(other)),
            _ => replies_match(reply, &other),
        };
        if !matches_model(&one) {
            assert!(!matches_model(&late), "asked {command:?}\n a server said {one:?}\n the model {other:?}");
            return Err(AmbiguousTiming);
        }
        if one != other || one != late {
            // Fences and arrival times differ by microseconds, so copy the server's values into the models.
            let key = lockgate_resp::protocol::args::args(request).nth(1).unwrap_or_default();
            match (&command[0][..], &one) {
                ("GET", Value::Bulk(value)) => self.apply_to_models(&[b"SET", key, value, b"KEEPTTL"]),
                ("HGETALL", Value::Array(fields)) => {
                    let fields: Vec<&[u8]> = fields.iter().filter_map(Value::as_bytes).collect();
                    self.apply_to_models(&[&[b"HSET", key], &fields[..]].concat());
                }
                _ => {}
            }
        }
        Ok(real)
    }

    fn apply_to_models(&mut self, argv: &[&[u8]]) {
        let mut request = Vec::new();
        lockgate_resp::protocol::args::encode_command(argv, &mut request);
        self.model.send(&request);
        self.late_model.send(&request);
    }
}

/// Panic payload for a command whose outcome depends on its exact time: meanwhile a key may have expired, or the clock has passed the fence
/// counter or a waiter's arrival time. The seed is then run again from the start.
pub struct AmbiguousTiming;

/// Parses a reply to `TIME` into Unix µs.
fn time_us(reply: &[u8]) -> u64 {
    match decode(reply).unwrap() {
        Value::Array(time) => {
            let [seconds, us] = [0, 1].map(|part: usize| time[part].as_str().unwrap().parse::<u64>().unwrap());
            seconds * 1_000_000 + us
        }
        other => panic!("TIME is an array, not {other:?}"),
    }
}

/// Whether two replies are equal apart from timing differences.
fn replies_match(one: &Value<'_>, other: &Value<'_>) -> bool {
    match (one, other) {
        (Value::Array(some), Value::Array(others)) => {
            some.len() == others.len() && some.iter().zip(others).all(|(one, other)| replies_match(one, other))
        }
        (Value::Integer(one), Value::Integer(other)) => {
            let least = (*one).min(*other);
            let tolerance = match least {
                // After the counter is lost, a fence is the microsecond at which the script ran.
                MIN_TIMESTAMP_US.. => 5_000_000,
                // A remaining lease differs if the machine stalls.
                MIN_LEASE_MS.. => MIN_LEASE_MS,
                _ => 1,
            };
            one.abs_diff(*other) < tolerance as u64
        }
        (Value::Error(one), Value::Error(other)) => {
            one.split(|byte| *byte == b' ').next() == other.split(|byte| *byte == b' ').next()
        }
        _ => match (one.as_bytes(), other.as_bytes()) {
            // A numeric string may be part of a `TIME` reply.
            (Some(one), Some(other)) if [one, other].iter().all(|text| text.iter().all(u8::is_ascii_digit)) => true,
            (Some(one), Some(other)) => mask_timestamps(one) == mask_timestamps(other),
            _ => one == other,
        },
    }
}

fn sorted<'a>(pairs: &[Value<'a>]) -> Value<'a> {
    let mut pairs: Vec<_> = pairs.chunks(2).map(<[_]>::to_vec).collect();
    pairs.sort_by_key(|pair| pair[0].as_bytes().map(<[u8]>::to_vec));
    Value::Array(pairs.concat())
}

/// Masks long numbers, which are timestamps or derived from them.
fn mask_timestamps(text: &[u8]) -> Vec<&[u8]> {
    let parts = text.chunk_by(|one, other| one.is_ascii_digit() == other.is_ascii_digit());
    parts.map(|part| if part[0].is_ascii_digit() && part.len() > 5 { &b"time"[..] } else { part }).collect()
}

impl MirroredLink {
    fn send(&self, request: &[u8]) -> Vec<u8> {
        let outcome = self.0.lock().unwrap().send_to_both(request);
        outcome.unwrap_or_else(|ambiguous| std::panic::resume_unwind(Box::new(ambiguous)))
    }

    /// The server's time before the last command.
    pub fn now_us(&self) -> u64 {
        self.0.lock().unwrap().now_us
    }

    /// Makes `key` expire, and waits until it has.
    pub fn force_expiry(&self, key: &[u8]) {
        self.run(&[b"PEXPIRE", key, b"1"]);
        self.wait_until_expired(key);
    }

    /// Waits until `key` is gone and its last millisecond has passed. On a busy machine, the real server can delete the key during
    /// `PEXPIRE` itself, while the model keeps it for the rest of that millisecond.
    fn wait_until_expired(&self, key: &[u8]) {
        let end_ms = self.now_us() / 1000 + 1;
        let mut request = Vec::new();
        lockgate_resp::protocol::args::encode_command(&[&b"PTTL"[..], key], &mut request);
        request.extend_from_slice(TIME_REQUEST);
        loop {
            let replies = self.0.lock().unwrap().send_to_server(&request, 2);
            if replies[0] == b":-2\r\n" && time_us(&replies[1]) / 1000 > end_ms {
                return;
            }
        }
    }

    /// Sends a command and parses its reply.
    pub fn run(&self, argv: &[&[u8]]) -> Reply {
        let mut request = Vec::new();
        lockgate_resp::protocol::args::encode_command(argv, &mut request);
        Reply::parse(&self.send(&request)).unwrap()
    }
}

impl CustomLink for MirroredLink {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
        Box::pin(ready(Ok(self.send(&request))))
    }
}

/// Polls a future that must be ready immediately.
pub fn poll_ready<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => unreachable!("the link answers at once"),
    }
}

#[test]
fn the_model_answers_the_commands_of_recovery_like_a_server() {
    let server = Server::start();
    let link = server.link();
    for line in [
        "SET a one PX 200000",
        "HSET h round 1",
        "MGET a h missing a",
        "SET a probe NX",
        "SET h probe NX",
        "SET missing probe XX",
        "HGET a round",
        "HGET h missing",
        "PEXPIRE h 600000",
        "HDEL h round",
        "MGET a h missing",
        "PTTL h",
        "PUBLISH lockgate:nodes hello",
        "MSETNX a two b two",
        "MSETNX b two c three",
        "STRLEN c",
        "EXPIRE b 600",
        "PERSIST b",
        "PERSIST b",
        "HSETNX h ann 1",
        "HSETNX h ann 2",
        "HINCRBY h ann -1",
        "HEXISTS h ann",
        "HLEN h",
        "HRANDFIELD h 5 WITHVALUES",
        "ZADD z 7 ann 3 bob",
        "ZSCORE z cat",
        "ZRANGE z 0 0",
        "ZRANGE z 0 -1 WITHSCORES",
        "SELECT 1",
        "FLUSHDB",
        "SELECT 0",
        "ZCARD z",
    ] {
        link.run(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
}

/// Reproduces a stall of one millisecond in the middle of a `PEXPIRE`.
#[test]
fn the_model_expires_a_key_that_the_server_deleted_early() {
    let server = Server::start();
    let mut removal = Vec::new();
    lockgate_resp::protocol::args::encode_command(&[&b"DEL"[..], b"k"], &mut removal);
    super::each_seed(20, |_| {
        let link = server.link();
        link.run(&[b"SET", b"k", b"v", b"PX", b"200000"]);
        link.run(&[b"PEXPIRE", b"k", b"1"]);
        link.0.lock().unwrap().send_to_server(&removal, 1);
        link.wait_until_expired(b"k");
        assert!(matches!(link.run(&[b"GET", b"k"]), Reply::Nil));
    });
}

#[test]
fn a_reply_that_depends_on_the_exact_time_is_ambiguous() {
    let server = Server::start();
    let link = server.link();
    let mut request = Vec::new();
    let script = b"return redis.call('TIME')[2] % 59999";
    lockgate_resp::protocol::args::encode_command(&[&b"EVAL"[..], script, b"0"], &mut request);
    assert!((0..1000).any(|_| link.0.lock().unwrap().send_to_both(&request).is_err()));
}

#[test]
#[should_panic(expected = "a server said")]
fn a_difference_that_does_not_depend_on_the_time_fails() {
    let server = Server::start();
    let link = server.link();
    link.0.lock().unwrap().apply_to_models(&[b"SET", b"k", b"v"]);
    link.run(&[b"GET", b"k"]);
}

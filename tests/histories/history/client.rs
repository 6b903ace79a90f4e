//! A client that records its calls. It has one connection at a time, to any of the nodes.

use super::record::{Call, Closed, Op, Outcome, Record, Recorder, Renewal, Stray};
use lockgate_testkit::wire::ReadError;
use lockgate_testkit::{Reply, Wire};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The compare-and-delete script that lock libraries use to release a lock.
const COMPARE_AND_DELETE: &str =
    "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";

/// The minimum timeout of a call, even near the end of the run, because the machine may stall.
const MIN_CALL_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Client {
    recorder: Arc<Recorder>,
    nodes: Vec<SocketAddr>,
    node: usize,
    link: Option<(u64, Wire)>,
    /// The deadline after which a reply counts as missing.
    deadline: Instant,
}

impl Client {
    pub fn new(recorder: &Arc<Recorder>, nodes: &[SocketAddr], node: usize, deadline: Instant) -> Self {
        Self { recorder: Arc::clone(recorder), nodes: nodes.to_vec(), node, link: None, deadline }
    }

    /// Returns a second client for the same node, with its own connection.
    pub fn second_connection(&self) -> Self {
        Self { recorder: Arc::clone(&self.recorder), nodes: self.nodes.clone(), link: None, ..*self }
    }

    /// Switches to another node.
    pub fn switch_node(&mut self, node: usize) {
        if node != self.node {
            self.close();
            self.node = node;
        }
    }

    /// Closes the connection, if any, and records an unsolicited frame if one is pending.
    pub fn close(&mut self) {
        let Some((conn, mut wire)) = self.link.take() else { return };
        let from_us = self.recorder.now_us();
        self.recorder.record(Record::Closed(Closed { conn, from_us }));
        if let Ok(frame) = wire.try_frame(Duration::from_micros(100)) {
            let frame = String::from_utf8_lossy(&frame).into_owned();
            self.recorder.record(Record::Stray(Stray { conn, at_us: from_us, frame }));
        }
    }

    /// Sends a command, waits for its reply and records the call.
    pub fn call(&mut self, key: &str, owner: &str, op: Op) -> Outcome {
        self.call_with_timeout(key, owner, op, None)
    }

    /// Like `call`, but disconnects if no reply arrives within the given time.
    pub fn call_with_timeout(&mut self, key: &str, owner: &str, op: Op, timeout: Option<Duration>) -> Outcome {
        let exchange = self.exchange(&command_args(key, owner, &op), timeout);
        let outcome = exchange.result.as_ref().map_or_else(Clone::clone, outcome);
        self.record_call(&exchange, key, owner, op, outcome.clone());
        outcome
    }

    /// Like `call`, for a multi-key command. Returns one outcome per key.
    pub fn call_multi_key(&mut self, keys: &[String], owner: &str, op: &Op, timeout: Option<Duration>) -> Vec<Outcome> {
        let exchange = self.exchange(&command_args(&keys.join(" "), owner, op), timeout);
        let outcomes: Vec<Outcome> = match &exchange.result {
            Ok(Reply::Array(items)) if items.len() == keys.len() => items.iter().map(outcome).collect(),
            result => vec![result.as_ref().map_or_else(Clone::clone, outcome); keys.len()],
        };
        for (key, outcome) in keys.iter().zip(&outcomes) {
            self.record_call(&exchange, key, owner, op.clone(), outcome.clone());
        }
        outcomes
    }

    /// Sends a command with further options, and returns the call without recording it.
    pub fn call_unrecorded(&mut self, key: &str, owner: &str, op: Op, options: &str) -> Call {
        let mut args = command_args(key, owner, &op);
        args.extend(options.split_whitespace().map(str::to_owned));
        let exchange = self.exchange(&args, None);
        self.to_call(&exchange, key, owner, op, exchange.result.as_ref().map_or_else(Clone::clone, outcome))
    }

    fn record_call(&self, exchange: &Exchange, key: &str, owner: &str, op: Op, outcome: Outcome) {
        self.recorder.record(Record::Call(self.to_call(exchange, key, owner, op, outcome)));
    }

    fn to_call(&self, exchange: &Exchange, key: &str, owner: &str, op: Op, outcome: Outcome) -> Call {
        Call {
            id: exchange.id,
            conn: exchange.conn,
            node: Some(self.node),
            key: key.into(),
            owner: owner.into(),
            op,
            from_us: exchange.from_us,
            until_us: exchange.until_us,
            outcome,
        }
    }

    fn exchange(&mut self, args: &[String], timeout: Option<Duration>) -> Exchange {
        let (conn, mut wire) = match self.link.take() {
            Some(link) => link,
            None => (self.recorder.next_id(), Wire::connect(self.nodes[self.node])),
        };
        let id = self.recorder.next_id();
        let from_us = self.recorder.now_us();
        wire.ask(args);
        let deadline =
            timeout.map_or(self.deadline.max(Instant::now() + MIN_CALL_TIMEOUT), |timeout| Instant::now() + timeout);
        let received = wire.try_frame(deadline.saturating_duration_since(Instant::now()));
        let mut until_us = self.recorder.now_us();
        let result = match received {
            Ok(frame) => {
                self.link = Some((conn, wire));
                Ok(Reply::parse(&frame))
            }
            Err(ReadError::Closed(_)) => Err(Outcome::Unknown),
            Err(ReadError::TimedOut(_)) => {
                // Record the close before dropping `wire`, so that its time is a lower bound.
                self.recorder.record(Record::Closed(Closed { conn, from_us: until_us }));
                drop(wire);
                until_us = self.recorder.now_us();
                Err(if timeout.is_some() { Outcome::Unknown } else { Outcome::Missing })
            }
        };
        Exchange { id, conn, from_us, until_us, result }
    }
}

/// A request with its timing and its result.
struct Exchange {
    id: u64,
    conn: u64,
    from_us: u64,
    until_us: u64,
    result: Result<Reply, Outcome>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns the command's arguments.
fn command_args(key: &str, owner: &str, op: &Op) -> Vec<String> {
    let mut args: Vec<String> = match op {
        Op::Acquire { ttl_ms, wait_ms, level, bond } => {
            let line = format!("LOCK.ACQUIRE {key} {owner} TTL {ttl_ms} WAIT {wait_ms} PRIORITY {level}");
            let bond = match bond {
                Renewal::None => "",
                Renewal::Keepalive => " KEEPALIVE",
                Renewal::Ephemeral => " EPHEMERAL",
            };
            return (line + bond).split(' ').map(str::to_owned).collect();
        }
        Op::Release { .. } => vec!["LOCK.RELEASE".into(), key.into(), owner.into()],
        Op::Extend { ttl_ms, .. } => vec!["LOCK.EXTEND".into(), key.into(), owner.into(), ttl_ms.to_string()],
        Op::Transfer { to, ttl_ms, .. } => {
            ["LOCK.TRANSFER", key, owner, to, "TTL", &ttl_ms.to_string()].map(str::to_owned).to_vec()
        }
        Op::AcquireAll { keys, ttl_ms, wait_ms, level } => {
            let line =
                format!("LOCK.ACQUIREALL {} {key} {owner} TTL {ttl_ms} WAIT {wait_ms} PRIORITY {level}", keys.len());
            return line.split(' ').map(str::to_owned).collect();
        }
        Op::ReleaseAll { keys } => {
            let line = format!("LOCK.RELEASEALL {} {key} {owner}", keys.len());
            return line.split(' ').map(str::to_owned).collect();
        }
        Op::Guard { fence, command } => {
            let mut args = vec!["LOCK.GUARD".into(), key.into(), fence.to_string()];
            args.extend(command.iter().cloned());
            args
        }
        Op::Cancel => vec!["LOCK.CANCEL".into(), key.into(), owner.into()],
        Op::Position => vec!["LOCK.POSITION".into(), key.into(), owner.into()],
        Op::Promote { level } => ["LOCK.PROMOTE", key, owner, &level.to_string()].map(str::to_owned).to_vec(),
        Op::Force => vec!["LOCK.FORCE".into(), key.into()],
        Op::SetNx { ttl_ms, .. } => ["SET", key, owner, "NX", "PX", &ttl_ms.to_string()].map(str::to_owned).to_vec(),
        Op::CompareAndDelete => ["EVAL", COMPARE_AND_DELETE, "1", key, owner].map(str::to_owned).to_vec(),
        Op::Del => vec!["DEL".into(), key.into()],
    };
    if let Op::Release { fence: Some(fence) }
    | Op::Extend { fence: Some(fence), .. }
    | Op::Transfer { fence: Some(fence), .. } = op
    {
        args.extend(["FENCE".into(), fence.to_string()]);
    }
    args
}

/// Converts a reply to a recorded outcome.
pub fn outcome(reply: &Reply) -> Outcome {
    match reply {
        Reply::Int(number) => Outcome::Int(*number),
        Reply::Nil => Outcome::Nil,
        Reply::Simple(text) if text == "OK" => Outcome::Ok,
        Reply::Bulk(bytes) => match String::from_utf8_lossy(bytes).parse() {
            Ok(number) => Outcome::Int(number),
            Err(_) => Outcome::Error(format!("{reply:?}")),
        },
        other => Outcome::Error(format!("{other:?}")),
    }
}

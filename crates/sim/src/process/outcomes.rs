//! Reads the reply to `LOCK.POLL`.

use super::connection::Reply;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Granted { fence: u64, ttl_ms: u64 },
    Timeout,
    Cancelled,
    Failed(String),
    Lost { fence: u64 },
}

impl Event {
    pub fn name(&self) -> &'static str {
        match self {
            Event::Granted { .. } => "granted",
            Event::Timeout => "timeout",
            Event::Cancelled => "cancelled",
            Event::Failed(_) => "failed",
            Event::Lost { .. } => "lost",
        }
    }

    /// The reply that a blocking call would have got. A loss is not the end of a call.
    pub fn to_reply(&self) -> Option<Reply> {
        match self {
            Event::Granted { fence, .. } => Some(Reply::Integer(fence.cast_signed())),
            Event::Timeout | Event::Cancelled => Some(Reply::Nil),
            Event::Failed(reason) => Some(Reply::Error(reason.clone())),
            Event::Lost { .. } => None,
        }
    }
}

#[derive(Debug, Clone)]
pub struct PolledOutcome {
    pub key: Vec<u8>,
    pub owner: Vec<u8>,
    pub event: Event,
}

/// Panics unless `reply` is an array of outcomes, each with exactly the fields that apply to it.
pub fn parse_outcomes(reply: &Reply) -> Vec<PolledOutcome> {
    let Reply::Array(maps) = reply else { panic!("{reply:?} is no list of outcomes") };
    maps.iter().map(|map| parse_outcome(map).unwrap_or_else(|| panic!("{map:?} is no outcome"))).collect()
}

fn parse_outcome(map: &Reply) -> Option<PolledOutcome> {
    let Reply::Array(items) = map else { return None };
    let field = |name: &str| items.chunks(2).find(|pair| pair[0] == Reply::Bytes(name.into()))?.get(1);
    let bytes = |name: &str| if let Reply::Bytes(bytes) = field(name)? { Some(bytes.clone()) } else { None };
    let event = match (&bytes("event")?[..], field("fence")?, field("ttl")?, field("reason")?) {
        (b"granted", Reply::Integer(fence @ 1..), Reply::Integer(ttl_ms @ 0..), Reply::Nil) => {
            Event::Granted { fence: fence.unsigned_abs(), ttl_ms: ttl_ms.unsigned_abs() }
        }
        (b"timeout", Reply::Nil, Reply::Nil, Reply::Nil) => Event::Timeout,
        (b"cancelled", Reply::Nil, Reply::Nil, Reply::Bytes(_)) => Event::Cancelled,
        (b"failed", Reply::Nil, Reply::Nil, Reply::Bytes(reason)) => {
            Event::Failed(String::from_utf8_lossy(reason).into())
        }
        (b"lost", Reply::Integer(fence @ 1..), Reply::Nil, Reply::Bytes(_)) => {
            Event::Lost { fence: fence.unsigned_abs() }
        }
        _ => return None,
    };
    Some(PolledOutcome { key: bytes("key")?, owner: bytes("owner")?, event })
}

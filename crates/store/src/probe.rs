//! Reads a library's lock, which can be a string, a hash or a sorted set.

use std::sync::LazyLock;

use crate::error::{Result, StoreError, unexpected_reply};
use crate::reply::{Reply, command_to_resp};
use crate::script::loader::assemble_script;
use lockgate_core::fair::{KeyKind, KeyProbe};
use lockgate_upstream::call::caller::LinkCaller;

/// The script is always sent as text, because a probe between a client's commands cannot be repeated in its place.
pub(crate) static PROBE_SCRIPT: LazyLock<String> = LazyLock::new(|| assemble_script("probe.lua"));
/// A pause of writes blocks every script that does not declare this flag.
pub(crate) static NO_WRITES_PROBE_SCRIPT: LazyLock<String> =
    LazyLock::new(|| format!("#!lua flags=no-writes\n{}", *PROBE_SCRIPT));

/// A read of one key.
#[derive(Debug, Clone)]
pub struct ProbeRequest(Vec<u8>);

impl ProbeRequest {
    /// Looks for `tokens` in the key `name`, and returns up to `members_max` of its members.
    pub fn new<'a>(name: &'a [u8], tokens: impl IntoIterator<Item = &'a [u8]>, members_max: usize) -> ProbeRequest {
        ProbeRequest(encode_probe(&PROBE_SCRIPT, name, tokens, members_max))
    }

    pub fn run(self, caller: &LinkCaller) -> impl Future<Output = Result<KeyProbe>> + use<> {
        let reply = caller.call(self.0);
        async move { parse_probe_reply(Reply::parse(&reply.await?).ok_or_else(unexpected_reply)?) }
    }
}

pub(crate) fn encode_probe<'a>(
    script: &str,
    name: &'a [u8],
    tokens: impl IntoIterator<Item = &'a [u8]>,
    members_max: usize,
) -> Vec<u8> {
    let members_max = members_max.to_string();
    let mut command: Vec<&[u8]> = vec![b"EVAL", script.as_bytes(), b"1", name, members_max.as_bytes()];
    for token in tokens {
        command.push(token);
    }
    command_to_resp(&command)
}

pub(crate) fn parse_probe_reply(reply: Reply) -> Result<KeyProbe> {
    if let Reply::Error(line) = reply {
        return Err(StoreError::from_error_line(line));
    }
    let [Reply::Text(kind), Reply::Integer(size), Reply::Integer(pttl), Reply::Integer(stored), members @ ..] =
        reply.as_array()?
    else {
        return Err(unexpected_reply());
    };
    let text = |member: &Reply| if let Reply::Text(text) = member { Some(text.clone()) } else { None };
    Ok(KeyProbe {
        kind: parse_key_kind(kind),
        size: u32::try_from(*size).unwrap_or(u32::MAX),
        left_ms: u64::try_from(*pttl).ok(),
        stored_mask: u32::try_from(*stored).unwrap_or(0),
        members: members.iter().filter(|_| kind != b"string").filter_map(text).collect(),
        value: members.first().filter(|_| kind == b"string").and_then(text),
    })
}

/// Parses the reply to `TYPE`.
pub(crate) fn parse_key_kind(name: &[u8]) -> KeyKind {
    match name {
        b"none" => KeyKind::Absent,
        b"string" => KeyKind::String,
        b"hash" => KeyKind::Hash,
        b"zset" => KeyKind::SortedSet,
        _ => KeyKind::Other,
    }
}

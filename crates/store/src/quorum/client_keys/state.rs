//! The state of a key on one master, as `lua/key_state.lua` reports it. No I/O.

use std::sync::LazyLock;

use crate::reply::Reply;
use crate::script::source::{ScriptSource, sha1_hex};
use crate::script::{ScriptArgs, loader};
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::cursor::{ReplyCursor, RespToken};
use lockgate_resp::protocol::args::args;

pub static KEY_STATE_SCRIPT: LazyLock<ScriptSource> =
    LazyLock::new(|| ScriptSource::new(&loader::assemble_script("key_state.lua")));
/// The `PTTL`s of two snapshots in one transaction can differ by this much even if the expiry is unchanged.
const PTTL_TOLERANCE_MS: i64 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyState {
    /// The Redis type, or `lock` for a value that Lockgate wrote.
    pub redis_type: Vec<u8>,
    /// A hash of the key's value. Empty for a missing key and for a collection that is too large to copy.
    pub digest: Vec<u8>,
    /// The key's `PTTL`: the remaining time in ms, -1 for no expiry or -2 for a missing key.
    pub pttl: i64,
    /// The key's value, or the elements of a collection. Empty unless a snapshot was requested.
    pub elements: Vec<Vec<u8>>,
}

impl KeyState {
    pub fn absent() -> KeyState {
        KeyState { redis_type: b"none".to_vec(), digest: Vec::new(), pttl: -2, elements: Vec::new() }
    }

    /// Parses the reply of `lua/key_state.lua`, which has one state for each key.
    pub fn parse_all(reply: &[u8]) -> Option<Vec<KeyState>> {
        let Reply::Array(states) = Reply::parse(reply)? else { return None };
        states.into_iter().map(KeyState::parse).collect()
    }

    fn parse(state: Reply) -> Option<KeyState> {
        let Reply::Array(parts) = state else { return None };
        let text = |part| if let Reply::Text(text) = part { Some(text) } else { None };
        let mut parts = parts.into_iter();
        let redis_type = text(parts.next()?)?;
        let digest = text(parts.next()?)?;
        let Reply::Integer(pttl) = parts.next()? else { return None };
        Some(KeyState { redis_type, digest, pttl, elements: parts.map(text).collect::<Option<_>>()? })
    }

    pub fn exists(&self) -> bool {
        self.redis_type != b"none"
    }

    pub fn is_lockgate_value(&self) -> bool {
        self.redis_type == b"lock"
    }

    pub fn is_string(&self) -> bool {
        self.redis_type == b"string" || self.is_lockgate_value()
    }

    pub fn is_copyable(&self) -> bool {
        !self.digest.is_empty()
    }

    /// Whether both states are copies of the same key. Collections are compared only by type, because scripts store each master's own time
    /// in them.
    pub fn is_copy_of(&self, other: &KeyState) -> bool {
        self.redis_type == other.redis_type && (!self.is_string() || self.digest == other.digest)
    }
}

/// The state of a key on the data master before and after a command.
pub struct KeyChange {
    pub(super) before: KeyState,
    pub(super) after: KeyState,
}

impl KeyChange {
    pub(super) fn is_unchanged(&self) -> bool {
        let KeyChange { before, after } = self;
        let same_expiry =
            (before.pttl < 0) == (after.pttl < 0) && (0..=PTTL_TOLERANCE_MS).contains(&(before.pttl - after.pttl));
        let same_content =
            before.redis_type == after.redis_type && before.digest == after.digest && after.is_copyable();
        (!before.exists() && !after.exists()) || (same_content && same_expiry)
    }
}

/// Encodes the command that takes a snapshot of `keys`. It uses `EVAL`, because a transaction cannot retry after `NOSCRIPT`.
pub fn key_snapshot_request(keys: &[LockKey]) -> Vec<u8> {
    KEY_STATE_SCRIPT.eval_request(&key_state_script_args(keys, b"snapshot"))
}

/// Encodes the command that writes the string `new` to `key`, without expiry, if the key still has `old`. It returns 1 or 0.
pub fn compare_and_set_request(key: &[u8], old: Option<&[u8]>, new: &[u8]) -> Vec<u8> {
    let (old_type, old_digest) = old.map_or(("none", String::new()), |old| ("string", sha1_hex(old)));
    let args = [b"replace", old_type.as_bytes(), old_digest.as_bytes(), b"string", b"-1", new];
    KEY_STATE_SCRIPT.eval_request(&ScriptArgs::new(&[key], &args))
}

/// Encodes a form of `command` that deletes a key with a `held_digest` only while it has that value. `None` unless the command is a plain
/// delete of `keys`, and one of them is held.
pub fn conditional_delete_request(command: &[u8], keys: &[LockKey], held_digests: &[Vec<u8>]) -> Option<Vec<u8>> {
    let name = args(command).next()?.to_ascii_uppercase();
    let is_plain_delete = matches!(&name[..], b"DEL" | b"UNLINK") || (name == b"GETDEL" && args(command).count() == 2);
    (is_plain_delete && held_digests.iter().any(|digest| !digest.is_empty())).then(|| {
        let names = Vec::from_iter(keys.iter().map(|key| &*key.name));
        let arguments = [&b"delete"[..], &name].into_iter().chain(held_digests.iter().map(Vec::as_slice));
        KEY_STATE_SCRIPT.eval_request(&ScriptArgs::new(&names, &Vec::from_iter(arguments)))
    })
}

pub fn key_state_script_args(keys: &[LockKey], operation: &[u8]) -> ScriptArgs {
    let names: Vec<&[u8]> = keys.iter().map(|key| &*key.name).collect();
    ScriptArgs::new(&names, &[operation])
}

/// Splits an `EXEC` reply into the replies to the client's commands and the key changes. The elements at `positions` are key snapshots
/// taken before the commands. The last element is a snapshot of the same keys afterwards.
pub fn split_exec_reply<'a>(reply: &'a [u8], positions: &[usize]) -> Option<(Vec<&'a [u8]>, Vec<KeyChange>)> {
    let mut cursor = ReplyCursor::new(reply);
    let RespToken::Array(count) = cursor.next().ok()? else { return None };
    let mut elements = Vec::new();
    let mut before = Vec::new();
    for position in 0..count.checked_sub(1)? {
        let element = cursor.read_raw_value().ok()?;
        if positions.contains(&position) {
            before.extend(KeyState::parse_all(element)?);
        } else {
            elements.push(element);
        }
    }
    let after = KeyState::parse_all(cursor.read_raw_value().ok()?).filter(|after| after.len() == before.len())?;
    Some((elements, before.into_iter().zip(after).map(|(before, after)| KeyChange { before, after }).collect()))
}

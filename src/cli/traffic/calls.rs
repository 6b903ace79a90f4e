//! Joins the lines of `MONITOR` into calls, each with its effect on the keys that might be locks, and keeps sample holds of those keys.

use std::collections::HashMap;
use std::rc::Rc;

use lockgate_core::domain::LockKey;
use lockgate_core::fair::{KeyKind, TOKEN_BYTES_MAX, is_token};
use lockgate_engine::SeenCall;
use lockgate_resp::commands::lock_scripts::script_digest;
use lockgate_resp::protocol::args::{encode_command, is_one_of};
use lockgate_store::companion::is_reserved_key;
use lockgate_store::forwarded::KeyChange;
use lockgate_store::recovery::KeyContent;

use super::key_model::{KeyModel, TEXT_BYTES_MAX};
use super::monitor_line::MonitorLine;

/// No further key is followed beyond this memory.
const BYTES_MAX: usize = 256 << 20;
const KEY_BYTES: usize = 512;
/// A sample has the first calls of a hold and its latest.
const CALLS_PER_HOLD_MAX: usize = 5;
const ARGS_MAX: usize = 512;
const WATCHING_CLIENTS_MAX: usize = 10_000;

/// The calls that have taken a key and changed it, without the one that has freed it.
pub type SampleHold = Vec<Rc<SeenCall>>;

#[derive(Default)]
struct FollowedKey {
    model: KeyModel,
    current: SampleHold,
    /// One hold of each form that a node may treat differently.
    ended: Vec<(HoldForm, SampleHold)>,
    size_bytes: usize,
}

#[derive(PartialEq, Eq)]
struct HoldForm {
    has_expiry: bool,
    has_token: bool,
    is_large: bool,
}

struct OpenCall {
    /// Empty for a node's own script.
    args: Vec<Vec<u8>>,
    source: String,
    at_us: u64,
    /// What the keys that it has written had before.
    earlier: HashMap<Vec<u8>, KeyContent>,
}

#[derive(Default)]
pub struct Calls {
    keys: HashMap<Vec<u8>, FollowedKey>,
    size_bytes: usize,
    open: Option<OpenCall>,
    /// By the address of the client.
    watched_keys: HashMap<String, Vec<Vec<u8>>>,
}

impl Calls {
    /// Records a line. Call [`Self::finish_call`] before one that is not from a script.
    pub(super) fn record(&mut self, line: &MonitorLine, args: &[&[u8]], is_from_node: bool) {
        if !line.is_from_script {
            self.record_watch(line, args);
            let kept = args.iter().take(if is_from_node { 0 } else { ARGS_MAX });
            let args = kept.map(|arg| arg.to_vec()).collect();
            let source = line.source.clone();
            let earlier = HashMap::new();
            self.open = Some(OpenCall { args, source, at_us: line.timestamp_us, earlier });
        }
        match args {
            [name @ (b"DEL" | b"UNLINK"), keys @ ..] => keys.iter().for_each(|key| self.write(line, name, key, &[])),
            [name @ (b"MSET" | b"MSETNX"), pairs @ ..] => {
                pairs.as_chunks::<2>().0.iter().for_each(|pair| self.write(line, name, pair[0], &pair[1..]));
            }
            [name, key, rest @ ..] => self.write(line, name, key, rest),
            _ => {}
        }
    }

    fn record_watch(&mut self, line: &MonitorLine, args: &[&[u8]]) {
        match args {
            [b"WATCH", keys @ ..] => {
                if self.watched_keys.len() >= WATCHING_CLIENTS_MAX {
                    self.watched_keys.clear();
                }
                let watched = self.watched_keys.entry(line.source.clone()).or_default();
                watched.extend(keys.iter().map(|key| key.to_vec()));
                watched.truncate(ARGS_MAX);
            }
            [b"EXEC" | b"DISCARD" | b"UNWATCH" | b"RESET"] => _ = self.watched_keys.remove(&line.source),
            _ => {}
        }
    }

    fn write(&mut self, line: &MonitorLine, name: &[u8], key: &[u8], rest: &[&[u8]]) {
        let Some(call) = &mut self.open else { return };
        if !self.keys.contains_key(key) {
            let is_conditional = line.is_from_script
                || name.ends_with(b"NX")
                || rest.iter().any(|option| is_one_of(option, &["nx"]))
                || self.watched_keys.contains_key(&line.source);
            if !is_conditional || self.size_bytes >= BYTES_MAX || is_reserved_key(key) {
                return;
            }
            let mut model = KeyModel::default();
            model.apply(name, rest, call.at_us);
            if model.content(call.at_us).kind == KeyKind::Absent {
                return;
            }
        }
        let model = &mut self.keys.entry(key.to_vec()).or_default().model;
        call.earlier.entry(key.to_vec()).or_insert_with(|| model.content(call.at_us));
        model.apply(name, rest, call.at_us);
    }

    /// Ends the latest call. Returns it if it concerns a key that might be a lock.
    pub(super) fn finish_call(&mut self) -> Option<Rc<SeenCall>> {
        let OpenCall { args, source, at_us, mut earlier } = self.open.take()?;
        for name in args.iter().skip(1).filter(|arg| self.keys.contains_key(*arg)) {
            earlier.entry(name.clone()).or_insert_with(|| self.content_of(name, at_us));
        }
        let to_change = |(name, before): (Vec<u8>, KeyContent)| KeyChange {
            key: LockKey::new(0, &name),
            before,
            after: self.content_of(&name, at_us),
        };
        let changes: Vec<_> = earlier.into_iter().map(to_change).collect();
        if changes.is_empty() {
            return None;
        }
        let watched_keys = self.watched_keys.get(&source).cloned().unwrap_or_default();
        let call = Rc::new(SeenCall { command: encode_shortened(args), watched_keys, changes });
        for change in call.changes.iter().filter(|change| change.before != change.after) {
            let key = self.keys.get_mut(&*change.key.name).expect("only followed keys have changes");
            self.size_bytes -= key.size_bytes;
            key.add_to_hold(&call, change);
            self.size_bytes += key.size_bytes;
        }
        Some(call)
    }

    pub(super) fn content_of(&self, name: &[u8], now_us: u64) -> KeyContent {
        self.keys.get(name).map(|key| key.model.content(now_us)).unwrap_or_default()
    }

    /// A hold that has not ended counts only if there is no other, because its expiry may be yet to follow.
    pub fn sample_holds(&self, name: &[u8]) -> Vec<&SampleHold> {
        match self.keys.get(name) {
            Some(key) if !key.ended.is_empty() => key.ended.iter().map(|(_, hold)| hold).collect(),
            Some(key) if !key.current.is_empty() => vec![&key.current],
            _ => Vec::new(),
        }
    }
}

impl FollowedKey {
    fn add_to_hold(&mut self, call: &Rc<SeenCall>, change: &KeyChange) {
        if change.before.kind == KeyKind::Absent || change.after.kind == KeyKind::Absent {
            self.end_hold(&change.key);
        }
        if change.after.kind != KeyKind::Absent {
            self.current.truncate(CALLS_PER_HOLD_MAX - 1);
            self.current.push(call.clone());
        }
        let calls = self.ended.iter().flat_map(|(_, hold)| hold).chain(&self.current);
        let content_bytes = |change: &KeyChange| KEY_BYTES / 2 + change.before.bytes.len() + change.after.bytes.len();
        let call_bytes =
            |call: &Rc<SeenCall>| call.command.len() + call.changes.iter().map(content_bytes).sum::<usize>();
        self.size_bytes =
            KEY_BYTES + change.key.name.len() + self.model.size_bytes() + calls.map(call_bytes).sum::<usize>();
    }

    fn end_hold(&mut self, key: &LockKey) {
        let hold = std::mem::take(&mut self.current);
        let Some(last) = hold.last().and_then(|call| call.changes.iter().find(|change| change.key == *key)) else {
            return;
        };
        let KeyContent { left_ms, bytes, .. } = &last.after;
        let form = HoldForm {
            has_expiry: left_ms.is_some(),
            has_token: is_token(bytes),
            is_large: bytes.len() > TOKEN_BYTES_MAX,
        };
        self.ended.retain(|(other, _)| *other != form);
        self.ended.push((form, hold));
    }
}

/// Encodes a command with the digest in place of a script's text, and long arguments cut.
fn encode_shortened(mut args: Vec<Vec<u8>>) -> Vec<u8> {
    if let [name, script, ..] = &mut args[..]
        && name == b"EVAL"
        && let Some(digest) = script_digest(name, script)
    {
        (*name, *script) = (b"EVALSHA".to_vec(), digest.map(|byte| format!("{byte:02x}")).concat().into_bytes());
    }
    args.iter_mut().for_each(|arg| arg.truncate(TEXT_BYTES_MAX));
    let mut command = Vec::new();
    if !args.is_empty() {
        encode_command(&args, &mut command);
    }
    command
}

//! What one key holds, as it follows from the writes that `MONITOR` shows. A key counts as absent until it is seen to be written.

use std::collections::BTreeMap;
use std::str::FromStr;

use lockgate_core::fair::KeyKind;
use lockgate_core::recovery::Snapshot;
use lockgate_resp::protocol::args::is_one_of;
use lockgate_store::recovery::KeyContent;

/// A longer text is cut to this length, which is still too long for a node to restore.
pub(super) const TEXT_BYTES_MAX: usize = 2048;
/// As in `lua/lib/snapshot.lua`.
const MEMBERS_MAX: usize = 256;
const SNAPSHOT_BYTES_MAX: usize = 16384;

#[derive(Debug, Default)]
pub(super) struct KeyModel {
    kind: KeyKind,
    text: Vec<u8>,
    members: BTreeMap<Vec<u8>, Vec<u8>>,
    expires_at_us: Option<u64>,
}

fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn cut(text: &[u8]) -> Vec<u8> {
    text[..text.len().min(TEXT_BYTES_MAX)].to_vec()
}

/// The Unix time in µs that a command or option such as `PEXPIRE` or `EXAT` means by `number`.
pub(super) fn expiry_us(name: &[u8], number: &[u8], now_us: u64) -> Option<u64> {
    let unit_us = if name.first()?.eq_ignore_ascii_case(&b'P') { 1000 } else { 1_000_000 };
    let origin_us = if name.last()?.eq_ignore_ascii_case(&b'T') { 0 } else { now_us };
    Some(origin_us.saturating_add(parse::<i64>(number)?.max(0).unsigned_abs().saturating_mul(unit_us)))
}

/// The expiry among the options of a `SET`.
pub(super) fn option_expiry_us(options: &[&[u8]], now_us: u64) -> Option<u64> {
    let pair = options.windows(2).find(|pair| is_one_of(pair[0], &["ex", "px", "exat", "pxat"]))?;
    expiry_us(pair[0], pair[1], now_us)
}

impl KeyModel {
    fn is_absent(&self, now_us: u64) -> bool {
        self.kind == KeyKind::Absent || self.expires_at_us.is_some_and(|at_us| at_us <= now_us)
    }

    pub fn size_bytes(&self) -> usize {
        self.text.len() + self.members.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
    }

    pub fn content(&self, now_us: u64) -> KeyContent {
        if self.is_absent(now_us) {
            return KeyContent::default();
        }
        let members = self.members.iter().map(|(name, value)| [&name[..], &value[..]]);
        let bytes = match self.kind {
            KeyKind::Hash | KeyKind::SortedSet => Snapshot::new(self.kind == KeyKind::Hash, members).encode(),
            _ => self.text.clone(),
        };
        let left_ms = self.expires_at_us.map(|at_us| (at_us - now_us) / 1000);
        KeyContent { kind: self.kind, left_ms, bytes, is_complete: true }
    }

    /// Applies the command `name`, of which `rest` are the arguments behind this key.
    pub fn apply(&mut self, name: &[u8], rest: &[&[u8]], now_us: u64) {
        if self.is_absent(now_us) {
            *self = KeyModel::default();
        }
        let exists = self.kind != KeyKind::Absent;
        match (name, rest) {
            (b"SET", [value, options @ ..]) => self.set(value, options, now_us),
            (b"MSET" | b"GETSET", [value]) => self.set(value, &[], now_us),
            (b"SETNX" | b"MSETNX", [value]) => self.set(value, &[b"NX"], now_us),
            (b"INCR" | b"DECR" | b"INCRBY" | b"DECRBY", _) => {
                let step: i64 = rest.first().and_then(|step| parse(step)).unwrap_or(1);
                let step = if name.starts_with(b"INCR") { step } else { step.saturating_neg() };
                (self.kind, self.text) = (KeyKind::String, add(Some(&self.text), step));
            }
            (b"DEL" | b"UNLINK" | b"GETDEL" | b"DELEX", []) => *self = KeyModel::default(),
            (b"DELEX", [_, value]) | (b"DELIFEQ", [value]) if self.text == cut(value) => *self = KeyModel::default(),
            (b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT", [number, ..]) if exists => {
                self.expires_at_us = expiry_us(name, number, now_us).or(self.expires_at_us);
            }
            (b"GETEX", _) if exists => self.expires_at_us = option_expiry_us(rest, now_us).or(self.expires_at_us),
            (b"PERSIST", _) => self.expires_at_us = None,
            _ => self.apply_to_members(name, rest),
        }
    }

    fn set(&mut self, value: &[u8], options: &[&[u8]], now_us: u64) {
        let has_option = |names: &[&str]| options.iter().any(|option| is_one_of(option, names));
        let is_other = |pair: &[&[u8]]| is_one_of(pair[0], &["ifeq"]) && self.text != cut(pair[1]);
        let refusing = if self.kind == KeyKind::Absent { &["xx", "ifdeq"][..] } else { &["nx"] };
        if has_option(refusing) || options.windows(2).any(is_other) {
            return;
        }
        let expires_at_us =
            option_expiry_us(options, now_us).or(self.expires_at_us.filter(|_| has_option(&["keepttl"])));
        *self = KeyModel { kind: KeyKind::String, text: cut(value), members: BTreeMap::new(), expires_at_us };
    }

    fn apply_to_members(&mut self, name: &[u8], rest: &[&[u8]]) {
        match (name, rest) {
            (b"HSET" | b"HMSET", _) => {
                rest.as_chunks::<2>().0.iter().for_each(|pair| self.insert(KeyKind::Hash, pair[0], cut(pair[1])));
            }
            (b"HSETNX", [field, value]) if !self.members.contains_key(*field) => {
                self.insert(KeyKind::Hash, field, cut(value));
            }
            (b"HINCRBY", [field, step]) => {
                self.insert(KeyKind::Hash, field, add(self.members.get(*field), parse(step).unwrap_or(0)));
            }
            (b"ZADD", _) => {
                let pairs = &rest[rest.iter().take_while(|option| parse::<f64>(option).is_none()).count()..];
                pairs.as_chunks::<2>().0.iter().for_each(|pair| self.insert(KeyKind::SortedSet, pair[1], cut(pair[0])));
            }
            (b"HDEL" | b"ZREM", _) => rest.iter().for_each(|member| _ = self.members.remove(*member)),
            (b"ZREMRANGEBYSCORE", bounds @ [_, _]) => {
                let [min, max] = [0, 1].map(|at| parse::<f64>(bounds[at].strip_prefix(b"(").unwrap_or(bounds[at])));
                self.members.retain(|_, score| parse(score) < min || parse(score) > max);
            }
            _ => {}
        }
        if matches!(self.kind, KeyKind::Hash | KeyKind::SortedSet) && self.members.is_empty() {
            *self = KeyModel::default();
        } else if self.members.len() > MEMBERS_MAX || self.size_bytes() > SNAPSHOT_BYTES_MAX {
            *self = KeyModel { kind: KeyKind::Other, expires_at_us: self.expires_at_us, ..KeyModel::default() };
        }
    }

    fn insert(&mut self, kind: KeyKind, member: &[u8], value: Vec<u8>) {
        if self.kind == KeyKind::Absent || self.kind == kind {
            self.kind = kind;
            self.members.insert(cut(member), value);
        }
    }
}

fn add(number: Option<&Vec<u8>>, step: i64) -> Vec<u8> {
    number.and_then(|text| parse::<i64>(text)).unwrap_or(0).saturating_add(step).to_string().into_bytes()
}

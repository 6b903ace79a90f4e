//! Searches for locks of any layout in hashes, sets, sorted sets and lists. Clients take such a key in turns: one call creates it, it gets an
//! expiry, the same kind of call by another client leaves it as it is, and then it is emptied.

use std::collections::HashMap;

use lockgate_core::decimal::parse_decimal;
use lockgate_core::hash::stable_hash;
use lockgate_resp::commands::lock_scripts::script_digest;
use lockgate_resp::protocol::args::is_one_of;

use super::group::{KeyType, LockKeyGroup, LockUsage};
use super::key_model::expiry_us;
use super::key_pattern::{Keys, MAX_TRACKED_KEYS, find_families};
use super::monitor_line::MonitorLine;
use super::rule_pattern::DataKeys;

#[derive(Default)]
pub(super) struct KeyTurns {
    key_type: KeyType,
    usage: LockUsage,
    hold: Option<Hold>,
    /// The holds that have had an expiry.
    leased_holds: u64,
    /// Another client has added to it while it existed.
    is_shared: bool,
}

struct Hold {
    taker: Caller,
    /// The hash of the member that was added.
    member: u64,
    /// A number that the taker has stored, and that was not among its arguments.
    serial: Option<u64>,
    /// The later calls that equal the taker's.
    repeat_count: u64,
    since_us: u64,
    until_us: Option<u64>,
}

/// The hashes of the script or command of a call, and of all its arguments.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Caller {
    callee: u64,
    arguments: u64,
}

#[derive(Clone, Copy)]
struct Addition {
    key_type: KeyType,
    member: u64,
    /// The first number among the member and its value.
    number: Option<u64>,
    /// It changes nothing if the key has that member.
    is_if_absent: bool,
}

/// What the current call has done to one key.
#[derive(Default)]
struct Effect {
    addition: Option<Addition>,
    has_removed: bool,
    until_us: Option<u64>,
}

impl Effect {
    /// A re-entrant lock counts its holder down before it removes it.
    fn record_removal(&mut self) {
        (self.has_removed, self.addition) = (true, None);
    }
}

#[derive(Default)]
pub(super) struct TurnTaking {
    by_key: HashMap<Vec<u8>, KeyTurns>,
    caller: Caller,
    /// Those of the current call's arguments that are numbers.
    numbers: Vec<u64>,
    called_at_us: u64,
    effects: HashMap<Vec<u8>, Effect>,
}

fn to_addition(command: &[u8], rest: &[&[u8]]) -> Option<Addition> {
    let (key_type, member, is_if_absent) = match (command, rest) {
        (b"HSETNX", [field, ..]) => (KeyType::Hash, field, true),
        (b"HSET" | b"HMSET" | b"HINCRBY", [field, ..]) => (KeyType::Hash, field, false),
        (b"SADD", [member]) => (KeyType::Set, member, true),
        (b"ZADD", [option, .., member]) => (KeyType::SortedSet, member, is_one_of(option, &["nx"])),
        (b"LPUSH" | b"RPUSH", [element]) => (KeyType::List, element, false),
        _ => return None,
    };
    let number = parse_decimal(member).or_else(|| parse_decimal(rest.last()?));
    Some(Addition { key_type, member: stable_hash(&[member]), number, is_if_absent })
}

impl TurnTaking {
    /// Call [`Self::record_call_end`] before a line that is not from a script.
    pub(super) fn record_command(&mut self, line: &MonitorLine, args: &[&[u8]]) {
        let [command, key, rest @ ..] = args else { return };
        if !line.is_from_script {
            let is_script = matches!(*command, b"EVAL" | b"EVALSHA" | b"FCALL");
            // A client may send a script's text once and its digest afterwards.
            let callee = match command.starts_with(b"EVAL").then(|| script_digest(command, key)).flatten() {
                Some(digest) => stable_hash(&[&digest]),
                None => stable_hash(&[if is_script { key } else { command }]),
            };
            (self.caller, self.called_at_us) = (Caller { callee, arguments: stable_hash(rest) }, line.timestamp_us);
            self.numbers = rest.iter().filter_map(|argument| parse_decimal(argument)).collect();
        }
        if matches!(*command, b"DEL" | b"UNLINK") {
            for key in args[1..].iter().filter(|key| self.by_key.contains_key(**key)) {
                self.effects.entry(key.to_vec()).or_default().record_removal();
            }
            return;
        }
        let addition = to_addition(command, rest);
        // Without a script, only a command that can refuse takes a lock.
        let may_take = addition.is_some_and(|addition| line.is_from_script || addition.is_if_absent);
        if !may_take && !self.by_key.contains_key(*key) && !self.effects.contains_key(*key) {
            return;
        }
        let effect = self.effects.entry(key.to_vec()).or_default();
        effect.addition = effect.addition.or(addition);
        match (*command, rest) {
            (b"HDEL" | b"SREM" | b"SPOP" | b"ZREM" | b"LREM" | b"LPOP" | b"RPOP", _) => effect.record_removal(),
            (b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT", [number, ..]) => {
                effect.until_us = expiry_us(command, number, line.timestamp_us);
            }
            _ => {}
        }
    }

    pub(super) fn record_call_end(&mut self) {
        for (name, effect) in self.effects.drain() {
            if self.by_key.len() < MAX_TRACKED_KEYS || self.by_key.contains_key(&name) {
                self.by_key.entry(name).or_default().apply(&effect, (self.caller, &self.numbers), self.called_at_us);
            }
        }
    }

    /// The keys that look like locks, except those that `is_known` accepts.
    pub(super) fn lock_keys(&self, is_known: impl Fn(&[u8]) -> bool) -> Keys<'_, KeyTurns> {
        let keys = self.by_key.iter().map(|(name, key)| (&name[..], key));
        let keys = keys.filter(|(name, key)| key.usage.acquire_count > 0 && !is_known(name)).collect();
        let families = find_families(keys, |_| Some(b""), &DataKeys::default()).into_iter();
        families.filter(|family| are_taken_in_turns(&family.keys)).flat_map(|family| family.keys).collect()
    }
}

impl KeyTurns {
    fn apply(&mut self, effect: &Effect, (caller, numbers): (Caller, &[u64]), at_us: u64) {
        self.hold.take_if(|hold| hold.until_us.is_some_and(|until_us| until_us <= at_us));
        if effect.has_removed
            && let Some(hold) = self.hold.take()
        {
            self.usage.releases += 1;
            // Only a holder knows the number that its script has drawn, so the calls that left the key as it was were refused.
            if hold.serial.is_some_and(|serial| numbers.contains(&serial)) {
                self.usage.acquire_attempts += hold.repeat_count;
            }
            self.usage.hold_times_us.push(at_us.saturating_sub(hold.since_us));
        }
        let token = caller.arguments.to_le_bytes();
        match (&self.hold, effect.addition) {
            (None, None) => {}
            (None, Some(Addition { key_type, member, number, .. })) => {
                self.key_type = key_type;
                self.usage.acquire_attempts += 1;
                self.usage.acquire_count += 1;
                self.usage.retries.record_grant(&token);
                let serial = number.filter(|number| !numbers.contains(number));
                self.hold =
                    Some(Hold { taker: caller, member, serial, repeat_count: 0, since_us: at_us, until_us: None });
            }
            (Some(hold), Some(addition)) if !addition.is_if_absent || addition.member != hold.member => {
                self.is_shared |= caller != hold.taker;
            }
            // A script that fills a cache is called again with the same arguments, and a client that is refused has its own.
            (Some(hold), addition)
                if caller.callee == hold.taker.callee && (caller != hold.taker || addition.is_some()) =>
            {
                self.usage.acquire_attempts += 1;
                self.usage.retries.record_refusal(&token, at_us);
            }
            (Some(_), _) => {
                self.hold.iter_mut().for_each(|hold| hold.repeat_count += u64::from(caller == hold.taker));
            }
        }
        if let Some((hold, until_us)) = self.hold.as_mut().zip(effect.until_us) {
            self.leased_holds += u64::from(hold.until_us.replace(until_us).is_none());
        }
    }
}

fn are_taken_in_turns(keys: &[(&[u8], &KeyTurns)]) -> bool {
    let sum = |count: fn(&KeyTurns) -> u64| keys.iter().map(|(_, key)| count(key)).sum::<u64>();
    let taken = sum(|key| key.usage.acquire_count);
    sum(|key| key.usage.acquire_attempts) > taken
        && sum(|key| key.is_shared.into()) == 0
        && sum(|key| key.leased_holds) * 2 > taken
        && sum(|key| key.usage.releases) * 2 >= taken
}

pub(super) fn summarize(keys: Keys<'_, KeyTurns>, data: &DataKeys<'_>, end_us: u64) -> Vec<LockKeyGroup> {
    let to_group = |family| {
        let group = LockKeyGroup::summarize(&family, |key: &KeyTurns| &key.usage, end_us);
        let key_type = family.keys[0].1.key_type;
        LockKeyGroup { key_type, is_fit_for_rule: group.is_fit_for_rule && key_type.can_be_restored(), ..group }
    };
    find_families(keys, |_| Some(b""), data).into_iter().map(to_group).collect()
}

//! Reads a Lua script to see whether it keeps to the keys that it declares. That lets a restricted user release a lock where no upstream
//! user can confine the script. Anything that is not plainly harmless is refused.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use ring::digest;

const SCRIPT_BYTES_MAX: usize = 16 << 10;
/// Beyond this number all are forgotten, and read again when they are called.
const KNOWN_SCRIPTS_MAX: usize = 4096;

/// Commands whose first argument is their only key.
const FIRST_KEY_COMMANDS: &str = "get getrange strlen set setnx setex psetex getset incr incrby decr decrby pexpire expire pexpireat \
    expireat pttl ttl persist type hget hset hsetnx hdel hexists hincrby hlen hgetall hkeys sadd srem sismember scard zadd zrem zscore \
    zcard zcount zrank zrange zremrangebyscore lpush rpush lpop lrem lindex llen";
/// Commands that take further keys, so that they may have only one argument.
const ALL_KEYS_COMMANDS: &str = "del unlink exists";
/// The members of `redis` that reach no data.
const HARMLESS_MEMBERS: &str = "error_reply status_reply replicate_commands sha1hex";
/// Words that lead to the globals or to other code. Without `function`, no assignment can be inside brackets.
const FORBIDDEN_WORDS: &str = "function server load loadstring loadfile dofile require module package getfenv setfenv rawget rawset \
    getmetatable setmetatable debug coroutine newproxy";

/// The commands that a script calls on its declared keys.
pub(crate) type CalledCommands = Arc<[&'static str]>;

/// The scripts that restricted users have sent, by SHA1, for their `EVALSHA`. `None` stands for one that may reach other keys.
pub struct KnownScripts {
    read: Mutex<HashMap<[u8; 40], Option<CalledCommands>>>,
    find_text: Box<FindText>,
}

type FindText = dyn Fn(&[u8; 40]) -> Option<Arc<[u8]>> + Send + Sync;

impl fmt::Debug for KnownScripts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KnownScripts").finish_non_exhaustive()
    }
}

impl KnownScripts {
    /// `find_text` returns the text of a script that a client has sent, by its lower-case digest.
    pub fn new(find_text: impl Fn(&[u8; 40]) -> Option<Arc<[u8]>> + Send + Sync + 'static) -> KnownScripts {
        KnownScripts { read: Mutex::default(), find_text: Box::new(find_text) }
    }

    pub(crate) fn add(&self, text: &[u8]) -> Option<CalledCommands> {
        let sha1 = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, text);
        let hex: String = sha1.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let commands = called_commands(text);
        let mut known = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= KNOWN_SCRIPTS_MAX {
            known.clear();
        }
        known.extend(hex.as_bytes().try_into().ok().map(|hex| (hex, commands.clone())));
        commands
    }

    /// `None` if no script with this digest has been seen.
    pub(crate) fn find(&self, sha1: &[u8]) -> Option<Option<CalledCommands>> {
        let sha1: [u8; 40] = sha1.to_ascii_lowercase().try_into().ok()?;
        let known = self.read.lock().unwrap_or_else(PoisonError::into_inner).get(&sha1).cloned();
        known.or_else(|| Some(self.add(&(self.find_text)(&sha1)?)))
    }
}

fn find_in(list: &'static str, word: &str) -> Option<&'static str> {
    list.split(' ').find(|known| *known == word)
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Splits a script into words, quoted strings and operators. `None` for long brackets and escapes, which Lua might read differently.
fn tokenize(text: &str) -> Option<Vec<&str>> {
    let mut rest = text.trim_ascii_start();
    let mut tokens = Vec::new();
    while let Some(&first) = rest.as_bytes().first() {
        let len = match first {
            b'-' if rest.starts_with("--") => rest.find(['\n', '\r']).unwrap_or(rest.len()),
            b'\'' | b'"' => {
                rest[1..].find([char::from(first), '\\', '\n', '\r']).filter(|at| rest.as_bytes()[at + 1] == first)? + 2
            }
            b'=' | b'~' | b'<' | b'>' if rest[1..].starts_with('=') => 2,
            _ if is_word_byte(first) => rest.bytes().take_while(|byte| is_word_byte(*byte)).count(),
            _ if b"()[]{},;.:=<>+-*/%^#".contains(&first) => 1,
            _ => return None,
        };
        if ["[[", "[=", "--["].iter().any(|long_bracket| rest.starts_with(long_bracket)) {
            return None;
        }
        tokens.extend(Some(&rest[..len]).filter(|token| !token.starts_with("--")));
        rest = rest[len..].trim_ascii_start();
    }
    Some(tokens)
}

/// A script's tokens, each with the number of brackets around it.
struct Script<'a> {
    tokens: Vec<&'a str>,
    depths: Vec<i32>,
}

impl Script<'_> {
    /// Whether the expression that ends before token `at` may be the target of an assignment or a loop's variable.
    fn may_be_assigned(&self, at: usize) -> bool {
        self.depths[at - 1] <= 0 && matches!(self.tokens.get(at), Some(&("=" | "," | "in")))
    }

    /// Whether the variable `name` is only ever bound to one of `KEYS`.
    fn is_key_variable(&self, name: &str) -> bool {
        let ends_statement = |next: &[&str]| {
            next.first()
                .is_none_or(|next| *next == ";" || (is_word_byte(next.as_bytes()[0]) && !["and", "or"].contains(next)))
        };
        let binds_key = |at: usize| match (&self.tokens[..at], &self.tokens[at + 1..]) {
            ([.., "local"], ["=", "KEYS", "[", _, "]", next @ ..]) => ends_statement(next),
            ([.., "for", _, ","], ["in", "ipairs", "(", "KEYS", ")", "do", ..]) => true,
            _ => false,
        };
        let mut bindings =
            (0..self.tokens.len()).filter(|at| self.tokens[*at] == name && self.may_be_assigned(at + 1)).peekable();
        name.as_bytes()[0].is_ascii_alphabetic() && bindings.peek().is_some() && bindings.all(binds_key)
    }

    /// The command of a call with these tokens after `redis.call(`.
    fn command_of_call(&self, arguments: &[&str]) -> Option<&'static str> {
        let (quoted, rest) = arguments.split_first().filter(|(quoted, _)| quoted.starts_with(['\'', '"']))?;
        let name = quoted[1..quoted.len() - 1].to_ascii_lowercase();
        let next = match rest {
            [")", ..] => return find_in("time", &name),
            [",", "KEYS", "[", _, "]", next, ..] => next,
            [",", variable, next, ..] if self.is_key_variable(variable) => next,
            _ => return None,
        };
        match *next {
            ")" => find_in(ALL_KEYS_COMMANDS, &name).or(find_in(FIRST_KEY_COMMANDS, &name)),
            "," => find_in(FIRST_KEY_COMMANDS, &name),
            _ => None,
        }
    }
}

/// `None` unless the script can reach nothing but its `KEYS`.
fn called_commands(text: &[u8]) -> Option<CalledCommands> {
    let tokens = tokenize(str::from_utf8(text).ok().filter(|text| text.len() <= SCRIPT_BYTES_MAX)?)?;
    let depth_after = |depth: &mut i32, token: &&str| {
        *depth += i32::from(["(", "[", "{"].contains(token)) - i32::from([")", "]", "}"].contains(token));
        Some(*depth)
    };
    let script = Script { depths: tokens.iter().scan(0, depth_after).collect(), tokens };
    let mut commands = Vec::new();
    for (at, token) in script.tokens.iter().enumerate() {
        match (&script.tokens[..at], *token, &script.tokens[at + 1..]) {
            (_, "redis", [".", "call" | "pcall", "(", arguments @ ..]) => {
                commands.push(script.command_of_call(arguments)?)
            }
            (_, "redis", [".", member, "(", ..]) if find_in(HARMLESS_MEMBERS, member).is_some() => {}
            (_, "KEYS", ["[", _, "]", ..]) if !script.may_be_assigned(at + 4) => {}
            ([.., "#"], "KEYS", _)
            | ([.., "ipairs", "("], "KEYS", [")", "do", ..])
            | ([.., "in"], "ipairs", ["(", ..]) => {}
            (_, "redis" | "KEYS" | "ipairs", _) => return None,
            (_, word, _) if find_in(FORBIDDEN_WORDS, word).is_some() || (word.starts_with('_') && word != "_") => {
                return None;
            }
            _ => {}
        }
    }
    commands.sort_unstable();
    commands.dedup();
    Some(commands.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_that_release_or_extend_a_lock_keep_to_their_keys() {
        for (script, commands) in [
            ("if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end", "del get"),
            (
                "local name = KEYS[1] -- it's mine\nlocal left = redis.call(\"pttl\", name) return redis.pcall('pexpire', name, left + ARGV[1])",
                "pexpire pttl",
            ),
            ("local n = 0 for _, name in ipairs(KEYS) do n = n + redis.call('del', name) end return n == #KEYS", "del"),
            ("return redis.call('time')", "time"),
        ] {
            assert_eq!(
                called_commands(script.as_bytes()).map(|found| found.join(" ")).as_deref(),
                Some(commands),
                "{script}"
            );
        }
    }

    #[test]
    fn a_script_that_could_reach_another_key_is_refused() {
        for script in [
            "return redis.call('get', 'other')",
            "return redis.call('get', ARGV[1])",
            "return redis.call('get', KEYS[1] .. 'x')",
            "return redis.call(ARGV[1], KEYS[1])",
            "return redis.call('del', KEYS[1], 'other')",
            "return redis.call('rename', KEYS[1], 'other')",
            "return redis.call('flushall')",
            "KEYS[1] = 'other' return redis.call('get', KEYS[1])",
            "local x KEYS[1], x = 'other', 1 return redis.call('get', KEYS[1])",
            "table.insert(KEYS, 1, 'other') return redis.call('get', KEYS[1])",
            "local KEYS = ARGV return redis.call('get', KEYS[1])",
            "local k = KEYS[1] k = 'other' return redis.call('get', k)",
            "local k = KEYS[1] .. 'x' return redis.call('get', k)",
            "local k = KEYS[9] or 'other' return redis.call('get', k)",
            "local k = KEYS[1] for k in ARGV[1]:gmatch('.+') do redis.call('del', k) end",
            "local ipairs = pairs for _, k in ipairs(KEYS) do redis.call('del', k) end",
            "for i, k in ipairs(KEYS) do redis.call('del', i) end",
            "local k = KEYS[1] pcall(function() k = 'other' end) return redis.call('get', k)",
            "return pcall(redis.call, 'get', 'other')",
            "local r = redis return r.call('get', 'other')",
            "return _G['red' .. 'is'].call('get', 'other')",
            "return server.call('get', 'other')",
            "return loadstring(ARGV[1])()",
            "--[[ ]] return redis.call('get', 'other')",
            "local s = '\\'' return redis.call('get', 'other') --'",
            "-- x\rreturn redis.call('get', 'other')",
        ] {
            assert_eq!(called_commands(script.as_bytes()), None, "{script}");
        }
    }
}

//! Recognizes the acquire scripts of lock libraries by SHA1. For a single lock key, each is equivalent to `SET … NX PX` and is queued like
//! one. The client still gets the reply that the script would return.

use sha1_smol::Sha1;

use super::set_nx::{PlainCall, PlainForm, positive};
use crate::domain::PlainLease;

/// A call with a longer lease is forwarded unchanged, because Lua numbers cannot represent the lease exactly.
const LEASE_MAX_MS: u64 = (1 << 53) - 1;

/// A value that a lock script returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum ScriptSays {
    Ok,
    Nil,
    Integer(i64),
}

/// The replies of a lock script for each outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct ScriptAnswers {
    /// The reply when the lock was acquired.
    pub granted: ScriptSays,
    /// The reply when another owner holds the lock.
    pub refused: ScriptSays,
}

/// Describes a script that acquires one lock, like `SET key value NX PX ms`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockScript {
    pub sha1: [u8; 20],
    /// The number of arguments after the key.
    pub arguments: usize,
    /// The 1-based `ARGV` index of the value to write.
    pub value: usize,
    /// The 1-based `ARGV` index of the lease in ms.
    pub ttl: usize,
    /// The 1-based `ARGV` index of the token length. That many leading bytes of the value identify the holder, which may reacquire the
    /// lock.
    pub token_length: Option<usize>,
    pub answers: ScriptAnswers,
}

/// Replies `OK` or nil, like `SET NX`.
const AS_SET: ScriptAnswers = ScriptAnswers { granted: ScriptSays::Ok, refused: ScriptSays::Nil };
/// Replies with the number of keys acquired.
const AS_COUNT: ScriptAnswers = ScriptAnswers { granted: ScriptSays::Integer(1), refused: ScriptSays::Integer(0) };

/// The built-in scripts: npm `redlock` 2 to 5, and bsm/redislock for Go 0.9.4 and later.
pub const KNOWN: [(&str, LockScript); 8] = [
    ("862f31bf38e9b63ce28d6e9e5143551bb34ef981", redlock(AS_SET)),
    ("d01fb69e6ecc8bad3ca9bacba9f4f9e96862313f", redlock(AS_COUNT)),
    ("e5a322e2634ef59a516e8ea150cb085afafee684", redlock(AS_COUNT)),
    ("96da70f7716f27d278a5218544df37fd8b0a5e4c", redlock(AS_COUNT)),
    ("80a1b5f2cfccec3b7119ba7721d2127682b691a7", REDISLOCK),
    ("f874b0cff7cf27a4e301351841c4ad25f2ba5413", REDISLOCK),
    ("52ea3e09e6f54c2d8407710e32616177dbe4f761", REDISLOCK),
    ("eb0c00d98f6f33b4262419a509002884540f30be", REDISLOCK),
];

const fn redlock(answers: ScriptAnswers) -> LockScript {
    LockScript { sha1: [0; 20], arguments: 2, value: 1, ttl: 2, token_length: None, answers }
}

const REDISLOCK: LockScript =
    LockScript { sha1: [0; 20], arguments: 3, value: 1, ttl: 3, token_length: Some(2), answers: AS_SET };

/// The scripts that are treated as `SET NX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockScripts(Vec<LockScript>);

/// A parsed call of a recognized lock script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScriptCall<'a> {
    /// The equivalent `SET NX`.
    pub call: PlainCall<'a>,
    /// The prefix of the value that identifies the holder, if the script lets a holder reacquire its lock.
    pub token: Option<&'a [u8]>,
}

impl LockScripts {
    /// Combines the built-in scripts with `extra`, which takes precedence.
    pub fn with(more: impl IntoIterator<Item = LockScript>) -> LockScripts {
        let known = KNOWN
            .iter()
            .filter_map(|(digest, script)| Some(LockScript { sha1: digest_of(digest.as_bytes())?, ..*script }));
        LockScripts(more.into_iter().chain(known).collect())
    }

    /// Parses an `EVAL` or `EVALSHA` command, including its name. Returns `None` unless it calls a recognized script with one key and valid
    /// arguments.
    pub fn read<'a>(&self, mut words: impl Iterator<Item = &'a [u8]>) -> Option<ScriptCall<'a>> {
        let (name, script, count, key) = (words.next()?, words.next()?, words.next()?, words.next()?);
        if count != b"1" {
            return None;
        }
        let sha1 = match name.len() {
            4 => Sha1::from(script).digest().bytes(),
            _ => digest_of(script)?,
        };
        let script = self.0.iter().find(|known| known.sha1 == sha1)?;
        let arguments: Vec<&[u8]> = words.take(script.arguments + 1).collect();
        if arguments.len() != script.arguments {
            return None;
        }
        let value = arguments.get(script.value - 1)?;
        let lease_ms = number(arguments.get(script.ttl - 1)?).filter(|ms| (1..=LEASE_MAX_MS).contains(ms))?;
        let token = match script.token_length {
            Some(at) => Some(value.get(..usize::try_from(number(arguments.get(at - 1)?)?).ok()?)?),
            None => None,
        };
        let call = PlainCall { key, value, lease: PlainLease::Ms(lease_ms), form: PlainForm::Script(script.answers) };
        Some(ScriptCall { call, token })
    }
}

impl Default for LockScripts {
    fn default() -> Self {
        LockScripts::with([])
    }
}

/// Whether `name` is `EVAL` or `EVALSHA`, the commands that can run a lock script.
pub fn is_script(name: &[u8]) -> bool {
    match name.len() {
        4 => name.eq_ignore_ascii_case(b"eval"),
        7 => name.eq_ignore_ascii_case(b"evalsha"),
        _ => false,
    }
}

/// Parses a SHA1 digest from 40 hex digits in either case.
pub fn digest_of(text: &[u8]) -> Option<[u8; 20]> {
    let mut digest = [0; 20];
    if text.len() != 40 {
        return None;
    }
    for (byte, pair) in digest.iter_mut().zip(text.chunks_exact(2)) {
        let digit = |letter: u8| char::from(letter).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
        *byte = digit(pair[0])? * 16 + digit(pair[1])?;
    }
    Some(digest)
}

fn number(text: &[u8]) -> Option<u64> {
    u64::try_from(positive(text)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const REDLOCK_5: &str = "96da70f7716f27d278a5218544df37fd8b0a5e4c";
    const REDISLOCK_10: &str = "eb0c00d98f6f33b4262419a509002884540f30be";

    fn read<'a>(scripts: &LockScripts, words: &[&'a str]) -> Option<ScriptCall<'a>> {
        scripts.read(words.iter().map(|word| word.as_bytes()))
    }

    #[test]
    fn every_known_script_has_a_digest_that_is_one() {
        assert_eq!(LockScripts::default().0.len(), KNOWN.len());
        for (digest, script) in KNOWN {
            assert!(script.value <= script.arguments && script.ttl <= script.arguments, "{digest}");
        }
    }

    #[test]
    fn a_known_script_for_one_key_is_a_set_nx() {
        let scripts = LockScripts::default();
        let upper = REDLOCK_5.to_ascii_uppercase();
        for digest in [REDLOCK_5, &upper] {
            let ScriptCall { call, token } =
                read(&scripts, &["EVALSHA", digest, "1", "lock:a", "me", "30000"]).unwrap();
            assert_eq!((call.key, call.value, call.lease), (&b"lock:a"[..], &b"me"[..], PlainLease::Ms(30_000)));
            assert_eq!((call.form, token), (PlainForm::Script(AS_COUNT), None));
        }
        let ScriptCall { call, token } =
            read(&scripts, &["evalsha", REDISLOCK_10, "1", "k", "tokenmeta", "5", "700"]).unwrap();
        assert_eq!((call.value, call.lease, token), (&b"tokenmeta"[..], PlainLease::Ms(700), Some(&b"token"[..])));
    }

    #[test]
    fn whatever_else_it_is_stays_a_script() {
        let scripts = LockScripts::default();
        for words in [
            &["EVALSHA", REDLOCK_5, "2", "a", "b", "me", "30000"][..],
            &["EVALSHA", REDLOCK_5, "01", "a", "me", "30000"],
            &["EVALSHA", REDLOCK_5, "1", "a", "me"],
            &["EVALSHA", REDLOCK_5, "1", "a", "me", "30000", "more"],
            &["EVALSHA", REDLOCK_5, "1", "a", "me", "0"],
            &["EVALSHA", REDLOCK_5, "1", "a", "me", "1.5"],
            &["EVALSHA", REDLOCK_5, "1", "a", "me", "9007199254740992"],
            &["EVALSHA", &REDLOCK_5[1..], "1", "a", "me", "1"],
            &["EVALSHA", "0000000000000000000000000000000000000000", "1", "a", "me", "1"],
            &["EVAL", "return 1", "1", "a", "me", "1"],
            &["EVALSHA", REDISLOCK_10, "1", "k", "token", "6", "700"],
            &["EVALSHA", REDISLOCK_10, "1", "k", "token", "x", "700"],
            &["EVALSHA", REDLOCK_5],
        ] {
            assert_eq!(read(&scripts, words), None, "{words:?}");
        }
    }

    #[test]
    fn a_script_of_ones_own_is_known_by_its_text_and_by_its_digest() {
        let text = "return redis.call('set', KEYS[1], ARGV[2], 'NX', 'PX', ARGV[1])";
        let sha1 = Sha1::from(text).digest().bytes();
        let own = LockScript { sha1, arguments: 2, value: 2, ttl: 1, token_length: None, answers: AS_SET };
        let scripts = LockScripts::with([own]);
        let digest = Sha1::from(text).digest().to_string();
        for words in [["EVAL", text, "1", "k", "5", "me"], ["EVALSHA", &digest, "1", "k", "5", "me"]] {
            let call = read(&scripts, &words).unwrap().call;
            assert_eq!((call.value, call.lease), (&b"me"[..], PlainLease::Ms(5)));
        }
    }
}

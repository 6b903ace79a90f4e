//! Recognizes the acquire scripts of lock libraries by their SHA1. With one lock key, such a script is equivalent to `SET … NX PX`, so its
//! caller joins the wait queue. The caller still gets the reply that the script would return.

use sha1_smol::Sha1;

pub use super::set_nx::{LockScriptReplies, LockScriptReply};
use super::set_nx::{SetNxArgs, SetNxSyntax};
use crate::protocol::number::{parse_hex, parse_safe_integer};
use lockgate_core::domain::SetNxExpiry;

/// Describes a script that acquires one lock, like `SET key value NX PX ms`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockScript {
    pub sha1: [u8; 20],
    /// The number of arguments after the key.
    pub arg_count: usize,
    /// The 1-based `ARGV` index of the value to write.
    pub value_argv_index: usize,
    /// The 1-based `ARGV` index of the lease in ms.
    pub ttl_argv_index: usize,
    /// The 1-based index of the `ARGV` entry that gives the length of the holder's token, which is a prefix of the lock's value. A client
    /// with the same token may reacquire the lock.
    pub token_length_argv_index: Option<usize>,
    pub replies: LockScriptReplies,
}

/// The replies of a script that returns `OK` if it acquired the lock and nil otherwise, like `SET NX`.
const OK_OR_NIL: LockScriptReplies = LockScriptReplies { granted: LockScriptReply::Ok, refused: LockScriptReply::Nil };
/// The replies of a script that returns 1 if it acquired the lock and 0 otherwise.
const ONE_OR_ZERO_REPLIES: LockScriptReplies =
    LockScriptReplies { granted: LockScriptReply::Integer(1), refused: LockScriptReply::Integer(0) };

/// The built-in scripts: npm `redlock` 2 to 5, and some versions of bsm/redislock for Go, from 0.9.4.
pub(crate) const KNOWN_LOCK_SCRIPTS: [(&str, LockScript); 8] = [
    ("862f31bf38e9b63ce28d6e9e5143551bb34ef981", redlock_script(OK_OR_NIL)),
    ("d01fb69e6ecc8bad3ca9bacba9f4f9e96862313f", redlock_script(ONE_OR_ZERO_REPLIES)),
    ("e5a322e2634ef59a516e8ea150cb085afafee684", redlock_script(ONE_OR_ZERO_REPLIES)),
    ("96da70f7716f27d278a5218544df37fd8b0a5e4c", redlock_script(ONE_OR_ZERO_REPLIES)),
    ("80a1b5f2cfccec3b7119ba7721d2127682b691a7", GO_REDISLOCK_SCRIPT),
    ("f874b0cff7cf27a4e301351841c4ad25f2ba5413", GO_REDISLOCK_SCRIPT),
    ("52ea3e09e6f54c2d8407710e32616177dbe4f761", GO_REDISLOCK_SCRIPT),
    ("eb0c00d98f6f33b4262419a509002884540f30be", GO_REDISLOCK_SCRIPT),
];

const fn redlock_script(replies: LockScriptReplies) -> LockScript {
    LockScript {
        sha1: [0; 20],
        arg_count: 2,
        value_argv_index: 1,
        ttl_argv_index: 2,
        token_length_argv_index: None,
        replies,
    }
}

const GO_REDISLOCK_SCRIPT: LockScript =
    LockScript { arg_count: 3, ttl_argv_index: 3, token_length_argv_index: Some(2), ..redlock_script(OK_OR_NIL) };

impl LockScript {
    /// Whether a call with several keys locks all of them, as with the built-in scripts. A configured one may have data in the others.
    pub fn takes_all_keys(&self) -> bool {
        KNOWN_LOCK_SCRIPTS.iter().any(|(digest, _)| parse_sha1(digest.as_bytes()) == Some(self.sha1))
    }
}

/// The known acquire scripts of lock libraries, which Lockgate treats as `SET NX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockScripts(Vec<LockScript>);

/// A parsed call of a recognized lock script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockScriptCall<'a> {
    /// The arguments of the `SET NX` command that is equivalent to this script call.
    pub set_nx_args: SetNxArgs<'a>,
    /// The prefix of the value that identifies the holder, if the script lets a holder reacquire its lock.
    pub holder_token: Option<&'a [u8]>,
}

impl LockScripts {
    /// Combines the built-in scripts with the configured scripts in `extra`, which take precedence.
    pub fn builtin_and_custom(extra: impl IntoIterator<Item = LockScript>) -> LockScripts {
        let known = KNOWN_LOCK_SCRIPTS
            .iter()
            .filter_map(|(digest, script)| Some(LockScript { sha1: parse_sha1(digest.as_bytes())?, ..*script }));
        LockScripts(extra.into_iter().chain(known).collect())
    }

    #[inline]
    pub fn contains(&self, sha1: &[u8; 20]) -> bool {
        self.0.iter().any(|known| known.sha1[0] == sha1[0] && known.sha1 == *sha1)
    }

    pub fn find(&self, sha1: &[u8; 20]) -> Option<&LockScript> {
        self.0.iter().find(|known| known.sha1 == *sha1)
    }

    /// Parses an `EVAL` or `EVALSHA` command, including its name. Returns `None` unless it calls a recognized script with one key and valid
    /// arguments.
    pub fn parse_eval<'a>(&self, mut args: impl Iterator<Item = &'a [u8]>) -> Option<LockScriptCall<'a>> {
        let name = args.next()?;
        let script = args.next()?;
        let count = args.next()?;
        let key = args.next()?;
        if count != b"1" {
            return None;
        }
        let sha1 = script_digest(name, script)?;
        let script = self.find(&sha1)?;
        let arguments: Vec<&[u8]> = args.take(script.arg_count + 1).collect();
        if arguments.len() != script.arg_count {
            return None;
        }
        let value = arguments.get(script.value_argv_index - 1)?;
        let lease_ms = parse_safe_integer(arguments.get(script.ttl_argv_index - 1)?, 1)?;
        let holder_token = match script.token_length_argv_index {
            Some(at) => Some(value.get(..usize::try_from(parse_safe_integer(arguments.get(at - 1)?, 1)?).ok()?)?),
            None => None,
        };
        let set_nx_args = SetNxArgs {
            key,
            value,
            lease: SetNxExpiry::AfterMs(lease_ms),
            syntax: SetNxSyntax::Script(script.replies),
        };
        Some(LockScriptCall { set_nx_args, holder_token })
    }
}

impl Default for LockScripts {
    fn default() -> Self {
        LockScripts::builtin_and_custom([])
    }
}

/// Whether `name` is `EVAL` or `EVALSHA`, the commands that can run a lock script.
pub fn is_eval_command(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"eval") || name.eq_ignore_ascii_case(b"evalsha")
}

/// The SHA1 of the script that the command `name`, `EVAL` or `EVALSHA`, names with its first argument.
pub fn script_digest(name: &[u8], script: &[u8]) -> Option<[u8; 20]> {
    if name.len() == "eval".len() { Some(Sha1::from(script).digest().bytes()) } else { parse_sha1(script) }
}

/// Parses a SHA1 digest from 40 hex digits in either case.
pub fn parse_sha1(text: &[u8]) -> Option<[u8; 20]> {
    parse_hex(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REDLOCK_5: &str = "96da70f7716f27d278a5218544df37fd8b0a5e4c";
    const REDISLOCK_10: &str = "eb0c00d98f6f33b4262419a509002884540f30be";

    fn read<'a>(scripts: &LockScripts, args: &[&'a str]) -> Option<LockScriptCall<'a>> {
        scripts.parse_eval(args.iter().map(|arg| arg.as_bytes()))
    }

    #[test]
    fn every_builtin_script_has_a_valid_digest() {
        assert_eq!(LockScripts::default().0.len(), KNOWN_LOCK_SCRIPTS.len());
        for (digest, script) in KNOWN_LOCK_SCRIPTS {
            assert!(
                script.value_argv_index <= script.arg_count && script.ttl_argv_index <= script.arg_count,
                "{digest}"
            );
        }
    }

    #[test]
    fn a_known_script_for_one_key_is_a_set_nx() {
        let scripts = LockScripts::default();
        let upper = REDLOCK_5.to_ascii_uppercase();
        for digest in [REDLOCK_5, &upper] {
            let LockScriptCall { set_nx_args, holder_token } =
                read(&scripts, &["EVALSHA", digest, "1", "lock:a", "me", "30000"]).unwrap();
            assert_eq!(
                (set_nx_args.key, set_nx_args.value, set_nx_args.lease),
                (&b"lock:a"[..], &b"me"[..], SetNxExpiry::AfterMs(30_000))
            );
            assert_eq!((set_nx_args.syntax, holder_token), (SetNxSyntax::Script(ONE_OR_ZERO_REPLIES), None));
        }
        let LockScriptCall { set_nx_args, holder_token } =
            read(&scripts, &["evalsha", REDISLOCK_10, "1", "k", "tokenmeta", "5", "700"]).unwrap();
        assert_eq!(
            (set_nx_args.value, set_nx_args.lease, holder_token),
            (&b"tokenmeta"[..], SetNxExpiry::AfterMs(700), Some(&b"token"[..]))
        );
    }

    #[test]
    fn other_script_calls_are_not_intercepted() {
        let scripts = LockScripts::default();
        for args in [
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
            assert_eq!(read(&scripts, args), None, "{args:?}");
        }
    }

    #[test]
    fn a_custom_script_is_recognized_by_text_and_by_digest() {
        let text = "return redis.call('set', KEYS[1], ARGV[2], 'NX', 'PX', ARGV[1])";
        let sha1 = Sha1::from(text).digest().bytes();
        let custom = LockScript {
            sha1,
            arg_count: 2,
            value_argv_index: 2,
            ttl_argv_index: 1,
            token_length_argv_index: None,
            replies: OK_OR_NIL,
        };
        let scripts = LockScripts::builtin_and_custom([custom]);
        let digest = Sha1::from(text).digest().to_string();
        for args in [["EVAL", text, "1", "k", "5", "me"], ["EVALSHA", &digest, "1", "k", "5", "me"]] {
            let call = read(&scripts, &args).unwrap().set_nx_args;
            assert_eq!((call.value, call.lease), (&b"me"[..], SetNxExpiry::AfterMs(5)));
        }
    }
}

//! The commands that send, call or remove a script. No I/O.

use std::sync::LazyLock;

use memchr::memmem::Finder;

use lockgate_resp::protocol::args::{args, is_one_of, lowercase_into, push_length_line};
use lockgate_resp::protocol::number::parse_safe_integer;

/// A script's SHA1, as lower-case hex digits.
pub type Digest = [u8; 40];

/// What stands between the name of a call and its digest.
const DIGEST_HEADER: &[u8] = b"\r\n$40\r\n";

/// Whether a script is called with `EVAL` and `EVALSHA`, or with their `_RO` forms. A user may have the permission for only one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallForm {
    ReadWrite,
    ReadOnly,
}

impl CallForm {
    /// The command that takes a script's text.
    pub fn text_command(self) -> &'static [u8] {
        match self {
            CallForm::ReadWrite => b"EVAL",
            CallForm::ReadOnly => b"EVAL_RO",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptCommand<'a> {
    Eval(CallForm, &'a [u8]),
    Load(&'a [u8]),
    Call(CallForm, Digest),
    Flush,
}

impl<'a> ScriptCommand<'a> {
    /// `command` may be incomplete behind its text or digest.
    pub fn parse(command: &'a [u8]) -> Option<Self> {
        let mut argv = args(command);
        let mut buffer = [0; "evalsha_ro".len()];
        let name = lowercase_into(argv.next()?, &mut buffer)?;
        let first = argv.next()?;
        match name {
            b"evalsha" => Some(Self::Call(CallForm::ReadWrite, parse_digest(first)?)),
            b"evalsha_ro" => Some(Self::Call(CallForm::ReadOnly, parse_digest(first)?)),
            b"eval" => Some(Self::Eval(CallForm::ReadWrite, first)),
            b"eval_ro" => Some(Self::Eval(CallForm::ReadOnly, first)),
            b"script" if is_one_of(first, &["load"]) => argv.next().map(Self::Load),
            b"script" if is_one_of(first, &["flush"]) => Some(Self::Flush),
            _ => None,
        }
    }

    /// Whether the incomplete `command` may be in the middle of a script's text.
    pub fn awaits_text(command: &[u8]) -> bool {
        args(command).next().is_some_and(|name| is_one_of(name, &["eval", "eval_ro", "script"]))
            && ScriptCommand::parse(command).is_none()
    }
}

/// Redis takes a digest in either case.
fn parse_digest(text: &[u8]) -> Option<Digest> {
    let mut digest = Digest::try_from(text).ok()?;
    digest.make_ascii_lowercase();
    Some(digest)
}

/// The digests that `requests` may call. It does not parse them, so it also finds such bytes in a value.
pub(super) fn possible_calls(requests: &[u8]) -> impl Iterator<Item = (CallForm, Digest)> {
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(DIGEST_HEADER));
    FINDER.find_iter(requests).filter_map(|at| {
        let follows = |name: &[u8]| requests[at.saturating_sub(name.len())..at].eq_ignore_ascii_case(name);
        let form = match () {
            () if follows(b"evalsha") => CallForm::ReadWrite,
            () if follows(b"evalsha_ro") => CallForm::ReadOnly,
            () => return None,
        };
        let digest = requests[at + DIGEST_HEADER.len()..].get(..size_of::<Digest>())?;
        Some((form, parse_digest(digest)?))
    })
}

/// Whether Redis accepts the number of keys in the call `command`. It checks that before it loads the script, in a transaction only at `EXEC`.
pub(super) fn has_valid_key_count(command: &[u8]) -> bool {
    let arg_count = command.get(1..).and_then(|line| parse_safe_integer(line.split(|byte| *byte == b'\r').next()?, 0));
    let key_count = args(command).nth(2).and_then(|count| parse_safe_integer(count, 0));
    key_count.zip(arg_count).is_some_and(|(keys, all)| keys + 3 <= all)
}

/// The call by digest that `command` begins, with `text` in place of the digest.
pub(super) fn with_text(command: &[u8], form: CallForm, text: &[u8]) -> Option<Vec<u8>> {
    const LINE_END_BYTES: usize = 2;
    let count_end = memchr::memchr(b'\r', command)? + LINE_END_BYTES;
    let digest_end = args(command).nth(1)?.as_ptr_range().end.addr() - command.as_ptr().addr() + LINE_END_BYTES;
    let mut call = Vec::with_capacity(command.len() + text.len());
    call.extend_from_slice(&command[..count_end]);
    for arg in [form.text_command(), text] {
        push_length_line(b'$', arg.len(), &mut call);
        call.extend_from_slice(arg);
        call.extend_from_slice(b"\r\n");
    }
    call.extend_from_slice(&command[digest_end..]);
    Some(call)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::command_bytes;

    const DIGEST: &Digest = b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

    #[test]
    fn a_call_is_found_in_any_case_and_a_value_of_that_length_is_not() {
        let upper = DIGEST.to_ascii_uppercase();
        let call = command_bytes(&[b"EvalSha_RO", &upper, b"0"]);
        assert_eq!(ScriptCommand::parse(&call), Some(ScriptCommand::Call(CallForm::ReadOnly, *DIGEST)));
        let requests = [command_bytes(&[b"GET", DIGEST]), call].concat();
        assert_eq!(Vec::from_iter(possible_calls(&requests)), [(CallForm::ReadOnly, *DIGEST)]);
    }

    #[test]
    fn the_text_replaces_the_digest_also_in_the_first_part_of_a_command() {
        let call = command_bytes(&[b"evalsha", DIGEST, b"1", b"key", b"value"]);
        let expected = command_bytes(&[b"EVAL", b"return 1", b"1", b"key", b"value"]);
        for missing in [0, 4] {
            let rewritten = with_text(&call[..call.len() - missing], CallForm::ReadWrite, b"return 1");
            assert_eq!(rewritten.as_deref(), Some(&expected[..expected.len() - missing]));
        }
    }

    #[test]
    fn a_text_is_awaited_until_it_is_complete() {
        let load = command_bytes(&[b"SCRIPT", b"LOAD", b"return 1"]);
        assert!(ScriptCommand::awaits_text(&load[..load.len() - 3]));
        assert!(!ScriptCommand::awaits_text(&load));
    }
}

//! Parsers for individual `LOCK.*` arguments, and the error messages for invalid ones.

use crate::domain::{Fence, Level, OwnerId};

/// Durations and fences stay below 2^53, so that clients with floating-point numbers represent them exactly.
pub(super) const NUMBER_MAX: u64 = (1 << 53) - 1;

/// Parses an owner: any bytes except 0x1F. An empty owner is rejected because it usually comes from an unset variable, and two such clients
/// would share their locks.
pub(super) fn owner(text: &[u8]) -> Result<OwnerId, String> {
    if text.is_empty() {
        return Err("ERR the owner is empty, perhaps from an unset variable; use a unique name for each client".into());
    }
    OwnerId::new(text).ok_or_else(|| "ERR the owner must not contain the byte 0x1F".into())
}

pub(super) fn ttl(text: &[u8]) -> Result<u64, String> {
    number(text, 1).ok_or_else(|| format!("ERR TTL must be an integer from 1 to {NUMBER_MAX}, in milliseconds"))
}

pub(super) fn wait(text: &[u8]) -> Result<u64, String> {
    number(text, 0).ok_or_else(|| format!("ERR WAIT must be an integer from 0 to {NUMBER_MAX}, in milliseconds"))
}

pub(super) fn fence(text: &[u8]) -> Result<Fence, String> {
    let fence = number(text, 1).map(Fence);
    fence.ok_or_else(|| format!("ERR FENCE must be an integer from 1 to {NUMBER_MAX}"))
}

pub(super) fn count(text: &[u8]) -> Result<u64, String> {
    number(text, 1).ok_or_else(|| format!("ERR COUNT must be an integer from 1 to {NUMBER_MAX}"))
}

pub(super) fn level(text: &[u8]) -> Result<Level, String> {
    Level::parse(text).ok_or_else(|| "ERR PRIORITY must be low, normal, high, critical or 0 to 3".into())
}

/// Lowercases `arg` into `buffer`, which must fit the longest option name. Returns an empty slice if `arg` is longer.
pub(super) fn lower_case<'a>(word: &[u8], room: &'a mut [u8]) -> &'a [u8] {
    let Some(room) = room.get_mut(..word.len()) else { return &[] };
    room.iter_mut().zip(word).for_each(|(to, from)| *to = from.to_ascii_lowercase());
    room
}

/// Stores an option's value. A repeated option is a syntax error, even with the same value.
pub(super) fn once<T>(option: &mut Option<T>, word: &[u8], value: Result<T, String>) -> Result<(), String> {
    if option.is_some() {
        return Err(syntax_error(word));
    }
    *option = Some(value?);
    Ok(())
}

/// Parses `options` for a command whose only option is `name value`. Returns `None` if there are no options.
pub(super) fn single_option<'a>(word: &str, options: &[&'a [u8]]) -> Result<Option<&'a [u8]>, String> {
    match options {
        [] => Ok(None),
        [found, value] if found.eq_ignore_ascii_case(word.as_bytes()) => Ok(Some(value)),
        [found, _, more, ..] if found.eq_ignore_ascii_case(word.as_bytes()) => Err(syntax_error(more)),
        [found, ..] => Err(syntax_error(found)),
    }
}

/// Parses an integer from `min` to [`NUMBER_MAX`].
pub(super) fn number(text: &[u8], least: u64) -> Option<u64> {
    unsigned(text).filter(|number| (least..=NUMBER_MAX).contains(number))
}

/// Parses a canonical unsigned integer: no sign, whitespace or leading zeros.
pub(super) fn unsigned(text: &[u8]) -> Option<u64> {
    if matches!(text, [] | [b'0', _, ..]) {
        return None;
    }
    text.iter()
        .try_fold(0u64, |number, byte| number.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into()))
}

/// Redis' syntax error, extended with the offending argument: an unknown or repeated option, or one without its value.
pub(super) fn syntax_error(word: &[u8]) -> String {
    const SHOWN_MAX: usize = 64;
    format!("ERR syntax error at '{}'", shown(word, SHOWN_MAX))
}

/// Redis' arity error. `name` is lowercase, and has the form `command|subcommand` for a subcommand.
pub(super) fn wrong_number(name: &[u8]) -> String {
    format!("ERR wrong number of arguments for '{}' command", name.escape_ascii())
}

/// Redis' unknown-subcommand error, pointing to `LOCK.HELP`.
pub(super) fn unknown_subcommand(word: &[u8]) -> String {
    const SHOWN_MAX: usize = 128;
    format!("ERR unknown subcommand '{}'. Try LOCK.HELP.", shown(word, SHOWN_MAX))
}

/// Redis' unknown-command error, truncated as Redis truncates it.
pub(super) fn unknown_command(args: &[&[u8]]) -> String {
    const SHOWN_MAX: usize = 128;
    let name = shown(args.first().copied().unwrap_or_default(), SHOWN_MAX);
    let mut beginning = String::new();
    for arg in args.iter().skip(1) {
        if beginning.len() >= SHOWN_MAX {
            break;
        }
        beginning += &format!("'{}' ", shown(arg, SHOWN_MAX - beginning.len()));
    }
    format!("ERR unknown command '{name}', with args beginning with: {beginning}")
}

/// Prepares an argument for an error message: truncates it at `len` bytes or at a NUL, like C's `%s`, and replaces line breaks.
fn shown(bytes: &[u8], len: usize) -> String {
    let end = memchr::memchr(0, bytes).unwrap_or(bytes.len()).min(len);
    String::from_utf8_lossy(&bytes[..end]).replace(['\r', '\n'], " ")
}

//! Parsers for individual `LOCK.*` arguments, and the error messages for invalid ones.

use lockgate_core::domain::{Fence, OwnerId, PriorityLevel};

/// Durations and fences stay below 2^53, so that clients with floating-point numbers represent them exactly.
pub(super) const NUMBER_MAX: u64 = (1 << 53) - 1;

/// Parses an owner: any bytes except 0x1F. An empty owner is rejected because it usually comes from an unset variable, and two such clients
/// would share their locks.
pub(super) fn parse_owner(text: &[u8]) -> Result<OwnerId, String> {
    if text.is_empty() {
        return Err("ERR the owner is empty, perhaps from an unset variable; use a unique name for each client".into());
    }
    OwnerId::new(text).ok_or_else(|| "ERR the owner must not contain the byte 0x1F".into())
}

pub(super) fn parse_ttl(text: &[u8]) -> Result<u64, String> {
    parse_bounded(text, 1).ok_or_else(|| format!("ERR TTL must be an integer from 1 to {NUMBER_MAX}, in milliseconds"))
}

pub(super) fn parse_wait(text: &[u8]) -> Result<u64, String> {
    parse_bounded(text, 0).ok_or_else(|| format!("ERR WAIT must be an integer from 0 to {NUMBER_MAX}, in milliseconds"))
}

pub(super) fn parse_fence(text: &[u8]) -> Result<Fence, String> {
    let value = parse_bounded(text, 1).map(Fence);
    value.ok_or_else(|| format!("ERR FENCE must be an integer from 1 to {NUMBER_MAX}"))
}

pub(super) fn parse_count(text: &[u8]) -> Result<u64, String> {
    parse_bounded(text, 1).ok_or_else(|| format!("ERR COUNT must be an integer from 1 to {NUMBER_MAX}"))
}

pub(super) fn parse_level(text: &[u8]) -> Result<PriorityLevel, String> {
    PriorityLevel::parse(text).ok_or_else(|| "ERR PRIORITY must be low, normal, high, critical or 0 to 3".into())
}

/// Lowercases `arg` into `buffer`, which must fit the longest option name. Returns an empty slice if `arg` is longer.
pub(super) fn to_lowercase_in<'a>(arg: &[u8], buffer: &'a mut [u8]) -> &'a [u8] {
    let Some(buffer) = buffer.get_mut(..arg.len()) else { return &[] };
    buffer.iter_mut().zip(arg).for_each(|(to, from)| *to = from.to_ascii_lowercase());
    buffer
}

/// Stores an option's value. A repeated option is a syntax error, even with the same value.
pub(super) fn set_once<T>(option: &mut Option<T>, arg: &[u8], value: Result<T, String>) -> Result<(), String> {
    if option.is_some() {
        return Err(syntax_error(arg));
    }
    *option = Some(value?);
    Ok(())
}

/// Parses `options` for a command whose only option is `name value`. Returns `None` if there are no options.
pub(super) fn parse_single_option<'a>(name: &str, options: &[&'a [u8]]) -> Result<Option<&'a [u8]>, String> {
    match options {
        [] => Ok(None),
        [found, value] if found.eq_ignore_ascii_case(name.as_bytes()) => Ok(Some(value)),
        [found, _, more, ..] if found.eq_ignore_ascii_case(name.as_bytes()) => Err(syntax_error(more)),
        [found, ..] => Err(syntax_error(found)),
    }
}

/// Parses an integer from `min` to [`NUMBER_MAX`].
pub(super) fn parse_bounded(text: &[u8], min: u64) -> Option<u64> {
    parse_unsigned(text).filter(|value| (min..=NUMBER_MAX).contains(value))
}

/// Parses a canonical unsigned integer: no sign, whitespace or leading zeros.
pub(super) fn parse_unsigned(text: &[u8]) -> Option<u64> {
    if matches!(text, [] | [b'0', _, ..]) {
        return None;
    }
    text.iter().try_fold(0u64, |value, byte| value.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into()))
}

/// Redis' syntax error, extended with the offending argument: an unknown or repeated option, or one without its value.
pub(super) fn syntax_error(arg: &[u8]) -> String {
    const PREVIEW_MAX_BYTES: usize = 64;
    format!("ERR syntax error at '{}'", sanitize_for_error(arg, PREVIEW_MAX_BYTES))
}

/// Redis' arity error. `name` is lowercase, and has the form `command|subcommand` for a subcommand.
pub(super) fn wrong_arity_error(name: &[u8]) -> String {
    format!("ERR wrong number of arguments for '{}' command", name.escape_ascii())
}

/// Redis' unknown-subcommand error, pointing to `LOCK.HELP`.
pub(super) fn unknown_subcommand_error(arg: &[u8]) -> String {
    const PREVIEW_MAX_BYTES: usize = 128;
    format!("ERR unknown subcommand '{}'. Try LOCK.HELP.", sanitize_for_error(arg, PREVIEW_MAX_BYTES))
}

/// Redis' unknown-command error, truncated as Redis truncates it.
pub(super) fn unknown_command_error(args: &[&[u8]]) -> String {
    const PREVIEW_MAX_BYTES: usize = 128;
    let name = sanitize_for_error(args.first().copied().unwrap_or_default(), PREVIEW_MAX_BYTES);
    let mut args_preview = String::new();
    for arg in args.iter().skip(1) {
        if args_preview.len() >= PREVIEW_MAX_BYTES {
            break;
        }
        args_preview += &format!("'{}' ", sanitize_for_error(arg, PREVIEW_MAX_BYTES - args_preview.len()));
    }
    format!("ERR unknown command '{name}', with args beginning with: {args_preview}")
}

/// Prepares an argument for an error message: truncates it at `len` bytes or at a NUL, like C's `%s`, and replaces line breaks.
fn sanitize_for_error(bytes: &[u8], len: usize) -> String {
    let end = memchr::memchr(0, bytes).unwrap_or(bytes.len()).min(len);
    String::from_utf8_lossy(&bytes[..end]).replace(['\r', '\n'], " ")
}

//! Parsers for individual `LOCK.*` arguments.

use super::ArgsError;
use crate::commands::errors;
use crate::protocol::inline::truncate_at_nul;
use crate::protocol::number::{MAX_SAFE_INTEGER, parse_safe_integer};
use lockgate_core::domain::{Fence, OwnerId, PriorityLevel};
use lockgate_core::recovery::is_snapshot;

/// Parses a lock owner, which may contain any byte except 0x1F. Rejects an empty owner: it usually comes from an unset variable, and two
/// clients with that mistake would share their locks.
pub(super) fn parse_owner(text: &[u8]) -> Result<OwnerId, ArgsError> {
    if text.is_empty() {
        return Err(ArgsError::EmptyOwner);
    }
    // A lock's value begins with its owner, and a recovery would not restore this one as a string.
    if is_snapshot(text) {
        return Err(ArgsError::ReservedOwner);
    }
    OwnerId::new(text).ok_or(ArgsError::SeparatorInOwner)
}

pub(super) fn parse_ttl(text: &[u8]) -> Result<u64, ArgsError> {
    parse_safe_integer(text, 1).ok_or(ArgsError::Milliseconds { option: "TTL", min: 1 })
}

pub(super) fn parse_wait_ms(text: &[u8]) -> Result<u64, ArgsError> {
    parse_safe_integer(text, 0).ok_or(ArgsError::Milliseconds { option: "WAIT", min: 0 })
}

pub(super) fn parse_fence(text: &[u8]) -> Result<Fence, ArgsError> {
    parse_safe_integer(text, 1).map(Fence).ok_or(ArgsError::OutOfRange { option: "FENCE", max: MAX_SAFE_INTEGER })
}

/// The fence that an observer has last seen: 0 for no holder, and -1 for a holder without a fence.
pub(super) fn parse_seen_fence(text: &[u8]) -> Result<i64, ArgsError> {
    let fence = if text == b"-1" { Some(-1) } else { parse_safe_integer(text, 0).map(u64::cast_signed) };
    fence.ok_or(ArgsError::SeenFence)
}

pub(super) fn parse_count(text: &[u8]) -> Result<u64, ArgsError> {
    parse_safe_integer(text, 1).ok_or(ArgsError::OutOfRange { option: "COUNT", max: MAX_SAFE_INTEGER })
}

pub(super) fn parse_priority(text: &[u8]) -> Result<PriorityLevel, ArgsError> {
    PriorityLevel::parse(text).ok_or(ArgsError::Priority)
}

/// Stores an option's value. A repeated option is a syntax error, even with the same value.
pub(super) fn set_option_once<T>(
    option: &mut Option<T>,
    arg: &[u8],
    value: Result<T, ArgsError>,
) -> Result<(), ArgsError> {
    if option.is_some() {
        return Err(syntax_error(arg));
    }
    *option = Some(value?);
    Ok(())
}

/// Parses `options` for a command whose only option is `name value`. Returns `None` if there are no options.
pub(super) fn parse_single_option<'a>(name: &str, options: &[&'a [u8]]) -> Result<Option<&'a [u8]>, ArgsError> {
    match options {
        [] => Ok(None),
        [found, value] if found.eq_ignore_ascii_case(name.as_bytes()) => Ok(Some(value)),
        [found, _, more, ..] if found.eq_ignore_ascii_case(name.as_bytes()) => Err(syntax_error(more)),
        [found, ..] => Err(syntax_error(found)),
    }
}

/// Redis' syntax error, extended with the offending argument: an unknown or repeated option, or one without its value.
pub(super) fn syntax_error(arg: &[u8]) -> ArgsError {
    const PREVIEW_MAX_BYTES: usize = 64;
    ArgsError::Syntax(sanitize_for_error(arg, PREVIEW_MAX_BYTES))
}

/// Redis' unknown-subcommand error, pointing to `LOCK.HELP`.
pub(super) fn unknown_subcommand_error(arg: &[u8]) -> ArgsError {
    ArgsError::UnknownSubcommand(sanitize_for_error(arg, errors::ERROR_QUOTE_MAX_BYTES))
}

pub(super) fn unknown_command_error(args: &[&[u8]]) -> ArgsError {
    let error = errors::unknown_command_error(args, |arg, len| sanitize_for_error(arg, len).into_bytes());
    ArgsError::UnknownCommand(String::from_utf8_lossy(&error).into_owned())
}

/// Prepares an argument for an error message: truncates it at `len` bytes or at a NUL, like C's `%s`, and replaces line breaks.
fn sanitize_for_error(bytes: &[u8], len: usize) -> String {
    let end = truncate_at_nul(bytes).len().min(len);
    String::from_utf8_lossy(&bytes[..end]).replace(['\r', '\n'], " ")
}

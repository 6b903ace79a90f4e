//! Redis' arity check, and its error messages for a wrong arity and an unknown command, and what its errors do to a transaction.
//! The messages have no leading `-`.

use std::fmt::Display;

/// Redis' error messages quote at most this many bytes of a command's name or arguments.
pub const ERROR_QUOTE_MAX_BYTES: usize = 128;

/// Whether a command with this arity accepts `args` arguments, including its name.
#[inline]
pub fn arity_allows(arity: i32, args: usize) -> bool {
    let min_args = arity.unsigned_abs() as usize;
    if arity < 0 { args >= min_args } else { args == min_args }
}

/// `name` is lowercase, and has the form `command|subcommand` for a subcommand.
pub fn wrong_arity_error(name: impl Display) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

/// Builds Redis' "unknown command" error. `preview(arg, n)` returns the text to quote for `arg`, from at most `n` of its bytes.
pub fn unknown_command_error(args: &[&[u8]], preview: fn(&[u8], usize) -> Vec<u8>) -> Vec<u8> {
    let name = preview(args.first().copied().unwrap_or_default(), ERROR_QUOTE_MAX_BYTES);
    let mut quoted = Vec::new();
    for arg in args.iter().skip(1) {
        if quoted.len() >= ERROR_QUOTE_MAX_BYTES {
            break;
        }
        quoted.extend([b"'", preview(arg, ERROR_QUOTE_MAX_BYTES - quoted.len()).as_slice(), b"' "].concat());
    }
    [b"ERR unknown command '", name.as_slice(), b"', with args beginning with: ", &quoted].concat()
}

/// Whether `error` comes from a command that runs immediately inside a transaction and does not abort it. Its first 16 bytes suffice.
pub fn is_non_aborting_error(error: &[u8]) -> bool {
    error.starts_with(b"ERR MULTI calls") || error.starts_with(b"ERR WATCH inside")
}

/// Whether an `EXEC` that has got `error` has discarded the transaction and its watches. A cluster's own errors do so without saying it.
pub fn is_discarding_error(error: &[u8]) -> bool {
    const CODES: [&[u8]; 6] = [b"EXECABORT", b"CROSSSLOT", b"MOVED ", b"ASK ", b"TRYAGAIN", b"CLUSTERDOWN"];
    CODES.iter().any(|code| error.starts_with(code))
}

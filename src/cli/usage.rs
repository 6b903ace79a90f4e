//! Sanitizes command line errors that quote an argument.

use clap::error::{ContextKind, ContextValue};

use lockgate_core::text::escape;

/// Escapes the argument that a clap `error` quotes. Hides it instead if it may be part of a password, such as half of an unquoted URL.
pub(super) fn redact_usage_error(mut error: clap::Error, arguments: &[String]) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        let Some(ContextValue::String(quoted)) = error.get(kind) else { continue };
        let shown = match may_be_password_part(quoted, arguments) {
            true => "*** (not shown; put a URL in quotes, after --upstream or --connect)".to_owned(),
            false => escape(quoted),
        };
        if shown != *quoted {
            error.insert(kind, ContextValue::String(shown));
            // Clap's suggestions would repeat the argument.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

fn may_be_password_part(quoted: &str, arguments: &[String]) -> bool {
    let has_password = |text: &str| text.to_ascii_lowercase().contains("password=");
    let Some(at) = arguments.iter().position(|argument| argument == quoted) else { return false };
    let opens_password = |text: &String| has_password(text) || (text.contains("://") && !text.contains('@'));
    let closes_password = arguments[at..].iter().any(|argument| argument.contains('@'));
    let follows_password = at > 0 && has_password(&arguments[at - 1]);
    let is_inside = arguments[..at].iter().any(opens_password) && (closes_password || follows_password);
    quoted.contains('@') || has_password(quoted) || (is_inside && !quoted.starts_with("--"))
}

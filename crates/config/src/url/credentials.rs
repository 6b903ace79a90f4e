//! The `user:password@` part of a URL. People and shells put passwords there without percent-encoding them.

use percent_encoding::percent_decode_str;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct UrlPassword {
    pub text: String,
    /// Percent-decoding changed the password.
    pub was_percent_decoded: bool,
}

impl UrlPassword {
    pub(super) fn decode(raw: &str) -> UrlPassword {
        let text = decode(raw);
        UrlPassword { was_percent_decoded: text != raw, text }
    }
}

/// Percent-decodes `text`. Returns it unchanged if it is not valid percent-encoding, for example if it has a lone `%`.
pub(super) fn decode(text: &str) -> String {
    let begins_with_hex =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit));
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if text.split('%').skip(1).all(begins_with_hex) => decoded.into_owned(),
        _ => text.to_owned(),
    }
}

/// Yields each possible split of `rest` (the URL after `://`) into credentials and location. The first is the standard split, at the last
/// `@` before any `/` or `?`. The others split at a later `@`, in case the password contains an unescaped `/` or `?`.
pub(super) fn possible_credential_splits(rest: &str) -> impl Iterator<Item = (Option<&str>, &str)> {
    let authority_end = rest.find(['/', '?']).unwrap_or(rest.len());
    let split_at = |at: usize| (Some(&rest[..at]), &rest[at + 1..]);
    let standard = rest[..authority_end].rfind('@').map_or((None, rest), split_at);
    let later = rest.match_indices('@').map(|(at, _)| at).filter(move |at| *at > authority_end);
    std::iter::once(standard).chain(later.filter(|at| looks_like_credentials(&rest[..*at])).map(split_at))
}

/// Whether `credentials` is `user:password`, rather than the beginning of `host:6379?name=a@b`.
pub(super) fn looks_like_credentials(credentials: &str) -> bool {
    let Some((user, password)) = credentials.split_once(':') else { return false };
    let after_port = password.trim_start_matches(|c: char| c.is_ascii_digit() || c == '/');
    let has_port = password.starts_with(|c: char| c.is_ascii_digit());
    let has_options = after_port.starts_with(['?', ',', ';', ' ']) && after_port.contains('=');
    !user.contains(['/', '?', ',', ';', '=', ' ', '[', '"', '\'']) && (user.is_empty() || !has_port || !has_options)
}

/// Suggests why a server rejected this password: it was percent-decoded, or has stray whitespace or quotes.
pub(super) fn wrong_password_hint(password: &str, was_decoded: bool) -> Option<&'static str> {
    if was_decoded {
        return Some("the password in the URL was percent-decoded; if % is part of the password, write it as %25");
    }
    secret_format_warning(password)
}

/// Returns a warning if a secret has line breaks, or whitespace or quotes around it. The warning never includes the secret.
pub fn secret_format_warning(secret: &str) -> Option<&'static str> {
    if secret.trim().contains(['\n', '\r']) {
        Some("the secret has several lines, and all of them count, including comments; keep only the secret")
    } else if secret.trim() != secret {
        Some("the secret begins or ends with whitespace, which counts as part of it; remove it if that is unintended")
    } else if super::address::without_quotes(secret) != secret {
        Some("the secret is enclosed in quotes, which count as part of it; remove them if that is unintended")
    } else {
        None
    }
}

//! Parses the webhook URLs for alerts and events.

use base64::Engine;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::Secret;
use super::address::{strip_prefix_ignoring_case, without_quotes};
use super::credentials::{self, UrlPassword, decode};

/// Characters that are percent-encoded in a path, in addition to all non-ASCII ones.
const URL_PATH_ESCAPE_SET: &AsciiSet = &CONTROLS.add(b' ');

#[derive(Debug, thiserror::Error)]
pub enum WebhookUrlError {
    #[error("use http:// or https://host[:port]/path, optionally with user:password@ before the host")]
    Malformed,
    #[error("use %40 for each @ in the password or the path")]
    AmbiguousAt,
}

/// A webhook URL: `http://host[:port]/path` or `https://…`.
#[derive(Clone, PartialEq, Eq)]
pub struct Webhook {
    pub url: String,
    pub is_tls: bool,
    /// A host name, or an IP address without brackets.
    pub host: String,
    pub port: u16,
    /// `host[:port]` as written in the URL.
    pub authority: String,
    /// The path and query, starting with a slash.
    pub path: String,
    /// The value of the `Authorization` header, if the URL has credentials.
    pub authorization: Option<Secret>,
    /// A hint about what may be wrong with the URL's password, shown if the webhook server rejects it.
    pub auth_failure_hint: Option<&'static str>,
}

impl std::fmt::Debug for Webhook {
    /// Omits the credentials and the path, which often contains a token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Webhook({})", self.authority)
    }
}

impl Webhook {
    pub fn parse(url: &str) -> Result<Webhook, WebhookUrlError> {
        let url = without_quotes(url.trim());
        let https = strip_prefix_ignoring_case(url, "https://");
        let rest = https.or_else(|| strip_prefix_ignoring_case(url, "http://")).ok_or(WebhookUrlError::Malformed)?;
        let mut candidates = credentials::possible_credential_splits(rest).filter_map(|(credentials, location)| {
            Some((credentials, Webhook::from_host_and_path(url, https.is_some(), location)?))
        });
        match (candidates.next().ok_or(WebhookUrlError::Malformed)?, candidates.next()) {
            ((None, webhook), _) => Ok(webhook),
            ((Some(credentials), webhook), None) => Ok(webhook.with_credentials(credentials)),
            // A second '@' may end the password or be part of the path. A wrong guess would post to another host.
            (_, Some(_)) => Err(WebhookUrlError::AmbiguousAt),
        }
    }

    fn with_credentials(self, credentials: &str) -> Webhook {
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let UrlPassword { text, was_percent_decoded } = UrlPassword::decode(password);
        let encoded = base64::engine::general_purpose::STANDARD.encode(format!("{}:{text}", decode(user)));
        let auth_failure_hint = credentials::wrong_password_hint(&text, was_percent_decoded);
        Webhook { authorization: Some(Secret(format!("Basic {encoded}"))), auth_failure_hint, ..self }
    }

    /// Reads `host[:port][/path]`.
    fn from_host_and_path(url: &str, is_tls: bool, location: &str) -> Option<Webhook> {
        let (authority, path) = location.split_at(location.find(['/', '?']).unwrap_or(location.len()));
        let slash = if path.starts_with('/') { "" } else { "/" };
        let path = format!("{slash}{}", utf8_percent_encode(path, URL_PATH_ESCAPE_SET));
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        let (host, port) = match authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (authority, if is_tls { 443 } else { 80 }),
        };
        if host.is_empty() || authority.contains('@') || !is_plain(authority) || location.contains(char::is_control) {
            return None;
        }
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let url = url.to_owned();
        let authority = authority.to_owned();
        Some(Webhook { url, is_tls, host, port, authority, path, authorization: None, auth_failure_hint: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_urls_parse_and_unsafe_ones_are_rejected() {
        let webhook = Webhook::parse("http://alerts.example:8080/hook?x=1").expect("an address");
        assert_eq!((webhook.authority.as_str(), webhook.path.as_str()), ("alerts.example:8080", "/hook?x=1"));
        for (url, is_tls, host, port, path) in [
            ("http://alerts.example", false, "alerts.example", 80, "/"),
            ("https://alerts.example?x=a:b", true, "alerts.example", 443, "/?x=a:b"),
            (" HTTP://u:a/b?c@x/ä b\n", false, "x", 80, "/%C3%A4%20b"),
            ("https://x:1/a@b/c@d", true, "x", 1, "/a@b/c@d"),
            ("https://[::1]/x", true, "::1", 443, "/x"),
            ("http://[::1]:8080", false, "::1", 8080, "/"),
        ] {
            let webhook = Webhook::parse(url).expect("an address");
            assert_eq!((webhook.is_tls, &*webhook.host, webhook.port, &*webhook.path), (is_tls, host, port, path));
        }
        for invalid in
            ["", "ftp://x/", "http://", "https:///x", "http://u:p@ss/word@x/", "http://x:y/", "http://x/\r\nhost: y"]
        {
            assert!(Webhook::parse(invalid).is_err(), "{invalid:?}");
        }
    }
}

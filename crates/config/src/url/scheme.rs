//! The scheme of an upstream URL, in the spellings that client libraries use.

use super::UrlError;

/// The kind of upstream that a scheme selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpstreamKind {
    Standalone,
    Unix,
    Sentinel,
    Cluster,
    Quorum,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct UrlScheme {
    pub upstream_kind: UpstreamKind,
    pub is_tls: bool,
    /// The URL started with a scheme such as `redis://`, rather than with a bare host or path.
    pub is_explicit: bool,
}

impl UrlScheme {
    /// Splits `url` into its scheme and the rest. Without a scheme, a path means a unix socket and anything else a standalone server.
    pub(super) fn split_from_url(url: &str) -> Result<(UrlScheme, &str), UrlError> {
        let is_scheme_char = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
        let (name, rest) = url.split_at(url.find(|c| !is_scheme_char(c)).unwrap_or(url.len()));
        let scheme = UrlScheme::from_name(name);
        if let Some(rest) = rest.strip_prefix("://") {
            return Ok((scheme.ok_or_else(|| UrlError::Scheme(name.to_ascii_lowercase()))?, rest));
        }
        if let Some(scheme) = scheme {
            if scheme.upstream_kind == UpstreamKind::Unix && rest.starts_with(":/") {
                return Ok((scheme, &rest[1..]));
            }
            // Rejects a mistyped scheme such as "rediss:/", which would otherwise be read as a user name without TLS. "redis:6379" stays
            // valid: it is a host named redis.
            if rest.starts_with(":/") || rest.starts_with("//") || (scheme.is_tls && rest.contains('@')) {
                return Err(UrlError::NoScheme);
            }
        }
        // Rejects text before the scheme, such as a variable name or a command that was pasted along with the URL.
        if url.split_once(':').is_some_and(|(_, rest)| rest.starts_with("//")) && !url.starts_with(':') {
            return Err(UrlError::NoScheme);
        }
        let upstream_kind = if url.starts_with('/') { UpstreamKind::Unix } else { UpstreamKind::Standalone };
        Ok((UrlScheme { upstream_kind, is_tls: false, is_explicit: false }, url))
    }

    fn from_name(name: &str) -> Option<UrlScheme> {
        let name = name.to_ascii_lowercase();
        let mut words = name.split(['+', '-']);
        let (mut upstream_kind, mut is_tls) = match words.next()? {
            "redis" | "valkey" | "tcp" => (UpstreamKind::Standalone, false),
            "rediss" | "valkeys" | "tls" | "ssl" => (UpstreamKind::Standalone, true),
            "unix" => (UpstreamKind::Unix, false),
            _ => return None,
        };
        for word in words {
            match (word, upstream_kind) {
                ("tls" | "ssl", _) => is_tls = true,
                ("unix" | "socket", UpstreamKind::Standalone) => upstream_kind = UpstreamKind::Unix,
                ("sentinel", UpstreamKind::Standalone) => upstream_kind = UpstreamKind::Sentinel,
                ("cluster", UpstreamKind::Standalone) => upstream_kind = UpstreamKind::Cluster,
                ("quorum", UpstreamKind::Standalone) => upstream_kind = UpstreamKind::Quorum,
                _ => return None,
            }
        }
        Some(UrlScheme { upstream_kind, is_tls, is_explicit: true })
    }
}

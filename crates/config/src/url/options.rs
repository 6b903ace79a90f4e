//! Parses the options of a URL query or a .NET connection string. It accepts the names that Redis client libraries use.
//!
//! Options that only tune a client are ignored with a warning. An option that affects security is always applied or rejected.

use super::credentials::{UrlPassword, decode};
use super::error::{SENTINEL_URL_FORM, UrlError};
use super::scheme::UpstreamKind;
use crate::units::parse_bool;

#[derive(Clone, Copy, PartialEq, Eq)]
enum OptionKind {
    Db,
    User,
    Password,
    Tls,
    MasterName,
    SentinelUser,
    SentinelPassword,
    SentinelTls,
    Persistent,
    /// Turns certificate verification on.
    Verify,
    /// Turns certificate verification off.
    SkipVerify,
    /// The option is rejected, and the error tells the user to use this Lockgate setting instead.
    Setting(&'static str),
    /// The option only tunes a client library, so Lockgate ignores it.
    Ignored,
}

/// The accepted names of each option. Comparison ignores case, `_` and `-`.
const OPTIONS: &[(OptionKind, &str)] = &[
    (OptionKind::Db, "db database defaultDatabase"),
    (OptionKind::User, "user username"),
    (OptionKind::Password, "password pass"),
    (OptionKind::Tls, "ssl tls use_ssl"),
    (OptionKind::MasterName, "master_name master serviceName sentinelMasterId"),
    (OptionKind::SentinelUser, "sentinel_user sentinel_username"),
    (OptionKind::SentinelPassword, "sentinel_password"),
    (OptionKind::SentinelTls, "sentinel_tls sentinel_ssl"),
    (OptionKind::Persistent, "persistent"),
    (OptionKind::Verify, "ssl_cert_reqs ssl_check_hostname verify_peer rejectUnauthorized"),
    (OptionKind::SkipVerify, "skip_verify insecure insecure_skip_verify tls_insecure"),
    (OptionKind::Setting("upstream_tls.ca"), "ssl_ca_certs ssl_ca_path ssl_ca_data cacert cafile"),
    (OptionKind::Setting("upstream_tls.cert"), "ssl_certfile"),
    (OptionKind::Setting("upstream_tls.key"), "ssl_keyfile"),
    (OptionKind::Setting("upstream_tls.server_name"), "sslHost servername sni"),
    (
        OptionKind::Ignored,
        "abortConnect allowAdmin asyncTimeout client_name conn_max_idle_time conn_max_lifetime connect_timeout \
         connectRetry decode_responses dial_timeout encoding family health_check_interval idle_timeout keepAlive \
         lazyConnect max_connections max_idle_conns max_retries maxRetriesPerRequest min_idle_conns name pool_size \
         pool_timeout protocol read_timeout responseTimeout retry_on_timeout socket_connect_timeout socket_keepalive \
         socket_timeout syncTimeout timeout write_timeout",
    ),
];

fn lookup(name: &str) -> Option<(OptionKind, &'static str)> {
    let normalize = |name: &str| name.trim().replace(['_', '-'], "").to_ascii_lowercase();
    let normalized = normalize(name);
    OPTIONS
        .iter()
        .find_map(|(kind, names)| Some((*kind, names.split(' ').find(|known| normalize(known) == normalized)?)))
}

fn kind_of(pair: &str) -> Option<OptionKind> {
    lookup(pair.split_once('=')?.0).map(|(kind, _)| kind)
}

/// Whether `pair` is `name=value` with a known name.
pub(super) fn is_option(pair: &str) -> bool {
    kind_of(pair).is_some()
}

/// Whether `piece`, the text after a password and a separator, looks like a new option. If not, it is still part of the password.
fn ends_password(piece: &str) -> bool {
    let name = piece.split('=').next().unwrap_or_default().trim();
    let is_word = name.len() > 2 && name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-".contains(&byte));
    let is_tls = matches!(lookup(name), Some((OptionKind::Tls | OptionKind::SentinelTls, _)));
    is_option(piece) || is_tls || (is_word && piece.contains('='))
}

fn is_password(pair: &str) -> bool {
    matches!(kind_of(pair), Some(OptionKind::Password | OptionKind::SentinelPassword))
}

/// Whether the last option of `url` is a password. If so, trailing whitespace is part of the password and must not be trimmed.
pub(super) fn ends_with_password(url: &str) -> bool {
    url.split_once('?').is_some_and(|(_, query)| pairs(query, '&').last().is_some_and(|pair| is_password(pair)))
}

fn pairs(text: &str, separator: char) -> Vec<String> {
    let mut pairs: Vec<String> = Vec::new();
    let mut empty_pieces = 0;
    for piece in text.split(separator) {
        match pairs.last_mut() {
            _ if piece.is_empty() => {
                empty_pieces += 1;
                continue;
            }
            Some(last) if is_password(last) && !ends_password(piece) => {
                last.extend(std::iter::repeat_n(separator, empty_pieces + 1));
                last.push_str(piece);
            }
            _ => pairs.push(piece.to_owned()),
        }
        empty_pieces = 0;
    }
    pairs
}

#[derive(Default)]
pub(super) struct UrlOptions {
    pub db: Option<u32>,
    pub user: Option<String>,
    pub password: Option<UrlPassword>,
    pub tls: Option<bool>,
    pub master_name: Option<String>,
    pub sentinel_user: Option<String>,
    pub sentinel_password: Option<UrlPassword>,
    pub sentinel_tls: Option<bool>,
    pub is_persistent: bool,
    /// The name of an option that requests certificate verification. It is an error unless the URL uses TLS.
    pub tls_only_option: Option<&'static str>,
    pub ignored: Vec<&'static str>,
}

impl UrlOptions {
    pub(super) fn from_query(query: &str, kind: UpstreamKind) -> Result<UrlOptions, UrlError> {
        UrlOptions::parse(&pairs(query, '&'), kind, UrlPassword::decode)
    }

    /// Reads the options of a .NET connection string, whose password is not percent-encoded.
    pub(super) fn from_connection_string(text: &str, kind: UpstreamKind) -> Result<UrlOptions, UrlError> {
        let literal = |text: &str| UrlPassword { text: text.trim().to_owned(), was_decoded: false };
        UrlOptions::parse(&pairs(text, ','), kind, literal)
    }

    fn parse(pairs: &[String], upstream: UpstreamKind, password: fn(&str) -> UrlPassword) -> Result<Self, UrlError> {
        let mut options = UrlOptions::default();
        for (at, pair) in pairs.iter().enumerate() {
            let (raw_name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some((kind, name)) = lookup(raw_name).filter(|_| pair.contains('=')) else {
                let is_word = raw_name.len() <= 40 && raw_name.bytes().all(|b| b.is_ascii_alphabetic() || b == b'_');
                return Err(match pairs[..at].iter().any(|pair| is_password(pair)) {
                    true => UrlError::OptionAfterPassword,
                    false => UrlError::UnknownOption((is_word && pair.contains('=')).then(|| raw_name.to_owned())),
                });
            };
            let invalid = |wanted| UrlError::OptionValue { name, wanted };
            let flag = || parse_bool(value).ok_or(invalid("true or false"));
            let is_sentinel = upstream == UpstreamKind::Sentinel;
            match kind {
                OptionKind::Db => options.db = Some(value.trim().parse().map_err(|_| invalid("a number"))?),
                OptionKind::User => options.user = Some(decode(value)),
                OptionKind::Password => options.password = Some(password(value)),
                OptionKind::Tls if options.tls == Some(!flag()?) => return Err(UrlError::Conflict("TLS settings")),
                OptionKind::Tls => options.tls = Some(flag()?),
                OptionKind::MasterName if is_sentinel => options.master_name = Some(decode(value)),
                OptionKind::SentinelUser if is_sentinel => options.sentinel_user = Some(decode(value)),
                OptionKind::SentinelPassword if is_sentinel => options.sentinel_password = Some(password(value)),
                OptionKind::SentinelTls if is_sentinel => options.sentinel_tls = Some(flag()?),
                OptionKind::MasterName
                | OptionKind::SentinelUser
                | OptionKind::SentinelPassword
                | OptionKind::SentinelTls => {
                    return Err(UrlError::OptionNeedsScheme { name, url: SENTINEL_URL_FORM });
                }
                OptionKind::Persistent if upstream == UpstreamKind::Quorum => options.is_persistent = flag()?,
                OptionKind::Persistent => return Err(UrlError::OptionNeedsScheme { name, url: "redis-quorum://" }),
                OptionKind::Verify if asks_for_verification(value) => options.tls_only_option = Some(name),
                OptionKind::SkipVerify if parse_bool(value) == Some(false) => {}
                OptionKind::Verify | OptionKind::SkipVerify => return Err(UrlError::VerificationDisabled(name)),
                OptionKind::Setting(setting) => return Err(UrlError::OptionIsSetting { name, setting }),
                // Rejects a wrong separator, as in "timeout=5;ssl=true", because the second option would be silently ignored.
                OptionKind::Ignored if value.contains('=') => return Err(invalid("& between options")),
                OptionKind::Ignored => options.ignored.push(name),
            }
        }
        Ok(options)
    }
}

fn asks_for_verification(value: &str) -> bool {
    let value = value.trim().to_ascii_lowercase();
    parse_bool(&value) == Some(true) || matches!(value.as_str(), "required" | "cert_required" | "full")
}

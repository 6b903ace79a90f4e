//! Parses the options of a URL query or a .NET connection string. It accepts the names that Redis client libraries use.
//!
//! Options that only tune a client are ignored with a warning. An option that affects security is always applied or rejected.

use super::credentials::{UrlPassword, decode};
use super::error::{SENTINEL_URL_EXAMPLE, UrlError};
use super::scheme::UpstreamKind;
use crate::units::parse_bool;

#[derive(Clone, Copy, PartialEq, Eq)]
enum UrlOptionKind {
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
const URL_OPTION_NAMES: &[(UrlOptionKind, &str)] = &[
    (UrlOptionKind::Db, "db database defaultDatabase"),
    (UrlOptionKind::User, "user username"),
    (UrlOptionKind::Password, "password pass"),
    (UrlOptionKind::Tls, "ssl tls use_ssl"),
    (UrlOptionKind::MasterName, "master_name master serviceName sentinelMasterId"),
    (UrlOptionKind::SentinelUser, "sentinel_user sentinel_username"),
    (UrlOptionKind::SentinelPassword, "sentinel_password"),
    (UrlOptionKind::SentinelTls, "sentinel_tls sentinel_ssl"),
    (UrlOptionKind::Persistent, "persistent"),
    (UrlOptionKind::Verify, "ssl_cert_reqs ssl_check_hostname verify_peer rejectUnauthorized"),
    (UrlOptionKind::SkipVerify, "skip_verify insecure insecure_skip_verify tls_insecure"),
    (UrlOptionKind::Setting("upstream_tls.ca"), "ssl_ca_certs ssl_ca_path ssl_ca_data cacert cafile"),
    (UrlOptionKind::Setting("upstream_tls.cert"), "ssl_certfile"),
    (UrlOptionKind::Setting("upstream_tls.key"), "ssl_keyfile"),
    (UrlOptionKind::Setting("upstream_tls.server_name"), "sslHost servername sni"),
    (
        UrlOptionKind::Ignored,
        "abortConnect allowAdmin asyncTimeout client_name conn_max_idle_time conn_max_lifetime connect_timeout \
         connectRetry decode_responses dial_timeout encoding family health_check_interval idle_timeout keepAlive \
         lazyConnect max_connections max_idle_conns max_retries maxRetriesPerRequest min_idle_conns name pool_size \
         pool_timeout protocol read_timeout responseTimeout retry_on_timeout socket_connect_timeout socket_keepalive \
         socket_timeout syncTimeout timeout write_timeout",
    ),
];

fn find_url_option(name: &str) -> Option<(UrlOptionKind, &'static str)> {
    let normalize = |name: &str| name.trim().replace(['_', '-'], "").to_ascii_lowercase();
    let normalized = normalize(name);
    URL_OPTION_NAMES
        .iter()
        .find_map(|(kind, names)| Some((*kind, names.split(' ').find(|known| normalize(known) == normalized)?)))
}

fn url_option_kind(pair: &str) -> Option<UrlOptionKind> {
    find_url_option(pair.split_once('=')?.0).map(|(kind, _)| kind)
}

/// Whether `pair` is `name=value` with a known name.
pub(super) fn is_known_url_option(pair: &str) -> bool {
    url_option_kind(pair).is_some()
}

/// Whether `piece`, the text after a password and a separator, looks like a new option. If not, it is still part of the password.
fn looks_like_next_option(piece: &str) -> bool {
    let name = piece.split('=').next().unwrap_or_default().trim();
    let is_word = name.len() > 2 && name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-".contains(&byte));
    let is_tls = matches!(find_url_option(name), Some((UrlOptionKind::Tls | UrlOptionKind::SentinelTls, _)));
    is_known_url_option(piece) || is_tls || (is_word && piece.contains('='))
}

fn is_password_option(pair: &str) -> bool {
    matches!(url_option_kind(pair), Some(UrlOptionKind::Password | UrlOptionKind::SentinelPassword))
}

/// Whether the last option of `url` is a password. If so, trailing whitespace is part of the password and must not be trimmed.
pub(super) fn ends_with_password_option(url: &str) -> bool {
    url.split_once('?')
        .is_some_and(|(_, query)| split_url_options(query, '&').last().is_some_and(|pair| is_password_option(pair)))
}

fn split_url_options(text: &str, separator: char) -> Vec<String> {
    let mut pairs: Vec<String> = Vec::new();
    let mut empty_pieces = 0;
    for piece in text.split(separator) {
        match pairs.last_mut() {
            _ if piece.is_empty() => {
                empty_pieces += 1;
                continue;
            }
            Some(last) if is_password_option(last) && !looks_like_next_option(piece) => {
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
    pub has_durable_masters: bool,
    /// The name of an option that requests certificate verification. It is an error unless the URL uses TLS.
    pub option_requiring_tls: Option<&'static str>,
    pub ignored_names: Vec<&'static str>,
}

impl UrlOptions {
    pub(super) fn from_query(query: &str, kind: UpstreamKind) -> Result<UrlOptions, UrlError> {
        UrlOptions::parse(&split_url_options(query, '&'), kind, UrlPassword::decode)
    }

    /// Reads the options of a .NET connection string, whose password is not percent-encoded.
    pub(super) fn from_connection_string(text: &str, kind: UpstreamKind) -> Result<UrlOptions, UrlError> {
        let literal = |text: &str| UrlPassword { text: text.trim().to_owned(), was_percent_decoded: false };
        UrlOptions::parse(&split_url_options(text, ','), kind, literal)
    }

    fn parse(pairs: &[String], upstream: UpstreamKind, password: fn(&str) -> UrlPassword) -> Result<Self, UrlError> {
        let mut options = UrlOptions::default();
        for (at, pair) in pairs.iter().enumerate() {
            let (raw_name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some((kind, name)) = find_url_option(raw_name).filter(|_| pair.contains('=')) else {
                let is_word = raw_name.len() <= 40 && raw_name.bytes().all(|b| b.is_ascii_alphabetic() || b == b'_');
                return Err(match pairs[..at].iter().any(|pair| is_password_option(pair)) {
                    true => UrlError::OptionAfterPassword,
                    false => UrlError::UnknownOption((is_word && pair.contains('=')).then(|| raw_name.to_owned())),
                });
            };
            let invalid = |wanted| UrlError::OptionValue { name, wanted };
            let flag = || parse_bool(value).ok_or(invalid("true or false"));
            let is_sentinel = upstream == UpstreamKind::Sentinel;
            match kind {
                UrlOptionKind::Db => options.db = Some(value.trim().parse().map_err(|_| invalid("a number"))?),
                UrlOptionKind::User => options.user = Some(decode(value)),
                UrlOptionKind::Password => options.password = Some(password(value)),
                UrlOptionKind::Tls if options.tls == Some(!flag()?) => return Err(UrlError::Conflict("TLS settings")),
                UrlOptionKind::Tls => options.tls = Some(flag()?),
                UrlOptionKind::MasterName if is_sentinel => options.master_name = Some(decode(value)),
                UrlOptionKind::SentinelUser if is_sentinel => options.sentinel_user = Some(decode(value)),
                UrlOptionKind::SentinelPassword if is_sentinel => options.sentinel_password = Some(password(value)),
                UrlOptionKind::SentinelTls if is_sentinel => options.sentinel_tls = Some(flag()?),
                UrlOptionKind::MasterName
                | UrlOptionKind::SentinelUser
                | UrlOptionKind::SentinelPassword
                | UrlOptionKind::SentinelTls => {
                    return Err(UrlError::OptionNeedsScheme { name, url: SENTINEL_URL_EXAMPLE });
                }
                UrlOptionKind::Persistent if upstream == UpstreamKind::Quorum => options.has_durable_masters = flag()?,
                UrlOptionKind::Persistent => return Err(UrlError::OptionNeedsScheme { name, url: "redis-quorum://" }),
                UrlOptionKind::Verify if enables_tls_verification(value) => options.option_requiring_tls = Some(name),
                UrlOptionKind::SkipVerify if parse_bool(value) == Some(false) => {}
                UrlOptionKind::Verify | UrlOptionKind::SkipVerify => return Err(UrlError::VerificationDisabled(name)),
                UrlOptionKind::Setting(setting) => return Err(UrlError::OptionIsSetting { name, setting }),
                // Rejects a wrong separator, as in "timeout=5;ssl=true", because the second option would be silently ignored.
                UrlOptionKind::Ignored if value.contains('=') => return Err(invalid("& between options")),
                UrlOptionKind::Ignored => options.ignored_names.push(name),
            }
        }
        Ok(options)
    }
}

fn enables_tls_verification(value: &str) -> bool {
    let value = value.trim().to_ascii_lowercase();
    parse_bool(&value) == Some(true) || matches!(value.as_str(), "required" | "cert_required" | "full")
}

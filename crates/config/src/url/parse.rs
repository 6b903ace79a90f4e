//! Turns an upstream URL, a bare address or a .NET connection string into an [`Upstream`].

use super::address::{parse_socket_path, split_host_port, without_quotes};
use super::credentials::{self, UrlPassword, decode};
use super::options::{self, UrlOptions, is_known_url_option};
use super::scheme::{UpstreamKind, UrlScheme};
use super::{Address, AddressError, ClusterSeeds, Endpoint, QuorumMembers, Secret, Sentinels, Upstream, UrlError};

pub const DEFAULT_PORT: u16 = 6379;
pub const DEFAULT_SENTINEL_PORT: u16 = 26379;
/// The port of a .NET connection string that has `ssl=True` and no port.
const DOTNET_TLS_PORT: u16 = 6380;

/// An upstream, and the names of the options that were ignored.
type ParsedUrl = (Upstream, Vec<&'static str>);

/// The components of an upstream URL. A URL with an ambiguous `@` is split into these once per interpretation.
struct UrlParts<'a> {
    scheme: UrlScheme,
    credentials: Option<&'a str>,
    hosts: &'a str,
    /// The URL's path including its leading slash, or empty.
    path: &'a str,
    default_port: u16,
    options: UrlOptions,
}

impl Upstream {
    /// Reads a URL, a bare address or a .NET connection string. `embedded` means the embedded server.
    pub fn parse(url: &str) -> Result<Upstream, UrlError> {
        parse_upstream_url(url).map(|(upstream, _)| upstream)
    }

    /// The options in `url` that only tune a client library, and have no effect here.
    pub(crate) fn ignored_url_options(url: &str) -> Vec<&'static str> {
        parse_upstream_url(url).map(|(_, ignored)| ignored).unwrap_or_default()
    }
}

fn parse_upstream_url(text: &str) -> Result<ParsedUrl, UrlError> {
    parse_url_with_default_kind(text, UpstreamKind::Standalone)
}

/// Reads `text` as an upstream of `default_kind`, unless its scheme names a kind other than a standalone server.
pub(super) fn parse_url_with_default_kind(text: &str, default_kind: UpstreamKind) -> Result<ParsedUrl, UrlError> {
    let trimmed = without_quotes(text.trim_start_matches('\u{feff}').trim());
    if trimmed.is_empty() {
        return Err(UrlError::Empty);
    }
    if trimmed.eq_ignore_ascii_case("embedded") {
        return Ok((Upstream::Embedded, Vec::new()));
    }
    // These are valid host names, but almost certainly a mistake.
    let is_keyword = ["off", "none", "true", "false", "embed", "embeded"].contains(&&*trimmed.to_ascii_lowercase());
    if is_keyword || trimmed.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(UrlError::NoScheme);
    }
    let keep_trailing_whitespace = options::ends_with_password_option(text) && trimmed == text.trim();
    let (mut scheme, rest) =
        UrlScheme::split_from_url(if keep_trailing_whitespace { text.trim_start() } else { trimmed })?;
    if scheme.upstream_kind == UpstreamKind::Standalone {
        scheme.upstream_kind = default_kind;
    }
    if let Some((hosts, options)) = split_connection_string(scheme, rest) {
        let options = UrlOptions::from_connection_string(options, scheme.upstream_kind)?;
        let default_port = match options.tls {
            Some(true) if !scheme.is_explicit => DOTNET_TLS_PORT,
            _ => default_port(scheme),
        };
        return UrlParts { scheme, credentials: None, hosts, path: "", default_port, options }.into_upstream();
    }
    let mut error = UrlError::NoScheme;
    for (credentials, location) in credentials::possible_credential_splits(rest) {
        if !scheme.is_explicit && credentials.is_some_and(|text| !credentials::looks_like_credentials(text)) {
            return Err(UrlError::NoScheme);
        }
        match UrlParts::from_components(scheme, credentials, location).and_then(UrlParts::into_upstream) {
            Ok(parsed) => return Ok(parsed),
            Err(latest) => error = latest,
        }
        if has_host_and_query(location) {
            // The URL already has a host and options, so any later '@' is inside an option value. Splitting there would send a password to
            // the wrong host.
            break;
        }
    }
    // With an '@' after a '/' or '?', any piece of the URL may be part of the password.
    let is_ambiguous = rest.rfind('@').is_some_and(|at| rest[..at].contains(['/', '?']));
    Err(if is_ambiguous { error.redacted() } else { error })
}

fn default_port(scheme: UrlScheme) -> u16 {
    if scheme.upstream_kind == UpstreamKind::Sentinel { DEFAULT_SENTINEL_PORT } else { DEFAULT_PORT }
}

/// Divides `host:port,name=value,…` into hosts and options.
fn split_connection_string(scheme: UrlScheme, text: &str) -> Option<(&str, &str)> {
    let comma = text[..text.find('=')?].rfind(',')?;
    let hosts = &text[..comma];
    let options = &text[comma + 1..];
    let has_options = match text.contains('@') {
        true => !scheme.is_explicit && options.split(',').any(is_known_url_option),
        false => !options.split('=').next()?.contains(['/', '?']),
    };
    (has_options && is_host_list(hosts)).then_some((hosts, options))
}

fn has_host_and_query(location: &str) -> bool {
    let Some((address, query)) = location.split_once('?') else { return false };
    let hosts = address.split('/').next().unwrap_or_default();
    let before_at = query.split('@').next().unwrap_or_default();
    (address.starts_with('/') || is_host_list(hosts))
        && !address.contains('@')
        && before_at.split('&').any(is_known_url_option)
}

fn is_host_list(hosts: &str) -> bool {
    parse_host_list(hosts, DEFAULT_PORT, &UrlError::NoHost).is_ok()
}

/// Parses a comma-separated list of `host[:port]`. An entry without a host fails with the error `if_empty`.
fn parse_host_list(hosts: &str, default_port: u16, if_empty: &UrlError) -> Result<Vec<Address>, UrlError> {
    let is_host_char = |c: char| c.is_alphanumeric() || "-._:%".contains(c);
    let address = |text: &str| match split_host_port(text) {
        _ if text.starts_with(':') && !text.starts_with("::") => Err(if_empty.clone()),
        Ok((host, _)) if host.is_empty() => Err(if_empty.clone()),
        Ok((host, _)) if !host.chars().all(is_host_char) => Err(UrlError::Host),
        Ok((host, port)) => Ok(Address::Tcp { host, port: port.unwrap_or(default_port) }),
        Err(AddressError::NeedsBrackets) if !text.chars().all(|c| c.is_ascii_hexdigit() || ":.".contains(c)) => {
            Err(UrlError::Host)
        }
        // The error omits the invalid port: if the URL was cut off before its '@', that text is the password.
        Err(AddressError::Port(_)) => Err(UrlError::Port),
        Err(error) => Err(error.into()),
    };
    hosts.split(',').map(str::trim).map(address).collect()
}

fn parse_database(text: &str) -> Result<Option<u32>, UrlError> {
    let is_quotable = text.len() <= 10 && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    match text.trim_end_matches('/') {
        "" => Ok(None),
        digits => digits.parse().map(Some).map_err(|_| UrlError::Database(is_quotable.then(|| text.to_owned()))),
    }
}

/// Returns whichever of the two values is set. Fails if both are set and differ; `label` names them in the error.
fn merge_if_consistent<T: PartialEq>(
    first: Option<T>,
    second: Option<T>,
    label: &'static str,
) -> Result<Option<T>, UrlError> {
    match (first, second) {
        (Some(first), Some(second)) if first != second => Err(UrlError::Conflict(label)),
        (first, second) => Ok(first.or(second)),
    }
}

/// Checks that `endpoints` are three or five different masters.
fn build_quorum_upstream(endpoints: Vec<Endpoint>, has_durable_masters: bool) -> Result<Upstream, UrlError> {
    for (at, endpoint) in endpoints.iter().enumerate() {
        if endpoints[..at].iter().any(|other| other.address == endpoint.address) {
            return Err(UrlError::DuplicateMember(endpoint.address.to_string()));
        }
    }
    match endpoints.len() {
        3 | 5 => Ok(Upstream::Quorum(QuorumMembers { endpoints, has_durable_masters })),
        count => Err(UrlError::MemberCount(count)),
    }
}

impl<'a> UrlParts<'a> {
    fn from_components(scheme: UrlScheme, credentials: Option<&'a str>, location: &'a str) -> Result<Self, UrlError> {
        let (address, query) = location.split_once('?').unwrap_or((location, ""));
        if scheme.is_tls && address.ends_with("#insecure") {
            return Err(UrlError::VerificationDisabled("#insecure"));
        }
        let path_starts: &[char] = if scheme.upstream_kind == UpstreamKind::Sentinel { &['/', '#'] } else { &['/'] };
        let (hosts, path) = address.split_at(address.find(path_starts).unwrap_or(address.len()));
        let options = UrlOptions::from_query(query, scheme.upstream_kind)?;
        Ok(UrlParts { scheme, credentials, hosts, path, default_port: default_port(scheme), options })
    }

    fn into_upstream(self) -> Result<ParsedUrl, UrlError> {
        let list = |if_empty| parse_host_list(self.hosts, self.default_port, &if_empty);
        let path_db = || parse_database(self.path.strip_prefix('/').unwrap_or_default());
        let upstream = match self.scheme.upstream_kind {
            UpstreamKind::Standalone => match &list(UrlError::NoHost)?[..] {
                [address] => Upstream::Standalone(self.endpoint(address.clone(), path_db()?)?),
                _ => return Err(UrlError::SeveralHosts),
            },
            UpstreamKind::Unix if !self.hosts.is_empty() => return Err(AddressError::SocketPath.into()),
            UpstreamKind::Unix => match self.endpoint(Address::Unix(parse_socket_path(&decode(self.path))?), None)? {
                endpoint if endpoint.is_tls => return Err(UrlError::UnixTls),
                endpoint => Upstream::Standalone(endpoint),
            },
            UpstreamKind::Sentinel => Upstream::Sentinel(self.build_sentinels(list(UrlError::NoSentinel)?)?),
            UpstreamKind::Cluster => {
                let addresses = list(UrlError::NoNode)?;
                let first = addresses.first().cloned().ok_or(UrlError::NoNode)?;
                Upstream::Cluster(ClusterSeeds { template: self.endpoint(first, path_db()?)?, addresses })
            }
            UpstreamKind::Quorum => {
                let endpoints = list(UrlError::NoMember)?.into_iter().map(|address| self.endpoint(address, path_db()?));
                build_quorum_upstream(endpoints.collect::<Result<_, _>>()?, self.options.has_durable_masters)?
            }
        };
        match self.options.option_requiring_tls {
            Some(name) if !upstream.uses_tls() => Err(UrlError::OptionNeedsScheme { name, url: "rediss://" }),
            _ => Ok((upstream, self.options.ignored_names)),
        }
    }

    fn endpoint(&self, address: Address, path_db: Option<u32>) -> Result<Endpoint, UrlError> {
        let credentials = self.credentials.unwrap_or_default();
        let (user, password) = match credentials.split_once(':') {
            Some((user, password)) => (user, Some(UrlPassword::decode(password))),
            None => (credentials, None),
        };
        let user = merge_if_consistent((!user.is_empty()).then(|| decode(user)), self.options.user.clone(), "users")?;
        let password = merge_if_consistent(password, self.options.password.clone(), "passwords")?;
        let is_tls = merge_if_consistent(self.scheme.is_tls.then_some(true), self.options.tls, "TLS settings")?;
        Ok(Endpoint {
            address,
            user: user.filter(|user| !user.is_empty()),
            password_had_escapes: password.as_ref().is_some_and(|password| password.was_percent_decoded),
            password: password.map(|password| super::Password::Fixed(password.text)),
            named_db: self.options.db.or(path_db),
            is_tls: is_tls.unwrap_or(false),
        })
    }

    fn build_sentinels(&self, addresses: Vec<Address>) -> Result<Sentinels, UrlError> {
        let path = self.path.strip_prefix('/').unwrap_or(self.path).trim_end_matches('/');
        let (name, db) = match (&self.options.master_name, path.split_once('#')) {
            (Some(name), _) => (name.clone(), path),
            // Lettuce writes /db#name.
            (None, Some((db, name))) if parse_database(db).is_ok() && !name.contains(['@', '/']) => (decode(name), db),
            (None, _) if self.path.starts_with('#') => return Err(UrlError::NoMasterName),
            (None, _) => path.split_once('/').map_or_else(|| (decode(path), ""), |(name, db)| (decode(name), db)),
        };
        if name.is_empty() {
            return Err(UrlError::NoMasterName);
        }
        let master_template =
            self.endpoint(Address::Unresolved("no Sentinel was asked yet".into()), parse_database(db)?)?;
        let password = self.options.sentinel_password.as_ref();
        Ok(Sentinels {
            addresses,
            name,
            user: self.options.sentinel_user.clone(),
            password: password.map(|password| Secret(password.text.clone())),
            password_had_escapes: password.is_some_and(|password| password.was_percent_decoded),
            is_tls: self.options.sentinel_tls.unwrap_or(master_template.is_tls),
            master_template,
        })
    }
}

//! Addresses and upstream URLs.

mod credentials;
mod error;
mod members;
mod options;
mod parse;
mod scheme;
mod seeds;
pub mod webhook;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use thiserror::Error;

pub use self::credentials::secret_warning;
pub use self::error::UrlError;
pub use self::members::QuorumMembers;
pub use self::seeds::ClusterSeeds;

/// Maximum length of a unix socket path in bytes: `sun_path` holds 108, including the terminating NUL.
pub const SOCKET_PATH_MAX: usize = 107;

/// The Redis port if the URL has none.
pub const DEFAULT_PORT: u16 = 6379;
/// The Sentinel port if the URL has none.
pub const DEFAULT_SENTINEL_PORT: u16 = 26379;

/// An address to connect to or to listen on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    Tcp {
        /// A host name, an IPv4 address, or an IPv6 address without brackets.
        host: String,
        /// For a listener, 0 selects a free port.
        port: u16,
    },
    Unix(PathBuf),
    /// The address is not known yet, for the given reason. No connection is attempted.
    Unresolved(Arc<str>),
}

impl Address {
    /// Reads `host:port`, `[ipv6]:port` or `unix:///path`, as `listen` takes it.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let text = without_quotes(text.trim());
        if let Some(path) = strip_prefix_ignoring_case(text, "unix://") {
            return socket_path(path).map(Address::Unix);
        }
        let text = strip_prefix_ignoring_case(text, "tcp://").unwrap_or(text);
        if text.contains(['/', '@', '=']) {
            return Err(AddressError::InvalidFormat);
        }
        match split_port(text)? {
            (host, Some(port)) if !host.is_empty() => Ok(Address::Tcp { host, port }),
            (host, Some(port)) if host.is_empty() => Err(AddressError::NoHost { port }),
            (host, _) => match host.parse() {
                Ok(port) => Err(AddressError::NoHost { port }),
                Err(_) => Err(AddressError::NoPort),
            },
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Address::Tcp { host, port } => write!(f, "{host}:{port}"),
            Address::Unix(path) => write!(f, "unix://{}", path.display()),
            Address::Unresolved(_) => write!(f, "an unknown address"),
        }
    }
}

/// Why an address is invalid.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AddressError {
    /// A bare port, or `:port`.
    #[error("has no host; use \"127.0.0.1:{port}\" for this machine only, or \"0.0.0.0:{port}\" for all interfaces")]
    NoHost { port: u16 },
    /// A bare host.
    #[error("has no port; use host:port, for example \"127.0.0.1:7379\"")]
    NoPort,
    /// The port is not a valid number. Holds the text.
    #[error("has '{0}' where the port should be; use a number from 0 to 65535")]
    Port(String),
    /// A missing `]`, or text other than a port after it.
    #[error("has an IPv6 address without proper brackets; write it as \"[::1]:7379\"")]
    Brackets,
    /// An IPv6 address that is not in brackets at all.
    #[error("looks like an IPv6 address; put it in brackets: \"[::1]:7379\"")]
    NeedsBrackets,
    /// A URL with another scheme, or a bare path.
    #[error("is not an address; use host:port, for example \"127.0.0.1:7379\", or unix:///path/to.sock")]
    InvalidFormat,
    /// `unix://` without an absolute path.
    #[error("needs an absolute path after unix://, for example unix:///run/lockgate.sock")]
    SocketPath,
    /// The path is longer than [`SOCKET_PATH_MAX`].
    #[error("has a socket path of {length} bytes; the system allows at most {SOCKET_PATH_MAX}")]
    SocketPathLength {
        /// The path's length in bytes.
        length: usize,
    },
}

/// The Redis deployment behind Lockgate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstream {
    /// A private redis-server that Lockgate starts and supervises.
    Embedded,
    /// One Redis or Valkey.
    Standalone(Endpoint),
    /// A master discovered through Sentinels.
    Sentinel(Sentinels),
    /// Independent masters that grant locks by majority.
    Quorum(QuorumMembers),
    /// A Redis Cluster, presented to clients as one server.
    Cluster(ClusterSeeds),
}

impl Upstream {
    /// Reads a URL, a bare address or a .NET connection string. Empty and `embedded` mean the embedded server.
    pub fn parse(url: &str) -> Result<Upstream, UrlError> {
        parse::parse(url).map(|(upstream, _)| upstream)
    }

    /// The options in `url` that only tune a client library, and have no effect here.
    pub fn ignored_options(url: &str) -> Vec<&'static str> {
        parse::parse(url).map(|(_, ignored)| ignored).unwrap_or_default()
    }

    /// The password for the servers that hold the data.
    pub fn password(&self) -> Option<&str> {
        match self {
            Upstream::Embedded => None,
            Upstream::Standalone(endpoint) => endpoint.password.as_deref(),
            Upstream::Sentinel(sentinels) => sentinels.master.password.as_deref(),
            Upstream::Quorum(members) => members.first().password.as_deref(),
            Upstream::Cluster(seeds) => seeds.template.password.as_deref(),
        }
    }

    /// Whether any connection to this upstream uses TLS.
    pub fn uses_tls(&self) -> bool {
        match self {
            Upstream::Embedded => false,
            Upstream::Standalone(endpoint) => endpoint.is_tls,
            Upstream::Sentinel(sentinels) => sentinels.is_tls || sentinels.master.is_tls,
            Upstream::Quorum(members) => members.first().is_tls,
            Upstream::Cluster(seeds) => seeds.template.is_tls,
        }
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Upstream::Embedded => write!(f, "embedded"),
            Upstream::Standalone(endpoint) => write!(f, "{endpoint}"),
            Upstream::Sentinel(sentinels) => write!(f, "{sentinels}"),
            Upstream::Quorum(members) => write!(f, "{members}"),
            Upstream::Cluster(seeds) => write!(f, "{seeds}"),
        }
    }
}

/// The Sentinels to query, and the settings for the master that they monitor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sentinels {
    /// The Sentinels listed in the URL, at least one.
    pub addresses: Vec<Address>,
    /// The master's name in the Sentinel configuration.
    pub name: String,
    /// The user for authenticating to the Sentinels.
    pub user: Option<String>,
    /// The password for the Sentinels. `Display` masks it.
    pub password: Option<Secret>,
    /// Percent-decoding changed `password`.
    pub is_password_decoded: bool,
    /// The Sentinels use TLS. The master has its own flag in `master`.
    pub is_tls: bool,
    /// The credentials, database and TLS flag for the master. Its address comes from the Sentinels.
    pub master: Endpoint,
}

/// A string that is masked in `Debug` output and has no `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl Sentinels {
    /// How to connect to the Sentinel at `address`.
    pub fn endpoint(&self, address: Address) -> Endpoint {
        let password = self.password.as_ref().map(|secret| secret.0.clone());
        let Sentinels { is_password_decoded, is_tls, .. } = *self;
        Endpoint { user: self.user.clone(), password, is_password_decoded, is_tls, ..Endpoint::at(address) }
    }
}

impl fmt::Display for Sentinels {
    /// Formats the URL with the passwords masked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.master.is_tls { "rediss-sentinel://" } else { "redis-sentinel://" })?;
        self.master.fmt_credentials(f)?;
        for (index, address) in self.addresses.iter().enumerate() {
            write!(f, "{}{address}", if index > 0 { "," } else { "" })?;
        }
        write!(f, "/{}", self.name)?;
        if self.master.db != 0 {
            write!(f, "/{}", self.master.db)?;
        }
        let user = self.user.as_ref().map(|user| format!("sentinel_user={user}"));
        let password = self.password.as_ref().map(|_| "sentinel_password=***".to_owned());
        let tls = (self.is_tls != self.master.is_tls).then(|| format!("sentinel_tls={}", self.is_tls));
        let options: Vec<String> = [user, password, tls].into_iter().flatten().collect();
        write!(f, "{}{}", if options.is_empty() { "" } else { "?" }, options.join("&"))
    }
}

/// A server's address, with the credentials, database and TLS flag for connecting to it.
#[derive(Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: Address,
    /// The user to authenticate as; `None` with a password is the user `default`.
    pub user: Option<String>,
    /// Masked by both `Debug` and `Display`.
    pub password: Option<String>,
    /// Percent-decoding changed `password`.
    pub is_password_decoded: bool,
    /// The database that new connections select.
    pub db: u32,
    pub is_tls: bool,
}

impl Endpoint {
    /// The server at `address`, with no credentials and database 0.
    pub fn at(address: Address) -> Self {
        Endpoint { address, user: None, password: None, is_password_decoded: false, db: 0, is_tls: false }
    }

    /// Why the password may not be the intended one, if `error` is a server's rejection of it.
    pub fn rejection_hint(&self, error: &[u8]) -> Option<&'static str> {
        let error = error.strip_prefix(b"-").unwrap_or(error);
        match &self.password {
            Some(password) if error.starts_with(b"WRONGPASS") || error.starts_with(b"ERR invalid password") => {
                credentials::rejection_hint(password, self.is_password_decoded)
            }
            None if self.user.is_some() && error.starts_with(b"NOAUTH") => {
                Some("the URL has a user but no password; a password follows a colon, as in redis://:password@host")
            }
            _ => None,
        }
    }

    fn fmt_credentials(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.user, &self.password) {
            (None, None) => Ok(()),
            (user, None) => write!(f, "{}@", user.as_deref().unwrap_or_default()),
            (user, Some(_)) => write!(f, "{}:***@", user.as_deref().unwrap_or_default()),
        }
    }
}

impl fmt::Display for Endpoint {
    /// Formats the URL with the password masked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, location) = match &self.address {
            Address::Tcp { .. } if self.is_tls => ("rediss", self.address.to_string()),
            Address::Tcp { .. } | Address::Unresolved(_) => ("redis", self.address.to_string()),
            Address::Unix(path) => ("unix", path.display().to_string()),
        };
        write!(f, "{scheme}://")?;
        self.fmt_credentials(f)?;
        write!(f, "{location}")?;
        match (&self.address, self.db) {
            (_, 0) => Ok(()),
            (Address::Tcp { .. } | Address::Unresolved(_), db) => write!(f, "/{db}"),
            (Address::Unix(_), db) => write!(f, "?db={db}"),
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({self})")
    }
}

/// `text` without the quotes that `docker --env-file` and similar tools leave around a value.
fn without_quotes(text: &str) -> &str {
    ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(text)
}

fn strip_prefix_ignoring_case<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.split_at_checked(prefix.len()).filter(|(head, _)| head.eq_ignore_ascii_case(prefix)).map(|(_, rest)| rest)
}

/// Splits `host[:port]`, and removes the brackets of an IPv6 address.
fn split_port(location: &str) -> Result<(String, Option<u16>), AddressError> {
    let (host, port) = if let Some(rest) = location.strip_prefix('[') {
        let (host, after) = rest.split_once(']').ok_or(AddressError::Brackets)?;
        match after.strip_prefix(':') {
            Some(port) => (host, Some(port)),
            None if after.is_empty() => (host, None),
            None => return Err(AddressError::Brackets),
        }
    } else {
        match location.rsplit_once(':') {
            Some((host, _)) if host.contains(':') => return Err(AddressError::NeedsBrackets),
            Some((host, port)) => (host, Some(port)),
            None => (location, None),
        }
    };
    let port = match port {
        Some(digits) => Some(digits.parse().map_err(|_| AddressError::Port(digits.to_owned()))?),
        None => None,
    };
    Ok((host.to_owned(), port))
}

fn socket_path(path: &str) -> Result<PathBuf, AddressError> {
    match path.len() {
        length if length > SOCKET_PATH_MAX => Err(AddressError::SocketPathLength { length }),
        length if length < 2 || !path.starts_with('/') => Err(AddressError::SocketPath),
        _ => Ok(PathBuf::from(path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standalone(url: &str) -> Endpoint {
        match Upstream::parse(url) {
            Ok(Upstream::Standalone(endpoint)) => endpoint,
            other => panic!("{url} is {other:?}"),
        }
    }

    #[test]
    fn nothing_and_embedded_mean_the_embedded_server() {
        assert_eq!(Upstream::parse(""), Ok(Upstream::Embedded));
        assert_eq!(Upstream::parse("embedded"), Ok(Upstream::Embedded));
    }

    #[test]
    fn a_tcp_url_gives_host_port_credentials_and_database() {
        let plain = standalone("redis://10.0.0.5");
        assert_eq!(plain.address, Address::Tcp { host: "10.0.0.5".into(), port: 6379 });
        assert_eq!((plain.user, plain.password, plain.db), (None, None, 0));

        let full = standalone("redis://app:p%40ss%3a%2f%25@db.example:7000/3");
        assert_eq!(full.address, Address::Tcp { host: "db.example".into(), port: 7000 });
        assert_eq!(full.user.as_deref(), Some("app"));
        assert_eq!(full.password.as_deref(), Some("p@ss:/%"));
        assert_eq!(full.db, 3);

        let ipv6 = standalone("redis://:secret@[::1]:6380/");
        assert_eq!(ipv6.address, Address::Tcp { host: "::1".into(), port: 6380 });
        assert_eq!((ipv6.user, ipv6.password.as_deref()), (None, Some("secret")));
        assert_eq!(standalone("redis://a:b@c@host").password.as_deref(), Some("b@c"));
        assert_eq!(standalone("redis://host?db=4").db, 4);
        assert_eq!(standalone("valkey://host:1").address, Address::Tcp { host: "host".into(), port: 1 });
    }

    #[test]
    fn a_sentinel_url_gives_the_sentinels_and_the_master_name() {
        let Ok(Upstream::Sentinel(plain)) = Upstream::parse("redis-sentinel://s1,s2:1,[::1]/my%2Fmaster") else {
            panic!("a good URL")
        };
        let shown: Vec<String> = plain.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["s1:26379", "s2:1", "[::1]:26379"]);
        assert_eq!((plain.name.as_str(), plain.master.db, plain.master.password), ("my/master", 0, None));
        let url = "redis-sentinel://app:s3cret@s1/main/4?sentinel_user=w&sentinel_password=s3cret";
        let Ok(full) = Upstream::parse(url) else { panic!("a good URL") };
        assert_eq!(full.to_string(), "redis-sentinel://app:***@s1:26379/main/4?sentinel_user=w&sentinel_password=***");
        assert!(!format!("{full:?}").contains("s3cret"));
        for (url, expected) in [
            ("redis-sentinel://s1", "no master name"),
            ("redis-sentinel://s1,/m", "empty Sentinel address"),
            ("redis-sentinel:///m", "empty Sentinel address"),
            ("redis-sentinel://s1/m?x=1", "sentinel_password"),
            ("redis-sentinel://s1/m/x", "database number"),
            ("redis-sentinel://s1:x/m", "port that is not a number"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }

    #[test]
    fn rediss_schemes_enable_tls() {
        for url in ["rediss://h:1", "valkeys://h:1"] {
            assert!(standalone(url).is_tls);
            assert_eq!(standalone(url).to_string(), "rediss://h:1");
        }
        assert!(!standalone("redis://h").is_tls);
        for (url, master, sentinels) in [
            ("rediss-sentinel://s1:1/m", true, true),
            ("rediss-sentinel://s1:1/m?sentinel_tls=false", true, false),
            ("redis-sentinel://s1:1/m?sentinel_tls=true", false, true),
            ("redis-sentinel://s1:1/m", false, false),
        ] {
            let Ok(Upstream::Sentinel(read)) = Upstream::parse(url) else { panic!("{url} is a good URL") };
            assert_eq!((read.master.is_tls, read.is_tls, read.to_string().as_str()), (master, sentinels, url));
        }
    }

    #[test]
    fn a_unix_url_gives_path_credentials_and_database() {
        let plain = standalone("unix:///run/re@dis.sock");
        assert_eq!(plain.address, Address::Unix("/run/re@dis.sock".into()));
        let full = standalone("unix://u:p@/run/a%20b.sock?db=2");
        assert_eq!(full.address, Address::Unix("/run/a b.sock".into()));
        assert_eq!((full.user.as_deref(), full.password.as_deref(), full.db), (Some("u"), Some("p"), 2));
    }

    #[test]
    fn invalid_urls_explain_the_fix_and_never_quote_a_secret() {
        for (url, expected) in [
            ("6379", "redis://host:port"),
            ("http://h", "unknown scheme 'http://'"),
            ("redis://", "has no host"),
            ("redis://h:port", "port that is not a number"),
            ("redis://h:70000", "0 to 65535"),
            ("redis://h/x", "database number"),
            ("redis://::1:6379", "brackets"),
            ("redis://[::1", "brackets"),
            ("unix://relative", "absolute path"),
            ("unix://", "absolute path"),
            ("s3cret@h://x", "not an upstream URL"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
            assert!(!error.contains("s3cret"), "{error}");
        }
        let long = format!("unix:///{}", "x".repeat(120));
        assert!(Upstream::parse(&long).expect_err("too long").to_string().contains("121 bytes"));
    }

    #[test]
    fn neither_debug_nor_display_shows_a_password() {
        let upstream = Upstream::parse("redis://app:s3cret@h/1").expect("a good URL");
        assert_eq!(upstream.to_string(), "redis://app:***@h:6379/1");
        assert!(!format!("{upstream:?}").contains("s3cret"));
    }

    #[test]
    fn listening_addresses() {
        assert_eq!(Address::parse("localhost:0"), Ok(Address::Tcp { host: "localhost".into(), port: 0 }));
        assert_eq!(Address::parse("[::1]:7379").map(|a| a.to_string()), Ok("[::1]:7379".to_owned()));
        assert_eq!(Address::parse("unix:///run/x.sock"), Ok(Address::Unix("/run/x.sock".into())));
        for (text, expected) in [
            ("7379", "127.0.0.1:7379"),
            (":7379", "127.0.0.1:7379"),
            ("localhost", "host:port"),
            ("/run/x.sock", "unix:///"),
            ("redis://h:1", "unix:///"),
            ("::1:7379", "brackets"),
        ] {
            let error = Address::parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}

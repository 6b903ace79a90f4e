//! TCP and unix socket addresses.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use thiserror::Error;

/// Maximum length of a unix socket path in bytes: `sun_path` holds 108, including the terminating NUL.
pub const SOCKET_PATH_MAX: usize = 107;

/// An address to connect to or to listen on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    /// An IPv6 `host` is stored without brackets. For a listener, port 0 selects a free port.
    Tcp {
        host: String,
        port: u16,
    },
    Unix(PathBuf),
    /// The address is not known yet, as before Sentinel discovery. Holds the reason; connecting fails immediately.
    Unresolved(Arc<str>),
}

impl Address {
    /// Whether other hosts can reach a listener on this address.
    pub(crate) fn is_network_reachable(&self) -> bool {
        matches!(self, Address::Tcp { host, .. } if host != "localhost" && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
    }

    /// Parses `host:port`, `[ipv6]:port` or `unix:///path`.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let text = without_quotes(text.trim());
        if let Some(path) = strip_prefix_ignoring_case(text, "unix://") {
            return parse_socket_path(path).map(Address::Unix);
        }
        let text = strip_prefix_ignoring_case(text, "tcp://").unwrap_or(text);
        if text.contains(['/', '@', '=']) {
            return Err(AddressError::InvalidFormat);
        }
        match split_host_port(text)? {
            (host, Some(port)) if host.is_empty() => Err(AddressError::NoHost { port }),
            (host, Some(port)) => Ok(Address::Tcp { host, port }),
            (text, None) => Err(text.parse().map_or(AddressError::NoPort, |port| AddressError::NoHost { port })),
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

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AddressError {
    /// The text has only a port, as in `7379` or `:7379`.
    #[error("has no host; use \"127.0.0.1:{port}\" for this machine only, or \"0.0.0.0:{port}\" for all interfaces")]
    NoHost { port: u16 },
    #[error("has no port; use host:port, for example \"127.0.0.1:7379\"")]
    NoPort,
    #[error("has '{0}' where the port should be; use a number from 0 to 65535")]
    Port(String),
    /// An IPv6 address lacks its closing `]`, or something other than a port follows it.
    #[error("has an IPv6 address without proper brackets; write it as \"[::1]:7379\"")]
    Brackets,
    #[error("looks like an IPv6 address; put it in brackets: \"[::1]:7379\"")]
    NeedsBrackets,
    /// The text is a URL with an unsupported scheme, or a path without `unix://`.
    #[error("is not an address; use host:port, for example \"127.0.0.1:7379\", or unix:///path/to.sock")]
    InvalidFormat,
    #[error("needs an absolute path after unix://, for example unix:///run/lockgate.sock")]
    SocketPath,
    #[error("has a socket path of {length} bytes; the system allows at most {SOCKET_PATH_MAX}")]
    SocketPathLength { length: usize },
}

/// `text` without the quotes that `docker --env-file` and similar tools leave around a value.
pub(super) fn without_quotes(text: &str) -> &str {
    ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(text)
}

pub(super) fn strip_prefix_ignoring_case<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.split_at_checked(prefix.len()).filter(|(head, _)| head.eq_ignore_ascii_case(prefix)).map(|(_, rest)| rest)
}

/// Splits `host[:port]`, and removes the brackets of an IPv6 address.
pub(super) fn split_host_port(location: &str) -> Result<(String, Option<u16>), AddressError> {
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
    let port = port.map(|digits| digits.parse().map_err(|_| AddressError::Port(digits.to_owned())));
    Ok((host.to_owned(), port.transpose()?))
}

pub(super) fn parse_socket_path(path: &str) -> Result<PathBuf, AddressError> {
    match path.len() {
        length if length > SOCKET_PATH_MAX => Err(AddressError::SocketPathLength { length }),
        length if length < 2 || !path.starts_with('/') => Err(AddressError::SocketPath),
        _ => Ok(PathBuf::from(path)),
    }
}

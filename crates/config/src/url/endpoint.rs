//! How to connect to one server.

use std::fmt;

use super::address::Address;
use super::credentials;

/// A string that is masked in `Debug` output and has no `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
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

    /// Formats the URL of several servers that share this endpoint's settings, up to the query. `path` precedes the database.
    pub(super) fn fmt_group<'a>(
        &self,
        f: &mut fmt::Formatter<'_>,
        kind: &str,
        addresses: impl Iterator<Item = &'a Address>,
        path: &str,
    ) -> fmt::Result {
        write!(f, "{}-{kind}://", if self.is_tls { "rediss" } else { "redis" })?;
        self.fmt_credentials(f)?;
        write!(f, "{}{path}", addresses.map(Address::to_string).collect::<Vec<_>>().join(","))?;
        if self.db == 0 { Ok(()) } else { write!(f, "/{}", self.db) }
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

//! How to connect to one server.

use std::fmt;

use super::address::Address;
use super::credentials;
use super::password::Password;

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
    /// The user to authenticate as. If only a password is given, the user is `default`.
    pub user: Option<String>,
    /// Masked by both `Debug` and `Display`.
    pub password: Option<Password>,
    /// The password had `%XX` escapes in the URL. This is mentioned in the error if the server rejects it.
    pub password_had_escapes: bool,
    /// The database that the URL names. A Lockgate node may start its clients in another than 0, so naming 0 differs from naming none.
    pub named_db: Option<u32>,
    pub is_tls: bool,
}

impl Endpoint {
    /// The server at `address`, with no credentials and no database.
    pub fn from_address(address: Address) -> Self {
        Endpoint { address, user: None, password: None, password_had_escapes: false, named_db: None, is_tls: false }
    }

    /// The database that the URL means on a Redis server.
    pub fn db(&self) -> u32 {
        self.named_db.unwrap_or(0)
    }

    pub fn current_password(&self) -> Option<String> {
        self.password.as_ref().map(Password::current)
    }

    /// This endpoint with a password that does not rotate.
    pub fn with_fixed_password(&self, password: String) -> Endpoint {
        Endpoint { password: Some(Password::Fixed(password)), ..self.clone() }
    }

    /// If `error` is an authentication error from the server, suggests what may be wrong with the URL's password.
    pub fn auth_failure_hint(&self, error: &[u8]) -> Option<&'static str> {
        let error = error.strip_prefix(b"-").unwrap_or(error);
        match &self.current_password() {
            Some(password) if error.starts_with(b"WRONGPASS") || error.starts_with(b"ERR invalid password") => {
                credentials::wrong_password_hint(password, self.password_had_escapes)
            }
            None if self.user.is_some() && error.starts_with(b"NOAUTH") => {
                Some("the URL has a user but no password; a password follows a colon, as in redis://:password@host")
            }
            _ => None,
        }
    }

    /// Formats `redis[s]<scheme_suffix>://<masked credentials>@<addresses><path>/<db>` from this endpoint's settings.
    pub(super) fn format_url(&self, scheme_suffix: &str, addresses: &[&Address], path: &str) -> String {
        let scheme = if self.is_tls { "rediss" } else { "redis" };
        let hosts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let db = self.named_db.map(|db| format!("/{db}")).unwrap_or_default();
        format!("{scheme}{scheme_suffix}://{}{}{path}{db}", self.masked_credentials(), hosts.join(","))
    }

    fn masked_credentials(&self) -> String {
        match (self.user.as_deref(), &self.password) {
            (None, None) => String::new(),
            (Some(user), None) => format!("{user}@"),
            (user, Some(_)) => format!("{}:***@", user.unwrap_or_default()),
        }
    }
}

impl fmt::Display for Endpoint {
    /// Formats the URL with the password masked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = &self.address;
        let credentials = self.masked_credentials();
        match (address, self.named_db) {
            (Address::Tcp { .. }, _) => f.write_str(&self.format_url("", &[address], "")),
            (Address::Unresolved(_), None) => write!(f, "redis://{credentials}{address}"),
            (Address::Unresolved(_), Some(db)) => write!(f, "redis://{credentials}{address}/{db}"),
            (Address::Unix(path), None) => write!(f, "unix://{credentials}{}", path.display()),
            (Address::Unix(path), Some(db)) => write!(f, "unix://{credentials}{}?db={db}", path.display()),
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({self})")
    }
}

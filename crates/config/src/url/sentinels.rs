//! The Sentinels listed in a `redis-sentinel://` URL.

use std::fmt;

use super::{Address, Endpoint, Secret};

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
        self.master.fmt_group(f, "sentinel", self.addresses.iter(), &format!("/{}", self.name))?;
        let user = self.user.as_ref().map(|user| format!("sentinel_user={user}"));
        let password = self.password.as_ref().map(|_| "sentinel_password=***".to_owned());
        let tls = (self.is_tls != self.master.is_tls).then(|| format!("sentinel_tls={}", self.is_tls));
        let options: Vec<String> = [user, password, tls].into_iter().flatten().collect();
        write!(f, "{}{}", if options.is_empty() { "" } else { "?" }, options.join("&"))
    }
}

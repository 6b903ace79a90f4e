//! The kinds of upstream.

use std::{fmt, slice};

use super::{Address, Endpoint, Secret};

/// The Redis deployment behind Lockgate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstream {
    /// A private redis-server that Lockgate starts and supervises.
    Embedded,
    Standalone(Endpoint),
    Sentinel(Sentinels),
    Quorum(QuorumMembers),
    /// A Redis Cluster, presented to clients as one server.
    Cluster(ClusterSeeds),
}

/// The Sentinels to query, and the settings for the master that they monitor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sentinels {
    /// The Sentinels listed in the URL, at least one.
    pub addresses: Vec<Address>,
    /// The master's name in the Sentinel configuration.
    pub name: String,
    /// The user for authenticating to the Sentinels. `password` and `is_tls` also apply to them, not to the master.
    pub(crate) user: Option<String>,
    pub password: Option<Secret>,
    /// The Sentinel password had `%XX` escapes in the URL.
    pub(crate) password_had_escapes: bool,
    pub(crate) is_tls: bool,
    /// The credentials, database and TLS flag for the master. Its address comes from the Sentinels.
    pub master_template: Endpoint,
}

impl Sentinels {
    /// How to connect to the Sentinel at `address`.
    pub fn sentinel_endpoint(&self, address: Address) -> Endpoint {
        let password = self.password.as_ref().map(|secret| super::Password::Fixed(secret.0.clone()));
        let Sentinels { password_had_escapes, is_tls, .. } = *self;
        Endpoint { user: self.user.clone(), password, password_had_escapes, is_tls, ..Endpoint::from_address(address) }
    }

    /// The URL's query, with the password masked.
    fn masked_url_query(&self) -> String {
        let user = self.user.as_ref().map(|user| format!("sentinel_user={user}"));
        let password = self.password.as_ref().map(|_| "sentinel_password=***".to_owned());
        let tls = (self.is_tls != self.master_template.is_tls).then(|| format!("sentinel_tls={}", self.is_tls));
        let options: Vec<String> = [user, password, tls].into_iter().flatten().collect();
        if options.is_empty() { String::new() } else { format!("?{}", options.join("&")) }
    }
}

/// Three or five independent masters. A client holds a lock if it holds it on a majority of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumMembers {
    /// The masters in the order of the URL. All use the same credentials and database.
    pub endpoints: Vec<Endpoint>,
    /// The user promises that the masters lose no writes in a crash, so a restarted master counts towards the majority at once.
    pub has_durable_masters: bool,
}

impl QuorumMembers {
    /// The quorum's first master, which holds the data: it receives all commands that are not about locks.
    pub fn data_master(&self) -> &Endpoint {
        &self.endpoints[0]
    }
}

/// The nodes that are queried first for the cluster's topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSeeds {
    /// The nodes listed in the URL, at least one.
    pub addresses: Vec<Address>,
    /// The credentials, database and TLS flag for connecting to any cluster node. The address in it is the first seed's.
    pub template: Endpoint,
}

impl Upstream {
    /// The credentials, database and TLS flag for the servers that hold the data.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        match self {
            Upstream::Embedded => None,
            Upstream::Standalone(endpoint) => Some(endpoint),
            Upstream::Sentinel(sentinels) => Some(&sentinels.master_template),
            Upstream::Quorum(members) => Some(members.data_master()),
            Upstream::Cluster(seeds) => Some(&seeds.template),
        }
    }

    /// The addresses that the URL lists.
    pub fn addresses(&self) -> Vec<&Address> {
        match self {
            Upstream::Embedded => Vec::new(),
            Upstream::Standalone(endpoint) => vec![&endpoint.address],
            Upstream::Sentinel(sentinels) => sentinels.addresses.iter().collect(),
            Upstream::Quorum(members) => members.endpoints.iter().map(|endpoint| &endpoint.address).collect(),
            Upstream::Cluster(seeds) => seeds.addresses.iter().collect(),
        }
    }

    /// The database in the URL, which has Lockgate's own keys.
    pub fn db(&self) -> u32 {
        self.endpoint().map_or(0, Endpoint::db)
    }

    /// The password for the servers that hold the data.
    pub fn password(&self) -> Option<&super::Password> {
        self.endpoint()?.password.as_ref()
    }

    pub(crate) fn set_password(&mut self, password: &super::Password) {
        let endpoints = match self {
            Upstream::Embedded => return,
            Upstream::Standalone(endpoint) => slice::from_mut(endpoint),
            Upstream::Sentinel(sentinels) => slice::from_mut(&mut sentinels.master_template),
            Upstream::Quorum(members) => members.endpoints.as_mut_slice(),
            Upstream::Cluster(seeds) => slice::from_mut(&mut seeds.template),
        };
        endpoints.iter_mut().for_each(|endpoint| endpoint.password = Some(password.clone()));
    }

    /// Whether any connection to this upstream uses TLS.
    pub fn uses_tls(&self) -> bool {
        self.endpoint().is_some_and(|endpoint| endpoint.is_tls)
            || matches!(self, Upstream::Sentinel(sentinels) if sentinels.is_tls)
    }
}

impl fmt::Display for Upstream {
    /// Formats the URL with the passwords masked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = &self.addresses();
        f.write_str(&match self {
            Upstream::Embedded => "embedded".to_owned(),
            Upstream::Standalone(endpoint) => endpoint.to_string(),
            Upstream::Sentinel(sentinels @ Sentinels { master_template, name, .. }) => {
                master_template.format_url("-sentinel", addresses, &format!("/{name}")) + &sentinels.masked_url_query()
            }
            Upstream::Quorum(members) => {
                let query = if members.has_durable_masters { "?persistent=1" } else { "" };
                members.data_master().format_url("-quorum", addresses, "") + query
            }
            Upstream::Cluster(seeds) => seeds.template.format_url("-cluster", addresses, ""),
        })
    }
}

//! The kinds of upstream.

use std::{fmt, slice};

use super::{Address, ClusterSeeds, Endpoint, QuorumMembers, Sentinels};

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
    /// The credentials, database and TLS flag for the servers that hold the data.
    pub(crate) fn endpoint(&self) -> Option<&Endpoint> {
        match self {
            Upstream::Embedded => None,
            Upstream::Standalone(endpoint) => Some(endpoint),
            Upstream::Sentinel(sentinels) => Some(&sentinels.master),
            Upstream::Quorum(members) => Some(members.first()),
            Upstream::Cluster(seeds) => Some(&seeds.template),
        }
    }

    /// The addresses that the URL lists.
    pub(crate) fn addresses(&self) -> Vec<&Address> {
        match self {
            Upstream::Embedded => Vec::new(),
            Upstream::Standalone(endpoint) => vec![&endpoint.address],
            Upstream::Sentinel(sentinels) => sentinels.addresses.iter().collect(),
            Upstream::Quorum(members) => members.endpoints.iter().map(|endpoint| &endpoint.address).collect(),
            Upstream::Cluster(seeds) => seeds.addresses.iter().collect(),
        }
    }

    /// The password for the servers that hold the data.
    pub fn password(&self) -> Option<&str> {
        self.endpoint()?.password.as_deref()
    }

    pub(crate) fn set_password(&mut self, password: &str) {
        let endpoints = match self {
            Upstream::Embedded => return,
            Upstream::Standalone(endpoint) => slice::from_mut(endpoint),
            Upstream::Sentinel(sentinels) => slice::from_mut(&mut sentinels.master),
            Upstream::Quorum(members) => members.endpoints.as_mut_slice(),
            Upstream::Cluster(seeds) => slice::from_mut(&mut seeds.template),
        };
        endpoints.iter_mut().for_each(|endpoint| endpoint.password = Some(password.to_owned()));
    }

    /// Whether any connection to this upstream uses TLS.
    pub fn uses_tls(&self) -> bool {
        self.endpoint().is_some_and(|endpoint| endpoint.is_tls)
            || matches!(self, Upstream::Sentinel(sentinels) if sentinels.is_tls)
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

//! The seed nodes listed in a `redis-cluster://` URL, from which the other nodes are discovered.

use std::fmt;

use super::{Address, Endpoint};

/// The nodes that are queried first for the cluster's topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSeeds {
    /// The nodes listed in the URL, at least one.
    pub addresses: Vec<Address>,
    /// The credentials, database and TLS flag for every node. Its address is that of the first seed.
    pub template: Endpoint,
}

impl fmt::Display for ClusterSeeds {
    /// Formats the URL with the password masked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.template.fmt_group(f, "cluster", self.addresses.iter(), "")
    }
}

#[cfg(test)]
mod tests {
    use crate::url::Upstream;

    #[test]
    fn a_cluster_url_names_some_of_its_nodes() {
        for (url, shown) in [
            ("redis-cluster://a", "redis-cluster://a:6379"),
            ("redis-cluster://a,b:1,[::1]:2", "redis-cluster://a:6379,b:1,[::1]:2"),
            ("valkeys-cluster://u:s3cret@a,b/2", "rediss-cluster://u:***@a:6379,b:6379/2"),
        ] {
            match Upstream::parse(url) {
                Ok(upstream @ Upstream::Cluster(_)) => {
                    assert_eq!(upstream.to_string(), shown);
                    assert!(!format!("{upstream:?}").contains("s3cret"));
                }
                other => panic!("{url}: {other:?}"),
            }
        }
        for (url, expected) in [
            ("redis-cluster://", "empty node address"),
            ("redis-cluster://a,,b", "empty node address"),
            ("redis-cluster://a:x", "port that is not a number"),
            ("redis-cluster://a?persistent=1", "needs redis-quorum://"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }
}

//! The independent masters listed in a `redis-quorum://` URL.

use std::fmt;

use super::{Endpoint, UrlError};

/// Three or five independent masters. A client holds a lock if it holds it on a majority of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumMembers {
    /// In URL order. All use the same credentials and database.
    pub endpoints: Vec<Endpoint>,
    /// The masters lose no writes even in a crash, so a restarted master can vote immediately.
    pub are_persistent: bool,
}

impl QuorumMembers {
    /// Checks that `endpoints` are three or five different masters.
    pub(super) fn new(endpoints: Vec<Endpoint>, are_persistent: bool) -> Result<QuorumMembers, UrlError> {
        for (at, endpoint) in endpoints.iter().enumerate() {
            if endpoints[..at].iter().any(|other| other.address == endpoint.address) {
                return Err(UrlError::DuplicateMember(endpoint.address.to_string()));
            }
        }
        match endpoints.len() {
            3 | 5 => Ok(QuorumMembers { endpoints, are_persistent }),
            count => Err(UrlError::MemberCount(count)),
        }
    }

    /// The master that receives all commands that are not about locks.
    pub fn first(&self) -> &Endpoint {
        &self.endpoints[0]
    }
}

impl fmt::Display for QuorumMembers {
    /// Formats the URL with the password masked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first().fmt_group(f, "quorum", self.endpoints.iter().map(|endpoint| &endpoint.address), "")?;
        if self.are_persistent { f.write_str("?persistent=1") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Upstream;

    #[test]
    fn a_quorum_url_names_three_or_five_masters() {
        let display = |url: &str| match Upstream::parse(url) {
            Ok(upstream @ Upstream::Quorum(_)) => upstream.to_string(),
            other => panic!("{url}: {other:?}"),
        };
        assert_eq!(display("redis-quorum://a,b:1,[::1]"), "redis-quorum://a:6379,b:1,[::1]:6379");
        assert_eq!(
            display("valkeys-quorum://u:s3cret@a,b,c,d,e/2?persistent=1"),
            "rediss-quorum://u:***@a:6379,b:6379,c:6379,d:6379,e:6379/2?persistent=1"
        );
        for (url, expected) in [
            ("redis-quorum://a,b", "lists 2 masters"),
            ("redis-quorum://a,b,c,d", "lists 4 masters"),
            ("redis-quorum://a,,c", "empty master address"),
            ("redis-quorum://a,b,a:6379", "a:6379 twice"),
            ("redis-quorum://a,b,c?persistent=maybe", "persistent; use true or false"),
            ("redis-quorum://a,b,c/x", "database number"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }
}

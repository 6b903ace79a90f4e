//! Reasons why Lockgate cannot use a reachable upstream. Detected on Lockgate's own links and by `lockgate ping`.

use std::time::Duration;

use super::dial::{Connector, DialError, DialTerms, Greet, Identity, LinkKey, dial, service_credentials};
use super::url::Endpoint;
use crate::domain::Resp;
use crate::protocol::args::encode_command;

/// A digest that matches no script. The upstream replies `-NOSCRIPT` if the user may run scripts.
const NO_SCRIPT: &[u8] = b"0000000000000000000000000000000000000000";

/// A problem with the upstream or its URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Misfit {
    /// The upstream rejects the URL's user or password with this error line.
    #[error("the upstream refuses the user or password of its URL ({0}); correct them in 'upstream'")]
    Credentials(String),
    /// The upstream has no password and is in protected mode, so it rejects remote clients.
    #[error(
        "the upstream is in protected mode and rejects remote clients; give it a password (requirepass) and add that \
         to 'upstream', or set protected-mode no there"
    )]
    Protected,
    /// The URL is for a single server, but the upstream is a cluster node.
    #[error(
        "the upstream is a node of a cluster, but redis:// is for a single server; use redis-cluster:// with the \
         same addresses in 'upstream'"
    )]
    Cluster,
    /// The URL is for a cluster, but the upstream is a standalone server.
    #[error("the upstream is not a cluster, but its URL is redis-cluster://; use redis:// in 'upstream'")]
    NoCluster,
    #[error(
        "the upstream is a replica and rejects writes; set 'upstream' to its master or to redis-sentinel://sentinel:26379/name, or promote it (REPLICAOF NO ONE)"
    )]
    Replica,
    /// No Sentinel reports a master. Holds the reasons.
    #[error("{0}; correct 'upstream', or start the Sentinels")]
    Nobody(String),
    /// The URL's user may not run scripts. Holds the upstream's error line.
    #[error(
        "the upstream does not let the URL's user run scripts ({0}); see 'Upstream permissions' in docs/operations.md"
    )]
    Scripts(String),
}

impl Misfit {
    /// Classifies a handshake error on Lockgate's own link to `endpoint`; `None` for unrelated errors.
    pub fn of_refusal(endpoint: &Endpoint, line: &[u8]) -> Option<Misfit> {
        const OF_AUTH: [&[u8]; 4] = [b"-WRONGPASS ", b"-NOAUTH ", b"-ERR AUTH ", b"-ERR invalid password"];
        if service_credentials(endpoint).is_some() && OF_AUTH.iter().any(|code| line.starts_with(code)) {
            return Some(Misfit::Credentials(shown(line)));
        }
        if line.starts_with(b"-DENIED ") {
            return Some(Misfit::Protected);
        }
        line.starts_with(b"-ERR SELECT is not allowed in cluster mode").then_some(Misfit::Cluster)
    }

    /// Detects a replica in a reply to `INFO replication`.
    pub fn of_role(info: &[u8]) -> Option<Misfit> {
        has_line(info, b"role:slave").then_some(Misfit::Replica)
    }

    /// Detects missing script permissions in the reply to [`script_probe_command`].
    pub fn of_trial(reply: &[u8]) -> Option<Misfit> {
        const OF_SCRIPTS: [&[u8]; 2] = [b"NOPERM", b"ERR unknown command "];
        let line = reply.strip_prefix(b"-").unwrap_or(reply);
        OF_SCRIPTS.iter().any(|code| line.starts_with(code)).then(|| Misfit::Scripts(shown(reply)))
    }

    /// Whether the problem can resolve itself, as in a failover. Existing waiters then keep waiting.
    pub fn may_pass(&self) -> bool {
        *self == Misfit::Replica
    }
}

/// Whether `INFO server` reports cluster mode: `redis_mode` on Redis, `server_mode` on Valkey.
pub fn is_cluster(info: &[u8]) -> bool {
    has_line(info, b"redis_mode:cluster") || has_line(info, b"server_mode:cluster")
}

fn has_line(info: &[u8], wanted: &[u8]) -> bool {
    info.split(|byte| *byte == b'\n').any(|line| line.trim_ascii() == wanted)
}

fn shown(line: &[u8]) -> String {
    line.strip_prefix(b"-").unwrap_or(line).trim_ascii().escape_ascii().to_string()
}

/// Checks the upstream on a new connection. `None` if it is compatible or its replies are inconclusive.
///
/// # Errors
/// The address and why it did not reply within `limit`.
pub async fn examine(endpoint: &Endpoint, connector: &Connector, limit: Duration) -> Result<Option<Misfit>, String> {
    let too_late = || DialError::Unreachable("no answer from the server in time".into());
    let found = tokio::time::timeout(limit, look(endpoint, connector)).await;
    found.unwrap_or_else(|_| Err(too_late())).or_else(|error| classify(endpoint, &error))
}

/// Checks that a node listed in a cluster URL is usable and is in cluster mode.
///
/// # Errors
/// As for [`check_compatibility`].
pub async fn examine_cluster_node(
    endpoint: &Endpoint,
    connector: &Connector,
    limit: Duration,
) -> Result<Option<Misfit>, String> {
    let key = LinkKey { identity: Identity::Service, db: 0, resp: Resp::V2 };
    let limits = DialTerms { connect: limit, answer: limit, masters_only: false };
    match dial(endpoint, &key, Greet::Fully, connector, limits, Duration::ZERO).await {
        Ok(dialled) => Ok((!dialled.is_cluster).then_some(Misfit::NoCluster)),
        Err(error) => classify(endpoint, &error),
    }
}

fn classify(endpoint: &Endpoint, error: &DialError) -> Result<Option<Misfit>, String> {
    match error {
        DialError::Refused(line) => Ok(Misfit::of_refusal(endpoint, line)),
        DialError::Unreachable(why) => Err(format!("{}: {why}", endpoint.address)),
    }
}

/// Has no timeout; the caller must apply one.
async fn look(endpoint: &Endpoint, connector: &Connector) -> Result<Option<Misfit>, DialError> {
    let identity = if service_credentials(endpoint).is_some() { Identity::Service } else { Identity::Anonymous };
    let key = LinkKey { identity, db: endpoint.db, resp: Resp::V2 };
    let limits = DialTerms { connect: Duration::MAX, answer: Duration::MAX, masters_only: false };
    let mut dialled = dial(endpoint, &key, Greet::Fully, connector, limits, Duration::ZERO).await?;
    if dialled.is_cluster {
        return Ok(Some(Misfit::Cluster));
    }
    let mut asked = Vec::new();
    encode_command(&[&b"INFO"[..], b"replication"], &mut asked);
    encode_command(&trial(), &mut asked);
    let told = dialled.ask(&asked, 2).await?;
    Ok(Misfit::of_role(&told[0]).or_else(|| Misfit::of_trial(&told[1])))
}

/// An `EVALSHA` of an unknown script on one of Lockgate's keys. Its error shows whether the user may run scripts.
pub fn trial() -> [&'static [u8]; 4] {
    [b"EVALSHA", NO_SCRIPT, b"1", b"lockgate:fence"]
}

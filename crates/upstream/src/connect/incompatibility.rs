//! Reasons why Lockgate cannot use a reachable upstream. Detected on Lockgate's own links and by `lockgate ping`.

use std::rc::Rc;
use std::time::Duration;

use super::connection::ConnectError;
use super::handshake::HandshakeMode;
use super::key::{Identity, LinkKey, service_credentials};
use super::{ConnectOptions, Connector, open_connection};
use crate::ReplicationInfo;
use crate::wire::command_bytes;
pub use crate::wire::info_shows_cluster;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::Resp;

/// A digest that matches no script. The upstream replies `-NOSCRIPT` if the user may run scripts.
const UNKNOWN_SCRIPT_SHA: &[u8] = b"0000000000000000000000000000000000000000";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Incompatibility {
    /// The upstream rejects the URL's user or password with this error line.
    #[error("the upstream refuses the user or password of its URL ({0}); correct them in 'upstream'")]
    CredentialsRejected(String),
    /// The upstream has no password and is in protected mode, so it rejects remote clients.
    #[error(
        "the upstream is in protected mode and rejects remote clients; give it a password (requirepass) and add that \
         to 'upstream', or set protected-mode no there"
    )]
    ProtectedMode,
    /// The URL is for a single server, but the upstream is a cluster node.
    #[error(
        "the upstream is a node of a cluster, but redis:// is for a single server; use redis-cluster:// with the \
         same addresses in 'upstream'"
    )]
    UnexpectedCluster,
    /// The URL is for a cluster, but the upstream is a standalone server.
    #[error("the upstream is not a cluster, but its URL is redis-cluster://; use redis:// in 'upstream'")]
    NotACluster,
    #[error(
        "the upstream is a replica and rejects writes; set 'upstream' to its master or to redis-sentinel://sentinel:26379/name, or promote it (REPLICAOF NO ONE)"
    )]
    Replica,
    /// No Sentinel reports a master. The string says what each Sentinel answered.
    #[error("{0}; correct 'upstream', or start the Sentinels")]
    NoMaster(String),
    /// The user in the upstream URL may not run scripts. The string is the upstream's error line.
    #[error("the upstream does not let the URL's user run scripts ({0}); see docs/deploy/permissions.md")]
    ScriptsDenied(String),
}

impl Incompatibility {
    /// Classifies a handshake error on Lockgate's own link to `endpoint`; `None` for unrelated errors.
    pub fn from_handshake_error(endpoint: &Endpoint, line: &[u8]) -> Option<Incompatibility> {
        const AUTH_ERRORS: [&[u8]; 4] = [b"-WRONGPASS ", b"-NOAUTH ", b"-ERR AUTH ", b"-ERR invalid password"];
        if service_credentials(endpoint).is_some() && AUTH_ERRORS.iter().any(|code| line.starts_with(code)) {
            return Some(Incompatibility::CredentialsRejected(error_line_text(line)));
        }
        if line.starts_with(b"-DENIED ") {
            return Some(Incompatibility::ProtectedMode);
        }
        line.starts_with(b"-ERR SELECT is not allowed in cluster mode").then_some(Incompatibility::UnexpectedCluster)
    }

    /// Detects a replica in a reply to `INFO replication`.
    pub fn from_replication_info(info: &[u8]) -> Option<Incompatibility> {
        ReplicationInfo(info).is_replica().then_some(Incompatibility::Replica)
    }

    /// Detects missing script permissions in the reply to [`script_probe_command`].
    pub fn from_script_probe(reply: &[u8]) -> Option<Incompatibility> {
        const SCRIPT_ERRORS: [&[u8]; 2] = [b"NOPERM", b"ERR unknown command "];
        let line = reply.strip_prefix(b"-").unwrap_or(reply);
        let is_denied = SCRIPT_ERRORS.iter().any(|code| line.starts_with(code));
        is_denied.then(|| Incompatibility::ScriptsDenied(error_line_text(reply)))
    }

    /// Whether the incompatibility can end by itself, as in a failover. Clients that wait for a lock then keep waiting.
    pub fn is_transient(&self) -> bool {
        *self == Incompatibility::Replica
    }
}

fn error_line_text(line: &[u8]) -> String {
    line.strip_prefix(b"-").unwrap_or(line).trim_ascii().escape_ascii().to_string()
}

#[derive(Debug, thiserror::Error)]
#[error("{address}: {why}")]
pub struct Unreachable {
    address: Address,
    why: Rc<str>,
}

/// `Ok(None)` if the upstream is compatible or its replies are inconclusive.
pub type CompatibilityResult = Result<Option<Incompatibility>, Unreachable>;

/// Opens a new connection and checks that Lockgate can use the upstream.
pub async fn check_compatibility(endpoint: &Endpoint, connector: &Connector, limit: Duration) -> CompatibilityResult {
    let timeout_error = || ConnectError::Unreachable("no answer from the server in time".into());
    let result = tokio::time::timeout(limit, find_incompatibility(endpoint, connector)).await;
    result.unwrap_or_else(|_| Err(timeout_error())).or_else(|error| classify_connect_error(endpoint, &error))
}

/// Checks that a node listed in a cluster URL is usable and is in cluster mode.
pub async fn check_cluster_node(endpoint: &Endpoint, connector: &Connector, limit: Duration) -> CompatibilityResult {
    let key = LinkKey::for_service_user(0);
    let limits = ConnectOptions::with_timeout(limit);
    match open_connection(endpoint, &key, HandshakeMode::Full, connector, limits, Duration::ZERO).await {
        Ok(connected) => Ok((!connected.is_cluster_node).then_some(Incompatibility::NotACluster)),
        Err(error) => classify_connect_error(endpoint, &error),
    }
}

fn classify_connect_error(endpoint: &Endpoint, error: &ConnectError) -> CompatibilityResult {
    match error {
        ConnectError::Refused(line) => Ok(Incompatibility::from_handshake_error(endpoint, line)),
        ConnectError::Unreachable(why) => Err(Unreachable { address: endpoint.address.clone(), why: why.clone() }),
    }
}

/// Connects and runs the compatibility checks. The caller must apply a timeout.
async fn find_incompatibility(
    endpoint: &Endpoint,
    connector: &Connector,
) -> Result<Option<Incompatibility>, ConnectError> {
    let identity = if service_credentials(endpoint).is_some() { Identity::Service } else { Identity::Anonymous };
    let key = LinkKey { identity, db: endpoint.db(), resp: Resp::V2 };
    let limits = ConnectOptions::with_timeout(Duration::MAX);
    let mut connected = open_connection(endpoint, &key, HandshakeMode::Full, connector, limits, Duration::ZERO).await?;
    if connected.is_cluster_node {
        return Ok(Some(Incompatibility::UnexpectedCluster));
    }
    let requests = [command_bytes(ReplicationInfo::COMMAND), command_bytes(&script_probe_command())].concat();
    let replies = connected.request_many(&requests, 2).await?;
    Ok(Incompatibility::from_replication_info(&replies[0]).or_else(|| Incompatibility::from_script_probe(&replies[1])))
}

/// An `EVALSHA` of an unknown script on one of Lockgate's keys. The error reply shows whether the user may run scripts.
pub fn script_probe_command() -> [&'static [u8]; 4] {
    [b"EVALSHA", UNKNOWN_SCRIPT_SHA, b"1", b"lockgate:fence"]
}

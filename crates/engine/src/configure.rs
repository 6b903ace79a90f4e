//! `LOCK.CONFIG SETALL`: changes settings on all nodes. Each node applies the change as if it had received the command itself.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::LockService;
use super::rpc::RpcRequest;
use lockgate_core::domain::LockKey;
use lockgate_telemetry::events::{AuditEvent, EventClient};

/// How long to wait for the peers' responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const OK_RESPONSE: &[u8] = b"OK";

/// Setting names and values.
pub type ConfigPairs = [(String, String)];

/// Applies settings to this node's live configuration. The error is a message for the user.
type ApplyConfigFn = Box<dyn Fn(&ConfigPairs) -> Result<(), String> + Send + Sync>;

/// The callback that applies settings received from peers.
#[derive(Default)]
pub(super) struct ConfigHandler(OnceLock<ApplyConfigFn>);

impl fmt::Debug for ConfigHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Configured({})", self.0.get().is_some())
    }
}

impl LockService {
    /// Registers the callback that applies settings received from peers.
    pub fn set_config_handler(&self, change: impl Fn(&ConfigPairs) -> Result<(), String> + Send + Sync + 'static) {
        let _ = self.config_handler.0.set(Box::new(change));
    }

    /// Sets `pairs` on all peers. Returns the peers that failed, with their reasons.
    pub async fn configure_peers(&self, pairs: &ConfigPairs) -> Vec<(Arc<str>, String)> {
        if self.nodes.is_alone() {
            return Vec::new();
        }
        let (reachable, unreachable) = self.partition_peers(&[]);
        let request = RpcRequest::Configure(pairs.to_vec());
        let responses =
            self.nodes.rpc.call_with_timeout(RESPONSE_TIMEOUT, reachable, &LockKey::new(0, b""), &request).await;
        let refused = responses.received.into_iter().filter_map(|(node, args)| match args.first() {
            Some(status) if status == OK_RESPONSE => None,
            Some(why) => Some((node, String::from_utf8_lossy(why).into_owned())),
            None => Some((node, "it has no configuration to change".to_owned())),
        });
        let silent = responses.silent.into_iter().chain(unreachable).map(|node| (node, "no reply".to_owned()));
        refused.chain(silent).collect()
    }

    /// Applies the settings sent by the node `by`, and returns the RPC response.
    pub(super) fn apply_peer_config(&self, pairs: &ConfigPairs, by: &str) -> Vec<Vec<u8>> {
        let Some(change) = self.config_handler.0.get() else { return Vec::new() };
        match change(pairs) {
            Ok(()) => {
                let author = EventClient { session: 0, user: format!("(node {by})").as_bytes().into() };
                for (name, value) in pairs {
                    let audit_event = AuditEvent::Configured { name: name.clone(), value: value.clone() };
                    self.events.emit_audit_event(&audit_event, &author, self.unix_ms());
                    tracing::info!(name, value, node = by, "LOCK.CONFIG SETALL on another node");
                }
                vec![OK_RESPONSE.to_vec()]
            }
            Err(why) => vec![why.into_bytes()],
        }
    }
}

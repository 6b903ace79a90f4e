//! `LOCK.CONFIG SETALL`: changes settings on all nodes. Each node applies the change as if it had received the command itself.

use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockgate_telemetry::events::{AuditEvent, EventClient, EventHub};

use super::request::query;
use super::rpc::PeerRpc;
use crate::clock::Clock;

const CONFIG_RPC_TIMEOUT: Duration = Duration::from_secs(1);
const OK_RESPONSE: &[u8] = b"OK";

/// Setting names and values.
pub type ConfigPairs = [(String, String)];

/// Applies settings to this node's live configuration. The error is shown to the user.
type ApplyConfigFn = Box<dyn Fn(&ConfigPairs) -> Result<(), Box<dyn Error>> + Send + Sync>;

pub struct PeerConfigSync {
    config_handler: OnceLock<ApplyConfigFn>,
    clock: Clock,
    events: Arc<EventHub>,
    rpc: Arc<PeerRpc>,
}

impl PeerConfigSync {
    pub fn new(clock: Clock, events: Arc<EventHub>, rpc: Arc<PeerRpc>) -> Self {
        PeerConfigSync { config_handler: OnceLock::new(), clock, events, rpc }
    }

    /// Registers the callback that applies settings received from peers.
    pub fn set_config_handler(
        &self,
        change: impl Fn(&ConfigPairs) -> Result<(), Box<dyn Error>> + Send + Sync + 'static,
    ) {
        let _ = self.config_handler.set(Box::new(change));
    }

    /// Sets `pairs` on all peers. Returns the peers that failed, with their reasons.
    pub async fn configure_peers(&self, pairs: &ConfigPairs) -> Vec<(Arc<str>, String)> {
        let (reachable, unreachable) = self.rpc.split_by_reachability(&[]);
        if reachable.is_empty() && unreachable.is_empty() {
            return Vec::new();
        }
        let request = query::SetConfig { pairs: pairs.to_vec() };
        let responses = self.rpc.query_nodes(CONFIG_RPC_TIMEOUT, reachable, request).await;
        let refused = responses.received.into_iter().filter_map(|(node, status)| match status {
            Some(status) if status == OK_RESPONSE => None,
            Some(why) => Some((node, String::from_utf8_lossy(&why).into_owned())),
            None => Some((node, "it has no configuration to change".to_owned())),
        });
        let silent = responses.silent_peers.into_iter().chain(unreachable).map(|node| (node, "no reply".to_owned()));
        refused.chain(silent).collect()
    }

    /// Returns `OK` or the reason for refusing the settings, or `None` if this node has no configuration to change.
    pub fn apply_for_peer(&self, pairs: &ConfigPairs, peer: &str) -> Option<Vec<u8>> {
        if let Err(why) = self.config_handler.get()?(pairs) {
            return Some(why.to_string().into_bytes());
        }
        let author = EventClient::new(0, format!("(node {peer})").as_bytes());
        for (name, value) in pairs {
            let audit_event = AuditEvent::Configured { name: name.clone(), value: value.clone() };
            self.events.emit_audit_event(&audit_event, &author, self.clock.now_unix_ms());
            tracing::info!(name, value, node = peer, "LOCK.CONFIG SETALL on another node");
        }
        Some(OK_RESPONSE.to_vec())
    }
}

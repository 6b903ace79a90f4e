//! `LOCK.CONFIG SETALL`: changes settings on all nodes. Each node applies the change as if it had received the command itself.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockgate_telemetry::events::{AuditEvent, EventClient};

use super::wire::{Args, Origin, Request};
use crate::shared::Shared;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const OK_RESPONSE: &[u8] = b"OK";

/// Asks a peer to apply settings, given as names and values. The response is `OK` or the reason for refusing them.
const CONFIGURE: &str = "configure";

/// Setting names and values.
pub type ConfigPairs = [(String, String)];

/// Applies settings to this node's live configuration. The error is a message for the user.
type ApplyConfigFn = Box<dyn Fn(&ConfigPairs) -> Result<(), String> + Send + Sync>;

pub struct PeerConfig {
    apply: OnceLock<ApplyConfigFn>,
    shared: Arc<Shared>,
}

impl PeerConfig {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        PeerConfig { apply: OnceLock::new(), shared }
    }

    /// Registers the callback that applies settings received from peers.
    pub fn set_config_handler(&self, change: impl Fn(&ConfigPairs) -> Result<(), String> + Send + Sync + 'static) {
        let _ = self.apply.set(Box::new(change));
    }

    /// Sets `pairs` on all peers. Returns the peers that failed, with their reasons.
    pub async fn configure_peers(&self, pairs: &ConfigPairs) -> Vec<(Arc<str>, String)> {
        let (reachable, unreachable) = self.shared.rpc.partition_peers(&[]);
        if reachable.is_empty() && unreachable.is_empty() {
            return Vec::new();
        }
        let args = pairs.iter().flat_map(|(name, value)| [name, value]);
        let request = Request::new(CONFIGURE, args.map(|arg| arg.clone().into_bytes()).collect::<Args>());
        let responses = self.shared.rpc.call(RESPONSE_TIMEOUT, reachable, &request).await;
        let refused = responses.received.into_iter().filter_map(|(node, args)| match args.first() {
            Some(status) if status == OK_RESPONSE => None,
            Some(why) => Some((node, String::from_utf8_lossy(why).into_owned())),
            None => Some((node, "it has no configuration to change".to_owned())),
        });
        let silent = responses.silent.into_iter().chain(unreachable).map(|node| (node, "no reply".to_owned()));
        refused.chain(silent).collect()
    }

    pub(crate) fn answer_peer(&self, request: &Request, origin: &Origin<'_>) -> Option<Args> {
        if request.method != CONFIGURE {
            return None;
        }
        let text = |arg: &Vec<u8>| String::from_utf8(arg.clone()).ok();
        let pairs = request.args.chunks(2).map(|pair| Some((text(&pair[0])?, text(pair.get(1)?)?)));
        let pairs: Vec<_> = pairs.collect::<Option<_>>()?;
        let Some(apply) = self.apply.get() else { return Some(Vec::new()) };
        if let Err(why) = apply(&pairs) {
            return Some(vec![why.into_bytes()]);
        }
        let author = EventClient { session: 0, user: format!("(node {})", origin.node).as_bytes().into() };
        for (name, value) in &pairs {
            let audit_event = AuditEvent::Configured { name: name.clone(), value: value.clone() };
            self.shared.events.emit_audit_event(&audit_event, &author, self.shared.clock.unix_ms());
            tracing::info!(name, value, node = origin.node, "LOCK.CONFIG SETALL on another node");
        }
        Some(vec![OK_RESPONSE.to_vec()])
    }
}

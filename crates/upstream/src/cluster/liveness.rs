//! Finds masters that hang, so that commands without keys go to another one. A node is probed only after it has kept a request waiting.

use std::rc::Rc;
use std::time::Duration;

use super::nodes::{Cluster, Node};
use crate::connect::{ConnectError, HandshakeMode};

/// A request that has waited this long starts a probe, and checks its outcome at this interval.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(100);
/// A node that does not complete a handshake in this time counts as silent.
const SILENT_AFTER: Duration = Duration::from_millis(700);
const PROBE_PAUSE: Duration = Duration::from_millis(500);

impl Cluster {
    /// Probes `node` until it answers or is no longer a master.
    pub(super) fn probe(self: &Rc<Self>, node: &Rc<Node>) {
        if node.is_probed.replace(true) {
            return;
        }
        let (cluster, node) = (self.clone(), node.clone());
        tokio::task::spawn_local(async move {
            let key = node.links.connector.service_key();
            while !node.links.is_former() {
                // A node that is already marked down is left to its own reconnect loop.
                let is_silent = !node.links.is_available() || {
                    let handshake = tokio::time::timeout(
                        SILENT_AFTER,
                        node.links.connector.connect(HandshakeMode::AuthCheck, &key, SILENT_AFTER),
                    );
                    matches!(handshake.await, Err(_) | Ok(Err(ConnectError::Unreachable(_))))
                };
                node.is_silent.set(is_silent);
                tokio::time::sleep(PROBE_PAUSE).await;
                if !is_silent {
                    break;
                }
                cluster.state.mark_map_suspect();
                cluster.apply_latest_map();
            }
            node.is_silent.set(false);
            node.is_probed.set(false);
        });
    }

    /// Whether `node` is silent while another master is not.
    pub(super) fn should_avoid(&self, node: &Node) -> bool {
        node.is_silent.get() && self.known_masters().iter().any(|master| master.is_responsive())
    }

    /// Returns the result of `work`, or `None` once `node` is silent and another master should be used.
    pub(super) async fn unless_silent<T>(self: &Rc<Self>, node: &Rc<Node>, work: impl Future<Output = T>) -> Option<T> {
        let is_avoided = async {
            loop {
                tokio::time::sleep(CHECK_EVERY).await;
                self.probe(node);
                if self.should_avoid(node) {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            outcome = work => Some(outcome),
            () = is_avoided => None,
        }
    }
}

impl Node {
    /// Whether the node is neither marked down nor silent.
    pub(super) fn is_responsive(&self) -> bool {
        !self.is_silent.get() && self.links.is_available()
    }
}

//! The message with which a stopping node asks a peer to take over its indexes at once. The node repeats it, and each answer shows the
//! peer's progress.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lockgate_node::peers::response::Takeover;
use lockgate_node::peers::{ListVersion, PeerRpc, StoredLists, query};
use lockgate_store::StoreError;
use lockgate_upstream::cluster::slot::Slot;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const REQUESTS_MAX: usize = 256;

/// The version of each index of a node, by the index's slot.
pub(super) type IndexVersions = Vec<(Option<Slot>, u64)>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    pub is_complete: bool,
    pub versions: IndexVersions,
}

impl Request {
    /// Returns `None` if `peer` does not answer.
    pub async fn send(&self, rpc: &PeerRpc, peer: &Arc<str>) -> Option<Takeover> {
        let versions =
            self.versions.iter().map(|&(slot, version)| ListVersion { slot: slot.map(Slot::number), version });
        let lists = Some(StoredLists { is_complete: self.is_complete, versions: versions.collect() });
        let responses = rpc.query_nodes(RESPONSE_TIMEOUT, vec![peer.clone()], query::TakeOver { lists }).await;
        responses.received.first().map(|(_, answer)| *answer)
    }

    fn from_lists(StoredLists { is_complete, versions }: StoredLists) -> Request {
        let versions = versions.iter().map(|list| (list.slot.and_then(Slot::from_number), list.version));
        Request { is_complete, versions: versions.collect() }
    }
}

/// The latest request of each node that is stopping, by its name in rosters.
#[derive(Default)]
pub(super) struct TakeoverRequests {
    requests: Mutex<VecDeque<(String, Request, Takeover)>>,
    arrived: Notify,
}

impl TakeoverRequests {
    /// `node` is `None` if this node takes over nothing.
    pub fn answer(&self, node: Option<String>, lists: Option<StoredLists>) -> Takeover {
        node.zip(lists).map_or(Takeover::Refused, |(node, lists)| self.enqueue(node, Request::from_lists(lists)))
    }

    fn enqueue(&self, node: String, request: Request) -> Takeover {
        let mut requests = self.requests.lock();
        if let Some((.., answer)) = requests.iter().find(|known| known.0 == node && known.1 == request) {
            return *answer;
        }
        requests.retain(|known| known.0 != node);
        requests.truncate(REQUESTS_MAX);
        requests.push_front((node, request, Takeover::Working));
        self.arrived.notify_one();
        Takeover::Working
    }

    pub fn is_working_for(&self, node: &str) -> bool {
        self.requests.lock().iter().any(|known| known.0 == node && known.2 == Takeover::Working)
    }

    /// Answers the requests with `take_over`, the oldest first.
    pub async fn serve(&self, take_over: impl AsyncFn(&str, &Request) -> Result<Takeover, StoreError>) {
        loop {
            let oldest = self.requests.lock().iter().rfind(|known| known.2 == Takeover::Working).cloned();
            let Some((node, request, _)) = oldest else {
                self.arrived.notified().await;
                continue;
            };
            let outcome = take_over(&node, &request).await;
            let mut requests = self.requests.lock();
            let Some(at) = requests.iter().position(|known| known.0 == node && known.1 == request) else { continue };
            match outcome {
                Ok(answer) => requests[at].2 = answer,
                Err(error) if error.is_permanent_refusal() && !error.is_caused_by_move() => {
                    requests[at].2 = Takeover::Refused
                }
                // The sender's next repeat of the request starts the takeover again.
                Err(_) => _ = requests.remove(at),
            }
        }
    }
}

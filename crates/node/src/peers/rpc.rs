//! RPC between nodes over pub/sub, with one channel per node. After a timeout, the caller continues with the responses that it has.

use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::field::{Field, RpcArgs};
use super::membership::Membership;
use super::request::{Query, RpcRequest};
use super::wire::encode_rpc_response;
use crate::clock::Clock;

/// The default time to wait for responses.
pub const RPC_TIMEOUT: Duration = Duration::from_millis(200);

/// Limit on RPCs in flight. A further request is not sent, and is treated as if no peer had responded.
const PENDING_RPCS_MAX: usize = 1024;
/// Limit on queued outgoing messages. Further messages are dropped.
const RPC_OUTBOX_MAX: usize = 8192;
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An unsigned message and its recipient. `None` stands for all peers.
type OutgoingMessage = (Option<Arc<str>>, Vec<u8>);

#[derive(Debug)]
pub struct RpcResponses<T> {
    /// Each responding peer's ID and response.
    pub received: Vec<(Arc<str>, T)>,
    /// The peers that did not respond in time, or whose response is malformed.
    pub silent_peers: Vec<Arc<str>>,
}

impl<T> Default for RpcResponses<T> {
    fn default() -> Self {
        RpcResponses { received: Vec::new(), silent_peers: Vec::new() }
    }
}

impl<T> RpcResponses<T> {
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.received.iter().map(|(_, response)| response)
    }
}

/// The responses as they have arrived. The code that waits for them is not generic, so that it is compiled once.
type RawResponses = RpcResponses<RpcArgs>;

impl RawResponses {
    fn decode<T: Field>(self) -> RpcResponses<T> {
        let mut decoded = RpcResponses { received: Vec::new(), silent_peers: self.silent_peers };
        for (node, fields) in self.received {
            match T::decode(&mut fields.iter()) {
                Some(response) => decoded.received.push((node, response)),
                None => decoded.silent_peers.push(node),
            }
        }
        decoded
    }
}

/// This node's RPC endpoint: its pending requests and outgoing messages.
pub struct PeerRpc {
    clock: Clock,
    membership: Arc<Membership>,
    outbox: Mutex<VecDeque<OutgoingMessage>>,
    /// For each request ID: the responses received so far, and a `Notify` that wakes the caller after the last response.
    pending_requests: Mutex<HashMap<u64, (RawResponses, Arc<Notify>)>>,
    pub message_queued: Notify,
    last_request_id: AtomicU64,
}

/// Removes the pending request when dropped.
struct PendingRequestGuard<'a> {
    rpc: &'a PeerRpc,
    request_id: u64,
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        self.rpc.pending_requests.lock().remove(&self.request_id);
    }
}

impl PeerRpc {
    pub fn new(clock: Clock, membership: Arc<Membership>) -> Self {
        // Request IDs start at the run ID, so that a response meant for this node before a restart matches no request.
        let last_request_id = AtomicU64::new(membership.local_node().run_id);

        PeerRpc {
            clock,
            membership,
            outbox: Mutex::default(),
            pending_requests: Mutex::default(),
            message_queued: Notify::new(),
            last_request_id,
        }
    }

    /// Sends `query` to all peers. Unreachable or incompatible peers are reported as silent.
    pub async fn query_all<Q: Query>(&self, query: Q) -> RpcResponses<Q::Response> {
        self.ask_all(RPC_TIMEOUT, query.into(), &[]).await.decode()
    }

    /// Like [`Self::query_all`], but skips the peers in `except`.
    pub async fn query_all_except<Q: Query>(&self, query: Q, except: &[Arc<str>]) -> RpcResponses<Q::Response> {
        self.ask_all(RPC_TIMEOUT, query.into(), except).await.decode()
    }

    /// Like [`Self::query_all_except`], with another timeout.
    pub async fn query_all_within<Q: Query>(
        &self,
        timeout: Duration,
        query: Q,
        except: &[Arc<str>],
    ) -> RpcResponses<Q::Response> {
        self.ask_all(timeout, query.into(), except).await.decode()
    }

    async fn ask_all(&self, timeout: Duration, request: RpcRequest, except: &[Arc<str>]) -> RawResponses {
        if self.membership.is_alone() {
            return RpcResponses::default();
        }
        let (reachable, unreachable) = self.split_by_reachability(except);
        let mut responses = match reachable.is_empty() {
            true => RpcResponses::default(),
            false => self.ask(timeout, reachable.iter().cloned().map(Some).collect(), reachable, &request).await,
        };
        responses.silent_peers.extend(unreachable);
        responses
    }

    /// Resolves when this node can send messages to the peers that it knows. A lost watch link is reconnected without its backoff.
    pub async fn wait_until_connected(&self) {
        if self.is_cut_off() {
            self.membership.reconnect_requested.notify_waiters();
        }
        while self.is_cut_off() {
            tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
        }
    }

    /// Whether this node knows peers, and cannot send them messages.
    fn is_cut_off(&self) -> bool {
        let roster = self.membership.roster();
        !roster.peers().is_empty() && !roster.can_reach_peers(self.clock.now())
    }

    /// Splits the peers, without those in `except`, into those that can be queried and those that cannot.
    pub fn split_by_reachability(&self, except: &[Arc<str>]) -> (Vec<Arc<str>>, Vec<Arc<str>>) {
        let peers = self.membership.peers().into_iter().filter(|(id, _)| !except.contains(id));
        let can_reach = self.membership.roster().can_reach_peers(self.clock.now());
        let (reachable, unreachable): (Vec<_>, Vec<_>) = peers.partition(|(_, peer)| peer.is_compatible && can_reach);
        let names = |nodes: Vec<(Arc<str>, _)>| nodes.into_iter().map(|(id, _)| id).collect();
        (names(reachable), names(unreachable))
    }

    /// Sends `query` to `nodes`. Resolves when all have responded, or after `timeout`.
    pub async fn query_nodes<Q: Query>(
        &self,
        timeout: Duration,
        nodes: Vec<Arc<str>>,
        query: Q,
    ) -> RpcResponses<Q::Response> {
        self.ask(timeout, nodes.iter().cloned().map(Some).collect(), nodes, &query.into()).await.decode()
    }

    /// Like [`Self::query_nodes`], but all peers get the query, and share one message.
    pub async fn query_by_broadcast<Q: Query>(
        &self,
        timeout: Duration,
        awaited: Vec<Arc<str>>,
        query: Q,
    ) -> RpcResponses<Q::Response> {
        let has_one_peer = awaited.len() == 1 && self.membership.roster().peers().len() == 1;
        self.ask(timeout, vec![has_one_peer.then(|| awaited[0].clone())], awaited, &query.into()).await.decode()
    }

    async fn ask(
        &self,
        timeout: Duration,
        recipients: Vec<Option<Arc<str>>>,
        awaited: Vec<Arc<str>>,
        request: &RpcRequest,
    ) -> RawResponses {
        let request_id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let notify = Arc::new(Notify::new());
        let all_silent = RpcResponses { received: Vec::new(), silent_peers: awaited };
        match self.pending_requests.lock() {
            pending if pending.len() >= PENDING_RPCS_MAX => return all_silent,
            mut pending => pending.insert(request_id, (all_silent, notify.clone())),
        };
        let _guard = PendingRequestGuard { rpc: self, request_id };
        if self.enqueue_message(recipients.into_iter(), request.encode(request_id)) {
            let _ = tokio::time::timeout(timeout, notify.notified()).await;
        }
        let finished = self.pending_requests.lock().remove(&request_id);
        finished.map(|(responses, _)| responses).unwrap_or_default()
    }

    /// Sends all peers a request that has no response. Several peers share one message.
    pub fn broadcast(&self, request: &RpcRequest) {
        let (peers, _) = self.split_by_reachability(&[]);
        let recipients = if peers.len() > 1 { vec![None] } else { peers.into_iter().map(Some).collect() };
        let request_id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        self.enqueue_message(recipients.into_iter(), request.encode(request_id));
    }

    /// Sends `nodes` a request that has no response.
    pub fn send(&self, nodes: Vec<Arc<str>>, request: &RpcRequest) {
        let request_id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        self.enqueue_message(nodes.into_iter().map(Some), request.encode(request_id));
    }

    pub fn respond<Q: Query>(&self, to: &str, request_id: u64, response: &Q::Response) {
        self.enqueue_message([Some(to.into())].into_iter(), encode_rpc_response(request_id, &response.to_args()));
    }

    /// Queues `body` for each of `nodes`. Returns `false`, and queues nothing, if the outbox has too little room.
    fn enqueue_message(&self, nodes: impl ExactSizeIterator<Item = Option<Arc<str>>>, body: Vec<u8>) -> bool {
        let count = nodes.len();
        let mut outbox = self.outbox.lock();
        if outbox.len() + count > RPC_OUTBOX_MAX {
            return false;
        }
        outbox.extend(nodes.zip(std::iter::repeat_n(body, count)));
        drop(outbox);
        self.message_queued.notify_one();
        true
    }

    /// Delivers a response to its pending request, or drops it if there is none.
    pub fn on_response(&self, from: &str, request_id: u64, fields: RpcArgs) {
        let mut pending = self.pending_requests.lock();
        let Some((RpcResponses { received, silent_peers }, notify)) = pending.get_mut(&request_id) else { return };
        let Some(at) = silent_peers.iter().position(|node| **node == *from) else { return };
        received.push((silent_peers.swap_remove(at), fields));
        if silent_peers.is_empty() {
            notify.notify_one();
        }
    }

    pub fn take_outgoing(&self) -> Option<OutgoingMessage> {
        self.outbox.lock().pop_front()
    }

    pub fn clear_outbox(&self) {
        self.outbox.lock().clear();
    }
}

/// The node that sent an RPC request, and the upstream router that the request's handler may use.
pub struct RpcOrigin<'a> {
    pub sender_id: &'a str,
    /// For a response that is sent later.
    pub request_id: u64,
    pub router: &'a Rc<Router>,
    pub rpc: &'a PeerRpc,
}

impl RpcOrigin<'_> {
    pub fn respond<Q: Query>(&self, response: Q::Response) {
        self.rpc.respond::<Q>(self.sender_id, self.request_id, &response);
    }
}

pub type PeerRpcHandler = Box<dyn Fn(RpcRequest, &RpcOrigin<'_>)>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::query;
    use crate::peers::wire::RpcMessage;
    use lockgate_core::domain::LockKey;
    use tokio::time::Instant;

    fn endpoint() -> PeerRpc {
        PeerRpc::new(Clock::start(Default::default()), Arc::default())
    }

    #[tokio::test]
    async fn a_request_goes_to_each_node_and_reports_the_silent_ones() {
        let rpc = endpoint();
        let key = LockKey::new(3, b"k\r\n\x00");
        let request = query::CancelWaiter { key, owner: b"bob".to_vec() };
        let nodes = vec!["b".into(), "c".into(), "d".into()];
        let replies = async {
            rpc.message_queued.notified().await;
            for to in ["b", "c", "d"] {
                let (recipient, body) = rpc.take_outgoing().expect("all are asked");
                assert_eq!(recipient.as_deref(), Some(to));
                let Some(RpcMessage::Request { id, request: received }) = RpcMessage::decode(&body) else {
                    panic!("not a request")
                };
                assert_eq!(received, request.clone().into());
                if to == "b" {
                    rpc.on_response("stranger", id, vec![]);
                    rpc.on_response("b", id + 1, vec![]);
                    rpc.on_response("b", id, vec![b"1".to_vec()]);
                    rpc.on_response("b", id, vec![b"twice".to_vec()]);
                    rpc.on_response("d", id, vec![]);
                }
            }
        };
        let begun = Instant::now();
        let (responses, ()) = tokio::join!(rpc.query_nodes(RPC_TIMEOUT, nodes, request.clone()), replies);
        assert_eq!(responses.received, [("b".into(), true)]);
        assert_eq!(responses.silent_peers, ["c", "d"].map(Arc::from), "a malformed response is no answer");
        assert!(begun.elapsed() >= RPC_TIMEOUT);
        assert!(rpc.pending_requests.lock().is_empty());
    }

    #[tokio::test]
    async fn every_request_and_response_round_trips() {
        for owner in [vec![], b"\xff".to_vec(), b"a\r\nb".to_vec()] {
            let request = RpcRequest::CancelWaiter { key: LockKey::new(0, b""), owner };
            assert_eq!(RpcMessage::decode(&request.encode(9)), Some(RpcMessage::Request { id: 9, request }));
        }
        let rpc = endpoint();
        rpc.respond::<query::LocksOfOwner>("a", 9, &vec![LockKey::new(3, b"")]);
        let (recipient, body) = rpc.take_outgoing().unwrap();
        assert_eq!(recipient.as_deref(), Some("a"));
        let fields = vec![b"3".to_vec(), vec![]];
        assert_eq!(RpcMessage::decode(&body), Some(RpcMessage::Response { id: 9, fields }));
        for odd in
            [&b""[..], b"PING", b"*3\r\n$3\r\nask\r\n$1\r\n1\r\n$5\r\nplace\r\n", b"*2\r\n$6\r\nanswer\r\n$1\r\nx\r\n"]
        {
            assert_eq!(RpcMessage::decode(odd), None);
        }
    }

    #[test]
    fn the_outbox_is_bounded() {
        let rpc = endpoint();
        for _ in 0..2 * RPC_OUTBOX_MAX {
            rpc.respond::<query::KeepsLeases>("a", 1, &());
        }
        assert_eq!(std::iter::from_fn(|| rpc.take_outgoing()).count(), RPC_OUTBOX_MAX);
    }
}

//! RPC between nodes over pub/sub, with one channel per node. After a timeout, the caller continues with the responses that it has.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::membership::Membership;
use super::wire::{Args, Request, encode_response, parse_number};
use crate::clock::Clock;

/// The default time to wait for responses.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

const CHANNEL_PREFIX: &str = "lockgate:node:";
/// Most requests in flight. Further ones are not sent, and all their peers count as silent.
const PENDING_REQUESTS_MAX: usize = 1024;
/// Most queued outgoing messages. Further ones are dropped.
const OUTBOX_MAX: usize = 8192;

/// The channel on which `node` receives RPC messages.
pub fn channel_of(node: &str) -> Vec<u8> {
    [CHANNEL_PREFIX.as_bytes(), node.as_bytes()].concat()
}

/// The result of a request to several peers.
#[derive(Debug, Default)]
pub struct RpcResponses {
    /// Each responding peer's ID and response.
    pub received: Vec<(Arc<str>, Args)>,
    /// The peers that did not respond in time.
    pub silent: Vec<Arc<str>>,
}

impl RpcResponses {
    /// The sum of responses that are each one number.
    pub fn sum(&self) -> u64 {
        self.received.iter().filter_map(|(_, fields)| parse_number::<u64>(fields.first()?)).sum()
    }
}

/// This node's RPC endpoint: its pending requests and outgoing messages.
pub struct PeerRpc {
    clock: Clock,
    membership: Arc<Membership>,
    state: Mutex<RpcState>,
    /// Wakes the watch link when there is something to send.
    notify: Notify,
    last_request_id: AtomicU64,
}

#[derive(Debug, Default)]
struct RpcState {
    outbox: VecDeque<OutgoingMessage>,
    pending: HashMap<u64, PendingRequest>,
}

/// An unsigned message for one peer.
#[derive(Debug, PartialEq, Eq)]
pub struct OutgoingMessage {
    pub to: Arc<str>,
    pub body: Vec<u8>,
}

#[derive(Debug)]
struct PendingRequest {
    missing: Vec<Arc<str>>,
    received: Vec<(Arc<str>, Args)>,
    notify: Arc<Notify>,
}

/// Removes the pending request when dropped.
struct PendingRequestGuard<'a> {
    rpc: &'a PeerRpc,
    request_id: u64,
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        self.rpc.state.lock().pending.remove(&self.request_id);
    }
}

impl PeerRpc {
    pub fn new(clock: Clock, membership: Arc<Membership>) -> Self {
        // IDs start at the run ID, so that a response to an earlier run of this node matches no request.
        let last_request_id = AtomicU64::new(membership.me().run_id);
        PeerRpc { clock, membership, state: Mutex::default(), notify: Notify::new(), last_request_id }
    }

    /// Sends `request` to all peers. Unreachable or incompatible peers are reported as silent.
    pub async fn query(&self, request: Request) -> RpcResponses {
        self.query_except(request, &[]).await
    }

    /// Like [`Self::query`], but skips the peers in `except`.
    pub async fn query_except(&self, request: Request, except: &[Arc<str>]) -> RpcResponses {
        if self.membership.is_alone() {
            return RpcResponses::default();
        }
        let (reachable, unreachable) = self.partition_peers(except);
        let mut responses = match reachable.is_empty() {
            true => RpcResponses::default(),
            false => self.call(RESPONSE_TIMEOUT, reachable, &request).await,
        };
        responses.silent.extend(unreachable);
        responses
    }

    /// Splits the peers, without those in `except`, into those that can be queried and those that cannot.
    pub fn partition_peers(&self, except: &[Arc<str>]) -> (Vec<Arc<str>>, Vec<Arc<str>>) {
        let peers = self.membership.peers().into_iter().filter(|(id, _)| !except.contains(id));
        let can_reach = self.membership.roster().can_reach_peers(self.clock.now());
        let (reachable, unreachable): (Vec<_>, Vec<_>) = peers.partition(|(_, peer)| peer.is_compatible && can_reach);
        let names = |nodes: Vec<(Arc<str>, _)>| nodes.into_iter().map(|(id, _)| id).collect();
        (names(reachable), names(unreachable))
    }

    /// Sends `request` to `nodes`. Resolves when all have responded, or after `timeout`.
    pub async fn call(&self, timeout: Duration, nodes: Vec<Arc<str>>, request: &Request) -> RpcResponses {
        let until = Instant::now() + timeout;
        let request_id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let notify = Arc::new(Notify::new());
        let _guard = PendingRequestGuard { rpc: self, request_id };
        {
            let mut state = self.state.lock();
            if state.pending.len() >= PENDING_REQUESTS_MAX || state.outbox.len() + nodes.len() > OUTBOX_MAX {
                return RpcResponses { received: Vec::new(), silent: nodes };
            }
            let body = request.encode(request_id);
            for node in &nodes {
                state.outbox.push_back(OutgoingMessage { to: node.clone(), body: body.clone() });
            }
            state
                .pending
                .insert(request_id, PendingRequest { missing: nodes, received: Vec::new(), notify: notify.clone() });
        }
        self.notify.notify_one();
        loop {
            let timed_out = tokio::time::timeout_at(until, notify.notified()).await.is_err();
            let mut state = self.state.lock();
            let Some(pending) = state.pending.get_mut(&request_id) else { return RpcResponses::default() };
            if timed_out || pending.missing.is_empty() {
                return RpcResponses {
                    received: std::mem::take(&mut pending.received),
                    silent: std::mem::take(&mut pending.missing),
                };
            }
        }
    }

    /// Sends all peers a request that has no response. It is dropped if the outbox is full.
    pub fn broadcast(&self, request: &Request) {
        let (nodes, _) = self.partition_peers(&[]);
        let request_id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut state = self.state.lock();
        if state.outbox.len() + nodes.len() > OUTBOX_MAX {
            return;
        }
        let body = request.encode(request_id);
        state.outbox.extend(nodes.into_iter().map(|to| OutgoingMessage { to, body: body.clone() }));
        drop(state);
        self.notify.notify_one();
    }

    /// Delivers a response to its pending request, or drops it if there is none.
    pub fn on_response(&self, from: &str, request_id: u64, fields: Args) {
        let mut state = self.state.lock();
        let Some(pending) = state.pending.get_mut(&request_id) else { return };
        let Some(at) = pending.missing.iter().position(|node| **node == *from) else { return };
        let node = pending.missing.swap_remove(at);
        pending.received.push((node, fields));
        if pending.missing.is_empty() {
            pending.notify.notify_one();
        }
    }

    /// Queues a response for the peer `to`.
    pub fn respond(&self, to: &str, request_id: u64, fields: &[Vec<u8>]) {
        let body = encode_response(request_id, fields);
        let mut state = self.state.lock();
        if state.outbox.len() < OUTBOX_MAX {
            state.outbox.push_back(OutgoingMessage { to: to.into(), body });
            drop(state);
            self.notify.notify_one();
        }
    }

    /// Resolves when there may be something to send.
    pub async fn wait_for_outgoing(&self) {
        self.notify.notified().await;
    }

    pub fn take_outgoing(&self) -> Option<OutgoingMessage> {
        self.state.lock().outbox.pop_front()
    }

    /// Drops all queued messages, after the watch link was lost.
    pub fn clear_outbox(&self) {
        self.state.lock().outbox.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::wire::RpcMessage;
    use lockgate_core::domain::LockKey;

    fn endpoint() -> PeerRpc {
        let rpc = crate::shared::Shared::new(Default::default()).rpc;
        Arc::into_inner(rpc).expect("nothing else refers to it")
    }

    #[tokio::test]
    async fn a_request_goes_to_each_node_and_reports_the_silent_ones() {
        let rpc = endpoint();
        let key = LockKey::new(3, b"k\r\n\x00");
        let request = Request::for_key("promote", &key, [b"bob".to_vec(), b"1".to_vec()]);
        let nodes = vec!["b".into(), "c".into()];
        let replies = async {
            rpc.wait_for_outgoing().await;
            for to in ["b", "c"] {
                let outgoing = rpc.take_outgoing().expect("both are asked");
                assert_eq!(*outgoing.to, *to);
                let Some(RpcMessage::Request { id, request: received }) = RpcMessage::decode(&outgoing.body) else {
                    panic!("not a request")
                };
                assert_eq!(received, request);
                if to == "b" {
                    rpc.on_response("stranger", id, vec![]);
                    rpc.on_response("b", id + 1, vec![]);
                    rpc.on_response("b", id, vec![b"yes".to_vec()]);
                    rpc.on_response("b", id, vec![b"twice".to_vec()]);
                }
            }
        };
        let begun = Instant::now();
        let (responses, ()) = tokio::join!(rpc.call(RESPONSE_TIMEOUT, nodes, &request), replies);
        assert_eq!(responses.received, [("b".into(), vec![b"yes".to_vec()])]);
        assert_eq!(responses.silent, [std::sync::Arc::from("c")]);
        assert!(begun.elapsed() >= RESPONSE_TIMEOUT);
        assert!(rpc.state.lock().pending.is_empty());
    }

    #[tokio::test]
    async fn every_request_and_response_round_trips() {
        for args in [vec![], vec![vec![]], vec![b"\xff".to_vec(), b"a\r\nb".to_vec()]] {
            let request = Request::new("method", args);
            assert_eq!(RpcMessage::decode(&request.encode(9)), Some(RpcMessage::Request { id: 9, request }));
        }
        let rpc = endpoint();
        rpc.respond("a", 9, &[b"x".to_vec(), vec![]]);
        let outgoing = rpc.take_outgoing().unwrap();
        assert_eq!(&*outgoing.to, "a");
        let fields = vec![b"x".to_vec(), vec![]];
        assert_eq!(RpcMessage::decode(&outgoing.body), Some(RpcMessage::Response { id: 9, fields }));
        for odd in
            [&b""[..], b"PING", b"*3\r\n$3\r\nask\r\n$1\r\n1\r\n$5\r\nplace\r\n", b"*2\r\n$6\r\nanswer\r\n$1\r\nx\r\n"]
        {
            assert_eq!(RpcMessage::decode(odd), None);
        }
    }

    #[test]
    fn the_outbox_is_bounded() {
        let rpc = endpoint();
        for _ in 0..2 * OUTBOX_MAX {
            rpc.respond("a", 1, &[]);
        }
        assert_eq!(std::iter::from_fn(|| rpc.take_outgoing()).count(), OUTBOX_MAX);
    }
}

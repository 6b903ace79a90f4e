//! RPC between nodes over pub/sub, with one channel per node. After a timeout, the caller continues with the responses that it has.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::deadlock::{Suspect, read_holds, write_holds};
use super::inherited_positions::{self, WaiterPosition};
use lockgate_core::domain::{CallId, LockKey, OwnerId, PriorityLevel};
use lockgate_core::locks::rank::Rank;
use lockgate_core::locks::wait::Hold;
use lockgate_resp::protocol::args::{args, encode_command};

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

/// A request to a peer. Most variants apply to the key that is sent with them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RpcRequest {
    /// Returns the number of waiters.
    CountWaiters,
    /// Returns the rank of this waiter, or nothing.
    RankOf(Arc<[u8]>),
    /// Returns the number of waiters ahead of this rank.
    CountBefore(Rank),
    /// Returns up to this many waiters; see `queue.rs`.
    ListWaiters(usize),
    /// Cancels this waiter. Returns 1, or 0 if there is none.
    Cancel(Arc<[u8]>),
    /// Sets this waiter's priority. Returns the new rank, or nothing.
    Promote(Arc<[u8]>, PriorityLevel),
    /// One-way: the owner released the key at this upstream time (Unix µs), which ends its earlier calls.
    Released(OwnerId, u64),
    /// One-way: the key was taken from this owner, so its renewing connection must recheck it.
    Forced(OwnerId),
    /// Returns the waits that block the release of these holds.
    BlockingWaits(Vec<Hold>),
    /// Returns the keys that this owner may hold.
    LocksOfOwner(OwnerId),
    /// Asks the peer to verify that this wait is a deadlock victim. Returns 1, or 0 if the wait has ended.
    Suspect(Suspect),
    /// Returns the edges of the peer's wait-for graph.
    WaitEdges,
    /// Returns up to this many recent deadlocks.
    Deadlocks(usize),
    /// Returns up to this many keys with waiters; see `queues.rs`.
    Queues(usize),
    /// Returns the locks that this Lockgate user took on the peer.
    LocksOfUser(Arc<[u8]>),
    /// Asks the leader to resign. Returns 1, or 0 if the peer is not the leader.
    Resign,
    /// Applies these setting names and values; see `configure.rs`.
    Configure(Vec<(String, String)>),
    /// Announces the fence offset in µs and the highest fence seen. Returns 1 once the peer's fences continue above them.
    Fences(u64, u64),
    /// Passes on the queue positions of a node that is shutting down. The response is empty.
    InheritPositions(Vec<WaiterPosition>),
}

/// A request received from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncomingRequest {
    /// The sender's node ID.
    pub from: String,
    /// Echoed in the response.
    pub request_id: u64,
    pub key: LockKey,
    pub request: RpcRequest,
}

/// A decoded message from this node's channel.
#[derive(Debug, PartialEq, Eq)]
pub enum RpcMessage {
    Request(IncomingRequest),
    Response { request_id: u64, fields: Vec<Vec<u8>> },
}

/// The result of a request to several peers.
#[derive(Debug, Default)]
pub struct RpcResponses {
    /// Each responding peer's ID and response.
    pub received: Vec<(Arc<str>, Vec<Vec<u8>>)>,
    /// The peers that did not respond in time.
    pub silent: Vec<Arc<str>>,
}

/// This node's RPC endpoint: its pending requests and outgoing messages.
#[derive(Debug)]
pub struct PeerRpc {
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
    received: Vec<(Arc<str>, Vec<Vec<u8>>)>,
    notify: Arc<Notify>,
}

/// Removes the pending request when dropped.
struct PendingRequestGuard<'a> {
    rpc: &'a PeerRpc,
    request_id: u64,
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        self.rpc.lock().pending.remove(&self.request_id);
    }
}

impl PeerRpc {
    /// Request IDs start above `first`, so that a response to an earlier run of this node matches no request.
    pub fn new(first: u64) -> Self {
        PeerRpc { state: Mutex::default(), notify: Notify::new(), last_request_id: AtomicU64::new(first) }
    }

    /// Sends `request` to all `nodes`. Resolves when all have responded, or after [`RESPONSE_TIMEOUT`].
    pub async fn call(&self, nodes: Vec<Arc<str>>, key: &LockKey, request: &RpcRequest) -> RpcResponses {
        self.call_with_timeout(RESPONSE_TIMEOUT, nodes, key, request).await
    }

    /// Like [`Self::call`], with a custom timeout.
    pub async fn call_with_timeout(
        &self,
        timeout: Duration,
        nodes: Vec<Arc<str>>,
        key: &LockKey,
        request: &RpcRequest,
    ) -> RpcResponses {
        let until = Instant::now() + timeout;
        let number = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let notify = Arc::new(Notify::new());
        let guard = PendingRequestGuard { rpc: self, request_id: number };
        {
            let mut state = self.lock();
            if state.pending.len() >= PENDING_REQUESTS_MAX || state.outbox.len() + nodes.len() > OUTBOX_MAX {
                return RpcResponses { received: Vec::new(), silent: nodes };
            }
            let body = request.encode(number, key);
            for node in &nodes {
                state.outbox.push_back(OutgoingMessage { to: node.clone(), body: body.clone() });
            }
            state
                .pending
                .insert(number, PendingRequest { missing: nodes, received: Vec::new(), notify: notify.clone() });
        }
        self.notify.notify_one();
        loop {
            let timed_out = tokio::time::timeout_at(until, notify.notified()).await.is_err();
            let mut state = self.lock();
            let Some(pending) = state.pending.get_mut(&number) else { return RpcResponses::default() };
            if timed_out || pending.missing.is_empty() {
                let responses = RpcResponses {
                    received: std::mem::take(&mut pending.received),
                    silent: std::mem::take(&mut pending.missing),
                };
                drop(state);
                drop(guard);
                return responses;
            }
        }
    }

    /// Sends a request that has no response. It is dropped if the outbox is full.
    pub fn send_one_way(&self, nodes: Vec<Arc<str>>, key: &LockKey, request: &RpcRequest) {
        let number = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut state = self.lock();
        if state.outbox.len() + nodes.len() > OUTBOX_MAX {
            return;
        }
        let body = request.encode(number, key);
        state.outbox.extend(nodes.into_iter().map(|to| OutgoingMessage { to, body: body.clone() }));
        drop(state);
        self.notify.notify_one();
    }

    /// Delivers a response to its pending request, or drops it if there is none.
    pub fn on_response(&self, from: &str, number: u64, fields: Vec<Vec<u8>>) {
        let mut state = self.lock();
        let Some(pending) = state.pending.get_mut(&number) else { return };
        let Some(at) = pending.missing.iter().position(|node| **node == *from) else { return };
        let node = pending.missing.swap_remove(at);
        pending.received.push((node, fields));
        if pending.missing.is_empty() {
            pending.notify.notify_one();
        }
    }

    /// Queues a response for the peer `to`.
    pub fn respond(&self, to: &str, number: u64, fields: &[Vec<u8>]) {
        let number = number.to_string();
        let mut all: Vec<&[u8]> = vec![b"answer", number.as_bytes()];
        all.extend(fields.iter().map(Vec::as_slice));
        let mut body = Vec::new();
        encode_command(&all, &mut body);
        let mut state = self.lock();
        if state.outbox.len() < OUTBOX_MAX {
            state.outbox.push_back(OutgoingMessage { to: to.into(), body });
            drop(state);
            self.notify.notify_one();
        }
    }

    pub fn wake_sender(&self) {
        self.notify.notify_one();
    }

    /// Resolves when there may be something to send.
    pub async fn wait_for_outgoing(&self) {
        self.notify.notified().await;
    }

    pub fn take_outgoing(&self) -> Option<OutgoingMessage> {
        self.lock().outbox.pop_front()
    }

    /// Drops all queued messages, after the watch link was lost.
    pub fn clear_outbox(&self) {
        self.lock().outbox.clear();
    }

    fn lock(&self) -> MutexGuard<'_, RpcState> {
        self.state.lock()
    }
}

impl RpcRequest {
    fn encode(&self, number: u64, key: &LockKey) -> Vec<u8> {
        let (number, db) = (number.to_string(), key.db.to_string());
        let (tag, fields): (&str, Vec<Vec<u8>>) = match self {
            RpcRequest::CountWaiters => ("waiters", vec![]),
            RpcRequest::RankOf(owner) => ("place", vec![owner.to_vec()]),
            RpcRequest::CountBefore(rank) => ("before", vec![rank.encode().into_bytes()]),
            RpcRequest::ListWaiters(count) => ("queue", vec![count.to_string().into_bytes()]),
            RpcRequest::Cancel(owner) => ("cancel", vec![owner.to_vec()]),
            RpcRequest::Promote(owner, level) => {
                ("promote", vec![owner.to_vec(), level.number().to_string().into_bytes()])
            }
            RpcRequest::Released(owner, at_us) => {
                ("released", vec![owner.as_bytes().to_vec(), at_us.to_string().into_bytes()])
            }
            RpcRequest::Forced(owner) => ("taken", vec![owner.as_bytes().to_vec()]),
            RpcRequest::BlockingWaits(holds) => ("holds", write_holds(holds)),
            RpcRequest::LocksOfOwner(owner) => ("locks", vec![owner.as_bytes().to_vec()]),
            RpcRequest::Suspect(Suspect(call)) => ("suspect", vec![call.0.to_string().into_bytes()]),
            RpcRequest::WaitEdges => ("waits", vec![]),
            RpcRequest::Deadlocks(count) => ("deadlocks", vec![count.to_string().into_bytes()]),
            RpcRequest::Queues(count) => ("queues", vec![count.to_string().into_bytes()]),
            RpcRequest::LocksOfUser(user) => ("heldby", vec![user.to_vec()]),
            RpcRequest::Resign => ("cede", vec![]),
            RpcRequest::InheritPositions(positions) => ("stood", inherited_positions::encode(positions)),
            RpcRequest::Configure(pairs) => {
                let fields = pairs.iter().flat_map(|(name, value)| [name, value]);
                ("configure", fields.map(|tag| tag.clone().into_bytes()).collect())
            }
            RpcRequest::Fences(ahead_us, fence) => {
                ("fences", vec![ahead_us.to_string().into_bytes(), fence.to_string().into_bytes()])
            }
        };
        let mut all: Vec<&[u8]> = vec![b"ask", number.as_bytes(), tag.as_bytes(), db.as_bytes(), &key.name];
        all.extend(fields.iter().map(Vec::as_slice));
        let mut body = Vec::new();
        encode_command(&all, &mut body);
        body
    }
}

impl RpcMessage {
    /// Decodes a message. `None` if it is malformed or unknown to this version.
    pub fn decode(from: &str, body: &[u8]) -> Option<RpcMessage> {
        let mut fields = args(body);
        let tag = fields.next()?;
        let number = number(fields.next()?)?;
        match tag {
            b"answer" => {
                Some(RpcMessage::Response { request_id: number, fields: fields.map(<[u8]>::to_vec).collect() })
            }
            b"ask" => {
                let method = fields.next()?;
                let key = LockKey::from_shared_name(
                    u32::try_from(self::number(fields.next()?)?).ok()?,
                    fields.next()?.into(),
                );
                let request = match method {
                    b"waiters" => RpcRequest::CountWaiters,
                    b"place" => RpcRequest::RankOf(fields.next()?.into()),
                    b"before" => RpcRequest::CountBefore(Rank::parse(fields.next()?)?),
                    b"queue" => RpcRequest::ListWaiters(usize::try_from(self::number(fields.next()?)?).ok()?),
                    b"cancel" => RpcRequest::Cancel(fields.next()?.into()),
                    b"promote" => RpcRequest::Promote(fields.next()?.into(), PriorityLevel::parse(fields.next()?)?),
                    b"released" => RpcRequest::Released(OwnerId::new(fields.next()?)?, self::number(fields.next()?)?),
                    b"taken" => RpcRequest::Forced(OwnerId::new(fields.next()?)?),
                    b"holds" => RpcRequest::BlockingWaits(read_holds(fields)?),
                    b"locks" => RpcRequest::LocksOfOwner(OwnerId::new(fields.next()?)?),
                    b"suspect" => RpcRequest::Suspect(Suspect(CallId(self::number(fields.next()?)?))),
                    b"waits" => RpcRequest::WaitEdges,
                    b"deadlocks" => RpcRequest::Deadlocks(usize::try_from(self::number(fields.next()?)?).ok()?),
                    b"heldby" => RpcRequest::LocksOfUser(fields.next()?.into()),
                    b"cede" => RpcRequest::Resign,
                    b"stood" => RpcRequest::InheritPositions(inherited_positions::decode(fields)?),
                    b"configure" => RpcRequest::Configure(pairs(fields)?),
                    b"fences" => RpcRequest::Fences(self::number(fields.next()?)?, self::number(fields.next()?)?),
                    b"queues" => RpcRequest::Queues(usize::try_from(self::number(fields.next()?)?).ok()?),
                    _ => return None,
                };
                Some(RpcMessage::Request(IncomingRequest { from: from.to_owned(), request_id: number, key, request }))
            }
            _ => None,
        }
    }
}

fn pairs<'a>(mut fields: impl Iterator<Item = &'a [u8]>) -> Option<Vec<(String, String)>> {
    let text = |tag: &[u8]| String::from_utf8(tag.to_vec()).ok();
    let mut pairs = Vec::new();
    while let Some(name) = fields.next() {
        pairs.push((text(name)?, text(fields.next()?)?));
    }
    Some(pairs)
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_request(outgoing: &OutgoingMessage) -> IncomingRequest {
        match RpcMessage::decode("a", &outgoing.body) {
            Some(RpcMessage::Request(incoming)) => incoming,
            other => panic!("expected a request, got {other:?}"),
        }
    }

    #[tokio::test]
    async fn a_request_goes_to_each_node_and_reports_the_silent_ones() {
        let rpc = PeerRpc::new(40);
        let key = LockKey::new(3, b"k\r\n\x00");
        let request = RpcRequest::Promote(b"bob"[..].into(), PriorityLevel::High);
        let nodes = vec!["b".into(), "c".into()];
        let replies = async {
            rpc.wait_for_outgoing().await;
            for to in ["b", "c"] {
                let outgoing = rpc.take_outgoing().expect("both are asked");
                assert_eq!(*outgoing.to, *to);
                let incoming = decode_request(&outgoing);
                assert_eq!((incoming.from.as_str(), &incoming.key, &incoming.request), ("a", &key, &request));
                if to == "b" {
                    rpc.on_response("stranger", incoming.request_id, vec![]);
                    rpc.on_response("b", incoming.request_id + 1, vec![]);
                    rpc.on_response("b", incoming.request_id, vec![b"yes".to_vec()]);
                    rpc.on_response("b", incoming.request_id, vec![b"twice".to_vec()]);
                }
            }
        };
        let begun = Instant::now();
        let (responses, ()) = tokio::join!(rpc.call(nodes, &key, &request), replies);
        assert_eq!(responses.received, [("b".into(), vec![b"yes".to_vec()])]);
        assert_eq!(responses.silent, [std::sync::Arc::from("c")]);
        assert!(begun.elapsed() >= RESPONSE_TIMEOUT);
        assert!(rpc.lock().pending.is_empty());
    }

    #[tokio::test]
    async fn every_request_and_response_round_trips() {
        let rank = Rank::parse("0".repeat(42).as_bytes()).unwrap();
        let key = LockKey::new(0, b"");
        for request in [
            RpcRequest::CountWaiters,
            RpcRequest::RankOf(b"\xff"[..].into()),
            RpcRequest::CountBefore(rank),
            RpcRequest::ListWaiters(7),
            RpcRequest::Cancel(b""[..].into()),
            RpcRequest::Promote(b"ann"[..].into(), PriorityLevel::Low),
            RpcRequest::BlockingWaits(vec![Hold {
                key: key.clone(),
                holder: lockgate_core::locks::wait::HeldBy::from_set_nx_value(b"v"),
            }]),
            RpcRequest::Released(OwnerId::new(b"a\r\nb").unwrap(), u64::MAX),
            RpcRequest::Forced(OwnerId::new(b"a\r\nb").unwrap()),
            RpcRequest::BlockingWaits(vec![]),
            RpcRequest::LocksOfOwner(OwnerId::new(b"ann").unwrap()),
            RpcRequest::Suspect(Suspect(CallId(3))),
            RpcRequest::WaitEdges,
            RpcRequest::Deadlocks(3),
            RpcRequest::Queues(8),
            RpcRequest::LocksOfUser(b"app"[..].into()),
            RpcRequest::Resign,
            RpcRequest::InheritPositions(vec![]),
            RpcRequest::Configure(vec![("mode".into(), "off".into()), ("max_wait".into(), "5s".into())]),
            RpcRequest::Fences(1 << 33, 1 << 52),
        ] {
            let outgoing = OutgoingMessage { to: "b".into(), body: request.encode(9, &key) };
            assert_eq!(
                decode_request(&outgoing),
                IncomingRequest { from: "a".into(), request_id: 9, key: key.clone(), request }
            );
        }
        let rpc = PeerRpc::new(0);
        rpc.respond("a", 9, &[b"x".to_vec(), vec![]]);
        let outgoing = rpc.take_outgoing().unwrap();
        assert_eq!(&*outgoing.to, "a");
        let fields = vec![b"x".to_vec(), vec![]];
        assert_eq!(RpcMessage::decode("b", &outgoing.body), Some(RpcMessage::Response { request_id: 9, fields }));
        for odd in
            [&b""[..], b"PING", b"*3\r\n$3\r\nask\r\n$1\r\n1\r\n$5\r\nplace\r\n", b"*2\r\n$6\r\nanswer\r\n$1\r\nx\r\n"]
        {
            assert_eq!(RpcMessage::decode("a", odd), None);
        }
    }

    #[test]
    fn the_outbox_is_bounded() {
        let rpc = PeerRpc::new(0);
        for _ in 0..2 * OUTBOX_MAX {
            rpc.respond("a", 1, &[]);
        }
        assert_eq!(std::iter::from_fn(|| rpc.take_outgoing()).count(), OUTBOX_MAX);
    }
}

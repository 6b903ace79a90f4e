//! Copies the long leases to the peers, and keeps theirs. A peer that does not answer in time is not waited for again until it does, and
//! then gets all long leases once more, as a new peer does.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockgate_core::recovery::{LeaseCopy, PermitSource};
use lockgate_node::peers::{RpcOrigin, query};
use lockgate_upstream::router::Router;

use super::gate::RegisterGate;
use crate::context::RecoveryContext;
use crate::messages::{ANSWER_TIMEOUT, RecoveryPeers};

/// How often the peers are looked at, and the leases sent that no client waits for.
const INTERVAL: Duration = Duration::from_millis(250);
/// When a peer that keeps no copies is asked again.
const REFUSAL_RETRY: Duration = Duration::from_secs(5);
const MESSAGE_BYTES_MAX: usize = 256 << 10;
const COPY_OVERHEAD_BYTES: usize = 100;

struct Recipient {
    /// See [`Peer::arrival`](lockgate_node::peers::Peer::arrival).
    arrival: u64,
    /// Changes when either side has reconnected. A silence before that was not the peer's fault.
    connections: [u64; 2],
    is_awaited: bool,
    has_all: bool,
    is_catching_up: bool,
}

struct Copier<'a> {
    recovery: &'a RecoveryContext,
    gate: &'a RegisterGate,
    recipients: RefCell<BTreeMap<Arc<str>, Recipient>>,
}

/// Runs until dropped.
pub async fn copy_long_leases(recovery: &RecoveryContext) {
    let Some(gate) = recovery.grant_gate.as_deref() else { return std::future::pending().await };
    let copier = Copier { recovery, gate, recipients: RefCell::default() };
    tokio::join!(biased; copier.follow_peers(), copier.send_batches());
}

impl Copier<'_> {
    async fn follow_peers(&self) {
        let mut catching_up = FuturesUnordered::new();
        loop {
            let arrived = self.recovery.node.membership.peer_arrived.notified();
            self.update_recipients();
            self.recovery.follow_announced_bounds(self.gate);
            for (id, recipient) in self.recipients.borrow_mut().iter_mut().filter(|(_, recipient)| !recipient.has_all) {
                if !std::mem::replace(&mut recipient.is_catching_up, true) {
                    catching_up.push(self.catch_up(id.clone(), recipient.arrival, recipient.is_awaited));
                }
            }
            tokio::select! {
                biased;
                () = arrived => {}
                () = self.recovery.leases.roster_db().became_common.notified() => {
                    self.recovery.node.membership.request_heartbeat();
                    self.recovery.peers.rounds_announced.send_replace(());
                }
                Some(()) = catching_up.next() => {}
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    fn update_recipients(&self) {
        let roster = self.recovery.node.membership.roster();
        let mut recipients = self.recipients.borrow_mut();
        let mut earlier = std::mem::take(&mut *recipients);
        let mut has_new_peer = false;
        for (id, peer) in roster.recovery_peers().filter(|(_, peer)| peer.is_compatible) {
            let arrival = peer.arrival;
            let connections = [peer.subscription_id, roster.subscription_id()];
            let known = earlier.remove(id).filter(|known| known.arrival == arrival);
            has_new_peer |= known.is_none();
            let new = Recipient { arrival, connections, is_awaited: true, has_all: false, is_catching_up: false };
            let mut recipient = known.unwrap_or(new);
            recipient.is_awaited |= std::mem::replace(&mut recipient.connections, connections) != connections;
            recipients.insert(id.clone(), recipient);
        }
        drop((roster, recipients));
        self.publish();
        if has_new_peer {
            self.gate.update(|state| state.on_new_peer());
            self.gate.update_requests.send_replace(());
        }
    }

    fn publish(&self) {
        let recipients = self.recipients.borrow();
        let has_complete_peer = recipients.values().any(|recipient| recipient.has_all);
        self.recovery.leases.copies().set_peers(!recipients.is_empty(), has_complete_peer);
    }

    fn change(&self, id: &str, arrival: u64, change: impl FnOnce(&mut Recipient)) {
        self.recipients.borrow_mut().get_mut(id).filter(|known| known.arrival == arrival).map(change);
        self.publish();
    }

    /// Sends a peer all long leases. A batch that it misses meanwhile clears `is_awaited`, so that it gets them again.
    async fn catch_up(&self, id: Arc<str>, arrival: u64, is_awaited: bool) {
        let is_kept = async |copies: Vec<LeaseCopy>| {
            let request = query::CopyLeases { is_awaited: true, copies };
            let responses = self.recovery.node.rpc.query_nodes(ANSWER_TIMEOUT, vec![id.clone()], request).await;
            let is_kept = responses.values().any(|is_kept| *is_kept);
            if !is_kept {
                tokio::time::sleep(if responses.received.is_empty() {
                    Duration::from_millis(1)
                } else {
                    REFUSAL_RETRY
                })
                .await;
            }
            is_kept
        };
        let mut has_all = is_awaited || is_kept(Vec::new()).await;
        if has_all {
            self.change(&id, arrival, |recipient| recipient.is_awaited = true);
            for copies in into_messages(self.long_leases_for(&id)) {
                has_all = has_all && is_kept(copies).await;
            }
        }
        self.change(&id, arrival, |recipient| {
            recipient.is_awaited &= has_all;
            (recipient.has_all, recipient.is_catching_up) = (recipient.is_awaited, false);
        });
    }

    /// The oldest node also passes on its copies, whose nodes may be gone.
    fn long_leases_for(&self, recipient: &str) -> Vec<LeaseCopy> {
        let leases = &self.recovery.leases;
        let roster = self.recovery.node.membership.roster();
        let is_oldest = roster.recovery_peers().all(|(id, _)| **id == *recipient || roster.started_after_this_node(id));
        drop(roster);
        let mut copies = Vec::new();
        leases
            .ledgers()
            .iter()
            .for_each(|ledger| ledger.lock().collect_long_leases(is_oldest, leases.now(), &mut copies));
        copies
    }

    async fn send_batches(&self) {
        let leases = &self.recovery.leases;
        loop {
            let _ = tokio::time::timeout(INTERVAL, leases.copies().batch_requested.notified()).await;
            let number = leases.copies().begin_batch();
            let mut copies = Vec::new();
            let now = leases.now();
            match self.recipients.borrow().is_empty() {
                true => leases.ledgers().iter().for_each(|ledger| ledger.lock().discard_queued_copies()),
                false => leases.ledgers().iter().for_each(|ledger| ledger.lock().take_queued_copies(now, &mut copies)),
            }
            for copies in into_messages(copies) {
                self.send(copies).await;
            }
            leases.copies().finish_batch(number);
        }
    }

    /// Nobody waits for the end of a hold. A peer that misses it finds out by its own checks.
    async fn send(&self, copies: Vec<LeaseCopy>) {
        let awaited: Vec<(Arc<str>, u64)> = match copies.iter().any(|copy| copy.state().is_long_lease()) {
            true => self
                .recipients
                .borrow()
                .iter()
                .filter(|(_, it)| it.is_awaited)
                .map(|(id, it)| (id.clone(), it.arrival))
                .collect(),
            false => Vec::new(),
        };
        let request = query::CopyLeases { is_awaited: !awaited.is_empty(), copies };
        if awaited.is_empty() {
            return self.recovery.node.rpc.broadcast(&request.into());
        }
        let ids: Vec<Arc<str>> = awaited.iter().map(|(id, _)| id.clone()).collect();
        let responses = self.recovery.peers.ask_until_answered(&ids, &request).await;
        let has_kept = |id: &Arc<str>| responses.received.iter().any(|(from, is_kept)| from == id && *is_kept);
        for (id, arrival) in awaited.iter().filter(|(id, _)| !has_kept(id)) {
            self.change(id, *arrival, |recipient| (recipient.is_awaited, recipient.has_all) = (false, false));
        }
        if !responses.silent_peers.is_empty() {
            self.gate.update(|state| state.require_refresh(self.gate.now()));
        }
    }
}

fn into_messages(copies: Vec<LeaseCopy>) -> impl Iterator<Item = Vec<LeaseCopy>> {
    let mut copies = copies.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut message = Vec::new();
        let mut bytes = 0;
        while let Some(copy) = copies.next_if(|_| bytes < MESSAGE_BYTES_MAX) {
            bytes += copy.key.name.len() + copy.value.len() + COPY_OVERHEAD_BYTES;
            message.push(copy);
        }
        (!message.is_empty()).then_some(message)
    })
}

impl RecoveryPeers {
    /// Answers when the ledgers have the copies, or at once if this node keeps none. While their master is down, it does not answer.
    pub fn on_copies(&self, copies: Vec<LeaseCopy>, is_awaited: bool, origin: &RpcOrigin<'_>) {
        if !self.recovers_with(origin.sender_id) {
            return;
        }
        let node = self.node.clone();
        let sender = origin.sender_id.to_owned();
        let request_id = origin.request_id;
        let respond = move |is_kept: bool| {
            if is_awaited {
                node.rpc.respond::<query::CopyLeases>(&sender, request_id, &is_kept);
            }
        };
        if !self.node.settings.has_register() || self.node.membership.is_handing_over() {
            return respond(false);
        }
        if !copies.is_empty() {
            self.on_lease_keeper(origin.sender_id);
        }
        let store = self.node.store.clone();
        let router: Rc<Router> = origin.router.clone();
        tokio::task::spawn_local(async move {
            let store = store.recovery_store();
            let kept = store.keep_copies(&copies, |db| router.service_caller(db));
            if let Ok(Ok(())) = tokio::time::timeout(ANSWER_TIMEOUT, kept).await {
                respond(true);
            }
        });
    }
}

//! Copies the long leases and their ends to the peers, and keeps theirs. [`Recipients`] has what each peer lacks.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use lockgate_core::recovery::{LeaseCopy, PermitSource};
use lockgate_node::peers::{RpcOrigin, query};
use lockgate_upstream::router::Router;
use tokio::sync::{Notify, mpsc};

use super::gate::RegisterGate;
use crate::context::RecoveryContext;
use crate::logic::{Recipients, Stay};
use crate::messages::{ANSWER_TIMEOUT, RecoveryPeers};

/// How often the peers are looked at, and the leases sent that no client waits for.
const INTERVAL: Duration = Duration::from_millis(250);
/// When a peer that keeps no copies is asked again.
const REFUSAL_RETRY: Duration = Duration::from_secs(5);
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// All peers of a new node send it their records at once, and together they keep to this size.
const CATCH_UP_BYTES_MAX: usize = 2 << 20;
const COPY_OVERHEAD_BYTES: usize = 100;
/// Beyond this number of messages with ends that await their answers, the next batch waits. A node has a limit on its open requests.
const UNANSWERED_ENDS_MAX: usize = 64;
/// A batch waits this long for the answers to the one before. With a near upstream, the leases that arrive meanwhile then share one message.
const BATCH_GAP: Duration = Duration::from_millis(1);
const UNANSWERED_BATCHES_MAX: usize = 4;

struct Copier<'a> {
    recovery: &'a RecoveryContext,
    router: &'a Rc<Router>,
    gate: &'a RegisterGate,
    recipients: RefCell<Recipients>,
    /// Notified when a peer has fallen behind, or has gone.
    changed: Notify,
}

/// Runs until dropped.
pub async fn copy_long_leases(recovery: &RecoveryContext, router: &Rc<Router>) {
    let Some(gate) = recovery.grant_gate.as_deref() else { return std::future::pending().await };
    let copier = Copier { recovery, router, gate, recipients: RefCell::default(), changed: Notify::new() };
    let (ends, mut queued_ends) = mpsc::channel(1);
    let send_ends = futures_util::stream::poll_fn(|context| queued_ends.poll_recv(context))
        .for_each_concurrent(UNANSWERED_ENDS_MAX, async |copies| _ = copier.send(copies).await);
    tokio::join!(biased; copier.follow_peers(), copier.send_batches(ends), send_ends);
}

impl Copier<'_> {
    async fn follow_peers(&self) {
        let mut followed = FuturesUnordered::new();
        loop {
            let arrived = self.recovery.node.membership.peer_arrived.notified();
            for stay in self.update_recipients() {
                self.gate.update(|state| state.on_new_peer(Some(&stay.0)));
                self.gate.update_requests.send_replace(());
                followed.push(self.keep_complete(stay));
            }
            self.recovery.follow_announced_bounds(self.gate);
            tokio::select! {
                biased;
                () = arrived => {}
                () = self.recovery.leases.roster_db().became_common.notified() => {
                    self.recovery.node.membership.request_heartbeat();
                    self.recovery.peers.rounds_announced.send_replace(());
                }
                Some(()) = followed.next() => {}
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    /// Returns the peers that have arrived.
    fn update_recipients(&self) -> Vec<Stay> {
        let roster = self.recovery.node.membership.roster();
        let peers = roster.recovery_peers().filter(|(_, peer)| peer.is_compatible);
        let peers =
            peers.map(|(id, peer)| ((id.clone(), peer.arrival), [peer.subscription_id, roster.subscription_id()]));
        let mut peers: Vec<_> = peers.collect();
        drop(roster);
        peers.sort();
        self.change(|recipients| recipients.update(peers.into_iter()))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Recipients) -> T) -> T {
        let recipients = &mut *self.recipients.borrow_mut();
        let result = change(recipients);
        self.recovery.leases.copies().set_peers(recipients.count() > 0, recipients.is_any_complete());
        self.changed.notify_waiters();
        result
    }

    /// Sends a peer all records whenever it lacks one. Returns when it has gone.
    async fn keep_complete(&self, stay: Stay) {
        while self.recipients.borrow().contains(&stay) {
            if self.recipients.borrow().is_complete(&stay) {
                self.changed.notified().await;
            } else if !self.catch_up(&stay).await {
                self.change(|recipients| recipients.on_unanswered(&stay));
            }
        }
    }

    /// Returns whether the peer has answered every message.
    async fn catch_up(&self, stay: &Stay) -> bool {
        // The records are not collected for a peer that is still silent.
        if !self.is_kept_by(&stay.0, Vec::new()).await {
            return false;
        }
        let Some(missed_count) = self.change(|recipients| recipients.begin_catch_up(stay)) else { return false };
        let leases = &self.recovery.leases;
        let bytes_max = MESSAGE_BYTES_MAX.min(CATCH_UP_BYTES_MAX / self.recipients.borrow().count());
        let collect = || {
            let mut copies = Vec::new();
            leases.ledgers().iter().for_each(|ledger| ledger.lock().collect_copies(leases.now(), &mut copies));
            copies
        };
        // Until this node has recovered too, its numbers can be above the later ones of a peer that has never heard of it.
        let store = self.recovery.node.store.recovery_store();
        if store.wait_for_masters_of(&collect(), |db| self.router.service_caller(db)).await.is_err() {
            tokio::time::sleep(INTERVAL).await;
            return false;
        }
        for copies in into_messages(collect(), bytes_max) {
            if !self.is_kept_by(&stay.0, copies).await {
                return false;
            }
        }
        self.change(|recipients| recipients.finish_catch_up(stay, missed_count));
        true
    }

    async fn is_kept_by(&self, peer: &Arc<str>, copies: Vec<LeaseCopy>) -> bool {
        let request = query::CopyLeases { is_awaited: true, copies };
        let responses = self.recovery.node.rpc.query_nodes(ANSWER_TIMEOUT, vec![peer.clone()], request).await;
        let response = responses.values().next().copied();
        if response != Some(true) {
            // A request that cannot be sent fails at once.
            tokio::time::sleep(if response.is_some() { REFUSAL_RETRY } else { Duration::from_millis(1) }).await;
        }
        response == Some(true)
    }

    /// Batches finish in their order, because a lease that waits for one may have been taken by the one before.
    async fn send_batches(&self, ends: mpsc::Sender<Vec<LeaseCopy>>) {
        let progress = self.recovery.leases.copies();
        let mut under_way = FuturesOrdered::new();
        loop {
            let count = under_way.len();
            let next_is_due = async {
                if count > 0 {
                    tokio::time::sleep(BATCH_GAP).await;
                }
                let _ = tokio::time::timeout(INTERVAL, progress.batch_requested.notified()).await;
            };
            tokio::select! {
                biased;
                Some(number) = under_way.next() => progress.finish_batch(number),
                () = next_is_due, if count < UNANSWERED_BATCHES_MAX => under_way.push_back(self.send_batch(&ends)),
            }
        }
    }

    /// Returns the batch's number. No client waits for the end of a hold, so a message that has only those is not awaited.
    async fn send_batch(&self, ends: &mpsc::Sender<Vec<LeaseCopy>>) -> u64 {
        let leases = &self.recovery.leases;
        let number = leases.copies().begin_batch();
        let mut copies = Vec::new();
        let now = leases.now();
        match self.recipients.borrow().count() {
            0 => leases.ledgers().iter().for_each(|ledger| ledger.lock().discard_queued_copies()),
            _ => leases.ledgers().iter().for_each(|ledger| ledger.lock().take_queued_copies(now, &mut copies)),
        }
        for copies in into_messages(copies, MESSAGE_BYTES_MAX) {
            if copies.iter().all(|copy| copy.value.is_empty()) {
                ends.send(copies).await.expect("the receiver lives as long as this future");
            } else if !self.send(copies).await {
                // The next refresh shows that the fault was not the master's.
                self.gate.update(|state| state.require_refresh(self.gate.now()));
            }
        }
        number
    }

    /// Returns whether no peer has become silent.
    async fn send(&self, copies: Vec<LeaseCopy>) -> bool {
        let awaited = self.recipients.borrow().awaited();
        let ids: Vec<Arc<str>> = awaited.iter().map(|(id, _)| id.clone()).collect();
        let request = query::CopyLeases { is_awaited: !ids.is_empty(), copies };
        if ids.is_empty() {
            // A silent peer may still hear it.
            self.recovery.node.rpc.broadcast(&request.into());
            return true;
        }
        let responses = self.recovery.peers.ask_until_answered(&ids, &request).await;
        let has_kept = |id: &Arc<str>| responses.received.iter().any(|(from, is_kept)| from == id && *is_kept);
        for stay in awaited.iter().filter(|(id, _)| !has_kept(id)) {
            self.change(|recipients| recipients.on_unanswered(stay));
        }
        responses.silent_peers.is_empty()
    }
}

fn into_messages(copies: Vec<LeaseCopy>, bytes_max: usize) -> impl Iterator<Item = Vec<LeaseCopy>> {
    let mut copies = copies.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut message = Vec::new();
        let mut bytes = 0;
        while let Some(copy) = copies.next_if(|_| bytes < bytes_max) {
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

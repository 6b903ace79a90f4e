//! Subscriptions and `MONITOR` of a cluster connection. Channels and patterns use a single node, because nodes forward published messages
//! to each other. A sharded channel is subscribed on the master of its slot, and follows the slot when it moves.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::Mutex;

use super::output::{CommandError, CommandResult, ConnectionOutput, error_reply};
use super::subscription_link::{PubSubLink, SubscriptionLink};
use crate::cluster::nodes::{Cluster, ClusterNode};
use crate::cluster::redirect::Redirect;
use crate::cluster::slot::Slot;
use crate::connect::{LinkHolder, LinkKey};
use crate::link::dedicated::DedicatedLink;
use crate::link::{ReplySink, RetryPolicy};
use crate::links::DedicatedLinkError;
use crate::links::dedicated::DedicatedUse;
use lockgate_core::domain::Resp;
use lockgate_resp::commands::{ConnectionEffect, SubscriptionKind};
use lockgate_resp::protocol::frame::{self, Value, decode};
use lockgate_resp::protocol::handshake::is_wrong_password;

/// Maximum attempts to subscribe, for example while a sharded channel's slot is moving.
const SUBSCRIBE_ATTEMPTS_MAX: u32 = 100;
const SUBSCRIBE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often keyspace notification subscriptions are extended to new masters.
const SUBSCRIPTION_SYNC_INTERVAL: Duration = Duration::from_millis(500);
const KEYSPACE_CHANNEL_PREFIX: &[u8] = b"__key";

pub(super) struct Subscriptions {
    cluster: Rc<Cluster>,
    out: Rc<ConnectionOutput>,
    key: RefCell<Option<LinkKey>>,
    links: RefCell<Vec<Rc<SubscriptionLink>>>,
    /// The subscribed channels, patterns and sharded channels, indexed by `SubscriptionKind`.
    channels_by_kind: RefCell<[BTreeSet<Vec<u8>>; 3]>,
    /// The client is in `MONITOR` mode.
    is_monitor: Cell<bool>,
    /// Serializes subscription changes, so that each acknowledgement or error can be matched to its request.
    update_mutex: Mutex<()>,
    retry_policy: RetryPolicy,
    holder: Rc<Cell<LinkHolder>>,
}

impl Subscriptions {
    pub(super) fn new(
        cluster: Rc<Cluster>,
        out: Rc<ConnectionOutput>,
        retry_policy: RetryPolicy,
        holder: Rc<Cell<LinkHolder>>,
    ) -> Rc<Subscriptions> {
        let (key, links, channels_by_kind, is_monitor, update_mutex) = Default::default();
        Rc::new(Subscriptions {
            cluster,
            out,
            key,
            links,
            channels_by_kind,
            is_monitor,
            update_mutex,
            retry_policy,
            holder,
        })
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.channels_by_kind.borrow().iter().any(|names| !names.is_empty())
    }

    pub(super) fn close(&self) {
        self.close_links_where(&|_| true);
        self.channels_by_kind.take();
        self.is_monitor.set(false);
    }

    /// Runs a subscribe, unsubscribe or `MONITOR` command. `key` holds the client's identity, database and protocol.
    pub(super) async fn run_command(
        self: &Rc<Self>,
        key: &LinkKey,
        effect: ConnectionEffect,
        args: &[&[u8]],
    ) -> CommandResult {
        let names: Vec<Vec<u8>> = args.iter().map(|name| name.to_vec()).collect();
        if let ConnectionEffect::Unsubscribe(kind) = effect {
            self.unsubscribe(kind, names, key.resp).await;
            return Ok(());
        }
        self.key.replace(Some(key.clone()));
        let ConnectionEffect::Subscribe(kind) = effect else { return self.start_monitor().await };
        let _guard = self.update_mutex.lock().await;
        self.subscribe(kind, &names, false).await
    }

    async fn unsubscribe(&self, kind: SubscriptionKind, names: Vec<Vec<u8>>, resp: Resp) {
        let _guard = self.update_mutex.lock().await;
        let names = if names.is_empty() { self.channels_of(kind).iter().cloned().collect() } else { names };
        if names.is_empty() {
            self.send_ack(kind, false, None, resp);
        }
        for name in names {
            if self.channels_by_kind.borrow_mut()[kind as usize].remove(&name) {
                self.send_unsubscribe(kind, &name);
            }
            self.send_ack(kind, false, Some(&name), resp);
        }
        if !self.is_subscribed() {
            self.close();
        }
    }

    fn channels_of(&self, kind: SubscriptionKind) -> Ref<'_, BTreeSet<Vec<u8>>> {
        Ref::map(self.channels_by_kind.borrow(), |names| &names[kind as usize])
    }

    /// Finds the open upstream link to `node` for `purpose`. Ordinary channels share a single link, so `node` is ignored for them.
    fn find_link(&self, purpose: PubSubLink, node: Option<&Rc<ClusterNode>>) -> Option<Rc<SubscriptionLink>> {
        let leads_there = |to: &_| purpose == PubSubLink::Unsharded || node.is_some_and(|node| Rc::ptr_eq(to, node));
        self.links.borrow().iter().find(|link| link.kind == purpose && leads_there(&link.node)).cloned()
    }

    async fn start_monitor(self: &Rc<Self>) -> CommandResult {
        for slot in self.cluster.one_slot_per_master() {
            let node = self.cluster.master_of(slot).ok_or(CommandError::Closed)?;
            let subscription = self.clone().ensure_link(PubSubLink::Monitor, node).await?;
            subscription.pending_acks.set(1);
            subscription.send(&[b"MONITOR"]);
            while subscription.pending_acks.get() > 0 && !subscription.is_closed.get() {
                if let Some(line) = subscription.error_reply.take() {
                    subscription.close();
                    // If the client already got +OK, a later node's rejection can only close the connection.
                    let has_replied = self.is_monitor.get();
                    return Err(if has_replied { CommandError::Closed } else { CommandError::Rejected(line) });
                }
                subscription.state_changed.notified().await;
            }
        }
        Ok(())
    }

    /// Returns the link to `node` for `purpose`, and opens it if necessary.
    async fn ensure_link(
        self: Rc<Self>,
        purpose: PubSubLink,
        node: Rc<ClusterNode>,
    ) -> CommandResult<Rc<SubscriptionLink>> {
        if let Some(subscription) = self.find_link(purpose, Some(&node)) {
            return Ok(subscription);
        }
        let key = LinkKey { resp: Resp::V3, ..self.key.borrow().clone().ok_or(CommandError::Closed)? };
        let usage = DedicatedUse::ClusterNode(self.holder.get());
        let link = node.links.dedicated.take(&key, usage).await.map_err(|error| match error {
            DedicatedLinkError::Refused(line) if !is_wrong_password(&line) => {
                CommandError::Rejected([b"-", &*line, b"\r\n"].concat())
            }
            _ => CommandError::Closed,
        })?;
        node.links.dedicated.open_spare(&key);
        let subscription = SubscriptionLink::new(purpose, node);
        self.links.borrow_mut().push(subscription.clone());
        tokio::task::spawn_local(self.forward_messages(subscription.clone(), link));
        Ok(subscription)
    }

    /// Subscribes to `names` on the responsible node, following redirects. With `is_quiet`, the client gets no acknowledgements.
    async fn subscribe(self: &Rc<Self>, kind: SubscriptionKind, names: &[Vec<u8>], is_quiet: bool) -> CommandResult {
        let purpose = if kind == SubscriptionKind::Shard { PubSubLink::Shard } else { PubSubLink::Unsharded };
        let slot = names.first().map(|name| Slot::for_key(name));
        for _ in 0..SUBSCRIBE_ATTEMPTS_MAX {
            let (is_any_node, node) = match (purpose, self.find_link(PubSubLink::Unsharded, None)) {
                (PubSubLink::Shard, _) => (false, slot.and_then(|slot| self.cluster.master_of(slot))),
                (_, Some(unsharded)) => (false, Some(unsharded.node.clone())),
                (_, None) => (true, self.cluster.keyless_node()),
            };
            let Some(node) = node else {
                tokio::time::sleep(SUBSCRIBE_RETRY_DELAY).await;
                continue;
            };
            if purpose == PubSubLink::Unsharded {
                self.subscribe_keyspace(&node, kind, names).await;
            }
            let attempt = self.subscribe_on_node(purpose, &node, kind, names, is_quiet);
            let outcome =
                if is_any_node { self.cluster.race_node_failure(&node, attempt).await } else { Some(attempt.await) };
            match outcome {
                Some(Err(CommandError::Rejected(line))) => match Redirect::parse(&line, &node.address) {
                    Some(Redirect::Moved(slot, address)) => self.cluster.record_moved(slot, &address),
                    Some(_) => tokio::time::sleep(SUBSCRIBE_RETRY_DELAY).await,
                    None => return Err(CommandError::Rejected(line)),
                },
                Some(outcome) => return outcome,
                None => {
                    self.close_links_where(&|link| matches!(link.kind, PubSubLink::Unsharded | PubSubLink::Keyspace))
                }
            }
        }
        Err(CommandError::Rejected(error_reply("CLUSTERDOWN no node serves the slot of this channel; try again")))
    }

    /// Subscribes on `node` and waits for its acknowledgements.
    async fn subscribe_on_node(
        self: &Rc<Self>,
        purpose: PubSubLink,
        node: &Rc<ClusterNode>,
        kind: SubscriptionKind,
        names: &[Vec<u8>],
        suppress_acks: bool,
    ) -> CommandResult {
        let command = pubsub_command_name(kind, true).to_ascii_uppercase();
        let subscription = self.clone().ensure_link(purpose, node.clone()).await?;
        subscription.error_reply.take();
        subscription.pending_acks.set(names.len());
        subscription.suppress_acks.set(suppress_acks);
        subscription
            .send(&std::iter::once(command.as_bytes()).chain(names.iter().map(Vec::as_slice)).collect::<Vec<_>>());
        while subscription.pending_acks.get() > 0 {
            let refusal = subscription.error_reply.take();
            if refusal.is_some() || subscription.is_closed.get() {
                subscription.pending_acks.set(0);
                return Err(refusal.map_or(CommandError::Closed, CommandError::Rejected));
            }
            subscription.state_changed.notified().await;
        }
        Ok(())
    }

    fn close_links_where(&self, predicate: &dyn Fn(&SubscriptionLink) -> bool) {
        self.links.borrow_mut().extract_if(.., |link| predicate(link)).for_each(|link| link.close());
    }

    /// Subscribes to keyspace notifications on every master except `unsharded`, because a node publishes them only for its own keys. Each
    /// master gets the `new` channels. A master that is not connected yet also gets the existing channels.
    async fn subscribe_keyspace(
        self: &Rc<Self>,
        unsharded: &Rc<ClusterNode>,
        new_kind: SubscriptionKind,
        new: &[Vec<u8>],
    ) {
        let is_keyspace = |name: &&Vec<u8>| name.starts_with(KEYSPACE_CHANNEL_PREFIX);
        let known = [SubscriptionKind::Channel, SubscriptionKind::Pattern].map(|kind| {
            let names = self.channels_of(kind);
            (kind, names.range(KEYSPACE_CHANNEL_PREFIX.to_vec()..).take_while(is_keyspace).cloned().collect::<Vec<_>>())
        });
        let new = (new_kind, new.iter().filter(is_keyspace).cloned().collect::<Vec<_>>());
        let masters = self.cluster.known_masters();
        for node in masters.iter().filter(|node| !Rc::ptr_eq(node, unsharded)) {
            let missing = if self.find_link(PubSubLink::Keyspace, Some(node)).is_some() { &[][..] } else { &known };
            for (kind, names) in missing.iter().chain([&new]).filter(|(_, names)| !names.is_empty()) {
                let attempt = self.subscribe_on_node(PubSubLink::Keyspace, node, *kind, names, true);
                if !node.is_responsive() || self.cluster.race_node_failure(node, attempt).await.is_none() {
                    self.close_links_where(&|link| link.kind == PubSubLink::Keyspace && Rc::ptr_eq(&link.node, node));
                    break;
                }
            }
        }
    }

    /// Periodically subscribes new masters to keyspace notifications. Returns when the subscriber should move away from the node `unsharded`.
    async fn sync_keyspace_links(self: &Rc<Self>, unsharded: &Rc<ClusterNode>) {
        // Only Lockgate's own subscriber leaves an unresponsive node, because Lockgate nodes must keep receiving each other's messages.
        // Client subscribers stay: otherwise a slow script on the node would make them lose messages.
        while !(matches!(self.retry_policy, RetryPolicy::Deadline(_)) && self.cluster.should_avoid_node(unsharded)) {
            tokio::time::sleep(SUBSCRIPTION_SYNC_INTERVAL).await;
            let _guard = self.update_mutex.lock().await;
            self.subscribe_keyspace(unsharded, SubscriptionKind::Channel, &[]).await;
        }
    }

    /// Unsubscribes from `name` on all relevant links, without waiting for acknowledgements.
    fn send_unsubscribe(&self, kind: SubscriptionKind, name: &[u8]) {
        let command = pubsub_command_name(kind, false).to_ascii_uppercase();
        for link in self.links.borrow().iter().filter(|link| link.kind != PubSubLink::Monitor) {
            if (link.kind == PubSubLink::Shard) == (kind == SubscriptionKind::Shard) {
                link.send(&[command.as_bytes(), name]);
            }
        }
    }

    /// Sends the client an acknowledgement (`subscribe`, `punsubscribe` and so on) with its subscription count.
    fn send_ack(&self, kind: SubscriptionKind, is_new: bool, name: Option<&[u8]>, resp: Resp) {
        let count = match kind {
            SubscriptionKind::Shard => self.channels_of(kind).len(),
            _ => self.channels_of(SubscriptionKind::Channel).len() + self.channels_of(SubscriptionKind::Pattern).len(),
        };
        let mut out = Vec::new();
        frame::write_push_header(resp, 3, &mut out);
        frame::bulk(pubsub_command_name(kind, is_new), &mut out);
        match name {
            Some(name) => frame::bulk(name, &mut out),
            None => frame::write_null(resp, &mut out),
        }
        frame::write_integer(i64::try_from(count).unwrap_or(i64::MAX), &mut out);
        self.out.send_push(out);
    }

    /// Forwards the node's messages to the client until the link closes.
    async fn forward_messages(self: Rc<Self>, subscription: Rc<SubscriptionLink>, mut link: DedicatedLink) {
        let subscription = &subscription;
        let mut frame = Vec::new();
        let mut chunk = vec![0; 16 << 10];
        let ended = std::future::poll_fn(|cx| self.poll_messages(cx, subscription, &mut link, &mut chunk, &mut frame));
        tokio::select! {
            () = ended => {}
            () = self.sync_keyspace_links(&subscription.node), if subscription.kind == PubSubLink::Unsharded => {}
        }
        let was_in_use = !subscription.is_closed.replace(true);
        self.links.borrow_mut().retain(|other| !Rc::ptr_eq(other, subscription));
        subscription.state_changed.notify_one();
        // The client learns of a gap in its messages only from the end of its connection.
        if was_in_use && subscription.kind != PubSubLink::Keyspace {
            self.out.mark_broken();
        }
    }

    fn poll_messages(
        self: &Rc<Self>,
        cx: &mut Context<'_>,
        subscription: &Rc<SubscriptionLink>,
        link: &mut DedicatedLink,
        chunk: &mut [u8],
        frame: &mut Vec<u8>,
    ) -> Poll<()> {
        subscription.waker.replace(Some(cx.waker().clone()));
        loop {
            if subscription.is_closed.get() {
                return Poll::Ready(());
            }
            let out = subscription.out.take();
            if !out.is_empty() {
                link.queue_request(&out);
            }
            link.poll_flush(cx);
            // Stop reading for a slow subscriber. The node buffers the messages, up to its own limit.
            if self.out.is_full() {
                self.out.wake_when_room(cx.waker());
                return Poll::Pending;
            }
            let Ok(n @ 1..) = ready!(link.poll_read(cx, chunk)) else { return Poll::Ready(()) };
            let mut rest = &chunk[..n];
            while !rest.is_empty() {
                let Ok((used, head)) = link.scanner.next(rest) else { return Poll::Ready(()) };
                frame.extend_from_slice(&rest[..used]);
                rest = &rest[used..];
                if head.is_some() {
                    self.on_frame(subscription, std::mem::take(frame));
                }
            }
        }
    }

    fn on_frame(self: &Rc<Self>, subscription: &Rc<SubscriptionLink>, mut frame: Vec<u8>) {
        let resp = self.key.borrow().as_ref().map_or(Resp::V2, |key| key.resp);
        match (subscription.kind, frame.first()) {
            (PubSubLink::Monitor, _) if subscription.pending_acks.get() > 0 && frame.first() != Some(&b'-') => {
                subscription.pending_acks.set(0);
                subscription.state_changed.notify_one();
                // Forward only the first node's +OK, before any monitor output.
                if !self.is_monitor.replace(true) {
                    self.out.send_push(frame);
                }
            }
            (PubSubLink::Monitor, Some(b'+')) => self.out.send_push(frame),
            (_, Some(b'-')) => {
                subscription.error_reply.replace(Some(frame));
                subscription.state_changed.notify_one();
            }
            (_, Some(b'>')) => {
                let Ok(push) = decode(&frame) else { return };
                let parts = push.as_array().unwrap_or_default();
                let frame_type = parts.first().and_then(Value::as_bytes).unwrap_or_default();
                let name = parts.get(1).and_then(Value::as_bytes).unwrap_or_default();
                let is_subscribed = || self.channels_by_kind.borrow().iter().any(|names| names.contains(name));
                let kind = match frame_type {
                    b"subscribe" => SubscriptionKind::Channel,
                    b"psubscribe" => SubscriptionKind::Pattern,
                    b"ssubscribe" => SubscriptionKind::Shard,
                    // The client did not unsubscribe, so the channel's slot has moved to another node.
                    b"sunsubscribe" if self.channels_of(SubscriptionKind::Shard).contains(name) => {
                        tokio::task::spawn_local(self.clone().resubscribe_shard_channel(name.to_vec()));
                        return;
                    }
                    b"unsubscribe" | b"punsubscribe" | b"sunsubscribe" => return,
                    // Drop messages that arrive before the subscribe acknowledgement or after the unsubscribe acknowledgement.
                    b"message" | b"pmessage" | b"smessage" if !is_subscribed() => return,
                    _ => {
                        if resp == Resp::V2 {
                            frame[0] = b'*';
                        }
                        return self.out.send_push(frame);
                    }
                };
                if let Some(left) = subscription.pending_acks.get().checked_sub(1) {
                    subscription.pending_acks.set(left);
                    if !subscription.suppress_acks.get() {
                        self.channels_by_kind.borrow_mut()[kind as usize].insert(name.to_vec());
                        self.send_ack(kind, true, Some(name), resp);
                    }
                    subscription.state_changed.notify_one();
                }
            }
            _ => {}
        }
    }

    /// Subscribes to a sharded channel again, on the current master of its slot.
    async fn resubscribe_shard_channel(self: Rc<Self>, channel: Vec<u8>) {
        for _ in 0..SUBSCRIBE_ATTEMPTS_MAX {
            self.cluster.state.mark_map_stale();
            let guard = self.update_mutex.lock().await;
            let is_wanted = self.channels_of(SubscriptionKind::Shard).contains(&channel);
            if !is_wanted || self.subscribe(SubscriptionKind::Shard, std::slice::from_ref(&channel), true).await.is_ok()
            {
                // Close unused links: the client may have unsubscribed or disconnected during the resubscription.
                let is_unused = self.channels_of(SubscriptionKind::Shard).is_empty();
                return self.close_links_where(&|link| link.kind == PubSubLink::Shard && is_unused);
            }
            drop(guard);
            tokio::time::sleep(SUBSCRIBE_RETRY_DELAY).await;
        }
        self.out.mark_broken();
    }
}

/// The name of the subscribe (`is_new`) or unsubscribe command for `kind`. Its acknowledgement carries the same name.
fn pubsub_command_name(kind: SubscriptionKind, is_new: bool) -> &'static str {
    match (kind, is_new) {
        (SubscriptionKind::Channel, true) => "subscribe",
        (SubscriptionKind::Channel, false) => "unsubscribe",
        (SubscriptionKind::Pattern, true) => "psubscribe",
        (SubscriptionKind::Pattern, false) => "punsubscribe",
        (SubscriptionKind::Shard, true) => "ssubscribe",
        (SubscriptionKind::Shard, false) => "sunsubscribe",
    }
}

//! Tracks event subscribers and buffers the events to publish. Without subscribers, an event costs only a few atomic loads.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::attribution::ClientAttribution;
use super::{AuditEvent, EventClient, LockEvent, LockEventKind, SystemEvent, WebhookOutbox, json};
use crate::audit::AuditLog;
use lockgate_core::domain::LockKey;

const ALL_EVENTS_CHANNEL: &[u8] = b"lockgate:events";
/// The prefix of a single lock's channel, which is followed by `<db>:<key>`.
const LOCK_CHANNEL_PREFIX: &[u8] = b"lockgate:events:";

/// Maximum number of `breaker` and `reclaimed` events retained while there are no subscribers.
const MAX_RETAINED_OUTAGE_EVENTS: usize = 16;
/// How long such an event is retained, in ms.
const OUTAGE_EVENT_RETENTION_MS: u64 = 30_000;

/// Set in a mask of subscribers if one of them [wants a scan](EventHub::wants_scan).
const SCAN_MASK_BIT: u8 = 1 << 2;

/// The kinds of event channel that a client can subscribe to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChannelKind {
    /// The channel of all events.
    All,
    /// The channels that each carry the events of a single lock.
    PerLock,
}

impl ChannelKind {
    const ALL_KINDS: [ChannelKind; 2] = [ChannelKind::All, ChannelKind::PerLock];

    fn mask_bit(self) -> u8 {
        1 << self as u8
    }
}

/// An event that is waiting to be published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingEvent {
    /// The lock that the event concerns; `None` for a system event.
    pub key: Option<LockKey>,
    pub json: String,
    /// What the lock's own channel gets instead. Its subscribers may read only that lock.
    pub lock_json: Option<String>,
}

impl OutgoingEvent {
    /// The channels to publish this event on, limited to the kinds that have subscribers, each with its message.
    pub fn messages(&self, events: &EventHub) -> impl Iterator<Item = (Cow<'static, [u8]>, &str)> {
        let key = self.key.as_ref().filter(|_| events.has_subscribers_on(ChannelKind::PerLock));
        let lock_channel = key.map(|key| [LOCK_CHANNEL_PREFIX, format!("{}:", key.db).as_bytes(), &key.name].concat());
        let all_channel = events.has_subscribers_on(ChannelKind::All).then_some(Cow::Borrowed(ALL_EVENTS_CHANNEL));
        let lock_json = self.lock_json.as_deref().unwrap_or(&self.json);
        let to_all = all_channel.map(|channel| (channel, &*self.json));
        to_all.into_iter().chain(lock_channel.map(|channel| (Cow::Owned(channel), lock_json)))
    }
}

/// The audit log, with the lookups that identify the client and its address for each record.
struct AuditSink {
    audit_log: Arc<AuditLog>,
    client_attribution: ClientAttribution,
    client_address_lookup: Box<dyn Fn(u64) -> Option<String> + Send + Sync>,
}

/// The events that have not been published yet.
#[derive(Default)]
struct UnsentEvents {
    events: VecDeque<OutgoingEvent>,
    /// How many events were dropped before the oldest buffered one, and the time of the last drop.
    dropped_count_and_time: Option<(u64, u64)>,
    /// `breaker` and `reclaimed` events that occurred while nobody was subscribed, with their times. An upstream outage also disconnects the
    /// subscribers, so these events are kept until the subscribers reconnect.
    outage_events: VecDeque<(u64, OutgoingEvent)>,
}

/// Distributes events to Pub/Sub subscribers, the webhook and the audit log.
#[derive(Default)]
pub struct EventHub {
    node: Arc<str>,
    /// The number of subscribers on this node, indexed by [`ChannelKind`].
    local_subscribers: [AtomicUsize; 2],
    /// The subscriptions on this node that want a scan.
    scanning_subscriptions: AtomicUsize,
    /// The subscribers on this node whose subscription the upstream has acknowledged.
    confirmed_subscribers: AtomicUsize,
    /// The channel kinds that have subscribers on other nodes, one bit each.
    remote_subscriber_mask: AtomicU8,
    /// Caches the masks of all nodes, so that a check is one atomic load.
    subscriber_mask: AtomicU8,
    unsent_events: Mutex<UnsentEvents>,
    max_unsent_events: usize,
    dropped_count: AtomicU64,
    audit: OnceLock<AuditSink>,
    webhook_queue: OnceLock<WebhookOutbox>,
    /// Notified when there is an event to publish.
    pub event_ready: Notify,
    /// Notified when the buffer is a quarter full, because waiting longer to batch events would risk dropping some.
    pub buffer_quarter_full: Notify,
    /// Notified when this node's subscriptions have changed.
    pub subscriptions_changed: Notify,
    /// Notified when the first subscriber appears on any node, or the first that wants a scan, and when the audit log or the webhook is
    /// enabled.
    pub consumer_added: Notify,
}

impl EventHub {
    pub fn new(node: Arc<str>, max_unsent_events: usize) -> Arc<EventHub> {
        Arc::new(EventHub { node, max_unsent_events, ..EventHub::default() })
    }

    /// Whether any node has a subscriber.
    pub(crate) fn has_subscribers(&self) -> bool {
        self.subscriber_mask.load(Ordering::Relaxed) != 0
    }

    /// Whether an event that is published now reaches somebody. A `SUBSCRIBE` that is still on its way could miss it.
    fn has_confirmed_subscribers(&self) -> bool {
        self.confirmed_subscribers.load(Ordering::SeqCst) > 0 || self.remote_subscriber_mask.load(Ordering::SeqCst) != 0
    }

    fn has_subscribers_on(&self, channel: ChannelKind) -> bool {
        (self.local_subscriber_mask() | self.remote_subscriber_mask.load(Ordering::SeqCst)) & channel.mask_bit() != 0
    }

    /// Whether a consumer wants the expiries of locks that no node knows, for which the upstream's keys must be scanned.
    pub fn wants_scan(&self) -> bool {
        self.subscriber_mask.load(Ordering::SeqCst) & SCAN_MASK_BIT != 0
            || self.audit.get().is_some()
            || self.webhook_queue.get().is_some()
    }

    /// The channel kinds that have subscribers on this node, one bit per [`ChannelKind`], and whether one wants a scan.
    pub fn local_subscriber_mask(&self) -> u8 {
        let scan_bit = if self.scanning_subscriptions.load(Ordering::SeqCst) > 0 { SCAN_MASK_BIT } else { 0 };
        ChannelKind::ALL_KINDS
            .into_iter()
            .filter(|channel| self.local_subscribers[*channel as usize].load(Ordering::SeqCst) > 0)
            .fold(scan_bit, |mask, channel| mask | channel.mask_bit())
    }

    /// Sets the channel kinds that have subscribers on other nodes.
    pub fn set_remote_subscriber_mask(&self, mask: u8) {
        self.remote_subscriber_mask.store(mask, Ordering::SeqCst);
        self.refresh_has_subscribers();
    }

    fn refresh_has_subscribers(&self) {
        let mask = self.local_subscriber_mask() | self.remote_subscriber_mask.load(Ordering::SeqCst);
        let before = self.subscriber_mask.swap(mask, Ordering::SeqCst);
        if (before == 0 && mask != 0) || mask & !before & SCAN_MASK_BIT != 0 {
            self.consumer_added.notify_one();
        }
    }

    /// Starts writing events to `audit`. `addresses` returns the address of a client, given its ID.
    pub fn enable_audit(
        &self,
        audit_log: Arc<AuditLog>,
        addresses: impl Fn(u64) -> Option<String> + Send + Sync + 'static,
    ) {
        let _ = self.audit.set(AuditSink {
            audit_log,
            client_attribution: ClientAttribution::default(),
            client_address_lookup: Box::new(addresses),
        });
        self.consumer_added.notify_one();
    }

    /// Returns the queue of events for the `events.webhook` URL. The first call creates the queue; earlier events are not queued.
    pub fn webhook_outbox(&self) -> &WebhookOutbox {
        let outbox = self.webhook_queue.get_or_init(|| WebhookOutbox::new(self.max_unsent_events));
        self.consumer_added.notify_one();
        outbox
    }

    fn queue_for_webhook(&self, to_json: impl FnOnce() -> Option<String>) {
        if let Some(outbox) = self.webhook_queue.get()
            && to_json().is_some_and(|json| outbox.push(json))
        {
            self.dropped_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Whether the audit log is full or broken, and configured to block lock changes.
    #[inline]
    pub fn is_audit_blocked(&self) -> bool {
        self.audit().is_some_and(|audit| audit.should_refuse_commands())
    }

    pub fn audit(&self) -> Option<&Arc<AuditLog>> {
        self.audit.get().map(|audited| &audited.audit_log)
    }

    /// Whether events have any consumer: a subscriber, the audit log or the webhook.
    #[inline]
    pub fn has_consumers(&self) -> bool {
        self.has_subscribers() || self.audit.get().is_some() || self.webhook_queue.get().is_some()
    }

    /// Sends a lock event to the audit log, the webhook and the subscribers.
    pub fn emit_lock_event(&self, event: &LockEvent<'_>) {
        if let Some(AuditSink { audit_log, client_attribution, client_address_lookup }) = self.audit.get() {
            let (client, address) = client_attribution.resolve_client(event, client_address_lookup).unzip();
            let event = LockEvent { client: client.as_ref(), ..*event };
            if let Some(text) = json::audit_json(&event, &self.node, address.flatten().as_deref()) {
                audit_log.append(text);
            }
        }
        self.queue_for_webhook(|| json::lock_event_json(event, &self.node));
        if self.has_subscribers()
            && let Some(json) = json::lock_event_json(event, &self.node)
        {
            let lock_json = match event.kind {
                LockEventKind::Deadlock { policy, .. } => {
                    let kind = LockEventKind::Deadlock { cycle: "", policy };
                    json::lock_event_json(&LockEvent { kind, ..*event }, &self.node)
                }
                _ => None,
            };
            self.enqueue(OutgoingEvent { key: Some(event.key.clone()), json, lock_json }, event.at_ms);
        }
    }

    /// Writes an event that only the audit log records.
    pub fn emit_audit_event(&self, audit_event: &AuditEvent, client: &EventClient, at_ms: u64) {
        if let Some(AuditSink { audit_log, client_address_lookup, .. }) = self.audit.get() {
            audit_log.append(audit_event.to_audit_json(
                client,
                client_address_lookup(client.session_id).as_deref(),
                &self.node,
                at_ms,
            ));
        }
    }

    /// Sends a system event to the webhook and the subscribers.
    pub fn emit_system_event(&self, system_event: &SystemEvent<'_>, at_ms: u64) {
        self.queue_for_webhook(|| Some(json::system_event_json(system_event, &self.node, at_ms)));
        let is_outage_event = matches!(system_event, SystemEvent::Breaker { .. } | SystemEvent::Recovered { .. });
        if !self.has_subscribers() && !is_outage_event {
            return;
        }
        let outgoing = OutgoingEvent {
            key: None,
            json: json::system_event_json(system_event, &self.node, at_ms),
            lock_json: None,
        };
        if !is_outage_event || self.has_confirmed_subscribers() {
            return self.enqueue(outgoing, at_ms);
        }
        let outage_events = &mut self.unsent_events.lock().outage_events;
        if outage_events.len() == MAX_RETAINED_OUTAGE_EVENTS {
            outage_events.pop_front();
        }
        outage_events.push_back((at_ms, outgoing));
    }

    fn enqueue(&self, outgoing: OutgoingEvent, at_ms: u64) {
        let mut unsent = self.unsent_events.lock();
        if unsent.events.len() >= self.max_unsent_events {
            unsent.events.pop_front();
            unsent.dropped_count_and_time =
                Some((unsent.dropped_count_and_time.map_or(1, |(count, _)| count + 1), at_ms));
            self.dropped_count.fetch_add(1, Ordering::Relaxed);
        }
        unsent.events.push_back(outgoing);
        let count = unsent.events.len();
        drop(unsent);
        if count >= self.max_unsent_events / 4 {
            self.buffer_quarter_full.notify_one();
        }
        self.event_ready.notify_one();
    }

    /// Takes the oldest unsent event. If events were dropped before it, a `dropped` event with their count is returned first.
    pub fn take_next_event(&self, now_ms: u64) -> Option<OutgoingEvent> {
        let mut unsent = self.unsent_events.lock();
        if self.has_confirmed_subscribers() {
            while let Some((at_ms, outgoing)) = unsent.outage_events.pop_front() {
                if now_ms.saturating_sub(at_ms) <= OUTAGE_EVENT_RETENTION_MS {
                    return Some(outgoing);
                }
            }
        }
        if let Some((count, at_ms)) = unsent.dropped_count_and_time.take() {
            let json = json::system_event_json(&SystemEvent::Dropped { count }, &self.node, at_ms);
            return Some(OutgoingEvent { key: None, json, lock_json: None });
        }
        unsent.events.pop_front()
    }

    /// How many events were dropped because they arrived faster than they could be sent.
    pub fn dropped_count(&self) -> u64 {
        self.dropped_count.load(Ordering::Relaxed)
    }
}

/// One client's subscriptions to event channels. Dropping the guard removes them from the hub's counts.
pub struct SubscriptionGuard {
    event_hub: Arc<EventHub>,
    subscribed_channel_kinds: [bool; 2],
    is_confirmed: bool,
    wants_scan: bool,
}

impl SubscriptionGuard {
    pub fn new(events: &Arc<EventHub>) -> SubscriptionGuard {
        SubscriptionGuard::with_scan(events, true)
    }

    /// See [`EventHub::wants_scan`].
    pub fn with_scan(events: &Arc<EventHub>, wants_scan: bool) -> SubscriptionGuard {
        let event_hub = events.clone();
        SubscriptionGuard { event_hub, subscribed_channel_kinds: [false; 2], is_confirmed: false, wants_scan }
    }

    /// Records that the upstream has acknowledged all subscriptions so far.
    #[inline]
    pub fn confirm(&mut self) {
        if self.subscribed_channel_kinds.contains(&true) && !std::mem::replace(&mut self.is_confirmed, true) {
            self.event_hub.confirmed_subscribers.fetch_add(1, Ordering::SeqCst);
            self.event_hub.event_ready.notify_one();
        }
    }

    /// Records a subscription to the channel `name`, or to the pattern `name` if `is_pattern`.
    pub fn subscribe(&mut self, name: &[u8], is_pattern: bool) {
        let wildcard_at = name.iter().position(|byte| is_pattern && b"*?[\\".contains(byte));
        let (all, per_lock) = if let Some(literal) = wildcard_at.map(|at| &name[..at]) {
            // Compare only the pattern's prefix before its first wildcard. A false match wastes work, but a missed one loses events.
            let may_match_lock = LOCK_CHANNEL_PREFIX.starts_with(literal) || literal.starts_with(LOCK_CHANNEL_PREFIX);
            (ALL_EVENTS_CHANNEL.starts_with(literal), may_match_lock)
        } else {
            (name == ALL_EVENTS_CHANNEL, name.starts_with(LOCK_CHANNEL_PREFIX))
        };
        for (channel, is_match) in [(ChannelKind::All, all), (ChannelKind::PerLock, per_lock)] {
            if is_match && !std::mem::replace(&mut self.subscribed_channel_kinds[channel as usize], true) {
                self.event_hub.scanning_subscriptions.fetch_add(self.wants_scan.into(), Ordering::SeqCst);
                self.event_hub.local_subscribers[channel as usize].fetch_add(1, Ordering::SeqCst);
                self.event_hub.refresh_has_subscribers();
                self.event_hub.subscriptions_changed.notify_one();
            }
        }
    }
}

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        if self.is_confirmed {
            self.event_hub.confirmed_subscribers.fetch_sub(1, Ordering::SeqCst);
        }
        for channel in
            ChannelKind::ALL_KINDS.into_iter().filter(|channel| self.subscribed_channel_kinds[*channel as usize])
        {
            self.event_hub.scanning_subscriptions.fetch_sub(self.wants_scan.into(), Ordering::SeqCst);
            self.event_hub.local_subscribers[channel as usize].fetch_sub(1, Ordering::SeqCst);
        }
        if self.subscribed_channel_kinds.contains(&true) {
            self.event_hub.refresh_has_subscribers();
            self.event_hub.subscriptions_changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(key: &LockKey) -> LockEvent<'_> {
        LockEvent { kind: LockEventKind::Expired, key, owner: b"ann", fence: None, at_ms: 1, client: None }
    }

    #[test]
    fn nothing_is_buffered_without_subscribers() {
        let events = EventHub::new("n1".into(), 10);
        let key = LockKey::new(0, b"k");
        events.emit_lock_event(&event(&key));
        assert_eq!(events.take_next_event(0), None);
        let mut guard = SubscriptionGuard::new(&events);
        guard.subscribe(b"news", false);
        guard.subscribe(b"lockgate:event", false);
        guard.subscribe(b"news:*", true);
        assert!(!events.has_subscribers());
        guard.subscribe(b"lockgate:events", false);
        events.emit_lock_event(&event(&key));
        let outgoing = events.take_next_event(0).expect("an event");
        assert_eq!(
            outgoing.messages(&events).map(|(channel, _)| channel).collect::<Vec<_>>(),
            [b"lockgate:events".to_vec()]
        );
        drop(guard);
        events.emit_lock_event(&event(&key));
        assert_eq!((events.has_subscribers(), events.take_next_event(0)), (false, None));
    }

    #[test]
    fn each_lock_has_its_own_channel() {
        for (name, is_pattern, all, per_lock) in [
            (&b"lockgate:events:0:k"[..], false, false, true),
            (b"lockgate:events:*", true, false, true),
            (b"lockgate:*", true, true, true),
            (b"*", true, true, true),
            (b"lock*:0:k", true, true, true),
            (b"lockgate:events", true, true, false),
            (b"other:*", true, false, false),
        ] {
            let events = EventHub::new("n1".into(), 10);
            let mut guard = SubscriptionGuard::new(&events);
            guard.subscribe(name, is_pattern);
            let key = LockKey::new(2, b"a:b");
            events.emit_lock_event(&event(&key));
            let channels: Vec<Vec<u8>> = events
                .take_next_event(0)
                .map(|outgoing| outgoing.messages(&events).map(|(channel, _)| channel.into_owned()).collect())
                .unwrap_or_default();
            let mut expected: Vec<Vec<u8>> = Vec::new();
            expected.extend(all.then(|| b"lockgate:events".to_vec()));
            expected.extend(per_lock.then(|| b"lockgate:events:2:a:b".to_vec()));
            assert_eq!(channels, expected, "{}", name.escape_ascii());
        }
    }

    #[test]
    fn a_reconnected_subscriber_gets_recent_outage_events() {
        let events = EventHub::new("n1".into(), 10);
        let breaker = |state| SystemEvent::Breaker { upstream: "here:1", state, reason: "gone" };
        events.emit_system_event(&breaker("open"), 1000);
        events.emit_system_event(&SystemEvent::NodeUp { peer: "n2" }, 1000);
        events.emit_system_event(&breaker("half_open"), 40_000);
        assert_eq!(events.take_next_event(41_000), None);
        let mut guard = SubscriptionGuard::new(&events);
        guard.subscribe(b"lockgate:events", false);
        assert_eq!(events.take_next_event(41_000), None, "the upstream may not have the subscription yet");
        guard.confirm();
        let outgoing = events.take_next_event(41_000).expect("the newer one");
        assert!(outgoing.json.contains(r#""state":"half_open""#), "{outgoing:?}");
        assert_eq!(events.take_next_event(41_000), None);
    }

    #[test]
    fn overflowing_events_are_dropped_and_counted() {
        let events = EventHub::new("n1".into(), 3);
        events.set_remote_subscriber_mask(ChannelKind::All.mask_bit());
        let keys: Vec<LockKey> = (0..5u8).map(|number| LockKey::new(0, &[number])).collect();
        keys.iter().for_each(|key| events.emit_lock_event(&event(key)));
        let first = events.take_next_event(0).expect("an event");
        assert!(first.json.contains(r#""event":"dropped""#) && first.json.contains(r#""count":2"#), "{first:?}");
        let left: Vec<LockKey> =
            std::iter::from_fn(|| events.take_next_event(0)).filter_map(|outgoing| outgoing.key).collect();
        assert_eq!(left, keys[2..], "the newest stay");
        assert_eq!(events.dropped_count(), 2);
    }
}

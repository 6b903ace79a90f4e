//! Tracks event subscribers and buffers the events to publish. Without subscribers, an event costs only a few atomic loads.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use tokio::sync::Notify;

use super::attribution::Attribution;
use super::{By, Deed, Happened, Notice, WebhookOutbox, text};
use crate::audit::Audit;
use crate::domain::LockKey;

/// The channel of all events.
const ALL: &[u8] = b"lockgate:events";
/// The prefix of a single lock's channel, which is followed by `<db>:<key>`.
const OF_ONE: &[u8] = b"lockgate:events:";

/// Maximum number of circuit breaker events retained while there are no subscribers.
const OF_SERVERS_MAX: usize = 16;
/// How long a circuit breaker event is retained, in ms.
const OF_SERVERS_KEPT_MS: u64 = 30_000;

/// The kinds of event channel that a client can subscribe to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feed {
    /// The channel of all events.
    All,
    /// The channel of at least one individual lock.
    OfLocks,
}

impl Feed {
    const BOTH: [Feed; 2] = [Feed::All, Feed::OfLocks];

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// An event that is waiting to be published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingEvent {
    /// The lock that the event concerns; `None` for a system event.
    pub key: Option<LockKey>,
    /// The JSON object.
    pub text: String,
}

impl OutgoingEvent {
    /// The channels to publish this event on, limited to the kinds that have subscribers.
    pub fn channels(&self, events: &Events) -> impl Iterator<Item = Cow<'static, [u8]>> {
        let key = self.key.as_ref().filter(|_| events.is_heard_on(Feed::OfLocks));
        let of_one = key.map(|key| [OF_ONE, format!("{}:", key.db).as_bytes(), &key.name].concat());
        let of_all = events.is_heard_on(Feed::All).then_some(Cow::Borrowed(ALL));
        of_all.into_iter().chain(of_one.map(Cow::Owned))
    }
}

/// The audit log, with the lookups that identify the client and its address for each record.
struct Audited {
    audit: Arc<Audit>,
    attribution: Attribution,
    addresses: Box<dyn Fn(u64) -> Option<String> + Send + Sync>,
}

impl std::fmt::Debug for Audited {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.audit)
    }
}

/// The events that have not been published yet.
#[derive(Debug, Default)]
struct UnsentEvents {
    events: VecDeque<OutgoingEvent>,
    /// How many events were dropped before the oldest buffered one, and the time of the last drop.
    missing: Option<(u64, u64)>,
    /// Circuit breaker events, with their times, from while there were no subscribers. The outage that they report also disconnects the
    /// subscribers, which get them after reconnecting.
    of_servers: VecDeque<(u64, OutgoingEvent)>,
}

/// Distributes events to Pub/Sub subscribers, the webhook and the audit log.
#[derive(Debug)]
pub struct Events {
    node: Arc<str>,
    /// The number of subscribers on this node, indexed by [`ChannelKind`].
    here: [AtomicUsize; 2],
    /// The channel kinds that have subscribers on other nodes, one bit each.
    elsewhere: AtomicU8,
    /// Caches whether any node has a subscriber, so that the check is one atomic load.
    is_heard: AtomicBool,
    waiting: Mutex<UnsentEvents>,
    waiting_max: AtomicUsize,
    dropped: AtomicU64,
    audit: OnceLock<Audited>,
    webhook: OnceLock<WebhookOutbox>,
    /// Notified when there is an event to publish.
    pub has_more: Notify,
    /// Notified when the buffer is a quarter full, because waiting longer to batch events would risk dropping some.
    pub is_filling: Notify,
    /// Notified when this node's subscriptions have changed.
    pub has_changed: Notify,
    /// Notified when the first subscriber appears on any node, and when the audit log or the webhook is enabled.
    pub begins_to_be_heard: Notify,
}

impl Events {
    /// Creates the hub for `node`, which buffers at most `max_unsent` events.
    pub fn new(node: Arc<str>, waiting_max: usize) -> Arc<Events> {
        Arc::new(Events {
            node,
            here: Default::default(),
            elsewhere: AtomicU8::new(0),
            is_heard: AtomicBool::new(false),
            waiting: Mutex::default(),
            waiting_max: AtomicUsize::new(waiting_max),
            dropped: AtomicU64::new(0),
            audit: OnceLock::new(),
            webhook: OnceLock::new(),
            has_more: Notify::new(),
            is_filling: Notify::new(),
            has_changed: Notify::new(),
            begins_to_be_heard: Notify::new(),
        })
    }

    /// Whether any node has a subscriber.
    pub fn is_heard(&self) -> bool {
        self.is_heard.load(Ordering::Relaxed)
    }

    fn is_heard_on(&self, channel: Feed) -> bool {
        (self.mask_here() | self.elsewhere.load(Ordering::SeqCst)) & channel.bit() != 0
    }

    /// The channel kinds that have subscribers on this node, one bit per [`ChannelKind`].
    pub fn mask_here(&self) -> u8 {
        Feed::BOTH
            .into_iter()
            .filter(|channel| self.here[*channel as usize].load(Ordering::SeqCst) > 0)
            .fold(0, |mask, channel| mask | channel.bit())
    }

    /// Sets the channel kinds that have subscribers on other nodes.
    pub fn is_heard_elsewhere(&self, mask: u8) {
        self.elsewhere.store(mask, Ordering::SeqCst);
        self.looks_again();
    }

    fn looks_again(&self) {
        let is_heard = self.mask_here() | self.elsewhere.load(Ordering::SeqCst) != 0;
        if !self.is_heard.swap(is_heard, Ordering::SeqCst) && is_heard {
            self.begins_to_be_heard.notify_one();
        }
    }

    /// Starts writing events to `audit`. `addresses` returns the address of a client, given its ID.
    pub fn are_audited(&self, audit: Arc<Audit>, addresses: impl Fn(u64) -> Option<String> + Send + Sync + 'static) {
        let _ = self.audit.set(Audited { audit, attribution: Attribution::default(), addresses: Box::new(addresses) });
        self.begins_to_be_heard.notify_one();
    }

    /// The queue for `events.webhook`. Events are added to it from the first call on.
    pub fn webhook_outbox(&self) -> &WebhookOutbox {
        let outbox = self.webhook.get_or_init(|| WebhookOutbox::new(self.waiting_max.load(Ordering::Relaxed)));
        self.begins_to_be_heard.notify_one();
        outbox
    }

    fn post(&self, event: impl FnOnce() -> Option<String>) {
        if let Some(outbox) = self.webhook.get()
            && event().is_some_and(|event| outbox.push(event))
        {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The audit log, if it is enabled.
    pub fn audit(&self) -> Option<&Arc<Audit>> {
        self.audit.get().map(|audited| &audited.audit)
    }

    /// Whether events have any consumer: a subscriber, the audit log or the webhook.
    pub fn is_wanted(&self) -> bool {
        self.is_heard() || self.audit.get().is_some() || self.webhook.get().is_some()
    }

    /// Sends a lock event to the audit log, the webhook and the subscribers.
    pub fn happens(&self, happened: &Happened<'_>) {
        if let Some(Audited { audit, attribution, addresses }) = self.audit.get() {
            let (by, address) = attribution.of(happened, addresses).unzip();
            let happened = Happened { by: by.as_ref(), ..*happened };
            if let Some(text) = text::audited(&happened, &self.node, address.flatten().as_deref()) {
                audit.note(text);
            }
        }
        self.post(|| text::of(happened, &self.node));
        if self.is_heard()
            && let Some(text) = text::of(happened, &self.node)
        {
            self.send(OutgoingEvent { key: Some(happened.key.clone()), text }, happened.at_ms);
        }
    }

    /// Writes an event that only the audit log records.
    pub fn is_done(&self, deed: &Deed, by: &By, at_ms: u64) {
        if let Some(Audited { audit, addresses, .. }) = self.audit.get() {
            audit.note(deed.audited(by, addresses(by.session).as_deref(), &self.node, at_ms));
        }
    }

    /// Sends a system event to the webhook and the subscribers.
    pub fn tells(&self, notice: &Notice<'_>, at_ms: u64) {
        self.post(|| Some(text::of_notice(notice, &self.node, at_ms)));
        let is_of_server = matches!(notice, Notice::Breaker { .. });
        if !self.is_heard() && !is_of_server {
            return;
        }
        let outgoing = OutgoingEvent { key: None, text: text::of_notice(notice, &self.node, at_ms) };
        if self.is_heard() {
            return self.send(outgoing, at_ms);
        }
        let of_servers = &mut self.waiting().of_servers;
        if of_servers.len() == OF_SERVERS_MAX {
            of_servers.pop_front();
        }
        of_servers.push_back((at_ms, outgoing));
    }

    fn send(&self, outgoing: OutgoingEvent, at_ms: u64) {
        let mut waiting = self.waiting();
        if waiting.events.len() >= self.waiting_max.load(Ordering::Relaxed) {
            waiting.events.pop_front();
            waiting.missing = Some((waiting.missing.map_or(1, |(count, _)| count + 1), at_ms));
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        waiting.events.push_back(outgoing);
        let count = waiting.events.len();
        drop(waiting);
        if count >= self.waiting_max.load(Ordering::Relaxed) / 4 {
            self.is_filling.notify_one();
        }
        self.has_more.notify_one();
    }

    /// Takes the oldest unsent event. If events were dropped before it, a `dropped` event with their count is returned first.
    pub fn take(&self, now_ms: u64) -> Option<OutgoingEvent> {
        let mut waiting = self.waiting();
        if self.is_heard() {
            while let Some((at_ms, outgoing)) = waiting.of_servers.pop_front() {
                if now_ms.saturating_sub(at_ms) <= OF_SERVERS_KEPT_MS {
                    return Some(outgoing);
                }
            }
        }
        if let Some((count, at_ms)) = waiting.missing.take() {
            let text = text::of_notice(&Notice::Dropped { count }, &self.node, at_ms);
            return Some(OutgoingEvent { key: None, text });
        }
        waiting.events.pop_front()
    }

    fn waiting(&self) -> MutexGuard<'_, UnsentEvents> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many events were dropped because they arrived faster than they could be sent.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

/// One client's subscriptions to event channels. Dropping the guard removes them from the hub's counts.
#[derive(Debug)]
pub struct Ears {
    events: Arc<Events>,
    heard: [bool; 2],
}

impl Ears {
    /// Creates the guard for a client that has no subscriptions yet.
    pub fn of(events: &Arc<Events>) -> Ears {
        Ears { events: events.clone(), heard: [false; 2] }
    }

    /// Records a subscription to the channel `name`, or to the pattern `name` if `is_pattern`.
    pub fn subscribe(&mut self, name: &[u8], is_pattern: bool) {
        let (all, of_locks) = if is_pattern && literal_of(name) < name.len() {
            (literal_of(name) <= ALL.len() && may_match(name, ALL), may_match(name, OF_ONE))
        } else {
            (name == ALL, name.starts_with(OF_ONE))
        };
        for (channel, is_meant) in [(Feed::All, all), (Feed::OfLocks, of_locks)] {
            if is_meant && !std::mem::replace(&mut self.heard[channel as usize], true) {
                self.events.here[channel as usize].fetch_add(1, Ordering::SeqCst);
                self.events.looks_again();
                self.events.has_changed.notify_one();
            }
        }
    }
}

impl Drop for Ears {
    fn drop(&mut self) {
        let mut has_changed = false;
        for channel in Feed::BOTH {
            if self.heard[channel as usize] {
                self.events.here[channel as usize].fetch_sub(1, Ordering::SeqCst);
                has_changed = true;
            }
        }
        if has_changed {
            self.events.looks_again();
            self.events.has_changed.notify_one();
        }
    }
}

/// Whether the glob may match a name that begins with `start`. A false positive only wastes work, but a false negative would lose events,
/// so `false` is always exact.
fn may_match(glob: &[u8], start: &[u8]) -> bool {
    let common = literal_of(glob).min(start.len());
    glob[..common] == start[..common]
}

/// The length of the glob's literal prefix, up to the first special character.
fn literal_of(glob: &[u8]) -> usize {
    glob.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(glob.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::What;

    fn happened(key: &LockKey) -> Happened<'_> {
        Happened { what: What::Expired, key, owner: b"ann", fence: None, at_ms: 1, by: None }
    }

    #[test]
    fn nothing_is_kept_where_nobody_listens() {
        let events = Events::new("n1".into(), 10);
        let key = LockKey::new(0, b"k");
        events.happens(&happened(&key));
        assert_eq!(events.take(0), None);
        let mut ears = Ears::of(&events);
        ears.subscribe(b"news", false);
        ears.subscribe(b"lockgate:event", false);
        ears.subscribe(b"news:*", true);
        assert!(!events.is_heard());
        ears.subscribe(b"lockgate:events", false);
        events.happens(&happened(&key));
        let told = events.take(0).expect("an event");
        assert_eq!(told.channels(&events).collect::<Vec<_>>(), [b"lockgate:events".to_vec()]);
        drop(ears);
        events.happens(&happened(&key));
        assert_eq!((events.is_heard(), events.take(0)), (false, None));
    }

    #[test]
    fn each_lock_has_a_channel_of_its_own() {
        for (name, is_pattern, all, one) in [
            (&b"lockgate:events:0:k"[..], false, false, true),
            (b"lockgate:events:*", true, false, true),
            (b"lockgate:*", true, true, true),
            (b"*", true, true, true),
            (b"lock*:0:k", true, true, true),
            (b"lockgate:events", true, true, false),
            (b"other:*", true, false, false),
        ] {
            let events = Events::new("n1".into(), 10);
            let mut ears = Ears::of(&events);
            ears.subscribe(name, is_pattern);
            let key = LockKey::new(2, b"a:b");
            events.happens(&happened(&key));
            let channels: Vec<Vec<u8>> =
                events.take(0).map(|told| told.channels(&events).map(Cow::into_owned).collect()).unwrap_or_default();
            let mut wanted: Vec<Vec<u8>> = Vec::new();
            wanted.extend(all.then(|| b"lockgate:events".to_vec()));
            wanted.extend(one.then(|| b"lockgate:events:2:a:b".to_vec()));
            assert_eq!(channels, wanted, "{}", name.escape_ascii());
        }
    }

    #[test]
    fn who_was_cut_off_by_a_server_that_went_away_hears_of_it() {
        let events = Events::new("n1".into(), 10);
        let breaker = |state| Notice::Breaker { upstream: "here:1", state, why: "gone" };
        events.tells(&breaker("open"), 1000);
        events.tells(&Notice::NodeUp { peer: "n2" }, 1000);
        events.tells(&breaker("half_open"), 40_000);
        assert_eq!(events.take(41_000), None);
        let mut ears = Ears::of(&events);
        ears.subscribe(b"lockgate:events", false);
        let told = events.take(41_000).expect("the newer one");
        assert!(told.text.contains(r#""state":"half_open""#), "{told:?}");
        assert_eq!(events.take(41_000), None);
    }

    #[test]
    fn what_comes_faster_than_it_is_sent_is_dropped_and_counted() {
        let events = Events::new("n1".into(), 3);
        events.is_heard_elsewhere(Feed::All.bit());
        let keys: Vec<LockKey> = (0..5u8).map(|number| LockKey::new(0, &[number])).collect();
        keys.iter().for_each(|key| events.happens(&happened(key)));
        let first = events.take(0).expect("an event");
        assert!(first.text.contains(r#""event":"dropped""#) && first.text.contains(r#""count":2"#), "{first:?}");
        let left: Vec<LockKey> = std::iter::from_fn(|| events.take(0)).filter_map(|told| told.key).collect();
        assert_eq!(left, keys[2..], "the newest stay");
        assert_eq!(events.dropped(), 2);
    }
}

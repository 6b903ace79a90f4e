//! Watches a key whose waiters may sleep until a message arrives: finds out whether they have subscribed, and wakes them when the lock is
//! free. It acts as the user of a waiter, whose releases publish on the same channel.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_store::StoreError;
use lockgate_store::plain::call;
use lockgate_store::probe::ProbeRequest;
use lockgate_store::reply::Reply;
use lockgate_upstream::call::caller::LinkCaller;
use tokio::sync::Notify;

use super::key_state::{Contention, KeyEvent, Watch};
use super::keys::FairKeys;
use crate::admission::{LibraryAttempt, Stops};
use crate::logic::fair::wake_channel::{MessageLibrary, WakeChannel, fair_lock_channel};
use crate::logic::fair::{WaitStyle, WakeStep};

/// The key and its subscribers are read this often. Until somebody has subscribed, the interval grows from the first to the second.
const FIRST_CHECK_INTERVAL_MS: u64 = 2;
const CHECK_INTERVAL_MS: u64 = 1000;
/// How often the watcher looks whether a freeze or a restart guard has ended.
const STOP_CHECK_INTERVAL_MS: u64 = 100;
/// A waiter has subscribed within this time of its attempt.
const SUBSCRIBE_MS: u64 = 200;
/// How many waiters of Redisson's fair lock are looked for on their own channels.
const OWN_CHANNELS_MAX: usize = 16;
/// The share of its lease for which the port of Redisson is ordered under steady contention.
const PORT_ORDERED_PERCENT_OF_LEASE: u64 = 80;

/// Starts to watch `key` if its poller with `token`, which asks for `lease_ms`, may wait for a message.
pub(super) fn watch_waiters(fair: &Arc<FairKeys>, key: &LockKey, token: &[u8], lease_ms: u64, caller: &LinkCaller) {
    let Some(library) = MessageLibrary::of_token(token) else { return };
    let is_due = |contention: &Contention| contention.watch.is_due() && !contention.queue.pollers().is_empty();
    if fair.table.read_contention(key.cached_hash(), is_due) != Some(true) {
        return;
    }

    let watcher = Watcher {
        fair: fair.clone(),
        key: key.clone(),
        library,
        caller: caller.clone(),
        changed: Arc::default(),
        port_ordered_until: fair.node.clock.now().plus_ms(lease_ms / 100 * PORT_ORDERED_PERCENT_OF_LEASE),
    };
    let start = |contention: &mut Contention| {
        is_due(contention).then(|| contention.watch = Watch::Running(watcher.changed.clone())).is_some()
    };
    if update(fair, key, start) == Some(true) {
        tokio::task::spawn_local(watcher.run());
    }
}

/// Stops keeping the lock for Redisson's waiters if they have all unsubscribed.
pub(super) async fn check_subscribers(fair: &FairKeys, key: &LockKey, token: &[u8], caller: &LinkCaller) {
    let is_woken = || fair.table.read_contention(key.cached_hash(), Contention::is_woken) == Some(true);
    if MessageLibrary::of_token(token) == Some(MessageLibrary::Redisson) && is_woken() {
        let channels = MessageLibrary::Redisson.channels(&key.name).into_iter().map(|channel| channel.name).collect();
        if count_subscribers(fair, caller, channels).await.iter().all(|count| *count == 0) {
            update(fair, key, |contention| contention.queue.on_no_subscribers());
        }
    }
}

fn update<T>(fair: &FairKeys, key: &LockKey, change: impl FnOnce(&mut Contention) -> T) -> Option<T> {
    fair.update(key, |state| state.contention.as_deref_mut().map(change))
}

fn has_seen_shard_channel(fair: &FairKeys) -> bool {
    fair.table.has_seen_shard_channel.load(Ordering::Relaxed)
}

/// Sends `message` to the waiters on `channel`. In cluster mode, Redisson subscribes to the shard channel of that name.
pub async fn publish_wake_up(
    fair: &FairKeys,
    caller: &LinkCaller,
    channel: &[u8],
    message: &[u8],
) -> Result<(), StoreError> {
    if call(caller, &[b"PUBLISH", channel, message]).await? == Reply::Integer(0) && has_seen_shard_channel(fair) {
        // The user may lack this permission, and still be able to wake other waiters.
        let _ = call(caller, &[b"SPUBLISH", channel, message]).await;
    }
    Ok(())
}

/// The subscribers of each channel, or else of each shard channel. Empty if they cannot be counted.
async fn count_subscribers(fair: &FairKeys, caller: &LinkCaller, channels: Vec<Vec<u8>>) -> Vec<i64> {
    let count_with = async |subcommand: &[u8]| {
        let command: Vec<&[u8]> =
            [&b"PUBSUB"[..], subcommand].into_iter().chain(channels.iter().map(Vec::as_slice)).collect();
        let reply = call(caller, &command).await.ok()?;
        let count = |item: &Reply| if let Reply::Integer(count) = item { Some(*count) } else { None };
        Some(reply.as_array().unwrap_or_default().iter().filter_map(count).collect::<Vec<_>>())
    };
    match count_with(b"NUMSUB").await {
        Some(counts) if has_seen_shard_channel(fair) && counts.iter().all(|count| *count == 0) => {
            count_with(b"SHARDNUMSUB").await.unwrap_or(counts)
        }
        counts => counts.unwrap_or_default(),
    }
}

struct Watcher {
    fair: Arc<FairKeys>,
    key: LockKey,
    library: MessageLibrary,
    caller: LinkCaller,
    changed: Arc<Notify>,
    port_ordered_until: MonotonicTime,
}

impl Watcher {
    fn update<T>(&self, change: impl FnOnce(&mut Contention) -> T) -> Option<T> {
        let is_own = |contention: &Contention| contention.watch.is_run_by(&self.changed);
        self.fair.update_as(&self.key, Some(&self.changed), |state| {
            state.contention.as_deref_mut().filter(|contention| is_own(contention)).map(change)
        })
    }

    /// Returns when the key's state is gone, or has no more use for it.
    async fn run(self) {
        let mut channel = None;
        if self.library == MessageLibrary::Spring {
            channel = self.find_spring_channel().await;
            self.update(|contention| match channel {
                Some(_) => contention.queue.set_style(WaitStyle::Message),
                None => contention.watch = Watch::NotNeeded,
            });
        }
        let mut check_at = self.fair.node.clock.now();
        let mut interval_ms = FIRST_CHECK_INTERVAL_MS;
        loop {
            // A woken waiter would only be refused again, and could look as if it had left.
            while LibraryAttempt::new(&self.fair.node.store, &self.key, Stops::All).may_be_stopped() {
                self.fair.node.clock.sleep_ms(STOP_CHECK_INTERVAL_MS, None).await;
                let Some(()) = self.update(|_| ()) else { return };
            }
            let step = |contention: &mut Contention| {
                self.correct_style(contention);
                let is_unconfirmed = !contention.queue.style().is_woken();
                (
                    contention.queue.next_wake_step(self.fair.node.clock.now()),
                    is_unconfirmed && std::mem::take(&mut contention.has_new_poller),
                )
            };
            let Some((step, has_new_poller)) = self.update(step) else { return };
            if has_new_poller {
                check_at = self.fair.node.clock.now();
                interval_ms = FIRST_CHECK_INTERVAL_MS;
            }
            match (step, &channel) {
                (WakeStep::Wake, Some(WakeChannel { name, message })) => {
                    if publish_wake_up(&self.fair, &self.caller, name, message)
                        .await
                        .is_err_and(|error| error.is_permanent_refusal())
                    {
                        return;
                    }
                }
                _ if self.fair.node.clock.now() >= check_at => {
                    if self.library != MessageLibrary::Spring {
                        channel = self.find_redisson_channel().await.or(channel);
                    }
                    let is_confirmed = self.update(|contention| contention.queue.style().is_woken()) == Some(true);
                    interval_ms =
                        if is_confirmed { CHECK_INTERVAL_MS } else { (4 * interval_ms).min(CHECK_INTERVAL_MS) };
                    let left_ms = if is_confirmed { self.read_lease_ms().await } else { None };
                    check_at =
                        self.fair.node.clock.now().plus_ms(left_ms.map_or(interval_ms, |ms| interval_ms.min(ms + 1)));
                }
                (WakeStep::Wait(until), _) => self.wait(until.map_or(check_at, |until| until.min(check_at))).await,
                (WakeStep::Wake, None) => {}
            }
        }
    }

    /// Changes how the key's waiters are treated if their library calls for it.
    fn correct_style(&self, contention: &mut Contention) {
        match self.library {
            // The pattern has another subscriber, and these clients use the spin lock.
            MessageLibrary::Spring if contention.queue.has_regular_poller() => {
                contention.queue.set_style(WaitStyle::Timer);
                contention.watch = Watch::NotNeeded;
            }
            // The timer of each earlier sleep unsubscribes the client, so once a lock has been contended for a lease, any waiter can
            // miss messages. If the last one that gets them were refused, the lock would stand free.
            MessageLibrary::RedissonPort
                if self.fair.node.clock.now() >= self.port_ordered_until && contention.queue.style().is_woken() =>
            {
                contention.queue.set_style(WaitStyle::UnreliableMessage);
            }
            _ => {}
        }
    }

    async fn wait(&self, until: MonotonicTime) {
        tokio::select! {
            biased;
            () = self.changed.notified() => {}
            () = self.fair.node.clock.sleep_until(until) => {}
        }
    }

    /// Reads the key, which may have expired or been deleted directly on the upstream. The peers hear that its pollers still wait.
    async fn read_lease_ms(&self) -> Option<u64> {
        let sent_at = self.fair.node.clock.now();
        let key = ProbeRequest::new(&self.key.name, [], 0).run(&self.caller).await.ok();
        self.update(|contention| {
            if let Some(key) = &key {
                contention.queue.on_read(Some(key.into()), sent_at, self.fair.node.clock.now());
                contention.event = (!contention.queue.is_free()).then_some(KeyEvent::SeenHeld);
            }
            contention.announced_head = None;
        });
        key?.left_ms
    }

    /// A subscription to a pattern shows only in the reply to a `PUBLISH`. Spring ignores a message that is not the name of a lock.
    async fn find_spring_channel(&self) -> Option<WakeChannel> {
        call(&self.caller, &[b"PUBSUB", b"NUMPAT"]).await.ok().filter(|patterns| *patterns != Reply::Integer(0))?;
        let has_receivers = async |channel: WakeChannel| {
            matches!(call(&self.caller, &[b"PUBLISH", &channel.name, b""]).await, Ok(Reply::Integer(1..)))
                .then_some(channel)
        };
        join_all(self.library.channels(&self.key.name).into_iter().map(has_receivers))
            .await
            .into_iter()
            .flatten()
            .next()
    }

    async fn find_redisson_channel(&self) -> Option<WakeChannel> {
        let name = &self.key.name;
        let sent_at = self.fair.node.clock.now();
        let channels = self.library.channels(name);
        let own_channels = self.update(|contention| {
            let pollers = contention.queue.pollers().iter().take(OWN_CHANNELS_MAX);
            pollers.map(|poller| fair_lock_channel(name, &poller.token)).collect::<Vec<_>>()
        })?;
        let names = channels.iter().map(|channel| channel.name.clone()).chain(own_channels).collect();
        let counts = count_subscribers(&self.fair, &self.caller, names).await;
        let found = channels.into_iter().zip(&counts).find(|(_, count)| **count > 0).map(|(channel, _)| channel);
        let subscribed_by = MonotonicTime(sent_at.0.saturating_sub(SUBSCRIBE_MS * 1000));
        self.update(|Contention { queue, .. }| {
            if found.is_some() {
                return queue.set_style(if queue.style().is_woken() { queue.style() } else { WaitStyle::Message });
            }
            // The port has no subscription between a message and its next refusal.
            if self.library == MessageLibrary::Redisson {
                queue.on_no_subscribers();
            }
            let is_conclusive = self.library == MessageLibrary::Redisson || queue.held_since() < subscribed_by;
            if is_conclusive && !counts.is_empty() && counts.iter().all(|count| *count == 0) {
                queue.remove_silent(subscribed_by);
            }
        });
        found
    }
}

/// The next retry starts another watcher, with its own user.
impl Drop for Watcher {
    fn drop(&mut self) {
        self.update(|contention| {
            contention.watch = Watch::Due;
            contention.queue.set_style(WaitStyle::Unordered);
        });
    }
}

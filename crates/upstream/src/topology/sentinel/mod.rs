//! Follows the master that the Sentinels report. One worker polls each Sentinel: periodically, immediately after a failover event, and ten
//! times a second while the master is suspect. Changes of the combined result are published to all workers.

mod report;
mod sentinel_set;
mod vote;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::report::SentinelReport;
use self::sentinel_set::SentinelSet;
use super::master::Master;
use crate::connect::{ConnectError, ConnectOptions, Connector, HandshakeMode, Identity, LinkKey, open_connection};
use crate::link::watch::{WatchEvent, WatchLink};
use crate::links::LinkSettings;
use lockgate_config::url::{Address, Endpoint, Sentinels};
use lockgate_core::domain::Resp;
use lockgate_telemetry::panic_guard::restart_on_panic;

/// The normal polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval while the master may have changed.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A Sentinel that has not replied within this time counts as unreachable.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest pause before reconnecting to an unreachable Sentinel.
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The channels on which Sentinels announce the stages of a failover.
const CHANNELS: [&[u8]; 3] = [b"+switch-master", b"+selected-slave", b"+promoted-slave"];

/// Publishes the reported master on `master` until the future is dropped. `refresh_requested` is notified when links suspect that the
/// master has changed. Must run within a `LocalSet`.
pub async fn follow(
    sentinels: Sentinels,
    settings: LinkSettings,
    master: watch::Sender<Master>,
    refresh_requested: Arc<Notify>,
) {
    let sentinel_set = Rc::new(SentinelSet::new(sentinels, master));
    let mut pollers = JoinSet::new();
    loop {
        while let Some(address) = sentinel_set.take_new_sentinel() {
            let (sentinel_set, settings) = (sentinel_set.clone(), settings.clone());
            pollers.spawn_local(restart_on_panic("talking to a Sentinel", async move || {
                poll_sentinel(&sentinel_set, &address, &settings).await;
            }));
        }
        tokio::select! {
            () = refresh_requested.notified() => sentinel_set.mark_master_suspect(),
            () = sentinel_set.wait_for_new_sentinel() => {}
        }
    }
}

/// Asks the Sentinels for the master once, within `limit`. The error lists what each of them replied.
pub async fn find_master(sentinels: &Sentinels, connector: &Connector, limit: Duration) -> Result<Endpoint, String> {
    let (master_tx, mut master_rx) = watch::channel(unknown_master(sentinels));
    let settings = LinkSettings { connector: connector.clone(), ..LinkSettings::for_one_off_requests(limit) };
    let tasks = tokio::task::LocalSet::new();
    let refresh_requested = Arc::new(Notify::new());
    tasks.spawn_local(follow(sentinels.clone(), settings, master_tx, refresh_requested));
    let found = master_rx.wait_for(|master| matches!(master, Master::At(_)));
    let _ = tokio::time::timeout(limit, tasks.run_until(found)).await;
    match &*master_rx.borrow() {
        Master::Unknown(why) => Err(why.to_string()),
        master => Ok(master.endpoint(&sentinels.master)),
    }
}

/// The tag that matches a Sentinel's reply to its request.
enum SentinelReply {
    Subscription,
    Address,
    State,
    Replicas,
    Others,
}

async fn poll_sentinel(sentinel_set: &Rc<SentinelSet>, address: &Address, settings: &LinkSettings) {
    let mut pause = settings.retry_base;
    loop {
        let started_at = Instant::now();
        let why = match connect(sentinel_set.sentinels(), address, settings).await {
            Ok(link) => poll_until_lost(sentinel_set, address, link).await,
            Err(why) => why.to_string(),
        };
        sentinel_set.record_failure(address, &why);
        if sentinel_set.remove_if_obsolete(address) {
            return;
        }
        if started_at.elapsed() > RECONNECT_BACKOFF_MAX {
            pause = settings.retry_base;
        }
        tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        pause =
            (pause * 2).min(if sentinel_set.is_master_suspect() { FAST_POLL_INTERVAL } else { RECONNECT_BACKOFF_MAX });
    }
}

async fn connect(
    sentinels: &Sentinels,
    address: &Address,
    settings: &LinkSettings,
) -> Result<WatchLink<SentinelReply>, ConnectError> {
    let endpoint = sentinels.endpoint(address.clone());
    let identity = if endpoint.password.is_some() { Identity::Service } else { Identity::Anonymous };
    let key = LinkKey { identity, db: 0, resp: Resp::V3 };
    let limit = settings.connect_timeout.min(REPLY_TIMEOUT);
    let options = ConnectOptions::within(limit);
    let connected =
        open_connection(&endpoint, &key, HandshakeMode::Minimal, &settings.connector, options, settings.keepalive)
            .await?;
    Ok(WatchLink::new(connected))
}

/// Polls the Sentinel on `link` until the link is lost, and returns the reason.
async fn poll_until_lost(
    sentinel_set: &Rc<SentinelSet>,
    address: &Address,
    mut link: WatchLink<SentinelReply>,
) -> String {
    let name = sentinel_set.sentinels().name.clone();
    link.subscribe(&CHANNELS, SentinelReply::Subscription);
    loop {
        let polled_at = Instant::now();
        match tokio::time::timeout(REPLY_TIMEOUT, request_report(&mut link, &name)).await {
            Ok(Ok(report)) => sentinel_set.record_report(address, report),
            Ok(Err(why)) => return why,
            Err(_) => return format!("no answer within {REPLY_TIMEOUT:?}"),
        }
        loop {
            let every = if sentinel_set.is_master_suspect() { FAST_POLL_INTERVAL } else { POLL_INTERVAL };
            tokio::select! {
                event = link.recv() => match event {
                    Ok(WatchEvent::Message { payload, .. }) if mentions_master(&payload, &name) => break,
                    Ok(_) => {}
                    Err(why) => return why,
                },
                () = tokio::time::sleep_until(polled_at + every) => break,
                () = sentinel_set.wait_until_suspect() => {}
            }
        }
    }
}

async fn request_report(link: &mut WatchLink<SentinelReply>, name: &str) -> Result<SentinelReport, String> {
    let name_bytes = name.as_bytes();
    link.send(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", name_bytes], SentinelReply::Address);
    link.send(&[b"SENTINEL", b"MASTER", name_bytes], SentinelReply::State);
    link.send(&[b"SENTINEL", b"REPLICAS", name_bytes], SentinelReply::Replicas);
    link.send(&[b"SENTINEL", b"SENTINELS", name_bytes], SentinelReply::Others);
    let (mut address, mut state, mut replicas) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        match link.recv().await? {
            WatchEvent::Reply(SentinelReply::Address, reply) => address = reply.unwrap_or_default(),
            WatchEvent::Reply(SentinelReply::State, reply) => state = reply.unwrap_or_default(),
            WatchEvent::Reply(SentinelReply::Replicas, reply) => replicas = reply.unwrap_or_default(),
            WatchEvent::Reply(SentinelReply::Others, reply) => {
                return report::parse([&address, &state, &replicas, &reply.unwrap_or_default()], name);
            }
            // Events need no handling here, because a poll is already in progress.
            _ => {}
        }
    }
}

/// `+switch-master` starts with the master's name; the other events contain it as `@ name ip port`.
fn mentions_master(payload: &[u8], name: &str) -> bool {
    payload.split(|byte| *byte == b' ').any(|word| word == name.as_bytes())
}

/// The state before any Sentinel has replied.
pub fn unknown_master(sentinels: &Sentinels) -> Master {
    Master::Unknown(format!("no Sentinel has reported the master '{}' yet", sentinels.name).into())
}

//! Follows the master that the Sentinels report. One worker polls each Sentinel: periodically, immediately after a failover event, and ten
//! times a second while a failover is suspected. Each change of the master is published to all workers.
//!
//! While no majority of the Sentinels answers, `server_polls` asks the Redis servers, and `server_search` decides from their answers.

mod majority;
mod report;
mod sentinel_set;
mod server_polls;
mod server_report;
mod server_search;
mod vote;

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::watch::{self, Sender};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::report::{SentinelError, SentinelReport};
use self::sentinel_set::{SENTINEL_POLL_INTERVAL, SentinelSet};
use self::server_polls::ServerPolls;
use super::master::Master;
use crate::confirmation::MasterConfirmation;
use crate::connect::attempts::AttemptRace;
use crate::connect::{Connector, Identity, LinkKey};
use crate::link::watch::{WatchEvent, WatchLink};
use crate::links::LinkSettings;
use lockgate_config::url::{Address, Endpoint, Sentinels};
use lockgate_core::domain::Resp;
use lockgate_telemetry::panic_guard::restart_on_panic;

/// How often each Sentinel is polled while a failover is suspected.
const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A Sentinel that has not replied within this time counts as unreachable.
const SENTINEL_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The channels on which Sentinels announce the stages of a failover.
const FAILOVER_CHANNELS: [&[u8]; 3] = [b"+switch-master", b"+selected-slave", b"+promoted-slave"];
/// The `SENTINEL` subcommands of one poll, in the order that [`report::parse_sentinel_report`] expects.
const SENTINEL_QUERIES: [&[u8]; 4] = [b"GET-MASTER-ADDR-BY-NAME", b"MASTER", b"REPLICAS", b"SENTINELS"];

/// A connection to a Sentinel. Each reply is tagged with the index of its command in [`SENTINEL_QUERIES`].
type SentinelLink = WatchLink<Option<usize>>;

/// Polls the Sentinels and publishes their master on `master` until the future is dropped. Notifying `refresh` starts fast polling. Must
/// run within a `LocalSet`.
pub(crate) async fn follow_sentinels(
    sentinels: Sentinels,
    settings: LinkSettings,
    master: Sender<Master>,
    refresh: &Notify,
    confirmation: Arc<MasterConfirmation>,
) {
    let sentinel_set = Rc::new(SentinelSet::new(sentinels, master, confirmation.clone()));
    let mut pollers = JoinSet::new();
    let server_polls = Rc::new(ServerPolls {
        sentinel_set: sentinel_set.clone(),
        settings: settings.clone(),
        confirmation: confirmation.clone(),
    });
    pollers.spawn_local(restart_on_panic("looking for the master", async move || server_polls.clone().run().await));
    loop {
        for address in sentinel_set.awaiting_poller.take().into_iter().rev() {
            let sentinel_set = sentinel_set.clone();
            let settings = settings.clone();
            let confirmation = confirmation.clone();
            let poll = async move || poll_sentinel(&sentinel_set, &address, &settings, &confirmation).await;
            pollers.spawn_local(restart_on_panic("talking to a Sentinel", poll));
        }
        tokio::select! {
            biased;
            () = refresh.notified() => sentinel_set.mark_failover_suspected(),
            () = sentinel_set.sentinel_added.notified() => {}
        }
    }
}

/// The Sentinels name no master. It says what each of them has answered.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoMaster(pub String);

/// Asks the Sentinels for the master once, within `limit`. The error lists what each of them replied.
pub async fn find_master(sentinels: &Sentinels, connector: &Connector, limit: Duration) -> Result<Endpoint, NoMaster> {
    let (master_tx, mut master_rx) = watch::channel(initial_unknown_master(sentinels));
    let settings = LinkSettings { connector: connector.clone(), ..LinkSettings::for_one_off_requests(limit) };
    let tasks = tokio::task::LocalSet::new();
    let followed = sentinels.clone();
    tasks.spawn_local(
        async move { follow_sentinels(followed, settings, master_tx, &Notify::new(), Arc::default()).await },
    );
    let found = master_rx.wait_for(|master| matches!(master, Master::At(_)));
    let _ = tokio::time::timeout(limit, tasks.run_until(found)).await;
    match &*master_rx.borrow() {
        Master::Unknown(why) => Err(NoMaster(why.to_string())),
        master => Ok(master.endpoint(&sentinels.master_template)),
    }
}

async fn poll_sentinel(
    sentinel_set: &Rc<SentinelSet>,
    address: &Address,
    settings: &LinkSettings,
    confirmation: &MasterConfirmation,
) {
    let first_pause = settings.limit_to_check_interval(settings.backoff_base);
    let mut pause = first_pause;
    loop {
        let started_at = Instant::now();
        let Err(why) = poll_until_disconnected(sentinel_set, address, settings, confirmation).await;
        sentinel_set.record_failure(address, why);
        if sentinel_set.remove_if_obsolete(address) {
            return;
        }
        if started_at.elapsed() > RECONNECT_BACKOFF_MAX {
            pause = first_pause;
        }
        tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        let pause_max =
            if sentinel_set.is_failover_suspected() { FAILOVER_POLL_INTERVAL } else { RECONNECT_BACKOFF_MAX };
        pause = settings.limit_to_check_interval((pause * 2).min(pause_max));
    }
}

/// Connects to the Sentinel, and polls it until it fails to answer.
async fn poll_until_disconnected(
    sentinel_set: &SentinelSet,
    address: &Address,
    settings: &LinkSettings,
    confirmation: &MasterConfirmation,
) -> Result<Infallible, SentinelError> {
    let sentinels = &sentinel_set.url_config;
    let attempts = AttemptRace::new(settings.attempt_interval());
    let mut open_link = None;
    loop {
        let polled_at = Instant::now();
        let sent_at = confirmation.now();
        // If the open link has gone silent, a further attempt replaces it with a new one.
        let (link, report) = attempts.run(|| poll_once(open_link.take(), sentinels, address, settings)).await?;
        let link = open_link.insert(link);
        sentinel_set.record_report(address, report.clone());
        sentinel_set.count_confirmation(address, report, sent_at);
        loop {
            let every =
                if sentinel_set.is_failover_suspected() { FAILOVER_POLL_INTERVAL } else { SENTINEL_POLL_INTERVAL };
            let every = confirmation.poll_interval().map_or(every, |needed| needed.min(every));
            tokio::select! {
                biased;
                event = link.recv() => match event? {
                    WatchEvent::Message { payload, .. } if event_mentions_master(&payload, &sentinels.name) => break,
                    _ => {}
                },
                () = tokio::time::sleep_until(polled_at + settings.limit_to_check_interval(every)) => break,
                () = sentinel_set.fast_polling_started.notified() => {}
                () = confirmation.poll_requested() => break,
            }
        }
    }
}

/// Asks the Sentinel at `address` for its report, on `link` or else on a new connection.
async fn poll_once(
    link: Option<SentinelLink>,
    sentinels: &Sentinels,
    address: &Address,
    settings: &LinkSettings,
) -> Result<(SentinelLink, SentinelReport), SentinelError> {
    let mut link = match link {
        Some(link) => link,
        None => connect_and_subscribe(&sentinels.sentinel_endpoint(address.clone()), settings).await?,
    };
    let report =
        tokio::time::timeout(SENTINEL_REPLY_TIMEOUT, request_sentinel_report(&mut link, &sentinels.name)).await;
    Ok((link, report.map_err(|_| SentinelError::TimedOut(SENTINEL_REPLY_TIMEOUT))??))
}

async fn connect_and_subscribe(endpoint: &Endpoint, settings: &LinkSettings) -> Result<SentinelLink, SentinelError> {
    let identity = if endpoint.password.is_some() { Identity::Service } else { Identity::Anonymous };
    let key = LinkKey { identity, db: 0, resp: Resp::V3 };
    let limit = settings.connect_timeout.min(SENTINEL_REPLY_TIMEOUT);
    let connected = settings.connect_for_discovery(endpoint, &key, limit).await?;
    let mut link = WatchLink::new(connected);
    link.subscribe(&FAILOVER_CHANNELS, None);
    Ok(link)
}

async fn request_sentinel_report(link: &mut SentinelLink, name: &str) -> Result<SentinelReport, SentinelError> {
    for (index, query) in SENTINEL_QUERIES.iter().enumerate() {
        link.send(&[b"SENTINEL", query, name.as_bytes()], Some(index));
    }
    let mut replies: [Vec<u8>; SENTINEL_QUERIES.len()] = Default::default();
    loop {
        // Ignore failover events here: they only trigger a poll, and one is already in progress.
        let WatchEvent::Reply(Some(index), reply) = link.recv().await? else { continue };
        replies[index] = reply.unwrap_or_default();
        if index + 1 == SENTINEL_QUERIES.len() {
            return report::parse_sentinel_report(replies.each_ref().map(Vec::as_slice), name);
        }
    }
}

/// Whether a Sentinel event is about the master `name`. `+switch-master` starts with the name; other events contain `@ name ip port`.
fn event_mentions_master(payload: &[u8], name: &str) -> bool {
    payload.split(|byte| *byte == b' ').any(|word| word == name.as_bytes())
}

/// The value to publish as the master until a Sentinel has replied.
pub(crate) fn initial_unknown_master(sentinels: &Sentinels) -> Master {
    Master::Unknown(format!("no Sentinel has reported the master '{}' yet", sentinels.name).into())
}

//! Follows the master that the Sentinels report. One worker polls each Sentinel: periodically, immediately after a failover event, and ten
//! times a second while the master is suspect. Changes of the combined result are published to all workers.

mod answer;
mod council;
mod verdict;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::answer::SentinelAnswer;
use self::council::{Council, Seat};
use super::dial::{Connector, DialError, DialTerms, Greet, Identity, LinkKey, dial};
use super::links::LinkSettings;
use super::topology::Master;
use super::url::{Endpoint, Sentinels};
use super::watch::{Heard, WatchLink};
use crate::domain::Resp;
use crate::observe::fault::kept_up;

/// The normal polling interval.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The polling interval while the master may have changed.
const ASK_IN_DOUBT_EVERY: Duration = Duration::from_millis(100);
/// A Sentinel that has not replied within this time counts as unreachable.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Longest pause before reconnecting to an unreachable Sentinel.
const REDIAL_MAX: Duration = Duration::from_secs(1);

/// The channels on which Sentinels announce the stages of a failover.
const CHANNELS: [&[u8]; 3] = [b"+switch-master", b"+selected-slave", b"+promoted-slave"];

/// Publishes the reported master on `master` until the future is dropped. `refresh_requested` is notified when links suspect that the
/// master has changed. Must run within a `LocalSet`.
pub async fn follow(sentinels: Sentinels, settings: LinkSettings, master: watch::Sender<Master>, doubt: Arc<Notify>) {
    let council = Rc::new(Council::new(sentinels, master));
    let mut talks = JoinSet::new();
    loop {
        while let Some(seat) = council.take_new_seat() {
            let (council, settings) = (council.clone(), settings.clone());
            talks.spawn_local(kept_up("talking to a Sentinel", async move || {
                talk(&council, &seat, &settings).await;
            }));
        }
        tokio::select! {
            () = doubt.notified() => council.is_in_doubt(),
            () = council.has_new_seats() => {}
        }
    }
}

/// Asks the Sentinels for the master once, within `limit`. The error lists what each of them replied.
pub async fn find(sentinels: &Sentinels, connector: &Connector, limit: Duration) -> Result<Endpoint, String> {
    let (tell, mut told) = watch::channel(sentinels.nobody_yet());
    let settings = LinkSettings { connector: connector.clone(), ..LinkSettings::for_questions(limit) };
    let tasks = tokio::task::LocalSet::new();
    let doubt = Arc::new(Notify::new());
    let found = tasks.run_until(async {
        tokio::task::spawn_local(follow(sentinels.clone(), settings, tell, doubt));
        loop {
            if let Master::At(address) = &*told.borrow_and_update() {
                return Some(Endpoint { address: address.clone(), ..sentinels.master.clone() });
            }
            told.changed().await.ok()?;
        }
    });
    match tokio::time::timeout(limit, found).await {
        Ok(Some(endpoint)) => Ok(endpoint),
        _ => match &*told.borrow() {
            Master::Unknown(why) => Err(why.to_string()),
            Master::At(address) => Ok(Endpoint { address: address.clone(), ..sentinels.master.clone() }),
        },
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

async fn talk(council: &Rc<Council>, seat: &Seat, settings: &LinkSettings) {
    let mut pause = settings.retry_base;
    loop {
        let begun = Instant::now();
        let why = match connect(council.sentinels(), seat, settings).await {
            Ok(link) => converse(council, seat, link).await,
            Err(why) => why.to_string(),
        };
        council.is_silent(seat, &why);
        if council.dismisses(seat) {
            return;
        }
        if begun.elapsed() > REDIAL_MAX {
            pause = settings.retry_base;
        }
        tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        pause = (pause * 2).min(if council.doubts() { ASK_IN_DOUBT_EVERY } else { REDIAL_MAX });
    }
}

async fn connect(
    sentinels: &Sentinels,
    seat: &Seat,
    settings: &LinkSettings,
) -> Result<WatchLink<SentinelReply>, DialError> {
    let endpoint = sentinels.endpoint(seat.address.clone());
    let identity = if endpoint.password.is_some() { Identity::Service } else { Identity::Anonymous };
    let key = LinkKey { identity, db: 0, resp: Resp::V3 };
    let limit = settings.connect_timeout.min(ANSWER_MAX);
    let terms = DialTerms { connect: limit, answer: limit, masters_only: false };
    let dialled = dial(&endpoint, &key, Greet::Barely, &settings.connector, terms, settings.keepalive).await?;
    Ok(WatchLink::new(dialled))
}

/// Polls the Sentinel on `link` until the link is lost, and returns the reason.
async fn converse(council: &Rc<Council>, seat: &Seat, mut link: WatchLink<SentinelReply>) -> String {
    let name = council.sentinels().name.clone();
    link.subscribe(&CHANNELS, SentinelReply::Subscription);
    loop {
        let asked = Instant::now();
        match tokio::time::timeout(ANSWER_MAX, ask(&mut link, &name)).await {
            Ok(Ok(answer)) => council.has_answered(seat, answer),
            Ok(Err(why)) => return why,
            Err(_) => return format!("no answer within {ANSWER_MAX:?}"),
        }
        loop {
            let every = if council.doubts() { ASK_IN_DOUBT_EVERY } else { ASK_EVERY };
            tokio::select! {
                heard = link.hear() => match heard {
                    Ok(Heard::Message { payload, .. }) if is_about(&payload, &name) => break,
                    Ok(_) => {}
                    Err(why) => return why,
                },
                () = tokio::time::sleep_until(asked + every) => break,
                () = council.has_doubts() => {}
            }
        }
    }
}

async fn ask(link: &mut WatchLink<SentinelReply>, name: &str) -> Result<SentinelAnswer, String> {
    let name_bytes = name.as_bytes();
    link.send(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", name_bytes], SentinelReply::Address);
    link.send(&[b"SENTINEL", b"MASTER", name_bytes], SentinelReply::State);
    link.send(&[b"SENTINEL", b"REPLICAS", name_bytes], SentinelReply::Replicas);
    link.send(&[b"SENTINEL", b"SENTINELS", name_bytes], SentinelReply::Others);
    let (mut address, mut state, mut replicas) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        match link.hear().await? {
            Heard::Reply(SentinelReply::Address, reply) => address = reply.unwrap_or_default(),
            Heard::Reply(SentinelReply::State, reply) => state = reply.unwrap_or_default(),
            Heard::Reply(SentinelReply::Replicas, reply) => replicas = reply.unwrap_or_default(),
            Heard::Reply(SentinelReply::Others, reply) => {
                return answer::read([&address, &state, &replicas, &reply.unwrap_or_default()], name);
            }
            // Events need no handling here, because a poll is already in progress.
            _ => {}
        }
    }
}

/// `+switch-master` starts with the master's name; the other events contain it as `@ name ip port`.
fn is_about(payload: &[u8], name: &str) -> bool {
    payload.split(|byte| *byte == b' ').any(|word| word == name.as_bytes())
}

impl Sentinels {
    /// The state before any Sentinel has replied.
    pub fn nobody_yet(&self) -> Master {
        Master::Unknown(format!("no Sentinel has reported the master '{}' yet", self.name).into())
    }
}

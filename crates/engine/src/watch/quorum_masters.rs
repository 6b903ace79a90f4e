//! Keeps one link to each master of a quorum. The links carry the notices with which nodes take turns, so any master can deliver them, and
//! they show at once when a master stops.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use lockgate_core::domain::LockKey;
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_node::settings::LockSettings;
use lockgate_store::Store;
use lockgate_store::quorum::{LockKeySettings, TurnNotice};
use lockgate_upstream::connect::ConnectError;
use lockgate_upstream::link::LinkLost;
use lockgate_upstream::link::watch::{WatchEvent, WatchLink};
use lockgate_upstream::links::ServerLinks;
use lockgate_upstream::router::Router;
use tokio::time::{Instant, sleep, sleep_until};

/// Followed by the name of the node that a notice is for.
const TURN_CHANNEL_PREFIX: &str = "lockgate:turn:";
/// A link is closed if a request is unanswered for this long.
const PING_INTERVAL: Duration = Duration::from_secs(3);
const MIN_RECONNECT_PAUSE: Duration = Duration::from_millis(50);
const MAX_RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// How long a refusal is assumed to last, because every denied request adds to the server's ACL LOG.
const REFUSAL_PAUSE: Duration = Duration::from_secs(60);
/// How many notices are remembered, to recognize their copies from other masters.
const REMEMBERED_NOTICES: usize = 64;

/// Runs the links and the review of restart guards until dropped. Does nothing unless the upstream is a quorum.
pub async fn watch_quorum_masters(settings: &LockSettings, store: &Store, queues: &QueueDriver, router: &Rc<Router>) {
    if !router.is_quorum() {
        return std::future::pending().await;
    }
    let links = MasterLinks { store, queues, received: RefCell::default() };
    let masters = router.masters();
    let links = masters.iter().enumerate().map(|(index, master)| links.keep_connected(index, master));
    let lock_keys = LockKeySettings {
        is_rule_key: &|name| settings.lock_keys.matches(name),
        max_owner_bytes: &|| settings.live.owner_bytes_max(),
    };
    let review = store.guard_review().run(|db| router.service_caller(db), router.url_db(), lock_keys);
    join(join_all(links), review).await;
}

struct MasterLinks<'a> {
    store: &'a Store,
    queues: &'a QueueDriver,
    received: RefCell<VecDeque<Vec<u8>>>,
}

impl MasterLinks<'_> {
    async fn keep_connected(&self, index: usize, master: &ServerLinks) {
        let mut pause = MIN_RECONNECT_PAUSE;
        loop {
            let started_at = Instant::now();
            match master.connect_watch_link().await {
                Ok(link) => {
                    let Err(why) = self.serve(link).await;
                    tracing::debug!(upstream = %master.endpoint().address, %why, "a link to a quorum master was lost");
                    self.store.guard_review().on_connection_lost(index);
                }
                Err(ConnectError::Refused(line)) if is_denial(&line) => sleep(REFUSAL_PAUSE).await,
                Err(ConnectError::Refused(_)) => {}
                Err(ConnectError::Unreachable(_)) => self.store.guard_review().on_connection_lost(index),
            }
            let has_lasted = started_at.elapsed() > MAX_RECONNECT_PAUSE;
            pause = if has_lasted { MIN_RECONNECT_PAUSE } else { (pause * 2).min(MAX_RECONNECT_PAUSE) };
            sleep(pause).await;
        }
    }

    /// Publishes and receives notices until the link is lost. Each request is tagged with whether it needs the permission for channels.
    async fn serve(&self, mut link: WatchLink<bool>) -> Result<Infallible, LinkLost> {
        let channel = turn_channel(self.store.node());
        let mut notices = self.store.turn_notices();
        let mut ping_at = Instant::now() + PING_INTERVAL;
        // Set while the master refuses the channels: when to try again.
        let mut retry_at = None;
        link.send(&[b"CLIENT", b"SETNAME", b"lockgate-turns"], false);
        link.subscribe(&[channel.as_bytes()], true);
        loop {
            tokio::select! {
                biased;
                event = link.recv() => match event? {
                    WatchEvent::Message { payload, .. } => self.on_notice(payload),
                    WatchEvent::Reply(true, Some(reply)) if reply.starts_with(b"-") => {
                        retry_at = Some(Instant::now() + if is_denial(&reply) { REFUSAL_PAUSE } else { Duration::ZERO });
                    }
                    _ => {}
                },
                () = sleep_until(ping_at) => {
                    if link.oldest_pending_since().is_some_and(|since| since.elapsed() > PING_INTERVAL) {
                        return Err(LinkLost::Silent);
                    }
                    ping_at = Instant::now() + PING_INTERVAL;
                    match retry_at.take_if(|at| *at <= Instant::now()) {
                        Some(_) => link.subscribe(&[channel.as_bytes()], true),
                        None => link.send(&[b"PING"], false),
                    }
                }
                notice = notices.recv() => {
                    if let (Ok(notice), None) = (notice, retry_at) {
                        link.send(&[b"PUBLISH", turn_channel(&notice.node).as_bytes(), &encode_notice(&notice)], true);
                    }
                }
            }
        }
    }

    /// Notices are not signed: a forged one only causes a check of the key.
    fn on_notice(&self, payload: Vec<u8>) {
        let mut received = self.received.borrow_mut();
        let Some(key) = parse_notice(&payload).filter(|_| !received.contains(&payload)) else { return };
        received.truncate(REMEMBERED_NOTICES - 1);
        received.push_front(payload);
        self.queues.recheck_freed_key(&key);
    }
}

fn is_denial(reply: &[u8]) -> bool {
    [&b"-NOPERM"[..], b"-NOAUTH", b"-WRONGPASS"].iter().any(|code| reply.starts_with(code))
}

fn turn_channel(node: &str) -> String {
    [TURN_CHANNEL_PREFIX, node].concat()
}

fn encode_notice(TurnNotice { key, at_us, .. }: &TurnNotice) -> Vec<u8> {
    [format!("{at_us} {} ", key.db).as_bytes(), &key.name].concat()
}

fn parse_notice(payload: &[u8]) -> Option<LockKey> {
    let mut fields = payload.splitn(3, |byte| *byte == b' ').skip(1);
    let db = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    Some(LockKey::new(db, fields.next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notice_names_any_key() {
        let key = LockKey::new(3, b"a b\xff ");
        let payload = encode_notice(&TurnNotice { node: "n".into(), key: key.clone(), at_us: 7 });
        assert_eq!(parse_notice(&payload), Some(key));
        assert_eq!([&b""[..], b"7 3", b"7 x key"].map(parse_notice), [None, None, None]);
    }
}

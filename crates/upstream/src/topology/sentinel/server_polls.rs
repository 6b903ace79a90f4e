//! Polls the master and its replicas while no majority of the Sentinels answers, each on a connection of its own.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::sentinel_set::{SENTINEL_POLL_INTERVAL, SentinelSet};
use super::server_report::{HELLO_CHANNEL, ServerReport, parse_hello};
use crate::ReplicationInfo;
use crate::confirmation::MasterConfirmation;
use crate::connect::attempts::AttemptRace;
use crate::connect::{ConnectError, LinkKey};
use crate::link::watch::{WatchEvent, WatchLink};
use crate::links::LinkSettings;
use crate::wire::denial_line;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::Resp;
use lockgate_telemetry::panic_guard::restart_on_panic;

/// A connection that is silent for this long is replaced.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// A shorter interval would mistake a busy machine for an outage.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// A connection to a server. The tag says whether the command is `INFO`.
type ServerLink = WatchLink<bool>;

pub(super) struct ServerPolls {
    pub sentinel_set: Rc<SentinelSet>,
    pub settings: LinkSettings,
    pub confirmation: Arc<MasterConfirmation>,
}

impl ServerPolls {
    /// Starts and ends the search as the Sentinels fall silent and return, until dropped.
    ///
    /// The check interval is a quarter of `failover.grace` at most. If the Sentinels fall silent just as they promote a replica, the search
    /// starts within one and a half intervals, and gives up on the old master within another half.
    pub async fn run(self: Rc<Self>) {
        let silence_ms = u64::try_from(self.check_interval().as_millis() * 3 / 2).unwrap_or(u64::MAX);
        let mut tasks = JoinSet::new();
        let mut polled = Vec::new();
        loop {
            let now = self.confirmation.now();
            let silent_at = self.sentinel_set.majority_at().unwrap_or(now).plus_ms(silence_ms);
            if now < silent_at {
                self.sentinel_set.end_search();
            } else {
                self.sentinel_set.begin_search();
            }
            let servers = self.sentinel_set.searched_servers();
            if servers.is_empty() {
                tasks.shutdown().await;
            }
            for address in servers.iter().filter(|address| !polled.contains(*address)) {
                let polls = self.clone();
                let address = address.clone();
                tasks.spawn_local(restart_on_panic("looking for the master", async move || {
                    polls.poll_server(&address).await
                }));
            }
            polled = servers;
            sleep(match polled.is_empty() && now < silent_at {
                true => Duration::from_micros(silent_at.micros_since(now)),
                false => self.poll_interval(),
            })
            .await;
        }
    }

    /// The longest pause between two polls of a Sentinel.
    fn check_interval(&self) -> Duration {
        self.settings.limit_to_check_interval(SENTINEL_POLL_INTERVAL).max(CHECK_INTERVAL_MIN)
    }

    fn poll_interval(&self) -> Duration {
        self.check_interval() / 3
    }

    async fn poll_server(&self, address: &Address) {
        loop {
            let started_at = Instant::now();
            let Err(why) = self.poll_until_disconnected(address).await;
            let is_denied = matches!(&why, ConnectError::Refused(line) if denial_line(line).is_some());
            tracing::debug!(server = %address, %why, "a server does not say who the master is");
            self.record_report(address, if is_denied { ServerReport::Denied } else { ServerReport::Silent });
            sleep_until(started_at + self.poll_interval()).await;
        }
    }

    async fn poll_until_disconnected(&self, address: &Address) -> Result<Infallible, ConnectError> {
        let attempts = AttemptRace::new(self.settings.attempt_interval());
        let mut open_link = None;
        loop {
            let polled_at = Instant::now();
            // If the open link has gone silent, a further attempt replaces it with a new one.
            let poll = attempts.run(|| self.poll_once(open_link.take(), address));
            let report_silence = async {
                sleep(self.check_interval() / 2).await;
                self.record_report(address, ServerReport::Silent);
                std::future::pending().await
            };
            let (link, report) = tokio::select! {
                biased;
                answer = poll => answer?,
                never = report_silence => never,
            };
            self.record_report(address, report);
            let link = open_link.insert(link);
            while let Ok(event) = tokio::time::timeout_at(polled_at + self.poll_interval(), link.recv()).await {
                self.record_hello(&event.map_err(unreachable_error)?);
            }
        }
    }

    /// Asks the server for its role, on `link` or else on a new connection.
    async fn poll_once(
        &self,
        link: Option<ServerLink>,
        address: &Address,
    ) -> Result<(ServerLink, ServerReport), ConnectError> {
        let mut link = match link {
            Some(link) => link,
            None => self.connect_and_subscribe(address).await?,
        };
        link.send(ReplicationInfo::COMMAND, true);
        let reply = async {
            loop {
                match link.recv().await.map_err(unreachable_error)? {
                    WatchEvent::Reply(true, reply) => return Ok(ServerReport::parse(&reply.unwrap_or_default())),
                    event => self.record_hello(&event),
                }
            }
        };
        let report: Result<_, ConnectError> =
            timeout(REPLY_TIMEOUT, reply).await.map_err(|elapsed| unreachable_error(elapsed.to_string()))?;
        Ok((link, report?))
    }

    async fn connect_and_subscribe(&self, address: &Address) -> Result<ServerLink, ConnectError> {
        let endpoint = Endpoint { address: address.clone(), ..self.sentinel_set.url_config.master_template.clone() };
        let key = LinkKey { resp: Resp::V3, ..LinkKey::for_service_user(0) };
        let limit = self.settings.connect_timeout.max(REPLY_TIMEOUT);
        let mut link = WatchLink::new(self.settings.connect_for_discovery(&endpoint, &key, limit).await?);
        // If the channel is denied, the roles have to suffice.
        link.subscribe(&[HELLO_CHANNEL], false);
        Ok(link)
    }

    fn record_report(&self, address: &Address, report: ServerReport) {
        self.sentinel_set.update_search(|search| search.record_server_report(address, report));
    }

    fn record_hello(&self, event: &WatchEvent<bool>) {
        if let WatchEvent::Message { payload, .. } = event
            && let Some(vote) = parse_hello(payload, &self.sentinel_set.url_config.name)
        {
            self.sentinel_set.update_search(|search| search.record_hello(vote));
        }
    }
}

fn unreachable_error(why: impl ToString) -> ConnectError {
    ConnectError::Unreachable(why.to_string().into())
}

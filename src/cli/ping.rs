//! `lockgate ping`: checks that a running Lockgate and its upstream reply, and that the upstream is usable for locks.

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::client::{Client, ServerPlace};
use super::outage::{UPSTREAM_DOWN, is_unanswered};
use super::{FAILURE, print, refuse};
use crate::config::{self, Sources};
use crate::protocol::frame::{Value, decode};
use crate::text::print_error;
use crate::tls::ClientTls;
use crate::upstream::cluster::Seeds;
use crate::upstream::dial::Connector;
use crate::upstream::misfit::{Misfit, examine, examine_cluster_node};
use crate::upstream::sentinel;
use crate::upstream::url::{Address, Endpoint, Upstream};

/// How long after a failed `PING` the node may take to give the reason. Probes allow a second more than `--timeout`.
const REASON_MAX: Duration = Duration::from_millis(300);

/// The result of checking the configured upstream over a direct connection.
enum UpstreamCheck {
    Passed,
    /// No reply, for this reason. The node may still reach the upstream, for example through a cluster node that is not in the URL.
    Unreachable(String),
    /// The node cannot grant locks, for this reason, even if it answers `PING`.
    Unusable(String),
}

/// Checks the node of this configuration and its upstream, within `timeout` in total.
pub(super) fn ping(sources: &Sources, timeout: Duration) -> ExitCode {
    let config = match config::load(sources) {
        Ok(loaded) => loaded.config,
        Err(problems) => return refuse(&problems),
    };
    let connector = match ClientTls::for_upstream(&config) {
        Ok(tls) => Connector::with_tls(tls),
        Err(error) => return finish(Err(error.to_string())),
    };
    let place = ServerPlace { endpoint: Endpoint::at(reachable(config.listen)), tls: None };
    let deadline = Instant::now() + timeout;
    if let Err(why) = check_node(&place, timeout) {
        return finish(Err(why));
    }
    let (reply, upstream) = std::thread::scope(|scope| {
        let upstream = scope.spawn(|| check_upstream(&config.upstream, &connector, left(deadline)));
        let reply = place.open(left(deadline)).and_then(|mut client| call(&mut client, b"PING", deadline));
        (reply.map(|reply| line_of(&reply)), upstream.join().unwrap_or(UpstreamCheck::Passed))
    });
    finish(match (reply, upstream) {
        (_, UpstreamCheck::Unusable(why)) => Err(format!("{place}: Lockgate answers, but {why}")),
        (Ok(reply), _) if reply == "+PONG" => Ok(reply),
        (Ok(reply), _) if !reply.starts_with("-NOAUTH") && !reply.starts_with("-UNAVAILABLE") => {
            Err(format!("{place} answered: {reply}"))
        }
        // A node with its own users sends NOAUTH without asking the upstream.
        (_, UpstreamCheck::Unreachable(why)) => Err(format!("{place}: {UPSTREAM_DOWN}: {why}")),
        (Ok(reply), UpstreamCheck::Passed) if reply.starts_with("-NOAUTH") => Ok(reply),
        (Ok(reply), UpstreamCheck::Passed) => Err(failure(&place, &io::Error::other(reply))),
        (Err(error), UpstreamCheck::Passed) => Err(failure(&place, &error)),
    })
}

/// Pings the given Lockgate as an authenticated client. With `is_strict`, its upstream must also be healthy.
pub(super) fn ping_place(place: &ServerPlace, timeout: Duration, is_strict: bool) -> ExitCode {
    let deadline = Instant::now() + timeout;
    let exchange = || {
        let mut client = place.connect(left(deadline))?;
        // Health comes first: during an outage PING gets no reply that explains it.
        if is_strict && let Some(trouble) = trouble_in(&call(&mut client, b"LOCK.HEALTH", deadline)?) {
            return Err(io::Error::other(trouble));
        }
        let reply = line_of(&call(&mut client, b"PING", deadline)?);
        if reply.starts_with('-') { Err(io::Error::other(reply)) } else { Ok(reply) }
    };
    finish(check_node(place, timeout).and_then(|()| exchange().map_err(|error| failure(place, &error))))
}

/// `--live`: checks only the node, for probes that restart it.
pub(super) fn ping_live(place: &ServerPlace, timeout: Duration) -> ExitCode {
    finish(check_node(place, timeout).map(|()| "+OK".to_owned()))
}

fn finish(outcome: Result<String, String>) -> ExitCode {
    match outcome {
        Ok(reply) => print(&format!("{reply}\n")),
        Err(why) => {
            print_error(why);
            ExitCode::from(FAILURE)
        }
    }
}

fn check_node(place: &ServerPlace, timeout: Duration) -> Result<(), String> {
    place.check_alive(timeout).map_err(|error| format!("{place} does not answer: {error}"))
}

/// The message for a failed exchange with a node that has passed [`check_node`].
fn failure(place: &ServerPlace, error: &io::Error) -> String {
    let text = error.to_string();
    if is_unanswered(error) {
        let why = reason_from_node(place).unwrap_or_else(|| format!("PING got no reply ({text})"));
        format!("{place}: {UPSTREAM_DOWN}: {why}")
    } else if text.trim_start_matches('-').starts_with("UNAVAILABLE") && !text.contains("shutting down") {
        format!("{place}: {UPSTREAM_DOWN}: {text}")
    } else if text.starts_with("health is") {
        format!("{place}: Lockgate answers, but {text}")
    } else {
        format!("{place}: {text}")
    }
}

/// What `LOCK.HEALTH` reports, if a client without a password may run it.
fn reason_from_node(place: &ServerPlace) -> Option<String> {
    let deadline = Instant::now() + REASON_MAX;
    let reply = call(&mut place.open(REASON_MAX).ok()?, b"LOCK.HEALTH", deadline).ok()?;
    trouble_in(&reply).filter(|_| !reply.starts_with(b"-"))
}

fn call(client: &mut Client, command: &[u8], deadline: Instant) -> io::Result<Vec<u8>> {
    client.send(&[command])?;
    client.reply(deadline)
}

/// The time until `deadline`. Never zero, which sockets reject as a timeout.
fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

fn line_of(reply: &[u8]) -> String {
    String::from_utf8_lossy(reply).trim_end().to_owned()
}

/// The problem that a `LOCK.HEALTH` reply reports, or `None` if the status is ok.
pub(super) fn trouble_in(reply: &[u8]) -> Option<String> {
    let text = |value: &Value<'_>| value.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned());
    let Ok(health) = decode(reply) else { return Some("invalid reply to LOCK.HEALTH".to_owned()) };
    let Some(status) = health.get("status").and_then(text) else { return Some(line_of(reply)) };
    if status == "ok" {
        return None;
    }
    let reasons = health.get("reasons").and_then(Value::as_array).unwrap_or_default();
    let says: Vec<String> = reasons.iter().filter_map(|reason| text(reason.get("says")?)).collect();
    Some(format!("health is {status}: {}", says.join("; ")))
}

/// Examines the upstream as Lockgate itself would, within `timeout` in total.
fn check_upstream(upstream: &Upstream, connector: &Connector, limit: Duration) -> UpstreamCheck {
    let deadline = Instant::now() + limit;
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return UpstreamCheck::Passed;
    };
    let found = runtime.block_on(async {
        match upstream {
            Upstream::Embedded => UpstreamCheck::Passed,
            Upstream::Standalone(endpoint) => examine(endpoint, connector, limit).await.into(),
            Upstream::Sentinel(sentinels) => match sentinel::find(sentinels, connector, limit).await {
                Ok(endpoint) => examine(&endpoint, connector, left(deadline)).await.into(),
                Err(why) => UpstreamCheck::Unusable(format!("its upstream does not: {}", Misfit::Nobody(why))),
            },
            Upstream::Quorum(members) => check_quorum(&members.endpoints, connector, limit).await,
            Upstream::Cluster(seeds) => check_cluster(seeds, connector, limit).await,
        }
    });
    // Dropping the runtime would wait for a name lookup that hangs.
    runtime.shutdown_background();
    found
}

/// Any one master answers `PING` for a quorum, so the majority is counted here.
async fn check_quorum(masters: &[Endpoint], connector: &Connector, limit: Duration) -> UpstreamCheck {
    let mut unreachable = Vec::new();
    for found in join_all(masters.iter().map(|master| examine(master, connector, limit))).await {
        match found {
            Ok(None) => {}
            Ok(Some(misfit)) => return UpstreamCheck::Unusable(misfit.to_string()),
            Err(why) => unreachable.push(why),
        }
    }
    let (up, all) = (masters.len() - unreachable.len(), masters.len());
    if up * 2 > all {
        return UpstreamCheck::Passed;
    }
    let why = unreachable.join("; ");
    UpstreamCheck::Unusable(format!("its upstream does not: only {up} of {all} quorum masters reply ({why})"))
}

/// The first node of the URL that replies decides.
async fn check_cluster(seeds: &Seeds, connector: &Connector, limit: Duration) -> UpstreamCheck {
    let check = async |address: &Address| {
        examine_cluster_node(&Endpoint { address: address.clone(), ..seeds.like.clone() }, connector, limit).await
    };
    let mut checks: FuturesUnordered<_> = seeds.addresses.iter().map(&check).collect();
    let mut unreachable = Vec::new();
    while let Some(found) = checks.next().await {
        match found {
            Ok(misfit) => return Ok(misfit).into(),
            Err(why) => unreachable.push(why),
        }
    }
    UpstreamCheck::Unreachable(unreachable.join("; "))
}

impl From<Result<Option<Misfit>, String>> for UpstreamCheck {
    fn from(examined: Result<Option<Misfit>, String>) -> Self {
        match examined {
            Ok(None) => UpstreamCheck::Passed,
            Ok(Some(misfit)) => UpstreamCheck::Unusable(misfit.to_string()),
            Err(why) => UpstreamCheck::Unreachable(why),
        }
    }
}

/// Replaces a wildcard listen address with the loopback address, so that it can be connected to.
pub(super) fn reachable(listen: Address) -> Address {
    match listen {
        Address::Tcp { host, port } if host == "0.0.0.0" => Address::Tcp { host: "127.0.0.1".to_owned(), port },
        Address::Tcp { host, port } if host == "::" => Address::Tcp { host: "::1".to_owned(), port },
        other => other,
    }
}

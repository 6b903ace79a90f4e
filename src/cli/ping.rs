//! `lockgate ping`: checks that a running Lockgate and its upstream reply, and that the upstream is usable for locks.

use std::io;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use redis::Value;

use super::client::outage::{UPSTREAM_DOWN_MESSAGE, is_outage_reply, is_timeout_or_disconnect};
use super::client::{ServerTarget, ValueExt, error_text, lossy_text, reply_text};
use lockgate_config::Config;
use lockgate_config::url::{Address, ClusterSeeds, Endpoint, Upstream};
use lockgate_tls::ClientTls;
use lockgate_upstream::connect::Connector;
use lockgate_upstream::connect::incompatibility::{
    CompatibilityResult, Incompatibility, check_cluster_node, check_compatibility,
};
use lockgate_upstream::topology::sentinel;

/// Timeout for the `LOCK.HEALTH` query that explains a failed `PING`. It must fit in the extra second that health probes allow.
const HEALTH_QUERY_TIMEOUT: Duration = Duration::from_millis(300);

/// The result of checking the configured upstream over a direct connection.
enum UpstreamCheck {
    Passed,
    /// The upstream did not reply; holds the reason. Lockgate may still reach it, for example through a cluster node not in the URL.
    Unreachable(String),
    /// Lockgate cannot grant locks on this upstream, even if `PING` succeeds. Holds the reason.
    Unusable(String),
}

/// Pings the configured Lockgate and checks its upstream directly, within `timeout` in total. Returns Lockgate's reply.
pub(super) fn ping_with_upstream(config: Config, timeout: Duration) -> anyhow::Result<String> {
    let connector = Connector::with_tls(ClientTls::load_for_upstream(&config)?);
    let server = ServerTarget { endpoint: Endpoint::from_address(wildcard_to_loopback(config.listen)), tls: None };
    let deadline = Instant::now() + timeout;
    check_lockgate_alive(&server, timeout)?;
    let (reply, upstream) = std::thread::scope(|scope| {
        let upstream = scope.spawn(|| check_upstream(&config.upstream, &connector, time_left(deadline)));
        let reply = server
            .connect_without_handshake(time_left(deadline))
            .and_then(|mut client| client.call_until(&[b"PING"], deadline));
        let upstream =
            upstream.join().unwrap_or_else(|_| UpstreamCheck::Unreachable("its check has failed".to_owned()));
        (reply.map(|reply| reply_text(&reply)), upstream)
    });
    match (reply, upstream) {
        (_, UpstreamCheck::Unusable(reason)) => Err(anyhow!("{server}: Lockgate answers, but {reason}")),
        (Ok(reply), _) if reply == "+PONG" => Ok(reply),
        (Ok(reply), _) if !reply.starts_with("-NOAUTH") && !reply.starts_with("-UNAVAILABLE") => {
            Err(anyhow!("{server} answered: {reply}"))
        }
        // Checked before accepting NOAUTH, because a Lockgate with its own ACL users sends NOAUTH even while the upstream is down.
        (_, UpstreamCheck::Unreachable(reason)) => Err(anyhow!("{server}: {UPSTREAM_DOWN_MESSAGE}: {reason}")),
        (Ok(reply), UpstreamCheck::Passed) if reply.starts_with("-NOAUTH") => Ok(reply),
        (Ok(reply), UpstreamCheck::Passed) => Err(ping_failure(&server, &io::Error::other(reply))),
        (Err(error), UpstreamCheck::Passed) => Err(ping_failure(&server, &error)),
    }
}

/// Pings the given Lockgate as an authenticated client. With `is_strict`, its upstream must also be healthy.
pub(super) fn ping_server(server: &ServerTarget, timeout: Duration, is_strict: bool) -> anyhow::Result<String> {
    let deadline = Instant::now() + timeout;
    let exchange = || {
        let mut client = server.connect(time_left(deadline))?;
        // Sends `LOCK.HEALTH` first, because it explains an upstream outage, whereas `PING` would just get no reply.
        if is_strict && let Some(problem) = parse_health_problem(&client.call_until(&[b"LOCK.HEALTH"], deadline)?) {
            return Err(io::Error::other(problem));
        }
        let reply = reply_text(&client.call_until(&[b"PING"], deadline)?);
        if reply.starts_with('-') { Err(io::Error::other(reply)) } else { Ok(reply) }
    };
    check_lockgate_alive(server, timeout)?;
    exchange().map_err(|error| ping_failure(server, &error))
}

/// Checks that the Lockgate process replies, regardless of its upstream.
pub(super) fn check_lockgate_alive(server: &ServerTarget, timeout: Duration) -> anyhow::Result<()> {
    server.check_alive(timeout).map_err(|error| anyhow!("{server} does not answer: {error}"))
}

/// Formats the error of a failed ping, for a Lockgate process that is known to be alive.
fn ping_failure(server: &ServerTarget, error: &io::Error) -> anyhow::Error {
    let text = error.to_string();
    if is_timeout_or_disconnect(error) {
        let reason = query_health_problem(server).unwrap_or_else(|| format!("PING got no reply ({text})"));
        anyhow!("{server}: {UPSTREAM_DOWN_MESSAGE}: {reason}")
    } else if is_outage_reply(&text) {
        anyhow!("{server}: {UPSTREAM_DOWN_MESSAGE}: {text}")
    } else if text.starts_with("health is") {
        anyhow!("{server}: Lockgate answers, but {text}")
    } else {
        anyhow!(server.explain_error(error))
    }
}

/// Asks Lockgate what is wrong with `LOCK.HEALTH`. Returns `None` if it is healthy, does not reply or requires a password.
fn query_health_problem(server: &ServerTarget) -> Option<String> {
    let deadline = Instant::now() + HEALTH_QUERY_TIMEOUT;
    let reply =
        server.connect_without_handshake(HEALTH_QUERY_TIMEOUT).ok()?.call_until(&[b"LOCK.HEALTH"], deadline).ok()?;
    parse_health_problem(&reply).filter(|_| error_text(&reply).is_none())
}

/// The time until `deadline`. Never zero, which sockets reject as a timeout.
fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

/// The problem that a `LOCK.HEALTH` reply reports, or `None` if the status is ok.
pub(super) fn parse_health_problem(health: &Value) -> Option<String> {
    let text = |value: &Value| value.as_bytes().map(lossy_text);
    let Some(status) = health.get("status").and_then(text) else { return Some(reply_text(health)) };
    if status == "ok" {
        return None;
    }
    let reasons = health.get("reasons").and_then(Value::as_array).unwrap_or_default();
    let messages: Vec<String> = reasons.iter().filter_map(|reason| text(reason.get("says")?)).collect();
    Some(format!("health is {status}: {}", messages.join("; ")))
}

/// Connects directly to the upstream and runs Lockgate's compatibility checks, within `timeout` in total.
fn check_upstream(upstream: &Upstream, connector: &Connector, timeout: Duration) -> UpstreamCheck {
    let deadline = Instant::now() + timeout;
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return UpstreamCheck::Unreachable(format!("its check cannot start ({error})")),
    };
    let result = runtime.block_on(async {
        match upstream {
            Upstream::Embedded => UpstreamCheck::Passed,
            Upstream::Standalone(endpoint) => check_compatibility(endpoint, connector, timeout).await.into(),
            Upstream::Sentinel(sentinels) => match sentinel::find_master(sentinels, connector, timeout).await {
                Ok(endpoint) => check_compatibility(&endpoint, connector, time_left(deadline)).await.into(),
                Err(reason) => {
                    UpstreamCheck::Unusable(format!("its upstream does not: {}", Incompatibility::NoMaster(reason.0)))
                }
            },
            Upstream::Quorum(members) => check_quorum_reachable(&members.endpoints, connector, timeout).await,
            Upstream::Cluster(seeds) => check_cluster_seeds(seeds, connector, timeout).await,
        }
    });
    // Dropping the runtime would wait for a name lookup that hangs.
    runtime.shutdown_background();
    result
}

/// Checks that a majority of the quorum's masters reply. A `PING` through Lockgate would succeed with only one of them.
async fn check_quorum_reachable(masters: &[Endpoint], connector: &Connector, timeout: Duration) -> UpstreamCheck {
    let mut unreachable = Vec::new();
    for result in join_all(masters.iter().map(|master| check_compatibility(master, connector, timeout))).await {
        match result.into() {
            UpstreamCheck::Passed => {}
            UpstreamCheck::Unreachable(reason) => unreachable.push(reason),
            unusable => return unusable,
        }
    }
    let replies = masters.len() - unreachable.len();
    let total = masters.len();
    let reason = unreachable.join("; ");
    if replies * 2 > total {
        return UpstreamCheck::Passed;
    }
    UpstreamCheck::Unusable(format!("its upstream does not: only {replies} of {total} quorum masters reply ({reason})"))
}

/// Checks all seed nodes in parallel, and returns the result of the first that replies.
async fn check_cluster_seeds(seeds: &ClusterSeeds, connector: &Connector, timeout: Duration) -> UpstreamCheck {
    let check = async |address: &Address| {
        check_cluster_node(&Endpoint { address: address.clone(), ..seeds.template.clone() }, connector, timeout).await
    };
    let mut checks: FuturesUnordered<_> = seeds.addresses.iter().map(&check).collect();
    let mut unreachable = Vec::new();
    while let Some(result) = checks.next().await {
        match result {
            Ok(incompatibility) => return Ok(incompatibility).into(),
            Err(reason) => unreachable.push(reason.to_string()),
        }
    }
    UpstreamCheck::Unreachable(unreachable.join("; "))
}

impl From<CompatibilityResult> for UpstreamCheck {
    fn from(examined: CompatibilityResult) -> Self {
        match examined {
            Ok(None) => UpstreamCheck::Passed,
            Ok(Some(incompatibility)) => UpstreamCheck::Unusable(incompatibility.to_string()),
            Err(reason) => UpstreamCheck::Unreachable(reason.to_string()),
        }
    }
}

/// Replaces a wildcard listen address with the loopback address, so that it can be connected to.
pub(super) fn wildcard_to_loopback(listen: Address) -> Address {
    match listen {
        Address::Tcp { host, port } if host == "0.0.0.0" => Address::Tcp { host: "127.0.0.1".to_owned(), port },
        Address::Tcp { host, port } if host == "::" => Address::Tcp { host: "::1".to_owned(), port },
        other => other,
    }
}

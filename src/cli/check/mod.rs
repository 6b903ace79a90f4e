//! `lockgate check`: reports whether the upstream's settings are safe for locks, what to change, and why.

mod facts;
mod failover;
mod findings;
mod keys;
mod node;
mod permissions;
mod quorum;
mod rules;
mod sentinels;
mod trial;

use std::process::ExitCode;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use serde_json::json;

use super::args::ConnectArgs;
use super::client::ServerTarget;
use super::direct::DirectConnection;
use super::output::{CliResult, EXIT_FAILURE, print, print_json};
use super::upstream::{
    UpstreamTls, cluster_masters, fetch_slot_map, load_upstream_tls, quorum_masters, resolve_master,
};
use findings::{CheckFinding, Severity, evaluate_server_facts, finding, ok_finding};
use lockgate_config::url::{ClusterSeeds, Upstream};
use lockgate_config::{Config, ConfigSources};
use lockgate_core::text::escape;
use lockgate_upstream::cluster::map::SlotMap;
use lockgate_upstream::cluster::slot::Slot;
use node::{Outage, Subject};
use sentinels::SentinelAnswer;

/// Timeout for connecting to a server or a Sentinel.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The deadline for the whole check; servers that have not finished by then are reported as timed out.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// Checks the upstream and prints the findings as text or as a JSON array. Exits with 1 if there is a blocker.
pub(super) fn run_upstream_check(sources: &ConfigSources, connect: &ConnectArgs, as_json: bool) -> CliResult {
    let (upstream, all) = match node::find_subject(sources, connect)? {
        Subject::Config(config) => (config.upstream.to_string(), check_config(&config)),
        Subject::Outage(outage) => describe_outage(&outage),
    };
    let mut text = format!("upstream: {upstream}\n");
    let mut objects = Vec::new();
    let mut has_blocker = false;
    for (server, findings) in all {
        text.extend(server.as_ref().map(|server| format!("\n{server}\n")));
        for CheckFinding { severity, topic, message, advice } in findings {
            has_blocker |= severity == Severity::Blocker;
            text += &format!("{:<8}  {topic}: {}\n", severity.name(), escape(&message));
            text.extend((!advice.is_empty()).then(|| format!("          {advice}\n")));
            let level = severity.name().to_lowercase();
            objects.push(json!({"level": level, "about": topic, "says": message, "advice": advice, "server": server}));
        }
    }
    let printed = if as_json { print_json(objects.into()) } else { print(&text) };
    if has_blocker { Err(ExitCode::from(EXIT_FAILURE)) } else { printed }
}

/// The findings for one server, with its address if there are several servers.
type ServerFindings = (Option<String>, Vec<CheckFinding>);

struct CheckedServer {
    target: ServerTarget,
    /// A slot that the server serves, if the upstream is a cluster.
    slot: Option<Slot>,
}

fn check_config(config: &Config) -> Vec<ServerFindings> {
    let mut all = check_all_servers(config, Instant::now() + CHECK_TIMEOUT);
    // The first group is about the upstream as a whole.
    if let Some((_, findings)) = all.first_mut() {
        findings.extend(failover::check_failover_protection(config));
        findings.extend(rules::check_rules(&config.lock_keys));
    }
    all
}

/// The upstream's name, and the finding that its node cannot reach it.
fn describe_outage(Outage { node, addresses, cause }: &Outage) -> (String, Vec<ServerFindings>) {
    let (name, advice) = match addresses.is_empty() {
        true => (
            "its Redis".to_owned(),
            "no login can be verified now, so the node names its upstream only on the loopback; run check there, or give the --upstream or --config that the node is started with",
        ),
        false => (
            addresses.join(", "),
            "make sure it is running and that the node's 'upstream' has the right address and password",
        ),
    };
    let message = format!("the Lockgate at {node} cannot use {name}: {cause}");
    (name, vec![(None, vec![finding(Severity::Blocker, "upstream", &message, advice)])])
}

/// Checks every server that stores locks.
fn check_all_servers(config: &Config, deadline: Instant) -> Vec<ServerFindings> {
    let tls = load_upstream_tls(config).ok().flatten();
    match &config.upstream {
        Upstream::Quorum(members) => {
            let servers = quorum_masters(members, &tls);
            let start = |server: ServerTarget| {
                spawn_with_deadline(deadline, move || quorum::read_quorum_master_state(&server, CONNECT_TIMEOUT).ok())
            };
            let votes: Vec<_> = servers.iter().cloned().map(start).collect();
            let mut all = check_servers_in_parallel(
                servers.iter().cloned().map(|target| CheckedServer { target, slot: None }),
                config,
                deadline,
            );
            tolerate_minority_outage(&mut all);
            let votes = servers.iter().zip(votes).map(|(server, vote)| (server.to_string(), vote().ok().flatten()));
            let guard = config.longest_lease().filter(|_| !members.has_durable_masters).unwrap_or_default();
            all.insert(0, (None, vec![quorum::check_quorum_majority(&votes.collect::<Vec<_>>(), guard)]));
            all
        }
        Upstream::Cluster(seeds) => match fetch_slots_from_any_seed(seeds, &tls, deadline) {
            Ok(slots) => {
                let masters = cluster_masters(seeds, &slots, &tls).into_iter().zip(&slots.masters);
                let servers = masters.map(|(target, master)| CheckedServer { target, slot: Some(master.first_slot) });
                let mut all = check_servers_in_parallel(servers, config, deadline);
                // Drops the finding that a server is a cluster node, which is a problem only for other kinds of upstream.
                all.iter_mut().for_each(|(_, findings)| findings.retain(|finding| finding.topic != "role"));
                all.insert(0, (None, vec![slot_coverage_finding(&slots)]));
                all
            }
            Err(reason) => vec![(None, vec![unreachable_finding(&reason)])],
        },
        Upstream::Sentinel(sentinels) => {
            let master = spawn_master_check(config, deadline);
            let query = |address| {
                let server = ServerTarget { endpoint: sentinels.sentinel_endpoint(address), tls: tls.clone() };
                let name = sentinels.name.clone();
                spawn_with_deadline(deadline, move || sentinels::query_sentinel(&server, &name, CONNECT_TIMEOUT))
            };
            let queries: Vec<_> = sentinels.addresses.iter().cloned().map(query).collect();
            let answers: Vec<_> = queries.into_iter().map(|wait| wait().unwrap_or(SentinelAnswer::Silent)).collect();
            let mut all = vec![sentinels::evaluate_answers(sentinels, &answers)];
            // The master cannot be found then, and the advice on its address and password would mislead.
            if !sentinels::are_all_logins_refused(&answers) {
                all.extend(master());
            }
            vec![(None, all)]
        }
        _ => vec![(None, spawn_master_check(config, deadline)())],
    }
}

/// Reports whether every cluster slot has a master.
fn slot_coverage_finding(slots: &SlotMap) -> CheckFinding {
    let count = slots.masters.len();
    if slots.is_complete() {
        return ok_finding("cluster", &format!("{count} masters serve all slots"));
    }
    let advice = "start the missing master, or run redis-cli --cluster fix: keys in these slots cannot be locked";
    finding(Severity::Blocker, "cluster", &format!("{count} masters, but some slots have no master"), advice)
}

/// Connects to one server and evaluates its settings.
fn check_server(server: &CheckedServer, config: &Config) -> anyhow::Result<Vec<CheckFinding>> {
    let rules = &config.lock_keys;
    let facts = DirectConnection::connect(&server.target, CONNECT_TIMEOUT).and_then(|direct| {
        let mut facts = facts::gather_server_facts(&direct, rules)?;
        let subscriber = DirectConnection::connect(&server.target, CONNECT_TIMEOUT)?;
        trial::run_trial(&mut facts, [&direct, &subscriber], server.slot, config).map(|()| facts)
    });
    let describe = |error| anyhow!("{}: {error}", server.target);
    let facts = facts.map_err(describe)?;
    let mut findings = evaluate_server_facts(&facts);
    let connection = DirectConnection::connect(&server.target, CONNECT_TIMEOUT).map_err(describe)?;
    findings.extend(permissions::check_permissions(connection, &server.target, server.slot, config));
    findings.extend(rules::check_library_keys(&facts, rules));
    Ok(findings)
}

fn unreachable_finding(reason: &anyhow::Error) -> CheckFinding {
    let advice = "make sure it is running and that 'upstream' has the right address and password";
    finding(Severity::Blocker, "upstream", &format!("check failed: {reason}"), advice)
}

/// Starts `work` on a thread; the returned function waits for its result until the deadline. A stuck thread ends with the process.
fn spawn_with_deadline<T: Send + 'static>(
    deadline: Instant,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl FnOnce() -> anyhow::Result<T> {
    let (send, result) = mpsc::channel();
    std::thread::spawn(move || drop(send.send(work())));
    move || result.recv_timeout(deadline.saturating_duration_since(Instant::now())).map_err(|_| anyhow!("timed out"))
}

/// Starts checking a single-master upstream on a thread. The returned function waits for the findings.
fn spawn_master_check(config: &Config, deadline: Instant) -> impl FnOnce() -> Vec<CheckFinding> {
    let config = config.clone();
    let check = move || {
        let target = resolve_master(&config, load_upstream_tls(&config)?)?;
        check_server(&CheckedServer { target, slot: None }, &config)
    };
    let result = spawn_with_deadline(deadline, check);
    || result().flatten().unwrap_or_else(|reason| vec![unreachable_finding(&reason)])
}

fn check_servers_in_parallel(
    servers: impl Iterator<Item = CheckedServer>,
    config: &Config,
    deadline: Instant,
) -> Vec<ServerFindings> {
    let start = |server: CheckedServer| {
        let address = server.target.to_string();
        let config = config.clone();
        let result = spawn_with_deadline(deadline, move || check_server(&server, &config));
        || (Some(address), result().flatten().unwrap_or_else(|reason| vec![unreachable_finding(&reason)]))
    };
    let started: Vec<_> = servers.map(start).collect();
    started.into_iter().map(|wait| wait()).collect()
}

/// Asks all seed nodes for the slot map in parallel.
fn fetch_slots_from_any_seed(seeds: &ClusterSeeds, tls: &UpstreamTls, deadline: Instant) -> anyhow::Result<SlotMap> {
    let started = seeds.addresses.iter().map(|address| {
        let seed = ClusterSeeds { addresses: vec![address.clone()], ..seeds.clone() };
        let tls = tls.clone();
        spawn_with_deadline(deadline, move || fetch_slot_map(&seed, &tls, CONNECT_TIMEOUT))
    });
    let mut errors = Vec::new();
    for result in started.collect::<Vec<_>>() {
        match result() {
            Ok(Ok(slots)) => return Ok(slots),
            Ok(Err(reason)) | Err(reason) => errors.push(reason.to_string()),
        }
    }
    Err(anyhow!(errors.join("; ")))
}

/// Lowers "server unreachable" findings from blockers to warnings if a majority of the quorum's masters is reachable.
fn tolerate_minority_outage(all: &mut [ServerFindings]) {
    let server_count = all.len();
    let findings = all.iter_mut().flat_map(|(_, findings)| findings);
    let unreachable: Vec<_> = findings.filter(|finding| finding.topic == "upstream").collect();
    if unreachable.len() * 2 < server_count {
        unreachable.into_iter().for_each(|finding| finding.severity = Severity::Warning);
    }
}

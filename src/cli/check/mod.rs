//! `lockgate check`: reports whether the upstream's settings are safe for locks, what to change, and why.

mod facts;
mod quorum;
mod verdict;

use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use serde_json::json;

use super::client::ServerPlace;
use super::upstream::{Direct, master_of, nodes_of, slots_of, tls_of};
use super::{FAILURE, print, refuse};
use crate::config::{self, Config, Sources};
use crate::coordinator::Rules;
use crate::protocol::frame::{Value, decode};
use crate::text::{escape, escape_json};
use crate::tls::ClientTls;
use crate::upstream::cluster::Seeds;
use crate::upstream::cluster::map::SlotMap;
use crate::upstream::url::{Sentinels, Upstream};
use verdict::{Finding, Weight, findings};

/// Timeout for connecting to a server or a Sentinel.
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// The deadline for the whole check; servers that have not finished by then are reported as timed out.
const CHECK_MAX: Duration = Duration::from_secs(4);

/// Checks the upstream and prints the findings as text or as a JSON array. Exits with 1 if there is a blocker.
pub(super) fn check(sources: &Sources, as_json: bool) -> ExitCode {
    let config = match config::load(sources) {
        Ok(loaded) => loaded.config,
        Err(problems) => return refuse(&problems),
    };
    let by_server = all_found(&config, Instant::now() + CHECK_MAX);
    let report = if as_json {
        let told = by_server.iter().flat_map(|(server, all)| {
            all.iter().map(move |Finding { weight, about, says, advice }| {
                let level = weight.name().to_lowercase();
                json!({"level": level, "about": about, "says": says, "advice": advice, "server": server})
            })
        });
        escape_json(&format!("{}\n", serde_json::Value::Array(told.collect())))
    } else {
        let of_server = |(server, all): &OfServer| {
            let head = server.as_ref().map(|server| format!("\n{server}\n")).unwrap_or_default();
            head + &all.iter().map(|finding| line(finding).to_string()).collect::<String>()
        };
        format!("upstream: {}\n{}", config.upstream, by_server.iter().map(of_server).collect::<String>())
    };
    let is_told = print(&report);
    let is_blocked = by_server.iter().flat_map(|(_, all)| all).any(|finding| finding.weight == Weight::Blocker);
    if is_blocked { ExitCode::from(FAILURE) } else { is_told }
}

/// The findings for one server, with its address if there are several servers.
type OfServer = (Option<String>, Vec<Finding>);

/// Checks every server that stores locks.
fn all_found(config: &Config, until: Instant) -> Vec<OfServer> {
    let rules = &Rules::of(&config.lock_keys);
    let tls = tls_of(config).ok().flatten();
    match &config.upstream {
        Upstream::Quorum(members) => {
            let places =
                members.endpoints.iter().map(|endpoint| ServerPlace { endpoint: endpoint.clone(), tls: tls.clone() });
            let places: Vec<ServerPlace> = places.collect();
            let start = |place: ServerPlace| in_background(until, move || quorum::read_vote(&place).ok());
            let votes: Vec<_> = places.iter().cloned().map(start).collect();
            let mut all = of_each(places.clone(), rules, until);
            minority_may_be_away(&mut all);
            let votes = places.iter().zip(votes).map(|(place, vote)| (place.to_string(), vote().ok().flatten()));
            let guard = if members.are_persistent { Duration::ZERO } else { config.max_ttl };
            all.insert(0, (None, vec![quorum::majority_finding(&votes.collect::<Vec<_>>(), guard)]));
            all
        }
        Upstream::Cluster(seeds) => match slots_from_any(seeds, &tls, until) {
            Ok(slots) => {
                let mut all = of_each(nodes_of(seeds, &slots, &tls), rules, until);
                // The role finding flags cluster nodes, which are expected here.
                all.iter_mut().for_each(|(_, found)| found.retain(|finding| finding.about != "role"));
                all.insert(0, (None, vec![slots_served(&slots)]));
                all
            }
            Err(why) => vec![(None, vec![away(&why)])],
        },
        Upstream::Sentinel(sentinels) => {
            let master = of_master(config, rules, until);
            let mut all = vec![sentinels_found(sentinels, &tls, until)];
            all.extend(master());
            vec![(None, all)]
        }
        _ => vec![(None, of_master(config, rules, until)())],
    }
}

/// Reports whether every cluster slot has a master.
fn slots_served(slots: &SlotMap) -> Finding {
    let says = format!("{} masters", slots.masters.len());
    match slots.is_whole() {
        true => Finding { weight: Weight::Fine, about: "cluster", says: format!("{says} serve all slots"), advice: "" },
        false => Finding {
            weight: Weight::Blocker,
            about: "cluster",
            says: format!("{says}, but some slots have no master"),
            advice: "start the missing master, or run redis-cli --cluster fix: keys in these slots cannot be locked",
        },
    }
}

/// Connects to one server and evaluates its settings.
fn judged(place: Result<ServerPlace, String>, rules: &Rules) -> Vec<Finding> {
    let asked = place.and_then(|place| {
        let told = |error: std::io::Error| format!("{place}: {error}");
        let direct = Direct::connect(&place, CONNECT_MAX).map_err(told)?;
        facts::gather(&direct, rules).map_err(told)
    });
    match asked {
        Ok(facts) => findings(&facts),
        Err(why) => vec![away(&why)],
    }
}

fn away(why: &str) -> Finding {
    Finding {
        weight: Weight::Blocker,
        about: "upstream",
        says: format!("check failed: {why}"),
        advice: "make sure it is running and that 'upstream' has the right address and password",
    }
}

/// Starts `work` on a thread; the returned function waits for its result until the deadline. A stuck thread ends with the process.
fn in_background<T: Send + 'static>(
    until: Instant,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl FnOnce() -> Result<T, String> {
    let (send, result) = mpsc::channel();
    std::thread::spawn(move || drop(send.send(work())));
    move || result.recv_timeout(until.saturating_duration_since(Instant::now())).map_err(|_| "timed out".to_owned())
}

/// Starts to check the only master.
fn of_master(config: &Config, rules: &Rules, until: Instant) -> impl FnOnce() -> Vec<Finding> {
    let (config, rules) = (config.clone(), rules.clone());
    let result = in_background(until, move || judged(master_of(&config), &rules));
    || result().unwrap_or_else(|why| vec![away(&why)])
}

/// Checks several servers in parallel.
fn of_each(places: Vec<ServerPlace>, rules: &Rules, until: Instant) -> Vec<OfServer> {
    let start = |place: ServerPlace| {
        let rules = rules.clone();
        (place.to_string(), in_background(until, move || judged(Ok(place), &rules)))
    };
    let started: Vec<_> = places.into_iter().map(start).collect();
    started
        .into_iter()
        .map(|(server, result)| (Some(server), result().unwrap_or_else(|why| vec![away(&why)])))
        .collect()
}

/// Asks all seed nodes for the slot map in parallel.
fn slots_from_any(seeds: &Seeds, tls: &Option<Arc<ClientTls>>, until: Instant) -> Result<SlotMap, String> {
    let started = seeds.addresses.iter().map(|address| {
        let (seed, tls) = (Seeds { addresses: vec![address.clone()], ..seeds.clone() }, tls.clone());
        in_background(until, move || slots_of(&seed, &tls, CONNECT_MAX))
    });
    let mut errors = Vec::new();
    for result in started.collect::<Vec<_>>() {
        match result() {
            Ok(Ok(slots)) => return Ok(slots),
            Ok(Err(why)) | Err(why) => errors.push(why),
        }
    }
    Err(errors.join("; "))
}

/// Unreachable quorum masters are only a warning while a majority is reachable.
fn minority_may_be_away(all: &mut [OfServer]) {
    let is_away = |(_, found): &OfServer| found.iter().any(|finding| finding.about == "upstream");
    let away = all.iter().filter(|server| is_away(server)).count();
    if away * 2 < all.len() {
        for finding in all.iter_mut().flat_map(|(_, found)| found).filter(|finding| finding.about == "upstream") {
            finding.weight = Weight::Warning;
        }
    }
}

fn line(finding: &Finding) -> String {
    let Finding { weight, about, says, advice } = finding;
    let advice = if advice.is_empty() { String::new() } else { format!("\n          {advice}") };
    format!("{:<8}  {about}: {}{advice}\n", weight.name(), escape(says))
}

/// Reports how many Sentinels reply and know the master.
fn sentinels_found(sentinels: &Sentinels, tls: &Option<Arc<ClientTls>>, until: Instant) -> Finding {
    let knows = |address| {
        let endpoint = sentinels.endpoint(address);
        let (place, name) = (ServerPlace { endpoint, tls: tls.clone() }, sentinels.name.clone());
        in_background(until, move || {
            let mut client = place.connect(CONNECT_MAX).ok()?;
            client.send(&[b"SENTINEL", b"MASTER", name.as_bytes()]).ok()?;
            let reply = client.reply(Instant::now() + CONNECT_MAX).ok()?;
            matches!(decode(&reply), Ok(Value::Map(_) | Value::Array(_))).then_some(())
        })
    };
    let count = sentinels.addresses.len();
    let asked: Vec<_> = sentinels.addresses.iter().cloned().map(knows).collect();
    let answering = asked.into_iter().filter_map(|result| result().ok().flatten()).count();
    let says = format!("{answering} of {count} know the master '{}'", sentinels.name);
    let (weight, advice) = match (answering, count) {
        (0, _) => {
            (Weight::Blocker, "make sure they are running and that 'upstream' has the right addresses and master name")
        }
        (answering, count) if answering < count => {
            (Weight::Warning, "start the others: a failover needs a majority of them")
        }
        (_, ..3) => (Weight::Note, "use at least three, on different machines: fewer cannot outvote one that is wrong"),
        _ => (Weight::Fine, ""),
    };
    Finding { weight, about: "sentinels", says, advice }
}

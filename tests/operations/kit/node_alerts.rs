//! The alerts during rolling updates and crashes. Real nodes are scraped, and promtool replays the scrapes over an hour.

use crate::kit::{configs, run};
use lockgate_testkit::{Admin, Lockgate, RedisServer, eventually};
use serde_json::json;
use std::collections::BTreeMap;
use std::process::Command;

/// How many scrapes, 15 s apart, each state lasts. It exceeds the `for` of the node alerts.
const SCRAPES_PER_STATE: usize = 12;
/// How long service discovery still lists a node that is gone, in scrapes.
const STALE_TARGET_SCRAPES: usize = 2;

/// The value of each series at each scrape.
#[derive(Default)]
struct Recording(Vec<BTreeMap<String, String>>);

impl Recording {
    /// Records `nodes`, each with its `instance` label, once they see exactly one another. `gone` has just stopped.
    fn record(&mut self, nodes: &[(&str, &Lockgate)], gone: Option<&str>) {
        let mut samples = BTreeMap::new();
        for (instance, node) in nodes {
            let labels = format!("job=\"lockgate\",instance=\"{instance}\"");
            samples.insert(format!("up{{{labels}}}"), "1".to_owned());
            for (series, value) in settled_samples(node, nodes.len()) {
                let series = match series.strip_suffix('}') {
                    Some(start) => format!("{start},{labels}}}"),
                    None => format!("{series}{{{labels}}}"),
                };
                samples.insert(series, value);
            }
        }
        for scrape in 0..SCRAPES_PER_STATE {
            let gone = gone.filter(|_| scrape < STALE_TARGET_SCRAPES);
            let down = gone.map(|instance| (format!("up{{job=\"lockgate\",instance=\"{instance}\"}}"), "0".to_owned()));
            self.0.push(samples.clone().into_iter().chain(down).collect());
        }
    }

    /// Asserts that exactly `expected` alerts fire during the recording and the 35 minutes of unchanged state after it.
    #[track_caller]
    fn assert_alerts(&self, expected: &[&str]) {
        let scrapes: Vec<_> = self.0.iter().chain(std::iter::repeat_n(self.0.last().unwrap(), 140)).collect();
        let names: std::collections::BTreeSet<&String> = self.0.iter().flat_map(BTreeMap::keys).collect();
        let series = names.into_iter().map(|name| {
            let values: Vec<&str> =
                scrapes.iter().map(|scrape| scrape.get(name).map_or("stale", String::as_str)).collect();
            json!({ "series": name, "values": values.join(" ") })
        });
        let fired = expected.iter().map(|name| json!({ "labels": format!("{{alertname=\"{name}\"}}"), "value": 1 }));
        let test = json!({
            "rule_files": [configs().join("prometheus/alerts.yml")],
            "evaluation_interval": "15s",
            "tests": [{
                "interval": "15s",
                "input_series": series.collect::<Vec<_>>(),
                "promql_expr_test": [{
                    "expr": "max by (alertname) (max_over_time(ALERTS{alertstate=\"firing\"}[1d]))",
                    "eval_time": format!("{}s", (scrapes.len() - 1) * 15),
                    "exp_samples": fired.collect::<Vec<_>>(),
                }],
            }],
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, test.to_string()).unwrap();
        run(Command::new("promtool").args(["test", "rules"]).arg(file.path()));
    }
}

/// Returns a scrape that shows no effects of a machine stall, because one scrape is replayed for minutes.
fn settled_samples(node: &Lockgate, nodes: usize) -> BTreeMap<String, String> {
    eventually(&format!("the node sees {nodes} nodes and a healthy upstream"), || {
        let page = Admin::of(node).ask("GET", "/metrics").body;
        let lines = page.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
        let samples: BTreeMap<String, String> = lines.map(|(series, value)| (series.into(), value.into())).collect();
        let value = |name: &str| samples.get(&format!("lockgate_{name}"))?.parse::<f64>().ok();
        let is_healthy = value("backend_health_status")? == 1.0
            && value("upstream_round_trip_seconds")? < 0.1
            && value("upstream_slow_commands").is_none_or(|slow| slow <= 10.0);
        (is_healthy && value("nodes")? == nodes as f64).then_some(samples)
    })
}

fn start(server: &RedisServer, listen: &str, id: &str) -> Lockgate {
    let arguments = ["--upstream", &server.url(), "--admin", "127.0.0.1:0", "--take-over"];
    Lockgate::serve_at(listen, &arguments, Some(&format!("[nodes]\nid = '{id}'\nheartbeat = '200ms'\n")))
}

#[test]
fn planned_changes_fire_no_alert_and_a_crash_does() {
    let server = RedisServer::start();
    let mut recording = Recording::default();
    let new = |id| start(&server, "127.0.0.1:0", id);
    let stop = |mut node: Lockgate| {
        node.terminate();
        assert!(node.exit().success());
    };
    let a = new("a");
    let b = new("b");
    recording.record(&[("a", &a), ("b", &b)], None);

    // A rolling update as in Kubernetes: a node with another name starts, then an old one stops.
    let c = new("c");
    recording.record(&[("a", &a), ("b", &b), ("c", &c)], None);
    stop(a);
    recording.record(&[("b", &b), ("c", &c)], Some("a"));
    let mut d = new("d");
    recording.record(&[("b", &b), ("c", &c), ("d", &d)], None);
    stop(b);
    recording.record(&[("c", &c), ("d", &d)], Some("b"));

    // Take-overs, under the same ID and under another.
    for id in ["d", "d2"] {
        let successor = start(&server, &d.addr().to_string(), id);
        assert!(std::mem::replace(&mut d, successor).exit().success());
        recording.record(&[("c", &c), ("d", &d)], None);
    }

    // A scale-down.
    stop(d);
    recording.record(&[("c", &c)], Some("d"));
    recording.assert_alerts(&[]);

    // A crash, although a replacement is already running and service discovery drops the dead node.
    let mut recording = Recording::default();
    let mut e = new("e");
    recording.record(&[("c", &c), ("e", &e)], None);
    e.kill();
    let f = new("f");
    c.await_log("missed its heartbeats");
    recording.record(&[("c", &c), ("f", &f)], Some("e"));
    recording.assert_alerts(&["LockgateNodeLost"]);
}

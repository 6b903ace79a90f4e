//! Every query of every Grafana dashboard, and every alert expression, against a real Prometheus after a known load.

use crate::kit::{configs, files, python, run};
use lockgate_testkit::server::free_port;
use lockgate_testkit::{Admin, Certificates, Lockgate, RedisServer, Reply, ServerKind, eventually};
use serde_json::{Value, json};
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The minimum time for which the load holds, and waits for, each lock.
const HOLD: Duration = Duration::from_millis(110);
const ROUNDS: usize = 4;
/// The largest ratio of two neighbouring bucket bounds, and so the largest error of a quantile.
const BUCKET_RATIO: f64 = 2.5;
/// Grafana's step for one hour in a wide panel: the data source's scrape interval, which is 15 s unless it is set.
const STEP_S: u64 = 15;
/// `$__rate_interval` is the larger of four scrape intervals and the step plus one.
const RATE_INTERVAL_S: u64 = 4 * STEP_S;

/// A Prometheus or a Pushgateway, which is killed when this is dropped.
struct HttpServer {
    process: Child,
    address: String,
}

impl HttpServer {
    fn start(command: &mut Command) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let process = command.arg(format!("--web.listen-address={address}")).stderr(Stdio::null()).spawn().unwrap();
        let server = HttpServer { process, address };
        eventually("the server is ready", || {
            server.get("/-/ready", &[]).output().unwrap().status.success().then_some(())
        });
        server
    }

    fn get(&self, path: &str, parameters: &[String]) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-sSG", "--fail-with-body", "--noproxy", "*", &format!("http://{}{path}", self.address)]);
        curl.args(parameters.iter().flat_map(|parameter| ["--data-urlencode", parameter]));
        curl
    }

    /// The values at `end_s` of a range query over the last hour, as a panel sends it.
    fn query(&self, expression: &str, end_s: u64) -> Vec<f64> {
        let query = expression.replace("$__rate_interval", &format!("{RATE_INTERVAL_S}s"));
        assert!(!query.contains('$'), "the test does not expand a variable of {query}");
        let range = [format!("start={}", end_s - 3600), format!("end={end_s}"), format!("step={STEP_S}")];
        let reply = run(&mut self.get("/api/v1/query_range", &[&[format!("query={query}")], &range[..]].concat()));
        let reply: Value = serde_json::from_str(&reply).unwrap();
        assert!(reply["warnings"].is_null(), "{query}: {reply}");
        let series = reply["data"]["result"].as_array().unwrap().iter();
        let last = series.map(|series| series["values"].as_array().unwrap().last().unwrap());
        last.filter(|sample| sample[0] == end_s).map(|sample| sample[1].as_str().unwrap().parse().unwrap()).collect()
    }

    /// Waits until all three targets have been scraped, and were ready, after this call, and returns a time by which they were.
    fn await_scrapes(&self) -> u64 {
        let since = now_s() + 1;
        eventually("all targets are scraped", || {
            let now = now_s();
            let scraped =
                format!("count(timestamp(up) > {since} and up == 1 unless lockgate_backend_health_status == 0)");
            (self.query(&scraped, now) == [3.0]).then_some(now)
        })
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn start_prometheus(folder: &Path, nodes: &[Lockgate], pushgateway: &HttpServer) -> HttpServer {
    let nodes: Vec<String> = nodes.iter().map(|node| Admin::of(node).0.to_string()).collect();
    let config = json!({
        "global": { "scrape_interval": "2s" },
        "scrape_configs": [
            { "job_name": "lockgate", "static_configs": [{ "targets": nodes }] },
            { "job_name": "pushgateway", "honor_labels": true, "static_configs": [{ "targets": [pushgateway.address] }] },
        ],
    });
    std::fs::write(folder.join("prometheus.yml"), config.to_string()).unwrap();
    // Debian's build defaults to the system's files.
    let paths = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"];
    HttpServer::start(Command::new("prometheus").current_dir(folder).args(paths))
}

/// Runs rounds in which ann holds a lock while bob waits on the other node, and then bob holds it. Returns the longest round in seconds,
/// which bounds every hold and wait.
fn run_load(nodes: &[Lockgate]) -> f64 {
    let mut ann = nodes[0].wire();
    let mut bob = nodes[1].wire();
    let mut longest = Duration::ZERO;
    for round in 0..ROUNDS {
        let started_at = Instant::now();
        ann.run("LOCK.ACQUIRE k ann TTL 600000").int();
        bob.ask_line("LOCK.ACQUIRE k bob TTL 600000 WAIT 600000");
        eventually("bob waits", || (ann.run("LOCK.POSITION k bob") == Reply::Int(1)).then_some(()));
        if round == 0 {
            assert_eq!(ann.run(&format!("LOCK.ACQUIRE k cat WAIT {}", HOLD.as_millis())), Reply::Nil);
        } else {
            std::thread::sleep(HOLD);
        }
        let released = Instant::now();
        ann.run("LOCK.RELEASE k ann");
        bob.reply().int();
        longest = longest.max(started_at.elapsed());
        std::thread::sleep(HOLD);
        bob.run("LOCK.RELEASE k bob");
        longest = longest.max(released.elapsed());
    }
    ann.run("LOCK.ACQUIRE kept ann TTL 600000").int();
    longest.as_secs_f64()
}

/// The unit that a panel must have, and the range of the sum of a query's series.
fn expectation(title: &str, legend: &str, longest_s: f64) -> (&'static str, RangeInclusive<f64>) {
    let slowest = longest_s * BUCKET_RATIO;
    let positive = f64::MIN_POSITIVE;
    let exactly = |value: f64| ("short", value..=value);
    match (title, legend) {
        ("Time to a grant", "median") | ("From a release to the next grant", _) => ("s", positive..=slowest),
        ("Time to a grant" | "Waits" | "Holds", _) => ("s", HOLD.as_secs_f64() / BUCKET_RATIO..=slowest),
        ("Longest that somebody has been next in line", _) => ("s", 0.0..=0.0),
        // One of ten calls, give or take the extrapolation of two separately scraped nodes.
        ("Calls that gave up waiting", _) => ("percentunit", 0.03..=0.3),
        ("Ends of locks", "expired") | ("Why clients need a link of their own", _) => ("ops", 0.0..=0.0),
        ("Ends of locks" | "Calls for a lock", _) => ("ops", 0.1..=1.0),
        ("Waiting by family" | "Holding by family", _) => ("short", positive..=2.0),
        ("Grants by family", _) => ("ops", 0.1..=1.0),
        ("Leases that are too short", _) => exactly(0.0),
        ("Commands", _) => ("ops", 0.1..=1000.0),
        ("Locks held", "{{instance}}, renewed") => exactly(0.0),
        ("Locks held" | "Upstream" | "Last run" | "Persistence of the upstream", _) => exactly(1.0),
        // The `fruit` key, and possibly the leader key.
        ("Keys", _) => ("short", 1.0..=2.0),
        ("Nodes that answer", _) => exactly(2.0),
        ("Health", _) => ("short", 50.0..=100.0),
        ("Clients", _) | ("Connections", "clients of Lockgate") => exactly(1.0),
        ("Connections", "clients of the upstream") => ("short", 2.0..=500.0),
        ("Round trip to the upstream", _) => ("s", 1e-6..=20.0),
        ("Memory of the upstream", "used") => ("bytes", 1e5..=1e9),
        ("Memory of the upstream", _) => ("bytes", 0.0..=0.0),
        (
            "Wrong passwords" | "Wrong passwords, last hour" | "Lock calls denied" | "Lock calls denied, last hour",
            _,
        ) => ("short", 0.9..=5.0),
        ("Certificate ends in", _) => ("s", 824.0 * 86_400.0..=825.0 * 86_400.0),
        ("Newest backup" | "Last drill" | "The drill took" | "Duration", _) => ("s", 0.0..=600.0),
        ("Size", _) => ("bytes", 50.0..=1e5),
        ("Calls that wait" | "What should be rare" | "Connections" | "Failed links to the upstream", _) => exactly(0.0),
        ("Breakers" | "Replicas" | "Audit", _) => exactly(0.0),
        _ => panic!("add what the panel '{title}' should show"),
    }
}

/// The name and expression of every alert.
fn alert_expressions() -> Vec<(String, String)> {
    const READ: &str = "import json, sys, yaml\ngroups = yaml.safe_load(open(sys.argv[1]))['groups']\n\
                        print(json.dumps([(rule['alert'], rule['expr']) for group in groups for rule in group['rules']]))";
    serde_json::from_str(&run(python("python").args(["-c", READ]).arg(configs().join("prometheus/alerts.yml"))))
        .unwrap()
}

#[test]
fn every_dashboard_query_and_alert_matches_a_known_load() {
    let folder = tempfile::tempdir().unwrap();
    let certificates = Certificates::make(&[]);
    let server = RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync-delay", "0"]);
    // The long timeouts keep a stall of the test machine from counting as a failed link.
    let health = "[health]\ncheck_interval = '500ms'\n[nodes]\ntimeout = '60s'\n[links]\nreply_timeout = '60s'\n";
    let nodes = [certificates.tls_table(health), health.to_owned()]
        .map(|config| Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config)));
    let pushgateway = HttpServer::start(Command::new("prometheus-pushgateway").arg("--persistence.file="));
    let prometheus = start_prometheus(folder.path(), &nodes, &pushgateway);

    server.wire().run("SET fruit apple");
    for task in ["run", "drill"] {
        let mut backup = Command::new(configs().join("backup/lockgate-backup"));
        backup.env("BACKUP_SERVER", server.addr().to_string()).env("BACKUP_FOLDER", folder.path().join("backups"));
        backup.env("BACKUP_CONFIG", "/dev/null").env("BACKUP_PUSHGATEWAY", format!("http://{}", pushgateway.address));
        run(backup.env("no_proxy", "*").arg(task));
    }
    // A kind has series only once it was used, and a rate needs a sample from before the load.
    for node in &nodes {
        let mut wire = node.wire();
        wire.acquires("k", "ann");
        wire.releases("k", "ann");
    }
    prometheus.await_scrapes();
    let longest_s = run_load(&nodes);
    server.wire().run("ACL SETUSER app on >pw ~app:* +@all");
    let mut app = nodes[0].wire();
    for command in ["AUTH app wrong", "AUTH app pw", "LOCK.ACQUIRE other ann"] {
        app.run(command);
    }
    // A wait counts as given up only once its caller has stayed away for a few seconds.
    eventually("cat's timeout is counted", || {
        let metrics = Admin::of(&nodes[0]).ask("GET", "/metrics").body;
        metrics.contains("lockgate_lock_results_total{result=\"timeout\"} 1\n").then_some(())
    });
    let end_s = prometheus.await_scrapes();

    let mut wrong = Vec::new();
    for board in files(&configs().join("grafana/dashboards"), ".json") {
        let board: Value = serde_json::from_str(&std::fs::read_to_string(board).unwrap()).unwrap();
        for panel in board["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let title = panel["title"].as_str().unwrap();
                let query = target["expr"].as_str().unwrap();
                let (unit, range) = expectation(title, target["legendFormat"].as_str().unwrap(), longest_s);
                assert_eq!(panel["fieldConfig"]["defaults"]["unit"], unit, "{title}");
                let values = prometheus.query(query, end_s);
                if values.is_empty() || !range.contains(&values.iter().sum()) {
                    wrong.push(format!("{title}: {values:?} is not in {range:?}: {query}"));
                }
            }
        }
    }
    for (name, expression) in alert_expressions() {
        // With `bool`, a comparison keeps its series whatever their values, so only a wrong name, label or join gives no result.
        let unfiltered = ["==", "<", ">"].iter().fold(expression.replace("absent(", "("), |text, operator| {
            text.replace(&format!(" {operator} "), &format!(" {operator} bool "))
        });
        // This Prometheus is younger than a minute.
        if prometheus.query(&unfiltered.replace(" offset 1m", ""), end_s).is_empty() {
            wrong.push(format!("{name} matches no series"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

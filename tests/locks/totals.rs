//! Every report counts a wait and a hold once, whichever way the client locks and whichever nodes its calls go through.

use lockgate_testkit::{Admin, Lockgate, MultiNodeFixture, RedisServer, Reply, eventually, tools};

const RULES: &str = "nodes.timeout = '60s'
    lock_keys = [{ match = 'mutex:queued:*', wait = '50ms' }, { match = 'mutex:*', fair = true }, { match = 'notified:*', fair = true }]";
/// As in `totals.mjs`.
const WAYS: [&str; 6] = ["blocking", "repeating", "package", "mutex:queued", "mutex:polling", "notified"];
const WAIT_MS: i64 = 600;
const ABANDONED_LEASE_MS: i64 = 3000;

fn two_nodes(rules: &str) -> MultiNodeFixture {
    let server = RedisServer::start();
    let start = |id| {
        let config = format!("nodes.id = '{id}'\n{rules}");
        Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config))
    };
    let fixture = MultiNodeFixture { nodes: ["first-node", "second-node"].map(start).into(), server };
    fixture.await_discovery();
    fixture
}

/// The sum over both nodes of the samples that begin with `name`.
fn metric(fixture: &MultiNodeFixture, name: &str) -> f64 {
    let pages: String = fixture.nodes.iter().map(|node| Admin::of(node).ask("GET", "/metrics").body).collect();
    let samples = pages.lines().filter_map(|line| line.strip_prefix("lockgate_")?.strip_prefix(name)?.rsplit_once(' '));
    samples.map(|(_, value)| value.parse::<f64>().unwrap()).sum()
}

fn await_metric(fixture: &MultiNodeFixture, name: &str, count: f64) {
    eventually(&format!("{name} reaches {count}"), || (metric(fixture, name) >= count).then_some(()));
}

fn statistic(fixture: &MultiNodeFixture, path: &[&str]) -> i64 {
    let read = |node: &Lockgate| path.iter().fold(node.wire().run("LOCK.STATS"), |map, name| map.field(name)).int();
    fixture.nodes.iter().map(read).sum()
}

fn kind(fixture: &MultiNodeFixture, pattern: &str) -> Reply {
    let is_complete = |kinds: &Reply| kinds.items().iter().all(|kind| kind.maybe_field("missing_nodes").is_none());
    let profile = || Some(fixture.client(0).run("LOCK.PROFILE COUNT 100")).filter(is_complete);
    let kinds = eventually("all nodes answer", profile);
    let found = kinds.items().iter().find(|kind| kind.field("pattern").text() == pattern);
    found.unwrap_or_else(|| panic!("{pattern} in {kinds:?}")).clone()
}

/// Compares the profile of one way with its history. Returns the ms that it has waited and held.
fn check_way(fixture: &MultiNodeFixture, way: &str) -> [i64; 2] {
    let history = fixture.client(1).run(&format!("LOCK.HISTORY {way}:* GLOB"));
    let durations = |names: &[&str]| -> Vec<i64> {
        let events = history.items().iter().filter(|event| names.contains(&&*event.field("event").text()));
        events.map(|event| if event.field("ms") == Reply::Nil { 0 } else { event.field("ms").int() }).collect()
    };
    let counts = ["acquired", "timeout", "released", "forced", "expired"].map(|name| durations(&[name]).len());
    assert_eq!(counts, [3, 1, 1, 1, 1], "{way}: {history:?}");
    let kind = kind(fixture, &format!("{way}:*"));
    let counts = ["grants", "contended", "timeouts", "refused"].map(|name| kind.field(name).int());
    assert_eq!(counts, [3, 1, 1, 0], "{kind:?}");
    let [waited, held] = ["waited", "held"].map(|name| kind.field(name).int());
    // The newest grant is the contended one. The others have taken a round trip, which is no wait.
    let granted_after = durations(&["acquired"])[0];
    let given_up_after = durations(&["timeout"])[0];
    assert!(waited.abs_diff(granted_after + given_up_after) <= 20, "{kind:?}: {history:?}");
    // A notified client makes its last attempt before it falls asleep.
    assert!(granted_after >= WAIT_MS && (given_up_after >= WAIT_MS - 100 || way == "notified"), "{way}: {history:?}");
    let ended: i64 = durations(&["released", "forced", "expired"]).iter().sum();
    assert!(held >= ABANDONED_LEASE_MS + WAIT_MS && held.abs_diff(ended) <= 200, "{kind:?}: {history:?}");
    [waited, held]
}

/// In each way, one lock is released, one forced and one abandoned. One client gets its lock after a wait, and another gives up.
#[test]
fn each_way_of_locking_has_the_same_totals_in_every_report() {
    let project = tools::package_projects().join("node");
    let fixture = two_nodes(RULES);
    let mut workload = tools::client_script("totals.mjs");
    assert!(
        workload
            .arg(project)
            .args(fixture.nodes.iter().map(|node| node.port().to_string()))
            .status()
            .unwrap()
            .success()
    );
    let ways = WAYS.len() as i64;
    let totals: [(&str, &[&str], i64); 5] = [
        ("lock_results_total{result=\"timeout\"}", &["timeouts"], ways),
        ("lock_results_total{result=\"granted\"}", &["successful_acquires"], 3 * ways),
        ("locks_expired_total", &["expired"], ways),
        ("lock_wait_seconds_count", &["wait_ms", "count"], 2 * ways),
        ("lock_hold_seconds_count", &["hold_ms", "count"], 3 * ways),
    ];
    totals.iter().for_each(|(name, _, count)| await_metric(&fixture, name, *count as f64));
    let times = WAYS.map(|way| check_way(&fixture, way));
    for (name, path, count) in totals {
        assert_eq!((metric(&fixture, name), statistic(&fixture, path)), (count as f64, count), "{name}");
    }
    let counts = ["profile_grants_total", "profile_timeouts_total"].map(|name| metric(&fixture, name) as i64);
    assert_eq!(counts, [3 * ways, ways]);
    for (name, figure) in [
        ("profile_wait_seconds_total", 0),
        ("lock_wait_seconds_sum", 0),
        ("profile_hold_seconds_total", 1),
        ("lock_hold_seconds_sum", 1),
    ] {
        let expected_ms: i64 = times.iter().map(|times| times[figure]).sum();
        // Each wait and each row is rounded to ms.
        assert!((metric(&fixture, name) * 1000.0 - expected_ms as f64).abs() <= 3.0 * ways as f64, "{name}: {times:?}");
    }
    assert_eq!(metric(&fixture, "lock_results_total"), metric(&fixture, "lock_requests_total"));
}

#[test]
fn a_wait_that_alternates_between_nodes_or_sleeps_in_blpop_is_counted_once() {
    let fixture = two_nodes("nodes.timeout = '60s'");
    let mut holder = fixture.client(0);
    let mut sleeper = fixture.client(1);
    let mut pool = [0, 1].map(|at| fixture.client(at));
    let set_nx = |name: &str| format!("SET lock:{name} 0123456789abcdef NX PX 600000");
    ["lock:sleeping", "lock:polling", "repeating"].iter().for_each(|key| _ = holder.acquires(key, "ann"));
    assert_eq!(sleeper.run(&set_nx("sleeping")), Reply::Nil);
    sleeper.ask_line("BLPOP signal 6");
    for turn in 0..8 {
        assert_eq!(pool[turn % 2].run(&set_nx("polling")), Reply::Nil);
        assert_eq!(pool[turn % 2].run("LOCK.ACQUIRE repeating bob WAIT 100"), Reply::Nil);
    }
    holder.releases("lock:polling", "ann");
    assert_eq!(pool[0].run(&set_nx("polling")).text(), "OK");
    holder.releases("lock:sleeping", "ann");
    sleeper.reply();
    assert_eq!(sleeper.run(&set_nx("sleeping")).text(), "OK");
    await_metric(&fixture, "lock_wait_seconds_count", 3.0);
    for (key, counts, waited_ms) in
        [("lock:sleeping", [1, 0, 0], 5900), ("lock:polling", [1, 0, 0], 790), ("repeating", [0, 1, 0], 790)]
    {
        let kind = kind(&fixture, key);
        assert_eq!(["contended", "timeouts", "refused"].map(|name| kind.field(name).int()), counts, "{kind:?}");
        assert!(kind.field("waited").int() >= waited_ms, "{kind:?}");
    }
    assert_eq!(metric(&fixture, "lock_results_total"), metric(&fixture, "lock_requests_total"));
}

#[test]
fn a_hold_that_is_renewed_or_ended_through_another_node_is_counted_once() {
    let fixture = two_nodes("nodes.timeout = '60s'");
    let mut granting = fixture.client(0);
    let mut other = fixture.client(1);
    let lease_ms = ABANDONED_LEASE_MS;
    for key in ["released", "extended", "repeated", "abandoned"] {
        granting.run(&format!("LOCK.ACQUIRE {key} ann TTL {lease_ms}")).int();
    }
    for key in ["lock:forced", "lock:renewed"] {
        granting.run(&format!("SET {key} 0123456789abcdef NX PX {lease_ms}"));
    }
    for line in [
        "LOCK.RELEASE released ann",
        "LOCK.EXTEND extended ann 600000",
        "LOCK.ACQUIRE repeated ann TTL 600000",
        "LOCK.FORCE lock:forced",
        "PEXPIRE lock:renewed 600000",
        &format!("LOCK.EXTEND abandoned ann {}", lease_ms + 600),
    ] {
        assert!(other.run(line).int() > 0, "{line}");
    }
    // By then, all the first leases would have been counted.
    eventually("the longer lease is counted", || {
        (kind(&fixture, "abandoned").field("held").int() > lease_ms).then_some(())
    });
    for line in ["LOCK.RELEASE extended ann", "LOCK.RELEASE repeated ann", "DEL lock:renewed"] {
        assert_eq!(other.run(line), Reply::Int(1), "{line}");
    }
    await_metric(&fixture, "lock_hold_seconds_count", 6.0);
    assert_eq!([statistic(&fixture, &["hold_ms", "count"]), statistic(&fixture, &["expired"])], [6, 1]);
    for key in ["extended", "repeated", "lock:renewed"] {
        assert!(kind(&fixture, key).field("held").int() > lease_ms, "{key}");
    }
}

#[test]
fn an_expired_hold_is_shown_after_its_node_has_ended_the_next_one() {
    let fixture = two_nodes("nodes.timeout = '60s'");
    let mut first = fixture.client(0);
    let mut second = fixture.client(1);
    first.run("LOCK.ACQUIRE k ann TTL 1000").int();
    // The node counts the lease from the reply, however late that was.
    std::thread::sleep(std::time::Duration::from_millis(1000));
    second.run("LOCK.ACQUIRE k bob TTL 600000 WAIT 60000").int();
    assert_eq!(first.run("LOCK.FORCE k"), Reply::Int(1));
    await_metric(&fixture, "lock_hold_seconds_count", 2.0);
    let has_expired = |event: &Reply| event.field("event").text() == "expired" && event.field("owner").text() == "ann";
    eventually("the history has it", || first.run("LOCK.HISTORY k").items().iter().any(has_expired).then_some(()));
}

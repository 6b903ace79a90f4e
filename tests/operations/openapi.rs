//! Checks `docs/openapi.json` against the running server: every operation is called, and each response must match its declared schema.

use lockgate_testkit::admin::HttpResponse;
use lockgate_testkit::{Admin, Lockgate, RedisServer, Reply, Wire, eventually, tools};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Stdio;

struct OpenApiSpec(Value);

impl OpenApiSpec {
    fn read() -> OpenApiSpec {
        let text = std::fs::read_to_string(tools::source_dir().join("docs/openapi.json")).unwrap();
        OpenApiSpec(serde_json::from_str(&text).unwrap())
    }

    /// Returns the method and path of every operation.
    fn operations(&self) -> BTreeSet<(String, String)> {
        let paths = self.0["paths"].as_object().unwrap();
        let each = paths.iter().flat_map(|(path, methods)| {
            methods.as_object().unwrap().keys().map(move |method| (method.to_uppercase(), path.clone()))
        });
        each.collect()
    }

    /// Asserts that the operation declares the response. Returns the case for [`Self::validate`], if the body is JSON.
    #[track_caller]
    fn assert_declared(&self, method: &str, path: &str, answer: &HttpResponse) -> Option<Value> {
        let what = format!("{method} {path}: {} {}", answer.status, answer.body);
        let pointer =
            format!("/paths/{}/{}/responses/{}", path.replace('/', "~1"), method.to_lowercase(), answer.status);
        let declared = self.0.pointer(&pointer).unwrap_or_else(|| panic!("not declared: {what}"));
        let Some(kind) = declared["content"].as_object().and_then(|content| content.keys().next()) else {
            assert!(answer.body.is_empty() && answer.status < 400, "no body was declared: {what}");
            return None;
        };
        assert!(answer.head.contains(&format!("content-type: {kind}")), "{} instead of {kind}: {what}", answer.head);
        assert!(kind == "application/json" || answer.status < 400, "an error must be JSON: {what}");
        let pointer = format!("{pointer}/content/application~1json/schema");
        (kind == "application/json").then(|| json!({ "what": what, "pointer": pointer, "value": answer.json() }))
    }

    /// Returns a line for each case that Ajv rejects.
    fn validate(cases: &[Value]) -> String {
        let mut command = tools::client_script("openapi.mjs");
        command.arg(tools::source_dir().join("docs/openapi.json")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        serde_json::to_writer(child.stdin.take().unwrap(), cases).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success());
        String::from_utf8(output.stdout).unwrap()
    }
}

fn enqueue(lockgate: &Lockgate, owner: &str) -> Wire {
    let mut wire = lockgate.wire();
    wire.ask_line(&format!("LOCK.ACQUIRE orders:1 {owner} WAIT 60000 TTL 60000"));
    let mut observer = lockgate.wire();
    eventually("it waits", || match observer.run(&format!("LOCK.POSITION orders:1 {owner}")) {
        Reply::Int(position) if position > 0 => Some(()),
        _ => None,
    });
    wire
}

/// Takes the method, the path, the query, the body and the expected status.
trait Ask: FnMut(&str, &str, &str, &str, u16) {}
impl<F: FnMut(&str, &str, &str, &str, u16)> Ask for F {}

fn ask_about_terraform(ask: &mut impl Ask) {
    let info = json!({"ID": "one"}).to_string();
    let other = json!({"ID": "two"}).to_string();
    ask("POST", "/api/terraform/{key}", "?wait=soon", &info, 400);
    ask("POST", "/api/terraform/{key}", "?ttl=6h", &info, 200);
    ask("POST", "/api/terraform/{key}", "", &info, 200);
    ask("POST", "/api/terraform/{key}", "", &other, 423);
    ask("DELETE", "/api/terraform/{key}", "", &other, 409);
    ask("DELETE", "/api/terraform/{key}", "", &info, 200);
    ask("GET", "/api/terraform-state/{name}", "", "", 404);
    ask("POST", "/api/terraform-state/{name}", "", "{}", 200);
    ask("POST", "/api/terraform-state/{name}", "?ID=one", "{}", 409);
    ask("GET", "/api/terraform-state/{name}", "", "", 200);
    ask("DELETE", "/api/terraform-state/{name}", "", "", 200);
}

fn ask_about_freezes(ask: &mut impl Ask) {
    ask("POST", "/api/freezes", "?match=orders:*&reason=audit&ttl=1h&allow=critical", "", 200);
    ask("POST", "/api/freezes", "?match=orders:*", "", 400);
    ask("POST", "/api/freezes", "?match=orders:*&reason=audit&allow=urgent", "", 400);
    ask("GET", "/api/freezes", "", "", 200);
    ask("GET", "/api/locks/{key}", "", "", 200);
    ask("DELETE", "/api/freezes", "?match=orders:*", "", 200);
    ask("DELETE", "/api/freezes", "?match=orders:*", "", 404);
}

fn ask_about_many_locks(ask: &mut impl Ask) {
    ask("GET", "/api/locks/{key}/history", "?count=5", "", 200);
    ask("GET", "/api/locks/{key}/history", "?count=many", "", 400);
    ask("GET", "/api/profile", "?by=grants&count=5", "", 200);
    ask("GET", "/api/profile", "?by=colour", "", 400);
    ask("GET", "/api/history", "?match=orders:*&owner=ann&since=1", "", 200);
    ask("GET", "/api/history", "?until=noon", "", 400);
    for path in ["/api/history", "/api/profile", "/api/freezes", "/api/locks", "/api/locks/{key}"] {
        ask("GET", path, "?db=x", "", 400);
    }
    ask("GET", "/api/queue-status", "?show=all", "", 400);
    ask("GET", "/api/locks", "?scan=false", "", 200);
    for key in ["free", "lock:old", "readers", "pool"] {
        ask("GET", "/api/locks/{key}", &format!("?key={key}"), "", 200);
    }
}

fn take_a_lock_of_each_kind(ann: &mut Wire) {
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 600000 META text");
    ann.call(&["LOCK.ACQUIRE", "bytes\u{0}", "ann", "TTL", "600000"]);
    ann.run("SET lock:old host-1");
    ann.run("LOCK.ACQUIRE readers ann SHARED TTL 600000");
    ann.run("LOCK.ACQUIRE pool ann LIMIT 2 TTL 600000");
}

#[test]
fn the_server_answers_as_the_file_says() {
    let file = OpenApiSpec::read();
    let mut server = RedisServer::start();
    let states = tempfile::tempdir().unwrap();
    let config = "admin_token = 's3cret'\nadmin_benchmark = true\n[links]\nhold = '100ms'\n";
    let config = &format!("{config}[terraform]\ntoken = 'other'\nstate_dir = {:?}\n", states.path());
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(config));
    let admin = Admin::of(&lockgate);
    let mut ann = lockgate.wire();
    take_a_lock_of_each_kind(&mut ann);
    let _waiting = [enqueue(&lockgate, "bob"), enqueue(&lockgate, "cat")];
    let token = [("authorization", "Bearer s3cret")];
    let mut asked = BTreeSet::new();
    let mut cases = Vec::new();
    let mut ask = |method: &str, path: &str, with: &str, body: &str, status: u16| {
        asked.insert((method.to_owned(), path.to_owned()));
        let target =
            format!("{}{with}", path.replace("{key}", if path.contains("terraform") { "prod" } else { "orders:1" }));
        let target = target.replace("{name}", "prod");
        let answer = admin.ask_with(method, &target, &token, body);
        assert_eq!(answer.status, status, "{method} {target}: {}", answer.body);
        cases.extend(file.assert_declared(method, path, &answer));
        if method != "GET" {
            let refused = admin.ask_with(method, &target, &[], body);
            assert_eq!(refused.status, 401, "{method} {target}");
            cases.extend(file.assert_declared(method, path, &refused));
            let foreign = admin.ask_with(method, &target, &[token[0], ("origin", "http://evil.example")], body);
            assert_eq!(foreign.status, 403, "{method} {target}");
            cases.extend(file.assert_declared(method, path, &foreign));
        }
    };
    eventually("the upstream has told of itself", || {
        admin.get("/api/health/detailed")["upstream"]["memory"].is_object().then_some(())
    });
    for path in ["/", "/healthz", "/readyz", "/metrics", "/api/health", "/api/health/detailed", "/api/stats"] {
        ask("GET", path, "", "", 200);
    }
    for path in ["/api/latency", "/api/locks", "/api/locks/{key}", "/api/graph", "/api/deadlocks", "/api/pool-stats"] {
        ask("GET", path, "", "", 200);
    }
    for path in ["/api/cluster/status", "/api/cluster/nodes", "/api/queue-status", "/api/session"] {
        ask("GET", path, "", "", 200);
    }
    ask("GET", "/api/queue-status", "?show=3", "", 200);
    ask("POST", "/api/locks/{key}/promote", "?owner=cat&level=high", "", 200);
    ask("POST", "/api/locks/{key}/promote", "?owner=nobody&level=high", "", 404);
    ask("POST", "/api/locks/{key}/promote", "", "", 400);
    ask("POST", "/api/locks/{key}/cancel", "?owner=cat", "", 200);
    ask("POST", "/api/locks/{key}/cancel", "?owner=cat", "", 404);
    ask("DELETE", "/api/locks/{key}", "", "", 200);
    ask("DELETE", "/api/locks/{key}", "?db=3", "", 404);
    ask_about_terraform(&mut ask);
    ask_about_freezes(&mut ask);
    ask_about_many_locks(&mut ask);
    ask("POST", "/api/cleanup", "", "", 200);
    ask("POST", "/api/connections/warmup", "", "", 200);
    ask("POST", "/api/cluster/leader/election", "", "", 200);
    ask("POST", "/api/benchmark", "?duration=50ms", "", 200);
    ask("POST", "/api/benchmark", "?duration=1h", "", 400);
    server.kill();
    eventually("the upstream is down", || (admin.ask("GET", "/readyz").status == 503).then_some(()));
    eventually("and that is known", || (admin.ask("GET", "/api/health").status == 503).then_some(()));
    for path in ["/readyz", "/api/health", "/api/health/detailed", "/api/locks/{key}", "/api/locks"] {
        ask("GET", path, "", "", 503);
    }
    // The event stream never ends, so it is not called here.
    asked.insert(("GET".to_owned(), "/api/events".to_owned()));
    assert_eq!(file.operations(), asked, "each operation is asked, and none that the file does not know");
    cases.push(json!({ "what": "a wrong reply", "pointer": "/components/schemas/Error", "value": {} }));
    let rejected = OpenApiSpec::validate(&cases);
    assert!(rejected.starts_with("a wrong reply"), "{rejected}");
}

#[test]
fn the_file_and_the_routes_name_the_same_paths() {
    let in_file: BTreeSet<String> = OpenApiSpec::read().operations().into_iter().map(|(_, path)| path).collect();
    let routes = std::fs::read_to_string(tools::source_dir().join("src/admin/mod.rs")).unwrap();
    let in_routes: BTreeSet<String> = routes
        .split(".route(\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next())
        .map(|path| path.replace("{*", "{"))
        .collect();
    // The routes match `/` and the suffix after a key in other ways.
    let known: BTreeSet<String> =
        in_file.into_iter().filter(|path| path != "/" && !path.starts_with("/api/locks/{key}/")).collect();
    assert_eq!(in_routes, known);
}

#[test]
fn promtool_finds_nothing_to_complain_of() {
    use std::io::Write;
    let server = RedisServer::start();
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    let mut ann = lockgate.wire();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 600000");
    ann.run("PING");
    let _bob = enqueue(&lockgate, "bob");
    let answer = Admin::of(&lockgate).ask("GET", "/metrics");
    for line in ["lockgate_commands_total{path=\"shared\"} ", "lockgate_commands_total{path=\"single\"} "] {
        let count = answer
            .body
            .lines()
            .find_map(|reported| reported.strip_prefix(line))
            .unwrap_or_else(|| panic!("{}", answer.body));
        assert!(count.parse::<u64>().unwrap() >= 1, "{line}{count}");
    }
    let mut promtool = std::process::Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("run scripts/setup-extra-tests.sh first: no promtool");
    promtool.stdin.take().unwrap().write_all(answer.body.as_bytes()).unwrap();
    let output = promtool.wait_with_output().unwrap();
    let said = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && said.trim().is_empty(), "{said}");
}

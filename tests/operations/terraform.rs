//! Terraform's and OpenTofu's states, in a folder and on a state server that checks lock IDs.

mod lost_states;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use lockgate_testkit::{Admin, Lockgate, Quorum, RedisServer, eventually, tools};
use nix::sys::signal::Signal;

const TOKEN: [(&str, &str); 1] = [("authorization", "Bearer state-token")];
/// `gitlab:server-secret` in Base64.
const SERVER_CREDENTIALS: &str = "Basic Z2l0bGFiOnNlcnZlci1zZWNyZXQ=";
const STATE: &str = "/api/terraform-state/prod";
const APPLY: &str = "apply -auto-approve";

fn start_node(server: &RedisServer, store: &str) -> Lockgate {
    start_node_at(&server.url(), store)
}

fn start_node_at(upstream: &str, store: &str) -> Lockgate {
    let config = format!("admin_token = 'admin-token'\n[terraform]\ntoken = 'state-token'\n{store}\n");
    Lockgate::serve(&["--upstream", upstream, "--admin", "127.0.0.1:0"], Some(&config))
}

/// Like GitLab, it needs its own credentials, and refuses an upload with the ID of a lock that it has not granted. Returns its address and the
/// head of each request.
fn start_state_server() -> (SocketAddr, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let heads = Arc::new(Mutex::new(Vec::new()));
    let recorded = heads.clone();
    let mut state = Vec::new();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok).map(BufReader::new) {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).unwrap() > 0 {}
            let mut body =
                vec![0; head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0)];
            stream.read_exact(&mut body).unwrap();
            let (status, answer) = match head.split(' ').take(2).collect::<Vec<_>>()[..] {
                _ if !head.contains(SERVER_CREDENTIALS) => (401, &[][..]),
                [_, path] if path.contains("ID=") => (409, &[][..]),
                ["POST", "/state/prod"] => {
                    state = body;
                    (200, &[][..])
                }
                ["GET", "/state/prod"] if !state.is_empty() => (200, &state[..]),
                _ => (404, &[][..]),
            };
            recorded.lock().unwrap().push(head);
            let head = format!("HTTP/1.1 {status} Status\r\ncontent-length: {}\r\n\r\n", answer.len());
            stream.get_mut().write_all(&[head.as_bytes(), answer].concat()).unwrap();
        }
    });
    (address, heads)
}

fn opentofu() -> PathBuf {
    tools::target_dir().join("test-servers/tofu")
}

/// Runs `init` and then `arguments` on a configuration with one resource, in a new working folder. Returns the output.
fn run_program(program: &Path, node: &Lockgate, lock_query: &str, arguments: &str) -> String {
    let url = format!("http://{}{STATE}", Admin::of(node).0);
    let folder = tempfile::tempdir().unwrap();
    let text =
        "terraform {\n  backend \"http\" {}\n}\nresource \"terraform_data\" \"greeting\" {\n  input = \"hello\"\n}\n";
    std::fs::write(folder.path().join("main.tf"), text).unwrap();
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("exec 2>&1; \"$0\" init && \"$0\" {arguments}")])
        .arg(program)
        .current_dir(folder.path());
    shell.envs([
        ("TF_HTTP_ADDRESS", &url),
        ("TF_HTTP_LOCK_ADDRESS", &format!("{url}{lock_query}")),
        ("TF_HTTP_UNLOCK_ADDRESS", &url),
    ]);
    shell.envs([("TF_HTTP_USERNAME", "ci"), ("TF_HTTP_PASSWORD", "state-token"), ("TF_HTTP_RETRY_MAX", "0")]);
    shell.envs([("CHECKPOINT_DISABLE", "1"), ("TF_CLI_ARGS", "-no-color")]).env_remove("TF_CLI_CONFIG_FILE");
    let output = String::from_utf8(shell.output().unwrap().stdout).unwrap();
    // The programs wrap long messages.
    output.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn assert_two_runs_share_one_state(program: &Path) {
    let server = RedisServer::start();
    let (address, heads) = start_state_server();
    let node = start_node(&server, &format!("state_url = 'http://gitlab:server-secret@{address}/state'"));
    let output = std::thread::scope(|scope| {
        let runs = [(); 2].map(|()| scope.spawn(|| run_program(program, &node, "?wait=2m", APPLY)));
        runs.map(|run| run.join().unwrap()).concat()
    });
    assert!(output.contains("Resources: 1 added") && output.contains("Resources: 0 added"), "{output}");
    for head in heads.lock().unwrap().iter() {
        assert!(head.matches("authorization").count() == 1 && head.contains(SERVER_CREDENTIALS), "{head}");
    }
}

#[test]
fn terraform_works_with_a_state_server_that_checks_lock_ids() {
    assert_two_runs_share_one_state(Path::new("terraform"));
}

#[test]
fn opentofu_works_with_a_state_server_that_checks_lock_ids() {
    assert_two_runs_share_one_state(&opentofu());
}

fn assert_nothing_is_applied_after_a_refusal(program: &Path) {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let states = folder.path().join("states");
    let moved = folder.path().join("moved");
    let node = start_node(&server, &format!("state_dir = {states:?}"));
    let other_server = RedisServer::start();
    let strict = start_node(&other_server, &format!("state_dir = {states:?}\n[failover]\nstrict = true"));
    for (lock_query, expected) in [("?ttl=6h", "ttl=6h is longer than the 2h"), ("", "add a ttl that outlasts the run")]
    {
        let output = run_program(program, &strict, lock_query, APPLY);
        assert!(output.contains(expected) && !output.contains("Creating..."), "{output}");
    }
    drop(strict);
    let apply = |lock_query: &str, expected: &str| {
        let output = run_program(program, &node, lock_query, APPLY);
        assert!(output.contains(expected), "{output}");
        assert_eq!(output.contains("Creating..."), expected == "Resources: 1 added", "{output}");
    };
    apply("", "Resources: 1 added");
    std::fs::rename(&states, &moved).unwrap();
    apply("", "Error refreshing state");
    std::fs::rename(&moved, &states).unwrap();
    apply("", "Resources: 0 added");
    // In a working folder that is initialized, the first request is the lock.
    let remove_and_apply = format!("version && rm -r {states:?} && \"$0\" {APPLY}");
    let output = run_program(program, &node, "", &remove_and_apply);
    assert!(output.contains("mount or restore that folder") && !output.contains("Creating..."), "{output}");
}

#[test]
fn terraform_applies_nothing_without_its_state_or_its_lease() {
    assert_nothing_is_applied_after_a_refusal(Path::new("terraform"));
}

#[test]
fn opentofu_applies_nothing_without_its_state_or_its_lease() {
    assert_nothing_is_applied_after_a_refusal(&opentofu());
}

/// Whether the lock of the run `live` is still held after `force-unlock` with `id`.
fn is_held_after_force_unlock(program: &Path, id: &str) -> bool {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let node = start_node(&server, &format!("state_dir = {:?}", folder.path()));
    let admin = Admin::of(&node);
    assert_eq!(admin.ask_with("LOCK", STATE, &TOKEN, r#"{"ID":"live"}"#).status, 200);
    let output = run_program(program, &node, "", &format!("force-unlock -force {id}"));
    let is_held = admin.ask_with("LOCK", STATE, &TOKEN, r#"{"ID":"next"}"#).status == 423;
    assert_eq!(output.contains("successfully unlocked"), !is_held, "{output}");
    is_held
}

#[test]
fn terraform_sends_no_id_with_force_unlock_as_the_docs_say() {
    assert!(!is_held_after_force_unlock(Path::new("terraform"), "wrong"));
}

#[test]
fn opentofu_cannot_force_unlock_with_a_wrong_id() {
    assert!(is_held_after_force_unlock(&opentofu(), "wrong"));
    assert!(!is_held_after_force_unlock(&opentofu(), "live"));
}

#[test]
fn a_lock_lasts_until_it_is_unlocked_or_for_its_ttl_whatever_the_limits_say() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let rule = "[[lock_keys]]\nmatch = 'terraform:short'\nmax_ttl = '50ms'\nmax_hold = '50ms'";
    let node = start_node(&server, &format!("state_dir = {:?}\n{rule}", folder.path()));
    let admin = Admin::of(&node);
    let mut direct = server.wire();
    assert_eq!(node.wire().run("LOCK.CONFIG SET default_ttl 50ms max_ttl 50ms").text(), "OK");
    let ask = |method: &str, path: &str, id: &str| {
        admin.ask_with(method, path, &[("authorization", "Bearer admin-token")], &format!(r#"{{"ID":"{id}"}}"#)).status
    };
    let locks = [
        (STATE, "terraform:prod"),
        ("/api/terraform/other", "other"),
        ("/api/terraform-state/short", "terraform:short"),
    ];
    for (path, key) in locks {
        for (query, lease_ms) in [("", 3_000_000_000_000..=i64::MAX), ("?ttl=6h", 21_000_000..=21_600_000)] {
            let locked = format!("{path}{query}");
            assert_eq!(ask("LOCK", &locked, "one"), 200);
            direct.run("SET limit x PX 100");
            eventually("the limits have passed", || (direct.run("EXISTS limit").int() == 0).then_some(()));
            assert_eq!([ask("LOCK", &locked, "two"), ask("LOCK", &locked, "one")], [423, 200], "{locked}");
            assert!(lease_ms.contains(&direct.run(&format!("PTTL {key}")).int()), "{locked}");
            assert_eq!(ask("UNLOCK", path, "one"), 200);
        }
    }
    // A write lengthens a lease that is about to end, and no limit makes that a shortening.
    assert_eq!(ask("LOCK", "/api/terraform-state/short?ttl=30s", "one"), 200);
    assert_eq!(ask("POST", "/api/terraform-state/short?ID=one", "one"), 200);
    assert!(direct.run("PTTL terraform:short").int() > 30_000);
}

#[test]
fn a_lock_without_a_ttl_is_restored_after_a_restart_of_redis() {
    let mut server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let node = start_node(&server, &format!("state_dir = {:?}", folder.path()));
    let lock = |id: &str| Admin::of(&node).ask_with("LOCK", STATE, &TOKEN, &format!(r#"{{"ID":"{id}"}}"#)).status;
    assert_eq!(lock("one"), 200);
    server.restart_empty();
    assert_eq!(eventually("Redis is back", || Some(lock("two")).filter(|status| *status != 503)), 423);
    assert!(server.wire().run("PTTL terraform:prod").int() > 3_000_000_000_000);
}

#[test]
fn on_a_quorum_a_lock_must_name_a_ttl_within_the_limit() {
    let quorum = Quorum::start();
    let folder = tempfile::tempdir().unwrap();
    let addresses: Vec<String> = quorum.masters.iter().map(|master| master.addr().to_string()).collect();
    let rule = "[[lock_keys]]\nmatch = 'terraform:short'\nmax_hold = '10m'";
    let store = format!("state_dir = {:?}\n{rule}", folder.path());
    let node = start_node_at(&format!("redis-quorum://{}", addresses.join(",")), &store);
    let admin = Admin::of(&node);
    let lock = |path: &str| admin.ask_with("LOCK", path, &[("authorization", "Bearer admin-token")], r#"{"ID":"one"}"#);
    for path in [STATE, &format!("{STATE}?ttl=6h"), "/api/terraform/other", "/api/terraform-state/short?ttl=11m"] {
        let refused = lock(path);
        assert!(refused.status == 409 && refused.body.contains("max_ttl"), "{path}: {}", refused.body);
    }
    assert_eq!(node.wire().run("LOCK.INFO terraform:prod").field("held").int(), 0);
    node.wire().run("LOCK.CONFIG SET max_ttl 6h");
    assert_eq!(lock(&format!("{STATE}?ttl=6h")).status, 200);
    assert!(node.wire().run("LOCK.INFO terraform:prod").field("ttl").int() > 5 * 3_600_000);
}

#[test]
fn a_folder_that_cannot_be_written_is_refused_at_once() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    let link = folder.path().join("link");
    std::fs::write(&file, "").unwrap();
    std::os::unix::fs::symlink(folder.path().join("nowhere"), &link).unwrap();
    let run = |arguments: &[&str], states: &Path| {
        let mut command = Command::new("timeout");
        command.args(["20", env!("CARGO_BIN_EXE_lockgate")]).args(arguments);
        command.args(["--upstream", &server.url(), "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
        command.env("LOCKGATE_TERRAFORM__TOKEN", "state-token").env("LOCKGATE_TERRAFORM__STATE_DIR", states);
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for states in [&file, &file.join("states"), &link, &link.join("states")] {
        for arguments in [&["config", "check"][..], &["serve"]] {
            let (code, errors) = run(arguments, states);
            assert!(code == Some(1) && errors.contains("cannot write to"), "{arguments:?} {states:?}: {errors}");
        }
    }
    let states = folder.path().join("parent/states");
    assert_eq!(run(&["config", "check"], &states).0, Some(0));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2, "the check leaves nothing behind");

    let node = start_node(&server, &format!("state_dir = {states:?}"));
    let admin = Admin::of(&node);
    std::fs::rename(&link, folder.path().join("parent")).unwrap();
    let refused = admin.ask_with("LOCK", STATE, &TOKEN, r#"{"ID":"one"}"#);
    assert!(refused.status == 409 && refused.body.contains("cannot use terraform.state_dir"), "{}", refused.body);
    tools::signal(node.pid(), Signal::SIGHUP);
    node.await_log("the configuration was not reloaded");
}

#[test]
fn only_the_holder_of_the_lock_changes_the_state() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let node = start_node(&server, &format!("state_dir = '{}/states'", folder.path().display()));
    let admin = Admin::of(&node);
    let large = format!("[{}1]", "1,".repeat(2 << 20));
    for (method, query, body, status) in [
        ("GET", "", "", 404),
        ("POST", "", &*large, 200),
        ("LOCK", "", r#"{"ID":"one"}"#, 200),
        ("LOCK", "", r#"{"ID":"two"}"#, 423),
        ("UNLOCK", "?ID=two", "", 409),
        ("POST", "?ID=two", "2", 409),
        ("POST", "", "2", 409),
        ("DELETE", "", "", 409),
        ("POST", "?ID=one", "{\"cut\":", 400),
        ("POST", "?ID=one", "1", 200),
        ("UNLOCK", "", r#"{"ID":"one"}"#, 200),
        ("POST", "?ID=one", "3", 409),
        ("PATCH", "", "3", 405),
    ] {
        assert_eq!(admin.ask_with(method, &format!("{STATE}{query}"), &TOKEN, body).status, status, "{method} {query}");
    }
    assert_eq!(admin.ask_with("GET", STATE, &TOKEN, "").body, "1");
    let files: Vec<_> = std::fs::read_dir(folder.path().join("states")).unwrap().map(Result::unwrap).collect();
    let is_private = |file: &std::fs::DirEntry| file.metadata().unwrap().permissions().mode() & 0o777 == 0o600;
    assert!(files.len() == 2 && files.iter().all(is_private), "the state and the record: {files:?}");
    for name in ["..", "..%2Fprod", ".hidden", "a%20b", "team/prod", "prod/", &"n".repeat(129)] {
        assert_eq!(admin.ask_with("POST", &format!("/api/terraform-state/{name}"), &TOKEN, "1").status, 400, "{name}");
    }
}

#[test]
fn the_token_allows_states_and_nothing_else() {
    let server = RedisServer::start();
    let (address, _) = start_state_server();
    let node = start_node(&server, &format!("state_url = 'http://gitlab:wrong-secret@{address}/state'"));
    let admin = Admin::of(&node);
    let mut wire = node.wire();
    wire.acquires("deploy", "ann");
    assert_eq!(admin.ask("GET", STATE).status, 401);
    for (method, path) in
        [("DELETE", "/api/locks/deploy"), ("UNLOCK", "/api/terraform/deploy"), ("POST", "/api/cleanup")]
    {
        assert_eq!(admin.ask_with(method, path, &TOKEN, "").status, 401, "{path}");
    }
    assert_eq!(admin.ask_with("UNLOCK", &format!("{STATE}?key=deploy"), &TOKEN, "").status, 200);
    wire.releases("deploy", "ann");
    wire.run("LOCK.FREEZE terraform:* audit");
    let frozen = admin.ask_with("LOCK", STATE, &TOKEN, r#"{"ID":"one"}"#);
    assert_eq!((frozen.status, frozen.json()["Info"].as_str()), (423, Some("frozen: audit")));
    let refused = admin.ask_with("GET", STATE, &TOKEN, "");
    assert!(
        refused.status == 502 && refused.body.contains("correct the credentials in terraform.state_url"),
        "{}",
        refused.body
    );
    node.await_log("the state server answered 401");
    assert!(!node.output().contains("wrong-secret"));
}

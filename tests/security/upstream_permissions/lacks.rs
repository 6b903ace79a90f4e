//! What an operator sees when a permission is missing.

use lockgate_testkit::{Admin, Cluster, eventually};

use super::*;

const CONFIG: &str =
    "health.check_interval = '100ms'\nlock_keys = [{ match = 'job:fair*', fair = true, detect = false }]\n";
/// What the manual of version 0.3.0 asked for.
const EARLIER_RULES: &str = "+@connection +evalsha +eval +exists +get +set +del +pexpire +pttl +time +hget +hset +hdel +hgetall +info \
    +command +config|get +scan +select +publish +subscribe +cluster|nodes +cluster|slots ~lockgate:* &lockgate:*";

/// The usual rules of `user` without `rule`, even if another one includes it.
fn rules_without(user: fn(&Permission) -> Need, rule: &str) -> Vec<&'static str> {
    let mut rules = usual_rules(user);
    rules.retain(|other| *other != rule);
    // `+@connection` includes these from Redis 7 on.
    rules.extend(["-select", "-asking", "-wait"].into_iter().filter(|revoked| revoked[1..] == rule[1..]));
    rules
}

/// The message of the health reason `permissions`.
fn health_problem(admin: &Admin) -> Option<String> {
    let health = admin.ask("GET", "/api/health").json();
    let reason = health["reasons"].as_array()?.iter().find(|reason| reason["code"] == "permissions")?;
    Some(reason["says"].as_str()?.to_owned())
}

/// The command in a message that grants what is missing.
fn grant_in(message: &str) -> Option<&str> {
    message[message.find("ACL SETUSER gate ")?..].lines().next()
}

/// Takes `rule` away on `server` alone, and grants it again with the command that is reported.
fn assert_lack_is_reported(server: &RedisServer, admin: &Admin, check: &[&str], all_rules: &[&str], rule: &str) {
    let extra: Vec<&str> =
        all_rules.iter().copied().filter(|other| *other != rule && !usual_rules(url_user).contains(other)).collect();
    set_user(server, "gate", &[rules_without(url_user, rule), extra].concat());
    let problem = eventually(&format!("health reports {rule}"), || health_problem(admin));
    let grant = grant_in(&problem).unwrap_or_else(|| panic!("{rule}: {problem}"));
    let expected = if rule == "&lockgate:*" { "&lockgate:* +publish +subscribe" } else { rule };
    assert_eq!(grant, format!("ACL SETUSER gate {expected}"), "{problem}");
    let report = run_cli(check);
    let is_for_recovery =
        PERMISSIONS.iter().flat_map(|one| one.rules).any(|one| one.text == rule && one.is_for_recovery);
    let start = if is_for_recovery { "BLOCKER   permissions: " } else { "WARNING   permissions: " };
    let finding = report.stdout.split_once(start).unwrap_or_else(|| panic!("{rule}: {report:?}")).1;
    assert_eq!(grant_in(finding), Some(grant), "{report:?}");
    assert_eq!(server.side_wire().run(grant), ok());
    eventually(&format!("health notices the grant of {rule}"), || health_problem(admin).is_none().then_some(()));
}

on_each_server!(each_required_rule_is_reported_with_its_grant: redis_62, redis_70);
fn each_required_rule_is_reported_with_its_grant(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let all_rules = [usual_rules(url_user), rules(url_user, &[Need::WithReplicaWait])].concat();
    set_user(&server, "gate", &all_rules);
    let url = as_gate(&server.url());
    let file = tempfile::NamedTempFile::new().unwrap();
    let config = format!("wait_replicas = 1\n{CONFIG}");
    std::fs::write(file.path(), &config).unwrap();
    let node = serve(&url, &config);
    let check = ["check", "--upstream", &url, "--config", file.path().to_str().unwrap()];
    for rule in rules(url_user, &[Need::Required, Need::WithReplicaWait]) {
        assert_lack_is_reported(&server, &Admin::of(&node), &check, &all_rules, rule);
    }
}

#[test]
fn a_lack_on_one_master_of_a_cluster_is_reported() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let all_rules = usual_rules(url_user);
    cluster.servers.iter().for_each(|server| set_user(server, "gate", &all_rules));
    let url = as_gate(&cluster.url());
    let node = serve(&url, CONFIG);
    for rule in [rules(url_user, &[Need::OnCluster]), vec!["+type"]].concat() {
        assert_lack_is_reported(
            &cluster.servers[2],
            &Admin::of(&node),
            &["check", "--upstream", &url],
            &all_rules,
            rule,
        );
    }
}

on_each_server!(the_test_of_permissions_writes_nothing_and_causes_no_error: redis_62, redis_70, redis_86, valkey_91);
fn the_test_of_permissions_writes_nothing_and_causes_no_error(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    set_user(&server, "gate", &usual_rules(url_user));
    let node = serve(&as_gate(&server.url()), CONFIG);
    let admin = Admin::of(&node);
    let mut direct = server.side_wire();
    let mut figure = |name: &str| -> u64 {
        let info = direct.run("INFO everything").text();
        info.lines().find_map(|line| line.strip_prefix(name)?.split(',').next()?.parse().ok()).unwrap_or(0)
    };
    let mut run_tests = || {
        let scripts_before = figure("cmdstat_eval:calls=");
        eventually("the permissions are tested five times", || {
            assert_eq!(health_problem(&admin), None);
            (figure("cmdstat_eval:calls=") >= scripts_before + 5).then_some(())
        });
        ["total_error_replies:", "cmdstat_append:calls=", "cmdstat_hset:calls=", "cmdstat_scan:calls="].map(&mut figure)
    };
    // The first round lets the node finish its start.
    assert_eq!(run_tests(), run_tests());
    assert_eq!(server.side_wire().run("KEYS lockgate:test*"), Reply::Array(Vec::new()));
    assert_eq!(denials(&server), [""; 0]);
}

on_each_server!(the_earlier_rules_still_serve_locks_and_their_lack_is_reported: redis_62, redis_70, redis_86, valkey_91);
fn the_earlier_rules_still_serve_locks_and_their_lack_is_reported(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    ["gate", "app"].into_iter().for_each(|user| set_user(&server, user, &[EARLIER_RULES]));
    let url = as_gate(&server.url());
    let node = serve(&url, CONFIG);
    let admin = Admin::of(&node);
    client(&node).run("LOCK.ACQUIRE job:a ann WAIT 10000").int();
    let problem = eventually("health reports a lack", || health_problem(&admin));
    let expected = if kind == ServerKind::Redis62 { "cannot be tested without +multi +discard" } else { "+getrange" };
    assert!(problem.contains(expected), "{problem}");
    assert_eq!((admin.ask("GET", "/readyz").status, &admin.get("/api/health")["status"]), (200, &"ok".into()));
    let check = run_cli(&["check", "--upstream", &url]);
    // A recovery needs some of what they lack, which Redis 6.2 does not reveal to them.
    let code = i32::from(kind != ServerKind::Redis62);
    assert!(check.code == Some(code) && check.stdout.contains(expected), "{check:?}");
    assert!(check.stdout.contains("expiry: not checked: NOPERM"), "{check:?}");
}

#[test]
fn an_optional_rule_is_a_note_and_a_disabled_command_is_no_yes() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--rename-command", "HRANDFIELD", ""]);
    set_user(&server, "gate", &["~* &* +@all -mget"]);
    let url = as_gate(&server.url());
    let check = run_cli(&["check", "--upstream", &url]).stdout;
    assert!(check.contains("WARNING   permissions: the server has no command for +hrandfield ("), "{check}");
    assert!(check.contains("note      permissions: the URL's user lacks +mget ("), "{check}");
    let node = serve(&url, CONFIG);
    let problem = eventually("health reports the command", || health_problem(&Admin::of(&node)));
    assert!(problem.contains("+hrandfield") && !problem.contains("+mget"), "{problem}");
}

/// A server and a node with the string lock `job:a` and the hash lock `job:fair`.
fn start_with_locks() -> (Lockgate, RedisServer) {
    let server = RedisServer::start();
    set_user(&server, "gate", &usual_rules(url_user));
    set_user(&server, "app", &usual_rules(client_user));
    let node = serve(&as_gate(&server.url()), CONFIG);
    client(&node).run("LOCK.ACQUIRE job:a ann TTL 60000 WAIT 10000").int();
    assert_eq!(script(&mut client(&node), HASH_ACQUIRE, &["job:fair", "60000", &redisson_token(0)]), Reply::Nil);
    assert_eq!(client(&node).run("LOCK.LIST 0").items()[1].items().len(), 2);
    (node, server)
}

#[test]
fn a_denied_command_fails_a_list_and_shortens_none() {
    let (node, server) = start_with_locks();
    let url = as_gate(&server.url());
    let node_url = format!("redis://app:pw@{}", node.addr());
    for rule in ["+scan", "+getrange", "+pttl", "+type", "+hlen", "+hrandfield", "+eval"] {
        set_user(&server, "gate", &rules_without(url_user, rule));
        set_user(&server, "app", &rules_without(client_user, rule));
        let list = client(&node).run("LOCK.LIST 0");
        assert!(list.is_error("") && !list.is_error("WRONGTYPE"), "{rule}: {list:?}");
        assert_ne!(Admin::of(&node).ask("GET", "/api/locks").status, 200, "{rule}");
        let mut targets = vec![["--connect", &node_url]];
        // Without a node only strings are read.
        targets.extend(["+scan", "+getrange", "+pttl"].contains(&rule).then_some(["--upstream", &url]));
        for [flag, target] in targets {
            for subcommand in ["list", "export"] {
                let run = run_cli(&["locks", subcommand, flag, target]);
                assert!(run.code == Some(1) && !run.stderr.is_empty(), "{rule} {subcommand} {flag}: {run:?}");
            }
        }
    }
    set_user(&server, "app", &rules_without(client_user, "+hlen"));
    let info = client(&node).run("LOCK.INFO job:fair");
    assert!(info.is_error("") && !info.is_error("WRONGTYPE"), "{info:?}");
}

#[test]
fn an_unreadable_lock_fails_the_lists_of_the_urls_user_and_is_left_out_of_a_clients() {
    let (node, server) = start_with_locks();
    let export = || run_cli(&["locks", "export", "--upstream", &as_gate(&server.url())]);
    server.side_wire().run("SET data x");
    let run = export();
    assert!(run.code == Some(0) && run.stdout.contains("job:a") && run.stderr.contains("may not read (1)"), "{run:?}");
    Admin::of(&node).get("/api/locks");

    node.wire().acquires("lock:other", "bob");
    let run = export();
    assert!(run.code == Some(1) && run.stderr.contains("may not read the lock 'lock:other'"), "{run:?}");
    let response = Admin::of(&node).ask("GET", "/api/locks");
    assert!(response.status != 200 && response.body.contains("NOPERM"), "{}", response.body);
    assert_eq!(client(&node).run("LOCK.LIST 0").items()[1].items().len(), 2);
}

#[test]
fn an_import_that_the_nodes_cannot_learn_of_fails() {
    let server = RedisServer::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    set_user(&server, "gate", &["+@all ~lockgate:fence ~lockgate:h:* ~lockgate:q:*"]);
    std::fs::write(file.path(), r#"{"key":"job:a","owner":"ann","ttl_ms":60000}"#).unwrap();
    let run = run_cli(&["locks", "import", file.path().to_str().unwrap(), "--upstream", &as_gate(&server.url())]);
    assert!(
        run.code == Some(1) && run.stderr.contains("could not be told") && run.stderr.contains("1 written"),
        "{run:?}"
    );
}

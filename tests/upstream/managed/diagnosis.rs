//! `lockgate check`, health and `/readyz` say what works and what is missing.

use std::collections::BTreeSet;
use std::process::Command;

use super::{ok, on_each_profile};
use lockgate_testkit::{Admin, Cluster, Lockgate, RedisServer, Reply, ServerKind, eventually, tools};

const LOCK_PROOF: &str = "ok        locks: a lock was taken";

fn check(url: &str) -> (Option<i32>, String) {
    let output = Command::new(tools::binary()).args(["check", "--upstream", url]).output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn health_and_check_name_the_same_missing_capabilities() {
    on_each_profile("", |service, [node, _]| {
        let admin = Admin::of(node);
        let expected = BTreeSet::from_iter(service.profile.reasons.iter().map(|code| code.to_string()));
        let health = eventually(&format!("health has the reasons {expected:?}"), || {
            let health = admin.get("/api/health/detailed");
            let codes =
                health["reasons"].as_array()?.iter().filter_map(|reason| Some(reason["code"].as_str()?.to_owned()));
            (codes.collect::<BTreeSet<_>>() == expected).then_some(health)
        });
        assert_eq!((health["status"].as_str(), admin.ask("GET", "/readyz").status), (Some("ok"), 200), "{health}");
        let (code, report) = check(&service.url());
        assert!(code == Some(0) && report.contains(LOCK_PROOF), "{report}");
        for reason in health["reasons"].as_array().unwrap() {
            let effect = reason["says"].as_str().unwrap().split(" (").next().unwrap();
            assert!(report.contains(effect), "{effect} in {report}");
            node.await_log(effect);
        }
        assert_eq!(report.contains("note      reset:"), !service.profile.has_command("reset"), "{report}");
    });
}

#[test]
fn check_leaves_no_key_behind() {
    let server = RedisServer::start();
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    for (url, servers) in [(server.url(), std::slice::from_ref(&server)), (cluster.url(), &cluster.servers)] {
        let (code, report) = check(&url);
        assert_eq!((code, report.matches(LOCK_PROOF).count()), (Some(0), servers.len()), "{report}");
        servers.iter().for_each(|server| assert_eq!(server.wire().run("KEYS *").items(), []));
    }
}

#[test]
fn check_fails_while_no_lock_can_be_granted_and_readiness_only_for_the_nodes_own_permissions() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    let admin = Admin::of(&node);
    let mut side = server.side_wire();
    for (damage, repair, cause) in [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", "OOM"),
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", "NOREPLICAS"),
        ("ACL SETUSER default -set", "ACL SETUSER default +set", "command"),
        ("ACL SETUSER default resetkeys ~app:*", "ACL SETUSER default allkeys", "key"),
    ] {
        eventually("the node is ready", || (admin.ask("GET", "/readyz").status == 200).then_some(()));
        assert_eq!(side.run(damage), ok());
        assert!(matches!(node.wire().run("LOCK.ACQUIRE app:job ann"), Reply::Error(_)), "{damage}");
        let readiness = admin.ask("GET", "/readyz");
        let (code, report) = check(&server.url());
        assert_eq!(readiness.status, if damage.starts_with("ACL") { 503 } else { 200 }, "{damage}");
        let blocker = report.lines().find(|line| line.starts_with("BLOCKER")).unwrap_or_default();
        assert!(code == Some(1) && blocker.contains(cause), "{damage}: {report}");
        assert_eq!(side.run(repair), ok());
    }
}

#[test]
fn the_documented_permissions_suffice() {
    let page = std::fs::read_to_string(tools::source_dir().join("docs/deploy/permissions.md")).unwrap();
    let rules = page.split("# Upstream permissions").nth(1).and_then(|section| section.split("```").nth(1)).unwrap();
    let rules = rules.replace("<lock keys>", "job*").split_whitespace().collect::<Vec<_>>().join(" ");
    let server = RedisServer::start();
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    for (url, servers) in [(server.url(), std::slice::from_ref(&server)), (cluster.url(), &cluster.servers)] {
        for server in servers {
            assert_eq!(server.wire().run(&format!("ACL SETUSER gate on >pw {rules}")), ok());
        }
        let url = url.replace("://", "://gate:pw@");
        let node = Lockgate::serve(&["--upstream", &url, "--admin", "127.0.0.1:0"], None);
        let mut wire = node.wire();
        assert_eq!(wire.run("AUTH gate pw"), ok());
        wire.run("LOCK.ACQUIRE job ann WAIT 10000 KEEPALIVE").int();
        wire.releases("job", "ann");
        assert_eq!(Admin::of(&node).ask("GET", "/readyz").status, 200);
        let (code, report) = check(&url);
        assert!(code == Some(0) && report.contains(LOCK_PROOF), "{report}");
    }
}

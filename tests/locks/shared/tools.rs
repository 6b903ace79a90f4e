//! What the command line, the API, events and history show of shared and counted locks.

use std::process::Command;

use super::{hold, holders};
use lockgate_testkit::{Admin, Fixture, Lockgate, RedisServer, Reply, eventually, tools};

/// Returns the exit code and the output.
fn run(fixture: &Fixture, line: &str) -> (i32, String) {
    let mut lockgate = Command::new(tools::binary());
    let output =
        lockgate.args(line.split(' ')).env("LOCKGATE_CONNECT", fixture.lockgate.addr().to_string()).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn exec_runs_beside_others_while_there_is_room() {
    let fixture = Fixture::new();
    let mut wire = fixture.client();
    hold(&mut wire, "data", "ann", "SHARED");
    hold(&mut wire, "jobs", "ann", "LIMIT 3 PERMITS 2");
    assert_eq!(run(&fixture, "exec data --shared --ttl 1s -n -- sleep 2"), (0, String::new()));
    assert_eq!(run(&fixture, "exec jobs --limit 3 -n -- true"), (0, String::new()));
    assert_eq!(run(&fixture, "exec data -n -- true").0, 75);
    assert_eq!(run(&fixture, "exec jobs --limit 3 --permits 2 -n -- true").0, 75);
    let (code, says) = run(&fixture, "exec jobs --limit 4 -n -- true");
    assert!(code != 0 && says.contains("LIMIT 4"), "{says}");
    assert_eq!([holders(&mut wire, "data"), holders(&mut wire, "jobs")], [["ann"]; 2]);
}

#[test]
fn an_export_has_each_hold_and_an_import_restores_them() {
    let source = Fixture::new();
    let target = Fixture::new();
    let folder = tempfile::tempdir().unwrap();
    let mut wire = source.client();
    for (key, mode) in [("data", "SHARED META note"), ("jobs", "LIMIT 4 PERMITS 2")] {
        ["ann", "bob"].iter().for_each(|owner| assert!(hold(&mut wire, key, owner, mode) > 0));
    }
    let listed = run(&source, "locks list").1;
    assert!(listed.contains("bob (shared)") && listed.contains("ann (2 of 4)"), "{listed}");
    let file = folder.path().join("locks.jsonl");
    std::fs::write(
        &file,
        run(&source, "locks export").1.lines().filter(|line| line.starts_with('{')).collect::<Vec<_>>().join("\n"),
    )
    .unwrap();
    let imported = run(&target, &format!("locks import {} --upstream {}", file.display(), target.server.url()));
    assert_eq!(imported.0, 0, "{}", imported.1);
    for key in ["data", "jobs"] {
        let [before, after] = [&source, &target].map(|fixture| {
            let holds = fixture.client().run(&format!("LOCK.HOLDERS {key}"));
            Vec::from_iter(
                holds.items().iter().map(|hold| ["owner", "fence", "permits", "meta"].map(|name| hold.field(name))),
            )
        });
        assert_eq!((before.len(), &before), (2, &after));
    }
    assert_eq!(target.client().run("LOCK.ACQUIRE jobs cat LIMIT 4"), Reply::Nil);
}

#[test]
fn the_api_the_audit_file_and_the_history_know_each_hold() {
    let folder = tempfile::tempdir().unwrap();
    let audit_file = folder.path().join("audit.jsonl");
    let server = RedisServer::start();
    let config = format!("audit.file = {audit_file:?}");
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config));
    let fixture = Fixture { lockgate, server };
    let mut wire = fixture.client();
    ["ann", "bob", "cat"].iter().for_each(|owner| assert!(hold(&mut wire, "jobs", owner, "LIMIT 6 PERMITS 2") > 0));
    let admin = Admin::of(&fixture.lockgate);
    let lock: serde_json::Value = serde_json::from_str(&admin.ask("GET", "/api/locks/jobs").body).unwrap();
    assert_eq!([&lock["limit"], &lock["permits"], &lock["holds"][2]["permits"]], [6, 6, 2], "{lock}");
    wire.run("LOCK.FREEZE other:* why");
    let metrics = admin.ask("GET", "/metrics").body;
    for series in [
        "locks_active 3",
        "lock_group_grants_total{mode=\"counted\"} 3",
        "lock_group_grants_total{mode=\"shared\"} 0",
        "freezes 1",
    ] {
        assert!(metrics.contains(&format!("\nlockgate_{series}\n")), "{series} in {metrics}");
    }
    wire.releases("jobs", "ann");
    wire.run("LOCK.EXTEND jobs bob 1");
    let mut events = || {
        let history = wire.run("LOCK.HISTORY jobs");
        Vec::from_iter(
            history.items().iter().rev().map(|event| event.field("event").text() + " " + &event.field("owner").text()),
        )
    };
    eventually("the expiry is recorded", || (events().len() == 5).then_some(()));
    fixture.client().run("LOCK.FORCE jobs");
    assert_eq!(events(), ["acquired ann", "acquired bob", "acquired cat", "released ann", "expired bob", "forced cat"]);
    eventually("the grants are audited", || {
        (std::fs::read_to_string(&audit_file).unwrap().matches(r#""mode":"counted""#).count() == 3).then_some(())
    });
}

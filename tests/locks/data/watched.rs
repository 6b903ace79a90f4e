//! Locks that are taken, renewed or released under `WATCH`, or created by a less common command.

use super::recovery::restart_and_recover;
use super::*;

fn run_under_watch(client: &mut Wire, key: &str, line: &str) {
    for line in [&format!("WATCH {key}"), &format!("GET {key}"), "MULTI", line] {
        client.run(line);
    }
    assert_eq!(client.run("EXEC").items().len(), 1);
}

fn detected_count(client: &mut Wire) -> i64 {
    client.run("LOCK.STATS").field("detected_family_count").int()
}

#[test]
fn a_release_or_renewal_under_watch_shows_a_lock_on_any_node() {
    let mut fixture = two_nodes(DETECT);
    let renewal = format!("PSETEX cron:1 7200000 {}", token("ann"));
    let uses = [
        ("job", "DEL job:1", 0),
        ("cron", &renewal, 0),
        ("mail", "PEXPIRE mail:1 7200000", 0),
        ("sms", "UNLINK sms:1", 1),
    ];
    let mut client = fixture.client(0);
    for (count, (family, line, node)) in (1..).zip(uses) {
        assert_eq!(client.run(&set_nx(&format!("{family}:1"), "ann")), ok());
        run_under_watch(&mut fixture.client(node), &format!("{family}:1"), line);
        eventually("the family is detected", || (detected_count(&mut client) == count).then_some(()));
        assert_eq!(client.run(&set_nx(&format!("{family}:2"), "bob")), ok());
    }
    restart_and_recover(&mut fixture);
    for (family, ..) in uses {
        assert_eq!(fixture.client(1).run(&set_nx(&format!("{family}:2"), "cem")), Reply::Nil, "{family}");
    }
}

#[test]
fn a_document_or_another_key_that_is_deleted_under_watch_is_no_lock() {
    let server = RedisServer::start();
    let node = start_node(&server, DETECT);
    let mut client = node.wire();
    client.run(r#"SET cart:1 {"items":[1,2,3],"total":17} NX EX 600"#);
    run_under_watch(&mut client, "cart:1", "DEL cart:1");
    client.run(&set_nx("session:1", "ann"));
    run_under_watch(&mut client, "user:1", "DEL session:1");
    client.run(&set_nx("version:1", "ann"));
    run_under_watch(&mut client, "version:1", &format!("SETEX version:1 7200 {}", token("bob")));
    assert_eq!(detected_count(&mut client), 0);
}

#[test]
fn a_declared_key_is_protected_whichever_command_creates_it_only_if_absent() {
    let mut fixture = two_nodes("lock_keys = [{ match = 'job:*', fair = true }]");
    let mut client = fixture.client(0);
    run_under_watch(&mut client, "job:watched", "SETEX job:watched 600 ann");
    for line in [
        "SET job:data 1 EX 600",
        "SET draft ann EX 600",
        "COPY draft job:copied",
        "COPY job:data job:copied-data",
        "RENAMENX draft job:renamed",
        "ZADD job:sorted NX 1 ann",
        "EXPIRE job:sorted 600",
    ] {
        assert!(!client.run(line).is_error(""), "{line}");
    }
    run_under_watch(&mut client, "job:data", "SETEX job:data 600 2");
    let Reply::Bulk(dump) = client.run("DUMP job:copied") else { panic!("the key exists") };
    client.call(&[&b"RESTORE"[..], b"job:restored", b"600000", &dump]);
    restart_and_recover(&mut fixture);
    let mut direct = fixture.server.wire();
    for name in ["watched", "copied", "copied-data", "renamed", "sorted", "restored", "data"] {
        assert_eq!(direct.run(&format!("EXISTS job:{name}")).int(), i64::from(name != "data"), "{name}");
    }
}

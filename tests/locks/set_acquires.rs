//! `set_acquires` and `owner`, for applications that lock with `GET` and then `SET`.

use std::process::Command;
use std::sync::Barrier;

use lockgate_testkit::{Fixture, Lockgate, MultiNodeFixture, RedisServer, Reply, ServerKind, Wire, eventually, tools};

const RULE: &str = "[[lock_keys]]\nmatch = 'pr/*'\nset_acquires = true\nowner = '/Pull/URL'\n";
const SECRET: &str = "s3cr3t-token";

/// The owner comes last, beyond what a list reads of other values.
fn document(url: &str, padding: usize) -> String {
    format!(
        r#"{{"CloneURL":"https://{SECRET}@example.com","Body":"{}","Pull":{{"URL":"{url}"}}}}"#,
        "x".repeat(padding)
    )
}

fn call(wire: &mut Wire, args: &[&str]) -> Reply {
    Reply::parse(&wire.call(args))
}

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

#[test]
fn one_of_many_owners_gets_a_free_key() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULE);
    for round in 0..10 {
        let key = format!("pr/{round}");
        let barrier = Barrier::new(8);
        let race = |number: usize| {
            let mut wire = nodes.client(number % 2);
            assert_eq!(call(&mut wire, &["GET", &key]), Reply::Nil);
            barrier.wait();
            call(&mut wire, &["SET", &key, &document(&format!("pull/{number}"), 0)])
        };
        let replies: Vec<Reply> = std::thread::scope(|scope| {
            let racers: Vec<_> = (0..8).map(|number| scope.spawn(move || race(number))).collect();
            racers.into_iter().map(|racer| racer.join().unwrap()).collect()
        });
        let winner = replies.iter().position(|reply| *reply == ok()).unwrap();
        let refusal = Reply::Error(format!("LOCKED '{key}' is held by 'pull/{winner}'"));
        assert_eq!(replies.iter().filter(|reply| **reply == refusal).count(), 7, "{replies:?}");
        assert_eq!(call(&mut nodes.server.wire(), &["GET", &key]).text(), document(&format!("pull/{winner}"), 0));
    }
}

#[test]
fn the_owner_stores_what_it_would_on_redis() {
    let fixture = Fixture::with_config(RULE);
    let control = RedisServer::start();
    let [small, large] = [10, 1 << 20].map(|padding| document("pull/1", padding));
    let calls: [&[&str]; 9] = [
        &[&small, "GET"],
        &[&large],
        &[&small, "ex", "1000", "get"],
        &[&large, "KEEPTTL"],
        &[&small, "PXAT", "99999999999000"],
        &[&small, "KEEPTTL", "PX", "1"],
        &[&small, "EX", "0"],
        &[&large, "NX"],
        &[&small],
    ];
    let mut wires = [(fixture.client(), fixture.direct_client()), (control.wire(), control.wire())];
    for (number, args) in calls.into_iter().enumerate() {
        let [ours, theirs] = wires.each_mut().map(|(client, direct)| {
            let reply = call(client, &[&["SET", "pr/a"], args].concat());
            (reply, direct.run("GET pr/a"), direct.run("TTL pr/a").int().checked_ilog10())
        });
        assert!(ours.0 == theirs.0 && ours.1 == theirs.1, "call {number} differs");
        assert_eq!(ours.2.map(|digits| digits > 5), theirs.2.map(|digits| digits > 5), "call {number}");
    }
}

#[test]
fn another_owner_changes_nothing() {
    let fixture = Fixture::with_config(RULE);
    let mut wire = fixture.client();
    let [ann, bob] = ["ann", "bob"].map(|owner| document(owner, 1 << 20));
    assert_eq!(call(&mut wire, &["SET", "pr/a", &ann]), ok());
    for options in [&[][..], &["PX", "1"], &["GET"], &["KEEPTTL"]] {
        assert!(
            call(&mut wire, &[&["SET", "pr/a", &bob], options].concat()).is_error("LOCKED 'pr/a' is held by 'ann'")
        );
    }
    assert!(wire.run("GET pr/a") == Reply::bulk(&ann) && wire.run("PTTL pr/a") == Reply::Int(-1));

    wire.run("LOCK.ACQUIRE pr/native ann TTL 600000").int();
    wire.run("HSET pr/hash field 1");
    wire.run("SET pr/text one");
    for key in ["pr/native", "pr/hash", "pr/text"] {
        assert!(call(&mut wire, &["SET", key, &ann]).is_error("LOCKED"), "{key}");
    }
    assert!(wire.run("SET pr/text two").is_error("LOCKED 'pr/text' is held by 'sha1:"));
    assert_eq!([wire.run("SET pr/text one"), wire.run("SET data one"), wire.run("SET data two")], [ok(), ok(), ok()]);
    assert_eq!([wire.run("DEL pr/a"), call(&mut wire, &["SET", "pr/a", &bob])], [Reply::Int(1), ok()]);
}

#[test]
fn a_freeze_refuses_only_a_new_holder() {
    let fixture = Fixture::with_config(RULE);
    let mut wire = fixture.client();
    assert_eq!(call(&mut wire, &["SET", "pr/held", &document("ann", 0)]), ok());
    assert_eq!(wire.run("LOCK.FREEZE pr/* incident"), ok());
    assert!(call(&mut wire, &["SET", "pr/free", &document("ann", 0)]).is_error("FROZEN"));
    assert!(call(&mut wire, &["SET", "pr/held", &document("bob", 0)]).is_error("LOCKED"));
    assert_eq!(call(&mut wire, &["SET", "pr/held", &document("ann", 1)]), ok());
    assert_eq!(wire.run("EXISTS pr/free"), Reply::Int(0));
}

#[test]
fn only_an_export_shows_more_than_the_owner() {
    let folder = tempfile::tempdir().unwrap();
    let audit = folder.path().join("audit.log");
    let server = RedisServer::start();
    let config = format!("log.level = 'debug'\naudit.file = '{}'\n{RULE}wait = '60s'\n", audit.display());
    let node = Lockgate::for_server_with(&server, &config);
    let [mut wire, mut waiter, mut events] = [(); 3].map(|()| node.wire());
    events.run("SUBSCRIBE lockgate:events");
    let ann = document("pull/ann", 100_000);
    assert_eq!(call(&mut wire, &["SET", "pr/a", &ann]), ok());
    waiter.ask(&["SET", "pr/a", &document("pull/bob", 0), "NX", "PX", "600000"]);
    eventually("bob waits", || (!wire.run("LOCK.QUEUE pr/a").items().is_empty()).then_some(()));

    let assert_shows = |what: &str, text: &str, owner: &str| {
        assert!(text.contains(owner) && !text.contains(SECRET), "{what}: {}", &text[..text.len().min(2000)]);
    };
    let assert_reply_shows = |wire: &mut Wire, line: &str, owner: &str| {
        assert_shows(line, &String::from_utf8_lossy(&wire.call(&line.split(' ').collect::<Vec<_>>())), owner);
    };
    for line in ["LOCK.INFO pr/a", "LOCK.HOLDERS pr/a", "LOCK.LIST 0 OWNER pull/ann", "LOCK.HISTORY pr/a"] {
        assert_reply_shows(&mut wire, line, "pull/ann");
    }
    assert_reply_shows(&mut wire, "LOCK.QUEUE pr/a", "pull/bob");
    assert_reply_shows(&mut wire, "LOCK.GRAPH", "pull/ann");
    let config_file = folder.path().join("rule.toml");
    std::fs::write(&config_file, RULE).unwrap();
    let node_url = format!("redis://{}", node.addr());
    for source in
        [&["--connect", &node_url][..], &["--upstream", &server.url(), "--config", config_file.to_str().unwrap()]]
    {
        let locks = |command: &[&str]| {
            let output = Command::new(tools::binary()).arg("locks").args(command).args(source).output().unwrap();
            String::from_utf8(output.stdout).unwrap()
        };
        assert_shows("locks list", &locks(&["list"]), "pull/ann");
        assert_shows("locks list --json", &locks(&["list", "--json"]), "pull/ann");
        let exported: serde_json::Value = serde_json::from_str(&locks(&["export"])).unwrap();
        assert!(exported["owner"] == ann && exported["ttl_ms"].is_null());
    }

    assert_eq!(
        [wire.run("LOCK.FORCE pr/a"), waiter.reply(), wire.run("DEL pr/a")],
        [Reply::Int(1), ok(), Reply::Int(1)]
    );
    assert_reply_shows(&mut wire, "LOCK.HISTORY pr/a", "pull/bob");
    assert_reply_shows(&mut wire, "LOCK.SLOWLOG GET", "");
    let mut published = String::new();
    while !published.contains("released") {
        published += &String::from_utf8_lossy(&events.frame());
    }
    assert_shows("events", &published, "pull/bob");
    let logged = eventually("the audit log is written", || {
        std::fs::read_to_string(&audit).ok().filter(|text| text.contains("pull/bob"))
    });
    assert_shows("the audit log", &logged, "pull/ann");
    assert_shows("the log", &node.output(), "pull/ann");
}

#[test]
fn settings_that_do_not_fit_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let quorum = "upstream = 'redis-quorum://a:1,b:1,c:1'";
    for (top, rule, advice) in [
        ("", "match = 'pr/*'\nowner = 'Pull.URL'", "no JSON pointer"),
        ("", "match = '*'\nfair = true\nowner = '/a'", "may be data"),
        ("", "match = '*'\nfair = true\nset_acquires = true", "may be data"),
        ("", "match = 'pr/*'\nset_acquires = true\nbarge = true", "remove one of them"),
        ("", "match = 'pr/*'\nset_acquires = true\ndefault_ttl = '1h'", "keeps the client's expiry"),
        (quorum, "match = 'pr/*'\nset_acquires = true", "a quorum cannot"),
    ] {
        let file = folder.path().join("lockgate.toml");
        std::fs::write(&file, format!("{top}\n[[lock_keys]]\n{rule}\n")).unwrap();
        let output = Command::new(tools::binary()).args(["config", "check", "--config"]).arg(&file).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!output.status.success() && text.contains(advice), "{rule}: {text}");
    }
}

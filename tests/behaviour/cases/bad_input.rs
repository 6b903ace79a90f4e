//! Calls that are errors: each says why, and changes nothing.

use lockgate_resp::commands::LOCK_COMMANDS;
use lockgate_testkit::Reply;

use super::shared::{hold, holders};
use crate::exclusions::{COUNTED_LOCKS, GUARD};
use crate::fixture::Fixture;

cases! {
    no_lock_command_runs_in_a_transaction,
    every_command_refuses_a_wrong_number_of_arguments_and_lockgates_own_keys,
    wrong_lists_of_keys_are_refused,
    a_bad_shared_or_counted_request_says_why_and_changes_nothing.except(COUNTED_LOCKS),
    a_bad_async_call_gets_an_error_and_no_outcome,
    a_bad_freeze_changes_nothing_and_a_reason_stays_text.alone(),
    no_client_publishes_on_lockgates_own_channels,
}

/// One valid call of each lock command.
const ONE_CALL_PER_COMMAND: [&str; 38] = [
    "LOCK.ACQUIRE k ann",
    "LOCK.PRIORITY k ann high",
    "LOCK.RELEASE k ann",
    "LOCK.EXTEND k ann 5000",
    "LOCK.REFRESH k ann 5000",
    "LOCK.GUARD k 1 GET x",
    "LOCK.TRANSFER k ann bob",
    "LOCK.CANCEL k ann",
    "LOCK.PROMOTE k ann high",
    "LOCK.POSITION k ann",
    "LOCK.INFO k",
    "LOCK.QUEUE k COUNT 5",
    "LOCK.LIST 0",
    "LOCK.HISTORY k",
    "LOCK.HOLDERS k",
    "LOCK.OBSERVE k 0",
    "LOCK.POLL",
    "LOCK.IMPORT k ann TTL 5000",
    "LOCK.FREEZE other:* reason",
    "LOCK.THAW other:*",
    "LOCK.FORGET other:*",
    "LOCK.FREEZES",
    "LOCK.FORCE k",
    "LOCK.ACQUIREALL 1 k ann",
    "LOCK.ACQUIREANY 1 k ann",
    "LOCK.RELEASEALL 1 k ann",
    "LOCK.SLOWLOG LEN",
    "LOCK.STATS",
    "LOCK.GRAPH",
    "LOCK.PROFILE",
    "LOCK.DEADLOCKS COUNT 1",
    "LOCK.NODES",
    "LOCK.HEALTH",
    "LOCK.CLEANUP",
    "LOCK.ENDGUARD",
    "LOCK.CONFIG GET x",
    "LOCK.HELP",
    "LOCK.CONFIG SET max_queue 10",
];

fn no_lock_command_runs_in_a_transaction(fixture: &Fixture) {
    for mut client in [fixture.client(), fixture.client3()] {
        for line in ONE_CALL_PER_COMMAND {
            client.run("MULTI");
            let name = line.split(' ').next().unwrap().to_lowercase();
            let refusal = Reply::Error(format!("ERR Command '{name}' not allowed in transactions"));
            assert_eq!(client.run(line), refusal);
            assert!(client.run("EXEC").is_error("EXECABORT"), "{line}");
        }
    }
    assert_eq!(fixture.direct_client().run("EXISTS k"), Reply::Int(0));
    for spec in LOCK_COMMANDS {
        let is_there = ONE_CALL_PER_COMMAND.iter().any(|line| line.to_lowercase().split(' ').next() == Some(spec.name));
        assert!(is_there, "{}", spec.name);
    }
}

fn every_command_refuses_a_wrong_number_of_arguments_and_lockgates_own_keys(fixture: &Fixture) {
    let mut client = fixture.client();
    for spec in LOCK_COMMANDS {
        let least = spec.arity.unsigned_abs() as usize;
        let mut wrong = vec![vec![spec.name; least - 1]];
        if spec.arity > 0 {
            wrong.push(vec![spec.name; least + 1]);
        }
        for args in wrong.into_iter().filter(|args| !args.is_empty()) {
            let error = format!("ERR wrong number of arguments for '{}' command", spec.name);
            assert_eq!(client.run_args(&args), Reply::Error(error), "{args:?}");
        }
    }
    let is_supported = |line: &str| fixture.supports(GUARD) || !line.starts_with("LOCK.GUARD");
    for line in ONE_CALL_PER_COMMAND.iter().filter(|line| line.contains(" k") && is_supported(line)) {
        let reply = client.run(&line.replace(" k", " lockgate:k"));
        assert!(reply.is_error("ERR keys that begin with 'lockgate:'"), "{line}: {reply:?}");
    }
}

fn wrong_lists_of_keys_are_refused(fixture: &Fixture) {
    let mut client = fixture.client();
    for name in ["LOCK.ACQUIREALL", "LOCK.ACQUIREANY", "LOCK.RELEASEALL"] {
        for (rest, error) in [
            ("0 a ann", "ERR numkeys should be greater than 0"),
            ("-1 a ann", "ERR numkeys should be greater than 0"),
            ("x a ann", "ERR numkeys should be greater than 0"),
            ("2 a ann", "ERR Number of keys can't be greater than number of args"),
            ("9007199254740991 a ann", "ERR Number of keys can't be greater than number of args"),
            ("3 a b a ann", "ERR 'a' is named twice; name each key once"),
            ("1 a ann BOGUS", "ERR syntax error at 'BOGUS'"),
            ("2 a lockgate:x ann", "ERR keys that begin with 'lockgate:' are reserved and cannot be locks"),
        ] {
            assert_eq!(client.run(&format!("{name} {rest}")), Reply::Error(error.into()), "{name} {rest}");
        }
        let number = Reply::Error(format!("ERR wrong number of arguments for '{}' command", name.to_lowercase()));
        assert_eq!(client.run(&format!("{name} 1 a")), number);
    }
    assert_eq!(client.run("EXISTS a"), Reply::Int(0));
    let keys: Vec<String> = (0..1025).map(|number| format!("k{number}")).collect();
    assert!(
        client
            .run(&format!("LOCK.ACQUIREALL 1025 {} ann", keys.join(" ")))
            .is_error("ERR numkeys must be at most 1024")
    );
}

fn a_bad_shared_or_counted_request_says_why_and_changes_nothing(fixture: &Fixture) {
    let mut client = fixture.client();
    hold(&mut client, "jobs", "ann", "LIMIT 5 PERMITS 2");
    hold(&mut client, "alone", "ann", "");
    for (arguments, parts) in [
        ("jobs bob LIMIT 0", &["LIMIT must be"][..]),
        ("jobs bob LIMIT -1", &["LIMIT must be"]),
        ("jobs bob LIMIT 1000000000", &["999999999"]),
        ("jobs bob LIMIT 5 PERMITS 0", &["PERMITS must be"]),
        ("jobs bob PERMITS 1", &["PERMITS needs LIMIT"]),
        ("jobs bob SHARED LIMIT 5", &["exclude each other"]),
        ("jobs bob LIMIT 5 PERMITS 6", &["6", "5"]),
        ("jobs bob LIMIT 7", &["7", "5"]),
        ("jobs bob LIMIT 7 WAIT 60000", &["7", "5"]),
        ("jobs ann LIMIT 5 PERMITS 3", &["2", "3"]),
        ("jobs ann SHARED", &["this owner holds", "LIMIT 5"]),
        ("jobs ann", &["jobs"]),
        ("alone ann LIMIT 5", &["alone"]),
    ] {
        let reply = client.run(&format!("LOCK.ACQUIRE {arguments}"));
        assert!(
            reply.is_error("ERR ") && parts.iter().all(|part| reply.text().contains(part)),
            "{arguments}: {reply:?}"
        );
    }
    assert!(client.run("LOCK.ACQUIREALL 1 jobs bob SHARED").is_error("ERR"));
    assert_eq!(client.run("LOCK.ACQUIRE jobs bob SHARED"), Reply::Nil);
    assert_eq!([holders(&mut client, "jobs"), holders(&mut client, "alone")], [["ann"]; 2]);
}

fn a_bad_async_call_gets_an_error_and_no_outcome(fixture: &Fixture) {
    let mut client = fixture.client();
    client.acquires("k", "holder");
    for (line, error) in [
        ("LOCK.ACQUIRE k bob ASYNC", "ERR syntax error: ASYNC needs WAIT"),
        ("LOCK.PRIORITY k bob low WAIT 0 ASYNC", "ERR syntax error: ASYNC needs WAIT"),
        ("LOCK.ACQUIRE k bob WAIT 5 ASYNC ASYNC", "ERR syntax error"),
        ("LOCK.ACQUIREALL 1 k bob WAIT 5 ASYNC", "ERR syntax error"),
        ("LOCK.ACQUIRE lockgate:k bob WAIT 5 ASYNC", "ERR keys that begin with"),
        ("LOCK.POLL WAIT -1", "ERR"),
        ("LOCK.POLL 5", "ERR syntax error"),
    ] {
        let reply = client.run(line);
        assert!(reply.is_error(error), "{line}: {reply:?}");
    }
    assert_eq!(client.run("LOCK.POLL"), Reply::Array(Vec::new()));
}

fn a_bad_freeze_changes_nothing_and_a_reason_stays_text(fixture: &Fixture) {
    let mut admin = fixture.client();
    let long = "x".repeat(1025);
    for args in [
        &["", "why"][..],
        &[&long, "why"],
        &["*", " "],
        &["*", &long],
        &["*", "why", "TTL", "0"],
        &["*", "two", "words"],
    ] {
        assert!(admin.run_args(&[&["LOCK.FREEZE"], args].concat()).is_error("ERR "), "{args:?}");
    }
    assert_eq!(admin.run("LOCK.FREEZES").items(), []);
    (0..100).for_each(|number| assert_eq!(admin.run(&format!("LOCK.FREEZE job:{number} why")).text(), "OK"));
    assert!(admin.run("LOCK.FREEZE job:100 why").is_error("ERR there are already 100 freezes"));
    assert_eq!(admin.run_args(&["LOCK.FREEZE", "job:1", "a\r\n+OK\x1b[2J"]).text(), "OK");
    let refusal = admin.run("LOCK.ACQUIRE job:1 ann").text();
    assert!(refusal.starts_with("FROZEN a") && !refusal.contains(char::is_control), "{refusal:?}");
    admin.assert_no_pending_reply();
}

fn no_client_publishes_on_lockgates_own_channels(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    let mut subscriber = fixture.node(0).client3();
    let mut listener = fixture.upstream.masters()[0].wire();
    listener.run("PSUBSCRIBE lockgate:x*");
    let is_refusal = |reply: Reply| reply.is_error("NOPERM channels that begin with 'lockgate:'");
    // This is more than a node reads at a time.
    let long = "X".repeat(200_000);
    for line in [
        "PUBLISH lockgate:x 1",
        "SPUBLISH lockgate:x 1",
        "publish lockgate:xy 1",
        &format!("PUBLISH lockgate:x {long}"),
    ] {
        assert!(is_refusal(client.run(line)), "{line:.30}");
    }
    client.wire().send(b"PUBLISH lockgate:x inline\r\n");
    assert!(is_refusal(client.reply()));
    // Each of these gives its connection a link of its own.
    client.run("WATCH k");
    subscriber.run("SUBSCRIBE c");
    assert!(is_refusal(client.run("PUBLISH lockgate:x 2")) && is_refusal(subscriber.run("PUBLISH lockgate:x 2")));
    client.run("MULTI");
    client.run("SET k v");
    assert!(is_refusal(client.run("PUBLISH lockgate:x 3")));
    assert!(client.run("EXEC").is_error("EXECABORT"));
    assert_eq!(client.run("GET k"), Reply::Nil);
    assert!(client.run("LOCK.GUARD k 1 PUBLISH lockgate:x 4").is_error("ERR"));

    assert_eq!(client.run(&format!("PUBLISH lockgate {long}")), Reply::Int(0));
    client.run("PUBLISH c lockgate:x").int();
    assert_eq!(subscriber.reply().items()[2], Reply::bulk("lockgate:x"));
    fixture.upstream.masters()[0].wire().run("PUBLISH lockgate:x last");
    assert_eq!(listener.reply().items()[3], Reply::bulk("last"), "nothing else came through");
}

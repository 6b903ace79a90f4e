//! The options of `LOCK.*` commands, and those commands beside pipelines, transactions, subscriptions, `CLIENT REPLY` and `COMMAND`.

use lockgate_testkit::{Reply, TIMEOUT};

use super::set_nx::ok;
use crate::fixture::Fixture;

cases! {
    wrong_options_are_refused_and_nothing_is_locked,
    replies_keep_their_position_in_a_pipeline,
    a_lock_can_be_watched_and_a_lock_command_aborts_its_transaction.in_one_slot(),
    a_subscriber_may_lock_only_in_resp3,
    client_reply_turns_off_the_replies_of_lock_commands,
    command_describes_the_lock_commands_among_the_servers_own,
    a_client_that_sends_a_waiting_call_and_leaves_is_no_waiter,
}

fn wrong_options_are_refused_and_nothing_is_locked(fixture: &Fixture) {
    let mut client = fixture.client();
    for line in [
        "LOCK.ACQUIRE orders:1 ann BOGUS",
        "LOCK.ACQUIRE orders:1 ann TTL",
        "LOCK.ACQUIRE orders:1 ann TTL 100 TTL 100",
        "LOCK.ACQUIRE orders:1 ann WAIT 1 wait 1",
        "LOCK.ACQUIRE orders:1 ann META a META b",
        "LOCK.ACQUIRE orders:1 ann META",
        "LOCK.ACQUIRE orders:1 ann PRIORITY",
        "LOCK.ACQUIRE orders:1 ann PRIORITY high PRIORITY high",
        "LOCK.ACQUIRE orders:1 ann KEEPALIVE KEEPALIVE",
        "LOCK.ACQUIRE orders:1 ann KEEPALIVE EPHEMERAL",
        "LOCK.ACQUIRE orders:1 ann 1000",
        "LOCK.PRIORITY orders:1 ann high PRIORITY low",
        "LOCK.PRIORITY orders:1 ann high BOGUS",
        "LOCK.RELEASE orders:1 ann BOGUS",
        "LOCK.RELEASE orders:1 ann FENCE",
        "LOCK.RELEASE orders:1 ann FENCE 1 FENCE 1",
        "LOCK.RELEASE orders:1 ann BOGUS 1",
        "LOCK.EXTEND orders:1 ann 100 BOGUS",
        "LOCK.EXTEND orders:1 ann 100 FENCE",
    ] {
        assert!(client.run(line).is_error("ERR syntax error at '"), "{line}");
    }
    for line in [
        "LOCK.ACQUIRE orders:1 ann TTL 0",
        "LOCK.ACQUIRE orders:1 ann TTL -1",
        "LOCK.ACQUIRE orders:1 ann TTL abc",
        "LOCK.ACQUIRE orders:1 ann TTL 1.5",
        "LOCK.ACQUIRE orders:1 ann TTL 1e3",
        "LOCK.ACQUIRE orders:1 ann TTL +5",
        "LOCK.ACQUIRE orders:1 ann TTL 9007199254740992",
        "LOCK.ACQUIRE orders:1 ann TTL 99999999999999999999999",
        "LOCK.ACQUIRE orders:1 ann WAIT -1",
        "LOCK.ACQUIRE orders:1 ann WAIT abc",
        "LOCK.ACQUIRE orders:1 ann WAIT 9007199254740992",
        "LOCK.ACQUIRE orders:1 ann PRIORITY 4",
        "LOCK.ACQUIRE orders:1 ann PRIORITY -1",
        "LOCK.ACQUIRE orders:1 ann PRIORITY urgent",
        "LOCK.PRIORITY orders:1 ann urgent",
        "LOCK.PRIORITY orders:1 ann 4",
        "LOCK.EXTEND orders:1 ann 0",
        "LOCK.EXTEND orders:1 ann -5",
        "LOCK.EXTEND orders:1 ann abc",
        "LOCK.EXTEND orders:1 ann 9007199254740992",
        "LOCK.RELEASE orders:1 ann FENCE abc",
        "LOCK.RELEASE orders:1 ann FENCE -1",
        "LOCK.EXTEND orders:1 ann 100 FENCE abc",
    ] {
        let reply = client.run(line);
        assert!(reply.is_error("ERR "), "{line}: {reply:?}");
    }
    assert_eq!(fixture.direct_client().run("EXISTS orders:1"), Reply::Int(0));
}

fn replies_keep_their_position_in_a_pipeline(fixture: &Fixture) {
    let mut client = fixture.client();
    for round in 0..5 {
        let steps =
            (0..10).map(|n| [format!("SET k {n}"), format!("LOCK.ACQUIRE orders:{round} owner-{n}"), "GET k".into()]);
        let lines = Vec::from_iter(steps.flatten().chain([format!("LOCK.RELEASE orders:{round} owner-0")]));
        client.ask_lines(&Vec::from_iter(lines.iter().map(String::as_str)));
        let name = format!("inline{}", fixture.namespace.suffix);
        client.wire().send(format!("LOCK.ACQUIRE {name} {name}\r\nLOCK.RELEASE {name} {name}\r\nPING\r\n").as_bytes());
        for n in 0..10 {
            let [set, grant, get] = [(); 3].map(|()| client.reply());
            assert_eq!([set, get], [ok(), Reply::bulk(n.to_string())]);
            assert!(if n == 0 { grant.int() > 0 } else { grant == Reply::Nil }, "{n}: {grant:?}");
        }
        assert_eq!(client.reply(), Reply::Int(1));
        client.expect_grant();
        assert_eq!([client.reply(), client.reply()], [Reply::Int(1), Reply::Simple("PONG".into())]);
    }
}

fn a_lock_can_be_watched_and_a_lock_command_aborts_its_transaction(fixture: &Fixture) {
    let mut client = fixture.client();
    client.ask_lines(&["MULTI", "SET k v", "LOCK.ACQUIRE orders:1 ann", "EXEC"]);
    client.ask_lines(&["MULTI", "LOCK.ACQUIRE orders:1 ann", "DISCARD", "EXISTS k orders:1"]);
    let replies = [(); 8].map(|()| client.reply());
    assert!(
        replies[2].is_error("ERR ") && replies[3].is_error("EXECABORT") && replies[5].is_error("ERR "),
        "{replies:?}"
    );
    assert_eq!(replies[6..], [ok(), Reply::Int(0)]);

    client.run("WATCH k");
    client.acquires("orders:1", "ann");
    assert_eq!(["MULTI", "SET k v", "EXEC"].map(|line| client.run(line))[2].items(), [ok()]);
    client.run("WATCH orders:1");
    client.releases("orders:1", "ann");
    assert_eq!(["MULTI", "SET k w", "EXEC"].map(|line| client.run(line))[2], Reply::Nil);
}

fn a_subscriber_may_lock_only_in_resp3(fixture: &Fixture) {
    let mut two = fixture.client();
    let mut three = fixture.client3();
    let mut other = fixture.client();
    two.run("SUBSCRIBE news");
    let refusal = "ERR Can't execute 'lock.acquire': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
    assert_eq!(two.run("LOCK.ACQUIRE orders:1 ann"), Reply::Error(refusal.into()));
    three.run("SUBSCRIBE news");
    other.acquires("orders:1", "ann");
    three.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    other.run("PUBLISH news hello");
    assert_eq!(three.reply().items()[2], Reply::bulk("hello"), "a push does not wait for the lock");
    other.releases("orders:1", "ann");
    three.expect_grant();
}

fn client_reply_turns_off_the_replies_of_lock_commands(fixture: &Fixture) {
    let mut client = fixture.client();
    client.ask_lines(&["CLIENT REPLY SKIP", "LOCK.ACQUIRE orders:1 ann"]);
    assert_eq!(client.run("ECHO next"), Reply::bulk("next"));
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("ann"));
    client.ask_lines(&["CLIENT REPLY OFF", "LOCK.RELEASE orders:1 ann", "LOCK.NOPE", "LOCK.ACQUIRE orders:2 ann"]);
    assert_eq!(client.run("CLIENT REPLY ON"), ok());
    assert_eq!(["orders:1", "orders:2"].map(|key| fixture.holder(key)), [None, Some("ann".into())]);
}

fn command_describes_the_lock_commands_among_the_servers_own(fixture: &Fixture) {
    let mut client = fixture.client3();
    assert_eq!(client.run("COMMAND COUNT").int(), client.run("COMMAND").items().len() as i64);
    assert!(client.run("COMMAND LIST").items().contains(&Reply::bulk("lock.acquire")));
    let info = client.run("COMMAND INFO GET LOCK.ACQUIRE NOPE");
    let [get, acquire, Reply::Nil] = info.items() else { panic!("{info:?}") };
    assert_eq!([get.items()[0].text(), acquire.items()[0].text()], ["get", "lock.acquire"]);
    assert_eq!(acquire.items()[3], Reply::Int(1), "the first key");
    assert_eq!(client.run("COMMAND GETKEYS LOCK.ACQUIRE orders:1 ann TTL 5").items(), [Reply::bulk("orders:1")]);
    assert!(client.call(&["COMMAND", "DOCS", "LOCK.ACQUIRE"]).starts_with(b"%1\r\n$12\r\nlock.acquire\r\n%"));
    // redis-cli sends this at its start.
    let docs = client.run("COMMAND DOCS");
    for name in ["get", "lock.acquire", "lock.release"] {
        assert!(!docs.field(name).field("summary").text().is_empty(), "{name}");
        assert!(!docs.field(name).field("arguments").items().is_empty(), "{name}");
    }
    let unknown = "ERR unknown command 'LOCK.NOPE', with args beginning with: 'A' 'B' ";
    assert_eq!(client.run("LOCK.NOPE A B"), Reply::Error(unknown.into()));
}

fn a_client_that_sends_a_waiting_call_and_leaves_is_no_waiter(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    for _ in 0..10 {
        let mut bob = fixture.client();
        bob.ask_line("LOCK.ACQUIRE orders:1 bob TTL 600000 WAIT 600000");
        bob.wire().shutdown_write();
        assert_eq!(bob.wire().read_until_closed(TIMEOUT), Ok(Vec::new()));
    }
    ann.releases("orders:1", "ann");
    // A grant would outlast this wait.
    fixture.await_free("orders:1");
    fixture.await_waiters("orders:1", 0);
}

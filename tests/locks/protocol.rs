//! The protocol of the `LOCK.*` commands: options and their errors, pipelining, maps, transactions and `COMMAND`.

use lockgate_testkit::{Fixture, Reply, command};

#[test]
fn wrong_options_are_refused_and_nothing_is_locked() {
    let fixture = Fixture::new();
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
    assert_eq!(fixture.direct_client().run("DBSIZE"), Reply::Int(0));
}

#[test]
fn an_arity_error_has_the_same_text_as_in_redis() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    for line in [
        "LOCK.ACQUIRE",
        "LOCK.ACQUIRE orders:1",
        "lock.acquire orders:1",
        "LOCK.PRIORITY orders:1 ann",
        "LOCK.RELEASE orders:1",
        "LOCK.EXTEND orders:1 ann",
        "LOCK.REFRESH orders:1 ann",
        "LOCK.INFO",
        "LOCK.INFO a b",
        "LOCK.POSITION orders:1",
        "LOCK.POSITION orders:1 ann x",
        "LOCK.CANCEL orders:1",
    ] {
        let name = line.split(' ').next().unwrap().to_lowercase();
        let expected = format!("ERR wrong number of arguments for '{name}' command");
        assert_eq!(client.run(line), Reply::Error(expected), "{line}");
    }
}

#[test]
fn a_lock_command_that_does_not_exist_is_unknown() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let expected = Reply::Error("ERR unknown command 'LOCK.NOPE', with args beginning with: 'a' 'b' ".into());
    assert_eq!(client.run("LOCK.NOPE a b"), expected);
}

#[test]
fn answers_keep_their_place_in_a_pipeline() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    for round in 0..20 {
        let key = format!("orders:{round}");
        let mut pipeline = Vec::new();
        for i in 0..10 {
            pipeline.extend(command(&["SET", "k", &format!("{round}-{i}")]));
            pipeline.extend(command(&["LOCK.ACQUIRE", &key, &format!("owner-{i}")]));
            pipeline.extend(command(&["GET", "k"]));
        }
        pipeline.extend(command(&["LOCK.RELEASE", &key, "owner-0"]));
        pipeline.extend(b"LOCK.ACQUIRE inline owner\r\nLOCK.RELEASE inline owner\r\nPING\r\n");
        client.send(&pipeline);
        for i in 0..10 {
            assert_eq!(client.reply(), Reply::Simple("OK".into()));
            let grant = client.reply();
            assert!(if i == 0 { grant.int() > 0 } else { grant == Reply::Nil }, "{i}: {grant:?}");
            assert_eq!(client.reply(), Reply::bulk(format!("{round}-{i}")));
        }
        assert_eq!(client.reply(), Reply::Int(1));
        assert!(client.reply().int() > 0);
        assert_eq!(client.reply(), Reply::Int(1));
        assert_eq!(client.reply(), Reply::Simple("PONG".into()));
    }
}

#[test]
fn a_pipeline_of_ten_thousand_locks_is_answered_in_order() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut pipeline = Vec::new();
    for i in 0..5_000 {
        pipeline.extend(command(&["LOCK.ACQUIRE", &format!("orders:{}", i % 100), "ann", "TTL", "60000"]));
        pipeline.extend(command(&["ECHO", &i.to_string()]));
    }
    client.send(&pipeline);
    let mut fences = [0; 100];
    for i in 0..5_000 {
        let fence = client.reply().int();
        assert!(fences[i % 100] == 0 || fences[i % 100] == fence);
        fences[i % 100] = fence;
        assert_eq!(client.reply(), Reply::bulk(i.to_string()));
    }
}

#[test]
fn requests_cut_anywhere_are_understood() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let request = [command(&["LOCK.ACQUIRE", "orders:1", "ann", "TTL", "60000"]), command(&["PING"])].concat();
    let mut fence = None;
    for cut in 1..request.len() {
        client.send(&request[..cut]);
        client.send(&request[cut..]);
        let here = client.reply().int();
        assert_eq!(*fence.get_or_insert(here), here);
        assert_eq!(client.reply(), Reply::Simple("PONG".into()));
    }
}

#[test]
fn in_a_transaction_lock_commands_are_refused_and_exec_aborts() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    for line in [
        "LOCK.ACQUIRE orders:1 ann",
        "LOCK.RELEASE orders:1 ann",
        "LOCK.INFO orders:1",
        "LOCK.ACQUIRE orders:1 ann WAIT 60000",
    ] {
        assert_eq!(client.run("MULTI"), Reply::Simple("OK".into()));
        assert_eq!(client.run("SET k v"), Reply::Simple("QUEUED".into()));
        let refusal = client.run(line);
        assert!(refusal.is_error("ERR ") && refusal.text().contains("not allowed in transactions"), "{refusal:?}");
        assert_eq!(client.run("SET k v"), Reply::Simple("QUEUED".into()));
        let aborted = Reply::Error("EXECABORT Transaction discarded because of previous errors.".into());
        assert_eq!(client.run("EXEC"), aborted);
        assert_eq!(client.run("EXISTS k orders:1"), Reply::Int(0));
    }
    // The same holds in a single pipeline, and with `DISCARD`.
    client.send(
        &[
            command(&["MULTI"]),
            command(&["SET", "k", "v"]),
            command(&["LOCK.ACQUIRE", "orders:1", "ann"]),
            command(&["EXEC"]),
            command(&["MULTI"]),
            command(&["LOCK.ACQUIRE", "orders:1", "ann"]),
            command(&["DISCARD"]),
            command(&["EXISTS", "k", "orders:1"]),
        ]
        .concat(),
    );
    let replies: Vec<Reply> = (0..8).map(|_| client.reply()).collect();
    assert!(replies[2].is_error("ERR ") && replies[3].is_error("EXECABORT"), "{replies:?}");
    assert!(replies[5].is_error("ERR "), "{replies:?}");
    assert_eq!(replies[6..], [Reply::Simple("OK".into()), Reply::Int(0)]);
}

#[test]
fn locks_work_beside_watch_and_transactions() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    assert_eq!(client.run("WATCH k"), Reply::Simple("OK".into()));
    client.acquires("orders:1", "ann");
    client.run("MULTI");
    client.run("SET k v");
    assert_eq!(client.run("EXEC"), Reply::Array(vec![Reply::Simple("OK".into())]));
    // A change to a watched lock aborts the transaction, as for any other key.
    client.run("WATCH orders:1");
    client.releases("orders:1", "ann");
    client.run("MULTI");
    client.run("SET k w");
    assert_eq!(client.run("EXEC"), Reply::Nil);
}

#[test]
fn a_subscriber_in_resp2_may_not_lock_and_one_in_resp3_may() {
    let fixture = Fixture::new();
    let (mut two, mut three) = (fixture.client(), fixture.client3());
    two.run("SUBSCRIBE ch");
    let refusal = two.run("LOCK.ACQUIRE orders:1 ann");
    assert_eq!(
        refusal,
        Reply::Error(
            "ERR Can't execute 'lock.acquire': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
             in this context"
                .into()
        )
    );
    three.run("SUBSCRIBE ch");
    three.acquires("orders:1", "ann");
    three.ask_line("LOCK.ACQUIRE orders:1 bob WAIT 60000");
    fixture.await_waiters("orders:1", 1);
    fixture.client().run("PUBLISH ch hello");
    assert_eq!(three.reply().items()[2], Reply::bulk("hello"), "a push does not wait for the lock");
    fixture.client().releases("orders:1", "ann");
    three.expect_grant();
}

#[test]
fn client_reply_off_and_skip_silence_lock_commands_too() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.send(&[command(&["CLIENT", "REPLY", "SKIP"]), command(&["LOCK.ACQUIRE", "orders:1", "ann"])].concat());
    assert_eq!(client.run("ECHO next"), Reply::bulk("next"));
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("ann"));
    client.send(
        &[
            command(&["CLIENT", "REPLY", "OFF"]),
            command(&["LOCK.RELEASE", "orders:1", "ann"]),
            command(&["LOCK.NOPE"]),
            command(&["LOCK.ACQUIRE", "orders:2", "ann"]),
            command(&["CLIENT", "REPLY", "ON"]),
        ]
        .concat(),
    );
    assert_eq!(client.reply(), Reply::Simple("OK".into()));
    assert_eq!(fixture.holder("orders:1"), None);
    assert_eq!(fixture.holder("orders:2").as_deref(), Some("ann"));
}

#[test]
fn command_knows_the_lock_commands() {
    let fixture = Fixture::new();
    let (mut client, mut direct) = (fixture.client(), fixture.direct_client());
    let own = client.run("COMMAND COUNT").int() - direct.run("COMMAND COUNT").int();
    assert!(own >= 7, "{own} commands more than the server's");
    let list = client.run("COMMAND LIST");
    let all = client.run("COMMAND");
    assert_eq!(client.run("COMMAND COUNT").int(), all.items().len() as i64);
    for name in
        ["lock.acquire", "lock.priority", "lock.release", "lock.extend", "lock.info", "lock.position", "lock.cancel"]
    {
        assert!(list.items().contains(&Reply::bulk(name)), "{name} is listed");
        let info = client.run(&format!("COMMAND INFO {name}"));
        assert_eq!(info.items()[0].items()[0].text(), name);
        assert_eq!(info.items()[0].items()[3], Reply::Int(1), "the first key of {name}");
        let docs = client.run(&format!("COMMAND DOCS {name}"));
        assert!(!docs.field(name).field("summary").text().is_empty());
        assert!(!docs.field(name).field("arguments").items().is_empty());
    }
    let mixed = client.run("COMMAND INFO get LOCK.ACQUIRE nope");
    assert_eq!(mixed.items()[0].items()[0].text(), "get");
    assert_eq!(mixed.items()[1].items()[0].text(), "lock.acquire");
    assert_eq!(mixed.items()[2], Reply::Nil);
    let keys = client.run("COMMAND GETKEYS LOCK.ACQUIRE orders:1 ann TTL 5");
    assert_eq!(keys, Reply::Array(vec![Reply::bulk("orders:1")]));
    let mut three = fixture.client3();
    let docs = three.call(&["COMMAND", "DOCS", "LOCK.ACQUIRE"]);
    assert!(docs.starts_with(b"%1\r\n$12\r\nlock.acquire\r\n%"), "{}", docs.escape_ascii());
    // `COMMAND DOCS`, which redis-cli sends at startup, lists the lock commands along with the server's.
    let docs = three.run("COMMAND DOCS");
    docs.field("get").field("summary");
    docs.field("lock.acquire").field("summary");
}

#[test]
fn a_client_that_sends_an_acquire_and_goes_leaves_no_waiter() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    for _ in 0..20 {
        let mut client = fixture.client();
        client.send_waiting_acquire("orders:1", "bob");
        drop(client);
    }
    ann.releases("orders:1", "ann");
    fixture.await_free("orders:1");
    fixture.await_waiters("orders:1", 0);
}

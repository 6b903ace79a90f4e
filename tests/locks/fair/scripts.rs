//! Locks that are taken by scripts.

use super::*;

#[test]
fn a_script_is_a_lock_once_its_token_was_stored_and_removed() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let mut holder = nodes.client(0);
    let node = &nodes.nodes[1];
    let acquire = |wire: &mut Wire, name: &str| script(wire, HASH_ACQUIRE, &["job", LEASE_MS, &token(name)]);
    assert_eq!(acquire(&mut holder, "first"), Reply::Nil);
    assert!(listed_keys(node).is_empty() && node.wire().run("LOCK.INFO job").is_error("WRONGTYPE"));
    assert_eq!(script(&mut holder, HASH_RELEASE, &["job", &token("first")]), Reply::Int(1));
    nodes.nodes[0].await_log("recognized a lock script");
    holder.run("CLIENT SETNAME worker");
    assert_eq!(acquire(&mut holder, "holder"), Reply::Nil);
    // The answer of the other node also shows that its message about the script has arrived.
    let info =
        eventually("the holder is known", || Some(node.wire().run("LOCK.INFO job")).filter(|info| !info.is_error("")));
    assert_eq!([info.field("owner").text(), info.field("client_name").text()], [token("holder"), "worker".into()]);
    assert_eq!(listed_keys(node), ["job"]);
    assert!(node.wire().run("LOCK.FORCE job").is_error("ERR 'job' is a lock of a library"));

    let mut pollers = [("ann", node.wire()), ("bob", node.wire())];
    start_polling(&mut pollers, |wire, name| acquire(wire, name).int() > 0);
    assert_eq!(acquire(&mut holder, "holder"), Reply::Nil, "the holder re-enters");
    let mut previous = "holder";
    for (name, wire) in &mut pollers {
        await_messages(&[node, &nodes.nodes[0]]);
        script(&mut holder, HASH_RELEASE, &["job", &token(previous)]);
        let sleep_ms = acquire(&mut holder, &format!("after-{name}")).int();
        assert!((2..=1001).contains(&sleep_ms), "a first attempt is told to sleep for {sleep_ms} ms");
        assert_eq!(acquire(wire, name), Reply::Nil, "{name}");
        previous = name;
    }
    let events = holder.run("LOCK.HISTORY job");
    let grants = events.items().iter().filter(|event| event.field("event").text() == "acquired");
    assert_eq!(
        grants.map(|event| event.field("owner").text()).collect::<Vec<_>>(),
        ["bob", "ann", "holder", "first"].map(token)
    );
}

#[test]
fn a_semaphore_lists_all_holders_and_admits_a_poller_for_each_release() {
    let fixture = Fixture::with_config(RULES);
    let mut holder = fixture.client();
    let acquire =
        |wire: &mut Wire, name: &str| script(wire, SEMAPHORE_ACQUIRE, &["pool", LEASE_MS, &token(name)]).int();
    acquire(&mut holder, "first");
    holder.run(&format!("ZREM pool {}", token("first")));
    assert_eq!(["ann", "bob"].map(|name| acquire(&mut holder, name)), [1, 1]);
    assert_eq!(
        holder.run("LOCK.INFO pool").field("owners").items(),
        ["ann", "bob"].map(|name| Reply::bulk(token(name)))
    );
    let mut pollers = ["cat", "dan"].map(|name| (name, fixture.client()));
    start_polling(&mut pollers, |wire, name| acquire(wire, name) == 0);
    holder.run(&format!("ZREM pool {}", token("ann")));
    assert_eq!(["dan", "eve", "cat", "dan"].map(|name| acquire(&mut holder, name)), [0, 0, 1, 0]);
    holder.run(&format!("ZREM pool {}", token("bob")));
    assert_eq!(acquire(&mut holder, "dan"), 1);
}

#[test]
fn a_script_whose_turn_has_not_come_does_not_run_and_is_refused_in_its_protocol() {
    const ACQUIRE: &str = "redis.call('incr', 'runs') return redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2])";
    const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('del', KEYS[1]) end";
    let fixture = Fixture::with_config(RULES);
    let mut holder = fixture.client();
    let mut newcomer = fixture.client();
    let acquire = |wire: &mut Wire, name: &str| wire.call(&["EVAL", ACQUIRE, "1", "job", &token(name), LEASE_MS]);
    acquire(&mut holder, "holder");
    // These clients arrive before the script is known to take a lock.
    let mut pollers = ["ann", "bob"].map(|name| (name, fixture.client()));
    start_polling(&mut pollers, |wire, name| acquire(wire, name) == b"$-1\r\n");
    script(&mut holder, RELEASE, &["job", &token("holder")]);
    newcomer.run("HELLO 3");
    assert_eq!([acquire(&mut pollers[1].1, "bob"), acquire(&mut newcomer, "cat")], [&b"$-1\r\n"[..], b"_\r\n"]);
    assert_eq!(holder.run("GET runs"), Reply::bulk("5"));
    assert_eq!(acquire(&mut pollers[0].1, "ann"), b"+OK\r\n");
}

#[test]
fn a_missing_script_is_no_refusal() {
    let fixture = Fixture::with_config(RULES);
    let mut holder = fixture.client();
    let mut trier = fixture.client();
    let sha = Reply::parse(&holder.call(&["SCRIPT", "LOAD", HASH_ACQUIRE])).text();
    script(&mut holder, HASH_ACQUIRE, &["job", LEASE_MS, &token("first")]);
    script(&mut holder, HASH_RELEASE, &["job", &token("first")]);
    script(&mut holder, HASH_ACQUIRE, &["job", LEASE_MS, &token("holder")]);
    holder.run("SCRIPT FLUSH");
    assert!(trier.run(&format!("EVALSHA {sha} 1 job {LEASE_MS} {}", token("ann"))).is_error("NOSCRIPT"));
    assert!(script(&mut trier, HASH_ACQUIRE, &["job", LEASE_MS, &token("ann")]).int() > 0);
}

#[test]
fn other_scripts_and_data_are_not_held_listed_or_forced() {
    const LIMITER: &str = "if redis.call('zcard', KEYS[1]) >= 2 then return 0 end \
        redis.call('zadd', KEYS[1], 1, ARGV[1]) redis.call('pexpire', KEYS[1], 600000) return 1";
    const COUNTER: &str = "redis.call('set', KEYS[1], 1, 'px', 600000) return 1";
    const ENQUEUE: &str = "return redis.call('zadd', KEYS[1], 'nx', 1, ARGV[1])";
    let fixture = Fixture::with_config(RULES);
    let mut client = fixture.client();
    let mut call = |text, key, name| script(&mut client, text, &[key, &token(name)]).int();
    assert_eq!(["a", "b", "c", "c", "c"].map(|name| call(LIMITER, "rate", name)), [1, 1, 0, 0, 0]);
    assert_eq!(["a", "b"].map(|name| call(ENQUEUE, "jobs", name)), [1, 1]);
    assert_eq!(call("return redis.call('zrem', KEYS[1], ARGV[1])", "jobs", "a"), 1);
    assert_eq!([call(ENQUEUE, "jobs", "c"), call(COUNTER, "count", "a")], [1, 1]);
    client.run("SET page text EX 600");
    assert_eq!(client.run(&set_nx("ann")), ok());
    assert_eq!(listed_keys(&fixture.lockgate), ["job"]);
    for key in ["rate", "jobs", "count", "page"] {
        assert!(client.run(&format!("LOCK.FORCE {key}")).is_error(""), "{key}");
        assert_eq!(client.run(&format!("EXISTS {key}")), Reply::Int(1), "{key}");
    }
    assert_eq!(client.run("LOCK.FORCE job"), Reply::Int(1));
    assert!(!fixture.lockgate.output().contains("recognized a lock script"));
}

#[test]
fn a_script_with_a_key_that_is_no_lock_runs_for_every_call_and_its_pollers_count_as_waiters() {
    let counting = format!("redis.call('incr', KEYS[2]) {SEMAPHORE_ACQUIRE}");
    let fixture = Fixture::with_config(RULES);
    let mut holder = fixture.client();
    let acquire = |wire: &mut Wire, name: &str| {
        Reply::parse(&wire.call(&["EVAL", &counting, "2", "pool", "calls", LEASE_MS, &token(name)])).int()
    };
    acquire(&mut holder, "first");
    holder.run(&format!("ZREM pool {}", token("first")));
    assert_eq!(["ann", "bob"].map(|name| acquire(&mut holder, name)), [1, 1]);
    let mut pollers = ["cat", "dan"].map(|name| (name, fixture.client()));
    start_polling(&mut pollers, |wire, name| acquire(wire, name) == 0);
    assert_eq!(holder.run("LOCK.STATS").field("queue_depth").int(), 2);
    holder.run(&format!("ZREM pool {}", token("ann")));
    assert_eq!(["dan", "cat"].map(|name| acquire(&mut holder, name)), [1, 0]);
    assert_eq!(holder.run("GET calls"), Reply::bulk("9"));
}

#[test]
fn a_client_of_redisson_that_has_not_subscribed_keeps_no_lock_free_and_is_unlisted() {
    let thread = |process: u8| format!("6f1c2d9e-3b4a-4c5d-8e6f-0a1b2c3d4e5{process}:17");
    let is_granted =
        |wire: &mut Wire, process| script(wire, HASH_ACQUIRE, &["job", LEASE_MS, &thread(process)]) == Reply::Nil;
    let fixture = Fixture::with_config(RULES);
    let mut holder = fixture.client();
    let mut trier = fixture.client();
    assert!(is_granted(&mut holder, 0));
    let mut pollers = [("", fixture.client())];
    start_polling(&mut pollers, |wire, _| !is_granted(wire, 1));
    script(&mut holder, HASH_RELEASE, &["job", &thread(0)]);
    assert!(is_granted(&mut trier, 2));
    eventually("nobody is listed", || queue(&fixture.lockgate, "job").is_empty().then_some(()));
}

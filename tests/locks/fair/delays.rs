//! Rules with `fair_hold`, under which a retry waits for its turn.

use super::*;

const DELAYING: &str = "lock_keys = [{ match = '*', fair = true, detect = false, fair_hold = '60s' }]\n";
/// The pollers here sleep this long, and so their retries can be delayed for as long.
const LONG_SLEEP: Duration = Duration::from_secs(3);

/// Waits until the retry of `name` is in the key's wait queue, and returns how many ms it may stay there.
fn await_first(node: &Lockgate, name: &str) -> i64 {
    eventually("the retry waits for the lock", || {
        let waiters = node.wire().run("LOCK.QUEUE job");
        let waiter = waiters.items().iter().find(|waiter| waiter.field("owner").text() == token(name))?;
        Some(waiter.field("deadline")).filter(|deadline| *deadline != Reply::Nil).map(|deadline| deadline.int())
    })
}

#[test]
fn delayed_retries_and_lock_waiters_of_two_nodes_get_the_lock_in_order_without_asking_again() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, DELAYING);
    let mut holder = nodes.client(0);
    let mut ann = nodes.client(1);
    let mut cat = nodes.client(0);
    assert_eq!(holder.run(&set_nx("holder")), ok());
    assert!(is_set_nx_refused(&mut ann, "ann"));
    std::thread::sleep(SLEEP);
    let mut bob = nodes.enqueue(0, "job", "bob", "");
    std::thread::sleep(SLEEP);
    assert!(is_set_nx_refused(&mut cat, "cat"));
    std::thread::sleep(LONG_SLEEP);
    cat.ask_line(&set_nx("cat"));
    ann.ask_line(&set_nx("ann"));
    await_first(&nodes.nodes[0], "ann");
    await_listed(&nodes.nodes[0], "job", &token("cat"));
    assert_eq!(queue(&nodes.nodes[1], "job"), [token("ann"), "bob".into(), token("cat")]);
    assert_eq!(holder.run("LOCK.INFO job").field("waiters"), Reply::Int(3));
    holder.run("DEL job");
    assert_eq!(ann.reply(), ok());
    ann.run("DEL job");
    bob.expect_grant();
    bob.releases("job", "bob");
    assert_eq!(cat.reply(), ok());
}

#[test]
fn a_delay_ends_with_the_sleep_before_it_three_percent_of_the_lease_or_the_next_command() {
    let fixture = Fixture::with_config(DELAYING);
    let mut client = fixture.client();
    let short_lease = format!("SET job {} NX PX 1000", token("bob"));
    fixture.client().run(&set_nx("holder"));
    assert!(is_set_nx_refused(&mut client, "ann") && client.run(&short_lease) == Reply::Nil);
    std::thread::sleep(LONG_SLEEP);
    assert_eq!(client.run(&short_lease), Reply::Nil);
    client.ask_line(&set_nx("ann"));
    assert!((1000..5000).contains(&await_first(&fixture.lockgate, "ann")));
    client.ask_line("PING");
    assert_eq!([client.reply(), client.reply()], [Reply::Nil, Reply::Simple("PONG".into())]);
    assert!(is_set_nx_refused(&mut client, "ann"));
}

#[test]
fn a_client_that_disconnects_during_a_delay_keeps_its_position_and_gets_nothing() {
    let fixture = Fixture::with_config(DELAYING);
    let mut ann = fixture.client();
    let mut other = fixture.client();
    other.run(&set_nx("holder"));
    assert!(is_set_nx_refused(&mut ann, "ann"));
    std::thread::sleep(LONG_SLEEP);
    ann.ask_line(&set_nx("ann"));
    await_first(&fixture.lockgate, "ann");
    drop(ann);
    eventually("the delay has ended", || {
        (other.run("LOCK.QUEUE job").items()[0].field("deadline") == Reply::Nil).then_some(())
    });
    assert_eq!([other.run("DEL job"), other.run("EXISTS job")], [Reply::Int(1), Reply::Int(0)]);
    assert_eq!(fixture.client().run(&set_nx("ann")), ok());
}

#[test]
fn a_delayed_script_runs_once_when_its_lock_has_room() {
    let fixture = Fixture::with_config(DELAYING);
    let mut holder = fixture.client();
    let mut poller = fixture.client();
    let counting = format!("redis.call('incr', 'runs') {SEMAPHORE_ACQUIRE}");
    let acquire = |wire: &mut Wire, name: &str| script(wire, &counting, &["pool", LEASE_MS, &token(name)]).int();
    acquire(&mut holder, "first");
    holder.run(&format!("ZREM pool {}", token("first")));
    assert_eq!([acquire(&mut holder, "ann"), acquire(&mut holder, "bob"), acquire(&mut poller, "cat")], [1, 1, 0]);
    // This shows how many holders the lock admits.
    assert_eq!(acquire(&mut poller, "cat"), 0);
    std::thread::sleep(LONG_SLEEP);
    poller.ask(&["EVAL", &counting, "1", "pool", LEASE_MS, &token("cat")]);
    await_listed(&fixture.lockgate, "pool", &token("cat"));
    poller.assert_waiting();
    holder.run(&format!("ZREM pool {}", token("ann")));
    assert_eq!([poller.reply(), holder.run("GET runs")], [Reply::Int(1), Reply::bulk("6")]);
}

#[test]
fn a_poller_keeps_its_turn_if_a_release_comes_right_after_its_refusal() {
    // The script itself removes the holder, so that this falls between the refusal and Lockgate's read.
    const ACQUIRE: &str = "if redis.call('zcard', KEYS[1]) >= tonumber(ARGV[3]) then \
        if redis.call('del', 'release') == 1 then redis.call('zpopmin', KEYS[1]) end return 0 end \
        redis.call('zadd', KEYS[1], 1, ARGV[2]) redis.call('pexpire', KEYS[1], ARGV[1]) return 1";
    let delaying = DELAYING.replace("60s", "20ms");
    for (rules, holders) in
        [RULES, &delaying].into_iter().flat_map(|rules| [(rules, &["ann"][..]), (rules, &["ann", "bob"])])
    {
        let fixture = Fixture::with_config(rules);
        let mut other = fixture.client();
        let mut poller = fixture.client();
        let permits = holders.len().to_string();
        let acquire =
            |wire: &mut Wire, name: &str| script(wire, ACQUIRE, &["pool", LEASE_MS, &token(name), &permits]).int();
        acquire(&mut other, "first");
        other.run(&format!("ZREM pool {}", token("first")));
        holders.iter().for_each(|name| assert_eq!(acquire(&mut other, name), 1));
        for _ in 0..2 {
            assert_eq!(acquire(&mut poller, "cat"), 0);
            std::thread::sleep(SLEEP);
        }
        other.run("SET release 1");
        let replies = [acquire(&mut poller, "cat"), acquire(&mut other, "dan"), acquire(&mut poller, "cat")];
        assert_eq!(replies, [0, 0, 1], "{permits} permits under {rules}");
    }
}

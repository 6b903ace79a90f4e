//! Rules with `fair`: first attempts are answered at once, and retries are served in the order of their first attempts.
//!
//! Holds and leases here are long, so that a held retry never ends by itself.

use lockgate_testkit::{
    Admin, Cluster, Fixture, Lockgate, MultiNodeFixture, Quorum, Reply, ServerKind, Wire, eventually, tools,
};

const RULES: &str = "lock_keys = [{ match = '*', fair = true, detect = false, fair_hold = '60s' }]\n";
const LEASE_MS: &str = "3600000";

/// A lock that is a hash of its holder's token. It returns nil or the holder's lease, as Redisson's does.
const HASH_ACQUIRE: &str = "if redis.call('exists', KEYS[1]) == 1 and redis.call('hexists', KEYS[1], ARGV[2]) == 0 then \
    return redis.call('pttl', KEYS[1]) end redis.call('hincrby', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1])";
const HASH_RELEASE: &str = "return redis.call('hdel', KEYS[1], ARGV[1])";
/// A semaphore with two permits.
const SEMAPHORE_ACQUIRE: &str = "if redis.call('zcard', KEYS[1]) >= 2 then return 0 end \
    redis.call('zadd', KEYS[1], 1, ARGV[2]) redis.call('pexpire', KEYS[1], ARGV[1]) return 1";

fn token(name: &str) -> String {
    format!("{name}-0123456789abcdef")
}

fn set_nx(name: &str) -> String {
    format!("SET job {} NX PX {LEASE_MS}", token(name))
}

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

fn script(wire: &mut Wire, text: &str, args: &[&str]) -> Reply {
    Reply::parse(&wire.call(&[&["EVAL", text, "1"], args].concat()))
}

fn queue(node: &Lockgate, key: &str) -> Vec<String> {
    node.wire().run(&format!("LOCK.QUEUE {key}")).items().iter().map(|waiter| waiter.field("owner").text()).collect()
}

fn await_listed(node: &Lockgate, key: &str, owner: &str) {
    eventually(&format!("{owner} is listed"), || queue(node, key).iter().any(|listed| listed == owner).then_some(()));
}

/// Waits until the retry of `name` is in the key's wait queue, where only the first poller is.
fn await_first(node: &Lockgate, name: &str) -> i64 {
    eventually("the retry waits for the lock", || {
        let waiters = node.wire().run("LOCK.QUEUE job");
        let waiter = waiters.items().iter().find(|waiter| waiter.field("owner").text() == token(name))?;
        Some(waiter.field("deadline")).filter(|deadline| *deadline != Reply::Nil).map(|deadline| deadline.int())
    })
}

fn listed_keys(node: &Lockgate) -> Vec<String> {
    node.wire().run("LOCK.LIST 0 COUNT 1000").items()[1].items().iter().map(|lock| lock.field("key").text()).collect()
}

fn metric(node: &Lockgate, name: &str) -> u64 {
    let metrics = Admin::of(node).ask("GET", "/metrics").body;
    metrics.lines().find_map(|line| line.strip_prefix(&format!("lockgate_{name} "))).unwrap().parse().unwrap()
}

fn with_admin(fixture: &Fixture, config: &str) -> Lockgate {
    Lockgate::serve(&["--upstream", &fixture.server.url(), "--admin", "127.0.0.1:0"], Some(config))
}

/// Makes a connection on each of `nodes` fail once, then retry in the reverse order. They must get the lock in the first order.
fn assert_set_nx_order(nodes: &[&Lockgate]) {
    let mut holder = nodes[0].wire();
    assert_eq!(holder.run(&set_nx("holder")), ok());
    let mut pollers: Vec<_> = nodes.iter().enumerate().map(|(at, node)| (at.to_string(), node.wire())).collect();
    pollers.iter_mut().for_each(|(name, wire)| assert_eq!(wire.run(&set_nx(name)), Reply::Nil));
    assert_eq!(queue(nodes[0], "job"), [""; 0]);
    for (name, wire) in pollers.iter_mut().rev() {
        wire.ask_line(&set_nx(name));
        await_listed(nodes[0], "job", &token(name));
    }
    eventually("only the first poller is in the wait queue", || {
        let waiters = holder.run("LOCK.QUEUE job");
        let has_deadline: Vec<bool> =
            waiters.items().iter().map(|waiter| waiter.field("deadline") != Reply::Nil).collect();
        (has_deadline == (0..nodes.len()).map(|at| at == 0).collect::<Vec<_>>()).then_some(())
    });
    for (_, wire) in &mut pollers {
        assert_eq!(holder.run("DEL job"), Reply::Int(1));
        assert_eq!(wire.reply(), ok());
    }
}

#[test]
fn retries_are_granted_in_the_order_of_their_first_attempts() {
    assert_set_nx_order(&[&Fixture::with_config(RULES).lockgate; 4]);
}

#[test]
fn retries_keep_their_order_on_a_cluster() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    assert_set_nx_order(&[&cluster.lockgate_with(RULES); 3]);
}

#[test]
fn retries_keep_their_order_on_a_quorum() {
    assert_set_nx_order(&[&Quorum::with(ServerKind::Redis70, "", RULES).lockgate; 3]);
}

#[test]
fn pollers_and_lock_waiters_of_two_nodes_share_one_queue() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let (mut holder, mut ann, mut cat) = (nodes.client(0), nodes.client(1), nodes.client(0));
    assert_eq!(holder.run(&set_nx("holder")), ok());
    assert_eq!(ann.run(&set_nx("ann")), Reply::Nil);
    // Each node estimates the upstream's clock to within a round trip.
    std::thread::sleep(std::time::Duration::from_millis(300));
    let mut bob = nodes.enqueue(0, "job", "bob", "");
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert_eq!(cat.run(&set_nx("cat")), Reply::Nil);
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
fn only_a_repeated_token_of_another_client_is_held() {
    let fixture = Fixture::with_config(RULES);
    let mut client = fixture.client();
    assert_eq!(client.run(&set_nx("holder")), ok());
    for attempt in 0..3 {
        for line in [set_nx("holder"), set_nx(&attempt.to_string()), format!("SET job short NX PX {LEASE_MS}")] {
            assert_eq!(client.run(&line), Reply::Nil, "{line}");
        }
    }
    assert_eq!(queue(&fixture.lockgate, "job"), [""; 0]);
    client.run("DEL job");
    assert_eq!(client.run(&set_nx("newcomer")), ok());
}

#[test]
fn a_hold_ends_at_three_percent_of_the_lease_or_with_the_next_command() {
    let fixture = Fixture::with_config(RULES);
    let mut client = fixture.client();
    fixture.client().run(&set_nx("holder"));
    for _ in 0..2 {
        assert_eq!(client.run(&format!("SET job {} NX PX 1000", token("ann"))), Reply::Nil);
    }
    client.ask_line(&set_nx("ann"));
    await_first(&fixture.lockgate, "ann");
    client.ask_line("PING");
    assert_eq!([client.reply(), client.reply()], [Reply::Nil, Reply::Simple("PONG".into())]);
}

#[test]
fn a_sleeping_poller_keeps_its_position_and_delays_no_first_attempt_or_waiter() {
    let fixture = Fixture::with_config(RULES);
    let (mut other, mut ann, mut bob) = (fixture.client(), fixture.client(), fixture.client());
    other.run(&set_nx("holder"));
    for _ in 0..2 {
        assert_eq!(ann.run(&format!("SET job {} NX PX 100", token("ann"))), Reply::Nil);
    }
    other.run("DEL job");
    other.acquires("job", "waiter");
    other.releases("job", "waiter");
    assert_eq!(other.run(&set_nx("newcomer")), ok());

    bob.run(&set_nx("bob"));
    bob.ask_line(&set_nx("bob"));
    await_listed(&fixture.lockgate, "job", &token("bob"));
    ann.ask_line(&set_nx("ann"));
    await_first(&fixture.lockgate, "ann");
    assert_eq!(queue(&fixture.lockgate, "job"), [token("ann"), token("bob")]);
    // Ann never retries again, and Bob gets the lock without her.
    ann.ask_line("PING");
    assert_eq!(ann.reply(), Reply::Nil);
    other.run("DEL job");
    assert_eq!(bob.reply(), ok());
}

#[test]
fn a_disconnect_halves_later_holds_and_keeps_the_position() {
    let fixture = Fixture::with_config(RULES);
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    fixture.client().run(&set_nx("holder"));
    ann.run(&set_nx("ann"));
    bob.run(&set_nx("bob"));
    ann.ask_line(&set_nx("ann"));
    assert!(await_first(&fixture.lockgate, "ann") > 30_000);
    drop(ann);
    eventually("the hold has ended", || {
        (bob.run("LOCK.QUEUE job").items()[0].field("deadline") == Reply::Nil).then_some(())
    });
    bob.ask_line(&set_nx("bob"));
    let mut ann = fixture.client();
    ann.ask_line(&set_nx("ann"));
    assert!(await_first(&fixture.lockgate, "ann") <= 30_000);
    fixture.client().run("DEL job");
    assert_eq!(ann.reply(), ok());
}

#[test]
fn a_script_is_a_lock_once_its_token_was_stored_and_removed() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let (mut holder, node) = (nodes.client(0), &nodes.nodes[1]);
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
    pollers.iter_mut().for_each(|(name, wire)| assert!(acquire(wire, name).int() > 0));
    for (name, wire) in pollers.iter_mut().rev() {
        eventually("the refusal is known", || (wire.run("LOCK.INFO job").field("held") == Reply::Int(1)).then_some(()));
        wire.ask(&["EVAL", HASH_ACQUIRE, "1", "job", LEASE_MS, &token(name)]);
        await_listed(node, "job", &token(name));
    }
    assert_eq!(acquire(&mut holder, "holder"), Reply::Nil, "the holder's re-entry is not held");
    let mut previous = "holder";
    for (name, wire) in &mut pollers {
        script(&mut holder, HASH_RELEASE, &["job", &token(previous)]);
        assert_eq!(wire.reply(), Reply::Nil, "{name}");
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
    let (mut holder, mut poller) = (fixture.client(), fixture.client());
    let acquire =
        |wire: &mut Wire, name: &str| script(wire, SEMAPHORE_ACQUIRE, &["pool", LEASE_MS, &token(name)]).int();
    acquire(&mut holder, "first");
    holder.run(&format!("ZREM pool {}", token("first")));
    assert_eq!(["ann", "bob"].map(|name| acquire(&mut holder, name)), [1, 1]);
    assert_eq!(
        holder.run("LOCK.INFO pool").field("owners").items(),
        ["ann", "bob"].map(|name| Reply::bulk(token(name)))
    );
    assert_eq!(acquire(&mut poller, "cat"), 0);
    poller.ask(&["EVAL", SEMAPHORE_ACQUIRE, "1", "pool", LEASE_MS, &token("cat")]);
    await_listed(&fixture.lockgate, "pool", &token("cat"));
    poller.assert_waiting();
    holder.run(&format!("ZREM pool {}", token("ann")));
    assert_eq!(poller.reply(), Reply::Int(1));
}

#[test]
fn a_missing_script_is_no_refusal() {
    let fixture = Fixture::with_config(RULES);
    let (mut holder, mut trier) = (fixture.client(), fixture.client());
    let sha = Reply::parse(&holder.call(&["SCRIPT", "LOAD", HASH_ACQUIRE])).text();
    script(&mut holder, HASH_ACQUIRE, &["job", LEASE_MS, &token("first")]);
    script(&mut holder, HASH_RELEASE, &["job", &token("first")]);
    script(&mut holder, HASH_ACQUIRE, &["job", LEASE_MS, &token("holder")]);
    holder.run("SCRIPT FLUSH");
    assert!(trier.run(&format!("EVALSHA {sha} 1 job {LEASE_MS} {}", token("ann"))).is_error("NOSCRIPT"));
    assert!(script(&mut trier, HASH_ACQUIRE, &["job", LEASE_MS, &token("ann")]).int() > 0);
}

#[test]
fn a_lock_with_a_profile_is_listed_and_forced_without_being_learnt() {
    const HOLDER: &str = "6f1c2d9e-3b4a-4c5d-8e6f-0a1b2c3d4e5f:17";
    let fixture = Fixture::with_config(RULES);
    let (mut client, mut subscriber) = (fixture.client(), fixture.direct_client());
    script(&mut fixture.direct_client(), HASH_ACQUIRE, &["job", LEASE_MS, HOLDER]);
    subscriber.run("SUBSCRIBE redisson_lock__channel:{job}");
    assert_eq!(listed_keys(&fixture.lockgate), ["job"]);
    assert_eq!(client.run("LOCK.INFO job").field("owner").text(), HOLDER);
    assert_eq!([client.run("LOCK.FORCE job"), client.run("EXISTS job")], [Reply::Int(1), Reply::Int(0)]);
    assert_eq!(subscriber.reply().items()[2].text(), "0");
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
fn beyond_the_memory_limit_retries_are_answered_as_by_redis() {
    let fixture = Fixture::new();
    let node = with_admin(
        &fixture,
        "limits.fair_memory = '64kb'\nlock_keys = [{ match = 'job', fair = true, fair_hold = '0s' }]",
    );
    let mut client = node.wire();
    client.run(&set_nx("holder"));
    for name in (0..300).flat_map(|number| [number; 2]) {
        assert_eq!(client.run(&set_nx(&name.to_string())), Reply::Nil);
    }
    assert!(metric(&node, "fair_over_limit_total") > 100 && metric(&node, "fair_memory_used_bytes") <= 64 << 10);
    assert!(metric(&node, "fair_retries_total") > 50);
}

#[test]
fn the_flag_adds_a_rule_and_a_rule_cannot_also_wait() {
    let dump = |config: &str, flags: &[&str]| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), config).unwrap();
        let mut command = std::process::Command::new(tools::binary());
        let output = command.args(["config", "dump", "--config"]).arg(file.path()).args(flags).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let is_rule_line =
            |line: &&str| line.starts_with("match") || line.starts_with("fair =") || line.contains("both");
        (output.status.success(), text.lines().filter(is_rule_line).collect::<Vec<_>>().join("; "))
    };
    let defaults = "match = \"lock:*\"; match = \"locks:*\"; match = \"redlock:*\"; match = \"*:lock\"";
    assert_eq!(dump("", &["--fair", "*"]), (true, format!("match = \"*\"; fair = true; {defaults}")));
    let (_, rules) = dump("", &["--fair", "a:*", "--fair", "lock*"]);
    assert_eq!(
        rules,
        "match = \"a:*\"; fair = true; match = \"lock*\"; fair = true; match = \"redlock:*\"; match = \"*:lock\""
    );
    let waiting = "lock_keys = [{ match = 'a:*', wait = '1s' }]";
    assert_eq!(dump(waiting, &["--fair", "*"]), (true, "match = \"a:*\"; match = \"*\"; fair = true".into()));
    for (is_valid, message) in
        [dump(waiting, &["--fair", "a:*"]), dump(&waiting.replace("wait", "fair = true, wait"), &[])]
    {
        assert!(!is_valid && message.contains("has both fair and wait"), "{message}");
    }
}

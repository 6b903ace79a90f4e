//! Locks stay pipelined on a connection that has a dedicated link because it tracks keys, as those of rueidis do, or in relay mode.

use super::await_batching;
use lockgate_testkit::relay::{Direction, Flow, Relay};
use lockgate_testkit::{Lockgate, RedisServer, Reply, Wire, command, eventually};

const CONFIG: &str = "links.reply_timeout = '600s'\nlock_keys = [{ match = 'lock:*' }]\n";
const TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// Reads its key, so that a connection which tracks it hears of the lock's end.
const TAKE: &str =
    "local reply = redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', 600000) redis.call('GET', KEYS[1]) return reply";
const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
const LOCKS: usize = 40;

struct Setup {
    client: Wire,
    _node: Lockgate,
    relay: Relay,
    server: RedisServer,
}

impl Setup {
    fn start(tracking_options: &str) -> Setup {
        Setup::start_with(CONFIG, &format!("CLIENT TRACKING ON {tracking_options}"))
    }

    fn start_with(config: &str, first_command: &str) -> Setup {
        let server = RedisServer::start();
        let relay = Relay::start(server.addr());
        let node = Lockgate::serve(&["--upstream", &format!("redis://{}", relay.addr())], Some(config));
        let mut client = node.wire3();
        assert_eq!(client.run(first_command).text(), "OK");
        await_batching(&mut client, &mut server.side_wire());
        let mut setup = Setup { client, _node: node, relay, server };
        // The first calls open the links, and find out what their user may do.
        for _ in 0..2 {
            setup.run(&[set_nx("first"), script(RELEASE, "first"), script(TAKE, "first"), script(RELEASE, "first")]);
        }
        setup
    }

    fn replies(&mut self, count: usize) -> Vec<Reply> {
        let frames = std::iter::repeat_with(|| self.client.reply());
        frames.filter(|frame| !matches!(frame, Reply::Push(_))).take(count).collect()
    }

    fn run(&mut self, commands: &[Vec<u8>]) -> Vec<Reply> {
        self.client.send(&commands.concat());
        self.replies(commands.len())
    }

    fn await_lock_count(&self, count: usize) {
        eventually("the upstream has the locks", || {
            (self.server.side_wire().run("KEYS lock:*").items().len() == count).then_some(())
        });
    }
}

fn set_nx(name: impl std::fmt::Display) -> Vec<u8> {
    command(&["SET", &format!("lock:{name}"), TOKEN, "NX", "PX", "600000"])
}

fn script(text: &str, name: impl std::fmt::Display) -> Vec<u8> {
    command(&["EVAL", text, "1", &format!("lock:{name}"), TOKEN])
}

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

#[test]
fn untracked_attempts_and_releases_take_one_round_trip() {
    let mut setup = Setup::start("OPTIN");
    let attempts: Vec<_> = (0..LOCKS).map(set_nx).collect();
    let releases: Vec<_> = (0..LOCKS).map(|name| script(RELEASE, name)).collect();
    for (commands, locks_after, reply) in [(attempts, LOCKS, ok()), (releases, 0, Reply::Int(1))] {
        setup.relay.set(Direction::FromTarget, Flow::Buffer);
        setup.client.send(&commands.concat());
        setup.await_lock_count(locks_after);
        setup.relay.heal();
        assert_eq!(setup.replies(LOCKS), vec![reply; LOCKS]);
    }
}

#[test]
fn locks_and_the_data_among_them_take_one_round_trip_until_a_key_is_tracked() {
    let mut setup = Setup::start("OPTIN");
    let write = command(&["SET", "cached", "new"]);
    let mixed: Vec<_> = (0..LOCKS / 2).flat_map(|name| [set_nx(name), write.clone()]).collect();
    setup.relay.set(Direction::FromTarget, Flow::Buffer);
    setup.client.send(&mixed.concat());
    setup.await_lock_count(LOCKS / 2);
    setup.relay.heal();
    assert_eq!(setup.replies(LOCKS), vec![ok(); LOCKS]);

    // A write on another link could be answered while the client still has the old value.
    setup.run(&[command(&["CLIENT", "CACHING", "YES"]), command(&["GET", "cached"]), set_nx("last"), write]);
    let clients = setup.server.side_wire().run("CLIENT LIST").text();
    assert!(clients.lines().any(|line| line.contains(" flags=t ") && line.contains(" cmd=set ")), "{clients}");
}

#[test]
fn attempts_on_one_key_take_one_round_trip_and_the_first_wins() {
    let mut setup = Setup::start("OPTIN");
    let attempt = |task: usize| command(&["SET", "lock:one", &format!("{TOKEN}{task}"), "NX", "PX", "600000"]);
    let attempts: Vec<_> = (0..LOCKS).map(attempt).chain([set_nx("last")]).collect();
    setup.relay.set(Direction::FromTarget, Flow::Buffer);
    setup.client.send(&attempts.concat());
    setup.await_lock_count(2);
    setup.relay.heal();
    assert_eq!(setup.replies(LOCKS + 1), [vec![ok()], vec![Reply::Nil; LOCKS - 1], vec![ok()]].concat());
    assert_eq!(setup.server.side_wire().run("GET lock:one").text(), format!("{TOKEN}0"));
}

#[test]
fn lock_calls_take_one_round_trip_with_noloop_and_in_relay_mode() {
    let relay = format!("links.shared = 0\n{CONFIG}");
    for (config, first_command) in [(CONFIG, "CLIENT TRACKING ON NOLOOP"), (&relay, "SELECT 0")] {
        let mut setup = Setup::start_with(config, first_command);
        let acquires = |name: &str, wait: &str| -> Vec<_> {
            let keys = (0..LOCKS).map(|number| format!("lock:{name}:{number}"));
            keys.map(|key| command(&["LOCK.ACQUIRE", &key, "ann", "TTL", "600000", "WAIT", wait])).collect()
        };
        let pipelines = [(0..LOCKS).map(set_nx).collect(), acquires("tried", "0"), acquires("awaited", "60000")];
        for (index, commands) in pipelines.iter().enumerate() {
            // With `NOLOOP`, the node waits for the invalidations of the previous calls.
            setup.run(&[command(&["PING"])]);
            setup.relay.set(Direction::FromTarget, Flow::Buffer);
            setup.client.send(&commands.concat());
            setup.await_lock_count((index + 1) * LOCKS);
            setup.relay.heal();
            assert!(setup.replies(LOCKS).iter().all(|reply| *reply == ok() || reply.int() > 0), "{first_command}");
        }
    }
}

#[test]
fn noloop_hides_the_invalidations_of_pipelined_grants_and_no_others() {
    for options in ["NOLOOP", "NOLOOP BCAST PREFIX lock:"] {
        let mut setup = Setup::start(options);
        let mut direct = setup.server.side_wire();
        let reads = ["lock:a", "lock:b", "lock:taken"].map(|key| command(&["GET", key]));
        setup.run(&reads);
        // Another client's write is still on its way to the node when that diverts the calls.
        setup.relay.set(Direction::FromTarget, Flow::Buffer);
        direct.run("SET lock:taken other");
        setup.client.send(&[set_nx("a"), set_nx("taken"), set_nx("b"), command(&["PING"])].concat());
        setup.await_lock_count(3);
        setup.relay.heal();
        assert_eq!([(); 3].map(|()| setup.client.reply()), [ok(), Reply::Nil, ok()], "{options}");
        assert_eq!(setup.client.reply().items()[1].items(), [Reply::bulk("lock:taken")], "{options}");
        assert_eq!(setup.client.reply().text(), "PONG", "{options}");

        setup.run(&reads);
        direct.run("DEL lock:a");
        assert_eq!(setup.client.reply().items()[1].items(), [Reply::bulk("lock:a")], "{options}");
    }
}

#[test]
fn a_cached_lock_is_invalidated_after_the_reply_to_its_own_attempt_and_before_later_replies() {
    let mut setup = Setup::start("OPTIN");
    setup.run(&[command(&["CLIENT", "CACHING", "YES"]), command(&["GET", "lock:a"])]);
    setup.client.send(&[set_nx("a"), command(&["GET", "lock:a"])].concat());
    assert_eq!(setup.client.reply(), ok());
    assert_eq!(setup.client.reply().items()[1].items(), [Reply::bulk("lock:a")]);
    assert_eq!(setup.client.reply(), Reply::bulk(TOKEN));
}

#[test]
fn tracked_scripts_are_sent_together_and_recorded_before_their_replies() {
    let mut setup = Setup::start("OPTOUT");
    let mut monitor = setup.server.side_wire();
    monitor.run("MONITOR");
    let attempts: Vec<_> = (0..LOCKS).map(|name| script(TAKE, name)).collect();
    assert_eq!(setup.run(&attempts), vec![ok(); LOCKS]);
    let lines = std::iter::repeat_with(|| monitor.reply().text());
    let requests = lines.filter(|line| line.contains("\"lock:") && !line.contains(" lua]"));
    let is_attempt = |line: &String| line.contains(TAKE);
    let run: Vec<_> = requests.skip_while(|line| !is_attempt(line)).take(LOCKS).collect();
    assert!(run.iter().all(is_attempt), "{run:#?}");

    assert_eq!(setup.server.side_wire().run("DEL lock:0"), Reply::Int(1));
    while setup.client.reply().items()[1].items() != [Reply::bulk("lock:0")] {}
    let same_key = [script(TAKE, 0), script(RELEASE, 0), script(RELEASE, 1), script(RELEASE, 1)];
    assert_eq!(setup.run(&same_key), [ok(), Reply::Int(1), Reply::Int(1), Reply::Int(0)]);
    setup.server.restart_empty();
    setup.await_lock_count(LOCKS - 2);
}

#[test]
fn long_replies_among_tracked_scripts_arrive_in_order() {
    let mut setup = Setup::start("OPTOUT");
    let value = "x".repeat(1 << 20);
    setup.server.side_wire().call(&["SET", "long", &value]);
    let commands: Vec<_> = (0..LOCKS).flat_map(|name| [script(TAKE, name), command(&["GET", "long"])]).collect();
    assert!(setup.run(&commands).chunks(2).all(|pair| pair == [ok(), Reply::bulk(&value)]));
    setup.server.restart_empty();
    setup.await_lock_count(LOCKS);
}

#[test]
fn a_tracked_script_is_not_acknowledged_before_it_is_recorded_even_if_a_long_reply_follows() {
    let mut setup = Setup::start("OPTOUT");
    let mut direct = setup.server.side_wire();
    direct.call(&["SET", "long", &"x".repeat(1 << 20)]);
    let number = |direct: &mut Wire| direct.run("GET lockgate:fence").text();
    let before = number(&mut direct);
    setup.client.send(&[script(TAKE, "a"), command(&["GET", "long"]), script(TAKE, "b")].concat());
    assert_eq!(setup.replies(1), [ok()]);
    assert_ne!(number(&mut direct), before);
}

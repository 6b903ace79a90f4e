//! Who waits under a rule with `fair`, and how clients that sleep until a message are woken. These have Redisson's tokens and channels.
//!
//! A free lock is kept for a poller for at most a second, which a stall of the machine can outlast. `tests/locks/fair/` checks that order.

use lockgate_testkit::{Reply, eventually};

use super::inspection::list_all_locks;
use super::rules::RULES;
use crate::client::Client;
use crate::exclusions::END_OF_LIBRARY_LOCKS;
use crate::fixture::Fixture;

/// Returns nil or the holder's lease.
const ACQUIRE: &str = "if redis.call('exists', KEYS[1]) == 1 and redis.call('hexists', KEYS[1], ARGV[2]) == 0 then \
    return redis.call('pttl', KEYS[1]) end redis.call('hincrby', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1])";
/// Publishes no message.
const RELEASE: &str = "return redis.call('hdel', KEYS[1], ARGV[1])";

cases! {
    only_a_repeated_token_of_another_client_makes_a_poller.with_config(RULES),
    a_waiter_is_woken_after_the_departure_of_the_one_before_it_and_after_an_expiry.with_config(RULES).except(END_OF_LIBRARY_LOCKS),
    a_waiter_is_listed_and_woken_on_a_dedicated_link_and_on_a_shard_channel.with_config(RULES).except(END_OF_LIBRARY_LOCKS),
    a_lock_of_redisson_is_listed_and_forcing_it_wakes_its_waiters.with_config(RULES).except(END_OF_LIBRARY_LOCKS),
}

fn thread(process: u8) -> String {
    format!("6f1c2d9e-3b4a-4c5d-8e6f-0a1b2c3d4e5{process}:17")
}

/// The name of one of Redisson's channels or further keys for `key`.
fn companion(fixture: &Fixture, prefix: &str, key: &str) -> String {
    format!("{prefix}:{{{key}{}}}", fixture.namespace.suffix)
}

fn is_granted(client: &mut Client, key: &str, process: u8) -> bool {
    client.run_args(&["EVAL", ACQUIRE, "1", key, "3600000", &thread(process)]) == Reply::Nil
}

fn queue(client: &mut Client, key: &str) -> Vec<String> {
    client.run(&format!("LOCK.QUEUE {key}")).items().iter().map(|waiter| waiter.field("owner").text()).collect()
}

struct Waiter<'a> {
    key: &'a str,
    process: u8,
    client: Client,
    subscriber: Client,
}

impl<'a> Waiter<'a> {
    /// Sends `state` on the connection for the attempts, and returns once the waiter is listed.
    fn start(fixture: &Fixture, node: usize, key: &'a str, process: u8, [state, subscribe]: [&str; 2]) -> Self {
        let [mut client, mut subscriber, mut observer] = [(); 3].map(|()| fixture.node(node).client());
        client.run(state);
        assert!(!is_granted(&mut client, key, process));
        subscriber.run(&format!("{subscribe} {}", companion(fixture, "redisson_lock__channel", key)));
        eventually("the waiter is listed", || {
            assert!(!is_granted(&mut client, key, process));
            queue(&mut observer, key).contains(&thread(process)).then_some(())
        });
        Waiter { key, process, client, subscriber }
    }

    /// Tries after each message, until the lock is granted.
    fn await_grant(&mut self) {
        let Waiter { key, process, client, subscriber } = self;
        while !subscriber.reply().items()[0].text().ends_with("message") || !is_granted(client, key, *process) {}
    }
}

fn only_a_repeated_token_of_another_client_makes_a_poller(fixture: &Fixture) {
    let mut client = fixture.client();
    client.take_lock("fair:1", "holder-0123456789abcdef");
    for attempt in 0..3 {
        for token in ["holder-0123456789abcdef", &format!("new{attempt}-0123456789abcdef"), "short"] {
            assert_eq!(client.run(&format!("SET fair:1 {token} NX PX 60000")), Reply::Nil, "{token}");
        }
    }
    assert_eq!(queue(&mut client, "fair:1"), [""; 0]);
    client.run("DEL fair:1");
    client.take_lock("fair:1", "newcomer-0123456789abcdef");
    eventually("a poller is listed", || {
        assert_eq!(client.run("SET fair:1 poller-0123456789abcdef NX PX 60000"), Reply::Nil);
        (queue(&mut client, "fair:1") == ["poller-0123456789abcdef"]).then_some(())
    });
}

fn a_waiter_is_woken_after_the_departure_of_the_one_before_it_and_after_an_expiry(fixture: &Fixture) {
    let mut holder = fixture.client();
    assert!(is_granted(&mut holder, "fair:1", 0));
    let [_departed, mut second, mut third] = [(0, 1), (1, 2), (0, 3)]
        .map(|(node, process)| Waiter::start(fixture, node, "fair:1", process, ["PING", "SUBSCRIBE"]));
    holder.run_args(&["EVAL", RELEASE, "1", "fair:1", &thread(0)]);
    second.await_grant();
    holder.run("PEXPIRE fair:1 100");
    third.await_grant();
}

fn a_waiter_is_listed_and_woken_on_a_dedicated_link_and_on_a_shard_channel(fixture: &Fixture) {
    let kinds = [
        ["WAIT 0 0", "SUBSCRIBE"],
        ["CLIENT NO-EVICT ON", "SUBSCRIBE"],
        ["CLIENT TRACKING ON OPTIN", "SUBSCRIBE"],
        ["PING", "SSUBSCRIBE"],
    ];
    for (number, kind) in kinds.into_iter().enumerate() {
        let key = &format!("fair:{number}");
        let mut holder = fixture.node(0).client();
        holder.run(kind[0]);
        assert!(is_granted(&mut holder, key, 0));
        let [mut first, _second] = [1, 2].map(|process| Waiter::start(fixture, 0, key, process, kind));
        assert_eq!(queue(&mut holder, key), [thread(1), thread(2)], "{kind:?}");
        holder.run_args(&["EVAL", RELEASE, "1", key, &thread(0)]);
        first.await_grant();
    }
}

fn a_lock_of_redisson_is_listed_and_forcing_it_wakes_its_waiters(fixture: &Fixture) {
    let [mut client, mut subscriber] = [(); 2].map(|()| fixture.node(0).client());
    let channel = companion(fixture, "redisson_lock__channel", "fair:1");
    // The waiters of Redisson's fair lock have a list, and a channel each.
    let own_channel = format!("{channel}:{}", thread(1));
    client.run(&format!("RPUSH {} {}", companion(fixture, "redisson_lock_queue", "fair:1"), thread(1)));
    for name in [&channel, &own_channel] {
        subscriber.run(&format!("SUBSCRIBE {name}"));
    }
    // No node has seen the script that took this lock.
    fixture.direct_client().run(&format!("HSET fair:1 {} 1", thread(0)));
    fixture.direct_client().run("PEXPIRE fair:1 3600000");
    assert_eq!(list_all_locks(&mut client, "MATCH fair:1 COUNT 1000").len(), 1);
    assert_eq!(client.run("LOCK.INFO fair:1").field("owner").text(), thread(0));
    assert_eq!([client.run("LOCK.FORCE fair:1"), client.run("EXISTS fair:1")], [1, 0].map(Reply::Int));
    let mut woken =
        [(); 2].map(|()| subscriber.wire().reply()).map(|message| [1, 2].map(|at| message.items()[at].text()));
    woken.sort();
    assert_eq!(woken, [channel, own_channel].map(|name| [name, "0".to_owned()]));
}

//! Clients that sleep until a message arrives, driven step by step. They have Redisson's tokens and channels.

use super::*;

const CHANNEL: &str = "redisson_lock__channel:{job}";

fn thread(process: u8) -> String {
    format!("6f1c2d9e-3b4a-4c5d-8e6f-0a1b2c3d4e5{process}:17")
}

fn is_granted(wire: &mut Wire, process: u8) -> bool {
    script(wire, HASH_ACQUIRE, &["job", LEASE_MS, &thread(process)]) == Reply::Nil
}

/// Returns the connections of a waiter for its attempts and its messages, once Lockgate lists it.
fn start_waiting(node: &Lockgate, process: u8) -> (Wire, Wire) {
    start_waiting_on(node, node.wire(), "SUBSCRIBE", process)
}

fn start_waiting_on(node: &Lockgate, mut wire: Wire, subscribe: &str, process: u8) -> (Wire, Wire) {
    let mut subscriber = node.wire();
    assert!(!is_granted(&mut wire, process));
    subscriber.run(&format!("{subscribe} {CHANNEL}"));
    assert!(!is_granted(&mut wire, process));
    await_listed(node, "job", &thread(process));
    (wire, subscriber)
}

/// Sleeps until a message arrives and then tries, until the lock is granted.
fn await_grant((wire, subscriber): &mut (Wire, Wire), process: u8) {
    while !subscriber.reply().items()[0].text().ends_with("message") || !is_granted(wire, process) {}
}

fn assert_woken_after_departure_and_expiry(nodes: [&Lockgate; 2]) {
    let mut holder = nodes[0].wire();
    assert!(is_granted(&mut holder, 0));
    let _departed = start_waiting(nodes[0], 1);
    let (mut second, mut third) = (start_waiting(nodes[1], 2), start_waiting(nodes[0], 3));
    // This release sends no message.
    script(&mut holder, HASH_RELEASE, &["job", &thread(0)]);
    await_grant(&mut second, 2);
    holder.run("PEXPIRE job 100");
    await_grant(&mut third, 3);
}

#[test]
fn a_waiter_is_woken_after_the_departure_of_the_one_before_it_and_after_an_expiry() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    assert_woken_after_departure_and_expiry([&fixture.nodes[0], &fixture.nodes[1]]);
}

#[test]
fn a_waiter_is_woken_on_a_cluster() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    assert_woken_after_departure_and_expiry([&cluster.lockgate_with(RULES); 2]);
}

#[test]
fn a_waiter_on_a_shard_channel_is_woken_after_an_expiry() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &[]);
    let node = cluster.lockgate_with(RULES);
    let mut holder = node.wire();
    assert!(is_granted(&mut holder, 0));
    let mut waiter = start_waiting_on(&node, node.wire(), "SSUBSCRIBE", 1);
    holder.run("PEXPIRE job 100");
    await_grant(&mut waiter, 1);
}

#[test]
fn a_waiter_on_a_dedicated_link_is_listed_and_woken() {
    for state in ["WAIT 0 0", "CLIENT NO-EVICT ON", "CLIENT TRACKING ON OPTIN"] {
        let fixture = Fixture::with_config(RULES);
        let [mut holder, first, second] = [(); 3].map(|()| {
            let mut wire = fixture.client();
            wire.run(state);
            wire
        });
        assert!(is_granted(&mut holder, 0));
        let mut first = start_waiting_on(&fixture.lockgate, first, "SUBSCRIBE", 1);
        let _second = start_waiting_on(&fixture.lockgate, second, "SUBSCRIBE", 2);
        assert_eq!(queue(&fixture.lockgate, "job"), [thread(1), thread(2)], "{state}");
        script(&mut holder, HASH_RELEASE, &["job", &thread(0)]);
        await_grant(&mut first, 1);
    }
}

#[test]
fn a_client_that_has_not_subscribed_keeps_no_lock_free_and_is_unlisted() {
    let fixture = Fixture::with_config(RULES);
    let (mut holder, mut trier) = (fixture.client(), fixture.client());
    assert!(is_granted(&mut holder, 0));
    let mut pollers = [("", fixture.client())];
    start_polling(&mut pollers, |wire, _| !is_granted(wire, 1));
    script(&mut holder, HASH_RELEASE, &["job", &thread(0)]);
    assert!(is_granted(&mut trier, 2));
    eventually("nobody is listed", || queue(&fixture.lockgate, "job").is_empty().then_some(()));
}

#[test]
fn force_wakes_the_waiters_of_the_fair_lock_on_their_own_channels() {
    let fixture = Fixture::with_config(RULES);
    let mut subscriber = fixture.direct_client();
    assert!(is_granted(&mut fixture.client(), 0));
    fixture.client().run(&format!("RPUSH redisson_lock_queue:{{job}} {}", thread(1)));
    subscriber.run(&format!("SUBSCRIBE {CHANNEL}:{}", thread(1)));
    assert_eq!(fixture.client().run("LOCK.FORCE job"), Reply::Int(1));
    assert_eq!(subscriber.reply().items()[2].text(), "0");
}

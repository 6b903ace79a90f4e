//! The order of `SET NX` pollers.

use super::*;

/// Starts a poller on each of `nodes`. After each release, only the earliest may get the lock.
fn assert_set_nx_order(nodes: &[&Lockgate]) {
    let mut holder = nodes[0].wire();
    assert_eq!(holder.run(&set_nx("holder")), ok());
    let mut pollers: Vec<_> = ["ann", "bob", "cat"].into_iter().zip(nodes.iter().map(|node| node.wire())).collect();
    start_polling(&mut pollers, is_set_nx_refused);
    assert_eq!(queue(nodes[0], "job"), ["ann", "bob", "cat"].map(token));
    while !pollers.is_empty() {
        assert_eq!(holder.run("DEL job"), Reply::Int(1));
        await_messages(nodes);
        let (first, mut wire) = pollers.remove(0);
        for (name, wire) in pollers.iter_mut().rev() {
            assert!(is_set_nx_refused(wire, name), "{name} has passed {first}");
        }
        assert!(is_set_nx_refused(&mut holder, &format!("after-{first}")), "a first attempt has passed {first}");
        assert_eq!(holder.run("EXISTS job"), Reply::Int(0));
        assert_eq!(wire.run(&set_nx(first)), ok());
    }
    holder.run("DEL job");
    await_messages(nodes);
    assert_eq!(holder.run(&set_nx("newcomer")), ok());
}

#[test]
fn retries_are_granted_in_the_order_of_their_first_attempts_on_any_node() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    assert_set_nx_order(&[1, 0, 1].map(|at| &fixture.nodes[at]));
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
fn a_lock_that_ends_unseen_is_kept_too() {
    let fixture = Fixture::with_config(RULES);
    fixture.client().run(&set_nx("holder"));
    let mut pollers = ["ann", "bob"].map(|name| (name, fixture.client()));
    start_polling(&mut pollers, is_set_nx_refused);
    fixture.direct_client().run("DEL job");
    assert!(is_set_nx_refused(&mut pollers[1].1, "bob") && is_set_nx_refused(&mut fixture.client(), "cat"));
    assert_eq!(pollers[0].1.run(&set_nx("ann")), ok());
}

#[test]
fn a_poller_that_gave_up_is_waited_for_once_and_gets_nothing() {
    let fixture = Fixture::with_config(RULES);
    let mut other = fixture.client();
    other.run(&set_nx("holder"));
    start_polling(&mut [("ann", fixture.client())], is_set_nx_refused);
    other.run("DEL job");
    let mut tries = 0;
    eventually("a try-lock gets the lock", || {
        tries += 1;
        (!is_set_nx_refused(&mut other, &tries.to_string())).then_some(())
    });
    assert!(tries > 1);
    other.run("DEL job");
    assert_eq!(other.run(&set_nx("newcomer")), ok());
    let left_at = std::time::Instant::now();
    eventually("Ann is not listed", || queue(&fixture.lockgate, "job").is_empty().then_some(()));
    assert!(left_at.elapsed() < Duration::from_secs(50), "she was listed for as long as she kept her position");
}

#[test]
fn a_poller_that_sleeps_beyond_the_budget_is_passed_and_that_is_counted() {
    let fixture = Fixture::new();
    let node = with_admin(&fixture, RULES);
    let mut other = node.wire();
    let mut ann = node.wire();
    other.run(&set_nx("holder"));
    assert!(is_set_nx_refused(&mut ann, "ann"));
    std::thread::sleep(4 * SLEEP);
    assert!(is_set_nx_refused(&mut ann, "ann"));
    other.run("DEL job");
    assert_eq!(metric(&node, "fair_order_given_up_total"), 0);
    assert_eq!(other.run(&set_nx("newcomer")), ok());
    assert_eq!(metric(&node, "fair_order_given_up_total"), 1);
}

#[test]
fn a_refusal_keeps_its_place_in_a_pipeline() {
    let fixture = Fixture::with_config(RULES);
    fixture.client().run(&set_nx("holder"));
    let mut pollers = ["ann", "bob"].map(|name| (name, fixture.client()));
    start_polling(&mut pollers, is_set_nx_refused);
    let wire = &mut pollers[0].1;
    for line in ["INCR n", "DEL job", &set_nx("bob"), "INCR n", &set_nx("cat"), &set_nx("ann"), "GET job"] {
        wire.ask_line(line);
    }
    let replies: Vec<_> = (0..7).map(|_| wire.reply()).collect();
    let one = Reply::Int(1);
    let two = Reply::Int(2);
    assert_eq!(replies, [one.clone(), one, Reply::Nil, two, Reply::Nil, ok(), Reply::bulk(token("ann"))]);
}

#[test]
fn a_client_without_access_gets_its_error_and_no_position() {
    let fixture = Fixture::with_config(RULES);
    fixture.direct_client().run("ACL SETUSER guest on >secret ~other:* +@all");
    let mut guest = fixture.client();
    guest.run("AUTH guest secret");
    fixture.client().run(&set_nx("holder"));
    start_polling(&mut [("ann", fixture.client())], is_set_nx_refused);
    fixture.client().run("DEL job");
    (0..2).for_each(|_| assert!(guest.run(&set_nx("guest")).is_error("NOPERM")));
    assert_eq!(queue(&fixture.lockgate, "job"), [token("ann")]);
}

#[test]
fn a_poller_is_not_starved_by_lock_waiters_of_any_node() {
    for waiter_node in [0, 1] {
        let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
        let mut holder = nodes.client(0);
        let mut pollers = [("ann", nodes.client(1))];
        holder.acquires("job", "holder");
        start_polling(&mut pollers, is_set_nx_refused);
        let mut bob = nodes.enqueue(waiter_node, "job", "bob", "");
        let [(_, ann)] = &mut pollers;
        eventually("Ann has a position in the wait queue", || {
            assert!(is_set_nx_refused(ann, "ann"));
            (holder.run("LOCK.QUEUE job").items()[0].field("deadline") != Reply::Nil).then_some(())
        });
        assert_eq!(queue(&nodes.nodes[0], "job"), [token("ann"), "bob".into()]);
        holder.releases("job", "holder");
        eventually("Ann gets the lock", || (!is_set_nx_refused(ann, "ann")).then_some(()));
        bob.assert_waiting();
        ann.run("DEL job");
        bob.expect_grant();
    }
}

#[test]
fn a_poller_is_not_starved_by_overlapping_holds_of_any_node() {
    for (mode, holder_node) in [("SHARED", 0), ("LIMIT 3", 1)] {
        let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
        let mut holder = nodes.client(holder_node);
        let mut pollers = [("ann", nodes.client(1))];
        holder.run(&format!("LOCK.ACQUIRE job first {mode} TTL {LEASE_MS}")).int();
        start_polling(&mut pollers, is_set_nx_refused);
        let [(_, ann)] = &mut pollers;
        let mut is_later_hold_granted = || {
            let is_granted = holder.run(&format!("LOCK.ACQUIRE job later {mode}")) != Reply::Nil;
            holder.run("LOCK.RELEASE job later");
            is_granted
        };
        eventually("later requests queue behind Ann", || {
            assert!(is_set_nx_refused(ann, "ann"));
            (!is_later_hold_granted()).then_some(())
        });
        eventually("Ann has given up, and keeps nobody out", || is_later_hold_granted().then_some(()));
        holder.releases("job", "first");
        eventually("Ann gets the lock", || (!is_set_nx_refused(ann, "ann")).then_some(()));
    }
}

#[test]
fn after_a_flush_a_lock_is_kept_only_for_a_poller_that_retries() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let nodes = [&fixture.nodes[0], &fixture.nodes[1]];
    let mut client = nodes[0].wire();
    assert_eq!(client.run(&set_nx("holder")), ok());
    let mut pollers = [("gone", nodes[0].wire()), ("left", nodes[1].wire()), ("cat", nodes[1].wire())];
    start_polling(&mut pollers, is_set_nx_refused);
    assert_eq!(client.run("FLUSHDB"), ok());
    assert_eq!(client.run(&set_nx("next-test")), ok());

    let (_, cat) = &mut pollers[2];
    assert!(is_set_nx_refused(cat, "cat"));
    await_messages(&nodes);
    assert_eq!(client.run("DEL job"), Reply::Int(1));
    assert!(is_set_nx_refused(&mut client, "newcomer"));
    assert_eq!(cat.run(&set_nx("cat")), ok());
}

#[test]
fn a_changed_max_queue_limits_the_pollers() {
    let fixture = Fixture::with_config(&format!("max_queue = 1\n{RULES}"));
    let mut holder = fixture.client();
    holder.run(&set_nx("holder"));
    assert_eq!(holder.run("LOCK.CONFIG SET max_queue 2"), ok());
    start_polling(&mut ["ann", "bob", "cat"].map(|name| (name, fixture.client())), is_set_nx_refused);
    // They retry in the reverse order, so the first finds no room.
    assert_eq!(queue(&fixture.lockgate, "job"), ["bob", "cat"].map(token));
}

#[test]
fn pollers_are_listed_among_waiters_by_a_changed_promote_after() {
    let fixture = Fixture::with_config(RULES);
    let mut holder = fixture.client();
    holder.run(&set_nx("holder"));
    assert_eq!(holder.run("LOCK.CONFIG SET promote_after 1h"), ok());
    start_polling(&mut [("ann", fixture.client())], is_set_nx_refused);
    let mut bob = fixture.client();
    bob.ask_line("LOCK.ACQUIRE job bob WAIT 60000 PRIORITY low");
    await_listed(&fixture.lockgate, "job", "bob");
    let listed = || {
        assert!(is_set_nx_refused(&mut fixture.client(), "ann"));
        queue(&fixture.lockgate, "job")
    };
    assert_eq!(listed(), [token("ann"), "bob".into()]);
    // The queue keeps its value, and so do the pollers that are ranked beside it.
    assert_eq!(holder.run("LOCK.CONFIG SET promote_after 0s"), ok());
    assert_eq!(listed(), [token("ann"), "bob".into()]);
}

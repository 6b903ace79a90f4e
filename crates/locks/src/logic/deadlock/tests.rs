//! Tests of the wait-for graph and the cycle search.

use std::collections::{HashMap, HashSet};

use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId, PriorityLevel};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_core::locks::wait::{HeldBy, Hold, LockWait, WaitId, WaitReport};

use super::merged_graph::{DeadlockCycle, MergedWaitGraph};
use super::wait_graph::WaitGraph;

/// A node with its wait-for graph and, for each key, the connection that took it.
#[derive(Default)]
struct Node {
    name: &'static str,
    graph: WaitGraph,
    taking_connections: HashMap<LockKey, u64>,
    last_call: u64,
}

fn node(name: &'static str, first_call: u64) -> Node {
    Node { name, last_call: first_call, ..Node::default() }
}

fn key(name: &str) -> LockKey {
    LockKey::new(0, name.as_bytes())
}

fn owner(name: &str) -> OwnerId {
    OwnerId::new(name.as_bytes()).expect("a plain name")
}

fn held_by_owner(name: &str) -> HeldBy {
    HeldBy::Owner { owner: owner(name), fence: Fence(7), since_ms: 1 }
}

impl Node {
    fn add_wait(&mut self, connection: u64, waiter: &str, is_set_nx: bool, key_name: &str) -> CallId {
        self.last_call += 1;
        let id = WaitId { node: self.name.into(), call: CallId(self.last_call) };
        self.graph.add_wait(LockWait {
            id,
            connection,
            owner: (!is_set_nx).then(|| owner(waiter)),
            display_name: waiter.as_bytes().into(),
            key: key(key_name),
            priority: PriorityLevel::Normal,
            started_at_us: self.last_call,
        });
        CallId(self.last_call)
    }

    /// Makes `waiter` wait on a new connection for a lock that `holder` holds.
    fn wait_for_owner(&mut self, waiter: &str, key_name: &str, holder: &str) -> CallId {
        let call = self.add_wait(self.last_call + 1000, waiter, false, key_name);
        self.graph.set_holder(&key(key_name), Some(held_by_owner(holder)), None);
        call
    }

    /// Makes `connection` wait, with a `SET NX` or as an owner, for a lock with the given holder.
    fn wait_on_connection(
        &mut self,
        connection: u64,
        waiter: &str,
        is_set_nx: bool,
        key_name: &str,
        by: HeldBy,
    ) -> CallId {
        let call = self.add_wait(connection, waiter, is_set_nx, key_name);
        let taking_connection =
            self.taking_connections.get(&key(key_name)).copied().filter(|_| matches!(by, HeldBy::SetNx { .. }));
        self.graph.set_holder(&key(key_name), Some(by), taking_connection);
        call
    }

    fn search_cycle(&self, call: CallId) -> Option<DeadlockCycle> {
        search_cycle(&[self], &self.graph.wait_report(call)?)
    }
}

/// Runs a cross-node cycle search from `start` over these nodes.
fn search_cycle(nodes: &[&Node], start: &WaitReport) -> Option<DeadlockCycle> {
    let mut merged = MergedWaitGraph::default();
    let mut queried: HashSet<Hold> = HashSet::new();
    let mut pending: HashSet<Hold> = start.awaited_hold().into_iter().collect();
    while !pending.is_empty() {
        let holds: Vec<Hold> = pending.into_iter().collect();
        for node in nodes {
            merged.add_edges(
                node.graph.hold_dependencies(&holds, |hold| node.taking_connections.get(&hold.key).copied()),
            );
            for hold in &holds {
                if let Some(connection) = node.taking_connections.get(&hold.key) {
                    merged.record_holder_connection(hold.clone(), node.name.into(), *connection);
                }
            }
        }
        queried.extend(holds);
        pending = merged.awaited_holds().into_iter().filter(|hold| !queried.contains(hold)).collect();
    }
    merged.find_cycle(start)
}

fn describe(cycle: &DeadlockCycle, node: &str, call: CallId) -> String {
    cycle.describe(&WaitId { node: node.into(), call })
}

#[test]
fn the_order_in_which_nodes_answer_does_not_change_the_cycle() {
    let [mut a, mut b, mut c] = [node("a", 0), node("b", 10), node("c", 20)];
    let call = a.wait_for_owner("ann", "x", "bob");
    b.wait_for_owner("bob", "y", "ann");
    c.wait_for_owner("bob", "y", "ann");
    let start = a.graph.wait_report(call).unwrap();
    let cycle = search_cycle(&[&a, &b, &c], &start).unwrap();
    assert_eq!(search_cycle(&[&a, &c, &b], &start), Some(cycle));
}

#[test]
fn a_former_holder_is_no_longer_awaited() {
    let mut n = node("n", 0);
    n.wait_for_owner("c", "k1", "a");
    let a = n.wait_for_owner("a", "k2", "b");
    assert!(n.graph.is_caller_awaited(a));
    n.graph.set_holder(&key("k1"), Some(held_by_owner("b")), None);
    assert!(!n.graph.is_caller_awaited(a));
}

#[test]
fn mutual_waits_form_a_cycle_and_a_chain_does_not() {
    let mut n = node("n", 0);
    let c = n.wait_for_owner("c", "k3", "a");
    let a = n.wait_for_owner("a", "k1", "b");
    assert_eq!((n.graph.find_cycle(c), n.graph.find_cycle(a)), (None, None));
    assert!(n.graph.is_caller_awaited(a) && !n.graph.is_caller_awaited(c));
    let b = n.wait_for_owner("b", "k2", "a");
    assert_eq!(n.graph.find_cycle(b), Some(vec![b, a]));
    assert_eq!(n.graph.find_cycle(c), None, "it waits for the cycle, but is no part of it");
    let cycle = n.search_cycle(b).expect("a cycle");
    assert_eq!(describe(&cycle, "n", b), "b -> k2 -> a -> k1 -> b");
    assert_eq!(describe(&cycle, "n", a), "a -> k1 -> b -> k2 -> a");
    assert_eq!(cycle, n.search_cycle(a).expect("a cycle"), "the cycle does not depend on the start of the search");
    n.graph.remove_wait(a);
    assert_eq!((n.graph.find_cycle(b), n.search_cycle(b)), (None, None));
    n.graph.remove_wait(b);
    n.graph.remove_wait(c);
    assert!(n.graph.is_empty());
}

#[test]
fn a_change_of_holder_breaks_one_cycle_and_can_close_another() {
    let mut n = node("n", 0);
    let a = n.wait_for_owner("a", "k1", "b");
    let b = n.wait_for_owner("b", "k2", "a");
    assert!(n.graph.set_holder(&key("k2"), Some(held_by_owner("z")), None));
    assert!(!n.graph.set_holder(&key("k2"), Some(held_by_owner("z")), None), "the holder is unchanged");
    assert_eq!((n.graph.find_cycle(a), n.graph.find_cycle(b)), (None, None));
    assert!(n.graph.set_holder(&key("k2"), None, None));
    assert_eq!(n.graph.find_cycle(a), None);
    n.graph.set_holder(&key("k2"), Some(held_by_owner("a")), None);
    assert_eq!(n.graph.waiting_calls_of_holder(&key("k2")), [a]);
    assert_eq!(n.graph.find_cycle(a), Some(vec![a, b]));
}

#[test]
fn an_owner_is_one_actor_and_does_not_wait_for_itself() {
    let mut n = node("n", 0);
    let again = n.wait_for_owner("a", "k1", "a");
    let other = n.wait_for_owner("a", "k2", "b");
    assert_eq!((n.graph.find_cycle(again), n.search_cycle(again)), (None, None));
    // One thread of a waits for b, and b waits for a lock that another thread of a holds.
    let b = n.wait_for_owner("b", "k3", "a");
    assert_eq!(n.graph.find_cycle(b), Some(vec![b, other]));
    assert_eq!(n.graph.find_cycle(again), None);
}

#[test]
fn there_is_no_edge_to_a_waiter_ahead_in_the_queue() {
    let mut n = node("n", 0);
    // c is ahead of a in the queue of k, and also waits for a lock that a holds. h can still release k.
    let c = n.wait_for_owner("c", "k", "h");
    let a = n.wait_for_owner("a", "k", "h");
    let c2 = n.wait_for_owner("c", "k2", "a");
    assert_eq!([c, a, c2].map(|call| n.graph.find_cycle(call)), [None, None, None]);
    n.graph.remove_wait(c);
    n.graph.set_holder(&key("k"), Some(held_by_owner("c")), None);
    assert_eq!(n.graph.find_cycle(a), Some(vec![a, c2]));
}

#[test]
fn a_release_behind_a_blocked_call_waits_for_that_call() {
    let mut n = node("n", 0);
    let b = n.wait_on_connection(7, "b", false, "k", held_by_owner("a"));
    assert_eq!(n.graph.find_cycle(b), None);
    n.graph.set_pipelined_releases(7, vec![(key("other"), owner("a"))]);
    assert_eq!(n.graph.find_cycle(b), None, "it is the release of another lock");
    n.graph.set_pipelined_releases(7, vec![(key("k"), owner("b")), (key("k"), owner("a"))]);
    assert_eq!(n.graph.find_cycle(b), Some(vec![b]));
    let cycle = n.search_cycle(b).expect("a cycle");
    assert_eq!(describe(&cycle, "n", b), "b -> k -> a -> connection 7 of n -> b");
    n.graph.set_pipelined_releases(7, vec![]);
    assert_eq!((n.graph.find_cycle(b), n.search_cycle(b)), (None, None));
    // The reverse order: the release is recorded before the lock's holder is known.
    n.graph.set_pipelined_releases(8, vec![(key("m"), owner("a"))]);
    let b = n.wait_on_connection(8, "b", false, "m", held_by_owner("a"));
    assert_eq!(n.graph.find_cycle(b), Some(vec![b]));
}

#[test]
fn youngest_policy_uses_the_owners_own_hold_or_else_its_wait_start() {
    for (c_holds_since_ms, is_c_the_victim) in [(1000, false), (3000, true)] {
        let mut n = node("n", 2_000_000);
        let c = n.wait_on_connection(8, "c", false, "k", held_by_owner("a"));
        let by_c = HeldBy::Owner { owner: owner("c"), fence: Fence(9), since_ms: c_holds_since_ms };
        let b = n.wait_on_connection(7, "b", false, "m", by_c);
        // The age of a's hold does not count for b, whose call only blocks a's release from being read.
        n.graph.set_pipelined_releases(7, vec![(key("k"), owner("a"))]);
        let cycle = n.search_cycle(c).expect("a cycle");
        assert_eq!(describe(&cycle, "n", c), "c -> k -> a -> connection 7 of n -> b -> m -> c");
        let victim = cycle.victim(VictimPolicy::Youngest, |_| 1).map(|wait| wait.id.call);
        assert_eq!(victim, Some(if is_c_the_victim { c } else { b }), "b waits since 2000");
    }
}

#[test]
fn a_connection_holds_what_it_took_by_set_nx() {
    let mut n = node("n", 0);
    n.taking_connections = HashMap::from([(key("k1"), 1), (key("k2"), 2)]);
    let two = n.wait_on_connection(2, "w2", true, "k1", HeldBy::from_set_nx_value(b"v1"));
    assert_eq!(n.graph.find_cycle(two), None);
    let one = n.wait_on_connection(1, "w1", true, "k2", HeldBy::from_set_nx_value(b"v2"));
    assert_eq!(n.graph.find_cycle(one), Some(vec![one, two]));
    let cycle = n.search_cycle(one).expect("a cycle");
    let expected = "w1 -> k2 -> v2 -> connection 2 of n -> w2 -> k1 -> v1 -> connection 1 of n -> w1";
    assert_eq!(describe(&cycle, "n", one), expected);
}

#[test]
fn a_native_call_does_not_hold_what_its_connection_took_by_set_nx() {
    let mut n = node("n", 0);
    n.taking_connections = HashMap::from([(key("k1"), 1)]);
    let same_key = n.wait_on_connection(1, "b", false, "k1", HeldBy::from_set_nx_value(b"v1"));
    assert_eq!((n.graph.find_cycle(same_key), n.search_cycle(same_key)), (None, None));
    n.graph.remove_wait(same_key);

    let a = n.wait_on_connection(9, "a", false, "k1", HeldBy::from_set_nx_value(b"v1"));
    let b = n.wait_on_connection(1, "b", false, "k3", held_by_owner("a"));
    assert_eq!((n.graph.find_cycle(b), n.search_cycle(a)), (None, None));
    n.graph.remove_wait(b);

    let plain = n.wait_on_connection(1, "w", true, "k3", held_by_owner("a"));
    assert_eq!(n.graph.find_cycle(plain), Some(vec![plain, a]));
    let cycle = n.search_cycle(a).expect("a cycle");
    assert_eq!(describe(&cycle, "n", a), "a -> k1 -> v1 -> connection 1 of n -> w -> k3 -> a");
}

#[test]
fn an_owner_whose_connection_is_blocked_by_a_set_nx_waits_for_it() {
    let mut n = node("n", 0);
    n.taking_connections = HashMap::from([(key("k1"), 1)]);
    let b = n.wait_on_connection(9, "b", false, "k1", held_by_owner("a"));
    n.graph.set_holder(&key("k1"), Some(held_by_owner("a")), Some(1));
    let plain = n.wait_on_connection(1, "w", true, "k2", held_by_owner("b"));
    assert_eq!(n.graph.find_cycle(plain), Some(vec![plain, b]));
    let cycle = n.search_cycle(plain).expect("a cycle");
    assert_eq!(describe(&cycle, "n", plain), "w -> k2 -> b -> k1 -> a -> connection 1 of n -> w");
    // If another owner's call blocks the shared connection, a can still release on a different connection.
    n.graph.remove_wait(plain);
    let other = n.wait_on_connection(1, "c", false, "k2", held_by_owner("b"));
    assert_eq!((n.graph.find_cycle(other), n.search_cycle(other)), (None, None));
}

#[test]
fn a_cycle_across_three_nodes_is_found() {
    let mut x = node("x", 0);
    let mut y = node("y", 100);
    let mut z = node("z", 200);
    let a = x.wait_for_owner("a", "k1", "b");
    let b = y.wait_for_owner("b", "k2", "c");
    let c = z.wait_for_owner("c", "k3", "a");
    assert_eq!([x.graph.find_cycle(a), y.graph.find_cycle(b), z.graph.find_cycle(c)], [None, None, None]);
    let nodes = [&x, &y, &z];
    let from_a = search_cycle(&nodes, &x.graph.wait_report(a).expect("it waits")).expect("a cycle");
    let from_c = search_cycle(&nodes, &z.graph.wait_report(c).expect("it waits")).expect("a cycle");
    assert_eq!(from_a, from_c);
    assert_eq!(from_a.describe(&WaitId { node: "y".into(), call: b }), "b -> k2 -> c -> k3 -> a -> k1 -> b");
    for policy in [VictimPolicy::LowestPriority, VictimPolicy::Youngest, VictimPolicy::Requester] {
        let victim = from_a.victim(policy, |_| 1).map(|wait| wait.id.clone());
        assert_eq!(victim, from_c.victim(policy, |_| 1).map(|wait| wait.id.clone()));
        assert_eq!(victim.map(|id| id.call), Some(c), "the latest, {policy:?}");
    }
    assert!(
        search_cycle(&[&x, &z], &x.graph.wait_report(a).expect("it waits")).is_none(),
        "without y it is not complete"
    );
}

#[test]
fn a_value_written_by_two_connections_creates_no_edge() {
    let mut x = node("x", 0);
    let mut y = node("y", 100);
    x.taking_connections = HashMap::from([(key("k1"), 1)]);
    let a = x.wait_on_connection(9, "a", false, "k1", HeldBy::from_set_nx_value(b"v"));
    x.wait_on_connection(1, "w", true, "k3", held_by_owner("a"));
    let report = x.graph.wait_report(a).expect("it waits");
    assert!(search_cycle(&[&x, &y], &report).is_some());
    // Either connection could be the holder, so neither of them counts.
    y.taking_connections = HashMap::from([(key("k1"), 5)]);
    assert!(search_cycle(&[&x, &y], &report).is_none());
}

#[test]
fn long_names_are_truncated_and_control_bytes_escaped() {
    let mut n = node("n", 0);
    let long = "x".repeat(1000);
    n.wait_for_owner("a\r\n", &long, "b");
    let b = n.wait_for_owner("b", "k", "a\r\n");
    let cycle = n.search_cycle(b).expect("a cycle");
    assert_eq!(describe(&cycle, "n", b), format!("b -> k -> a\\r\\n -> {}… -> b", "x".repeat(128)));
}

#[test]
fn cycle_search_on_random_graphs_matches_a_naive_search() {
    let mut random = fastrand::Rng::with_seed(4);
    for round in 0..300 {
        let is_ordered = round % 2 == 0;
        let mut n = node("n", 0);
        let mut edges: Vec<(usize, usize)> = Vec::new();
        let mut calls: Vec<Option<CallId>> = Vec::new();
        for waiter in 0..12 {
            // In ordered rounds an owner waits only for a lower-numbered one; otherwise for any other owner.
            let target = random.usize(0..12);
            let should_wait = target != waiter && (!is_ordered || target < waiter);
            calls.push(should_wait.then(|| {
                edges.push((waiter, target));
                n.wait_for_owner(&format!("o{waiter}"), &format!("k{target}"), &format!("o{target}"))
            }));
        }
        for _ in 0..random.usize(0..4) {
            let waiter = random.usize(0..12);
            if let Some(call) = calls[waiter].take() {
                n.graph.remove_wait(call);
                edges.retain(|(from, _)| *from != waiter);
            }
        }
        for (waiter, call) in calls.iter().enumerate() {
            let Some(call) = call else { continue };
            let mut at = waiter;
            let mut steps = 0;
            while let Some((_, next)) = edges.iter().find(|(from, _)| *from == at)
                && steps < 12
            {
                (at, steps) = (*next, steps + 1);
                if at == waiter {
                    break;
                }
            }
            let is_on_cycle = steps > 0 && at == waiter;
            assert!(!is_ordered || !is_on_cycle);
            assert_eq!(n.graph.find_cycle(*call).is_some(), is_on_cycle, "round {round}");
            assert_eq!(n.search_cycle(*call).is_some(), is_on_cycle, "round {round}");
        }
    }
}

#[test]
fn a_chain_of_a_hundred_is_no_cycle_until_it_is_closed() {
    let mut n = node("n", 0);
    let calls: Vec<CallId> = (0..100)
        .map(|waiter| {
            n.wait_for_owner(
                &format!("owner-{waiter}"),
                &format!("orders:{}", waiter + 1),
                &format!("owner-{}", waiter + 1),
            )
        })
        .collect();
    assert_eq!(n.graph.find_cycle(calls[0]), None);
    let last = n.wait_for_owner("owner-100", "orders:0", "owner-0");
    assert_eq!(n.graph.find_cycle(last).map(|cycle| cycle.len()), Some(101));
}

//! Scripted tests of a key that changes hands so quickly that the nodes pause their reads of it.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::timeout;

use super::connection::{Connection, Reply};
use super::scripted::{connect, default_config, run, send_blocking, sleep_ms, with_nodes};
use super::{Process, World};

const NODE_COUNT: usize = 4;
/// The simulated server takes some time even without latency.
const AT_ONCE_MS: u64 = 5;
/// The interval between the reads of a busy key, and the time for the hand-over.
const PAUSE_MS: u64 = 40 + AT_ONCE_MS;

/// Two clients of each node, which hold the key `k` in turn. The first is the holder.
struct Turns(VecDeque<(String, Connection)>);

impl Turns {
    /// Queues the clients, and makes the key busy.
    async fn start(world: &World) -> Turns {
        let mut turns = Turns(VecDeque::new());
        for number in 0..2 * NODE_COUNT {
            let owner = format!("o{number}");
            let conn = connect(world, number % NODE_COUNT);
            send_blocking(&conn, &acquire(&owner)).await;
            turns.0.push_back((owner, conn));
        }
        turns.await_grant(AT_ONCE_MS).await;
        turns.pass_on(2 * NODE_COUNT).await;
        turns
    }

    /// Each next holder must have the lock at once, and so without a timer.
    async fn pass_on(&mut self, times: usize) {
        for _ in 0..times {
            let (owner, mut conn) = self.0.pop_front().expect("there are clients");
            assert_eq!(run(&mut conn, &format!("LOCK.RELEASE k {owner}")).await, Reply::Integer(1));
            self.await_grant(AT_ONCE_MS).await;
            assert!(conn.send(&acquire(&owner).split(' ').collect::<Vec<_>>()));
            self.0.push_back((owner, conn));
            sleep_ms(1).await;
        }
    }

    async fn await_grant(&mut self, within_ms: u64) {
        let reply = reply_within(&mut self.0[0].1, within_ms).await;
        assert!(matches!(reply, Some(Reply::Integer(2..))), "{} got {reply:?}", self.0[0].0);
    }
}

fn acquire(owner: &str) -> String {
    format!("LOCK.ACQUIRE k {owner} TTL 20000 WAIT 20000")
}

async fn reply_within(conn: &mut Connection, ms: u64) -> Option<Reply> {
    timeout(Duration::from_millis(ms), conn.read_reply()).await.ok().flatten()
}

fn key_read_count(world: &World) -> u64 {
    let processes = world.processes.borrow();
    processes.iter().flatten().filter_map(Process::worker).map(|worker| worker.lock_service().key_read_count()).sum()
}

fn with_busy_key<F: Future<Output = ()>>(work: impl FnOnce(Rc<World>, Turns) -> F) {
    with_nodes(NODE_COUNT, default_config, |world| async move {
        (0..NODE_COUNT).for_each(|node_index| world.net.set_max_latency(node_index, 0));
        let turns = Turns::start(&world).await;
        work(world, turns).await;
    });
}

#[test]
fn a_busy_key_is_handed_over_in_order_with_few_reads() {
    with_busy_key(|world, mut turns| async move {
        let before = key_read_count(&world);
        turns.pass_on(200).await;
        let reads = key_read_count(&world) - before;
        assert!(reads <= 100, "{reads} reads");
    });
}

#[test]
fn a_deletion_is_noticed_after_the_pause_and_at_once_when_the_key_is_quiet_again() {
    with_busy_key(|world, mut turns| async move {
        for (quiet_ms, within_ms) in [(0, PAUSE_MS), (100, AT_ONCE_MS)] {
            sleep_ms(quiet_ms).await;
            world.run_directly(&[b"DEL", b"k"]);
            turns.0.pop_front();
            turns.await_grant(within_ms).await;
        }
    });
}

/// Queues a second call of an owner of node 0 on node 2, and passes the lock on to that owner. Node 2 sends nothing during that hold, so
/// the call does not become a repeat.
async fn queue_owner_twice(world: &World, turns: &mut Turns) -> Connection {
    let conn = connect(world, 2);
    let owner = turns.0[NODE_COUNT].0.clone();
    assert!(conn.send(&acquire(&owner).split(' ').collect::<Vec<_>>()));
    sleep_ms(1).await;
    turns.pass_on(NODE_COUNT).await;
    conn
}

#[test]
fn a_release_ends_its_owners_call_on_another_node_before_that_has_its_turn() {
    with_busy_key(|world, mut turns| async move {
        let mut second_call = queue_owner_twice(&world, &mut turns).await;
        turns.pass_on(2).await;
        assert_eq!(reply_within(&mut second_call, AT_ONCE_MS).await, Some(Reply::Nil));
    });
}

#[test]
fn a_release_reaches_every_node_although_no_hand_over_follows() {
    with_busy_key(|world, mut turns| async move {
        let mut second_call = queue_owner_twice(&world, &mut turns).await;
        turns.pass_on(1).await;
        assert_eq!(reply_within(&mut second_call, PAUSE_MS).await, Some(Reply::Nil));
    });
}

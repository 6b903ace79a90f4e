//! Twin runs on Sentinel and on a cluster. Several servers may have a key, so its *master* is the one that last ran a write on it. If that
//! write found another state than the one before had left, the key counts as taken over, and is compared with its twin.

mod availability;
mod cluster;
mod disturbances;
mod excused_keys;
mod fences;
mod journal;
mod sentinel;
mod shared_lock;
mod slot_moves;
mod stalls;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use fastrand::Rng;
use tokio::sync::Notify;

use self::availability::{Availability, failure};
use self::excused_keys::ExcusedKeys;
use self::fences::Fences;
use super::keys::key_name;
use super::{RECOVERY_TIMEOUT, Run, Verdicts};
use crate::process::ROSTER_KEY;
use crate::process::connection::Reply;
use crate::process::faults::ms;
use crate::redis::address::{SERVERS_MAX, ServerIndex};
use crate::redis::deployment::{Deployment, TICK_MS};
use crate::redis::net::Network;
use crate::redis::replication::WriteRefusal;
use crate::redis::server::Server;

/// The nodes have met each other and begun to confirm their masters within this time.
const START_MS: u64 = 600;
const DRAIN_MS: u64 = 200;

/// What a run with several addresses has beside the twin.
pub struct Deployed {
    pub deployment: Rc<dyn Deployment>,
    /// The slots that have locks; a single `None` outside a cluster.
    slots: Vec<Option<usize>>,
    /// For each server. Notified when a node writes to a roster there.
    roster_written: Rc<[Notify; SERVERS_MAX]>,
    availability: RefCell<Availability>,
    fences: RefCell<Fences>,
    /// The keys that an abandoned move has taken away before the nodes could know of it.
    unseen_moves: RefCell<ExcusedKeys>,
    /// The keys that an interrupted move has left on both masters.
    stale_copies: RefCell<ExcusedKeys>,
    /// The slot whose move the latest failure of a master has met.
    slot_moved_in_failure: Cell<Option<usize>>,
    /// The faults so far, for the message of a failure.
    pub faults: RefCell<Vec<String>>,
}

/// A command of a client, once it has ended.
pub struct Exchange<'a> {
    pub node_index: usize,
    pub key: &'a str,
    pub command: &'a [Vec<u8>],
    pub sent_us: u64,
    /// It extends or releases a `LOCK.*` lock that its owner holds exclusively, which works while a move stalls.
    pub keeps_exclusive_lock: bool,
    /// `None` if the node has closed the connection.
    pub reply: Option<&'a Reply>,
}

impl Deployed {
    fn new(net: &Network, deployment: Rc<dyn Deployment>, slots: Vec<Option<usize>>) -> Deployed {
        let is_tracing = net.with_server(|server| server.is_tracing);
        for server in deployment.servers().all.clone() {
            net.peek(server, Server::take_journal);
            net.peek(server, |server| server.is_tracing = is_tracing);
        }
        let roster_written: Rc<[Notify; SERVERS_MAX]> = Rc::default();
        let notifiers = roster_written.clone();
        // This replaces the callback of the checker, which knows only one master.
        net.on_changes(move |changes, server| {
            if changes.iter().any(|change| change.node_index.is_some() && change.key.starts_with(ROSTER_KEY)) {
                notifiers[server.index].notify_waiters();
            }
        });
        let (availability, fences, unseen_moves, stale_copies, slot_moved_in_failure, faults) = Default::default();
        Deployed {
            deployment,
            slots,
            roster_written,
            availability,
            fences,
            unseen_moves,
            stale_copies,
            slot_moved_in_failure,
            faults,
        }
    }

    /// Checks what does not depend on the twin: that an error has a cause, and that fences rise.
    pub fn check_reply(&self, run: &Run, exchange: &Exchange<'_>) {
        let Exchange { node_index, key, command, sent_us, reply, .. } = *exchange;
        let name = command[0].escape_ascii();
        if let Some(error) = failure(reply)
            && !self.availability.borrow().may_fail(exchange)
        {
            run.fail(format!("{name} on {key} through node {node_index} fails without a cause: {error}"));
        }
        if let Err(violation) = self.fences.borrow_mut().record(exchange, run.now_us())
            && !self.unseen_moves.borrow().excuses_fence(key, sent_us)
        {
            run.fail(violation);
        }
    }

    /// Whether a promoted master is at `maxmemory`, and so cannot be recovered.
    pub fn has_full_master(&self, run: &Run) -> bool {
        let is_full = |server: &mut Server| server.replication.refusal == Some(WriteRefusal::OutOfMemory);
        self.deployment.servers().all.clone().any(|server| run.world.net.peek(server, is_full))
    }

    fn record_fault(&self, run: &Run, fault: impl std::fmt::Debug) {
        run.trace(|| format!("---- {fault:?}"));
        self.faults.borrow_mut().push(format!("{:>10} {fault:?}", run.now_us() % 1_000_000_000));
    }

    /// Waits for a random step of the recovery on `server`, or for as long as that can take to begin.
    async fn await_recovery_step(&self, server: ServerIndex, rng: &mut Rng) {
        let steps = async {
            for _ in 0..[1, 1, 2, 4][rng.usize(..4)] {
                self.roster_written[server].notified().await;
            }
        };
        let _ = tokio::time::timeout(std::time::Duration::from_secs(2), steps).await;
    }

    /// Waits until each of `nodes` grants a lock in every slot but `stuck_slot`.
    async fn await_grants(&self, run: &Run, nodes: std::ops::Range<usize>, stuck_slot: Option<usize>) {
        for slot in self.slots.iter().filter(|slot| slot.is_none() || **slot != stuck_slot) {
            for node_index in nodes.clone() {
                let probe = key_name("probe", *slot);
                let mut last_reply = None;
                let granted = run.await_grant(node_index, &probe, &mut last_reply);
                if tokio::time::timeout(RECOVERY_TIMEOUT, granted).await.is_err() {
                    run.fail(format!("node {node_index} grants no lock in slot {slot:?}: {last_reply:?}"));
                }
            }
        }
    }

    /// Waits until all is granted again, and compares all keys. The nodes get `notice_ms` to notice what they can only poll.
    async fn await_recovery(&self, run: &Run, notice_ms: u64) {
        self.deployment.servers().end_lags();
        self.await_grants(run, 0..run.node_count, None).await;
        let until_us = run.now_us() + notice_ms * 1000;
        while let Err(difference) = journal::compare_all(run, self) {
            if run.now_us() >= until_us {
                run.fail(difference);
            }
            ms(TICK_MS).await;
        }
        self.unseen_moves.borrow_mut().end(run.now_us());
        self.stale_copies.borrow_mut().end(run.now_us());
        self.availability.borrow_mut().end_disturbances(run.now_us());
    }

    /// Passes the writes of all servers to the twin.
    pub fn follow_masters(&self, run: &Run) {
        journal::follow(run, self);
    }
}

/// Runs clients while `inject` causes its faults. A *bystander* is a further node that no client uses, so that it may be killed.
async fn run_deployed(
    run: Run,
    rng: &mut Rng,
    has_bystander: bool,
    inject: impl AsyncFnOnce(&Run, &mut Rng) + 'static,
) -> Verdicts {
    let run = Rc::new(run);
    let world = &run.world;
    let nodes = 0..run.node_count + usize::from(has_bystander);
    let ticking = run.clone();
    let mut tick_rng = rng.fork();
    let mut tasks = vec![world.tasks.spawn_local(async move {
        while !ticking.world.is_finished() {
            ms(TICK_MS).await;
            ticking.deployed().deployment.tick(&mut tick_rng);
        }
    })];
    let faulty = run.clone();
    let mut fault_rng = rng.fork();
    tasks.push(world.tasks.spawn_local(async move {
        let run = &faulty;
        let rng = &mut fault_rng;
        nodes.clone().for_each(|node_index| run.start_node(node_index, true));
        run.deployed().await_grants(run, nodes, None).await;
        ms(START_MS).await;
        let spawn_client = |seed| run.world.tasks.spawn_local(run.clone().run_client(seed));
        let mut clients: Vec<_> = (0..rng.usize(2..6)).map(|_| spawn_client(rng.u64(..))).collect();
        for slot in run.deployed().slots.iter().filter(|_| rng.bool()).collect::<Vec<_>>() {
            clients.push(run.world.tasks.spawn_local(shared_lock::run_client(run.clone(), *slot, rng.fork())));
        }
        inject(run, rng).await;
        run.world.is_finished.set(true);
        run.world.join(clients).await;
    }));
    world.join(tasks).await;
    // A request that is under way keeps its node's memory, which `with_world` would take for a leak.
    let servers = run.deployed().deployment.servers();
    servers.all.clone().for_each(|server| servers.crash(server));
    ms(DRAIN_MS).await;
    run.verdicts.take()
}

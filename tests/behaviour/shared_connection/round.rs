//! One round: two new nodes, five connections and their tasks, until every kind of answer that the plan allows has occurred.

use std::collections::BTreeSet;
use std::net::Shutdown;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel};
use std::thread::Scope;
use std::time::{Duration, Instant};

use fastrand::Rng;
use lockgate_testkit::deployment::{Deployment, NodeSettings};
use lockgate_testkit::{Lockgate, RedisServer, Reply, SetOnDrop, Wire, eventually};

use super::call::Call;
use super::contender::{self, Contender, Locks, Style};
use super::own_answers::{self, FREEZE_REASON, FROZEN_KEYS};
use super::plan::{Login, PASSWORD, PERMISSIONS, Plan, Protocol, Traffic, USER};
use super::task::{Progress, Task};
use super::{connection, data, pollers};
use crate::upstream::Upstream;

const DATA_TASKS: usize = 4;
const MIN_DURATION: Duration = Duration::from_millis(700);
/// A round that has not seen everything by then has a lock that nobody gets.
const MAX_DURATION: Duration = Duration::from_secs(90);

/// The kinds of answer that a round has to see.
pub fn required(plan: &Plan) -> BTreeSet<String> {
    let shared = plan.connections.iter().filter(|(_, traffic)| *traffic != Traffic::Alone);
    let pushes = shared.filter_map(|(protocol, _)| match protocol {
        Protocol::Tracking => Some("invalidate"),
        Protocol::Subscribed => Some("message"),
        Protocol::Resp2 | Protocol::Resp3 => None,
    });
    let kinds = data::USES
        .map(|(kind, _)| kind)
        .into_iter()
        .chain(own_answers::kinds(plan))
        .chain(pollers::kinds(plan))
        .chain(pushes);
    kinds.map(str::to_owned).chain(contender::kinds(plan)).collect()
}

pub fn run(upstream: &Upstream, plan: &Plan) {
    let nodes = start_nodes(upstream, plan);
    let round = Round { plan, progress: Progress::default(), locks: Locks::new(plan) };
    let started_at = Instant::now();
    let result = round.run_tasks(&nodes, upstream.masters());
    println!("{} in {:?}", round.progress.summary(), started_at.elapsed());
    if let Err(failure) = result {
        panic!("{failure}\nSHARED_FIRST_SEED={} SHARED_ROUNDS=1 repeats {plan:?}", plan.seed);
    }
    for key in round.locks.keys() {
        let mut wire = nodes[0].wire();
        eventually(&format!("{key} is free"), || {
            (wire.run(&format!("LOCK.INFO {key}")).field("held") == Reply::Int(0)).then_some(())
        });
    }
}

fn start_nodes(upstream: &Upstream, plan: &Plan) -> Vec<Lockgate> {
    upstream.flush();
    if plan.login == Login::UpstreamUser {
        for master in upstream.masters() {
            let line = format!("ACL SETUSER {USER} on >{PASSWORD} {PERMISSIONS}");
            assert_eq!(master.side_wire().run(&line).text(), "OK");
        }
    }
    let deployment = Deployment::with_settings(upstream, 2, NodeSettings::new(&[], &plan.config()));
    deployment.await_first_grants();
    let nodes = deployment.nodes;
    if plan.has_freezes {
        assert_eq!(nodes[0].wire().run(&format!("LOCK.FREEZE {FROZEN_KEYS} {FREEZE_REASON}")).text(), "OK");
        let mut other = nodes[1].wire();
        eventually("both nodes know the freeze", || (other.run("LOCK.FREEZES").items().len() == 1).then_some(()));
    }
    nodes
}

fn connect(node: &Lockgate, plan: &Plan, protocol: Protocol) -> Wire {
    let mut wire = if protocol == Protocol::Resp2 { node.wire() } else { node.wire3() };
    if plan.login != Login::Nobody {
        assert_eq!(wire.run(&format!("AUTH {USER} {PASSWORD}")).text(), "OK");
    }
    assert_eq!(wire.run("CLIENT SETNAME shared").text(), "OK");
    match protocol {
        Protocol::Tracking => assert_eq!(wire.run("CLIENT TRACKING ON").text(), "OK"),
        Protocol::Subscribed => assert_eq!(wire.run(&format!("SUBSCRIBE {}", data::CHANNEL)).items().len(), 3),
        Protocol::Resp2 | Protocol::Resp3 => {}
    }
    wire
}

struct Round<'a> {
    plan: &'a Plan,
    progress: Progress,
    locks: Locks,
}

impl Round<'_> {
    /// Returns the first failure. The others follow from it.
    fn run_tasks(&self, nodes: &[Lockgate], masters: &[RedisServer]) -> Result<(), String> {
        let mut rng = Rng::with_seed(self.plan.seed);
        let (failures, failed) = channel();
        let targets = self.plan.connections.iter().zip(nodes.iter().cycle());
        let wires = Vec::from_iter(targets.map(|((protocol, _), node)| connect(node, self.plan, *protocol)));
        let sockets = Vec::from_iter(wires.iter().map(Wire::writer));
        std::thread::scope(|scope| {
            let _end = SetOnDrop(&self.progress.is_over);
            for (wire, (_, traffic)) in wires.into_iter().zip(self.plan.connections) {
                self.spawn_tasks(scope, wire, traffic, &mut rng, &failures);
            }
            scope.spawn(|| self.disturb(masters, rng));
            let required = required(self.plan);
            let started_at = Instant::now();
            loop {
                if let Ok(failure) = failed.recv_timeout(Duration::from_millis(20)) {
                    // Other connections may hang.
                    sockets.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
                    return Err(failure);
                }
                if started_at.elapsed() < MIN_DURATION {
                    continue;
                }
                match &self.progress.missing(&required)[..] {
                    [] => return Ok(()),
                    missing if started_at.elapsed() > MAX_DURATION => return Err(format!("never seen: {missing:?}")),
                    _ => self.progress.is_overtime.store(true, Ordering::SeqCst),
                }
            }
        })?;
        failed.try_recv().map_or(Ok(()), Err)
    }

    fn spawn_tasks<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        wire: Wire,
        traffic: Traffic,
        rng: &mut Rng,
        failures: &'scope Sender<String>,
    ) {
        let report = |result: Result<(), String>| _ = result.map_err(|failure| failures.send(failure));
        let (connection, writer, mut reader) = connection::share(wire, rng.fork());
        scope.spawn(|| writer.run());
        scope.spawn(move || report(reader.run(|push| self.progress.record(push))));
        let mut styles = Style::all(self.plan);
        if traffic == Traffic::Alone {
            // All of them draw the same style, so that they take turns.
            let choices = [Style::Exclusive, Style::Writer, Style::SetNx, Style::KnownScript];
            styles = Vec::from_iter(Rng::with_seed(!self.plan.seed).choice(choices));
        }
        let mut new_task = || Task::new(self.plan, &self.progress, connection.clone(), traffic, rng.fork());
        for style in styles {
            let contender = Contender { task: new_task(), style, locks: &self.locks };
            scope.spawn(move || report(contender.run()));
        }
        if traffic == Traffic::Alone {
            return;
        }
        for _ in 0..DATA_TASKS {
            let task = new_task();
            scope.spawn(move || report(data::run(task)));
        }
        let task = new_task();
        scope.spawn(move || report(own_answers::run(task)));
        let task = new_task();
        scope.spawn(move || report(pollers::run(task)));
        if self.plan.has_freezes {
            let task = new_task();
            scope.spawn(move || report(self.freeze_locks(task)));
        }
    }

    /// Freezes the contended locks for moments.
    fn freeze_locks(&self, mut task: Task) -> Result<(), String> {
        let keys = Vec::from_iter(self.locks.keys());
        while !self.progress.is_over() {
            let key = task.rng.choice(&keys).unwrap();
            let ttl_ms = task.rng.u64(1..30);
            task.call(Call::new(&format!("LOCK.FREEZE {key} {FREEZE_REASON} TTL {ttl_ms}")).returns_status("OK"))?;
            task.sleep_up_to(200);
        }
        Ok(())
    }

    /// Makes a master slow for a moment, so that other masters and reads can overtake its writes, or makes it forget the nodes' scripts, so that they are sent again.
    fn disturb(&self, masters: &[RedisServer], mut rng: Rng) {
        let mut wires = Vec::from_iter(masters.iter().map(RedisServer::side_wire));
        while !self.progress.is_over() {
            let line = match rng.u8(..8) {
                0 => "SCRIPT FLUSH",
                1..3 => "DEBUG SLEEP 0.01",
                _ => "CLIENT PAUSE 30 WRITE",
            };
            assert_eq!(rng.choice(&mut wires).unwrap().run(line).text(), "OK");
            std::thread::sleep(Duration::from_millis(rng.u64(..150)));
        }
    }
}

//! Random commands in all modes on two nodes, compared after each step with a model of the contract in `docs/reference/commands.md`.

use lockgate_testkit::{Reply, eventually};

use super::shared::holders;
use crate::client::Client;
use crate::exclusions::COUNTED_LOCKS;
use crate::fixture::{Fixture, Node};
use crate::upstream::MANAGED_SERVICES;

cases! {
    random_commands_have_the_results_of_the_model.in_one_slot().except(COUNTED_LOCKS).also_on(MANAGED_SERVICES),
}

const OWNERS: usize = 7;
const LIMIT: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mode {
    Exclusive,
    Shared,
    Counted(u32),
}

impl Mode {
    fn options(self) -> String {
        match self {
            Mode::Exclusive => String::new(),
            Mode::Shared => "SHARED".into(),
            Mode::Counted(permits) => format!("LIMIT {LIMIT} PERMITS {permits}"),
        }
    }
}

struct Hold {
    owner: String,
    mode: Mode,
    fence: i64,
}

struct Waiter {
    owner: String,
    mode: Mode,
    level: u8,
    client: Client,
}

/// One lock. The waiters are in the order in which they must be served.
#[derive(Default)]
struct Model {
    holds: Vec<Hold>,
    waiters: Vec<Waiter>,
    latest_fence: i64,
}

impl Model {
    fn fits(&self, mode: Mode) -> bool {
        let modes = || self.holds.iter().map(|hold| hold.mode).chain([mode]);
        let permits = modes().map(|mode| if let Mode::Counted(permits) = mode { permits } else { LIMIT + 1 });
        self.holds.is_empty() || modes().all(|mode| mode == Mode::Shared) || permits.sum::<u32>() <= LIMIT
    }

    /// Readers that are admitted together get their fences in any order, so theirs need only exceed `floor`.
    fn add(&mut self, owner: String, mode: Mode, fence: i64, floor: i64) {
        assert!(fence > if mode == Mode::Shared { floor } else { self.latest_fence }, "{owner} gets an old fence");
        assert!(self.holds.iter().all(|hold| hold.fence != fence));
        self.latest_fence = self.latest_fence.max(fence);
        self.holds.push(Hold { owner, mode, fence });
        self.holds.sort_by_key(|hold| hold.fence);
    }

    fn admit_waiters(&mut self) {
        let floor = self.latest_fence;
        while self.waiters.first().is_some_and(|waiter| self.fits(waiter.mode)) {
            let Waiter { owner, mode, mut client, .. } = self.waiters.remove(0);
            self.add(owner, mode, client.expect_grant(), floor);
        }
    }

    fn acquire(&mut self, node: Node, client: &mut Client, owner: String, mode: Mode, rng: &mut fastrand::Rng) {
        let level = rng.choice([0, 1, 1, 2]).unwrap();
        let options = format!("PRIORITY {level} {}", mode.options());
        let line = format!("LOCK.ACQUIRE k {owner} TTL 600000 {options}");
        let position = self.waiters.partition_point(|waiter| waiter.level >= level);
        if position == 0 && self.fits(mode) {
            // The registration of a waiter that has just left can still be there.
            self.add(owner, mode, client.run(&format!("{line} WAIT 600000")).int(), self.latest_fence);
        } else if rng.u8(..4) == 0 {
            assert_eq!(client.run(&line), Reply::Nil, "{line}");
        } else {
            let client = node.enqueue("k", &owner, &options);
            self.waiters.insert(position, Waiter { owner, mode, level, client });
        }
    }

    fn act_as_holder(&mut self, client: &mut Client, at: usize, asked: Mode, rng: &mut fastrand::Rng) {
        let Hold { owner, mode, fence } = self.holds.remove(at);
        match rng.u8(..8) {
            0..3 => client.releases("k", &owner),
            3 => assert_eq!(client.run(&format!("LOCK.EXTEND k {owner} 1000")), Reply::Int(1)),
            4 if !self.knows("heir") => {
                let fence = client.run(&format!("LOCK.TRANSFER k {owner} heir TTL 600000")).int();
                self.add("heir".into(), mode, fence, self.latest_fence);
            }
            _ => {
                assert_eq!(client.run(&format!("LOCK.GUARD k {fence} EXISTS data")), Reply::Int(0));
                let reply = client.run(&format!("LOCK.ACQUIRE k {owner} TTL 600000 {}", asked.options()));
                let is_allowed = asked == mode || (mode, asked) == (Mode::Exclusive, Mode::Shared);
                assert!(if is_allowed { reply == Reply::Int(fence) } else { reply.is_error("ERR ") }, "{reply:?}");
                self.holds.insert(at, Hold { owner, mode: if is_allowed { asked } else { mode }, fence });
            }
        }
    }

    fn knows(&self, owner: &str) -> bool {
        self.holds.iter().any(|hold| hold.owner == owner) || self.waiters.iter().any(|waiter| waiter.owner == owner)
    }

    fn step(&mut self, node: Node, client: &mut Client, rng: &mut fastrand::Rng) {
        let owner = format!("o{}", rng.usize(..OWNERS));
        let mode = [Mode::Exclusive, Mode::Shared, Mode::Shared, Mode::Counted(1), Mode::Counted(2)][rng.usize(..5)];
        let waiting_at = self.waiters.iter().position(|waiter| waiter.owner == owner);
        if !self.knows(&owner) {
            self.acquire(node, client, owner, mode, rng);
        } else if let Some(at) = waiting_at.filter(|_| rng.u8(..5) == 0) {
            client.changes_waiter(&format!("LOCK.CANCEL k {owner}"), 1);
            assert_eq!(self.waiters.remove(at).client.reply(), Reply::Nil);
        } else if rng.u8(..20) == 0 {
            assert_eq!(client.run("LOCK.FORCE k"), Reply::Int(1));
            self.holds.clear();
        } else {
            self.act_as_holder(client, rng.usize(..self.holds.len()), mode, rng);
        }
        self.admit_waiters();
    }
}

fn random_commands_have_the_results_of_the_model(fixture: &Fixture) {
    let seed = std::env::var("LOCKGATE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut model = Model::default();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut clients = fixture.nodes().map(|node| node.client());
    for step in 0..250 {
        let node = rng.usize(..2);
        model.step(fixture.node(node), &mut clients[node], &mut rng);
        let expected: Vec<&str> = model.holds.iter().map(|hold| &*hold.owner).collect();
        eventually(&format!("after step {step}, {expected:?} hold the lock"), || {
            let waiters = clients[node].run("LOCK.INFO k").field("waiters");
            (holders(&mut clients[node], "k") == expected && waiters == Reply::Int(model.waiters.len() as i64))
                .then_some(())
        });
    }
}

//! Simulated clients, which choose their actions from the seed.

mod acquire;
mod async_calls;
mod own_replies;
mod pipelines;
mod queries;
mod rare_states;
mod release;

use std::rc::Rc;
use std::time::Duration;

use self::async_calls::AsyncCall;
use super::World;
use super::checker::{ClientId, HoldId, RunId};
use super::connection::{Connection, Reply};
use super::coverage::CoverageCase;

/// In a run with a busy key, clients take turns for this long in each interval.
const BURST_MS: u64 = 500;
const BURST_INTERVAL_MS: u64 = 2000;

/// The plain data that clients store under a lock's key.
pub const DATA: &[u8] = b"data";

/// A lock that the client believes it holds.
struct HeldLock {
    key: Vec<u8>,
    hold_id: HoldId,
    is_ephemeral: bool,
}

/// A simulated client application.
pub struct Client {
    world: Rc<World>,
    id: ClientId,
    rng: fastrand::Rng,
    conn: Option<Connection>,
    connection_id: u64,
    /// The run of the node that the client is connected to.
    run: RunId,
    value_count: u64,
    held: Vec<HeldLock>,
    /// The key and value of the `SET NX` that the client is polling with.
    pending_poll: Option<(Vec<u8>, Vec<u8>)>,
    /// The calls that were answered with 0, and whose outcome the client has not read.
    async_calls: Vec<AsyncCall>,
}

/// A hold that its owner has released or lost.
pub struct PastHold {
    key: Vec<u8>,
    owner: Vec<u8>,
    fence: u64,
}

impl Client {
    pub fn new(world: Rc<World>, id: ClientId, seed: u64) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        Client {
            world,
            id,
            rng,
            conn: None,
            connection_id: 0,
            run: 0,
            value_count: 0,
            held: Vec::new(),
            pending_poll: None,
            async_calls: Vec::new(),
        }
    }

    /// Performs random actions until the run ends, then releases its locks and disconnects.
    pub async fn run(mut self) {
        while !self.world.is_finished() {
            if self.conn.is_none() {
                self.connect().await;
                continue;
            }
            if self.world.plan.has_busy_key && self.is_burst_time() && self.rng.u8(..24) > 0 {
                self.take_turn().await;
                continue;
            }
            self.perform_random_action().await;
            self.sleep_randomly(400).await;
            if self.world.plan.has_frequent_reconnects && self.rng.u8(..4) == 0 {
                self.disconnect();
            }
        }
        self.poll_all_outcomes().await;
        while !self.held.is_empty() && self.conn.is_some() {
            self.release_random_hold().await;
        }
        self.disconnect();
    }

    /// Whether the clients take turns now. They do so in bursts, so that the key also turns quiet again.
    fn is_burst_time(&self) -> bool {
        self.world.net.unix_us() / 1000 % BURST_INTERVAL_MS < BURST_MS
    }

    /// Waits for the first key, holds it briefly and releases it.
    async fn take_turn(&mut self) {
        if self.held.is_empty() {
            let key = self.world.plan.keys[0].clone();
            let owner = self.pick_owner();
            self.acquire(key, owner).await;
        }
        self.sleep_randomly(10).await;
        self.release_random_hold().await;
    }

    async fn perform_random_action(&mut self) {
        if self.world.plan.has_async_calls && self.rng.bool() {
            return self.act_on_async_calls().await;
        }
        if self.world.plan.has_pipelines && self.rng.u8(..3) == 0 {
            return self.run_pipeline().await;
        }
        let has_advanced_commands = self.world.plan.has_advanced_commands;
        let holds_any = !self.held.is_empty();
        match self.rng.u8(..110) {
            0..40 if holds_any => self.release_random_hold().await,
            40..45 if holds_any && has_advanced_commands => self.release_all_as_holder().await,
            45..51 if holds_any => self.extend_random_hold().await,
            51..55 if holds_any => self.write_guarded().await,
            55..60 if holds_any && has_advanced_commands => self.transfer_random_hold().await,
            60..63 if self.world.plan.has_forced_releases => {
                let key = self.pick_key();
                self.force_release(key).await;
            }
            63..68 if has_advanced_commands => {
                let key = self.pick_key();
                let owner = self.pick_any_owner();
                self.cancel_or_promote(key, owner).await;
            }
            68..74 => self.send_random_query().await,
            74..76 => self.disconnect(),
            76..78 => self.use_stale_fence().await,
            78..84 if has_advanced_commands => {
                let owner = self.pick_owner();
                self.acquire_all(owner, None).await;
            }
            84..93 if self.held.len() < 3 => self.set_nx().await,
            100.. => self.act_on_rare_state().await,
            93..96 if self.world.plan.has_data => self.store_data_in_lock_key().await,
            _ if self.held.len() < 3 => {
                let key = self.pick_key();
                let owner = self.pick_owner();
                self.acquire(key, owner).await;
            }
            _ => self.release_random_hold().await,
        }
    }

    async fn sleep_randomly(&mut self, max_ms: u64) {
        let ms = if self.rng.u8(..4) == 0 { self.rng.u64(..=max_ms) } else { self.rng.u64(..=5) };
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    async fn connect(&mut self) {
        match self.world.connect_to_random_node_index(&mut self.rng) {
            Some((node_index, conn)) => {
                self.run = self.world.checker(|checker| checker.availability.run_of(node_index));
                self.connection_id = self.world.next_connection_id();
                self.conn = Some(conn);
                let client_id = self.id;
                let connection_id = self.connection_id;
                self.world.checker(|checker| checker.on_connect(client_id, connection_id));
                self.authenticate().await;
            }
            None => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }

    /// Authenticates if the client has a user, and disconnects if that fails, for example during an outage.
    async fn authenticate(&mut self) {
        let user = self.world.plan.user(self.id);
        if user != "default"
            && self.call(&[b"AUTH", user.as_bytes(), b"secret"]).await != Some(Reply::Bytes(b"OK".into()))
        {
            self.disconnect();
        }
    }

    fn disconnect(&mut self) {
        let Some(conn) = self.conn.take() else { return };
        self.abandon_async_calls(conn.is_closed());
        let client_id = self.id;
        self.world.checker(|checker| checker.on_disconnect(client_id));
        // Ephemeral locks are released some time after the disconnect.
        for held in self.held.iter().filter(|held| held.is_ephemeral) {
            self.add_disconnect_intent(&held.key, held.hold_id.owner());
            let id = (held.key.clone(), held.hold_id.owner().to_vec());
            self.world.bug_triggers.borrow_mut().closed_ephemeral.insert(id);
        }
        self.held.retain(|held| !held.is_ephemeral);
    }

    fn add_disconnect_intent(&self, key: &[u8], owner: &[u8]) {
        self.world.checker(|checker| checker.add_disconnect_intent(key, owner, self.connection_id));
    }

    fn pick_owner(&mut self) -> Vec<u8> {
        match self.world.plan.shared_owner_count {
            0 => format!("p{}", self.id).into_bytes(),
            owners => format!("o{}", self.rng.u64(..owners)).into_bytes(),
        }
    }

    fn pick_any_owner(&mut self) -> Vec<u8> {
        match self.world.plan.shared_owner_count {
            0 => format!("p{}", self.rng.usize(..self.world.plan.client_count)).into_bytes(),
            _ => self.pick_owner(),
        }
    }

    /// A new value for `SET NX`.
    fn next_value(&mut self) -> String {
        self.value_count += 1;
        format!("p{}.{}.{}{}", self.id, self.connection_id, self.value_count, self.world.plan.value_suffix)
    }

    fn pick_key(&mut self) -> Vec<u8> {
        let keys = &self.world.plan.keys;
        keys[self.rng.usize(..keys.len())].clone()
    }

    async fn call(&mut self, args: &[&[u8]]) -> Option<Reply> {
        let reply = match &mut self.conn {
            Some(conn) => conn.call(args).await,
            None => None,
        };
        if reply.is_none() {
            self.disconnect();
        }
        reply
    }

    /// Sends a command about one key as `owner`, and records the key's state and the outcome for coverage.
    async fn call_with_coverage(&mut self, key: &[u8], owner: &[u8], args: &[&[u8]]) -> Option<Reply> {
        let coverage_case = self.coverage_case(args, &[key.to_vec()], owner);
        let reply = self.call(args).await;
        self.world.record_coverage(&coverage_case, reply.as_ref());
        reply
    }

    fn coverage_case(&self, args: &[&[u8]], keys: &[Vec<u8>], owner: &[u8]) -> CoverageCase {
        self.world
            .checker(|checker| CoverageCase::new(args, keys.iter().map(|key| checker.key_state(key, owner)).collect()))
    }
}

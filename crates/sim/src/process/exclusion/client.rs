//! A client that takes `LOCK.*` locks in every mode, and locks as a library does, each call through a random node.

use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use lockgate_core::recovery::SHORT_LEASE_MAX_MS;

use super::holds::{Grantor, Hold, Witnesses};
use super::nodes::NODES_MAX;
use super::{Run, is_guarded};
use crate::process::connection::Reply;
use crate::process::faults::ms;

pub const CLIENT_COUNT: usize = 6;
/// Further clients, which keep long leases through the faults. `failover.strict` allows no such lease.
pub const KEEPER_COUNT: usize = 3;
const RIVAL_TTL_MS: u64 = 2000;
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// What a client stores in a key after it has released the lock.
pub const DATA_VALUE: &str = "cached-data";
/// A late message can make a copy longer, but never by as much as the lease of an earlier call.
const LEASE_TOLERANCE_US: u64 = 40_000_000;
/// A call is split at its spaces, so these have none.
const RELEASE_SCRIPT: &str = "return(redis.call('get',KEYS[1])==ARGV[1])and(redis.call('del',KEYS[1]))or(0)";
const EXTEND_SCRIPT: &str = "return(redis.call('get',KEYS[1])==ARGV[1])and(redis.call('pexpire',KEYS[1],ARGV[2]))or(0)";
const COUNTED_LIMIT: usize = 2;
/// A long lease that is abandoned blocks its key, so those keys change this often.
const LONG_KEY_LIFETIME_US: u64 = 15_000_000;
const LONG_TTL_MAX_MS: u64 = 600_000;
/// Such a lease has over a minute left when its run ends.
const OUTLASTING_TTL_MS: u64 = 450_000;

struct Client {
    run: Rc<Run>,
    id: usize,
    rng: Rng,
    /// A call whose outcome is unknown may yet run, so the client then takes another name.
    name_count: u64,
    /// The keys of the last call. A client that asks for them again meets its own hold if a failover has brought that back.
    keys: Vec<String>,
    /// Those of the last call that was answered.
    witnesses: Witnesses,
    grantor: Grantor,
}

pub async fn run_client(run: Rc<Run>, id: usize, rng: Rng) {
    let mut client = Client {
        run,
        id,
        rng,
        name_count: 0,
        keys: Vec::new(),
        witnesses: [None; NODES_MAX],
        grantor: Grantor::default(),
    };
    while !client.run.world.is_finished() {
        ms(client.rng.u64(1..400)).await;
        match id {
            CLIENT_COUNT.. => client.keep_long_lease().await,
            // A library's lock does not get the further guarantee of `failover.strict`.
            _ if !client.run.is_strict && client.rng.u8(..5) == 0 => client.hold_library_lock().await,
            _ => client.take_and_hold().await,
        }
    }
}

impl Client {
    fn owner(&self) -> String {
        format!("c{}-{}", self.id, self.name_count)
    }

    /// The value of its `SET NX` lock.
    fn token(&self) -> String {
        format!("{}-token", self.owner())
    }

    /// Returns `None` for an error or no reply. Further lines are sent behind the first, and their replies are ignored.
    async fn call(&mut self, command: &str) -> Option<Reply> {
        let sent_us = self.run.now_us() % 1_000_000_000;
        let mut nodes = self.run.running_nodes();
        nodes.retain(|node_index| Some(*node_index) != self.run.idle_node.get());
        let node_index = self.rng.choice(nodes)?;
        let mut connection = self.run.connect(node_index)?;
        self.grantor = Grantor { node_index, fault_count: self.run.fault_counts()[node_index] };
        // An extension does not wait for a peer that has just arrived.
        let is_extension = command.starts_with("LOCK.EXTEND") || command.contains(EXTEND_SCRIPT);
        let at_call =
            if is_extension { self.run.caught_up_witnesses_of(node_index) } else { self.run.witnesses_of(node_index) };
        command.lines().for_each(|line| _ = connection.send(&line.split_whitespace().collect::<Vec<_>>()));
        let reply = tokio::time::timeout(REPLY_TIMEOUT, connection.read_reply()).await.ok().flatten();
        self.run.trace(|| format!("node {node_index}, sent at {sent_us}: {command} => {reply:?}"));
        if let Some(Reply::Error(line)) = reply.as_ref().filter(|reply| is_guarded(reply)) {
            self.run.on_guarded_call(line);
        }
        let at_reply = self.run.witnesses_of(node_index);
        self.witnesses = std::array::from_fn(|at| at_call[at].filter(|_| at_call[at] == at_reply[at]));
        reply.filter(|reply| !matches!(reply, Reply::Error(_)))
    }

    fn acknowledge(&self, hold: Hold) {
        self.acknowledge_for(&self.owner(), hold);
    }

    fn acknowledge_for(&self, owner: &str, hold: Hold) {
        let hold = Hold { grantor: self.grantor, witnesses: self.witnesses, ..hold };
        let faults = (!self.run.is_strict).then(|| self.run.fault_counts());
        for key in &self.keys {
            let outcome =
                self.run.holds.borrow_mut().acknowledge((key, owner), hold, self.run.now_us(), faults.as_ref());
            outcome.err().into_iter().for_each(|violation| self.run.fail(violation));
        }
    }

    fn limit_holds(&self, until_us: u64) {
        self.keys.iter().for_each(|key| self.run.holds.borrow_mut().limit(key, &self.owner(), until_us));
    }

    fn draw_ttl_ms(&mut self) -> u64 {
        match self.rng.u8(..4) {
            1.. if self.has_long_key() && !self.run.is_strict => self.draw_long_ttl_ms(),
            0 | 1 => self.run.short_ttl_max_ms,
            _ => self.rng.u64(300..self.run.short_ttl_max_ms),
        }
    }

    /// A node that takes over a long lease in its last minute counts it as a short one. So only the runs that allow guards of a minute
    /// have such leases.
    fn draw_long_ttl_ms(&mut self) -> u64 {
        let may_become_short = self.run.short_ttl_max_ms == SHORT_LEASE_MAX_MS;
        self.rng.u64(if may_become_short { SHORT_LEASE_MAX_MS + 1 } else { OUTLASTING_TTL_MS }..LONG_TTL_MAX_MS)
    }

    fn has_long_key(&self) -> bool {
        self.keys[0].contains("long")
    }

    /// Makes a `SET NX` lock without an expiry, or with a long one, a `LOCK.*` hold. Returns `None` if the client holds nothing.
    async fn convert_library_lock(&mut self) -> Option<Hold> {
        let key = self.keys[0].clone();
        let token = self.token();
        let ttl_ms = self.rng.bool().then(|| self.draw_long_ttl_ms());
        let asked_us = self.run.now_us();
        let until_us = ttl_ms.map_or(u64::MAX, |ttl_ms| asked_us + ttl_ms * 1000);
        let expiry = ttl_ms.map(|ttl_ms| format!("PX {ttl_ms}")).unwrap_or_default();
        self.call(&format!("SET {key} {token} NX {expiry}")).await.filter(|reply| *reply != Reply::Nil)?;
        match self.call(&format!("LOCK.TRANSFER {key} {token} {}", self.owner())).await {
            Some(Reply::Integer(_)) => {
                self.run.holds.borrow_mut().endless_count += u64::from(ttl_ms.is_none());
                Some(Hold { limit: 1, asked_us, until_us, grantor: self.grantor, witnesses: self.witnesses })
            }
            _ => self.call(&format!("LOCK.RELEASE {key} {token}")).await.and(None),
        }
    }

    /// Returns the command without its options, and the limit of the hold.
    fn draw_acquire(&mut self) -> (String, usize) {
        if self.keys.is_empty() || self.rng.u8(..3) > 0 {
            let long = format!("long{}", self.run.now_us() / LONG_KEY_LIFETIME_US - self.rng.u64(..2));
            let name = ["a", "b", "counted", &long][self.rng.usize(..4)];
            self.keys = self.run.upstream.keys(name).collect();
            self.rng.shuffle(&mut self.keys);
            self.keys.truncate(1);
            if name == "a" && self.rng.u8(..5) == 0 {
                self.keys.extend(self.run.upstream.keys("b").take(1));
            }
        }
        let keys = self.keys.join(" ");
        let owner = self.owner();
        match () {
            () if self.keys.len() > 1 => (format!("LOCK.ACQUIREALL 2 {keys} {owner}"), 1),
            () if keys.contains("counted") => {
                (format!("LOCK.ACQUIRE {keys} {owner} LIMIT {COUNTED_LIMIT}"), COUNTED_LIMIT)
            }
            () if self.rng.u8(..5) == 0 => (format!("LOCK.ACQUIRE {keys} {owner} SHARED"), usize::MAX),
            () if self.rng.u8(..8) == 0 => (format!("LOCK.IMPORT {keys} {owner}"), 1),
            () => (format!("LOCK.ACQUIRE {keys} {owner}"), 1),
        }
    }

    async fn take_and_hold(&mut self) {
        let (acquire, limit) = self.draw_acquire();
        let ttl_ms = self.draw_ttl_ms();
        let wait = if self.rng.bool() && !acquire.contains("IMPORT") {
            format!("WAIT {}", self.rng.u64(1..3000))
        } else {
            String::new()
        };
        let asked_us = self.run.now_us();
        let mut hold = Hold {
            limit,
            asked_us,
            until_us: asked_us + ttl_ms * 1000,
            grantor: self.grantor,
            witnesses: self.witnesses,
        };
        if self.has_long_key() && self.rng.u8(..4) == 0 {
            self.name_count += 1;
            let Some(converted) = self.convert_library_lock().await else { return self.name_count += 1 };
            hold = converted;
        } else {
            match self.call(&format!("{acquire} TTL {ttl_ms} {wait}")).await {
                Some(Reply::Integer(_) | Reply::Array(_)) => {}
                Some(_) if wait.is_empty() && self.keys.len() == 1 => return,
                _ => return self.name_count += 1,
            }
        }
        self.acknowledge(hold);
        let limit = hold.limit;
        loop {
            let pause_max_ms = [100, 1000, 1000, 5000][self.rng.usize(..4)];
            ms(self.rng.u64(..pause_max_ms)).await;
            let is_held = self.run.now_us() < hold.until_us && !self.run.world.is_finished();
            let goes_on = match self.rng.u8(..12) {
                _ if !is_held => false,
                0..3 if self.keys.len() == 1 => self.extend(&mut hold).await,
                3 if self.keys.len() == 1 && limit == 1 => self.transfer(&mut hold).await,
                // The lease runs out.
                4 => false,
                _ => return self.release().await,
            };
            if !goes_on {
                return self.name_count += 1;
            }
        }
    }

    /// Takes a key with `SET NX` that native clients take too, and extends and releases it with scripts.
    async fn hold_library_lock(&mut self) {
        self.name_count += 1;
        let name = format!("long{}", self.run.now_us() / LONG_KEY_LIFETIME_US - self.rng.u64(..2));
        let keys: Vec<String> = self.run.upstream.keys(&name).collect();
        self.keys = self.rng.choice(keys).into_iter().collect();
        let key = self.keys[0].clone();
        let token = format!("{}-0123456789abcdef", self.owner());
        let ttl_ms = if self.rng.bool() { self.draw_ttl_ms() } else { self.run.short_ttl_max_ms };
        let asked_us = self.run.now_us();
        let until_us = asked_us + ttl_ms * 1000;
        let mut hold = Hold { limit: 1, asked_us, until_us, grantor: self.grantor, witnesses: self.witnesses };
        let mut is_held =
            matches!(self.call(&format!("SET {key} {token} NX PX {ttl_ms}")).await, Some(Reply::Bytes(_)));
        while is_held {
            self.acknowledge(hold);
            ms(self.rng.u64(..3000)).await;
            if self.run.now_us() >= hold.until_us || self.run.world.is_finished() || self.rng.u8(..8) == 0 {
                break;
            }
            if self.rng.bool() {
                self.limit_holds(0);
                self.call(&format!("EVAL {RELEASE_SCRIPT} 1 {key} {token}")).await;
                break;
            }
            let ttl_ms = self.draw_ttl_ms();
            let earlier_until_us = hold.until_us;
            hold.until_us = self.run.now_us() + ttl_ms * 1000;
            self.limit_holds(hold.until_us);
            let reply = self.call(&format!("EVAL {EXTEND_SCRIPT} 1 {key} {token} {ttl_ms}")).await;
            is_held = reply == Some(Reply::Integer(1)) && self.run.now_us() < earlier_until_us;
        }
        self.name_count += 1;
        self.keys.clear();
    }

    /// Takes a key that no other client uses, and keeps asking for it under another name. So a lease that is lost gets a second holder.
    async fn keep_long_lease(&mut self) {
        self.name_count += 1;
        // Only a key whose name begins with `long` has a rule.
        let has_rule = self.rng.bool();
        let name = format!("{}long-{}", if has_rule { "" } else { "native-" }, self.owner());
        let keys: Vec<String> = self.run.upstream.keys(&name).collect();
        self.keys = self.rng.choice(keys).into_iter().collect();
        let hold = if has_rule {
            self.convert_library_lock().await
        } else {
            let ttl_ms = self.draw_ttl_ms();
            self.try_acquire(&self.owner(), ttl_ms).await
        };
        let Some(mut hold) = hold else { return };
        self.acknowledge(hold);
        let late_release = format!("LOCK.RELEASE {} {}", self.keys[0], self.token());
        let mut extension = None;
        for _ in 0..self.rng.u8(..20) {
            ms(self.rng.u64(..3000)).await;
            if let Some((grantor, until_us)) = extension {
                self.check_lease(grantor, until_us).await;
            }
            let goes_on = match self.rng.u8(..20) {
                _ if self.run.now_us() >= hold.until_us || self.run.world.is_finished() => false,
                0 | 8..11 => {
                    let sent_us = self.run.now_us();
                    let is_extended = self.extend(&mut hold).await;
                    extension = Some((self.grantor, hold.until_us.saturating_add(self.run.now_us() - sent_us)));
                    is_extended
                }
                1 => {
                    extension = None;
                    self.transfer(&mut hold).await
                }
                // It frees the key if a recovery has brought the library's lock back.
                2..8 => {
                    self.call(&late_release).await;
                    true
                }
                _ => {
                    let rival = self.try_acquire("rival", RIVAL_TTL_MS).await;
                    rival.inspect(|rival| self.acknowledge_for("rival", *rival)).is_none()
                }
            };
            if !goes_on {
                return;
            }
        }
        if has_rule {
            return self.release().await;
        }
        self.limit_holds(0);
        let key = &self.keys[0];
        self.call(&format!("LOCK.RELEASE {key} {}\nSET {key} {DATA_VALUE} EX 600", self.owner())).await;
    }

    /// Fails if the key outlasts the lease that `grantor` has set, which ends by `until_us`. A recovery may pass through a longer one.
    async fn check_lease(&mut self, grantor: Grantor, until_us: u64) {
        let was_calm = self.run.is_calm();
        let sent_us = self.run.now_us();
        let Some(Reply::Integer(left_ms @ 0..)) = self.call(&format!("PTTL {}", self.keys[0])).await else { return };
        let is_longer = sent_us + left_ms.unsigned_abs() * 1000 > until_us.saturating_add(LEASE_TOLERANCE_US);
        if is_longer && was_calm && self.run.is_calm() && grantor.is_intact(&self.run.fault_counts()) {
            self.run.fail(format!("a recovery has lengthened the lease of {} to {left_ms} ms", self.keys[0]));
        }
    }

    async fn try_acquire(&mut self, owner: &str, ttl_ms: u64) -> Option<Hold> {
        let asked_us = self.run.now_us();
        let reply = self.call(&format!("LOCK.ACQUIRE {} {owner} TTL {ttl_ms}", self.keys[0])).await;
        let hold = Hold {
            limit: 1,
            asked_us,
            until_us: asked_us + ttl_ms * 1000,
            grantor: self.grantor,
            witnesses: self.witnesses,
        };
        matches!(reply, Some(Reply::Integer(_))).then_some(hold)
    }

    async fn extend(&mut self, hold: &mut Hold) -> bool {
        let ttl_ms = self.draw_ttl_ms();
        let earlier_until_us = hold.until_us;
        let until_us = self.run.now_us() + ttl_ms * 1000;
        self.limit_holds(until_us);
        let reply = self.call(&format!("LOCK.EXTEND {} {} {ttl_ms}", self.keys[0], self.owner())).await;
        // A holder stops working when its lease ends, and does not wait for a late reply.
        let is_extended = reply == Some(Reply::Integer(1)) && self.run.now_us() < earlier_until_us;
        if is_extended {
            hold.until_us = until_us;
            self.acknowledge(*hold);
        }
        is_extended
    }

    async fn transfer(&mut self, hold: &mut Hold) -> bool {
        let from = self.owner();
        let ttl_ms = self.draw_ttl_ms();
        self.limit_holds(0);
        self.name_count += 1;
        hold.until_us = self.run.now_us() + ttl_ms * 1000;
        let reply = self.call(&format!("LOCK.TRANSFER {} {from} {} TTL {ttl_ms}", self.keys[0], self.owner())).await;
        let is_transferred = matches!(reply, Some(Reply::Integer(_)));
        is_transferred.then(|| self.acknowledge(*hold));
        is_transferred
    }

    async fn release(&mut self) {
        self.limit_holds(0);
        let command = format!("LOCK.RELEASEALL {} {} {}", self.keys.len(), self.keys.join(" "), self.owner());
        let command =
            if self.keys.len() > 1 { command } else { format!("LOCK.RELEASE {} {}", self.keys[0], self.owner()) };
        let is_released = self.call(&command).await == Some(Reply::Integer(self.keys.len() as i64));
        self.name_count += u64::from(!is_released);
    }
}

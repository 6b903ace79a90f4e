//! A client that takes `LOCK.*` locks in every mode, each call through a random node.

use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;

use super::holds::Hold;
use super::{MAX_TTL_MS, Run};
use crate::process::connection::Reply;
use crate::process::faults::ms;

pub const CLIENT_COUNT: usize = 6;
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
const COUNTED_LIMIT: usize = 2;

struct Client {
    run: Rc<Run>,
    id: usize,
    rng: Rng,
    /// A call whose outcome is unknown may yet run, so the client then takes another name.
    name_count: u64,
    /// The keys of the last call. A client that asks for them again meets its own hold if a failover has brought that back.
    keys: Vec<String>,
}

pub async fn run_client(run: Rc<Run>, id: usize, rng: Rng) {
    let mut client = Client { run, id, rng, name_count: 0, keys: Vec::new() };
    while !client.run.world.is_finished() {
        ms(client.rng.u64(1..400)).await;
        client.take_and_hold().await;
    }
}

impl Client {
    fn owner(&self) -> String {
        format!("c{}-{}", self.id, self.name_count)
    }

    /// Returns `None` for an error or no reply.
    async fn call(&mut self, command: &str) -> Option<Reply> {
        let sent_us = self.run.now_us() % 1_000_000_000;
        let (node_index, mut connection) = self.run.world.connect_to_random_node_index(&mut self.rng)?;
        let words: Vec<&str> = command.split_whitespace().collect();
        let reply = tokio::time::timeout(REPLY_TIMEOUT, connection.call(&words)).await.ok().flatten();
        self.run.trace(|| format!("node {node_index}, sent at {sent_us}: {command} => {reply:?}"));
        if matches!(&reply, Some(Reply::Error(line)) if line.contains("restart guard")) {
            self.run.guarded_calls.update(|count| count + 1);
        }
        reply.filter(|reply| !matches!(reply, Reply::Error(_)))
    }

    fn acknowledge(&self, hold: Hold) {
        for key in &self.keys {
            let outcome = self.run.holds.borrow_mut().acknowledge(key, &self.owner(), hold, self.run.now_us());
            outcome.err().filter(|_| self.run.is_strict).into_iter().for_each(|violation| self.run.fail(violation));
        }
    }

    fn limit_holds(&self, until_us: u64) {
        self.keys.iter().for_each(|key| self.run.holds.borrow_mut().limit(key, &self.owner(), until_us));
    }

    fn draw_ttl_ms(&mut self) -> u64 {
        if self.rng.bool() { MAX_TTL_MS } else { self.rng.u64(300..MAX_TTL_MS) }
    }

    /// Returns the command without its options, and the limit of the hold.
    fn draw_acquire(&mut self) -> (String, usize) {
        if self.keys.is_empty() || self.rng.u8(..3) > 0 {
            let name = ["a", "b", "counted"][self.rng.usize(..3)];
            self.keys = self.run.upstream.keys(name).collect();
            self.rng.shuffle(&mut self.keys);
            self.keys.truncate(1);
            if name == "a" && self.rng.u8(..5) == 0 {
                self.keys.extend(self.run.upstream.keys("b").take(1));
            }
        }
        let (keys, owner) = (self.keys.join(" "), self.owner());
        match () {
            () if self.keys.len() > 1 => (format!("LOCK.ACQUIREALL 2 {keys} {owner}"), 1),
            () if keys.contains("counted") => {
                (format!("LOCK.ACQUIRE {keys} {owner} LIMIT {COUNTED_LIMIT}"), COUNTED_LIMIT)
            }
            () if self.rng.u8(..5) == 0 => (format!("LOCK.ACQUIRE {keys} {owner} SHARED"), usize::MAX),
            () => (format!("LOCK.ACQUIRE {keys} {owner}"), 1),
        }
    }

    async fn take_and_hold(&mut self) {
        let ((acquire, limit), ttl_ms) = (self.draw_acquire(), self.draw_ttl_ms());
        let wait = if self.rng.bool() { format!("WAIT {}", self.rng.u64(1..3000)) } else { String::new() };
        let mut hold = Hold { limit, until_us: self.run.now_us() + ttl_ms * 1000 };
        match self.call(&format!("{acquire} TTL {ttl_ms} {wait}")).await {
            Some(Reply::Integer(_) | Reply::Array(_)) => self.acknowledge(hold),
            Some(_) if wait.is_empty() && self.keys.len() == 1 => return,
            _ => return self.name_count += 1,
        }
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

    async fn extend(&mut self, hold: &mut Hold) -> bool {
        let ttl_ms = self.draw_ttl_ms();
        let (earlier_until_us, until_us) = (hold.until_us, self.run.now_us() + ttl_ms * 1000);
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
        let (from, ttl_ms) = (self.owner(), self.draw_ttl_ms());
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

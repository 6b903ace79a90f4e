//! A client that holds one lock in turn as a reader and exclusively. A group's keys have no twin, so it checks by the replies that it keeps
//! the lock, and that no rival gets it.

use std::rc::Rc;

use fastrand::Rng;

use super::Exchange;
use crate::process::connection::Reply;
use crate::process::faults::ms;
use crate::process::twin::Run;
use crate::process::twin::keys::key_name;

const LEASE_MS: u64 = 30_000;
/// A lease is checked only in its first half.
const CHECKED_US: u64 = LEASE_MS * 1000 / 2;

struct Client {
    run: Rc<Run>,
    key: String,
    rng: Rng,
}

pub async fn run_client(run: Rc<Run>, slot: Option<usize>, rng: Rng) {
    let mut client = Client { run, key: key_name("shared", slot), rng };
    for hold_number in 0.. {
        if client.run.world.is_finished() {
            return;
        }
        let is_shared = hold_number == 0 || client.rng.bool();
        client.hold(&format!("owner-{hold_number}"), is_shared).await;
        ms(client.rng.u64(..200)).await;
    }
}

impl Client {
    async fn hold(&mut self, owner: &str, is_shared: bool) {
        let lease = &LEASE_MS.to_string();
        let sent_us = self.run.now_us();
        let args = [owner, "TTL", lease, "SHARED"];
        let reply = self.call("LOCK.ACQUIRE", &args[..args.len() - usize::from(!is_shared)], false).await;
        let is_granted = matches!(reply, Some(Reply::Integer(_)));
        for _ in 0..if is_granted { self.rng.u8(1..6) } else { 0 } {
            ms(self.rng.u64(50..800)).await;
            let violation = if self.rng.bool() {
                let reply = self.call("LOCK.EXTEND", &[owner, lease], !is_shared).await;
                (reply == Some(Reply::Integer(0))).then_some("has lost")
            } else {
                let reply = self.call("LOCK.ACQUIRE", &["rival", "TTL", "1"], false).await;
                matches!(reply, Some(Reply::Integer(_))).then_some("has a second holder beside it on")
            };
            if let Some(violation) = violation.filter(|_| self.run.now_us() < sent_us + CHECKED_US)
                && !self.run.deployed().unseen_moves.borrow().excuses(&self.key, sent_us)
            {
                let mode = if is_shared { "reader" } else { "holder" };
                self.run.fail(format!("the {mode} {owner} {violation} {}", self.key));
            }
        }
        while !self.run.world.is_finished()
            && !matches!(self.call("LOCK.RELEASE", &[owner], is_granted && !is_shared).await, Some(Reply::Integer(_)))
        {
            ms(100).await;
        }
    }

    async fn call(&mut self, name: &str, args: &[&str], keeps_exclusive_lock: bool) -> Option<Reply> {
        let run = &*self.run;
        let key = &self.key[..];
        let node_index = self.rng.usize(..run.node_count);
        let sent_us = run.now_us();
        let command: &Vec<_> = &[name, key].iter().chain(args).map(|word| word.as_bytes().to_vec()).collect();
        let reply = run.connect(node_index)?.call(command).await;
        run.trace_call(node_index, sent_us, command, reply.as_ref());
        let exchange = Exchange { node_index, key, command, sent_us, keeps_exclusive_lock, reply: reply.as_ref() };
        run.deployed().check_reply(run, &exchange);
        reply
    }
}

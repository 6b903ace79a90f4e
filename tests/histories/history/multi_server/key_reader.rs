//! Reads keys directly from the servers, bypassing Lockgate.

use super::{MultiServerUpstream, POLL_INTERVAL, wait_until};
use crate::history::record::Topology;
use lockgate_testkit::{Reply, TIMEOUT, Wire};
use std::sync::atomic::Ordering;

/// Reads keys over one connection per server.
pub struct KeyReader<'a> {
    fleet: &'a MultiServerUpstream,
    wires: Vec<Option<Wire>>,
}

impl<'a> KeyReader<'a> {
    pub fn new(fleet: &'a MultiServerUpstream) -> Self {
        Self { fleet, wires: fleet.server_indexes().map(|_| None).collect() }
    }

    /// Returns the values of `keys`, or `None` while no server is authoritative, as during a failover.
    pub fn values(&mut self, keys: &[String]) -> Option<Vec<Reply>> {
        let fleet = self.fleet;
        let is_clear = || !fleet.is_failing_over.load(Ordering::SeqCst);
        let values: Option<Vec<Reply>> = is_clear().then(|| keys.iter().map(|key| self.value(key)).collect())?;
        values.filter(|_| is_clear())
    }

    fn value(&mut self, key: &str) -> Option<Reply> {
        match self.fleet.topology {
            Topology::Sentinel => self.get(self.fleet.master.load(Ordering::SeqCst), key),
            Topology::Cluster => self.fleet.server_indexes().find_map(|server| self.get(server, key)),
            _ => {
                // A quorum's value is certain if the key is free on all masters, or held on a majority with no other value anywhere.
                let mut held: Vec<Reply> =
                    self.fleet.server_indexes().map(|server| self.get(server, key)).collect::<Option<_>>()?;
                held.retain(|value| *value != Reply::Nil);
                let Some(value) = held.pop() else { return Some(Reply::Nil) };
                (!held.is_empty() && held.iter().all(|other| *other == value)).then_some(value)
            }
        }
    }

    fn get(&mut self, server: usize, key: &str) -> Option<Reply> {
        let mut wire = self.wires[server].take().or_else(|| Wire::try_connect_unix(&self.fleet.sockets[server]))?;
        wire.ask(&["GET", key]);
        let reply = Reply::parse(&wire.try_frame(TIMEOUT).ok()?);
        self.wires[server] = Some(wire);
        (!reply.is_error("")).then_some(reply)
    }
}

impl MultiServerUpstream {
    pub fn get(&self, key: &str) -> Reply {
        wait_until("the key can be read", || KeyReader::new(self).value(key))
    }

    /// Calls the closure for each master with a function that runs commands there, and concatenates the results.
    pub fn on_masters(&self, lists: impl Fn(&mut dyn FnMut(&[&str]) -> Reply) -> Vec<String>) -> Vec<String> {
        std::thread::sleep(POLL_INTERVAL);
        self.masters().into_iter().flat_map(|master| lists(&mut |args| self.run_ok(master, &args.join(" ")))).collect()
    }
}

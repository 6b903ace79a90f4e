//! Reads keys directly from the servers, bypassing Lockgate.

use super::{Fleet, POLL_EVERY, until};
use crate::history::record::Topology;
use lockgate_testkit::{PATIENCE, Reply, Wire};
use std::sync::atomic::Ordering;

/// Reads keys over one connection per server.
pub struct Looker<'a> {
    fleet: &'a Fleet,
    wires: Vec<Option<Wire>>,
}

impl<'a> Looker<'a> {
    pub fn at(fleet: &'a Fleet) -> Self {
        Self { fleet, wires: fleet.all().map(|_| None).collect() }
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
            Topology::Cluster => self.fleet.all().find_map(|server| self.get(server, key)),
            _ => {
                // A quorum's value is certain if the key is free on all masters, or held on a majority with no other value anywhere.
                let mut held: Vec<Reply> =
                    self.fleet.all().map(|server| self.get(server, key)).collect::<Option<_>>()?;
                held.retain(|value| *value != Reply::Nil);
                let Some(value) = held.pop() else { return Some(Reply::Nil) };
                (!held.is_empty() && held.iter().all(|other| *other == value)).then_some(value)
            }
        }
    }

    fn get(&mut self, server: usize, key: &str) -> Option<Reply> {
        let mut wire = self.wires[server].take().or_else(|| Wire::try_connect_unix(&self.fleet.sockets[server]))?;
        wire.ask(&["GET", key]);
        let reply = Reply::parse(&wire.try_frame(PATIENCE).ok()?);
        self.wires[server] = Some(wire);
        (!reply.is_error("")).then_some(reply)
    }
}

impl Fleet {
    pub fn get(&self, key: &str) -> Reply {
        until("the key can be read", || Looker::at(self).value(key))
    }

    /// Calls the closure for each master with a function that runs commands there, and concatenates the results.
    pub fn on_masters(&self, lists: impl Fn(&mut dyn FnMut(&[&str]) -> Reply) -> Vec<String>) -> Vec<String> {
        std::thread::sleep(POLL_EVERY);
        self.masters().into_iter().flat_map(|master| lists(&mut |words| self.must(master, &words.join(" ")))).collect()
    }
}

//! Decides which slots may have lost keys because a server failed while they were moving. The recovery of a master covers only the slots
//! that it owns, and a moving slot has keys on two masters. No I/O.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

use super::slot::Slot;
use lockgate_config::url::Address;

/// A move counts for this long after it was last seen, because the replicas of its masters may not know its outcome yet.
const MOVE_RETENTION: Duration = Duration::from_secs(5);
/// A server that is met this soon after its start may have had an earlier run between two refreshes of the slot map.
const UNSEEN_RESTART_UPTIME_MAX: Duration = Duration::from_secs(10);

/// What is known of the server at one address.
#[derive(Debug, Default)]
struct Server {
    /// `None` until the server has answered. Empty if it denies `INFO`.
    run_id: Option<Vec<u8>>,
    /// It answers as a master.
    is_serving: Option<bool>,
}

#[derive(Debug, Default)]
pub(super) struct SlotMoves {
    servers: HashMap<Address, Server>,
    /// When each server was last seen to give or take each slot.
    parties: HashMap<(Slot, Address), Instant>,
    /// The servers that may have lost writes, and whose moves are yet to be read from all nodes.
    failed: HashSet<Address>,
}

impl SlotMoves {
    /// Records the run of the server at `address`, as read on a new connection.
    pub(super) fn observe_run(&mut self, address: &Address, run_id: &[u8], uptime: Option<Duration>) {
        let known = self.servers.entry(address.clone()).or_default().run_id.replace(run_id.to_vec());
        let is_young = uptime.is_some_and(|uptime| uptime < UNSEEN_RESTART_UPTIME_MAX);
        if known.map_or(is_young, |known| known != run_id) {
            self.mark_failed(address);
        }
    }

    pub(super) fn observe_role(&mut self, address: &Address, is_serving: bool) {
        let was_serving = self.servers.entry(address.clone()).or_default().is_serving.replace(is_serving);
        if was_serving == Some(true) && !is_serving {
            self.mark_failed(address);
        }
    }

    pub(super) fn mark_failed(&mut self, address: &Address) {
        self.failed.insert(address.clone());
    }

    /// Records that the server at `address` gives or takes `slot`.
    pub(super) fn observe_move(&mut self, slot: Slot, address: &Address, now: Instant) {
        let is_new = self.parties.insert((slot, address.clone()), now).is_none();
        if is_new && self.servers.get(address).is_some_and(|server| server.is_serving == Some(false)) {
            self.mark_failed(address);
        }
    }

    /// Returns the moving slots of the servers that have failed since the last call. Call it after all nodes were asked for their moves.
    pub(super) fn take_lost_slots(&mut self, now: Instant) -> BTreeSet<Slot> {
        let failed = std::mem::take(&mut self.failed);
        let lost = self.parties.keys().filter(|(_, address)| failed.contains(address)).map(|(slot, _)| *slot).collect();
        self.parties.retain(|_, seen_at| now - *seen_at < MOVE_RETENTION);
        lost
    }

    pub(super) fn retain_servers(&mut self, addresses: &[Address]) {
        self.servers.retain(|address, _| addresses.contains(address));
    }

    pub(super) fn has_met(&self, address: &Address) -> bool {
        self.servers.contains_key(address)
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failed.is_empty()
    }

    pub(super) fn has_moves(&self) -> bool {
        !self.parties.is_empty()
    }

    /// Whether any slot that was lost before this run of a server began has been reported.
    pub(super) fn is_run_known(&self, run_id: &[u8]) -> bool {
        self.servers.iter().any(|(address, server)| {
            server.run_id.as_ref().is_some_and(|known| known == run_id || known.is_empty())
                && !self.failed.contains(address)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Option<Duration> = Some(Duration::from_secs(3600));

    fn importer() -> Address {
        Address::Tcp { host: "importer".into(), port: 1 }
    }

    fn moving(slot: Slot, now: Instant) -> SlotMoves {
        let mut moves = SlotMoves::default();
        moves.observe_run(&importer(), b"first", OLD);
        moves.observe_role(&importer(), true);
        moves.observe_move(slot, &importer(), now);
        assert!(moves.take_lost_slots(now).is_empty());
        moves
    }

    #[test]
    fn a_new_run_is_unknown_until_its_moving_slots_are_reported() {
        let slot = Slot::for_key(b"a");
        let mut moves = moving(slot, Instant::now());
        assert!(!moves.is_run_known(b"second"));
        moves.observe_run(&importer(), b"second", OLD);
        assert!(!moves.is_run_known(b"second"));
        assert_eq!(moves.take_lost_slots(Instant::now()), [slot].into());
        assert!(moves.is_run_known(b"second"));
    }

    #[test]
    fn a_server_that_stays_down_loses_its_slots_once() {
        let slot = Slot::for_key(b"a");
        let now = Instant::now();
        let mut moves = moving(slot, now);
        for expected in [1, 0] {
            moves.observe_role(&importer(), false);
            moves.observe_move(slot, &importer(), now);
            assert_eq!(moves.take_lost_slots(now).len(), expected);
        }
    }

    #[test]
    fn a_move_that_ended_long_ago_is_forgotten() {
        let now = Instant::now();
        let mut moves = moving(Slot::for_key(b"a"), now);
        moves.take_lost_slots(now + MOVE_RETENTION);
        moves.observe_role(&importer(), false);
        assert!(moves.take_lost_slots(now + MOVE_RETENTION).is_empty());
    }
}

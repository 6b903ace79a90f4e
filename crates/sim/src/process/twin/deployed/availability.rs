//! Decides which calls may fail. A failover or a cut link excuses all slots, a move that stalls only its own, and a healthy move none.

use std::collections::BTreeMap;

use super::Exchange;
use crate::process::connection::Reply;
use crate::redis::cluster_view::slot_of;

/// After every node has granted a lock again, its other links are back within this time.
const RECONNECT_US: u64 = 1_200_000;
/// The errors that a call earns by what it asks.
const OWN_ERRORS: [&str; 4] = ["ERR value is not", "ERR hash value", "WRONGTYPE", "FENCED"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    Everywhere,
    /// Keys of this slot are lost or on two masters.
    Slot(usize),
    /// The move of this slot stalls.
    Stall(usize),
    /// This slot moves, which may abort the transaction of `LOCK.GUARD`.
    Move(usize),
}

#[derive(Debug, Default)]
pub struct Availability {
    until_us: BTreeMap<Disturbance, u64>,
}

/// What has gone wrong, unless the call was served.
pub fn failure(reply: Option<&Reply>) -> Option<&str> {
    match reply {
        None => Some("the connection is closed"),
        Some(Reply::Error(line)) if !OWN_ERRORS.iter().any(|own| line.starts_with(own)) => Some(line),
        Some(_) => None,
    }
}

impl Availability {
    pub fn begin(&mut self, disturbance: Disturbance) {
        self.until_us.insert(disturbance, u64::MAX);
    }

    pub fn end_disturbances(&mut self, now_us: u64) {
        self.until_us.values_mut().for_each(|until_us| *until_us = (now_us + RECONNECT_US).min(*until_us));
    }

    /// From when nothing is excused any more, once the disturbances have ended.
    pub fn calm_from_us(&self) -> u64 {
        self.until_us.values().copied().max().unwrap_or(0)
    }

    pub fn may_fail(&self, exchange: &Exchange<'_>) -> bool {
        let slot = slot_of(exchange.key.as_bytes());
        let mut disturbances = self.until_us.iter().filter(|(_, until_us)| exchange.sent_us <= **until_us);
        disturbances.any(|(disturbance, _)| match *disturbance {
            Disturbance::Everywhere => true,
            Disturbance::Slot(disturbed) => disturbed == slot,
            Disturbance::Stall(stalled) => stalled == slot && !exchange.keeps_exclusive_lock,
            Disturbance::Move(moving) => moving == slot && exchange.command[0] == b"LOCK.GUARD",
        })
    }
}

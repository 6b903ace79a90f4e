//! Notices in time that a master has been replaced, whatever state the open links are in.
//!
//! A recovery waits only `failover.grace` for a node. Its links may have gone silent without closing, or may still lead to the former
//! master, and the timeouts and backoffs that would end them can be much longer.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::ServerLinks;
use super::settings::RejoinTiming;
use crate::connect::HandshakeMode;
use crate::epoch::MasterIdentity;
use crate::wire::command_bytes;

/// How often a master that is down is tried at most.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);

impl ServerLinks {
    /// Checks this master regularly while `is_needed`, and reports its epoch to the gate. Returns once it is a former master.
    pub async fn check_master_regularly(self: &Rc<Self>, is_needed: impl Fn() -> bool, has_peers: impl Fn() -> bool) {
        let timing = self.settings().rejoin.unwrap_or(RejoinTiming::RECONNECT_ONLY);
        let mut checked_at = Instant::now();
        loop {
            let pause = if self.is_available() { timing.attempt_interval } else { RECONNECT_INTERVAL };
            sleep(pause.min(timing.attempt_interval)).await;
            if self.is_former() {
                return;
            }
            if !is_needed() {
                checked_at = Instant::now();
            } else if !self.is_available() || checked_at.elapsed() >= timing.check_interval {
                checked_at = Instant::now();
                tokio::select! {
                    biased;
                    () = self.check_master(timing, has_peers()) => {}
                    () = self.keep_asking_for_the_master(timing) => {}
                }
            }
        }
    }

    async fn check_master(self: &Rc<Self>, timing: RejoinTiming, has_peers: bool) {
        // Sentinels and cluster nodes report a new master, so only a fixed address can hide one behind a link that answers.
        let is_discovered = self.settings().follows_master || self.connector.context.cluster.is_some();
        // New connections would burden a slow server further, which is worth it only if a peer may be waiting.
        let patience = self.server_health().adaptive_timeout(timing.attempt_interval);
        let is_slow = patience >= timing.check_interval;
        if (is_discovered || (is_slow && !has_peers)) && self.is_available() {
            let ping = self.call_as_service(self.url_db(), &command_bytes(&[b"PING"]));
            if matches!(timeout(patience, ping).await, Ok(Ok(_))) {
                return;
            }
        }
        if let Some((gate, identity)) = self.epoch_gate().zip(self.identify_on_new_connection().await) {
            gate.observe(&self.endpoint().address, identity);
        }
    }

    async fn identify_on_new_connection(&self) -> Option<MasterIdentity> {
        let key = self.connector.service_link_key();
        // A failure is not recorded while the open links work. A full server or an expired password would otherwise take them out of use.
        let connected = match self.is_available() {
            true => self.connector.connect(HandshakeMode::Full, &key, self.connector.silence_timeout()).await,
            false => self.reachability.connect(&key).await,
        };
        Some(connected.ok()?.identity).filter(|identity| *identity != MasterIdentity::default())
    }

    /// Has the Sentinels or cluster nodes asked for as long as a check gets no answer.
    async fn keep_asking_for_the_master(&self, timing: RejoinTiming) {
        sleep(self.server_health().adaptive_timeout(timing.attempt_interval)).await;
        loop {
            self.report_possible_failover();
            sleep(timing.attempt_interval).await;
        }
    }
}

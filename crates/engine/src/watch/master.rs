//! Detects that the master has changed, and keeps fences above all that were issued before.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::frame::Value;
use lockgate_store::{ErrorKind, Store, companion, replication_id};
use lockgate_upstream::incompatibility::Incompatibility;
use lockgate_upstream::links::Links;

use super::link::{Link, ReplyKind};
use crate::clock::Clock;
use crate::health::{Compatibility, CompatibilityCheck, UpstreamHealth};
use crate::peers::{Membership, parse_number};
use crate::shared::Shared;

/// Follows the role and the replication history of the connected server.
pub struct MasterDetection {
    /// The run ID of the connected server.
    run_id: Option<Rc<[u8]>>,
    checked_at: MonotonicTime,
    is_identified: bool,
    /// The master could change unnoticed, so every heartbeat checks it.
    is_unverified: bool,
    has_warned: bool,
    clock: Clock,
    store: Arc<Store>,
    compatibility: Arc<Compatibility>,
    membership: Arc<Membership>,
    upstream_health: Arc<UpstreamHealth>,
}

impl MasterDetection {
    pub fn new(shared: &Shared, upstream_health: Arc<UpstreamHealth>) -> Self {
        let Shared { clock, store, compatibility, membership, .. } = shared.clone();
        MasterDetection {
            run_id: None,
            checked_at: MonotonicTime::default(),
            is_identified: false,
            is_unverified: true,
            has_warned: false,
            clock,
            store,
            compatibility,
            membership,
            upstream_health,
        }
    }

    /// Starts over on a new link.
    pub fn on_connected(&mut self, link: &mut Link, run_id: Option<Rc<[u8]>>) {
        (self.run_id, self.is_identified, self.is_unverified) = (run_id, false, true);
        // Fences may be ahead of the clock, and must continue above those that other nodes issued.
        link.send(&[b"GET", companion::FENCE_COUNTER_KEY], ReplyKind::Counter);
    }

    /// Sends `INFO replication`. The reply also serves as a ping, and proves that all earlier node messages have been read.
    pub fn check(&mut self, link: &mut Link) {
        self.checked_at = self.clock.now();
        self.upstream_health.health().record_probe_sent(self.checked_at);
        link.send(&[b"INFO", b"replication"], ReplyKind::Replication { sent_at: self.checked_at });
    }

    /// Like [`Self::check`], and reads the server's clock even if its replication history is known.
    pub fn identify(&mut self, link: &mut Link) {
        self.is_identified = false;
        self.check(link);
    }

    pub fn checked_at(&self) -> MonotonicTime {
        self.checked_at
    }

    pub fn is_unverified(&self) -> bool {
        self.is_unverified
    }

    pub fn mark_unverified(&mut self) {
        self.is_unverified = true;
    }

    pub fn on_replication_info(&mut self, link: &mut Link, links: &Rc<Links>, reply: Option<&Value<'_>>) {
        let text = reply.and_then(Value::as_bytes);
        if text.is_none() && !std::mem::replace(&mut self.has_warned, true) {
            let line = reply.and_then(Value::as_error).unwrap_or_default();
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "INFO replication was refused; a failover is detected only when the link to the old master breaks"
            );
        }
        // A replica can be promoted while the link stays open. A server that denies `INFO` is not checked repeatedly.
        let is_master =
            text.is_some_and(|text| text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"role:master")));
        if let Some(text) = text {
            let incompatibility = Incompatibility::from_replication_info(text);
            if incompatibility.is_some() {
                links.on_replica_role(self.run_id.clone());
            }
            self.compatibility.record(CompatibilityCheck::Role, incompatibility);
        }
        let is_refused = reply.and_then(Value::as_error).is_some_and(|line| ErrorKind::of(line).is_noperm());
        self.is_unverified = !is_master && !is_refused;
        let replication_history = text.and_then(replication_id);
        if !self.is_identified || !self.store.fences().is_known_replication_id(replication_history) {
            self.is_identified = true;
            link.send(&[b"TIME"], ReplyKind::Time { replication_history: replication_history.map(<[u8]>::to_vec) });
        }
    }

    pub fn on_time_reply(&self, reply: Option<&Value<'_>>, replication_history: Option<&[u8]>) {
        if let Some(time_us) = reply.and_then(time_us) {
            self.store.fences().observe_upstream_time(time_us);
        }
        self.store.fences().observe_replication_id(replication_history, self.store.fences().upstream_now_us());
    }

    pub fn on_counter_reply(&self, reply: Option<&Value<'_>>) {
        if let Some(fence) = reply.and_then(Value::as_bytes).and_then(parse_number) {
            self.store.fences().observe_fence(fence, self.store.fences().upstream_now_us());
        }
    }

    /// Continues above the peers' fences, in case this node started after a failover or noticed it later.
    pub fn adopt_peer_fences(&self) {
        let offset_us = self.membership.roster().max_fence_offset_us();
        self.store.fences().observe_fence_offset(offset_us, self.store.fences().upstream_now_us());
        if !injected_bug("ignore-peer-fences") {
            let fence = self.membership.roster().max_fence();
            self.store.fences().observe_fence(fence, self.store.fences().upstream_now_us());
        }
    }
}

/// Parses a `TIME` reply as Unix time in µs.
fn time_us(reply: &Value<'_>) -> Option<u64> {
    let [seconds, micros] = reply.as_array()? else { return None };
    let [seconds, micros] = [seconds, micros].map(|part| u64::try_from(part.as_integer()?).ok());
    seconds?.checked_mul(1_000_000)?.checked_add(micros?)
}

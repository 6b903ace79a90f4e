//! The Sentinel events that tell a subscriber that the master or the replicas have changed.

use super::SubscriptionKind;
use super::glob;
use super::replication::{AdvertisedAddress, AdvertisedNode, ReplicationView};
use crate::protocol::frame;
use lockgate_core::domain::Resp;

const SWITCH_MASTER: &str = "+switch-master";
const REPLICA_ADDED: &str = "+slave";
const REPLICA_DOWN: &str = "+sdown";

/// Subscriptions beyond these limits get no events.
const SUBSCRIPTIONS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;

pub struct SentinelEvent {
    channel: &'static str,
    message: String,
}

/// The events for the master called `name`, when a client's view changes from `old` to `new`.
pub fn events_between(old: &ReplicationView, new: &ReplicationView, name: &str) -> Vec<SentinelEvent> {
    let words = |address: &AdvertisedAddress| format!("{} {}", address.host, address.port);
    let master = words(&new.master.address);
    let has = |nodes: &[AdvertisedNode], address| nodes.iter().any(|node| node.address == address);
    let about_replica = |channel, AdvertisedNode { address, .. }: &AdvertisedNode| SentinelEvent {
        channel,
        message: format!("slave {}:{} {} @ {name} {master}", address.host, address.port, words(address)),
    };
    let switch = (old.master.address != new.master.address).then(|| SentinelEvent {
        channel: SWITCH_MASTER,
        message: format!("{name} {} {master}", words(&old.master.address)),
    });
    let added = new.replicas.iter().filter(|node| !has(&old.replicas, node.address.clone()));
    let down = old
        .replicas
        .iter()
        .filter(|node| node.address != new.master.address && !has(&new.replicas, node.address.clone()));
    switch
        .into_iter()
        .chain(added.map(|node| about_replica(REPLICA_ADDED, node)))
        .chain(down.map(|node| about_replica(REPLICA_DOWN, node)))
        .collect()
}

/// Whether a subscription to `name` receives any event that Lockgate sends.
pub fn receives_events(kind: SubscriptionKind, name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX
        && [SWITCH_MASTER, REPLICA_ADDED, REPLICA_DOWN].iter().any(|channel| receives(kind, name, channel))
}

fn receives(kind: SubscriptionKind, name: &[u8], channel: &str) -> bool {
    match kind {
        SubscriptionKind::Channel => name == channel.as_bytes(),
        SubscriptionKind::Pattern => glob::matches(name, channel.as_bytes()),
        SubscriptionKind::Shard => false,
    }
}

/// One connection's subscriptions to Sentinel events.
#[derive(Default)]
pub struct EventSubscriptions(Vec<(SubscriptionKind, Vec<u8>)>);

impl EventSubscriptions {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn names(&self, kind: SubscriptionKind) -> impl Iterator<Item = &[u8]> {
        self.0.iter().filter(move |(known, _)| *known == kind).map(|(_, name)| name.as_slice())
    }

    pub fn add(&mut self, kind: SubscriptionKind, name: &[u8]) {
        self.remove(kind, name);
        if self.0.len() < SUBSCRIPTIONS_MAX && name.len() <= NAME_BYTES_MAX {
            self.0.push((kind, name.to_vec()));
        }
    }

    pub fn remove(&mut self, kind: SubscriptionKind, name: &[u8]) {
        self.0.retain(|known| known.0 != kind || known.1 != name);
    }

    pub fn remove_all(&mut self, kind: SubscriptionKind) {
        self.0.retain(|(known, _)| *known != kind);
    }

    /// Appends a message for each subscription that receives `event`.
    pub fn write_messages(&self, event: &SentinelEvent, resp: Resp, out: &mut Vec<u8>) {
        for (kind, name) in self.0.iter().filter(|(kind, name)| receives(*kind, name, event.channel)) {
            if *kind == SubscriptionKind::Pattern {
                write_pubsub_header(b"pmessage", 3, resp, out);
                frame::bulk(name, out);
            } else {
                write_pubsub_header(b"message", 2, resp, out);
            }
            frame::bulk(event.channel, out);
            frame::bulk(&event.message, out);
        }
    }
}

/// Starts a pub/sub frame in which `arg_count` elements follow `kind`.
pub fn write_pubsub_header(kind: &[u8], arg_count: usize, resp: Resp, out: &mut Vec<u8>) {
    let marker = if resp == Resp::V3 { '>' } else { '*' };
    out.extend_from_slice(format!("{marker}{}\r\n", arg_count + 1).as_bytes());
    frame::bulk(kind, out);
}

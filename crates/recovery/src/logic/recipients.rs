//! Tracks what each peer has of this node's copies. A peer has a record only once it has answered for it, and one that lacks any gets all of
//! them again. That serves a new, a restarted and a deaf peer alike.

use std::collections::BTreeMap;
use std::sync::Arc;

/// One stay of a node as a peer: its ID and its [arrival](lockgate_node::peers::Peer::arrival).
pub type Stay = (Arc<str>, u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// It has left a message unanswered, so no lease waits for it until it answers one.
    Silent,
    /// It lacks records, and leases wait for it.
    Behind,
    /// It has every record that was sent.
    Complete,
}

#[derive(Debug)]
struct Recipient {
    standing: Standing,
    /// How many messages it has left unanswered.
    missed_count: u64,
    /// The subscriptions of both nodes. A silence under earlier ones says nothing about the peer.
    subscription_ids: [u64; 2],
}

#[derive(Debug, Default)]
pub struct Recipients(BTreeMap<Stay, Recipient>);

impl Recipients {
    /// Replaces the peers, each given with its subscription and this node's. Returns the new ones.
    pub fn update(&mut self, peers: impl Iterator<Item = (Stay, [u64; 2])>) -> Vec<Stay> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut arrived = Vec::new();
        for (stay, subscription_ids) in peers {
            let mut recipient = earlier.remove(&stay).unwrap_or_else(|| {
                arrived.push(stay.clone());
                Recipient { standing: Standing::Behind, missed_count: 0, subscription_ids }
            });
            let has_reconnected =
                std::mem::replace(&mut recipient.subscription_ids, subscription_ids) != subscription_ids;
            if has_reconnected && recipient.standing == Standing::Silent {
                recipient.standing = Standing::Behind;
            }
            self.0.insert(stay, recipient);
        }
        arrived
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn contains(&self, stay: &Stay) -> bool {
        self.0.contains_key(stay)
    }

    pub fn is_any_complete(&self) -> bool {
        self.0.values().any(|recipient| recipient.standing == Standing::Complete)
    }

    pub fn is_complete(&self, stay: &Stay) -> bool {
        self.0.get(stay).is_some_and(|recipient| recipient.standing == Standing::Complete)
    }

    /// The peers that have to answer the next message.
    pub fn awaited(&self) -> Vec<Stay> {
        self.0
            .iter()
            .filter(|(_, recipient)| recipient.standing != Standing::Silent)
            .map(|(stay, _)| stay.clone())
            .collect()
    }

    pub fn on_unanswered(&mut self, stay: &Stay) {
        if let Some(recipient) = self.0.get_mut(stay) {
            recipient.standing = Standing::Silent;
            recipient.missed_count += 1;
        }
    }

    /// Call it before all records are collected for a peer that answers. Returns what [`Self::finish_catch_up`] needs.
    pub fn begin_catch_up(&mut self, stay: &Stay) -> Option<u64> {
        let recipient = self.0.get_mut(stay)?;
        recipient.standing = Standing::Behind;
        Some(recipient.missed_count)
    }

    /// Records that the peer has answered for all those records. It is complete unless it has missed a later one meanwhile.
    pub fn finish_catch_up(&mut self, stay: &Stay, missed_count: u64) {
        if let Some(recipient) = self.0.get_mut(stay).filter(|recipient| recipient.missed_count == missed_count) {
            recipient.standing = Standing::Complete;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_complete_only_if_it_has_missed_nothing_since_its_catch_up_began() {
        let peer: Stay = ("b".into(), 1);
        let mut recipients = Recipients::default();
        assert_eq!(recipients.update([(peer.clone(), [1, 1])].into_iter()), std::slice::from_ref(&peer));
        let begun = recipients.begin_catch_up(&peer).unwrap();
        recipients.on_unanswered(&peer);
        assert_eq!(recipients.awaited(), []);
        assert_eq!(recipients.update([(peer.clone(), [2, 1])].into_iter()), []);
        assert_eq!(recipients.awaited(), std::slice::from_ref(&peer), "it has reconnected");
        recipients.finish_catch_up(&peer, begun);
        assert!(!recipients.is_any_complete());
        let begun = recipients.begin_catch_up(&peer).unwrap();
        recipients.finish_catch_up(&peer, begun);
        assert!(recipients.is_complete(&peer));
        recipients.update([(("b".into(), 2), [2, 1])].into_iter());
        assert!(!recipients.is_any_complete(), "it has restarted, or was taken for dead");
    }
}

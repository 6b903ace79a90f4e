//! Batches this node's introductions into few messages. No I/O.
//!
//! After a failover all nodes subscribe again, and each needs an introduction from every other. One message for each would grow with the
//! square of the nodes. So the first introduction is sent at once, and later ones wait for a growing delay and share one heartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;

use super::presence::PeerIntroduction;
use super::roster::PEERS_MAX;

const DELAY_MIN_MS: u64 = 5;
const DELAY_MAX_MS: u64 = 500;
const DELAY_GROWTH: u64 = 4;

/// The introductions that wait to be sent.
#[derive(Debug, Default)]
pub struct PendingIntroductions {
    /// By the recipient's ID and run ID. At most `PEERS_MAX`.
    waiting: BTreeMap<(Arc<str>, u64), PeerIntroduction>,
    last_sent_at: MonotonicTime,
    /// The least time from `last_sent_at` to the next message.
    delay_ms: u64,
}

impl PendingIntroductions {
    pub fn add(&mut self, introduction: PeerIntroduction) {
        let key = (introduction.recipient.clone(), introduction.run_id);
        // A replayed announcement must not replace the present one.
        let has_room = match self.waiting.get(&key) {
            Some(earlier) => earlier.subscription_id <= introduction.subscription_id,
            None => self.waiting.len() < PEERS_MAX,
        };
        if has_room {
            self.waiting.insert(key, introduction);
        }
    }

    /// Whether an introduction waits for the node `id`, or for any node if that is `None`.
    pub fn has_recipient(&self, id: Option<&str>) -> bool {
        self.waiting.keys().any(|(recipient, _)| id.is_none_or(|id| **recipient == *id))
    }

    pub fn due_at(&self) -> Option<MonotonicTime> {
        (!self.waiting.is_empty()).then(|| self.last_sent_at.plus_ms(self.delay_ms))
    }

    /// Returns all introductions, which the caller sends in one message.
    pub fn take(&mut self, now: MonotonicTime) -> Vec<PeerIntroduction> {
        if !self.waiting.is_empty() {
            let was_quiet = self.last_sent_at.plus_ms(2 * DELAY_MAX_MS) <= now;
            let delay_ms = if was_quiet { 0 } else { self.delay_ms * DELAY_GROWTH };
            self.delay_ms = delay_ms.clamp(DELAY_MIN_MS, DELAY_MAX_MS);
            self.last_sent_at = now;
        }
        std::mem::take(&mut self.waiting).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn introduction(node: u64, subscription_id: u64) -> PeerIntroduction {
        let recipient = format!("n{node}").into();
        PeerIntroduction { recipient, run_id: 1, subscription_id, knows_recipient: false, can_be_batched: true }
    }

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    #[test]
    fn the_first_introduction_is_due_at_once_and_later_ones_share_few_messages() {
        for gap_ms in [0, 1, 10, 40] {
            let mut pending = PendingIntroductions::default();
            let mut sent = Vec::new();
            for ms in 0..3000 {
                (0..48).filter(|node| node * gap_ms == ms).for_each(|node| pending.add(introduction(node, 1)));
                if pending.due_at().is_some_and(|due_at| due_at <= at(ms)) {
                    sent.push((ms, pending.take(at(ms)).len()));
                }
            }
            assert!(sent[0].0 == 0 && sent.len() <= 8, "{sent:?}");
            assert_eq!(sent.iter().map(|(_, count)| count).sum::<usize>(), 48);
            pending.add(introduction(0, 2));
            pending.take(at(4000));
            pending.add(introduction(1, 2));
            assert_eq!(pending.due_at(), Some(at(4000 + DELAY_MIN_MS)), "the delay starts again after a pause");
        }
    }

    #[test]
    fn an_earlier_subscription_does_not_replace_a_later_one() {
        let mut pending = PendingIntroductions::default();
        [1, 3, 2].into_iter().for_each(|subscription_id| pending.add(introduction(0, subscription_id)));
        assert_eq!(pending.take(at(0)), [introduction(0, 3)]);
    }
}

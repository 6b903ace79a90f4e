//! What this node has yet to tell its peers about the holds that they have granted. Without that, the granting node would count such a hold
//! once more when its first lease ends.

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::{HoldNotice, OrEmpty};
use parking_lot::Mutex;

use super::unreleased::{ForeignChange, ForeignEffect};

/// Further notices are dropped until these have been sent.
const QUEUED_BYTES_MAX: usize = 8 << 20;
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Besides the name of the key.
const NOTICE_BYTES: usize = 80;

#[derive(Debug, Default)]
struct Queue {
    changes: Vec<(LockKey, ForeignChange)>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct HoldNotices(Mutex<Queue>);

impl HoldNotices {
    pub fn push(&self, key: &LockKey, change: ForeignChange) {
        let mut queue = self.0.lock();
        if queue.bytes < QUEUED_BYTES_MAX {
            queue.bytes += NOTICE_BYTES + key.name.len();
            queue.changes.push((key.clone(), change));
        }
    }

    /// All notices in their order, divided into messages.
    pub fn take(&self, now: MonotonicTime) -> Vec<Vec<HoldNotice>> {
        let mut messages = Vec::new();
        let mut message = Vec::new();
        let mut message_bytes = 0;
        let changes = std::mem::take(&mut *self.0.lock()).changes;
        for (key, ForeignChange { id, at, effect }) in changes {
            if message_bytes >= MESSAGE_BYTES_MAX {
                messages.push(std::mem::take(&mut message));
                message_bytes = 0;
            }
            message_bytes += NOTICE_BYTES + key.name.len();
            let (lease_ms, is_counted) = match effect {
                ForeignEffect::Extended { lease_ms } => (Some(lease_ms), false),
                ForeignEffect::Ended { is_counted } => (None, is_counted),
            };
            let hold = id.map_or(0, |id| id.0);
            let ago_us = now.micros_since(at);
            message.push(HoldNotice { key, hold, ago_us, lease_ms: OrEmpty(lease_ms), is_counted });
        }
        messages.extend((!message.is_empty()).then_some(message));
        messages
    }
}

pub(super) fn to_change(notice: &HoldNotice, now: MonotonicTime) -> ForeignChange {
    let ended = ForeignEffect::Ended { is_counted: notice.is_counted };
    ForeignChange {
        id: HoldId::from_number(notice.hold),
        at: MonotonicTime(now.0.saturating_sub(notice.ago_us)),
        effect: notice.lease_ms.0.map_or(ended, |lease_ms| ForeignEffect::Extended { lease_ms }),
    }
}

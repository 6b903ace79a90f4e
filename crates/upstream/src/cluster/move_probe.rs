//! Finds out whether the owner of a slot is still moving it.
//!
//! Suppose that a lock's key has moved, and an operator then gives up the move. The owner finds the key absent and would grant the lock
//! again, and nothing in its reply shows the problem. The probe does: the owner answers `ASK` for a key that never exists, but only while
//! the move lasts.

use std::sync::Arc;

use super::slot::Slot;
use super::state::ClusterState;
use crate::link::{ReplyLoss, ReplySink};
use crate::wire::command_bytes;
use lockgate_config::url::Address;

pub(crate) struct MoveProbe {
    pub state: Arc<ClusterState>,
    pub slot: Slot,
    pub owner: Address,
}

impl MoveProbe {
    pub fn request(&self) -> Vec<u8> {
        command_bytes(&[b"EXISTS", &self.slot.absent_key()])
    }

    /// Closes the slot, and returns `true`, if `reply` shows that the move is over.
    pub fn on_reply(&self, reply: &[u8]) -> bool {
        let has_ended = reply.starts_with(b":");
        if has_ended {
            self.state.slots.update(|table| table.record_missing_ask(self.slot.number(), &self.owner));
            self.state.request_refresh();
        }
        has_ended
    }
}

/// Handles the reply to a probe that directly precedes a command on a lock. If the move is over, that command has already run on the owner,
/// so its reply must not count.
impl ReplySink for MoveProbe {
    fn deliver(&self, bytes: &[u8], _completed: u32) {
        // The rest of a redirect can begin with the colon of its address.
        if matches!(bytes, b":0\r\n" | b":0\r" | b":0" | b":") && self.on_reply(bytes) {
            self.state.slots.update(|table| table.end_writes(&[self.slot.number()].into_iter().collect()));
        }
    }

    fn on_replies_lost(&self, _replies: u32, _is_partial: bool, _why: &ReplyLoss) {}
}

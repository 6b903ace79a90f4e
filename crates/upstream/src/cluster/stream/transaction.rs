//! Sends the commands of a transaction as one request, so that a redirect resends them together.

use std::rc::Rc;

use super::ClusterStream;
use super::queue::{Framing, PendingCommand, ReplyState};
use crate::cluster::slot::Slot;
use crate::link::ReplySink;

/// Whether the client has the replies to a transaction's `MULTI` and queued commands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RepliesBeforeExec {
    Sent,
    Owed,
}

impl ClusterStream {
    /// Sends the commands from `MULTI` to `EXEC` to the master of `slot`.
    pub fn send_transaction(
        self: &Rc<Self>,
        commands: &[u8],
        slot: Option<Slot>,
        (framing, earlier): (Framing, RepliesBeforeExec),
        sink: &Rc<dyn ReplySink>,
    ) {
        self.add_batch(commands, sink, framing, |state| {
            for index in (0..framing.discarded_replies).filter(|_| earlier == RepliesBeforeExec::Owed) {
                let reply_state = ReplyState::BeforeExec(if index == 0 { b"+OK\r\n" } else { b"+QUEUED\r\n" });
                state.queue.push(PendingCommand { request_range: 0..0, slot: None, reply_state });
            }
            let command_seq = state.queue.next_seq();
            state.queue.push(PendingCommand {
                request_range: 0..commands.len(),
                slot,
                reply_state: ReplyState::Pending,
            });
            if state.try_take_turn(&self.cluster.upstream_info().acl_catalog, command_seq, false) {
                self.send_command(state, command_seq);
            }
        });
    }
}

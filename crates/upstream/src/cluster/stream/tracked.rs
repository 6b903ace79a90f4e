//! What `CLIENT TRACKING` needs from a stream: commands and replies outside the usual batches, and links to all masters.

use std::rc::Rc;

use super::dispatch::Checks;
use super::queue::{Framing, PendingCommand, ReplyState, SendOptions};
use super::{ClusterStream, StreamState};
use crate::link::ReplySink;

impl ClusterStream {
    /// Sends one command whose keys the node must not track.
    pub fn send_untracked(self: &Rc<Self>, command: &[u8], sink: &Rc<dyn ReplySink>) {
        let framing = Framing { is_untracked: true, discarded_replies: 0 };
        self.add_batch(command, sink, framing, |state| self.dispatch(state, command, Checks::Always));
    }

    /// Delivers `reply` after the pending replies.
    pub fn queue_reply(self: &Rc<Self>, reply: &[u8], sink: &Rc<dyn ReplySink>) {
        let entry =
            PendingCommand { request_range: 0..0, slot: None, reply_state: ReplyState::Complete(reply.to_vec()) };
        self.add_batch(&[], sink, Framing::default(), |state| state.queue.push(entry));
    }

    pub(super) fn add_batch(
        self: &Rc<Self>,
        requests: &[u8],
        sink: &Rc<dyn ReplySink>,
        framing: Framing,
        add_commands: impl FnOnce(&mut StreamState),
    ) {
        self.update_and_flush(|state| {
            self.update_routes(state);
            let start = state.queue.next_seq();
            state.queue.begin_batch(requests, sink.clone(), SendOptions::default(), None);
            state.queue.set_last_framing(framing);
            add_commands(state);
            state.queue.end_batch(start);
        });
    }

    /// Invalidates all keys after the pending replies, which may have values from a former master of their slot.
    pub fn invalidate_all_after_pending(self: &Rc<Self>) {
        self.update_and_flush(|state| {
            if state.queue.len() > 0 {
                state.invalidations.add(state.queue.next_seq() - 1, None);
            }
        });
    }

    /// Opens the missing links to the masters. Returns whether every master has answered the setup command on its link.
    pub fn connect_to_masters(self: &Rc<Self>) -> bool {
        self.update_and_flush(|state| {
            self.update_routes(state);
            let mut is_complete = true;
            for node in self.cluster.known_masters() {
                let at = self.pipeline_for_node(state, node);
                let pipeline = &mut state.pipelines[at];
                is_complete &=
                    pipeline.ensure_link(self.dedicated_links.as_ref()).is_ok() && !pipeline.is_setup_pending;
            }
            is_complete
        })
    }
}

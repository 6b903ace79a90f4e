//! Keeps one upstream reply from the client until the replies right behind it on its link have shown whether it counts.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;

use super::output::ClientOutput;
use super::reply_order::ReplySlot;
use lockgate_upstream::link::{ReplyLoss, ReplySink};

/// A longer reply is passed on as it arrives, unless it has a slot. Those of lock libraries are a few bytes.
const WITHHELD_BYTES_MAX: usize = 4096;

pub struct WithheldReply {
    output: Rc<ClientOutput>,
    /// The reply's place in the output, if later replies can arrive before it is settled.
    slot: Option<ReplySlot>,
    /// `None` once the reply is being passed on.
    bytes: RefCell<Option<Vec<u8>>>,
    is_complete: Cell<bool>,
    is_error: Cell<bool>,
    /// The link has finished its deliveries to this sink, and will not flush it again.
    was_flushed: Cell<bool>,
}

impl WithheldReply {
    pub fn new(output: Rc<ClientOutput>, slot: Option<ReplySlot>) -> WithheldReply {
        let (is_complete, is_error, was_flushed) = Default::default();
        WithheldReply { output, slot, bytes: RefCell::new(Some(Vec::new())), is_complete, is_error, was_flushed }
    }

    /// The reply, unless it is an error, is long or has not arrived.
    pub fn success(&self) -> Option<Vec<u8>> {
        let is_success = self.is_complete.get() && !self.is_error.get();
        self.bytes.borrow().as_ref().filter(|reply| is_success && reply.len() <= WITHHELD_BYTES_MAX).cloned()
    }

    /// Passes the reply on, or reports `loss` in its place. An error reply acknowledges nothing, so it is always passed on.
    pub fn settle(&self, loss: Option<ReplyLoss>) {
        let Some(reply) = self.bytes.take().filter(|_| self.is_complete.get()) else { return };
        match (loss.filter(|_| !self.is_error.get()), self.slot) {
            (Some(loss), Some(slot)) => self.output.fail_reply_slot(slot, &loss),
            (Some(loss), None) => self.output.on_replies_lost(1, false, &loss),
            (None, Some(slot)) => self.output.fill_reply_slot(slot, &reply),
            (None, None) => self.output.deliver(&reply, 1),
        }
        if self.was_flushed.get() {
            self.output.flush();
        }
    }
}

impl ReplySink for WithheldReply {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        let mut withheld = self.bytes.borrow_mut();
        let bytes_max = if self.slot.is_some() { self.output.limit_bytes() } else { WITHHELD_BYTES_MAX };
        if let Some(reply) = withheld.as_mut().filter(|reply| reply.len() + bytes.len() <= bytes_max) {
            reply.extend_from_slice(bytes);
            self.was_flushed.set(false);
            self.is_error.set(reply.starts_with(b"-"));
            return self.is_complete.set(completed > 0);
        }
        if self.slot.is_some() {
            return withheld.take().into_iter().for_each(|_| self.output.disconnect_slow_client());
        }
        if let Some(start) = withheld.take().filter(|start| !start.is_empty()) {
            self.output.deliver(&start, 0);
        }
        self.output.deliver(bytes, completed);
    }

    fn flush(&self) {
        self.was_flushed.set(true);
        self.output.flush();
    }

    fn has_room(&self) -> bool {
        self.output.has_room()
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.output.wake_when_room(waker);
    }

    fn on_replies_lost(&self, replies: u32, is_partial: bool, loss: &ReplyLoss) {
        let was_withheld = self.bytes.take().is_some();
        match self.slot {
            Some(slot) => self.output.fail_reply_slot(slot, loss),
            None => self.output.on_replies_lost(replies, is_partial && !was_withheld, loss),
        }
    }
}

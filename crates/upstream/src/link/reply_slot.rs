//! Collects the reply to a command, or the replies to a few.

use std::cell::{Cell, RefCell};
use std::task::{Context, Poll, Waker};

use super::sink::{ReplyLoss, ReplySink};

#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The command never reached the upstream, so a retry is safe.
    #[error("the upstream cannot be reached: {0}")]
    Unavailable(String),
    /// The link was lost after the command was sent. The command may or may not have run.
    #[error("the link to the upstream was lost before the reply: {0}")]
    Lost(String),
}

/// The complete raw reply to one command.
pub type CallResult = Result<Vec<u8>, CallError>;

/// Size limit of a buffered reply. The largest reply that Lockgate requests is that of `COMMAND DOCS`.
const REPLY_MAX_BYTES: usize = 64 << 20;

#[derive(Clone, Copy)]
pub(crate) enum ExpectedReplies {
    InOrder(u32),
    /// One, which need not wait for the replies to earlier requests.
    Independent,
}

impl ExpectedReplies {
    pub fn count(self) -> u32 {
        if let ExpectedReplies::InOrder(count) = self { count } else { 1 }
    }
}

#[derive(Default)]
pub(crate) struct ReplySlot {
    is_independent: bool,
    bytes: RefCell<Vec<u8>>,
    is_too_long: Cell<bool>,
    /// How many replies are expected besides the next one.
    further_replies: Cell<u32>,
    is_complete: Cell<bool>,
    outcome: Cell<Option<CallResult>>,
    /// The link has reported that this reply is late.
    pub is_reply_delayed: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl ReplySlot {
    pub fn expecting(replies: ExpectedReplies) -> ReplySlot {
        let is_independent = matches!(replies, ExpectedReplies::Independent);
        ReplySlot { is_independent, further_replies: Cell::new(replies.count() - 1), ..ReplySlot::default() }
    }

    #[inline]
    pub fn poll(&self, cx: &mut Context<'_>) -> Poll<CallResult> {
        if let Some(outcome) = self.outcome.take() {
            return Poll::Ready(outcome);
        }
        self.waker.replace(Some(cx.waker().clone()));
        Poll::Pending
    }

    fn complete(&self, outcome: CallResult) {
        if !self.is_complete.replace(true) {
            self.outcome.set(Some(outcome));
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl ReplySink for ReplySlot {
    fn preview(&self, reply: &[u8]) {
        if self.is_independent {
            self.complete(Ok(reply.to_vec()));
        }
    }

    fn deliver(&self, bytes: &[u8], completed: u32) {
        if self.is_complete.get() {
            return;
        }
        let mut collected = self.bytes.borrow_mut();
        if collected.len() + bytes.len() > REPLY_MAX_BYTES {
            self.is_too_long.set(true);
        } else {
            collected.extend_from_slice(bytes);
        }
        if let Some(further) = self.further_replies.get().checked_sub(completed) {
            self.further_replies.set(further);
        } else {
            let reply = std::mem::take(&mut *collected);
            drop(collected);
            self.complete(match self.is_too_long.get() {
                false => Ok(reply),
                true => Err(CallError::Lost(format!("the reply is longer than {REPLY_MAX_BYTES} bytes"))),
            });
        }
    }

    fn on_reply_delayed(&self) {
        if !self.is_reply_delayed.replace(true) {
            self.wake();
        }
    }

    fn on_replies_lost(&self, _replies: u32, _is_partial: bool, why: &ReplyLoss) {
        self.complete(match why {
            // The commands before the refused one have run.
            ReplyLoss::NotSent(why) if !self.bytes.borrow().is_empty() => Err(CallError::Lost(why.to_string())),
            ReplyLoss::NotSent(why) => Err(CallError::Unavailable(why.to_string())),
            ReplyLoss::Unknown(why) => Err(CallError::Lost(why.to_string())),
            ReplyLoss::Refused(line) => Ok([line, &b"\r\n"[..]].concat()),
        });
    }
}

//! The traits that receive replies and pushes from an upstream link.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;

pub trait ReplySink {
    /// Delivers the next reply bytes. `completed` is the number of replies that end in them. The implementation must not send on a link.
    fn deliver(&self, bytes: &[u8], completed: u32);
    /// In a cluster, shows a short reply as soon as it arrives, although [`Self::deliver`] has to wait for those of other masters.
    fn preview(&self, _reply: &[u8]) {}
    /// Called when the bytes that were just delivered end in the middle of a reply.
    fn note_partial_reply(&self) {}
    /// Called after a series of deliveries, so that the sink can write them out.
    fn flush(&self) {}
    /// Whether the sink can accept more of a large reply.
    fn has_room(&self) -> bool {
        true
    }
    fn wake_when_room(&self, _waker: &Waker) {}
    /// Called when the link has been silent for a while or is closing. A sink that needs to detect a dead link starts its timer here.
    fn on_reply_delayed(&self) {}
    /// Called when `replies` pending replies will never arrive. `is_partial` means that the first of them was partly delivered.
    fn on_replies_lost(&self, replies: u32, is_partial: bool, why: &ReplyLoss);
}

#[derive(Clone, Debug)]
pub enum ReplyLoss {
    /// The requests were never sent, so a retry is safe.
    NotSent(Rc<str>),
    /// The requests were sent, and may or may not have run.
    Unknown(Rc<str>),
    /// The upstream rejected the link with this error line (`-…` without CRLF).
    Refused(Rc<[u8]>),
}

/// Receives the RESP3 pushes of an upstream link that serves a single client connection.
pub trait PushListener {
    /// Receives one complete push frame, or `None` when the link has closed.
    fn on_push(&self, push: Option<Vec<u8>>);
}

/// Size limit of the replies that a `CallbackSink` collects.
const CALLBACK_REPLY_BYTES_MAX: usize = 64 << 10;

/// What became of the replies that a `CallbackSink` waited for.
#[derive(Clone, Copy, Debug)]
pub enum CollectedReplies<'a> {
    Complete(&'a [u8]),
    TooLong,
    Lost(&'a ReplyLoss),
}

pub type RepliesCallback = Box<dyn FnOnce(CollectedReplies<'_>)>;

/// Collects a number of replies and passes them to a callback, which is called exactly once.
pub(super) struct CallbackSink {
    replies_left: Cell<u32>,
    bytes: RefCell<Vec<u8>>,
    callback: Cell<Option<RepliesCallback>>,
}

impl CallbackSink {
    pub fn new(replies: u32, callback: RepliesCallback) -> CallbackSink {
        CallbackSink {
            replies_left: Cell::new(replies),
            bytes: RefCell::default(),
            callback: Cell::new(Some(callback)),
        }
    }

    fn finish(&self, replies: CollectedReplies<'_>) {
        if let Some(callback) = self.callback.take() {
            callback(replies);
        }
    }
}

impl ReplySink for CallbackSink {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        let mut collected = self.bytes.borrow_mut();
        if collected.len() + bytes.len() > CALLBACK_REPLY_BYTES_MAX {
            return self.finish(CollectedReplies::TooLong);
        }
        self.replies_left.update(|left| left.saturating_sub(completed));
        let is_whole = collected.is_empty() && self.replies_left.get() == 0;
        if !is_whole {
            collected.extend_from_slice(bytes);
        }
        if self.replies_left.get() == 0 {
            self.finish(CollectedReplies::Complete(if is_whole { bytes } else { &collected }));
        }
    }

    fn on_replies_lost(&self, _replies: u32, _is_partial: bool, why: &ReplyLoss) {
        self.finish(CollectedReplies::Lost(why));
    }
}

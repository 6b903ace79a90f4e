//! The traits that receive replies and pushes from an upstream link.

use std::rc::Rc;
use std::task::Waker;

pub trait ReplySink {
    /// Delivers the next reply bytes. `completed` is the number of replies that end in them. The implementation must not send on a link.
    fn deliver(&self, bytes: &[u8], completed: u32);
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

//! Recognizes the kinds of frames that a dedicated link receives, by their type byte and first word.

use crate::wire::{is_error, start_push_frame};
use lockgate_resp::commands::{ReplyRewriter, SubscriptionKind};
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::reply::{ReplySummary, ReplyTextPrefix};

/// The start of the error that the `EXEC` marker command returns. No command queued directly before a marker can return this error.
const EXEC_MARKER_ERROR: &[u8] = b"ERR syntax error";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameRoute {
    Forward,
    Drop,
    /// Buffered for Lockgate to read.
    Capture,
}

pub enum FrameClass {
    Reply,
    /// An expected subscribe or unsubscribe acknowledgement.
    Ack,
    /// A RESP3 push, or a pub/sub message in RESP2.
    Push,
    MonitorLine,
}

/// What Lockgate sends to the client once an upstream frame is complete.
#[derive(Debug)]
pub enum FrameEndAction {
    Nothing,
    Send(Box<[u8]>),
    /// Send the captured `HELLO` reply with Lockgate's client ID.
    RewriteHello,
    /// Send the buffered reply after adding Lockgate's data, such as the `LOCK.*` entries of `COMMAND`.
    Merge(ReplyRewriter),
}

pub fn is_redir_broken_push(first_word: &[u8]) -> bool {
    first_word == &b"tracking-redir-broken"[..ReplyTextPrefix::MAX_BYTES]
}

/// Encodes the `tracking-redir-broken` push with Lockgate's client ID `id`.
pub fn encode_redir_broken_push(id: u64) -> Vec<u8> {
    let mut push = start_push_frame("tracking-redir-broken", 1);
    frame::write_integer(i64::try_from(id).unwrap_or(i64::MAX), &mut push);
    push
}

pub fn is_marker(kind: u8, first_word: &[u8]) -> bool {
    is_error(&[kind]) && first_word == EXEC_MARKER_ERROR
}

pub fn is_queued_reply(head: &ReplySummary) -> bool {
    head.type_byte == b'+' && &*head.text_prefix == b"QUEUED"
}

pub fn subscription_ack_kind(first_word: &[u8]) -> Option<SubscriptionKind> {
    match first_word {
        b"subscribe" | b"unsubscribe" => Some(SubscriptionKind::Channel),
        b"psubscribe" | b"punsubscribe" => Some(SubscriptionKind::Pattern),
        b"ssubscribe" | b"sunsubscribe" => Some(SubscriptionKind::Shard),
        _ => None,
    }
}

pub fn is_pubsub_message(first_word: &[u8]) -> bool {
    matches!(first_word, b"message" | b"pmessage" | b"smessage")
}

/// Recognizes `MONITOR` output, such as `1339518083.107412 [0 127.0.0.1:60866] "GET" "k"`.
pub fn is_monitor_line(first_word: &[u8]) -> bool {
    let seconds = first_word.iter().take_while(|byte| byte.is_ascii_digit()).count();
    seconds > 0 && first_word.get(seconds) == Some(&b'.')
}

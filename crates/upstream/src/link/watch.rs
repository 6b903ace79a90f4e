//! The watch link, on which the process receives key invalidations (`CLIENT TRACKING`) and pub/sub messages. It is pipelined and uses
//! RESP3, so pushes arrive between replies. It knows nothing about locks.

use std::collections::VecDeque;
use std::ops::Range;
use std::task::{Context, Poll, ready};

use tokio::time::Instant;

use crate::connect::ConnectedLink;
use crate::transport::write_buffer::WriteBuffer;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_resp::protocol::reply::{ReplyScanner, ReplySummary};

/// Size limit of a buffered frame. A longer reply is reported without its content.
const FRAME_MAX_BYTES: usize = 64 << 20;
const READ_BUFFER_BYTES: usize = 16 << 10;

#[derive(Debug, PartialEq, Eq)]
pub enum WatchEvent<T> {
    /// The raw reply to the command with this tag; `None` if it was too long to buffer.
    Reply(T, Option<Vec<u8>>),
    /// Keys with these names have changed, in any database. The upstream reports a key only once, until the key is read again.
    KeysChanged(Vec<Vec<u8>>),
    /// Any key may have changed.
    AllKeysChanged,
    Message {
        channel: Vec<u8>,
        payload: Vec<u8>,
    },
}

struct ExpectedReply<T> {
    command_tag: T,
    /// The number of `SUBSCRIBE` acknowledgements still expected. RESP3 sends one push per channel and no regular reply.
    subscribe_acks_left: usize,
    sent_at: Instant,
}

/// The upstream connection that receives key invalidations and pub/sub messages. Each command has a tag `T`, which its reply carries back.
pub struct WatchLink<T> {
    connection: ConnectedLink,
    out: WriteBuffer,
    read_buffer: Box<[u8]>,
    /// The part of the read buffer that holds received bytes that are not parsed yet.
    unscanned_range: Range<usize>,
    scanner: ReplyScanner,
    /// The bytes received so far of the current frame; empty if the frame exceeds the size limit.
    partial_frame: Vec<u8>,
    is_frame_too_long: bool,
    expected_replies: VecDeque<ExpectedReply<T>>,
}

impl<T> Drop for WatchLink<T> {
    fn drop(&mut self) {
        if let Some(kill_handle) = self.connection.kill_handle.take().filter(|_| !self.expected_replies.is_empty()) {
            kill_handle.mark_lost();
        }
    }
}

impl<T> WatchLink<T> {
    pub fn new(connection: ConnectedLink) -> Self {
        let read_buffer = vec![0; READ_BUFFER_BYTES].into_boxed_slice();
        let (out, unscanned_range, scanner, partial_frame, is_frame_too_long, expected_replies) = Default::default();
        WatchLink {
            connection,
            out,
            read_buffer,
            unscanned_range,
            scanner,
            partial_frame,
            is_frame_too_long,
            expected_replies,
        }
    }

    /// Queues a command that has one reply. The next [`WatchLink::recv`] writes it.
    pub fn send(&mut self, command: &[&[u8]], tag: T) {
        self.queue_command(command, tag, 0);
    }

    /// Subscribes to `channels`, which must not be empty. The reply for `tag` is the last acknowledgement, or an error.
    pub fn subscribe(&mut self, channels: &[&[u8]], tag: T) {
        let command: Vec<&[u8]> = std::iter::once(&b"SUBSCRIBE"[..]).chain(channels.iter().copied()).collect();
        self.queue_command(&command, tag, channels.len());
    }

    fn queue_command(&mut self, command: &[&[u8]], command_tag: T, subscribe_acks_left: usize) {
        encode_command(command, &mut self.out.bytes);
        self.expected_replies.push_back(ExpectedReply { command_tag, subscribe_acks_left, sent_at: Instant::now() });
    }

    /// When the oldest unanswered command was queued; `None` if all are answered.
    pub fn oldest_pending_since(&self) -> Option<Instant> {
        self.expected_replies.front().map(|expected| expected.sent_at)
    }

    /// Waits for the next event. Cancel-safe. The error says why the link was lost.
    pub async fn recv(&mut self) -> Result<WatchEvent<T>, String> {
        std::future::poll_fn(|cx| self.poll_recv(cx)).await
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchEvent<T>, String>> {
        let flushed = self.out.poll_flush(&self.connection.writer, cx);
        flushed.map_err(|error| format!("could not write to the upstream: {error}"))?;
        loop {
            if let Some(event) = self.next_buffered_event()? {
                return Poll::Ready(Ok(event));
            }
            match ready!(self.connection.reader.poll_read(cx, &mut self.read_buffer)) {
                Ok(0) => return Poll::Ready(Err("the upstream closed the link".into())),
                Ok(n) => self.unscanned_range = 0..n,
                Err(error) => return Poll::Ready(Err(format!("the link to the upstream broke: {error}"))),
            }
        }
    }

    /// Returns the next event that is already buffered, without reading from the socket.
    pub fn next_buffered_event(&mut self) -> Result<Option<WatchEvent<T>>, String> {
        while !self.unscanned_range.is_empty() {
            let bytes = &self.read_buffer[self.unscanned_range.clone()];
            let (used, head) =
                self.scanner.next(bytes).map_err(|error| format!("invalid data from the upstream: {error}"))?;
            self.is_frame_too_long |= self.partial_frame.len() + used > FRAME_MAX_BYTES;
            if self.is_frame_too_long {
                self.partial_frame = Vec::new();
            } else {
                self.partial_frame.extend_from_slice(&bytes[..used]);
            }
            self.unscanned_range.start += used;
            if let Some(head) = head
                && let Some(event) = self.parse_frame(head)?
            {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    fn parse_frame(&mut self, head: ReplySummary) -> Result<Option<WatchEvent<T>>, String> {
        let is_too_long = std::mem::take(&mut self.is_frame_too_long);
        let frame = std::mem::take(&mut self.partial_frame);
        if head.type_byte == b'>' {
            if is_too_long {
                return Err(format!("the upstream sent a frame longer than {FRAME_MAX_BYTES} bytes"));
            }
            return self.parse_push(frame);
        }
        let expected = self.expected_replies.pop_front().ok_or("the upstream sent an unexpected reply")?;
        Ok(Some(WatchEvent::Reply(expected.command_tag, (!is_too_long).then_some(frame))))
    }

    fn parse_push(&mut self, frame: Vec<u8>) -> Result<Option<WatchEvent<T>>, String> {
        let push = decode(&frame).map_err(|error| format!("invalid frame from the upstream: {error}"))?;
        let parts = push.as_array().unwrap_or_default();
        let kind = parts.first().and_then(Value::as_bytes).unwrap_or_default();
        Ok(match (kind, &parts[1.min(parts.len())..]) {
            (b"invalidate", [Value::Null]) => Some(WatchEvent::AllKeysChanged),
            (b"invalidate", [names]) => {
                let names = names.as_array().unwrap_or_default();
                Some(WatchEvent::KeysChanged(names.iter().filter_map(Value::as_bytes).map(<[u8]>::to_vec).collect()))
            }
            (b"message", [channel, payload]) => {
                let message = channel.as_bytes().zip(payload.as_bytes());
                message
                    .map(|(channel, payload)| WatchEvent::Message { channel: channel.into(), payload: payload.into() })
            }
            (b"subscribe", _) => {
                let expected = self.expected_replies.front_mut().filter(|expected| expected.subscribe_acks_left > 0);
                let expected = expected.ok_or("the upstream acknowledged an unexpected subscription")?;
                expected.subscribe_acks_left -= 1;
                match expected.subscribe_acks_left {
                    0 => self
                        .expected_replies
                        .pop_front()
                        .map(|expected| WatchEvent::Reply(expected.command_tag, Some(frame))),
                    _ => None,
                }
            }
            // Ignore push types that newer servers may add.
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    use super::*;
    use crate::transport::socket::Socket;

    fn link() -> (WatchLink<&'static str>, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        (WatchLink::new(ConnectedLink::new(Socket::Unix(ours))), theirs)
    }

    #[tokio::test]
    async fn replies_match_their_requests_with_pushes_in_between() {
        let (mut link, mut upstream) = link();
        link.send(&[b"GET", b"k"], "get");
        link.subscribe(&[b"a", b"b"], "subscribe");
        link.send(&[b"PING"], "ping");
        let frames = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n$1\r\nv\r\n>3\r\n+subscribe\r\n+a\r\n:1\r\n\
                     >3\r\n$7\r\nmessage\r\n$1\r\na\r\n$2\r\nhi\r\n>3\r\n+subscribe\r\n+b\r\n:2\r\n+PONG\r\n\
                     >2\r\n$10\r\ninvalidate\r\n_\r\n>1\r\n+later\r\n+what\r\n";
        for byte in frames {
            upstream.write_all(&[*byte]).await.unwrap();
        }
        assert_eq!(link.recv().await, Ok(WatchEvent::KeysChanged(vec![b"k".to_vec()])));
        assert_eq!(link.recv().await, Ok(WatchEvent::Reply("get", Some(b"$1\r\nv\r\n".to_vec()))));
        assert_eq!(link.recv().await, Ok(WatchEvent::Message { channel: b"a".to_vec(), payload: b"hi".to_vec() }));
        assert!(matches!(link.recv().await, Ok(WatchEvent::Reply("subscribe", Some(_)))));
        assert_eq!(link.recv().await, Ok(WatchEvent::Reply("ping", Some(b"+PONG\r\n".to_vec()))));
        assert_eq!(link.oldest_pending_since(), None);
        assert_eq!(link.recv().await, Ok(WatchEvent::AllKeysChanged));
        assert!(link.recv().await.is_err(), "an unexpected reply closes the link");
        let mut sent = vec![0; 1024];
        let n = upstream.read(&mut sent).await.unwrap();
        assert!(sent[..n].starts_with(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*3\r\n$9\r\nSUBSCRIBE\r\n"));
    }

    #[tokio::test]
    async fn a_refused_subscription_is_one_error() {
        let (mut link, mut upstream) = link();
        link.subscribe(&[b"a", b"b"], "subscribe");
        link.send(&[b"PING"], "ping");
        upstream.write_all(b"-NOPERM no\r\n+PONG\r\n").await.unwrap();
        assert_eq!(link.recv().await, Ok(WatchEvent::Reply("subscribe", Some(b"-NOPERM no\r\n".to_vec()))));
        assert_eq!(link.recv().await, Ok(WatchEvent::Reply("ping", Some(b"+PONG\r\n".to_vec()))));
        let silence = tokio::time::timeout(Duration::from_millis(5), link.recv()).await;
        assert!(silence.is_err(), "receiving can be cancelled and resumed");
        drop(upstream);
        assert!(link.recv().await.is_err());
    }
}

//! The watch link, on which the process receives key invalidations (`CLIENT TRACKING`) and pub/sub messages. It is pipelined and uses
//! RESP3, so pushes arrive between replies. Without RESP3, messages arrive on a second connection. It knows nothing about locks.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Instant;

use super::LinkLost;
use super::framed::{Frame, FramedConnection};
use crate::connect::ConnectedLink;
use lockgate_resp::protocol::frame::{Value, decode};

/// While the link is in use, its second connection is pinged this often.
const SUBSCRIBER_PING_INTERVAL: Duration = Duration::from_secs(1);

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
    /// The number of `SUBSCRIBE` acknowledgements still expected. There is one for each channel, and no regular reply.
    subscribe_acks_left: usize,
    sent_at: Instant,
}

/// The RESP2 connection that receives the messages.
struct Subscriber<T> {
    connection: FramedConnection,
    subscriptions: VecDeque<ExpectedReply<T>>,
    pinged_at: Instant,
    is_pong_pending: bool,
}

/// The upstream connection that receives key invalidations and pub/sub messages. Each command has a tag `T`, which its reply carries back.
pub struct WatchLink<T> {
    connection: FramedConnection,
    expected_replies: VecDeque<ExpectedReply<T>>,
    subscriber: Option<Box<Subscriber<T>>>,
    /// The link has subscribed, and no message has arrived as a push yet.
    may_get_unmarked_messages: bool,
}

impl<T> Drop for WatchLink<T> {
    fn drop(&mut self) {
        if let Some(kill_handle) = self.connection.link.kill_handle.take().filter(|_| !self.expected_replies.is_empty())
        {
            kill_handle.mark_lost();
        }
    }
}

impl<T> WatchLink<T> {
    pub fn new(connection: ConnectedLink) -> Self {
        let connection = FramedConnection::new(connection);
        let expected_replies = VecDeque::new();
        WatchLink { connection, expected_replies, subscriber: None, may_get_unmarked_messages: false }
    }

    pub(crate) fn with_subscriber(commands: ConnectedLink, messages: ConnectedLink) -> Self {
        let mut link = WatchLink::new(commands);
        let connection = FramedConnection::new(messages);
        let subscriptions = VecDeque::new();
        let pinged_at = Instant::now();
        link.subscriber = Some(Box::new(Subscriber { connection, subscriptions, pinged_at, is_pong_pending: false }));
        link
    }

    /// What the handshake has found out about the server.
    pub fn server(&self) -> &ConnectedLink {
        &self.connection.link
    }

    /// Queues a command that has one reply. The next [`WatchLink::recv`] writes it.
    pub fn send(&mut self, command: &[&[u8]], command_tag: T) {
        let sent_at = Instant::now();
        self.connection.queue(command);
        self.expected_replies.push_back(ExpectedReply { command_tag, subscribe_acks_left: 0, sent_at });
        if let Some(subscriber) = &mut self.subscriber
            && !subscriber.is_pong_pending
            && sent_at >= subscriber.pinged_at + SUBSCRIBER_PING_INTERVAL
        {
            subscriber.connection.queue(&[b"PING"]);
            (subscriber.pinged_at, subscriber.is_pong_pending) = (sent_at, true);
        }
    }

    /// Subscribes to `channels`, which must not be empty. The reply for `tag` is the last acknowledgement, or an error.
    pub fn subscribe(&mut self, channels: &[&[u8]], command_tag: T) {
        let (connection, pending) = match &mut self.subscriber {
            Some(subscriber) => (&mut subscriber.connection, &mut subscriber.subscriptions),
            None => (&mut self.connection, &mut self.expected_replies),
        };
        connection.queue(&[&[&b"SUBSCRIBE"[..]], channels].concat());
        pending.push_back(ExpectedReply { command_tag, subscribe_acks_left: channels.len(), sent_at: Instant::now() });
        self.may_get_unmarked_messages = self.subscriber.is_none();
    }

    /// When the oldest unanswered command was queued; `None` if all are answered.
    pub fn oldest_pending_since(&self) -> Option<Instant> {
        let of_subscriber = self.subscriber.iter().flat_map(|subscriber| {
            let subscribed_at = subscriber.subscriptions.front().map(|expected| expected.sent_at);
            subscribed_at.into_iter().chain(subscriber.is_pong_pending.then_some(subscriber.pinged_at))
        });
        self.expected_replies.front().map(|expected| expected.sent_at).into_iter().chain(of_subscriber).min()
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn recv(&mut self) -> Result<WatchEvent<T>, LinkLost> {
        std::future::poll_fn(|cx| match self.poll_recv(cx) {
            Poll::Pending => {
                self.connection.link.poll_server_replaced(cx).map(|why| Err(LinkLost::ServerReplaced(why)))
            }
            event => event,
        })
        .await
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchEvent<T>, LinkLost>> {
        if let Some(subscriber) = &mut self.subscriber {
            // A command must not overtake a subscription, or the messages that it causes would be missed.
            if !subscriber.subscriptions.is_empty() {
                return subscriber.poll_recv(cx);
            }
            self.connection.flush(cx)?;
            if let Poll::Ready(event) = subscriber.poll_recv(cx) {
                return Poll::Ready(event);
            }
        }
        self.connection.flush(cx)?;
        loop {
            if let Some(event) = self.next_buffered_event()? {
                return Poll::Ready(Ok(event));
            }
            ready!(self.connection.poll_fill(cx))?;
        }
    }

    /// Returns the next event that is already buffered, without reading from a socket.
    pub fn next_buffered_event(&mut self) -> Result<Option<WatchEvent<T>>, LinkLost> {
        if let Some(subscriber) = &mut self.subscriber
            && let Some(event) = subscriber.next_buffered_event()?
        {
            return Ok(Some(event));
        }
        while let Some(Frame { type_byte, bytes }) = self.connection.next_buffered_frame()? {
            if type_byte == b'>' {
                let event = parse_push(bytes, &mut self.expected_replies)?;
                self.may_get_unmarked_messages &= !matches!(event, Some(WatchEvent::Message { .. }));
                let Some(event) = event else { continue };
                return Ok(Some(event));
            }
            if self.may_get_unmarked_messages && bytes.as_deref().is_some_and(is_unmarked_push) {
                return Err(LinkLost::UnmarkedMessages);
            }
            let expected = self.expected_replies.pop_front().ok_or(LinkLost::UnexpectedReply)?;
            return Ok(Some(WatchEvent::Reply(expected.command_tag, bytes)));
        }
        Ok(None)
    }
}

impl<T> Subscriber<T> {
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchEvent<T>, LinkLost>> {
        self.connection.flush(cx)?;
        loop {
            if let Some(event) = self.next_buffered_event()? {
                return Poll::Ready(Ok(event));
            }
            ready!(self.connection.poll_fill(cx))?;
        }
    }

    fn next_buffered_event(&mut self) -> Result<Option<WatchEvent<T>>, LinkLost> {
        while let Some(Frame { type_byte, bytes }) = self.connection.next_buffered_frame()? {
            let is_ping_next =
                self.is_pong_pending && self.subscriptions.front().is_none_or(|next| self.pinged_at <= next.sent_at);
            let event = match type_byte {
                _ if bytes.as_deref().is_none_or(is_unmarked_push) => parse_push(bytes, &mut self.subscriptions)?,
                b'-' if !is_ping_next => {
                    self.subscriptions.pop_front().map(|refused| WatchEvent::Reply(refused.command_tag, bytes))
                }
                _ => {
                    self.is_pong_pending = false;
                    None
                }
            };
            if event.is_some() {
                return Ok(event);
            }
        }
        Ok(None)
    }
}

/// Whether `frame` is a message or the acknowledgement of a subscription, in the form of RESP2.
fn is_unmarked_push(frame: &[u8]) -> bool {
    frame.starts_with(b"*3\r\n$7\r\nmessage\r\n") || frame.starts_with(b"*3\r\n$9\r\nsubscribe\r\n")
}

/// `expected` has the subscriptions that a push may acknowledge.
fn parse_push<T>(
    frame: Option<Vec<u8>>,
    expected: &mut VecDeque<ExpectedReply<T>>,
) -> Result<Option<WatchEvent<T>>, LinkLost> {
    let frame = frame.ok_or(LinkLost::MessageTooLong)?;
    let push = decode(&frame).map_err(LinkLost::InvalidPush)?;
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
            message.map(|(channel, payload)| WatchEvent::Message { channel: channel.into(), payload: payload.into() })
        }
        (b"subscribe", _) => {
            let subscription = expected.front_mut().filter(|expected| expected.subscribe_acks_left > 0);
            let subscription = subscription.ok_or(LinkLost::UnexpectedSubscription)?;
            subscription.subscribe_acks_left -= 1;
            match subscription.subscribe_acks_left {
                0 => expected.pop_front().map(|expected| WatchEvent::Reply(expected.command_tag, Some(frame))),
                _ => None,
            }
        }
        // Ignore push types that newer servers may add.
        _ => None,
    })
}

#[cfg(test)]
mod tests {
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
        assert_eq!(link.recv().await.unwrap(), WatchEvent::KeysChanged(vec![b"k".to_vec()]));
        assert_eq!(link.recv().await.unwrap(), WatchEvent::Reply("get", Some(b"$1\r\nv\r\n".to_vec())));
        assert_eq!(link.recv().await.unwrap(), WatchEvent::Message { channel: b"a".to_vec(), payload: b"hi".to_vec() });
        assert!(matches!(link.recv().await, Ok(WatchEvent::Reply("subscribe", Some(_)))));
        assert_eq!(link.recv().await.unwrap(), WatchEvent::Reply("ping", Some(b"+PONG\r\n".to_vec())));
        assert_eq!(link.oldest_pending_since(), None);
        assert_eq!(link.recv().await.unwrap(), WatchEvent::AllKeysChanged);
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
        assert_eq!(link.recv().await.unwrap(), WatchEvent::Reply("subscribe", Some(b"-NOPERM no\r\n".to_vec())));
        assert_eq!(link.recv().await.unwrap(), WatchEvent::Reply("ping", Some(b"+PONG\r\n".to_vec())));
        let silence = tokio::time::timeout(Duration::from_millis(5), link.recv()).await;
        assert!(silence.is_err(), "receiving can be cancelled and resumed");
        drop(upstream);
        assert!(link.recv().await.is_err());
    }
}

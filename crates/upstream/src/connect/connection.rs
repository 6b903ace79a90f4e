//! A new upstream connection, and the handshake requests that it sends before it carries client commands.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;

use super::kill::KillHandle;
use crate::client_scripts::LinkScripts;
use crate::epoch::MasterIdentity;
use crate::servers::capacity::{LimitReached, ServerConnections};
use crate::transport::socket::{Reader, Socket, Writer};
use crate::transport::write_buffer::WriteBuffer;
use crate::wire::is_connection_rejection;
use lockgate_resp::protocol::reply::ReplyScanner;

/// Size limit of a handshake reply. It is generous because `HELLO` lists every loaded module.
const HANDSHAKE_REPLY_MAX_BYTES: usize = 1 << 20;

/// Who a new link is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkHolder {
    /// This node, for its own work or for one short step such as a login. It may use the reserve of connections.
    Node,
    /// A client, for as long as it likes.
    Client,
}

pub struct ConnectedLink {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
    /// The connection's `CLIENT ID` on the upstream; 0 if unknown.
    pub(crate) client_id: u64,
    /// The server's `run_id`; `None` if it was not reported.
    pub run_id: Option<Rc<[u8]>>,
    /// As of the handshake; empty if it is unknown.
    pub(crate) identity: MasterIdentity,
    /// The replicas that count for `min-replicas-to-write`; `None` if that is not set.
    pub(crate) good_replicas: Option<u64>,
    /// The upstream's Unix time in µs; `None` if it was not reported.
    pub(crate) server_time_us: Option<u64>,
    /// The server's connections as of the handshake; `None` if it did not report them.
    pub(crate) server_connections: Option<ServerConnections>,
    /// The limit whose reserve the connection uses, so that no client may keep it.
    pub(crate) reached_limit: Option<LimitReached>,
    /// Only for a virtual connection to a cluster, which opens its links to the nodes later: who they are for.
    pub(crate) node_link_holder: Option<Rc<Cell<LinkHolder>>>,
    /// The upstream requires authentication, and this link is not authenticated.
    pub(crate) needs_auth: bool,
    /// The upstream replied `-BUSY` because a script is running, so the client ID and run ID are unknown.
    pub is_server_busy: bool,
    /// The server is still loading its data; `false` if it did not tell.
    pub(crate) is_server_loading: bool,
    /// The server is a cluster node; `false` if the handshake did not check.
    pub is_cluster_node: bool,
    /// The server may leave a pipeline unanswered after `CLIENT PAUSE`.
    pub(crate) may_stall_pipelines: bool,
    /// The server must be the master that the Sentinels name. A `READONLY` error then means a failover, and is not passed to clients.
    pub(crate) requires_master: bool,
    /// Schedules `CLIENT KILL` for this connection if it is lost with pending replies.
    pub(crate) kill_handle: Option<Rc<KillHandle>>,
    /// Resolves when a later connection has found another server at this address. This one may then never get a reply again.
    pub(crate) server_replaced: Option<LocalBoxFuture<'static, ()>>,
    /// `None` for a virtual connection to a cluster, whose links to the nodes send the scripts' texts.
    pub(crate) scripts: Option<LinkScripts>,
}

impl ConnectedLink {
    /// Wraps a socket on which no handshake has run yet.
    pub(crate) fn new(socket: Socket) -> ConnectedLink {
        let (reader, writer) = socket.split();
        ConnectedLink {
            reader,
            writer,
            client_id: 0,
            run_id: None,
            identity: MasterIdentity::default(),
            good_replicas: None,
            server_time_us: None,
            server_connections: None,
            reached_limit: None,
            node_link_holder: None,
            needs_auth: false,
            is_server_busy: false,
            is_server_loading: false,
            is_cluster_node: false,
            may_stall_pipelines: false,
            requires_master: false,
            kill_handle: None,
            server_replaced: None,
            scripts: None,
        }
    }

    /// Returns the reason why the connection is lost, once another server has the address. Only a caller that waits for data asks.
    pub(crate) fn poll_server_replaced(&mut self, cx: &mut Context<'_>) -> Poll<&'static str> {
        let Some(replaced) = &mut self.server_replaced else { return Poll::Pending };
        ready!(replaced.as_mut().poll(cx));
        *replaced = Box::pin(std::future::ready(()));
        Poll::Ready("another server has taken over the address")
    }

    /// Sends complete commands and returns their raw replies. Must only be used before the link carries client commands.
    pub(crate) async fn request_many(&mut self, requests: &[u8], replies: usize) -> ConnectResult<Vec<Vec<u8>>> {
        let writer = &self.writer;
        let broken = |error: io::Error| ConnectError::Unreachable(format!("the handshake failed: {error}").into());
        let mut out = WriteBuffer::default();
        out.bytes.extend_from_slice(requests);
        let write_all = std::future::poll_fn(|cx| match out.poll_flush(writer, cx) {
            Ok(()) if out.len() > 0 => Poll::Pending,
            outcome => Poll::Ready(outcome),
        });
        // Go on to read even if the write fails: the server may have sent an error before it closed the connection.
        let write_result = write_all.await.map_err(broken);
        let mut scanner = ReplyScanner::new();
        let mut frames = Vec::with_capacity(replies);
        let mut frame = Vec::new();
        let invalid = |error| ConnectError::Unreachable(format!("invalid handshake reply: {error}").into());
        let mut chunk = vec![0u8; 4096];
        while frames.len() < replies {
            let read = std::future::poll_fn(|cx| match self.reader.poll_read(cx, &mut chunk) {
                Poll::Pending => self.poll_server_replaced(cx).map(|why| Err(io::Error::other(why))),
                read => read,
            });
            let n = read.await.map_err(broken)?;
            if n == 0 {
                write_result?;
                return Err(ConnectError::Unreachable("the upstream closed the link during the handshake".into()));
            }
            let mut rest = &chunk[..n];
            while !rest.is_empty() && frames.len() < replies {
                let scan = scanner.scan(rest, 1).map_err(invalid)?;
                frame.extend_from_slice(&rest[..scan.consumed_bytes]);
                rest = &rest[scan.consumed_bytes..];
                if scan.complete_frames == 1 {
                    if frames.is_empty() && is_connection_rejection(&frame) {
                        fail_on_error_reply(&frame)?;
                    }
                    frames.push(std::mem::take(&mut frame));
                }
            }
            if frame.len() > HANDSHAKE_REPLY_MAX_BYTES {
                return Err(ConnectError::Unreachable("the handshake reply is too long".into()));
            }
        }
        Ok(frames)
    }

    /// Sends one command and returns its raw reply.
    pub(crate) async fn request_one(&mut self, request: &[u8]) -> ConnectResult<Vec<u8>> {
        Ok(self.request_many(request, 1).await?.concat())
    }

    /// Sends one command, and fails if the reply is an error.
    pub(super) async fn expect_ok(&mut self, request: &[u8]) -> ConnectResult<()> {
        fail_on_error_reply(&self.request_one(request).await?)
    }

    /// Sends one command, and returns whether it succeeded.
    pub(super) async fn try_command(&mut self, request: &[u8]) -> ConnectResult<bool> {
        Ok(!self.request_one(request).await?.starts_with(b"-"))
    }
}

pub type ConnectResult<T = ConnectedLink> = Result<T, ConnectError>;

#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The connection failed or timed out.
    #[error("{0}")]
    Unreachable(Rc<str>),
    /// The upstream rejected the handshake with this error line, including its `-`.
    #[error("the upstream refused: {}", .0.escape_ascii())]
    Refused(Rc<[u8]>),
}

fn fail_on_error_reply(reply: &[u8]) -> ConnectResult<()> {
    let line = reply.strip_suffix(b"\r\n").unwrap_or(reply);
    if line.starts_with(b"-") { Err(ConnectError::Refused(line.into())) } else { Ok(()) }
}

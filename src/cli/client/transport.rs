//! The sockets under the `redis` crate. Its own cannot use pinned certificates or another server name, and explain no TLS failure.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo, RedisResult,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use lockgate_config::url::{Address, Endpoint};
use lockgate_tls::{ClientTls, TlsSession};

/// A server's endpoint and the TLS settings for connecting to it.
#[derive(Clone, Debug)]
pub struct ServerTarget {
    pub endpoint: Endpoint,
    /// Set if the endpoint uses TLS.
    pub tls: Option<Arc<ClientTls>>,
}

impl ServerTarget {
    pub(super) async fn open_stream(&self) -> io::Result<Stream> {
        let socket = match &self.endpoint.address {
            Address::Tcp { host, port } => {
                let stream = TcpStream::connect((host.as_str(), *port)).await?;
                stream.set_nodelay(true)?;
                match self.tls.as_ref().filter(|_| self.endpoint.is_tls) {
                    None => Socket::Tcp(stream),
                    Some(tls) => {
                        let handshake = tls.start_handshake(stream, host).map_err(io::Error::other)?;
                        let (stream, session) = handshake.complete().await?;
                        Socket::Tls(stream, Box::new(session))
                    }
                }
            }
            Address::Unix(path) => Socket::Unix(UnixStream::connect(path).await?),
            Address::Unresolved(reason) => return Err(io::Error::other(reason.to_string())),
        };
        Ok(Stream { socket, has_asked: Arc::default() })
    }

    /// The user and the password, without the database.
    pub(super) fn login(&self) -> RedisConnectionInfo {
        let login = RedisConnectionInfo::default().set_skip_set_lib_name();
        let login = self.endpoint.user.iter().fold(login, RedisConnectionInfo::set_username);
        self.endpoint.current_password().iter().fold(login, RedisConnectionInfo::set_password)
    }

    /// This server as the Rust package takes it, which needs a [`NodeConnector`] for it.
    pub fn to_client(&self) -> RedisResult<redis::Client> {
        let address = match self.endpoint.address.clone() {
            Address::Tcp { host, port } if self.endpoint.is_tls => {
                ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None }
            }
            Address::Tcp { host, port } => ConnectionAddr::Tcp(host, port),
            Address::Unix(path) => ConnectionAddr::Unix(path),
            Address::Unresolved(reason) => return Err(io::Error::other(reason.to_string()).into()),
        };
        let settings = self.login().set_db(self.endpoint.db().into());
        redis::Client::open(address.into_connection_info()?.set_redis_settings(settings))
    }
}

impl std::fmt::Display for ServerTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.endpoint.address.fmt(f)
    }
}

/// Opens the connections of the Rust package to these nodes and their peers.
#[derive(Clone)]
pub struct NodeConnector(pub Vec<ServerTarget>);

impl NodeConnector {
    /// The node that the package calls `address`. A peer gets the settings of a given node.
    pub fn find_node(&self, address: &ConnectionAddr) -> ServerTarget {
        let (address, is_tls) = match address.clone() {
            ConnectionAddr::Tcp(host, port) => (Address::Tcp { host, port }, false),
            ConnectionAddr::TcpTls { host, port, .. } => (Address::Tcp { host, port }, true),
            ConnectionAddr::Unix(path) => (Address::Unix(path), false),
            other => (Address::Unresolved(format!("cannot connect to {other}").into()), false),
        };
        let alike = || self.0.iter().filter(|node| node.endpoint.is_tls == is_tls);
        let given = alike().find(|node| node.endpoint.address == address).or(alike().next()).unwrap_or(&self.0[0]);
        ServerTarget { endpoint: Endpoint { address, ..given.endpoint.clone() }, tls: given.tls.clone() }
    }
}

impl lockgate_client::Connector for NodeConnector {
    fn connect(
        &self,
        info: ConnectionInfo,
        config: AsyncConnectionConfig,
    ) -> BoxFuture<'_, RedisResult<MultiplexedConnection>> {
        Box::pin(async move {
            let node = self.find_node(info.addr());
            let stream = node.open_stream().await?;
            let (mut connection, driver) =
                MultiplexedConnection::new_with_config(info.redis_settings(), stream, config).await?;
            tokio::spawn(driver);
            // The `redis` crate selects every database but 0.
            if node.endpoint.named_db == Some(0) {
                redis::cmd("SELECT").arg(0).exec_async(&mut connection).await?;
            }
            Ok(connection)
        })
    }
}

enum Socket {
    Tcp(TcpStream),
    Tls(TcpStream, Box<TlsSession>),
    Unix(UnixStream),
}

pub(super) struct Stream {
    socket: Socket,
    /// Nothing is read until a command is written. The `redis` crate would drop what a server says unasked, such as why it refuses the
    /// connection.
    pub has_asked: Arc<AtomicBool>,
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.has_asked.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        match &mut self.socket {
            Socket::Tcp(stream) => Pin::new(stream).poll_read(cx, buffer),
            Socket::Unix(stream) => Pin::new(stream).poll_read(cx, buffer),
            Socket::Tls(stream, tls) => {
                tls.poll_read(stream, cx, buffer.initialize_unfilled()).map_ok(|count| buffer.advance(count))
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // The same task reads and writes, and has to try its read again.
        if !self.has_asked.swap(true, Ordering::Relaxed) {
            cx.waker().wake_by_ref();
        }
        match &mut self.socket {
            Socket::Tcp(stream) => Pin::new(stream).poll_write(cx, bytes),
            Socket::Unix(stream) => Pin::new(stream).poll_write(cx, bytes),
            Socket::Tls(stream, tls) => loop {
                ready!(stream.poll_write_ready(cx))?;
                match tls.try_write(stream, bytes) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    written => return Poll::Ready(written),
                }
            },
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// The socket is closed when it is dropped.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

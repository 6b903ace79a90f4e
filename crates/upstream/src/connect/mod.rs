//! Connects to the upstream: opens the socket and runs the handshake that sets user, protocol and database.

mod connection;
mod handshake;
pub mod incompatibility;
mod key;
pub(crate) mod kill;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpStream, UnixStream};

pub use self::connection::{ConnectError, ConnectResult, ConnectedLink};
pub use self::handshake::{HandshakeMode, auth_check_command};
use self::handshake::{require_master_role, run_handshake};
pub use self::key::{Credentials, Identity, LinkKey, Mirrored, service_credentials};
use crate::transport::socket::Socket;
pub use crate::wire::{is_busy, is_max_clients_error, is_noauth};
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::testing::injected_bug;
use lockgate_tls::ClientTls;

/// Opens sockets, through the operating system or through an injected function.
#[derive(Clone, Default)]
pub struct Connector {
    connect_fn: Option<Arc<ConnectFn>>,
    tls: Option<Arc<ClientTls>>,
}

type ConnectFn = dyn Fn(&Address) -> Pin<Box<dyn Future<Output = io::Result<Socket>>>> + Send + Sync;

impl Connector {
    /// Uses `connect` instead of the operating system.
    pub fn new<F>(connect: impl Fn(&Address) -> F + Send + Sync + 'static) -> Connector
    where
        F: Future<Output = io::Result<Socket>> + 'static,
    {
        Connector { connect_fn: Some(Arc::new(move |address| Box::pin(connect(address)))), tls: None }
    }

    /// Uses the operating system, with `tls` for endpoints that require TLS.
    pub fn with_tls(tls: Option<Arc<ClientTls>>) -> Connector {
        Connector { connect_fn: None, tls }
    }

    /// Runs the TLS handshake on a plain TCP connection.
    async fn start_tls(&self, socket: Socket, address: &Address) -> Result<Socket, String> {
        let (Socket::Tcp(stream), Address::Tcp { host, .. }) = (socket, address) else {
            return Err("TLS requires TCP".to_owned());
        };
        let tls = self.tls.as_ref().ok_or("upstream TLS is not configured")?;
        let handshake = tls.start_handshake(stream, host).map_err(|error| error.to_string())?;
        let (stream, secured) = handshake.complete().await.map_err(|error| error.to_string())?;
        Ok(Socket::Tls(stream, Box::new(secured)))
    }

    async fn connect(&self, address: &Address) -> io::Result<Socket> {
        match (&self.connect_fn, address) {
            (Some(connect), _) => connect(address).await,
            (None, Address::Tcp { host, port }) => TcpStream::connect((host.as_str(), *port)).await.map(Socket::Tcp),
            (None, Address::Unix(path)) => UnixStream::connect(path).await.map(Socket::Unix),
            (None, Address::Unresolved(why)) => Err(io::Error::other(why.to_string())),
        }
    }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", if self.connect_fn.is_some() { "injected network" } else { "system network" })
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ConnectOptions {
    /// Limit for establishing the socket.
    pub connect_timeout: Duration,
    /// Limit for the socket and the handshake together.
    pub total_timeout: Duration,
    /// Rejects a server that reports the replica role, such as a demoted master.
    pub masters_only: bool,
}

impl ConnectOptions {
    /// One limit for the whole attempt, to a server of any role.
    pub(crate) fn within(limit: Duration) -> ConnectOptions {
        ConnectOptions { connect_timeout: limit, total_timeout: limit, masters_only: false }
    }
}

pub async fn open_connection(
    endpoint: &Endpoint,
    key: &LinkKey,
    handshake_mode: HandshakeMode<'_>,
    connector: &Connector,
    options: ConnectOptions,
    keepalive: Duration,
) -> ConnectResult {
    // These reasons reach clients, so they name no address. The log adds it.
    let timeout_error =
        |limit: Duration| ConnectError::Unreachable(format!("no answer from the server within {limit:?}").into());
    let attempt = async {
        if let Address::Unresolved(why) = &endpoint.address {
            let without_details = why.split(" (").next().unwrap_or_default();
            return Err(ConnectError::Unreachable(without_details.into()));
        }
        let connecting = tokio::time::timeout(options.connect_timeout, connector.connect(&endpoint.address));
        let connected = connecting.await.map_err(|_| timeout_error(options.connect_timeout))?;
        let socket = connected
            .map_err(|error| ConnectError::Unreachable(format!("cannot connect to the server: {error}").into()))?;
        // Ignore errors: a missing socket option only costs speed or delays the detection of a dead peer.
        let _ = socket.set_tcp_options(keepalive);
        let socket = if endpoint.is_tls { connector.start_tls(socket, &endpoint.address).await } else { Ok(socket) };
        let socket = socket.map_err(|why| ConnectError::Unreachable(format!("TLS handshake failed: {why}").into()))?;
        let mut link = ConnectedLink::new(socket);
        run_handshake(&mut link, endpoint, key, handshake_mode).await?;
        if options.masters_only && handshake_mode != HandshakeMode::AuthCheck {
            if !injected_bug("master-role-not-checked") {
                require_master_role(&mut link).await?;
            }
            link.is_master_only = true;
        }
        Ok(link)
    };
    let link = tokio::time::timeout(options.total_timeout, attempt).await;
    link.map_err(|_| timeout_error(options.total_timeout))?.map_err(|error| with_rejection_hint(error, endpoint, key))
}

/// Adds the likely cause to a rejection of the URL's password, for every message that quotes it.
fn with_rejection_hint(error: ConnectError, endpoint: &Endpoint, key: &LinkKey) -> ConnectError {
    let (ConnectError::Refused(line), Identity::Service) = (&error, &key.identity) else { return error };
    let Some(hint) = endpoint.rejection_hint(line) else { return error };
    ConnectError::Refused([line, &b" Note: "[..], hint.as_bytes()].concat().into())
}

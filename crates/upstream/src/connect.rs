//! Connects to the upstream: opens the socket and runs the handshake that sets user, protocol and database.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpStream, UnixStream};

use super::incompatibility::is_cluster;
use super::link::ReplyLoss;
use super::lost::KillHandle;
use super::socket::{Reader, Socket, Writer};
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::{Db, Resp};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_tls::ClientTls;

/// Size limit of a handshake reply; `HELLO` lists every loaded module.
const HANDSHAKE_MAX_BYTES: usize = 1 << 20;

/// The user that a link acts as. The upstream's ACL decides what that user may do.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Identity {
    /// A client that runs as the upstream's default user, because no password was required when the client connected.
    Anonymous,
    /// A client that has yet to authenticate. Such a link never has more permissions than a new connection, even if the upstream's
    /// configuration has changed since the link was opened.
    Unauthenticated,
    /// Lockgate itself, with the credentials of the upstream's URL.
    Service,
    /// A client that authenticated with these credentials.
    Named(Rc<Credentials>),
    /// A Lockgate user, represented by an upstream user that Lockgate creates with the same permissions.
    Mirrored(Rc<Mirrored>),
}

/// An upstream user that Lockgate creates. Every new link creates it again, because a new or restarted master may not have it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Mirrored {
    /// The credentials that the user's links authenticate with.
    pub credentials: Credentials,
    /// The encoded command that creates the user. It runs under Lockgate's own identity.
    pub create_command: Vec<u8>,
}

/// The arguments of `AUTH`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Credentials {
    /// `None` for `AUTH password`.
    pub user: Option<Vec<u8>>,
    /// The password in plain text.
    pub password: Vec<u8>,
}

impl Credentials {
    /// The user name; `default` if none was given.
    pub fn name(&self) -> &[u8] {
        self.user.as_deref().unwrap_or(b"default")
    }

    /// Encodes the `AUTH` command for these credentials.
    pub fn auth_command(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match &self.user {
            Some(user) => encode_command(&[b"AUTH", user.as_slice(), &self.password], &mut out),
            None => encode_command(&[b"AUTH", self.password.as_slice()], &mut out),
        }
        out
    }
}

/// The connection settings of a link. Links with equal keys are interchangeable.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct LinkKey {
    pub identity: Identity,
    pub db: Db,
    /// The protocol version of the link's replies.
    pub resp: Resp,
}

/// A connected link after its handshake.
pub struct ConnectedLink {
    pub reader: Reader,
    pub writer: Writer,
    /// The connection's `CLIENT ID` on the upstream; 0 if unknown.
    pub upstream_id: u64,
    /// The server's `run_id`; `None` if it was not reported.
    pub run_id: Option<Rc<[u8]>>,
    /// The upstream's Unix time in µs; `None` if it was not reported.
    pub time_us: Option<u64>,
    /// The upstream requires authentication, and this link is not authenticated.
    pub needs_auth: bool,
    /// The upstream replied `-BUSY` because a script is running, so the client ID and run ID are unknown.
    pub is_busy: bool,
    /// The server is a cluster node; `false` if the handshake did not check.
    pub is_cluster: bool,
    /// Sentinels name the master, so a `READONLY` error means a failover and is not passed to clients.
    pub is_master_only: bool,
    /// Allows killing the connection upstream if it is lost with pending replies.
    pub kill_handle: Option<Rc<KillHandle>>,
}

impl ConnectedLink {
    /// Wraps a connection for which no server information was queried.
    pub(super) fn without_server_info(reader: Reader, writer: Writer) -> ConnectedLink {
        ConnectedLink {
            reader,
            writer,
            upstream_id: 0,
            run_id: None,
            time_us: None,
            needs_auth: false,
            is_busy: false,
            is_cluster: false,
            is_master_only: false,
            kill_handle: None,
        }
    }

    /// Sends complete commands and waits for `replies` replies. Only for use before the link is in service.
    pub(super) async fn request(&mut self, requests: &[u8], replies: usize) -> Result<Vec<Vec<u8>>, ConnectError> {
        exchange(&mut self.reader, &self.writer, requests, replies).await
    }
}

/// Why a connection attempt failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The connection failed or timed out.
    #[error("{0}")]
    Unreachable(Rc<str>),
    /// The upstream rejected the handshake with this error line, including its `-`.
    #[error("the upstream refused: {}", .0.escape_ascii())]
    Refused(Rc<[u8]>),
}

impl ConnectError {
    /// Whether the upstream rejected the user or password. Other rejections (client limit, invalid database) say nothing about the user.
    pub fn is_auth_failure(&self) -> bool {
        matches!(self, ConnectError::Refused(line) if line.starts_with(b"-WRONGPASS ") || line.starts_with(b"-NOAUTH "))
    }

    /// The failure to report for requests that were queued on the link.
    pub fn to_loss(&self) -> ReplyLoss {
        match self {
            ConnectError::Unreachable(why) => ReplyLoss::NotSent(why.clone()),
            ConnectError::Refused(line) => ReplyLoss::Refused(line.clone()),
        }
    }
}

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
        write!(f, "{}", if self.connect_fn.is_some() { "a network of its own" } else { "the system's network" })
    }
}

/// Timeouts and the role requirement of a connection attempt.
#[derive(Clone, Copy, Debug)]
pub struct ConnectOptions {
    /// Limit for establishing the socket.
    pub connect_timeout: Duration,
    /// Limit for the socket and the handshake together.
    pub total_timeout: Duration,
    /// Rejects a server that reports the replica role, such as a demoted master.
    pub masters_only: bool,
}

/// Which commands the handshake sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandshakeMode<'a> {
    /// Like `Full`, and also sets this name for the upstream's `CLIENT LIST`.
    Named(&'a str),
    /// Applies the link key, and queries the client ID and server information.
    Full,
    /// Only applies the link key. Sends nothing for a RESP2 client without credentials in database 0.
    Minimal,
    /// Only checks whether a new connection has to authenticate.
    AuthCheck,
}

/// Connects to `endpoint` and runs the handshake.
pub async fn open_connection(
    endpoint: &Endpoint,
    key: &LinkKey,
    handshake_mode: HandshakeMode<'_>,
    connector: &Connector,
    options: ConnectOptions,
    keepalive: Duration,
) -> Result<ConnectedLink, ConnectError> {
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
        let socket = match endpoint.is_tls {
            false => socket,
            true => connector
                .start_tls(socket, &endpoint.address)
                .await
                .map_err(|why| ConnectError::Unreachable(format!("TLS handshake failed: {why}").into()))?,
        };
        let mut dialled = match handshake_mode {
            HandshakeMode::Full => full_handshake(endpoint, key, socket, None).await?,
            HandshakeMode::Named(name) => full_handshake(endpoint, key, socket, Some(name)).await?,
            HandshakeMode::Minimal => minimal_handshake(endpoint, key, socket).await?,
            HandshakeMode::AuthCheck => return auth_check_handshake(socket).await,
        };
        if options.masters_only {
            if !injected_bug("master-role-not-checked") {
                require_master_role(&mut dialled).await?;
            }
            dialled.is_master_only = true;
        }
        Ok(dialled)
    };
    let dialled =
        tokio::time::timeout(options.total_timeout, attempt).await.map_err(|_| timeout_error(options.total_timeout))?;
    dialled.map_err(|error| with_rejection_hint(error, endpoint, key))
}

/// Adds the likely cause to a rejection of the URL's password, for every message that quotes it.
fn with_rejection_hint(error: ConnectError, endpoint: &Endpoint, key: &LinkKey) -> ConnectError {
    match (&error, &key.identity) {
        (ConnectError::Refused(line), Identity::Service) => match endpoint.rejection_hint(line) {
            Some(hint) => ConnectError::Refused([line, &b" Note: "[..], hint.as_bytes()].concat().into()),
            None => error,
        },
        _ => error,
    }
}

async fn minimal_handshake(endpoint: &Endpoint, key: &LinkKey, socket: Socket) -> Result<ConnectedLink, ConnectError> {
    let (reader, writer) = socket.split();
    let mut handshake = Handshake { reader, writer, setname_command: None };
    if let Identity::Mirrored(mirrored) = &key.identity {
        if let Some(service) = service_credentials(endpoint) {
            handshake.expect_ok(&service.auth_command()).await?;
        }
        handshake.expect_ok(&mirrored.create_command).await?;
    }
    if let Some(auth) = auth_command(endpoint, key) {
        handshake.expect_ok(&auth).await?;
    }
    if key.resp == Resp::V3 {
        handshake.expect_ok(&hello_3()).await?;
    }
    if key.db != 0 {
        handshake.expect_ok(&select(key.db)).await?;
    }
    let Handshake { reader, writer, .. } = handshake;
    Ok(ConnectedLink::without_server_info(reader, writer))
}

/// The command that tests whether a connection has to authenticate. `HELLO` changes nothing, needs no permission, and works while a script
/// is running.
pub fn auth_check_command() -> Vec<u8> {
    command(&[b"HELLO"])
}

/// Whether the upstream rejected a command because authentication is required.
pub fn is_noauth(reply: &[u8]) -> bool {
    reply.starts_with(b"-NOAUTH")
}

async fn auth_check_handshake(socket: Socket) -> Result<ConnectedLink, ConnectError> {
    let (reader, writer) = socket.split();
    let mut handshake = Handshake { reader, writer, setname_command: None };
    let reply = handshake.request(&auth_check_command()).await?;
    // A server without HELLO reports the unknown command before it checks authentication, so fall back to PING.
    let needs_auth = is_noauth(&reply) || (reply.first() == Some(&b'-') && handshake.check_auth_required().await?);
    let Handshake { reader, writer, .. } = handshake;
    Ok(ConnectedLink { needs_auth, ..ConnectedLink::without_server_info(reader, writer) })
}

/// Fails if `HELLO`, which needs no permission, reports a role other than master. A server that reports no role is accepted.
async fn require_master_role(connected: &mut ConnectedLink) -> Result<(), ConnectError> {
    let reply = connected.request(&command(&[b"HELLO"]), 1).await?.concat();
    let role = decode(&reply).ok().and_then(|hello| hello.get("role")?.as_bytes().map(<[u8]>::to_vec));
    match role.as_deref() {
        None | Some(b"master") => Ok(()),
        Some(role) => {
            let role = role.escape_ascii();
            Err(ConnectError::Unreachable(format!("the server is a {role}, not a master").into()))
        }
    }
}

fn require_success(reply: &[u8]) -> Result<(), ConnectError> {
    if reply.first() == Some(&b'-') {
        let line = reply.strip_suffix(b"\r\n").unwrap_or(reply);
        return Err(ConnectError::Refused(line.into()));
    }
    Ok(())
}

fn auth_command(endpoint: &Endpoint, key: &LinkKey) -> Option<Vec<u8>> {
    match &key.identity {
        Identity::Anonymous | Identity::Unauthenticated => None,
        Identity::Named(credentials) => Some(credentials.auth_command()),
        Identity::Mirrored(mirrored) => Some(mirrored.credentials.auth_command()),
        Identity::Service => service_credentials(endpoint).map(|c| c.auth_command()),
    }
}

/// The client ID and server information queried on a new connection.
struct ConnectionInfo {
    upstream_id: u64,
    is_busy: bool,
    run_id: Option<Rc<[u8]>>,
    time_us: Option<u64>,
    is_cluster: bool,
}

impl ConnectionInfo {
    const COMMAND_COUNT: usize = 2;

    fn commands() -> Vec<u8> {
        [command(&[b"CLIENT", b"ID"]), command(&[b"INFO", b"server"])].concat()
    }

    /// Parses the replies to [`ConnectionInfo::commands`].
    fn parse(replies: &[Vec<u8>]) -> ConnectionInfo {
        let [id, info] = replies else { return ConnectionInfo::parse(&[Vec::new(), Vec::new()]) };
        let upstream_id = match decode(id) {
            Ok(Value::Integer(id)) => u64::try_from(id).unwrap_or(0),
            _ => 0,
        };
        let time = info_field(info, b"server_time_usec:");
        ConnectionInfo {
            upstream_id,
            is_busy: is_busy(id),
            run_id: info_field(info, b"run_id:").map(Rc::from),
            time_us: time.and_then(|time| std::str::from_utf8(time).ok()?.parse().ok()),
            is_cluster: is_cluster(info),
        }
    }

    /// Whether repeating the query as another user could not add anything.
    fn is_complete(&self) -> bool {
        self.is_busy || (self.upstream_id > 0 && self.run_id.is_some())
    }
}

async fn full_handshake(
    endpoint: &Endpoint,
    key: &LinkKey,
    socket: Socket,
    name: Option<&str>,
) -> Result<ConnectedLink, ConnectError> {
    let (reader, writer) = socket.split();
    let setname_command = name.map(|name| command(&[b"CLIENT", b"SETNAME", name.as_bytes()]));
    let mut handshake = Handshake { reader, writer, setname_command };
    let mut needs_auth = false;

    let credentials = auth_command(endpoint, key);
    let mut is_v3 = key.resp == Resp::V2;
    let mut is_in_db = key.db == 0;
    let mut info = None;
    if matches!(key.identity, Identity::Named(_) | Identity::Mirrored(_)) && !injected_bug("select-after-auth") {
        info = Some(handshake.query_info_as_service(endpoint).await?).filter(ConnectionInfo::is_complete);
        // Select before authenticating: a client that switched to a user without SELECT permission keeps its database.
        is_v3 = is_v3 || handshake.try_command(&hello_3()).await?;
        is_in_db = is_in_db || handshake.try_command(&select(key.db)).await?;
    }
    if let Identity::Mirrored(mirrored) = &key.identity {
        handshake.expect_ok(&mirrored.create_command).await?;
    }
    if let Some(auth) = credentials {
        handshake.expect_ok(&auth).await?;
    } else {
        needs_auth = handshake.check_auth_required().await?;
        if needs_auth {
            info = handshake.query_info_and_reset(endpoint).await?;
            needs_auth = info.is_none() || handshake.check_auth_required().await?;
        }
    }
    if !is_v3 {
        handshake.expect_ok(&hello_3()).await?;
    }
    if !is_in_db && !needs_auth {
        handshake.expect_ok(&select(key.db)).await?;
    }
    let info = match info {
        Some(info) => info,
        None => handshake.query_info().await?,
    };
    let Handshake { reader, writer, .. } = handshake;
    let ConnectionInfo { upstream_id, is_busy, run_id, time_us, is_cluster } = info;
    Ok(ConnectedLink {
        upstream_id,
        run_id,
        time_us,
        needs_auth,
        is_busy,
        is_cluster,
        ..ConnectedLink::without_server_info(reader, writer)
    })
}

/// Extracts the client ID from a `HELLO` reply.
fn id_in_hello(reply: &[u8]) -> Option<u64> {
    const FIELD: &[u8] = b"$2\r\nid\r\n:";
    let number = &reply[memchr::memmem::find(reply, FIELD)? + FIELD.len()..];
    std::str::from_utf8(number.split(|byte| *byte == b'\r').next()?).ok()?.parse().ok()
}

/// The value of an `INFO` field; `None` if it is missing or empty. `name` includes the colon.
fn info_field<'a>(info: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let value = info.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(name))?.trim_ascii();
    (!value.is_empty()).then_some(value)
}

/// The credentials of the upstream's URL.
pub fn service_credentials(endpoint: &Endpoint) -> Option<Credentials> {
    let password = endpoint.password.as_ref()?;
    Some(Credentials {
        user: endpoint.user.as_ref().map(|u| u.clone().into_bytes()),
        password: password.clone().into_bytes(),
    })
}

fn command(args: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(args, &mut out);
    out
}

fn hello_3() -> Vec<u8> {
    command(&[b"HELLO", b"3"])
}

fn select(db: Db) -> Vec<u8> {
    command(&[b"SELECT", db.to_string().as_bytes()])
}

struct Handshake {
    reader: Reader,
    writer: Writer,
    /// The `CLIENT SETNAME` command. If the upstream rejects it, the connection stays unnamed.
    setname_command: Option<Vec<u8>>,
}

impl Handshake {
    /// Queries the connection info as Lockgate's own user, or without credentials if the URL has none. Runs before authenticating as the
    /// client, whose user may lack the permissions.
    async fn query_info_as_service(&mut self, endpoint: &Endpoint) -> Result<ConnectionInfo, ConnectError> {
        // If AUTH fails, the queries still run as the default user.
        let auth = service_credentials(endpoint).map(|service| service.auth_command());
        let before = usize::from(auth.is_some());
        let requests = [auth.unwrap_or_default(), ConnectionInfo::commands()].concat();
        let mut replies = self.exchange_and_set_name(requests, before + ConnectionInfo::COMMAND_COUNT).await?;
        Ok(ConnectionInfo::parse(&replies.split_off(before)))
    }

    /// Authenticates briefly as Lockgate's own user to query the connection info, then de-authenticates with `RESET`.
    async fn query_info_and_reset(&mut self, endpoint: &Endpoint) -> Result<Option<ConnectionInfo>, ConnectError> {
        let reset = command(&[b"RESET"]);
        if service_credentials(endpoint).is_none() || !self.try_command(&reset).await? {
            return Ok(None);
        }
        let info = self.query_info_as_service(endpoint).await?;
        self.expect_ok(&reset).await?;
        Ok(Some(info).filter(ConnectionInfo::is_complete))
    }

    /// Sends `PING` to check whether the connection still has to authenticate.
    async fn check_auth_required(&mut self) -> Result<bool, ConnectError> {
        Ok(is_noauth(&self.request(&command(&[b"PING"])).await?))
    }

    /// Queries the connection info as the connection's current user.
    async fn query_info(&mut self) -> Result<ConnectionInfo, ConnectError> {
        let replies = self.exchange_and_set_name(ConnectionInfo::commands(), ConnectionInfo::COMMAND_COUNT).await?;
        let mut info = ConnectionInfo::parse(&replies);
        if replies[0].starts_with(b"-NOPERM") {
            // HELLO also reports the client ID, needs no permission and changes nothing.
            info.upstream_id = id_in_hello(&self.request(&auth_check_command()).await?).unwrap_or(0);
        }
        Ok(info)
    }

    /// Like `exchange`, but also sends `CLIENT SETNAME` and discards its reply.
    async fn exchange_and_set_name(
        &mut self,
        mut requests: Vec<u8>,
        replies: usize,
    ) -> Result<Vec<Vec<u8>>, ConnectError> {
        let setname_command = self.setname_command.as_deref().unwrap_or_default();
        requests.extend_from_slice(setname_command);
        let mut received = self.exchange(&requests, replies + usize::from(self.setname_command.is_some())).await?;
        received.truncate(replies);
        Ok(received)
    }

    async fn exchange(&mut self, requests: &[u8], replies: usize) -> Result<Vec<Vec<u8>>, ConnectError> {
        exchange(&mut self.reader, &self.writer, requests, replies).await
    }

    async fn expect_ok(&mut self, request: &[u8]) -> Result<(), ConnectError> {
        require_success(&self.request(request).await?)
    }

    /// Sends one command, and returns whether it succeeded.
    async fn try_command(&mut self, request: &[u8]) -> Result<bool, ConnectError> {
        Ok(self.request(request).await?.first() != Some(&b'-'))
    }

    /// Sends one command and returns its raw reply.
    async fn request(&mut self, request: &[u8]) -> Result<Vec<u8>, ConnectError> {
        Ok(self.exchange(request, 1).await?.concat())
    }
}

/// Whether `reply` is the error that a server sends before it closes a connection that it does not accept: the client limit is reached, or
/// protected mode is on.
pub(super) fn is_connection_rejection(reply: &[u8]) -> bool {
    is_max_clients_error(reply) || reply.starts_with(b"-DENIED ")
}

/// Whether an error line, with or without its `-`, reports that the server's client limit is reached.
pub fn is_max_clients_error(line: &[u8]) -> bool {
    line.strip_prefix(b"-").unwrap_or(line).starts_with(b"ERR max number of clients ")
}

/// Whether an error line, with or without its `-`, reports that a script or module is blocking the server.
pub fn is_busy(line: &[u8]) -> bool {
    line.strip_prefix(b"-").unwrap_or(line).starts_with(b"BUSY ")
}

/// Sends complete commands and returns their raw replies.
async fn exchange(
    reader: &mut Reader,
    writer: &Writer,
    requests: &[u8],
    replies: usize,
) -> Result<Vec<Vec<u8>>, ConnectError> {
    let broken = |error: io::Error| ConnectError::Unreachable(format!("the handshake failed: {error}").into());
    let (mut written, mut write_result) = (0, Ok(()));
    while written < requests.len() && write_result.is_ok() {
        match writer.try_write(&requests[written..]) {
            Ok(n) => written += n,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                std::future::poll_fn(|cx| writer.poll_writable(cx)).await.map_err(broken)?;
            }
            // Keep reading: the server may have sent an error before it closed the connection.
            Err(error) => write_result = Err(broken(error)),
        }
    }
    let (mut scanner, mut frames, mut frame) = (ReplyScanner::new(), Vec::with_capacity(replies), Vec::new());
    let mut chunk = vec![0u8; 4096];
    while frames.len() < replies {
        let n = std::future::poll_fn(|cx| reader.poll_read(cx, &mut chunk)).await.map_err(broken)?;
        if n == 0 {
            write_result?;
            return Err(ConnectError::Unreachable("the upstream closed the link during the handshake".into()));
        }
        let mut rest = &chunk[..n];
        while !rest.is_empty() && frames.len() < replies {
            let scan = scanner
                .scan(rest, 1)
                .map_err(|error| ConnectError::Unreachable(format!("invalid handshake reply: {error}").into()))?;
            frame.extend_from_slice(&rest[..scan.consumed]);
            rest = &rest[scan.consumed..];
            if scan.frames == 1 {
                if frames.is_empty() && is_connection_rejection(&frame) {
                    require_success(&frame)?;
                }
                frames.push(std::mem::take(&mut frame));
            }
        }
        if frame.len() > HANDSHAKE_MAX_BYTES {
            return Err(ConnectError::Unreachable("the handshake reply is too long".into()));
        }
    }
    Ok(frames)
}

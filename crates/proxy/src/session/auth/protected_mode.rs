//! `protected_mode`. A Redis without a password serves only its own machine, but takes all clients of a Lockgate there for local ones. So
//! Lockgate refuses in its place, before the session runs any command.

use std::future::poll_fn;
use std::task::Poll;

use super::login::check_password;
use super::parse::{HelloCommand, auth_credentials};
use super::{UNAUTHENTICATED_LIMITS, UNAUTHENTICATED_LINK_KEY};
use crate::session::{Connection, Disconnected, SerialError, SerialResult};
use crate::wire::{as_byte_slices, is_error, split_args};
use crate::worker::Worker;
use lockgate_config::url::Address;
use lockgate_resp::protocol::inline::split_inline_command;
use lockgate_resp::protocol::request::RequestScanner;
use lockgate_resp::protocol::unavailable::unavailable_message;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::connect::{Credentials, Identity, LinkKey};

const DENIED_ERROR: &str = "DENIED Lockgate is running in protected mode: its Redis is on the same machine, so clients from other \
    machines must first log in with a password or a certificate. Set a password in Redis or define acl.users, and give it to this \
    client. If only trusted hosts can reach this port, you can set protected_mode = false instead";

/// Returns once the session may start. Otherwise tells the client why not, and closes the connection.
pub async fn enforce_protected_mode(conn: &mut Connection) -> Result<(), Disconnected> {
    // As in Redis, only the loopback is local: a gateway or a container's port mapping can give remote clients an address of this machine.
    let is_remote = conn.info().origin.peer_ip.is_some_and(|ip| !ip.is_loopback());
    if !is_remote || conn.auth.has_certificate || !conn.worker().shared.startup_config.protected_mode {
        return Ok(());
    }
    let Err(error) = Box::pin(admit_remote_client(conn)).await else { return Ok(()) };
    Box::pin(async move {
        conn.report_error(error).await?;
        conn.close().await
    })
    .await
}

async fn admit_remote_client(conn: &mut Connection) -> SerialResult {
    let worker = conn.worker().clone();
    if !conn.while_connected(is_upstream_local(&worker)).await? {
        return Ok(());
    }
    let is_login_required = conn.while_connected(requires_login(conn)).await?;
    if is_login_required == Some(true) {
        return Ok(());
    }
    if let Some(credentials) = peek_credentials(conn).await?
        && is_real_password(conn, credentials).await?
    {
        return Ok(());
    }
    if is_login_required.is_none() {
        return Err(SerialError::Unavailable(unavailable_message("the upstream has not answered yet")));
    }
    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
    if let Some(clients) = LOG_LIMITER.record_occurrence() {
        let last = &conn.info().origin.peer;
        tracing::warn!(
            clients,
            last,
            "clients without a password were refused; give them one, or set protected_mode = false"
        );
    }
    Err(SerialError::reply(DENIED_ERROR))
}

async fn is_upstream_local(worker: &Worker) -> bool {
    let config = &worker.shared.startup_config;
    let masters = worker.router.masters();
    let mut addresses: Vec<&Address> = masters.iter().map(|links| &links.endpoint().address).collect();
    // A cluster's links have only its first seed. And while the Sentinels name no master, it may be wherever they are.
    if worker.shared.topology.cluster().is_some() || matches!(addresses[..], [Address::Unresolved(_)]) {
        addresses = config.upstream.addresses();
    }
    for address in addresses {
        if worker.shared.local_upstream.is_on_this_machine(address, config.links.connect_timeout).await {
            return true;
        }
    }
    false
}

/// Whether the session itself will ask the client to log in; `None` if that is unknown.
async fn requires_login(conn: &Connection) -> Option<bool> {
    match conn.auth.account() {
        Some(account) if !account.permissions.is_authenticated() => Some(true),
        _ if conn.key().identity == Identity::Service => Some(false),
        _ => conn.worker().shared.login_requirement.check(&conn.worker().router).await,
    }
}

/// The credentials in the client's first command, which stays in the input for the session.
async fn peek_credentials(conn: &mut Connection) -> Result<Option<Credentials>, Disconnected> {
    let timeout = conn.worker().shared.startup_config.limits.handshake_timeout;
    let mut scanner = RequestScanner::new();
    let first_command = poll_fn(|cx| {
        conn.client.try_flush(cx)?;
        loop {
            match scanner.scan_command(conn.input.buffered(), &UNAUTHENTICATED_LIMITS) {
                Ok(None) if conn.input.read_more(cx, &conn.client.worker, usize::MAX)? => {}
                Ok(None) if conn.input.is_closed || conn.worker().is_draining() => {
                    return Poll::Ready(Err(Disconnected));
                }
                Ok(None) => return Poll::Pending,
                scanned => return Poll::Ready(Ok(scanned.ok().flatten())),
            }
        }
    });
    let frame = match timeout {
        Some(timeout) => tokio::time::timeout(timeout, first_command).await.unwrap_or(Ok(None))?,
        None => first_command.await?,
    };
    Ok(frame.and_then(|frame| match &conn.input.buffered()[..frame.len] {
        command if frame.is_multibulk => credentials_in(&split_args(command)),
        line => credentials_in(&as_byte_slices(&split_inline_command(line).ok()?)),
    }))
}

fn credentials_in(argv: &[&[u8]]) -> Option<Credentials> {
    match argv.first()?.to_ascii_lowercase().as_slice() {
        b"auth" => auth_credentials(argv),
        b"hello" => HelloCommand::parse(argv).auth().cloned(),
        _ => None,
    }
}

/// Whether `credentials` prove anything: a user with `nopass` accepts every password. Fails if they are wrong.
async fn is_real_password(conn: &Connection, credentials: Credentials) -> SerialResult<bool> {
    let worker = conn.worker();
    let user_name = credentials.user_or_default().to_vec();
    if let Some(accounts) = &worker.shared.acl_accounts {
        let argv: [&[u8]; 3] = [b"AUTH", &user_name, &credentials.password];
        let (_, user) = conn.while_connected(check_password(&conn.auth, accounts, &argv)).await??;
        if !user.is_nopass() || !accounts.forwards_client_credentials {
            return Ok(!user.is_nopass());
        }
    }
    // With the user's name, a server without a password answers as for any other user with `nopass`.
    let credentials = Credentials { user: Some(user_name.clone()), ..credentials };
    let request = credentials.auth_command();
    let key = LinkKey { identity: Identity::Named(credentials.into()), ..UNAUTHENTICATED_LINK_KEY };
    let reply = conn.while_connected(conn.auth.validate_on_upstream(request, &key)).await??;
    if is_error(&reply) {
        return Err(SerialError::Reply(reply));
    }
    // A server that requires a login admits this client by itself. Asking it further would only add to its `ACL LOG`.
    if conn.while_connected(worker.shared.login_requirement.check(&worker.router)).await? == Some(true) {
        return Ok(true);
    }
    conn.while_connected(conn.auth.has_upstream_password(&user_name)).await?
}

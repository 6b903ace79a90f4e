//! Chooses the identity with which a client's commands reach the upstream.
//!
//! Before an unauthenticated client's first command, Lockgate asks the upstream whether it requires a password. A Lockgate user's commands
//! run as Lockgate, as that user (`upstream_auth = "passthrough"`), or as a *mirror user*: an upstream user with the same permissions,
//! which lets the upstream authorize scripts.

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use super::{AuthCheckStatus, UNAUTHENTICATED_LIMITS};
use crate::session::backend::{Effect, SendCommand};
use crate::session::{Connection, Disconnected, SerialError, SerialResult};
use crate::wire::{OK_REPLY, error_reply};
use lockgate_acl::{ClientPermissions, ScriptPolicy, User, needs_upstream_user};
use lockgate_resp::commands::DedicatedReason;
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::request::RequestScanner;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::connect::{Credentials, Identity, LinkKey, auth_check_command, is_noauth, service_credentials};
use lockgate_upstream::links::auth_check::AnonymousAccess;

/// How long the first client waits for the upstream's command table. After that, Lockgate authorizes commands without the table.
const COMMAND_TABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the upstream whether this client has to authenticate, unless that is known. The check prefers the client's dedicated link, which
/// shows the rule that applied when the client connected. That link must have no pending replies.
pub async fn check_auth_required(conn: &mut Connection) -> SerialResult {
    if conn.auth.needs_auth_check() { Box::pin(query_auth_required(conn)).await } else { Ok(()) }
}

async fn query_auth_required(conn: &mut Connection) -> SerialResult {
    if conn.auth.needs_identity_sync() {
        conn.drain_replies().await?;
        sync_upstream_identity(conn).await?;
    }
    if !conn.auth.needs_auth_check() {
        return Ok(());
    }
    let access = match conn.dedicated() {
        Some(dedicated) if dedicated.accepts_internal_commands() => {
            AnonymousAccess::Confirmed(!is_noauth(&conn.call_on_dedicated(&auth_check_command()).await?))
        }
        Some(_) => return Ok(()),
        None => {
            conn.drain_replies().await?;
            conn.while_connected(conn.worker().router.clone().check_anonymous_access()).await?
        }
    };
    let (is_allowed, admission) = match access {
        AnonymousAccess::Confirmed(is_allowed) => (is_allowed, AuthCheckStatus::Checked),
        AnonymousAccess::Assumed(is_allowed) => (is_allowed, AuthCheckStatus::Inconclusive),
        // After this error, the upstream would close a direct connection too.
        AnonymousAccess::Rejected(line) => return Err(SerialError::Close([&line[..], b"\r\n"].concat())),
    };
    conn.auth.auth_check = admission;
    let identity = if is_allowed { Identity::Anonymous } else { Identity::Unauthenticated };
    if identity != conn.key().identity {
        conn.set_link_key(LinkKey { identity, ..conn.key().clone() });
    }
    Ok(())
}

/// Forwards a stateless command unchanged on the current link.
pub async fn forward_stateless(conn: &mut Connection, command: &[u8]) -> SerialResult {
    let effect = Effect::OnData(conn.key().db, command);
    forward_stateless_with(conn, (command, effect), &mut |ticket| ticket.forward(command, 1)).await
}

/// Like [`forward_stateless`]. On a shared link, `send` is called once to send it.
pub async fn forward_stateless_with(
    conn: &mut Connection,
    command: (&[u8], Effect<'_>),
    send: &mut SendCommand<'_>,
) -> SerialResult {
    // Once the upstream stops requiring a password, no unauthenticated link can be opened, so the client needs its new identity.
    while !poll_fn(|cx| conn.poll_forward_stateless(cx, command, send)).await? {
        check_auth_required(conn).await?;
    }
    Ok(())
}

/// Opens the upstream link of a session in relay mode. On failure, reports the error and disconnects.
pub async fn start_relay_session(conn: &mut Connection) -> Result<(), Disconnected> {
    let connect = async {
        sync_upstream_identity(conn).await?;
        // A cluster's link stands for links to all masters, which have to know whether the client may use them without a password.
        if conn.worker().links().cluster().is_some() {
            check_auth_required(conn).await?;
        }
        conn.open_relay_link().await
    };
    let Err(error) = connect.await else { return Ok(()) };
    conn.report_error(error).await?;
    conn.close().await
}

/// Moves the session to a dedicated link, for example so that a slow reader does not delay a shared link. If no link is available, waits
/// for the client to read its output.
pub async fn switch_to_dedicated_link(conn: &mut Connection, reason: DedicatedReason) -> SerialResult {
    // Another client's `CLIENT TRACKING … REDIRECT` can force this switch before this client has sent any command.
    check_auth_required(conn).await?;
    if let Err(error) = conn.acquire_dedicated_link(reason, None).await? {
        tracing::debug!(client = conn.info().id, %error, why = reason.metric_label(), "no dedicated link; waiting for the client");
        conn.use_shared_links();
        conn.info().cancel_link_requirement();
        conn.client.flush().await?;
    }
    Ok(())
}

/// Waits for the upstream's command table, then switches to the upstream identity that the user's permissions require.
pub async fn sync_upstream_identity(conn: &mut Connection) -> SerialResult {
    // The user cannot be changed inside a transaction.
    if conn.dedicated().is_some_and(|dedicated| !dedicated.accepts_internal_commands()) {
        return Ok(());
    }
    let Some(accounts) = conn.worker().shared.acl_accounts.clone() else { return Ok(()) };
    if !accounts.command_table_loaded.initialized() && conn.worker().links().is_available() {
        let loaded = tokio::time::timeout(COMMAND_TABLE_TIMEOUT, accounts.command_table_loaded.wait());
        let _ = conn.while_connected(loaded).await?;
    }
    // Another worker may have loaded the command table in the meantime.
    conn.refresh_permissions()?;
    let Some(account) = &mut conn.auth.account else { return Ok(()) };
    account.is_identity_synced = true;
    if accounts.forwards_client_credentials {
        return Ok(());
    }
    let permissions = account.permissions.clone();
    let users = permissions.users();
    let user = permissions.user();
    let upstream = |conn: &Connection| conn.worker().admin_caller(conn.key().db);
    let mut identity = Identity::Service;
    let mut scripts = ScriptPolicy::Allowed;
    if needs_upstream_user(user, users.catalog()) {
        let service = service_credentials(conn.worker().links().endpoint());
        let mirrored = accounts.mirror_user_credentials(users, user, service.as_ref());
        let router = conn.worker().router.clone();
        let command = mirrored.create_user_command.clone();
        let created = match router.is_quorum() {
            true => conn.while_connected(router.call(LinkKey::for_service_user(conn.key().db), command)).await?,
            false => conn.while_connected(upstream(conn).call(command)).await?,
        };
        match created {
            Ok(reply) if reply.starts_with(b"-") => scripts = report_mirror_user_failure(conn, user, &reply),
            // If the upstream is unavailable, each link creates the mirror user when it reconnects.
            created => {
                created
                    .iter()
                    .for_each(|_| conn.worker().lock_service().capabilities().mark_present(Capability::UserCreation));
                identity = Identity::Mirrored(Rc::new(mirrored));
            }
        }
    }
    if accounts.outdated_mirror_users.try_start_cleanup() {
        let upstream = upstream(conn);
        tokio::task::spawn_local(async move { accounts.outdated_mirror_users.run_cleanup(upstream).await });
    }
    if identity != conn.key().identity
        && let Some(refused) = switch_upstream_identity(conn, identity).await?
    {
        scripts = report_mirror_user_failure(conn, user, &refused);
    }
    if let Some(account) = &mut conn.auth.account {
        account.permissions = Rc::new(ClientPermissions::clone(&permissions).with_script_policy(scripts));
    }
    Ok(())
}

fn report_mirror_user_failure(conn: &Connection, user: &User, reply: &[u8]) -> ScriptPolicy {
    let shared = &conn.worker().shared;
    let why = reply.trim_ascii_end().escape_ascii();
    tracing::debug!(user = %user.name().escape_ascii(), %why, "could not create an upstream user");
    shared.lock_service.capabilities().mark_missing(Capability::UserCreation, reply);
    let reason = "this user's scripts are refused because Lockgate may not create an upstream user to enforce its \
                  permissions, unless they visibly keep to their KEYS; grant 'acl|setuser' to Lockgate's account, or set \
                  acl.upstream_auth = \"passthrough\"";
    ScriptPolicy::DeclaredKeysOnly(reason.into(), shared.known_scripts.clone())
}

/// Sends the client's further commands as `identity`. Returns the upstream's error if it rejects that identity.
pub async fn switch_upstream_identity(conn: &mut Connection, identity: Identity) -> SerialResult<Option<Vec<u8>>> {
    let key = LinkKey { identity, ..conn.key().clone() };
    let request = match &key.identity {
        Identity::Named(credentials) => credentials.auth_command(),
        Identity::Mirrored(mirrored) => mirrored.credentials.auth_command(),
        // Without credentials, Lockgate is the upstream's default user. That user has no password, so `AUTH` accepts any.
        _ => service_credentials(conn.worker().links().endpoint())
            .unwrap_or_else(|| Credentials { user: Some(b"default".to_vec()), password: b"any".to_vec() })
            .auth_command(),
    };
    let reply = match conn.dedicated() {
        Some(dedicated) if dedicated.accepts_internal_commands() => conn.call_on_dedicated(&request).await?,
        Some(_) => error_reply("ERR a transaction is open"),
        None if matches!(key.identity, Identity::Named(_)) => {
            match conn.while_connected(conn.auth.validate_on_upstream(request, &key)).await? {
                Ok(reply) => reply,
                Err(error) => return conn.report_error(error).await.and(Err(Disconnected)).map_err(SerialError::from),
            }
        }
        None => OK_REPLY.to_vec(),
    };
    if reply.starts_with(b"-") {
        return Ok(Some(reply));
    }
    conn.record_link_key_change(key);
    Ok(None)
}

pub fn skips_auth_check(bytes: &[u8]) -> bool {
    starts_with_auth(bytes) || starts_with_quit(bytes)
}

/// Whether `bytes` start with a complete `AUTH` or `HELLO … AUTH`. These do not depend on the client's previous identity.
fn starts_with_auth(bytes: &[u8]) -> bool {
    let Ok(Some(frame)) = RequestScanner::new().scan_command(bytes, &UNAUTHENTICATED_LIMITS) else { return false };
    let is_at = |at, word: &[u8]| args(&bytes[..frame.len]).nth(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word));
    frame.is_multibulk && (is_at(0, b"auth") || (is_at(0, b"hello") && is_at(2, b"auth")))
}

/// Whether `bytes` begin with `QUIT`. It needs no permission, and liveness probes rely on a reply while the upstream hangs.
fn starts_with_quit(bytes: &[u8]) -> bool {
    let starts_with = |form: &[u8]| bytes.get(..form.len()).is_some_and(|start| start.eq_ignore_ascii_case(form));
    starts_with(b"*1\r\n$4\r\nQUIT\r\n") || starts_with(b"QUIT\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_authenticating_commands_skip_the_admission_check() {
        let command = |line: &str| crate::wire::encoded(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        for line in ["AUTH pw", "auth user pw", "HELLO 3 AUTH u p", "hello 2 auth u p SETNAME n"] {
            assert!(starts_with_auth(&command(line)), "{line}");
        }
        for line in ["GET k", "HELLO", "HELLO 3", "HELLO 3 SETNAME auth", "HELLO AUTH u p", "MULTI", "QUIT"] {
            assert!(!starts_with_auth(&command(line)), "{line}");
        }
        let cut = command("AUTH pw");
        assert!(!starts_with_auth(&cut[..cut.len() - 3]));
        assert!(!starts_with_auth(b""));
    }
}

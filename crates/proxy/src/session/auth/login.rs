//! `AUTH`, `HELLO … AUTH` and `ACL …` for Lockgate's own users. They are answered locally.

use std::sync::Arc;

use super::account::client_info_line;
use super::admission::{switch_upstream_identity, sync_upstream_identity};
use super::parse::{HelloCommand, HelloOption, auth_credentials};
use super::recheck::reauthorize_transaction;
use super::unknown_keys::ask_for_keys;
use super::{SessionAuth, upstream_user};
use crate::session::commands::{LocalReply, execute_acl_command, not_in_multi_error, not_while_subscribed_error};
use crate::session::{Connection, Disconnected, SerialError, SerialResult};
use crate::users::AclAccounts;
use crate::wire::{OK_REPLY, encoded, split_args};
use lockgate_acl::{AclLogContext, AclLogReason, AuthError, User, Users, execute_auth};
use lockgate_upstream::connect::Identity;

pub enum AccountOutcome {
    Handled,
    NotHandled,
    /// The caller runs this rewritten command instead of the client's.
    Rewritten(Vec<u8>),
}

/// Handles `AUTH`, `HELLO` and `ACL`, and rechecks the queued commands before `EXEC`.
pub async fn handle_account_command(
    conn: &mut Connection,
    command: &[u8],
    name: &[u8],
) -> SerialResult<AccountOutcome> {
    let name = name.to_ascii_lowercase();
    let argv = split_args(command);
    let hello = match name.as_slice() {
        b"auth" | b"acl" => None,
        b"hello" => Some(HelloCommand::parse(&argv)),
        b"exec" if reauthorize_transaction(conn).await? => return Ok(AccountOutcome::Handled),
        _ => return Ok(AccountOutcome::NotHandled),
    };
    let is_authenticated = conn.auth.account().is_some_and(|account| account.permissions.is_authenticated());
    if hello.as_ref().is_some_and(|hello| hello.auth().is_none() && (is_authenticated || !hello.is_fully_parsed)) {
        return Ok(AccountOutcome::NotHandled);
    }
    conn.drain_replies().await?;
    match (conn.dedicated_mut(), hello) {
        (Some(dedicated), _) if dedicated.state.is_multi && name == b"acl" => dedicated.queue_acl_command(command),
        (Some(dedicated), _) if dedicated.state.is_multi => dedicated.reject_command(not_in_multi_error(&name)),
        (Some(dedicated), _) if dedicated.modes().is_pubsub_only() => {
            dedicated.reject_command(not_while_subscribed_error(&name))
        }
        (_, Some(hello)) => {
            log_in_with_hello(conn, &hello).await?;
            return Ok(AccountOutcome::Rewritten(hello_without_credentials(&argv)));
        }
        _ if name == b"acl" => run_acl(conn, &argv).await?,
        _ => {
            log_in(conn, &argv).await?;
            conn.send_reply(OK_REPLY);
        }
    }
    Ok(AccountOutcome::Handled)
}

/// Checks the credentials of a `HELLO`. Fails if the client is unauthenticated afterwards.
async fn log_in_with_hello(conn: &mut Connection, hello: &HelloCommand) -> SerialResult {
    for credentials in hello.options.iter().filter_map(HelloOption::credentials) {
        log_in(conn, &[b"AUTH", credentials.user_or_default(), &credentials.password]).await?;
    }
    let permissions = conn.auth.account().map(|account| &account.permissions);
    let Some(permissions) = permissions.filter(|permissions| !permissions.is_authenticated()) else { return Ok(()) };
    // Newer servers include `<proto>` in this error text.
    let proto = if permissions.users().dialect().errors_include_user_name { "<proto> " } else { "" };
    Err(SerialError::reply(format!(
        "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO {proto}AUTH <user> <pass> option can be used to \
         authenticate the client and select the RESP protocol version at the same time"
    )))
}

/// Checks the password of an `AUTH` for a Lockgate user, without logging the client in. Returns the user, and the list that it is from.
pub(super) async fn check_password(
    auth: &SessionAuth,
    accounts: &AclAccounts,
    argv: &[&[u8]],
) -> SerialResult<(Arc<Users>, Arc<User>)> {
    let claimed = auth_credentials(argv).map(|credentials| Identity::Named(credentials.into()));
    if let Some(claimed) = &claimed {
        auth.throttle_login(claimed).await.map_err(SerialError::Reply)?;
    }
    let users = accounts.snapshot().1;
    let user = execute_auth(argv, &users).cloned().map_err(|error| {
        if let (AuthError::WrongPassword, Some(claimed)) = (error, &claimed) {
            let client = client_info_line(&auth.info);
            accounts.log_denial(AclLogReason::Auth, AclLogContext::TopLevel, b"AUTH", upstream_user(claimed), &client);
            auth.record_wrong_password(claimed);
        }
        SerialError::reply(error)
    })?;
    if let Some(claimed) = &claimed {
        auth.worker.shared.auth_throttle.record_success(claimed);
    }
    Ok((users, user))
}

/// Runs `AUTH` for a Lockgate user. On success, the caller sends the reply.
async fn log_in(conn: &mut Connection, argv: &[&[u8]]) -> SerialResult {
    let Some(accounts) = conn.worker().shared.acl_accounts.clone() else { return Ok(()) };
    let (users, user) = conn.while_connected(check_password(&conn.auth, &accounts, argv)).await??;
    if accounts.forwards_client_credentials
        && let Some(credentials) = auth_credentials(argv)
        && let Some(refused) = switch_upstream_identity(conn, Identity::Named(credentials.into())).await?
    {
        return Err(SerialError::Reply(refused));
    }
    if let Some(account) = &mut conn.auth.account {
        account.set_user(users, user);
    }
    sync_upstream_identity(conn).await?;
    conn.set_link_key(conn.key().clone());
    conn.auth.acquire_connection_permit(false)
}

async fn run_acl(conn: &mut Connection, argv: &[&[u8]]) -> Result<(), Disconnected> {
    let keys = match argv {
        [_, subcommand, _user, tested @ ..] if subcommand.eq_ignore_ascii_case(b"dryrun") => {
            ask_for_keys(conn, tested).await?.unwrap_or_default()
        }
        _ => None,
    };
    let LocalReply { reply, closes_connection } = execute_acl_command(conn.info(), &conn.auth, argv, keys.as_ref());
    conn.send_reply(&reply);
    if let Some(deluser) =
        conn.auth.account().and_then(|account| account.user_store.outdated_mirror_users.take_deluser_for_deleted())
    {
        // Delete the upstream copies of deleted users. A failure is harmless, because no client can log in as such a copy.
        drop(conn.worker().admin_caller(conn.key().db).call(deluser));
    }
    if closes_connection { conn.close().await } else { Ok(()) }
}

/// Removes the credentials from a `HELLO` before it is forwarded, because they were checked locally.
fn hello_without_credentials(argv: &[&[u8]]) -> Vec<u8> {
    let mut retained: Vec<&[u8]> = argv.iter().take(2).copied().collect();
    let mut rest = argv.get(2..).unwrap_or_default();
    while let [option, more @ ..] = rest {
        rest = match more {
            [_, _, tail @ ..] if option.eq_ignore_ascii_case(b"auth") => tail,
            [name, tail @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                retained.extend([*option, *name]);
                tail
            }
            // The upstream reports the invalid option. The remaining arguments are dropped.
            _ => {
                retained.push(option);
                break;
            }
        };
    }
    encoded(&retained)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_password_goes_upstream_with_hello() {
        for (input, sent) in [
            ("HELLO 3 AUTH u p", "HELLO 3"),
            ("HELLO 3 AUTH u p SETNAME n", "HELLO 3 SETNAME n"),
            ("HELLO 3 SETNAME n auth u p", "HELLO 3 SETNAME n"),
            ("HELLO 3 AUTH u p AUTH v", "HELLO 3 AUTH"),
            ("HELLO 3 AUTH u p NOPE x", "HELLO 3 NOPE"),
        ] {
            let argv: Vec<&[u8]> = input.split(' ').map(str::as_bytes).collect();
            let command = hello_without_credentials(&argv);
            let actual: Vec<_> = split_args(&command).into_iter().map(String::from_utf8_lossy).collect();
            assert_eq!(actual.join(" "), sent);
        }
    }
}

//! Asks the upstream for the keys of a command, if its command table does not describe them.

use crate::session::{Connection, Disconnected, SerialError, SerialResult};
use crate::wire::{encoded, split_args};
use lockgate_acl::{AuthorizedFrame, Refusal, ReportedKeys};
use lockgate_core::domain::Db;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::call::CallError;

/// Authorizes the complete `command` in the database `db`, with the upstream's help if necessary.
pub async fn authorize_serially(
    conn: &mut Connection,
    command: &[u8],
    frame: RequestFrame,
    db: Db,
) -> SerialResult<Result<AuthorizedFrame, Box<Refusal>>> {
    let decision = conn.auth.authorizer().authorize(command, frame.clone(), db);
    if !decision.as_ref().is_err_and(|refusal| refusal.needs_reported_keys) {
        return Ok(decision);
    }
    let keys = match Box::pin(ask_for_keys(conn, &split_args(command))).await? {
        Ok(keys) => keys,
        // The client sees an outage as it does for any other command. On a dedicated link, the refusal aborts a transaction.
        Err(error) if conn.dedicated().is_none() => {
            Box::pin(conn.drain_replies()).await?;
            return Err(SerialError::from(error));
        }
        Err(_) => None,
    };
    Ok(conn.auth.authorizer().authorize_with_keys(command, frame, db, keys.as_ref()))
}

/// The keys of the command `argv`, if the upstream has to name them and does.
pub async fn ask_for_keys(
    conn: &Connection,
    argv: &[&[u8]],
) -> Result<Result<Option<ReportedKeys>, CallError>, Disconnected> {
    let catalog = conn.auth.account().map(|account| account.permissions.users().catalog());
    let Some(argv) = catalog.and_then(|catalog| catalog.command_with_unknown_keys(argv)) else { return Ok(Ok(None)) };
    let upstream = conn.worker().admin_caller(0);
    let ask = async {
        // A server before Redis 7.0 has only the second.
        for subcommand in [&b"GETKEYSANDFLAGS"[..], b"GETKEYS"] {
            let reply = upstream.call(encoded(&[&[&b"COMMAND"[..], subcommand], argv].concat())).await?;
            if let Some(keys) = ReportedKeys::parse(&reply) {
                return Ok(Some(keys));
            }
        }
        Ok(None)
    };
    conn.while_connected(ask).await
}

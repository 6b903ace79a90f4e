//! Meets the [prerequisite](Prerequisite) of a serial command.

use crate::session::auth::{check_auth_required, is_wrong_password};
use crate::session::client::Prerequisite;
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{OK_REPLY, encoded};
use lockgate_upstream::client_scripts::CallForm;
use lockgate_upstream::connect::is_noauth;
use lockgate_upstream::link::scripts::CommandPermission;

/// A pause of writes does not hold this script back. Redis 6 cannot compile it, but checks the permission first.
const EMPTY_SCRIPT: &[u8] = b"#!lua flags=no-writes\nreturn";

/// Returns the prerequisite of `command` that can only be met once it has been sent, if any.
pub async fn meet_prerequisite(conn: &mut Connection, name: &[u8], command: &[u8]) -> SerialResult<Prerequisite> {
    let mut prerequisite = conn.client.check_server_state(&conn.auth, name, command);
    if let Prerequisite::TextPermission(form) = prerequisite {
        Box::pin(ask_text_permission(conn, form)).await?;
        prerequisite = conn.client.check_server_state(&conn.auth, name, command);
    }
    if prerequisite == Prerequisite::Lost {
        Box::pin(conn.drain_replies()).await?;
        tracing::debug!(client = conn.info().id, "closing a connection whose script or writes a server may lack");
        return Err(SerialError::Close(Vec::new()));
    }
    Ok(prerequisite)
}

/// Runs `SCRIPT FLUSH` for a session on shared links. After one that the node has not seen succeed, links go on sending the texts.
pub async fn flush_scripts(conn: &mut Connection, command: &[u8]) -> SerialResult {
    conn.drain_replies().await?;
    check_auth_required(conn).await?;
    let reply = conn.call_upstream(command.to_vec()).await?;
    if reply == OK_REPLY {
        conn.worker().shared.servers.scripts().on_flush();
    }
    conn.send_reply(&reply);
    Ok(())
}

/// A user can have `EVALSHA` without `EVAL`. A link must know beforehand, because a retry would not keep the order of commands.
async fn ask_text_permission(conn: &mut Connection, form: CallForm) -> SerialResult {
    conn.await_state_changes().await?;
    check_auth_required(conn).await?;
    let reply = match conn.call_upstream(encoded(&[form.text_command(), EMPTY_SCRIPT, b"0"])).await {
        // An error would leave the transaction to run without this command.
        Err(_) if conn.dedicated().is_some_and(|dedicated| dedicated.state.is_multi) => {
            return Err(SerialError::Close(Vec::new()));
        }
        reply => reply?,
    };
    // The command itself then fails in the same way, unless its link has logged in before.
    if is_noauth(&reply) || is_wrong_password(&reply) {
        return Ok(());
    }
    // Redis checks permissions before its own state, so any other error shows that the user has this one.
    let permission = match reply.starts_with(b"-NOPERM") || reply.starts_with(b"-ERR unknown command") {
        true => CommandPermission::Denied,
        false => CommandPermission::Allowed,
    };
    conn.worker().shared.servers.scripts().set_permission(conn.client.upstream_user(&conn.auth), form, permission);
    Ok(())
}

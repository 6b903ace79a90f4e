//! The `CLIENT` command. Lockgate answers subcommands about clients from its registry, after checking the permission upstream. Subcommands
//! that change connection state use a dedicated link. The rest are forwarded.

mod handler;
mod redirect;

pub use self::handler::{execute_subcommand, parse_kill_filters};
pub use self::redirect::TrackingRedirect;
use self::redirect::UNKNOWN_REDIRECT_ERROR;
use super::LocalReply;
use super::stand_ins::{CLIENT_REPLY_ON, client_setting_effect, parse_reply_mode, unknown_subcommand_error};
use crate::session::auth::{forward_on_separate_link, forward_stateless};
use crate::session::backend::ReplyMode;
use crate::session::{Connection, DedicatedBackend, SerialError, SerialResult};
use crate::wire::error_text;
use lockgate_resp::commands::client::ClientSubcommand;
use lockgate_resp::commands::{ConnectionEffect, DedicatedReason, client_subcommand_effect};

pub async fn run_client_command(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    let Some(subcommand) = args.get(1).filter(|_| !conn.auth.must_authenticate()).map(|arg| arg.to_ascii_lowercase())
    else {
        return forward_stateless(conn, command).await;
    };
    conn.info().record_command(&[b"client|", &*subcommand].concat());
    if let Some(call) = ClientSubcommand::parse(args) {
        let upstream_reply = send_permission_probe(conn, call.encode_dry_run(args)).await?;
        match conn.execute_client_command(call, upstream_reply).await? {
            LocalReply { reply, closes_connection: true } => conn.reply_and_close(&reply).await?,
            LocalReply { reply, .. } => conn.send_reply(&reply),
        }
        return Ok(());
    }
    match subcommand.as_slice() {
        b"maint_notifications" => {
            conn.client.set_maint_notifications(&args[2..]);
            // If the upstream accepted this subcommand, its notifications would send clients directly to upstream servers.
            Err(SerialError::Reply(unknown_subcommand_error(String::from_utf8_lossy(args[1]))))
        }
        b"reply" => set_reply_mode(conn, command, args).await,
        b"tracking" | b"no-evict" | b"no-touch" | b"caching" | b"import-source" => {
            forward_client_setting(conn, command, args).await
        }
        _ => forward_stateless(conn, command).await,
    }
}

/// Sends a harmless `request` that tests a permission, on the link that the real command would use. Returns the reply.
async fn send_permission_probe(conn: &mut Connection, request: Vec<u8>) -> SerialResult<Vec<u8>> {
    match conn.dedicated().is_some_and(DedicatedBackend::accepts_internal_commands) {
        true => Ok(conn.call_on_dedicated(&request).await?),
        false => conn.call_upstream(request).await,
    }
}

/// Emulates `CLIENT REPLY`. Lockgate sends `CLIENT REPLY ON` upstream to check the permission, and drops suppressed replies itself.
async fn set_reply_mode(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    let mode = match args {
        [_, _, mode] => parse_reply_mode(mode),
        _ => None,
    };
    let Some(mode) = mode else { return forward_on_separate_link(conn, command).await };
    let reply = send_permission_probe(conn, CLIENT_REPLY_ON.to_vec()).await?;
    if reply.starts_with(b"-") {
        return Err(SerialError::Reply(reply));
    }
    if mode != ReplyMode::On {
        conn.acquire_dedicated_link(DedicatedReason::ReplyMode, None).await??;
    }
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.state.modes.set_reply_mode(mode);
    }
    match mode {
        ReplyMode::On => conn.send_reply(&reply),
        _ => conn.client.output.answer_silently(),
    }
    Ok(())
}

/// Forwards `CLIENT TRACKING` and similar settings on a dedicated link, which keeps their state.
async fn forward_client_setting(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    let effect = client_subcommand_effect(args);
    if conn.dedicated().is_none() && matches!(effect, ConnectionEffect::TrackingOff | ConnectionEffect::None) {
        return forward_on_separate_link(conn, command).await;
    }
    if let Some(refusal) = prepare_tracking_redirect(conn, args).await? {
        return Err(SerialError::Reply(refusal));
    }
    let redirected = TrackingRedirect::find(args)
        .map(|redirect| redirect.encode_for_upstream(conn.worker().registry()))
        .transpose()?;
    let is_tracking = effect == ConnectionEffect::TrackingOn;
    conn.require_dedicated_link(if is_tracking { DedicatedReason::Tracking } else { DedicatedReason::ClientFlags })
        .await?;
    let command = redirected.as_deref().unwrap_or(command);
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.forward_with_effect(command, client_setting_effect(args));
    }
    Ok(())
}

/// Checks that this client may use `CLIENT TRACKING … REDIRECT id`, and waits for the target to acquire a dedicated link that the upstream
/// can redirect to. Returns the upstream's reply if the command is rejected.
pub async fn prepare_tracking_redirect(conn: &mut Connection, args: &[&[u8]]) -> SerialResult<Option<Vec<u8>>> {
    let Some(redirect) = TrackingRedirect::find(args).filter(TrackingRedirect::is_id_canonical) else {
        return Ok(None);
    };
    let reply = send_permission_probe(conn, redirect.encode_with_unknown_id()).await?;
    let is_permitted = error_text(&reply).is_some_and(|text| text.starts_with(UNKNOWN_REDIRECT_ERROR));
    let Some(target) = conn.worker().registry().find(redirect.target_id).filter(|_| is_permitted) else {
        return Ok(Some(reply));
    };
    if target.id != conn.info().id || conn.acquire_dedicated_link(DedicatedReason::Tracking, None).await?.is_ok() {
        target.require_dedicated_link();
        let limit = conn.worker().links().settings().connect_timeout;
        // A timeout is ignored here. The command fails later if the target still has no link.
        let _ = conn.while_connected(tokio::time::timeout(limit, target.wait_for_dedicated_link())).await?;
    }
    Ok(None)
}

//! `HELLO`, `AUTH`, `SELECT` and `RESET`, which set a session's identity, database and protocol once the upstream has validated them.

use super::admission::{check_auth_required, forward_stateless, start_relay_session};
use super::parse::{HelloCommand, auth_credentials, parse_db_number, replace_hello_client_id};
use super::{SessionAuth, UNAUTHENTICATED_LINK_KEY, initial_link_key};
use crate::session::backend::SessionChange;
use crate::session::commands::queue_local_command;
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{build_frame, encoded, is_error};
use crate::worker::Worker;
use lockgate_core::domain::Resp;
use lockgate_engine::LockReply;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::links::ServerLinks;
use lockgate_upstream::router::Router;

pub async fn run_hello(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    let hello = HelloCommand::parse(args);
    let claimed = hello.auth().map(|credentials| Identity::Named(credentials.clone().into()));
    if !hello.is_atomic() {
        return match hello.options.is_empty() {
            true => forward_on_separate_link(conn, command).await,
            false => run_non_atomic_hello(conn, command, claimed).await,
        };
    }
    let mut key = conn.key().clone();
    key.resp = hello.resp.unwrap_or(key.resp);
    let mut local_reply = None;
    match claimed {
        Some(claimed) => key.identity = claimed,
        None => local_reply = conn.while_connected(outage_hello_reply(conn.worker(), &conn.auth, key.resp)).await?,
    }
    let reply = match local_reply {
        Some(reply) => reply,
        None => conn.while_connected(conn.auth.validate_on_upstream(hello.upstream_request(command), &key)).await??,
    };
    set_link_key_if_accepted(conn, key, &reply)?;
    let sets_name_before_auth = || conn.worker().links().upstream_info().is_setname_applied_before_auth();
    if let Some(name) = hello.client_name()
        && (!is_error(&reply) || (reply.starts_with(b"-NOAUTH") && sets_name_before_auth()))
    {
        conn.info().set_name(name.to_vec());
    }
    conn.send_reply(&replace_hello_client_id(reply, conn.info().id));
    Ok(())
}

/// The reply to `HELLO` if the upstream stays unreachable for `links.hold`, so that RESP3 clients can still run `LOCK.HEALTH`. Passwords
/// are never accepted this way: only the upstream can check them.
async fn outage_hello_reply(worker: &Worker, auth: &SessionAuth, resp: Resp) -> Option<Vec<u8>> {
    let links = worker.router.available_master();
    if links.is_available() || auth.must_authenticate() {
        return None;
    }
    let reply = local_hello_reply(&links, resp)?;
    (!links.reachability.wait_for_recovery(links.reachability.recovery_wait_timer()).await).then_some(reply)
}

/// A reply to `HELLO` that needs no request; `None` until the upstream has reported its version.
pub fn local_hello_reply(links: &ServerLinks, resp: Resp) -> Option<Vec<u8>> {
    let (server, version) = links.upstream_info().name_and_version.clone()?;
    let text = |text: &str| LockReply::Bulk(text.into());
    let fields = vec![
        ("server", text(server)),
        ("version", text(&version)),
        ("proto", LockReply::Integer(if resp == Resp::V3 { 3 } else { 2 })),
        ("id", LockReply::Integer(0)),
        ("mode", text(if links.cluster().is_some() { "cluster" } else { "standalone" })),
        ("role", text("master")),
        ("modules", LockReply::Array(Vec::new())),
    ];
    Some(build_frame(|out| LockReply::Map(fields).encode(resp, out)))
}

/// Runs a `HELLO` that can fail after applying some options. It runs on a dedicated link, and Lockgate then checks what it changed.
async fn run_non_atomic_hello(conn: &mut Connection, command: &[u8], claimed: Option<Identity>) -> SerialResult {
    check_auth_required(conn).await?;
    conn.acquire_dedicated_link(DedicatedReason::Unknown, None).await??;
    if let Some(claimed) = &claimed {
        conn.while_connected(conn.auth.throttle_login(claimed)).await?.map_err(SerialError::Reply)?;
    }
    if let Some(dedicated) = conn.backend.dedicated_mut() {
        queue_local_command(&conn.client, dedicated, command);
    }
    conn.drain_replies().await?;
    Ok(conn.verify_failed_hello().await?)
}

pub async fn run_auth(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    let Some(credentials) = auth_credentials(args) else { return forward_on_separate_link(conn, command).await };
    let key = LinkKey { identity: Identity::Named(credentials.into()), ..conn.key().clone() };
    validate_and_set_link_key(conn, command, key).await
}

pub async fn run_select(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    let db = if let [_, db] = args { parse_db_number(db) } else { None };
    let Some(db) = db else { return forward_on_separate_link(conn, command).await };
    validate_and_set_link_key(conn, command, LinkKey { db, ..conn.key().clone() }).await
}

async fn validate_and_set_link_key(conn: &mut Connection, command: &[u8], key: LinkKey) -> SerialResult {
    let reply = conn.while_connected(conn.auth.validate_on_upstream(command.to_vec(), &key)).await??;
    set_link_key_if_accepted(conn, key, &reply)?;
    conn.send_reply(&reply);
    Ok(())
}

fn set_link_key_if_accepted(conn: &mut Connection, key: LinkKey, reply: &[u8]) -> SerialResult {
    if is_error(reply) {
        return Ok(());
    }
    conn.set_link_key(key);
    conn.auth.acquire_connection_permit(false)
}

/// `RESET`: restores the state of a new connection. No upstream requires a permission for it.
pub async fn run_reset(conn: &mut Connection, args: &[&[u8]]) -> SerialResult {
    if args.len() != 1 {
        return Err(SerialError::reply("ERR wrong number of arguments for 'reset' command"));
    }
    let key = initial_link_key(conn.worker(), conn.auth.certificate_user.as_deref());
    // Keep the dedicated link if it receives another client's invalidations, or has a flag that `RESET` may not clear.
    if let Some(dedicated) = conn.backend.dedicated_mut()
        && (conn.client.info().needs_dedicated_link() || dedicated.modes().has_unresettable_state)
        && key == UNAUTHENTICATED_LINK_KEY
    {
        dedicated.forward_with_effect(&encoded(&[b"RESET"]), SessionChange::Reset.into());
        conn.drain_replies().await?;
        return conn.auth.acquire_connection_permit(true);
    }
    // `RESET` ends `CLIENT REPLY OFF`, but an earlier `CLIENT REPLY SKIP` still suppresses the reply to `RESET`.
    let is_skipped = conn.dedicated().is_some_and(|dedicated| dedicated.modes().skips_next_reply());
    let is_relay = conn.dedicated().is_some_and(|dedicated| dedicated.is_relay);
    conn.use_shared_links();
    conn.auth.reset();
    conn.set_link_key(key);
    conn.auth.acquire_connection_permit(is_skipped)?;
    if is_relay {
        Box::pin(start_relay_session(conn)).await?;
    }
    match is_skipped {
        true => conn.client.output.answer_silently(),
        false => conn.send_reply(b"+RESET\r\n"),
    }
    Ok(())
}

/// Forwards a command that the upstream should reject. It avoids shared links, whose state would change if the command succeeded.
pub async fn forward_on_separate_link(conn: &mut Connection, command: &[u8]) -> SerialResult {
    if conn.dedicated().is_some() {
        return forward_stateless(conn, command).await;
    }
    check_auth_required(conn).await?;
    let reply = conn.call_on_separate_link(Router::available_master, conn.auth.validation_link_key(), command).await?;
    conn.send_reply(&reply);
    Ok(())
}

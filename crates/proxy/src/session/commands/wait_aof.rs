//! Makes `WAITAOF` cover the writes that its client has sent on other links. By itself, `WAITAOF` covers only its own connection's last
//! write. The `PUBLISH` that precedes a `WAIT` does not help, because it does not enter the append-only file.
//!
//! So the key `lockgate:wait` is set and deleted first, by the URL's user if the client's may not.

use crate::session::{Connection, DedicatedBackend, SerialError, SerialResult};
use crate::wire::{encoded, is_error};
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::router::Router;

/// The expiry removes the key if the link breaks before [`DELETE_MARKER`].
const SET_MARKER: [&[u8]; 5] = [b"SET", b"lockgate:wait", b"", b"PX", b"1000"];
const DELETE_MARKER: [&[u8]; 2] = [b"DEL", b"lockgate:wait"];
const NOTHING_SYNCED_REPLY: &[u8] = b"*2\r\n:0\r\n:0\r\n";

/// Writes a marker on the session's dedicated link, behind which the `WAITAOF` `command` can be forwarded. If the client's user may not
/// write it, Lockgate waits in the client's place, answers, and returns `true`.
pub async fn cover_earlier_writes(conn: &mut Connection, command: &[u8]) -> SerialResult<bool> {
    reserve_link(conn, true);
    conn.drain_replies().await?;
    let is_written = !is_error(&conn.call_on_dedicated(&encoded(&SET_MARKER)).await?);
    if is_written {
        // Await the reply here. `WAITAOF` is not sent while a reply to Lockgate is pending, and if the session waited for that reply later,
        // it would give up its link.
        conn.call_on_dedicated(&encoded(&DELETE_MARKER)).await?;
        conn.dedicated_mut().into_iter().for_each(DedicatedBackend::on_aof_marker_written);
        reserve_link(conn, false);
        return Ok(false);
    }
    // The upstream decides whether the client may run the command.
    let own_reply = conn.call_on_dedicated(&encoded(&[b"WAITAOF", b"0", b"0", b"0"])).await?;
    reserve_link(conn, false);
    let reply = if is_error(&own_reply) { own_reply } else { wait_as_service(conn, command).await? };
    conn.send_reply(&reply);
    Ok(true)
}

fn reserve_link(conn: &mut Connection, is_reserved: bool) {
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.is_reserved = is_reserved;
    }
}

async fn wait_as_service(conn: &Connection, command: &[u8]) -> SerialResult<Vec<u8>> {
    let router = conn.worker().router.clone();
    let key = LinkKey::for_service_user(router.url_db());
    let (links, mut link) = conn.while_connected(router.take_dedicated_link_to(Router::master, &key)).await??;
    let wait = async {
        let written = link.request(&encoded(&SET_MARKER)).await?;
        link.request(&encoded(&DELETE_MARKER)).await?;
        let reply = link.request(command).await?;
        // If the marker was refused, as on a full server, the reply says nothing about the client's writes.
        Ok(if is_error(&written) && !is_error(&reply) { NOTHING_SYNCED_REPLY.to_vec() } else { reply })
    };
    let reply = tokio::select! {
        biased;
        reply = conn.while_connected(wait) => reply?.map_err(SerialError::link_lost)?,
        _ = conn.client.output.closed_by_peer() => return Err(SerialError::Disconnected),
    };
    links.dedicated.put_back(link);
    Ok(reply)
}

//! Pages through `LOCK.LIST`.

use std::io;

use lockgate_client::{BlockingClient, error_text, unexpected_reply};
use lockgate_resp::protocol::frame::{Value, decode};

/// The cursor with which a scan starts and ends.
pub(super) const FIRST_CURSOR: &[u8] = b"0";

/// Calls `visit` with each lock of one page, and returns the next cursor unless the scan is complete. The outer error is an I/O error;
/// the inner one is the node's error reply.
pub(super) fn read_lock_page(
    client: &mut BlockingClient,
    cursor: &[u8],
    options: &[&[u8]],
    visit: impl FnMut(&Value<'_>),
) -> io::Result<Result<Option<Vec<u8>>, String>> {
    let reply = client.call(&[&[b"LOCK.LIST", cursor, b"COUNT", b"1000"], options].concat())?;
    if let Some(error) = error_text(&reply) {
        return Ok(Err(error));
    }
    let page = decode(&reply).map_err(io::Error::other)?;
    let Some([Value::Bulk(next) | Value::Simple(next), Value::Array(locks), ..]) = page.as_array() else {
        return Err(unexpected_reply(&reply));
    };
    locks.iter().for_each(visit);
    Ok(Ok((*next != FIRST_CURSOR).then(|| next.to_vec())))
}

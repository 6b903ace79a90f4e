//! Client-side caching for the lock keys of scripts on a quorum. rueidislock's waiters sleep until such a key is invalidated.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::keys::CommandLockKeys;
use crate::session::Connection;
use crate::wire::{encoded, start_push_frame};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::lock_writes::KeyAccess;
use lockgate_resp::protocol::args::encode_command;

const INVALIDATION_DELAY: Duration = Duration::from_secs(1);

/// A script runs on other links than the client's, so Redis does not track what it reads. Returns a command that makes up for that, if the
/// client tracks.
pub fn tracking_read(conn: &Connection, lock_keys: &CommandLockKeys) -> Option<Vec<u8>> {
    let is_tracking = conn.dedicated().is_some_and(|dedicated| dedicated.modes().is_tracking);
    let names = lock_keys.names.iter().map(|name| &**name);
    (is_tracking && lock_keys.usage.access == KeyAccess::Script)
        .then(|| encoded(&Vec::from_iter([&b"EXISTS"[..]].into_iter().chain(names))))
}

/// Invalidates the keys after a while, whether or not they change. Only the first master tracks them, and a lock can be taken and released
/// on a majority without it.
pub fn invalidate_later(conn: &Connection, lock_keys: &CommandLockKeys) {
    if conn.key().resp != Resp::V3 || conn.dedicated().is_some_and(|dedicated| dedicated.modes().redirect.is_some()) {
        return;
    }
    let mut push = start_push_frame("invalidate", 1);
    encode_command(&Vec::from_iter(lock_keys.names.iter().map(|name| &**name)), &mut push);
    let output = Rc::downgrade(&conn.client.output);
    let info = conn.info().clone();
    tokio::task::spawn_local(async move {
        loop {
            tokio::time::sleep(INVALIDATION_DELAY).await;
            // After `RESET`, the connection speaks RESP2 and expects no push.
            let is_tracking = info.status.is_tracking_keys.load(Ordering::Relaxed);
            let expects_push = is_tracking && info.profile().resp_version == Resp::V3;
            let Some(output) = output.upgrade().filter(|_| expects_push) else { return };
            if output.can_push_before_replies() {
                output.push(&push);
                return output.flush();
            }
        }
    });
}

//! Hides the invalidation of a `SET NX` from its own client if that tracks keys with `NOLOOP`. The call runs on another link, so the upstream
//! does not know whose it is.
//!
//! That is not done for a call under a rule with `wait`, or with `REDIRECT`.

use super::LockClient;
use super::pipelined::PipelinedLockCalls;
use crate::session::backend::DedicatedBackend;
use crate::session::{Client, Connection, Disconnected};
use crate::wire::encoded;

impl LockClient {
    /// Hides the next invalidation of `key` if the client has asked for that. Returns whether it has.
    pub fn hide_own_invalidation(&mut self, client: &Client, backend: &mut DedicatedBackend, key: &[u8]) -> bool {
        let is_noloop = backend.modes().suppresses_own_invalidations(client.info().id);
        if is_noloop {
            backend.reader.invalidations.hide_next(key);
            let pipelined = self.pipelined_calls.get_or_insert_with(|| PipelinedLockCalls::new(client));
            pipelined.written_keys.borrow_mut().get_or_insert_default();
        }
        is_noloop
    }

    /// Stops hiding, and sends the invalidations of the keys that the client has not written. Its calls must have been answered.
    /// `written_key` is that of a call that was not pipelined.
    pub async fn stop_hiding_invalidations(
        &self,
        conn: &mut Connection,
        written_key: Option<&[u8]>,
    ) -> Result<(), Disconnected> {
        let pipelined_keys =
            self.pipelined_calls.as_ref().and_then(|calls| calls.written_keys.take()).unwrap_or_default();
        let written: Vec<&[u8]> = pipelined_keys.iter().map(|key| &*key.name).chain(written_key).collect();
        if !written.is_empty() {
            // The invalidations of the writes arrive before the reply to this `PING`.
            conn.call_on_dedicated(&encoded(&[b"PING"])).await?;
        } else if conn.dedicated().is_some_and(|dedicated| !dedicated.is_between_frames()) {
            conn.drain_replies().await?;
        }
        if let Some(dedicated) = conn.backend.dedicated_mut() {
            conn.client.output.push(&dedicated.reader.invalidations.stop_hiding(|key| written.contains(&key)));
        }
        Ok(())
    }
}

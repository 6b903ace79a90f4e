//! Applies the effect of a client's forwarded command to a key's pollers, and to the tokens that lock scripts have stored in it.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::KeyProbe;
use lockgate_telemetry::events::EventClient;

use super::attempt::{record_released, token_expiry};
use super::keys::update_fair_key;
use super::messages::announce_size;
use crate::shared::NodeContext;

/// `after` is a read of the command's `tokens` that followed it. Returns whether the command has ended the hold of a lock script.
pub fn apply_write(
    shared: &NodeContext,
    key: &LockKey,
    (tokens, after): (&[Arc<[u8]>], &KeyProbe),
    client: &EventClient,
    sent_at: MonotonicTime,
) -> bool {
    let now = shared.now();
    let mut has_released = false;
    let has_peer_pollers = update_fair_key(shared, key, |state| {
        state.tokens.retain_mut(|stored| {
            let at = tokens.iter().position(|token| *token == stored.token);
            // A grant that was recorded after the command was sent may have come after the read too.
            if at.map_or(after.size > 0 || stored.stored_at > sent_at, |at| after.has_token(at)) {
                stored.until = at.map_or(stored.until, |_| token_expiry(after, now));
                return true;
            }
            if now < stored.until {
                record_released(shared, key, stored, client, sent_at);
                has_released = true;
            }
            false
        });
        state.queue.on_size_read(after.size, sent_at, now);
        state.queue.has_peer_pollers()
    });
    if has_peer_pollers {
        announce_size(shared, key, after.size);
    }
    has_released
}

//! Records the holds that lock scripts begin and end.

use std::sync::Arc;

use super::key_state::StoredToken;
use super::keys::FairKeys;
use crate::hold_id::HoldId;
use crate::holds::{EndCause, Ended, GrantKind, Granted, HoldChange};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::KeyProbe;
use lockgate_telemetry::events::EventClient;

/// The holders of one key whose clients are kept.
const HOLDER_TOKENS_MAX: usize = 256;
/// How long a token in a key without an expiry is kept.
const TOKEN_KEPT_MS: u64 = 3_600_000;

/// Records that a script has stored `token` at `granted_at`, after its client had waited for `waited_us`. `after` has found the token.
pub fn record_script_holder(
    fair: &FairKeys,
    key: &LockKey,
    (token, client): (&Arc<[u8]>, &Arc<EventClient>),
    (granted_at, waited_us): (MonotonicTime, Option<u64>),
    after: &KeyProbe,
) {
    let until = token_expiry(after, fair.clock.now());
    fair.update(key, |state| {
        if let Some(stored) = state.tokens.iter_mut().find(|stored| stored.token == *token) {
            stored.until = until;
            return;
        }
        // Earlier holders may have been released through another node.
        let others_max = (after.size as usize).clamp(1, HOLDER_TOKENS_MAX) - 1;
        state.tokens.drain(..state.tokens.len().saturating_sub(others_max));
        let stored = StoredToken { token: token.clone(), client: client.clone(), stored_at: granted_at, until };
        record_acquired(fair, key, &stored, waited_us);
        if fair.table.reserve_room() {
            state.tokens.push(stored);
        }
    });
}

/// Records a hold that has ended before its script was known to take a lock.
pub fn record_script_hold(
    fair: &FairKeys,
    key: &LockKey,
    (token, client): (&Arc<[u8]>, &Arc<EventClient>),
    granted_at: MonotonicTime,
    (released_by, released_at): (&EventClient, MonotonicTime),
) {
    let stored =
        StoredToken { token: token.clone(), client: client.clone(), stored_at: granted_at, until: released_at };
    record_acquired(fair, key, &stored, None);
    record_released(fair, key, &stored, released_by, released_at);
}

fn record_acquired(fair: &FairKeys, key: &LockKey, stored: &StoredToken, waited_us: Option<u64>) {
    let granted = Granted {
        kind: GrantKind::Script { token: &stored.token },
        client: &stored.client,
        lease_ms: None,
        waited_us,
        tracks_connection: false,
    };
    fair.holds.apply(key, HoldChange::Granted(granted), stored.stored_at);
}

pub(super) fn record_released(
    fair: &FairKeys,
    key: &LockKey,
    stored: &StoredToken,
    by: &EventClient,
    at: MonotonicTime,
) {
    let cause = EndCause::TokenRemoved { held_us: at.micros_since(stored.stored_at) };
    let hold = Some(HoldId::from_set_nx_value(&stored.token));
    fair.holds.apply(
        key,
        HoldChange::Ended(Ended { cause, owner: &stored.token, hold, fence: None, client: Some(by) }),
        at,
    );
}

/// Until when a token is kept that was read in `key` at `now`.
pub fn token_expiry(key: &KeyProbe, now: MonotonicTime) -> MonotonicTime {
    now.plus_ms(key.left_ms.unwrap_or(TOKEN_KEPT_MS))
}

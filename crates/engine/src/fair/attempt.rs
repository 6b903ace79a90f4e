//! Records the outcome of a lock script, and the holds that scripts begin and end.

use std::sync::Arc;

use super::keys::{inspect_fair_key, record_refused_attempt, update_fair_key};
use super::table::{KeyState, StoredToken};
use crate::history::{HistoryEvent, HistoryKind};
use crate::hold_id::HoldId;
use crate::shared::NodeContext;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::{KeyProbe, RefusalReply};
use lockgate_telemetry::events::EventClient;

/// The holders of one key whose clients are kept.
const HOLDER_TOKENS_MAX: usize = 256;
/// How long a token in a key without an expiry is kept.
const TOKEN_KEPT_MS: u64 = 3_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptKind {
    First,
    /// The poller's first attempt was at `since`.
    Retry {
        since: MonotonicTime,
    },
    ByHolder,
}

/// A call of a lock script.
pub struct Attempt<'a> {
    pub key: &'a LockKey,
    pub token: &'a Arc<[u8]>,
    pub client: &'a Arc<EventClient>,
    pub kind: AttemptKind,
    pub sent_at: MonotonicTime,
}

impl Attempt<'_> {
    /// `after` is a read that followed the call, and `has_token` says whether it found the call's token. `reply` is the script's.
    pub fn record(&self, shared: &NodeContext, after: &KeyProbe, has_token: bool, reply: Option<RefusalReply>) {
        if has_token {
            return update_fair_key(shared, self.key, |state| self.record_grant(shared, state, after, shared.now()));
        }
        if after.size > 0 {
            if self.kind == AttemptKind::First {
                record_refused_attempt(shared, self.key, self.token, self.sent_at, Some((reply, after.size)));
            }
            inspect_fair_key(shared, self.key, |state| {
                state.queue.on_refusal(after.size, self.sent_at);
                state.queue.set_refusal_reply(self.token, reply);
            });
        }
    }

    fn record_grant(&self, shared: &NodeContext, state: &mut KeyState, after: &KeyProbe, granted_at: MonotonicTime) {
        let now = shared.now();
        if self.kind == AttemptKind::First && state.queue.is_free() {
            state.queue.on_grant(now);
            state.has_new_grant = true;
        }
        let until = token_expiry(after, now);
        if let Some(stored) = state.tokens.iter_mut().find(|stored| stored.token == *self.token) {
            stored.until = until;
            return;
        }
        // Earlier holders may have been released through another node.
        let others_max = (after.size as usize).clamp(1, HOLDER_TOKENS_MAX) - 1;
        state.tokens.drain(..state.tokens.len().saturating_sub(others_max));
        let stored =
            StoredToken { token: self.token.clone(), client: self.client.clone(), stored_at: granted_at, until };
        let waited_us = if let AttemptKind::Retry { since } = self.kind { Some(now.micros_since(since)) } else { None };
        record_acquired(shared, self.key, &stored, waited_us);
        if shared.fair.reserve_room() {
            state.tokens.push(stored);
        }
    }
}

/// Records a holder whose script ran at `granted_at`, before it was known to take a lock. `probe` has found its token.
pub fn record_script_holder(
    shared: &NodeContext,
    key: &LockKey,
    (token, client): (&Arc<[u8]>, &Arc<EventClient>),
    granted_at: MonotonicTime,
    probe: &KeyProbe,
) {
    let attempt = Attempt { key, token, client, kind: AttemptKind::First, sent_at: granted_at };
    update_fair_key(shared, key, |state| attempt.record_grant(shared, state, probe, granted_at));
}

/// Records a hold that has ended before its script was known to take a lock.
pub fn record_script_hold(
    shared: &NodeContext,
    key: &LockKey,
    (token, client): (&Arc<[u8]>, &Arc<EventClient>),
    granted_at: MonotonicTime,
    (released_by, released_at): (&EventClient, MonotonicTime),
) {
    let stored =
        StoredToken { token: token.clone(), client: client.clone(), stored_at: granted_at, until: released_at };
    record_acquired(shared, key, &stored, None);
    record_released(shared, key, &stored, released_by, released_at);
}

fn record_acquired(shared: &NodeContext, key: &LockKey, stored: &StoredToken, waited_us: Option<u64>) {
    let event = HistoryEvent::new(HistoryKind::Acquired, &stored.token, stored.stored_at);
    let (hold, client) = (Some(HoldId::from_set_nx_value(&stored.token)), Some(&stored.client.label));
    shared.holds.history.record(key, &HistoryEvent { hold, client, elapsed_us: waited_us, ..event });
}

pub(super) fn record_released(
    shared: &NodeContext,
    key: &LockKey,
    stored: &StoredToken,
    by: &EventClient,
    at: MonotonicTime,
) {
    let (hold, elapsed_us) = (Some(HoldId::from_set_nx_value(&stored.token)), Some(at.micros_since(stored.stored_at)));
    let event = HistoryEvent::new(HistoryKind::Released, &stored.token, at);
    shared.holds.history.record(key, &HistoryEvent { hold, client: Some(&by.label), elapsed_us, ..event });
}

/// Until when a token is kept that was read in `key` at `now`.
pub fn token_expiry(key: &KeyProbe, now: MonotonicTime) -> MonotonicTime {
    now.plus_ms(key.left_ms.unwrap_or(TOKEN_KEPT_MS))
}

//! Classifies the current state of a key for the coverage table.

use super::Checker;
use crate::process::coverage::KeyState;

impl Checker {
    /// The owner and fence of the claim on `key`; `None` if there is no claim or it is for a `SET NX`.
    pub fn current_claim(&self, key: &[u8]) -> Option<(Vec<u8>, u64)> {
        let state = self.locks.get(key)?.history.last()?;
        let fields = state.fields().filter(|fields| fields.is_claim && fields.fence.0 > 0)?;
        Some((fields.owner.to_vec(), fields.fence.0))
    }

    /// The value of the key's current `LOCK.*` hold if a client knows of it; for a free key, that of its last hold. For injected bugs.
    pub fn current_and_ended_value(&self, key: &[u8]) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
        let Some(lock) = self.locks.get(key) else { return (None, None) };
        let last = lock.history.iter().rfind(|state| state.value.is_some());
        let value = last.filter(|state| state.fields().is_some_and(|fields| !fields.is_claim));
        let value = value.and_then(|state| state.value.clone());
        match &lock.hold {
            Some(hold) => (value.filter(|_| hold.is_reported), None),
            None => (None, value),
        }
    }

    /// The current state of `key`, relative to `owner`.
    pub fn key_state(&self, key: &[u8], owner: &[u8]) -> KeyState {
        let is_other = |request: &super::AcquireRequest| {
            request.has_key(key) && (request.owner != owner || request.value.is_some())
        };
        let is_awaited = self.calls.values().any(|call| call.request.wait_us > 0 && is_other(&call.request));
        let state = self.locks.get(key).and_then(|lock| lock.history.last()).filter(|state| state.value.is_some());
        match (state, state.and_then(super::holds::KeyVersion::fields)) {
            (None, _) if is_awaited => KeyState::Awaited,
            (None, _) => KeyState::Free,
            // A `SET NX` and its claim have no owner.
            (_, Some(fields)) => match (fields.owner == owner && !owner.is_empty(), fields.is_claim) {
                (true, true) => KeyState::OwnClaim,
                (false, true) => KeyState::OthersClaim,
                (true, false) if is_awaited => KeyState::OwnAwaited,
                (true, false) => KeyState::Own,
                (false, false) if is_awaited => KeyState::OthersAwaited,
                (false, false) => KeyState::Others,
            },
            (Some(state), None) if state.is_data() => KeyState::Data,
            (Some(_), None) if is_awaited => KeyState::ValueAwaited,
            (Some(_), None) => KeyState::Value,
        }
    }
}

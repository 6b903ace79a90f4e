//! Frozen locks on a quorum. No ballot is sent for a call that a freeze holds back, and no such waiter is offered the lock.

use super::round::QuorumCaller;
use crate::error::Result;
use crate::transition::{GrantInput, HeldLock};
use lockgate_core::grant::AcquireAttempt;
use lockgate_core::value::LockValue;

/// What a wait queue is told about a frozen lock that is free, as in `lua/lib/grant.lua`.
pub(super) fn frozen_placeholder() -> HeldLock {
    HeldLock::new(b"lockgate:frozen", 1000)
}

impl QuorumCaller {
    /// What `attempt` is to be refused for; `None` unless the lock is frozen and the attempt is not its holder's.
    pub(super) async fn frozen_refusal(
        &self,
        input: &GrantInput<'_>,
        attempt: &AcquireAttempt,
    ) -> Result<Option<HeldLock>> {
        self.shared.freezes.wait_until_loaded().await;
        if !self.shared.freezes.holds_back(input.key, attempt.priority) {
            return Ok(None);
        }
        let is_set_nx = attempt.value_spec.is_set_nx();
        let holder = match self
            .read_hold_of(input.key, attempt.value_spec.display_owner(), input.is_rule_key || is_set_nx)
            .await
        {
            Err(error) if is_set_nx && error.is_wrong_type() => None,
            holder => holder?,
        };
        let hold = holder.as_ref().and_then(|holder| LockValue::parse(&holder.value)).filter(|hold| !hold.is_claim);
        let is_repeat = !is_set_nx && hold.is_some_and(|hold| hold.owner == attempt.value_spec.display_owner());
        Ok(match holder {
            _ if !is_repeat => Some(frozen_placeholder()),
            holder => holder.filter(|_| !attempt.may_repeat),
        })
    }

    /// The waiters that a freeze allows rank first.
    pub(super) fn without_frozen_waiters<'a>(&self, input: &GrantInput<'a>) -> GrantInput<'a> {
        let min_level = self.shared.freezes.min_level(input.key);
        let allowed = input.offered_waiters.iter().take_while(|waiter| waiter.priority.number() >= min_level).count();
        GrantInput { offered_waiters: &input.offered_waiters[..allowed], ..*input }
    }
}

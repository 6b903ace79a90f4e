//! A `SET` without a condition, under a rule with `set_acquires`. It takes a free lock as `SET NX` does, and replaces the value of its
//! own owner.

use std::sync::Arc;

use lockgate_core::domain::Fence;
use lockgate_core::locks::{Grant, ValueSpec};
use lockgate_core::value::LockValue;
use lockgate_locks::call::{CallStage, GrantOrigin, Requester};
use lockgate_locks::confirmation::LeaseChange;
use lockgate_locks::events::GrantKind;
use lockgate_locks::value::set_nx_lease_ms;
use lockgate_node::error::{LockError, UnconfirmedChange};
use lockgate_node::reply::{CallResult, LockReply, bulk};
use lockgate_resp::commands::set_nx::SetNxSyntax;
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::recovery::Replacement;

use super::runner::SetNxCall;

/// How often the call starts over because the key has changed between two of its steps.
const ATTEMPTS_MAX: usize = 8;
const OWNER_BYTES_IN_ERROR_MAX: usize = 256;

impl SetNxCall<'_> {
    pub async fn run_plain_set(&self, stage: CallStage, requester: &dyn Requester) -> CallResult {
        let tracker = self.track();
        let (outcome, answer) = match self.take_or_replace(stage, requester).await {
            Ok(previous) => (Ok(true), Ok(self.to_reply(previous))),
            Err(error @ (LockError::Locked { .. } | LockError::InUse(_))) => (Ok(false), Err(error)),
            Err(error) => (Err(error.clone()), Err(error)),
        };
        tracker.finish_set_nx(&outcome, self.runner.node.clock.now());
        answer
    }

    fn to_reply(&self, previous: Option<Arc<[u8]>>) -> LockReply {
        match self.set_nx.command_form {
            SetNxSyntax::PlainSet { returns_previous: true, .. } => previous.map_or(LockReply::Nil, bulk),
            _ => LockReply::ok(),
        }
    }

    /// Returns the value that the key had before.
    async fn take_or_replace(
        &self,
        mut stage: CallStage,
        requester: &dyn Requester,
    ) -> Result<Option<Arc<[u8]>>, LockError> {
        let SetNxCall { runner, ctx, key, set_nx, .. } = *self;
        for _ in 0..ATTEMPTS_MAX {
            if self.run_with_retries(std::mem::replace(&mut stage, CallStage::Admitted), requester).await? {
                return Ok(None);
            }
            let held = match runner.node.store.read_holder(&ctx.client_link, key, true).await {
                Ok(Some(held)) => held,
                Ok(None) => {
                    runner.attempt_on(key, set_nx).ensure_not_stopped()?;
                    continue;
                }
                Err(error) if error.is_wrong_type() => break,
                Err(error) => return Err(error.into()),
            };
            let owner = runner.node.settings.lock_keys.owner_of(key, &held.value);
            if *owner != *set_nx.owner() || LockValue::parse(&held.value).is_some() {
                if owner.is_empty() || held.is_reserved_for_waiter() {
                    break;
                }
                let owner = owner[..owner.len().min(OWNER_BYTES_IN_ERROR_MAX)].escape_ascii().to_string();
                return Err(LockError::Locked { key: key.clone(), owner });
            }
            if self.replace(&held.value).await? {
                return Ok(Some(held.value));
            }
        }
        Err(LockError::InUse(key.clone()))
    }

    /// Returns `false` if the key no longer has `expected`.
    async fn replace(&self, expected: &[u8]) -> Result<bool, LockError> {
        let SetNxCall { runner, ctx, key, set_nx, .. } = *self;
        let value = &set_nx.value;
        let keeps_ttl = matches!(set_nx.command_form, SetNxSyntax::PlainSet { keeps_ttl: true, .. });
        let replacement = Replacement { key, expected, value, lease: (!keeps_ttl).then_some(set_nx.lease) };
        let replaced = runner.node.store.recovery_store().replace(&ctx.client_link, &replacement).await;
        let Some(lease) = replaced.map_err(|error| LockError::from_store(error, CommandOutcome::MaybeSet))? else {
            return Ok(false);
        };
        let spec = ValueSpec::SetNx { value: value.clone(), lease };
        let confirmation = &runner.fair.confirmation;
        // A holder goes on during a restart guard.
        if runner.node.store.leases().library_guard(key).is_some() {
            let confirmed =
                confirmation.confirm_forwarded(key, confirmation.lease_ms_of(&spec), LeaseChange::Extended).await;
            confirmed.map_err(|why| LockError::unconfirmed(key, UnconfirmedChange::Extension, why))?;
        } else if runner.grants.needs_confirmation(key, &spec) {
            let grant = Grant { fence: Fence(0), value: value.clone() };
            let pending = runner.grants.begin_confirmation(key, (&grant, GrantOrigin::New), &spec, &ctx.service_link);
            pending.confirm().await.map_err(|why| pending.to_error(why))?;
            pending.commit();
        }
        let now = runner.node.clock.now();
        let lease_ms = set_nx_lease_ms(lease, runner.node.clock.unix_ms_at(now));
        runner.grants.record(key, GrantKind::SetNx { value }, &ctx.client, lease_ms, None, now);
        Ok(true)
    }
}

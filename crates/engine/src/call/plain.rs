//! Applies rules to a `SET NX`, and forwards it as the plain command when it cannot be queued.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::domain::{Fence, LockKey, SetNxExpiry};
use lockgate_core::locks::{Grant, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_resp::protocol::unavailable;
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::Store;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::{CallError, Caller};

use super::admission::Admission;
use super::grants::Grants;
use super::set_nx_request::{SetNx, SetNxAnswer, SetNxTerms};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::settings::{LockSettings, Rule};
use crate::shared::Shared;

/// KEYS: the key. Returns: 1, or 0 where the user may not run SETNX on it.
const MAY_SETNX: &[u8] =
    b"if redis.acl_check_cmd and not redis.acl_check_cmd('SETNX', KEYS[1], '') then return 0 end return 1";
impl Rule {
    /// The effective lease of a `SET NX`: the rule's `default_ttl` if it has none, capped at `max_ttl`. The global settings apply only to
    /// `LOCK.*`, so existing clients keep their leases unless a rule says otherwise.
    ///
    /// `at_ms` is the latest Unix time of the grant. An absolute expiry is capped only if it is too long even then, so it can exceed
    /// `max_ttl` by less than the wait.
    fn plain_lease(&self, requested: SetNxExpiry, at_ms: u64) -> SetNxExpiry {
        let max_ms = [self.max_ttl_ms, self.max_hold_ms].into_iter().flatten().min();
        let cap = |ms: u64| max_ms.map_or(ms, |max| ms.min(max)).max(1);
        match (requested, max_ms) {
            (SetNxExpiry::Never, _) => self.default_ttl_ms.map_or(requested, |ms| SetNxExpiry::AfterMs(cap(ms))),
            (SetNxExpiry::AfterMs(ms), _) => SetNxExpiry::AfterMs(cap(ms)),
            (SetNxExpiry::AtUnixMs(until), Some(max)) if until > at_ms.saturating_add(max) => {
                SetNxExpiry::AfterMs(cap(max))
            }
            (SetNxExpiry::AtUnixMs(_), _) => requested,
        }
    }
}

/// Sends a `SET NX` as the plain command, and derives the terms of any `SET NX` from its rule.
pub struct PlainSetNx {
    is_fallback_allowed: AtomicBool,
    /// Counts the fallbacks, and limits their log lines.
    fallbacks: LogRateLimiter,
    clock: Clock,
    settings: Arc<LockSettings>,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
}

impl PlainSetNx {
    pub fn new(shared: &Shared, admission: Arc<Admission>, grants: Arc<Grants>) -> Arc<Self> {
        let Shared { clock, settings, .. } = shared.clone();
        Arc::new(PlainSetNx {
            is_fallback_allowed: AtomicBool::new(shared.settings.fallback),
            fallbacks: LogRateLimiter::new(),
            clock,
            settings,
            admission,
            grants,
        })
    }

    /// Sets whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub fn set_fallback_allowed(&self, is_allowed: bool) {
        self.is_fallback_allowed.store(is_allowed, Ordering::Relaxed);
    }

    pub fn fallback_count(&self) -> u64 {
        self.fallbacks.count()
    }

    /// The wait, priority and queue settings for a `SET NX` under `rule`.
    pub fn set_nx_terms(&self, rule: &Rule) -> SetNxTerms {
        SetNxTerms {
            wait_ms: rule.wait_ms.min(self.settings.max_wait_ms.get()),
            level: rule.level.unwrap_or_default(),
            ticket_ms: rule.ticket_ms,
            max_queue: rule.queue_max,
        }
    }

    /// The effective lease of a `SET NX` under `rule`.
    pub fn plain_lease(&self, rule: &Rule, requested: SetNxExpiry) -> SetNxExpiry {
        let latest_ms = (self.clock.unix_ms()).saturating_add(self.set_nx_terms(rule).wait_ms);
        let lease = rule.plain_lease(requested, latest_ms);
        // A restarted quorum master votes again after the guard time, so no lease may be longer.
        match (self.settings.restart_guard_ms(), lease) {
            (0, _) => lease,
            (guard_ms, SetNxExpiry::Never) => SetNxExpiry::AfterMs(guard_ms),
            (guard_ms, SetNxExpiry::AfterMs(ms)) => SetNxExpiry::AfterMs(ms.min(guard_ms)),
            (guard_ms, SetNxExpiry::AtUnixMs(until)) if until > latest_ms.saturating_add(guard_ms) => {
                SetNxExpiry::AfterMs(guard_ms)
            }
            (_, SetNxExpiry::AtUnixMs(_)) => lease,
        }
    }

    /// Handles [`SetNxAnswer::Fallback`]: sends the plain command, or fails if `fallback = false`.
    pub async fn fall_back_to_plain<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: &SetNx,
        form: SetNxForm,
    ) -> SetNxAnswer {
        let key = LockKey::from_shared_name(ctx.db, set_nx.key.clone());
        if !self.is_fallback_allowed.load(Ordering::Relaxed) {
            return LockError::FallbackForbidden(key).into();
        }
        if let Some(calls) = self.fallbacks.record() {
            tracing::warn!(
                %key,
                db = key.db,
                calls,
                "could not queue SET NX; forwarding it as a plain command, without waiting or ordering; set fallback \
                 = false to reject such calls instead"
            );
        }
        let set_nx = &self.admission.apply_user_limits(&ctx.user, set_nx.clone());
        self.run_plain_set_nx(ctx, set_nx, form).await
    }

    /// Whether the client's user may run `SETNX` on the key, which is a separate permission from `SET`. Returns `true` if this cannot be
    /// checked, because the user may not run scripts or the upstream is Redis 6.2.
    pub async fn may_setnx<C: Caller>(&self, ctx: &RequestContext<C>, key: &[u8]) -> bool {
        if !Store::has_single_master(&ctx.caller) {
            return true;
        }
        let mut request = Vec::new();
        encode_command(&[&b"EVAL"[..], MAY_SETNX, b"1", key], &mut request);
        !ctx.caller.call(request).await.is_ok_and(|reply| reply == b":0\r\n")
    }

    /// Sends the plain command for the client. Never returns [`SetNxAnswer::Fallback`].
    pub async fn run_plain_set_nx<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: &SetNx,
        form: SetNxForm,
    ) -> SetNxAnswer {
        if let Err(error) = self.admission.check_audit_log() {
            return error.into();
        }
        if !Store::has_single_master(&ctx.caller) {
            return LockError::QuorumNeedsScripts.into();
        }
        let answer = self.send_plain_command(ctx, set_nx, form).await;
        if let (SetNxAnswer::Set, SetNxForm::SetNx, SetNxExpiry::AfterMs(ms)) = (&answer, form, set_nx.lease)
            && !injected_bug("skip-forwarded-setnx-lease")
        {
            self.add_lease(ctx, &set_nx.key, ms).await;
        }
        if answer != SetNxAnswer::Set {
            return answer;
        }
        let key = LockKey::from_shared_name(ctx.db, set_nx.key.clone());
        let grant = Grant { fence: Fence(0), value: set_nx.value.clone() };
        let form = ValueSpec::SetNx { value: set_nx.value.clone(), lease: set_nx.lease };
        match self.grants.confirm_grant(&key, (&grant, true), &form, &ctx.service).await {
            Ok(()) => {
                self.grants.record_set_nx(ctx, &key, &set_nx.value, set_nx.lease, self.clock.now());
                answer
            }
            Err(error) => error.into(),
        }
    }

    /// Sets a rule's lease after `SETNX`, which has no expiry option, and before the reply. `NX` protects a key that another client has
    /// locked meanwhile. Uses Lockgate's identity if the client may not run `PEXPIRE`.
    async fn add_lease<C: Caller>(&self, ctx: &RequestContext<C>, key: &[u8], ms: u64) {
        let ms = ms.to_string();
        let command_args: [&[u8]; 4] = [b"PEXPIRE", key, ms.as_bytes(), b"NX"];
        // Redis 6.2 has no `PEXPIRE … NX`.
        for (caller, count) in [(&ctx.caller, 4), (&ctx.service, 4), (&ctx.service, 3)] {
            let mut request = Vec::new();
            encode_command(&command_args[..count], &mut request);
            if caller.call(request).await.is_ok_and(|reply| reply.starts_with(b":")) {
                return;
            }
        }
        tracing::warn!(key = %key.escape_ascii(), ms, "could not set a lease on a forwarded SETNX: PEXPIRE was refused; the lock stays until it is released");
    }

    async fn send_plain_command<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: &SetNx,
        form: SetNxForm,
    ) -> SetNxAnswer {
        match ctx.caller.call(plain_command(set_nx, form)).await {
            Ok(reply) => match decode(&reply) {
                Ok(Value::Simple(_) | Value::Integer(1)) => SetNxAnswer::Set,
                Ok(Value::Null | Value::Integer(0)) => SetNxAnswer::NotSet,
                Ok(Value::Error(line)) => LockError::Relayed(String::from_utf8_lossy(line).into_owned()).into(),
                _ => LockError::InvalidSetReply.into(),
            },
            Err(error @ CallError::Unavailable(_)) => {
                SetNxAnswer::NotSent(unavailable::error_with_outcome(error, CommandOutcome::NotSet))
            }
            Err(error @ CallError::Lost(_)) => {
                SetNxAnswer::Unknown(unavailable::error_with_outcome(error, CommandOutcome::MaybeSet))
            }
        }
    }
}

/// Encodes the command in the client's form, because a user that may run `SETNX` may lack permission for `SET`.
fn plain_command(set_nx: &SetNx, form: SetNxForm) -> Vec<u8> {
    let mut out = Vec::new();
    if form == SetNxForm::SetNx {
        encode_command(&[&b"SETNX"[..], &set_nx.key, &set_nx.value], &mut out);
        return out;
    }
    let (unit, time) = match set_nx.lease {
        SetNxExpiry::Never => ("", String::new()),
        SetNxExpiry::AfterMs(ms) => ("PX", ms.to_string()),
        SetNxExpiry::AtUnixMs(at) => ("PXAT", at.to_string()),
    };
    let command_args: [&[u8]; 6] = [b"SET", &set_nx.key, &set_nx.value, b"NX", unit.as_bytes(), time.as_bytes()];
    let count = if unit.is_empty() { 4 } else { 6 };
    encode_command(&command_args[..count], &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rules;
    use lockgate_config as config;
    use lockgate_resp::protocol::args::args;
    use std::time::Duration;

    fn rule(change: impl FnOnce(&mut config::RuleConfig)) -> Rule {
        let mut rule = config::RuleConfig::matching("*");
        change(&mut rule);
        Rules::of(&[rule]).all()[0].clone()
    }

    fn command_args(form: SetNxForm, lease: SetNxExpiry) -> String {
        let set_nx_terms = SetNxTerms::default();
        let set_nx = SetNx { key: (*b"k").into(), value: (*b"v").into(), lease, terms: set_nx_terms };
        let command = plain_command(&set_nx, form);
        args(&command).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_lease_stays_as_the_client_wrote_it_unless_the_rule_says_otherwise() {
        let silent = rule(|_| ());
        for lease in [SetNxExpiry::Never, SetNxExpiry::AfterMs(u64::from(u32::MAX)), SetNxExpiry::AtUnixMs(5)] {
            assert_eq!(silent.plain_lease(lease, 1000), lease);
        }
        let strict = rule(|rule| {
            rule.default_ttl = Some(Duration::from_secs(90));
            rule.max_ttl = Some(Duration::from_secs(60));
        });
        assert_eq!(strict.plain_lease(SetNxExpiry::Never, 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.plain_lease(SetNxExpiry::AfterMs(60_001), 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.plain_lease(SetNxExpiry::AfterMs(5), 1000), SetNxExpiry::AfterMs(5));
        assert_eq!(strict.plain_lease(SetNxExpiry::AtUnixMs(61_001), 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.plain_lease(SetNxExpiry::AtUnixMs(61_000), 1000), SetNxExpiry::AtUnixMs(61_000));
        let only_max = rule(|rule| rule.max_ttl = Some(Duration::from_secs(60)));
        assert_eq!(
            only_max.plain_lease(SetNxExpiry::Never, 0),
            SetNxExpiry::Never,
            "a call without a lease is not capped"
        );
    }

    #[test]
    fn the_plain_command_matches_the_clients_command() {
        assert_eq!(command_args(SetNxForm::Set, SetNxExpiry::Never), "SET k v NX");
        assert_eq!(command_args(SetNxForm::Set, SetNxExpiry::AfterMs(30)), "SET k v NX PX 30");
        assert_eq!(command_args(SetNxForm::Set, SetNxExpiry::AtUnixMs(9000)), "SET k v NX PXAT 9000");
        assert_eq!(command_args(SetNxForm::SetNx, SetNxExpiry::Never), "SETNX k v");
    }
}

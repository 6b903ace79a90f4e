//! Applies rules to a `SET NX`, and forwards it as the plain command when it cannot be queued.

use std::sync::Arc;

use super::rules::Rule;
use super::set_nx::{SetNx, SetNxAnswer, Terms};
use super::{Asker, Coordinator, UNAUDITED};
use crate::commands::set_nx::PlainForm;
use crate::domain::{Fence, LockKey, PlainLease};
use crate::locks::{Form, Grant};
use crate::protocol::args::encode_command;
use crate::protocol::frame::{Value, decode};
use crate::protocol::unavailable::{self, Upshot};
use crate::testing::injected_bug;
use crate::upstream::call::{CallError, Caller};

/// KEYS: the key. Returns: 1, or 0 where the user may not run SETNX on it.
const MAY_SETNX: &[u8] =
    b"if redis.acl_check_cmd and not redis.acl_check_cmd('SETNX', KEYS[1], '') then return 0 end return 1";

/// The error reply for a plain `SET NX` on a quorum, where it would lock only one master.
const NOT_ON_ONE: &str = "NOPERM quorum locks need scripts, which this user may not run on every master; see \
                          'Upstream permissions' in docs/operations.md";

impl Rule {
    /// The effective lease of a `SET NX`: the rule's `default_ttl` if it has none, capped at `max_ttl`. The global settings apply only to
    /// `LOCK.*`, so existing clients keep their leases unless a rule says otherwise.
    ///
    /// `at_ms` is the latest Unix time of the grant. An absolute expiry is capped only if it is too long even then, so it can exceed
    /// `max_ttl` by less than the wait.
    fn plain_lease(&self, asked: PlainLease, at_ms: u64) -> PlainLease {
        let max_ms = [self.max_ttl_ms, self.max_hold_ms].into_iter().flatten().min();
        let cut = |ms: u64| max_ms.map_or(ms, |max| ms.min(max)).max(1);
        match (asked, max_ms) {
            (PlainLease::Forever, _) => self.default_ttl_ms.map_or(asked, |ms| PlainLease::Ms(cut(ms))),
            (PlainLease::Ms(ms), _) => PlainLease::Ms(cut(ms)),
            (PlainLease::AtMs(until), Some(max)) if until > at_ms.saturating_add(max) => PlainLease::Ms(cut(max)),
            (PlainLease::AtMs(_), _) => asked,
        }
    }
}

impl Coordinator {
    /// The wait, priority and queue settings for a `SET NX` under `rule`.
    pub fn terms(&self, rule: &Rule) -> Terms {
        Terms {
            wait_ms: rule.wait_ms.min(self.settings.max_wait_ms.get()),
            level: rule.level.unwrap_or_default(),
            ticket_ms: rule.ticket_ms,
            max_queue: rule.queue_max,
        }
    }

    /// The effective lease of a `SET NX` under `rule`.
    pub fn plain_lease(&self, rule: &Rule, asked: PlainLease) -> PlainLease {
        let latest_ms = (self.unix_us() / 1000).saturating_add(self.terms(rule).wait_ms);
        let lease = rule.plain_lease(asked, latest_ms);
        // A restarted quorum master votes again after the guard time, so no lease may be longer.
        match (self.settings.guard_ms(), lease) {
            (0, _) => lease,
            (most, PlainLease::Forever) => PlainLease::Ms(most),
            (most, PlainLease::Ms(ms)) => PlainLease::Ms(ms.min(most)),
            (most, PlainLease::AtMs(until)) if until > latest_ms.saturating_add(most) => PlainLease::Ms(most),
            (_, PlainLease::AtMs(_)) => lease,
        }
    }

    /// Caps the lease and priority at the user's limits.
    pub(super) fn within_limits(&self, user: &[u8], mut ask: SetNx) -> SetNx {
        let limits = self.settings.users.limits(user);
        ask.lease = self.settings.users.cut_plain(user, ask.lease, self.unix_us() / 1000);
        ask.terms.level = limits.level_max.map_or(ask.terms.level, |most| ask.terms.level.min(most));
        ask
    }

    /// Handles [`SetNxAnswer::Fallback`]: sends the plain command, or fails if `fallback = false`.
    pub async fn pass_on<C: Caller>(self: &Arc<Self>, asker: &Asker<C>, ask: &SetNx, form: PlainForm) -> SetNxAnswer {
        let key = LockKey::at(asker.db, ask.key.clone());
        if !self.fallback.is_allowed() {
            return SetNxAnswer::Error(unavailable::line(format_args!(
                "could not queue for '{key}', and fallback = false forbids the plain SET NX; try again, check \
                 Lockgate's log, or set fallback = true"
            )));
        }
        self.fallback.note(&key);
        let ask = &self.within_limits(&asker.user, ask.clone());
        self.plain(asker, ask, form).await
    }

    /// Whether the client's user may run `SETNX` on the key, which is a separate permission from `SET`. Returns `true` if this cannot be
    /// checked, because the user may not run scripts or the upstream is Redis 6.2.
    pub async fn may_setnx<C: Caller>(&self, asker: &Asker<C>, key: &[u8]) -> bool {
        if asker.caller.masters().is_some() {
            return true;
        }
        let mut request = Vec::new();
        encode_command(&[&b"EVAL"[..], MAY_SETNX, b"1", key], &mut request);
        !asker.caller.call(request).await.is_ok_and(|reply| reply == b":0\r\n")
    }

    /// Sends the plain command for the client. Never returns [`SetNxAnswer::Fallback`].
    pub async fn plain<C: Caller>(self: &Arc<Self>, asker: &Asker<C>, ask: &SetNx, form: PlainForm) -> SetNxAnswer {
        if self.cannot_be_audited() {
            return SetNxAnswer::Error(UNAUDITED.into());
        }
        if asker.caller.masters().is_some() {
            return SetNxAnswer::Error(NOT_ON_ONE.into());
        }
        let answer = self.as_written(asker, ask, form).await;
        if let (SetNxAnswer::Set, PlainForm::SetNx, PlainLease::Ms(ms)) = (&answer, form, ask.lease) {
            if !injected_bug("skip-forwarded-setnx-lease") {
                self.add_lease(asker, &ask.key, ms).await;
            }
        }
        if answer != SetNxAnswer::Set {
            return answer;
        }
        let key = LockKey::at(asker.db, ask.key.clone());
        let grant = Grant { fence: Fence(0), value: ask.value.clone() };
        let form = Form::Plain { value: ask.value.clone(), lease: ask.lease };
        match self.confirmed_by_replicas(&key, (&grant, true), &form, &asker.service).await {
            Ok(()) => {
                self.record_set_nx(asker, &key, &ask.value, ask.lease, self.now());
                answer
            }
            Err(line) => SetNxAnswer::Error(line),
        }
    }

    /// Sets a rule's lease after `SETNX`, which has no expiry option, and before the reply. `NX` protects a key that another client has
    /// locked meanwhile. Uses Lockgate's identity if the client may not run `PEXPIRE`.
    async fn add_lease<C: Caller>(&self, asker: &Asker<C>, key: &[u8], ms: u64) {
        let ms = ms.to_string();
        let words: [&[u8]; 4] = [b"PEXPIRE", key, ms.as_bytes(), b"NX"];
        // Redis 6.2 has no `PEXPIRE … NX`.
        for (caller, count) in [(&asker.caller, 4), (&asker.service, 4), (&asker.service, 3)] {
            let mut request = Vec::new();
            encode_command(&words[..count], &mut request);
            if caller.call(request).await.is_ok_and(|reply| reply.starts_with(b":")) {
                return;
            }
        }
        tracing::warn!(key = %key.escape_ascii(), ms, "could not set a lease on a forwarded SETNX: PEXPIRE was refused; the lock stays until it is released");
    }

    async fn as_written<C: Caller>(&self, asker: &Asker<C>, ask: &SetNx, form: PlainForm) -> SetNxAnswer {
        match asker.caller.call(plain_command(ask, form)).await {
            Ok(reply) => match decode(&reply) {
                Ok(Value::Simple(_) | Value::Integer(1)) => SetNxAnswer::Set,
                Ok(Value::Null | Value::Integer(0)) => SetNxAnswer::NotSet,
                Ok(Value::Error(line)) => SetNxAnswer::Error(String::from_utf8_lossy(line).into_owned()),
                _ => SetNxAnswer::Error("ERR invalid SET NX reply from the upstream; is it a Redis?".into()),
            },
            Err(error @ CallError::Unavailable(_)) => {
                SetNxAnswer::Unreached(unavailable::because(error, Upshot::NotSet))
            }
            Err(error @ CallError::Lost(_)) => SetNxAnswer::Unknown(unavailable::because(error, Upshot::PerhapsSet)),
        }
    }
}

/// Encodes the command in the client's form, because a user that may run `SETNX` may lack permission for `SET`.
fn plain_command(ask: &SetNx, form: PlainForm) -> Vec<u8> {
    let mut out = Vec::new();
    if form == PlainForm::SetNx {
        encode_command(&[&b"SETNX"[..], &ask.key, &ask.value], &mut out);
        return out;
    }
    let (unit, time) = match ask.lease {
        PlainLease::Forever => ("", String::new()),
        PlainLease::Ms(ms) => ("PX", ms.to_string()),
        PlainLease::AtMs(at) => ("PXAT", at.to_string()),
    };
    let words: [&[u8]; 6] = [b"SET", &ask.key, &ask.value, b"NX", unit.as_bytes(), time.as_bytes()];
    let count = if unit.is_empty() { 4 } else { 6 };
    encode_command(&words[..count], &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::coordinator::Rules;
    use crate::protocol::args::args;
    use std::time::Duration;

    fn rule(change: impl FnOnce(&mut config::RuleConfig)) -> Rule {
        let mut rule = config::RuleConfig::matching("*");
        change(&mut rule);
        Rules::of(&[rule]).all()[0].clone()
    }

    fn words(form: PlainForm, lease: PlainLease) -> String {
        let terms = Terms::default();
        let ask = SetNx { key: (*b"k").into(), value: (*b"v").into(), lease, terms };
        let command = plain_command(&ask, form);
        args(&command).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_lease_stays_as_the_client_wrote_it_unless_the_rule_says_otherwise() {
        let silent = rule(|_| ());
        for lease in [PlainLease::Forever, PlainLease::Ms(u64::from(u32::MAX)), PlainLease::AtMs(5)] {
            assert_eq!(silent.plain_lease(lease, 1000), lease);
        }
        let strict = rule(|rule| {
            rule.default_ttl = Some(Duration::from_secs(90));
            rule.max_ttl = Some(Duration::from_secs(60));
        });
        assert_eq!(strict.plain_lease(PlainLease::Forever, 1000), PlainLease::Ms(60_000));
        assert_eq!(strict.plain_lease(PlainLease::Ms(60_001), 1000), PlainLease::Ms(60_000));
        assert_eq!(strict.plain_lease(PlainLease::Ms(5), 1000), PlainLease::Ms(5));
        assert_eq!(strict.plain_lease(PlainLease::AtMs(61_001), 1000), PlainLease::Ms(60_000));
        assert_eq!(strict.plain_lease(PlainLease::AtMs(61_000), 1000), PlainLease::AtMs(61_000));
        let only_max = rule(|rule| rule.max_ttl = Some(Duration::from_secs(60)));
        assert_eq!(only_max.plain_lease(PlainLease::Forever, 0), PlainLease::Forever, "a call without a lease is not capped");
    }

    #[test]
    fn the_plain_command_says_what_the_client_said() {
        assert_eq!(words(PlainForm::Set, PlainLease::Forever), "SET k v NX");
        assert_eq!(words(PlainForm::Set, PlainLease::Ms(30)), "SET k v NX PX 30");
        assert_eq!(words(PlainForm::Set, PlainLease::AtMs(9000)), "SET k v NX PXAT 9000");
        assert_eq!(words(PlainForm::SetNx, PlainLease::Forever), "SETNX k v");
    }
}

//! Learns from a client's forwarded command on a `fair` key, by reading the key around it: whether its script acquires locks, whether it was
//! granted or refused, and whether it has freed the lock.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use super::FairLocks;
use super::attempt::{Attempt, AttemptKind, record_acquired, record_released, token_expiry};
use super::keys::update_fair_key;
use super::messages::{announce_lock_script, announce_size};
use super::script_retry::LockScriptCall;
use super::table::{KeyState, StoredToken};
use crate::settings::LockKeyRule;
use crate::shared::NodeContext;
use lockgate_core::decimal::parse_decimal;
use lockgate_core::domain::{Db, LockKey, MonotonicTime};
use lockgate_core::fair::{
    KeyKind, KeyProbe, LeaseArg, LibraryProfile, LockScriptShape, ScriptClass, ScriptDigest, hold_limit_ms, is_token,
};
use lockgate_resp::commands::lock_scripts::script_digest;
use lockgate_store::probe::ProbeRequest;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::link::Link;

/// Tokens and leases are looked for among this many arguments.
const ARGS_SEARCHED_MAX: usize = 16;
/// The tokens that are kept for one key while their scripts are not known to be locks.
const UNPROVEN_TOKENS_MAX: usize = 8;
/// A profile is recognized by this many members.
const PROFILE_MEMBERS: usize = 4;

/// A client's command whose first key matches a `fair` rule.
pub struct KeyCall<'a, I> {
    pub db: Db,
    pub key: &'a [u8],
    /// The result of [`FairLocks::classify`], if the command is a script.
    pub script: Option<(ScriptDigest, ScriptClass)>,
    /// The arguments behind the keys.
    pub args: I,
}

pub enum ScriptPlan {
    Forward,
    /// The command is forwarded between reads of its key.
    Observe(Box<Observation>),
    /// The command is a retry, or a first attempt that would overtake one.
    RunSerially(Box<LockScriptCall>),
}

#[derive(Debug)]
enum Purpose {
    /// A first attempt with the only token.
    FirstAttempt,
    /// A call of a script that may be a lock. It has these numbers among its arguments.
    Sample(Vec<(u8, u64)>),
    /// A command that may end a hold.
    Write,
}

pub struct Observation {
    shared: Arc<NodeContext>,
    key: LockKey,
    script: Option<ScriptDigest>,
    purpose: Purpose,
    /// The possible tokens, and their indexes among the arguments.
    tokens: Vec<(u8, Arc<[u8]>)>,
    /// The key has to be read before the command too.
    compares: bool,
}

impl FairLocks<'_> {
    /// Whether any key has pollers or tokens. Until then only scripts are of interest.
    #[inline]
    pub fn has_keys(self) -> bool {
        self.0.fair.has_keys()
    }

    /// Counts a call of the script that the `EVAL` or `EVALSHA` command `name` has as its first argument. `None` if it cannot be kept.
    #[inline]
    pub fn classify(self, name: &[u8], script: &[u8]) -> Option<(ScriptDigest, ScriptClass)> {
        let table = &self.0.fair;
        let known = table.catalog.lock().classify(table.hash(script), || script_digest(name, script));
        table.count_over_limit(usize::from(known.is_none()));
        known
    }

    #[inline]
    pub fn plan<'a>(self, rule: &LockKeyRule, call: KeyCall<'a, impl Iterator<Item = &'a [u8]> + Clone>) -> ScriptPlan {
        let table = &self.0.fair;
        match call.script {
            Some((digest, ScriptClass::Lock(shape))) => self.plan_attempt(rule, call, digest, shape),
            Some((digest, ScriptClass::Sampled)) => self.plan_write(call, Some(digest), true),
            _ if !table.has_keys() => ScriptPlan::Forward,
            known => self.plan_write(call, known.map(|(digest, _)| digest), false),
        }
    }

    fn plan_attempt<'a>(
        self,
        rule: &LockKeyRule,
        call: KeyCall<'a, impl Iterator<Item = &'a [u8]> + Clone>,
        digest: ScriptDigest,
        shape: LockScriptShape,
    ) -> ScriptPlan {
        let (shared, arg) = (self.0.clone(), |at: usize| call.args.clone().nth(at));
        let Some(token) = arg(shape.token_arg.into()).filter(|token| is_token(token)) else {
            return self.plan_write(call, Some(digest), false);
        };
        let (key, now) = (LockKey::new(call.db, call.key), shared.now());
        let is_retry = shared.fair.is_retry(key.cached_hash(), token);
        if is_retry || shared.fair.read(key.cached_hash(), |state| state.queue.is_about_to_be_taken(now)) == Some(true)
        {
            let hold_ms = hold_limit_ms(rule.fair_hold_ms.unwrap_or(0), shape.lease.lease_ms(arg));
            let (token, pollers_max) = (token.into(), rule.max_waiters);
            return ScriptPlan::RunSerially(Box::new(LockScriptCall {
                shared,
                key,
                token,
                digest,
                is_retry,
                hold_ms,
                pollers_max,
            }));
        }
        let (script, purpose, tokens) = (Some(digest), Purpose::FirstAttempt, vec![(shape.token_arg, token.into())]);
        ScriptPlan::Observe(Box::new(Observation { shared, key, script, purpose, tokens, compares: false }))
    }

    fn plan_write<'a>(
        self,
        call: KeyCall<'a, impl Iterator<Item = &'a [u8]> + Clone>,
        script: Option<ScriptDigest>,
        is_sampled: bool,
    ) -> ScriptPlan {
        let args = || (0..).zip(call.args.clone().take(ARGS_SEARCHED_MAX));
        let tokens = || args().filter(|(_, arg)| is_token(arg));
        let interest = |state: &KeyState| {
            let carried = || state.tokens.iter().filter(|stored| tokens().any(|(_, token)| *stored.token == *token));
            let is_unproven =
                |stored: &StoredToken| stored.unproven_script.is_some_and(|(digest, _)| Some(digest) != script);
            let has_holder = state.tokens.iter().any(|stored| stored.unproven_script.is_none());
            (!state.queue.is_empty() || has_holder, state.tokens.iter().any(is_unproven) && carried().any(is_unproven))
        };
        let (is_lock, may_prove) = self.0.fair.read(LockKey::hash_of(call.db, call.key), interest).unwrap_or_default();
        let is_sampled = is_sampled && tokens().next().is_some();
        if !is_lock && !may_prove && !is_sampled {
            return ScriptPlan::Forward;
        }
        let numbers = || args().filter_map(|(at, arg)| Some((at, parse_decimal(arg)?))).collect();
        ScriptPlan::Observe(Box::new(Observation {
            shared: self.0.clone(),
            key: LockKey::new(call.db, call.key),
            script,
            purpose: if is_sampled { Purpose::Sample(numbers()) } else { Purpose::Write },
            tokens: tokens().map(|(at, token)| (at, token.into())).collect(),
            compares: is_sampled || may_prove,
        }))
    }
}

impl Observation {
    /// Runs `send`, which sends the command on `link`, between the reads. When they are done, `finish` is called and returns whether the
    /// command's reply was an error.
    pub fn send(
        self: Box<Self>,
        link: &Link,
        client: Arc<EventClient>,
        send: impl FnOnce(),
        finish: impl FnOnce() -> bool + 'static,
    ) {
        let members_max = if matches!(self.purpose, Purpose::Sample(_)) { PROFILE_MEMBERS } else { 0 };
        let request = ProbeRequest::new(&self.key.name, self.tokens.iter().map(|(_, token)| &**token), members_max);
        let (before, sent_at) = (Rc::new(Cell::new(None)), self.shared.now());
        if self.compares {
            let before = before.clone();
            request.send_on(link, move |probe| before.set(probe));
        }
        send();
        request.send_on(link, move |after| {
            if let (false, Some(after)) = (finish(), after) {
                self.record(&client, before.take().as_ref(), &after, sent_at);
            }
        });
    }

    fn record(&self, client: &Arc<EventClient>, before: Option<&KeyProbe>, after: &KeyProbe, sent_at: MonotonicTime) {
        let Observation { shared, key, tokens, .. } = self;
        if let Purpose::FirstAttempt = self.purpose {
            return Attempt { key, token: &tokens[0].1, client, kind: AttemptKind::First, sent_at }
                .record(shared, after);
        }
        let (now, mut proven) = (shared.now(), Vec::new());
        let has_peer_pollers = update_fair_key(shared, key, |state| {
            state.tokens.retain_mut(|stored| {
                let at = tokens.iter().position(|(_, token)| *token == stored.token);
                if at.map_or(after.size > 0, |at| after.has_token(at)) {
                    stored.until = at.map_or(stored.until, |_| token_expiry(after, now));
                    return true;
                }
                let was_stored = at.zip(before).is_some_and(|(at, before)| before.has_token(at));
                let script = stored.unproven_script.filter(|(digest, _)| was_stored && Some(*digest) != self.script);
                if script.is_some() {
                    record_acquired(shared, key, stored, None);
                }
                // With peers, the reads for reclaim record the deletion of any key.
                let is_recorded = after.size == 0 && shared.store.leases().has_peers();
                if (script.is_some() || stored.unproven_script.is_none()) && now < stored.until && !is_recorded {
                    record_released(shared, key, stored, client, sent_at);
                }
                proven.extend(script);
                false
            });
            if let (Purpose::Sample(numbers), Some(before), Some(digest)) = (&self.purpose, before, self.script) {
                proven.extend(self.record_sample(state, client, (digest, numbers), before, after));
            }
            state.queue.on_size_read(after.size, sent_at, now);
            state.queue.has_peer_pollers()
        });
        if has_peer_pollers {
            announce_size(shared, key, after.size);
        }
        for (digest, shape) in proven {
            if shared.fair.catalog.lock().learn(digest, shape) {
                tracing::info!(%key, sha1 = %digest.map(|byte| format!("{byte:02x}")).concat(), "recognized a lock script");
                announce_lock_script(shared, digest, shape);
            }
        }
    }

    /// Keeps a token that the sampled call has stored. Returns the script if a profile says that it is a lock.
    fn record_sample(
        &self,
        state: &mut KeyState,
        client: &Arc<EventClient>,
        (digest, numbers): (ScriptDigest, &[(u8, u64)]),
        before: &KeyProbe,
        after: &KeyProbe,
    ) -> Option<(ScriptDigest, LockScriptShape)> {
        // A job queue also stores IDs and removes them, but its keys do not expire.
        let may_be_lock = after.kind == KeyKind::String || after.left_ms.is_some();
        let at = (0..self.tokens.len()).find(|at| may_be_lock && after.has_token(*at) && !before.has_token(*at))?;
        let (token_arg, token) = self.tokens[at].clone();
        let script = (digest, LockScriptShape { token_arg, lease: LeaseArg::infer(numbers, after.left_ms) });
        let has_profile = LibraryProfile::of_key(after).is_some();
        if state.tokens.len() < UNPROVEN_TOKENS_MAX && self.shared.fair.reserve_room() {
            let (stored_at, unproven_script) = (self.shared.now(), Some(script).filter(|_| !has_profile));
            let stored = StoredToken {
                token,
                client: client.clone(),
                stored_at,
                until: token_expiry(after, stored_at),
                unproven_script,
            };
            if has_profile {
                record_acquired(&self.shared, &self.key, &stored, None);
            }
            state.tokens.push(stored);
        }
        Some(script).filter(|_| has_profile)
    }
}

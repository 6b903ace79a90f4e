//! Recognizes `SET … NX` and `SETNX` on lock keys, at almost no cost for other `SET` commands. A call that may wait runs as a step, and the
//! others are pipelined ([`super::pipelined_locks`]).

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::own::empty_message;
use super::{Gone, Session};
use crate::access::Rights;
use crate::commands::lock_scripts::{ScriptCall, is_script};
use crate::commands::set_nx::PlainCall;
use crate::commands::{CommandTable, Look, Treatment, Why};
use crate::coordinator::{Rule, RuleStanding, Rules};
use crate::domain::{LockKey, Resp};
use crate::protocol::args::{args, encode_command};
use crate::protocol::frame::decode;
use crate::protocol::request::RequestFrame;
use crate::upstream::call::Caller;
use crate::upstream::dial::{Identity, LinkKey};
use crate::upstream::facts::Facts;
use crate::upstream::links::Links;
use crate::upstream::pools::Lane;

/// How often a call blocked by `CLIENT PAUSE` checks whether the pause has ended.
const PAUSE_LOOK: Duration = Duration::from_millis(10);

/// How a possible `SET NX` lock command is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GateVerdict {
    /// The command is forwarded unchanged.
    Pass,
    /// The command matches a rule in shadow mode, so it is forwarded and observed.
    Shadow,
    /// The lock engine handles the command.
    Take,
}

/// Matches a client's commands against the lock rules. It is a snapshot, valid until the session's state changes.
pub(super) struct Gate {
    /// `None` if the client is unauthenticated, so that its commands are rejected anyway.
    rules: Option<Rc<Rules>>,
    identity: Identity,
    /// The client's permissions, if it is a Lockgate user.
    rights: Option<Rc<Rights>>,
    /// Locks are decided by a majority of several masters.
    pub(super) is_quorum: bool,
    /// The key positions of commands. Only set on a quorum.
    pub(super) quorum_facts: Option<Rc<Facts>>,
}

impl Gate {
    /// Classifies a complete multibulk command.
    pub(super) fn judge(&self, table: &CommandTable, command: &[u8], frame: &RequestFrame) -> GateVerdict {
        // The length check spares most commands a second table lookup.
        if !matches!(frame.name.len(), 3 | 4 | 5 | 7) {
            return GateVerdict::Pass;
        }
        match look(table, &command[frame.name.clone()]) {
            Some(look) => self.judge_set(look, command, frame.args),
            None => GateVerdict::Pass,
        }
    }

    /// Classifies a complete command of a known `SET` kind. Most are ruled out by their argument count or key.
    pub(super) fn judge_set(&self, look: Look, command: &[u8], count: u32) -> GateVerdict {
        match self.rule(look, count, command) {
            Some((rule, key)) if self.call(look, command).is_some() => match self.standing(rule, key) {
                RuleStanding::Acts => GateVerdict::Take,
                RuleStanding::Shadow => GateVerdict::Shadow,
                RuleStanding::Rests => GateVerdict::Pass,
            },
            _ => GateVerdict::Pass,
        }
    }

    /// Whether the incomplete command that starts with `bytes` could be intercepted.
    pub(super) fn may_take(&self, table: &CommandTable, name: &[u8], count: u32, bytes: &[u8]) -> bool {
        let rule = look(table, name).and_then(|look| self.rule(look, count, bytes));
        rule.is_some_and(|(rule, key)| self.standing(rule, key) == RuleStanding::Acts)
    }

    /// The rule and the parsed call of a command that matches a rule in shadow mode.
    pub(super) fn shadowed<'a>(
        &self,
        table: &CommandTable,
        command: &'a [u8],
        frame: &RequestFrame,
    ) -> Option<(&Rule, PlainCall<'a>)> {
        let look = look(table, &command[frame.name.clone()])?;
        let (rule, _) = self.rule(look, frame.args, command)?;
        Some((rule, self.call(look, command)?))
    }

    /// The rule that matches the command's key, and that key.
    fn rule<'a>(&self, look: Look, count: u32, command: &'a [u8]) -> Option<(&Rule, &'a [u8])> {
        // Rule out a `SET` without options first: it is the most common write, and cannot have `NX`.
        let may_be = match look {
            Look::Set => count >= 4,
            Look::LockScript => count >= 5,
            _ => count == 3,
        };
        if !may_be || self.rules.is_none() {
            return None;
        }
        let key = args(command).nth(key_at(look == Look::LockScript))?;
        self.find(key).filter(|rule| self.is_quorum || !rule.barge).map(|rule| (rule, key))
    }

    /// The rule's status for `key`. On a quorum every rule is active, because no single master can decide a lock.
    fn standing(&self, rule: &Rule, key: &[u8]) -> RuleStanding {
        if self.is_quorum { RuleStanding::Acts } else { rule.standing(key) }
    }

    /// The rules, if a quorum decides about their keys. It does so for every user, because any of them can name another's lock.
    pub(super) fn quorum_rules(&self) -> Option<&Rules> {
        self.rules.as_deref().filter(|_| self.is_quorum)
    }

    /// Parses `command` as an intercepted `SET NX`, and returns it with its rule.
    pub(super) fn plain_call<'a>(&self, command: &'a [u8], frame: &RequestFrame) -> Option<(&Rule, PlainCall<'a>)> {
        // No `LOCK.*` command has a name this short.
        let look = match frame.name.len() {
            3 => Look::Set,
            5 => Look::SetNx,
            _ => return None,
        };
        let (rule, key) = self.rule(look, frame.args, command)?;
        let is_taken = self.standing(rule, key) == RuleStanding::Acts;
        self.call(look, command).filter(|_| is_taken).map(|call| (rule, call))
    }

    fn call<'a>(&self, look: Look, command: &'a [u8]) -> Option<PlainCall<'a>> {
        match look {
            Look::Set => PlainCall::of_set(args(command).skip(1)),
            Look::LockScript => self.script_call(command).map(|script| script.call),
            _ => PlainCall::of_setnx(args(command).skip(1)),
        }
    }

    fn script_call<'a>(&self, command: &'a [u8]) -> Option<ScriptCall<'a>> {
        self.rules.as_ref()?.scripts().read(args(command))
    }

    fn find(&self, key: &[u8]) -> Option<&Rule> {
        let user = self.rights.as_ref().map_or_else(|| user(&self.identity), |rights| rights.user().name());
        self.rules.as_ref()?.find(key, user)
    }
}

/// The index of the key argument: after the command name, or after a script and its key count.
fn key_at(is_script: bool) -> usize {
    if is_script { 3 } else { 1 }
}

/// The upstream user name for `identity`.
pub(super) fn user(identity: &Identity) -> &[u8] {
    match identity {
        Identity::Named(credentials) => credentials.name(),
        Identity::Anonymous | Identity::Stranger | Identity::Service | Identity::Mirrored(_) => b"default",
    }
}

fn look(table: &CommandTable, name: &[u8]) -> Option<Look> {
    if matches!(name.len(), 4 | 7) {
        return is_script(name).then_some(Look::LockScript);
    }
    match table.find(name)?.treatment {
        Treatment::Look(look @ (Look::Set | Look::SetNx)) => Some(look),
        _ => None,
    }
}

impl Session {
    /// Creates the filter for the session's current identity and rules.
    pub(super) fn gate(&self) -> Gate {
        let rules = (!self.must_authenticate()).then(|| self.worker.rules());
        let is_quorum = self.worker.router().is_quorum();
        Gate {
            rules,
            identity: self.key.identity.clone(),
            rights: self.account.as_ref().map(|account| account.rights().clone()),
            is_quorum,
            quorum_facts: is_quorum.then(|| self.worker.links().facts()),
        }
    }

    /// Waits for pending replies, then runs an intercepted `SET NX`. Returns `false` if it must be forwarded unchanged, for example inside
    /// a transaction.
    pub(super) async fn intercept(&mut self, gate: &Gate, command: &[u8], frame: &RequestFrame) -> Result<bool, Gone> {
        let facts = self.worker.links().facts();
        let Some(look) = look(&facts.table, &command[frame.name.clone()]) else { return Ok(false) };
        if self.own.as_ref().is_some_and(|own| own.talk.is_certain() && !own.may_intercept()) {
            return Ok(false);
        }
        // A pending reply may open or close a transaction, or end a subscription.
        self.drain().await?;
        if self.own.as_ref().is_some_and(|own| !own.may_intercept() || own.talk.is_pubsub_only()) {
            return Ok(false);
        }
        Box::pin(self.is_admitted()).await?;
        if self.must_authenticate() {
            return Ok(false);
        }
        let Some(call) = gate.call(look, command) else { return Ok(false) };
        let Some(rule) = gate.find(call.key) else { return Ok(false) };
        if look == Look::LockScript && Box::pin(self.is_its_own(gate, command)).await? {
            return Ok(false);
        }
        if Box::pin(self.waits_out_pause(command)).await? {
            return Ok(true);
        }
        if gate.is_quorum && Box::pin(self.is_taken_by_data(call.key, call.value)).await? {
            self.refuse_set_nx(call.form);
            return Ok(true);
        }
        self.set_nx(rule, &call).await?;
        Ok(true)
    }

    /// Returns whether a lock script's key is already held under the script's token. Such a script lets its holder acquire again.
    async fn is_its_own(&mut self, gate: &Gate, command: &[u8]) -> Result<bool, Gone> {
        let Some(ScriptCall { call, token: Some(token) }) = gate.script_call(command) else { return Ok(false) };
        if gate.is_quorum {
            let (asker, key) = (self.asker(), LockKey::new(self.key.db, call.key));
            let coordinator = self.worker.coordinator().clone();
            let held = self.guard(async move { coordinator.value_of(&asker, &key).await }).await?;
            return Ok(!token.is_empty() && held.is_some_and(|held| held.starts_with(token)));
        }
        let last = token.len().saturating_sub(1).to_string();
        let mut question = Vec::new();
        encode_command(&[b"GETRANGE", call.key, b"0", last.as_bytes()], &mut question);
        let asked = self.asker().caller.call(question);
        let reply = self.guard(asked).await?;
        let held =
            reply.ok().and_then(|reply| decode(&reply).ok().and_then(|held| held.as_bytes().map(<[u8]>::to_vec)));
        Ok(!token.is_empty() && held.as_deref() == Some(token))
    }

    /// Waits until `CLIENT PAUSE` ends, because a blocked write would delay every session on its link. A client without permission for the
    /// command gets the error immediately, as in Redis, and `true` is returned.
    async fn waits_out_pause(&mut self, command: &[u8]) -> Result<bool, Gone> {
        let registry = self.worker.registry().clone();
        if !registry.is_paused() {
            return Ok(false);
        }
        let mut judged = pin!(judged_in_pause(self.worker.links(), self.key.clone(), command.to_vec()));
        // `CLIENT PAUSE … ALL` also blocks a new link, so the permission cannot be checked.
        let mut is_judged = registry.is_all_paused();
        while registry.is_paused() {
            if let Some(count) = registry.looks_at_pauses() {
                self.looks_whether_over(count);
            }
            // Another client is waiting to redirect its invalidations here.
            if self.own.is_none() && self.card().keeps_link() {
                Box::pin(self.enter_own(Why::Tracking)).await?;
            }
            let some_time = async {
                tokio::select! {
                    biased;
                    reply = &mut judged, if !is_judged => reply,
                    () = tokio::time::sleep(PAUSE_LOOK) => None,
                }
            };
            if let Some(reply) = self.guard(some_time).await? {
                is_judged = true;
                if reply.starts_with(b"-NOPERM") {
                    if let Some(own) = self.own.as_mut() {
                        own.uses_caching_up();
                    }
                    self.answer(&reply);
                    return Ok(true);
                }
            }
            if self.io.peer_has_closed() {
                return Err(Gone);
            }
        }
        Ok(false)
    }

    /// Detects a pause that was ended directly on the upstream, by sending a no-op write that completes when the pause ends. Only other
    /// probes share its links.
    fn looks_whether_over(&self, count: u64) {
        let (router, registry) = (self.worker.router(), self.worker.registry().clone());
        let key = LinkKey { identity: Identity::Service, db: router.default_db(), resp: Resp::V2 };
        let gets_through = router.caller(key, Lane::Scripts).call(empty_message());
        tokio::task::spawn_local(async move {
            if gets_through.await.is_ok_and(|reply| reply.starts_with(b":")) {
                registry.pauses_are_over(count);
            }
        });
    }
}

/// Sends a write during a pause, which gets an immediate reply only if it is denied. It is queued in a transaction that is never executed,
/// in case the pause ends. If the client may not run `MULTI`, it is sent only after `ACL DRYRUN` shows a denial.
async fn judged_in_pause(links: Rc<Links>, key: LinkKey, command: Vec<u8>) -> Option<Vec<u8>> {
    if let Ok(mut link) = links.take_own_now(&key).await {
        let is_queued = link.ask(b"*1\r\n$5\r\nMULTI\r\n").await.is_ok_and(|reply| reply == b"+OK\r\n");
        if (is_queued || is_refused_dry(&links, &key, &command).await)
            && let Ok(reply) = link.ask(&command).await
        {
            return Some(reply);
        }
    }
    std::future::pending().await
}

async fn is_refused_dry(links: &Rc<Links>, key: &LinkKey, command: &[u8]) -> bool {
    let words: Vec<&[u8]> = [&b"ACL"[..], b"DRYRUN", user(&key.identity)].into_iter().chain(args(command)).collect();
    let mut question = Vec::new();
    encode_command(&words, &mut question);
    let reply = links.caller(&links.service_pool(links.default_db())).call(question).await;
    // `ACL DRYRUN` returns a bulk string for a denial, and `+OK` otherwise.
    reply.is_ok_and(|reply| reply.starts_with(b"$"))
}

//! `SET … NX` and `SETNX` on lock keys: told from every other `SET` at next to no cost. What may wait runs as a step of its own; the rest
//! has its place in the stream ([`super::in_line`]).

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

/// How often a call that `CLIENT PAUSE` holds back looks whether that is over.
const PAUSE_LOOK: Duration = Duration::from_millis(10);

/// What becomes of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GateVerdict {
    /// It is none of ours.
    Pass,
    /// It would be ours if its rule were not in the shadow.
    Shadow,
    /// It queues.
    Take,
}

/// The rules, and for whom they are asked. Good for as long as nothing else happens to the session.
pub(super) struct Gate {
    /// `None` where the upstream has a refusal for the client anyway.
    rules: Option<Rc<Rules>>,
    identity: Identity,
    /// Who the client is where Lockgate has users of its own.
    rights: Option<Rc<Rights>>,
    /// Most of several masters decide about locks.
    pub(super) is_quorum: bool,
    /// Where commands have their keys; only on a quorum.
    pub(super) quorum_facts: Option<Rc<Facts>>,
}

impl Gate {
    /// Judges a whole multibulk command.
    pub(super) fn judge(&self, table: &CommandTable, command: &[u8], frame: &RequestFrame) -> GateVerdict {
        // Looked up twice where it is one of these; everything else pays a comparison.
        if !matches!(frame.name.len(), 3 | 4 | 5 | 7) {
            return GateVerdict::Pass;
        }
        match look(table, &command[frame.name.clone()]) {
            Some(look) => self.judge_set(look, command, frame.args),
            None => GateVerdict::Pass,
        }
    }

    /// Judges a whole command that the table calls `look`. Most end at the number of their arguments, or at their key.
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

    /// `true` where a command, of which `bytes` are the beginning and which has `count` arguments, may turn out to be ours.
    pub(super) fn may_take(&self, table: &CommandTable, name: &[u8], count: u32, bytes: &[u8]) -> bool {
        let rule = look(table, name).and_then(|look| self.rule(look, count, bytes));
        rule.is_some_and(|(rule, key)| self.standing(rule, key) == RuleStanding::Acts)
    }

    /// What `command` is that passes only because its rule is in the shadow, and that rule.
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

    /// The rule for the key of a command that the table calls `look`, and the key.
    fn rule<'a>(&self, look: Look, count: u32, command: &'a [u8]) -> Option<(&Rule, &'a [u8])> {
        // A SET without options is the most common write there is, and no SET NX.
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

    /// What a quorum is to decide cannot pass: no single master would know.
    fn standing(&self, rule: &Rule, key: &[u8]) -> RuleStanding {
        if self.is_quorum { RuleStanding::Acts } else { rule.standing(key) }
    }

    /// The rules, if a quorum decides about their keys. It does so for every user, because any of them can name another's lock.
    pub(super) fn quorum_rules(&self) -> Option<&Rules> {
        self.rules.as_deref().filter(|_| self.is_quorum)
    }

    /// The `SET NX` that `command` is, and its rule, where the gate takes it.
    pub(super) fn plain_call<'a>(&self, command: &'a [u8], frame: &RequestFrame) -> Option<(&Rule, PlainCall<'a>)> {
        // No `LOCK.*` is as short.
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

/// Which word is the key: behind the name, or behind a script and the count of its keys.
fn key_at(is_script: bool) -> usize {
    if is_script { 3 } else { 1 }
}

/// Whom the upstream takes a client for.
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
    /// The rules for what this client sends now.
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

    /// Runs the `SET NX` that `gate` takes, if the connection is in a state for it once nothing is owed to it any more; `false`
    /// where the upstream has to see it as it is (in a transaction, say).
    pub(super) async fn intercept(&mut self, gate: &Gate, command: &[u8], frame: &RequestFrame) -> Result<bool, Gone> {
        let facts = self.worker.links().facts();
        let Some(look) = look(&facts.table, &command[frame.name.clone()]) else { return Ok(false) };
        if self.own.as_ref().is_some_and(|own| own.talk.is_certain() && !own.may_intercept()) {
            return Ok(false);
        }
        // What is still owed may begin a transaction or end one, or end a subscription.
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

    /// Whether the lock that a script asks for is held under the token that it gives: the script lets its holder take it again.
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

    /// A write that the upstream holds back would hold up everybody else on its link. Whoever has no right to it is told so at once, as by
    /// the server: then this is `true`.
    async fn waits_out_pause(&mut self, command: &[u8]) -> Result<bool, Gone> {
        let registry = self.worker.registry().clone();
        if !registry.is_paused() {
            return Ok(false);
        }
        let mut judged = pin!(judged_in_pause(self.worker.links(), self.key.clone(), command.to_vec()));
        // Where nothing at all is answered, a new link is not either.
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

    /// A pause may be ended around Lockgate: what it holds back gets through then. Nobody else is on these links but other looks.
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

/// What the upstream says to a write while it holds writes back: nothing, unless the client has no right to it. Should it get through, a
/// transaction that nobody ends has it; a client that may open none is asked for by `ACL DRYRUN` first.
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
    // `+OK` is an answer of another kind.
    reply.is_ok_and(|reply| reply.starts_with(b"$"))
}

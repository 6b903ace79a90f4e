//! Executes one `SET NX` on a lock key as a step.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::grants::{GRANTS_AT_ONCE, TakenKey};
use super::in_line::Decided;
use super::lock_command::Ending;
use super::{Gone, Session};
use crate::commands::lock_scripts::ScriptSays;
use crate::commands::set_nx::{PlainCall, PlainForm};
use crate::coordinator::{Asker, Coordinator, Hurry, Rule, RuleCounts, SetNx, SetNxAnswer, Terms};
use crate::domain::{LockKey, Resp};
use crate::protocol::frame;
use crate::proxy::registry::Wish;
use crate::testing::injected_bug;
use crate::upstream::call::Caller;
use crate::upstream::caller::LinkCaller;
use crate::upstream::dial::{Identity, LinkKey};
use crate::upstream::links::Links;

/// A `SET NX` request and the context needed to run it.
struct SetNxCall {
    coordinator: Arc<Coordinator>,
    links: Rc<Links>,
    identity: Identity,
    asker: Asker<LinkCaller>,
    ask: SetNx,
    form: PlainForm,
    /// The upstream's ACL decides whether the client may use `SETNX`.
    is_judged_upstream: bool,
    /// Triggered to end the wait early.
    hurry: Hurry,
    /// Holds of this connection that were found to have ended.
    gone: RefCell<Vec<TakenKey>>,
    decided: Rc<Cell<Decided>>,
}

impl SetNxCall {
    fn may_wait(&self) -> bool {
        self.ask.terms.wait_ms > 0
    }

    /// Runs the call. It stops waiting if one of `own_holds`, the locks of its own connection, is still held.
    async fn answer(&self, in_the_way: Vec<TakenKey>, is_there: impl Fn() -> bool) -> SetNxAnswer {
        let SetNxCall { coordinator, asker, ask, form, .. } = self;
        let hold = pin!(self.links.hold());
        if *form == PlainForm::SetNx
            && self.is_judged_upstream
            && !injected_bug("skip-setnx-permission-check")
            && !Box::pin(coordinator.may_setnx(asker, &ask.key)).await
        {
            // Send the plain command, so that the client gets the upstream's own error.
            return Box::pin(coordinator.plain(asker, ask, *form)).await;
        }
        let mut answer = SetNxAnswer::NotSet;
        if !in_the_way.is_empty() {
            // Try without waiting first. A free lock needs no check of the connection's holds, most of which have long ended.
            let terms = Terms { wait_ms: 0, ticket_ms: 0, ..ask.terms };
            answer = coordinator.set_nx(asker, SetNx { terms, ..ask.clone() }, None, &is_there).await;
        }
        let again = || coordinator.set_nx(asker, ask.clone(), Some(&self.hurry), &is_there);
        if answer == SetNxAnswer::NotSet {
            // A waiting call would block the release of this connection's holds. The hold found may also be this call's own grant, whose
            // reply is on another link, so the call is told to stop and is never dropped with a grant in flight.
            let stands = async {
                one_stands(&self.links, &self.identity, in_the_way, &self.gone).await;
                self.hurry.give();
                std::future::pending::<()>().await;
            };
            answer = tokio::select! {
                biased;
                answer = again() => answer,
                () = stands => unreachable!("this branch only signals the call and never completes"),
            };
        }
        if self.may_wait() && matches!(answer, SetNxAnswer::Unreached(_)) {
            return answer;
        }
        Decided::note(&self.decided, &answer);
        Box::pin(goes_on(&self.links, hold, answer, again, || coordinator.pass_on(asker, ask, *form))).await
    }
}

impl Session {
    /// Runs `call`, whose key `rule` identifies as a lock.
    pub(super) async fn set_nx(&mut self, rule: &Rule, call: &PlainCall<'_>) -> Result<(), Gone> {
        RuleCounts::note(&rule.counts.taken);
        let question = self.question(rule, call);
        let (coordinator, ask, may_wait) = (&question.coordinator, &question.ask, question.may_wait());
        let in_the_way = match may_wait {
            true if rule.wait_while_holding => self.grants.at(question.asker.db, call.key),
            // The newest hold is the most likely to be still held.
            true => self.grants.newest_first(),
            false => Vec::new(),
        };
        if may_wait && injected_bug("waiting-set-nx-blocks-shared-link") {
            let links = self.worker.links();
            let blpop = b"*3\r\n$5\r\nBLPOP\r\n$13\r\nlockgate:wait\r\n$2\r\n60\r\n".to_vec();
            drop(links.caller(&links.pool(self.key.clone())).call(blpop));
        }
        if may_wait {
            self.card().fulfil();
            self.card().waits_for_lock.store(true, Ordering::Release);
        }
        // A waiting call may be granted by another client's script, which does not count as its own write for `NOLOOP`.
        let is_shielded = !may_wait && self.own.as_ref().is_some_and(|own| own.talk.spares_own_writes(self.card().id));
        if is_shielded && let Some(own) = self.own.as_mut() {
            own.incoming.shield(call.key);
        }
        let io = self.io.clone();
        let is_there = move || !(may_wait && io.peer_has_closed());
        let keys = [LockKey::at(question.asker.db, ask.key.clone())];
        let by = question.asker.by();
        let asking = coordinator.asks(&keys, &ask.value, &by, ask.terms.wait_ms);
        let hurry = (may_wait && rule.yields).then_some(&question.hurry);
        let ending = self.lock_ending(Box::pin(question.answer(in_the_way, is_there)), may_wait, hurry).await;
        self.card().waits_for_lock.store(false, Ordering::Release);
        self.grants.forget(&question.gone.take());
        let ending = ending?;
        if let Ending::Answered(answer) = &ending {
            asking.ends_plainly(answer, ask.lease);
            if may_wait && *answer == SetNxAnswer::NotSet && self.goes_on_elsewhere() {
                return Err(Gone);
            }
        }
        let is_set = matches!(ending, Ending::Answered(SetNxAnswer::Set));
        let reply = match self.reply_to_set_nx(ending, call.form) {
            Ok(reply) => reply,
            Err(away) => {
                self.card().fulfil();
                return self.is_away(&away).await;
            }
        };
        self.card().fulfil();
        if let Some(own) = self.own.as_mut() {
            own.talk.wrote_elsewhere();
            own.uses_caching_up();
        }
        self.answer(&reply);
        if is_shielded {
            Box::pin(self.unshield(is_set)).await?;
        }
        match is_set {
            true => self.remember(TakenKey::new(question.asker.db, &ask.key, &ask.value)).await,
            false => Ok(()),
        }
    }

    fn question(&mut self, rule: &Rule, call: &PlainCall<'_>) -> SetNxCall {
        let coordinator = self.worker.coordinator().clone();
        let mut terms = coordinator.terms(rule);
        if self.grants.are_too_many() {
            terms.wait_ms = 0;
        }
        let lease = coordinator.plain_lease(rule, call.lease);
        let asker = self.asker();
        SetNxCall {
            coordinator,
            links: self.worker.links(),
            identity: self.key.identity.clone(),
            decided: self.decided(),
            asker,
            ask: SetNx { key: call.key.into(), value: call.value.into(), lease, terms },
            form: call.form,
            is_judged_upstream: self.account.is_none(),
            hurry: Hurry::default(),
            gone: RefCell::default(),
        }
    }

    /// Encodes the reply to a `SET NX`. Returns the error line as `Err` if the upstream is unavailable.
    fn reply_to_set_nx(&self, ending: Ending<SetNxAnswer>, form: PlainForm) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        match ending {
            Ending::Answered(SetNxAnswer::Error(line)) => frame::error(line, &mut out),
            Ending::Answered(SetNxAnswer::Unreached(line) | SetNxAnswer::Unknown(line)) => return Err(line),
            Ending::Unblocked(Wish::UnblockError) => {
                frame::error("UNBLOCKED client unblocked via CLIENT UNBLOCK", &mut out);
            }
            Ending::Denied(refusal) => frame::error(&refusal.line, &mut out),
            Ending::Answered(SetNxAnswer::Set) => self.says_set(form, true, &mut out),
            Ending::Answered(SetNxAnswer::NotSet | SetNxAnswer::PassOn) | Ending::Unblocked(_) => {
                self.says_set(form, false, &mut out);
            }
        }
        Ok(out)
    }

    /// Replies that the key already exists.
    pub(super) fn refuse_set_nx(&mut self, form: PlainForm) {
        let mut reply = Vec::new();
        self.says_set(form, false, &mut reply);
        if let Some(own) = self.own.as_mut() {
            own.uses_caching_up();
        }
        self.answer(&reply);
    }

    /// Encodes whether the key was set, in the reply format of the original command.
    fn says_set(&self, form: PlainForm, is_set: bool, out: &mut Vec<u8>) {
        match form {
            PlainForm::Set if is_set => frame::simple("OK", out),
            PlainForm::Set => frame::null(self.resp(), out),
            PlainForm::SetNx => frame::integer(i64::from(is_set), out),
            PlainForm::Script(answers) => {
                self.script_says(if is_set { answers.granted } else { answers.refused }, out);
            }
        }
    }

    fn script_says(&self, says: ScriptSays, out: &mut Vec<u8>) {
        match says {
            ScriptSays::Ok => frame::simple("OK", out),
            ScriptSays::Nil => frame::null(self.resp(), out),
            ScriptSays::Integer(number) => frame::integer(number, out),
        }
    }

    /// Ends the suppression of an invalidation for `CLIENT TRACKING … NOLOOP`. If this client did not write the key, a hidden push is
    /// delivered after all.
    async fn unshield(&mut self, was_written: bool) -> Result<(), Gone> {
        if was_written {
            // The write's invalidation arrives before the reply to this `PING`.
            self.ask_own(b"*1\r\n$4\r\nPING\r\n").await?;
        }
        let push = self.own.as_mut().and_then(|own| own.incoming.unshield());
        if let Some(push) = push.filter(|_| !was_written) {
            self.io.push(&push);
        }
        Ok(())
    }

    /// Records a hold of this connection, if any rule lets calls wait.
    async fn remember(&mut self, grant: TakenKey) -> Result<(), Gone> {
        if !self.worker.rules().have_waits() {
            return Ok(());
        }
        if self.grants.are_full() {
            // Most tracked holds have ended unobserved, by a script or by expiry.
            let gone = RefCell::new(Vec::new());
            let links = self.worker.links();
            let all = self.grants.newest_first();
            self.guard(Box::pin(drop_those_gone(&links, &self.key.identity, all, &gone))).await?;
            self.grants.forget(&gone.into_inner());
        }
        self.grants.add(grant);
        Ok(())
    }
}

/// Finishes a `SET NX` whose first result is `answer`. A call that cannot be queued falls back to the plain command. A call that never
/// reached the upstream is retried when it is back, until `outage_timeout` resolves.
pub(super) async fn goes_on<A: Future<Output = SetNxAnswer>, P: Future<Output = SetNxAnswer>>(
    links: &Rc<Links>,
    mut hold: Pin<&mut impl Future<Output = ()>>,
    mut answer: SetNxAnswer,
    again: impl Fn() -> A,
    pass_on: impl Fn() -> P,
) -> SetNxAnswer {
    loop {
        if answer == SetNxAnswer::PassOn {
            answer = pass_on().await;
        }
        let is_unreached = matches!(answer, SetNxAnswer::Unreached(_));
        if !is_unreached || !Box::pin(links.is_back(hold.as_mut())).await {
            return answer;
        }
        answer = again().await;
    }
}

/// Resolves as soon as one of `holds` is found to be held, and never otherwise. Ended ones are added to `ended_holds`.
async fn one_stands(links: &Rc<Links>, identity: &Identity, grants: Vec<TakenKey>, gone: &RefCell<Vec<TakenKey>>) {
    for some in grants.chunks(GRANTS_AT_ONCE) {
        if Box::pin(look_at(links, identity, some, gone)).await {
            return;
        }
    }
    std::future::pending().await
}

async fn drop_those_gone(links: &Rc<Links>, identity: &Identity, grants: Vec<TakenKey>, gone: &RefCell<Vec<TakenKey>>) {
    for some in grants.chunks(GRANTS_AT_ONCE) {
        look_at(links, identity, some, gone).await;
    }
}

/// Verifies `holds` in one round trip. Returns whether any of them is, or may be, still held.
async fn look_at(links: &Rc<Links>, identity: &Identity, grants: &[TakenKey], gone: &RefCell<Vec<TakenKey>>) -> bool {
    let mut replies = Vec::with_capacity(grants.len());
    for grant in grants {
        let key = LinkKey { identity: identity.clone(), db: grant.db, resp: Resp::V2 };
        replies.push(grant.ask(&links.caller(&links.pool(key))));
    }
    let mut one_stands = false;
    for (grant, reply) in grants.iter().zip(replies) {
        match grant.stands(reply.await) {
            true => one_stands = true,
            false => gone.borrow_mut().push(grant.clone()),
        }
    }
    one_stands
}

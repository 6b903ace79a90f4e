//! Executes one `SET NX` on a lock key as a step.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::lock_command::WaitOutcome;
use super::pipelined_locks::SetNxPath;
use super::set_nx_holds::{HOLD_CHECK_BATCH_SIZE, SetNxHold};
use super::{Disconnected, Session};
use crate::registry::ControlRequest;
use lockgate_core::domain::{LockKey, Resp};
use lockgate_core::testing::injected_bug;
use lockgate_engine::{LockService, RequestContext, Rule, RuleCounts, SetNx, SetNxAnswer, SetNxTerms, StopWaiting};
use lockgate_resp::commands::lock_scripts::LockScriptReply;
use lockgate_resp::commands::set_nx::{SetNxArgs, SetNxForm};
use lockgate_resp::protocol::frame;
use lockgate_upstream::call::Caller;
use lockgate_upstream::caller::LinkCaller;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::links::Links;

/// A `SET NX` request and the context needed to run it.
struct SetNxCall {
    lock_service: Arc<LockService>,
    links: Rc<Links>,
    identity: Identity,
    context: RequestContext<LinkCaller>,
    request: SetNx,
    form: SetNxForm,
    /// The upstream's ACL decides whether the client may use `SETNX`.
    is_authorized_upstream: bool,
    /// Triggered to end the wait early.
    stop_waiting: StopWaiting,
    /// Holds of this connection that were found to have ended.
    ended_holds: RefCell<Vec<SetNxHold>>,
    set_nx_path: Rc<Cell<SetNxPath>>,
}

impl SetNxCall {
    fn may_wait(&self) -> bool {
        self.request.terms.wait_ms > 0
    }

    /// Runs the call. It stops waiting if one of `own_holds`, the locks of its own connection, is still held.
    async fn run(&self, own_holds: Vec<SetNxHold>, is_connected: impl Fn() -> bool) -> SetNxAnswer {
        let SetNxCall { lock_service, context, request, form, .. } = self;
        let outage_timeout = pin!(self.links.hold_timer());
        if *form == SetNxForm::SetNx
            && self.is_authorized_upstream
            && !injected_bug("skip-setnx-permission-check")
            && !Box::pin(lock_service.may_setnx(context, &request.key)).await
        {
            // Send the plain command, so that the client gets the upstream's own error.
            return Box::pin(lock_service.run_plain_set_nx(context, request, *form)).await;
        }
        let mut answer = SetNxAnswer::NotSet;
        if !own_holds.is_empty() {
            // Try without waiting first. A free lock needs no check of the connection's holds, most of which have long ended.
            let terms = SetNxTerms { wait_ms: 0, ticket_ms: 0, ..request.terms };
            answer = lock_service.set_nx(context, SetNx { terms, ..request.clone() }, None, &is_connected).await;
        }
        let retry = || lock_service.set_nx(context, request.clone(), Some(&self.stop_waiting), &is_connected);
        if answer == SetNxAnswer::NotSet {
            // A waiting call would block the release of this connection's holds. The hold found may also be this call's own grant, whose
            // reply is on another link, so the call is told to stop and is never dropped with a grant in flight.
            let stop_if_held = async {
                wait_until_any_held(&self.links, &self.identity, own_holds, &self.ended_holds).await;
                self.stop_waiting.trigger();
                std::future::pending::<()>().await;
            };
            answer = tokio::select! {
                biased;
                answer = retry() => answer,
                () = stop_if_held => unreachable!("this branch only signals the call and never completes"),
            };
        }
        if self.may_wait() && matches!(answer, SetNxAnswer::NotSent(_)) {
            return answer;
        }
        SetNxPath::record(&self.set_nx_path, &answer);
        Box::pin(retry_or_fall_back(&self.links, outage_timeout, answer, retry, || {
            lock_service.fall_back_to_plain(context, request, *form)
        }))
        .await
    }
}

impl Session {
    /// Runs `call`, whose key `rule` identifies as a lock.
    pub(super) async fn set_nx(&mut self, rule: &Rule, call: &SetNxArgs<'_>) -> Result<(), Disconnected> {
        RuleCounts::increment(&rule.counts.intercepted);
        let pending_call = self.build_set_nx_call(rule, call);
        let (lock_service, request, may_wait) =
            (&pending_call.lock_service, &pending_call.request, pending_call.may_wait());
        let own_holds = match may_wait {
            true if rule.wait_while_holding => self.set_nx_holds.for_key(pending_call.context.db, call.key),
            // The newest hold is the most likely to be still held.
            true => self.set_nx_holds.newest_first(),
            false => Vec::new(),
        };
        if may_wait && injected_bug("waiting-set-nx-blocks-shared-link") {
            let links = self.worker.links();
            let blpop = b"*3\r\n$5\r\nBLPOP\r\n$13\r\nlockgate:wait\r\n$2\r\n60\r\n".to_vec();
            drop(links.caller(&links.pool(self.link_key.clone())).call(blpop));
        }
        if may_wait {
            self.client_info().clear_control_request();
            self.client_info().is_waiting_for_lock.store(true, Ordering::Release);
        }
        // A waiting call may be granted by another client's script, which does not count as its own write for `NOLOOP`.
        let suppress_invalidation = !may_wait
            && self
                .dedicated
                .as_ref()
                .is_some_and(|dedicated| dedicated.state.suppresses_own_invalidations(self.client_info().id));
        if suppress_invalidation && let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.buffers.suppress_invalidation(call.key);
        }
        let io = self.io.clone();
        let is_connected = move || !(may_wait && io.peer_has_closed());
        let keys = [LockKey::from_shared_name(pending_call.context.db, request.key.clone())];
        let by = pending_call.context.client_identity();
        let request_record = lock_service.track_request(&keys, &request.value, &by, request.terms.wait_ms);
        let stop_waiting = (may_wait && rule.yields).then_some(&pending_call.stop_waiting);
        let outcome =
            self.await_lock_call(Box::pin(pending_call.run(own_holds, is_connected)), may_wait, stop_waiting).await;
        self.client_info().is_waiting_for_lock.store(false, Ordering::Release);
        self.set_nx_holds.forget(&pending_call.ended_holds.take());
        let outcome = outcome?;
        if let WaitOutcome::Completed(answer) = &outcome {
            request_record.finish_set_nx(answer, request.lease);
            if may_wait && *answer == SetNxAnswer::NotSet && self.has_successor_process() {
                return Err(Disconnected);
            }
        }
        let is_set = matches!(outcome, WaitOutcome::Completed(SetNxAnswer::Set));
        let reply = match self.encode_set_nx_outcome(outcome, call.form) {
            Ok(reply) => reply,
            Err(error_line) => {
                self.client_info().clear_control_request();
                return self.report_unavailable(&error_line).await;
            }
        };
        self.client_info().clear_control_request();
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.state.record_write_on_other_link();
            dedicated.consume_pending_caching();
        }
        self.send_reply(&reply);
        if suppress_invalidation {
            Box::pin(self.finish_invalidation_suppression(is_set)).await?;
        }
        match is_set {
            true => {
                self.record_set_nx_hold(SetNxHold::new(pending_call.context.db, &request.key, &request.value)).await
            }
            false => Ok(()),
        }
    }

    fn build_set_nx_call(&mut self, rule: &Rule, call: &SetNxArgs<'_>) -> SetNxCall {
        let lock_service = self.worker.lock_service().clone();
        let mut terms = lock_service.set_nx_terms(rule);
        if self.set_nx_holds.has_overflowed() {
            terms.wait_ms = 0;
        }
        let lease = lock_service.plain_lease(rule, call.lease);
        let context = self.request_context();
        SetNxCall {
            lock_service,
            links: self.worker.links(),
            identity: self.link_key.identity.clone(),
            set_nx_path: self.set_nx_path(),
            context,
            request: SetNx { key: call.key.into(), value: call.value.into(), lease, terms },
            form: call.form,
            is_authorized_upstream: self.account.is_none(),
            stop_waiting: StopWaiting::default(),
            ended_holds: RefCell::default(),
        }
    }

    /// Encodes the reply to a `SET NX`. Returns the error line as `Err` if the upstream is unavailable.
    fn encode_set_nx_outcome(&self, outcome: WaitOutcome<SetNxAnswer>, form: SetNxForm) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        match outcome {
            WaitOutcome::Completed(SetNxAnswer::Error(line)) => frame::error(line, &mut out),
            WaitOutcome::Completed(SetNxAnswer::NotSent(line) | SetNxAnswer::Unknown(line)) => return Err(line),
            WaitOutcome::Unblocked(ControlRequest::UnblockError) => {
                frame::error("UNBLOCKED client unblocked via CLIENT UNBLOCK", &mut out);
            }
            WaitOutcome::Denied(refusal) => frame::error(&refusal.line, &mut out),
            WaitOutcome::Completed(SetNxAnswer::Set) => self.encode_set_result(form, true, &mut out),
            WaitOutcome::Completed(SetNxAnswer::NotSet | SetNxAnswer::Fallback) | WaitOutcome::Unblocked(_) => {
                self.encode_set_result(form, false, &mut out);
            }
        }
        Ok(out)
    }

    /// Replies that the key already exists.
    pub(super) fn refuse_set_nx(&mut self, form: SetNxForm) {
        let mut reply = Vec::new();
        self.encode_set_result(form, false, &mut reply);
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.consume_pending_caching();
        }
        self.send_reply(&reply);
    }

    /// Encodes whether the key was set, in the reply format of the original command.
    fn encode_set_result(&self, form: SetNxForm, is_set: bool, out: &mut Vec<u8>) {
        match form {
            SetNxForm::Set if is_set => frame::simple("OK", out),
            SetNxForm::Set => frame::null(self.resp(), out),
            SetNxForm::SetNx => frame::integer(i64::from(is_set), out),
            SetNxForm::Script(answers) => {
                self.encode_script_reply(if is_set { answers.granted } else { answers.refused }, out);
            }
        }
    }

    fn encode_script_reply(&self, reply: LockScriptReply, out: &mut Vec<u8>) {
        match reply {
            LockScriptReply::Ok => frame::simple("OK", out),
            LockScriptReply::Nil => frame::null(self.resp(), out),
            LockScriptReply::Integer(number) => frame::integer(number, out),
        }
    }

    /// Ends the suppression of an invalidation for `CLIENT TRACKING … NOLOOP`. If this client did not write the key, a hidden push is
    /// delivered after all.
    async fn finish_invalidation_suppression(&mut self, was_written: bool) -> Result<(), Disconnected> {
        if was_written {
            // The write's invalidation arrives before the reply to this `PING`.
            self.call_on_dedicated(b"*1\r\n$4\r\nPING\r\n").await?;
        }
        let push = self.dedicated.as_mut().and_then(|dedicated| dedicated.buffers.stop_suppressing());
        if let Some(push) = push.filter(|_| !was_written) {
            self.io.push(&push);
        }
        Ok(())
    }

    /// Records a hold of this connection, if any rule lets calls wait.
    async fn record_set_nx_hold(&mut self, grant: SetNxHold) -> Result<(), Disconnected> {
        if !self.worker.rules().have_waits() {
            return Ok(());
        }
        if self.set_nx_holds.is_full() {
            // Most tracked holds have ended unobserved, by a script or by expiry.
            let ended_holds = RefCell::new(Vec::new());
            let links = self.worker.links();
            let all = self.set_nx_holds.newest_first();
            self.while_connected(Box::pin(collect_ended_holds(&links, &self.link_key.identity, all, &ended_holds)))
                .await?;
            self.set_nx_holds.forget(&ended_holds.into_inner());
        }
        self.set_nx_holds.add(grant);
        Ok(())
    }
}

/// Finishes a `SET NX` whose first result is `answer`. A call that cannot be queued falls back to the plain command. A call that never
/// reached the upstream is retried when it is back, until `outage_timeout` resolves.
pub(super) async fn retry_or_fall_back<A: Future<Output = SetNxAnswer>, P: Future<Output = SetNxAnswer>>(
    links: &Rc<Links>,
    mut outage_timeout: Pin<&mut impl Future<Output = ()>>,
    mut answer: SetNxAnswer,
    retry: impl Fn() -> A,
    fall_back: impl Fn() -> P,
) -> SetNxAnswer {
    loop {
        if answer == SetNxAnswer::Fallback {
            answer = fall_back().await;
        }
        let is_unreached = matches!(answer, SetNxAnswer::NotSent(_));
        if !is_unreached || !Box::pin(links.wait_for_recovery(outage_timeout.as_mut())).await {
            return answer;
        }
        answer = retry().await;
    }
}

/// Resolves as soon as one of `holds` is found to be held, and never otherwise. Ended ones are added to `ended_holds`.
async fn wait_until_any_held(
    links: &Rc<Links>,
    identity: &Identity,
    holds: Vec<SetNxHold>,
    ended_holds: &RefCell<Vec<SetNxHold>>,
) {
    for chunk in holds.chunks(HOLD_CHECK_BATCH_SIZE) {
        if Box::pin(check_holds(links, identity, chunk, ended_holds)).await {
            return;
        }
    }
    std::future::pending().await
}

async fn collect_ended_holds(
    links: &Rc<Links>,
    identity: &Identity,
    holds: Vec<SetNxHold>,
    ended_holds: &RefCell<Vec<SetNxHold>>,
) {
    for chunk in holds.chunks(HOLD_CHECK_BATCH_SIZE) {
        check_holds(links, identity, chunk, ended_holds).await;
    }
}

/// Verifies `holds` in one round trip. Returns whether any of them is, or may be, still held.
async fn check_holds(
    links: &Rc<Links>,
    identity: &Identity,
    holds: &[SetNxHold],
    ended_holds: &RefCell<Vec<SetNxHold>>,
) -> bool {
    let mut replies = Vec::with_capacity(holds.len());
    for grant in holds {
        let key = LinkKey { identity: identity.clone(), db: grant.db, resp: Resp::V2 };
        replies.push(grant.read_value(&links.caller(&links.pool(key))));
    }
    let mut is_any_held = false;
    for (grant, reply) in holds.iter().zip(replies) {
        match grant.is_still_held(reply.await) {
            true => is_any_held = true,
            false => ended_holds.borrow_mut().push(grant.clone()),
        }
    }
    is_any_held
}

//! One `SET NX` call to the lock service, with its retries and its fallback to the plain command.

use std::cell::RefCell;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;

use super::callers::{LockCallers, SetNxPath};
use super::set_nx_holds::{SetNxHold, check_holds};
use crate::wire::{OK, build_frame, integer_reply};
use lockgate_core::domain::Resp;
use lockgate_core::testing::injected_bug;
use lockgate_engine::{LockService, RequestContext, SetNx, SetNxAnswer, SetNxTerms, StopWaiting};
use lockgate_resp::commands::lock_scripts::LockScriptReply;
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_resp::protocol::frame;
use lockgate_upstream::caller::LinkCaller;
use lockgate_upstream::connect::Identity;
use lockgate_upstream::links::Links;

/// A `SET NX` request that runs as a step, and the context needed to run it.
pub struct SetNxCall {
    pub lock_service: Arc<LockService>,
    pub links: Rc<Links>,
    pub identity: Identity,
    pub context: RequestContext<LinkCaller>,
    pub callers: Rc<LockCallers>,
    pub request: SetNx,
    pub form: SetNxForm,
    /// The upstream's ACL decides whether the client may use `SETNX`.
    pub is_authorized_upstream: bool,
    /// Triggered to end the wait early.
    pub stop_waiting: StopWaiting,
    /// Holds of this connection that were found to have ended.
    pub ended_holds: RefCell<Vec<SetNxHold>>,
}

impl SetNxCall {
    pub fn may_wait(&self) -> bool {
        self.request.terms.wait_ms > 0
    }

    /// Runs the call. It stops waiting if one of `own_holds`, the locks of its own connection, is still held.
    pub async fn run(&self, own_holds: Vec<SetNxHold>, is_connected: impl Fn() -> bool) -> SetNxAnswer {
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
                if !own_holds.is_empty()
                    && Box::pin(check_holds(&self.links, &self.identity, &own_holds, &self.ended_holds, true)).await
                {
                    self.stop_waiting.trigger();
                }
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
        SetNxPath::record(&self.callers.set_nx_path, &answer);
        Box::pin(retry_or_fall_back(&self.links, outage_timeout, answer, retry, || {
            lock_service.fall_back_to_plain(context, request, *form)
        }))
        .await
    }
}

/// Finishes a `SET NX` whose first result is `answer`. A call that cannot be queued falls back to the plain command. A call that never
/// reached the upstream is retried when it is back, until `outage_timeout` resolves.
pub async fn retry_or_fall_back<A: Future<Output = SetNxAnswer>, P: Future<Output = SetNxAnswer>>(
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

/// Encodes whether the key was set, in the reply format of the original command.
pub fn set_nx_reply(form: SetNxForm, is_set: bool, resp: Resp) -> Vec<u8> {
    let reply = match form {
        SetNxForm::Set if is_set => LockScriptReply::Ok,
        SetNxForm::Set => LockScriptReply::Nil,
        SetNxForm::SetNx => LockScriptReply::Integer(is_set.into()),
        SetNxForm::Script(replies) if is_set => replies.granted,
        SetNxForm::Script(replies) => replies.refused,
    };
    match reply {
        LockScriptReply::Ok => OK.to_vec(),
        LockScriptReply::Nil => build_frame(|out| frame::null(resp, out)),
        LockScriptReply::Integer(number) => integer_reply(number),
    }
}

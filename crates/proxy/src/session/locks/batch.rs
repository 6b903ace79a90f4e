//! Sends a session's pipelined lock calls, and finishes them. Consecutive calls on a shared link, from one session or many, share a batch. The
//! link holds it until its next write or its next other request, which keeps the order of all requests. While the upstream is busy with
//! the link's earlier requests, the batch also waits for their replies.

use std::cell::LazyCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt;

use super::callers::LockCallers;
use super::pipelined::LockReplyTarget;
use crate::session::backend::{CallOrder, CallTicket, Turn, WaitMode};
use lockgate_engine::{
    Batch, BatchReplies, CallOutcome, LockAnswer, LockReply, LockService, Request, SentBatch, Submitter,
};
use lockgate_upstream::call::AbandonCheck;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::Link;
use lockgate_upstream::link::deferred::{DeferredRequest, LockCallBatching};
use lockgate_upstream::link::scripts::PipelinePosition;

/// Initial capacity of a batch, in lock calls. It fits a typical pipeline without reallocation.
const INITIAL_BATCH_CAPACITY: usize = 16;
/// Room for a fence.
const USUAL_REPLY_BYTES: usize = 32;

/// A batch that has its place on a link, and is not sent yet.
pub struct UnsentBatch {
    lock_service: Arc<LockService>,
    link: Rc<Link>,
    caller: LinkCaller,
    pub pipeline_position: Rc<PipelinePosition>,
    pub batch: Batch,
    /// Where to send the reply to each lock call in `batch`, in order.
    pub reply_targets: Vec<LockReplyTarget>,
    /// A call comes after an unanswered request of its session that is not in this batch.
    follows_request: bool,
    /// Set for a blocking call in a cluster.
    pub turn: Option<Turn>,
}

impl UnsentBatch {
    /// Adds `request` to the link's open batch or to a new one. Returns `None` if the call has to wait, and the session is woken for it.
    #[inline]
    pub fn with_call(
        lock_service: &Arc<LockService>,
        (ticket, order): (&CallTicket<'_>, &CallOrder),
        callers: &LockCallers,
        submitter: Submitter<'_>,
        mut request: Request,
    ) -> Option<Box<UnsentBatch>> {
        loop {
            let mut open = UnsentBatch::take_or_create(lock_service, ticket, order, callers)?;
            match lock_service.submit(&mut open.batch, submitter, &callers.as_service, request) {
                None => return Some(open),
                Some(returned) => request = returned,
            }
            if ticket.is_held_back() {
                ticket.wait_for_replies();
                return None;
            }
            // The call cannot join this batch. The next one is empty, and takes it unless a blocking call comes before it.
            order.mark_command_follows();
            open.send();
            if !order.check_unblocked() {
                return None;
            }
        }
    }

    /// Takes the open batch of `link` if it accepts another call, and otherwise opens one. Returns `None` if the session's next call has to
    /// wait for the reply to its previous one.
    #[inline]
    fn take_or_create(
        lock_service: &Arc<LockService>,
        ticket: &CallTicket<'_>,
        order: &CallOrder,
        callers: &LockCallers,
    ) -> Option<Box<UnsentBatch>> {
        let link = ticket.link();
        let mut open = link.take_deferred::<UnsentBatch>();
        if let Some(complete) =
            open.take_if(|open| link.lock_batching() != LockCallBatching::Allowed || open.batch.is_full())
        {
            order.mark_command_follows();
            complete.send();
            if link.lock_batching() == LockCallBatching::Unknown {
                probe_batching_allowed(lock_service.clone(), link.clone(), &callers.as_client);
            }
        }
        let Some(follows_request) = ticket.check_script(open.as_ref().map(|open| &open.pipeline_position)) else {
            if let Some(open) = open {
                link.defer_request(open, false);
            }
            return None;
        };
        let mut open = open.unwrap_or_else(|| {
            let (caller, pipeline_position) = callers.as_client.clone().pipelined_on(link);
            Box::new(UnsentBatch {
                lock_service: lock_service.clone(),
                link: link.clone(),
                caller,
                pipeline_position,
                batch: lock_service.new_batch(),
                reply_targets: Vec::with_capacity(INITIAL_BATCH_CAPACITY),
                follows_request: false,
                turn: None,
            })
        });
        open.follows_request |= follows_request;
        Some(open)
    }

    /// Leaves the batch on `link` if more calls can join it, or else sends it. `is_followed` means that another command is likely to
    /// follow.
    #[inline]
    pub fn defer_or_send(mut self: Box<Self>, link: &Link, order: &CallOrder, is_followed: bool) {
        if !self.batch.is_closed() {
            let is_new = self.reply_targets.len() == 1;
            if is_new {
                // The batch may be sent during a failover, when the router must not be queried.
                self.caller.pin_to_current_master();
            }
            // Where the keys of a script have to share a slot, each call is sent separately.
            if self.lock_service.may_batch_keys() && link.is_master_identified() {
                return link.defer_request(self, is_new);
            }
        }
        if is_followed {
            order.mark_command_follows();
        }
        self.send();
    }
}

/// Asks the upstream whether `link` may run batched lock scripts. Runs once per link, when two lock calls could first be combined. Until
/// the result arrives, each call is a separate script.
fn probe_batching_allowed(lock_service: Arc<LockService>, link: Rc<Link>, caller: &LinkCaller) {
    link.set_lock_batching(LockCallBatching::Off);
    let (caller, _) = caller.clone().pipelined_on(&link);
    tokio::task::spawn_local(async move {
        link.set_lock_batching(match lock_service.may_batch(&caller).await {
            Some(true) => LockCallBatching::Allowed,
            Some(false) => LockCallBatching::Off,
            None => LockCallBatching::Unknown,
        });
    });
}

/// Asks the session that has made the call on a key. A batch can have a release before it, but no call on a key after an acquire.
fn check_each_session(targets: Rc<Vec<LockReplyTarget>>) -> AbandonCheck {
    Rc::new(move |key| {
        let target = targets.iter().rfind(|target| target.key_hash == key.cached_hash());
        target.is_some_and(|target| target.callers.as_client.check_abandoned(key))
    })
}

impl DeferredRequest for UnsentBatch {
    fn may_be_delayed(&self) -> bool {
        !self.follows_request && !self.batch.is_full()
    }

    fn send(self: Box<Self>) {
        let UnsentBatch { lock_service, link, mut caller, batch, reply_targets, mut turn, .. } = *self;
        let reply_targets = Rc::new(reply_targets);
        if reply_targets.len() > 1 {
            caller = caller.with_abandon_check(check_each_session(reply_targets.clone()));
        }
        let mut in_flight = match lock_service.send(batch, &caller) {
            SentBatch::InFlight(in_flight) => in_flight,
            // Such a batch is never deferred, so its session is running and writes the reply. The call takes the batch's place on the link.
            SentBatch::NoScript(mut replies) => {
                return finish_session_calls(&lock_service, &mut replies, &reply_targets, Some(caller));
            }
        };
        // The first poll puts the script on the link, ahead of every later request.
        let early_replies = in_flight.as_mut().now_or_never();
        // The task waits for the reply even if all sessions have disconnected.
        tokio::task::spawn_local(async move {
            let mut replies = match early_replies {
                Some(replies) => replies,
                None => in_flight.await,
            };
            if let Some(turn) = &mut turn {
                turn.begin().await;
            }
            if replies.was_denied_by_acl {
                link.set_lock_batching(LockCallBatching::Off);
            }
            for targets in reply_targets.chunk_by(|one, next| Rc::ptr_eq(&one.callers, &next.callers)) {
                finish_session_calls(&lock_service, &mut replies, targets, None);
                // The last of the turns that follow one another writes all their replies at once.
                if let Some(pipelined) = targets[0].session_calls.upgrade()
                    && !turn.as_ref().is_some_and(Turn::is_awaited)
                {
                    pipelined.flush();
                }
            }
        });
    }
}

/// Finishes the next calls of a batch, which one session made, and gives it their answers if it is still connected. A call that continues
/// sends on `client_link`, if that is given.
fn finish_session_calls(
    lock_service: &LockService,
    replies: &mut BatchReplies,
    targets: &[LockReplyTarget],
    client_link: Option<LinkCaller>,
) {
    let Some(LockReplyTarget { session_calls, callers, .. }) = targets.first() else { return };
    let pipelined = session_calls.upgrade();
    let keepalives = pipelined.as_ref().map(|pipelined| pipelined.keepalives.clone()).unwrap_or_default();
    let mut context = callers.request_context(keepalives);
    if let Some(client_link) = client_link {
        context.client_link = client_link;
    }
    let mut scratch = Vec::with_capacity(USUAL_REPLY_BYTES);
    // If the client has disconnected when the grant of a call with `WAIT` arrives, the lock goes to the next waiter.
    let has_left = LazyCell::new(|| pipelined.as_ref().is_none_or(|calls| calls.output.peer_has_closed()));
    for target in targets {
        let result = catch_unwind(AssertUnwindSafe(|| {
            let Some(pipelined) = &pipelined else { return drop(lock_service.finish(replies, &context, false)) };
            if target.wait_mode != WaitMode::None && pipelined.order.has_waiting_call() {
                lock_service.withdraw(replies, &context.service_link);
                return pipelined.end_call(target, b"");
            }
            match lock_service.finish(replies, &context, target.wait_mode == WaitMode::None || !*has_left) {
                CallOutcome::Answered(answer) => pipelined.deliver_reply(target, &answer, &mut scratch),
                CallOutcome::Continues(call) => pipelined.continue_call(target, context.clone(), call),
                CallOutcome::Abandoned if target.wait_mode == WaitMode::Async => {
                    pipelined.deliver_reply(target, &LockAnswer::Reply(LockReply::Integer(0)), &mut scratch);
                }
                CallOutcome::Abandoned => {
                    pipelined.output.close_after_flush();
                    pipelined.output.wake();
                }
            }
        }));
        if let (Err(_), Some(pipelined)) = (result, &pipelined) {
            let client = callers.event_client.session_id;
            tracing::error!(client, "internal error; closing this connection. Please report the panic above");
            pipelined.output.close_after_flush();
        }
    }
}

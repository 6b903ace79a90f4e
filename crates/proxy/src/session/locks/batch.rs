//! Combines consecutive lock commands on a shared link, from one session or many, into one script. The link holds the batch only until its
//! next write or its next other request, so batching adds no delay and keeps the order of all requests.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;

use super::callers::LockCallers;
use super::pipelined::{LockReplyTarget, PipelinedLockCalls};
use super::script_order::CallSlot;
use lockgate_acl::Authorizer;
use lockgate_engine::{BatchOutcome, BatchReplies, LockCallBatch, LockService};
use lockgate_telemetry::panic_guard::spawn_background;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::Link;
use lockgate_upstream::link::deferred::{DeferredRequest, LockCallBatching};
use lockgate_upstream::link::scripts::PipelinePosition;

/// Initial capacity of a batch, in lock calls. It fits a typical pipeline without reallocation.
const INITIAL_BATCH_CAPACITY: usize = 16;

pub struct UnsentLockBatch {
    lock_service: Arc<LockService>,
    link: Rc<Link>,
    caller: LinkCaller,
    pub pipeline_position: Rc<PipelinePosition>,
    pub batch: LockCallBatch,
    /// Where to send the reply to each lock call in `batch`, in order.
    pub reply_targets: Vec<LockReplyTarget>,
}

impl UnsentLockBatch {
    /// Takes the open batch of `link` if it accepts another call, and otherwise opens one. Returns `None` if the session's next call has to
    /// wait for the reply to its previous one.
    #[inline]
    pub fn take_or_create(
        lock_service: &Arc<LockService>,
        link: &Rc<Link>,
        pipelined: &PipelinedLockCalls,
        callers: &LockCallers,
        slot: CallSlot,
    ) -> Option<Box<UnsentLockBatch>> {
        let mut open = link.take_deferred::<UnsentLockBatch>();
        if let Some(complete) =
            open.take_if(|open| link.lock_batching() != LockCallBatching::Allowed || open.batch.is_full())
        {
            pipelined.mark_command_follows();
            complete.send();
            if link.lock_batching() == LockCallBatching::Unknown {
                probe_batching_allowed(lock_service.clone(), link.clone(), &callers.as_client);
            }
        }
        if !open.as_ref().is_some_and(|open| pipelined.is_newest_call_in(&open.pipeline_position))
            && !pipelined.check_order(slot)
        {
            if let Some(open) = open {
                link.defer_request(open, false);
            }
            return None;
        }
        open.or_else(|| {
            // Fix the master now: the batch may be sent during a failover, when the router must not be queried.
            let (caller, pipeline_position) = callers.as_client.pin_to_current_master().pipelined_on(link);
            let (batch, lock_service, link) = (lock_service.new_batch(), lock_service.clone(), link.clone());
            let reply_targets = Vec::with_capacity(INITIAL_BATCH_CAPACITY);
            Some(Box::new(UnsentLockBatch { lock_service, link, caller, pipeline_position, batch, reply_targets }))
        })
    }

    /// Leaves the batch on `link` if more calls can join it, or else sends it. `is_followed` means that another command is likely to
    /// follow.
    #[inline]
    pub fn defer_or_send(self: Box<Self>, link: &Link, is_followed: bool) {
        // Where the keys of a script have to share a slot, each call is sent separately.
        if self.lock_service.may_batch_keys() && link.is_master_identified() {
            let is_new = self.reply_targets.len() == 1;
            return link.defer_request(self, is_new);
        }
        if is_followed {
            self.pipeline_position.mark_later_command();
        }
        self.send();
    }
}

/// Asks the upstream whether `link` may run batched lock scripts. Runs once per link, when two lock calls could first be combined. Until
/// the result arrives, each call is a separate script.
fn probe_batching_allowed(lock_service: Arc<LockService>, link: Rc<Link>, caller: &LinkCaller) {
    link.set_lock_batching(LockCallBatching::Off);
    let (caller, _) = caller.clone().pipelined_on(&link);
    spawn_background(Box::pin(async move {
        link.set_lock_batching(match lock_service.may_batch(&caller).await {
            Some(true) => LockCallBatching::Allowed,
            Some(false) => LockCallBatching::Off,
            None => LockCallBatching::Unknown,
        });
    }));
}

impl DeferredRequest for UnsentLockBatch {
    fn send(self: Box<Self>) {
        let UnsentLockBatch { lock_service, link, caller, batch, reply_targets, .. } = *self;
        if batch.is_empty() {
            return;
        }
        let sent = lock_service.send_batch(caller, batch);
        // The task waits for the reply even if all sessions have disconnected.
        tokio::task::spawn_local(async move {
            let replies = sent.finish().await;
            if replies.was_denied_by_acl {
                link.set_lock_batching(LockCallBatching::Off);
            }
            complete_lock_batch(&lock_service, replies, &reply_targets);
        });
    }
}

/// Completes every call of a batch, and replies to the sessions that are still connected.
fn complete_lock_batch(lock_service: &LockService, mut replies: BatchReplies, recipients: &[LockReplyTarget]) {
    let mut scratch = Vec::new();
    for session_recipients in recipients.chunk_by(|one, next| Rc::ptr_eq(&one.callers, &next.callers)) {
        let (pipelined, callers) = (session_recipients[0].session_calls.upgrade(), &session_recipients[0].callers);
        let keepalives = pipelined.as_ref().map(|pipelined| pipelined.keepalives.clone()).unwrap_or_default();
        // The authorizer is used only to filter lists of locks, which batched calls never return.
        let context = callers.request_context(keepalives, Authorizer::Upstream);
        for recipient in session_recipients {
            let result = catch_unwind(AssertUnwindSafe(|| {
                let outcome = lock_service.finish_batched_call(&mut replies, &context, pipelined.is_some());
                let Some(pipelined) = &pipelined else { return };
                match outcome {
                    BatchOutcome::Answered(answer) => pipelined.deliver_reply(recipient, &answer, &mut scratch),
                    BatchOutcome::Continues(call) => _ = pipelined.send(recipient.clone(), context.clone(), call),
                    BatchOutcome::Abandoned => {}
                }
            }));
            if let (Err(_), Some(pipelined)) = (result, &pipelined) {
                let client = callers.event_client.session_id;
                tracing::error!(client, "internal error; closing this connection. Please report the panic above");
                pipelined.output.close_after_flush();
            }
        }
        if let Some(pipelined) = pipelined {
            pipelined.flush();
        }
    }
}

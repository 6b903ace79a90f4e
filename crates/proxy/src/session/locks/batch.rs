//! Lock commands that follow one another on a shared link, from one session or from many, leave as one script. The link holds the open
//! batch until it writes or is given another request, so batching adds no delay and keeps the order of all requests.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;

use super::callers::LockCallers;
use super::pipelined::{PipelinedCalls, Recipient};
use lockgate_acl::Authorizer;
use lockgate_engine::{Batch, BatchOutcome, BatchReplies, Call, LockService, Request};
use lockgate_telemetry::panic_guard::spawn_background;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::Link;
use lockgate_upstream::link::deferred::{Batching, Deferred};
use lockgate_upstream::link::scripts::PipelinePosition;

/// A batch that has not been sent yet.
struct OpenBatch {
    lock_service: Arc<LockService>,
    link: Rc<Link>,
    caller: LinkCaller,
    position: Rc<PipelinePosition>,
    batch: Batch,
    recipients: Vec<Recipient>,
}

/// The session that offers a request to a batch.
pub struct Sender<'a> {
    pub pipelined: &'a PipelinedCalls,
    pub callers: &'a LockCallers,
    /// Another command is likely to follow the request.
    pub is_followed: bool,
}

/// The result of offering a call to a batch.
pub enum JoinOutcome {
    Batched,
    /// The call has to wait for the reply to the session's previous call.
    Blocked,
    /// The call cannot be batched and needs its own future.
    Declined(Call<LinkCaller>),
}

/// Submits `request` and adds it to the open batch of `link`, or opens one. `begin` reserves the reply slot, given the script's position.
pub fn join_batch(
    lock_service: &Arc<LockService>,
    link: &Rc<Link>,
    Sender { pipelined, callers, is_followed }: Sender<'_>,
    request: Request,
    begin: impl FnOnce(&Rc<PipelinePosition>) -> Recipient,
) -> JoinOutcome {
    let open = take_open_batch(lock_service, link, pipelined, callers);
    if !open.as_ref().is_some_and(|open| pipelined.is_newest_at(&open.position)) && pipelined.must_wait() {
        if let Some(open) = open {
            link.defer(open, false);
        }
        pipelined.wake_on_reply();
        return JoinOutcome::Blocked;
    }
    let mut open = open.unwrap_or_else(|| new_batch(lock_service, link, callers));
    let user = &callers.by.user;
    if let Some(call) = lock_service.add_to_batch(&mut open.batch, user, lock_service.submit(user, request)) {
        pipelined.mark_followed();
        open.send();
        return if pipelined.prepare_next_send(link) { JoinOutcome::Declined(call) } else { JoinOutcome::Blocked };
    }
    open.recipients.push(begin(&open.position));
    // In a cluster the keys of a script have to share a slot, so each call is sent separately.
    if link.stream().is_none() && link.is_master_identified() {
        let is_new = open.recipients.len() == 1;
        link.defer(open, is_new);
        return JoinOutcome::Batched;
    }
    if is_followed {
        open.position.mark_followed();
    }
    open.send();
    JoinOutcome::Batched
}

/// Takes the open batch of `link` if it accepts another call. Otherwise sends it and returns `None`.
fn take_open_batch(
    lock_service: &Arc<LockService>,
    link: &Rc<Link>,
    pipelined: &PipelinedCalls,
    callers: &LockCallers,
) -> Option<Box<OpenBatch>> {
    let open = link.take_deferred::<OpenBatch>()?;
    if link.batching() == Batching::Allowed && !open.batch.is_full() {
        return Some(open);
    }
    pipelined.mark_followed();
    open.send();
    if link.batching() == Batching::Unknown {
        probe_batching_allowed(lock_service.clone(), link.clone(), &callers.client);
    }
    None
}

fn new_batch(lock_service: &Arc<LockService>, link: &Rc<Link>, callers: &LockCallers) -> Box<OpenBatch> {
    // The batch may be sent while the router is switching masters, and must not query the router then.
    let (caller, position) = callers.client.pin_to_current_master().pipelined_on(link);
    let (batch, lock_service, link) = (lock_service.new_batch(), lock_service.clone(), link.clone());
    Box::new(OpenBatch { lock_service, link, caller, position, batch, recipients: Vec::new() })
}

/// Checks whether `link` may batch. Runs once per link, when two calls first coincide on it. Until the result arrives, each call is a
/// separate script.
fn probe_batching_allowed(lock_service: Arc<LockService>, link: Rc<Link>, caller: &LinkCaller) {
    link.set_batching(Batching::Off);
    let (caller, _) = caller.clone().pipelined_on(&link);
    spawn_background(Box::pin(async move {
        link.set_batching(match lock_service.may_batch(&caller).await {
            Some(true) => Batching::Allowed,
            Some(false) => Batching::Off,
            None => Batching::Unknown,
        });
    }));
}

impl Deferred for OpenBatch {
    fn send(self: Box<Self>) {
        let OpenBatch { lock_service, link, caller, batch, recipients, .. } = *self;
        if batch.is_empty() {
            return;
        }
        let sent = lock_service.send_batch(caller, batch);
        // The task waits for the reply even if all sessions have disconnected.
        tokio::task::spawn_local(async move {
            let replies = sent.finish().await;
            if replies.was_refused {
                link.set_batching(Batching::Off);
            }
            complete_batch(&lock_service, replies, &recipients);
        });
    }
}

/// Completes every call of a batch, and replies to the sessions that are still connected.
fn complete_batch(lock_service: &LockService, mut replies: BatchReplies, recipients: &[Recipient]) {
    let mut scratch = Vec::new();
    for session_recipients in recipients.chunk_by(|one, next| Rc::ptr_eq(&one.callers, &next.callers)) {
        let (pipelined, callers) = (session_recipients[0].pipelined.upgrade(), &session_recipients[0].callers);
        let keepalives = pipelined.as_ref().map(|pipelined| pipelined.keepalives().clone()).unwrap_or_default();
        // The authorizer only filters listings, and these calls list nothing.
        let context = callers.request_context(keepalives, Authorizer::Upstream);
        for recipient in session_recipients {
            let result = catch_unwind(AssertUnwindSafe(|| {
                let outcome = lock_service.finish_batched_call(&mut replies, &context, pipelined.is_some());
                let Some(pipelined) = &pipelined else { return };
                match outcome {
                    BatchOutcome::Answered(answer) => pipelined.deliver(recipient, &answer, &mut scratch),
                    BatchOutcome::Continues(call) => _ = pipelined.send(recipient.clone(), context.clone(), call),
                    BatchOutcome::Abandoned => {}
                }
            }));
            if let (Err(_), Some(pipelined)) = (result, &pipelined) {
                let client = callers.by.session;
                tracing::error!(client, "internal error; closing this connection. Please report the panic above");
                pipelined.close_after_flush();
            }
        }
        if let Some(pipelined) = pipelined {
            pipelined.flush();
        }
    }
}

//! Lock commands that follow one another on a shared link, from one session or from many, leave as one script. The link holds the open
//! batch until it writes or is given another request, so batching adds no delay and keeps the order of all requests.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::answers::AnswerPlace;
use super::in_line::{Brief, Callers, InLine};
use crate::access::Judge;
use crate::coordinator::{Batch, BatchReplies, Coordinator};
use crate::domain::LockKey;
use crate::upstream::caller::LinkCaller;
use crate::upstream::deferred::{Batching, Deferred};
use crate::upstream::link::Link;
use crate::upstream::scripts::PipelinePosition;

/// The destination of a batched call's reply.
#[derive(Clone)]
pub(super) struct Recipient {
    /// Weak, so that a batch does not keep a closed session's state alive.
    pub in_line: Weak<InLine>,
    pub callers: Rc<Callers>,
    pub place: AnswerPlace,
    pub key: LockKey,
}

/// A batch that has not been sent yet.
struct OpenBatch {
    coordinator: Arc<Coordinator>,
    link: Rc<Link>,
    caller: LinkCaller,
    position: Rc<PipelinePosition>,
    batch: Batch,
    recipients: Vec<Recipient>,
}

/// A call that is offered to a batch.
pub(super) struct OfferedCall<'a> {
    pub in_line: &'a InLine,
    pub callers: &'a Callers,
    pub key: &'a LockKey,
    pub brief: Brief,
    /// Another command is likely to follow this call.
    pub is_followed: bool,
}

/// The result of offering a call to a batch.
pub(super) enum Joined {
    Yes,
    /// The call has to wait for the reply to the session's previous call.
    Held,
    /// The call cannot be batched and needs its own future.
    No(Brief),
}

/// Adds `call` to the open batch of `link`, or opens one. `begin` reserves the reply slot, given the script's position.
pub(super) fn join(
    coordinator: &Arc<Coordinator>,
    link: &Rc<Link>,
    call: OfferedCall<'_>,
    begin: impl FnOnce(&Rc<PipelinePosition>) -> Recipient,
) -> Joined {
    let OfferedCall { in_line, callers, key, brief, is_followed } = call;
    let open = take_open_batch(coordinator, link, in_line, callers);
    if !open.as_ref().is_some_and(|open| in_line.is_newest_at(&open.position)) && in_line.must_wait() {
        if let Some(open) = open {
            link.defer(open, false);
        }
        in_line.wake_on_answer();
        return Joined::Held;
    }
    let mut open = open.unwrap_or_else(|| new_batch(coordinator, link, callers));
    let user = &callers.by.user;
    let declined = match brief {
        Brief::Lock(command) => coordinator.admit(&mut open.batch, user, key, command).map(Brief::Lock),
        Brief::SetNx(ask) => coordinator.admit_set_nx(&mut open.batch, user, key, ask).map(Brief::SetNx),
    };
    if let Some(brief) = declined {
        in_line.mark_followed();
        open.send();
        return if in_line.clear_way(link) { Joined::No(brief) } else { Joined::Held };
    }
    open.recipients.push(begin(&open.position));
    // In a cluster the keys of a script have to share a slot, so each call is sent separately.
    if link.stream().is_none() && link.has_met_master() {
        let is_new = open.recipients.len() == 1;
        link.defer(open, is_new);
        return Joined::Yes;
    }
    if is_followed {
        open.position.mark_followed();
    }
    open.send();
    Joined::Yes
}

/// Takes the open batch of `link` if it accepts another call. Otherwise sends it and returns `None`.
fn take_open_batch(
    coordinator: &Arc<Coordinator>,
    link: &Rc<Link>,
    in_line: &InLine,
    callers: &Callers,
) -> Option<Box<OpenBatch>> {
    let open = link.take_deferred::<OpenBatch>()?;
    if link.batching() == Batching::Allowed && !open.batch.is_full() {
        return Some(open);
    }
    in_line.mark_followed();
    open.send();
    if link.batching() == Batching::Unknown {
        ask_whether_allowed(coordinator.clone(), link.clone(), &callers.own);
    }
    None
}

fn new_batch(coordinator: &Arc<Coordinator>, link: &Rc<Link>, callers: &Callers) -> Box<OpenBatch> {
    // The batch may be sent while the router is switching masters, and must not query the router then.
    let (caller, position) = callers.own.to_present_master().in_place(link);
    let (batch, coordinator, link) = (coordinator.new_batch(), coordinator.clone(), link.clone());
    Box::new(OpenBatch { coordinator, link, caller, position, batch, recipients: Vec::new() })
}

/// Checks whether `link` may batch. Runs once per link, when two calls first coincide on it. Until the result arrives, each call is a
/// separate script.
fn ask_whether_allowed(coordinator: Arc<Coordinator>, link: Rc<Link>, caller: &LinkCaller) {
    link.set_batching(Batching::Off);
    let (caller, _) = caller.clone().in_place(&link);
    tokio::task::spawn_local(async move {
        link.set_batching(match coordinator.may_batch(&caller).await {
            Some(true) => Batching::Allowed,
            Some(false) => Batching::Off,
            None => Batching::Unknown,
        });
    });
}

impl Deferred for OpenBatch {
    fn send(self: Box<Self>) {
        let OpenBatch { coordinator, link, caller, batch, recipients, .. } = *self;
        if batch.is_empty() {
            return;
        }
        let mut sending = Box::pin(coordinator.clone().send_batch(caller, batch));
        // The first poll puts the request on the link. The task then waits for the reply, even if all sessions have disconnected.
        let polled = sending.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        tokio::task::spawn_local(async move {
            let replies = match polled {
                Poll::Ready(replies) => replies,
                Poll::Pending => sending.await,
            };
            if replies.was_refused {
                link.set_batching(Batching::Off);
            }
            answer_all(&coordinator, replies, &recipients);
        });
    }
}

/// Completes every call of a batch, and replies to the sessions that are still connected.
fn answer_all(coordinator: &Arc<Coordinator>, replies: BatchReplies, recipients: &[Recipient]) {
    let BatchReplies { calls, replies, span, errand: _errand, .. } = replies;
    let (mut calls, mut scratch) = (calls.into_iter().zip(replies), Vec::new());
    for of_session in recipients.chunk_by(|one, next| Rc::ptr_eq(&one.callers, &next.callers)) {
        let (in_line, callers) = (of_session[0].in_line.upgrade(), &of_session[0].callers);
        let keepalives = in_line.as_ref().map(|in_line| in_line.keepalives.clone()).unwrap_or_default();
        // The authorizer only filters listings, and these calls list nothing.
        let asker = callers.asker(keepalives, Judge::Upstream);
        for (recipient, (call, reply)) in of_session.iter().zip(&mut calls) {
            let answered = catch_unwind(AssertUnwindSafe(|| {
                let concluded = coordinator.conclude((&asker, &callers.by), call, reply, span, in_line.is_some());
                if let Some(in_line) = &in_line {
                    in_line.has_concluded(recipient, concluded, span, &mut scratch);
                }
            }));
            if let (Err(_), Some(in_line)) = (answered, &in_line) {
                let client = callers.by.session;
                tracing::error!(client, "internal error; closing this connection. Please report the panic above");
                in_line.cut();
            }
        }
        if let Some(in_line) = in_line {
            in_line.flush();
        }
    }
}

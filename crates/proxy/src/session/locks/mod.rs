//! The lock client: turns a session's `LOCK.*` commands, its `SET NX` on lock keys, and on a quorum all its writes to lock keys, into calls
//! to the lock service. A call runs as a step ([`command`], [`set_nx`], [`quorum`]), or is [`pipelined`] and perhaps part of a [`batch`].

mod batch;
mod callers;
mod command;
mod filter;
mod pause;
mod permissions;
mod pipelined;
mod quorum;
mod read_ahead;
mod set_nx;
mod set_nx_call;
mod set_nx_holds;
mod shadow;
mod wait;

use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;

use smallvec::SmallVec;

use self::batch::{JoinOutcome, OfferedCall, join_batch};
use self::callers::{LockCallers, SetNxPath};
pub use self::filter::{FilterDecision, SetNxFilter};
use self::pipelined::{NonBlockingCall, PipelinedCalls};
pub use self::quorum::{StreamedKeyScanner, ends_lock_transaction, route_quorum_command};
use self::set_nx_holds::SetNxHolds;
pub use self::shadow::shadow_sink;
use super::auth::Auth;
use super::backend::SharedLinks;
use super::client::Client;
use crate::clients::CommandPath;
use crate::worker::Worker;
use lockgate_acl::Permitted;
use lockgate_core::domain::LockKey;
use lockgate_engine::{RequestContext, RuleCounts, SetNx};
use lockgate_resp::commands::lock_args::{LockCommand, LockRequest};
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_resp::protocol::args::args;
use lockgate_store::quorum::MasterCallers;
use lockgate_upstream::call::Caller;
use lockgate_upstream::caller::LinkCaller;
use lockgate_upstream::scripts::PipelinePosition;

/// The lock calls of one session.
#[derive(Default)]
pub struct LockClient {
    /// The locks that this connection acquired with `SET NX`.
    holds: SetNxHolds,
    /// Created for the first pipelined call.
    pipelined: Option<Rc<PipelinedCalls>>,
    /// Cached until the identity, database or protocol changes.
    callers: Option<Rc<LockCallers>>,
}

/// The result of trying to pipeline a lock command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PipelineOutcome {
    /// The call has started and has a reply slot.
    InFlight,
    /// The call has to wait. The session is woken to retry.
    Blocked,
    RunAsStep,
}

/// A key, the call on it, and for `SET NX` the counters of its rule.
pub type KeyedCall<'a> = (Arc<[u8]>, NonBlockingCall, Option<&'a RuleCounts>);

impl LockClient {
    /// The calls in flight, which have to be polled during a step too.
    pub fn pipelined_calls(&self) -> Option<Rc<PipelinedCalls>> {
        self.pipelined.clone()
    }

    /// Polls the calls in flight and delivers their replies.
    pub fn poll(&mut self, cx: &mut Context<'_>) {
        if let Some(pipelined) = &self.pipelined {
            pipelined.poll(cx);
            self.collect_holds();
        }
    }

    /// Records the holds that pipelined `SET NX` calls have acquired.
    fn collect_holds(&mut self) {
        if let Some(pipelined) = &self.pipelined {
            pipelined.take_new_holds().into_iter().for_each(|hold| self.holds.add(hold));
        }
    }

    /// Whether the next command is known to wait for the newest call, so that the input need not be scanned again.
    pub fn is_blocked(&self) -> bool {
        self.pipelined.as_ref().is_some_and(|pipelined| pipelined.had_to_wait() && pipelined.must_wait())
    }

    /// Prepares to send plain commands after the calls in flight; see [`PipelinedCalls::prepare_next_send`].
    pub fn prepare_next_send(&self, links: &SharedLinks) -> bool {
        self.pipelined.as_ref().zip(links.link()).is_none_or(|(pipelined, link)| pipelined.prepare_next_send(link))
    }

    /// Parses `command` as a lock call that can be pipelined.
    pub fn parse_non_blocking_call<'a>(
        &self,
        worker: &Worker,
        auth: &Auth,
        filter: &'a SetNxFilter,
        command: &[u8],
        frame: &Permitted,
    ) -> Option<KeyedCall<'a>> {
        // Order can be kept on one master only, so on a quorum the call waits for all earlier replies. A mirror user may not run the lock
        // scripts, so its calls run as steps on another link.
        if filter.is_quorum() || auth.must_authenticate() || auth.is_mirrored() {
            return None;
        }
        let Some((rule, call)) = filter.plain_call(command, frame) else {
            let argv: SmallVec<[&[u8]; 8]> = args(command).collect();
            let LockRequest::Engine(command) = LockRequest::parse(&argv).ok()? else { return None };
            let key = match &command {
                LockCommand::Release { key, .. } | LockCommand::Extend { key, .. } => key.clone(),
                LockCommand::Acquire(acquire) if acquire.wait_ms == 0 => acquire.key.clone(),
                _ => return None,
            };
            return Some((key, NonBlockingCall::Lock(command), None));
        };
        let lock_service = worker.lock_service();
        let terms = lock_service.set_nx_terms(rule);
        let is_non_blocking = call.form == SetNxForm::Set && terms.wait_ms == 0 && terms.ticket_ms == 0;
        let uses_engine =
            |callers: &Rc<LockCallers>| callers.is_current(auth) && callers.set_nx_path.get() == SetNxPath::LockEngine;
        if !is_non_blocking
            || !self.callers.as_ref().is_some_and(uses_engine)
            || (worker.rules().have_waits() && self.holds.is_full())
        {
            return None;
        }
        let lease = lock_service.plain_lease(rule, call.lease);
        let request = SetNx { key: call.key.into(), value: call.value.into(), lease, terms };
        Some((request.key.clone(), NonBlockingCall::SetNx(request), Some(&rule.counts)))
    }

    /// Starts a pipelined lock call if possible. All earlier commands must have been sent.
    pub fn start_pipelined_call(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        auth: &Auth,
        links: &mut SharedLinks,
        (name, call_kind, counts): KeyedCall<'_>,
    ) -> PipelineOutcome {
        let key = LockKey::from_shared_name(auth.key().db, name);
        let pipelined = self.pipelined.get_or_insert_with(|| Rc::new(PipelinedCalls::new(client))).clone();
        if !pipelined.check_capacity(&key) {
            return PipelineOutcome::Blocked;
        }
        let Some(link) = links.open_link_for_lock_call(client.output()) else { return PipelineOutcome::RunAsStep };
        let callers = self.callers(client, auth).clone();
        // A script that is sent immediately cannot know what follows it. Assume that a pipelining client continues to pipeline.
        let is_followed = client.output().pending_replies() > 0 || pipelined.had_to_wait();
        let call = OfferedCall { pipelined: &pipelined, callers: &callers, key: &key, call_kind, is_followed };
        let begin = |position: &Rc<PipelinePosition>| pipelined.begin_call(&callers, &key, position);
        let unbatched = match join_batch(client.worker().lock_service(), &link, call, begin) {
            JoinOutcome::Blocked => return PipelineOutcome::Blocked,
            JoinOutcome::Batched => None,
            JoinOutcome::Declined(call_kind) => Some(call_kind),
        };
        if let Some(counts) = counts {
            RuleCounts::increment(&counts.intercepted);
        }
        client.info().count_commands(CommandPath::Single, 1);
        if let Some(call_kind) = unbatched {
            let context = self.request_context(client, auth);
            let (caller, position) = context.caller.pipelined_on(&link);
            if is_followed {
                position.mark_followed();
            }
            let future = pipelined.call_future(begin(&position), RequestContext { caller, ..context }, call_kind);
            if !pipelined.start_future(future) {
                client.output().poll_flush(cx);
            }
            self.poll(cx);
        }
        PipelineOutcome::InFlight
    }

    /// The identity and upstream callers for this session's lock requests.
    fn request_context(&mut self, client: &Client, auth: &Auth) -> RequestContext<LinkCaller> {
        self.callers(client, auth).request_context(client.keepalives().clone(), auth.authorizer())
    }

    /// The callers for each master of a quorum.
    fn master_callers(&mut self, client: &Client, auth: &Auth) -> MasterCallers<LinkCaller> {
        let context = self.request_context(client, auth);
        let masters = |caller: &LinkCaller| caller.masters().unwrap_or_default().to_vec();
        MasterCallers { service: masters(&context.service), client: masters(&context.caller) }
    }

    fn callers(&mut self, client: &Client, auth: &Auth) -> &Rc<LockCallers> {
        self.callers.take_if(|callers| !callers.is_current(auth));
        self.callers.get_or_insert_with(|| Rc::new(LockCallers::new(client, auth)))
    }
}

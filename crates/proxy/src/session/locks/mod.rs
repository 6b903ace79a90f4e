//! The lock client: turns a session's `LOCK.*` commands, its `SET NX` on lock keys, and on a quorum all its writes to lock keys, into calls
//! to the lock service. Each becomes one `Request`. It runs as a step ([`wait`], with [`command`] or [`set_nx`] around it), or is
//! [`pipelined`] and perhaps part of a [`batch`]. Other writes go through [`quorum`].

mod batch;
mod callers;
mod command;
mod filter;
mod pause;
mod permissions;
mod pipelined;
mod quorum;
mod read_ahead;
mod requester;
mod set_nx;
mod set_nx_holds;
mod shadow;
mod wait;

use std::rc::Rc;
use std::task::Context;

use smallvec::SmallVec;

use self::batch::{JoinOutcome, Sender, join_batch};
pub use self::callers::run_as_service;
use self::callers::{LockCallers, SetNxPath};
pub use self::filter::{Route, SetNxFilter, SetNxMatch};
use self::pipelined::PipelinedCalls;
pub use self::quorum::{StreamedKeyScanner, ends_lock_transaction, route_quorum_command};
use self::set_nx_holds::SetNxHolds;
pub use self::shadow::shadow_sink;
use super::auth::Auth;
use super::backend::SharedLinks;
use super::client::Client;
use crate::clients::CommandPath;
use crate::worker::Worker;
use lockgate_core::domain::LockKey;
use lockgate_engine::{Request, RequestContext, RuleCounts};
use lockgate_resp::commands::lock_args::{LockCommand, LockRequest};
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_resp::protocol::args::args;
use lockgate_store::quorum::MasterCallers;
use lockgate_upstream::call::Caller;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::scripts::PipelinePosition;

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

    /// Starts `command` as a pipelined lock call if possible. It is a `LOCK.*` command unless it has parsed as `set_nx`. All earlier commands
    /// must have been sent.
    pub fn start_pipelined_call(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        auth: &Auth,
        links: &mut SharedLinks,
        command: &[u8],
        set_nx: Option<&SetNxMatch<'_>>,
    ) -> PipelineOutcome {
        let Some(request) = self.build_request(client.worker(), auth, command, set_nx) else {
            return PipelineOutcome::RunAsStep;
        };
        let Some(key_hash) = pipelined_key(&request).map(LockKey::cached_hash) else {
            return PipelineOutcome::RunAsStep;
        };
        let pipelined = self.pipelined.get_or_insert_with(|| Rc::new(PipelinedCalls::new(client))).clone();
        if !pipelined.check_capacity(key_hash) {
            return PipelineOutcome::Blocked;
        }
        let Some(link) = links.open_link_for_lock_call(client.output()) else { return PipelineOutcome::RunAsStep };
        let callers = self.callers(client, auth).clone();
        // A script that is sent immediately cannot know what follows it. Assume that a pipelining client continues to pipeline.
        let is_followed = client.output().pending_replies() > 0 || pipelined.had_to_wait();
        let begin = |position: &Rc<PipelinePosition>| {
            if let Some(found) = set_nx {
                RuleCounts::increment(&found.rule.counts.intercepted);
            }
            client.info().count_commands(CommandPath::Single, 1);
            pipelined.begin_call(&callers, key_hash, position)
        };
        let sender = Sender { pipelined: &pipelined, callers: &callers, is_followed };
        let call = match join_batch(client.worker().lock_service(), &link, sender, request, begin) {
            JoinOutcome::Blocked => return PipelineOutcome::Blocked,
            JoinOutcome::Batched => return PipelineOutcome::InFlight,
            JoinOutcome::Declined(call) => call,
        };
        let context = self.request_context(client, auth);
        let (caller, position) = context.caller.pipelined_on(&link);
        if is_followed {
            position.mark_followed();
        }
        if !pipelined.send(begin(&position), RequestContext { caller, ..context }, call) {
            client.output().poll_flush(cx);
        }
        self.poll(cx);
        PipelineOutcome::InFlight
    }

    /// Returns `None` if the command is invalid, or if the session's state requires a step.
    fn build_request(
        &self,
        worker: &Worker,
        auth: &Auth,
        command: &[u8],
        set_nx: Option<&SetNxMatch<'_>>,
    ) -> Option<Request> {
        // Order can be kept on one master only, so on a quorum the call waits for all earlier replies. A mirror user may not run the lock
        // scripts, so its calls run as steps on another link.
        if worker.router().is_quorum() || auth.must_authenticate() || auth.is_mirrored() {
            return None;
        }
        let Some(found) = set_nx else {
            let argv: SmallVec<[&[u8]; 8]> = args(command).collect();
            let LockRequest::Engine(command) = LockRequest::parse(&argv).ok()? else { return None };
            return Some(Request::from_command(auth.key().db, command));
        };
        let (callers, lock_service) = (self.callers.as_ref()?, worker.lock_service());
        let uses_engine = callers.is_current(auth) && callers.set_nx_path.get() == SetNxPath::LockEngine;
        let needs_hold_check = self.holds.is_full() && lock_service.lock_keys().have_waits();
        (uses_engine && !found.is_shadow && !needs_hold_check)
            .then(|| lock_service.set_nx_request(auth.key().db, found.rule, &found.args))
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

/// The key of a request that can be pipelined, because it neither queues nor needs a round trip before its script.
fn pipelined_key(request: &Request) -> Option<&LockKey> {
    match request {
        Request::Lock(key, LockCommand::Release { .. } | LockCommand::Extend { .. }) => key.as_ref(),
        Request::Lock(key, LockCommand::Acquire(args)) if args.wait_ms == 0 => key.as_ref(),
        Request::SetNx(key, set_nx)
            if set_nx.form == SetNxForm::Set && set_nx.wait_ms == 0 && set_nx.ticket_ms == 0 =>
        {
            Some(key)
        }
        _ => None,
    }
}

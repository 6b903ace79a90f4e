//! Turns a session's `LOCK.*` commands and its `SET NX` on lock keys into requests to the lock service. A request is [`pipelined`] in its
//! link's [`batch`] if it can be. Otherwise it is a batch of one, after all earlier replies ([`wait`], called by [`command`] and [`set_nx`]).
//! Other writes to lock keys are [`observed`], or go through [`quorum`].

mod batch;
mod callers;
mod command;
mod filter;
mod noloop;
mod observed;
mod observed_pipeline;
mod pause;
mod permissions;
mod pipelined;
mod poll;
mod quorum;
mod read_ahead;
mod requester;
mod script_call;
mod set_nx;
mod set_nx_holds;
mod shadow;
mod wait;

use std::rc::Rc;
use std::task::{Context, Poll};

use smallvec::SmallVec;

use self::batch::UnsentBatch;
use self::callers::SetNxExecution;
pub use self::callers::{LockCallers, run_as_service};
pub use self::filter::{LockCommandFilter, Route, SetNxMatch};
pub use self::observed::{ObservedEffect, Sender, read_around, send_observed};
pub use self::observed_pipeline::ObservedPipeline;
pub use self::pause::{PauseOutcome, wait_out_client_pause};
pub use self::permissions::{check_lock_permission, find_missing_permission, find_upstream_denial};
use self::pipelined::PipelinedLockCalls;
pub use self::quorum::{StreamedKeyScanner, is_exec_with_lock_writes, route_quorum_command};
use self::set_nx_holds::SetNxHolds;
pub use self::shadow::shadow_mode_sink;
pub use self::wait::finish_waiting_call;
use super::backend::{Admission, NewCall, WaitMode};
use super::{Client, Connection, SessionAuth, SharedLinks};
use crate::clients::ExecutionPath;
use lockgate_engine::{LockService, Request, RequestContext, RuleCounts, Submitter};
use lockgate_resp::commands::lock_args::{LockCommand, LockRequest};
use lockgate_resp::commands::set_nx::SetNxSyntax;
use lockgate_resp::protocol::args::args;
use lockgate_store::quorum::MasterCallers;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::deferred::DeferredRequest;

/// Runs the lock commands of one session.
#[derive(Default)]
pub struct LockClient {
    /// The locks that this connection acquired with `SET NX`.
    set_nx_holds: SetNxHolds,
    /// The pipelined lock calls in flight, created on first use. They must also be polled while the session runs another command.
    pub pipelined_calls: Option<Rc<PipelinedLockCalls>>,
    /// Cached until the identity, name, database or protocol changes.
    callers: Option<Rc<LockCallers>>,
    /// The connection has sent a command such as `BLPOP` since its last retry of a lock.
    pub has_used_blocking_command: bool,
}

/// The result of trying to pipeline a lock command.
pub enum PipelineOutcome {
    /// The lock call has started, and its place in the reply order is reserved.
    InFlight,
    /// The lock call must wait for an earlier one. The session is woken to retry.
    Blocked,
    /// The command must run alone, after all earlier replies. Contains the `LOCK.*` command if it has been parsed.
    RunSerially(Option<Box<LockRequest>>),
}

impl LockClient {
    /// Polls the calls in flight and delivers their replies.
    pub fn poll(&mut self, cx: &mut Context<'_>) {
        if let Some(pipelined) = &self.pipelined_calls {
            pipelined.poll(cx);
            self.collect_set_nx_holds();
        }
    }

    /// The session's current callers and identity.
    pub fn callers(&mut self, client: &Client, auth: &SessionAuth) -> &Rc<LockCallers> {
        LockCallers::get_or_refresh(&mut self.callers, client, auth)
    }

    /// Records the holds that pipelined `SET NX` calls have acquired.
    fn collect_set_nx_holds(&mut self) {
        if let Some(pipelined) =
            self.pipelined_calls.as_ref().filter(|pipelined| !pipelined.new_set_nx_holds.borrow().is_empty())
        {
            pipelined.new_set_nx_holds.take().into_iter().for_each(|hold| self.set_nx_holds.add(hold));
        }
    }

    /// Starts `command` as a pipelined lock call if possible. It is a `SET NX` if `set_nx` is given, and otherwise a `LOCK.*` command. All
    /// earlier commands must have been sent.
    pub fn start_pipelined_call(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        auth: &SessionAuth,
        links: &mut SharedLinks,
        command: &[u8],
        set_nx: Option<&SetNxMatch<'_>>,
    ) -> PipelineOutcome {
        let request = match self.parse_pipelined_call(client, auth, command, set_nx) {
            Ok(request) => request,
            Err(parsed) => return PipelineOutcome::RunSerially(parsed),
        };
        let (Request::SetNx(key, _) | Request::Lock(Some(key), _)) = &request else {
            return PipelineOutcome::RunSerially(None);
        };
        let lock_service = client.worker.lock_service();
        let pipelined = &*self.pipelined_calls.get_or_insert_with(|| PipelinedLockCalls::new(client));
        let call = NewCall::new(key.cached_hash(), &request, command);
        let wait_mode = call.wait_mode;
        if wait_mode == WaitMode::Async {
            pipelined.async_calls.get_or_init(|| client.start_async_calls().clone());
        }
        let ticket = match Admission::new(links, client).poll_call(call, &key.name) {
            Poll::Ready(Some(ticket)) => ticket,
            Poll::Ready(None) => return PipelineOutcome::RunSerially(None),
            Poll::Pending => return PipelineOutcome::Blocked,
        };
        let link = ticket.link();
        let order = &*pipelined.order;
        let may_begin_wait = wait_mode != WaitMode::None && link.is_ready_for_locks(&key.name);
        if request.may_wait() && !may_begin_wait {
            return PipelineOutcome::RunSerially(None);
        }
        let callers = LockCallers::get_or_refresh(&mut self.callers, client, auth);
        let submitter = Submitter {
            user: &callers.event_client.user,
            waiting_client: may_begin_wait.then_some(&callers.event_client.label),
            follows_blocking_call: order.is_blocking(),
            is_held_back: ticket.is_held_back(),
            follows_call_on_key: ticket.is_held_back() && order.has_call_on(call.key_hash),
        };
        let Some(mut open) = UnsentBatch::with_call(lock_service, (&ticket, order), callers, submitter, request) else {
            return PipelineOutcome::Blocked;
        };
        set_nx.inspect(|found| RuleCounts::increment(&found.rule.counts.intercepted_set_nx));
        if matches!(wait_mode, WaitMode::Blocking { .. }) && ticket.has_slot() {
            open.turn = Some(order.next_turn());
        }
        client.info().count_commands(ExecutionPath::Serial, 1);
        let is_followed = ticket.expects_later_command();
        let is_closed = open.batch.is_closed();
        let reply_slot = ticket.enter(command, &open.pipeline_position);
        open.reply_targets.push(pipelined.reply_target(callers, call, reply_slot));
        if ticket.is_held_back() {
            ticket.hold_back(command.len(), move || open.send());
            return PipelineOutcome::InFlight;
        }
        open.defer_or_send(link, order, is_followed);
        if is_closed {
            // A call without a script has been answered by now, or continues as a future that needs the session's waker.
            if !order.has_call_on(call.key_hash) {
                client.output.poll_flush(cx);
            }
            self.poll(cx);
        }
        PipelineOutcome::InFlight
    }

    /// The request for a command that can be pipelined. Otherwise returns the `LOCK.*` command, if it has been parsed.
    #[inline(always)]
    fn parse_pipelined_call(
        &self,
        client: &Client,
        auth: &SessionAuth,
        command: &[u8],
        set_nx: Option<&SetNxMatch<'_>>,
    ) -> Result<Request, Option<Box<LockRequest>>> {
        // Do not pipeline on a quorum, because order cannot be kept across masters. Nor for a mirror user (an upstream copy of a Lockgate
        // user): it may not run the lock scripts, so they use another link.
        if client.worker.router.is_quorum() || auth.must_authenticate() || auth.uses_mirror_user() {
            return Err(None);
        }
        let lock_service = client.worker.lock_service();
        if let Some(found) = set_nx {
            let request = self
                .may_pipeline_set_nx(lock_service, auth, found)
                .then(|| lock_service.set_nx_request(auth.key().db, found.rule, &found.args));
            return request.filter(|request| !request.may_wait() && !request.reads_first()).ok_or(None);
        }
        let mut argv = SmallVec::<&[u8], 8>::new();
        argv.extend(args(command));
        match LockRequest::parse(&argv) {
            Ok(LockRequest::Engine(command))
                if may_pipeline_lock_command(&command) && client.admit_lock_command(&command).is_ok() =>
            {
                Ok(Request::from_command(auth.key().db, command))
            }
            parsed => Err(parsed.ok().map(Box::new)),
        }
    }

    /// Whether a `SET NX` can be pipelined: it is a plain `SET`, needs no ticket or check of held locks, and the lock script is known to
    /// work.
    fn may_pipeline_set_nx(&self, lock_service: &LockService, auth: &SessionAuth, found: &SetNxMatch<'_>) -> bool {
        let uses_engine = |callers: &LockCallers| {
            callers.is_current(auth) && callers.set_nx_execution.get() == SetNxExecution::LockEngine
        };
        let can_pipeline =
            !found.is_shadow_mode && found.args.syntax == SetNxSyntax::Set && found.rule.poller_reservation_ms == 0;
        let needs_hold_check = self.set_nx_holds.is_full() && lock_service.lock_key_rules().lets_set_nx_wait();
        can_pipeline
            && !needs_hold_check
            && !self.has_used_blocking_command
            && self.callers.as_deref().is_some_and(uses_engine)
    }

    /// The identity and upstream callers for this session's lock requests.
    fn request_context(&mut self, conn: &Connection) -> RequestContext {
        let callers = LockCallers::get_or_refresh(&mut self.callers, &conn.client, &conn.auth);
        callers.request_context(conn.client.keepalives.clone())
    }

    /// The handles for sending commands to each master of a quorum.
    fn master_callers(&mut self, conn: &Connection) -> MasterCallers {
        let context = self.request_context(conn);
        let masters = |caller: &LinkCaller| caller.quorum_callers().unwrap_or_default().to_vec();
        MasterCallers { as_service_user: masters(&context.service_link), as_client_user: masters(&context.client_link) }
    }
}

/// Whether `command` can be pipelined: its first request is its script.
fn may_pipeline_lock_command(command: &LockCommand) -> bool {
    matches!(command, LockCommand::Acquire(_) | LockCommand::Release { .. } | LockCommand::Extend(_))
}

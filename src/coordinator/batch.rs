//! Batches non-waiting calls on keys that have no other call on this node. Such calls need no decisions while their script is in flight, so
//! they share one script and have no future of their own. They finish through the same functions as other calls. Only a call that its reply
//! does not settle continues as a future.

use std::pin::Pin;
use std::slice;
use std::sync::Arc;

use super::acquire::{Stay, kept_ms};
use super::detached::Errand;
use super::hand_over::FaultWatch;
use super::keepalive::FirstLease;
use super::release::HoldToEnd;
use super::set_nx::is_about_rights;
use super::shards::Next;
use super::{Asker, Coordinator, LockReply, SetNx, SetNxAnswer};
use crate::commands::lock_args::{AcquireArgs, Bond, LockCommand};
use crate::domain::{Fence, LockKey, Moment, OwnerId};
use crate::events::By;
use crate::locks::{Answer, AskedFor, Turn};
use crate::observe::fault::{Fault, caught};
use crate::store::{Ask, BATCH_MAX, BatchStep, ScriptReply, StoreError, Transition};
use crate::upstream::call::{CallError, Caller};

/// Calls that share one script, master, database and upstream identity. A batch must be sent, and each of its calls finished.
pub struct Batch {
    /// The arrival of the first call. The others arrive in the same worker iteration and share this time.
    at: Moment,
    calls: Vec<BatchedCall>,
}

/// A call that has been admitted to a batch.
pub struct BatchedCall {
    key: LockKey,
    is_rule_key: bool,
    command: BatchedCommand,
}

enum BatchedCommand {
    Acquire(AcquireArgs, FirstTry),
    SetNx(SetNx, FirstTry),
    Release(OwnerId, Option<Fence>),
}

/// The attempt of a fast-path call.
struct FirstTry {
    asked: AskedFor,
    ask: Ask,
    /// The ID of the queue that is created if another call arrives for the key.
    line: u64,
}

/// The results of a batch.
pub struct BatchReplies {
    pub calls: Vec<BatchedCall>,
    /// One reply per call, in the same order.
    pub replies: Vec<Result<ScriptReply, StoreError>>,
    pub span: BatchSpan,
    /// The upstream's ACL refused the batch, and its calls were sent again one by one.
    pub was_refused: bool,
    /// Shutdown waits until this is dropped.
    pub errand: Errand,
}

/// The time from the arrival of a batch's calls to that of their replies.
#[derive(Clone, Copy)]
pub struct BatchSpan {
    pub since: Moment,
    pub now: Moment,
}

/// The answer to a batched call, or a future that produces it.
pub enum Eventually<T> {
    Now(T),
    /// Must be polled immediately. Dropping it afterwards means that the client disconnected.
    Later(Pin<Box<dyn Future<Output = T>>>),
}

/// The state of a batched call after its reply.
pub enum Concluded {
    /// The reply to a `LOCK.*` command.
    Lock(Eventually<LockReply>),
    /// The answer to a `SET NX`.
    SetNx(SetNx, Eventually<SetNxAnswer>),
    /// The client disconnected. Any grant is being undone.
    Abandoned,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.calls.len() >= BATCH_MAX
    }
}

impl BatchedCall {
    fn step(&self) -> BatchStep<'_> {
        let transition = match &self.command {
            BatchedCommand::Acquire(_, first) | BatchedCommand::SetNx(_, first) => Transition::Acquire(&first.ask),
            BatchedCommand::Release(owner, fence) => Transition::Release(owner.as_bytes(), *fence),
        };
        BatchStep { key: &self.key, is_rule_key: self.is_rule_key, transition }
    }
}

impl Coordinator {
    pub fn new_batch(&self) -> Batch {
        Batch { at: self.now(), calls: Vec::new() }
    }

    /// Adds a `LOCK.*` command to `batch`. Returns the command if it must go through [`Self::run`] instead.
    pub fn admit(&self, batch: &mut Batch, user: &[u8], key: &LockKey, command: LockCommand) -> Option<LockCommand> {
        if self.refusal(&command).is_some() || self.is_too_urgent(user, &command).is_some() {
            return Some(command);
        }
        let command = match command {
            LockCommand::Acquire(args) if args.wait_ms == 0 && self.can_renew(key, &args) => {
                match self.first_try(batch, user, key, self.asked_for(&args, key, user)) {
                    Some(first) => BatchedCommand::Acquire(args, first),
                    None => return Some(LockCommand::Acquire(args)),
                }
            }
            LockCommand::Release { owner, fence, .. } if self.shards.is_quiet(key) => {
                BatchedCommand::Release(owner, fence)
            }
            command => return Some(command),
        };
        let is_rule_key = self.settings.lock_keys.matches(&key.name);
        batch.calls.push(BatchedCall { key: key.clone(), is_rule_key, command });
        None
    }

    /// Adds a `SET NX` to `batch`. Returns it if it must go through [`Self::set_nx`] instead.
    pub fn admit_set_nx(&self, batch: &mut Batch, user: &[u8], key: &LockKey, ask: SetNx) -> Option<SetNx> {
        self.nodes.is_used();
        if self.cannot_be_audited() || self.handed_on.has_some() {
            return Some(ask);
        }
        let ask = self.within_limits(user, ask);
        let Some(first) = self.first_try(batch, user, key, self.plain_asked_for(key, &ask)) else { return Some(ask) };
        let command = BatchedCommand::SetNx(ask, first);
        batch.calls.push(BatchedCall { key: key.clone(), is_rule_key: true, command });
        None
    }

    fn can_renew(&self, key: &LockKey, args: &AcquireArgs) -> bool {
        // Repeating a renewed lock moves its deadline, which only an unbatched call does.
        let owner = args.owner.as_bytes();
        !self.keepalives.is_renewed(key, owner)
            && (args.bond == Bond::None || (self.fit.misfit().is_none() && self.keepalives.has_room(key, owner)))
    }

    /// Returns `None` if the call needs a queue, its user's lock count from other nodes, or its own script context.
    fn first_try(&self, batch: &Batch, user: &[u8], key: &LockKey, asked: AskedFor) -> Option<FirstTry> {
        let needs_context = self.store.has_outlived() && self.standing_fence(key).is_some();
        if needs_context || self.settings.users.limits(user).locks_max.is_some() {
            return None;
        }
        let (standing, turn) = self.shards.pass(key, &asked, batch.at)?;
        let ask = Ask { call: asked.call, form: asked.form.clone(), level: asked.level, standing };
        Some(FirstTry { asked, ask, line: turn.line })
    }

    /// Whether calls over `caller` may share a script; `None` if the upstream could not be asked.
    pub async fn may_batch<C: Caller>(&self, caller: &C) -> Option<bool> {
        self.store.may_batch(caller).await
    }

    /// Sends `batch`, on the first poll if the master of `caller` is known. Must be polled to completion.
    pub async fn send_batch<C: Caller>(self: Arc<Self>, caller: C, batch: Batch) -> BatchReplies {
        let (errand, mut times) = (self.errands.begin(), self.times(&turn_at(batch.at, 0)));
        // Only a single call can be sent on a link whose master is still unidentified, and so may have changed.
        if let [call] = &batch.calls[..] {
            times.stands = self.holds.by_key.fence(&call.key, batch.at);
        }
        let run = async |steps: &[BatchStep<'_>]| match caught(self.store.run_batch(&caller, steps, times)).await {
            Ok(replies) => replies,
            Err(Fault) => Err(CallError::Lost("internal error in Lockgate".into()).into()),
        };
        let steps: Vec<BatchStep<'_>> = batch.calls.iter().map(BatchedCall::step).collect();
        let (replies, was_refused) = match run(&steps).await {
            Ok(replies) => (replies, false),
            // The user's permissions have changed since `may_batch`. Nothing has run, so each call is resent alone.
            Err(StoreError::Refused(line)) if is_about_rights(&line) => {
                let mut replies = Vec::new();
                for step in steps.chunks(1) {
                    replies.extend(Box::pin(run(step)).await.unwrap_or_else(|error| vec![Err(error)]));
                }
                (replies, true)
            }
            Err(error) => (steps.iter().map(|_| Err(error.clone())).collect(), false),
        };
        let span = BatchSpan { since: batch.at, now: self.now() };
        BatchReplies { calls: batch.calls, replies, span, was_refused, errand }
    }

    /// Handles the reply to one batched call.
    pub fn conclude<C: Caller>(
        self: &Arc<Self>,
        (asker, by): (&Asker<C>, &By),
        call: BatchedCall,
        reply: Result<ScriptReply, StoreError>,
        span: BatchSpan,
        is_there: bool,
    ) -> Concluded {
        let BatchedCall { key, is_rule_key, command } = call;
        let end = BatchEnd { coordinator: self, asker, by, key, is_rule_key, span, is_there };
        match command {
            BatchedCommand::Acquire(args, first) => end.of_acquire(args, first, reply),
            BatchedCommand::SetNx(ask, first) => end.of_set_nx(ask, first, reply),
            BatchedCommand::Release(owner, fence) => end.of_release(&owner, fence, reply),
        }
    }
}

/// The context for handling the reply to one batched call.
struct BatchEnd<'a, C> {
    coordinator: &'a Arc<Coordinator>,
    asker: &'a Asker<C>,
    by: &'a By,
    key: LockKey,
    is_rule_key: bool,
    span: BatchSpan,
    is_there: bool,
}

/// The state of a batched call after its first attempt.
enum AfterTry<C: Caller> {
    Answered(Answer),
    GoesOn(Box<(Stay<C>, Option<Next>)>),
    Abandoned,
}

impl<C: Caller> BatchEnd<'_, C> {
    fn after(
        &self,
        first: FirstTry,
        lease: Option<&FirstLease>,
        reply: Result<ScriptReply, StoreError>,
    ) -> AfterTry<C> {
        let BatchEnd { coordinator, asker, key, .. } = self;
        let (FirstTry { asked, ask, line }, store) = (first, &coordinator.store);
        let _fault = FaultWatch::watch(coordinator, key, line);
        let turn = turn_at(self.span.since, line);
        let times = coordinator.times(&turn);
        let acquired = reply.and_then(|reply| store.acquired(reply, key, &ask, &[], times, self.is_rule_key));
        let stay = |asked| Stay::passing(coordinator, key, asked, &asker.service);
        let tried = || coordinator.has_tried(key, ask.call, &turn, acquired, &asker.service).next;
        if !self.is_there {
            // Leave before the queue sees the reply, so that the queue undoes a grant.
            drop(stay(asked));
            tried();
            return AfterTry::Abandoned;
        }
        match tried() {
            Some(Next::Answer(answer)) if coordinator.is_final(&answer, lease) => AfterTry::Answered(answer),
            next => AfterTry::GoesOn(Box::new((stay(asked), next))),
        }
    }

    fn of_acquire(self, args: AcquireArgs, first: FirstTry, reply: Result<ScriptReply, StoreError>) -> Concluded {
        let lease_ms = kept_ms(&first.asked.form);
        let lease = FirstLease::new(lease_ms, args.bond, self.span.since);
        let after = self.after(first, Some(&lease), reply);
        let BatchEnd { coordinator, asker, by, key, span, .. } = self;
        let asking = || coordinator.asks_since(slice::from_ref(&key), args.owner.as_bytes(), by, 0, span.since);
        let (mut stay, mut next) = match after {
            AfterTry::GoesOn(rest) => *rest,
            AfterTry::Abandoned => {
                drop(asking());
                return Concluded::Abandoned;
            }
            AfterTry::Answered(answer) => {
                let reply = coordinator.acquire_reply(asker, &key, &args, &lease, answer);
                asking().ends_at(&reply, lease_ms, span.now);
                coordinator.note_refusal(asker, Some(&key), &reply);
                return Concluded::Lock(Eventually::Now(reply));
            }
        };
        let (coordinator, asker, by) = (coordinator.clone(), asker.clone(), by.clone());
        Concluded::Lock(Eventually::Later(Box::pin(async move {
            let asking = coordinator.asks_since(slice::from_ref(&key), args.owner.as_bytes(), &by, 0, span.since);
            let answer = stay.answer(&asker, &mut next, None, Some(&lease), || true).await;
            let reply = coordinator.acquire_ends(&asker, &key, &args, &lease, answer).await;
            asking.ends(&reply, lease_ms);
            coordinator.note_refusal(&asker, Some(&key), &reply);
            reply
        })))
    }

    fn of_set_nx(self, ask: SetNx, first: FirstTry, reply: Result<ScriptReply, StoreError>) -> Concluded {
        let after = self.after(first, None, reply);
        let BatchEnd { coordinator, asker, by, key, span, .. } = self;
        let answer = match after {
            AfterTry::Abandoned => {
                drop(coordinator.asks_since(slice::from_ref(&key), &ask.value, by, 0, span.since));
                return Concluded::Abandoned;
            }
            AfterTry::Answered(answer) => Eventually::Now(coordinator.set_nx_answer(asker, &key, &ask, Some(answer))),
            AfterTry::GoesOn(rest) => {
                let (coordinator, asker, ask, (mut stay, mut next)) =
                    (coordinator.clone(), asker.clone(), ask.clone(), *rest);
                Eventually::Later(Box::pin(async move {
                    let answer = stay.answer(&asker, &mut next, None, None, || true).await;
                    coordinator.set_nx_answer(&asker, &key, &ask, answer)
                }))
            }
        };
        Concluded::SetNx(ask, answer)
    }

    fn of_release(self, owner: &OwnerId, fence: Option<Fence>, reply: Result<ScriptReply, StoreError>) -> Concluded {
        let BatchEnd { coordinator, asker, by, key, span, .. } = self;
        let turn = turn_at(span.since, 0);
        let freed = reply.and_then(|reply| coordinator.store.freed(reply, &key, false, &[], coordinator.times(&turn)));
        let ending = HoldToEnd { by, key: &key, owner: Some(owner), fence, turn: &turn };
        let ended = coordinator.hold_has_ended(&ending, freed, &asker.service);
        let reply = coordinator.release_reply(asker, &key, owner, ended);
        coordinator.note_refusal(asker, Some(&key), &reply);
        Concluded::Lock(Eventually::Now(reply))
    }
}

/// The script input for a key that has no waiters on this node.
pub(super) fn turn_at(at: Moment, line: u64) -> Turn {
    Turn { at, knows_until: at, line, ..Turn::default() }
}

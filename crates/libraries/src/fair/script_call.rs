//! A call of a lock script. It runs once at most, because a script can do more than take a lock. If it is not the caller's turn, the script
//! does not run, and the caller gets the reply with which it refuses.

use std::slice;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, OptionFuture, join3, try_join_all};
use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel, Resp};
use lockgate_core::fair::KeyProbe;
use lockgate_locks::call::StopWaiting;
use lockgate_locks::confirmation::LeaseChange;
use lockgate_locks::context::RequestContext;
use lockgate_node::error::LockError;
use lockgate_store::probe::ProbeRequest;
use lockgate_store::recovery::Access;
use lockgate_store::{StoreError, plain};
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

use super::attempt::{Attempt, Outcome, READ_INTERVAL_MS};
use super::delay::Delay;
use super::key_state::Contention;
use super::keys::FairKeys;
use super::queue_turn::QueueTurn;
use super::script_holds::{count_attempt, record_script_holder};
use super::wake_up::{check_subscribers, watch_waiters};
use crate::admission::{AttemptForm, LibraryAttempt, Stops, Verdict};
use crate::logic::fair::wake_channel::MessageLibrary;
use crate::logic::fair::{Contender, RefusalReply, ScriptFacts, Turn, WaitStyle};

/// The lease in a refusal if neither the key nor the call has one.
const DEFAULT_LEASE_MS: u64 = 30_000;
/// The lease in a refusal during a freeze or a guard, for a client that no watcher would wake at its end.
const STOPPED_LEASE_MS: u64 = 1000;

/// What the arguments of a lock script and its key's pollers say about a call.
#[derive(Clone)]
pub struct ScriptAttempt {
    pub token: Arc<[u8]>,
    pub contender: Contender,
    pub pollers_max: Option<u64>,
    pub script: ScriptFacts,
    /// The number of keys, if that is more than one and the script has not been seen to take them all.
    pub untested_key_count: Option<usize>,
    pub has_further_keys: bool,
    pub lease_ms: Option<u64>,
}

impl ScriptAttempt {
    fn begin<'a>(
        &'a self,
        fair: &'a FairKeys,
        key: &'a LockKey,
        client: &'a Arc<EventClient>,
        arrived_at: MonotonicTime,
    ) -> Attempt<'a> {
        // The client has retried, so it has read that reply as a refusal. It may have to be refused where it has never waited.
        if let Some(reply) =
            self.contender.first_attempt.and_then(|first| first.reply).filter(|_| self.has_further_keys)
        {
            fair.table.set_refusal_reply(self.script.digest, reply);
        }
        Attempt {
            fair,
            key,
            token: &self.token,
            client,
            contender: self.contender,
            priority: PriorityLevel::Normal,
            pollers_max: self.pollers_max,
            follows_blocking_command: false,
            arrived_at: Some(arrived_at),
            turn_changed: None,
        }
    }

    /// Whether the client was refused before, and has come back.
    pub fn is_waiting(&self) -> bool {
        self.contender.first_attempt.is_some()
    }

    /// The reply to a waiting client during a freeze or a restart guard, which keeps its position. `None` if its refusal is not known.
    pub fn refuse_while_stopped(
        &self,
        fair: &FairKeys,
        (key, client): (&LockKey, &Arc<EventClient>),
        resp: Resp,
    ) -> Option<Vec<u8>> {
        self.refuse_stopped(&mut self.begin(fair, key, client, fair.node.clock.now()), resp)
    }

    fn refuse_stopped(&self, attempt: &mut Attempt<'_>, resp: Resp) -> Option<Vec<u8>> {
        let reply = self.refusal_reply(attempt)?;
        refuse(attempt, Outcome::NotItsTurn, Some(reply));
        let is_watched = attempt.read(Contention::is_woken) == Some(true);
        Some(reply.encode(resp, if is_watched { self.lease_ms() } else { STOPPED_LEASE_MS }))
    }

    fn lease_ms(&self) -> u64 {
        self.lease_ms.unwrap_or(DEFAULT_LEASE_MS)
    }

    fn refusal_reply(&self, attempt: &Attempt<'_>) -> Option<RefusalReply> {
        let known = attempt.read(|contention| contention.refusal_reply(attempt.contender.id.script)).flatten();
        let of_script = || attempt.fair.table.refusal_reply(&self.script.digest);
        known.or_else(|| attempt.contender.first_attempt?.reply).or_else(of_script)
    }

    /// Records a call that was forwarded at `sent_at`. `after` is the read that followed it, and `has_token` says whether that found the token.
    pub fn record_forwarded(
        &self,
        fair: &FairKeys,
        (key, client): (&LockKey, &Arc<EventClient>),
        (after, has_token): (&KeyProbe, bool),
        reply: &[u8],
        sent_at: MonotonicTime,
    ) {
        record_run(&mut self.begin(fair, key, client, sent_at), (after, has_token), reply, sent_at);
    }
}

fn refuse(attempt: &mut Attempt<'_>, outcome: Outcome, reply: Option<RefusalReply>) {
    let Attempt { fair, key, token, client, .. } = *attempt;
    count_attempt(fair, key, (token, client), false, fair.node.clock.now());
    attempt.finish(outcome, reply);
}

fn record_run(attempt: &mut Attempt<'_>, (after, has_token): (&KeyProbe, bool), reply: &[u8], sent_at: MonotonicTime) {
    let Attempt { fair, key, token, client, .. } = *attempt;
    if !has_token {
        return refuse(attempt, Outcome::Refused { size: after.into(), sent_at }, RefusalReply::parse(reply));
    }
    let now = fair.node.clock.now();
    // Without a release before it, this is a re-entry or another reader.
    let is_new_hold = attempt.is_retry() || attempt.read(|contention| contention.queue.is_free()) == Some(true);
    record_script_holder(fair, key, (token, client), now, after);
    if is_new_hold {
        attempt.finish(Outcome::Granted(after.into()), None);
    }
}

/// A call that cannot simply be forwarded, because it may be refused or delayed.
pub struct LockScriptCall {
    pub(crate) fair: Arc<FairKeys>,
    pub(crate) key: LockKey,
    /// The other keys that the script may take with the same token.
    pub(crate) further_keys: Vec<LockKey>,
    pub(crate) attempt: ScriptAttempt,
    /// The limit from `fair_hold`.
    pub(crate) delay_ms: u64,
    /// The rule's `wait`.
    pub(crate) wait_ms: u64,
    pub(crate) follows_blocking_command: bool,
}

impl LockScriptCall {
    pub fn may_be_delayed(&self) -> bool {
        self.delay_ms > 0 || self.wait_ms > 0
    }

    fn lease_ms(&self) -> u64 {
        self.attempt.lease_ms()
    }

    /// Refuses the retry of a poller that is not next, without a read. The reply is the same whether the lock is held or kept for another,
    /// unless it has the holder's lease. A waiter of Redisson can do without that, because its watcher wakes it when the lease ends.
    pub fn try_refuse(&self, client: &Arc<EventClient>, resp: Resp) -> Option<Vec<u8>> {
        if !self.attempt.contender.has_retried || self.may_be_delayed() || self.follows_blocking_command {
            return None;
        }
        let mut attempt = self.attempt.begin(&self.fair, &self.key, client, self.fair.node.clock.now());
        let reply = self.refusal_reply(&attempt)?;
        let needs_no_read = |contention: &Contention| match contention.queue.style() {
            WaitStyle::Message => MessageLibrary::of_token(&self.attempt.token) != Some(MessageLibrary::RedissonPort),
            _ => contention.is_timed() && !reply.has_lease(),
        };
        (attempt.read(needs_no_read)? && matches!(attempt.turn(), Turn::Behind { .. })).then(|| {
            refuse(&mut attempt, Outcome::NotItsTurn, Some(reply));
            reply.encode(resp, self.lease_ms())
        })
    }

    /// Returns the reply to the client's `command`, which runs through `caller` if it may.
    pub fn run<'a>(
        &'a self,
        ctx: &'a RequestContext,
        (command, caller): (&'a [u8], &'a LinkCaller),
        resp: Resp,
        stop_waiting: &'a StopWaiting,
    ) -> LocalBoxFuture<'a, Result<Vec<u8>, CallError>> {
        Box::pin(async move {
            let mut attempt = self.attempt.begin(&self.fair, &self.key, &ctx.client, self.fair.node.clock.now());
            attempt.follows_blocking_command = self.follows_blocking_command;
            let refusal = match self.wait_for_turn(&mut attempt, ctx, stop_waiting).await {
                None => self.refuse_for_further_keys(&attempt, ctx).await,
                refusal => refusal,
            };
            let refusal = match refusal {
                None => self.refuse_for_queued_calls(&attempt, ctx, stop_waiting).await,
                refusal => refusal,
            };
            let reply = match refusal {
                Some((reply, lease_ms)) => {
                    refuse(&mut attempt, Outcome::NotItsTurn, Some(reply));
                    Ok(reply.encode(resp, lease_ms))
                }
                None => self.run_script(&mut attempt, (command, caller), resp, ctx).await,
            };
            watch_waiters(&self.fair, &self.key, &self.attempt.token, self.lease_ms(), &ctx.client_link);
            reply
        })
    }

    /// Returns the refusal and the lease to put in it, or `None` if the script is to run.
    async fn wait_for_turn<'a>(
        &self,
        attempt: &mut Attempt<'a>,
        ctx: &RequestContext,
        stop_waiting: &'a StopWaiting,
    ) -> Option<(RefusalReply, u64)> {
        let delay = Delay::begin(attempt, self.delay_ms, stop_waiting);
        if delay.is_none() && attempt.turn() == Turn::First {
            return None;
        }
        let mut read_at = self.fair.node.clock.now();
        let has_lease = self.refusal_reply(attempt).is_none_or(|reply| reply.has_lease());
        let needs_read = |attempt: &Attempt<'_>| delay.is_none() || has_lease || attempt.needs_key_read();
        let mut left_ms = None;
        if needs_read(attempt) {
            left_ms = self.read_key(attempt, ctx).await?.left_ms;
        }
        while let Some(delay) = delay.as_ref().filter(|delay| !delay.is_over()) {
            let may_admit = attempt.read(|contention| contention.queue.may_admit(attempt.contender.id))?;
            if may_admit && !matches!(attempt.turn(), Turn::Behind { .. }) {
                return None;
            }
            if delay.wait(read_at).await {
                read_at = self.fair.node.clock.now();
                if needs_read(attempt) {
                    left_ms = self.read_key(attempt, ctx).await?.left_ms;
                }
            }
        }
        let Turn::Behind { until } = attempt.turn() else { return None };
        let (is_free, is_watched) = attempt.read(|contention| (contention.queue.is_free(), contention.is_woken()))?;
        let lease_ms = match left_ms {
            // The script knows best how to refuse a first attempt.
            _ if !is_free && !attempt.is_retry() => return None,
            Some(left_ms) if !is_free => left_ms,
            _ if is_watched => self.lease_ms(),
            // Nobody would wake the client if the earlier poller does not come.
            _ => until.micros_since(self.fair.node.clock.now()) / 1000 + 1,
        };
        Some((self.refusal_reply(attempt)?, lease_ms))
    }

    fn refusal_reply(&self, attempt: &Attempt<'_>) -> Option<RefusalReply> {
        self.attempt.refusal_reply(attempt)
    }

    /// Like [`Self::wait_for_turn`] for the script's other keys, on which the call has the position that it has on the first. It is not
    /// delayed for them.
    async fn refuse_for_further_keys(
        &self,
        on_first_key: &Attempt<'_>,
        ctx: &RequestContext,
    ) -> Option<(RefusalReply, u64)> {
        for key in &self.further_keys {
            let now = self.fair.node.clock.now();
            let mut attempt = self.attempt.begin(&self.fair, key, &ctx.client, now);
            if attempt.turn() != Turn::First
                && self.read_key(&mut attempt, ctx).await.is_some()
                && let Turn::Behind { until } = attempt.turn()
            {
                let reply = self.refusal_reply(on_first_key)?;
                attempt.update(|state| state.queue().map(|queue| queue.on_refused_for_order(&attempt.contender, now)));
                return Some((reply, until.micros_since(now) / 1000 + 1));
            }
        }
        None
    }

    /// Like [`Self::wait_for_turn`], for the calls in the wait queues of a script's keys.
    async fn refuse_for_queued_calls(
        &self,
        attempt: &Attempt<'_>,
        ctx: &RequestContext,
        stop_waiting: &StopWaiting,
    ) -> Option<(RefusalReply, u64)> {
        let reply = self.refusal_reply(attempt).filter(|_| self.attempt.has_further_keys)?;
        let turn = QueueTurn { attempt, ctx, wait_ms: self.wait_ms, stop_waiting };
        (!Box::pin(turn.take(&self.further_keys)).await).then_some((reply, READ_INTERVAL_MS))
    }

    /// Returns `None` if the caller is the holder, or if the key cannot be read. The script then runs, and gives its own error.
    async fn read_key(&self, attempt: &mut Attempt<'_>, ctx: &RequestContext) -> Option<KeyProbe> {
        let sent_at = self.fair.node.clock.now();
        let is_first = !attempt.is_retry();
        let pttl: [&[u8]; 2] = [b"PTTL", &attempt.key.name];
        // A client that has no access to the key must not learn of its pollers, or become one.
        let access = OptionFuture::from(is_first.then(|| plain::call(&ctx.client_link, &pttl)));
        // The waiters for which the lock is kept may have left.
        let subscribers =
            is_first.then(|| check_subscribers(&self.fair, attempt.key, &self.attempt.token, &ctx.client_link));
        let probe = ProbeRequest::new(&attempt.key.name, [&*self.attempt.token], 0);
        let (key, access, _) = join3(probe.run(&ctx.service_link), access, OptionFuture::from(subscribers)).await;
        let key = key.ok().filter(|_| access.is_none_or(|reply| reply.is_ok()))?;
        attempt.on_read((&key).into(), sent_at);
        (!key.has_token(0)).then_some(key)
    }

    async fn run_script(
        &self,
        attempt: &mut Attempt<'_>,
        (command, caller): (&[u8], &LinkCaller),
        resp: Resp,
        ctx: &RequestContext,
    ) -> Result<Vec<u8>, CallError> {
        let service = &ctx.service_link;
        let waiting_since = tokio::time::Instant::now();
        let store = self.fair.node.store.recovery_store();
        let epoch = match store.wait_for_recovery(service, &self.key.name, Access::Grant).await {
            Err(StoreError::Call(CallError::Unavailable(why) | CallError::Lost(why))) => {
                return Err(CallError::Unavailable(why));
            }
            // A master that refuses the recovery gives the script its own error.
            admitted => admitted.ok().flatten(),
        };
        if self.fair.node.store.is_held_back_since(waiting_since) && ctx.client_link.check_abandoned(&self.key) {
            return Err(CallError::Unavailable("the client has left".into()));
        }
        let keys: Vec<&LockKey> = std::iter::once(&self.key).chain(&self.further_keys).collect();
        let mut change = LeaseChange::Granted;
        for key in &keys {
            let form = AttemptForm::Script {
                tokens: slice::from_ref(&self.attempt.token),
                caches: &*self.fair.caches,
                node: &self.fair.node,
            };
            let admission = LibraryAttempt::new(&self.fair.node.store, key, Stops::All);
            let to_error = |stop: LockError| format!("-{stop}\r\n").into_bytes();
            match admission.admit(form, self.attempt.is_waiting(), service).await {
                Verdict::Run => {}
                Verdict::RunExempt => change = LeaseChange::Extended,
                Verdict::RefuseAsHeld(stop) => {
                    return Ok(self.attempt.refuse_stopped(attempt, resp).unwrap_or_else(|| to_error(stop)));
                }
                Verdict::Fail(stop) => return Ok(to_error(stop)),
            }
        }
        let sent_at = self.fair.node.clock.now();
        let reply = caller.call(command.to_vec()).await?;
        let read_at = self.fair.node.clock.now();
        if reply.starts_with(b"-") {
            return Ok(reply);
        }
        let reads = store.read_after_attempt(service, &keys, &self.attempt.token, epoch).await?;
        if let Some(after) = reads.first().and_then(|read| read.after.as_ref()) {
            record_run(attempt, (after, after.has_token(0)), &reply, sent_at);
        }
        for (key, read) in keys.iter().zip(&reads).skip(1) {
            if let Some(after) = read.after.as_ref().filter(|after| after.has_token(0) && after.left_ms.is_some()) {
                record_script_holder(&self.fair, key, (attempt.token, attempt.client), read_at, after);
                self.fair.record_granted_attempt(key, attempt.token);
            }
        }
        let confirmation = &self.fair.confirmation;
        let leases = keys.iter().zip(&reads).filter_map(|(key, read)| Some((*key, read.set_lease_ms?)));
        let unconfirmed = leases.filter(|(key, lease_ms)| confirmation.is_needed_for_forwarded(key, *lease_ms));
        let confirmed = try_join_all(unconfirmed.map(|(key, ms)| confirmation.confirm_forwarded(key, ms, change)));
        confirmed.await.map_err(|why| CallError::Lost(why.to_string()))?;
        Ok(reply)
    }
}

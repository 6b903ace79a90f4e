//! The retry of a lock script. Lockgate cannot know the script's reply to a refusal, so the client gets the reply of a run during its call.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::attempt::{Attempt, AttemptKind};
use super::keys::inspect_fair_key;
use super::retry::HeldRetry;
use super::table::KeyState;
use crate::call::StopWaiting;
use crate::context::RequestContext;
use crate::shared::NodeContext;
use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::{HoldEnd, KeyProbe, ScriptDigest, ScriptHold, ScriptStep, Turn};
use lockgate_store::probe::ProbeRequest;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{CallError, Caller};

/// How long a first attempt lets a held retry go first on a free lock. That takes a round trip or two.
const FIRST_ATTEMPT_DELAY_MAX_MS: u64 = 5;
/// How often a retry in the second half of its hold checks whether it may run for a refusal.
const PUT_OFF_RUN_CHECK_MS: u64 = 20;

/// A call of a lock script that depends on the key's pollers.
pub struct LockScriptCall {
    pub(super) shared: Arc<NodeContext>,
    pub(super) key: LockKey,
    pub(super) token: Arc<[u8]>,
    pub(super) digest: ScriptDigest,
    pub(super) is_retry: bool,
    pub(super) hold_ms: u64,
    pub(super) pollers_max: Option<u64>,
}

/// The client's command, and a caller with its identity and protocol.
#[derive(Clone, Copy)]
struct ClientCommand<'a> {
    bytes: &'a [u8],
    caller: &'a LinkCaller,
    service: &'a LinkCaller,
    client: &'a Arc<EventClient>,
}

impl LockScriptCall {
    pub fn is_retry(&self) -> bool {
        self.is_retry
    }

    /// Runs the client's `command` through `caller` when its turn has come or its hold is over, and returns the reply.
    pub fn run<'a>(
        &'a self,
        ctx: &'a RequestContext<LinkCaller>,
        (command, caller): (&'a [u8], &'a LinkCaller),
        follows_blocking_command: bool,
        stop_waiting: &'a StopWaiting,
    ) -> LocalBoxFuture<'a, Result<Vec<u8>, CallError>> {
        let command = ClientCommand { bytes: command, caller, service: &ctx.service_link, client: &ctx.client };
        Box::pin(async move {
            let limit = (self.shared.fair.hash(&self.digest), self.hold_ms);
            let begin = || {
                HeldRetry::begin(
                    &self.shared,
                    (&self.key, &self.token),
                    (&ctx.client, PriorityLevel::Normal),
                    limit,
                    self.pollers_max,
                )
            };
            match self.is_retry.then(begin).flatten() {
                Some(retry) => {
                    retry.set_sleeps_until_signal(follows_blocking_command);
                    self.run_retry(retry, command, stop_waiting).await
                }
                None => {
                    self.let_held_retry_pass().await;
                    self.attempt(command, AttemptKind::First).await.0
                }
            }
        })
    }

    async fn let_held_retry_pass(&self) {
        let (shared, key_hash) = (&self.shared, self.key.cached_hash());
        let deadline = shared.now().plus_ms(FIRST_ATTEMPT_DELAY_MAX_MS);
        let Some(changed) = shared.fair.read(key_hash, |state| state.changed.clone()) else { return };
        loop {
            let (change, now) = (changed.notified(), shared.now());
            if now >= deadline
                || shared.fair.read(key_hash, |state| state.queue.is_about_to_be_taken(now)) != Some(true)
            {
                return;
            }
            tokio::select! {
                biased;
                () = change => {}
                () = shared.clock.sleep_until(deadline) => {}
            }
        }
    }

    async fn run_retry(
        &self,
        mut retry: HeldRetry<'_>,
        command: ClientCommand<'_>,
        stop_waiting: &StopWaiting,
    ) -> Result<Vec<u8>, CallError> {
        let Some(mut key) = self.read_key(&mut retry, command.service).await.filter(|key| !key.has_token(0)) else {
            retry.end(HoldEnd::NotAPoller);
            return self.attempt(command, AttemptKind::ByHolder).await.0;
        };
        let (mut refusal, halfway) = (None, MonotonicTime(retry.started_at.0.midpoint(retry.deadline.0)));
        loop {
            let (turn, now) = (retry.turn(), self.shared.now());
            let (is_over, has_refusal) = (retry.is_over(stop_waiting), refusal.is_some());
            let is_reusable =
                |refusal: &[u8]| !is_time_to_sleep(refusal) && (stop_waiting.is_triggered() || retry.has_timed_retry());
            let may_reuse_refusal = refusal.as_deref().is_some_and(is_reusable);
            let (is_collection, half_us) = (key.is_collection(), halfway.micros_since(retry.started_at));
            let hold = ScriptHold { turn, is_over, has_refusal, may_reuse_refusal, is_collection, halfway, half_us };
            let decide = |state: &KeyState| (state.queue.script_step(hold, now), state.queue.is_free());
            let (step, was_free) =
                self.shared.fair.read(self.key.cached_hash(), decide).unwrap_or((ScriptStep::Run, true));
            match step {
                ScriptStep::Run => {
                    let (reply, after) =
                        self.attempt(command, AttemptKind::Retry { since: retry.first_attempt.at }).await;
                    let end = match after {
                        Some(after) if after.has_token(0) => HoldEnd::Granted,
                        Some(after) if after.size == 0 && was_free => HoldEnd::RefusedWhileFree,
                        // The lock was released right after the refusal, and the client may have missed the message.
                        Some(after) if after.size == 0 => {
                            retry.on_size_read(0, self.shared.now());
                            refusal = reply.ok();
                            continue;
                        }
                        // Without a refusal that keeps, a hold that went on might end just as the lock is free for an earlier poller.
                        Some(_) if !is_over && (turn == Turn::First || reply.as_deref().is_ok_and(is_reusable)) => {
                            refusal = reply.ok();
                            continue;
                        }
                        _ => HoldEnd::Refused,
                    };
                    retry.end(end);
                    return reply;
                }
                ScriptStep::Refuse => {
                    retry.end(HoldEnd::Refused);
                    return Ok(refusal.unwrap_or_default());
                }
                ScriptStep::Wait => {}
            }
            if turn != Turn::BehindHeld && now >= retry.next_read_at() {
                key = self.read_key(&mut retry, command.service).await.unwrap_or(key);
                continue;
            }
            let until = match turn {
                Turn::BehindHeld if has_refusal => retry.deadline,
                Turn::BehindHeld => halfway.max(now.plus_ms(PUT_OFF_RUN_CHECK_MS)),
                _ => retry.next_read_at(),
            };
            retry.wait(stop_waiting, if now < halfway { until.min(halfway) } else { until }).await;
        }
    }

    async fn read_key(&self, retry: &mut HeldRetry<'_>, service: &LinkCaller) -> Option<KeyProbe> {
        let (sent_at, key) = (self.shared.now(), self.probe(service).await);
        // A key that cannot be read counts as held.
        retry.on_size_read(key.as_ref().map_or(u32::MAX, |key| key.size), sent_at);
        key
    }

    async fn probe(&self, service: &LinkCaller) -> Option<KeyProbe> {
        ProbeRequest::new(&self.key.name, [&*self.token], 0).run(service).await.ok()
    }

    /// Runs the script. Returns its reply, and the state of the key afterwards unless the script or the read has failed.
    async fn attempt(
        &self,
        command: ClientCommand<'_>,
        kind: AttemptKind,
    ) -> (Result<Vec<u8>, CallError>, Option<KeyProbe>) {
        let reply = command.caller.call(command.bytes.to_vec()).await;
        if !reply.as_ref().is_ok_and(|reply| !reply.starts_with(b"-")) {
            return (reply, None);
        }
        let (sent_at, after) = (self.shared.now(), self.probe(command.service).await);
        if let Some(after) = &after {
            if !after.has_token(0) && reply.as_deref().is_ok_and(is_time_to_sleep) {
                inspect_fair_key(&self.shared, &self.key, |state| state.queue.mark_woken_by_message());
            }
            Attempt { key: &self.key, token: &self.token, client: command.client, kind, sent_at }
                .record(&self.shared, after);
        }
        (reply, after)
    }
}

/// Whether a refusal is a number other than a flag. That is the holder's lease, for which the client sleeps unless a message wakes it.
fn is_time_to_sleep(reply: &[u8]) -> bool {
    reply.starts_with(b":") && !matches!(reply, b":0\r\n" | b":1\r\n" | b":-1\r\n")
}

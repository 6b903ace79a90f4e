//! The retry of a lock script. It runs once at most, because a script can do more than take a lock. A retry that is refused without running
//! gets the reply that its client has had before.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::attempt::{Attempt, AttemptKind};
use super::keys::inspect_fair_key;
use super::retry::HeldRetry;
use super::table::KeyState;
use crate::call::StopWaiting;
use crate::context::RequestContext;
use crate::shared::NodeContext;
use lockgate_core::domain::{LockKey, PriorityLevel};
use lockgate_core::fair::{HoldEnd, KeyProbe, RefusalReply, ScriptDigest, ScriptHold, ScriptStep, Turn};
use lockgate_store::probe::ProbeRequest;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{CallError, Caller};

/// How long a first attempt lets a held retry go first on a free lock. That takes a round trip or two.
const FIRST_ATTEMPT_DELAY_MAX_MS: u64 = 5;
/// How often a retry that has to run for its refusal checks for a good moment.
const RUN_CHECK_INTERVAL_MS: u64 = 10;

/// A call of a lock script that depends on the key's pollers.
pub struct LockScriptCall {
    pub(crate) shared: Arc<NodeContext>,
    pub(crate) key: LockKey,
    pub(crate) token: Arc<[u8]>,
    pub(crate) digest: ScriptDigest,
    pub(crate) is_retry: bool,
    pub(crate) hold_ms: u64,
    pub(crate) pollers_max: Option<u64>,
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
            if now >= deadline || !shared.fair.is_about_to_be_taken(key_hash, now) {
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
        let refusal = retry.first_attempt.reply;
        loop {
            let turn = retry.turn();
            let now = self.shared.now();
            let hold = ScriptHold {
                turn,
                is_over: retry.is_over(stop_waiting),
                may_repeat_refusal: refusal.is_some() && (stop_waiting.is_triggered() || retry.has_timed_retry()),
                is_collection: key.is_collection(),
                deadline: retry.deadline,
            };
            let decide = |state: &KeyState| (state.queue.script_step(hold, now), state.queue.is_free());
            let (step, was_free) =
                self.shared.fair.read(self.key.cached_hash(), decide).unwrap_or((ScriptStep::Run, true));
            match (step, refusal) {
                (ScriptStep::Wait, _) => {}
                (ScriptStep::Refuse, Some(refusal)) => {
                    retry.end(HoldEnd::Refused);
                    return Ok(refusal.as_bytes().to_vec());
                }
                _ => {
                    let (reply, after) =
                        self.attempt(command, AttemptKind::Retry { since: retry.first_attempt.at }).await;
                    retry.end(match after {
                        Some(after) if after.has_token(0) => HoldEnd::Granted,
                        Some(after) if after.size == 0 && was_free => HoldEnd::RefusedWhileFree,
                        _ => HoldEnd::Refused,
                    });
                    return reply;
                }
            }
            if turn != Turn::BehindHeld && now >= retry.next_read_at() {
                key = self.read_key(&mut retry, command.service).await.unwrap_or(key);
                continue;
            }
            let read_at = if turn == Turn::BehindHeld { retry.deadline } else { retry.next_read_at() };
            let check_at = if turn == Turn::First || hold.may_repeat_refusal {
                read_at
            } else {
                now.plus_ms(RUN_CHECK_INTERVAL_MS)
            };
            retry.wait(stop_waiting, read_at.min(check_at)).await;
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
            if !after.has_token(0) && reply.as_deref().is_ok_and(RefusalReply::is_time_to_sleep) {
                inspect_fair_key(&self.shared, &self.key, |state| state.queue.mark_woken_by_message());
            }
            Attempt { key: &self.key, token: &self.token, client: command.client, kind, sent_at }.record(
                &self.shared,
                after,
                after.has_token(0),
                reply.as_deref().ok().and_then(RefusalReply::new),
            );
        }
        (reply, after)
    }
}

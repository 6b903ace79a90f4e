//! A `SET NX` under a `fair` rule that depends on the key's pollers. One whose turn has come enters the key's wait queue at the position of
//! its first attempt, and waits there only under `fair_hold`.

use std::future::pending;

use lockgate_core::group::is_group_marker;
use lockgate_core::locks::rank::QueuePosition;
use lockgate_locks::call::{Requester, StopWaiting, WaitContext};
use lockgate_locks::logic::queue::{AcquireRequest, Principal};
use lockgate_node::error::LockError;

use super::request::SetNxResult;
use super::runner::{SetNxCall, build_request};
use crate::fair::{Attempt, Delay, Outcome};
use crate::logic::fair::{Contender, KeySize, Turn};

/// The session of a delayed retry.
struct DelayedRetry<'a>(&'a dyn Requester);

impl Requester for DelayedRetry<'_> {
    fn is_connected(&self) -> bool {
        self.0.is_connected()
    }

    fn is_delayed_retry(&self) -> bool {
        true
    }
}

impl<'a> SetNxCall<'a> {
    pub(super) async fn run_in_turn(&self, contender: Contender, requester: &dyn Requester) -> SetNxResult {
        let clock = &self.runner.node.clock;
        let never = StopWaiting::default();
        let mut attempt = Attempt {
            fair: &self.runner.fair,
            key: self.key,
            token: &self.set_nx.value,
            client: &self.ctx.client,
            contender,
            priority: self.set_nx.priority,
            pollers_max: self.set_nx.max_waiters,
            follows_blocking_command: self.set_nx.follows_blocking_command,
            arrived_at: Some(clock.now()),
            turn_changed: None,
        };
        let delay = Delay::begin(&mut attempt, self.set_nx.wait_ms, requester.stop_waiting_signal().unwrap_or(&never));
        // A retry behind others gets nil whether the lock is held or kept, so it needs no read.
        let mut read_at = clock.now();
        let needs_read = !attempt.is_retry() || (delay.is_some() && attempt.needs_key_read());
        if needs_read && !self.read_key(&attempt).await {
            attempt.finish(Outcome::ByHolder, None);
            return self.enter_queue(false, &self.wait_context(requester, None)).await;
        }
        if self.ctx.client_link.quorum_callers().is_none() && attempt.needs_value_read() {
            let held = self.runner.node.store.read_holder(&self.ctx.client_link, self.key, true).await;
            attempt.on_value_read(held.ok().flatten().is_some_and(|held| is_group_marker(&held.value)));
        }
        loop {
            let delay = delay.as_ref().filter(|delay| !delay.is_over());
            match (attempt.turn(), delay) {
                (Turn::Behind { .. }, None) => {
                    attempt.finish(Outcome::NotItsTurn, None);
                    return Ok(false);
                }
                (Turn::Behind { .. }, Some(delay)) => {
                    if delay.wait(read_at).await {
                        read_at = clock.now();
                        if attempt.needs_key_read() {
                            self.read_key(&attempt).await;
                        }
                    }
                }
                (turn, delay) => {
                    let request = self.queue_request(&mut attempt, turn, delay);
                    let sent_at = clock.now();
                    let is_reserved = request.ticket_ms > 0;
                    let result = match delay {
                        Some(delay) => self.wait_while_next(request, &attempt, delay, requester).await,
                        None => self.run_request(request, &self.wait_context(requester, None)).await,
                    };
                    let outcome = match result {
                        Ok(true) => Outcome::Granted(KeySize::STRING),
                        Ok(false) if delay.is_some_and(|delay| !delay.is_over()) && is_behind(&attempt) => continue,
                        Ok(false) => Outcome::Refused { size: KeySize::STRING, sent_at },
                        Err(_) => return result,
                    };
                    attempt.finish(outcome, None);
                    if is_reserved && matches!(result, Ok(false)) {
                        attempt.on_reserved();
                    }
                    return result;
                }
            }
        }
    }

    fn wait_context<'b>(
        &'b self,
        requester: &'b dyn Requester,
        stop_waiting: Option<&'b StopWaiting>,
    ) -> WaitContext<'b> {
        WaitContext { ctx: self.ctx, requester, lease: None, stop_waiting }
    }

    /// Reads the lock as the client. Returns `false` if that fails, or if the call's own value holds it.
    async fn read_key(&self, attempt: &Attempt<'_>) -> bool {
        let sent_at = self.runner.node.clock.now();
        let Ok(held) = self.runner.node.store.read_holder(&self.ctx.client_link, self.key, true).await else {
            return false;
        };
        attempt.on_read(if held.is_some() { KeySize::STRING } else { KeySize::ABSENT }, sent_at);
        held.is_none_or(|held| held.value != self.set_nx.value)
    }

    fn queue_request(&self, attempt: &mut Attempt<'_>, turn: Turn, delay: Option<&Delay<'_>>) -> AcquireRequest {
        let mut request = build_request(self.runner, self.key, self.set_nx, delay.is_some());
        request.deadline = request.deadline.zip(delay).map(|(deadline, delay)| deadline.min(delay.deadline));
        if let Some(first_attempt) = attempt.contender.first_attempt {
            request.inherited_position =
                Some(QueuePosition { arrival_us: first_attempt.arrival_us, first_call_id: request.call });
            // An earlier retry may have left a ticket.
            request.caller = Principal::Poller(self.set_nx.value.clone());
            if turn == Turn::First && self.ctx.client_link.quorum_callers().is_none() {
                request.ticket_ms = attempt.reservation_ms();
            }
        }
        request
    }

    /// Waits in the key's queue until the delay is over, or an earlier poller is due.
    async fn wait_while_next(
        &self,
        request: AcquireRequest,
        attempt: &Attempt<'_>,
        delay: &Delay<'_>,
        requester: &dyn Requester,
    ) -> SetNxResult {
        let leave = StopWaiting::default();
        let requester = DelayedRetry(requester);
        // The call is told to stop instead of being dropped, because its grant may be in flight.
        let leave_in_time = async {
            while !delay.is_over() && !is_behind(attempt) {
                delay.wait(delay.deadline).await;
            }
            leave.trigger();
            pending().await
        };
        let wait = self.wait_context(&requester, Some(&leave));
        tokio::select! {
            biased;
            result = self.run_request(request, &wait) => match result {
                // Redis would have refused the call, and the poller tries again.
                Err(LockError::QueueFull { .. } | LockError::WaiterMemoryFull) => Ok(false),
                result => result,
            },
            never = leave_in_time => never,
        }
    }
}

fn is_behind(attempt: &Attempt<'_>) -> bool {
    matches!(attempt.turn(), Turn::Behind { .. })
}

//! The retry of a `SET NX` under a `fair` rule. Only the first poller joins the key's wait queue, at the position of its first attempt, so a
//! poller that sleeps never keeps the lock from a `LOCK.*` waiter or a first attempt.

use std::future::pending;

use lockgate_core::fair::{HoldEnd, Turn};
use lockgate_core::locks::rank::QueuePosition;
use lockgate_upstream::call::Caller;

use super::request::SetNxResult;
use super::requester::{Requester, StopWaiting};
use super::set_nx::{SetNxCall, build_request};
use super::waiter::WaitContext;
use crate::error::LockError;
use crate::fair::HeldRetry;

impl<'a, C: Caller> SetNxCall<'a, C> {
    /// `None` if the call is no retry after all.
    pub(super) fn begin_retry(&self) -> Option<HeldRetry<'a>> {
        let (shared, set_nx) = (&*self.components.shared, self.set_nx);
        let limit = (shared.fair.hash(set_nx.rule_pattern.as_bytes()), set_nx.wait_ms);
        HeldRetry::begin(
            shared,
            (self.key, &set_nx.value),
            (&self.ctx.client, set_nx.priority),
            limit,
            set_nx.max_waiters,
        )
    }

    pub(super) async fn run_retry(&self, mut retry: HeldRetry<'_>, requester: &dyn Requester) -> SetNxResult {
        let (never, wait) =
            (StopWaiting::default(), WaitContext { ctx: self.ctx, requester, lease: None, stop_waiting: None });
        if !self.read_key(&mut retry).await {
            retry.end(HoldEnd::NotAPoller);
            return self.enter_queue(false, &wait).await;
        }
        let stop_waiting = requester.stop_waiting_signal().unwrap_or(&never);
        let result = loop {
            let (turn, is_over) = (retry.turn(), retry.is_over(stop_waiting));
            match turn {
                Turn::First => match self.wait_as_first(&retry, requester, stop_waiting).await {
                    Ok(false) if !is_over && retry.turn() != Turn::First => {}
                    result => break result,
                },
                // A client that only a release wakes would sleep for a whole lease if it were refused a free lock.
                _ if is_over => {
                    match !requester.may_wait_for_signal() && (stop_waiting.is_triggered() || retry.has_timed_retry()) {
                        true => break Ok(false),
                        false => break self.enter_queue(false, &wait).await,
                    }
                }
                Turn::BehindSleepers if self.components.shared.now() >= retry.next_read_at() => {
                    if !self.read_key(&mut retry).await {
                        break self.enter_queue(false, &wait).await;
                    }
                }
                Turn::BehindSleepers => retry.wait(stop_waiting, retry.next_read_at()).await,
                Turn::BehindHeld => retry.wait(stop_waiting, retry.deadline).await,
            }
        };
        retry.end(if matches!(result, Ok(true)) { HoldEnd::Granted } else { HoldEnd::Refused });
        result
    }

    /// Reads the lock. Returns `false` if that fails, or if the call's own value holds it.
    async fn read_key(&self, retry: &mut HeldRetry<'_>) -> bool {
        let (shared, sent_at) = (&self.components.shared, self.components.shared.now());
        let Ok(held) = shared.store.read_holder(&self.ctx.client_link, self.key, true).await else { return false };
        retry.on_size_read(held.is_some().into(), sent_at);
        held.is_none_or(|held| held.value != self.set_nx.value)
    }

    /// Waits in the key's queue until the hold is over, or an earlier poller turns up.
    async fn wait_as_first(
        &self,
        retry: &HeldRetry<'_>,
        requester: &dyn Requester,
        stop_waiting: &StopWaiting,
    ) -> SetNxResult {
        let (shared, leave) = (&self.components.shared, StopWaiting::default());
        let mut request = build_request(shared, self.key, self.set_nx, !retry.is_over(stop_waiting));
        request.deadline = request.deadline.map(|deadline| deadline.min(retry.deadline));
        request.inherited_position =
            Some(QueuePosition { arrival_us: retry.first_attempt.arrival_us, first_call_id: request.call });
        // The call is told to stop instead of being dropped, because its grant may be in flight.
        let leave_in_time = async {
            while retry.turn() == Turn::First && !stop_waiting.is_triggered() {
                tokio::select! {
                    biased;
                    () = stop_waiting.triggered() => {}
                    () = retry.turn_changed() => {}
                }
            }
            leave.trigger();
            pending().await
        };
        let wait = WaitContext { ctx: self.ctx, requester, lease: None, stop_waiting: Some(&leave) };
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

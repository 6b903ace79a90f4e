//! Resends redirected or lost requests, and pauses new commands until the retries finish.

use std::rc::Rc;
use std::time::Duration;

use super::node_pipeline::NodePipeline;
use super::queue::{Destination, PartId, ReplyQueue};
use super::retry_schedule::{Retries, RetryMode};
use super::{ClusterStream, StreamState};
use crate::cluster::redirect::Redirect;
use crate::cluster::route::{can_run_on_any_node, split_per_key};
use crate::link::{ReplyLoss, RetryPolicy};
use lockgate_config::url::Address;
use lockgate_resp::commands::lock_writes::is_script;
use lockgate_resp::protocol::args::args;
use lockgate_telemetry::panic_guard::spawn_background;

/// A request fails if it is still being redirected after this long.
const REDIRECT_TIMEOUT: Duration = Duration::from_secs(5);
const REDIRECT_LOOP_ERROR: &[u8] =
    b"-CLUSTERDOWN the cluster nodes disagree on which one serves this key; try again\r\n";

impl StreamState {
    /// Whether every request still in flight belongs to a command that the client already has an answer to.
    fn is_drained(&self) -> bool {
        let mut in_flight = self.pipelines.iter().flat_map(NodePipeline::parts_in_flight);
        in_flight.all(|part_id| part_id.command < self.queue.first)
    }
}

impl ClusterStream {
    /// Handles the error `line` from the node `sender`: follows a redirect, or passes the error on.
    pub(super) fn on_error_reply(
        self: &Rc<Self>,
        queue: &mut ReplyQueue,
        retries: &mut Retries,
        part_id: PartId,
        line: &[u8],
        sender: &Address,
    ) {
        let Some((to, request)) = queue.request(part_id) else { return };
        let redirect = match (args(request).next().is_some_and(is_script), to) {
            (true, Destination::Slot(slot)) => Redirect::parse_from_script(line, sender, Some(slot)),
            (true, _) => Redirect::parse_from_script(line, sender, None),
            (false, _) => Redirect::parse(line, sender),
        };
        let (mode, limit, last_reply) = match redirect {
            None => return self.on_reply(queue, part_id, line, true, sender),
            Some(Redirect::Moved(slot, address)) => {
                self.cluster.record_moved(slot, &address);
                queue.correct_slot(part_id, slot);
                (RetryMode::Reroute, REDIRECT_TIMEOUT, REDIRECT_LOOP_ERROR)
            }
            Some(Redirect::Ask(address)) => (RetryMode::Asking(address), REDIRECT_TIMEOUT, REDIRECT_LOOP_ERROR),
            Some(Redirect::TryAgain) => (RetryMode::Migrating, self.cluster.hold_timeout(), line),
            Some(Redirect::ClusterDown | Redirect::NotMaster) => {
                self.cluster.state.mark_map_suspect();
                (RetryMode::Later, self.hold_timeout(queue, part_id), line)
            }
        };
        if !retries.add(queue, part_id, mode, limit) {
            self.on_reply(queue, part_id, last_reply, true, sender);
        }
    }

    /// Handles a request that was not sent or whose link broke. It is retried if it has not run or is safe to run twice.
    pub(super) fn on_part_lost(
        self: &Rc<Self>,
        queue: &mut ReplyQueue,
        retries: &mut Retries,
        part_id: PartId,
        loss: ReplyLoss,
    ) {
        let Some((to, request)) = queue.request(part_id) else { return };
        let name = args(request).next().unwrap_or_default();
        let is_keyless = to == Destination::DefaultNode && can_run_on_any_node(name);
        let may_repeat = match loss {
            ReplyLoss::NotSent(_) => true,
            ReplyLoss::Unknown(_) => {
                is_keyless || self.cluster.upstream_info().table.find(name).is_some_and(|entry| entry.is_readonly())
            }
            ReplyLoss::Refused(_) => false,
        };
        let has_other_node = is_keyless && self.cluster.default_node().is_some_and(|node| node.links.is_available());
        let limit = if has_other_node { self.cluster.hold_timeout() } else { self.hold_timeout(queue, part_id) };
        if !(may_repeat && queue.rewind(part_id) && retries.add(queue, part_id, RetryMode::Later, limit)) {
            self.fail_part(queue, part_id, loss);
        }
    }

    /// How long a request waits for a node that is down.
    fn hold_timeout(&self, queue: &mut ReplyQueue, part_id: PartId) -> Duration {
        let fail_fast = queue.is_optional(part_id) || queue.batch(part_id.command).is_some_and(|batch| batch.fail_fast);
        let is_held = self.retry_policy.get() == RetryPolicy::Hold && !fail_fast;
        if is_held { self.cluster.hold_timeout() } else { Duration::ZERO }
    }

    /// Starts or wakes the retry task if requests wait to be resent or commands are paused.
    pub(super) fn schedule_retries(self: &Rc<Self>, state: &mut StreamState) {
        if !state.retries.is_holding() {
            return;
        }
        if !std::mem::replace(&mut state.retries.has_task, true) {
            spawn_background(Box::pin(self.clone().retry()));
        } else if !state.retries.due.is_empty() || state.is_drained() {
            self.retry_wakeup.notify_one();
        }
    }

    async fn retry(self: Rc<Self>) {
        while self.update(|state| self.release_held(state)) {
            if self.state.borrow().retries.due.is_empty() {
                self.retry_wakeup.notified().await;
                continue;
            }
            let pause = self.state.borrow_mut().retries.next_backoff();
            if !pause.is_zero() {
                let _ = tokio::time::timeout(pause, self.cluster.wait_for_map_change()).await;
            }
            self.update(|state| self.resend(state));
        }
    }

    /// Sends the paused commands once all earlier commands have replies. Returns `false` when the retry task can exit.
    fn release_held(self: &Rc<Self>, state: &mut StreamState) -> bool {
        if !state.retries.due.is_empty() || !state.is_drained() {
            return true;
        }
        self.update_routes(state);
        let held_from = std::mem::take(&mut state.retries).held_from.unwrap_or(u64::MAX);
        for command in held_from..state.queue.end() {
            self.send_command(state, command);
            if state.retries.is_holding() {
                (state.retries.held_from, state.retries.has_task) = (Some(command + 1), true);
                return true;
            }
        }
        false
    }

    fn resend(self: &Rc<Self>, state: &mut StreamState) {
        self.update_routes(state);
        for (part_id, mode) in std::mem::take(&mut state.retries.due) {
            if mode == RetryMode::Migrating
                && state.retries.has_waited_too_long(part_id)
                && let Some((_, request)) = state.queue.request(part_id)
                && let Some((pieces, merge)) = split_per_key(request)
            {
                let parts = state.queue.split(part_id, pieces, merge);
                parts.for_each(|part| self.send_part(state, PartId { part, ..part_id }, None));
            } else {
                self.send_part(state, part_id, if let RetryMode::Asking(to) = &mode { Some(to) } else { None });
            }
        }
    }
}

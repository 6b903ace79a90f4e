//! Resends redirected or lost requests, and pauses new commands until the retries finish.

use std::rc::Rc;
use std::time::Duration;

use super::node_pipeline::NodePipeline;
use super::overtaking::KeysInFlight;
use super::queue::{Destination, ReplyQueue, SubrequestId};
use super::retry_schedule::{RetryMode, RetrySchedule};
use super::{ClusterStream, StreamState};
use crate::cluster::redirect::Redirect;
use crate::cluster::route::{can_run_on_any_node, split_per_key, with_first_key_only};
use crate::link::{MovePolicy, ReplyLoss, RetryPolicy};
use lockgate_config::url::Address;
use lockgate_resp::commands::lock_writes::is_script_command;
use lockgate_resp::protocol::args::args;

/// A request fails if it is still being redirected after this long.
pub(super) const REDIRECT_TIMEOUT: Duration = Duration::from_secs(5);
const REDIRECT_LOOP_ERROR: &[u8] =
    b"-CLUSTERDOWN the cluster nodes disagree on which one serves this key; try again\r\n";
const ABORTED_ERROR: &[u8] = b"-EXECABORT Transaction discarded because of previous errors.\r\n";

impl StreamState {
    /// Whether every request still in flight belongs to a command that the client already has an answer to.
    fn has_no_awaited_replies(&self) -> bool {
        let mut in_flight = self.pipelines.iter().flat_map(NodePipeline::requests_in_flight);
        in_flight.all(|part_id| part_id.command_seq < self.queue.front_seq)
    }
}

impl ClusterStream {
    /// Handles the error `line` from the node `sender`: follows a redirect, or passes the error on.
    pub(super) fn on_error_reply(
        self: &Rc<Self>,
        queue: &mut ReplyQueue,
        retries: &mut RetrySchedule,
        part_id: SubrequestId,
        line: &[u8],
        sender: &Address,
    ) {
        let Some((to, request)) = queue.pending_request(part_id) else { return };
        let slot = if let Destination::Slot(slot) = to { Some(slot) } else { None };
        let redirect = match args(request).next().is_some_and(is_script_command) {
            true => Redirect::parse_script_error(line, sender, slot),
            false => Redirect::parse(line, sender),
        };
        match (&redirect, slot) {
            (Some(Redirect::Ask(target)), Some(slot)) => self.cluster.record_ask(slot, sender, target),
            (Some(Redirect::TryAgain), Some(slot)) => self.cluster.record_open_slot(slot),
            _ => {}
        }
        let (mode, limit, last_reply) = match redirect {
            None => return self.on_reply(queue, part_id, line, true, sender),
            Some(Redirect::Moved(slot, address)) => {
                self.cluster.record_moved(slot, &address);
                queue.set_request_slot(part_id, slot);
                (RetryMode::Reroute, REDIRECT_TIMEOUT, REDIRECT_LOOP_ERROR)
            }
            Some(Redirect::Ask(address)) => (RetryMode::Asking(address), REDIRECT_TIMEOUT, REDIRECT_LOOP_ERROR),
            Some(Redirect::TryAgain) => (RetryMode::Migrating, self.cluster.retry_timeout(), line),
            Some(Redirect::ClusterDown | Redirect::NotMaster) => {
                self.cluster.state.mark_map_stale();
                (RetryMode::Later, self.node_down_timeout(queue, part_id), line)
            }
        };
        if !retries.add(queue, part_id, mode, limit) {
            let queued_count = queue.framing_of(part_id).discarded_replies.saturating_sub(1);
            let is_aborted =
                queue.set_replies_before_exec(part_id.command_seq, vec![last_reply.to_vec(); queued_count]);
            self.on_reply(queue, part_id, if is_aborted { ABORTED_ERROR } else { last_reply }, true, sender);
        }
    }

    /// Handles a request that was not sent or whose link broke. It is retried if it has not run or is safe to run twice.
    pub(super) fn on_request_lost(
        self: &Rc<Self>,
        queue: &mut ReplyQueue,
        retries: &mut RetrySchedule,
        part_id: SubrequestId,
        loss: ReplyLoss,
    ) {
        let Some((to, request)) = queue.pending_request(part_id) else { return };
        let name = args(request).next().unwrap_or_default();
        let is_keyless = to == Destination::DefaultNode && can_run_on_any_node(name);
        let may_repeat = match loss {
            ReplyLoss::NotSent(_) => true,
            ReplyLoss::Unknown(_) => {
                is_keyless || self.cluster.upstream_info().table.find(name).is_some_and(|entry| entry.is_readonly())
            }
            ReplyLoss::Refused(_) => false,
        };
        let has_other_node = is_keyless && self.cluster.keyless_node().is_some_and(|node| node.links.is_available());
        let limit = if has_other_node { self.cluster.retry_timeout() } else { self.node_down_timeout(queue, part_id) };
        if !(may_repeat && queue.discard_partial_reply(part_id) && retries.add(queue, part_id, RetryMode::Later, limit))
        {
            self.fail_subrequest(queue, part_id, loss);
        }
    }

    /// Lets a script that needs only its first key go on without the others, if the move of their slot takes long.
    fn drop_further_keys(&self, state: &mut StreamState, part_id: SubrequestId) {
        let policy = state.queue.batch_of(part_id.command_seq).map(|batch| batch.move_policy);
        let mut stalled_slots = self.cluster.stalled_slots.borrow_mut();
        if policy == Some(MovePolicy::FirstKeySuffices)
            && let Some((Destination::Slot(slot), request)) = state.queue.pending_request(part_id)
            && (stalled_slots.contains(&slot) || state.retries.should_split_per_key(part_id))
            && let Some(request) = with_first_key_only(request)
        {
            stalled_slots.insert(slot);
            state.queue.replace_request(part_id.command_seq, &request);
        }
    }

    /// How long a request waits for a node that is down.
    fn node_down_timeout(&self, queue: &mut ReplyQueue, part_id: SubrequestId) -> Duration {
        let fail_fast = queue.is_reply_optional(part_id)
            || queue.batch_of(part_id.command_seq).is_some_and(|batch| batch.fail_fast);
        let is_held = self.retry_policy.get() == RetryPolicy::Hold && !fail_fast;
        if is_held { self.cluster.retry_timeout() } else { Duration::ZERO }
    }

    /// Starts or wakes the retry task if requests wait to be resent or commands are paused.
    pub(super) fn schedule_retries(self: &Rc<Self>, state: &mut StreamState) {
        if !state.retries.is_sending_paused() {
            return;
        }
        self.pause_count.update(|count| count + 1);
        if !std::mem::replace(&mut state.retries.has_retry_task, true) {
            tokio::task::spawn_local(self.clone().run_retry_loop());
        } else if !state.retries.pending.is_empty() || state.has_no_awaited_replies() {
            self.retry_wakeup.notify_one();
        }
    }

    async fn run_retry_loop(self: Rc<Self>) {
        while self.update_and_flush(|state| self.send_paused_commands(state)) {
            if self.state.borrow().retries.pending.is_empty() {
                self.retry_wakeup.notified().await;
                continue;
            }
            let pause = self.state.borrow_mut().retries.next_backoff();
            if !pause.is_zero() {
                let mut slots = self.cluster.state.slots.watch();
                tokio::select! {
                    biased;
                    () = self.cluster.wait_for_map_change() => {}
                    () = slots.changed() => {}
                    () = tokio::time::sleep(pause) => {}
                }
            }
            self.update_and_flush(|state| self.resend(state));
        }
    }

    /// Sends the paused commands once all earlier commands have replies. Returns `false` when the retry task can exit.
    fn send_paused_commands(self: &Rc<Self>, state: &mut StreamState) -> bool {
        if !state.retries.pending.is_empty() || !state.has_no_awaited_replies() {
            return true;
        }
        self.update_routes(state);
        let held_from = std::mem::take(&mut state.retries).paused_from_seq.unwrap_or(u64::MAX);
        state.keys_in_flight = KeysInFlight::default();
        let known = self.cluster.upstream_info();
        for command in held_from..state.queue.next_seq() {
            if !state.try_take_turn(&known.acl_catalog, command, false) {
                state.retries.has_retry_task = true;
                return true;
            }
            self.send_command(state, command);
            if state.retries.is_sending_paused() {
                (state.retries.paused_from_seq, state.retries.has_retry_task) = (Some(command + 1), true);
                return true;
            }
        }
        false
    }

    fn resend(self: &Rc<Self>, state: &mut StreamState) {
        self.update_routes(state);
        for (part_id, mode) in std::mem::take(&mut state.retries.pending) {
            // A redirected request must not overtake one that has just been held back.
            if matches!(mode, RetryMode::Asking(_))
                && !state.retries.pending.is_empty()
                && state.retries.add(&state.queue, part_id, RetryMode::Later, REDIRECT_TIMEOUT)
            {
                continue;
            }
            if mode == RetryMode::Migrating {
                self.drop_further_keys(state, part_id);
            }
            if mode == RetryMode::Migrating
                && state.retries.should_split_per_key(part_id)
                && let Some((_, request)) = state.queue.pending_request(part_id)
                && let Some((pieces, merge)) = split_per_key(&self.cluster.upstream_info(), request)
            {
                let parts = state.queue.split_request(part_id, pieces, merge);
                parts.for_each(|index| self.send_subrequest(state, SubrequestId { index, ..part_id }, None));
            } else {
                self.send_subrequest(state, part_id, if let RetryMode::Asking(to) = &mode { Some(to) } else { None });
            }
        }
    }
}

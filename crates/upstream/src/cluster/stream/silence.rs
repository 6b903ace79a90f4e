//! Handles requests in flight to a node that has stopped answering. Only requests for that node's keys keep waiting.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::queue::Destination;
use super::retry_schedule::RetryMode;
use super::{ClusterStream, StreamState};
use crate::cluster::nodes::SILENCE_CHECK_INTERVAL;
use crate::cluster::route::can_run_on_any_node;
use crate::link::ReplyLoss;
use lockgate_resp::protocol::args::args;

pub(super) const UNRESPONSIVE_NODE_REASON: &str = "a node of the cluster does not answer";

impl ClusterStream {
    /// Starts a task that checks for unresponsive nodes for as long as replies are pending.
    pub(super) fn watch_for_hung_nodes(self: &Rc<Self>, state: &mut StreamState) {
        if std::mem::replace(&mut state.has_watchdog_task, true) {
            return;
        }
        let stream = Rc::downgrade(self);
        let mut overdue_below = state.queue.next_seq();
        tokio::task::spawn_local(async move {
            let mut is_busy = true;
            while is_busy {
                tokio::time::sleep(SILENCE_CHECK_INTERVAL).await;
                let Some(stream) = stream.upgrade() else { return };
                stream.update_and_flush(|state| {
                    stream.abandon_hung_requests(state, overdue_below);
                    (overdue_below, is_busy) = (state.queue.next_seq(), state.queue.len() > 0);
                    state.has_watchdog_task = is_busy;
                });
            }
        });
    }

    /// Fails or reroutes requests that are stuck on an unresponsive node or past their deadline. Skips recent commands, whose sequence
    /// numbers are `overdue_below` or higher.
    fn abandon_hung_requests(self: &Rc<Self>, state: &mut StreamState, overdue_below: u64) {
        let StreamState { queue, pipelines, retries, .. } = state;
        let now = Instant::now();
        for pipeline in pipelines {
            let is_avoided = self.cluster.should_avoid_node(&pipeline.node);
            for awaited in &mut pipeline.in_flight {
                let Some(part_id) = awaited.filter(|part_id| part_id.command_seq < overdue_below) else { continue };
                let Some((to, request)) = queue.pending_request(part_id) else { continue };
                let can_move = to == Destination::DefaultNode && args(request).next().is_some_and(can_run_on_any_node);
                let deadline = queue.batch_of(part_id.command_seq).and_then(|batch| batch.deadline);
                if !can_move && deadline.is_none() && !queue.is_reply_optional(part_id) {
                    continue;
                }
                self.cluster.spawn_node_probe(&pipeline.node);
                if !(is_avoided || deadline.is_some_and(|deadline| deadline < now))
                    || !queue.discard_partial_reply(part_id)
                {
                    continue;
                }
                *awaited = None;
                match can_move && is_avoided {
                    true => _ = retries.add(queue, part_id, RetryMode::Reroute, Duration::MAX),
                    false => self.fail_subrequest(queue, part_id, ReplyLoss::Unknown(UNRESPONSIVE_NODE_REASON.into())),
                }
            }
        }
    }
}

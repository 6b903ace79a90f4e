//! Handles requests in flight to a node that has stopped answering. Only requests for that node's keys keep waiting.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::queue::Destination;
use super::retries::RetryMode;
use super::{ClusterStream, StreamState};
use crate::cluster::nodes::CHECK_EVERY;
use crate::cluster::route::can_run_on_any_node;
use crate::link::{Link, ReplyLoss};
use crate::links::Links;
use lockgate_resp::protocol::args::args;

/// The reason reported for a request that was abandoned on a silent node.
pub(super) const SILENT_NODE_REASON: &str = "a node of the cluster does not answer";

impl ClusterStream {
    /// Checks for silent nodes until the stream is idle.
    pub(super) fn watch_for_silence(self: &Rc<Self>, state: &mut StreamState) {
        if std::mem::replace(&mut state.is_watched, true) {
            return;
        }
        let (stream, mut overdue_below) = (Rc::downgrade(self), state.queue.end());
        tokio::task::spawn_local(async move {
            let mut is_busy = true;
            while is_busy {
                tokio::time::sleep(CHECK_EVERY).await;
                let Some(stream) = stream.upgrade() else { return };
                stream.update(|state| {
                    stream.abandon_silent_nodes(state, overdue_below);
                    (overdue_below, is_busy) = (state.queue.end(), state.queue.len() > 0);
                    state.is_watched = is_busy;
                });
            }
        });
    }

    /// Fails or reroutes the requests that need not wait for their node. Only commands numbered below `overdue_below` have waited long
    /// enough.
    fn abandon_silent_nodes(self: &Rc<Self>, state: &mut StreamState, overdue_below: u64) {
        let StreamState { queue, pipelines, retries, .. } = state;
        let now = Instant::now();
        for pipeline in pipelines {
            let is_avoided = self.cluster.should_avoid(&pipeline.node);
            for awaited in &mut pipeline.in_flight {
                let Some(part_id) = awaited.filter(|part_id| part_id.command < overdue_below) else { continue };
                let Some((to, request)) = queue.request(part_id) else { continue };
                let can_move = to == Destination::DefaultNode && args(request).next().is_some_and(can_run_on_any_node);
                let deadline = queue.batch(part_id.command).and_then(|batch| batch.deadline);
                if !can_move && deadline.is_none() && !queue.is_optional(part_id) {
                    continue;
                }
                self.cluster.probe(&pipeline.node);
                if !(is_avoided || deadline.is_some_and(|deadline| deadline < now)) || !queue.rewind(part_id) {
                    continue;
                }
                *awaited = None;
                match can_move && is_avoided {
                    true => _ = retries.add(queue, part_id, RetryMode::Reroute, Duration::MAX),
                    false => self.fail_part(queue, part_id, ReplyLoss::Unknown(SILENT_NODE_REASON.into())),
                }
            }
        }
    }

    /// Resolves with the reason once the next reply is no longer expected to arrive.
    pub async fn wait_until_dead(&self) -> String {
        loop {
            let Some((links, link)) = self.front_link() else {
                tokio::time::sleep(CHECK_EVERY).await;
                continue;
            };
            let link_changed = async {
                while matches!(self.front_link(), Some((_, now)) if Rc::ptr_eq(&now, &link)) {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                biased;
                why = links.liveness.wait_until_dead(&link, link.read_count()) => return why,
                () = link_changed => {}
            }
        }
    }

    /// The link that carries the oldest pending reply.
    fn front_link(&self) -> Option<(Rc<Links>, Rc<Link>)> {
        let state = self.state.borrow();
        let oldest = state.pipelines.iter().filter_map(|pipeline| Some((pipeline.parts_in_flight().min()?, pipeline)));
        let (_, pipeline) = oldest.min_by_key(|(part_id, _)| *part_id)?;
        Some((pipeline.node.links.clone(), pipeline.busy_link()?.clone()))
    }
}

//! Handles requests in flight to a node that has stopped answering. Only requests for that node's keys keep waiting.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::queue::Destination;
use super::{Stream, StreamState};
use crate::protocol::args::args;
use crate::upstream::cluster::liveness::CHECK_EVERY;
use crate::upstream::cluster::route::is_for_any_node;
use crate::upstream::link::{Link, Loss};
use crate::upstream::links::Links;

/// The reason reported for a request that was abandoned on a silent node.
pub(super) const SILENT: &str = "a node of the cluster does not answer";

impl Stream {
    /// Checks for silent nodes until the stream is idle.
    pub(super) fn watch_for_silence(self: &Rc<Self>, state: &mut StreamState) {
        if std::mem::replace(&mut state.is_watched, true) {
            return;
        }
        let (stream, mut old_below) = (Rc::downgrade(self), state.queue.end());
        tokio::task::spawn_local(async move {
            let mut is_busy = true;
            while is_busy {
                tokio::time::sleep(CHECK_EVERY).await;
                let Some(stream) = stream.upgrade() else { return };
                stream.update(|state| {
                    stream.leave_silent(state, old_below);
                    (old_below, is_busy) = (state.queue.end(), state.queue.len() > 0);
                    state.is_watched = is_busy;
                });
            }
        });
    }

    /// Fails or reroutes the requests that need not wait for their node. Only commands numbered below `overdue_below` have waited long
    /// enough.
    fn leave_silent(self: &Rc<Self>, StreamState { queue, strands, retries, .. }: &mut StreamState, old_below: u64) {
        let now = Instant::now();
        for strand in strands {
            let is_avoided = self.cluster.avoids(&strand.node);
            for awaited in &mut strand.awaited {
                let Some(job) = awaited.filter(|job| job.command < old_below) else { continue };
                let Some((to, request)) = queue.request(job) else { continue };
                let can_move = to == Destination::Home && args(request).next().is_some_and(is_for_any_node);
                let deadline = queue.batch(job.command).and_then(|batch| batch.deadline);
                if !can_move && deadline.is_none() && !queue.is_optional(job) {
                    continue;
                }
                self.cluster.probe(&strand.node);
                if !(is_avoided || deadline.is_some_and(|deadline| deadline < now)) || !queue.rewind(job) {
                    continue;
                }
                *awaited = None;
                match can_move && is_avoided {
                    true => retries.reroute(queue, job),
                    false => self.lose(queue, job, Loss::Unknown(SILENT.into())),
                }
            }
        }
    }

    /// Resolves with the reason once the next reply is no longer expected to arrive.
    pub async fn is_dead(&self) -> String {
        loop {
            let Some((links, link)) = self.front_link() else {
                tokio::time::sleep(CHECK_EVERY).await;
                continue;
            };
            let is_another = async {
                while matches!(self.front_link(), Some((_, now)) if Rc::ptr_eq(&now, &link)) {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                biased;
                why = links.is_dead(&link, link.heard()) => return why,
                () = is_another => {}
            }
        }
    }

    /// The link that carries the oldest pending reply.
    fn front_link(&self) -> Option<(Rc<Links>, Rc<Link>)> {
        let state = self.state.borrow();
        let oldest = state.strands.iter().filter_map(|strand| Some((strand.jobs().min()?, strand)));
        let (_, strand) = oldest.min_by_key(|(job, _)| *job)?;
        Some((strand.node.links.clone(), strand.owing_link()?.clone()))
    }
}

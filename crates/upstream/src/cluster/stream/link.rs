//! Implements `Stream` for `ClusterStream`, so that a session can use a whole cluster like one upstream connection.

use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use super::ClusterStream;
use super::node_pipeline::NodePipeline;
use crate::cluster::nodes::CHECK_EVERY;
use crate::cluster::slot::Slot;
use crate::link::{Link, RetryPolicy, Sink, Stream};
use crate::links::Links;

impl ClusterStream {
    fn with_fullest_link<T>(&self, act: impl FnOnce(&Rc<Link>) -> T) -> Option<T> {
        let state = self.state.borrow();
        state.pipelines.iter().filter_map(NodePipeline::busy_link).max_by_key(|link| link.backlog()).map(act)
    }

    fn front_link(&self) -> Option<(Rc<Links>, Rc<Link>)> {
        let state = self.state.borrow();
        let oldest = state.pipelines.iter().filter_map(|pipeline| Some((pipeline.parts_in_flight().min()?, pipeline)));
        let (_, pipeline) = oldest.min_by_key(|(part_id, _)| *part_id)?;
        Some((pipeline.node.links.clone(), pipeline.busy_link()?.clone()))
    }
}

impl Stream for Rc<ClusterStream> {
    fn send(&self, requests: &[u8], sink: &Rc<dyn Sink>, fail_fast: bool) {
        self.update(|state| {
            self.update_routes(state);
            let deadline = match self.retry_policy.get() {
                RetryPolicy::Deadline(limit) => Some(Instant::now() + limit),
                RetryPolicy::Hold | RetryPolicy::FailFast => None,
            };
            let start = state.queue.end();
            state.queue.begin_batch(requests, sink.clone(), fail_fast, deadline);
            self.dispatch(state, requests, deadline.is_some());
            state.queue.end_batch(start);
        });
    }

    fn set_retry_policy(&self, retry_policy: RetryPolicy) {
        self.retry_policy.set(retry_policy);
    }

    fn pending_replies(&self) -> usize {
        self.state.borrow().queue.len()
    }

    fn backlog(&self) -> usize {
        self.with_fullest_link(|link| link.backlog()).unwrap_or(0)
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.with_fullest_link(|link| link.wake_when_room(waker)).unwrap_or_else(|| waker.wake_by_ref());
    }

    fn is_idle(&self) -> bool {
        self.state.try_borrow().is_ok_and(|state| {
            state.queue.len() == 0
                && !state.retries.is_holding()
                && state.pipelines.iter().all(|pipeline| pipeline.in_flight.is_empty())
        })
    }

    fn wait_until_dead(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(async move {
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
                    why = links.shared.liveness.wait_until_dead(&link, link.read_count()) => return why,
                    () = link_changed => {}
                }
            }
        })
    }

    fn route_key(&self, key: &[u8]) -> Option<(Rc<Link>, bool)> {
        let state = &mut *self.state.borrow_mut();
        self.update_routes(state);
        let at = self.pipeline_for_slot(state, Slot::for_key(key))?;
        let pipeline = &mut state.pipelines[at];
        Some((pipeline.open(None).ok()?.clone(), pipeline.node.links.shared.is_master_identified()))
    }
}

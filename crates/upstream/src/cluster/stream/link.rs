//! A cluster stream in the role of a shared link.

use std::rc::Rc;
use std::task::Waker;

use futures_util::future::LocalBoxFuture;

use super::ClusterStream;
use super::node_pipeline::NodePipeline;
use crate::cluster::slot::Slot;
use crate::link::{Link, RetryPolicy, Sink, Stream};

impl ClusterStream {
    fn with_fullest_link<T>(&self, act: impl FnOnce(&Rc<Link>) -> T) -> Option<T> {
        let state = self.state.borrow();
        state.pipelines.iter().filter_map(NodePipeline::busy_link).max_by_key(|link| link.backlog()).map(act)
    }
}

impl Stream for Rc<ClusterStream> {
    fn send(&self, requests: &[u8], sink: &Rc<dyn Sink>, fail_fast: bool) {
        ClusterStream::send(self, requests, sink, fail_fast);
    }

    fn set_retry_policy(&self, retry_policy: RetryPolicy) {
        self.retry_policy.set(retry_policy);
    }

    fn pending_replies(&self) -> usize {
        ClusterStream::pending_replies(self)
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
        Box::pin(ClusterStream::wait_until_dead(self))
    }

    fn route_key(&self, key: &[u8]) -> Option<(Rc<Link>, bool)> {
        let state = &mut *self.state.borrow_mut();
        self.update_routes(state);
        let at = self.pipeline_for_slot(state, Slot::for_key(key))?;
        let pipeline = &mut state.pipelines[at];
        Some((pipeline.open(None).ok()?.clone(), pipeline.node.links.shared.is_master_identified()))
    }
}

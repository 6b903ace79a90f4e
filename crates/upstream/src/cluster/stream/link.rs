//! A cluster stream in the role of a shared link.

use std::rc::Rc;
use std::task::Waker;

use futures_util::future::LocalBoxFuture;

use super::ClusterStream;
use super::node_pipeline::NodePipeline;
use crate::cluster::slot::Slot;
use crate::link::{Link, RetryPolicy, Sink, Stream};

pub(in crate::cluster) struct SharedStream(pub Rc<ClusterStream>);

impl SharedStream {
    fn with_fullest_link<T>(&self, act: impl FnOnce(&Rc<Link>) -> T) -> Option<T> {
        self.0
            .state
            .borrow()
            .pipelines
            .iter()
            .filter_map(NodePipeline::busy_link)
            .max_by_key(|link| link.backlog())
            .map(act)
    }
}

impl Stream for SharedStream {
    fn send(&self, requests: &[u8], sink: &Rc<dyn Sink>, fail_fast: bool) {
        self.0.send(requests, sink, fail_fast);
    }

    fn set_retry_policy(&self, retry_policy: RetryPolicy) {
        self.0.retry_policy.set(retry_policy);
    }

    fn pending_replies(&self) -> usize {
        self.0.pending_replies()
    }

    fn backlog(&self) -> usize {
        self.with_fullest_link(|link| link.backlog()).unwrap_or(0)
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.with_fullest_link(|link| link.wake_when_room(waker)).unwrap_or_else(|| waker.wake_by_ref());
    }

    fn is_idle(&self) -> bool {
        self.0.state.try_borrow().is_ok_and(|state| {
            state.queue.len() == 0
                && !state.retries.is_holding()
                && state.pipelines.iter().all(|pipeline| pipeline.in_flight.is_empty())
        })
    }

    fn wait_until_dead(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(self.0.wait_until_dead())
    }

    fn link_for_key(&self, key: &[u8]) -> Option<Rc<Link>> {
        let state = &mut *self.0.state.borrow_mut();
        self.0.update_routes(state);
        let at = self.0.pipeline_for_slot(state, Slot::for_key(key))?;
        state.pipelines[at].open(None).ok().cloned()
    }
}

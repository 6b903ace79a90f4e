//! Implements `Stream` for `ClusterStream`, so that a session can use a whole cluster like one upstream connection.

use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use super::ClusterStream;
use super::dispatch::Checks;
use super::node_pipeline::NodePipeline;
use super::queue::{Framing, SendOptions};
use super::transaction::RepliesBeforeExec;
use crate::cluster::nodes::SILENCE_CHECK_INTERVAL;
use crate::cluster::slot::Slot;
use crate::epoch::SlotState;
use crate::link::{ClusterRouter, Link, MovePolicy, ReplySink, RetryPolicy, Transaction};
use crate::links::ServerLinks;

impl ClusterStream {
    fn with_busiest_link<T>(&self, act: impl FnOnce(&Rc<Link>) -> T) -> Option<T> {
        let state = self.state.borrow();
        state.pipelines.iter().filter_map(NodePipeline::link_if_busy).max_by_key(|link| link.backlog()).map(act)
    }

    /// `None` unless the node follows epochs.
    fn epochs_left(&self) -> Option<u64> {
        self.cluster.context.epoch_gate.as_ref().filter(|gate| gate.is_active()).map(|gate| gate.left_count())
    }

    fn send_batch(self: &Rc<Self>, requests: &[u8], sink: &Rc<dyn ReplySink>, options: SendOptions) {
        self.update_and_flush(|state| {
            self.update_routes(state);
            let deadline = match self.retry_policy.get() {
                RetryPolicy::Deadline(limit) => Some(Instant::now() + limit),
                RetryPolicy::Hold | RetryPolicy::FailFast => None,
            };
            let start = state.queue.next_seq();
            let is_outdated = || options.epochs_left.is_some_and(|count| Some(count) != self.epochs_left());
            let checks = match options.awaits_recovery {
                _ if deadline.is_some() => Checks::Always,
                true if is_outdated() => Checks::Always,
                true => Checks::UnlessOpen,
                false => Checks::Never,
            };
            state.queue.begin_batch(requests, sink.clone(), options, deadline);
            self.dispatch(state, requests, checks);
            state.queue.end_batch(start);
        });
    }

    fn oldest_pending_link(&self) -> Option<(Rc<ServerLinks>, Rc<Link>)> {
        let state = self.state.borrow();
        let oldest =
            state.pipelines.iter().filter_map(|pipeline| Some((pipeline.requests_in_flight().min()?, pipeline)));
        let (_, pipeline) = oldest.min_by_key(|(part_id, _)| *part_id)?;
        Some((pipeline.node.links.clone(), pipeline.link_if_busy()?.clone()))
    }
}

impl ClusterRouter for Rc<ClusterStream> {
    fn send(&self, requests: &[u8], sink: &Rc<dyn ReplySink>, fail_fast: bool) {
        let epochs_left = if fail_fast { self.epochs_left() } else { None };
        self.send_batch(requests, sink, SendOptions { fail_fast, awaits_recovery: false, epochs_left });
    }

    fn send_whole_transaction(&self, transaction: &Transaction<'_>, sink: &Rc<dyn ReplySink>) {
        let framing = Framing { is_untracked: false, discarded_replies: transaction.count as usize - 1 };
        let commands = [transaction.before_exec, transaction.exec].concat();
        self.send_transaction(&commands, transaction.slot, (framing, RepliesBeforeExec::Owed), sink);
    }

    fn send_to_recovered(&self, requests: &[u8], sink: &Rc<dyn ReplySink>) {
        self.send_batch(requests, sink, SendOptions { fail_fast: false, awaits_recovery: true, epochs_left: None });
    }

    fn send_own_to_recovered(&self, requests: &[u8], sink: &Rc<dyn ReplySink>, epochs_left: u64) {
        let epochs_left = Some(epochs_left);
        self.send_batch(requests, sink, SendOptions { fail_fast: true, awaits_recovery: true, epochs_left });
    }

    fn set_move_policy(&self, policy: MovePolicy) {
        self.state.borrow_mut().queue.set_last_move_policy(policy);
    }

    fn set_retry_policy(&self, retry_policy: RetryPolicy) {
        self.retry_policy.set(retry_policy);
    }

    fn pending_replies(&self) -> usize {
        self.state.borrow().queue.len()
    }

    fn backlog(&self) -> usize {
        self.with_busiest_link(|link| link.backlog()).unwrap_or(0)
    }

    fn wake_when_writable(&self, waker: &Waker) {
        self.with_busiest_link(|link| link.wake_when_writable(waker)).unwrap_or_else(|| waker.wake_by_ref());
    }

    fn is_idle(&self) -> bool {
        self.state.try_borrow().is_ok_and(|state| {
            state.queue.len() == 0
                && !state.retries.is_sending_paused()
                && state.pipelines.iter().all(|pipeline| pipeline.in_flight.is_empty())
        })
    }

    fn wait_until_reply_lost(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(async move {
            loop {
                let Some((links, link)) = self.oldest_pending_link() else {
                    tokio::time::sleep(SILENCE_CHECK_INTERVAL).await;
                    continue;
                };
                let link_changed = async {
                    while matches!(self.oldest_pending_link(), Some((_, now)) if Rc::ptr_eq(&now, &link)) {
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                };
                tokio::select! {
                    biased;
                    why = links.shared.link_liveness.wait_until_dead(&link, link.socket_read_count()) => return why,
                    () = link_changed => {}
                }
            }
        })
    }

    fn link_for_key(&self, key: &[u8]) -> Option<(Rc<Link>, bool)> {
        let state = &mut *self.state.borrow_mut();
        self.update_routes(state);
        let at = self.pipeline_for_slot(state, Slot::for_key(key))?;
        let pipeline = &mut state.pipelines[at];
        Some((pipeline.ensure_link(None).ok()?.clone(), pipeline.node.links.shared.is_master_identified()))
    }

    fn pause_count(&self) -> u64 {
        self.pause_count.get()
    }

    fn is_ready_for_locks(&self, key: &[u8]) -> bool {
        let state = &mut *self.state.borrow_mut();
        self.update_routes(state);
        let slot = Slot::for_key(key);
        if state.retries.is_sending_paused() || self.cluster.state.slots.state_of(slot) != SlotState::Open {
            return false;
        }
        let Some(at) = self.pipeline_for_slot(state, slot) else { return false };
        let pipeline = &mut state.pipelines[at];
        let has_link = pipeline.ensure_link(None).is_ok_and(|link| link.is_open() && !link.is_stuck.get());
        let master = &pipeline.node.links.shared;
        has_link && master.is_master_identified() && master.epoch.borrow().as_ref().is_none_or(|epoch| epoch.is_open())
    }
}

//! Requests that are sent again, and the new commands that are held behind them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::queue::{Destination, PartId, ReplyQueue};
use super::strand::Strand;
use super::{Patience, Stream, StreamState};
use crate::commands::lock_writes::is_script;
use crate::protocol::args::args;
use crate::testing::injected_bug;
use crate::upstream::cluster::redirect::Redirect;
use crate::upstream::cluster::route::{is_for_any_node, one_by_one};
use crate::upstream::link::Loss;
use crate::upstream::url::Address;

/// A failure this long after the last one starts a new series: the request was blocked on its node in between.
const CALM: Duration = Duration::from_secs(1);
/// How long a request follows redirects.
const MOVING_MAX: Duration = Duration::from_secs(5);
/// How long a command whose keys are on two nodes waits for the migration before it is split into single keys.
const WHOLE_FOR: Duration = Duration::from_millis(50);
/// The first pause before a retry; it doubles.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The longest pause before a retry.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The reply if the redirects do not end.
const ASTRAY: &[u8] = b"-CLUSTERDOWN the cluster nodes disagree on which one serves this key; try again\r\n";

/// The scheduled retries of a stream, and the point from which new commands are held.
#[derive(Default)]
pub(super) struct Retries {
    due: BTreeMap<PartId, Again>,
    /// When each request failed first and last.
    failures: BTreeMap<PartId, (Instant, Instant)>,
    /// Commands from this number on are not sent yet.
    held_from: Option<u64>,
    has_task: bool,
    pauses: u32,
}

/// How a request is sent again.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Again {
    /// Immediately, using the current routes.
    Elsewhere,
    /// Immediately to this node, after `ASKING`.
    Asking(Address),
    /// After a pause.
    Later,
    /// After a pause, and key by key if the migration takes long.
    Migrating,
}

impl Retries {
    pub(super) fn is_holding(&self) -> bool {
        self.held_from.is_some()
    }

    pub(super) fn hold_from(&mut self, command: u64) {
        self.held_from.get_or_insert(command);
    }

    /// Schedules a retry on the node that is now responsible.
    pub(super) fn reroute(&mut self, queue: &ReplyQueue, job: PartId) {
        self.add(queue, job, Again::Elsewhere, Duration::MAX);
    }

    /// Schedules a retry. Returns `false` if the request has already been failing for `limit`.
    fn add(&mut self, queue: &ReplyQueue, job: PartId, how: Again, limit: Duration) -> bool {
        if limit.is_zero() {
            return false;
        }
        let now = Instant::now();
        let (first, last) = self.failures.entry(job).or_insert((now, now));
        if now - std::mem::replace(last, now) > CALM {
            *first = now;
        }
        if now - *first > limit {
            return false;
        }
        self.due.insert(job, how);
        self.hold_from(queue.end());
        true
    }

    fn pause(&mut self) -> Duration {
        if self.due.values().all(|how| matches!(how, Again::Elsewhere | Again::Asking(_))) {
            return Duration::ZERO;
        }
        self.pauses = self.pauses.saturating_add(1);
        (PAUSE_MIN * (1 << self.pauses.min(10))).min(PAUSE_MAX)
    }
}

impl StreamState {
    /// Whether no request is in flight whose reply is still needed.
    fn is_drained(&self) -> bool {
        self.strands.iter().flat_map(Strand::jobs).all(|job| job.command < self.queue.first())
    }
}

impl Stream {
    /// Handles the error `line` from the node `sender`: follows a redirect, or passes the error on.
    pub(super) fn refused(
        self: &Rc<Self>,
        queue: &mut ReplyQueue,
        retries: &mut Retries,
        job: PartId,
        line: &[u8],
        by: &Address,
    ) {
        let Some((to, request)) = queue.request(job) else { return };
        let redirect = match (args(request).next().is_some_and(is_script), to) {
            (true, Destination::Slot(slot)) => Redirect::read_of_script(line, by, Some(slot)),
            (true, _) => Redirect::read_of_script(line, by, None),
            (false, _) => Redirect::read(line, by),
        };
        let (how, limit, last_reply) = match redirect {
            None => return self.answered(queue, job, line, true, by),
            Some(Redirect::Moved(slot, address)) => {
                self.cluster.has_moved(slot, &address);
                queue.correct_slot(job, slot);
                (Again::Elsewhere, MOVING_MAX, ASTRAY)
            }
            Some(Redirect::Ask(address)) => (Again::Asking(address), MOVING_MAX, ASTRAY),
            Some(Redirect::TryAgain) => (Again::Migrating, self.cluster.hold(), line),
            Some(Redirect::Down | Redirect::NoMaster) => {
                self.cluster.state().is_in_doubt();
                (Again::Later, self.hold(queue, job), line)
            }
        };
        if !retries.add(queue, job, how, limit) {
            self.answered(queue, job, last_reply, true, by);
        }
    }

    /// Handles a request that was not sent or whose link broke. It is retried if it has not run or is safe to run twice.
    pub(super) fn failed(self: &Rc<Self>, queue: &mut ReplyQueue, retries: &mut Retries, job: PartId, loss: Loss) {
        let Some((to, request)) = queue.request(job) else { return };
        let name = args(request).next().unwrap_or_default();
        let is_keyless = to == Destination::Home && is_for_any_node(name);
        let may_repeat = match loss {
            Loss::NotSent(_) => true,
            Loss::Unknown(_) => {
                is_keyless || self.cluster.facts().table.find(name).is_some_and(|entry| entry.is_readonly())
            }
            Loss::Refused(_) => false,
        };
        let has_other_node = is_keyless && self.cluster.home().is_some_and(|home| home.links.is_there());
        let limit = if has_other_node { self.cluster.hold() } else { self.hold(queue, job) };
        if !(may_repeat && queue.rewind(job) && retries.add(queue, job, Again::Later, limit)) {
            self.lose(queue, job, loss);
        }
    }

    /// How long a request waits for a node that is down.
    fn hold(&self, queue: &mut ReplyQueue, job: PartId) -> Duration {
        let is_hurried = queue.is_optional(job) || queue.batch(job.command).is_some_and(|batch| batch.is_hurried);
        if self.patience.get() == Patience::Holds && !is_hurried { self.cluster.hold() } else { Duration::ZERO }
    }

    /// Starts or wakes the task that retries, if it has work.
    pub(super) fn schedule_retries(self: &Rc<Self>, state: &mut StreamState) {
        if !state.retries.is_holding() {
            return;
        }
        if !std::mem::replace(&mut state.retries.has_task, true) {
            tokio::task::spawn_local(self.clone().retry());
        } else if !state.retries.due.is_empty() || state.is_drained() {
            self.bell.notify_one();
        }
    }

    async fn retry(self: Rc<Self>) {
        while self.update(|state| self.release_held(state)) {
            if self.state.borrow().retries.due.is_empty() {
                self.bell.notified().await;
                continue;
            }
            let pause = self.state.borrow_mut().retries.pause();
            if !pause.is_zero() {
                let _ = tokio::time::timeout(pause, self.cluster.changes()).await;
            }
            self.update(|state| self.resend(state));
        }
    }

    /// Sends the held commands once all earlier ones have replies; `false` if the task has no work left.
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
        for (job, how) in std::mem::take(&mut state.retries.due) {
            let has_waited = state.retries.failures.get(&job).is_some_and(|(first, last)| *last - *first > WHOLE_FOR || injected_bug("split-on-first-tryagain"));
            if how == Again::Migrating
                && has_waited
                && let Some((pieces, merge)) = state.queue.request(job).and_then(|(_, request)| one_by_one(request))
            {
                state
                    .queue
                    .split(job, pieces, merge)
                    .for_each(|part| self.send_job(state, PartId { part, ..job }, None));
            } else if let Again::Asking(address) = &how {
                self.send_job(state, job, Some(address));
            } else {
                self.send_job(state, job, None);
            }
        }
    }
}

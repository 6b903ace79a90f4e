//! Distributes a batch of commands over the node pipelines. A command with one key needs no allocation.

use std::rc::Rc;
use std::sync::Arc;

use tokio::time::Instant;

use super::queue::{AnswerState, Destination, PartId, StreamEntry};
use super::strand::Strand;
use super::{Patience, Stream, StreamState};
use crate::protocol::args::{args, outline};
use crate::testing::injected_bug;
use crate::upstream::cluster::connection::AskedOfClient;
use crate::upstream::cluster::map::SlotMap;
use crate::upstream::cluster::route::{KnownCommands, Route, frame_of, has_one_leading_key, route};
use crate::upstream::cluster::slot::Slot;
use crate::upstream::cluster::{NOBODY, Node, scan};
use crate::upstream::link::{Loss, Sink};
use crate::upstream::url::Address;

const ASKING: &[u8] = b"*1\r\n$6\r\nASKING\r\n";

/// Maps slots to node pipelines. Valid for one version of the cluster's routes.
#[derive(Default)]
pub(super) struct RouteCache {
    version: u64,
    /// `None` while redirects overrule the map.
    map: Option<Arc<SlotMap>>,
    /// For each master in the map, the index of its pipeline once it has been used.
    strands: Vec<Option<usize>>,
}

impl Stream {
    /// Sends complete commands, whose replies go to `sink`. With `fail_fast`, a command that cannot be sent now fails immediately.
    pub fn send(self: &Rc<Self>, requests: &[u8], sink: &Rc<dyn Sink>, is_hurried: bool) {
        self.update(|state| {
            self.update_routes(state);
            let deadline = match self.patience.get() {
                Patience::Within(limit) => Some(Instant::now() + limit),
                Patience::Holds | Patience::None => None,
            };
            let start = state.queue.end();
            state.queue.begin_batch(requests, sink, is_hurried, deadline);
            self.dispatch(state, requests, deadline.is_some());
            state.queue.end_batch(start);
        });
    }

    fn dispatch(self: &Rc<Self>, state: &mut StreamState, requests: &[u8], has_deadline: bool) {
        let facts = self.cluster.facts();
        let known = KnownCommands { table: &facts.table, catalog: &facts.catalog };
        // Pipelines tend to repeat a command, so cache the last single-key command name.
        let mut keyed_name = None;
        let mut at = 0;
        while at < requests.len() {
            let (rest, command) = (&requests[at..], state.queue.end());
            let (length, slot, answer) = match outline(rest) {
                Some((name, key, length)) if keyed_name == Some(name) || has_one_leading_key(known.table, name) => {
                    keyed_name = Some(name);
                    (length, Some(Slot::of(key)), AnswerState::Awaited)
                }
                _ => {
                    let Some(frame) = frame_of(rest) else { break };
                    if frame.args == 0 {
                        at += frame.len;
                        continue;
                    }
                    let request = &rest[..frame.len];
                    let (slot, answer) = self.plan(route(&known, request, &frame), request, command);
                    (frame.len, slot, answer)
                }
            };
            state.queue.push(StreamEntry { request: at..at + length, slot, answer });
            at += length;
            if state.retries.is_holding() {
                continue;
            }
            let job = PartId { command, part: 0 };
            let strand = slot.filter(|_| !has_deadline).and_then(|slot| self.strand_of(state, slot));
            if strand.is_none_or(|strand| {
                state.strands[strand].stage(Some(job), &rest[..length], self.own.as_ref()).is_err()
            }) {
                self.send_command(state, command);
                self.update_routes(state);
            }
        }
    }

    /// Returns the slot of a command and the initial state of its reply.
    fn plan(self: &Rc<Self>, route: Route, request: &[u8], command: u64) -> (Option<Slot>, AnswerState) {
        let answer = match route {
            Route::Slot(slot) => return (Some(slot), AnswerState::Awaited),
            Route::Home => None,
            Route::Here(reply) => Some(AnswerState::Whole(reply.to_vec())),
            Route::Parts(parts, merge) => Some(AnswerState::by_slot(parts, merge)),
            Route::Masters(merge) => {
                let mut shards = self.cluster.shards();
                if injected_bug("broadcast-sent-twice") {
                    shards = shards.repeat(2);
                }
                let masters = shards.into_iter().map(Destination::Slot);
                let importers = self.cluster.importers().into_iter().map(Destination::Node);
                let parts: Vec<_> = masters.chain(importers).map(|to| (to, request.to_vec())).collect();
                (!parts.is_empty()).then(|| AnswerState::split(parts, merge))
            }
            Route::Judged(merge) => Some(AnswerState::split([(Destination::Home, request.to_vec())], merge)),
            Route::Scan => scan::step(&args(request).collect::<Vec<_>>(), &self.cluster.slot_map())
                .map(|(slot, request, merge)| AnswerState::by_slot(vec![(slot, request)], merge)),
            Route::Connection(words) => AskedOfClient::read(&words).map(|asked| {
                let shared = self.cluster.state().clone();
                self.compute(command, async move { asked.answer(&shared).await });
                AnswerState::Computed
            }),
        };
        (None, answer.unwrap_or(AnswerState::Awaited))
    }

    /// Stages all parts of a command.
    pub(super) fn send_command(self: &Rc<Self>, state: &mut StreamState, command: u64) {
        for part in 0..state.queue.parts(command) {
            self.send_job(state, PartId { command, part }, None);
        }
    }

    /// Stages one request. `ask_target` is the node that an `ASK` has named.
    pub(super) fn send_job(self: &Rc<Self>, state: &mut StreamState, job: PartId, asking: Option<&Address>) {
        let Some((to, _)) = state.queue.request(job) else { return };
        if injected_bug("redirect-resends-next-command") && asking.is_some() && state.queue.set(job.command + 1, AnswerState::Awaited).is_some() {
            self.send_command(state, job.command + 1);
        }
        let node = match (asking, &to) {
            (Some(address), _) => Some(self.cluster.importer(address)),
            (None, Destination::Node(address)) => Some(self.cluster.at(address)),
            (None, Destination::Slot(slot)) => self.cluster.known_master_of(*slot),
            (None, Destination::Home) => self.cluster.home(),
        };
        let can_skip = matches!(self.patience.get(), Patience::Within(_)) || state.queue.is_optional(job);
        if can_skip || to == Destination::Home {
            self.watch_for_silence(state);
        }
        let staged = match node {
            None => Err(NOBODY.into()),
            Some(node) if can_skip && self.cluster.avoids(&node) => Err(super::silence::SILENT.into()),
            Some(node) => self.stage(state, node, job, asking.is_some()),
        };
        if let Err(why) = staged {
            self.failed(&mut state.queue, &mut state.retries, job, Loss::NotSent(why));
        }
    }

    fn stage(
        self: &Rc<Self>,
        state: &mut StreamState,
        node: Rc<Node>,
        job: PartId,
        is_asking: bool,
    ) -> Result<(), Rc<str>> {
        let at = self.strand_to(state, node);
        let Some((_, request)) = state.queue.request(job) else { return Ok(()) };
        if is_asking {
            state.strands[at].stage(None, ASKING, self.own.as_ref())?;
        }
        state.strands[at].stage(Some(job), request, self.own.as_ref())
    }

    /// Applies changed routes. If a request in flight is about to be redirected, new ones are held, because they would overtake it.
    pub(super) fn update_routes(&self, state: &mut StreamState) {
        let version = self.cluster.routes_version();
        if state.routes.version == version {
            return;
        }
        let map = self.cluster.undisputed_map();
        state.routes =
            RouteCache { version, strands: vec![None; map.as_ref().map_or(0, |map| map.masters.len())], map };
        state.strands.retain(|strand| !strand.awaited.is_empty() || !strand.node.links.is_former());
        state.strands.iter_mut().for_each(Strand::renew_pool);
        let is_misrouted = |strand: &Strand| {
            strand.jobs().any(|job| match state.queue.request(job) {
                Some((Destination::Slot(slot), _)) => {
                    self.cluster.known_master_of(slot).is_some_and(|master| !Rc::ptr_eq(&master, &strand.node))
                }
                _ => false,
            })
        };
        if state.strands.iter().any(is_misrouted) {
            state.retries.hold_from(state.queue.end());
        }
    }

    /// The index of the pipeline to the master of `slot`.
    #[inline]
    pub(super) fn strand_of(self: &Rc<Self>, state: &mut StreamState, slot: Slot) -> Option<usize> {
        let master = state.routes.map.as_ref().and_then(|map| map.place(slot));
        master.and_then(|master| state.routes.strands[master]).or_else(|| self.find_strand(state, slot, master))
    }

    #[cold]
    fn find_strand(self: &Rc<Self>, state: &mut StreamState, slot: Slot, master: Option<usize>) -> Option<usize> {
        let at = self.strand_to(state, self.cluster.known_master_of(slot)?);
        if let Some(master) = master {
            state.routes.strands[master] = Some(at);
        }
        Some(at)
    }

    fn strand_to(self: &Rc<Self>, state: &mut StreamState, node: Rc<Node>) -> usize {
        state.strands.iter().position(|strand| Rc::ptr_eq(&strand.node, &node)).unwrap_or_else(|| {
            state.strands.push(Strand::new(self, node));
            state.strands.len() - 1
        })
    }
}

//! One node's part in a round, as a state machine without I/O. The same round recovers a master's new epoch, and slots that have moved.
//!
//! The caller carries out each [`Effect`], and passes its result to [`Participant::step`], which returns the next one.
//!
//! ```text
//! read the roster → prepare → join ─┬─ published → (all) → clear → cleared → (all) → restore → done → (all) → finish
//!        ↑                          └─ with nothing to restore ────────────────────────────────↗
//!        └─ from any point, when another round has replaced this one
//! ```

mod join;
mod silence;
mod target;
#[cfg(test)]
mod tests;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{ExcludedSlots, PEER_RETENTION_MS};

use silence::SilenceTimers;
use target::JoinDecision;

use crate::logic::restore::{Trust, WritePhase};
use crate::logic::{MissedRound, NodeRecord, Phase, Roster, RosterEdit, Round, RoundTrip};

pub use target::{EpochFacts, OpenedEpoch, RecordSelection, RoundTarget};

/// A node that works or waits shows progress this often per `failover.grace`.
const PROGRESS_REPORTS_PER_GRACE: u64 = 8;
const POLL_PAUSE_MAX_MS: u64 = 20;
/// The pause between two reads of the roster is this fraction of the time waited, so a short wait ends promptly.
const POLL_PAUSE_DIVISOR: u64 = 8;
/// The nodes that have not joined are reminded after this time. The pause between reminders doubles, up to a fraction of `failover.grace`.
const FIRST_REMINDER_MS: u64 = 30;
const REMINDERS_PER_GRACE: u64 = 6;

/// What a round asks of the node that it runs on.
pub trait LocalNode {
    /// On the clock of [`RoundTrip`].
    fn now(&self) -> MonotonicTime;
    fn fences(&self) -> FenceState;
    /// The other nodes that may have records.
    fn lease_keepers(&self) -> Vec<String>;
    /// Whether waiting for `node` is known to be useless.
    fn is_gone(&self, node: &str) -> bool;
    /// The nodes that have stopped in an orderly way.
    fn stopped_nodes(&self) -> Vec<String>;
}

#[derive(Debug, Clone, Copy, Default)]
pub struct FenceState {
    pub floor: u64,
    pub offset_us: u64,
    /// The highest limit on trusted fences of any epoch that the node has left.
    pub min_trusted: u64,
    pub upstream_now_us: u64,
}

/// The lists of digests that a node can publish in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DigestList {
    Records,
    /// The node's locks on keys that another node's digests call unclaimed or omitted.
    UnclaimedLocks,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Answered with [`Event::Roster`].
    ReadRoster,
    /// Adopt the roster's fences, and collect this node's digests. Answered with [`Event::Prepared`].
    Prepare(RecordSelection),
    /// After the pause, apply all of the edits or none, and publish the digests with them. Answered with [`Event::Roster`].
    Update {
        pause_ms: u64,
        edits: Vec<RosterEdit>,
        digests: Option<DigestList>,
    },
    /// Tell these nodes of the round. Answered with [`Event::Done`], as are the next three.
    Announce(Vec<String>),
    /// Read the digests of the other nodes' records. `late_trust` is set if this node is late, and says how far it can rely on them.
    ReadRecords {
        late_trust: Option<Trust>,
    },
    ReadUnclaimedLocks,
    /// The edit fails if another round has begun.
    DeleteDigests(RosterEdit),
    /// Do the next piece of the phase's work. Answered with [`Event::StepsDone`].
    RunSteps(WritePhase),
    Finish(Outcome),
}

#[derive(Debug, Clone)]
pub enum Event {
    Roster {
        is_applied: bool,
        roster: Roster,
        trip: RoundTrip,
    },
    Prepared(Preparation),
    /// `excluded` has the slots in which this piece has failed.
    StepsDone {
        is_finished: bool,
        excluded: ExcludedSlots,
    },
    Done,
}

#[derive(Debug, Clone, Default)]
pub struct Preparation {
    /// The node has records that the round has to compare with those of the others.
    pub restores: bool,
    /// The node's digests lack a write that it has acknowledged.
    pub is_incomplete: bool,
    pub excluded: ExcludedSlots,
    /// The nodes that were silent when this node opened some of the round's slots, each with the round that it has missed.
    pub missed_rounds: Vec<(String, MissedRound)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Every node is done or silent. The epoch or the slots may be opened, except for the excluded slots.
    Complete(ExcludedSlots),
    /// Other nodes are recovering an epoch that is open here, so this node has to close it and take part again.
    Outdated,
    /// No round was needed.
    Idle,
}

/// The effect whose result is awaited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Reading,
    Preparing,
    Joining,
    Announcing,
    /// Polling until every node has completed this node's phase, or is silent.
    Waiting,
    /// Asking the open nodes for new digests.
    RequestingDigests,
    ReadingDigests(WritePhase),
    RunningSteps(WritePhase),
    ReportingProgress(WritePhase),
    /// Reporting a phase, or progress while waiting.
    Reporting,
    DeletingDigests,
}

#[derive(Debug, Clone)]
pub struct Participant {
    name: String,
    target: RoundTarget,
    grace_ms: u64,
    state: State,
    /// As of the latest reply.
    roster: Roster,
    last_trip: RoundTrip,
    selection: RecordSelection,
    /// The round that this node has joined, or is joining.
    round: Round,
    /// This node's record. It differs from the copy in the roster only while an update is under way.
    record: NodeRecord,
    /// The slots that this node excludes. Each is in the roster by the time that the node reports the phase in which it was excluded.
    excluded: ExcludedSlots,
    has_started_round: bool,
    /// The last round in which this node has asked for new digests. Two late nodes would otherwise keep asking each other.
    digests_requested_in: Option<Round>,
    /// The nodes that had stopped when this one joined. One that stops later may have left leases that the round lacks.
    stopped_nodes: Vec<String>,
    timers: SilenceTimers,
    reported_at: MonotonicTime,
    waiting_since: MonotonicTime,
    /// When the next reminder is due, and how many there have been.
    reminders: (MonotonicTime, u32),
}

impl Participant {
    /// Its first effect is [`Effect::ReadRoster`].
    pub fn new(name: String, target: RoundTarget, grace_ms: u64) -> Participant {
        Participant {
            name,
            target,
            grace_ms,
            state: State::Reading,
            roster: Roster::default(),
            last_trip: RoundTrip::default(),
            selection: RecordSelection::Nothing,
            round: Round::default(),
            record: NodeRecord::default(),
            excluded: ExcludedSlots::default(),
            has_started_round: false,
            digests_requested_in: None,
            stopped_nodes: Vec::new(),
            timers: SilenceTimers::default(),
            reported_at: MonotonicTime::default(),
            waiting_since: MonotonicTime::default(),
            reminders: Default::default(),
        }
    }

    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// The round that this node has joined, or is joining.
    pub fn round(&self) -> &Round {
        &self.round
    }

    /// The other nodes that take part in the round.
    pub fn other_nodes(&self) -> impl Iterator<Item = &str> {
        let others = self.roster.nodes().filter(|(node, record)| *node != self.name && record.phase != Phase::Silent);
        others.map(|(node, _)| node)
    }

    pub fn step(&mut self, event: Event, node: &impl LocalNode) -> Effect {
        let effect = match (self.state, event) {
            (_, Event::Roster { is_applied, roster, trip }) => {
                (self.roster, self.last_trip) = (roster, trip);
                self.on_roster(is_applied, node)
            }
            (State::Preparing, Event::Prepared(preparation)) => self.join(preparation, node),
            (State::Announcing, Event::Done) => self.wait(node),
            (State::ReadingDigests(phase), Event::Done) => {
                self.await_result(State::RunningSteps(phase), Effect::RunSteps(phase))
            }
            (State::RunningSteps(phase), Event::StepsDone { is_finished, excluded }) => {
                self.excluded.add(&excluded);
                self.on_steps_done(phase, is_finished, node)
            }
            (State::DeletingDigests, Event::Done) => self.finish(),
            (state, event) => unreachable!("{event:?} is no result of the effect for {state:?}"),
        };
        if let Effect::RunSteps(phase) = effect {
            let completed = if phase == WritePhase::Clear { Phase::Published } else { Phase::Cleared };
            assert_eq!(
                self.record.phase, completed,
                "a node writes only in the phase after the one that it has reported"
            );
        }
        effect
    }

    fn await_result(&mut self, state: State, effect: Effect) -> Effect {
        self.state = state;
        effect
    }

    fn on_roster(&mut self, is_applied: bool, node: &impl LocalNode) -> Effect {
        // After a flush, a peer can start an identical round, which lacks this node's digests and lists it as expected.
        let is_member = self.roster.round().as_ref() == Some(&self.round)
            && self.roster.phase_of(&self.name) == Some(self.record.phase);
        match self.state {
            State::Reading => self.enter(node),
            State::Joining if is_applied => self.on_joined(node),
            State::Waiting if !is_member => self.on_superseded(),
            State::Waiting => self.wait(node),
            State::RequestingDigests if is_member && !is_applied => self.request_new_digests(),
            State::RequestingDigests if is_member => self.announce(),
            State::Reporting if is_member && is_applied => self.wait(node),
            State::ReportingProgress(phase) if is_member && is_applied => {
                self.await_result(State::RunningSteps(phase), Effect::RunSteps(phase))
            }
            _ => self.await_result(State::Reading, Effect::ReadRoster),
        }
    }

    /// A and B are done with a round for slots. B sees that first, and starts the next. Without the predecessor's outcome in the roster, A
    /// would miss the end of every round for as long as slots keep moving.
    fn on_superseded(&mut self) -> Effect {
        match self.roster.slots_excluded_by_round(self.round.number).filter(|_| self.record.phase == Phase::Done) {
            Some(excluded) => Effect::Finish(Outcome::Complete(excluded)),
            None => self.await_result(State::Reading, Effect::ReadRoster),
        }
    }

    fn enter(&mut self, node: &impl LocalNode) -> Effect {
        match self.target.decide_join(&self.roster, &self.name) {
            JoinDecision::Join(selection) => {
                self.selection = selection.clone();
                self.await_result(State::Preparing, Effect::Prepare(selection))
            }
            JoinDecision::Watch if self.roster.is_complete() => {
                Effect::Finish(Outcome::Complete(ExcludedSlots::default()))
            }
            JoinDecision::Watch => {
                (self.round, self.record.phase) = (self.roster.round().unwrap_or_default(), Phase::Done);
                self.begin_wait(node);
                self.wait(node)
            }
            JoinDecision::Outdated => Effect::Finish(Outcome::Outdated),
            JoinDecision::Idle => Effect::Finish(Outcome::Idle),
        }
    }

    fn on_joined(&mut self, node: &impl LocalNode) -> Effect {
        debug_assert_eq!(self.record.round, self.round.number, "the record that was written is for the joined round");
        // Another node may have completed the round since it was read, which makes this one late.
        if self.record.phase == Phase::Published && self.round.is_late != (self.selection == RecordSelection::Late) {
            return self.await_result(State::Reading, Effect::ReadRoster);
        }
        self.begin_wait(node);
        if self.has_started_round && !self.roster.is_complete() { self.announce() } else { self.wait(node) }
    }

    fn begin_wait(&mut self, node: &impl LocalNode) {
        self.waiting_since = node.now();
        self.reminders = (node.now().plus_ms(FIRST_REMINDER_MS), 0);
    }

    fn announce(&mut self) -> Effect {
        let expected = self.roster.nodes_before(Phase::Published).map(|(node, _)| node.to_owned()).collect();
        self.await_result(State::Announcing, Effect::Announce(expected))
    }

    fn wait(&mut self, node: &impl LocalNode) -> Effect {
        if self.roster.nodes_before(self.record.phase).next().is_none() {
            return self.on_phase_complete(node);
        }
        if self.advance_reminders(node.now()) {
            return self.announce();
        }
        if self.is_progress_due(node.now()) {
            return self.report(self.record.phase, None, State::Reporting, node);
        }
        // These edits may fail, if another node has changed their fields.
        let mut edits = self.remove_stopped_nodes();
        if edits.is_empty() {
            edits = self.mark_silent(node);
        }
        let waited_ms = node.now().micros_since(self.waiting_since) / 1000;
        let pause_ms = if edits.is_empty() { (waited_ms / POLL_PAUSE_DIVISOR).clamp(1, POLL_PAUSE_MAX_MS) } else { 0 };
        edits.push(self.roster.require_round());
        self.await_result(State::Waiting, Effect::Update { pause_ms, edits, digests: None })
    }

    /// Schedules the next reminder if one is due, and returns whether it is this node's turn to send the due one. An open node learns of a
    /// round only by message, and misses messages while it reconnects. The members take turns, so more members send no more messages, and
    /// the reminders depend on no single member.
    fn advance_reminders(&mut self, now: MonotonicTime) -> bool {
        let (due_at, count) = self.reminders;
        if now < due_at || self.roster.nodes_before(Phase::Published).next().is_none() {
            return false;
        }
        let pause_ms = (FIRST_REMINDER_MS << count.min(16)).min(self.grace_ms / REMINDERS_PER_GRACE);
        self.reminders = (now.plus_ms(pause_ms.max(FIRST_REMINDER_MS)), count + 1);
        let members: Vec<&str> = self.roster.members().collect();
        members.get(count as usize % members.len().max(1)) == Some(&&*self.name)
    }

    fn is_progress_due(&self, now: MonotonicTime) -> bool {
        self.record.phase < Phase::Done && self.reported_at.plus_ms(self.grace_ms / PROGRESS_REPORTS_PER_GRACE) <= now
    }

    /// The master may have lost the write with which a node left, and a member that has started since then may list that node again.
    fn remove_stopped_nodes(&self) -> Vec<RosterEdit> {
        let listed = self.stopped_nodes.iter().filter(|node| self.roster.phase_of(node).is_some());
        listed.map(|node| self.roster.remove_node(node)).collect()
    }

    /// The edits that end the wait for the nodes that are gone, or have shown no progress for `failover.grace`.
    fn mark_silent(&mut self, node: &impl LocalNode) -> Vec<RosterEdit> {
        let gone = self.roster.mark_gone(|other| node.is_gone(other));
        if gone.is_empty() {
            return self.timers.mark_silent(&self.roster, &self.name, self.last_trip, self.grace_ms);
        }
        // A later run may have shown that a node is gone, and the master may have lost the record of that run.
        gone.into_iter().chain(self.roster.add_peers(&node.lease_keepers())).collect()
    }

    fn on_phase_complete(&mut self, node: &impl LocalNode) -> Effect {
        debug_assert!(self.roster.nodes_before(self.record.phase).next().is_none(), "no node is a phase behind");
        // The round may have waited for a third node, while the open nodes have gone on writing.
        let needs_new_digests = self.selection == RecordSelection::Late
            && self.roster.nodes().count() > 2
            && self.digests_requested_in.as_ref() != Some(&self.round);
        match self.record.phase {
            Phase::Published if needs_new_digests => self.request_new_digests(),
            Phase::Published => self.await_result(
                State::ReadingDigests(WritePhase::Clear),
                Effect::ReadRecords { late_trust: self.late_trust(node) },
            ),
            Phase::Cleared => self.await_result(State::ReadingDigests(WritePhase::Restore), Effect::ReadUnclaimedLocks),
            _ if self.may_have_digests() => {
                self.await_result(State::DeletingDigests, Effect::DeleteDigests(self.roster.require_round()))
            }
            _ => self.finish(),
        }
    }

    /// After a failover, the master may have the digests of an earlier round.
    fn may_have_digests(&self) -> bool {
        match &self.selection {
            RecordSelection::Slots(scope) => scope.restores_all,
            _ => self.roster.nodes().nth(1).is_some() || self.round.first_fence > 0,
        }
    }

    fn request_new_digests(&mut self) -> Effect {
        debug_assert!(
            self.selection == RecordSelection::Late && self.record.phase == Phase::Published,
            "only a late node asks, before it writes"
        );
        self.digests_requested_in = Some(self.round.clone());
        let edits = [self.roster.expect_done_nodes(), vec![self.roster.require_round()]].concat();
        self.await_result(State::RequestingDigests, Effect::Update { pause_ms: 0, edits, digests: None })
    }

    /// `None` unless other nodes have granted without this one. Their digests may lack those holds, if those nodes have since dropped the
    /// records or have ended.
    fn late_trust(&self, node: &impl LocalNode) -> Option<Trust> {
        let MissedRound { first_fence, at_s } = match self.selection {
            RecordSelection::Late => {
                MissedRound { first_fence: self.round.first_fence, at_s: self.roster.first_round_at_s().unwrap_or(0) }
            }
            _ => self.roster.missed_round(&self.name)?,
        };
        let age_ms = (node.fences().upstream_now_us / 1000).saturating_sub(at_s.saturating_mul(1000));
        let is_informed = !self.roster.round_state().has_missed_node && age_ms < PEER_RETENTION_MS;
        Some(Trust::Late { first_fence, is_informed })
    }

    /// All nodes delete released values before any node restores a lock: a token that was released can have been used again through another
    /// node.
    fn on_steps_done(&mut self, phase: WritePhase, is_finished: bool, node: &impl LocalNode) -> Effect {
        if is_finished {
            self.waiting_since = node.now();
        }
        match phase {
            WritePhase::Clear if is_finished => {
                self.report(Phase::Cleared, Some(DigestList::UnclaimedLocks), State::Reporting, node)
            }
            WritePhase::Restore if is_finished => self.report(Phase::Done, None, State::Reporting, node),
            _ if self.is_progress_due(node.now()) => {
                self.report(self.record.phase, None, State::ReportingProgress(phase), node)
            }
            _ => Effect::RunSteps(phase),
        }
    }

    fn report(&mut self, phase: Phase, digests: Option<DigestList>, state: State, node: &impl LocalNode) -> Effect {
        assert!(phase >= self.record.phase, "a node's phase in a round never goes back");
        let edits = [self.next_record(phase, node), vec![self.roster.require_round()]].concat();
        self.await_result(state, Effect::Update { pause_ms: 0, edits, digests })
    }

    /// The edits that write this node's record and its excluded slots.
    fn next_record(&mut self, phase: Phase, node: &impl LocalNode) -> Vec<RosterEdit> {
        debug_assert!(
            (Phase::Published..=Phase::Done).contains(&phase),
            "only peers record a node as expected or silent"
        );
        let FenceState { floor: fence_floor, offset_us: fence_offset_us, .. } = node.fences();
        let progress = self.record.progress + 1;
        self.record = NodeRecord { phase, progress, fence_offset_us, fence_floor, ..self.record };
        self.reported_at = node.now();
        let excluded = self.roster.set_excluded_slots(&self.name, self.round.number, &self.excluded);
        excluded.into_iter().chain([self.roster.set_node(&self.name, self.record)]).collect()
    }

    fn finish(&self) -> Effect {
        assert!(self.roster.is_complete() && self.record.phase == Phase::Done, "nobody opens before all are done");
        Effect::Finish(Outcome::Complete(self.roster.excluded_slots()))
    }
}

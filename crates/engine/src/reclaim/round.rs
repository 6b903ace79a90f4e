//! This node's part in a master's roster: joins or starts a round, reports its phases, and waits for the other nodes.

use std::time::Duration;

use super::earlier_nodes::{log_wait, rejoin_deadline};
use super::reclaimer::Reclaimer;
use crate::peers::RPC_TIMEOUT;
use lockgate_core::domain::MonotonicTime;
use lockgate_core::reclaim::{
    NodeRecord, Note, NoteSet, Phase, Roster, RosterEdit, Round, RoundTrip, SilenceTimers, Unprotected, encode_notes,
};
use lockgate_store::StoreError;
use lockgate_store::reclaim::{MasterConnection, NotesChange};
use lockgate_upstream::call::CallError;
use lockgate_upstream::epoch::Epoch;

/// A node that works or waits shows progress this often per grace period.
const PROGRESS_REPORTS_PER_GRACE: u64 = 8;
const ANNOUNCE_INTERVAL_MS: u64 = 30;

const POLL_PAUSE_MIN: Duration = Duration::from_millis(1);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(20);

/// Why a node cannot go on in its round.
#[derive(Debug)]
pub enum RoundError {
    /// Another round has begun, or the roster no longer has the phase that this node has reported. It has to join again.
    Superseded,
    Store(StoreError),
}

impl From<StoreError> for RoundError {
    fn from(error: StoreError) -> Self {
        RoundError::Store(error)
    }
}

/// The lists of notes that a node can post in a round.
#[derive(Clone, Copy)]
pub enum NoteList {
    Records,
    /// Its locks on keys that another node has noted as unclaimed or omitted.
    UnclaimedLocks,
}

impl NoteList {
    fn field(self, node: &str) -> String {
        match self {
            NoteList::Records => node.to_owned(),
            NoteList::UnclaimedLocks => format!("locks {node}"),
        }
    }
}

/// What an open node remembers of an incomplete round between two reads of the roster.
#[derive(Default)]
pub struct WatchedRound {
    round: Option<Round>,
    timers: SilenceTimers,
}

pub struct RoundMember<'a> {
    pub connection: MasterConnection,
    /// As of the latest reply.
    pub roster: Roster,
    last_trip: RoundTrip,
    /// `None` until this node has joined.
    round: Option<Round>,
    /// The last round in which this node has asked for new notes. Two late nodes would otherwise keep asking each other.
    renewed_round: Option<Round>,
    name: String,
    record: NodeRecord,
    reported_at: MonotonicTime,
    timers: SilenceTimers,
    /// A late node must not rely on this one's notes.
    pub has_withheld_notes: bool,
    epoch: &'a Epoch,
    reclaimer: &'a Reclaimer,
}

impl<'a> RoundMember<'a> {
    pub fn new(reclaimer: &'a Reclaimer, connection: MasterConnection, epoch: &'a Epoch) -> Self {
        RoundMember {
            connection,
            roster: Roster::default(),
            last_trip: RoundTrip::default(),
            round: None,
            renewed_round: None,
            name: reclaimer.peers.own_name(),
            record: NodeRecord::default(),
            reported_at: MonotonicTime::default(),
            timers: SilenceTimers::default(),
            has_withheld_notes: false,
            epoch,
            reclaimer,
        }
    }

    fn epoch_name(&self) -> &'a str {
        &self.epoch.identity.epoch_name
    }

    /// Fails if the listed round is of a later epoch, which this node must not replace with its own.
    pub async fn read(&mut self) -> Result<(), StoreError> {
        self.update(&[], NotesChange::None).await?;
        let may_be_outdated =
            self.roster.round().is_some_and(|listed| self.epoch.identity.can_change_to(&listed.epoch));
        if may_be_outdated && self.connection.identify().await?.0 != self.epoch.identity {
            return Err(CallError::Unavailable("the master has changed during its recovery".into()).into());
        }
        // Only the first read comes before every join. A later one can find a round that this node's lost connection has interrupted.
        let is_done = self.own_phase() == Some(Phase::Done);
        self.epoch.earlier_round.get_or_init(|| is_done.then(|| self.roster.round_state().first_fence));
        Ok(())
    }

    async fn update(&mut self, edits: &[RosterEdit], notes: NotesChange<'_>) -> Result<bool, StoreError> {
        let is_applied;
        (is_applied, self.roster, self.last_trip) = self.connection.update_roster(edits, notes).await?;
        Ok(is_applied)
    }

    /// Gives up the roster. Reports and waits then do nothing.
    pub fn go_alone(&mut self) {
        (self.roster, self.round) = Default::default();
    }

    pub fn is_epoch_listed(&self) -> bool {
        self.roster.round().is_some_and(|round| round.epoch == self.epoch_name())
    }

    pub fn own_phase(&self) -> Option<Phase> {
        self.roster.phase_of(&self.name).filter(|_| self.is_epoch_listed())
    }

    /// Whether this node has been on another master since the listed round, as when a name moves to another server and back.
    pub fn is_return(&self) -> bool {
        let Some((listed, last)) = self.roster.round().zip(self.reclaimer.state.last_epoch()) else { return false };
        // A later epoch has lower fences too, if it was opened by nodes that knew of no earlier one.
        let is_listed_later = self
            .roster
            .first_round_at_s()
            .zip(last.first_round_at_s)
            .is_some_and(|(listed_s, last_s)| listed_s > last_s);
        let has_opened_later_epoch =
            last.name != self.epoch_name() && listed.first_fence < last.first_fence && !is_listed_later;
        let was_done_before = self.epoch.earlier_round.get() == Some(&Some(listed.first_fence));
        self.is_epoch_listed() && self.roster.has_been_completed() && (has_opened_later_epoch || was_done_before)
    }

    /// Whether other nodes recover this master as if no node had opened it. Either the epoch [is a return](Self::is_return) for them, or a
    /// flush has deleted the round before they saw it complete.
    pub fn is_recovered_again(&self) -> bool {
        let Some((listed, last)) = self.roster.round().zip(self.reclaimer.state.last_epoch()) else { return false };
        let is_recovery = listed.first_fence > last.first_fence || self.roster.has_restoring_node();
        self.is_epoch_listed() && !self.roster.has_been_completed() && is_recovery
    }

    /// The other nodes that take part in the round.
    pub fn other_nodes(&self) -> Vec<String> {
        let others = self.roster.nodes().filter(|(node, record)| *node != self.name && record.phase != Phase::Silent);
        others.map(|(node, _)| node.to_owned()).collect()
    }

    /// A node that has just started knows no peers yet. The upstream says how many have heard its announcement, and those answer promptly.
    /// A master that has just started or been promoted may have had other nodes, which have yet to reconnect.
    pub async fn wait_for_earlier_nodes(&mut self) -> Result<(), StoreError> {
        if self.roster.round().is_none()
            && let Some(deadline) = rejoin_deadline(self.reclaimer, &mut self.connection, &self.epoch.identity).await?
        {
            if !self.reclaimer.store.leases().is_starting() {
                log_wait(self.reclaimer, &self.epoch.address, deadline);
            }
            while !self.is_epoch_listed() && tokio::time::Instant::now() < deadline {
                tokio::time::sleep_until(deadline.min(tokio::time::Instant::now() + POLL_PAUSE_MAX)).await;
                self.read().await?;
            }
        }
        let introduced = async {
            while !self.reclaimer.membership.roster().has_met_subscribers() {
                tokio::time::sleep(POLL_PAUSE_MIN).await;
            }
        };
        let _ = tokio::time::timeout(RPC_TIMEOUT, introduced).await;
        Ok(())
    }

    /// Notes can reach a later master or round, so they start with the name of theirs. Earlier formats ignore notes with this tag.
    fn notes_tag(&self, round: u64) -> String {
        format!("numbers {} {round} ", self.epoch_name())
    }

    /// Adds the other nodes' `list` to `notes`. Returns whether one of them is of an earlier format.
    pub async fn read_notes(&mut self, list: NoteList, notes: &mut NoteSet) -> Result<bool, StoreError> {
        let (tag, mut has_foreign_notes) = (self.notes_tag(self.record.round), false);
        for node in self.other_nodes() {
            let posted = self.connection.read_notes(&list.field(&node)).await?;
            has_foreign_notes |= posted.starts_with(self.epoch_name().as_bytes()) && !posted.is_empty();
            notes.add_encoded(posted.strip_prefix(tag.as_bytes()).unwrap_or_default());
        }
        Ok(has_foreign_notes)
    }

    /// Applies `edits`, and posts `notes` with them unless no other node would read those.
    async fn update_with_notes(
        &mut self,
        edits: &[RosterEdit],
        list: NoteList,
        notes: &[Note],
    ) -> Result<bool, StoreError> {
        let is_alone = self.other_nodes().is_empty() && !self.reclaimer.membership.roster().has_lease_keepers();
        if notes.is_empty() || is_alone {
            return self.update(edits, NotesChange::None).await;
        }
        let posted = [self.notes_tag(self.record.round).as_bytes(), &encode_notes(notes)].concat();
        self.update(edits, NotesChange::Post { node: &list.field(&self.name), notes: &posted }).await
    }

    /// Joins the current round with `phase`, or starts one if this epoch has none or `needs_new_round`. `has_failed_over` says that this
    /// node has known an earlier epoch.
    pub async fn join(
        &mut self,
        phase: Phase,
        notes: &[Note],
        needs_new_round: bool,
        has_failed_over: bool,
    ) -> Result<(), RoundError> {
        let fences = self.reclaimer.store.fences();
        let peers = self.reclaimer.membership.roster().lease_keepers();
        let follows_other_epoch = self.roster.round().is_some() && !self.is_epoch_listed();
        let listed_offset_us = self.roster.nodes().map(|(_, record)| record.fence_offset_us).max();
        self.adopt_fences();
        // Only the roster shows a node that has just started that there was a failover.
        if let Some(listed) = self.roster.round().filter(|_| follows_other_epoch) {
            let began_us = self.roster.first_round_at_s().map_or(u64::MAX, |at_s| at_s.saturating_mul(1_000_000));
            fences.jump_past_listed_epoch(
                &listed.epoch,
                self.epoch_name(),
                listed_offset_us,
                listed.first_fence.saturating_sub(began_us).max(listed.fence_offset_us),
            );
        }
        let starts_round = needs_new_round || !self.is_epoch_listed();
        let (round, mut edits) = match self.roster.round() {
            Some(round) if !starts_round => (round, vec![self.roster.require_round()]),
            _ => {
                let first_fence = if follows_other_epoch || has_failed_over { fences.fence_floor() } else { 0 };
                let min_trusted_fence = self.reclaimer.state.min_trusted_fence();
                self.roster.start_round(
                    (self.epoch_name(), self.is_return()),
                    &peers,
                    (first_fence, fences.failover_offset_us()),
                    min_trusted_fence,
                    fences.upstream_now_us() / 1_000_000,
                )
            }
        };
        if starts_round || !self.roster.is_complete() {
            edits.extend(self.roster.add_peers(&peers));
        }
        // Whether the round is complete decides whether a new one is late, so that must not change unseen.
        if self.own_phase() != Some(Phase::Expected) {
            edits.splice(..0, self.roster.require_incomplete());
        }
        // The master may have lost the write with which a node left.
        let listed = self.roster.nodes().map(|(node, _)| node);
        let stopped = listed.filter(|node| self.reclaimer.membership.roster().has_stopped(node));
        edits.extend(stopped.map(|node| self.roster.remove_node(node)));
        edits.extend(self.roster.make_room());
        // The edit would fail on a count that is still being written, so only those of nodes that are gone are removed.
        let is_gone = |node: &str| {
            node != self.name && self.roster.phase_of(node).is_none() && !peers.iter().any(|peer| peer == node)
        };
        edits.extend(self.roster.remove_lease_counts(is_gone));
        let usage = self.reclaimer.store.leases().usage();
        self.record.round = round.number;
        self.record.is_incomplete = usage.unprotected[Unprotected::Memory] > 0
            || usage.has_forgotten_ends
            || self.has_withheld_notes
            || self.reclaimer.state.has_unnumbered_peers();
        edits.push(self.next_record(phase));
        if !self.update_with_notes(&edits, NoteList::Records, notes).await? {
            return Err(RoundError::Superseded);
        }
        self.round = Some(round);
        self.remember_members();
        if starts_round && !self.roster.is_complete() {
            self.reclaimer.peers.announce_round();
        }
        Ok(())
    }

    fn next_record(&mut self, phase: Phase) -> RosterEdit {
        let fences = self.reclaimer.store.fences();
        let fence_offset_us = fences.failover_offset_us();
        let fence_floor = fences.fence_floor();
        self.record =
            NodeRecord { phase, progress: self.record.progress + 1, fence_offset_us, fence_floor, ..self.record };
        self.reported_at = self.reclaimer.store.leases().now();
        self.roster.set_node(&self.name, self.record)
    }

    /// Raises this node's fences above those of all listed nodes, and of all earlier epochs, whose nodes may have left.
    pub fn adopt_fences(&self) {
        let fences = self.reclaimer.store.fences();
        let first_fence = self.roster.round().map_or(0, |round| round.first_fence);
        fences.observe_fence(first_fence.saturating_sub(1), fences.upstream_now_us());
        for (_, record) in self.roster.nodes() {
            fences.adopt_peer_offset(record.fence_offset_us, fences.upstream_now_us());
            fences.observe_fence(record.fence_floor.saturating_sub(1), fences.upstream_now_us());
        }
    }

    /// Applies `edits` if the round still stands. They may fail even so, if another node has changed their fields.
    async fn update_in_round(&mut self, mut edits: Vec<RosterEdit>, locks: &[Note]) -> Result<bool, RoundError> {
        edits.push(self.roster.require_round());
        let is_applied = self.update_with_notes(&edits, NoteList::UnclaimedLocks, locks).await?;
        // After a flush, a peer can start an identical round, which lacks this node's notes and lists it as expected.
        let is_member = self.roster.round() == self.round && self.own_phase() == Some(self.record.phase);
        if is_member { Ok(is_applied) } else { Err(RoundError::Superseded) }
    }

    /// Reports that `phase` is complete, and posts the notes on `unclaimed_locks`.
    pub async fn report(&mut self, phase: Phase, unclaimed_locks: &[Note]) -> Result<(), RoundError> {
        if self.round.is_none() {
            return Ok(());
        }
        let edit = self.next_record(phase);
        if self.update_in_round(vec![edit], unclaimed_locks).await? { Ok(()) } else { Err(RoundError::Superseded) }
    }

    /// Shows the other nodes that this one is still at work, unless it has done so recently.
    pub async fn report_progress(&mut self) -> Result<(), RoundError> {
        let due = self.reported_at.plus_ms(self.reclaimer.settings.failover.grace_ms / PROGRESS_REPORTS_PER_GRACE);
        if self.record.phase < Phase::Done && due <= self.reclaimer.store.leases().now() {
            self.report(self.record.phase, &[]).await
        } else {
            Ok(())
        }
    }

    fn remember_members(&self) {
        let members = self.roster.nodes().filter(|(_, record)| (Phase::Noted..=Phase::Done).contains(&record.phase));
        for (node, _) in members.filter(|(node, _)| *node != self.name && !self.reclaimer.is_node_gone(node)) {
            self.reclaimer.membership.roster().remember_unmet_node(node, self.reclaimer.clock.now());
        }
    }

    /// The edits that end the wait for the nodes that are gone, or have shown no progress for the grace period.
    fn mark_silent(&mut self) -> Vec<RosterEdit> {
        let gone = self.roster.mark_gone(|node| self.reclaimer.is_node_gone(node));
        let grace_ms = self.reclaimer.settings.failover.grace_ms;
        if gone.is_empty() {
            return self.timers.mark_silent(&self.roster, &self.name, self.last_trip, grace_ms);
        }
        // A later run may have shown that a node is gone, and the master may have lost the record of that run.
        let peers = self.reclaimer.membership.roster().lease_keepers();
        gone.into_iter().chain(self.roster.add_peers(&peers)).collect()
    }

    /// Resolves when every node has completed `phase`, or has been silent for the grace period.
    pub async fn wait_for_all(&mut self, phase: Phase) -> Result<(), RoundError> {
        let mut pause = POLL_PAUSE_MIN;
        let mut announced_at = self.last_trip.replied_at;
        while self.roster.nodes_before(phase).next().is_some() {
            self.remember_members();
            let silent = self.mark_silent();
            if silent.is_empty() {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(POLL_PAUSE_MAX);
            }
            // An open node learns of a round only by message, and a node that has just reconnected may not have reached it.
            if announced_at.plus_ms(ANNOUNCE_INTERVAL_MS) <= self.last_trip.replied_at {
                announced_at = self.last_trip.replied_at;
                self.reclaimer.peers.announce_round();
            }
            self.update_in_round(silent, &[]).await?;
            self.report_progress().await?;
        }
        // A node may have joined and finished between two reads.
        self.remember_members();
        self.adopt_fences();
        Ok(())
    }

    /// Has the open nodes post their notes again if the round may have waited for a third node, because they have gone on writing meanwhile.
    pub async fn renew_notes(&mut self) -> Result<(), RoundError> {
        if self.roster.nodes().count() <= 2 || self.renewed_round == self.round {
            return Ok(());
        }
        self.renewed_round.clone_from(&self.round);
        while !self.update_in_round(self.roster.expect_done_nodes(), &[]).await? {}
        self.reclaimer.peers.announce_round();
        self.wait_for_all(Phase::Noted).await
    }

    /// Marks the nodes as silent that have shown no progress since an earlier call with the same `watched`, and does not wait.
    pub async fn mark_silent_since(&mut self, watched: &mut WatchedRound) -> Result<(), StoreError> {
        if watched.round != self.roster.round() {
            *watched = WatchedRound { round: self.roster.round(), timers: SilenceTimers::default() };
        }
        let grace_ms = self.reclaimer.settings.failover.grace_ms;
        let mut edits = watched.timers.mark_silent(&self.roster, &self.name, self.last_trip, grace_ms);
        if !edits.is_empty() {
            edits.push(self.roster.require_round());
            self.update(&edits, NotesChange::None).await?;
            self.delete_notes().await;
        }
        Ok(())
    }

    /// Returns the nodes that were silent, which later rounds do not wait for unless they show up.
    pub fn forget_silent_nodes(&self) -> Vec<String> {
        let silent = self.roster.nodes().filter(|(_, record)| record.phase == Phase::Silent);
        let names: Vec<String> = silent.map(|(node, _)| node.to_owned()).collect();
        names.iter().for_each(|name| self.reclaimer.membership.roster().forget_lease_keeper(name));
        names
    }

    /// Deletes the notes once every node has used them. They also expire. After a failover, the master may have those of an earlier round.
    pub async fn delete_notes(&mut self) {
        let may_have_notes = self.roster.nodes().nth(1).is_some() || self.roster.round_state().first_fence > 0;
        if may_have_notes && self.roster.is_complete() {
            let _ = self.connection.update_roster(&[self.roster.require_round()], NotesChange::DeleteAll).await;
        }
    }
}

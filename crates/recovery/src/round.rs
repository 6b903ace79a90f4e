//! Carries out the effects of this node's [`Participant`] in a round.

use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{ExcludedSlots, SlotSet};
use lockgate_store::StoreError;

use crate::connections::Connections;
use crate::context::RecoveryContext;
use crate::logic::restore::{Digest, DigestSet, Trust, WritePhase, encode_digests};
use crate::logic::{
    DigestList, Effect, Event, FenceState, LocalNode, MissedRound, Outcome, Participant, Preparation, RecordSelection,
    Roster, Round, RoundTrip,
};
use crate::restorer::Restorer;
use crate::roster_polls::lacks_channels;
use crate::storage::DigestsChange;

/// What differs between the round of an epoch and one for slots.
pub trait RoundDriver {
    async fn read_roster(&mut self, connections: &mut Connections<'_>) -> Result<(Roster, RoundTrip), StoreError> {
        connections.read_roster().await
    }

    /// Gives `restorer` the records that the round is about.
    async fn prepare(
        &mut self,
        selection: RecordSelection,
        roster: &Roster,
        connections: &mut Connections<'_>,
        restorer: &mut Restorer<'_>,
    ) -> Result<Preparation, StoreError>;

    fn announce(&self, nodes: &[String]);

    /// Whether to add `node`, which may have records, to the round.
    fn is_expected(&self, _node: &str) -> bool {
        true
    }

    /// Whether to stop waiting for `node`, although it is not known to have ended.
    fn is_presumed_dead(&self, node: &str) -> bool;

    /// The slots for which a node is late if it has missed the completed round.
    fn restored_slots(&self, _roster: &Roster) -> SlotSet {
        SlotSet::default()
    }
}

struct Node<'a, K> {
    recovery: &'a RecoveryContext,
    kind: &'a K,
}

impl<K: RoundDriver> LocalNode for Node<'_, K> {
    fn now(&self) -> MonotonicTime {
        self.recovery.leases.now()
    }

    fn fences(&self) -> FenceState {
        let fences = self.recovery.node.store.fences();
        let min_trusted = self.recovery.epoch_history.lock().min_trusted_fence();
        FenceState {
            floor: fences.fence_floor(),
            offset_us: fences.failover_offset_us(),
            min_trusted,
            upstream_now_us: fences.upstream_now_us(),
        }
    }

    fn lease_keepers(&self) -> Vec<String> {
        let mut nodes = self.recovery.node.membership.roster().lease_keepers();
        nodes.retain(|node| self.kind.is_expected(node));
        nodes
    }

    fn is_gone(&self, node: &str) -> bool {
        self.recovery.is_node_gone(node) || self.kind.is_presumed_dead(node)
    }

    fn stopped_nodes(&self) -> Vec<String> {
        self.recovery.node.membership.roster().stopped_nodes().map(str::to_owned).collect()
    }
}

pub struct RoundRunner<'a, 'c> {
    pub recovery: &'a RecoveryContext,
    pub participant: Participant,
    pub connections: &'a mut Connections<'c>,
    pub restorer: Restorer<'a>,
}

impl RoundRunner<'_, '_> {
    /// `first_read` takes the place of the participant's first effect.
    pub async fn run(
        &mut self,
        kind: &mut impl RoundDriver,
        (roster, trip): (Roster, RoundTrip),
    ) -> Result<Outcome, StoreError> {
        let past_round = roster.round().filter(|_| roster.is_complete());
        let mut event = Event::Roster { is_applied: true, roster, trip };
        loop {
            event = match self.participant.step(event, &Node { recovery: self.recovery, kind }) {
                Effect::ReadRoster => {
                    let (roster, trip) = kind.read_roster(self.connections).await?;
                    Event::Roster { is_applied: true, roster, trip }
                }
                Effect::Prepare(selection) => {
                    let roster = self.participant.roster();
                    self.recovery.adopt_fences(roster);
                    Event::Prepared(kind.prepare(selection, roster, self.connections, &mut self.restorer).await?)
                }
                Effect::Update { pause_ms, edits, digests } => {
                    if pause_ms > 0 {
                        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                    }
                    let posted = digests.and_then(|list| self.encode_own_digests(list));
                    let change = posted
                        .as_ref()
                        .map_or(DigestsChange::None, |(node, digests)| DigestsChange::Post { node, digests });
                    let (is_applied, roster, trip) =
                        self.connections.for_roster().update_roster(&edits, change).await?;
                    self.remember_members(&roster);
                    Event::Roster { is_applied, roster, trip }
                }
                Effect::Announce(nodes) => {
                    kind.announce(&nodes);
                    Event::Done
                }
                Effect::ReadRecords { late_trust } => {
                    let digests = self.read_digests(DigestList::Records).await?;
                    self.restorer.compare_with(&digests, self.participant.roster(), late_trust);
                    Event::Done
                }
                Effect::ReadUnclaimedLocks => {
                    if self.restorer.has_unclaimed() {
                        let mut locks = DigestSet::default();
                        locks.add_encoded(&self.read_digests(DigestList::UnclaimedLocks).await?);
                        self.restorer.claim_locks(&locks);
                    }
                    Event::Done
                }
                Effect::RunSteps(phase) => {
                    let (is_finished, excluded) = self.restorer.advance(phase, self.connections).await?;
                    Event::StepsDone { is_finished, excluded }
                }
                // The digests also expire.
                Effect::DeleteDigests(edit) => {
                    let _ = self.connections.for_roster().update_roster(&[edit], DigestsChange::DeleteAll).await;
                    Event::Done
                }
                Effect::Finish(outcome) => {
                    matches!(outcome, Outcome::Complete(_)).then(|| self.record_silent_nodes(kind, past_round));
                    return Ok(outcome);
                }
            };
        }
    }

    /// Runs this node's part of a round on `selection` without a roster. Returns its excluded slots.
    pub async fn run_alone(
        &mut self,
        kind: &mut impl RoundDriver,
        selection: RecordSelection,
    ) -> Result<ExcludedSlots, StoreError> {
        let roster = Roster::default();
        let mut excluded = kind.prepare(selection, &roster, self.connections, &mut self.restorer).await?.excluded;
        self.restorer.compare_with(&[], &roster, Some(Trust::Partial));
        for phase in [WritePhase::Clear, WritePhase::Restore] {
            let mut is_finished = false;
            while !is_finished {
                let failed;
                (is_finished, failed) = self.restorer.advance(phase, self.connections).await?;
                excluded.add(&failed);
            }
        }
        Ok(excluded)
    }

    /// Remembers the round's members and adopts their fences. The next master may lack this roster, and some members may not be peers yet.
    fn remember_members(&self, roster: &Roster) {
        if roster.round().as_ref() != Some(self.participant.round()) {
            return;
        }
        self.recovery.remember_members(roster);
        self.recovery.adopt_fences(roster);
    }

    /// `past_round` was complete before this node came to it.
    fn record_silent_nodes(&self, kind: &impl RoundDriver, past_round: Option<Round>) {
        let RecoveryContext { node, peers, .. } = self.recovery;
        let roster = self.participant.roster();
        if roster.round().as_ref() != Some(self.participant.round()) {
            return;
        }
        let restored_slots = kind.restored_slots(roster);
        let missed = MissedRound {
            first_fence: self.participant.round().first_fence,
            at_s: node.store.fences().upstream_now_us() / 1_000_000,
        };
        // A member of a past round may have died since. Only without heartbeats is there no better sign of life.
        if roster.round() != past_round || !restored_slots.is_empty() || lacks_channels(self.recovery) {
            roster.members().for_each(|member| peers.missed_nodes.lock().record_presence(member, &restored_slots));
        }
        for silent in roster.silent_nodes() {
            peers.missed_nodes.lock().record_silence(silent, &restored_slots, missed, node.clock.now());
            if !restored_slots.is_empty() && !self.recovery.is_node_gone(silent) {
                peers.expect_late_node();
            }
        }
    }

    /// Digests can survive until a later master or round, so they begin with the epoch and the number of their own round.
    fn digests_tag(&self) -> String {
        let round = self.participant.round();
        format!("numbers {} {} ", round.epoch, round.number)
    }

    /// The field and the text of this node's `list`. `None` if it is empty, or no other node would read it.
    fn encode_own_digests(&self, list: DigestList) -> Option<(String, Vec<u8>)> {
        let digests: &[Digest] = self.restorer.own_digests(list);
        let has_readers = self.participant.other_nodes().next().is_some()
            || self.recovery.node.membership.roster().has_lease_keepers();
        (has_readers && !digests.is_empty()).then(|| {
            (
                digests_field(list, &self.recovery.peers.own_name()),
                [self.digests_tag().as_bytes(), &encode_digests(digests)].concat(),
            )
        })
    }

    /// The other nodes' `list`, encoded.
    async fn read_digests(&mut self, list: DigestList) -> Result<Vec<u8>, StoreError> {
        let tag = self.digests_tag();
        let mut digests = Vec::new();
        for node in self.participant.other_nodes() {
            let posted = self.connections.for_roster().read_digests(&digests_field(list, node)).await?;
            digests.extend_from_slice(posted.strip_prefix(tag.as_bytes()).unwrap_or_default());
        }
        Ok(digests)
    }
}

fn digests_field(list: DigestList, node: &str) -> String {
    match list {
        DigestList::Records => node.to_owned(),
        DigestList::UnclaimedLocks => format!("locks {node}"),
    }
}

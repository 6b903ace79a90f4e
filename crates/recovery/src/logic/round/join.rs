//! Builds the roster update with which a node joins a round, or starts one.

use super::{DigestList, Effect, LocalNode, Participant, Preparation, RecordSelection, RoundTarget, State};
use crate::logic::{Phase, RosterEdit, Round};

impl Participant {
    pub(super) fn join(&mut self, preparation: Preparation, node: &impl LocalNode) -> Effect {
        let Preparation { restores, is_incomplete, excluded, missed_rounds } = preparation;
        let peers = node.lease_keepers();
        self.stopped_nodes = node.stopped_nodes();
        self.has_started_round = self.target.needs_new_round(&self.roster, &self.name, &peers, restores);
        let mut edits = Vec::new();
        // A new round is late if the listed one is complete, so the update must fail if that round has been completed since the read.
        let is_listed = self.roster.round().is_some_and(|round| round.epoch == self.round_name());
        if !(is_listed && self.roster.phase_of(&self.name) == Some(Phase::Expected)) {
            edits.extend(self.roster.require_incomplete());
        }
        let (round, round_edits) = match self.roster.round().filter(|_| !self.has_started_round) {
            Some(round) => (round, vec![self.roster.require_round()]),
            None => self.start_round(&peers, node),
        };
        edits.extend(round_edits);
        if self.has_started_round || !self.roster.is_complete() {
            edits.extend(self.roster.add_peers(&peers));
        }
        edits.extend(self.remove_departed_nodes(&peers));
        edits.extend(missed_rounds.iter().map(|(late_node, missed)| self.roster.set_missed_round(late_node, *missed)));
        (self.record.round, self.record.is_incomplete) = (round.number, is_incomplete);
        (self.round, self.excluded) = (round, excluded);
        edits.extend(self.next_record(if restores { Phase::Published } else { Phase::Done }, node));
        self.await_result(State::Joining, Effect::Update { pause_ms: 0, edits, digests: Some(DigestList::Records) })
    }

    fn round_name(&self) -> &str {
        match (&self.target, &self.selection) {
            (RoundTarget::NewEpoch(epoch) | RoundTarget::OpenEpoch(epoch), _) => &epoch.name,
            (RoundTarget::Slots(_), RecordSelection::Slots(scope)) => &scope.masters,
            (RoundTarget::Slots(_), selection) => unreachable!("a round for slots cannot select {selection:?}"),
        }
    }

    fn start_round(&self, peers: &[String], node: &impl LocalNode) -> (Round, Vec<RosterEdit>) {
        let fences = node.fences();
        let (starts_over, first_fence) = match &self.target {
            RoundTarget::NewEpoch(epoch) | RoundTarget::OpenEpoch(epoch) => {
                // A node that has just started can learn of a failover only from the roster.
                let follows_other_epoch = self.roster.round().is_some() && !epoch.is_listed(&self.roster);
                (
                    epoch.has_returned(&self.roster),
                    if follows_other_epoch || epoch.has_failed_over { fences.floor } else { 0 },
                )
            }
            RoundTarget::Slots(_) => (true, fences.floor),
        };
        let (round, mut edits) = self.roster.start_round(
            (self.round_name(), starts_over),
            peers,
            (first_fence, fences.offset_us),
            fences.min_trusted,
            fences.upstream_now_us / 1_000_000,
        );
        if let RecordSelection::Slots(scope) = &self.selection {
            edits.extend(self.roster.set_scope(scope));
        }
        (round, edits)
    }

    fn remove_departed_nodes(&self, peers: &[String]) -> Vec<RosterEdit> {
        let mut edits = self.remove_stopped_nodes();
        edits.extend(self.roster.evict_oldest_node());
        // Removing a count that its node still updates would fail the whole update, so only the counts of departed nodes are removed.
        edits.extend(self.roster.remove_lease_counts(|other| {
            other != self.name && self.roster.phase_of(other).is_none() && !peers.iter().any(|peer| peer == other)
        }));
        edits
    }
}

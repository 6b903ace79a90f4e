//! Defines what a round recovers, and decides how a node joins the round that it finds in the roster.

use lockgate_core::recovery::SlotScope;

use crate::logic::{Phase, Roster};

/// An epoch as its roster described it when this node opened it.
#[derive(Debug, Clone)]
pub struct OpenedEpoch {
    pub name: String,
    pub first_fence: u64,
    pub first_round_at_s: Option<u64>,
}

/// What a node knows about a master's epoch before it joins a round there.
#[derive(Debug, Clone, Default)]
pub struct EpochFacts {
    pub name: String,
    /// This node has known an earlier epoch.
    pub has_failed_over: bool,
    /// Outside a cluster, the last epoch that this node has opened.
    pub last_opened: Option<OpenedEpoch>,
    /// The first fence of the listed round, if this node's first read of the roster showed it as done already. The node has then been on
    /// this master before.
    pub earlier_round: Option<u64>,
}

#[derive(Debug, Clone)]
pub enum RoundTarget {
    /// An epoch that this node has yet to open.
    NewEpoch(EpochFacts),
    /// An epoch that is open here. The node lists itself, and gives a late node its digests.
    OpenEpoch(EpochFacts),
    /// The round for slots that is under way on their master, or else one for these slots.
    Slots(Option<SlotScope>),
}

/// The records on which a node publishes digests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordSelection {
    /// Those above the master's counters.
    AboveCounters,
    /// All records, because this node is late, and the other nodes have raised the counters.
    Late,
    /// All records, because another node is late and needs the digests.
    ForLateNode,
    Nothing,
    Slots(SlotScope),
}

/// How a node that has read the roster goes on.
pub(super) enum JoinDecision {
    Join(RecordSelection),
    /// The node is listed as done, and waits for the round to complete, marking nodes as silent. After a flush no other node may be doing
    /// that, and the next node that starts would have to.
    Watch,
    /// Other nodes recover this open epoch from the start.
    Outdated,
    /// There is no round, and no need for one.
    Idle,
}

impl EpochFacts {
    pub(super) fn is_listed(&self, roster: &Roster) -> bool {
        roster.round().is_some_and(|round| round.epoch == self.name)
    }

    /// Whether this node has been on another master since the listed round, as when a DNS name moves to another server and back.
    pub(super) fn has_returned(&self, roster: &Roster) -> bool {
        let Some((listed, last)) = roster.round().zip(self.last_opened.as_ref()) else { return false };
        // A later epoch has lower fences too, if it was opened by nodes that knew of no earlier one.
        let is_listed_later =
            roster.first_round_at_s().zip(last.first_round_at_s).is_some_and(|(listed_s, last_s)| listed_s > last_s);
        let has_opened_later_epoch =
            last.name != self.name && listed.first_fence < last.first_fence && !is_listed_later;
        let was_done_before = self.earlier_round == Some(listed.first_fence);
        self.is_listed(roster) && roster.has_been_completed() && (has_opened_later_epoch || was_done_before)
    }

    /// Whether other nodes recover this master as if no node had opened it. Either they [have returned](Self::has_returned) to this master,
    /// or a flush has deleted the round before they saw it complete.
    fn is_recovered_again(&self, roster: &Roster) -> bool {
        let Some((listed, last)) = roster.round().zip(self.last_opened.as_ref()) else { return false };
        let is_recovery = listed.first_fence > last.first_fence || roster.has_restoring_node();
        self.is_listed(roster) && !roster.has_been_completed() && is_recovery
    }
}

/// The slots of the round that `me` can still join.
fn joinable_scope(roster: &Roster, me: &str) -> Option<SlotScope> {
    roster.scope().filter(|_| !roster.is_complete() && roster.phase_of(me).is_none_or(|own| own == Phase::Expected))
}

impl RoundTarget {
    pub(super) fn decide_join(&self, roster: &Roster, me: &str) -> JoinDecision {
        match self {
            RoundTarget::NewEpoch(epoch) => {
                let is_late = epoch.is_listed(roster) && !epoch.has_returned(roster) && roster.has_been_completed();
                JoinDecision::Join(if is_late { RecordSelection::Late } else { RecordSelection::AboveCounters })
            }
            RoundTarget::OpenEpoch(epoch) if !epoch.is_listed(roster) => JoinDecision::Join(RecordSelection::Nothing),
            RoundTarget::OpenEpoch(_) if roster.phase_of(me) == Some(Phase::Done) => JoinDecision::Watch,
            RoundTarget::OpenEpoch(epoch) if epoch.is_recovered_again(roster) => JoinDecision::Outdated,
            RoundTarget::OpenEpoch(_) if roster.round_state().is_late && !roster.is_complete() => {
                JoinDecision::Join(RecordSelection::ForLateNode)
            }
            RoundTarget::OpenEpoch(_) => JoinDecision::Join(RecordSelection::Nothing),
            RoundTarget::Slots(wanted) => {
                let scope = joinable_scope(roster, me).or_else(|| wanted.clone());
                scope.map_or(JoinDecision::Idle, |scope| JoinDecision::Join(RecordSelection::Slots(scope)))
            }
        }
    }

    /// Whether a node that is about to join has to start a round. One that `restores` needs every other node's digests.
    pub(super) fn needs_new_round(&self, roster: &Roster, me: &str, peers: &[String], restores: bool) -> bool {
        match self {
            RoundTarget::NewEpoch(epoch) => {
                let can_join = roster.phase_of(me) == Some(Phase::Expected) && !roster.may_lack_digests();
                // A round that is older than a peer cannot show whether that peer is missing.
                let lacks_peer = roster.is_complete() && peers.iter().any(|peer| roster.phase_of(peer).is_none());
                let needs_peers = restores || (epoch.has_failed_over && lacks_peer);
                !epoch.is_listed(roster) || epoch.has_returned(roster) || (needs_peers && !can_join)
            }
            RoundTarget::OpenEpoch(epoch) => !epoch.is_listed(roster),
            // A node that is not listed has granted nothing that the others know of, unless it restores.
            RoundTarget::Slots(_) => {
                joinable_scope(roster, me).is_none() || (restores && roster.phase_of(me).is_none())
            }
        }
    }
}

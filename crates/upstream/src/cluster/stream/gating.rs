//! Sends a command on a lock only to a master whose epoch is open, and for which its slot is open.

use std::rc::Rc;
use std::sync::Arc;

use super::queue::SubrequestId;
use super::retry::REDIRECT_TIMEOUT;
use super::retry_schedule::RetryMode;
use super::{ClusterStream, StreamState};
use crate::cluster::move_probe::MoveProbe;
use crate::cluster::nodes::ClusterNode;
use crate::cluster::slot::Slot;
use crate::epoch::{Epoch, SlotState};
use crate::link::ReplyLoss;
use crate::links::MASTER_CHANGED_MESSAGE;

/// What becomes of a request that is about to be sent.
pub(super) enum GateDecision {
    Send,
    /// The request goes only to the server of this epoch. In a moving slot, it goes directly behind the probe.
    SendIn(Arc<Epoch>, Option<MoveProbe>),
    /// The request is not sent now: a retry is scheduled, or the request has failed.
    Held,
}

impl ClusterStream {
    pub(super) fn apply_gate(
        self: &Rc<Self>,
        state: &mut StreamState,
        part_id: SubrequestId,
        (slot, node): (Slot, &Rc<ClusterNode>),
        is_asking: bool,
    ) -> GateDecision {
        // `INFO` and the like read no key. Their slot only selects a master.
        if state.queue.is_reply_optional(part_id) {
            return GateDecision::Send;
        }
        let batch = state.queue.batch_of(part_id.command_seq);
        let gated = batch.filter(|batch| batch.epochs_left.is_some() || batch.awaits_recovery);
        let Some((gate, epochs_left)) =
            self.cluster.context.epoch_gate.as_ref().zip(gated.map(|batch| batch.epochs_left))
        else {
            return GateDecision::Send;
        };
        // A master that imports its first slot has no locks to recover.
        let epoch = gate.open_epoch_at(&node.address);
        let is_open = epoch.is_some() || (is_asking && !self.cluster.slot_map().has_master(&node.address));
        // After a failover a lock script has to be encoded again, with the new master's fence floor.
        let is_outdated = epochs_left.is_some_and(|count| count != gate.left_count());
        if is_open && !is_outdated {
            match (self.cluster.state.slots.state_of(slot), epoch) {
                (SlotState::Moving, _) if is_asking && self.is_known_importer(state, slot, node) => {
                    return GateDecision::Send;
                }
                // A redirect is a change of the slot, also if no poll has shown it yet.
                _ if is_asking || !self.cluster.is_mapped_to(slot, node) => {}
                (SlotState::Open, Some(epoch)) => return GateDecision::SendIn(epoch, None),
                (SlotState::Moving, Some(epoch)) => {
                    let state = self.cluster.state.clone();
                    return GateDecision::SendIn(epoch, Some(MoveProbe { state, slot, owner: node.address.clone() }));
                }
                _ => {}
            }
        }
        // A node that counts as down can still have a link that works.
        if let Some(why) = node.links.reachability.unavailable_reason() {
            self.on_request_lost(&mut state.queue, &mut state.retries, part_id, ReplyLoss::NotSent(why));
            return GateDecision::Held;
        }
        if !is_open {
            gate.request_opening();
        }
        if is_outdated || !state.retries.add(&state.queue, part_id, RetryMode::Later, REDIRECT_TIMEOUT) {
            self.fail_subrequest(&mut state.queue, part_id, ReplyLoss::NotSent(MASTER_CHANGED_MESSAGE.into()));
        }
        GateDecision::Held
    }

    /// Whether the link to `node` leads to the same run of the importer for which `slot` is open. If it leads to another run, requests a
    /// poll.
    fn is_known_importer(self: &Rc<Self>, state: &mut StreamState, slot: Slot, node: &Rc<ClusterNode>) -> bool {
        let at = self.pipeline_for_node(state, node.clone());
        let link = state.pipelines[at].ensure_link(self.dedicated_links.as_ref());
        let Some(link) = link.ok().filter(|link| link.is_open()) else { return false };
        let is_known = self.cluster.state.slots.read(|table| {
            let importer = table.importer(slot.number()).filter(|importer| importer.address == node.address);
            let identity = importer.and_then(|importer| table.identity_of(&importer.id));
            identity
                .is_some_and(|known| link.server_run_id.borrow().as_deref().is_none_or(|id| known.may_have_run_id(id)))
        });
        if !is_known {
            self.cluster.state.request_refresh();
        }
        is_known
    }
}

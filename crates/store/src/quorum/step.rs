//! One lock transition as the masters receive it: the arguments and the reply of `lua/ballot.lua`. No I/O.

use super::votes::{MasterResponse, TargetState, Vote, Votes};
use crate::lease::Lease;
use crate::reply::Reply::{self, Integer, Text};
use crate::scripted::ArgBuffer;
use crate::transition::HeldLock;
use lockgate_core::domain::Fence;
use lockgate_upstream::call::CallError;

/// Indices of the two arguments that differ per master: the run ID and the remaining restart guard.
pub const RUN_ID_ARG_INDEX: usize = 7;
pub const GUARD_LEFT_ARG_INDEX: usize = 12;

/// The hold that a step ends.
#[derive(Debug, Clone, Copy)]
pub enum StepTarget<'a> {
    /// None: the step only takes a free key.
    FreeKey,
    /// The hold of a given owner, or of any owner.
    Hold(HoldSelector<'a>),
    /// The hold with exactly this value.
    Value(&'a [u8]),
    /// The hold with exactly this value, whose fence was too low. The new fence is above every fence that a majority knew.
    LowFence(&'a [u8]),
}

/// Selects the hold that a release ends.
#[derive(Debug, Clone, Copy)]
pub struct HoldSelector<'a> {
    /// `None` matches any owner.
    pub owner: Option<&'a [u8]>,
    /// `None` if the release names no fence.
    pub fence: Option<Fence>,
    /// This node's name and the highest fence it knows. A master that receives the release late keeps any grant that the node has made
    /// since.
    pub sender: (&'a str, u64),
}

/// One lock transition, as it is sent to every master.
#[derive(Debug, Clone, Copy)]
pub struct Step<'a> {
    pub target: StepTarget<'a>,
    pub is_rule_key: bool,
    /// The full value to write, its lease, and its new fence (0 for none).
    pub new_value: Option<(&'a [u8], Lease, Fence)>,
    /// Whether the hold to end must exist. If so, a free key is not a vote for the new value.
    pub replaces: bool,
}

impl<'a> Step<'a> {
    /// Creates a step that ends a hold and writes nothing.
    pub fn without_write(target: StepTarget<'a>, is_rule_key: bool) -> Step<'a> {
        Step { target, is_rule_key, new_value: None, replaces: false }
    }

    pub fn delete(value: &'a [u8]) -> Step<'a> {
        Step::without_write(StepTarget::Value(value), true)
    }

    /// Creates a step that writes `value`, without a new fence, where the key is free.
    pub fn copy(value: &'a [u8], lease: Lease) -> Step<'a> {
        Step { new_value: Some((value, lease, Fence(0))), ..Step::without_write(StepTarget::FreeKey, true) }
    }

    /// Creates a step that puts `previous` back in the place of `current`.
    pub fn restore(current: &'a [u8], previous: &'a [u8], lease: Lease) -> Step<'a> {
        Step { target: StepTarget::Value(current), replaces: true, ..Step::copy(previous, lease) }
    }

    /// Whether further votes can no longer change the step's result.
    pub fn is_decided(&self, votes: &Votes) -> bool {
        let is_free = votes.has_majority_in(TargetState::Free);
        let is_done = match (self.new_value, self.replaces) {
            (None, _) => votes.has_majority_in(TargetState::Matched) || is_free,
            (Some(_), true) => votes.has_replace_majority() || is_free,
            (Some(_), false) => votes.has_write_majority(),
        };
        is_done || votes.has_majority_holder()
    }

    /// Encodes the arguments. Those that differ per master are left empty.
    pub fn encode(&self, restart_guard_ms: u64) -> ArgBuffer {
        let (kind, target, fence, (node, known_fence)) = match self.target {
            StepTarget::FreeKey => ("", &b""[..], None, ("", 0)),
            StepTarget::Hold(HoldSelector { owner: Some(owner), fence, sender }) => ("owner", owner, fence, sender),
            StepTarget::Hold(HoldSelector { owner: None, fence, sender }) => ("anybody", &b""[..], fence, sender),
            StepTarget::Value(value) | StepTarget::LowFence(value) => ("value", value, None, ("", 0)),
        };
        let mut args = ArgBuffer::new();
        args.push_arg(kind.as_bytes());
        args.push_arg(target);
        args.append_optional(fence.map(|fence| fence.0)).end_arg();
        args.append_flag(self.is_rule_key).end_arg();
        if let Some((value, lease, fence)) = self.new_value {
            args.push_arg(value);
            args.append_lease(lease).end_arg();
            args.append_number(fence.0).end_arg();
        } else {
            ["", "", "0"].iter().for_each(|arg| args.push_arg(arg.as_bytes()));
        }
        args.end_arg();
        args.append_number(restart_guard_ms).end_arg();
        args.push_arg(node.as_bytes());
        args.append_number(known_fence).end_arg();
        args.append_flag(matches!(self.target, StepTarget::LowFence(_))).end_arg();
        args.end_arg();
        args.append_flag(self.replaces).end_arg();
        args
    }
}

pub fn parse_ballot_reply(response: Result<Vec<u8>, CallError>) -> MasterResponse {
    MasterResponse::parse(response, |reply: &Reply| {
        let [Integer(code), Text(value), Integer(pttl), rest @ ..] = reply.elements().ok()? else { return None };
        let [Integer(is_written), Integer(max_fence), Integer(guard_left_ms), Text(run)] = rest else { return None };
        Some(Vote {
            target_state: TargetState::from_code(*code),
            previous: (*pttl != -2).then(|| HeldLock::new(value, *pttl)),
            is_written: *is_written == 1,
            max_fence: u64::try_from(*max_fence).unwrap_or(0),
            guard_left_ms: u64::try_from(*guard_left_ms).unwrap_or(0),
            new_run_id: (!run.is_empty()).then(|| String::from_utf8_lossy(run).into()),
        })
    })
}

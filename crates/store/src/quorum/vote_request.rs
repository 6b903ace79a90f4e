//! Encodes the request on which each quorum master votes, and parses the vote: the arguments and reply of `lua/ballot.lua`. No I/O.

use super::turns::{Turn, Turns};
use super::votes::{HoldState, MasterResponse, Rival, Vote, Votes};
use crate::companion;
use crate::group::comparable;
use crate::group::join_options;
use crate::lease::Lease;
use crate::reply::RawReply;
use crate::reply::Reply::{self, Integer, Text};
use crate::script::ScriptArgs;
use crate::transition::HeldLock;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::locks::rank::WaiterRank;
use lockgate_core::value::mode_of;

/// The existing hold that a vote request removes or replaces.
#[derive(Clone, Copy)]
pub enum TargetHold<'a> {
    /// No hold is removed: the request writes only if the key is free.
    FreeKey,
    /// The hold of a given owner, or of any owner.
    Hold(HoldSelector<'a>),
    /// The hold with exactly this value.
    Value(&'a [u8]),
    /// The hold with exactly this value, whose fence was too low. The request replaces the fence with one above all that a majority knew.
    LowFence(&'a [u8]),
}

/// Selects the hold that a release ends.
#[derive(Clone, Copy)]
pub struct HoldSelector<'a> {
    /// `None` matches any owner.
    pub owner: Option<&'a [u8]>,
    /// The fence that the hold must have; `None` if the release names no fence.
    pub fence: Option<Fence>,
    /// The releasing node's name and the highest fence that it knows. With these, a master that receives the release late can keep a newer
    /// grant by the same node.
    pub sender_and_max_fence: (&'a str, u64),
}

/// One lock operation on which every master votes: it can remove an existing hold, write a new value, or both.
#[derive(Clone, Copy)]
pub struct VoteRequest<'a> {
    pub target_hold: TargetHold<'a>,
    pub is_rule_key: bool,
    /// The full value to write, its lease, and its new fence (0 for none).
    pub new_value: Option<(&'a [u8], Lease, Fence)>,
    /// Whether the targeted hold must exist. If so, a master on which the key is free does not vote for the new value.
    pub requires_existing_hold: bool,
    /// `None` if the request neither yields to other nodes nor changes this node's registration.
    pub turn: Option<Turn>,
}

impl<'a> VoteRequest<'a> {
    /// Creates a request that removes the `target` hold and writes nothing.
    pub fn without_write(target_hold: TargetHold<'a>, is_rule_key: bool) -> VoteRequest<'a> {
        VoteRequest { target_hold, is_rule_key, new_value: None, requires_existing_hold: false, turn: None }
    }

    pub fn delete_value(value: &'a [u8]) -> VoteRequest<'a> {
        VoteRequest::without_write(TargetHold::Value(value), true)
    }

    /// Creates a request whose write replaces the value `current`, and nothing else.
    pub fn replace_value(current: &'a [u8]) -> VoteRequest<'a> {
        VoteRequest { requires_existing_hold: true, ..VoteRequest::delete_value(current) }
    }

    /// Creates a request that writes `value`, without a new fence, on the masters where the key is free.
    pub fn write_if_free(value: &'a [u8], lease: Lease) -> VoteRequest<'a> {
        VoteRequest {
            new_value: Some((value, lease, Fence(0))),
            ..VoteRequest::without_write(TargetHold::FreeKey, true)
        }
    }

    /// Creates a request that replaces the value `current` with `previous`.
    pub fn restore_value(current: &'a [u8], previous: &'a [u8], lease: Lease) -> VoteRequest<'a> {
        VoteRequest {
            target_hold: TargetHold::Value(current),
            requires_existing_hold: true,
            ..VoteRequest::write_if_free(previous, lease)
        }
    }

    /// Whether further votes can no longer change the result of this request.
    pub fn is_decided(&self, votes: &Votes) -> bool {
        let is_free = votes.has_majority_in_state(HoldState::Free);
        let is_done = match (self.new_value, self.requires_existing_hold) {
            (None, _) => votes.has_majority_in_state(HoldState::Matched) || is_free,
            (Some(_), true) => votes.has_majority_replaced_value() || is_free,
            (Some(_), false) => votes.has_write_majority() || votes.count(Vote::has_yielded) >= votes.majority_size(),
        };
        is_done || votes.has_majority_holder()
    }

    /// Whether the votes of a majority give a result other than an error, although further votes could change it.
    pub fn can_conclude(&self, votes: &Votes) -> bool {
        let is_contended = || votes.most_common_hold().is_some() || votes.count(Vote::has_yielded) > 0;
        self.new_value.is_none() || (!self.requires_existing_hold && is_contended())
    }

    /// The hold key that the request is about and the room that its hold needs, or `None` if it needs no group arguments.
    pub fn group_subject(&self, key: &LockKey, may_have_group: bool) -> Option<(LockKey, Vec<u8>)> {
        match (self.shared_value(), self.target_hold) {
            (Some(value), _) => Some((key.for_value(value).into_owned(), join_options(mode_of(value)))),
            (None, _) if !may_have_group => None,
            (None, TargetHold::Hold(HoldSelector { owner: Some(owner), .. })) => {
                Some((key.for_holder(owner), Vec::new()))
            }
            (None, _) => Some((key.clone(), Vec::new())),
        }
    }

    /// The value of a shared hold that the request ends, or else writes.
    fn shared_value(&self) -> Option<&'a [u8]> {
        let target = if let TargetHold::Value(value) = self.target_hold { Some(value) } else { None };
        target.into_iter().chain(self.new_value.map(|(value, ..)| value)).find(|value| !mode_of(value).is_exclusive())
    }

    pub fn encode(&self, key: &LockKey, restart_guard_ms: u64, (me, turns): (&str, &Turns)) -> EncodedVoteRequest {
        let (kind, target, fence, (node, known_fence)) = match self.target_hold {
            TargetHold::FreeKey => ("", &b""[..], None, ("", 0)),
            TargetHold::Hold(HoldSelector { owner: Some(owner), fence, sender_and_max_fence }) => {
                ("owner", owner, fence, sender_and_max_fence)
            }
            TargetHold::Hold(HoldSelector { owner: None, fence, sender_and_max_fence }) => {
                ("anybody", &b""[..], fence, sender_and_max_fence)
            }
            TargetHold::Value(value) | TargetHold::LowFence(value) => ("value", value, None, ("", 0)),
        };
        let hold = self.group_subject(key, false).map(|(hold, _)| hold);
        let counter = companion::quorum_fence_counter_key(key);
        let low_fence = companion::low_fence_marker_key(hold.as_ref().unwrap_or(key));
        let turn_key = self.turn.map(|_| companion::turn_key(key)).unwrap_or_default();
        let keys: [&[u8]; 5] = [&key.name, &counter, companion::RESTART_RECORD_KEY, &low_fence, &turn_key];
        let mut args = ScriptArgs::new(&keys[..4 + usize::from(self.turn.is_some())], &[]);
        args.push(kind.as_bytes()).push(target).push_optional(fence.map(|fence| fence.0)).push_flag(self.is_rule_key);
        match self.new_value {
            Some((value, lease, fence)) => args.push(value).push_with(|out| lease.write(out)).push_number(fence.0),
            None => args.push_all(&[b"", b"", b"0"]),
        };
        let run_id_arg_offset = args.next_arg_offset();
        args.push_number(restart_guard_ms).push(node.as_bytes()).push_number(known_fence);
        args.push_flag(matches!(self.target_hold, TargetHold::LowFence(_)));
        let restart_guard_arg_offset = args.next_arg_offset();
        args.push_flag(self.requires_existing_hold);
        if let Some(Turn { rank, next_if_written, next_otherwise }) = self.turn {
            let [written, otherwise] =
                [next_if_written, next_otherwise].map(|next| next.filter(|_| turns.may_register()));
            args.push(me.as_bytes());
            for rank in [rank, written, otherwise] {
                args.push(rank.as_ref().map(WaiterRank::encode).unwrap_or_default().as_bytes());
            }
            args.push_number(turns.clock.now_us());
        }
        EncodedVoteRequest { args, run_id_arg_offset, restart_guard_arg_offset }
    }
}

/// The script arguments that are the same for all masters, and the byte offsets at which the two per-master arguments are inserted.
pub struct EncodedVoteRequest {
    args: ScriptArgs,
    run_id_arg_offset: usize,
    restart_guard_arg_offset: usize,
}

impl EncodedVoteRequest {
    pub fn args_for_master(&self, run_id: &[u8], guard_left_ms: u64) -> ScriptArgs {
        let mut digits = itoa::Buffer::new();
        let guard_left = digits.format(guard_left_ms).as_bytes();
        self.args.with_inserted_args(&[(self.run_id_arg_offset, run_id), (self.restart_guard_arg_offset, guard_left)])
    }
}

pub fn parse_vote_reply(response: RawReply) -> MasterResponse {
    MasterResponse::parse(response, |reply: &Reply| {
        let [Integer(code), Text(value), Integer(pttl), rest @ ..] = reply.as_array().ok()? else { return None };
        let [Integer(is_written), Integer(max_fence), Integer(guard_left_ms), Text(run), rival @ ..] = rest else {
            return None;
        };
        let rival = match rival {
            [] => None,
            [Text(node), Text(clock), Integer(goes_first)] => Some(Rival {
                node: String::from_utf8_lossy(node).into(),
                clock_us: String::from_utf8_lossy(clock).parse().unwrap_or(0),
                goes_first: *goes_first == 1,
            }),
            _ => return None,
        };
        Some(Vote {
            hold_state: HoldState::from_script_code(*code),
            previous_hold: (*pttl != -2).then(|| comparable(HeldLock::new(value, *pttl))),
            wrote_value: *is_written == 1,
            max_fence: u64::try_from(*max_fence).unwrap_or(0),
            restart_guard_left_ms: u64::try_from(*guard_left_ms).unwrap_or(0),
            run_id_if_new_master: (!run.is_empty()).then(|| String::from_utf8_lossy(run).into()),
            rival,
        })
    })
}

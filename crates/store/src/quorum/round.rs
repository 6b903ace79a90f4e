//! Sends a vote request to all masters concurrently, and finishes as soon as enough of them have replied. Late replies are still processed,
//! and late writes that belong to no grant are undone.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::stream::StreamExt;
use tokio::sync::watch;

use super::client_keys::{KeyPlacementHistory, WriteOrder};
use super::fan_out::{ALL_MASTERS, InFlightCounters, MasterIndexAndReply, PendingReplies, QuorumMasters};
use super::key_guards::{KeyGuard, KeyMutexTable};
use super::restart_guard::RestartGuard;
use super::runs::{restart_guard_left_ms, run_id_or_placeholder};
use super::turns::Turns;
use super::unconfirmed::UnconfirmedWrites;
use super::vote_request::{VoteRequest, parse_vote_reply};
use super::votes::{HoldState, MasterResponse, ToVote, Vote, Votes};
use crate::companion::KeyLayout;
use crate::fences::FenceAllocator;
use crate::freezes::Freezes;
use crate::group::comparable;
use crate::group::{GroupArgs, KnownGroups, LockHolds};
use crate::reply::Reply;
use crate::script::{BALLOT, Script, ScriptArgs};
use crate::scripted::decode::parse_holder;
use crate::transition::HeldLock;
use lockgate_core::domain::LockKey;
use lockgate_core::group::ANY_SHARED_GROUP;
use lockgate_upstream::call::caller::LinkCaller;

/// The votes so far, and the requests that are still outstanding.
pub(crate) type VotesAndPendingReplies = (Votes, PendingReplies);

/// This node's state for the quorum, shared by all worker threads and upstream users.
pub struct Quorum {
    pub(super) node: Arc<str>,
    pub(super) fences: Arc<FenceAllocator>,
    pub(super) freezes: Arc<Freezes>,
    pub(crate) groups: Arc<KnownGroups>,
    pub key_mutexes: Arc<KeyMutexTable>,
    pub(crate) restart_guard: RestartGuard,
    pub(super) unconfirmed_writes: UnconfirmedWrites,
    pub(super) placement_history: KeyPlacementHistory,
    pub(super) write_order: Arc<WriteOrder>,
    pub(crate) turns: Turns,
    in_flight_counters: Arc<InFlightCounters>,
}

impl Quorum {
    pub fn new(node: Arc<str>, fences: Arc<FenceAllocator>, freezes: Arc<Freezes>) -> Quorum {
        let (key_mutexes, restart_guard, unconfirmed_writes, turns, in_flight_counters) = Default::default();
        Quorum {
            node,
            fences,
            freezes,
            groups: Arc::default(),
            key_mutexes,
            restart_guard,
            unconfirmed_writes,
            placement_history: KeyPlacementHistory::default(),
            write_order: Arc::default(),
            turns,
            in_flight_counters,
        }
    }

    #[cfg(feature = "testing")]
    pub fn has_seen_used_master(&self, db: lockgate_core::domain::Db) -> bool {
        self.restart_guard.used_run_ids.run_ids(db).iter().any(Option::is_some)
    }

    /// Lets a test call [`QuorumCaller::process_late_replies`].
    #[cfg(feature = "testing")]
    pub fn process_late_replies(
        self: &Arc<Self>,
        guard: &mut KeyGuard,
        masters: &[LinkCaller],
        pending: PendingReplies,
        value: &[u8],
    ) {
        QuorumCaller::new(self, masters).process_late_replies(guard, pending, value);
    }
}

/// Sends lock operations to the masters of a quorum as one upstream user.
#[derive(Clone)]
pub(crate) struct QuorumCaller {
    pub shared: Arc<Quorum>,
    pub masters: QuorumMasters,
}

impl QuorumCaller {
    pub fn new(shared: &Arc<Quorum>, masters: &[LinkCaller]) -> QuorumCaller {
        let callers = masters.into();
        QuorumCaller {
            shared: shared.clone(),
            masters: QuorumMasters { callers, in_flight_counters: shared.in_flight_counters.clone() },
        }
    }

    /// Runs an ordinary lock script on all masters, and counts the replies as votes until `is_decided` is true. The script must return a
    /// result code or the lock's holder.
    pub async fn run_script(
        &self,
        script: &'static Script,
        args: ScriptArgs,
        is_decided: fn(&Votes) -> bool,
    ) -> VotesAndPendingReplies {
        self.run_script_with(script, args, reply_to_vote, is_decided).await
    }

    /// Like [`Self::run_script`], for a script whose replies `to_vote` understands.
    pub async fn run_script_with(
        &self,
        script: &'static Script,
        args: ScriptArgs,
        to_vote: ToVote,
        is_decided: fn(&Votes) -> bool,
    ) -> VotesAndPendingReplies {
        let run = async move |_, master: LinkCaller, _| script.run_with_encoded_args(&master, &args).await;
        // Wait for the connection in the same way as vote requests do, so that scripts and vote requests reach a master in order.
        let mut pending = self.masters.send_with_run_id(ALL_MASTERS, run);
        let mut votes = Votes::new(self.masters.count(), ALL_MASTERS);
        let record = |votes: &mut Votes, (index, reply): MasterIndexAndReply| {
            votes.0[index] = Some(MasterResponse::parse(reply, to_vote))
        };
        // A lease that one master has set may depend on the last master's reply.
        let can_conclude = |votes: &Votes| votes.count_in_state(HoldState::Matched) == 0;
        self.masters.collect_votes((&mut votes, &mut pending), record, is_decided, can_conclude).await;
        (votes, pending)
    }

    /// Sends a vote request for `key` to each master in `targets`.
    pub fn send_vote_request(&self, targets: &[usize], key: &LockKey, step: VoteRequest<'_>) -> PendingReplies {
        let RestartGuard { duration_ms, used_run_ids } = &self.shared.restart_guard;
        let guard_ms = duration_ms.load(Ordering::Relaxed);
        let runs_in_use = used_run_ids.clone();
        let encoded = step.encode(key, guard_ms, (&self.shared.node, &self.shared.turns));
        let db = key.db;
        let writes = step.new_value.is_some();
        let node = self.shared.node.clone();
        let subject = step.group_subject(key, self.has_seen_group(key));
        self.masters.send_with_run_id(targets, async move |index, master, run| {
            let mut args = encoded.args_for_master(run_id_or_placeholder(&run), restart_guard_left_ms(guard_ms, &run));
            if let Some((key, options)) = &subject {
                GroupArgs { layout: KeyLayout::PerDatabase, node: &node, clock_estimate_us: None, key }
                    .append_to(&mut args, options);
            }
            let reply = BALLOT.run_with_encoded_args(&master, &args).await?;
            let is_in_use =
                || parse_vote_reply(Ok(reply.clone())).vote().is_some_and(|vote| vote.run_id_if_new_master.is_none());
            if writes && !runs_in_use.contains(db, index, &run) && is_in_use() {
                runs_in_use.record_and_mark_on_master(db, index, &master, &run);
            }
            Ok(reply)
        })
    }

    /// Sends a vote request, and collects the masters' votes until the result is certain.
    pub async fn run_vote(&self, targets: &[usize], key: &LockKey, step: VoteRequest<'_>) -> VotesAndPendingReplies {
        let mut pending = self.send_vote_request(targets, key, step);
        let mut votes = Votes::new(self.masters.count(), targets);
        let record =
            |votes: &mut Votes, (index, reply): MasterIndexAndReply| votes.0[index] = Some(parse_vote_reply(reply));
        let is_decided = |votes: &Votes| step.is_decided(votes);
        let can_conclude = |votes: &Votes| step.can_conclude(votes);
        self.masters.collect_votes((&mut votes, &mut pending), record, is_decided, can_conclude).await;
        self.note_groups(key, &votes);
        (votes, pending)
    }

    /// Processes outstanding replies in the background, and undoes late writes of `value` unless it is still the key's current value. While
    /// a majority has not replied, the next operation on the key waits, because late writes could overwrite that operation's result.
    pub fn process_late_replies(&self, guard: &mut KeyGuard, mut pending: PendingReplies, value: &[u8]) {
        let max_minority = (self.masters.count() - 1) / 2;
        if pending.is_empty() {
            return;
        }
        let (settled_tx, settled_rx) = watch::channel(pending.len() <= max_minority);
        if pending.len() > max_minority {
            guard.state().unsettled_requests.push(settled_rx);
        }
        let Some(state) = self.shared.key_mutexes.shared_key_state(&guard.key) else { return };
        let quorum = self.clone();
        let key = guard.key.clone();
        let value = value.to_vec();
        tokio::task::spawn_local(async move {
            let mut written = Vec::new();
            let mut late = Votes::new(quorum.masters.count(), ALL_MASTERS);
            while let Some((index, response)) = pending.next().await {
                late.0[index] = Some(parse_vote_reply(response));
                if late.vote_of_master(index).is_some_and(|vote| vote.wrote_value) {
                    written.push(index);
                }
                if pending.len() > max_minority {
                    continue;
                }
                settled_tx.send_replace(true);
                for index in written.drain(..) {
                    let state = state.lock().await;
                    if state.last_written_value.as_deref() != Some(&*value) {
                        quorum.undo_write(&[index], &key, &value).await;
                    }
                }
            }
            drop(state);
            quorum.shared.key_mutexes.remove_if_idle(&key);
            if late.new_master_run_ids().iter().any(Option::is_some) {
                quorum.shared.restart_guard.initialize_new_masters(&quorum.masters, key.db, &mut late).await;
            }
        });
    }

    /// Remembers the `value` of a failed write, which some masters may have stored without replying, and deletes it in the background.
    pub fn track_unconfirmed_write(&self, key: &LockKey, value: Arc<[u8]>, lease_ms: Option<u64>) {
        self.shared.unconfirmed_writes.insert(key, value.clone(), lease_ms);
        let quorum = self.clone();
        let key = key.clone();
        tokio::task::spawn_local(async move { quorum.undo_write(ALL_MASTERS, &key, &value).await });
    }

    /// Deletes the values that this node's failed writes may have left in `key`. The next operation would otherwise mistake such a value
    /// for a held lock, although its fence may be lower than fences that clients already have.
    pub async fn undo_unconfirmed_writes(&self, key: &LockKey) {
        for value in self.shared.unconfirmed_writes.values(key) {
            let (votes, _) = self.run_vote(ALL_MASTERS, key, VoteRequest::delete_value(&value)).await;
            if votes.count(|vote| vote.confirms_deletion(&value)) >= votes.majority_size() {
                self.shared.unconfirmed_writes.remove(key, &value);
            }
        }
    }

    /// Deletes `value` on each master in `targets`, and returns whether all of them confirmed. Stops waiting once a majority of the quorum
    /// has confirmed; the remaining targets still get the request, but count as unconfirmed.
    pub async fn undo_write(&self, targets: &[usize], key: &LockKey, value: &[u8]) -> bool {
        let (votes, _) = self.run_vote(targets, key, VoteRequest::delete_value(value)).await;
        votes.count(|vote| vote.confirms_deletion(value)) == targets.len().min(self.masters.count())
    }
}

/// Converts a master's reply to `lua/renew.lua`, whose number is the lease that is left and not a result code.
pub(super) fn renewal_to_vote(reply: &Reply) -> Option<Vote> {
    match reply {
        Reply::Integer(-1 | 1..) => Some(Vote::without_write(HoldState::Matched, None)),
        reply => reply_to_vote(reply),
    }
}

/// Converts a master's reply to an ordinary lock script into a vote.
pub(super) fn reply_to_vote(reply: &Reply) -> Option<Vote> {
    if matches!(reply.as_array(), Ok([Reply::Text(status), ..]) if status == b"group") {
        // The plain form of a script says nothing more about a group.
        let held = LockHolds::parse(reply)
            .ok()
            .filter(LockHolds::has_group)
            .map_or(Some(HeldLock::new(ANY_SHARED_GROUP, 0)), LockHolds::into_hold);
        return Some(Vote::without_write(if held.is_some() { HoldState::OtherHold } else { HoldState::Free }, held));
    }
    Some(match (reply, parse_holder(reply)) {
        (Reply::Integer(code), _) => Vote::without_write(HoldState::from_script_code(*code), None),
        (_, Ok(None)) => Vote::without_write(HoldState::Free, None),
        (_, Ok(held)) => Vote::without_write(HoldState::OtherHold, held.map(comparable)),
        (Reply::Array(_), Err(_)) => Vote::without_write(HoldState::Data, None),
        _ => return None,
    })
}

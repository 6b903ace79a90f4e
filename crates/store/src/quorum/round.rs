//! Sends a vote request to all masters concurrently, and finishes as soon as enough of them have replied. Late replies are still processed,
//! and late writes that belong to no grant are undone.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::stream::StreamExt;
use tokio::sync::watch;

use super::fan_out::{ALL_MASTERS, InFlightTokens, IndexedReply, Masters, PendingReplies, collect_until};
use super::key_guards::{KeyGuards, StepGuard};
use super::restart_guard::RestartGuard;
use super::runs::{guard_left_ms, run_id};
use super::step::{Step, parse_ballot_reply};
use super::undelivered::UndeliveredValues;
use super::votes::{MasterResponse, TargetState, Vote, Votes};
use crate::any_caller::AnyCaller;
use crate::fences::FenceAllocator;
use crate::reply::Reply;
use crate::script::{BALLOT, Script, ScriptArgs};
use crate::scripted::decode::parse_holder;
use lockgate_core::domain::LockKey;
use lockgate_upstream::call::Caller;

/// The votes so far, and the requests that are still outstanding.
pub(crate) type Tally = (Votes, PendingReplies);

/// This node's state for the quorum, shared by all worker threads and upstream users.
pub struct Quorum {
    pub(super) node: Arc<str>,
    pub(super) fences: Arc<FenceAllocator>,
    pub keys: Arc<KeyGuards>,
    pub(crate) restart_guard: RestartGuard,
    pub(super) undelivered: UndeliveredValues,
    tokens: Arc<InFlightTokens>,
}

impl Quorum {
    pub fn new(node: Arc<str>, fences: Arc<FenceAllocator>) -> Quorum {
        let (keys, restart_guard, undelivered, tokens) = Default::default();
        Quorum { node, fences, keys, restart_guard, undelivered, tokens }
    }

    #[cfg(feature = "testing")]
    pub fn has_seen_in_use(&self, db: lockgate_core::domain::Db) -> bool {
        self.restart_guard.runs_in_use.runs(db).iter().any(Option::is_some)
    }

    /// Lets a test call [`QuorumCaller::process_late_replies`].
    #[cfg(feature = "testing")]
    pub fn process_late_replies(
        self: &Arc<Self>,
        guard: &mut StepGuard,
        masters: &[impl Caller],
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
    pub masters: Masters,
}

impl QuorumCaller {
    pub fn new(shared: &Arc<Quorum>, masters: &[impl Caller]) -> QuorumCaller {
        let callers = masters.iter().cloned().map(AnyCaller::new).collect();
        QuorumCaller { shared: shared.clone(), masters: Masters { callers, tokens: shared.tokens.clone() } }
    }

    /// Runs an ordinary lock script on all masters, and counts the replies as votes until `is_decided` is true. The script must return a
    /// result code or the lock's holder.
    pub async fn run_script(&self, script: &'static Script, args: ScriptArgs, is_decided: fn(&Votes) -> bool) -> Tally {
        let run = async move |_, master: AnyCaller, _| script.run_encoded(&master, &args).await;
        // Wait for the connection in the same way as vote requests do, so that scripts and vote requests reach a master in order.
        let mut pending = self.masters.send_on_current_run(ALL_MASTERS, run);
        let mut votes = Votes::new(self.masters.count(), ALL_MASTERS);
        let record = |votes: &mut Votes, (index, reply): IndexedReply| {
            votes.0[index] = Some(MasterResponse::parse(reply, to_vote))
        };
        collect_until(&mut pending, &mut votes, record, is_decided).await;
        (votes, pending)
    }

    /// Sends a vote request for `key` to each master in `targets`.
    pub fn send_step(&self, targets: &[usize], key: &LockKey, step: Step<'_>) -> PendingReplies {
        let RestartGuard { guard_ms, runs_in_use } = &self.shared.restart_guard;
        let (guard_ms, runs_in_use) = (guard_ms.load(Ordering::Relaxed), runs_in_use.clone());
        let (encoded, db, writes) = (step.encode(key, guard_ms), key.db, step.new_value.is_some());
        self.masters.send_on_current_run(targets, async move |index, master, run| {
            let args = encoded.for_master(run_id(&run), guard_left_ms(guard_ms, &run));
            let reply = BALLOT.run_encoded(&master, &args).await?;
            let is_in_use =
                || parse_ballot_reply(Ok(reply.clone())).vote().is_some_and(|vote| vote.new_run_id.is_none());
            if writes && !runs_in_use.contains(db, index, &run) && is_in_use() {
                runs_in_use.publish(db, index, &master, &run);
            }
            Ok(reply)
        })
    }

    /// Sends a vote request, and collects the masters' votes until the result is certain.
    pub async fn run_ballot(&self, targets: &[usize], key: &LockKey, step: Step<'_>) -> Tally {
        let (mut pending, mut votes) = (self.send_step(targets, key, step), Votes::new(self.masters.count(), targets));
        let record = |votes: &mut Votes, (index, reply): IndexedReply| votes.0[index] = Some(parse_ballot_reply(reply));
        collect_until(&mut pending, &mut votes, record, |votes| step.is_decided(votes)).await;
        (votes, pending)
    }

    /// Processes outstanding replies in the background, and undoes late writes of `value` unless it is still the key's current value. While
    /// a majority has not replied, the next operation on the key waits, because late writes could overwrite that operation's result.
    pub fn process_late_replies(&self, guard: &mut StepGuard, mut pending: PendingReplies, value: &[u8]) {
        let max_minority = (self.masters.count() - 1) / 2;
        if pending.is_empty() {
            return;
        }
        let (settled_tx, settled_rx) = watch::channel(pending.len() <= max_minority);
        if pending.len() > max_minority {
            guard.state().pending_steps.push(settled_rx);
        }
        let Some(state) = self.shared.keys.share(&guard.key) else { return };
        let (quorum, key, value) = (self.clone(), guard.key.clone(), value.to_vec());
        tokio::task::spawn_local(async move {
            let mut written = Vec::new();
            let mut late = Votes::new(quorum.masters.count(), ALL_MASTERS);
            while let Some((index, response)) = pending.next().await {
                late.0[index] = Some(parse_ballot_reply(response));
                if late.vote(index).is_some_and(|vote| vote.is_written) {
                    written.push(index);
                }
                if pending.len() > max_minority {
                    continue;
                }
                settled_tx.send_replace(true);
                for index in written.drain(..) {
                    let state = state.lock().await;
                    if state.current_value.as_deref() != Some(&*value) {
                        quorum.undo_write(&[index], &key, &value).await;
                    }
                }
            }
            drop(state);
            quorum.shared.keys.remove_if_idle(&key);
            if late.new_run_ids().iter().any(Option::is_some) {
                quorum.shared.restart_guard.bootstrap(&quorum.masters, key.db, &mut late).await;
            }
        });
    }

    /// Remembers the `value` of a failed write, which some masters may have stored without replying, and deletes it in the background.
    pub fn track_undelivered(&self, key: &LockKey, value: Arc<[u8]>, lease_ms: Option<u64>) {
        self.shared.undelivered.insert(key, value.clone(), lease_ms);
        let (quorum, key) = (self.clone(), key.clone());
        tokio::task::spawn_local(async move { quorum.undo_write(ALL_MASTERS, &key, &value).await });
    }

    /// Deletes the values that this node's failed writes may have left in `key`. The next operation would otherwise mistake such a value
    /// for a held lock, although its fence may be lower than fences that clients already have.
    pub async fn undo_undelivered(&self, key: &LockKey) {
        for value in self.shared.undelivered.values(key) {
            let (votes, _) = self.run_ballot(ALL_MASTERS, key, Step::delete(&value)).await;
            if votes.count(|vote| vote.confirms_deletion(&value)) >= votes.majority() {
                self.shared.undelivered.remove(key, &value);
            }
        }
    }

    /// Deletes `value` on each master in `targets`, and returns whether all of them confirmed. Stops waiting once a majority of the quorum
    /// has confirmed; the remaining targets still get the request, but count as unconfirmed.
    pub async fn undo_write(&self, targets: &[usize], key: &LockKey, value: &[u8]) -> bool {
        let (votes, _) = self.run_ballot(targets, key, Step::delete(value)).await;
        votes.count(|vote| vote.confirms_deletion(value)) == targets.len().min(self.masters.count())
    }
}

/// Converts a master's reply to an ordinary lock script into a vote.
fn to_vote(reply: &Reply) -> Option<Vote> {
    Some(match (reply, parse_holder(reply)) {
        (Reply::Integer(code), _) => Vote::read_only(TargetState::from_code(*code), None),
        (_, Ok(None)) => Vote::read_only(TargetState::Free, None),
        (_, Ok(held)) => Vote::read_only(TargetState::OtherHold, held),
        (Reply::Array(_), Err(_)) => Vote::read_only(TargetState::Data, None),
        _ => return None,
    })
}

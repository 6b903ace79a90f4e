//! Sends a step to all masters concurrently, and finishes as soon as enough of them have replied. Late replies are still processed, and
//! late writes that belong to no grant are undone.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::stream::StreamExt;
use tokio::sync::watch;

use super::fan_out::{ALL_MASTERS, FanOut, PendingReplies, Targets, collect_until};
use super::key_guards::{KeyGuards, StepGuard};
use super::restart_guard::RestartGuard;
use super::runs::{RunsInUse, guard_left_ms, on_current_run, run_id};
use super::step::{GUARD_LEFT_ARG_INDEX, RUN_ID_ARG_INDEX, Step, parse_ballot_reply};
use super::undelivered::UndeliveredValues;
use super::votes::{MasterResponse, TargetState, Vote, Votes};
use crate::companion;
use crate::fences::FenceAllocator;
use crate::reply::Reply;
use crate::script::{BALLOT, Script};
use crate::scripted::parse_holder;
use lockgate_core::domain::LockKey;
use lockgate_upstream::call::Caller;

/// The votes so far, and the requests that are still outstanding.
pub type Tally = (Votes, PendingReplies);

/// Runs this node's steps on the masters of a quorum.
pub struct Quorum {
    pub(super) node: Arc<str>,
    pub(super) fences: Arc<FenceAllocator>,
    pub(super) fan_out: Arc<FanOut>,
    pub keys: Arc<KeyGuards>,
    pub(crate) restart_guard: RestartGuard,
    runs_in_use: Arc<RunsInUse>,
    undelivered: UndeliveredValues,
}

impl Quorum {
    pub fn new(node: Arc<str>, fences: Arc<FenceAllocator>) -> Quorum {
        let (fan_out, runs_in_use) = (Arc::<FanOut>::default(), Arc::<RunsInUse>::default());
        let restart_guard = RestartGuard::new(fan_out.clone(), runs_in_use.clone());
        let (keys, undelivered) = Default::default();
        Quorum { node, fences, fan_out, keys, restart_guard, runs_in_use, undelivered }
    }

    #[cfg(feature = "testing")]
    pub fn has_seen_in_use(&self, db: lockgate_core::domain::Db) -> bool {
        self.runs_in_use.runs(db).iter().any(Option::is_some)
    }

    /// Runs a single-master script, whose reply is a result code or the holder, on all masters until `is_decided` is true.
    pub async fn run_script(
        &self,
        masters: &[impl Caller],
        script: &'static Script,
        (keys, args): (&[&[u8]], &[&[u8]]),
        is_decided: fn(&Votes) -> bool,
    ) -> Tally {
        let owned = |parts: &[&[u8]]| -> Rc<[Vec<u8>]> { parts.iter().map(|part| part.to_vec()).collect() };
        let (keys, args) = (owned(keys), owned(args));
        let mut pending = self.fan_out.send((masters, ALL_MASTERS), move |_, master| {
            let (keys, args) = (keys.clone(), args.clone());
            // Wait for the link in the same way as a step, so that scripts and steps stay in order.
            on_current_run(master, move |master, _| async move {
                let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
                script.run(&master, &keys, &args).await
            })
        });
        let mut votes = Votes::new(masters.len(), ALL_MASTERS);
        let record = |votes: &mut Votes, (index, reply): (usize, _)| {
            votes.0[index] = Some(MasterResponse::parse(reply, to_vote))
        };
        collect_until(&mut pending, &mut votes, record, is_decided).await;
        (votes, pending)
    }

    /// Sends one step on `key` to each target master.
    pub fn send_step<C: Caller>(&self, to: Targets<'_, C>, key: &LockKey, step: Step<'_>) -> PendingReplies {
        let restart_guard_ms = self.restart_guard.ms();
        let (counter, low_fence) = (companion::quorum_counter_key(key), companion::low_fence_key(key));
        let request = Rc::new((key.name.clone(), counter, low_fence, step.encode(restart_guard_ms)));
        let (db, writes) = (key.db, step.new_value.is_some());
        self.fan_out.send(to, |index, master| {
            let (request, seen) = (request.clone(), self.runs_in_use.clone());
            on_current_run(master, move |master, run| async move {
                let (name, counter, low_fence, args) = &*request;
                let guard_left = guard_left_ms(restart_guard_ms, &run).to_string();
                let (keys, mut args) = ([&**name, counter, companion::RUN_RECORD_KEY, low_fence], args.to_slices());
                (args[RUN_ID_ARG_INDEX], args[GUARD_LEFT_ARG_INDEX]) = (run_id(&run), guard_left.as_bytes());
                let reply = BALLOT.run(&master, &keys, &args).await?;
                let is_in_use =
                    || parse_ballot_reply(Ok(reply.clone())).vote().is_some_and(|vote| vote.new_run_id.is_none());
                if writes && !seen.contains((db, index), &run) && is_in_use() {
                    seen.publish((db, index), &master, &run);
                }
                Ok(reply)
            })
        })
    }

    /// Runs one step until the votes decide it.
    pub async fn run_ballot<C: Caller>(&self, to: Targets<'_, C>, key: &LockKey, step: Step<'_>) -> Tally {
        let ((masters, targets), mut pending) = (to, self.send_step(to, key, step));
        let mut votes = Votes::new(masters.len(), targets);
        let record = |votes: &mut Votes, (index, reply): (usize, _)| votes.0[index] = Some(parse_ballot_reply(reply));
        collect_until(&mut pending, &mut votes, record, |votes| step.is_decided(votes)).await;
        (votes, pending)
    }

    /// Processes outstanding replies in the background, and undoes late writes of `value` unless it is still the key's current value. While
    /// a majority is outstanding, the next step on the key waits, because their late writes could undo it.
    pub fn process_late_replies<C: Caller>(
        self: &Arc<Self>,
        guard: &mut StepGuard,
        masters: &[C],
        mut pending: PendingReplies,
        value: &[u8],
    ) {
        let max_minority = (masters.len() - 1) / 2;
        if pending.is_empty() {
            return;
        }
        let (settled_tx, settled_rx) = watch::channel(pending.len() <= max_minority);
        if pending.len() > max_minority {
            guard.state().pending_steps.push(settled_rx);
        }
        let Some(state) = self.keys.share(&guard.key) else { return };
        let (quorum, key, value) = (self.clone(), guard.key.clone(), value.to_vec());
        let masters: Vec<C> = masters.to_vec();
        tokio::task::spawn_local(async move {
            let mut written = Vec::new();
            let mut late = Votes::new(masters.len(), ALL_MASTERS);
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
                        quorum.undo_write((&masters, &[index]), &key, &value).await;
                    }
                }
            }
            drop(state);
            quorum.keys.remove_if_idle(&key);
            if late.new_run_ids().iter().any(Option::is_some) {
                quorum.restart_guard.bootstrap(&masters, key.db, &mut late).await;
            }
        });
    }

    /// Records the `value` of a failed step, which masters may have written without confirming it, and starts to undo it in the background.
    pub fn track_undelivered(
        self: &Arc<Self>,
        masters: &[impl Caller],
        key: &LockKey,
        value: Arc<[u8]>,
        lease_ms: Option<u64>,
    ) {
        self.undelivered.insert(key, value.clone(), lease_ms);
        let (quorum, masters, key) = (self.clone(), masters.to_vec(), key.clone());
        tokio::task::spawn_local(async move { quorum.undo_write((&masters, ALL_MASTERS), &key, &value).await });
    }

    /// Whether `value` comes from a failed step of this node and is not yet known to be deleted.
    pub fn is_undelivered(&self, key: &LockKey, value: &[u8]) -> bool {
        self.undelivered.values(key).iter().any(|undelivered| **undelivered == *value)
    }

    /// Deletes this node's undelivered values for `key`. The next step would otherwise mistake one for a hold, although its fence may be
    /// lower than fences already returned to clients.
    pub async fn undo_undelivered(&self, masters: &[impl Caller], key: &LockKey) {
        for value in self.undelivered.values(key) {
            let (votes, _) = self.run_ballot((masters, ALL_MASTERS), key, Step::delete(&value)).await;
            if votes.count(|vote| vote.confirms_deletion(&value)) >= votes.majority() {
                self.undelivered.remove(key, &value);
            }
        }
    }

    /// Deletes `value` on each target master that still has it. Returns whether all of them confirmed that it is gone. Once a majority of
    /// all masters has confirmed, the other targets have been sent the request, but are not waited for and count as unconfirmed.
    pub async fn undo_write<C: Caller>(&self, to: Targets<'_, C>, key: &LockKey, value: &[u8]) -> bool {
        let ((masters, targets), (votes, _)) = (to, self.run_ballot(to, key, Step::delete(value)).await);
        votes.count(|vote| vote.confirms_deletion(value)) == targets.len().min(masters.len())
    }
}

/// Converts the reply of a single-master script into a vote.
fn to_vote(reply: &Reply) -> Option<Vote> {
    Some(match (reply, parse_holder(reply)) {
        (Reply::Integer(code), _) => Vote::read_only(TargetState::from_code(*code), None),
        (_, Ok(None)) => Vote::read_only(TargetState::Free, None),
        (_, Ok(held)) => Vote::read_only(TargetState::OtherHold, held),
        (Reply::Array(_), Err(_)) => Vote::read_only(TargetState::Data, None),
        _ => return None,
    })
}
